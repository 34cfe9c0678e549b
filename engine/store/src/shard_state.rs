//! What commits, pages and the index say of a coded object.

use crate::page::PagedState;
use crate::types::Presence;
use wire::Version;
use wire::shard::{Marks, Shard, Stripe};

/// One state of a coded object on a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardState {
    /// The version and marks of the whole object.
    pub stripe: Stripe,
    /// The shard that this slice has; `None` unless the object is live.
    pub shard: Option<Shard>,
}

impl ShardState {
    /// The shard and the marks, if the object is live.
    #[inline]
    pub fn live(self) -> Option<(Shard, Marks)> {
        self.shard.zip(self.stripe.marks)
    }

    #[inline]
    pub(crate) fn paged(self) -> PagedState {
        PagedState { presence: self.presence(), shard: self.live() }
    }

    /// The shard's own blocks that take space in this state.
    #[inline]
    pub fn stored(self) -> u32 {
        self.live().map_or(0, |(shard, marks)| shard.part_of(marks.data))
    }

    /// This state as `lookup` reports it.
    #[inline]
    pub fn presence(self) -> Presence {
        match self.stripe {
            Stripe { version, marks: Some(_) } => Presence::Live(version),
            Stripe { version, .. } if version == Version::default() => Presence::Absent,
            Stripe { version, .. } => Presence::Tombstone(version),
        }
    }

    /// Whether the state has this version and, if the object is live, this shard.
    #[inline]
    pub fn is(self, shard: Shard, version: Version) -> bool {
        self.stripe.version == version && (self.stripe.marks.is_none() || self.shard == Some(shard))
    }

    /// The whole object's blocks that count as data.
    pub(crate) fn data(self) -> u32 {
        self.stripe.marks.map_or(0, |marks| marks.data | marks.lost)
    }
}
