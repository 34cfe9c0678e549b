//! Reads on the primary.
//!
//! A read that overlaps a change in flight waits for it: the change could still be lost, and a reader must
//! never see what others may not find later. That holds for changes that begin during the read, too, when the
//! store looked its blocks up late. Lease and PG are checked again when the data is there. A bad block is
//! repaired from another member, and then read again. A client that has asked to verify its blocks alone may get a bad one, and then
//! asks again without that flag.

use super::order::QueuePlace;
use super::{PgContext, Primary};
use crate::op::{Op, OpStage, verifier_of};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::ticket;
use engine_store::{ReadData, ResolvedAt, StoreError};
use reactor::IoBuf;
use reactor::invariant::OrBug;
use wire::{BlockCrcs, Header, ObjectId, Status};

/// How often one read may ask for a repair before it gives up.
const REPAIRS_MAX: u8 = 2;

/// The answer to a read that the store has failed.
fn failure_status(error: StoreError) -> Status {
    match error {
        // The slice is on its way out, so the client retries under the next record.
        StoreError::NotOpen
        | StoreError::Failed(_)
        | StoreError::Damaged
        | StoreError::Abandoned
        | StoreError::Io => Status::NotActive,
        other => other.status(),
    }
}

impl Primary {
    pub(super) fn start_read(&mut self, cx: &mut PgContext, key: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.stage = OpStage::Started;
        op.entry = Key::NONE;
        let Header { object, block, blocks, .. } = op.header;
        let verifier = verifier_of(&op.header);

        // What is left of a removed image is zeroes, or a base layer that was overwritten long ago.
        if cx.shared.cluster_settings.images.was_removed(object.image) {
            return self.conclude(cx, key, Status::NotFound);
        }
        if op.header.is_block_query() {
            return self.answer_block_query(cx, key, object);
        }

        if let Some(slice) = cx.shared.slices.get(self.at) {
            slice.metrics.reads.add(1);
        }
        if let Err(error) = self.read_range(cx, verifier, key.tagged(ticket::OP), object, block, blocks) {
            self.conclude(cx, key, failure_status(error));
        }
    }

    /// Answers which blocks of an object may be written, including those with a change in flight.
    fn answer_block_query(&mut self, cx: &mut PgContext, key: Key, object: ObjectId) {
        let in_flight = self.entry(cx, object).map_or(0, |entry| entry.inflight.blocks(&cx.shared.ops));
        let written = cx.store_ref().map_or(ALL_BLOCKS, |store| store.written_mask(object));

        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.header = op.header.with_written_blocks(written | in_flight);

        let status = cx.ok_under_lease(Status::NotActive);
        self.conclude(cx, key, status);
    }

    /// A client's read has ended, or that of a block into which a write is to be merged.
    pub(super) fn on_read(&mut self, cx: &mut PgContext, key: Key, result: Result<ReadData, StoreError>) {
        // A primary that steps down discards its operations before their reads of shards.
        let Some(&Op { stage, entry: entry_key, .. }) = cx.shared.ops.get(key) else { return };
        if stage == OpStage::Merging {
            return self.on_merge_read(cx, key, entry_key, result);
        }

        match result {
            Ok(read) => self.on_read_data(cx, key, read),
            Err(error) => self.on_read_error(cx, key, error),
        }
    }

    #[inline(always)]
    fn on_read_data(&mut self, cx: &mut PgContext, key: Key, read: ReadData) {
        if read.resolved == ResolvedAt::Later
            && let Some(entry_key) = self.entry_with_overlapping_change(cx, key)
        {
            // The data may hold a change that can still be lost, so it is read again when that has ended.
            return Self::enqueue(cx, key, entry_key, QueuePlace::Front);
        }

        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.version = read.presence.version().unwrap_or_default();
        self.answer_read(cx, key, Status::Ok, Some((read.data, read.crcs)));
    }

    /// The entry of a read's object, if a change of the read's blocks is in flight.
    fn entry_with_overlapping_change(&self, cx: &PgContext, key: Key) -> Option<Key> {
        if cx.planted.has(Bug::ReadOverlappingInflight) {
            return None;
        }

        let op = cx.shared.ops.get(key).or_bug()?;
        let entry_key = self.entry_key(cx, op.object())?;
        let entry = cx.shared.entries.get(entry_key)?;
        (entry.inflight_mask & op.mask != 0).then_some(entry_key)
    }

    #[cold]
    pub(super) fn on_read_error(&mut self, cx: &mut PgContext, key: Key, error: StoreError) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let object = op.object();
        if !error.is_bad_block() {
            return self.conclude(cx, key, failure_status(error));
        }
        if self.damage.was_just_searched(object, op.mask, cx.env.now()) {
            return self.conclude(cx, key, Status::Corrupt);
        }
        // A device that does not read its repairs back is on its way out. The client retries until another member is primary.
        if op.retries >= REPAIRS_MAX || op.client.is_none() {
            return self.conclude(cx, key, Status::NotActive);
        }

        op.retries += 1;
        let Some(entry_key) = self.ensure_entry(cx, object) else {
            return self.conclude(cx, key, Status::NotActive);
        };
        tracing::warn!(%object, "bad local copy: repairing it from another member");
        Self::enqueue(cx, key, entry_key, QueuePlace::Front);
        self.start_repair(cx, entry_key);
    }

    /// Answers with what was read, if this primary still speaks for the PG.
    #[inline]
    pub(super) fn answer_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        status: Status,
        data: Option<(IoBuf, BlockCrcs)>,
    ) {
        if self.peering.is_superseded() {
            cx.answer(key, Status::StaleEpoch, None);
        } else if cx.lease_holds() {
            cx.answer(key, status, data);
        } else {
            cx.answer(key, Status::NotActive, None);
        }
        self.ops.discard(&mut cx.shared.ops, key);
    }
}
