//! What a PG's record remembers of copies that have left its in-sync set, until they are compared again.
//!
//! Any of them may turn out to be the last one with writes that the other drives have forgotten (`late`). A record from an
//! early release has no such entries. Without one, a primary assumes that anything may have been erased.

use serde::{Deserialize, Serialize};
use std::ops::Range;
use wire::shard::Position;
use wire::{Epoch, SliceId};

/// The absentees that stay in a PG's record, so that a transaction full of records is within its bound. The primary moves older
/// ones out ([`Absence`]).
pub const ABSENTEES_MAX: usize = 6;

/// Such a copy. It erases nothing of the PG, and acts when it is up, wherever placement wants the copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Absentee {
    /// Its slice.
    pub slice: SliceId,
    /// All changes of these epochs have reached all members in sync, so none of them was left in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<Range<Epoch>>,
    /// No tombstone of this epoch or a later one has been purged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpurged: Option<Epoch>,
    /// Since it left, a client may have erased blocks that the PG did not have. No version shows that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holes_erased: bool,
    /// It comes from an [`Absence`] of this epoch. Only its earlier changes are known to be late.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_in: Option<Epoch>,
}

/// An absentee outside its PG's record, in `late::LateCopy`: the record has no room for it, or is lost with the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Absence {
    /// It was out of sync in this epoch.
    pub epoch: Epoch,
    /// The members that were in sync.
    pub in_sync: Vec<SliceId>,
    /// Its shard, in a coded pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// See `Absentee::confirmed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<Range<Epoch>>,
    /// See `Absentee::unpurged`. If it is outdated, deleted objects are reported as conflicts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpurged: Option<Epoch>,
}

/// What a primary has the record say of an absentee.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbsenteeUpdate {
    /// Sets `Absentee::confirmed`, up to the record's epoch.
    Confirmed {
        /// The primary's first epoch.
        since: Epoch,
    },
    /// The primary is about to purge tombstones.
    Purging,
    /// It is about to answer the erasure of a hole.
    ErasingHoles,
    /// A member that was being merged has nothing left but conflicts, if any. It becomes an absentee, without which the PG may serve.
    Merged,
    /// The copy is compared, and has nothing that the PG needs. Or its [`Absence`] is on record.
    Released,
}
