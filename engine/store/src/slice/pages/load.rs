//! Reading the index when a slice opens: the page map level by level, then the pages.
//!
//! Checkpoints leave pages in no order of their numbers. So each level is read in order of address, across small gaps, which a hard
//! disk does at its full rate. Where such a read fails, its blocks are read one by one.
//!
//! The bad blocks of a level are put aside, and computed from the level's `parity` once all others are read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use reactor::invariant::OrBug;
use reactor::{DiskError, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::alloc::Extent;
use crate::page::{BlockRef, NODE_ENTRIES, ROOT_LEVEL, check_block, node_entry, tree_shape};
use crate::parity::{Erasure, STRIPES, StoredParity, height_of};
use crate::parity_map::ParityMap;
use crate::slice::device::queue::{OpenOp, OpenTask};
use crate::slice::open::Opening;
use crate::slice::salvage::{DamagedPart, READ_TRIES};
use crate::slice::store::SliceStore;
use crate::types::OpenError;

/// The pages of one read. All are taken in with one event: some 200 objects, in a third of a millisecond.
const SPAN_ENTRIES_MAX: usize = 16;
/// The longest read.
const SPAN_BLOCKS_MAX: u64 = 64;
/// Blocks that a read passes over between two that it wants. A pair's devices lie further apart.
const GAP_BLOCKS_MAX: u64 = 16;
/// Reads in flight.
const READS_MAX: usize = 16;
/// Pages looked at in one step, and those without a block among them.
const PAGES_STEP: u32 = 65_536;
const EMPTY_PAGES_STEP: u32 = 512;

/// A node or a page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct IndexBlock {
    block: u64,
    number: u32,
}

/// A read of some entries, in order.
struct Span {
    entries: Vec<IndexBlock>,
    tries: u8,
}

/// A bad node or page, with the error if it is unreadable.
struct BadIndexBlock {
    entry: IndexBlock,
    error: Option<DiskError>,
}

/// How far the index is read.
#[derive(Default)]
pub(crate) struct Loading {
    /// The level of the nodes that are being read; `None` for the pages.
    level: Option<u8>,
    /// What is left of that level, and what is known of the one below. A heap sorts in bounded steps.
    queue: BinaryHeap<Reverse<IndexBlock>>,
    below: BinaryHeap<Reverse<IndexBlock>>,
    /// By the number of their first entry.
    reads: BTreeMap<u32, Span>,
    /// The next page that may be without a block.
    empty_cursor: u32,
    /// The blocks of this level that wait for the parity, and the first of them with the parity that was read.
    bad: Vec<BadIndexBlock>,
    erasures: Vec<Erasure>,
    /// Level 0 nodes that are bad, or beneath a bad one.
    lost_nodes: BTreeSet<u32>,
}

impl Loading {
    /// The next block of parity that a bad block needs.
    fn next_parity_block(&mut self, stored: &StoredParity) -> Option<u64> {
        loop {
            let bad = self.bad.get(self.erasures.len())?;
            match stored.block_for(bad.entry.block) {
                Some(block) => return Some(block),
                None => self.add_parity(&[]),
            }
        }
    }

    fn add_parity(&mut self, parity: &[u8]) {
        if let Some(BadIndexBlock { entry, .. }) = self.bad.get(self.erasures.len()).or_bug() {
            self.erasures.push(Erasure { number: entry.number, addr: entry.block, parity: parity.to_vec() });
        }
    }

    fn next_span(&mut self) -> Option<Span> {
        if self.reads.len() >= READS_MAX {
            return None;
        }

        let Reverse(first) = self.queue.pop()?;
        let mut entries = vec![first];
        let mut last = first.block;
        while let Some(&Reverse(next)) = self.queue.peek()
            && entries.len() < SPAN_ENTRIES_MAX
            && next.block - last <= GAP_BLOCKS_MAX + 1
            && next.block - first.block < SPAN_BLOCKS_MAX
        {
            self.queue.pop();
            entries.push(next);
            last = next.block;
        }
        Some(Span { entries, tries: 0 })
    }
}

/// The first page beneath a node.
pub(crate) fn first_page_of(level: u8, node: u32) -> u32 {
    node * (NODE_ENTRIES as u32).pow(u32::from(level) + 1)
}

impl SliceStore {
    /// Loading begins with the first usable copy of the parity map.
    pub(crate) fn read_parity_map(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        copy: u8,
    ) -> Result<(), OpenError> {
        if let Some(block) = self.superblock.current().parity_map.blocks().nth(copy.into()) {
            return self.open_read(env, OpenOp::ParityMap { copy }, Extent::block(block));
        }

        // What a lost map lists is free from now on. So the next superblock must not name it, in case it becomes readable again.
        self.superblock.forget_parity_map();
        self.pages.parity_map = ParityMap::from_inline(&self.superblock.current().parity);
        self.begin_loading(env, opening)
    }

    pub(crate) fn parity_map_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        copy: u8,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        if read.is_err() && opening.retries.take() {
            return self.read_parity_map(env, opening, copy);
        }
        opening.retries.reset();

        let sound = read
            .ok()
            .filter(|buf| self.superblock.current().parity_map.matches(buf.as_slice(), self.device.slice()));
        let Some(map) = sound.and_then(|buf| ParityMap::decode(buf.as_slice(), self.device.blocks())) else {
            return self.read_parity_map(env, opening, copy + 1);
        };

        self.pages.parity_map = map;
        self.begin_loading(env, opening)
    }

    fn begin_loading(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        self.pages.table.set_node(
            ROOT_LEVEL,
            0,
            BlockRef { addr: self.superblock.current().root, crc: self.superblock.current().root_crc },
        );
        opening.loading.level = Some(ROOT_LEVEL);
        if self.superblock.current().root != 0 {
            opening
                .loading
                .queue
                .push(Reverse(IndexBlock { block: self.superblock.current().root, number: 0 }));
        }
        self.load(env, opening)
    }

    /// Submits reads, and goes down when a level is done.
    fn load(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        while let Some(span) = opening.loading.next_span() {
            self.read_span(env, opening, span)?;
        }

        if !opening.loading.reads.is_empty() {
            return Ok(());
        }

        if !opening.loading.bad.is_empty()
            && let Some(stored) = self.pages.parity_map.level(opening.loading.level).cloned()
        {
            if let Some(block) = opening.loading.next_parity_block(&stored) {
                return self.open_read(env, OpenOp::Parity, Extent::block(block));
            }
            self.restore_level(opening, &stored)?;
        }

        let Some(level) = opening.loading.level else { return self.mark_log(env, opening) };
        opening.loading.level = level.checked_sub(1);
        opening.loading.queue = std::mem::take(&mut opening.loading.below);
        match opening.loading.level {
            None => {
                self.allow_maps();
                return self.open_empty_pages(env, opening);
            }
            Some(0) => opening.loading.below.reserve(opening.loading.queue.len() * NODE_ENTRIES),
            Some(_) => {}
        }
        self.load(env, opening)
    }

    fn read_span(&mut self, env: &mut dyn Env, opening: &mut Opening, span: Span) -> Result<(), OpenError> {
        let Some((&first, &last)) = span.entries.first().zip(span.entries.last()).or_bug() else {
            return Ok(());
        };
        opening.loading.reads.insert(first.number, span);

        let extent = Extent { start: first.block, len: last.block - first.block + 1 };
        self.open_read(env, OpenOp::Index { first: first.number }, extent)
    }

    pub(crate) fn open_empty_pages(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
    ) -> Result<(), OpenError> {
        let first = opening.loading.empty_cursor;
        let mut empty = 0;
        for page in first..self.pages.table.len() {
            if empty >= EMPTY_PAGES_STEP || page - first >= PAGES_STEP {
                opening.loading.empty_cursor = page;
                return self.yield_before(env, OpenTask::EmptyPages);
            }
            if self.pages.table.get(page).addr != 0 {
                continue;
            }

            if page < self.superblock.current().pages
                && opening.loading.lost_nodes.contains(&(page / NODE_ENTRIES as u32))
            {
                self.drop_logged_objects(opening, page)?;
            }

            self.open_page(page, None)?;
            empty += 1;
        }
        self.load(env, opening)
    }

    pub(crate) fn span_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        first: u32,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        let Some(Span { entries, tries }) = opening.loading.reads.remove(&first).or_bug() else {
            return Ok(());
        };
        let start = entries.first().map_or(0, |entry| entry.block);

        for entry in entries {
            match &read {
                Ok(buf) => {
                    let bytes = buf.as_slice().chunks(BLOCK_BYTES).nth((entry.block - start) as usize);
                    self.take_entry(opening, entry, bytes.unwrap_or_default())?;
                }
                Err(_) if tries < READ_TRIES => {
                    self.read_span(env, opening, Span { entries: vec![entry], tries: tries + 1 })?
                }
                Err(error) => self.defer_to_parity(opening, BadIndexBlock { entry, error: Some(*error) })?,
            }
        }
        self.load(env, opening)
    }

    fn take_entry(
        &mut self,
        opening: &mut Opening,
        entry: IndexBlock,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        let level = opening.loading.level;
        let place = match level {
            Some(level) => self.pages.table.node(level, entry.number),
            None => self.pages.table.get(entry.number),
        };

        if check_block(bytes, self.device.slice(), level, entry.number, place.crc).is_err() {
            return self.defer_to_parity(opening, BadIndexBlock { entry, error: None });
        }

        self.open_entry(opening, entry, bytes)?;
        if level.is_none() {
            self.pages.maps.found(entry.number, bytes);
        }
        Ok(())
    }

    fn defer_to_parity(&mut self, opening: &mut Opening, bad: BadIndexBlock) -> Result<(), OpenError> {
        if opening.loading.bad.len() == STRIPES
            || self.pages.parity_map.level(opening.loading.level).is_none()
        {
            return self.lose_entry(opening, bad);
        }
        opening.loading.bad.push(bad);
        Ok(())
    }

    pub(crate) fn parity_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        if read.is_err() && opening.retries.take() {
            return self.load(env, opening);
        }
        opening.retries.reset();

        opening.loading.add_parity(read.as_ref().map_or(&[], IoBuf::as_slice));
        self.load(env, opening)
    }

    fn restore_level(&mut self, opening: &mut Opening, stored: &StoredParity) -> Result<(), OpenError> {
        let erasures = std::mem::take(&mut opening.loading.erasures);
        let sound = &self.pages.table.parity()[height_of(opening.loading.level)];
        let restored = sound.restore(self.device.slice(), stored, &erasures);

        for (nth, bad) in std::mem::take(&mut opening.loading.bad).into_iter().enumerate() {
            match &restored {
                Ok(blocks) => self.open_restored(opening, bad.entry, &blocks[nth])?,
                Err(_) => self.lose_entry(opening, bad)?,
            }
        }
        Ok(())
    }

    /// A checkpoint gives the block a new place before the slice serves.
    fn open_restored(
        &mut self,
        opening: &mut Opening,
        entry: IndexBlock,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        let slice = self.device.slice().0;
        tracing::warn!(slice, block = entry.block, "a bad block of the index is restored from parity");
        self.counters.corrupt += 1;
        self.open_entry(opening, entry, bytes)?;

        if let Some(level) = opening.loading.level {
            self.overlays.active_mut().rewrite_page(first_page_of(level, entry.number));
        } else {
            // This pins its map, which could not be read again.
            self.pages.maps.changed(entry.number, Some(bytes));
            self.overlays.active_mut().rewrite_page(entry.number);
        }
        Ok(())
    }

    fn open_entry(
        &mut self,
        opening: &mut Opening,
        entry: IndexBlock,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        self.use_block(entry.block)?;
        if let Some(level) = opening.loading.level {
            return self.open_node(opening, level, entry, bytes);
        }

        self.open_page(entry.number, Some(bytes))?;
        self.pages.table.parity_of_pages().add_block(entry.block, entry.number, bytes);
        opening.report.pages += 1;
        Ok(())
    }

    fn open_node(
        &mut self,
        opening: &mut Opening,
        level: u8,
        node: IndexBlock,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        let (maps, tops) = tree_shape(self.superblock.current().pages);
        let children = match level {
            0 => self.superblock.current().pages,
            1 => maps as u32,
            _ => tops as u32,
        };

        for (nth, number) in (node.number * NODE_ENTRIES as u32..children).take(NODE_ENTRIES).enumerate() {
            let child = node_entry(bytes, nth);
            if child.addr >= self.device.blocks() {
                return Err(OpenError::Damaged { block: node.block });
            }

            if child.addr != 0 {
                self.set_place(level.checked_sub(1), number, child);
                opening.loading.below.push(Reverse(IndexBlock { block: child.addr, number }));
            }
        }
        Ok(())
    }

    fn set_place(&mut self, level: Option<u8>, number: u32, place: BlockRef) {
        match level {
            Some(level) => self.pages.table.set_node(level, number, place),
            None => self.pages.table.set(number, place),
        }
    }

    fn lose_entry(
        &mut self,
        opening: &mut Opening,
        BadIndexBlock { entry, error }: BadIndexBlock,
    ) -> Result<(), OpenError> {
        self.tolerate_loss(opening, DamagedPart::Index, entry.block, error)?;
        self.set_place(opening.loading.level, entry.number, BlockRef::default());

        let Some(level) = opening.loading.level else {
            self.overlays.active_mut().rewrite_page(entry.number);
            self.drop_logged_objects(opening, entry.number)?;
            return self.open_page(entry.number, None);
        };

        let pages = first_page_of(level, entry.number)
            ..first_page_of(level, entry.number + 1).min(self.superblock.current().pages);
        self.overlays.active_mut().rewrite_page(pages.start);
        opening.loading.lost_nodes.extend(pages.step_by(NODE_ENTRIES).map(|page| page / NODE_ENTRIES as u32));
        Ok(())
    }
}
