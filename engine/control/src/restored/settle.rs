//! The leader's part: it makes records for what the slices hold and no record describes, and then lets the placement groups begin.

use super::inventory::{IMAGES_MAX, recorded};
use super::merge::spare_names;
use super::{codeless_pools, unheard};
use crate::records::put;
use crate::view::View;
use placement::layers::{LAYERS, Layers, key_of};
use placement::restored::{Damage, Doubt, Held, HeldImage, RESTORED, Restored};
use placement::{FailureDomain, Image, ImagePools, NextId, Pool, key};
use reactor::invariant::OrBug;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{Epoch, ImageId, Layer, NodeId, PoolId, Revision};

/// How far above the highest epoch on any disk that was heard placement groups begin: above what is on disks that were
/// not, too. An epoch ends when a member comes or goes.
const EPOCH_GAP: u64 = 1 << 20;
/// Images in one transaction: some 300 bytes each with their names.
const IMAGES_PER_TXN: usize = 200;
/// Placement groups of a replicated pool that only its objects know. A coded one cannot do with a guess: shards that belong
/// together would count as of different positions (`ConfirmBlocker::NoPool`).
const RECOVERED_PGS: u32 = 32;

/// The most copies of such a pool.
const RECOVERED_COPIES_MAX: usize = 3;
/// How many spare names are tried for a pool or an image.
const NAMES_TRIED_MAX: usize = 1_000;

/// The next transaction; `read` gives a key as it is. There is none before every slice has reported, as the one
/// that is missing may know most.
pub fn settle<'m>(view: &View, read: impl Fn(&str) -> Option<&'m KeyValue>) -> Option<MetaRequest> {
    let (restored, revision) = view.holdings().unsettled()?;
    if unheard(view, restored).any(|(_, slice)| view.holdings().of(slice).is_none()) {
        return None;
    }

    let compares = vec![Compare::ModRevision { key: RESTORED.to_owned(), revision }];
    let mut plan = Settlement { restored: restored.clone(), writes: Vec::new(), compares, read };

    // Pools come first: slices cannot report on a pool that has no record.
    plan.recover_pools(view)?;

    if plan.writes.is_empty() {
        if unheard(view, restored).next().is_some() {
            return None;
        }
        plan.recover_images(view)?;
    }

    if plan.writes.is_empty() {
        // Slices that still report what has a record by now are about to correct that.
        let is_explained = |held: &Held| held.pools.is_empty() && held.images.is_empty();
        if !view.holdings().all().all(|(_, held)| is_explained(held)) {
            return None;
        }
        plan.begin(view);
    }

    if plan.restored != *restored {
        plan.writes.push(put(RESTORED.to_owned(), &plan.restored));
    }
    Some(MetaRequest::Txn { compares: plan.compares, writes: plan.writes })
}

/// A transaction in the making. Its steps return `None` if a record cannot be read or no name is free: the restore then waits.
struct Settlement<F> {
    restored: Restored,
    writes: Vec<Write>,
    compares: Vec<Compare>,
    read: F,
}

impl<'m, F: Fn(&str) -> Option<&'m KeyValue>> Settlement<F> {
    fn recover_pools(&mut self, view: &View) -> Option<()> {
        let reported: BTreeSet<PoolId> =
            view.holdings().all().flat_map(|(_, held)| &held.pools).copied().collect();
        for pool in reported.into_iter().filter(|pool| !view.pools().contains_key(pool)) {
            self.recover_pool(view, pool)?;
        }

        for pool in codeless_pools::pools_with_lost_codes(view) {
            self.change(key::pool(pool.id), &pool);
        }
        Some(())
    }

    fn recover_images(&mut self, view: &View) -> Option<()> {
        let lists = || view.holdings().all().map(|(_, held)| &held.images);
        let mut images: BTreeMap<ImageId, HeldImage> = BTreeMap::new();
        let mut ends: BTreeMap<ImageId, Vec<(PoolId, u64)>> = BTreeMap::new();
        for image in lists().flatten() {
            let known = images.entry(image.image.base()).or_insert(*image);
            known.bytes = known.bytes.max(image.bytes);
            known.image = known.image.max(image.image);
            ends.entry(image.image.base()).or_default().push((image.pool, image.bytes));
        }

        // While a list is cut off among the base layers, an image that seems to have none may yet have one.
        let is_base = |shown: &&HeldImage| shown.image.layer() == Layer::BASE;
        let with_base: BTreeSet<ImageId> =
            lists().flatten().filter(is_base).map(|shown| shown.image).collect();
        let has_more_bases =
            lists().any(|list| list.len() >= IMAGES_MAX && list.last().as_ref().is_some_and(is_base));
        let is_decidable = |image: &&HeldImage| !has_more_bases || with_base.contains(&image.image.base());
        let is_unexplained = |image: &&HeldImage| {
            recorded(view, image.image.base())
                .is_none_or(|(end, top)| end < image.bytes || top < image.image.layer())
        };

        for image in images.values().filter(is_unexplained).filter(is_decidable).take(IMAGES_PER_TXN) {
            let id = image.image.base();
            let (end, top) = recorded(view, id).unwrap_or_default();
            let pools = match view.pools_of(id) {
                Some(pools) => pools,
                None => ImagePools::infer(ends.get(&id).or_bug()?)?,
            };

            if end < image.bytes {
                self.recover_image(image, pools, &with_base)?;
            }
            if top < image.image.layer() {
                self.recover_layers(view, image, pools);
            }
        }

        self.raise_next_id(images.keys().next_back().copied())
    }

    /// Sets the epoch above which the placement groups begin.
    fn begin(&mut self, view: &View) {
        let highest = view.holdings().all().map(|(_, held)| held.epoch.0).max().unwrap_or(0);
        self.restored.begin_above = Some(Epoch(highest + EPOCH_GAP));
        self.restored.without.retain(|slice| view.holdings().of(*slice).is_none());

        let forked: BTreeSet<ImageId> =
            view.holdings().all().flat_map(|(_, held)| &held.forked).copied().collect();
        self.restored.add_doubts(forked.into_iter().map(|image| (image, Doubt::Forked)));
    }

    /// Writes a key that must be what it was.
    fn change<T: Serialize>(&mut self, key: String, value: &T) {
        let revision = (self.read)(&key).map_or(Revision(0), |item| item.mod_revision);
        self.compares.push(Compare::ModRevision { key: key.clone(), revision });
        self.writes.push(put(key, value));
    }

    /// A name that nothing has: `recovered-7`, `recovered-7-2` where a person has taken that.
    fn free_name(&self, number: u64, key: impl Fn(&str) -> String) -> Option<String> {
        spare_names(number).take(NAMES_TRIED_MAX).find(|name| (self.read)(&key(name)).is_none())
    }

    /// New images get numbers above all that was found.
    fn raise_next_id(&mut self, highest: Option<ImageId>) -> Option<()> {
        let item = (self.read)(key::NEXT_ID)?;
        let next: NextId = serde_json::from_str(&item.value).ok()?;
        if let Some(highest) = highest
            && highest >= next.image
        {
            self.change(key::NEXT_ID.to_owned(), &NextId { image: ImageId(highest.0 + 1), ..next });
        }
        Some(())
    }

    /// A pool of which only objects are left. How many copies it had follows from who holds some.
    fn recover_pool(&mut self, view: &View, id: PoolId) -> Option<()> {
        let holders = view.holdings().all().filter(|(_, held)| held.pools.contains(&id));
        let nodes: BTreeSet<NodeId> = holders.map(|(_, held)| held.node).collect();
        let copies = nodes.len().clamp(1, RECOVERED_COPIES_MAX) as u8;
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
        self.change(key::pool(id), &pool);
        self.change(key::pool_name(&name), &id);
        Some(())
    }

    /// An image that has got layers since its records were written: it is taken to consist of all of them.
    fn recover_layers(&mut self, view: &View, shown: &HeldImage, pools: ImagePools) {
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
        self.change(key_of(LAYERS, image), &record);
    }

    /// An image of which only objects are left, or that has grown since its record was written. A clone writes nothing
    /// in its base layer, so one without a record and without that layer would read zeroes in place of its parent.
    fn recover_image(
        &mut self,
        shown: &HeldImage,
        pools: ImagePools,
        with_base: &BTreeSet<ImageId>,
    ) -> Option<()> {
        let id = shown.image.base();
        if let Some(item) = (self.read)(&key::image(id)) {
            let known: Image = serde_json::from_str(&item.value).ok()?;
            tracing::warn!(
                image = known.name,
                bytes = shown.bytes,
                "an image holds data beyond its recorded end"
            );
            self.change(key::image(id), &Image { size_bytes: shown.bytes, shrinking_from: None, ..known });
            return Some(());
        }
        let name = self.free_name(id.0, key::image_name)?;
        tracing::warn!(image = name, bytes = shown.bytes, "an image of which no record is left");

        let has_base = with_base.contains(&id);
        let image = Image {
            standby: false,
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

        self.change(key::image(id), &image);
        self.change(key::image_name(&name), &id);
        Some(())
    }
}
