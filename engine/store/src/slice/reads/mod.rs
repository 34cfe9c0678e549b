//! Reads: resolve, fetch, verify.
//!
//! A read sees every mutation submitted before it, and returns nothing that is not durable: when a block it
//! wants was changed by a commit still on its way, it waits for that commit. Unwritten blocks cost no
//! device read. A block may have been superseded and reused while it was being fetched. Its checksum need not tell, as different
//! blocks may share one. So each device write marks the reads that it overtakes, and those start again.
//!
//! # Invariants
//!
//! - A read that is not idle is in exactly one place: among the fresh ones, parked, or with the device.
//! - All fresh reads are started before the index changes.
//! - No block is returned whose place was written while it was fetched.
//! - No block is returned that does not match its checksum, except to a reader that has asked to verify it.

pub(crate) mod fetch;
mod layers;
mod parked;

use std::ops::Range;

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, Env, IoBuf, prefetch};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::shard::Shard;
use wire::{BLOCK_BYTES, BlockCrcs, OBJECT_BLOCKS, ObjectId, Version, block_crc};

use crate::page::{BlockRef, WHITEOUT, page_of, record_of};
use crate::planted::Bug;
use crate::slice::moves::scanned::ScannedObject;
use crate::slice::placing::LARGE_BLOCKS;
use crate::slice::store::SliceStore;
use crate::slice::write::range_mask;
use crate::types::*;
use fetch::Fetches;
use layers::LayerPart;
use parked::{Awaited, Parked};

/// Times a read starts again because a block moved under it. Each needs an overwrite of the very block
/// during the fetch and its reuse by another one; more in a row means something else is wrong.
const RETRIES_MAX: u8 = 64;

/// The stage of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ReadStage {
    /// Slot in the table is free.
    #[default]
    Idle,
    /// Submitted since the last flush or change: see `start_fresh`.
    Fresh,
    /// Waits for a commit or a page (`parked`).
    Parked,
    /// Device reads are out.
    Fetching,
}

/// What a read is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ReadKind {
    #[default]
    Range,
    /// The written blocks of a mask, packed.
    Object,
    /// As `Object`, for a move whose number is the ticket.
    Move,
    /// As `Object`, of one version of a shard: `Read::exactly`.
    Shard,
    /// As `Range`, for the blocks of a mask, from several layers: `Read::parts`.
    Layers,
}

#[derive(Default)]
struct Read {
    stage: ReadStage,
    ticket: u64,
    object: ObjectId,
    kind: ReadKind,
    verifier: Verifier,
    /// Wanted blocks.
    mask: u32,
    exactly: Option<(Shard, Version)>,
    parts: Vec<LayerPart>,
    /// How often a read of layers has waited for a page of block maps.
    page_waits: usize,
    /// What it was resolved to.
    found: Box<ResolvedRead>,
    resolved: ResolvedAt,
    outstanding: u8,
    retries: u8,
    /// A block failed its checksum: the mapping must have changed, or this is what the read ends with.
    suspect: Option<StoreError>,
    /// One of its blocks has been reused since the fetch began.
    is_overtaken: bool,
    /// It is large, and has found its blocks scattered.
    is_scattered: bool,
    failed: Option<StoreError>,
    data: Option<IoBuf>,
}

impl Read {
    fn begin(&mut self, ticket: u64, object: ObjectId, mask: u32, kind: ReadKind) {
        self.stage = ReadStage::Fresh;
        self.ticket = ticket;
        self.object = object;
        self.mask = mask;
        self.kind = kind;
        self.verifier = Verifier::Store;
        self.resolved = ResolvedAt::Start;
        self.outstanding = 0;
        self.retries = 0;
        self.is_scattered = false;
        self.suspect = None;
        self.failed = None;
    }

    /// What a move needs to know of it.
    #[cold]
    fn scanned(&self, data: IoBuf) -> ScannedObject {
        let mut places = [BlockRef::default(); OBJECT_BLOCKS];
        for (block, place) in wire::layers::blocks(self.mask).zip(self.found.blocks()) {
            places[block] = *place;
        }
        ScannedObject { object: self.object, mask: self.mask, places, data, verifier: self.verifier }
    }

    /// Compares the fetched blocks with their checksums. `Corrupt` goes before `Lost`.
    #[inline]
    fn verify(&self) -> Result<(), StoreError> {
        if self.verifier == Verifier::Reader
            && self.found.blocks().iter().all(|place| place.crc != LOST_BLOCK_CRC)
        {
            return Ok(());
        }

        let bytes = self.data.as_ref().map(IoBuf::as_slice).unwrap_or_default();
        let mut result = Ok(());

        for (block, place) in bytes.chunks(BLOCK_BYTES).zip(self.found.blocks()) {
            if place.addr == 0 || block_crc(block) == place.crc {
                continue;
            }
            if place.crc != LOST_BLOCK_CRC {
                return Err(StoreError::Corrupt);
            }
            result = Err(StoreError::Lost);
        }
        result
    }
}

/// Whether the mapping of what a read wants is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Resolution {
    Known,
    NotBefore(Awaited),
    /// There is no memory to read its page into, or the shard does not have what it wants.
    Never(StoreError),
}

/// What a read was resolved to.
#[derive(Clone, Copy, Default)]
struct ResolvedRead {
    presence: Presence,
    /// The wanted blocks that were written.
    written: u32,
    count: u8,
    /// In order of output; the first `count` count.
    blocks: [BlockRef; OBJECT_BLOCKS],
}

impl ResolvedRead {
    /// `count` unwritten blocks.
    fn set_empty(&mut self, presence: Presence, count: usize) {
        self.presence = presence;
        self.written = 0;
        self.count = count as u8;
        for block in self.blocks.iter_mut().take(count) {
            *block = BlockRef::default();
        }
    }

    /// Where a block of the object is, one of `wanted`.
    fn put(&mut self, wanted: u32, block: usize, to: BlockRef) {
        let before = wanted & ((1u32 << block) - 1);
        if let Some(place) = self.blocks.get_mut(before.count_ones() as usize) {
            *place = if to.addr == WHITEOUT { BlockRef::default() } else { to };
        }
    }

    fn blocks(&self) -> &[BlockRef] {
        self.blocks.get(..usize::from(self.count)).unwrap_or(&[])
    }

    fn is_same(&self, other: &Self) -> bool {
        self.presence == other.presence && self.blocks() == other.blocks()
    }
}

/// A read at `ReadStage::Fresh`, with its object's slot once that was looked up.
struct FreshRead {
    id: u32,
    slot: Option<u32>,
}

/// Reads in progress.
#[derive(Default)]
pub(crate) struct Reads {
    table: Vec<Read>,
    free: Vec<u32>,
    /// In the order of their submission.
    fresh: Vec<FreshRead>,
    /// As many of `fresh` were looked up. They stay valid: a change starts all of them first.
    located: usize,
    /// One bit for each id. It is set for all reads that are fetching, and cleared only by `mark_overtaken`.
    maybe_fetching: Vec<u32>,
    /// For the next resolution.
    scratch: Option<Box<ResolvedRead>>,
    parked: Parked,
    fetches: Fetches,
}

impl Reads {
    pub(crate) fn in_progress(&self) -> usize {
        self.table.len() - self.free.len()
    }

    /// Whether this page is being read for its map.
    pub(crate) fn is_loading(&self, page: u32) -> bool {
        self.parked.is_loading(page)
    }

    /// From now on reads may wait for this page, until `resume_page`.
    pub(crate) fn begin_loading(&mut self, page: u32) {
        self.parked.begin_loading(page);
    }

    /// These blocks of the slice are about to be written or discarded.
    pub(crate) fn mark_overtaken(&mut self, blocks: Range<u64>) {
        for (bits, reads) in self.maybe_fetching.iter_mut().zip(self.table.chunks_mut(u32::BITS as usize)) {
            for bit in wire::layers::blocks(*bits) {
                let read = &mut reads[bit];
                if read.stage == ReadStage::Fetching {
                    let is_reused = |place: &BlockRef| place.addr != 0 && blocks.contains(&place.addr);
                    read.is_overtaken |= read.found.blocks().iter().any(is_reused);
                } else {
                    *bits &= !(1 << bit);
                }
            }
        }
    }

    /// The buffer that a read's blocks go to.
    #[inline]
    fn data(&mut self, id: u32) -> Option<&mut Option<IoBuf>> {
        self.table.get_mut(id as usize).map(|read| &mut read.data)
    }

    /// The ticket of a read that will be handled soon; what it needs is prefetched.
    #[inline]
    fn coming(&self, id: u32) -> Option<u64> {
        let read = self.table.get(id as usize).filter(|read| read.kind != ReadKind::Move)?;
        prefetch(&*read.found);
        Some(read.ticket)
    }

    /// The device has brought back the buffer of a read that it had whole.
    #[inline]
    pub(crate) fn return_buffer(&mut self, id: u32, buf: IoBuf) {
        if let Some(read) = self.get_mut(id) {
            read.data = Some(buf);
        }
    }

    /// Every id that was ever given out has its entry.
    #[inline(always)]
    fn get(&self, id: u32) -> Option<&Read> {
        self.table.get(id as usize).or_bug()
    }

    #[inline(always)]
    fn get_mut(&mut self, id: u32) -> Option<&mut Read> {
        self.table.get_mut(id as usize).or_bug()
    }

    /// Adds a fresh read.
    #[inline]
    fn begin(
        &mut self,
        ticket: u64,
        object: ObjectId,
        mask: u32,
        kind: ReadKind,
    ) -> Result<&mut Read, StoreError> {
        if self.in_progress() >= READS_MAX {
            return Err(StoreError::Busy);
        }

        let id = self.free.pop().unwrap_or_else(|| {
            self.table.push(Read::default());
            self.maybe_fetching.resize(self.table.len().div_ceil(u32::BITS as usize), 0);
            self.table.len() as u32 - 1
        });
        self.fresh.push(FreshRead { id, slot: None });

        let read = &mut self.table[id as usize];
        read.begin(ticket, object, mask, kind);
        Ok(read)
    }
}

impl SliceStore {
    /// Reads `blocks` blocks from `first_block` on; `StoreEvent::Read` brings them. Unwritten blocks, absent
    /// and deleted objects read as zeroes. Of a shard it reads the newer state; `StoreError::OtherVersion` where another shard has the data.
    pub fn read(
        &mut self,
        ticket: u64,
        object: ObjectId,
        first_block: u32,
        blocks: u32,
    ) -> Result<(), StoreError> {
        self.read_for(Verifier::Store, ticket, object, first_block, blocks)
    }

    /// As `read`, with a choice of who verifies the blocks.
    pub fn read_for(
        &mut self,
        verifier: Verifier,
        ticket: u64,
        object: ObjectId,
        first_block: u32,
        blocks: u32,
    ) -> Result<(), StoreError> {
        let mask = range_mask(first_block, blocks).ok_or(StoreError::Invalid)?;
        self.state()?;
        self.reads.begin(ticket, object, mask, ReadKind::Range)?.verifier = verifier;
        Ok(())
    }

    /// Reads all written blocks of an object with its version, all durable; `StoreEvent::Object` brings them.
    pub fn read_object(&mut self, ticket: u64, object: ObjectId) -> Result<(), StoreError> {
        self.read_blocks(ticket, object, u32::MAX)
    }

    /// As `read_object`, for the blocks whose bits are set in `mask`.
    pub fn read_blocks(&mut self, ticket: u64, object: ObjectId, mask: u32) -> Result<(), StoreError> {
        self.begin_read(ticket, object, mask, ReadKind::Object)
    }

    /// As `read_blocks`, for a move: `move_read` gets them.
    pub(crate) fn read_to_move(&mut self, id: u64, object: ObjectId, mask: u32) -> Result<(), StoreError> {
        self.begin_read(id, object, mask, ReadKind::Move)
    }

    /// Reads those of a shard's own blocks in `mask` that it stores, at exactly this version, tentative or stable. Ends with
    /// `StoreEvent::Object`. `StoreError::OtherVersion`, now or in the event: that shard of that version is not here.
    pub fn read_shard(
        &mut self,
        ticket: u64,
        object: ObjectId,
        shard: Shard,
        version: Version,
        mask: u32,
    ) -> Result<(), StoreError> {
        self.state()?;
        self.shard_states(object).find(shard, version).ok_or(StoreError::OtherVersion)?;

        self.reads.begin(ticket, object, mask, ReadKind::Shard)?.exactly = Some((shard, version));
        Ok(())
    }

    /// The checksum that was noted for a written block of an object, which tells what a bad block was. `None` where it is
    /// not in memory: it is there after the block was read.
    pub fn noted_crc(&self, object: ObjectId, block: usize) -> Option<u32> {
        let slot = self.objects.index().find(object)?;
        if let Some(state) = self.undecided.get(slot) {
            let own = self.undecided.blocks_of(state).find(|(own, _)| *own == block);
            if own.is_some() || state.part.gone >> block & 1 == 1 {
                return own.map(|(_, at)| at.crc);
            }
        }

        let changed = self.overlays.active().block(slot, block).map(|change| change.to);
        let noted = changed.or_else(|| self.block_beneath(slot, block))?;
        (noted.addr != 0).then_some(noted.crc)
    }

    fn begin_read(
        &mut self,
        ticket: u64,
        object: ObjectId,
        mask: u32,
        kind: ReadKind,
    ) -> Result<(), StoreError> {
        self.state()?;
        self.reads.begin(ticket, object, mask, kind)?;
        Ok(())
    }

    /// Looks up where fresh reads find their objects, without doing anything yet.
    ///
    /// What a look-up finds in memory is rarely in the processor's caches, which the data of other reads passes through.
    /// One step of all reads after the other, each asking for what the next one needs, the processor waits for many of
    /// them at once.
    pub fn locate_fresh(&mut self) {
        let Reads { table, fresh, located, .. } = &mut self.reads;
        let first = std::mem::replace(located, fresh.len());
        for FreshRead { id, slot } in fresh.iter_mut().skip(first) {
            *slot = table.get(*id as usize).and_then(|read| self.objects.index().find(read.object));
        }

        // A lone read has nobody to wait with.
        if fresh.len() == 1 {
            return;
        }

        for slot in self.reads.fresh.iter().skip(first).filter_map(|fresh| fresh.slot) {
            self.prefetch_slot(slot);
        }

        for FreshRead { id, slot } in self.reads.fresh.iter().skip(first) {
            if let (Some(read), Some(slot)) = (self.reads.table.get(*id as usize), slot) {
                self.prefetch_block(*slot, read.mask.trailing_zeros());
            }
        }
    }

    /// Starts the reads submitted since the last call: at the end of a batch, and before a change, which none of them
    /// may see.
    #[inline]
    pub(crate) fn start_fresh(&mut self, env: &mut dyn Env) {
        if self.reads.fresh.is_empty() {
            return;
        }

        self.locate_fresh();
        self.reads.located = 0;
        let mut fresh = std::mem::take(&mut self.reads.fresh);
        for FreshRead { id, slot } in fresh.drain(..) {
            if let Some(read) = self.reads.get_mut(id) {
                holds(read.stage == ReadStage::Fresh);
                read.stage = ReadStage::Parked;
                self.advance_located(env, id, slot);
            }
        }

        self.reads.fresh = fresh;
        self.submit_parts(env);
    }

    /// Resolves a read; continues to fetch, or parks it.
    pub(crate) fn advance_read(&mut self, env: &mut dyn Env, id: u32) {
        let Some(object) = self.reads.get(id).map(|read| read.object) else { return };
        let slot = self.objects.index().find(object);
        self.advance_located(env, id, slot);
    }

    /// As `advance_read`, for a read whose object is in `slot` now, if anywhere.
    fn advance_located(&mut self, env: &mut dyn Env, id: u32, slot: Option<u32>) {
        let Some(read) = self.reads.get(id) else { return };
        holds(read.stage == ReadStage::Parked);
        if let Err(error) = self.state()
            && !self.lifecycle.is_running()
        {
            self.finish_read(env, id, Err(error));
            return;
        }

        let Read { kind, mask, .. } = *read;
        // Boxed, and exchanged with the read's own: nothing here moves half a kilobyte for one block.
        let mut to = self.reads.scratch.take().unwrap_or_default();
        let resolved = if kind == ReadKind::Layers {
            self.resolve_layers(env, id, &mut to)
        } else {
            self.resolve(env, id, slot, kind, mask, &mut to)
        };
        let Some(read) = self.reads.table.get_mut(id as usize).or_bug() else { return };
        if resolved != Resolution::Known {
            self.reads.scratch = Some(to);
            read.resolved = ResolvedAt::Later;
            return match resolved {
                Resolution::NotBefore(awaited) => self.reads.parked.park(id, awaited),
                Resolution::Never(error) => self.finish_read(env, id, Err(error)),
                Resolution::Known => {}
            };
        }

        if let Some(slot) = slot
            && matches!(kind, ReadKind::Range | ReadKind::Layers)
            && read.retries == 0
            && self.note_read(slot, mask.trailing_zeros(), to.blocks())
            && let Some(read) = self.reads.table.get_mut(id as usize)
        {
            read.is_scattered = u64::from(to.count) >= LARGE_BLOCKS && !self.objects.index().is_coded(slot);
        }

        let Some(read) = self.reads.table.get_mut(id as usize).or_bug() else { return };
        // A block that has failed its checksum is bad unless it has moved meanwhile.
        let bad = read.suspect.take().filter(|_| read.found.is_same(&to));
        std::mem::swap(&mut read.found, &mut to);
        self.reads.scratch = Some(to);
        if let Some(error) = bad {
            self.counters.corrupt += u64::from(error == StoreError::Corrupt && kind != ReadKind::Layers);
            self.finish_read(env, id, Err(error));
            return;
        }

        read.stage = ReadStage::Fetching;
        read.is_overtaken = false;
        self.reads.maybe_fetching[(id / u32::BITS) as usize] |= 1 << (id % u32::BITS);
        self.fetch(env, id);
    }

    /// Where the wanted blocks are, in order of output.
    fn resolve(
        &mut self,
        env: &mut dyn Env,
        id: u32,
        slot: Option<u32>,
        kind: ReadKind,
        mask: u32,
        found: &mut ResolvedRead,
    ) -> Resolution {
        // A range has zeroes for its unwritten blocks. All other reads leave those out.
        let is_packed = kind != ReadKind::Range;
        let nothing = if is_packed { 0 } else { mask.count_ones() as usize };
        let Some(slot) = slot else {
            found.set_empty(Presence::Absent, nothing);
            return Resolution::Known;
        };
        if let Some(commit) = self.awaited_commit(slot, (!is_packed).then_some(mask)) {
            return Resolution::NotBefore(Awaited::Commit(commit));
        }

        let missing = if self.objects.index().is_coded(slot) {
            match self.resolve_shard(id, slot, found) {
                Ok(missing) => missing,
                Err(error) => return Resolution::Never(error),
            }
        } else {
            let written = self.objects.index().mask(slot) & mask;
            found.set_empty(
                self.objects.index().presence(slot),
                if is_packed { written } else { mask }.count_ones() as usize,
            );
            found.written = written;
            written
        };

        let wanted = if is_packed { found.written } else { mask };
        self.find_places(env, slot, wanted, missing, found)
    }

    /// Finds the `missing` ones of the `wanted` blocks, all of which the object has.
    #[inline(always)]
    fn find_places(
        &mut self,
        env: &mut dyn Env,
        slot: u32,
        wanted: u32,
        mut missing: u32,
        found: &mut ResolvedRead,
    ) -> Resolution {
        if missing == 0 {
            return Resolution::Known;
        }

        for overlay in self.overlays.newest_first() {
            for change in overlay.changes(slot, missing) {
                found.put(wanted, change.block, change.to);
                missing &= !(1 << change.block);
            }
        }

        if missing == 0 {
            return Resolution::Known;
        }

        self.resolve_in_map(env, slot, wanted, missing, found)
    }

    /// Finds the `missing` ones of the `wanted` blocks in the object's map, or begins to read its page.
    #[inline(always)]
    fn resolve_in_map(
        &mut self,
        env: &mut dyn Env,
        slot: u32,
        wanted: u32,
        missing: u32,
        found: &mut ResolvedRead,
    ) -> Resolution {
        let page = page_of(slot);
        self.pages.touch_map(page);
        let Some(record) = self.pages.maps().get(page).map(|map| map.record(record_of(slot))) else {
            return match self.load_page(env, page) {
                Ok(()) => Resolution::NotBefore(Awaited::Page(page)),
                Err(error) => Resolution::Never(error),
            };
        };
        self.counters.page_hits += 1;

        if missing.is_power_of_two() {
            let block = missing.trailing_zeros() as usize;
            found.put(wanted, block, record.block(block));
            return Resolution::Known;
        }

        for (block, place) in record.blocks().into_iter().enumerate() {
            if missing >> block & 1 == 1 {
                found.put(wanted, block, place);
            }
        }
        Resolution::Known
    }

    /// Chooses the state of a shard that a read wants, and finds the blocks that a tentative one has brought. Returns those that are
    /// left to find.
    #[inline(never)]
    fn resolve_shard(&self, id: u32, slot: u32, found: &mut ResolvedRead) -> Result<u32, StoreError> {
        let read = self.reads.get(id).ok_or(StoreError::Invalid)?;
        let mut held = self.objects.index().held(slot);
        let mut tentative = self.tentative_of(slot);
        if let (ReadKind::Shard, Some((shard, version))) = (read.kind, read.exactly)
            && !held.is(shard, version)
        {
            let stable = tentative.take().map(|state| state.stable);
            held = stable.filter(|stable| stable.is(shard, version)).ok_or(StoreError::OtherVersion)?;
        }

        if let (ReadKind::Range, Some((shard, marks))) = (read.kind, held.live()) {
            if marks.lost & read.mask != 0 {
                return Err(StoreError::Lost);
            }
            if marks.data & read.mask & !shard.run() != 0 {
                return Err(StoreError::OtherVersion);
            }
        }

        let is_range = read.kind == ReadKind::Range;
        let stored = if is_range { held.stripe.marks.unwrap_or_default().data } else { held.stored() };
        let written = stored & read.mask;
        let wanted = if is_range { read.mask } else { written };
        found.set_empty(held.presence(), wanted.count_ones() as usize);
        found.written = written;
        let Some(state) = tentative else { return Ok(written) };
        let own = self.undecided.blocks_of(state).filter(|(block, _)| written >> block & 1 == 1);
        for (block, at) in own {
            found.put(wanted, block, at);
        }
        Ok(written & !state.mask)
    }

    /// Gives a resolved read its buffer and its parts; `submit_parts` follows.
    fn fetch(&mut self, env: &mut dyn Env, id: u32) {
        let Some(read) = self.reads.table.get_mut(id as usize).or_bug() else { return };
        let blocks = read.found.blocks();
        read.data = None;
        if !blocks.is_empty() {
            let Ok(mut data) = Self::buffer(env, blocks.len() * BLOCK_BYTES) else {
                return self.finish_read(env, id, Err(StoreError::Busy));
            };

            read.outstanding = self.reads.fetches.add(id, blocks, &mut data);
            read.data = Some(data);
        }

        if read.outstanding == 0 {
            self.finish_read(env, id, Ok(()));
        }
    }

    /// A part of a read has ended.
    pub(crate) fn part_read(&mut self, env: &mut dyn Env, id: u32, result: Result<(), DiskError>) {
        let Some(read) = self.reads.table.get_mut(id as usize).or_bug() else { return };
        if result.is_err() {
            read.failed = Some(StoreError::Io);
        }

        read.outstanding = read.outstanding.saturating_sub(1);
        if read.outstanding > 0 {
            return;
        }
        if let Some(error) = read.failed {
            return self.finish_read(env, id, Err(error));
        }

        read.suspect = if read.is_overtaken { None } else { read.verify().err() };
        if self.options.planted.has(Bug::SkipReadChecksum) {
            read.suspect = None;
        }

        if self.options.planted.has(Bug::MoveTrustsBytes) && read.kind == ReadKind::Move {
            read.suspect = None;
        }

        if read.suspect.is_none() && !read.is_overtaken {
            self.finish_read(env, id, Ok(()));
        } else if read.retries >= RETRIES_MAX {
            self.finish_read(env, id, Err(StoreError::Corrupt));
        } else {
            read.retries += 1;
            read.resolved = ResolvedAt::Later;
            read.stage = ReadStage::Parked;
            self.advance_read(env, id);
        }
    }

    /// Every read in progress ends here and now, whatever the device still does.
    pub(crate) fn fail_reads(&mut self, why: StoreError) {
        self.reads.parked.clear();
        self.reads.fetches.forget();
        self.reads.fresh.clear();
        self.reads.located = 0;
        for id in 0..self.reads.table.len() as u32 {
            if self.reads.get(id).is_some_and(|read| read.stage != ReadStage::Idle) {
                self.end_read(id, Err(why));
            }
        }
    }

    #[inline]
    fn finish_read(&mut self, env: &mut dyn Env, id: u32, result: Result<(), StoreError>) {
        let is_move = |read: &&mut Read| read.kind == ReadKind::Move && result.is_ok();
        let Some(read) = self.reads.table.get_mut(id as usize).filter(is_move) else {
            return self.end_read(id, result);
        };

        let ticket = read.ticket;
        let data = read.data.take();
        let ResolvedRead { written, count, blocks, .. } = *read.found;
        read.stage = ReadStage::Idle;
        self.reads.free.push(id);
        self.move_read(env, ticket as usize, written, blocks.get(..count.into()).unwrap_or_default(), data);
    }

    /// Frees a read's entry, and reports its result.
    pub(crate) fn end_read(&mut self, id: u32, result: Result<(), StoreError>) {
        let Some(read) = self.reads.table.get_mut(id as usize).or_bug() else { return };
        let ticket = read.ticket;
        let object = read.object;
        let data = read.data.take();
        let crcs: BlockCrcs = read
            .found
            .blocks()
            .iter()
            .map(|block| if block.addr == 0 { ZERO_BLOCK_CRC } else { block.crc })
            .collect();
        let presence = read.found.presence;
        let mask = read.found.written;
        let resolved = read.resolved;
        let kind = read.kind;
        let exactly = read.exactly;
        read.stage = ReadStage::Idle;
        self.reads.free.push(id);

        if read.is_scattered
            && result.is_ok()
            && let Some(data) = &data
        {
            let scanned = read.scanned(data.clone());
            self.keep_scanned(scanned);
        }

        let event = match kind {
            ReadKind::Move => {
                let bad = result.err().filter(|error| error.is_bad_block());
                self.events.extend(bad.map(|error| StoreEvent::BadBlock { object, error }));
                return self.move_read_failed(ticket as usize);
            }

            // The object has become a tombstone meanwhile, or has gone.
            ReadKind::Shard
                if exactly.map(|(_, version)| version) != Some(presence.version().unwrap_or_default()) =>
            {
                StoreEvent::Object { ticket, result: result.and(Err(StoreError::OtherVersion)) }
            }
            ReadKind::Object | ReadKind::Shard => StoreEvent::Object {
                ticket,
                result: result.map(|()| ObjectData { presence, mask, data, crcs }),
            },
            ReadKind::Range | ReadKind::Layers => {
                let data = result.and_then(|()| data.ok_or(StoreError::Busy));
                StoreEvent::Read {
                    ticket,
                    result: data.map(|data| ReadData { data, crcs, presence, resolved }),
                }
            }
        };
        self.events.push_back(event);
    }
}
