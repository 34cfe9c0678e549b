//! A disk's past writes, so that any of them can be lost, misdirected or rolled back afterwards.
//!
//! Writes are numbered from 0, in the order in which they took effect. Discards and torn writes are not recorded.

use super::fault::Overlay;
use super::{Cell, SimDisk};
use std::ops::Range;

pub(super) struct PastWrite {
    first: u64,
    changes: Vec<BlockChange>,
}

#[derive(Clone)]
struct BlockChange {
    block: u64,
    before: Option<Cell>,
    after: Cell,
}

impl SimDisk {
    /// Records all writes from now on. The record keeps their contents, so it is for short runs.
    pub fn record_writes(&mut self) {
        self.history = Some(Vec::new());
    }

    pub(super) fn record_write(&mut self, first: u64, cells: &[(u64, Cell)]) {
        let Some(history) = &mut self.history else { return };
        let change = |(block, cell): &(u64, Cell)| BlockChange {
            block: *block,
            before: self.visible.get(block).cloned(),
            after: cell.clone(),
        };
        history.push(PastWrite { first, changes: cells.iter().map(change).collect() });
    }

    fn history(&self) -> &[PastWrite] {
        self.history.as_deref().unwrap_or_default()
    }

    /// The number that the next write gets.
    pub fn recorded_writes(&self) -> usize {
        self.history().len()
    }

    fn blocks_of(&self, write: usize) -> Range<u64> {
        let PastWrite { first, changes } = &self.history()[write];
        *first..first + changes.len() as u64
    }

    /// The write that a block has its contents from.
    pub fn last_write_to(&self, block: u64) -> Option<usize> {
        (0..self.recorded_writes()).rfind(|write| self.blocks_of(*write).contains(&block))
    }

    /// The blocks of a write that nothing has overwritten since read as they did before it.
    pub fn lose_write(&mut self, write: usize) {
        for BlockChange { block, before, .. } in self.history()[write].changes.clone() {
            if self.last_write_to(block) == Some(write) {
                self.overlays.insert(block, Overlay::Content(before.and_then(|cell| cell.data)));
            }
        }
    }

    /// A write is lost at its own place, and shows this many blocks away from there.
    pub fn misdirect_write(&mut self, write: usize, distance: i64) {
        self.lose_write(write);
        for BlockChange { block, after, .. } in self.history()[write].changes.clone() {
            if let Some(target) = block.checked_add_signed(distance) {
                self.overlays.insert(target, Overlay::Content(after.data));
            }
        }
    }

    /// Undoes this write and all later ones, though they were durable. The host must be without power.
    pub fn roll_back_to(&mut self, write: usize) {
        let undone = self.history.iter_mut().flat_map(|history| history.split_off(write));
        let changes: Vec<BlockChange> = undone.flat_map(|write| write.changes).collect();
        for change in changes.into_iter().rev() {
            self.show(change.block, change.before);
        }
        self.durable = self.visible.clone();
    }
}
