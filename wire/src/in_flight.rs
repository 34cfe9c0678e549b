//! How far a copy can be ahead of the others without any drive having forgotten a write.

use crate::{FrameKind, Header};

/// The position of a bound's class in the flags of a primary's change.
const CLASS_SHIFT: u32 = 5;
/// The bound that each class stands for.
const CLASSES: [u16; 8] = [u16::MAX, 1, 2, 4, 16, 64, 256, 2048];

/// At most this many of a copy's changes are missing on any member in sync. A change counts by how much it raises its object's counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct InFlightBound(u16);

impl Default for InFlightBound {
    fn default() -> Self {
        Self::UNKNOWN
    }
}

impl InFlightBound {
    /// All members in sync have confirmed all changes.
    pub const ZERO: Self = Self(0);
    /// Any number may be missing. This is the greatest bound.
    pub const UNKNOWN: Self = Self(u16::MAX);

    /// The bound for this many unconfirmed changes.
    #[inline]
    pub fn of(changes: u64) -> Self {
        u16::try_from(changes).map_or(Self::UNKNOWN, Self)
    }

    /// A number of changes whose bound is this one.
    pub fn changes(self) -> u64 {
        self.0.into()
    }

    /// Whether some of this many changes must have been confirmed.
    pub fn is_exceeded_by(self, changes: u64) -> bool {
        self != Self::UNKNOWN && changes > u64::from(self.0)
    }

    /// Its stored form. Zero means unknown, as in logs from before 0.9.0.
    #[inline]
    pub fn encode(self) -> u16 {
        self.0.wrapping_add(1)
    }

    /// The inverse of `encode`.
    pub fn decode(stored: u16) -> Self {
        Self(stored.wrapping_sub(1))
    }
}

impl Header {
    /// The bound of a member that has applied this change of its primary, or that of the sender of a `SubDigestsReply`.
    #[inline]
    pub fn in_flight(&self) -> InFlightBound {
        if self.kind == FrameKind::SubDigestsReply {
            return u16::try_from(self.block).map_or(InFlightBound::UNKNOWN, InFlightBound::decode);
        }
        InFlightBound(CLASSES[usize::from(self.flags >> CLASS_SHIFT)])
    }

    /// Sets `in_flight`, once. In a change it is rounded up.
    #[inline]
    #[must_use]
    pub fn with_in_flight(mut self, bound: InFlightBound) -> Self {
        if self.kind == FrameKind::SubDigestsReply {
            self.block = bound.encode().into();
        } else if let Some(class) = (1..CLASSES.len()).find(|class| CLASSES[*class] >= bound.0) {
            self.flags |= (class as u8) << CLASS_SHIFT;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_never_shrinks_in_a_frame_and_is_unknown_where_it_was_not_set() {
        for kind in [FrameKind::SubWrite, FrameKind::SubDigestsReply] {
            let header = Header::new(kind, 0);
            assert_eq!(header.in_flight(), InFlightBound::UNKNOWN);
            assert_eq!(header.with_in_flight(InFlightBound::of(1)).in_flight(), InFlightBound::of(1));

            for changes in 0..70_000 {
                assert!(
                    !header.with_in_flight(InFlightBound::of(changes)).in_flight().is_exceeded_by(changes)
                );
            }
        }
    }
}
