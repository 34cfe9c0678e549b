//! Mutations of replicated objects.
//!
//! A mutation goes at once into the commit being built (`log`): its data gets blocks, its record is written into the commit block,
//! index and overlay change.

use reactor::invariant::impossible;
use reactor::{Env, IoBuf};
use wire::crc::{ZERO_BLOCK_CRC, is_as_written};
use wire::{BLOCK_BYTES, BlockCrcs, Layer, OBJECT_BLOCKS, ObjectId, Version, block_crc};

use crate::commit::{RecordKind, RecordRef, Runs};
use crate::page::{BlockRef, PagedState, SlotState, WHITEOUT, page_of};
use crate::planted::Bug;
use crate::slice::objects::since::Touched;
use crate::slice::objects::stacks::BlockMasks;
use crate::slice::room::SpaceEffect;
use crate::slice::store::SliceStore;
use crate::types::*;

/// The object whose blocks a record changes.
#[derive(Clone, Copy)]
pub(crate) struct ChangeTarget {
    /// Its entry in the active overlay.
    pub(crate) head: u32,
    pub(crate) slot: u32,
    /// Blocks that had data before.
    pub(crate) had: u32,
}

struct Mutation<'a> {
    kind: RecordKind,
    ticket: u64,
    object: ObjectId,
    version: Version,
    mask: u32,
    data: &'a [IoBuf],
    crcs: &'a BlockCrcs,
}

impl Mutation<'_> {
    /// How it counts for admission. `slot` is the object's, if it has one; `had` and `brings` are masks of blocks that take space.
    #[inline]
    fn space_effect(&self, slot: Option<u32>, had: u32, brings: u32) -> SpaceEffect {
        match self.kind {
            RecordKind::Write | RecordKind::Replace if slot.is_none() => SpaceEffect::Grow,
            RecordKind::Write if brings & !had != 0 => SpaceEffect::Grow,
            // What was there goes, wherever in the object it lay.
            RecordKind::Replace if brings.count_ones() > had.count_ones() => SpaceEffect::Grow,
            RecordKind::Write | RecordKind::Replace if brings == 0 => SpaceEffect::Shrink,
            RecordKind::Write | RecordKind::Replace => SpaceEffect::Same,
            RecordKind::Zero if slot.is_none() => SpaceEffect::Grow,
            // A new record that frees nothing here leaves the last of the reserve to those that do.
            RecordKind::Delete if slot.is_none() => SpaceEffect::Same,
            _ => SpaceEffect::Shrink,
        }
    }

    #[inline]
    fn touched(&self) -> Touched {
        match self.kind {
            RecordKind::Write | RecordKind::Zero => Touched::Blocks(self.mask),
            _ => Touched::Everything,
        }
    }

    #[inline]
    fn record<'a>(&'a self, slot: u32, runs: &'a Runs) -> RecordRef<'a> {
        let Self { kind, object, version, mask, crcs, .. } = *self;
        RecordRef { kind, slot, object, version, mask, crcs: crcs.as_slice(), runs, shard: None }
    }

    /// The blocks of zeroes that it brings, with their bytes or by their checksums alone.
    fn zero_blocks(&self) -> u32 {
        static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

        let mut data = self.data.iter().flat_map(|buf| buf.as_slice().chunks(BLOCK_BYTES));
        let mut zeroes = 0;
        for (block, crc) in wire::layers::blocks(self.mask).zip(self.crcs.as_slice()) {
            let bytes = data.next();
            if *crc == ZERO_BLOCK_CRC && bytes.is_none_or(|bytes| bytes == ZEROES) {
                zeroes |= 1 << block;
            }
        }
        zeroes
    }
}

/// Bits `first .. first + blocks`; `None` when they do not lie in an object.
pub(crate) fn range_mask(first: u32, blocks: u32) -> Option<u32> {
    let end = first.checked_add(blocks)?;
    if blocks == 0 || end > OBJECT_BLOCKS as u32 {
        return None;
    }
    Some((u64::MAX >> (64 - blocks) << first) as u32)
}

impl SliceStore {
    /// Writes whole blocks from `first_block` on; `data` may come in several buffers, `crcs` has one checksum
    /// per block. The object is created when absent or a tombstone. `Done { ticket }` tells when it is
    /// durable. On `Err` nothing has happened.
    #[allow(clippy::too_many_arguments)]
    pub fn write(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        first_block: u32,
        data: &[IoBuf],
        crcs: &BlockCrcs,
    ) -> Result<(), StoreError> {
        let mask = range_mask(first_block, crcs.len() as u32).ok_or(StoreError::Invalid)?;
        self.write_blocks(env, ticket, object, version, mask, data, crcs)
    }

    /// Writes the blocks of `mask` (recovery of a part): `data` holds them back to back. All others stay.
    #[allow(clippy::too_many_arguments)]
    pub fn write_blocks(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        mask: u32,
        data: &[IoBuf],
        crcs: &BlockCrcs,
    ) -> Result<(), StoreError> {
        self.mutate(env, Mutation { kind: RecordKind::Write, ticket, object, version, mask, data, crcs })
    }

    /// Makes the object exactly the blocks of `mask` (recovery): `data` holds them back to back, all
    /// others become unwritten. An empty mask makes an object without blocks.
    #[allow(clippy::too_many_arguments)]
    pub fn replace(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        mask: u32,
        data: &[IoBuf],
        crcs: &BlockCrcs,
    ) -> Result<(), StoreError> {
        self.mutate(env, Mutation { kind: RecordKind::Replace, ticket, object, version, mask, data, crcs })
    }

    /// Makes blocks read as zeroes, and frees their space. They become unwritten in the base layer, and whiteouts in others.
    pub fn zero(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        first_block: u32,
        blocks: u32,
    ) -> Result<(), StoreError> {
        let mask = range_mask(first_block, blocks).ok_or(StoreError::Invalid)?;
        if object.layer() == Layer::BASE {
            return self.trim(env, ticket, object, version, mask);
        }

        let mut crcs = BlockCrcs::default();
        for _ in 0..blocks {
            crcs.push(ZERO_BLOCK_CRC);
        }

        self.mutate(
            env,
            Mutation { kind: RecordKind::Write, ticket, object, version, mask, data: &[], crcs: &crcs },
        )
    }

    /// Makes the blocks of `mask` unwritten.
    pub fn trim(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        mask: u32,
    ) -> Result<(), StoreError> {
        self.mutate_bare(env, RecordKind::Zero, ticket, object, version, mask)
    }

    /// Deletes the object, leaving a tombstone with `version` (also where there was nothing).
    pub fn delete(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
    ) -> Result<(), StoreError> {
        let mut kind = RecordKind::Delete;
        if self.options.planted.has(Bug::ForgetTombstone) {
            kind = RecordKind::Purge;
        }

        self.mutate_bare(env, kind, ticket, object, version, 0)
    }

    /// Forgets a tombstone of exactly this version.
    pub fn purge(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
    ) -> Result<(), StoreError> {
        self.state()?;
        if self.lookup(object) != Presence::Tombstone(version) {
            return Err(StoreError::NotTombstone);
        }
        self.mutate_bare(env, RecordKind::Purge, ticket, object, version, 0)
    }

    fn mutate_bare(
        &mut self,
        env: &mut dyn Env,
        kind: RecordKind,
        ticket: u64,
        object: ObjectId,
        version: Version,
        mask: u32,
    ) -> Result<(), StoreError> {
        let crcs = BlockCrcs::default();
        self.mutate(env, Mutation { kind, ticket, object, version, mask, data: &[], crcs: &crcs })
    }

    fn mutate(&mut self, env: &mut dyn Env, mutation: Mutation<'_>) -> Result<(), StoreError> {
        let Mutation { kind, ticket, object, version, mask, data, crcs } = mutation;
        self.state()?;

        let is_layered = object.layer() != Layer::BASE;
        let whiteouts = if is_layered { mutation.zero_blocks() } else { 0 };
        if kind.has_data() && (whiteouts != mask || !data.is_empty()) {
            // Recovery brings an object with lost blocks as they are: bad, whoever reads them.
            let lost = if kind == RecordKind::Replace { LostBlocks::Allowed } else { LostBlocks::Refused };
            check_data(mask, data, crcs.as_slice(), lost)?;
        }
        if is_layered && !self.enable_layers(env) {
            return Err(StoreError::Busy);
        }

        self.start_fresh(env);
        match self.objects.index().find(object) {
            Some(slot) if self.objects.index().is_coded(slot) => {
                self.remove_shard(env, kind, ticket, slot, object, version)
            }
            slot => self.mutate_replica(env, &mutation, slot, whiteouts),
        }
    }

    /// Applies a valid mutation if there is room for it. `whiteouts` are those of its blocks that take no space.
    #[inline(always)]
    fn mutate_replica(
        &mut self,
        env: &mut dyn Env,
        mutation: &Mutation<'_>,
        slot: Option<u32>,
        whiteouts: u32,
    ) -> Result<(), StoreError> {
        let object = mutation.object;
        let had = BlockMasks {
            written: slot.map_or(0, |slot| self.objects.index().mask(slot)),
            whiteouts: self.objects.stacks().whiteouts_of(object),
        };

        let brings = if mutation.kind.has_data() { mutation.mask & !whiteouts } else { 0 };
        let data_blocks = u64::from(brings.count_ones());
        self.admit(mutation.space_effect(slot, had.data(), brings), data_blocks)?;
        self.make_room(env, mutation.crcs.len())?;

        let before = slot.map_or(Presence::Absent, |slot| self.objects.index().presence(slot));
        let slot =
            slot.or_else(|| self.objects.add(object, self.options.planted)).ok_or(StoreError::NoSpace)?;
        self.pages.grow(page_of(slot) + 1);

        // After an error here the store has failed, and needs no scratch memory any more.
        let mut runs = self.scratch.take_runs();
        match whiteouts {
            0 => self.place_data(slot, mutation.mask.trailing_zeros() as usize, mutation.data, &mut runs)?,
            _ => self.place_sparse(slot, mutation, whiteouts, &mut runs)?,
        }

        self.apply_record(&mutation.record(slot, &runs), Some(mutation.ticket), before, had);
        self.scratch.recycle_runs(runs);

        let has = self.objects.index().mask(slot) & (had.data() & !mutation.mask | brings);
        if object.layer() != Layer::BASE {
            self.objects.restack(object, slot, self.objects.index().mask(slot) & !has);
        }

        self.objects.count_replica(slot, object, before, [had.data(), has], mutation.touched());
        self.counters.written_data_bytes += data_blocks * BLOCK_BYTES as u64;
        Ok(())
    }

    /// Logs that blocks of an object lie elsewhere now, where they are durable already (`moves`). It gets none of the reserve.
    pub(crate) fn log_moved(
        &mut self,
        env: &mut dyn Env,
        slot: u32,
        mask: u32,
        crcs: &BlockCrcs,
        runs: &Runs,
    ) -> Result<(), StoreError> {
        self.state()?;
        self.start_fresh(env);
        self.admit(SpaceEffect::Grow, 0)?;
        self.make_room(env, crcs.len())?;
        let before = self.objects.index().presence(slot);
        let (Some(object), Presence::Live(version)) = (self.objects.index().object(slot), before) else {
            return Err(StoreError::Invalid);
        };

        let kind = RecordKind::Write;
        let crcs = crcs.as_slice();
        let record = RecordRef { kind, slot, object, version, mask, crcs, runs, shard: None };
        if self.objects.index().is_coded(slot) {
            self.note_moved_shard(record)?;
        } else {
            let had = BlockMasks {
                written: self.objects.index().mask(slot),
                whiteouts: self.objects.stacks().whiteouts_of(object),
            };
            self.apply_record(&record, None, before, had);
        }

        self.log.await_naming(self.log.last_begun());
        Ok(())
    }

    /// Writes a record, and changes index and overlay as it says. A move has no ticket, and no read waits for it.
    fn apply_record(
        &mut self,
        record: &RecordRef<'_>,
        ticket: Option<u64>,
        before: Presence,
        had: BlockMasks,
    ) {
        self.log.add_record(record, ticket);
        let commit = self.log.last_begun();
        let (state, mask) = match record.kind {
            RecordKind::Write => (SlotState::Live, had.written | record.mask),
            RecordKind::Zero => (SlotState::Live, had.written & !record.mask),
            RecordKind::Replace => (SlotState::Live, record.mask),
            RecordKind::Delete => (SlotState::Tombstone, 0),
            RecordKind::Purge => (SlotState::Free, 0),
            RecordKind::Shard | RecordKind::Stable => return impossible(),
        };

        let gone = had.written & !mask;
        let changed = gone | if record.kind.has_data() && ticket.is_some() { record.mask } else { 0 };
        let slot = record.slot;
        let durable = self.log.durable();
        let head =
            self.overlays.active_mut().touch(record, PagedState::replica(before), commit, durable, changed);
        let target = ChangeTarget { head, slot, had: had.data() };
        record.each_block(|block, addr, crc| self.change_block(target, block, BlockRef { addr, crc }));
        let mut bits = gone;
        while bits != 0 {
            let block = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            self.change_block(target, block, BlockRef::default());
        }

        if record.kind == RecordKind::Purge {
            self.objects.remove(slot, self.overlays.active_mut().purged_mut());
        } else {
            self.objects.index_replica(slot, state, record.version, mask);
        }
    }

    /// Gives a block of an object a new place, or none, and supersedes the old one. If that is not in memory, the checkpoint finds it.
    pub(crate) fn change_block(&mut self, target: ChangeTarget, block: usize, to: BlockRef) {
        let ChangeTarget { head, slot, had } = target;
        self.moves.note_placed(block, to.addr);
        if to.addr < self.space.front() && to.addr > WHITEOUT {
            self.note_in_front(slot);
        }

        let before = match self.overlays.active_mut().replace(head, block, to) {
            Some(before) => before.addr,
            None => {
                let beneath = match had >> block & 1 {
                    0 => Some(0),
                    _ => self.block_beneath(slot, block).map(|before| before.addr),
                };
                self.overlays.active_mut().add(head, block, to, beneath.is_some());
                beneath.unwrap_or(0)
            }
        };

        if before <= WHITEOUT {
            return;
        }
        if self.options.planted.has(Bug::ReuseTooEarly) {
            return self.free_superseded(before);
        }
        self.log.supersede(before);
    }

    /// As `place_data`, for data of which some blocks become whiteouts.
    fn place_sparse(
        &mut self,
        slot: u32,
        mutation: &Mutation<'_>,
        whiteouts: u32,
        runs: &mut Runs,
    ) -> Result<(), StoreError> {
        let mut data = mutation
            .data
            .iter()
            .flat_map(|buf| (0..buf.len()).step_by(BLOCK_BYTES).map(|at| buf.slice(at, BLOCK_BYTES)));
        for block in wire::layers::blocks(mutation.mask) {
            match data.next().filter(|_| whiteouts >> block & 1 == 0) {
                Some(bytes) => self.place_data(slot, block, &[bytes], runs)?,
                None => runs.push(WHITEOUT, 1),
            }
        }
        Ok(())
    }
}

/// Whether data may have blocks whose checksum marks them as lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LostBlocks {
    Allowed,
    Refused,
}

/// Checks lengths, alignment and checksums of what a mutation brings. A wrong checksum on disk would make replay
/// take the commit for torn and cut the log, so it is refused here.
#[inline]
pub(crate) fn check_data(
    mask: u32,
    data: &[IoBuf],
    crcs: &[u32],
    lost: LostBlocks,
) -> Result<(), StoreError> {
    let blocks = mask.count_ones() as usize;
    let bytes: usize = data.iter().map(IoBuf::len).sum();
    if crcs.len() != blocks
        || bytes != blocks * BLOCK_BYTES
        || data.iter().any(|buf| !buf.len().is_multiple_of(BLOCK_BYTES) || buf.is_empty())
    {
        return Err(StoreError::Invalid);
    }

    let computed = data.iter().flat_map(|buf| buf.as_slice().chunks(BLOCK_BYTES)).map(block_crc);
    let fits = |actual: u32, given: u32| {
        if lost == LostBlocks::Allowed { is_as_written(actual, given) } else { actual == given }
    };

    if computed.zip(crcs).any(|(actual, given)| !fits(actual, *given)) {
        return Err(StoreError::Corrupt);
    }
    Ok(())
}
