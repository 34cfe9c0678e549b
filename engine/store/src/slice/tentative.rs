//! Shards of coded objects, and their two versions.
//!
//! The overlay and the pages hold a shard's *stable* state, exactly as they hold a replicated object. A *tentative* state is logged with
//! its data and waits beside them (`undecided`); it shares with the stable one the blocks that it does not bring. The index, the
//! groups and the stacks show the newer of the two.

use reactor::{Env, IoBuf};
use wire::shard::{Base, Marks, Shard, ShardNote};
use wire::{BLOCK_BYTES, Layer, ObjectId, Version};

use crate::commit::{RecordKind, RecordRef, Runs, ShardPart};
use crate::page::page_of;
use crate::planted::Bug;
use crate::shard_state::ShardState;
use crate::slice::objects::since::Touched;
use crate::slice::room::SpaceEffect;
use crate::slice::store::SliceStore;
use crate::slice::write::{LostBlocks, check_data};
use crate::superblock::{FEATURE_SHARDS, FEATURES_OF_LAYERS};
use crate::types::{StoreError, TENTATIVE_MAX};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stability {
    Stable,
    Tentative,
}

/// A change of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardChange<'a> {
    pub object: ObjectId,
    /// The object's version after the change.
    pub version: Version,
    /// The change's base, and the marks of the whole object afterwards.
    pub note: ShardNote,
    /// The shard's own blocks that the change brings. Of the others the shard keeps those that the marks still call for.
    pub mask: u32,
    /// The blocks of `mask`, back to back.
    pub data: &'a [IoBuf],
    /// One checksum for each block of `mask`.
    pub crcs: &'a [u32],
}

/// What a slice holds of a coded object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardStates {
    /// The state that pages hold, or will.
    pub stable: ShardState,
    /// A later state that may yet be undone.
    pub tentative: Option<ShardState>,
}

impl ShardStates {
    /// The state that `lookup` reports.
    pub fn newest(self) -> ShardState {
        self.tentative.unwrap_or(self.stable)
    }

    /// The state that has this version and, if the object is live, this shard.
    pub fn find(self, shard: Shard, version: Version) -> Option<ShardState> {
        [self.newest(), self.stable].into_iter().find(|state| state.is(shard, version))
    }

    /// The state that is to be stable beneath a change.
    fn base_of(self, note: &ShardNote) -> Option<ShardState> {
        match note.base {
            Base::Changes(version) => self.find(note.shard, version),
            Base::Keeps(version) => {
                let of_other_shard = || self.tentative.filter(|state| state.stripe.version == version);
                Some(self.find(note.shard, version).or_else(of_other_shard).unwrap_or(self.stable))
            }
        }
    }
}

impl ShardChange<'_> {
    /// Whether the change keeps blocks of its base, rather than bringing the whole shard.
    #[inline]
    fn is_incremental(&self) -> bool {
        matches!(self.note.base, Base::Changes(_))
    }

    /// Whether the change is well-formed. `stored_before` and `stored_after` are the shard's blocks in the base and in the result.
    #[inline]
    fn is_valid(&self, stored_before: u32, stored_after: u32) -> bool {
        let inherited = if self.is_incremental() { stored_before & stored_after } else { 0 };
        let marks_overlap = self.note.marks.is_some_and(|marks| Marks::from_words(marks.to_words()) != marks);

        (self.mask | inherited) == stored_after && self.version != Version::default() && !marks_overlap
    }

    /// How the change counts for admission. `slot` is the object's, if it has one already.
    #[inline]
    fn space_need(&self, slot: Option<u32>, stored_before: u32, stored_after: u32) -> SpaceEffect {
        if self.mask == 0 {
            return if slot.is_none() { SpaceEffect::Same } else { SpaceEffect::Shrink };
        }

        // Completing a version that other members have does not count as growth, since nothing continues without it.
        let completes = !self.is_incremental() && !self.note.is_stable;
        if stored_after.count_ones() > stored_before.count_ones() && !completes {
            SpaceEffect::Grow
        } else {
            SpaceEffect::Same
        }
    }
}

impl SliceStore {
    /// Changes a shard. `Done { ticket }` tells when that is durable. On `Err` nothing has happened.
    ///
    /// The base becomes the stable state, and the object's other state goes. The change itself is tentative, unless its note
    /// says that it is stable: then it is all that is left. `StoreError::OtherVersion`: `Base::Changes` names a version that is
    /// not here, or is here as another shard.
    pub fn change_shard(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        change: ShardChange<'_>,
    ) -> Result<(), StoreError> {
        let ShardChange { object, version, note, mask, data, crcs } = change;
        self.state()?;
        // Recovery brings a shard with bad blocks where its rows cannot be computed.
        let lost = if note.is_stable { LostBlocks::Allowed } else { LostBlocks::Refused };
        check_data(mask, data, crcs, lost)?;

        let slot = self.objects.index().find(object);
        let states = slot.map_or_else(ShardStates::default, |slot| self.states_of(slot));
        let old = states.newest();
        let base = states.base_of(&note).ok_or(StoreError::OtherVersion)?;
        let has_tentative = slot.is_some_and(|slot| self.objects.index().tags().is_tentative(slot));

        let mut part = ShardPart {
            live: note.marks.map(|marks| (note.shard, marks)),
            settles: base == old && has_tentative,
            is_stable: note.is_stable,
            ..ShardPart::default()
        };
        let new = part.held(version);
        let stored_before = base.stored();
        let stored_after = new.stored();
        let is_replicated = old.stripe.marks.is_some() && old.shard.is_none();
        if is_replicated || !change.is_valid(stored_before, stored_after) {
            return Err(StoreError::Invalid);
        }

        let is_partial = change.is_incremental() && note.marks.is_some();
        part.gone = stored_before & !stored_after;
        part.changed = if is_partial { note.changed } else { u32::MAX };

        let layer_features = if object.layer() == Layer::BASE { 0 } else { FEATURES_OF_LAYERS };
        if !self.enable(env, FEATURE_SHARDS | layer_features) {
            return Err(StoreError::Busy);
        }
        if self.undecided.len() >= TENTATIVE_MAX && !note.is_stable && !has_tentative {
            self.undecided.expedite();
            return Err(StoreError::Busy);
        }

        self.start_fresh(env);
        self.admit(change.space_need(slot, stored_before, stored_after), crcs.len() as u64)?;
        self.make_room(env, crcs.len())?;

        let stable = slot.map_or_else(ShardState::default, |slot| self.logged_stable(slot));
        let slot =
            slot.or_else(|| self.objects.add(object, self.options.planted)).ok_or(StoreError::NoSpace)?;
        self.pages.grow(page_of(slot) + 1);

        // `runs` is a scratch buffer, which has to go back on every path.
        let mut runs = self.scratch.take_runs();
        if let Err(error) = self.place_data(slot, mask.trailing_zeros() as usize, data, &mut runs) {
            self.scratch.recycle_runs(runs);
            return Err(error);
        }

        // A read of a lost block or a hole goes by the marks alone, so it also waits where only those have changed.
        let changed_marks = (old.data() ^ new.data()) | (old.stored() ^ stored_after);
        let follows_newest = is_partial && base == old;
        let pending = if follows_newest { note.changed | mask | changed_marks } else { u32::MAX };
        let record = RecordRef {
            kind: RecordKind::Shard,
            slot,
            object,
            version,
            mask,
            crcs,
            runs: &runs,
            shard: Some(&part),
        };
        self.note_shard(&record, &part, Some(ticket), stable, pending);
        self.counters.written_data_bytes += (crcs.len() * BLOCK_BYTES) as u64;

        let touched = if follows_newest { Touched::Blocks(note.changed) } else { Touched::Everything };
        let stability = if note.is_stable { Stability::Stable } else { Stability::Tentative };
        self.objects.index_shard(slot, object, new, stability);
        self.objects.count_shard(slot, object, old, new, touched);

        self.scratch.recycle_runs(runs);
        Ok(())
    }

    /// Makes the tentative state of an object stable, if it has this version. It never fails or waits, and starts no commit:
    /// its record goes with the next one.
    pub fn make_stable(&mut self, _env: &mut dyn Env, object: ObjectId, version: Version) {
        let Some(slot) = self.objects.index().find(object) else { return };
        if self.state().is_err() {
            return;
        }

        let Some(superseded) = self.undecided.settle(slot, version) else { return };

        if self.options.planted.has(Bug::FreeWhenStableInMemory) {
            for (block, location) in self.blocks_of(slot).into_iter().flatten().enumerate() {
                if (superseded >> block) & 1 == 1 {
                    self.free_superseded(location.addr);
                }
            }
        }
    }

    /// The states of a coded object on this slice, mutations not yet durable included.
    pub fn shard_states(&self, object: ObjectId) -> ShardStates {
        self.objects.index().find(object).map_or_else(ShardStates::default, |slot| self.states_of(slot))
    }

    #[inline]
    fn states_of(&self, slot: u32) -> ShardStates {
        let newest = self.objects.index().held(slot);
        match self.tentative_of(slot).filter(|state| !state.is_settled) {
            Some(state) => ShardStates { stable: state.stable, tentative: Some(newest) },
            None => ShardStates { stable: newest, tentative: None },
        }
    }

    /// All objects that have a tentative state, with its version, in an order that is the same in every run.
    pub fn tentative(&self) -> impl Iterator<Item = (ObjectId, Version)> + '_ {
        let states = self.undecided.slots().into_iter().filter_map(|slot| self.undecided.get(slot));
        states.filter(|state| !state.is_settled).map(|state| (state.object, state.version))
    }

    /// The blocks that tentative states of any layer of this object's stack have changed. All, where that is not known.
    pub fn tentative_blocks(&self, object: ObjectId) -> u32 {
        if self.undecided.open() == 0 {
            return 0;
        }

        let base_slot = self.objects.index().find(object.in_layer(Layer::BASE));
        let slots = base_slot.into_iter().chain(self.undecided.above_base(object));
        slots
            .filter_map(|slot| self.tentative_of(slot))
            .filter(|state| !state.is_settled)
            .fold(0, |blocks, state| blocks | state.part.changed)
    }

    /// The written blocks of a replicated object; of a shard those that its stable state stores.
    pub(crate) fn own_mask(&self, slot: u32) -> u32 {
        if self.objects.index().is_coded(slot) {
            self.logged_stable(slot).stored()
        } else {
            self.objects.index().mask(slot)
        }
    }

    /// Deletes or purges a coded object: both of its states go. No other mutation of replicated objects applies to it.
    #[cold]
    pub(crate) fn remove_shard(
        &mut self,
        env: &mut dyn Env,
        kind: RecordKind,
        ticket: u64,
        slot: u32,
        object: ObjectId,
        version: Version,
    ) -> Result<(), StoreError> {
        if !matches!(kind, RecordKind::Delete | RecordKind::Purge) {
            return Err(StoreError::Invalid);
        }

        self.admit(SpaceEffect::Shrink, 0)?;
        self.make_room(env, 0)?;

        let old = self.objects.index().held(slot);
        let stable = self.logged_stable(slot);
        let part = ShardPart { gone: stable.stored(), is_stable: true, ..ShardPart::default() };
        let runs = &Runs::default();
        let record = RecordRef { kind, slot, object, version, mask: 0, crcs: &[], runs, shard: None };
        self.note_shard(&record, &part, Some(ticket), stable, u32::MAX);

        let mut new = part.held(version);
        self.objects.index_shard(slot, object, new, Stability::Stable);
        if kind == RecordKind::Purge {
            self.objects.remove(slot, self.overlays.active_mut().purged_mut());
            new = ShardState::default();
        }

        self.objects.count_shard(slot, object, old, new, Touched::Everything);
        Ok(())
    }

    /// Logs a move of a shard's blocks: a stable change that leaves version and marks as they are.
    pub(crate) fn note_moved_shard(&mut self, record: RecordRef<'_>) -> Result<(), StoreError> {
        if self.objects.index().tags().is_tentative(record.slot) {
            return Err(StoreError::Busy);
        }

        let stable = self.objects.index().held(record.slot);
        let part = ShardPart { live: stable.live(), is_stable: true, ..ShardPart::default() };
        let record = RecordRef { kind: RecordKind::Shard, shard: Some(&part), ..record };
        self.note_shard(&record, &part, None, stable, 0);
        Ok(())
    }
}
