//! Shards of coded objects, and their two versions.
//!
//! The overlay and the pages hold a shard's *stable* state, exactly as they hold a replicated object. A *tentative* state is logged with
//! its data and waits beside them (`undecided`); it shares with the stable one the blocks that it does not bring. The index, the
//! groups and the stacks show the newer of the two.

use reactor::{Env, IoBuf};
use wire::shard::{Base, Marks, Shard, ShardNote, Stripe};
use wire::{BLOCK_BYTES, Layer, ObjectId, Version};

use crate::commit::{RecordKind, RecordRef, Runs, ShardPart};
use crate::memory::page_of;
use crate::page::Paged;
use crate::planted::Bug;
use crate::room::Need;
use crate::since::Touched;
use crate::store::SliceStore;
use crate::superblock::{FEATURE_SHARDS, FEATURES_OF_LAYERS};
use crate::types::{Presence, StoreError, TENTATIVE_MAX};
use crate::write::check_data;

/// A change of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardChange<'a> {
    /// The object.
    pub object: ObjectId,
    /// The version that it brings.
    pub version: Version,
    /// What it is made of, and what the whole object is afterwards.
    pub note: ShardNote,
    /// The shard's own blocks that it brings. Of the others it keeps those that the marks still call for.
    pub mask: u32,
    /// These, back to back.
    pub data: &'a [IoBuf],
    /// Their checksums.
    pub crcs: &'a [u32],
}

/// What a slice holds of a coded object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardStates {
    /// The state that pages hold, or will.
    pub stable: Held,
    /// A later one that may yet be undone.
    pub tentative: Option<Held>,
}

/// One state of a coded object on a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Held {
    /// The whole object.
    pub stripe: Stripe,
    /// Which shard of it is here; `None` unless it is live.
    pub shard: Option<Shard>,
}

impl Held {
    /// The shard and the marks, if it is live.
    #[inline]
    pub fn live(self) -> Option<(Shard, Marks)> {
        self.shard.zip(self.stripe.marks)
    }

    #[inline]
    pub(crate) fn paged(self) -> Paged {
        Paged { presence: self.presence(), shard: self.live() }
    }

    /// The shard's own blocks that it stores.
    #[inline]
    pub fn stored(self) -> u32 {
        self.live().map_or(0, |(shard, marks)| shard.part_of(marks.data))
    }

    /// As `lookup` would show it.
    #[inline]
    pub fn presence(self) -> Presence {
        match self.stripe {
            Stripe { version, marks: Some(_) } => Presence::Live(version),
            Stripe { version, .. } if version == Version::default() => Presence::Absent,
            Stripe { version, .. } => Presence::Tombstone(version),
        }
    }

    /// Whether it is this version, and if live this shard.
    #[inline]
    pub fn is(self, shard: Shard, version: Version) -> bool {
        self.stripe.version == version && (self.stripe.marks.is_none() || self.shard == Some(shard))
    }

    /// The whole object's blocks that count as data.
    fn data(self) -> u32 {
        self.stripe.marks.map_or(0, |marks| marks.data | marks.lost)
    }
}

impl ShardStates {
    /// What `lookup` shows.
    pub fn newest(self) -> Held {
        self.tentative.unwrap_or(self.stable)
    }

    /// The state that is this version, and if live this shard.
    pub fn find(self, shard: Shard, version: Version) -> Option<Held> {
        [self.newest(), self.stable].into_iter().find(|held| held.is(shard, version))
    }

    /// The state that is to be stable beneath a change.
    fn base_of(self, note: &ShardNote) -> Option<Held> {
        match note.base {
            Base::Changes(version) => self.find(note.shard, version),
            Base::Keeps(version) => {
                let of_other_shard = || self.tentative.filter(|held| held.stripe.version == version);
                Some(self.find(note.shard, version).or_else(of_other_shard).unwrap_or(self.stable))
            }
        }
    }
}

/// What a change that brings the blocks of `mask` does to the space, from `base` to `new`.
fn need_of(note: &ShardNote, mask: u32, is_new: bool, [base, new]: [u32; 2]) -> Need {
    // It completes a version that others have, and nothing goes on without it.
    let completes = matches!(note.base, Base::Keeps(_)) && !note.is_stable;
    match mask {
        0 if is_new => Need::Same,
        0 => Need::Shrink,
        _ if new.count_ones() > base.count_ones() && !completes => Need::Grow,
        _ => Need::Same,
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
        check_data(mask, data, crcs, note.is_stable)?;
        let slot = self.index.find(object);
        let states = slot.map_or_else(ShardStates::default, |slot| self.states_of(slot));
        let (was, base) = (states.newest(), states.base_of(&note).ok_or(StoreError::OtherVersion)?);
        let mut part = ShardPart {
            live: note.marks.map(|marks| (note.shard, marks)),
            settles: base == was && slot.is_some_and(|slot| self.index.tags.is_tentative(slot)),
            is_stable: note.is_stable,
            ..ShardPart::default()
        };
        let new = part.held(version);
        let builds = matches!(note.base, Base::Changes(_));
        let (had, has) = (base.stored(), new.stored());
        let shared = if builds { had & has } else { 0 };
        let is_replicated = was.stripe.marks.is_some() && was.shard.is_none();
        let overlap = note.marks.is_some_and(|marks| Marks::from_words(marks.to_words()) != marks);
        if (mask | shared) != has || version == Version::default() || is_replicated || overlap {
            return Err(StoreError::Invalid);
        }
        part.gone = had & !has;
        part.changed = if builds && note.marks.is_some() { note.changed } else { u32::MAX };
        let layers = if object.layer() == Layer::BASE { 0 } else { FEATURES_OF_LAYERS };
        if !self.enable(env, FEATURE_SHARDS | layers) {
            return Err(StoreError::Busy);
        }
        if self.undecided.len() >= TENTATIVE_MAX
            && !note.is_stable
            && !slot.is_some_and(|slot| self.index.tags.is_tentative(slot))
        {
            self.undecided.hurry();
            return Err(StoreError::Busy);
        }
        self.start_fresh(env);
        self.admit(need_of(&note, mask, slot.is_none(), [had, has]), crcs.len() as u64)?;
        self.make_room(env, crcs.len())?;
        let stable = slot.map_or_else(Held::default, |slot| self.logged_stable(slot));
        let slot = slot.or_else(|| self.index.insert(object)).ok_or(StoreError::NoSpace)?;
        self.table.grow(page_of(slot).0 + 1);
        let mut runs = self.runs.take().unwrap_or_default();
        runs.clear();
        let placed = self.place_data(slot, mask.trailing_zeros() as usize, data, &mut runs);
        if placed.is_ok() {
            let follows = builds && base == was && note.marks.is_some();
            let (kind, runs, shard) = (RecordKind::Shard, &*runs, Some(&part));
            let record = RecordRef { kind, slot, object, version, mask, crcs, runs, shard };
            // A read of a lost block or a hole goes by the marks alone, so it waits for them, too.
            let remarked = was.data() ^ new.data() | was.stored() ^ has;
            let pending = if follows { note.changed | mask | remarked } else { u32::MAX };
            self.note_shard(&record, &part, Some(ticket), stable, pending);
            self.counters.written_data_bytes += (crcs.len() * BLOCK_BYTES) as u64;
            self.show(slot, object, new, !note.is_stable);
            let touched = if follows { Touched::Blocks(note.changed) } else { Touched::Everything };
            self.count_shard(slot, object, [was, new], touched);
        }
        self.runs = Some(runs);
        placed
    }

    /// Makes the tentative state of an object stable, if it has this version. It never fails or waits, and starts no commit:
    /// its record goes with the next one.
    pub fn make_stable(&mut self, _env: &mut dyn Env, object: ObjectId, version: Version) {
        let Some(slot) = self.index.find(object).filter(|_| self.state().is_ok()) else { return };
        if let Some(former) = self.undecided.settle(slot, version)
            && self.bug(Bug::FreeWhenStableInMemory)
        {
            let known = self.blocks_of(slot).into_iter().flatten().enumerate();
            known
                .filter(|(block, _)| former >> block & 1 == 1)
                .for_each(|(_, at)| self.free_superseded(at.addr));
        }
    }

    /// What is here of a coded object, mutations not yet durable included.
    pub fn shard_states(&self, object: ObjectId) -> ShardStates {
        self.index.find(object).map_or_else(ShardStates::default, |slot| self.states_of(slot))
    }

    #[inline]
    fn states_of(&self, slot: u32) -> ShardStates {
        let newest = self.index.held(slot);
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
        let slots = self
            .index
            .find(object.in_layer(Layer::BASE))
            .into_iter()
            .chain(self.undecided.above_base(object));
        let states = slots.filter_map(|slot| self.tentative_of(slot)).filter(|state| !state.is_settled);
        states.fold(0, |blocks, state| blocks | state.part.changed)
    }

    /// The written blocks of a replicated object; of a shard those that its stable state stores.
    pub(crate) fn own_mask(&self, slot: u32) -> u32 {
        if self.index.is_coded(slot) { self.logged_stable(slot).stored() } else { self.index.mask(slot) }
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
        self.admit(Need::Shrink, 0)?;
        self.make_room(env, 0)?;
        let (was, stable, runs) = (self.index.held(slot), self.logged_stable(slot), &Runs::default());
        let part = ShardPart { gone: stable.stored(), is_stable: true, ..ShardPart::default() };
        let record = RecordRef { kind, slot, object, version, mask: 0, crcs: &[], runs, shard: None };
        self.note_shard(&record, &part, Some(ticket), stable, u32::MAX);
        let mut new = part.held(version);
        self.show(slot, object, new, false);
        if kind == RecordKind::Purge {
            self.index.remove(slot, &mut self.active.purged);
            new = Held::default();
        }
        self.count_shard(slot, object, [was, new], Touched::Everything);
        Ok(())
    }

    /// Logs a move of a shard's blocks: a stable change that leaves version and marks as they are.
    pub(crate) fn note_moved_shard(&mut self, record: RecordRef<'_>) -> Result<(), StoreError> {
        if self.index.tags.is_tentative(record.slot) {
            return Err(StoreError::Busy);
        }
        let stable = self.index.held(record.slot);
        let part = ShardPart { live: stable.live(), is_stable: true, ..ShardPart::default() };
        self.note_shard(
            &RecordRef { kind: RecordKind::Shard, shard: Some(&part), ..record },
            &part,
            None,
            stable,
            0,
        );
        Ok(())
    }

    /// Puts the newer state of a coded object into the index and the stacks.
    pub(crate) fn show(&mut self, slot: u32, object: ObjectId, held: Held, is_tentative: bool) {
        self.index.set_held(slot, held, is_tentative);
        if object.layer() != Layer::BASE {
            self.put_in_stack(object, slot, held.stripe.marks.unwrap_or_default().whiteouts);
        }
    }

    fn count_shard(&mut self, slot: u32, object: ObjectId, [was, new]: [Held; 2], touched: Touched) {
        self.groups.changed(slot, object, was.presence(), new.presence(), [was.data(), new.data()], touched);
        if was.shard != new.shard {
            self.groups.shard_changed(slot, object, [was.shard, new.shard]);
        }
    }
}
