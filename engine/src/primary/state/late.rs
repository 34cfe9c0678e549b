//! What a primary knows of members that may have writes which the others have forgotten. `primary::late` has the rules.
//!
//! # Invariants
//!
//! - While the PG is active no member has suspects, and each kept object is among its member's missing ones.
//! - A copy stays on record while it keeps an object, or has restored one that nobody has acknowledged.

use super::divergences::is_newer;
use engine_store::Presence;
use placement::PgRecord;
use placement::late::{LateCopies, LateCopy, ListedObject, ObjectList};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::{Epoch, InFlightBound, ObjectId, PoolId, SliceId};

/// How long a PG waits for a finding to be on record. It must not stop for good if the metadata is full.
const RECORD_TIMEOUT_MS: u64 = 3_000;

/// The epoch of a state's last change.
pub(crate) fn epoch_of(presence: Presence) -> Epoch {
    presence.version().unwrap_or_default().epoch
}

/// How many changes have led to a state.
pub(crate) fn counter(presence: Presence) -> u64 {
    presence.version().unwrap_or_default().counter
}

/// How many changes of an object a member surely has that did not lead to its `current` state.
pub(crate) fn surplus(theirs: Presence, current: Presence) -> u64 {
    if is_newer(theirs, current) {
        counter(theirs).saturating_sub(counter(current)).max(1)
    } else if epoch_of(theirs) < epoch_of(current) {
        // The last change of the current state is not the member's, so they share fewer than its counter says.
        counter(theirs).saturating_sub(counter(current).saturating_sub(1))
    } else {
        0
    }
}

/// A member's state of an object that is not known to be an ancestor of the primary's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    pub(crate) object: ObjectId,
    pub(crate) theirs: Presence,
}

/// This part of the state of a member that is out of sync.
#[derive(Debug, Default)]
pub(crate) struct LateMember {
    bound: InFlightBound,
    /// The suspects that have a `surplus`.
    ahead: Vec<Suspect>,
    /// The others. Their objects have changed so often since that the counters prove nothing.
    overtaken: Vec<Suspect>,
    kept: BTreeMap<ObjectId, Presence>,
    has_winners: bool,
}

impl LateMember {
    /// Begins a comparison, with the bound that the member has sent.
    pub(crate) fn restart(&mut self, bound: InFlightBound) {
        *self = Self { bound, has_winners: self.has_winners, ..Self::default() };
    }

    pub(crate) fn bound(&self) -> InFlightBound {
        self.bound
    }

    pub(crate) fn add_suspect(&mut self, suspect: Suspect, own: Presence) {
        if surplus(suspect.theirs, own) > 0 {
            self.ahead.push(suspect);
        } else {
            self.overtaken.push(suspect);
        }
    }

    pub(crate) fn ahead(&self) -> &[Suspect] {
        &self.ahead
    }

    /// Ends the suspicion: keeps the suspects of a copy's forgotten epochs, and leaves the others to recovery.
    pub(crate) fn keep_suspects(&mut self, copy: Option<&LateCopy>) {
        let suspects = std::mem::take(&mut self.ahead).into_iter().chain(std::mem::take(&mut self.overtaken));
        if let Some(LateCopy { epochs: Some(epochs), .. }) = copy {
            let forgotten = suspects.filter(|suspect| epochs.contains(&epoch_of(suspect.theirs)));
            self.kept.extend(forgotten.map(|suspect| (suspect.object, suspect.theirs)));
        }
    }

    /// The objects that nothing may overwrite on the member, with its states of them.
    pub(crate) fn kept(&self) -> &BTreeMap<ObjectId, Presence> {
        &self.kept
    }

    pub(crate) fn keeps(&self, object: ObjectId) -> bool {
        self.kept.contains_key(&object)
    }

    pub(crate) fn release(&mut self, object: ObjectId) {
        self.kept.remove(&object);
    }

    pub(crate) fn release_all(&mut self, is_released: impl Fn(ObjectId) -> bool) {
        self.kept.retain(|object, _| !is_released(*object));
    }

    /// The object's divergence protects the member's state from now on.
    pub(crate) fn release_as_winner(&mut self, object: ObjectId) {
        self.release(object);
        self.has_winners = true;
    }

    pub(crate) fn has_winners(&self) -> bool {
        self.has_winners
    }
}

/// The PG's late copies, as they are to be on record.
#[derive(Default)]
pub(crate) struct LateFindings {
    copies: LateCopies,
    /// Until then the PG does not serve unless the record is up to date.
    record_deadline: Mono,
}

impl LateFindings {
    pub(crate) fn adopt(&mut self, pool: PoolId, recorded: &LateCopies, record: &PgRecord) {
        self.copies.clone_from(recorded);

        // A late copy counts as in sync if the others are lost. Its states then compete like any, and that must be reported.
        for (_, copy) in self.copies.iter_mut().filter(|(slice, _)| record.in_sync.contains(slice)) {
            let kept = std::mem::take(&mut copy.kept);
            copy.restored.more |= kept.more;
            for listed in kept.objects {
                copy.restored.insert(listed.in_pool(pool));
            }
        }
    }

    pub(crate) fn copies(&self) -> &LateCopies {
        &self.copies
    }

    /// Whether a copy's writes of this epoch are known to have been forgotten.
    pub(crate) fn covers(&self, slice: SliceId, epoch: Epoch) -> bool {
        self.copies
            .get(&slice)
            .and_then(|copy| copy.epochs.as_ref())
            .is_some_and(|epochs| epochs.contains(&epoch))
    }

    /// Whether `current` is the version that a member's state got when it was restored, from this late copy or another.
    pub(crate) fn was_restored_as(&self, Suspect { object, theirs }: Suspect, current: Presence) -> bool {
        is_newer(current, theirs)
            && counter(current) == counter(theirs) + 1
            && self.copies.values().any(|copy| copy.restored.objects.contains(&object.into()))
    }

    pub(crate) fn awaits_record(&self, record: &LateCopies, now: Mono) -> bool {
        now < self.record_deadline && self.copies != *record
    }

    /// Records that a copy has forgotten writes of a further epoch. No earlier decision extends to those.
    pub(crate) fn add_epoch(&mut self, slice: SliceId, epoch: Epoch, now: Mono) {
        let copy = self.copies.entry(slice).or_default();
        let known = copy.epochs.take().unwrap_or(epoch..=epoch);
        copy.epochs = Some(epoch.min(*known.start())..=epoch.max(*known.end()));
        copy.resolution = None;
        self.record_deadline = now.plus_ms(RECORD_TIMEOUT_MS);
    }

    pub(crate) fn add_restored(&mut self, slice: SliceId, object: ObjectId) {
        self.copies.entry(slice).or_default().restored.insert(object);
    }

    /// Lists an object as kept if it is on record as restored. Otherwise a client's write could pass for its restoration.
    pub(crate) fn retract_restored(&mut self, slice: SliceId, object: ObjectId, now: Mono) {
        if let Some(copy) = self.copies.get_mut(&slice)
            && copy.restored.objects.remove(&object.into())
        {
            copy.kept.insert(object);
            self.record_deadline = now.plus_ms(RECORD_TIMEOUT_MS);
        }
    }

    pub(crate) fn update_kept(&mut self, slice: SliceId, member: &LateMember) {
        if let Some(copy) = self.copies.get_mut(&slice) {
            copy.kept = member.kept.keys().copied().collect();
        }
    }

    /// Keeps the recorded absences until their copies act, and adds the absentees for which the PG's record has no room.
    pub(crate) fn update_absences(&mut self, recorded: &LateCopies, record: &PgRecord) {
        for (slice, copy) in &mut self.copies {
            let absence = recorded.get(slice).and_then(|copy| copy.absence.clone());
            copy.absence = absence.filter(|_| !record.acting.contains(slice));
        }

        for absentee in record.excess_absentees() {
            let copy = self.copies.entry(absentee.slice).or_default();
            copy.absence.get_or_insert_with(|| record.absence_of(absentee));
        }
    }

    /// Forgets removed objects, and copies of which nothing is left to protect or to report.
    pub(crate) fn prune(
        &mut self,
        record: &PgRecord,
        wanted_copies: u8,
        is_removed: impl Fn(&ListedObject) -> bool,
    ) {
        for (slice, copy) in &mut self.copies {
            copy.restored.objects.retain(|object| !is_removed(object));
            copy.kept.objects.retain(|object| !is_removed(object));

            let is_awaited = copy.absence.is_some() || record.absentee(*slice).is_some();
            let is_replaced = copy.kept.is_empty() && record.is_whole(wanted_copies) && !is_awaited;
            if is_replaced || record.in_sync.contains(slice) {
                copy.epochs = None;
                copy.kept = ObjectList::default();
                copy.resolution = None;
            }
        }
        self.copies.retain(|_, copy| *copy != LateCopy::default());
    }
}
