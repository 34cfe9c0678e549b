//! Which object is in which slot, in memory: 17 bytes for an object of an image that was first written in order, 21 to 25
//! otherwise, and 54 for one that is alone in its 4 MiB.
//!
//! Thirty-two neighbouring objects of an image are a *row*; they are in one placement group, so on one slice. A row holds what its
//! objects have in common and where their slots are. A slot holds the written blocks and the version: of a shard those
//! of the whole object, in its newer state. The rest of what a shard is takes two bytes more (`tags`).
//!
//! Hash tables find rows. There are many small ones, so that growing one moves some thousand entries and not millions.
//! A new object takes the lowest free slot, which keeps pages dense. A chunk of free slots takes no memory.
//!
//! # Invariants
//!
//! - An object has at most one slot, and keeps it until it is purged.
//! - A purged slot is not found, but names its row until a checkpoint releases it. A row exists as long as a slot names it.

use std::collections::BTreeMap;

use hashbrown::HashTable;
use reactor::invariant::OrBug;
use wire::shard::{Marks, Stripe};
use wire::{Epoch, ImageId, Layer, ObjectId, PoolId, Version};

use super::tags::{Tags, UnstoredBlocks};
use crate::chunked::Places;
use crate::lists::Lists;
use crate::mix::mix;
use crate::page::{PAGES_MAX, SLOTS_PER_PAGE, SlotState};
use crate::shard_state::ShardState;
use crate::slice::tentative::Stability;
use crate::types::Presence;

/// Objects of a full slice for each hash table. If every object has one block and its own row, a table has 26,000 entries, and
/// grows in two milliseconds.
const OBJECTS_PER_TABLE: u64 = 809;
/// A hash table shrinks when it takes more bytes than this for each row; a full one takes about 6.
const TABLE_BYTES_PER_ROW_MAX: usize = 48;
/// Bits of an object's index that are its place in its row.
const ROW_BITS: u32 = 5;
pub(crate) const ROW_OBJECTS: usize = 1 << ROW_BITS;
const PLACE_MASK: u32 = (1 << ROW_BITS) - 1;
/// End of a list of slots.
const NIL: u32 = u32::MAX;
const STATE_SHIFT: u32 = 30;
const ROW_MASK: u32 = (1 << STATE_SHIFT) - 1;
const FREE: u32 = SlotState::Free as u32;
const LIVE: u32 = SlotState::Live as u32;
const TOMBSTONE: u32 = SlotState::Tombstone as u32;
/// State of a slot that is purged and may not be reused before the next checkpoint.
const PURGED: u32 = 3;
/// Stands for the epoch of a version that does not fit a slot.
const WIDE: u32 = u32::MAX >> ROW_BITS;
/// In `Row::slots`: the slots are in a list.
const LISTED: u32 = 1 << 31;
/// What a version that does not fit takes, with its share of the map.
const WIDE_BYTES: usize = 40;

/// What is known of a slot without its page.
#[derive(Clone, Copy, Default)]
struct SlotEntry {
    /// State in the two upper bits, the row in the others.
    row: u32,
    /// Bit i: block i is written.
    mask: u32,
    /// The place in the row in the lower bits, the epoch in the others.
    epoch: u32,
    /// Purged slots: the next one in their list.
    counter: u32,
}

#[derive(Clone, Copy, Default)]
struct Row {
    image: u64,
    /// The index of its objects, without their places.
    number: u64,
    pool: u32,
    /// Bit i: the object at place i has a slot.
    present: u32,
    /// The first of their slots where these follow each other; else `LISTED` and their list.
    slots: u32,
    /// Slots that name it, purged ones included.
    users: u32,
}

impl Row {
    fn of(object: ObjectId) -> Self {
        Self {
            image: object.image.0,
            number: object.index >> ROW_BITS,
            pool: object.pool.0,
            ..Self::default()
        }
    }

    fn is(&self, other: &Self) -> bool {
        (self.number, self.image, self.pool) == (other.number, other.image, other.pool)
    }

    fn hash(&self) -> u64 {
        let image = self.image.wrapping_add(u64::from(self.pool) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mix(self.number.wrapping_add(image))
    }

    /// Whether a new object lies after all others, in the slot after theirs. Then no slot has to be looked up.
    fn is_continued_by(&self, place: u32, slot: u32) -> bool {
        let is_last = self.present != 0 && self.present >> place == 0;
        is_last && self.slots & LISTED == 0 && slot == self.slots + self.present.count_ones()
    }

    /// How many of its objects lie before this place.
    fn rank(&self, place: u32) -> u32 {
        (self.present & ((1 << place) - 1)).count_ones()
    }
}

/// Where a row stands in the order of its pool. The rows of all layers at one position are neighbours, the lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct RowKey {
    image: ImageId,
    number: u64,
    layer: Layer,
}

impl RowKey {
    #[inline]
    pub(crate) fn of(object: ObjectId) -> Self {
        Self { image: object.image.base(), number: object.index >> ROW_BITS, layer: object.layer() }
    }

    #[inline]
    pub(crate) fn in_base_layer(self) -> Self {
        Self { layer: Layer::BASE, ..self }
    }
}

/// A row, for those who walk it.
#[derive(Clone, Copy)]
pub(crate) struct RowView<'a> {
    index: &'a Index,
    row: &'a Row,
}

impl RowView<'_> {
    #[inline]
    pub(crate) fn key(self) -> RowKey {
        RowKey::of(self.object(0))
    }

    /// Bit i: the object at place i has a slot.
    #[inline]
    pub(crate) fn present(self) -> u32 {
        self.row.present
    }

    #[inline]
    pub(crate) fn object(self, place: u32) -> ObjectId {
        let index = self.row.number << ROW_BITS | u64::from(place);
        ObjectId { pool: PoolId(self.row.pool), image: ImageId(self.row.image), index }
    }

    #[inline]
    pub(crate) fn slot(self, place: u32) -> Option<u32> {
        if self.row.present >> place & 1 == 0 {
            return None;
        }
        self.index.nth_slot(self.row, self.row.rank(place))
    }
}

/// A list of slots through `SlotEntry::counter`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotList {
    head: u32,
}

impl Default for SlotList {
    fn default() -> Self {
        Self { head: NIL }
    }
}

pub(crate) struct Index {
    slots: Places<SlotEntry>,
    rows: Places<Row>,
    lists: Lists<u32>,
    /// Rows that have a list.
    listed: u32,
    tables: Vec<HashTable<u32>>,
    /// By slot, versions whose epoch or counter is too large for it.
    wide: BTreeMap<u32, Version>,
    objects: u64,
    tombstones: u64,
    data_blocks: u64,
    tags: Tags,
    /// The part of `data_blocks` that is of coded objects.
    coded_blocks: u64,
}

impl Index {
    /// For a slice of `blocks` blocks.
    pub(crate) fn new(blocks: u64) -> Self {
        let tables = (blocks / wire::OBJECT_BLOCKS as u64).div_ceil(OBJECTS_PER_TABLE).max(1);
        Self {
            slots: Places::new(),
            rows: Places::new(),
            lists: Lists::default(),
            listed: 0,
            tables: (0..tables).map(|_| HashTable::new()).collect(),
            wide: BTreeMap::new(),
            objects: 0,
            tombstones: 0,
            data_blocks: 0,
            tags: Tags::new(),
            coded_blocks: 0,
        }
    }

    /// Slots there are, free ones included.
    pub(crate) fn slots(&self) -> u32 {
        self.slots.len()
    }

    pub(crate) fn objects(&self) -> u64 {
        self.objects
    }

    pub(crate) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// Written blocks of replicated objects.
    pub(crate) fn data_blocks(&self) -> u64 {
        self.data_blocks - self.coded_blocks
    }

    #[inline]
    pub(crate) fn tags(&self) -> &Tags {
        &self.tags
    }

    /// The newer state of a shard is no longer tentative.
    pub(crate) fn set_stable(&mut self, slot: u32) {
        self.tags.set_stable(slot);
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        self.slots.bytes()
            + self.rows.bytes()
            + self.lists.bytes()
            + self.tables.iter().map(|s| s.allocation_size() + size_of::<HashTable<u32>>()).sum::<usize>()
            + self.wide.len() * WIDE_BYTES
            + self.tags.bytes()
    }

    fn table_of(&self, hash: u64) -> usize {
        ((((hash >> 20) & 0xffff_ffff) * self.tables.len() as u64) >> 32) as usize
    }

    #[inline]
    fn find_row(&self, wanted: &Row) -> Option<u32> {
        let hash = wanted.hash();
        let is_it = |id: &u32| self.rows.get(*id).is_some_and(|row| row.is(wanted));
        self.tables.get(self.table_of(hash))?.find(hash, is_it).copied()
    }

    /// The slot of an object, live or tombstone.
    #[inline]
    pub(crate) fn find(&self, object: ObjectId) -> Option<u32> {
        let place = object.index as u32 & PLACE_MASK;
        let row = self.rows.get(self.find_row(&Row::of(object))?)?;
        if row.present >> place & 1 == 0 { None } else { self.nth_slot(row, row.rank(place)) }
    }

    #[inline]
    fn nth_slot(&self, row: &Row, nth: u32) -> Option<u32> {
        if row.slots & LISTED == 0 {
            return Some(row.slots + nth);
        }
        self.lists.get((row.slots & !LISTED) + nth, 1).first().copied()
    }

    /// Rows there are, free ones included.
    pub(crate) fn rows(&self) -> u32 {
        self.rows.len()
    }

    /// A free row is `None`, or has no objects.
    #[inline]
    pub(crate) fn row(&self, id: u32) -> Option<RowView<'_>> {
        self.rows.get(id).map(|row| RowView { index: self, row })
    }

    #[inline]
    pub(crate) fn row_key(&self, id: u32) -> RowKey {
        self.row(id).or_bug().map_or_else(RowKey::default, RowView::key)
    }

    /// The row that a slot names, which must not be free.
    pub(crate) fn row_of(&self, slot: u32) -> Option<u32> {
        self.slots.get(slot).map(|entry| entry.row & ROW_MASK)
    }

    /// Begins to bring a slot into the processor's caches.
    #[inline]
    pub(crate) fn prefetch(&self, slot: u32) {
        self.slots.get(slot).map(reactor::prefetch);
        self.tags.prefetch(slot);
    }

    /// The object a slot holds or (purged) held; `None` for a free one.
    pub(crate) fn object(&self, slot: u32) -> Option<ObjectId> {
        let entry = self.slots.get(slot).filter(|entry| entry.row >> STATE_SHIFT != FREE)?;
        let row = self.rows.get(entry.row & ROW_MASK)?;
        let index = row.number << ROW_BITS | u64::from(entry.epoch & PLACE_MASK);
        Some(ObjectId { pool: PoolId(row.pool), image: ImageId(row.image), index })
    }

    #[inline]
    pub(crate) fn presence(&self, slot: u32) -> Presence {
        let Some(entry) = self.slots.get(slot) else { return Presence::Absent };
        let version = match entry.epoch >> ROW_BITS {
            WIDE => self.wide.get(&slot).copied().unwrap_or_default(),
            epoch => Version { epoch: Epoch(epoch.into()), counter: entry.counter.into() },
        };

        match entry.row >> STATE_SHIFT {
            LIVE => Presence::Live(version),
            TOMBSTONE => Presence::Tombstone(version),
            _ => Presence::Absent,
        }
    }

    /// Written blocks.
    #[inline]
    pub(crate) fn mask(&self, slot: u32) -> u32 {
        self.slots.get(slot).map_or(0, |m| m.mask)
    }

    /// Whether a slot has a live shard, or a tentative state. A stable tombstone is the same in every pool.
    #[inline]
    pub(crate) fn is_coded(&self, slot: u32) -> bool {
        self.tags.has(slot)
    }

    /// The newer state of a slot.
    #[inline]
    pub(crate) fn held(&self, slot: u32) -> ShardState {
        let presence = self.presence(slot);
        let UnstoredBlocks { whiteouts, lost } = self.tags.unstored(slot);
        let marks = Marks { data: self.mask(slot) & !(whiteouts | lost), whiteouts, lost };
        let marks = matches!(presence, Presence::Live(_)).then_some(marks);
        ShardState {
            stripe: Stripe { version: presence.version().unwrap_or_default(), marks },
            shard: self.tags.shard(slot),
        }
    }

    /// Sets the newer state of a coded object.
    pub(crate) fn set_held(&mut self, slot: u32, held: ShardState, stability: Stability) {
        let had = self.tags.shard(slot).map_or(0, |_| self.mask(slot));
        let has = held.stripe.marks.unwrap_or_default().present();
        self.coded_blocks = self.coded_blocks + u64::from(has.count_ones()) - u64::from(had.count_ones());
        let state = if held.shard.is_some() { SlotState::Live } else { SlotState::Tombstone };
        self.set(slot, state, held.stripe.version, has);
        self.tags.set(slot, held.live(), stability);
    }

    /// Takes a slot for a new object: a free one, else a new one. `None` when there can be no more.
    pub(crate) fn insert(&mut self, object: ObjectId) -> Option<u32> {
        let slot = self.slots.take((PAGES_MAX * SLOTS_PER_PAGE as u64) as u32)?;
        self.place(slot, object)?;
        Some(slot)
    }

    /// Puts an object that has no slot into one that is not listed as free.
    pub(crate) fn place(&mut self, slot: u32, object: ObjectId) -> Option<()> {
        self.slots.grow(slot + 1);
        let new = Row::of(object);
        let place = object.index as u32 & PLACE_MASK;
        let id = self.find_row(&new).or_else(|| self.add_row(new))?;
        let row = self.rows.get_mut(id)?;
        row.users += 1;
        if row.is_continued_by(place, slot) {
            row.present |= 1 << place;
        } else {
            self.link(id, place, Some(slot))?;
        }

        *self.slots.get_mut(slot)? =
            SlotEntry { row: id | LIVE << STATE_SHIFT, mask: 0, epoch: place, counter: 0 };
        self.objects += 1;
        Some(())
    }

    fn add_row(&mut self, row: Row) -> Option<u32> {
        let id = self.rows.take(ROW_MASK)?;
        *self.rows.get_mut(id)? = row;
        let table = self.table_of(row.hash());
        let rows = &self.rows;
        self.tables.get_mut(table)?.insert_unique(row.hash(), id, |id| rows.get(*id).map_or(0, Row::hash));
        Some(id)
    }

    /// Gives a place of a row its slot, or none.
    fn link(&mut self, id: u32, place: u32, slot: Option<u32>) -> Option<()> {
        let mut row = *self.rows.get(id)?;
        let mut slots = [0; ROW_OBJECTS];
        let mut len = 0;
        let before = row;
        row.present = row.present & !(1 << place) | u32::from(slot.is_some()) << place;
        for (at, to) in wire::layers::blocks(row.present).zip(&mut slots) {
            *to = if at as u32 == place { slot? } else { self.nth_slot(&before, before.rank(at as u32))? };
            len += 1;
        }

        if before.slots & LISTED != 0 {
            self.lists.remove(before.slots & !LISTED, before.present.count_ones());
            self.listed -= 1;
        }

        let [first, ..] = slots;
        let slots = slots.get(..len)?;
        row.slots = first;
        if slots.iter().zip(first..).any(|(slot, next)| *slot != next) {
            row.slots = LISTED | self.lists.add(slots);
            self.listed += 1;
        }

        *self.rows.get_mut(id)? = row;
        Some(())
    }

    /// Sets what a live or tombstone slot is now.
    #[inline]
    pub(crate) fn set(&mut self, slot: u32, state: SlotState, version: Version, mask: u32) {
        self.change(slot, state as u32, version, mask);
    }

    fn change(&mut self, slot: u32, state: u32, version: Version, mask: u32) {
        let Some(entry) = self.slots.get_mut(slot).or_bug() else { return };
        let was = entry.row >> STATE_SHIFT;
        self.tombstones = self.tombstones + u64::from(state == TOMBSTONE) - u64::from(was == TOMBSTONE);
        self.data_blocks =
            self.data_blocks + u64::from(mask.count_ones()) - u64::from(entry.mask.count_ones());
        let fits = version.epoch.0 < u64::from(WIDE) && version.counter <= u64::from(u32::MAX);
        if !fits {
            self.wide.insert(slot, version);
        } else if entry.epoch >> ROW_BITS == WIDE {
            self.wide.remove(&slot);
        }

        let epoch = if fits { version.epoch.0 as u32 } else { WIDE };
        *entry = SlotEntry {
            row: entry.row & ROW_MASK | state << STATE_SHIFT,
            mask,
            epoch: epoch << ROW_BITS | entry.epoch & PLACE_MASK,
            counter: version.counter as u32,
        };
    }

    /// Takes an object out of the index; the slot keeps its identity in `list` until the list is released.
    pub(crate) fn remove(&mut self, slot: u32, list: &mut SlotList) {
        let Some(entry) = self.slots.get(slot).copied().or_bug() else { return };
        self.link(entry.row & ROW_MASK, entry.epoch & PLACE_MASK, None).or_bug();
        self.objects -= 1;
        let next = std::mem::replace(&mut list.head, slot);
        self.change(slot, PURGED, Version { epoch: Epoch(0), counter: next.into() }, 0);
    }

    /// Gives up to `max` purged slots back for reuse. `true` when the list is empty.
    pub(crate) fn release(&mut self, list: &mut SlotList, max: usize) -> bool {
        for _ in 0..max {
            let slot = list.head;
            let Some(entry) = self.slots.get_mut(slot).map(std::mem::take) else { break };
            list.head = entry.counter;
            self.leave_row(entry.row & ROW_MASK).or_bug();
            self.slots.free(slot);
        }

        if self.listed == 0 {
            self.lists = Lists::default();
        }
        list.head == NIL
    }

    /// A slot no longer names its row. The last one takes the row with it.
    fn leave_row(&mut self, id: u32) -> Option<()> {
        let row = self.rows.get_mut(id)?;
        row.users -= 1;
        if row.users == 0 {
            let hash = row.hash();
            let at = self.table_of(hash);
            let rows = &self.rows;
            let table = self.tables.get_mut(at)?;
            table.find_entry(hash, |other| *other == id).ok()?.remove();
            if table.allocation_size() / TABLE_BYTES_PER_ROW_MAX > table.len() + 1 {
                table.shrink_to(2 * table.len() + 1, |id| rows.get(*id).map_or(0, Row::hash));
            }
            self.rows.free(id);
        }
        Some(())
    }

    /// Makes a slot without an identity available.
    pub(crate) fn add_free(&mut self, slot: u32) {
        self.slots.free(slot);
    }

    /// Makes slots up to `slots` exist (free, in no list: for open).
    pub(crate) fn grow(&mut self, slots: u32) {
        self.slots.grow(slots);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(image: u64, index: u64) -> ObjectId {
        ObjectId { pool: PoolId(1), image: ImageId(image), index }
    }

    #[test]
    fn it_holds_what_a_map_would_hold() {
        let (mut index, mut list) = (Index::new(1 << 22), SlotList::default());
        let mut model: BTreeMap<ObjectId, (u32, Version)> = BTreeMap::new();
        for step in 0..200_000u64 {
            let draw = |what: u64| mix(step << 8 | what);
            // Stretches in order, and stretches at random; small versions, and the largest.
            let at = if step / 1000 % 2 == 0 { step } else { draw(1) } % 5_000;
            let id = object(at / 2_000, u64::MAX - at);
            let version =
                Version { epoch: Epoch(draw(2) >> (draw(3) % 64)), counter: draw(4) >> (draw(5) % 64) };
            assert_eq!(index.find(id), model.get(&id).map(|(slot, _)| *slot));
            if let Some((slot, had)) = model.remove(&id) {
                assert_eq!((index.object(slot), index.presence(slot)), (Some(id), Presence::Live(had)));
                if draw(6) % 3 == 0 {
                    index.remove(slot, &mut list);
                    assert_eq!((index.object(slot), index.presence(slot)), (Some(id), Presence::Absent));
                    continue;
                }
            }
            let slot = index.find(id).or_else(|| index.insert(id)).unwrap();
            index.set(slot, SlotState::Live, version, 0xff);
            model.insert(id, (slot, version));
            if step % 500 == 0 {
                index.release(&mut list, 300);
            }
        }
        assert_eq!((index.objects(), index.data_blocks()), (model.len() as u64, 8 * model.len() as u64));
        assert!(index.slots() < 6_000, "freed slots are used first");
        model.values().for_each(|(slot, _)| index.remove(*slot, &mut list));
        assert!(index.release(&mut list, usize::MAX));
        assert!(index.wide.is_empty() && index.listed == 0 && index.tables.iter().all(HashTable::is_empty));
    }

    #[test]
    fn an_object_takes_what_the_module_says() {
        const OBJECTS: u64 = 1 << 18;
        // An odd factor visits every index once.
        for (factor, modulus, limit) in [(1, OBJECTS, 17.9), (40_503, OBJECTS, 26.0), (32, u64::MAX, 60.0)] {
            let mut index = Index::new(OBJECTS * 32);
            (0..OBJECTS).for_each(|i| assert!(index.insert(object(1, i * factor % modulus)).is_some()));
            let each = index.bytes() as f64 / OBJECTS as f64;
            println!("{each:.1} bytes");
            assert!(each <= limit, "{each:.1} bytes");
        }
    }
}
