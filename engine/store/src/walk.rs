//! A walk through a slice that no node has open: log, page map, pages. It finds every object with its blocks, and what is damaged.
//!
//! It shares only the decoders, `gap` and `parity` with the store: what the store believes is worked out a second time here.

use std::collections::BTreeMap;
use std::ops::Range;

use wire::crc::is_as_written;
use wire::shard::{Marks, Shard};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, ObjectId, SliceId, Version, block_crc};

use crate::alloc::{Bitmap, Run};
use crate::check::{CheckOptions, CheckReport, Finding, ReadAt, Repair, SliceReport, State, read};
use crate::commit::{Carried, CommitHeader, Expect, Record, RecordKind, Records};
use crate::gap::{Outcome, Search};
use crate::page::{
    BlockRef, NODE_ENTRIES, SLOTS_PER_PAGE, Slot, SlotState, WHITEOUT, check_block, node_entry, tree_shape,
};
use crate::parity::{Parity, ParityRef, height_of};
use crate::ssd::{COUNT_BLOCKS, Count};
use crate::superblock::SliceSuper;

/// Walks the slice that begins at byte `offset`, and shows every state of every object to `visit`.
pub(crate) fn walk(
    device: &dyn ReadAt,
    offset: u64,
    found: SliceSuper,
    options: CheckOptions,
    visit: &mut dyn FnMut(&State),
    report: &mut CheckReport,
) {
    let mut walk = Walk {
        device,
        offset,
        found,
        options,
        visit,
        space: Bitmap::new(found.blocks, 2),
        changed: BTreeMap::new(),
        lost_pages: Vec::new(),
        objects: Vec::new(),
        report: SliceReport { slice: found.slice, ..SliceReport::default() },
        findings: Vec::new(),
        repairs: Vec::new(),
    };
    walk.log();
    walk.tree();
    walk.end();

    report.slices.push(walk.report);
    report.findings.append(&mut walk.findings);
    report.repairs.append(&mut walk.repairs);
}

/// What a state is, but for its blocks.
#[derive(Clone, Copy)]
struct Head {
    state: SlotState,
    version: Version,
    shard: Option<(Shard, Marks)>,
}

impl Head {
    fn of_shard(record: &Record) -> Self {
        let shard = record.shard.and_then(|part| part.live);
        let state = if shard.is_some() { SlotState::Live } else { SlotState::Tombstone };
        Self { state, version: record.version, shard }
    }
}

/// An object as the log leaves it.
struct Changed {
    object: ObjectId,
    /// The stable state; `None` where only its page knows it.
    head: Option<Head>,
    blocks: [Option<BlockRef>; OBJECT_BLOCKS],
    tentative: Option<Box<Record>>,
}

impl Changed {
    /// A record changes the stable state.
    fn lay(&mut self, record: &Record, head: Head, emptied: u32) {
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
        self.lay(record, Head::of_shard(record), record.shard.map_or(0, |part| part.gone));
    }

    /// `None` for a record that makes no sense here.
    fn replay(&mut self, record: &Record) -> Option<()> {
        if self.object != record.object || self.head.is_some_and(|head| head.state == SlotState::Free) {
            return None;
        }
        let tentative = self.tentative.take();
        let (state, emptied) = match (record.kind, record.shard) {
            (RecordKind::Write, _) => (SlotState::Live, 0),
            (RecordKind::Zero, _) => (SlotState::Live, record.mask),
            (RecordKind::Replace, _) => (SlotState::Live, !record.mask),
            (RecordKind::Delete, _) => (SlotState::Tombstone, u32::MAX),
            (RecordKind::Purge, _) => (SlotState::Free, u32::MAX),
            (RecordKind::Stable, _) => {
                return tentative
                    .filter(|other| other.version == record.version)
                    .map(|other| self.lay_shard(&other));
            }
            (RecordKind::Shard, part) => {
                if part?.settles {
                    self.lay_shard(&*tentative?);
                }
                if part?.is_stable {
                    self.lay_shard(record);
                } else {
                    self.tentative = Some(Box::new(*record));
                }
                return Some(());
            }
        };
        self.lay(record, Head { state, version: record.version, shard: None }, emptied);
        Some(())
    }
}

struct Walk<'a> {
    device: &'a dyn ReadAt,
    offset: u64,
    found: SliceSuper,
    options: CheckOptions,
    visit: &'a mut dyn FnMut(&State),
    space: Bitmap,
    changed: BTreeMap<u32, Changed>,
    /// Pages that are damaged, or lie beneath a damaged node.
    lost_pages: Vec<Range<u64>>,
    objects: Vec<ObjectId>,
    report: SliceReport,
    findings: Vec<Finding>,
    repairs: Vec<Repair>,
}

impl Walk<'_> {
    fn slice(&self) -> SliceId {
        self.found.slice
    }

    fn read(&mut self, block: u64, blocks: usize) -> Vec<u8> {
        let offset = self.offset + block * BLOCK_BYTES as u64;
        read(self.device, offset, blocks * BLOCK_BYTES, &mut self.findings)
    }

    fn use_block(&mut self, block: u64) {
        if !self.space.mark(Run { start: block, len: 1 }) {
            self.findings.push(Finding::DoubleUse { slice: self.slice(), block });
        }
    }

    fn log(&mut self) {
        let found = self.found;
        let mut expect = Expect {
            slice: found.slice,
            number: found.checkpoint + 1,
            incarnation: found.incarnation,
            cut: found.cut,
            blocks: found.blocks,
        };
        let mut commits: Vec<(CommitHeader, u64, Vec<Record>)> = Vec::new();
        let mut at = found.log;
        let mut durable = found.durable();
        let mut predecessor = Carried::default();
        loop {
            let mut block = self.read(at, 1);
            if expect.accepts_with_records(&block).is_none() {
                let Expect { slice, number, .. } = expect;
                match self.search(Search::new(found, expect, at, predecessor.clone())) {
                    Outcome::End => {}
                    Outcome::Restored(restored) => {
                        self.findings.push(Finding::Commit { slice, number, block: at });
                        let offset = self.offset + at * BLOCK_BYTES as u64;
                        let what = format!("slice {slice}, commit {number}");
                        self.repairs.push(Repair { offset, bytes: restored.clone(), what });
                        block = restored;
                    }
                    Outcome::Lost { last } => {
                        self.findings.push(Finding::LogBroken { slice, number, block: at, last });
                        durable = durable.max(last);
                    }
                }
            }

            let Some(header) = expect.accepts_with_records(&block) else { break };
            durable = durable.max(header.durable);
            commits.push((header, at, Records::new(&block, &header, found.blocks).flatten().collect()));
            predecessor.set(at, &block);
            at = header.next;
            expect.number += 1;
        }

        let whole = |walk: &mut Self, records: &[Record]| {
            let mut ok = true;
            for record in records.iter().filter(|record| !record.is_repeated()) {
                record.as_ref().each_block(|_, addr, crc| {
                    ok = ok && (addr == WHITEOUT || is_as_written(block_crc(&walk.read(addr, 1)), crc));
                });
            }
            ok
        };
        let mut next = found.log;
        let total = commits.len();
        let write_backs = commits.iter().map(|it| it.0.write_backs).fold(found.write_backs, u64::max);
        for (i, (header, at, records)) in commits.into_iter().enumerate() {
            if header.number > durable && !whole(self, &records) {
                let (slice, number) = (self.slice(), header.number);
                self.findings.push(Finding::LogEnd { slice, number, cut: total - i });
                break;
            }
            self.use_block(at);
            for record in &records {
                self.replay(record, at);
            }
            self.report.commits += 1;
            next = header.next;
        }
        // The place of the next commit is held by the chain.
        self.use_block(next);
        if found.front > 0 {
            // Where the log is broken, nobody knows how far the SSD had come.
            let is_broken = self.findings.iter().any(|finding| matches!(finding, Finding::LogBroken { .. }));
            self.back(write_backs, if is_broken { u64::MAX } else { found.checkpoint + self.report.commits });
        }
    }

    /// Looks past a break in the log. Most of what this reads is not needed, so an error is no finding.
    fn search(&self, mut search: Search) -> Outcome {
        let read = |blocks: &Range<u64>| {
            let mut bytes = vec![0; (blocks.end - blocks.start) as usize * BLOCK_BYTES];
            let result = self.device.read_at(self.offset + blocks.start * BLOCK_BYTES as u64, &mut bytes);
            result.ok().map(|()| bytes)
        };

        loop {
            let window = search.window();
            let together = read(&window);
            while window.contains(&search.at) {
                let block = match &together {
                    Some(bytes) => {
                        bytes.chunks(BLOCK_BYTES).nth((search.at - window.start) as usize).map(Vec::from)
                    }
                    None => read(&(search.at..search.at + 1)),
                };
                if let Some(outcome) = search.take(&block.unwrap_or_default()) {
                    return outcome;
                }
            }
        }
    }

    /// Whether the hard disk of a pair has come as far as its SSD.
    fn back(&mut self, write_backs: u64, last: u64) {
        let (slice, front) = (self.slice(), self.found.front);
        (front..front + COUNT_BLOCKS).for_each(|block| self.use_block(block));
        let copies = [front, front + 1].map(|block| Count::decode(&self.read(block, 1), slice));
        let fits = Count::choose(copies).and_then(|count| count.goes_with(write_backs, last));
        if let Err(error) = fits {
            // The place of a commit may hold newer data of the other device's true partner.
            self.repairs.clear();
            self.findings.push(Finding::Pair(error));
        }
    }

    fn replay(&mut self, record: &Record, at: u64) {
        let entry = self.changed.entry(record.slot).or_insert_with(|| Changed {
            object: record.object,
            head: None,
            blocks: [None; OBJECT_BLOCKS],
            tentative: None,
        });
        if entry.replay(record).is_none() {
            self.findings.push(Finding::Record { slice: self.found.slice, block: at, object: record.object });
        }
    }

    /// The page map from the root down, then every page.
    fn tree(&mut self) {
        let (maps, tops) = tree_shape(self.found.pages);
        let mut above = vec![BlockRef { addr: self.found.root, crc: self.found.root_crc }];
        for (level, below) in [(2u8, tops), (1, maps), (0, self.found.pages as usize)] {
            let mut children = vec![BlockRef::default(); below];
            self.level(Some(level), &above, &mut |_, number, _, bytes| {
                let entries = children.chunks_mut(NODE_ENTRIES).nth(number as usize).unwrap_or_default();
                for (nth, child) in entries.iter_mut().enumerate() {
                    *child = node_entry(bytes, nth);
                }
            });
            above = children;
        }

        self.report.pages = above.iter().filter(|at| at.addr != 0).count() as u64;
        self.level(None, &above, &mut Self::page);
    }

    /// Shows `take` each block of a level that is sound, or follows from the parity.
    fn level(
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
            let bytes = if at.addr < self.found.blocks { self.read(at.addr, 1) } else { Vec::new() };
            if check_block(&bytes, slice, level, number, at.crc).is_err() {
                bad.push((number, at));
                continue;
            }
            sound.toggle_block(number, &bytes);
            take(self, number, at, &bytes);
        }

        let is_whole = bad.is_empty() && self.lost_pages.is_empty();
        let stored = self.parity(level, is_whole.then_some(&sound));
        for (number, at) in bad {
            match stored.as_ref().and_then(|stored| stored.restore(number, &sound)) {
                Some(bytes) => {
                    self.findings.push(Finding::Restorable { slice, block: at.addr });
                    take(self, number, at, &bytes);
                }
                None => self.lose(level, number, at.addr),
            }
        }
    }

    /// Reads a level's parity, and compares it where the whole level is known.
    fn parity(&mut self, level: Option<u8>, expected: Option<&Parity>) -> Option<Parity> {
        let ParityRef { addr, digest } = self.found.parity_of(level)?;
        self.use_block(addr);

        let stored = Parity::decode(&self.read(addr, 1), self.slice(), level, digest)
            .filter(|stored| expected.is_none_or(|expected| stored == expected));
        if stored.is_none() {
            self.findings.push(Finding::Parity { slice: self.slice(), block: addr });
        }
        stored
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

    fn page(&mut self, page: u32, at: BlockRef, bytes: &[u8]) {
        for i in 0..SLOTS_PER_PAGE {
            let slot = Slot::of(bytes, i);
            let mut blocks = [BlockRef::default(); OBJECT_BLOCKS];
            for (i, to) in blocks.iter_mut().enumerate() {
                *to = slot.block(i);
            }
            let number = page * SLOTS_PER_PAGE as u32 + i as u32;
            let head = slot.state().zip(slot.shard().ok());
            let head = head.map(|(state, shard)| Head { state, version: slot.version(), shard });
            match (self.changed.get_mut(&number), head) {
                (_, Some(head)) if head.state == SlotState::Free => {}
                (Some(changed), Some(head)) if changed.object == slot.object() => {
                    changed.head.get_or_insert(head);
                    for (to, under) in changed.blocks.iter_mut().zip(blocks) {
                        to.get_or_insert(under);
                    }
                }
                (None, Some(head)) => self.object(slot.object(), Some(head), blocks.map(Some), None),
                _ => self.findings.push(Finding::Page { slice: self.slice(), page, block: at.addr }),
            }
        }
    }

    /// An object with its stable state, its tentative one, or both. A block is `None` where nothing is known of it.
    fn object(
        &mut self,
        object: ObjectId,
        stable: Option<Head>,
        blocks: [Option<BlockRef>; OBJECT_BLOCKS],
        tentative: Option<&Record>,
    ) {
        let Some(newest) = tentative.map(Head::of_shard).or(stable) else { return };
        self.objects.push(object);
        self.report.objects += 1;
        self.report.tombstones += u64::from(newest.state == SlotState::Tombstone);
        self.report.shards += u64::from(newest.shard.is_some());
        self.report.pieces += u64::from(crate::moves::pieces_of(&blocks.map(Option::unwrap_or_default)));
        if let Some(head) = stable {
            self.state(object, head, &blocks, None);
        }
        if let Some(record) = tentative {
            let over = &mut Changed { object, head: None, blocks, tentative: None };
            over.lay_shard(record);
            self.report.tentative += 1;
            self.report.pieces += record.runs.as_slice().len() as u64;
            self.state(object, newest, &over.blocks, Some(record.mask));
        }
    }

    /// One state. A tentative one has `brought` some blocks, and shares the others.
    fn state(
        &mut self,
        object: ObjectId,
        head: Head,
        blocks: &[Option<BlockRef>; OBJECT_BLOCKS],
        brought: Option<u32>,
    ) {
        let unknown = blocks.iter().rev().fold(0, |mask, at| mask << 1 | u32::from(at.is_none()));
        let (blocks, own) = (blocks.map(Option::unwrap_or_default), brought.unwrap_or(u32::MAX));
        let (slice, Head { state, version, shard }) = (self.slice(), head);
        let stored = blocks.iter().rev().fold(0, |mask, at| mask << 1 | u32::from(at.addr != 0));
        if shard.is_some_and(|(shard, marks)| shard.part_of(marks.data) & !unknown != stored) {
            self.findings.push(Finding::Marks { slice, object });
        }
        let (is_live, is_tentative, slice_offset) =
            (state == SlotState::Live, brought.is_some(), self.offset);
        (self.visit)(&State { object, version, is_live, is_tentative, shard, slice_offset, blocks, unknown });
        for (index, at) in blocks.iter().enumerate().filter(|(i, at)| at.addr > WHITEOUT && own >> i & 1 == 1)
        {
            self.report.data_blocks += 1;
            self.use_block(at.addr);
            if !self.options.verify_data || at.addr >= self.found.blocks {
                continue;
            }
            self.report.verified_blocks += 1;
            if block_crc(&self.read(at.addr, 1)) != at.crc {
                self.findings.push(Finding::Data { slice, object, index, block: at.addr });
            }
        }
    }

    fn end(&mut self) {
        for (slot, Changed { object, head, blocks, tentative }) in std::mem::take(&mut self.changed) {
            let stable = head.filter(|head| head.state != SlotState::Free);
            let page = u64::from(slot) / SLOTS_PER_PAGE as u64;
            let is_lost = self.lost_pages.iter().any(|pages| pages.contains(&page));
            let blocks = blocks.map(|at| at.or((!is_lost).then(BlockRef::default)));
            self.object(object, stable, blocks, tentative.as_deref());
        }
        self.objects.sort_unstable();
        let slice = self.slice();
        let twice = self.objects.windows(2).filter_map(|w| match w {
            [a, b] if a == b => Some(*a),
            _ => None,
        });
        self.findings.extend(twice.map(|object| Finding::Duplicate { slice, object }));
        self.report.free_blocks = self.space.free_blocks();
        self.report.used_blocks = self.found.blocks - self.report.free_blocks;
    }
}
