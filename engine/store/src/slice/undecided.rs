//! The table of tentative states, and how they leave it.
//!
//! The table says what the log says. `make_stable` only marks a state as *settled*; its blocks enter the overlay when a record says
//! so, and those of the former state are superseded by that record's commit, like any others.
//!
//! A checkpoint frees the log up to its cut, and pages hold no tentative state. So it repeats all tentative records right after the
//! cut, before anything else can speak of them.
//!
//! # Invariants
//!
//! - Once the slice is open, it has a state here exactly for the slots that the index tags as tentative.
//! - A state owns the blocks that it has brought, from `make` until `forget`. By then they are in the overlay, or superseded.

use std::collections::BTreeMap;

use hashbrown::HashTable;
use reactor::Env;
use reactor::invariant::OrBug;
use wire::layers::blocks;
use wire::{BlockCrcs, Layer, ObjectId, Version};

use crate::commit::{RecordKind, RecordRef, Runs, ShardPart};
use crate::lists::{Lists, PackedChange};
use crate::mix::mix;
use crate::page::BlockRef;
use crate::planted::Bug;
use crate::shard_state::ShardState;
use crate::slice::store::SliceStore;
use crate::slice::write::ChangeTarget;

/// What an entry of `layered` takes, with its share of the map.
const MAPPED_BYTES: usize = 48;

/// A state that is not in the overlay.
#[derive(Clone, Copy)]
pub(crate) struct Tentative {
    pub(crate) slot: u32,
    pub(crate) object: ObjectId,
    pub(crate) version: Version,
    pub(crate) part: ShardPart,
    /// The blocks that it has brought, and where their list is.
    pub(crate) mask: u32,
    pub(crate) list: u32,
    /// The state beneath it.
    pub(crate) stable: ShardState,
    /// It is stable, and no record says so yet.
    pub(crate) is_settled: bool,
}

impl Tentative {
    pub(crate) fn held(&self) -> ShardState {
        self.part.held(self.version)
    }

    /// The blocks of the stable state that it supersedes.
    fn former(&self) -> u32 {
        if self.mask == 0 { self.part.gone } else { self.stable.stored() & self.mask | self.part.gone }
    }
}

#[derive(Default)]
pub(crate) struct Undecided {
    states: HashTable<Tentative>,
    lists: Lists<PackedChange>,
    /// The slots of those above the base layer, so that a stack's are found with one look-up.
    layered: BTreeMap<ObjectId, u32>,
    /// Slots that were settled since the last time that this was logged, and how many still are.
    settling: Vec<u32>,
    settled: usize,
    /// The settled states are to be logged even if that takes a commit of its own.
    is_urgent: bool,
    /// Blocks of stable shards, and those among them that settled states supersede.
    stable_blocks: u64,
    settled_blocks: u64,
    /// Blocks that the states here have brought.
    own_blocks: u64,
    /// The commits in which the last checkpoint has repeated tentative records. They are no reason for another one, which would
    /// only write them again; so no overlay has them.
    log_blocks: Vec<u64>,
}

impl Undecided {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.states.len()
    }

    /// States whose fate is open.
    #[inline]
    pub(crate) fn open(&self) -> usize {
        self.states.len() - self.settled
    }

    /// The blocks that a state has brought, with their numbers in the shard.
    #[inline]
    pub(crate) fn blocks_of<'a>(
        &'a self,
        state: &Tentative,
    ) -> impl Iterator<Item = (usize, BlockRef)> + use<'a> {
        blocks(state.mask)
            .zip(self.lists.get(state.list, state.mask.count_ones()).iter().map(PackedChange::to))
    }

    #[inline]
    pub(crate) fn prefetch_blocks(&self, state: &Tentative) {
        self.lists.get(state.list, 1).first().map(reactor::prefetch);
    }

    /// A stable shard has gained and lost the blocks of these masks.
    #[inline]
    pub(crate) fn count_stable(&mut self, gained: u32, lost: u32) {
        self.stable_blocks += u64::from(gained.count_ones());
        self.stable_blocks -= u64::from(lost.count_ones());
    }

    pub(crate) fn settled_blocks(&self) -> u64 {
        self.settled_blocks
    }

    pub(crate) fn log_blocks(&self) -> &[u64] {
        &self.log_blocks
    }

    pub(crate) fn add_log_block(&mut self, block: u64) {
        self.log_blocks.push(block);
    }

    /// Blocks of all states of all shards.
    pub(crate) fn shard_blocks(&self) -> u64 {
        self.stable_blocks + self.own_blocks - self.settled_blocks
    }

    /// Blocks that would be superseded if all states were stable (for a planted bug).
    pub(crate) fn former_blocks(&self) -> u64 {
        self.states.iter().map(|state| u64::from(state.former().count_ones())).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.states.allocation_size()
            + self.lists.bytes()
            + self.settling.capacity() * size_of::<u32>()
            + self.layered.len() * MAPPED_BYTES
    }

    /// Gives its memory back if it is empty.
    pub(crate) fn shrink(&mut self) {
        if self.states.is_empty() {
            self.states = HashTable::new();
            self.lists = Lists::default();
            self.settling = Vec::new();
        }
    }

    /// What is settled does not wait for a commit any longer.
    pub(crate) fn expedite(&mut self) {
        self.is_urgent = self.settled > 0;
    }

    #[inline]
    pub(crate) fn get(&self, slot: u32) -> Option<&Tentative> {
        if self.states.is_empty() {
            None
        } else {
            self.states.find(mix(slot.into()), |state| state.slot == slot)
        }
    }

    /// The slots of all states, in order.
    pub(crate) fn slots(&self) -> Vec<u32> {
        let mut slots: Vec<u32> = self.states.iter().map(|state| state.slot).collect();
        slots.sort_unstable();
        slots
    }

    /// The slots with a state in this object's stack, but for the base layer.
    pub(crate) fn above_base(&self, object: ObjectId) -> impl Iterator<Item = u32> + '_ {
        self.layered.range(object.in_layer(Layer::BASE)..=object.in_layer(Layer::MAX)).map(|(_, slot)| *slot)
    }

    /// The state that a record brings. It has a list of blocks until `forget`.
    pub(crate) fn make(&mut self, record: &RecordRef<'_>, part: &ShardPart, stable: ShardState) -> Tentative {
        let RecordRef { slot, object, version, mask, .. } = *record;
        let len = mask.count_ones();
        let list = if len == 0 { 0 } else { self.lists.make(len) };
        let mut entries = self.lists.get_mut(list, len).iter_mut();
        record.each_block(|_, addr, crc| {
            if let Some(entry) = entries.next() {
                *entry = PackedChange::new(BlockRef { addr, crc }, true);
            }
        });
        self.own_blocks += u64::from(len);
        Tentative { slot, object, version, part: *part, mask, list, stable, is_settled: false }
    }

    pub(crate) fn forget(&mut self, state: &Tentative) {
        if state.mask != 0 {
            self.lists.remove(state.list, state.mask.count_ones());
            self.own_blocks -= u64::from(state.mask.count_ones());
        }
    }

    pub(crate) fn insert(&mut self, state: Tentative) {
        if state.object.layer() != Layer::BASE {
            self.layered.insert(state.object, state.slot);
        }
        self.states.insert_unique(mix(state.slot.into()), state, |other| mix(other.slot.into()));
    }

    pub(crate) fn take(&mut self, slot: u32) -> Option<Tentative> {
        let (state, _) = self.states.find_entry(mix(slot.into()), |state| state.slot == slot).ok()?.remove();
        if state.object.layer() != Layer::BASE {
            self.layered.remove(&state.object);
        }
        if state.is_settled {
            self.settled -= 1;
            self.settled_blocks -= u64::from(state.former().count_ones());
        }
        Some(state)
    }

    /// Marks a state as settled if it is open and of this version. Returns the blocks that it supersedes.
    pub(crate) fn settle(&mut self, slot: u32, version: Version) -> Option<u32> {
        let state = self.states.find_mut(mix(slot.into()), |state| state.slot == slot);
        let state = state.filter(|state| state.version == version && !state.is_settled)?;
        let former = state.former();
        state.is_settled = true;
        self.settling.push(slot);
        self.settled += 1;
        self.settled_blocks += u64::from(former.count_ones());
        Some(former)
    }
}

impl SliceStore {
    #[inline]
    pub(crate) fn tentative_of(&self, slot: u32) -> Option<&Tentative> {
        if self.objects.index().tags().is_tentative(slot) { self.undecided.get(slot).or_bug() } else { None }
    }

    /// The state of a coded object that the overlays and its page hold.
    #[inline]
    pub(crate) fn logged_stable(&self, slot: u32) -> ShardState {
        self.tentative_of(slot).map_or_else(|| self.objects.index().held(slot), |state| state.stable)
    }

    /// Writes the record of a new state, and changes table and overlay as it says. `stable` is `logged_stable`; reads of the blocks of
    /// `pending` wait for the commit.
    pub(crate) fn note_shard(
        &mut self,
        record: &RecordRef<'_>,
        part: &ShardPart,
        ticket: Option<u64>,
        mut stable: ShardState,
        pending: u32,
    ) {
        self.log.add_record(record, ticket);
        let commit = self.log.last_begun();
        let head = self.touch_shard(record, stable, commit, pending);
        if self.objects.index().tags().is_tentative(record.slot)
            && let Some(former) = self.undecided.take(record.slot).or_bug()
        {
            if part.settles {
                stable = former.held();
                self.enter_overlay(head, &former);
            } else {
                for (_, place) in self.undecided.blocks_of(&former) {
                    self.log.supersede(place.addr);
                }
                self.undecided.forget(&former);
            }
        }

        let state = self.undecided.make(record, part, stable);
        if part.is_stable {
            self.enter_overlay(head, &state);
        } else {
            self.undecided.insert(state);
        }
    }

    fn touch_shard(&mut self, record: &RecordRef<'_>, stable: ShardState, commit: u64, pending: u32) -> u32 {
        self.overlays.active_mut().touch(record, stable.paged(), commit, self.log.durable(), pending)
    }

    /// A state enters the overlay, by a record of the commit being built.
    fn enter_overlay(&mut self, head: u32, state: &Tentative) {
        if state.part.live.is_none() {
            self.overlays.active_mut().removals_mut().add(self.log.last_begun());
        }

        if state.mask | state.part.gone == 0 {
            return;
        }

        let target = ChangeTarget { head, slot: state.slot, had: state.stable.stored() };
        let superseded_before = self.log.superseded_count();
        for (nth, block) in blocks(state.mask).enumerate() {
            let to =
                self.undecided.lists.get(state.list, state.mask.count_ones()).get(nth).map(PackedChange::to);
            self.change_block(target, block, to.or_bug().unwrap_or_default());
        }

        for block in blocks(state.part.gone) {
            self.change_block(target, block, BlockRef::default());
        }

        if state.is_settled && self.options.planted.has(Bug::FreeWhenStableInMemory) {
            self.log.steal_superseded(superseded_before);
        }

        self.undecided.count_stable(state.mask, target.had & (state.mask | state.part.gone));
        self.undecided.forget(state);
    }

    /// Logs what is settled, if a commit is being built or there is a reason to begin one.
    #[inline]
    pub(crate) fn log_settled(&mut self, env: &mut dyn Env) {
        if !self.undecided.settling.is_empty()
            && (self.log.building().is_some()
                || self.undecided.is_urgent
                || self.log.wants_space()
                || self.lifecycle.is_closing())
        {
            self.log_all_settled(env);
        }
    }

    fn log_all_settled(&mut self, env: &mut dyn Env) {
        self.undecided.is_urgent = false;
        self.prefetch_settled(&self.undecided.settling);
        let runs = self.scratch.take_runs();
        while let Some(slot) = self.undecided.settling.pop() {
            // A later change may have taken the state along.
            let Some(state) = self.undecided.get(slot).filter(|state| state.is_settled).copied() else {
                continue;
            };

            let Tentative { object, version, .. } = state;
            let record = RecordRef {
                kind: RecordKind::Stable,
                slot,
                object,
                version,
                mask: 0,
                crcs: &[],
                runs: &runs,
                shard: None,
            };

            if self.log_rider(env, &record).is_err() {
                break;
            }

            // No read waits for this record.
            let awaited = self.overlays.active().head(slot).map_or(0, |head| head.commit());
            let head = self.touch_shard(&record, state.stable, awaited, 0);
            self.undecided.take(slot);
            self.objects.mark_stable(slot);
            self.enter_overlay(head, &state);
            if state.former() != 0 {
                self.log.await_naming(self.log.last_begun());
            }
        }
        self.scratch.recycle_runs(runs);
    }

    /// A checkpoint has just made its cut: all tentative records follow it, in commits of their own.
    pub(crate) fn repeat_tentative(&mut self, env: &mut dyn Env) {
        self.overlays.adopt_frozen_log_blocks(&mut self.undecided.log_blocks);
        if self.options.planted.has(Bug::CheckpointForgetsTentative) {
            return;
        }

        for slot in self.undecided.slots() {
            let Some(state) = self.undecided.get(slot).or_bug().copied() else { continue };
            let mut crcs = BlockCrcs::default();
            let mut runs = Runs::default();
            for (_, at) in self.undecided.blocks_of(&state) {
                crcs.push(at.crc);
                runs.push(at.addr, 1);
            }

            let Tentative { object, version, mask, .. } = state;
            let part = ShardPart { settles: false, is_repeated: true, ..state.part };
            let record = RecordRef {
                kind: RecordKind::Shard,
                slot,
                object,
                version,
                mask,
                crcs: crcs.as_slice(),
                runs: &runs,
                shard: Some(&part),
            };

            if self.log_rider(env, &record).is_err() {
                return;
            }
        }

        self.seal_commit();
        self.overlays.active_mut().cede_log_blocks(&mut self.undecided.log_blocks);
    }
}
