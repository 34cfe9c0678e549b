//! Rails keep a core's partners few. All members of a PG lie on one rail, which is the same part of every disk, and a node gives
//! that part of its disks to the same cores. So a core exchanges data with one or two cores of each other host, in long batches.
//!
//! Every disk has an equal part in every rail, and so has every pool, as its number of PGs is a multiple of its rails. Whatever can be
//! placed evenly without rails can therefore be placed so with them. Cores play no part here, so a restart with others moves nothing.

use std::ops::Range;

/// The rails of a new pool, if its number of PGs allows: as many as a disk has slices by default.
pub const RAILS_DEFAULT: u8 = 8;
/// Most rails of a pool.
pub const RAILS_MAX: u8 = 64;

/// Which of its disk's slices a slice is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DiskPart {
    pub number: usize,
    pub count: usize,
}

impl DiskPart {
    /// A slice that lies on every rail.
    pub const WHOLE: Self = Self { number: 0, count: 1 };

    /// The rails that it lies on.
    pub fn rails(self, rails: u32) -> Range<u32> {
        let rails = rails as usize;
        let first = self.number * rails / self.count;
        let end = ((self.number + 1) * rails).div_ceil(self.count);
        first as u32..end as u32
    }
}

/// The rail of a PG. A split multiplies the PGs, so each child stays on its parent's rail. With twice the rails, each one is halved.
pub(crate) fn rail_of(pg: u32, rails: u32) -> u32 {
    pg.reverse_bits().checked_shr(u32::BITS - rails.ilog2()).unwrap_or(0)
}

/// The most rails that these PGs can be divided into, up to `RAILS_MAX`.
pub fn most_for(pg_count: u32) -> u8 {
    1 << pg_count.trailing_zeros().min(RAILS_MAX.ilog2())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_of_any_number_of_slices_lies_on_every_rail() {
        let of_disk = |count| Vec::from_iter((0..count).map(|number| DiskPart { number, count }.rails(4)));
        assert_eq!(of_disk(2), [0..2, 2..4]);
        assert_eq!(of_disk(4), [0..1, 1..2, 2..3, 3..4]);
        assert_eq!(of_disk(8), [0..1, 0..1, 1..2, 1..2, 2..3, 2..3, 3..4, 3..4]);
        assert_eq!(DiskPart::WHOLE.rails(4), 0..4);
        assert_eq!([1, 12, 512, 4_656].map(most_for), [1, 4, 64, 16]);
    }
}
