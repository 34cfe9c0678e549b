//! Which state of an object survives: the one that clients read now, or that of a late copy (`late`).
//!
//! Clients may have been promised either. A conflict that stays open costs a degraded PG and a person's time, while a wrong decision
//! destroys data for good. So every doubt ends in `LateVerdict::Keep`.
//!
//! # Invariants
//!
//! Unless a person has chosen so, neither state is given up for one that may lack a part of it:
//!
//! - The late state is released only if the current one contains it, or a rebuild of the object weighs it.
//! - The late state is restored only if it is the newer one, can be read, and undoes nothing that clients have done or relied on since.
//! - A person's choice of the late state waits until the current one is beyond dispute.
//!
//! A person is asked only where none of these rules decides.

/// What becomes of a late copy's state of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LateVerdict {
    Restore,
    /// It wins because a person has chosen it.
    Chosen,
    Keep,
    /// Recovery may overwrite it.
    Release,
}

/// All that the verdict depends on. The *current* state is the one that the object has, or is about to get from a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct LateFacts {
    /// The late state has the higher version. A change since the outage has a later epoch, so no such change has left a version.
    pub(super) is_newer: bool,
    /// Both states are from one epoch. An epoch has one history, so the newer state contains the other.
    pub(super) is_same_epoch: bool,
    /// The current state is what restoring the late one has made of it.
    pub(super) was_restored: bool,
    /// The late copies have enough shards of the state. With fewer, restoring would replace a readable object by an unreadable one.
    pub(super) has_enough_shards: bool,

    /// The object has a divergence that is still open, so its current state may yet change.
    pub(super) is_divergent: bool,
    /// The pool is erasure-coded. A divergence then rebuilds the object from the shards of all members, the late ones included.
    pub(super) is_coded: bool,
    /// The current state, or the primary's own, is from a later epoch than the late one.
    pub(super) has_later_epoch: bool,

    /// The object may have been deleted since, and its tombstone purged. Restoring would bring deleted data back.
    pub(super) may_be_purged: bool,
    /// A client may have erased blocks that only the late copy has, which leaves no version. Restoring would bring them back.
    pub(super) may_be_erased: bool,
    /// The object's range was written in another layer since, or cut off. Its own version shows neither.
    pub(super) has_image_moved_on: bool,
    /// A snapshot may read the object. Clones and incremental backups rely on snapshots never changing.
    pub(super) may_be_in_snapshot: bool,
    /// The late state may be the deletion that ends a compaction. That is right only together with the merged layer, which may be kept.
    pub(super) may_end_compaction: bool,
    /// The object belongs to a file system or a store, whose names and data are right only together. Its leader has continued from the
    /// older state: files that it lists would lose their data to a forgotten removal.
    pub(super) is_of_volume: bool,
    /// The metadata has forgotten the object's image. Nobody can have opened that since, so the six facts above do not count.
    pub(super) is_of_unknown_image: bool,

    /// A person has chosen the late state of this object, and nobody has written the object since that choice.
    pub(super) is_late_chosen: bool,
    /// The last choice for this late copy was the current state.
    pub(super) is_current_chosen: bool,
}

impl LateFacts {
    pub(super) fn verdict(self) -> LateVerdict {
        if self.survives_release() {
            LateVerdict::Release
        } else if self.can_be_restored() && !self.may_conflict() {
            LateVerdict::Restore
        } else if self.is_late_chosen && !self.is_divergent {
            LateVerdict::Chosen
        } else if self.is_current_chosen {
            LateVerdict::Release
        } else {
            LateVerdict::Keep
        }
    }

    fn is_being_rebuilt(self) -> bool {
        self.is_coded && self.is_divergent
    }

    /// Whether nothing is lost if recovery overwrites the late state.
    fn survives_release(self) -> bool {
        let is_ancestor = self.is_same_epoch && !self.is_newer;
        // If the members in sync differ in what was written since, the rebuild is about that, and passes over the late shard.
        let is_weighed = self.is_being_rebuilt() && !self.has_later_epoch;

        is_ancestor || is_weighed || self.was_restored
    }

    /// A rebuild that does not weigh the late shard is about later writes, and must not get another winner.
    fn can_be_restored(self) -> bool {
        self.is_newer && self.has_enough_shards && !self.is_being_rebuilt()
    }

    /// Whether restoring could undo something that the object's version does not show.
    fn may_conflict(self) -> bool {
        let may_have_changed = self.may_be_purged || self.may_be_erased || self.has_image_moved_on;
        let is_tied_to_others = self.may_be_in_snapshot || self.may_end_compaction || self.is_of_volume;

        (may_have_changed || is_tied_to_others) && !self.is_of_unknown_image
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each fact is one `bool`.
    const FACT_COUNT: usize = size_of::<LateFacts>();

    /// Every combination, also those that cannot occur.
    fn all_facts() -> impl Iterator<Item = LateFacts> {
        (0..1u32 << FACT_COUNT).map(|mut bits| {
            let mut next = || {
                let is_set = bits & 1 == 1;
                bits >>= 1;
                is_set
            };

            LateFacts {
                is_newer: next(),
                is_same_epoch: next(),
                was_restored: next(),
                has_enough_shards: next(),
                is_divergent: next(),
                is_coded: next(),
                has_later_epoch: next(),
                may_be_purged: next(),
                may_be_erased: next(),
                has_image_moved_on: next(),
                may_be_in_snapshot: next(),
                may_end_compaction: next(),
                is_of_volume: next(),
                is_of_unknown_image: next(),
                is_late_chosen: next(),
                is_current_chosen: next(),
            }
        })
    }

    /// The first invariant.
    fn releasing_is_harmless(facts: LateFacts) -> bool {
        matches!(
            facts,
            LateFacts { is_same_epoch: true, is_newer: false, .. }
                | LateFacts { was_restored: true, .. }
                | LateFacts { is_coded: true, is_divergent: true, has_later_epoch: false, .. }
        )
    }

    /// The second invariant.
    fn restoring_is_harmless(facts: LateFacts) -> bool {
        let doubts = [
            facts.may_be_purged,
            facts.may_be_erased,
            facts.has_image_moved_on,
            facts.may_be_in_snapshot,
            facts.may_end_compaction,
            facts.is_of_volume,
        ];

        match facts {
            LateFacts { is_newer: false, .. }
            | LateFacts { has_enough_shards: false, .. }
            | LateFacts { is_coded: true, is_divergent: true, .. } => false,
            LateFacts { is_of_unknown_image: true, .. } => true,
            _ => !doubts.contains(&true),
        }
    }

    #[test]
    fn no_state_is_given_up_unless_that_is_harmless_or_chosen() {
        for facts in all_facts() {
            let is_allowed = match facts.verdict() {
                LateVerdict::Release => releasing_is_harmless(facts) || facts.is_current_chosen,
                LateVerdict::Restore => restoring_is_harmless(facts),
                LateVerdict::Chosen => facts.is_late_chosen && !facts.is_divergent,
                LateVerdict::Keep => true,
            };
            assert!(is_allowed, "{:?} for {facts:?}", facts.verdict());
        }
    }

    #[test]
    fn the_rules_decide_where_they_can_and_a_choice_decides_the_rest() {
        for facts in all_facts() {
            let expected = match facts {
                _ if releasing_is_harmless(facts) => LateVerdict::Release,
                _ if restoring_is_harmless(facts) => LateVerdict::Restore,
                LateFacts { is_late_chosen: true, is_divergent: false, .. } => LateVerdict::Chosen,
                LateFacts { is_current_chosen: true, .. } => LateVerdict::Release,
                _ => LateVerdict::Keep,
            };
            assert_eq!(facts.verdict(), expected, "{facts:?}");
        }
    }
}
