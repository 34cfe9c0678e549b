//! Late copies: a member comes back after the PG has continued without it, and has acknowledged writes that all drives in sync have forgotten.
//!
//! A member that is ahead usually has only writes that were in flight. Those must stay undone, since readers have seen that. But
//! it also knows how many can have been in flight (`core::in_flight`). If it is further ahead, or has changes that the record calls
//! confirmed (`absentees`), that proves the others' loss. Its states from those epochs are then the better ones:
//!
//! - An object that nobody can have written or erased since, and no snapshot or volume has, is *restored*: the member's state
//!   wins its divergence (`newest`).
//! - Any other is *kept*, as is a coded one with too few late shards. Clients continue with the current state, nothing overwrites
//!   the member's, and so the member stays out of sync until a person chooses (`placement::late::Resolution`).
//!
//! This module finds the proof, gathers the facts of each object, and carries out the verdict. `late_verdict` decides, and has the
//! invariants of that decision. `docs/internals/damage.md` has the limits.
//!
//! # Invariants
//!
//! - A state that a finding covers is overwritten on its member only after a verdict other than `Keep`, or with its image's removal.
//! - The finding goes on record before the PG serves, since recovery destroys the proof. The PG waits only some seconds for that.
//! - A member that catches up in the background is surveyed for the proof first (`backfill`).

use super::late_verdict::{LateFacts, LateVerdict};
use super::state::divergences::{Divergence, Winner, is_newer};
use super::state::late::{Suspect, epoch_of, surplus};
use super::{PgContext, Primary};
use crate::member_set::MemberSet;
use crate::msg::ToControl;
use crate::planted::Bug;
use engine_store::{Presence, digest_of};
use placement::late::ConflictChoice;
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::{Epoch, Layer, OBJECT_BYTES, ObjectId, SliceId};

/// The changes by which a late copy is ahead.
pub(super) struct ForgottenWrites {
    changes: u64,
    epochs: BTreeSet<Epoch>,
}

/// Whether a state is from before the PG was last whole. Its object may have been deleted and purged since, and perhaps made again.
fn may_have_been_purged(cx: &PgContext, state: Presence) -> bool {
    cx.update.record.whole_at.is_none_or(|whole_at| epoch_of(state) < whole_at)
}

/// Whether a client may have erased blocks that only a late copy has. That leaves no version where the others lack the object or,
/// in an image with layers, the blocks.
fn may_have_been_erased(cx: &PgContext, slice: SliceId, object: ObjectId, current: Presence) -> bool {
    let has_layers = cx.shared.cluster_settings.layers.of(object.image).is_some();
    let may_be_hole = has_layers || !matches!(current, Presence::Live(_));
    may_be_hole && cx.update.record.absentee(slice).is_none_or(|absentee| absentee.holes_erased)
}

/// The first epoch of which all tombstones are left. For a copy that was replaced, it can precede the PG's last time of being whole.
fn first_unpurged_epoch(cx: &PgContext, slice: SliceId) -> Option<Epoch> {
    let record = &cx.update.record;
    record.absentee(slice).and_then(|absentee| absentee.unpurged).or(record.whole_at)
}

/// Whether a snapshot reads an object, or this core cannot tell.
fn may_be_in_snapshot(cx: &PgContext, object: ObjectId) -> bool {
    let settings = &cx.shared.cluster_settings;
    let layer = object.layer();
    let Some(layered) = settings.layers.of(object.image) else {
        return layer != Layer::BASE || settings.images.is_news(object.image.base());
    };

    layered.record().is_none_or(|record| !record.head.has(layer) || Some(layer) <= layered.frozen_top)
}

/// Whether a state may be the deletion that ends a compaction.
fn may_end_compaction(cx: &PgContext, Suspect { object, theirs }: Suspect) -> bool {
    matches!(theirs, Presence::Tombstone(_)) && cx.shared.cluster_settings.layers.of(object.image).is_some()
}

/// Whether a member is merged after a restore of the metadata, and its state is from before the PG continued without it.
pub(super) fn predates_absence(cx: &PgContext, slice: SliceId, theirs: Presence) -> bool {
    let record = &cx.update.record;
    let absent_in = record.absentee(slice).and_then(|absentee| absentee.absent_in);
    record.merging.contains(&slice) && absent_in.is_some_and(|epoch| epoch_of(theirs) < epoch)
}

impl Primary {
    /// Whether a finding covers a member's state. The rules here then decide on it, even if its member is being merged.
    pub(super) fn is_late_state(&self, index: usize, theirs: Presence) -> bool {
        let Some(member) = self.members.get(index).or_bug() else { return false };
        !member.is_promotable() && self.late.covers(member.slice, epoch_of(theirs))
    }

    /// Whether two states surely count their changes from the same beginning. A purge lets an object start over.
    pub(super) fn is_comparable(cx: &PgContext, slice: SliceId, own: Presence, theirs: Presence) -> bool {
        (own != Presence::Absent && is_newer(theirs, own))
            || first_unpurged_epoch(cx, slice).is_some_and(|first| epoch_of(theirs) >= first)
    }

    /// Notes a difference that may be a forgotten write. It is called before the object counts as missing.
    pub(super) fn collect_suspect(
        &mut self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
    ) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if !member.lacks(object) && self.is_suspect(cx, index, object, own, theirs) {
            self.members[index].late.add_suspect(Suspect { object, theirs }, own);
        }
    }

    /// Whether a member's state of an object may be a forgotten write.
    pub(super) fn is_suspect(
        &self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
    ) -> bool {
        let is_late = self.is_late_state(index, theirs);
        let Some(member) = self.members.get(index).or_bug() else { return false };
        let record = &cx.update.record;
        let was_absent = predates_absence(cx, member.slice, theirs);
        let is_merged = record.merging.contains(&member.slice) && !is_late && !was_absent;
        let competes_anyway = member.is_promotable() || is_merged;
        let is_deleted_on_both = !matches!(own, Presence::Live(_)) && !matches!(theirs, Presence::Live(_));
        if competes_anyway || theirs == Presence::Absent || theirs == own || is_deleted_on_both {
            return false;
        }

        let is_comparable = is_late
            || (was_absent && is_newer(theirs, own))
            || Self::is_comparable(cx, member.slice, own, theirs);
        if !is_comparable || cx.shared.is_of_removed_image(object) {
            return false;
        }

        let changed_since =
            cx.store_ref().and_then(|store| store.changed_since(object, digest_of(object, theirs)));
        changed_since.is_none()
    }

    /// Decides on all suspects, once every member is compared. Kept objects are judged again, since further shards may have come.
    pub(super) fn review_late_copies(&mut self, cx: &mut PgContext) {
        self.retract_unfinished_restores(cx);

        // A survey continues collecting its suspects.
        for index in self.members.select(|member| member.backfill.is_none()).iter() {
            self.detect_forgotten_writes(cx, index);

            let member = &mut self.members[index];
            member.late.keep_suspects(self.late.copies().get(&member.slice));
        }

        for index in 0..self.members.len() {
            for (object, theirs) in self.members[index].late.kept().clone() {
                self.apply_late_verdict(cx, index, Suspect { object, theirs });
            }
        }
        self.publish_late_copies(cx);
    }

    /// An object goes on record as restored before it is fetched, and its holder may have left in between.
    fn retract_unfinished_restores(&mut self, cx: &PgContext) {
        let record = &cx.update.record;
        for (slice, copy) in self.late.copies().clone() {
            let has_left = !record.acting.contains(&slice) && !record.in_sync.contains(&slice);
            let Some(forgotten) = copy.epochs.filter(|_| has_left) else { continue };

            for listed in copy.restored.objects {
                let object = listed.in_pool(self.id.pool);
                // Restoring gives an object a version of a later epoch. While this primary still awaits it, nobody can write it.
                let is_restored = epoch_of(self.current_state(cx, object)) > *forgotten.end();
                let is_awaited = self.peering.has_served() && self.divergences.awaits(object);
                if !is_restored && !is_awaited {
                    self.late.retract_restored(slice, object, cx.now());
                }
            }
        }
    }

    /// The state that an object has, or is about to get from a member.
    fn current_state(&self, cx: &PgContext, object: ObjectId) -> Presence {
        let winner = self.divergences.get(object).and_then(Divergence::winner);
        winner.map_or_else(|| cx.shared.comparable(self.at, self.shard, object), Winner::presence)
    }

    /// Whether the members in sync differ in a coded object. Its divergence then uses the shards of all members.
    fn is_being_rebuilt(&self, object: ObjectId) -> bool {
        self.is_coded() && self.divergences.awaits(object)
    }

    /// Records a finding if a member has forgotten writes.
    fn detect_forgotten_writes(&mut self, cx: &PgContext, index: usize) {
        let Some(ForgottenWrites { changes, epochs }) = self.forgotten_writes(cx, index) else { return };
        let slice = self.members[index].slice;

        let others = Vec::from_iter(cx.update.record.in_sync.iter().map(|slice| slice.0));
        tracing::error!(pg = %self.id, %slice, changes, ?others, "a late copy has acknowledged writes that the others have forgotten");
        // The loss may reach further back than its proof does.
        for epoch in epochs.into_iter().chain(first_unpurged_epoch(cx, slice)) {
            self.late.add_epoch(slice, epoch, cx.now());
        }
    }

    /// What a member's suspects prove, if it is further ahead than changes in flight explain.
    pub(super) fn forgotten_writes(&self, cx: &PgContext, index: usize) -> Option<ForgottenWrites> {
        let member = self.members.get(index).or_bug()?;

        let mut changes = 0u64;
        let mut epochs = BTreeSet::new();
        // Restored records are only hints, so the newest state of an object is never undone on their word.
        let mut would_win_merge = false;
        for &Suspect { object, theirs } in member.late.ahead() {
            let current = self.current_state(cx, object);
            let ahead = surplus(theirs, current);
            if ahead > 0
                && !self.is_being_rebuilt(object)
                && !self.late.covers(member.slice, epoch_of(theirs))
            {
                changes = changes.saturating_add(ahead);
                epochs.insert(epoch_of(theirs));
                would_win_merge |= predates_absence(cx, member.slice, theirs) && is_newer(theirs, current);
            }
        }

        let confirmed =
            cx.update.record.absentee(member.slice).and_then(|absentee| absentee.confirmed.as_ref());
        let has_confirmed =
            confirmed.is_some_and(|confirmed| epochs.iter().any(|epoch| confirmed.contains(epoch)));

        if has_confirmed || would_win_merge || member.late.bound().is_exceeded_by(changes) {
            return Some(ForgottenWrites { changes, epochs });
        }

        if changes > 0 {
            tracing::info!(pg = %self.id, slice = %member.slice, changes, "changes that can have been in flight are undone");
        }
        None
    }

    fn late_facts(&self, cx: &PgContext, slice: SliceId, suspect: Suspect) -> LateFacts {
        let Suspect { object, theirs } = suspect;
        let current = self.current_state(cx, object);
        let own = cx.shared.comparable(self.at, self.shard, object);
        let images = &cx.shared.cluster_settings.images;
        let resolution = self.late.copies().get(&slice).and_then(|copy| copy.resolution.as_ref());

        LateFacts {
            is_newer: is_newer(theirs, current),
            is_same_epoch: epoch_of(theirs) == epoch_of(current),
            was_restored: self.late.was_restored_as(suspect, current),
            has_enough_shards: self.has_enough_shards(cx, suspect),
            is_divergent: self.divergences.awaits(object),
            is_coded: self.is_coded(),
            has_later_epoch: epoch_of(own).max(epoch_of(current)) > epoch_of(theirs),
            may_be_purged: current == Presence::Absent && may_have_been_purged(cx, theirs),
            may_be_erased: may_have_been_erased(cx, slice, object, current),
            has_image_moved_on: Self::has_image_moved_on(cx, suspect),
            may_be_in_snapshot: may_be_in_snapshot(cx, object),
            may_end_compaction: may_end_compaction(cx, suspect),
            is_of_volume: images.is_volume(object.image),
            is_of_unknown_image: images.is_skipped(object.image.base()),
            is_late_chosen: resolution
                .is_some_and(|made| made.chooses_late(object.into(), epoch_of(current))),
            is_current_chosen: resolution.is_some_and(|made| made.choice == ConflictChoice::Current),
        }
    }

    /// Whether the object's range has since been written in another layer, or cut off.
    fn has_image_moved_on(cx: &PgContext, Suspect { object, theirs }: Suspect) -> bool {
        let Some(store) = cx.store_ref() else { return true };
        let size = cx.shared.cluster_settings.images.size_of(object.image.base());
        let is_past_end = size > 0 && object.index >= size.div_ceil(OBJECT_BYTES as u64);

        let mut stack = store.stack(object.in_layer(Layer::MAX));
        is_past_end
            || stack.any(|level| epoch_of(store.lookup(object.in_layer(level.layer))) > epoch_of(theirs))
    }

    /// Whether the late copies have enough shards of a state. A deletion needs none.
    fn has_enough_shards(&self, cx: &PgContext, Suspect { object, theirs }: Suspect) -> bool {
        let scheme = cx.update.pool.scheme();
        let holders = self.members.iter().filter(|member| member.late.kept().get(&object) == Some(&theirs));

        matches!(theirs, Presence::Tombstone(_))
            || scheme.count(&cx.update.record, holders.map(|member| member.slice)) >= scheme.needed()
    }

    fn apply_late_verdict(&mut self, cx: &PgContext, index: usize, suspect: Suspect) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        let slice = member.slice;

        let mut facts = self.late_facts(cx, slice, suspect);
        if cx.planted.has(Bug::RestoredIntoSnapshot) {
            facts.may_be_in_snapshot = false;
        }

        match facts.verdict() {
            LateVerdict::Keep => self.late.retract_restored(slice, suspect.object, cx.now()),
            LateVerdict::Release => self.members[index].late.release(suspect.object),
            LateVerdict::Chosen => self.nominate_late(cx, index, suspect),
            LateVerdict::Restore => {
                tracing::warn!(object = %suspect.object, %slice, "forgotten writes are restored from a late copy");
                self.late.add_restored(slice, suspect.object);
                self.nominate_late(cx, index, suspect);
            }
        }
    }

    fn nominate_late(&mut self, cx: &PgContext, index: usize, Suspect { object, theirs }: Suspect) {
        let is_coded = self.is_coded();
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.late.release_as_winner(object);

        let own = cx.shared.comparable(self.at, self.shard, object);
        let divergence = self.divergences.record(object, own, theirs);
        if is_coded {
            divergence.nominate_shard(theirs);
        } else {
            divergence.nominate(theirs, member.slice);
        }
    }

    /// The members on which an object is kept, for good or until they are judged. The pool's minimum has to do without them.
    pub(super) fn keepers(&self, object: ObjectId) -> MemberSet {
        self.members.select(|member| member.keeps(object))
    }

    /// The members that get neither the changes of an object nor its recovery.
    pub(super) fn withheld_from(&self, object: ObjectId) -> MemberSet {
        self.members.select(|member| member.late.keeps(object) || member.is_uncompared(object))
    }

    pub(super) fn recovery_targets(&self, object: ObjectId) -> MemberSet {
        self.members.lacking(object) - self.withheld_from(object)
    }

    /// Brings the findings up to date, and sends them to the control core if they differ from the record. All members must be reviewed.
    pub(super) fn publish_late_copies(&mut self, cx: &mut PgContext) {
        let is_removed = |object| cx.shared.is_of_removed_image(object);
        for member in self.members.iter_mut() {
            member.late.release_all(is_removed);
            self.late.update_kept(member.slice, &member.late);
        }
        self.late.update_absences(&cx.update.late, &cx.update.record);
        self.late.prune(&cx.update.record, cx.update.pool.copies, |listed| {
            is_removed(listed.in_pool(self.id.pool))
        });

        if *self.late.copies() != cx.update.late {
            cx.send_control(ToControl::Late {
                pg: self.id,
                epoch: self.epoch,
                copies: self.late.copies().clone(),
            });
        }
    }
}
