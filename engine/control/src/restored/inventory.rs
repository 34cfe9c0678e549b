//! The node's part: the data cores count what its slices hold, and the result is recorded for all nodes.

use super::{Backlog, Catalogue};
use crate::periods::{CORE_RESEND_MS, INVENTORY_POLL_MS};
use crate::view::View;
use engine::msg::SliceInventory;
use placement::restored::{DOUBTS_MAX, Held, HeldImage, HeldShards, PgSet, Restored};
use placement::{Image, key};
use reactor::{Mono, Retry};
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::shard::{Code, Position};
use wire::{ImageId, Layer, NodeId, OBJECT_BYTES, PoolId, SliceId};

/// Images in one record that no other knows, some 50 bytes each. Further ones follow when these have records.
pub(super) const IMAGES_MAX: usize = 1_000;

#[derive(Default)]
pub struct Inventories {
    counted: BTreeMap<SliceId, SliceInventory>,
    /// When each count was requested that has not arrived yet.
    requested: BTreeMap<SliceId, Mono>,
    /// The pools that the counts are for, with their numbers of placement groups.
    pools: BTreeMap<PoolId, u32>,
    /// The newest catalogue on the node's disks.
    catalogue: Option<Arc<Catalogue>>,
    pub(crate) backlog: Backlog,
    pub(crate) retry: Retry,
}

impl Inventories {
    pub(crate) fn is_due(&self, now: Mono) -> bool {
        now >= self.retry.due_at()
    }

    pub(crate) fn begin_pass(&mut self, now: Mono) {
        self.retry.schedule(now.plus_ms(INVENTORY_POLL_MS));
    }

    /// Frees everything, as the metadata needs no confirmation.
    pub(crate) fn reset(&mut self) {
        *self = Self { retry: Retry::at(self.retry.due_at()), ..Self::default() };
    }

    pub(crate) fn catalogue(&self) -> Option<&Catalogue> {
        self.catalogue.as_deref()
    }

    pub(crate) fn offer_catalogue(&mut self, offered: Arc<Catalogue>) {
        self.catalogue = Some(Catalogue::newer(self.catalogue.take(), offered));
    }

    pub(crate) fn counted(&self) -> &BTreeMap<SliceId, SliceInventory> {
        &self.counted
    }

    pub(crate) fn forget_counts(&mut self) {
        self.counted.clear();
    }

    /// All slices are counted again if the pools have changed.
    pub(crate) fn set_pools(&mut self, pools: &BTreeMap<PoolId, u32>) {
        if *pools != self.pools {
            self.pools.clone_from(pools);
            self.counted.clear();
            self.requested.clear();
        }
    }

    pub(crate) fn needs_count(&self, slice: SliceId, now: Mono) -> bool {
        let covers_pools =
            |inventory: &SliceInventory| self.pools.keys().all(|pool| inventory.pgs.contains_key(pool));
        let is_counted = self.counted.get(&slice).is_some_and(covers_pools);
        let is_requested = self.requested.get(&slice).is_some_and(|at| now < at.plus_ms(CORE_RESEND_MS));
        !is_counted && !is_requested
    }

    pub(crate) fn on_requested(&mut self, slice: SliceId, now: Mono) {
        self.requested.insert(slice, now);
    }

    pub(crate) fn on_counted(&mut self, slice: SliceId, inventory: SliceInventory) {
        self.requested.remove(&slice);
        self.counted.insert(slice, inventory);
        self.retry.schedule(Mono(0));
    }

    /// A transaction that has failed is planned again from what the view says then.
    pub(crate) fn on_reply(&mut self, now: Mono) {
        self.retry = Retry::at(now.plus_ms(INVENTORY_POLL_MS / 2));
    }
}

/// Up to which byte and layer the records allow for objects of an image.
pub(super) fn recorded(view: &View, image: ImageId) -> Option<(u64, Layer)> {
    let layers = view.layers().of(image);
    let former = view.layers().snapshots_of(image).map(|snapshot| snapshot.disk_bytes);
    let end = former
        .chain(layers.and_then(|layers| Some(layers.parent?.size_bytes)))
        .fold(view.image_bytes(image)?, u64::max);
    Some((
        end.next_multiple_of(OBJECT_BYTES as u64),
        layers.map(|layers| layers.head.layer).unwrap_or_default(),
    ))
}

/// What of an image's objects in one layer the records do not explain.
fn unexplained(
    view: &View,
    restored: &Restored,
    inventory: &SliceInventory,
    catalogue: Option<&Catalogue>,
    pool: PoolId,
    image: ImageId,
) -> Option<HeldImage> {
    let id = image.base();
    let layer = image.layer();
    let end_of =
        |counts: &BTreeMap<_, u64>| counts.get(&(pool, image)).map_or(0, |count| count * OBJECT_BYTES as u64);
    let Some((end, top)) = recorded(view, id) else {
        return (id >= restored.known_below.image || view.skips().has_image(id)).then(|| HeldImage {
            pool,
            image,
            bytes: end_of(&inventory.images),
        });
    };

    // Data past the end shows growth, unless it is from before a rollback or a shrink. This node may have missed the shrink.
    let bytes = end_of(&inventory.data);
    let covers = |record: &Image| {
        record.shrinking_from.unwrap_or(record.size_bytes).next_multiple_of(OBJECT_BYTES as u64) >= bytes
    };
    let has_grown = bytes > end
        && (layer > top || view.layers().of(id).is_none_or(|record| record.head.has(layer)))
        && !view.image_records().get(&id).is_some_and(covers)
        && !catalogue.and_then(|own| own.backup.get::<Image>(&key::image(id))).as_ref().is_some_and(covers);
    (has_grown || layer > top).then_some(HeldImage { pool, image, bytes: if has_grown { bytes } else { 0 } })
}

/// What a slice holds of a coded pool. Shards of another position than most have are left from an earlier time.
fn shards(inventory: &SliceInventory, pool: PoolId, code: Code) -> HeldShards {
    let mut pgs: BTreeMap<Position, PgSet> = BTreeMap::new();
    for (pg, counts) in inventory.shards.iter().filter(|(pg, _)| pg.pool == pool) {
        if let Some((position, _)) = (0..code.width()).zip(counts).max_by_key(|(_, count)| **count) {
            pgs.entry(Position(position)).or_default().0.insert(pg.index);
        }
    }
    HeldShards { code, pgs }
}

/// What others have to know of a slice's inventory. `catalogue` is that of its node.
pub(crate) fn held(
    node: NodeId,
    view: &View,
    restored: &Restored,
    inventory: &SliceInventory,
    catalogue: Option<&Catalogue>,
) -> Held {
    let is_new = |pool: PoolId| {
        (pool >= restored.known_below.pool || view.skips().has_pool(pool)) && pool < restored.new_pools
    };
    let has_record = |pool: PoolId| view.pools().contains_key(&pool);
    let unknown =
        inventory.images.keys().map(|(pool, _)| *pool).filter(|pool| is_new(*pool) && !has_record(*pool));
    let unknown = unknown.filter(|pool| !inventory.codes.contains_key(pool));
    let coded = inventory
        .codes
        .iter()
        .filter(|(pool, _)| is_new(**pool) || **pool < restored.new_pools && has_record(**pool));

    let layers = inventory.images.keys().filter(|(pool, _)| *pool < restored.new_pools && has_record(*pool));
    let mut images: Vec<HeldImage> = layers
        .filter_map(|&(pool, image)| unexplained(view, restored, inventory, catalogue, pool, image))
        .collect();
    // Base layers first: `settle` tells a clone by its having none.
    images.sort_by_key(|shown| shown.image);
    images.truncate(IMAGES_MAX);

    let fork = restored.source.as_ref().and_then(|source| source.forked_above);
    let forked = inventory.epochs.iter().filter(|(image, epoch)| {
        **image < restored.known_below.image && fork.is_some_and(|fork| **epoch > fork)
    });
    Held {
        node,
        epoch: inventory.epoch,
        pgs: inventory.pgs.iter().map(|(pool, pgs)| (*pool, PgSet(pgs.clone()))).collect(),
        shards: coded.map(|(pool, code)| (*pool, shards(inventory, *pool, *code))).collect(),
        pools: unknown.collect(),
        images,
        forked: forked.map(|(image, _)| *image).take(DOUBTS_MAX).collect(),
        held_back: false,
    }
}
