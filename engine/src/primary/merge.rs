//! Writes of less than a block: the primary merges them into what is there.
//!
//! The object is locked from the reading of the block to the start of the change, so that two writers of one block never
//! lose each other's bytes. What starts then is an ordinary write of a whole block. Its checksum is made of those that the
//! store and the client have given, not of the bytes in memory: damage done here shows when the store compares them.
//!
//! *Limit:* such writes to one object go one after the other.

use super::layered::LayerRoute;
use super::order::QueuePlace;
use super::{PgContext, Primary};
use crate::op::{ObjectLock, OpKind, OpStage};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ZEROES;
use crate::ticket;
use engine_store::{ReadData, StoreError, Verifier};
use reactor::invariant::OrBug;
use wire::crc::{ZERO_BLOCK_CRC, crc_with_piece};
use wire::{BLOCK_BYTES, BlockCrcs, Header, Layer, Status, block_crc};

/// Whether a write's payload is a piece of one block that lies within it.
pub(crate) fn is_piece(header: &Header, len: usize) -> bool {
    let end = header.piece_offset().checked_add(len as u64);
    header.blocks == 1 && (1..BLOCK_BYTES).contains(&len) && end.is_some_and(|end| end <= BLOCK_BYTES as u64)
}

/// Copies a piece into its block. Returns the block's new checksum, or `None` if its buffer is shared and cannot be written.
fn splice(block: &mut ReadData, offset: usize, piece: &[u8], piece_crc: u32) -> Option<u32> {
    let end = offset + piece.len();
    let old_crc = *block.crcs.as_slice().first()?;
    let replaced = block.data.as_mut_slice()?.get_mut(offset..end)?;

    let new_crc = crc_with_piece(old_crc, block_crc(replaced), piece_crc, BLOCK_BYTES - end);
    replaced.copy_from_slice(piece);
    Some(new_crc)
}

impl Primary {
    /// Locks the object, and reads the block that a piece belongs into from the layer that has it.
    pub(super) fn start_merge(&mut self, cx: &mut PgContext, key: Key, entry_key: Key, source: Layer) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.stage = OpStage::Merging;
        op.entry = entry_key;
        op.header.object = op.object().in_layer(source);

        let Header { object, block, .. } = op.header;
        match self.read_range(cx, Verifier::Store, key.tagged(ticket::OP), object, block, 1) {
            Ok(()) => cx.set_lock(entry_key, ObjectLock::Merge),
            Err(StoreError::Busy) => self.conclude(cx, key, Status::Busy),
            Err(_) => self.conclude(cx, key, Status::NotActive),
        }
    }

    pub(super) fn release_merge_lock(cx: &mut PgContext, entry_key: Key) {
        if cx.lock_of(entry_key) == ObjectLock::Merge {
            cx.unlock(entry_key);
        }
    }

    pub(super) fn on_merge_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        entry_key: Key,
        result: Result<ReadData, StoreError>,
    ) {
        Self::release_merge_lock(cx, entry_key);
        match result {
            Ok(block) => self.continue_merge(cx, key, entry_key, block),
            Err(error) => self.on_read_error(cx, key, error),
        }
        self.start_waiters(cx, entry_key);
    }

    /// Checks again all that let the merge begin. A write that has to wait reads its block again afterwards.
    fn continue_merge(&mut self, cx: &mut PgContext, key: Key, entry_key: Key, block: ReadData) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        let planned = LayerRoute::Change { target: entry.id.layer(), source: op.object().layer() };
        op.header.object = entry.id;

        if !cx.shared.cluster_settings.is_plain(&op.header) && self.route_of(cx, key) != Ok(planned) {
            return self.route(cx, key, entry_key);
        }

        let mut may_start = self.may_start(cx, key, entry_key, QueuePlace::Front);
        if cx.planted.has(Bug::MergeWithoutHold) {
            may_start = true;
        }

        if may_start {
            self.write_merged(cx, key, entry_key, block);
        } else {
            Self::enqueue(cx, key, entry_key, QueuePlace::Front);
        }
    }

    /// Turns the write of a piece into a change of its whole block, and starts that.
    fn write_merged(&mut self, cx: &mut PgContext, key: Key, entry_key: Key, mut block: ReadData) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let Some(piece) = op.payload.take().filter(|_| !op.is_abandoned()) else {
            return self.ops.discard(&mut cx.shared.ops, key);
        };

        let piece_crc = op.crcs.as_slice().first().copied().unwrap_or_default();
        let Some(crc) = splice(&mut block, op.header.piece_offset() as usize, piece.as_slice(), piece_crc)
        else {
            return self.conclude(cx, key, Status::Busy);
        };

        // A block of zeroes need not take space.
        if crc == ZERO_BLOCK_CRC && block.data.as_slice() == ZEROES {
            op.kind = OpKind::Zero;
            op.crcs = BlockCrcs::default();
        } else {
            op.payload = Some(block.data);
            op.crcs = BlockCrcs::one(crc);
        }
        self.start_change(cx, key, entry_key);
    }
}
