//! What the log says that the pages do not yet say: which objects have changed, and per changed
//! block its new address and checksum. Versions are in the index.
//!
//! Two generations exist at most: the active one takes new mutations; while a checkpoint runs, the frozen
//! one holds exactly what lies before the checkpoint's last commit. A block is looked up in the active one,
//! then in the frozen one, then in the page. Writes therefore never read a page.
//!
//! An object's changes lie side by side, ordered by block (`lists`): once the object is found, so is each of
//! them, however many there are.
//!
//! # Invariants
//!
//! - The frozen overlay takes no changes, and is empty while no checkpoint runs.
//! - The `exposure` is that of the active overlay's log.

use hashbrown::HashTable;
use reactor::invariant::OrBug;
use reactor::prefetch;
use wire::Version;
use wire::shard::{Marks, Shard};

use crate::chunked::ChunkedVec;
use crate::commit::{RecordKind, RecordRef};
use crate::exposure::Exposure;
use crate::lists::{Lists, PackedChange};
use crate::page::{BlockRef, PagedState, SlotState, page_of};
use crate::removals::Removals;
use crate::slice::objects::index::SlotList;

/// Hash tables of an overlay. Growing one moves its entries: at 130,000 changed objects some 2000, and not all of
/// them, which takes milliseconds.
const TABLES: usize = 64;

/// A changed object: the *head* of its list of changed blocks.
#[derive(Clone, Copy, Default)]
pub(crate) struct ChangedObject {
    /// Where its list of changed blocks begins.
    list: u32,
    /// Changed blocks.
    mask: u32,
    /// Blocks changed by commits up to `commit` that were not durable when the last of them was made.
    pending: u32,
    /// What it was before this generation: see `before`.
    state: SlotState,
    version: Version,
    shard: Option<Shard>,
    marks: [u32; 2],
    /// The last commit that changed it.
    commit: u64,
}

impl ChangedObject {
    /// What the object was when this generation began. A checkpoint of the former one writes that, and one of this takes it out of
    /// the parity.
    pub(crate) fn before(&self) -> PagedState {
        let shard = self.shard.map(|shard| (shard, Marks::from_words(self.marks)));
        PagedState { presence: self.state.with(self.version), shard }
    }

    #[inline]
    pub(crate) fn commit(&self) -> u64 {
        self.commit
    }

    #[inline]
    pub(crate) fn pending(&self) -> u32 {
        self.pending
    }

    fn set_before(&mut self, before: PagedState) {
        self.state = SlotState::of(before.presence);
        self.version = before.presence.version().unwrap_or_default();
        self.shard = before.shard.map(|(shard, _)| shard);
        self.marks = before.shard.map_or([0; 2], |(_, marks)| marks.to_words());
    }
}

/// What one look-up of a block found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BlockChange {
    pub(crate) block: usize,
    pub(crate) to: BlockRef,
    /// What the page names for this block has been released already, or there is nothing.
    pub(crate) settled: bool,
}

/// Where a slot's head is. The slot is here, so that a look-up touches no head but the right one, and that one
/// only when it is wanted.
#[derive(Clone, Copy)]
struct Bucket {
    slot: u32,
    head: u32,
}

/// Both generations.
pub(crate) struct Overlays {
    active: Overlay,
    frozen: Overlay,
    exposure: Exposure,
}

impl Overlays {
    pub(crate) fn new() -> Self {
        Self { active: Overlay::new(), frozen: Overlay::new(), exposure: Exposure::default() }
    }

    #[inline]
    pub(crate) fn active(&self) -> &Overlay {
        &self.active
    }

    #[inline]
    pub(crate) fn active_mut(&mut self) -> &mut Overlay {
        &mut self.active
    }

    #[inline]
    pub(crate) fn frozen(&self) -> &Overlay {
        &self.frozen
    }

    #[inline]
    pub(crate) fn exposure(&self) -> &Exposure {
        &self.exposure
    }

    #[inline]
    pub(crate) fn newest_first(&self) -> [&Overlay; 2] {
        [&self.active, &self.frozen]
    }

    /// The changes of the `wanted` blocks of an object, the older generation's first.
    #[inline]
    pub(crate) fn changes(&self, slot: u32, wanted: u32) -> impl Iterator<Item = BlockChange> {
        self.frozen.changes(slot, wanted).chain(self.active.changes(slot, wanted))
    }

    /// The blocks of an object that either generation changes.
    #[inline]
    pub(crate) fn changed_mask(&self, slot: u32) -> u32 {
        self.newest_first()
            .iter()
            .filter_map(|overlay| overlay.head(slot))
            .fold(0, |all, head| all | head.mask)
    }

    /// Superseded blocks that only a checkpoint frees.
    #[inline]
    pub(crate) fn unsettled(&self) -> u64 {
        self.active.unsettled() + self.frozen.unsettled()
    }

    #[inline]
    pub(crate) fn log_block_count(&self) -> u64 {
        (self.active.log_blocks().len() + self.frozen.log_blocks().len()) as u64
    }

    pub(crate) fn bytes(&self) -> usize {
        self.active.bytes() + self.frozen.bytes()
    }

    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.active.tick();
        self.exposure.tick(self.active.log_blocks());
    }

    /// See `Exposure::note_detour`.
    pub(crate) fn note_detour(&mut self) {
        self.exposure.note_detour();
    }

    /// Gives back the memory of each generation that is empty.
    pub(crate) fn shrink(&mut self) {
        for overlay in [&mut self.active, &mut self.frozen] {
            if overlay.is_empty() {
                *overlay = Overlay::new();
            }
        }
    }

    /// A checkpoint begins: the active generation becomes the frozen one.
    pub(crate) fn freeze(&mut self) {
        std::mem::swap(&mut self.active, &mut self.frozen);
        self.exposure = Exposure::default();
    }

    /// Takes over further blocks of the log that the checkpoint frees.
    pub(crate) fn adopt_frozen_log_blocks(&mut self, blocks: &mut Vec<u64>) {
        self.frozen.adopt_log_blocks(blocks);
    }

    /// The checkpoint has released this many of the `unsettled` blocks.
    pub(crate) fn settle_frozen(&mut self, blocks: u64) {
        self.frozen.settle(blocks);
    }

    pub(crate) fn pop_frozen_log_block(&mut self) -> Option<u64> {
        self.frozen.pop_log_block()
    }

    pub(crate) fn frozen_purged_mut(&mut self) -> &mut SlotList {
        self.frozen.purged_mut()
    }

    /// The checkpoint has ended. The frozen generation's memory stays for the next one.
    pub(crate) fn clear_frozen(&mut self) {
        self.frozen.clear();
    }

    /// As `clear_frozen`, but the memory is given back.
    pub(crate) fn drop_frozen(&mut self) {
        self.frozen = Overlay::new();
    }
}

/// One generation.
pub(crate) struct Overlay {
    tables: [HashTable<Bucket>; TABLES],
    heads: ChunkedVec<ChangedObject>,
    lists: Lists<PackedChange>,
    entries: usize,
    /// Bit per page with a changed object.
    pages: Vec<u64>,
    page_count: u32,
    /// Commit blocks of this generation.
    log_blocks: Vec<u64>,
    /// Blocks of data that its records have brought, and one for each record without.
    data_blocks: u64,
    /// Slots purged in this generation.
    purged: SlotList,
    /// Blocks that only the merge can release.
    unsettled: u64,
    removals: Removals,
    /// Seconds since this generation began.
    age_s: u32,
    /// One of its pages is bad on the disk.
    has_bad_page: bool,
}

fn hash_slot(slot: u32) -> u64 {
    let x = u64::from(slot).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^ (x >> 29)
}

/// Chooses a table by bits that the table itself does not use: it takes the lowest and the highest ones.
fn table_of(hash: u64) -> usize {
    (hash >> 32) as usize % TABLES
}

impl Overlay {
    pub(crate) fn new() -> Self {
        Self {
            tables: [const { HashTable::new() }; TABLES],
            heads: ChunkedVec::new(),
            lists: Lists::default(),
            entries: 0,
            pages: Vec::new(),
            page_count: 0,
            log_blocks: Vec::new(),
            purged: SlotList::default(),
            unsettled: 0,
            removals: Removals::default(),
            age_s: 0,
            data_blocks: 0,
            has_bad_page: false,
        }
    }

    /// Changed objects.
    pub(crate) fn objects(&self) -> usize {
        self.heads.len()
    }

    /// Changed blocks.
    pub(crate) fn entries(&self) -> usize {
        self.entries
    }

    /// Pages with changed objects.
    pub(crate) fn page_count(&self) -> u32 {
        self.page_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.page_count == 0 && self.log_blocks.is_empty()
    }

    /// Blocks that a replay of this generation passes.
    pub(crate) fn logged(&self) -> u64 {
        self.data_blocks + self.log_blocks.len() as u64
    }

    #[inline]
    pub(crate) fn log_blocks(&self) -> &[u64] {
        &self.log_blocks
    }

    #[inline]
    pub(crate) fn add_log_block(&mut self, block: u64) {
        self.log_blocks.push(block);
    }

    pub(crate) fn pop_log_block(&mut self) -> Option<u64> {
        self.log_blocks.pop()
    }

    /// Takes over all commit blocks of `others`.
    pub(crate) fn adopt_log_blocks(&mut self, others: &mut Vec<u64>) {
        self.log_blocks.append(others);
    }

    /// Hands all commit blocks over to `others`.
    pub(crate) fn cede_log_blocks(&mut self, others: &mut Vec<u64>) {
        others.append(&mut self.log_blocks);
    }

    pub(crate) fn purged_mut(&mut self) -> &mut SlotList {
        &mut self.purged
    }

    #[inline]
    pub(crate) fn unsettled(&self) -> u64 {
        self.unsettled
    }

    /// The merge has released this many of the unsettled blocks.
    pub(crate) fn settle(&mut self, blocks: u64) {
        self.unsettled = self.unsettled.checked_sub(blocks).or_bug().unwrap_or(0);
    }

    #[inline]
    pub(crate) fn removals(&self) -> &Removals {
        &self.removals
    }

    pub(crate) fn removals_mut(&mut self) -> &mut Removals {
        &mut self.removals
    }

    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.removals.tick();
        self.age_s = self.age_s.saturating_add(1);
    }

    pub(crate) fn age_s(&self) -> u32 {
        self.age_s
    }

    /// Asks for a checkpoint that writes this page, the nodes above it and the superblocks, and that frees the log.
    pub(crate) fn rewrite_page(&mut self, page: u32) {
        self.mark_page(page);
        self.has_bad_page = true;
    }

    pub(crate) fn has_bad_page(&self) -> bool {
        self.has_bad_page
    }

    pub(crate) fn bytes(&self) -> usize {
        self.tables.iter().map(HashTable::allocation_size).sum::<usize>()
            + self.heads.bytes()
            + self.lists.bytes()
            + self.pages.capacity() * size_of::<u64>()
            + self.log_blocks.capacity() * size_of::<u64>()
    }

    /// Forgets everything, keeps the memory.
    pub(crate) fn clear(&mut self) {
        self.tables.iter_mut().for_each(HashTable::clear);
        self.heads.clear();
        self.lists.clear();
        self.entries = 0;
        self.pages.fill(0);
        self.page_count = 0;
        self.log_blocks.clear();
        self.purged = SlotList::default();
        self.unsettled = 0;
        self.data_blocks = 0;
        self.age_s = 0;
        self.removals = Removals::default();
        self.has_bad_page = false;
    }

    #[inline]
    fn find(&self, slot: u32) -> Option<u32> {
        if self.heads.len() == 0 {
            return None;
        }
        let hash = hash_slot(slot);
        self.tables.get(table_of(hash))?.find(hash, |bucket| bucket.slot == slot).map(|bucket| bucket.head)
    }

    #[inline]
    pub(crate) fn head(&self, slot: u32) -> Option<&ChangedObject> {
        self.heads.get(self.find(slot)? as usize)
    }

    /// The head of a slot that will be wanted soon.
    #[inline]
    pub(crate) fn prefetch(&self, slot: u32) {
        if let Some(head) = self.head(slot) {
            prefetch(head);
        }
    }

    /// Prefetches the place that a change of a block has, or will get; false when there is none yet.
    #[inline]
    pub(crate) fn prefetch_block(&self, slot: u32, block: u32) -> bool {
        let Some(head) = self.head(slot).filter(|_| block < u32::BITS) else { return false };
        let list = self.lists.get(head.list, head.mask.count_ones());
        list.get(rank(head.mask, block as usize)).or(list.last()).map(prefetch);
        head.mask >> block & 1 == 1
    }

    /// The change of one block, if any.
    pub(crate) fn block(&self, slot: u32, block: usize) -> Option<BlockChange> {
        self.changes(slot, 1 << block).next()
    }

    /// Changes of an object, of the blocks of `wanted`, in their order.
    pub(crate) fn changes(&self, slot: u32, wanted: u32) -> BlockChanges<'_> {
        let Some(head) = self.head(slot) else { return BlockChanges { list: &[], mask: 0, wanted: 0 } };
        let wanted = wanted & head.mask;
        let list = if wanted == 0 { &[] } else { self.lists.get(head.list, head.mask.count_ones()) };
        BlockChanges { list, mask: head.mask, wanted }
    }

    /// Records that a record changes an object, which was `before`; creates its entry. Returns a handle for `replace` and `add`.
    /// Reads of the blocks of `pending` wait for the commit.
    pub(crate) fn touch(
        &mut self,
        record: &RecordRef<'_>,
        before: PagedState,
        commit: u64,
        durable: u64,
        pending: u32,
    ) -> u32 {
        let slot = record.slot;
        if matches!(record.kind, RecordKind::Delete | RecordKind::Purge) {
            self.removals.add(commit);
        }
        self.data_blocks += record.crcs.len().max(1) as u64;
        let at = match self.find(slot) {
            Some(at) => at,
            None => {
                let mut head = ChangedObject::default();
                head.set_before(before);
                let at = self.heads.push(head) as u32;
                let hash = hash_slot(slot);
                if let Some(table) = self.tables.get_mut(table_of(hash)) {
                    table.insert_unique(hash, Bucket { slot, head: at }, |bucket| hash_slot(bucket.slot));
                }
                self.mark_page(page_of(slot));
                at
            }
        };

        if let Some(head) = self.heads.get_mut(at as usize) {
            head.pending = if head.commit > durable { head.pending | pending } else { pending };
            head.commit = commit;
        }
        at
    }

    /// An opening has read the page of an object that the log changes.
    pub(crate) fn set_before(&mut self, slot: u32, before: PagedState) {
        if let Some(head) = self.find(slot).and_then(|at| self.heads.get_mut(at as usize)) {
            head.set_before(before);
        }
    }

    fn mark_page(&mut self, page: u32) {
        let word = (page / 64) as usize;
        if word >= self.pages.len() {
            self.pages.resize(word + 1, 0);
        }
        if let Some(word) = self.pages.get_mut(word) {
            let bit = 1 << (page % 64);
            self.page_count += u32::from(*word & bit == 0);
            *word |= bit;
        }
    }

    /// The lowest changed page at or above `from`.
    pub(crate) fn next_page(&self, from: u32) -> Option<u32> {
        let mut word = (from / 64) as usize;
        let mut bits = self.pages.get(word)? & u64::MAX << (from % 64);
        loop {
            if bits != 0 {
                return Some(word as u32 * 64 + bits.trailing_zeros());
            }
            word += 1;
            bits = *self.pages.get(word)?;
        }
    }

    /// Changes a block that is in the overlay already; returns what it was.
    pub(crate) fn replace(&mut self, head: u32, block: usize, to: BlockRef) -> Option<BlockRef> {
        let head = self.heads.get(head as usize)?;
        if head.mask >> block & 1 == 0 {
            return None;
        }
        let entry = self.lists.get_mut(head.list, head.mask.count_ones()).get_mut(rank(head.mask, block))?;
        let was = entry.to();
        *entry = PackedChange::new(to, entry.settled());
        Some(was)
    }

    /// Sets a block on replay, when nothing is to be released.
    pub(crate) fn lay(&mut self, head: u32, block: usize, to: BlockRef) {
        if self.replace(head, block, to).is_none() {
            self.add(head, block, to, true);
        }
    }

    /// Adds a block that is not in the overlay.
    pub(crate) fn add(&mut self, head: u32, block: usize, to: BlockRef, settled: bool) {
        let Some(head) = self.heads.get_mut(head as usize).or_bug() else { return };
        let at = rank(head.mask, block);
        head.list = self.lists.insert(head.list, head.mask.count_ones(), at, PackedChange::new(to, settled));
        head.mask |= 1 << block;
        self.entries += 1;
        self.unsettled += u64::from(!settled);
    }
}

/// How many blocks of `mask` lie before `block`.
fn rank(mask: u32, block: usize) -> usize {
    (mask & ((1u32 << block) - 1)).count_ones() as usize
}

/// Changes of one object.
pub(crate) struct BlockChanges<'a> {
    list: &'a [PackedChange],
    mask: u32,
    wanted: u32,
}

impl Iterator for BlockChanges<'_> {
    type Item = BlockChange;
    fn next(&mut self) -> Option<BlockChange> {
        if self.wanted == 0 {
            return None;
        }
        let block = self.wanted.trailing_zeros() as usize;
        self.wanted &= self.wanted - 1;
        let entry = self.list.get(rank(self.mask, block))?;
        Some(BlockChange { block, to: entry.to(), settled: entry.settled() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// A fixed sequence that looks like none.
    fn numbers() -> impl Iterator<Item = u64> {
        let mut x = 1u64;
        std::iter::repeat_with(move || {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            x >> 33
        })
    }

    #[test]
    fn it_holds_what_a_map_would_hold_over_generations() {
        let mut overlay = Overlay::new();
        let mut numbers = numbers();
        let mut next = || numbers.next().unwrap();
        for _ in 0..3 {
            let mut model: BTreeMap<(u32, usize), (u64, u32)> = BTreeMap::new();
            for _ in 0..60_000 {
                let (slot, block) = ((next() % 3_000) as u32, (next() % 32) as usize);
                let to = BlockRef { addr: next() << 9 & ((1 << 40) - 1), crc: next() as u32 };
                let (object, version, runs) = Default::default();
                let record = RecordRef {
                    kind: RecordKind::Write,
                    slot,
                    object,
                    version,
                    mask: 0,
                    crcs: &[],
                    runs: &runs,
                    shard: None,
                };
                let head = overlay.touch(&record, PagedState::ABSENT, 1, 0, 1 << block);
                let was = overlay.replace(head, block, to).map(|was| (was.addr, was.crc));
                if was.is_none() {
                    overlay.add(head, block, to, slot % 2 == 0);
                }
                assert_eq!(was, model.insert((slot, block), (to.addr, to.crc)));
            }
            assert_eq!(overlay.entries(), model.len());
            for slot in 0..3_000 {
                let held: Vec<_> =
                    overlay.changes(slot, u32::MAX).map(|c| (c.block, (c.to.addr, c.to.crc))).collect();
                let meant: Vec<_> =
                    model.range((slot, 0)..=(slot, 31)).map(|(key, value)| (key.1, *value)).collect();
                assert_eq!(held, meant);
                assert!(overlay.changes(slot, u32::MAX).all(|c| c.settled == (slot % 2 == 0)));
                let meant_7 = meant.iter().find(|(block, _)| *block == 7).map(|(_, to)| *to);
                assert_eq!(overlay.block(slot, 7).map(|c| (c.to.addr, c.to.crc)), meant_7);
            }
            overlay.clear();
            assert_eq!((overlay.entries(), overlay.block(5, 5)), (0, None));
        }
    }
}
