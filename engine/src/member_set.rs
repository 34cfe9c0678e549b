//! Sets of a PG's members, as their primary numbers them.

use std::ops::{BitAnd, BitOr, BitOrAssign, Not, Sub, SubAssign};

/// The most members beside the primary. The widest code has that many while all its shards move.
pub(crate) const MEMBERS_MAX: usize = 24;
/// The index that stands for the primary's own copy.
pub(crate) const OWN: usize = 31;
/// The index of `MemberSet::PEERING`.
const PEERING: usize = 30;

/// A set of indexes into a primary's members. A new epoch renumbers them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct MemberSet(u32);

impl MemberSet {
    pub(crate) const EMPTY: Self = Self(0);
    pub(crate) const EVERYONE: Self = Self(u32::MAX);
    /// The primary's own copy.
    pub(crate) const LOCAL: Self = Self::of(OWN);
    /// Not a member: in `Op::pending`, it holds a change back until its PG is active again.
    pub(crate) const PEERING: Self = Self::of(PEERING);

    #[inline(always)]
    pub(crate) const fn of(index: usize) -> Self {
        Self(1 << index)
    }

    /// The indexes below `count`.
    #[inline(always)]
    pub(crate) fn first(count: usize) -> Self {
        Self((1 << count.min(MEMBERS_MAX)) - 1)
    }

    #[inline(always)]
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn len(self) -> u32 {
        self.0.count_ones()
    }

    #[inline(always)]
    pub(crate) fn contains(self, index: usize) -> bool {
        self.intersects(Self::of(index))
    }

    #[inline(always)]
    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    #[inline(always)]
    pub(crate) fn insert(&mut self, index: usize) {
        *self |= Self::of(index);
    }

    #[inline(always)]
    pub(crate) fn remove(&mut self, index: usize) {
        *self -= Self::of(index);
    }

    /// The indexes, in ascending order.
    #[inline(always)]
    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        let mut bits = self.0;
        std::iter::from_fn(move || {
            if bits == 0 {
                return None;
            }

            let lowest = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            Some(lowest)
        })
    }
}

impl BitOr for MemberSet {
    type Output = Self;

    #[inline(always)]
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for MemberSet {
    #[inline(always)]
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for MemberSet {
    type Output = Self;

    #[inline(always)]
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for MemberSet {
    type Output = Self;

    #[inline(always)]
    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl SubAssign for MemberSet {
    #[inline(always)]
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

impl Not for MemberSet {
    type Output = Self;

    #[inline(always)]
    fn not(self) -> Self {
        Self(!self.0)
    }
}
