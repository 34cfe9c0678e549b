//! What the members of a pool's PGs hold, and how many of them are enough. Replication is the case in which one is.

use crate::records::map::{PgRecord, Pool};
use wire::shard::{Code, Position, Shard};
use wire::{OBJECT_BLOCKS, SliceId};

/// How a pool keeps its objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scheme(Option<Code>);

impl Pool {
    /// How it keeps its objects.
    pub fn scheme(&self) -> Scheme {
        Scheme(self.code)
    }

    /// The same for people: `3 copies`, `4+2 shards`.
    pub fn kept(&self) -> String {
        match self.code {
            Some(code) => format!("{code} shards"),
            None if self.copies == 1 => "1 copy".to_owned(),
            None => format!("{} copies", self.copies),
        }
    }
}

impl Scheme {
    /// The erasure code; `None` for replication.
    pub fn code(self) -> Option<Code> {
        self.0
    }

    /// This many members give an object back, as `count` counts them.
    pub fn needed(self) -> usize {
        self.0.map_or(1, |code| code.data().into())
    }

    /// What a member holds in a coded pool.
    pub fn shard(self, record: &PgRecord, slice: SliceId) -> Option<Shard> {
        self.0?.shard(*record.positions.get(&slice)?)
    }

    /// How many some members count for. The old and the new holder of one position are one.
    pub fn count(self, record: &PgRecord, members: impl IntoIterator<Item = SliceId>) -> usize {
        if self.0.is_none() {
            return members.into_iter().count();
        }
        let shards = members.into_iter().filter_map(|slice| self.shard(record, slice));
        shards.fold(0u32, |positions, shard| positions | 1 << shard.position().0).count_ones() as usize
    }

    /// Whether those members in sync that pass a test give every object back.
    pub fn suffice(self, record: &PgRecord, counts: impl Fn(SliceId) -> bool) -> bool {
        self.count(record, record.in_sync.iter().copied().filter(|slice| counts(*slice))) >= self.needed()
    }

    /// How many blocks a member stores of a full object.
    pub fn blocks(self, position: Option<Position>) -> u64 {
        let shard = self.0.zip(position).and_then(|(code, position)| code.shard(position));
        shard.map_or(OBJECT_BLOCKS as u64, |shard| shard.part_of(u32::MAX).count_ones().into())
    }

    /// A fixed text about copies, as it is said of this pool.
    pub fn worded(self, text: &str) -> String {
        self.0.map_or_else(|| text.to_owned(), |_| text.replace("copies", "shards").replace("copy", "shard"))
    }

    /// Whether a member holds parity.
    pub fn is_parity(self, record: &PgRecord, slice: SliceId) -> bool {
        self.shard(record, slice).is_some_and(Shard::is_parity)
    }
}
