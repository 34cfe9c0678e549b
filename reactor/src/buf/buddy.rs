//! The arena's buddy allocator. It hands out block numbers, and touches no memory of theirs.
//!
//! A *run* of order n has 2^n blocks, and begins at a multiple of that. Its *buddy* is the other half of the next larger run.
//!
//! # Invariants
//!
//! - `states` is the truth. Every free run is in the free list of its order, but a list may also have stale entries.
//! - A block in `recent` is unused, but its state is not free, so it is never merged.
//! - Two buddies are never both free.

use crate::invariant::holds;
use std::cell::{Cell, RefCell};

const ORDERS: usize = 7;
const ORDER_MAX: usize = ORDERS - 1;
/// The blocks of the largest run.
pub(super) const RUN_BLOCKS_MAX: usize = 1 << ORDER_MAX;
/// The most single blocks that are kept unmerged when they are freed.
const RECENT_MAX: usize = 128;

/// The state of a run's first block is its order, with this bit while the run is free.
const FREE_BIT: u8 = 0x80;
/// The state of all other blocks.
const INSIDE_RUN: u8 = 0x7f;

pub(super) struct BuddyAllocator {
    /// The first blocks of free runs, by order.
    free_lists: RefCell<[Vec<u32>; ORDERS]>,
    states: Box<[Cell<u8>]>,
    /// Single blocks that were freed lately. The last one is reused first, while the processor's cache has it.
    recent: RefCell<Vec<u32>>,
    used_blocks: Cell<u32>,
}

impl BuddyAllocator {
    /// `blocks` is a multiple of `RUN_BLOCKS_MAX`.
    pub(super) fn new(blocks: u32) -> Self {
        // Each list has room for every run of its order, so that freeing does not allocate.
        let free_lists = std::array::from_fn(|order| Vec::with_capacity((blocks >> order) as usize));
        let allocator = Self {
            free_lists: RefCell::new(free_lists),
            states: (0..blocks).map(|_| Cell::new(INSIDE_RUN)).collect(),
            recent: RefCell::new(Vec::with_capacity(RECENT_MAX)),
            used_blocks: Cell::new(0),
        };

        // The lowest run is handed out first, as only the arena's start may be registered with the kernel.
        for first in (0..blocks).step_by(RUN_BLOCKS_MAX).rev() {
            allocator.merge(first, ORDER_MAX);
        }
        allocator
    }

    pub(super) fn used_blocks(&self) -> u32 {
        self.used_blocks.get()
    }

    /// Allocates a run and returns its first block, or `None` if there is no room.
    #[inline]
    pub(super) fn allocate(&self, order: usize) -> Option<u32> {
        let first = self.take_run(order)?;
        self.used_blocks.set(self.used_blocks.get() + (1 << order));
        Some(first)
    }

    #[inline]
    fn take_run(&self, order: usize) -> Option<u32> {
        let mut recent = self.recent.borrow_mut();
        if order == 0 && !recent.is_empty() {
            return recent.pop();
        }
        if let Some(first) = self.split(order) {
            return Some(first);
        }

        // The recent blocks may be all that keeps a large enough run from forming.
        for block in recent.drain(..) {
            self.merge(block, 0);
        }
        self.split(order)
    }

    /// Frees the run that begins at this block.
    #[inline]
    pub(super) fn free(&self, first: u32) {
        let order = usize::from(self.state(first));
        self.used_blocks.set(self.used_blocks.get().saturating_sub(1 << order));

        let mut recent = self.recent.borrow_mut();
        if order == 0 && recent.len() < RECENT_MAX {
            recent.push(first);
        } else {
            self.merge(first, order);
        }
    }

    /// Takes the smallest free run that is large enough, and frees its surplus halves.
    fn split(&self, wanted: usize) -> Option<u32> {
        let mut free_lists = self.free_lists.borrow_mut();
        for order in wanted..ORDERS {
            while let Some(first) = free_lists[order].pop() {
                // The entry is stale if the run has been merged into a larger one.
                if !self.is_free(first, order) {
                    continue;
                }

                for smaller in (wanted..order).rev() {
                    let buddy = first + (1 << smaller);
                    self.set_state(buddy, FREE_BIT | smaller as u8);
                    free_lists[smaller].push(buddy);
                }
                self.set_state(first, wanted as u8);
                return Some(first);
            }
        }
        None
    }

    /// Makes a run free, and joins it with its buddy for as long as that is free, too.
    fn merge(&self, mut first: u32, mut order: usize) {
        holds(order < ORDERS);

        while order < ORDER_MAX {
            let buddy = first ^ (1 << order);
            if !self.is_free(buddy, order) {
                break;
            }
            self.set_state(first.max(buddy), INSIDE_RUN);
            first = first.min(buddy);
            order += 1;
        }

        self.set_state(first, FREE_BIT | order as u8);
        if let Some(list) = self.free_lists.borrow_mut().get_mut(order) {
            // Stale entries are dropped before they would make the list grow.
            if list.len() == list.capacity() {
                list.retain(|&run| self.is_free(run, order) && run != first);
            }
            list.push(first);
        }
    }

    fn is_free(&self, first: u32, order: usize) -> bool {
        self.state(first) == FREE_BIT | order as u8
    }

    fn state(&self, block: u32) -> u8 {
        self.states.get(block as usize).map_or(INSIDE_RUN, Cell::get)
    }

    fn set_state(&self, block: u32, state: u8) {
        if let Some(cell) = self.states.get(block as usize) {
            cell.set(state);
        }
    }
}
