//! A scan that finds an object scattered has just read all that a move would read. So its buffer is written back in order, and the move
//! costs one device write instead of as many reads as the object has pieces.
//!
//! The buffer is kept only until the store's next `flush`. What the owner has not asked for by then is left to an ordinary move.
//!
//! # Invariants
//!
//! - No commit is submitted while a buffer is kept. So a block whose place is the same as when it was read, and that no commit in
//!   progress changes, still has the contents that were read.

use reactor::{Env, IoBuf};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, ObjectId, block_crc};

use super::MoveTarget;
use super::scans::{is_scattered, reads_of};
use super::stack_order::StackTop;
use crate::page::BlockRef;
use crate::planted::Bug;
use crate::slice::store::SliceStore;
use crate::types::{REWRITES_MAX, Verifier};

/// What a large read of a scattered object or stack has brought.
pub(crate) struct ScannedObject {
    /// For a stack, the highest object that the read has taken blocks from.
    pub(crate) object: ObjectId,
    /// The blocks that `data` has back to back, and where each lay.
    pub(crate) mask: u32,
    pub(crate) places: [BlockRef; OBJECT_BLOCKS],
    pub(crate) data: IoBuf,
    pub(crate) verifier: Verifier,
}

impl ScannedObject {
    /// Whether it has good copies of all these blocks.
    fn covers(&self, top: &StackTop) -> bool {
        let wanted = top.mask();
        let has_places = blocks(wanted).all(|block| self.places[block] == top.places[block]);
        wanted & !self.mask == 0 && has_places
    }

    fn is_intact(&self) -> bool {
        let mut each = blocks(self.mask).zip(self.data.as_slice().chunks(BLOCK_BYTES));
        each.all(|(block, bytes)| self.places[block].addr == 0 || block_crc(bytes) == self.places[block].crc)
    }
}

impl SliceStore {
    /// Keeps the buffer of a read that has ended, if there is room.
    pub(crate) fn keep_scanned(&mut self, scanned: ScannedObject) {
        if self.moves.scanned.len() + self.moves.running < REWRITES_MAX && !self.is_on_hard_disk() {
            self.moves.scanned.push(scanned);
        }
    }

    /// Whether `rewrite_scanned` has something to do.
    #[inline]
    pub fn has_scanned(&self) -> bool {
        !self.moves.scanned.is_empty()
    }

    /// Begins up to `limit` moves of the scattered objects that were read since the last `flush`. `flush` has to follow.
    pub fn rewrite_scanned(&mut self, env: &mut dyn Env, limit: usize) {
        let running_max = self.moves.running + limit;
        let mut all = std::mem::take(&mut self.moves.scanned);
        for scanned in all.drain(..) {
            let has_room = !self.is_short_of_space() && !self.lacks_long_runs();
            if self.moves.running < running_max && self.lifecycle.is_serving() && has_room {
                self.rewrite(env, &scanned);
            }
        }
        self.moves.scanned = all;
    }

    /// `None` if the object is left to an ordinary move, or needs none.
    fn rewrite(&mut self, env: &mut dyn Env, scanned: &ScannedObject) -> Option<()> {
        let object = scanned.object;
        let slot = self.objects.index().find(object)?;
        if self.band_of(object).is_some() || self.moves.has_stack(object) {
            return None;
        }

        let top = self.stack_top(object)?;
        let mask = top.mask();
        if !scanned.covers(&top) || !is_scattered(mask.count_ones(), reads_of(&top.places)) {
            return None;
        }

        let is_changing = |(source, _): &(ObjectId, u32)| {
            self.objects.index().find(*source).is_none_or(|slot| self.awaited_commit(slot, None).is_some())
        };
        if top.sources.iter().any(is_changing) {
            return None;
        }

        // An ordinary move finds the bad block, and reports it.
        let is_trusted =
            scanned.verifier == Verifier::Store || self.options.planted.has(Bug::MoveTrustsBytes);
        if !is_trusted && !scanned.is_intact() {
            return None;
        }

        let id = self.moves.vacant_id(REWRITES_MAX)?;
        self.moves.insert(id, object, top.sources, MoveTarget::InOrder);
        let entry = self.moves.get(id)?;
        entry.reads_in_flight = 0;
        entry.from = top.places;

        self.moves.scans.unmark_scattered(slot);
        self.write_move(env, id, mask, scanned.mask, &scanned.data);
        Some(())
    }
}
