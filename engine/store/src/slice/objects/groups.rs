//! What a slice holds of each placement group, in short: digests, counts, tombstones, and which objects
//! changed last.
//!
//! Two copies of a group are compared by their *digests*: objects fall into `DIGEST_BUCKETS` buckets by their
//! identity, and a bucket's digest is the XOR of a 64-bit hash of (object, version, tombstone or not) over all
//! its objects. Equal digests mean equal objects at equal versions, but for one chance in 2^64; a change costs
//! two hashes, and order does not matter. Digests are not on disk: after opening, one pass over the index in
//! bounded steps makes them (`track_step`), and every mutation keeps them.
//!
//! The pass goes row by row, and also puts the rows of each group in order (`row_order`). In an open store, objects enter and leave the
//! index only through `Objects::add` and `Objects::remove`, which keep that order.
//!
//! Before a split, a pool's groups are *prepared* for the new count beside those in use, by the same pass. Mutations keep both, so the
//! new count needs no pass when it comes.
//!
//! The *history* says which slots changed last. It is a hint for finding a difference quickly, never a proof:
//! the digests say when everything has been found. After an opening it has the last changes of the log, and so none
//! from before the last checkpoint.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use wire::layers::blocks;
use wire::shard::Shard;
use wire::{Epoch, ImageId, Layer, ObjectId, PoolId};

use super::index::{Index, RowView};
use super::row_order::RowOrder;
use super::since::{NoteBudget, Notes, Touched};
use super::stacks::{Stacks, data_without};
use crate::mix::mix;
use crate::slice::store::SliceStore;
use crate::types::Presence;

/// Buckets of a group's digests: one bit each in a word, half a KiB per copy of a group, and a single lost
/// object makes two copies compare a 64th of what they hold.
pub const DIGEST_BUCKETS: usize = 64;

/// Objects of one group that `history` returns at most: their look-up takes about two milliseconds.
pub const HINTS_MAX: usize = 8_192;

/// Digests of the objects of one placement group, by bucket.
pub type Digests = [u64; DIGEST_BUCKETS];
/// Which of `count` groups of its pool an object belongs to. It must be the same for 32 aligned neighbours, in all their layers.
pub type GroupOf = fn(ObjectId, u32) -> u32;

/// What a slice holds of one placement group, mutations not yet durable included.
#[derive(Debug)]
pub struct Group {
    /// One digest for each bucket of objects, by which two copies are compared.
    pub digests: Digests,
    /// Objects that exist.
    pub objects: u64,
    /// Their blocks of data: of coded objects those of the whole, not of the shard.
    pub blocks: u64,
    /// The blocks of each image, with all its layers, ordered by image. An object without data counts as one, since it takes a record.
    pub images: Vec<(ImageId, u64)>,
    /// Changes with `images`.
    pub images_digest: u64,
    /// Objects of the base layer that have no block. Releases before 0.4.0 leave them after a discard.
    pub empty: u64,
    /// Objects that were deleted and not purged yet.
    pub tombstones: BTreeSet<ObjectId>,
    /// The highest epoch in any version counted here.
    pub stamped: Epoch,
    /// Live objects of a coded pool, by the position of the shard that is here.
    pub shards: [u32; wire::shard::WIDTH_MAX],
    /// What a copy lacks that is away.
    notes: Notes,
    /// Its rows that have an object, live or tombstone.
    pub(crate) rows: RowOrder,
}

impl Group {
    const fn new() -> Self {
        Self {
            digests: [0; DIGEST_BUCKETS],
            shards: [0; wire::shard::WIDTH_MAX],
            objects: 0,
            blocks: 0,
            images: Vec::new(),
            images_digest: 0,
            empty: 0,
            tombstones: BTreeSet::new(),
            stamped: Epoch(0),
            notes: Notes::new(),
            rows: RowOrder::new(),
        }
    }

    /// Whether it has a live object of an image, in any layer.
    pub fn has_image(&self, image: ImageId) -> bool {
        self.images.binary_search_by_key(&image, |(image, _)| *image).is_ok()
    }

    /// Its live objects and tombstones.
    fn records(&self) -> u64 {
        self.objects + self.tombstones.len() as u64
    }

    fn change_shard(&mut self, [before, after]: [Option<Shard>; 2]) {
        for (shard, step) in [(before, -1), (after, 1)] {
            if let Some(count) = shard.and_then(|shard| self.shards.get_mut(usize::from(shard.position().0)))
            {
                *count = count.saturating_add_signed(step);
            }
        }
    }

    /// Adds blocks to an image. `groups_of` says in how many groups of the pool each image has a live object.
    #[inline]
    fn change_image(&mut self, image: ImageId, blocks: i64, groups_of: &mut BTreeMap<ImageId, u32>) {
        if blocks == 0 {
            return;
        }
        self.images_digest = self.images_digest.wrapping_add(mix(image.0).wrapping_mul(blocks as u64));

        let at = self.images.partition_point(|(other, _)| *other < image);
        let Some((_, sum)) = self.images.get_mut(at).filter(|(found, _)| *found == image) else {
            self.images.insert(at, (image, blocks.max(0) as u64));
            *groups_of.entry(image).or_default() += 1;
            return;
        };

        *sum = sum.saturating_add_signed(blocks);
        if *sum == 0 {
            self.images.remove(at);
            if let Some(groups) = groups_of.remove(&image).filter(|groups| *groups > 1) {
                groups_of.insert(image, groups - 1);
            }
        }
    }

    /// Counts a change of an object, apart from `images`. Returns what it adds to its image there.
    #[inline(always)]
    fn change(&mut self, object: ObjectId, before: Presence, after: Presence, [had, has]: [u32; 2]) -> i64 {
        let mut added = 0;
        if had != has || has == 0 {
            let counted = |presence, data: u32| {
                i64::from(data.count_ones().max(matches!(presence, Presence::Live(_)).into()))
            };
            added = counted(after, has) - counted(before, had);
        }
        if had != has {
            self.blocks = (self.blocks + u64::from(has.count_ones())).saturating_sub(had.count_ones().into());
        }
        if (had == 0 || has == 0) && object.layer() == Layer::BASE {
            let is_empty = |presence, data| u64::from(data == 0 && matches!(presence, Presence::Live(_)));
            self.empty = (self.empty + is_empty(after, has)).saturating_sub(is_empty(before, had));
        }
        if let Some(digest) = self.digests.get_mut(bucket_of(object)) {
            *digest ^= digest_of(object, before) ^ digest_of(object, after);
        }
        self.stamped = self.stamped.max(after.version().unwrap_or_default().epoch);
        match before {
            Presence::Absent => {}
            Presence::Live(_) => self.objects = self.objects.saturating_sub(1),
            Presence::Tombstone(_) if matches!(after, Presence::Tombstone(_)) => {}
            Presence::Tombstone(_) => {
                self.tombstones.remove(&object);
            }
        }
        match after {
            Presence::Absent => {}
            Presence::Live(_) => self.objects += 1,
            Presence::Tombstone(_) if matches!(before, Presence::Tombstone(_)) => {}
            Presence::Tombstone(_) => {
                self.tombstones.insert(object);
            }
        }
        added
    }
}

/// What a group without any object is.
static EMPTY: Group = Group::new();

/// Both ends of a comparison must hash alike: the wire protocol names these functions.
fn identity(object: ObjectId) -> u64 {
    let image = mix(object.image.0.wrapping_add(u64::from(object.pool.0) << 40) ^ 0x2545_f491_4f6c_dd1d);
    mix(image.wrapping_add(object.index).wrapping_add(0x9e37_79b9_7f4a_7c15))
}

/// The bucket of an object.
#[inline]
pub fn bucket_of(object: ObjectId) -> usize {
    (identity(object) >> (u64::BITS - DIGEST_BUCKETS.ilog2())) as usize
}

/// What an object adds to its bucket's digest; zero when there is none.
#[inline]
pub fn digest_of(object: ObjectId, presence: Presence) -> u64 {
    let (version, kind) = match presence {
        Presence::Absent => return 0,
        Presence::Live(version) => (version, 0),
        Presence::Tombstone(version) => (version, 1),
    };
    let epoch = mix(identity(object) ^ version.epoch.0.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mix(epoch.wrapping_add(version.counter << 1 | kind))
}

/// What an image takes in the list of its pool, with its share of the map.
const IMAGE_BYTES: usize = 24;
/// The cursor of a pool whose pass over the index is done.
const ALL_COUNTED: u32 = u32::MAX;
/// A row takes the pass as long as this many of its slots, beside those.
const SLOTS_PER_ROW: u32 = 4;

/// The groups of one pool.
struct TrackedPool {
    pool: PoolId,
    count: u32,
    of: GroupOf,
    /// The groups are for a count that the pool is yet to get. Nothing is answered from them.
    is_prepared: bool,
    /// Rows before it are counted. Those that change are in order at once, wherever the pass is.
    cursor: u32,
    /// The oldest entries of the history that `seed_step` has yet to visit. The history never gets shorter.
    unseeded: usize,
    groups: Vec<Option<Box<Group>>>,
    /// In how many groups each image has a live object, if in any.
    images: BTreeMap<ImageId, u32>,
}

/// The group with this index, which is made when it is first needed.
#[inline]
fn entry_in(groups: &mut [Option<Box<Group>>], group: u32) -> Option<&mut Group> {
    Some(groups.get_mut(group as usize)?.get_or_insert_with(|| Box::new(Group::new())))
}

impl TrackedPool {
    fn new(pool: PoolId, count: u32, of: GroupOf) -> Self {
        let groups = (0..count).map(|_| None).collect();
        Self { pool, count, of, is_prepared: false, cursor: 0, unseeded: 0, groups, images: BTreeMap::new() }
    }

    /// Whether the pass has counted the object in a slot, so that its changes have to be.
    #[inline]
    fn has_counted(&self, index: &Index, slot: u32) -> bool {
        self.cursor == ALL_COUNTED || index.row_of(slot).is_some_and(|row| row < self.cursor)
    }

    /// Counts the objects of a row, if it is of this pool, and puts it in order. Returns their number.
    fn count_row(&mut self, index: &Index, stacks: &Stacks, id: u32) -> u32 {
        let is_wanted = |row: &RowView<'_>| row.present() != 0 && row.object(0).pool == self.pool;
        let Some(row) = index.row(id).filter(is_wanted) else { return 0 };
        let first = row.object(0);
        let Some(group) = entry_in(&mut self.groups, (self.of)(first, self.count)) else { return 0 };
        let whiteouts = stacks.whiteouts_of_row(row);

        let mut added = 0;
        for place in blocks(row.present()) {
            let Some(slot) = row.slot(place as u32) else { continue };
            let whiteouts = whiteouts.get(place).copied().unwrap_or(0);
            let data = data_without(index, slot, whiteouts);
            if index.is_coded(slot) {
                group.change_shard([None, index.tags().shard(slot)]);
            }
            added +=
                group.change(row.object(place as u32), Presence::Absent, index.presence(slot), [0, data]);
        }

        group.change_image(first.image.base(), added, &mut self.images);
        group.rows.insert(index, id);
        row.present().count_ones()
    }

    /// Counts a change of an object in its group, which it returns.
    #[inline]
    fn count_change(
        &mut self,
        group: u32,
        object: ObjectId,
        before: Presence,
        after: Presence,
        masks: [u32; 2],
    ) -> Option<&mut Group> {
        let entry = entry_in(&mut self.groups, group)?;
        let added = entry.change(object, before, after, masks);
        entry.change_image(object.image.base(), added, &mut self.images);
        Some(entry)
    }

    fn entry(&mut self, group: u32) -> Option<&mut Group> {
        entry_in(&mut self.groups, group)
    }

    /// Has a row in the order of its group exactly if it has an object.
    fn order_row(&mut self, index: &Index, id: u32) {
        let Some(row) = index.row(id).filter(|row| row.object(0).pool == self.pool) else { return };
        let Some(group) = self.entry((self.of)(row.object(0), self.count)) else { return };
        if row.present() == 0 {
            group.rows.remove(index, id);
        } else {
            group.rows.insert(index, id);
        }
    }
}

/// The group of a change from the log, until its pool is tracked.
const UNKNOWN_GROUP: u32 = u32::MAX;

/// A slot that has changed, and the group of its object.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HistoryEntry {
    slot: u32,
    group: u32,
}

/// Everything this module keeps for a slice.
pub(crate) struct Groups {
    pools: Vec<TrackedPool>,
    /// The oldest first.
    history: VecDeque<HistoryEntry>,
    history_max: usize,
    pub(super) note_budget: NoteBudget,
}

impl Groups {
    pub(crate) fn new(history_max: usize) -> Self {
        Self { pools: Vec::new(), history: VecDeque::new(), history_max, note_budget: NoteBudget::new() }
    }

    /// Bytes allocated.
    pub(crate) fn bytes(&self) -> usize {
        let groups = self.pools.iter().flat_map(|pool| pool.groups.iter().flatten());
        let lists = |group: &Group| {
            group.tombstones.len() * size_of::<ObjectId>()
                + group.images.capacity() * size_of::<(ImageId, u64)>()
                + group.rows.bytes()
        };

        groups.map(|group| size_of::<Group>() + lists(group)).sum::<usize>()
            + self.note_budget.used_bytes()
            + self
                .pools
                .iter()
                .map(|pool| pool.groups.capacity() * size_of::<Option<Box<Group>>>())
                .sum::<usize>()
            + self.pools.iter().map(|pool| pool.images.len() * IMAGE_BYTES).sum::<usize>()
            + self.history.capacity() * size_of::<HistoryEntry>()
    }

    fn pool(&self, pool: PoolId) -> Option<&TrackedPool> {
        self.pools.iter().find(|tracked| tracked.pool == pool && !tracked.is_prepared)
    }

    fn remember(&mut self, slot: u32, group: u32) {
        if self.history.back() == Some(&HistoryEntry { slot, group }) || self.history_max == 0 {
            return;
        }
        if self.history.len() >= self.history_max {
            self.history.pop_front();
        }
        self.history.push_back(HistoryEntry { slot, group });
    }

    /// An opening has replayed a change of the object in `slot`.
    pub(crate) fn replayed(&mut self, slot: u32) {
        self.remember(slot, UNKNOWN_GROUP);
    }

    /// An object in `slot` has changed. `masks` are its blocks of data before and after.
    #[inline]
    pub(crate) fn changed(
        &mut self,
        index: &Index,
        slot: u32,
        object: ObjectId,
        [before, after]: [Presence; 2],
        masks: [u32; 2],
        touched: Touched,
    ) {
        let mut group_in_use = None;
        for pool in self.pools.iter_mut().filter(|tracked| tracked.pool == object.pool) {
            let group = (pool.of)(object, pool.count);
            if !pool.is_prepared {
                group_in_use = Some(group);
            }

            let entry = if pool.has_counted(index, slot) {
                pool.count_change(group, object, before, after, masks)
            } else {
                pool.entry(group)
            };
            if let Some(entry) = entry {
                entry.notes.note(&mut self.note_budget, slot, object, before, after, touched);
            }
        }

        if let Some(group) = group_in_use {
            self.remember(slot, group);
        }
    }

    /// An object in `slot` was one shard, or none, and is another.
    pub(crate) fn shard_changed(
        &mut self,
        index: &Index,
        slot: u32,
        object: ObjectId,
        shards: [Option<Shard>; 2],
    ) {
        for pool in self.pools.iter_mut().filter(|tracked| tracked.pool == object.pool) {
            if pool.has_counted(index, slot)
                && let Some(entry) = pool.entry((pool.of)(object, pool.count))
            {
                entry.change_shard(shards);
            }
        }
    }

    /// The first pool whose pass is not over, among the prepared ones or the others.
    fn uncounted(&self, is_prepared: bool) -> Option<usize> {
        self.pools
            .iter()
            .position(|tracked| tracked.cursor != ALL_COUNTED && tracked.is_prepared == is_prepared)
    }

    /// The row of `slot` has gained or lost an object.
    pub(super) fn row_changed(&mut self, index: &Index, slot: u32) {
        let Some(id) = index.row_of(slot) else { return };
        if index.row(id).is_some_and(|row| row.present().count_ones() <= 1) {
            for pool in &mut self.pools {
                pool.order_row(index, id);
            }
        }
    }

    /// Continues with these pools only.
    fn retain(&mut self, wanted: impl Fn(&TrackedPool) -> bool) {
        self.pools.retain(wanted);
        let groups = self.pools.iter().flat_map(|pool| pool.groups.iter().flatten());
        self.note_budget.recount(groups.map(|group| &group.notes));
    }
}

impl SliceStore {
    /// Begins to keep account of a pool's groups, unless that is being done for the same number of groups: from scratch, or with
    /// those that were prepared. `true` when it has begun, and `track_step` is to be called.
    pub fn track(&mut self, pool: PoolId, count: u32, of: GroupOf) -> bool {
        if self.objects.groups.pool(pool).is_some_and(|tracked| tracked.count == count) {
            return false;
        }

        self.objects.groups.retain(|tracked| tracked.pool != pool || tracked.count == count);
        let Some(prepared) = self.objects.groups.pools.iter_mut().find(|tracked| tracked.pool == pool) else {
            let unseeded = self.objects.groups.history.len();
            self.objects.groups.pools.push(TrackedPool { unseeded, ..TrackedPool::new(pool, count, of) });
            return true;
        };

        prepared.is_prepared = false;
        for entry in &mut self.objects.groups.history {
            if let Some(object) = self.objects.index.object(entry.slot).filter(|object| object.pool == pool) {
                entry.group = of(object, count);
            }
        }
        true
    }

    /// Forgets the groups that a pool has in use, and keeps those that are prepared.
    pub fn untrack(&mut self, pool: PoolId) {
        self.objects.groups.retain(|tracked| tracked.pool != pool || tracked.is_prepared);
    }

    /// Prepares the groups of each tracked pool for the higher count that `next_count` names, and drops other prepared ones.
    pub fn prepare_groups(&mut self, next_count: impl Fn(PoolId) -> Option<u32>) {
        self.objects
            .groups
            .retain(|tracked| !tracked.is_prepared || next_count(tracked.pool) == Some(tracked.count));

        let mut added = Vec::new();
        for tracked in &self.objects.groups.pools {
            if let Some(count) = next_count(tracked.pool).filter(|count| *count > tracked.count)
                && !self
                    .objects
                    .groups
                    .pools
                    .iter()
                    .any(|other| other.pool == tracked.pool && other.is_prepared)
            {
                added.push(TrackedPool {
                    is_prepared: true,
                    ..TrackedPool::new(tracked.pool, count, tracked.of)
                });
            }
        }
        self.objects.groups.pools.append(&mut added);
    }

    /// Whether `prepare_step` has work.
    pub fn is_preparing(&self) -> bool {
        self.objects.groups.uncounted(true).is_some()
    }

    /// Continues with the pass for prepared groups, looking at about `max` slots.
    pub fn prepare_step(&mut self, max: u32) {
        if let Some(at) = self.objects.groups.uncounted(true) {
            self.pass_step(at, max);
        }
    }

    /// Forgets pools that are not wanted any more.
    pub fn track_only(&mut self, wanted: impl Fn(PoolId) -> bool) {
        self.objects.groups.retain(|tracked| wanted(tracked.pool));
    }

    /// Continues with the pass over the index, looking at about `max` slots; `true` when it is done for
    /// all pools.
    pub fn track_step(&mut self, max: u32) -> bool {
        if let Some(at) = self.objects.groups.uncounted(false) {
            self.pass_step(at, max);
        }
        self.objects.groups.uncounted(false).is_none()
    }

    fn pass_step(&mut self, at: usize, max: u32) {
        if self.seed_step(at, max) {
            self.count_step(at, max);
        }
    }

    /// Gives the history's entries of a pool their groups: those from the log have none, and a split changes them. It goes from the
    /// newest to the oldest, so it misses none when old ones are forgotten meanwhile. `true` when that is done.
    fn seed_step(&mut self, at: usize, max: u32) -> bool {
        let Some(pool) = self.objects.groups.pools.get_mut(at) else { return true };
        let end = pool.unseeded;
        pool.unseeded = end.saturating_sub(max.max(1) as usize);

        for entry in self.objects.groups.history.range_mut(pool.unseeded..end) {
            if let Some(object) =
                self.objects.index.object(entry.slot).filter(|object| object.pool == pool.pool)
            {
                entry.group = (pool.of)(object, pool.count);
            }
        }
        end == 0
    }

    /// Counts whole rows, at least one, until they have taken as long as `max` slots.
    fn count_step(&mut self, at: usize, max: u32) {
        let Some(pool) = self.objects.groups.pools.get_mut(at) else { return };
        let mut work = 0;
        let mut visited = 0;
        while pool.cursor < self.objects.index.rows() && work < max.max(1) {
            let slots = pool.count_row(&self.objects.index, &self.objects.stacks, pool.cursor);
            visited += u64::from(slots);
            work = work.saturating_add(SLOTS_PER_ROW + slots);
            pool.cursor += 1;
        }

        if pool.cursor >= self.objects.index.rows() {
            pool.cursor = ALL_COUNTED;
        }
        self.objects.visit(visited);
    }

    /// What the slice holds of a group; `None` while that is not known (see `track`).
    pub fn group(&self, pool: PoolId, group: u32) -> Option<&Group> {
        let tracked = self.objects.groups.pool(pool).filter(|tracked| tracked.cursor == ALL_COUNTED)?;
        Some(tracked.groups.get(group as usize)?.as_deref().unwrap_or(&EMPTY))
    }

    /// The pools for which `group` answers.
    pub fn tracked_pools(&self) -> impl Iterator<Item = PoolId> + '_ {
        self.objects
            .groups
            .pools
            .iter()
            .filter(|tracked| tracked.cursor == ALL_COUNTED && !tracked.is_prepared)
            .map(|tracked| tracked.pool)
    }

    /// The groups of such a pool that have a live object or a tombstone.
    pub fn groups_with_objects(&self, pool: PoolId) -> impl Iterator<Item = (u32, &Group)> {
        let groups =
            self.objects.groups.pool(pool).into_iter().flat_map(|tracked| (0..).zip(&tracked.groups));
        groups
            .filter_map(|(index, group)| Some((index, group.as_deref().filter(|group| group.records() > 0)?)))
    }

    /// Whether every live object and tombstone of the slice is in one of those groups.
    pub fn is_all_in_groups(&self) -> bool {
        let groups = self.tracked_pools().flat_map(|pool| self.groups_with_objects(pool));
        groups.map(|(_, group)| group.records()).sum::<u64>() == self.objects.index.objects()
    }

    /// The first image of such a pool, from this one on, that has a live object here.
    pub fn next_image(&self, pool: PoolId, from: ImageId) -> Option<ImageId> {
        self.objects.visit(1);
        self.objects.groups.pool(pool)?.images.range(from..).next().map(|(image, _)| *image)
    }

    /// Says whether a copy of a group is away or being made equal: from then on it is noted what changes.
    pub fn note_changes(&mut self, pool: PoolId, group: u32, wanted: bool) {
        let Groups { pools, note_budget, .. } = &mut self.objects.groups;
        let tracked = pools.iter_mut().find(|tracked| tracked.pool == pool && !tracked.is_prepared);
        if let Some(entry) = tracked.and_then(|tracked| tracked.entry(group)) {
            if wanted {
                entry.notes.start();
            } else {
                entry.notes.stop(note_budget);
            }
        }
    }

    /// The blocks in which an object differs from an earlier state of it (`digest_of`): `None` when that is not known.
    pub fn changed_since(&self, object: ObjectId, state: u64) -> Option<u32> {
        let tracked = self.objects.groups.pool(object.pool)?;
        let group = (tracked.of)(object, tracked.count);
        tracked.groups.get(group as usize)?.as_deref()?.notes.since(self.objects.index.find(object)?, state)
    }

    /// Objects of a group that changed last, each once, the latest first, as far as remembered and up to
    /// `HINTS_MAX`. Some may have been removed, others may be missing.
    pub fn history(&self, pool: PoolId, group: u32) -> Vec<ObjectId> {
        let Some(tracked) = self.objects.groups.pool(pool) else { return Vec::new() };
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        for HistoryEntry { slot, group: of } in self.objects.groups.history.iter().rev() {
            if found.len() >= HINTS_MAX {
                break;
            }

            if *of == group
                && seen.insert(*slot)
                && let Some(object) = self.objects.index.object(*slot)
                && object.pool == pool
                && (tracked.of)(object, tracked.count) == group
            {
                found.push(object);
            }
        }
        found
    }
}
