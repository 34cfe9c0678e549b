//! Writes of less than a block: the primary merges them into what is there.
//!
//! The object is held from the reading of the block to the start of the change, so that two writers of one block never
//! lose each other's bytes. What starts then is an ordinary write of a whole block. Its checksum is made of those that the
//! store and the client have given, not of the bytes in memory: damage done here shows when the store compares them.
//!
//! *Limit:* such writes to one object go one after the other.

use super::layered::Route;
use super::{Context, Primary};
use crate::op::{Exclusive, Op, OpKind, Stage};
use crate::planted::Bug;
use crate::slab::Key;
use crate::ticket;
use engine_store::{ReadData, StoreError};
use reactor::IoBuf;
use reactor::invariant::OrBug;
use wire::crc::{ZERO_BLOCK_CRC, crc_with_piece};
use wire::{BLOCK_BYTES, BlockCrcs, Header, Layer, Status, block_crc};

/// Whether a write's payload is a piece of one block that lies within it.
pub(crate) fn is_piece(header: &Header, len: usize) -> bool {
    let begin = header.piece_offset();
    let fits = begin.checked_add(len as u64).is_some_and(|end| end <= BLOCK_BYTES as u64);
    header.blocks == 1 && (1..BLOCK_BYTES).contains(&len) && fits
}

/// Puts a piece into its block.
fn merge(mut block: ReadData, header: &Header, piece: &[u8], crc: u32) -> Option<(IoBuf, BlockCrcs)> {
    let begin = header.piece_offset() as usize;
    let end = begin + piece.len();
    let was = *block.crcs.as_slice().first()?;
    let into = block.data.as_mut_slice()?.get_mut(begin..end)?;
    let merged = crc_with_piece(was, block_crc(into), crc, BLOCK_BYTES - end);
    into.copy_from_slice(piece);
    Some((block.data, BlockCrcs::one(merged)))
}

impl Op {
    /// A write that has yet to be merged into its block.
    pub(crate) fn is_piece(&self) -> bool {
        self.kind == OpKind::Write && self.payload.as_ref().is_some_and(|data| data.len() < BLOCK_BYTES)
    }
}

impl Primary {
    /// Reads the block that a piece belongs into, from the layer that has it. Nothing that changes the object starts meanwhile.
    pub(super) fn start_merge(&mut self, cx: &mut Context, key: Key, obj_key: Key, source: Layer) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        (op.stage, op.obj, op.header.object) = (Stage::Merging, obj_key, op.object().in_layer(source));
        let (object, block) = (op.object(), op.header.block);
        let read = self.read_range(cx, key.tagged(ticket::OP), object, block, 1);
        if let Err(error) = read {
            let status = if error == StoreError::Busy { Status::Busy } else { Status::NotActive };
            return self.fail(cx, key, status);
        }
        self.set_exclusive(cx, obj_key, Exclusive::Merge);
    }

    /// The block is here, or cannot be read: the object is free for whatever follows.
    pub(super) fn end_merge(&mut self, cx: &mut Context, obj: Key) {
        if let Some(obj) = cx.shared.objs.get_mut(obj).filter(|obj| obj.exclusive == Exclusive::Merge) {
            obj.exclusive = Exclusive::Free;
        }
    }

    /// Starts the write of the whole block, if it still may. If not it waits, and is merged into what is there then.
    pub(super) fn merge_into(&mut self, cx: &mut Context, key: Key, obj: Key, block: ReadData) {
        let (Some(op), Some(entry)) = (cx.shared.ops.get_mut(key).or_bug(), cx.shared.objs.get(obj).or_bug())
        else {
            return;
        };
        let planned = Route::Change(entry.id.layer(), op.object().layer());
        op.header.object = entry.id;
        if !cx.shared.cluster_settings.is_plain(&op.header) && self.route_of(cx, key) != Ok(planned) {
            return self.route(cx, key, obj);
        }
        if !self.may_start(cx, key, obj, true) && !cx.bug(Bug::MergeWithoutHold) {
            return self.wait(cx, key, obj, true);
        }
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        // Nobody waits for it any more.
        let Some(piece) = op.payload.take().filter(|_| op.client.is_some()) else {
            self.ops.discard(&mut cx.shared.ops, key);
            return;
        };
        let crc = op.crcs.as_slice().first().copied().unwrap_or_default();
        let Some((data, crcs)) = merge(block, &op.header, piece.as_slice(), crc) else {
            return self.fail(cx, key, Status::Busy);
        };
        // Zeroes take no space.
        (op.kind, op.payload, op.crcs) = match crcs.as_slice() {
            [ZERO_BLOCK_CRC] if data.as_slice().iter().all(|byte| *byte == 0) => {
                (OpKind::Zero, None, BlockCrcs::default())
            }
            _ => (OpKind::Write, Some(data), crcs),
        };
        self.start_change(cx, key, obj);
    }
}
