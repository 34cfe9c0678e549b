//! The objects of which a member has, or had, a newer state than the primary. `primary::newest` has the rules.
//!
//! # Invariants
//!
//! - A divergence's counter is at least that of every version that was recorded for it.
//! - In a replicated pool a winner has a holder, and no nominated state is newer.
//! - While `is_scheduled`, the PG is in the core's round of divergences.

use engine_store::Presence;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use wire::{ObjectId, OriginEntry, PoolId, SliceId, Status, Version};

/// Whether one state of an object is newer than another. The epoch counts first: a dead primary may have counted further
/// than its successor has acknowledged.
pub(crate) fn is_newer(one: Presence, other: Presence) -> bool {
    let rank = |presence: Presence| {
        let Version { epoch, counter } = presence.version().unwrap_or_default();
        (epoch, counter, is_live(presence))
    };
    rank(one) > rank(other)
}

fn is_live(presence: Presence) -> bool {
    matches!(presence, Presence::Live(_))
}

/// A member's state that is to replace the primary's.
#[derive(Debug)]
pub(crate) struct Winner {
    presence: Presence,
    holders: Vec<SliceId>,
    /// The first holder's dedup entries for the object.
    origins: Vec<OriginEntry>,
}

impl Winner {
    pub(crate) fn presence(&self) -> Presence {
        self.presence
    }

    pub(crate) fn holders(&self) -> &[SliceId] {
        &self.holders
    }
}

#[derive(Debug, Default)]
pub(crate) struct Divergence {
    /// `None` if the primary's own state wins.
    winner: Option<Winner>,
    highest_counter: u64,
    /// Some copy has more than a tombstone.
    has_live_copy: bool,
    retry_at: Mono,
    /// The answer to clients, if no version of this coded object can be read.
    damaged: Option<Status>,
}

impl Divergence {
    pub(crate) fn winner(&self) -> Option<&Winner> {
        self.winner.as_ref()
    }

    pub(crate) fn is_due(&self, now: Mono) -> bool {
        self.retry_at <= now
    }

    /// Lets a replica's state compete.
    pub(crate) fn nominate(&mut self, presence: Presence, holder: SliceId) {
        if self.winner.as_ref().is_none_or(|winner| is_newer(presence, winner.presence)) {
            self.winner = Some(Winner { presence, holders: vec![holder], origins: Vec::new() });
        } else if let Some(winner) = &mut self.winner
            && winner.presence == presence
            && !winner.holders.contains(&holder)
        {
            winner.holders.push(holder);
        }
    }

    /// Lets a shard's state compete. It only stands in for the winner, which `coded::divergence` chooses from all members' states.
    pub(crate) fn nominate_shard(&mut self, presence: Presence) {
        self.winner = Some(Winner { presence, holders: Vec::new(), origins: Vec::new() });
    }
}

#[derive(Default)]
pub(crate) struct Divergences {
    by_object: BTreeMap<ObjectId, Divergence>,
    /// The background resolves none before then.
    paused_until: Mono,
    is_scheduled: bool,
}

impl Divergences {
    pub(crate) fn get(&self, object: ObjectId) -> Option<&Divergence> {
        self.by_object.get(&object)
    }

    pub(crate) fn objects_in(&self, range: RangeInclusive<ObjectId>) -> impl Iterator<Item = ObjectId> {
        self.by_object.range(range).map(|(object, _)| *object)
    }

    /// Whether an object's winner has yet to get here. Until then nobody may read or change the object.
    #[inline]
    pub(crate) fn awaits(&self, object: ObjectId) -> bool {
        !self.by_object.is_empty() && self.winner_of(object).is_some()
    }

    pub(crate) fn awaits_any(&self) -> bool {
        self.winners().next().is_some()
    }

    /// Whether the local index may be wrong about some of these objects. Damaged ones do not count, as they may wait for good.
    pub(crate) fn awaits_any_in(&self, range: RangeInclusive<ObjectId>) -> bool {
        self.by_object
            .range(range)
            .any(|(_, divergence)| divergence.winner.is_some() && divergence.damaged.is_none())
    }

    pub(crate) fn awaited_count(&self) -> usize {
        self.winners().count()
    }

    /// The objects whose winners may be fetched now.
    pub(crate) fn due(&self, now: Mono) -> impl Iterator<Item = ObjectId> {
        self.by_object
            .iter()
            .filter(move |(_, divergence)| divergence.winner.is_some() && divergence.is_due(now))
            .map(|(object, _)| *object)
    }

    fn winners(&self) -> impl Iterator<Item = &Winner> {
        self.by_object.values().filter_map(Divergence::winner)
    }

    pub(crate) fn winner_of(&self, object: ObjectId) -> Option<&Winner> {
        self.get(object)?.winner()
    }

    /// The counter that the object's next version has to exceed.
    pub(crate) fn highest_counter(&self, object: ObjectId) -> u64 {
        self.get(object).map_or(0, |divergence| divergence.highest_counter)
    }

    /// Records a member's state. Unless it is nominated, it loses against the primary's.
    pub(crate) fn record(&mut self, object: ObjectId, own: Presence, theirs: Presence) -> &mut Divergence {
        let counter = theirs.version().map_or(0, |version| version.counter);

        let divergence = self.by_object.entry(object).or_default();
        divergence.has_live_copy |= is_live(own) || is_live(theirs);
        divergence.highest_counter = divergence.highest_counter.max(counter);
        divergence
    }

    /// Records what the members' states of a coded object have shown.
    pub(crate) fn record_coded_winner(
        &mut self,
        object: ObjectId,
        highest_counter: u64,
        origins: Vec<OriginEntry>,
    ) {
        if let Some(divergence) = self.by_object.get_mut(&object) {
            divergence.highest_counter = divergence.highest_counter.max(highest_counter);
            if let Some(winner) = &mut divergence.winner {
                winner.origins = origins;
            }
        }
    }

    /// A holder no longer has the winner. Without any, the primary's state wins.
    pub(crate) fn remove_holder(&mut self, object: ObjectId, slice: SliceId) {
        if let Some(divergence) = self.by_object.get_mut(&object)
            && let Some(winner) = &mut divergence.winner
        {
            winner.holders.retain(|holder| *holder != slice);
            if winner.holders.is_empty() {
                divergence.winner = None;
            }
        }
    }

    pub(crate) fn remove(&mut self, object: ObjectId) {
        self.by_object.remove(&object);
    }

    /// Forgets the objects that are deleted everywhere. Recovery makes their tombstones equal.
    pub(crate) fn remove_deleted(&mut self) {
        self.by_object.retain(|_, divergence| divergence.has_live_copy);
    }

    /// Forgets the losing states of members that have left, since no recovery would end those. A member that returns shows them again.
    pub(crate) fn remove_departed(&mut self, is_lacked: impl Fn(ObjectId) -> bool) {
        self.by_object.retain(|object, divergence| divergence.winner.is_some() || is_lacked(*object));
    }

    pub(crate) fn clear(&mut self) {
        self.by_object.clear();
    }

    /// The members whose dedup entries come with the winners.
    pub(crate) fn origin_suppliers(&self) -> BTreeSet<SliceId> {
        self.winners().filter_map(|winner| winner.holders.first().copied()).collect()
    }

    /// Takes the entries for a supplier's winners from its dedup log. They replace any that it has sent before.
    pub(crate) fn record_origins(&mut self, pool: PoolId, supplier: SliceId, log: &[OriginEntry]) {
        let mut by_object: BTreeMap<ObjectId, Vec<OriginEntry>> = BTreeMap::new();
        for entry in log {
            by_object
                .entry(ObjectId { pool, image: entry.image, index: entry.index })
                .or_default()
                .push(*entry);
        }

        for (object, origins) in by_object {
            if let Some(Divergence { winner: Some(winner), .. }) = self.by_object.get_mut(&object)
                && winner.holders.first() == Some(&supplier)
            {
                winner.origins = origins;
            }
        }
    }

    /// The dedup entries of the changes that made an object's winner.
    pub(crate) fn origins_of(&self, object: ObjectId) -> Option<Vec<OriginEntry>> {
        self.winner_of(object).map(|winner| winner.origins.clone())
    }

    pub(crate) fn mark_damaged(&mut self, object: ObjectId, status: Status) {
        if let Some(divergence) = self.by_object.get_mut(&object) {
            divergence.damaged = Some(status);
        }
    }

    pub(crate) fn is_damaged(&self, object: ObjectId) -> bool {
        self.get(object).is_some_and(|divergence| divergence.damaged.is_some())
    }

    pub(crate) fn damaged_in(&self, range: RangeInclusive<ObjectId>) -> impl Iterator<Item = ObjectId> {
        let damaged = self.by_object.range(range).filter(|(_, divergence)| divergence.damaged.is_some());
        damaged.map(|(object, _)| *object)
    }

    pub(crate) fn has_damaged(&self) -> bool {
        self.by_object.values().any(|divergence| divergence.damaged.is_some())
    }

    /// The answer to operations on an object that cannot be fetched now.
    pub(crate) fn failure_status(&self, object: ObjectId) -> Status {
        self.get(object).and_then(|divergence| divergence.damaged).unwrap_or(Status::NotActive)
    }

    pub(crate) fn postpone(&mut self, object: ObjectId, until: Mono) {
        if let Some(divergence) = self.by_object.get_mut(&object) {
            divergence.retry_at = until;
        }
    }

    /// Makes the damaged objects due at once, since new members may have their shards.
    pub(crate) fn retry_damaged(&mut self) {
        for divergence in self.by_object.values_mut() {
            if divergence.damaged.is_some() {
                divergence.retry_at = Mono::default();
            }
        }
    }

    pub(crate) fn pause(&mut self, until: Mono) {
        self.paused_until = until;
    }

    pub(crate) fn is_paused(&self, now: Mono) -> bool {
        now < self.paused_until
    }

    pub(crate) fn is_scheduled(&self) -> bool {
        self.is_scheduled
    }

    pub(crate) fn mark_scheduled(&mut self) {
        self.is_scheduled = true;
    }

    pub(crate) fn begin_turn(&mut self) {
        self.is_scheduled = false;
    }
}
