//! The node's part: its slices are gone over by their cores, and what they hold is written down for everybody.

use super::merge::text;
use super::{Catalogue, restored_pools};
use crate::MetaCopy;
use crate::core::ControlCore;
use crate::drive::Asker;
use crate::planted::Bug;
use crate::view::View;
use engine::CoreMsg;
use engine::msg::SliceInventory;
use meta::restored::unheld;
use placement::restored::{DOUBTS_MAX, Held, HeldImage, HeldShards, PgSet, RESTORED, Restored, held_key};
use placement::{Image, key};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::shard::{Code, Position};
use wire::{CoreId, ImageId, Layer, NodeId, OBJECT_BYTES, PoolId, Revision, SliceId};

/// Time between two polls, in milliseconds: each goes over all that was counted.
const LOOK_MS: u64 = 100;
/// Time after which a core that has not answered is asked again, in milliseconds.
const ASK_AGAIN_MS: u64 = 5_000;
/// Images in one record that no other knows, some 50 bytes each. Further ones follow when these have records.
pub(super) const IMAGES_MAX: usize = 1_000;

/// See the module.
#[derive(Default)]
pub struct Inventories {
    counted: BTreeMap<SliceId, SliceInventory>,
    asked: BTreeMap<SliceId, Mono>,
    /// The pools that were asked about, with their numbers of placement groups.
    pools: BTreeMap<PoolId, u32>,
    catalogue: Option<Arc<Catalogue>>,
    in_flight: bool,
    next_look: Mono,
}

impl Inventories {
    /// A core has gone over a slice.
    pub(crate) fn counted(&mut self, slice: SliceId, inventory: SliceInventory) {
        self.asked.remove(&slice);
        self.counted.insert(slice, inventory);
        self.next_look = Mono(0);
    }

    /// A transaction has been answered; one that failed is planned again from what the view says then.
    pub(crate) fn on_reply(&mut self, now: Mono) {
        self.in_flight = false;
        self.next_look = now.plus_ms(LOOK_MS / 2);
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
    (inventory, catalogue): (&SliceInventory, Option<&Catalogue>),
    (pool, image): (PoolId, ImageId),
) -> Option<HeldImage> {
    let (id, layer) = (image.base(), image.layer());
    let end_of =
        |counts: &BTreeMap<_, u64>| counts.get(&(pool, image)).map_or(0, |count| count * OBJECT_BYTES as u64);
    let Some((end, top)) = recorded(view, id) else {
        return (id >= restored.known_below.image).then(|| HeldImage {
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
pub(super) fn held(
    node: NodeId,
    view: &View,
    restored: &Restored,
    inventory: &SliceInventory,
    catalogue: Option<&Catalogue>,
) -> Held {
    let is_new = |pool: PoolId| pool >= restored.known_below.pool && pool < restored.new_pools;
    let has_record = |pool: PoolId| view.pools().contains_key(&pool);
    let unknown =
        inventory.images.keys().map(|(pool, _)| *pool).filter(|pool| is_new(*pool) && !has_record(*pool));
    let unknown = unknown.filter(|pool| !inventory.codes.contains_key(pool));
    let coded = inventory
        .codes
        .iter()
        .filter(|(pool, _)| is_new(**pool) || **pool < restored.new_pools && has_record(**pool));
    let layers = inventory.images.keys().filter(|(pool, _)| *pool < restored.new_pools && has_record(*pool));
    let mut images: Vec<HeldImage> =
        layers.filter_map(|layer| unexplained(view, restored, (inventory, catalogue), *layer)).collect();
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

impl ControlCore {
    /// What this node's disks knew before the present group.
    fn catalogue(&self) -> Option<&Catalogue> {
        let group =
            self.belongs.group.as_ref().filter(|_| !self.config.planted.has(Bug::OlderStateBelieved))?;
        self.inventories.catalogue.as_deref().filter(|catalogue| catalogue.precedes(group))
    }

    fn hear_catalogue(&mut self) {
        if let Some(offered) = self.config.status.take_catalogue() {
            self.inventories.catalogue = Some(Catalogue::newer(self.inventories.catalogue.take(), offered));
        }
    }

    /// Whether this node's disks know more than restored metadata does.
    fn knows_more(&self, restored: &Restored) -> bool {
        self.catalogue().zip(restored.source.as_ref()).is_some_and(|(own, source)| own.knows_more(source))
    }

    /// Whether the metadata may be copied to this node's disks. What they know stays there until the placement groups begin, so
    /// that a restart or another restore finds it; if it is more than was taken, until a person gives it up.
    pub(crate) fn may_copy(&mut self) -> bool {
        if !self.view.holdings().are_hints() {
            return true;
        }
        self.hear_catalogue();
        match self.view.holdings().unconfirmed() {
            Some(restored) if restored.begin_above.is_some() => !self.knows_more(restored),
            restored => self.catalogue().is_none() && !restored.is_some_and(is_taking),
        }
    }

    /// Does what is due of this node's part, and of the leader's.
    pub(crate) fn plan_inventory(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.inventories.next_look || !self.mirror.is_ready() || self.belongs.group.is_none() {
            return;
        }
        self.inventories.next_look = now.plus_ms(LOOK_MS);
        self.hear_catalogue();
        if !self.view.holdings().are_hints() {
            self.inventories =
                Inventories { next_look: self.inventories.next_look, ..Inventories::default() };
            return;
        }
        self.ask_cores(now);
        if !self.inventories.in_flight
            && let Some(request) = self.next_request()
        {
            self.inventories.in_flight = true;
            self.ask(env, Asker::Inventory, request);
        }
    }

    /// Has the slices gone over that were not yet, or for other pools.
    fn ask_cores(&mut self, now: Mono) {
        let Some((restored, _)) = self.view.holdings().unsettled() else {
            return self.inventories.counted.clear();
        };
        let pools: BTreeMap<PoolId, u32> =
            restored_pools(&self.view, restored).map(|pool| (pool.id, pool.pg_count)).collect();
        if pools != self.inventories.pools {
            self.inventories.pools.clone_from(&pools);
            self.inventories.counted.clear();
            self.inventories.asked.clear();
        }
        let own = self.config.disks.iter().flat_map(|disk| &disk.slices);
        for slice in own.filter(|slice| matches!(self.opened.get(&slice.id), Some(Ok(_)))) {
            let counted = self.inventories.counted.get(&slice.id);
            let covers =
                counted.is_some_and(|inventory| pools.keys().all(|pool| inventory.pgs.contains_key(pool)));
            let asked =
                self.inventories.asked.get(&slice.id).is_some_and(|at| now < at.plus_ms(ASK_AGAIN_MS));
            if !covers && !asked {
                self.inventories.asked.insert(slice.id, now);
                let msg = CoreMsg::TakeInventory { slice: slice.id, pools: pools.clone() };
                self.feed.order(CoreId(slice.core), msg);
            }
        }
    }

    fn next_request(&self) -> Option<MetaRequest> {
        let (restored, revision) = self.view.holdings().restored.as_ref()?;
        if restored.begin_above.is_some() {
            return self.next_late(restored, *revision);
        }
        let copy = || MetaCopy {
            revision: self.mirror.revision(),
            items: self.mirror.range("/").map(|item| KeyValue::clone(item)).collect(),
        };
        let request = self.catalogue().and_then(|own| own.plan(&self.view, self.config.node, copy));
        if request.is_some() || is_taking(restored) {
            return request;
        }
        let leads = self.director.is_leading();
        self.next_held(restored, *revision)
            .or_else(|| leads.then(|| super::settle(&self.view, |key| self.mirror.get(key)))?)
    }

    /// The first slice of which something else is written down than what it holds. A retired disk holds nothing that counts.
    fn next_held(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut counted = self.inventories.counted.iter().filter(|(slice, _)| !self.view.gone().has(**slice));
        counted.find_map(|(slice, inventory)| {
            let held = held(self.config.node, &self.view, restored, inventory, self.catalogue());
            (self.view.holdings().of(*slice) != Some(&held)).then(|| self.say_held(*slice, &held, revision))
        })
    }

    /// The first slice without which the placement groups have begun, and whether it may serve.
    fn next_late(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut own = self.config.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.id);
        let slice = own.find(|slice| self.view.holdings().of(*slice).is_none())?;
        let may_be_alone =
            restored.without.contains(&slice) && !unheld(&self.view, restored, &restored.without).is_empty();
        let is_open = matches!(self.opened.get(&slice), Some(Ok(_)));
        let held_back = is_open && (may_be_alone || self.knows_more(restored));
        Some(self.say_held(slice, &Held { node: self.config.node, held_back, ..Held::default() }, revision))
    }

    fn say_held(&self, slice: SliceId, held: &Held, restored_at: Revision) -> MetaRequest {
        let compares = vec![
            Compare::ModRevision { key: RESTORED.to_owned(), revision: restored_at },
            Compare::Bound { key: key::live(self.config.node), lease: self.registrar.session().0 },
        ];
        MetaRequest::Txn {
            compares,
            writes: vec![Write::Put { key: held_key(slice), value: text(held), lease: None }],
        }
    }
}

fn is_taking(restored: &Restored) -> bool {
    restored.source.as_ref().is_some_and(|source| source.taking.is_some())
}
