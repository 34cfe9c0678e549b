//! Mutations of replicated objects.
//!
//! A mutation goes at once into the commit being built (`log`): its data gets blocks, its record is written into the commit block,
//! index and overlay change.

use reactor::{Env, IoBuf};
use wire::crc::{ZERO_BLOCK_CRC, is_as_written};
use wire::{BLOCK_BYTES, BlockCrcs, Layer, OBJECT_BLOCKS, ObjectId, Version, block_crc};

use crate::commit::{RecordKind, RecordRef, Runs};
use crate::page::{BlockRef, Paged, SLOTS_PER_PAGE, SlotState, WHITEOUT};
use crate::planted::Bug;
use crate::room::SpaceEffect;
use crate::since::Touched;
use crate::store::SliceStore;
use crate::types::*;

/// The object whose blocks a record changes.
#[derive(Clone, Copy)]
pub(crate) struct Target {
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
        (0..blocks).for_each(|_| crcs.push(ZERO_BLOCK_CRC));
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
        let kind = if self.options.planted.has(Bug::ForgetTombstone) {
            RecordKind::Purge
        } else {
            RecordKind::Delete
        };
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

    fn mutate(&mut self, env: &mut dyn Env, m: Mutation<'_>) -> Result<(), StoreError> {
        self.state()?;
        let layered = m.object.layer() != Layer::BASE;
        let whiteouts = if layered { whiteouts_in(&m) } else { 0 };
        if m.kind.has_data() && (whiteouts != m.mask || !m.data.is_empty()) {
            // Recovery brings an object with lost blocks as they are: bad, whoever reads them.
            check_data(m.mask, m.data, m.crcs.as_slice(), m.kind == RecordKind::Replace)?;
        }
        if layered && !self.enable_layers(env) {
            return Err(StoreError::Busy);
        }
        self.start_fresh(env);
        let slot = self.index.find(m.object);
        if let Some(slot) = slot.filter(|slot| self.index.is_coded(*slot)) {
            return self.remove_shard(env, m.kind, m.ticket, slot, m.object, m.version);
        }
        let written = slot.map_or(0, |slot| self.index.mask(slot));
        // Blocks of data: those that are there, and those that come.
        let had = written & !self.stacks.whiteouts_of(m.object);
        let brings = if m.kind.has_data() { m.mask & !whiteouts } else { 0 };
        let data_blocks = brings.count_ones() as usize;
        let need = match m.kind {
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
        };
        self.admit(need, data_blocks as u64)?;
        self.make_room(env, m.crcs.len())?;
        let before = slot.map_or(Presence::Absent, |slot| self.index.presence(slot));
        let slot = match slot {
            Some(slot) => slot,
            None => self.index.insert(m.object).ok_or(StoreError::NoSpace)?,
        };
        self.table.grow(slot / SLOTS_PER_PAGE as u32 + 1);
        // Taken out while the store changes itself by it, boxed: no copy of half a kilobyte for one block.
        let mut runs = self.runs.take().unwrap_or_default();
        runs.clear();
        let placed = match whiteouts {
            0 => self.place_data(slot, m.mask.trailing_zeros() as usize, m.data, &mut runs),
            _ => self.place_sparse(slot, &m, whiteouts, &mut runs),
        };
        if placed.is_ok() {
            let Mutation { kind, object, version, mask, .. } = m;
            let record = RecordRef {
                kind,
                slot,
                object,
                version,
                mask,
                crcs: m.crcs.as_slice(),
                runs: &runs,
                shard: None,
            };
            self.note(&record, Some(m.ticket), before, [written, had]);
            self.counters.written_data_bytes += (data_blocks * BLOCK_BYTES) as u64;
            let has = self.index.mask(slot) & (had & !m.mask | brings);
            if layered {
                self.restack(m.object, slot, self.index.mask(slot) & !has);
            }
            let touched = match m.kind {
                RecordKind::Write | RecordKind::Zero => Touched::Blocks(m.mask),
                _ => Touched::Everything,
            };
            self.groups.changed(slot, m.object, before, self.index.presence(slot), [had, has], touched);
        }
        self.runs = Some(runs);
        placed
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
        let before = self.index.presence(slot);
        let (Some(object), Presence::Live(version)) = (self.index.object(slot), before) else {
            return Err(StoreError::Invalid);
        };
        let (kind, crcs) = (RecordKind::Write, crcs.as_slice());
        let record = RecordRef { kind, slot, object, version, mask, crcs, runs, shard: None };
        if self.index.is_coded(slot) {
            self.note_moved_shard(record)?;
        } else {
            self.note(&record, None, before, [self.index.mask(slot), self.data_mask(object)]);
        }
        self.log.last_data = self.log.next_number - 1;
        Ok(())
    }

    /// Writes a record, and changes index and overlay as it says. `had` are the blocks written before, `data` those without
    /// whiteouts. A move has no ticket, and no read waits for it.
    fn note(&mut self, record: &RecordRef<'_>, ticket: Option<u64>, before: Presence, [had, data]: [u32; 2]) {
        self.log_record(record, ticket);
        let commit = self.log.next_number - 1;
        let (state, mask) = match record.kind {
            RecordKind::Write => (SlotState::Live, had | record.mask),
            RecordKind::Zero => (SlotState::Live, had & !record.mask),
            RecordKind::Replace => (SlotState::Live, record.mask),
            RecordKind::Delete => (SlotState::Tombstone, 0),
            RecordKind::Purge => (SlotState::Free, 0),
            RecordKind::Shard | RecordKind::Stable => return,
        };
        let gone = had & !mask;
        let changed = gone | if record.kind.has_data() && ticket.is_some() { record.mask } else { 0 };
        let slot = record.slot;
        let durable = self.log.durable;
        let head = self.active.touch(record, Paged::replica(before), commit, durable, changed);
        let target = Target { head, slot, had: data };
        record.each_block(|block, addr, crc| self.change_block(target, block, BlockRef { addr, crc }));
        let mut bits = gone;
        while bits != 0 {
            let block = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            self.change_block(target, block, BlockRef::default());
        }
        if record.kind == RecordKind::Purge {
            self.index.remove(slot, &mut self.active.purged);
        } else {
            self.index.set(slot, state, record.version, mask);
        }
    }

    pub(crate) fn change_block(&mut self, target: Target, block: usize, to: BlockRef) {
        let Target { head, slot, had } = target;
        let commit = self.log.next_number - 1;
        if to.addr < self.space.front() && to.addr > WHITEOUT {
            self.note_in_front(slot);
        }
        let before = match self.active.replace(head, block, to) {
            Some(before) => before.addr,
            None => {
                let beneath = match had >> block & 1 {
                    0 => Some(0),
                    _ => self.block_beneath(slot, block).map(|before| before.addr),
                };
                self.active.add(head, block, to, beneath.is_some());
                beneath.unwrap_or(0)
            }
        };
        if before <= WHITEOUT {
            return;
        }
        if self.options.planted.has(Bug::ReuseTooEarly) {
            self.free_superseded(before);
        } else {
            self.log.released.push_back((commit, before));
        }
    }

    /// The same for data of which some blocks become whiteouts.
    fn place_sparse(
        &mut self,
        slot: u32,
        m: &Mutation<'_>,
        whiteouts: u32,
        runs: &mut Runs,
    ) -> Result<(), StoreError> {
        let mut data = m
            .data
            .iter()
            .flat_map(|buf| (0..buf.len()).step_by(BLOCK_BYTES).map(|at| buf.slice(at, BLOCK_BYTES)));
        for block in wire::layers::blocks(m.mask) {
            match data.next().filter(|_| whiteouts >> block & 1 == 0) {
                Some(bytes) => self.place_data(slot, block, &[bytes], runs)?,
                None => runs.push(WHITEOUT, 1),
            }
        }
        Ok(())
    }
}

/// The blocks of zeroes that a mutation brings, with their bytes or by their checksums alone.
fn whiteouts_in(m: &Mutation<'_>) -> u32 {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut data = m.data.iter().flat_map(|buf| buf.as_slice().chunks(BLOCK_BYTES));
    wire::layers::blocks(m.mask).zip(m.crcs.as_slice()).fold(0, |found, (block, crc)| {
        let bytes = data.next();
        found | u32::from(*crc == ZERO_BLOCK_CRC && bytes.is_none_or(|bytes| bytes == ZEROES)) << block
    })
}

/// Lengths, alignment and checksums of what a mutation brings. A wrong checksum on disk would make replay
/// take the commit for torn and cut the log, so it is refused here.
#[inline]
pub(crate) fn check_data(
    mask: u32,
    data: &[IoBuf],
    crcs: &[u32],
    may_be_lost: bool,
) -> Result<(), StoreError> {
    let blocks = mask.count_ones() as usize;
    let bytes: usize = data.iter().map(IoBuf::len).sum();
    if crcs.len() != blocks
        || bytes != blocks * BLOCK_BYTES
        || data.iter().any(|b| !b.len().is_multiple_of(BLOCK_BYTES) || b.is_empty())
    {
        return Err(StoreError::Invalid);
    }
    let computed = data.iter().flat_map(|b| b.as_slice().chunks(BLOCK_BYTES)).map(block_crc);
    let fits = |is: u32, said: u32| if may_be_lost { is_as_written(is, said) } else { is == said };
    if computed.zip(crcs).any(|(is, said)| !fits(is, *said)) {
        return Err(StoreError::Corrupt);
    }
    Ok(())
}
