//! The leader's part: what no record knows and slices hold gets one, and then everything may begin.

use super::inventory::{IMAGES_MAX, recorded};
use super::merge::spare_names;
use super::unheard;
use crate::view::View;
use placement::layers::{LAYERS, Layers, key_of};
use placement::restored::{Damage, Doubt, Held, HeldImage, RESTORED, Restored};
use placement::{FailureDomain, Image, ImagePools, NextId, Pool, key};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::shard::Code;
use wire::{Epoch, ImageId, Layer, NodeId, PoolId, Revision};

/// How far above the highest epoch on any disk that was heard placement groups begin: above what is on disks that were
/// not, too. An epoch ends when a member comes or goes.
const EPOCH_GAP: u64 = 1 << 20;
/// Images in one transaction: some 300 bytes each with their names.
const IMAGES_PER_TXN: usize = 200;
/// Placement groups of a replicated pool that only its objects know. A coded one cannot do with a guess: shards that belong
/// together would count as of different positions (`NotYet::NoPool`).
const RECOVERED_PGS: u32 = 32;

/// The next transaction; `read` gives a key as it is. Nothing before every slice has been heard: the one
/// that is missing may know most.
pub fn settle<'m>(view: &View, read: impl Fn(&str) -> Option<&'m KeyValue>) -> Option<MetaRequest> {
    let (restored, at) = view.holdings().unsettled()?;
    let heard = |held: &Held| held.pools.is_empty() && held.images.is_empty();
    let mut plan = Plan { restored: restored.clone(), writes: Vec::new(), compares: Vec::new(), read };
    plan.compares.push(Compare::ModRevision { key: RESTORED.to_owned(), revision: at });
    let lost_pools: BTreeSet<PoolId> =
        view.holdings().all().flat_map(|(_, held)| &held.pools).copied().collect();
    // A pool without a record keeps its slices from being heard for it: it comes first.
    let first = unheard(view, restored).find(|(_, slice)| view.holdings().of(*slice).is_none());
    if first.is_some() {
        return None;
    }
    for pool in lost_pools.into_iter().filter(|pool| !view.pools().contains_key(pool)) {
        plan.pool(view, pool)?;
    }
    // An older version drops the code from a record that it restores.
    let shards = view.holdings().all().flat_map(|(_, held)| &held.shards);
    let codes: BTreeMap<PoolId, Code> = shards.map(|(pool, shards)| (*pool, shards.code)).collect();
    for pool in view.pools().values().filter(|pool| pool.code.is_none()) {
        if let Some(code) = codes.get(&pool.id).filter(|code| code.width() == pool.copies) {
            let min_copies = pool.min_copies.max(code.data());
            plan.change(key::pool(pool.id), &Pool { code: Some(*code), min_copies, ..pool.clone() })?;
        }
    }
    if plan.writes.is_empty() {
        if unheard(view, restored).next().is_some() {
            return None;
        }
        let mut images: BTreeMap<ImageId, HeldImage> = BTreeMap::new();
        let mut ends: BTreeMap<ImageId, Vec<(PoolId, u64)>> = BTreeMap::new();
        for image in view.holdings().all().flat_map(|(_, held)| &held.images) {
            let known = images.entry(image.image.base()).or_insert(*image);
            known.bytes = known.bytes.max(image.bytes);
            known.image = known.image.max(image.image);
            ends.entry(image.image.base()).or_default().push((image.pool, image.bytes));
        }
        let unexplained = |image: &&HeldImage| {
            recorded(view, image.image.base())
                .is_none_or(|(end, top)| end < image.bytes || top < image.image.layer())
        };
        let lists = || view.holdings().all().map(|(_, held)| &held.images);
        let is_base = |shown: &&HeldImage| shown.image.layer() == Layer::BASE;
        let with_base: BTreeSet<ImageId> =
            lists().flatten().filter(is_base).map(|shown| shown.image).collect();
        let more_bases =
            lists().any(|list| list.len() >= IMAGES_MAX && list.last().as_ref().is_some_and(is_base));
        let can_tell = |image: &&HeldImage| !more_bases || with_base.contains(&image.image.base());
        for image in images.values().filter(unexplained).filter(can_tell).take(IMAGES_PER_TXN) {
            let (end, top) = recorded(view, image.image.base()).unwrap_or_default();
            let pools = match view.pools_of(image.image.base()) {
                Some(pools) => pools,
                None => ImagePools::infer(ends.get(&image.image.base())?)?,
            };
            if end < image.bytes {
                plan.image(image, pools, with_base.contains(&image.image.base()))?;
            }
            if top < image.image.layer() {
                plan.layers(view, image, pools)?;
            }
        }
        plan.next_id(images.keys().next_back().copied())?;
    }
    if plan.writes.is_empty() {
        // Slices still speak of what has a record by now: they are about to say so.
        if !view.holdings().all().all(|(_, held)| heard(held)) {
            return None;
        }
        let highest = view.holdings().all().map(|(_, held)| held.epoch.0).max().unwrap_or(0);
        plan.restored.begin_above = Some(Epoch(highest + EPOCH_GAP));
        plan.restored.without.retain(|slice| view.holdings().of(*slice).is_none());
        let forked: BTreeSet<ImageId> =
            view.holdings().all().flat_map(|(_, held)| &held.forked).copied().collect();
        plan.restored.add_doubts(forked.into_iter().map(|image| (image, Doubt::Forked)));
    }
    if plan.restored != *restored {
        plan.put(RESTORED.to_owned(), &plan.restored.clone())?;
    }
    Some(MetaRequest::Txn { compares: plan.compares, writes: plan.writes })
}

struct Plan<F> {
    restored: Restored,
    writes: Vec<Write>,
    compares: Vec<Compare>,
    read: F,
}

impl<'m, F: Fn(&str) -> Option<&'m KeyValue>> Plan<F> {
    fn put<T: Serialize>(&mut self, key: String, value: &T) -> Option<()> {
        let value = serde_json::to_string(value).ok()?;
        self.writes.push(Write::Put { key, value, lease: None });
        Some(())
    }

    /// Writes a key that must be what it was.
    fn change<T: Serialize>(&mut self, key: String, value: &T) -> Option<()> {
        let revision = (self.read)(&key).map_or(Revision(0), |item| item.mod_revision);
        self.compares.push(Compare::ModRevision { key: key.clone(), revision });
        self.put(key, value)
    }

    /// A name that nothing has: `recovered-7`, `recovered-7-2` where a person has taken that.
    fn free_name(&self, number: u64, key: impl Fn(&str) -> String) -> Option<String> {
        spare_names(number).take(1_000).find(|name| (self.read)(&key(name)).is_none())
    }

    /// New images get numbers above all that was found.
    fn next_id(&mut self, highest: Option<ImageId>) -> Option<()> {
        let item = (self.read)(key::NEXT_ID)?;
        let next: NextId = serde_json::from_str(&item.value).ok()?;
        match highest.filter(|highest| *highest >= next.image) {
            Some(highest) => {
                self.change(key::NEXT_ID.to_owned(), &NextId { image: ImageId(highest.0 + 1), ..next })
            }
            None => Some(()),
        }
    }

    /// A pool of which only objects are left. How many copies it had follows from who holds some.
    fn pool(&mut self, view: &View, id: PoolId) -> Option<()> {
        let holders = view.holdings().all().filter(|(_, held)| held.pools.contains(&id));
        let nodes: BTreeSet<NodeId> = holders.map(|(_, held)| held.node).collect();
        let copies = nodes.len().clamp(1, 3) as u8;
        let name = self.free_name(u64::from(id.0), key::pool_name)?;
        let pool = Pool {
            id,
            name: name.clone(),
            copies,
            min_copies: Pool::majority(copies),
            code: None,
            pg_count: RECOVERED_PGS,
            failure_domain: FailureDomain::Host,
            removing: false,
            scrub: Default::default(),
        };
        tracing::warn!(pool = name, copies, "a pool of which no record is left");
        self.change(key::pool(id), &pool)?;
        self.change(key::pool_name(&name), &id)
    }

    /// An image that has got layers since its records were written: it is taken to consist of all of them.
    fn layers(&mut self, view: &View, shown: &HeldImage, pools: ImagePools) -> Option<()> {
        let image = shown.image.base();
        tracing::warn!(%image, "an image has layers of which no record is left");
        let mut record = view.layers().of(image).cloned().unwrap_or(Layers {
            image,
            pool: pools.data,
            names_pool: pools.names,
            ..Layers::default()
        });
        record.head.layer = shown.image.layer();
        self.restored.add_doubts([(image, Doubt::UnknownLayers)]);
        self.change(key_of(LAYERS, image), &record)
    }

    /// An image of which only objects are left, or that has grown since its record was written. A clone writes nothing
    /// in its base layer, so one without a record and without that layer would read zeroes in place of its parent.
    fn image(&mut self, shown: &HeldImage, pools: ImagePools, has_base: bool) -> Option<()> {
        let id = shown.image.base();
        if let Some(item) = (self.read)(&key::image(id)) {
            let known: Image = serde_json::from_str(&item.value).ok()?;
            tracing::warn!(
                image = known.name,
                bytes = shown.bytes,
                "an image holds data beyond its recorded end"
            );
            return self
                .change(key::image(id), &Image { size_bytes: shown.bytes, shrinking_from: None, ..known });
        }
        let name = self.free_name(id.0, key::image_name)?;
        tracing::warn!(image = name, bytes = shown.bytes, "an image of which no record is left");
        let image = Image {
            id,
            name: name.clone(),
            pool: pools.data,
            names_pool: pools.names,
            size_bytes: shown.bytes,
            removing: !has_base,
            importing: false,
            created_ms: self.restored.at_ms,
            limits: Default::default(),
            shrinking_from: None,
            exact_bytes: None,
            damaged: (!has_base).then_some(Damage::NoRecords),
        };
        self.change(key::image(id), &image)?;
        self.change(key::image_name(&name), &id)
    }
}
