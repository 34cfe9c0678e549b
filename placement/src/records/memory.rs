//! Memory for what a node knows about its data: how much it gets, what it needs, and how its slices share it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The smallest budget.
pub const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// What a node takes beside its budget and the buffers of its data cores: program, control core, connections.
const PROCESS_BYTES: u64 = 96 << 20;
/// What a terabyte of whole objects needs, in megabytes: the index, and block maps in order and scattered.
const INDEX_MB_PER_TB: u64 = 200;
const MAPS_MB_PER_TB: [u64; 2] = [1_200, 2_200];

/// A node's budget where it has `available` bytes, of which its buffers take some: what was asked for, as far as an eighth of
/// the rest stays free; else half of the rest.
pub fn memory_budget(asked: Option<u64>, available: u64, buffers: u64) -> u64 {
    let rest = available.saturating_sub(buffers.saturating_add(PROCESS_BYTES));
    asked.map_or(rest / 2, |asked| asked.min(rest - rest / 8)).max(MEMORY_BYTES_MIN)
}

/// The memory of a slice, or of all slices of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Memory {
    /// The index and the latest changes, which are always in memory.
    pub index_bytes: u64,
    /// All block maps. A read whose map is not in memory reads the drive twice.
    pub maps_bytes: u64,
    /// What both may take.
    pub budget_bytes: u64,
}

/// Rounded up.
fn part_of(amount: u64, part: u64, whole: u64) -> u64 {
    (u128::from(amount) * u128::from(part)).div_ceil(u128::from(whole.max(part).max(1))) as u64
}

impl Memory {
    /// With these needs and that budget.
    pub fn new(index_bytes: u64, maps_bytes: u64, budget_bytes: u64) -> Self {
        Self { index_bytes, maps_bytes, budget_bytes }
    }

    /// What this many bytes of data will need, in order and scattered.
    pub fn forecast(data_bytes: u64, budget_bytes: u64) -> [Self; 2] {
        let of = |mb_per_tb: u64| data_bytes / 1_000_000 * mb_per_tb;
        MAPS_MB_PER_TB.map(|maps| Self::new(of(INDEX_MB_PER_TB), of(maps), budget_bytes))
    }

    /// The budget with which everything fits.
    pub fn needed_bytes(&self) -> u64 {
        self.index_bytes.saturating_add(self.maps_bytes)
    }

    /// The part of the block maps that fits, in percent, rounded down.
    pub fn percent(&self) -> u64 {
        if self.needed_bytes() <= self.budget_bytes {
            return 100;
        }
        100 - part_of(100, self.needed_bytes() - self.budget_bytes, self.maps_bytes)
    }

    /// Whether even the index takes more than the budget.
    pub fn is_exceeded(&self) -> bool {
        self.index_bytes > self.budget_bytes
    }

    /// Of a node: what one slice gets that needs `slice` and has `size` of `all_sizes` bytes. All slices keep the same part of
    /// their maps. What nobody needs yet is shared by size.
    pub fn share_of(&self, slice: Self, size: u64, all_sizes: u64) -> u64 {
        if let Some(spare) = self.budget_bytes.checked_sub(self.needed_bytes()) {
            slice.needed_bytes() + part_of(spare, size, all_sizes)
        } else if let Some(for_maps) = self.budget_bytes.checked_sub(self.index_bytes) {
            slice.index_bytes + part_of(for_maps, slice.maps_bytes, self.maps_bytes)
        } else {
            part_of(self.budget_bytes, slice.index_bytes, self.index_bytes)
        }
    }
}

impl std::iter::Sum for Memory {
    fn sum<I: Iterator<Item = Self>>(slices: I) -> Self {
        slices.fold(Self::default(), |a, b| Self {
            index_bytes: a.index_bytes.saturating_add(b.index_bytes),
            maps_bytes: a.maps_bytes.saturating_add(b.maps_bytes),
            budget_bytes: a.budget_bytes.saturating_add(b.budget_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_budget_follows_the_host_and_never_exceeds_it() {
        let available = 16 * GIB + GIB + PROCESS_BYTES;
        for (asked, budget) in [(None, 8 * GIB), (Some(GIB), GIB), (Some(u64::MAX), 14 * GIB)] {
            assert_eq!(memory_budget(asked, available, GIB), budget);
            assert_eq!(memory_budget(asked, GIB, GIB), MEMORY_BYTES_MIN);
        }
    }

    #[test]
    fn an_empty_slice_takes_nothing_that_a_full_one_needs() {
        let slices = [(Memory::new(100, 1000, 0), 1), (Memory::new(50, 200, 0), 1), (Memory::default(), 98)];
        for (budget, shares, percent) in
            [(2350, [1110, 260, 980], 100), (750, [600, 150, 0], 50), (75, [50, 25, 0], 0)]
        {
            let node = Memory { budget_bytes: budget, ..slices.iter().map(|(slice, _)| *slice).sum() };
            assert_eq!(slices.map(|(slice, size)| node.share_of(slice, size, 100)), shares);
            assert_eq!((node.percent(), node.is_exceeded()), (percent, budget == 75));
        }
    }
}
