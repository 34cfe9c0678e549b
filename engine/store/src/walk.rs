//! A walk through a slice that no node has open: log, page map, pages. It finds every object with its blocks, and what is damaged.
//!
//! It shares only the decoders, `gap` and `parity` with the store: what the store believes is worked out a second time here.

use std::collections::BTreeMap;
use std::ops::Range;

use wire::crc::is_as_written;
use wire::shard::{Marks, Shard};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, ObjectId, SliceId, Version, block_crc};

use crate::alloc::{Bitmap, Extent};
use crate::check::{CheckOptions, CheckReport, Finding, ObjectState, ReadAt, Repair, SliceReport, read};
use crate::commit::{self, Carried, CommitHeader, ExpectedCommit, Record, RecordKind, Records};
use crate::fingerprint::{Fingerprint, FingerprintCheck};
use crate::gap::{GapOutcome, GapSearch};
use crate::page::{
    BlockRef, Damaged, NODE_ENTRIES, ROOT_LEVEL, SLOTS_PER_PAGE, Slot, SlotState, WHITEOUT, check_block,
    mask_where, node_entry, tree_shape,
};
use crate::parity::{Erasure, Parity, STRIPES, StoredParity, check_parity, height_of};
use crate::parity_map::ParityMap;
use crate::ssd::{COUNT_BLOCKS, Count};
use crate::superblock::{SUPER_COPIES, SliceSuper};

/// Walks the slice that begins at byte `offset`, and shows every state of every object to `visit`.
pub(crate) fn walk(
    device: &dyn ReadAt,
    offset: u64,
    superblock: SliceSuper,
    options: CheckOptions,
    visit: &mut dyn FnMut(&ObjectState),
    report: &mut CheckReport,
) {
    let mut walk = Walk {
        device,
        offset,
        superblock,
        options,
        visit,
        space: Bitmap::new(superblock.blocks, SUPER_COPIES),
        parity_map: ParityMap::from_inline(&superblock.parity),
        changed: BTreeMap::new(),
        lost_pages: Vec::new(),
        objects: Vec::new(),
        report: SliceReport { slice: superblock.slice, ..SliceReport::default() },
        findings: Vec::new(),
        repairs: Vec::new(),
    };

    for spare in superblock.spares() {
        walk.use_block(spare);
    }
    walk.use_journal();
    walk.replay_log();
    walk.read_parity_map();
    walk.read_index();
    walk.finish();

    report.slices.push(walk.report);
    report.findings.append(&mut walk.findings);
    report.repairs.append(&mut walk.repairs);
}

/// What a state is, but for its blocks.
#[derive(Clone, Copy)]
struct StateHead {
    state: SlotState,
    version: Version,
    shard: Option<(Shard, Marks)>,
}

impl StateHead {
    fn of_shard(record: &Record) -> Self {
        let shard = record.shard.and_then(|part| part.live);
        let state = if shard.is_some() { SlotState::Live } else { SlotState::Tombstone };
        Self { state, version: record.version, shard }
    }
}

/// An object as the log leaves it.
struct LoggedObject {
    object: ObjectId,
    /// The stable state; `None` where only its page knows it.
    head: Option<StateHead>,
    blocks: [Option<BlockRef>; OBJECT_BLOCKS],
    tentative: Option<Box<Record>>,
}

impl LoggedObject {
    /// A record changes the stable state.
    fn lay(&mut self, record: &Record, head: StateHead, emptied: u32) {
        self.head = Some(head);
        for (i, block) in self.blocks.iter_mut().enumerate() {
            if emptied >> i & 1 == 1 {
                *block = Some(BlockRef::default());
            }
        }

        record.as_ref().each_block(|i, addr, crc| {
            if let Some(to) = self.blocks.get_mut(i) {
                *to = Some(BlockRef { addr, crc });
            }
        });
    }

    fn lay_shard(&mut self, record: &Record) {
        self.lay(record, StateHead::of_shard(record), record.shard.map_or(0, |part| part.gone));
    }

    /// Fails for a record that makes no sense here.
    fn replay(&mut self, record: &Record) -> Result<(), Damaged> {
        if self.object != record.object || self.head.is_some_and(|head| head.state == SlotState::Free) {
            return Err(Damaged);
        }

        let tentative = self.tentative.take();
        let (state, emptied) = match (record.kind, record.shard) {
            (RecordKind::Write, _) => (SlotState::Live, 0),
            (RecordKind::Zero, _) => (SlotState::Live, record.mask),
            (RecordKind::Replace, _) => (SlotState::Live, !record.mask),
            (RecordKind::Delete, _) => (SlotState::Tombstone, u32::MAX),
            (RecordKind::Purge, _) => (SlotState::Free, u32::MAX),
            (RecordKind::Stable, _) => {
                self.lay_shard(&*tentative.filter(|other| other.version == record.version).ok_or(Damaged)?);
                return Ok(());
            }
            (RecordKind::Shard, part) => {
                let part = part.ok_or(Damaged)?;
                if part.settles {
                    self.lay_shard(&*tentative.ok_or(Damaged)?);
                }
                if part.is_stable {
                    self.lay_shard(record);
                } else {
                    self.tentative = Some(Box::new(*record));
                }
                return Ok(());
            }
        };

        self.lay(record, StateHead { state, version: record.version, shard: None }, emptied);
        Ok(())
    }
}

struct ChainedCommit {
    header: CommitHeader,
    block: u64,
    records: Vec<Record>,
    fingerprint: Fingerprint,
}

/// The log, as far as it can be followed.
struct Chain {
    commits: Vec<ChainedCommit>,
    /// The highest commit that is known to have been durable.
    durable: u64,
    is_broken: bool,
}

struct Walk<'a> {
    device: &'a dyn ReadAt,
    offset: u64,
    superblock: SliceSuper,
    options: CheckOptions,
    visit: &'a mut dyn FnMut(&ObjectState),
    space: Bitmap,
    parity_map: ParityMap,
    changed: BTreeMap<u32, LoggedObject>,
    /// Pages that are damaged, or lie beneath a damaged node.
    lost_pages: Vec<Range<u64>>,
    objects: Vec<ObjectId>,
    report: SliceReport,
    findings: Vec<Finding>,
    repairs: Vec<Repair>,
}

impl Walk<'_> {
    fn slice(&self) -> SliceId {
        self.superblock.slice
    }

    fn read(&mut self, block: u64, blocks: usize) -> Vec<u8> {
        let offset = self.offset + block * BLOCK_BYTES as u64;
        read(self.device, offset, blocks * BLOCK_BYTES, &mut self.findings)
    }

    fn use_block(&mut self, block: u64) {
        if !self.space.mark(Extent::block(block)) {
            self.findings.push(Finding::DoubleUse { slice: self.slice(), block });
        }
    }

    /// A journal with a damaged map counts as free, since an opening drops it.
    fn use_journal(&mut self) {
        let maps = self.superblock.journal;
        let blocks = crate::check::journal_blocks(self.device, self.offset, &self.superblock);
        if blocks.len() == maps.blocks() {
            blocks.iter().chain(maps.addresses()).for_each(|block| self.use_block(*block));
        }
    }

    /// Follows the chain of commits, and replays those that count.
    fn replay_log(&mut self) {
        let superblock = self.superblock;
        let chain = self.read_chain();

        let mut next = superblock.log;
        for (nth, commit) in chain.commits.iter().enumerate() {
            let number = commit.header.number;
            if number > chain.durable && !self.has_whole_data(commit) {
                self.findings.push(Finding::LogEnd {
                    slice: superblock.slice,
                    number,
                    cut: chain.commits.len() - nth,
                });
                break;
            }

            self.use_block(commit.block);
            for record in &commit.records {
                self.replay(record, commit.block);
            }
            self.report.commits += 1;
            next = commit.header.next;
        }

        // The place of the next commit is held by the chain.
        self.use_block(next);

        if superblock.front > 0 {
            let write_backs = chain
                .commits
                .iter()
                .map(|commit| commit.header.write_backs)
                .fold(superblock.write_backs, u64::max);
            // Where the log is broken, nobody knows how far the SSD had come.
            let last = if chain.is_broken { u64::MAX } else { superblock.checkpoint + self.report.commits };
            self.check_count(write_backs, last);
        }
    }

    fn read_chain(&mut self) -> Chain {
        let superblock = self.superblock;
        let mut chain = Chain { commits: Vec::new(), durable: superblock.durable(), is_broken: false };
        let mut expected = ExpectedCommit::first_of(&superblock);
        let mut block = superblock.log;
        let mut announced = superblock.after_log;
        let mut predecessor = Carried::default();

        loop {
            let mut bytes = self.read(block, 1);
            if expected.accepts_with_records(&bytes).is_none() {
                let ExpectedCommit { slice, number, .. } = expected;
                match self.search(GapSearch::new(superblock, expected, block, announced, predecessor.clone()))
                {
                    GapOutcome::End => {}
                    GapOutcome::Restored(restored) => {
                        self.findings.push(Finding::Commit { slice, number, block });
                        let offset = self.offset + block * BLOCK_BYTES as u64;
                        let what = format!("slice {slice}, commit {number}");
                        self.repairs.push(Repair { offset, bytes: restored.clone(), what });
                        bytes = restored;
                    }
                    GapOutcome::Lost { last } => {
                        self.findings.push(Finding::LogBroken { slice, number, block, last });
                        chain.durable = chain.durable.max(last);
                        chain.is_broken = true;
                    }
                }
            }

            let Some(header) = expected.accepts_with_records(&bytes) else { return chain };
            let records = Records::new(&bytes, &header, superblock.blocks).flatten().collect();
            chain.commits.push(ChainedCommit {
                header,
                block,
                records,
                fingerprint: commit::fingerprint(&bytes),
            });
            chain.durable = chain.durable.max(header.durable);

            predecessor.set(block, &bytes);
            block = header.next;
            announced = header.after_next;
            expected.number += 1;
        }
    }

    fn has_whole_data(&mut self, commit: &ChainedCommit) -> bool {
        let mut is_whole = true;
        let mut fingerprint = FingerprintCheck::new(commit.fingerprint);
        for (nth, record) in (0..).zip(&commit.records).filter(|(_, record)| !record.is_repeated()) {
            record.as_ref().each_block(|_, addr, crc| {
                if is_whole && addr != WHITEOUT {
                    let block = self.read(addr, 1);
                    is_whole = is_as_written(block_crc(&block), crc);
                    fingerprint.add(nth, addr, &block);
                }
            });
        }
        is_whole && fingerprint.matches()
    }

    /// Looks past a break in the log. Most of what this reads is not needed, so an error is not a finding.
    fn search(&self, mut search: GapSearch) -> GapOutcome {
        let read = |blocks: &Range<u64>| {
            let mut bytes = vec![0; (blocks.end - blocks.start) as usize * BLOCK_BYTES];
            let result = self.device.read_at(self.offset + blocks.start * BLOCK_BYTES as u64, &mut bytes);
            result.ok().map(|()| bytes)
        };

        loop {
            let window = search.window();
            let together = read(&window);
            while window.contains(&search.wanted()) {
                let block = match &together {
                    Some(bytes) => bytes
                        .chunks(BLOCK_BYTES)
                        .nth((search.wanted() - window.start) as usize)
                        .map(Vec::from),
                    None => read(&(search.wanted()..search.wanted() + 1)),
                };
                if let Some(outcome) = search.take(&block.unwrap_or_default()) {
                    return outcome;
                }
            }
        }
    }

    /// Checks that the hard disk of a pair has come as far as its SSD.
    fn check_count(&mut self, write_backs: u64, last: u64) {
        let slice = self.slice();
        let front = self.superblock.front;
        for block in front..front + COUNT_BLOCKS {
            self.use_block(block);
        }

        let [copies @ .., spare] = self.superblock.count_blocks();
        let copies = copies.map(|block| Count::decode(&self.read(block, 1), slice));
        let count =
            Count::choose(copies).or_else(|_| Count::from_spare(Count::decode(&self.read(spare, 1), slice)));
        let fits = count.and_then(|count| count.goes_with(write_backs, last));
        if let Err(error) = fits {
            // The place of a commit may hold newer data of the other device's true partner.
            self.repairs.clear();
            self.findings.push(Finding::Pair(error));
        }
    }

    fn replay(&mut self, record: &Record, at: u64) {
        let entry = self.changed.entry(record.slot).or_insert_with(|| LoggedObject {
            object: record.object,
            head: None,
            blocks: [None; OBJECT_BLOCKS],
            tentative: None,
        });
        if entry.replay(record).is_err() {
            self.findings.push(Finding::Record {
                slice: self.superblock.slice,
                block: at,
                object: record.object,
            });
        }
    }

    fn read_parity_map(&mut self) {
        let SliceSuper { slice, blocks, parity_map, .. } = self.superblock;
        for block in parity_map.blocks() {
            self.use_block(block);
            let bytes = self.read(block, 1);
            match ParityMap::decode(&bytes, blocks).filter(|_| parity_map.matches(&bytes, slice)) {
                Some(map) => self.parity_map = map,
                None => self.findings.push(Finding::Parity { slice, block }),
            }
        }
    }

    /// The page map from the root down, then every page.
    fn read_index(&mut self) {
        let (maps, tops) = tree_shape(self.superblock.pages);
        let mut above = vec![BlockRef { addr: self.superblock.root, crc: self.superblock.root_crc }];
        for (level, below) in [(ROOT_LEVEL, tops), (1, maps), (0, self.superblock.pages as usize)] {
            let mut children = vec![BlockRef::default(); below];
            self.read_level(Some(level), &above, &mut |_, number, _, bytes| {
                let entries = children.chunks_mut(NODE_ENTRIES).nth(number as usize).unwrap_or_default();
                for (nth, child) in entries.iter_mut().enumerate() {
                    *child = node_entry(bytes, nth);
                }
            });
            above = children;
        }

        self.report.pages = above.iter().filter(|at| at.addr != 0).count() as u64;
        self.read_level(None, &above, &mut Self::visit_page);
    }

    /// Shows `take` each block of a level that is sound, or follows from the parity.
    fn read_level(
        &mut self,
        level: Option<u8>,
        places: &[BlockRef],
        take: &mut impl FnMut(&mut Self, u32, BlockRef, &[u8]),
    ) {
        let slice = self.slice();
        let mut sound = Parity::new(level);
        let mut bad = Vec::new();
        for (number, &at) in (0..).zip(places).filter(|(_, at)| at.addr != 0) {
            self.use_block(at.addr);
            let bytes = if at.addr < self.superblock.blocks { self.read(at.addr, 1) } else { Vec::new() };
            if check_block(&bytes, slice, level, number, at.crc).is_err() {
                bad.push((number, at));
                continue;
            }

            sound.add_block(at.addr, number, &bytes);
            take(self, number, at, &bytes);
        }

        let restored = self.parity_map.level(level).cloned().ok_or(Damaged).and_then(|stored| {
            let is_whole = bad.is_empty() && self.lost_pages.is_empty();
            let blocks = self.read_parity(level, &stored, is_whole.then_some(&sound));
            let erasure = |&(number, BlockRef { addr, .. })| {
                let parity = stored.block_for(addr).and_then(|block| blocks.get(&block));
                Erasure { number, addr, parity: parity.cloned().unwrap_or_default() }
            };
            if bad.len() > STRIPES {
                return Err(Damaged);
            }
            sound.restore(slice, &stored, &Vec::from_iter(bad.iter().map(erasure)))
        });

        for (nth, (number, at)) in bad.into_iter().enumerate() {
            match &restored {
                Ok(blocks) => {
                    self.findings.push(Finding::Restorable { slice, block: at.addr });
                    take(self, number, at, &blocks[nth]);
                }
                Err(Damaged) => self.lose(level, number, at.addr),
            }
        }
    }

    /// Reads the blocks of a level's parity, and compares them where the whole level is known.
    fn read_parity(
        &mut self,
        level: Option<u8>,
        stored: &StoredParity,
        expected: Option<&Parity>,
    ) -> BTreeMap<u64, Vec<u8>> {
        let slice = self.slice();
        let mut blocks = BTreeMap::new();

        for stripe in 0..stored.stripes.len() {
            let block = stored.block_for(stripe as u64);
            let bytes = block.map(|block| self.read(block, 1)).unwrap_or_default();
            let mut is_sound = expected.is_none_or(|expected| expected.agrees_with(stored, stripe, &bytes));

            if let Some(block) = block {
                is_sound &= check_parity(&bytes, slice, level).is_ok()
                    && expected.is_none_or(|expected| expected.digest() == stored.digest);
                self.use_block(block);
                blocks.insert(block, bytes);
            }
            if !is_sound {
                self.findings.push(Finding::Parity { slice, block: block.unwrap_or(0) });
            }
        }
        blocks
    }

    fn lose(&mut self, level: Option<u8>, number: u32, block: u64) {
        let slice = self.slice();
        self.findings.push(match level {
            Some(level) => Finding::Node { slice, level, number: number as usize, block },
            None => Finding::Page { slice, page: number, block },
        });

        let pages = (NODE_ENTRIES as u64).pow(height_of(level) as u32);
        let first = u64::from(number) * pages;
        self.lost_pages.push(first..first + pages);
    }

    fn visit_page(&mut self, page: u32, at: BlockRef, bytes: &[u8]) {
        for i in 0..SLOTS_PER_PAGE {
            let slot = Slot::of(bytes, i);
            let blocks = slot.blocks();
            let number = page * SLOTS_PER_PAGE as u32 + i as u32;
            let head = slot.state().zip(slot.shard().ok());
            let head = head.map(|(state, shard)| StateHead { state, version: slot.version(), shard });
            match (self.changed.get_mut(&number), head) {
                (_, Some(head)) if head.state == SlotState::Free => {}
                (Some(changed), Some(head)) if changed.object == slot.object() => {
                    changed.head.get_or_insert(head);
                    for (to, under) in changed.blocks.iter_mut().zip(blocks) {
                        to.get_or_insert(under);
                    }
                }
                (None, Some(head)) => self.visit_object(slot.object(), Some(head), blocks.map(Some), None),
                _ => self.findings.push(Finding::Page { slice: self.slice(), page, block: at.addr }),
            }
        }
    }

    /// An object with its stable state, its tentative one, or both. A block is `None` where nothing is known of it.
    fn visit_object(
        &mut self,
        object: ObjectId,
        stable: Option<StateHead>,
        blocks: [Option<BlockRef>; OBJECT_BLOCKS],
        tentative: Option<&Record>,
    ) {
        let Some(newest) = tentative.map(StateHead::of_shard).or(stable) else { return };
        self.objects.push(object);
        self.report.objects += 1;
        self.report.tombstones += u64::from(newest.state == SlotState::Tombstone);
        self.report.shards += u64::from(newest.shard.is_some());
        self.report.pieces +=
            u64::from(crate::slice::moves::scans::pieces_of(&blocks.map(Option::unwrap_or_default)));
        if let Some(head) = stable {
            self.visit_state(object, head, &blocks, None);
        }

        if let Some(record) = tentative {
            let over = &mut LoggedObject { object, head: None, blocks, tentative: None };
            over.lay_shard(record);
            self.report.tentative += 1;
            self.report.pieces += record.runs.as_slice().len() as u64;
            self.visit_state(object, newest, &over.blocks, Some(record.mask));
        }
    }

    /// One state. A tentative one has `brought` some blocks, and shares the others.
    fn visit_state(
        &mut self,
        object: ObjectId,
        head: StateHead,
        blocks: &[Option<BlockRef>; OBJECT_BLOCKS],
        brought: Option<u32>,
    ) {
        let unknown = mask_where(blocks, Option::is_none);
        let blocks = blocks.map(Option::unwrap_or_default);
        let own = brought.unwrap_or(u32::MAX);
        let slice = self.slice();
        let StateHead { state, version, shard } = head;
        let stored = mask_where(&blocks, |at| at.addr != 0);
        if shard.is_some_and(|(shard, marks)| shard.part_of(marks.data) & !unknown != stored) {
            self.findings.push(Finding::Marks { slice, object });
        }

        let is_live = state == SlotState::Live;
        let is_tentative = brought.is_some();
        let slice_offset = self.offset;
        (self.visit)(&ObjectState {
            object,
            version,
            is_live,
            is_tentative,
            shard,
            slice_offset,
            blocks,
            unknown,
        });
        for (index, at) in blocks.iter().enumerate().filter(|(i, at)| at.addr > WHITEOUT && own >> i & 1 == 1)
        {
            self.report.data_blocks += 1;
            self.use_block(at.addr);
            if !self.options.verify_data || at.addr >= self.superblock.blocks {
                continue;
            }

            self.report.verified_blocks += 1;
            if block_crc(&self.read(at.addr, 1)) != at.crc {
                self.findings.push(Finding::Data { slice, object, index, block: at.addr });
            }
        }
    }

    fn finish(&mut self) {
        for (slot, LoggedObject { object, head, blocks, tentative }) in std::mem::take(&mut self.changed) {
            let stable = head.filter(|head| head.state != SlotState::Free);
            let page = u64::from(slot) / SLOTS_PER_PAGE as u64;
            let is_lost = self.lost_pages.iter().any(|pages| pages.contains(&page));
            let blocks = blocks.map(|at| at.or((!is_lost).then(BlockRef::default)));
            self.visit_object(object, stable, blocks, tentative.as_deref());
        }

        self.objects.sort_unstable();
        let slice = self.slice();
        let twice = self.objects.windows(2).filter_map(|w| match w {
            [a, b] if a == b => Some(*a),
            _ => None,
        });
        self.findings.extend(twice.map(|object| Finding::Duplicate { slice, object }));
        self.report.free_blocks = self.space.free_blocks();
        self.report.used_blocks = self.superblock.blocks - self.report.free_blocks;
    }
}
