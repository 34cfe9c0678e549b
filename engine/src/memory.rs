//! One budget of memory for the slices of all cores of a node.
//!
//! Once a second each core adds to the node's sums what its slices need, and gives each its share (`placement::Memory`). No core
//! waits for another: the sums may be a second old.

use engine_store::StoreStats;
use placement::Memory;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Block maps that a slice keeps whatever the budget: those of 800 MiB, so that reading in order finds them.
const MAPS_BYTES_MIN: u64 = 1 << 20;
/// Needs are counted in such steps, so that not every change is reported.
const STEP_BYTES: u64 = 64 << 10;

/// The budget of a node, and the sums over its slices.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    budget: AtomicU64,
    index: AtomicU64,
    maps: AtomicU64,
    /// Bytes of the slices on their disks.
    sizes: AtomicU64,
}

impl MemoryBudget {
    /// A budget of `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self { budget: bytes.into(), ..Self::default() }
    }

    /// Changes the budget. Block maps beyond it are given up, 32 MiB a second on each slice.
    pub fn set(&self, bytes: u64) {
        self.budget.store(bytes, Relaxed);
    }

    /// The budget, and what the node needs.
    pub fn get(&self) -> Memory {
        Memory::new(self.index.load(Relaxed), self.maps.load(Relaxed), self.budget.load(Relaxed))
    }

    /// Counts a new slice of this many bytes.
    pub(crate) fn add_slice(&self, size: u64) {
        self.sizes.fetch_add(size, Relaxed);
    }

    /// Updates a slice's `account` with what it needs now and with its share. Returns the bytes that its store may take.
    pub(crate) fn share_out(&self, account: &mut Memory, slice_bytes: u64, stats: &StoreStats) -> usize {
        let index = (stats.index_bytes + stats.overlay_bytes).next_multiple_of(STEP_BYTES);
        let maps = stats.all_maps_bytes.next_multiple_of(STEP_BYTES);
        // A need that has fallen wraps around, and so is subtracted.
        self.index.fetch_add(index.wrapping_sub(account.index_bytes), Relaxed);
        self.maps.fetch_add(maps.wrapping_sub(account.maps_bytes), Relaxed);

        let share = self.get().share_of(Memory::new(index, maps, 0), slice_bytes, self.sizes.load(Relaxed));
        *account = Memory::new(index, maps, share);
        share.max(index + MAPS_BYTES_MIN) as usize
    }
}
