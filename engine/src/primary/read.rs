//! Reads on the primary.
//!
//! A read that overlaps a change in flight waits for it: the change could still be lost, and a reader must
//! never see what others may not find later. That holds for changes that begin during the read, too, when the
//! store looked its blocks up late. Lease and PG are checked again when the data is there. A bad block is
//! never returned: the own copy is repaired from another member, then read again.

use super::{Context, Primary};
use crate::op::{Op, Stage};
use crate::planted::Bug;
use crate::slab::Key;
use crate::ticket;
use engine_store::{ReadData, ResolvedAt, StoreError};
use reactor::IoBuf;
use reactor::invariant::OrBug;
use wire::frame::FLAG_LAYERS;
use wire::{BlockCrcs, Status};

/// How often one read may ask for a repair before it gives up.
const REPAIRS_MAX: u8 = 2;

impl Primary {
    pub(super) fn start_read(&mut self, cx: &mut Context, key: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.stage = Stage::Started;
        op.obj = Key::NONE;
        let (object, block, blocks) = (op.object(), op.header.block, op.header.blocks);
        // What is left of it is zeroes, or a base layer long overwritten.
        if op.header.flags & FLAG_LAYERS != 0 && cx.shared.cluster_settings.images.was_removed(object.image) {
            return self.fail(cx, key, Status::NotFound);
        }
        if op.header.is_block_query() {
            return self.tell_written(cx, key);
        }
        cx.shared.slices.get(self.at).into_iter().for_each(|slice| slice.metrics.reads.add(1));
        let result = self.read_range(cx, key.tagged(ticket::OP), object, block, blocks);
        if let Err(error) = result {
            let status = match error {
                // The slice is on its way out: a new record is due.
                StoreError::NotOpen
                | StoreError::Failed(_)
                | StoreError::Damaged
                | StoreError::Abandoned
                | StoreError::Io => Status::NotActive,
                other => other.status(),
            };
            self.fail(cx, key, status);
        }
    }

    /// Answers which blocks of an object are written, those included that are being written.
    fn tell_written(&mut self, cx: &mut Context, key: Key) {
        let Some(object) = cx.shared.ops.get(key).or_bug().map(|op| op.object()) else { return };
        let in_flight =
            self.find(cx, object).into_iter().flat_map(|(_, obj)| obj.inflight.iter(&cx.shared.ops));
        let in_flight = in_flight.fold(0, |mask, (_, op)| mask | op.mask);
        let written = cx.store_ref().map_or(u32::MAX, |store| store.written_mask(object));
        if let Some(op) = cx.shared.ops.get_mut(key) {
            op.header = op.header.with_written_blocks(written | in_flight);
        }
        let status = if cx.lease_holds() { Status::Ok } else { Status::NotActive };
        self.fail(cx, key, status);
    }

    /// A read at the store has ended: a client's, or that of a block into which a write is to be merged.
    pub(super) fn read_done(&mut self, cx: &mut Context, key: Key, result: Result<ReadData, StoreError>) {
        let Some((stage, obj)) = cx.shared.ops.get(key).map(|op| (op.stage, op.obj)) else { return };
        if stage != Stage::Merging {
            return self.blocks_read(cx, key, result);
        }
        self.end_merge(cx, obj);
        match result {
            Ok(block) => self.merge_into(cx, key, obj, block),
            result => self.blocks_read(cx, key, result),
        }
        self.progress(cx, obj);
    }

    pub(super) fn blocks_read(&mut self, cx: &mut Context, key: Key, result: Result<ReadData, StoreError>) {
        if let Ok(read) = &result
            && read.resolved == ResolvedAt::Later
            && self.may_hold_unconfirmed(cx, key)
        {
            // Dropped: what it holds of a change in flight may still be lost.
            return self.read_again_later(cx, key);
        }
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        match result {
            Ok(read) => {
                op.version = read.presence.version().unwrap_or_default();
                self.answer_read(cx, key, Status::Ok, Some((read.data, read.crcs)));
            }
            Err(error)
                if error.is_bad_block() && self.damage.is_known_lost(cx.env.now(), op.object(), op.mask) =>
            {
                self.fail(cx, key, Status::Corrupt)
            }
            Err(error) if error.is_bad_block() && op.retries < REPAIRS_MAX && op.client.is_some() => {
                op.retries += 1;
                self.read_again_repaired(cx, key);
            }
            // Others had a good copy each time, and the device does not read it back: its slice is on its way out, and
            // the client asks again until another one is primary.
            Err(error) if error.is_bad_block() => self.fail(cx, key, Status::NotActive),
            Err(
                StoreError::Failed(_) | StoreError::Damaged | StoreError::Abandoned | StoreError::NotOpen,
            ) => self.fail(cx, key, Status::NotActive),
            Err(error) => self.fail(cx, key, error.status()),
        }
    }

    /// Answers what was found, if this primary still speaks for the PG.
    #[inline]
    pub(super) fn answer_read(
        &mut self,
        cx: &mut Context,
        key: Key,
        status: Status,
        data: Option<(IoBuf, BlockCrcs)>,
    ) {
        if self.superseded {
            cx.answer(key, Status::StaleEpoch, None);
        } else if cx.lease_holds() {
            cx.answer(key, status, data);
        } else {
            cx.answer(key, Status::NotActive, None);
        }
        self.ops.discard(&mut cx.shared.ops, key);
    }

    /// Whether a change that others have yet to confirm is in flight over what a read wants.
    fn may_hold_unconfirmed(&self, cx: &Context, key: Key) -> bool {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return false };
        self.find(cx, op.object()).is_some_and(|(_, obj)| obj.inflight_mask & op.mask != 0)
            && !cx.bug(Bug::ReadOverlappingInflight)
    }

    /// Reads once more when the changes in flight have ended, ahead of everything else that waits.
    fn read_again_later(&mut self, cx: &mut Context, key: Key) {
        if let Some((obj, _)) = cx.shared.ops.get(key).and_then(|op| self.find(cx, op.object())) {
            self.wait(cx, key, obj, true);
        }
    }

    /// Waits for a repair of the own copy, ahead of everything else that waits.
    fn read_again_repaired(&mut self, cx: &mut Context, key: Key) {
        let Some(object) = cx.shared.ops.get(key).map(Op::object).or_bug() else { return };
        let Some(obj) = self.make(cx, object) else { return self.fail(cx, key, Status::NotActive) };
        tracing::warn!(%object, "bad local copy: repairing it from another member");
        self.wait(cx, key, obj, true);
        self.repair(cx, obj);
    }
}
