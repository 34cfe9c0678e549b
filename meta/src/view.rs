//! The cluster map, parsed. Every change is parsed once; nothing is ever read again from text.

mod access;
mod file_map;
pub mod gone;
mod holdings;
mod layer_map;
mod splits;
mod troubles;

pub use access::AccessMap;
pub use file_map::FileMap;
pub use holdings::Holdings;
pub use layer_map::{LayerChange, LayerMap};
pub use splits::Splits;
pub use troubles::Troubles;

use gone::Gone;
use placement::key::Key;
use placement::layout::{self, Layout, Weight};
use placement::{
    Cluster, DiskRecord, Drain, DrainScope, Hold, Image, Live, NextId, Node, PgRecord, Pool, Scheme,
    ScrubRecord, Settings, Topology, key, restored,
};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use wire::control::{Change, Compare, KeyValue};
use wire::subscription::key_and_item;
use wire::{DiskUuid, Epoch, HoldNumber, ImageId, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// A PG's record with the revision to compare against.
#[derive(Clone, PartialEq, Debug)]
pub struct PgEntry {
    /// The record.
    pub record: PgRecord,
    /// When it was last written.
    pub revision: Revision,
}

/// Where a slice is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Home {
    /// Its node.
    pub node: NodeId,
    /// Its core.
    pub core: u16,
}

/// What speaks against a slice as a primary, the worst last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Drawback {
    /// Nothing.
    None,
    /// Its node is to lead nothing.
    Drained,
    /// It will soon take no more changes.
    Failing,
}

/// What a change was about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Touched {
    /// `/cluster`.
    Cluster,
    /// A pool was created, changed or removed, or its split has come further.
    Pool(PoolId),
    /// An image of this pool was created, changed or removed.
    Image(PoolId),
    /// Layers, snapshots or options of an image.
    Layers,
    /// Somebody has taken an image or given it back.
    Hold(ImageId),
    /// A node registered with other data, or was removed.
    Node(NodeId),
    /// A node came, went, changed its process or its failed slices.
    Live {
        /// The node.
        node: NodeId,
        /// Its process before.
        before: Option<SessionId>,
    },
    /// What is known of a disk.
    Disk(DiskUuid),
    /// A PG's record.
    Pg(PgId),
    /// What is known of a PG's scrubs.
    Scrub(PgId),
    /// The lost blocks of a PG.
    Lost(PgId),
    /// A node is drained or out, or no longer.
    Drain(NodeId),
    /// A location, the traits of a disk, or the spread of a pool.
    Layout,
    /// `/settings`.
    Settings,
    /// The metadata was restored, every slice has been heard since, or a person has confirmed it.
    Restored,
    /// A key, a token, the policy, or the change of the cluster's secret.
    Access,
    /// Nothing that this view holds.
    Other,
}

/// The parsed map.
#[derive(Debug, Default)]
pub struct View {
    cluster: Option<Cluster>,
    nodes: BTreeMap<NodeId, Node>,
    node_revisions: BTreeMap<NodeId, Revision>,
    live: BTreeMap<NodeId, Live>,
    disks: BTreeMap<DiskUuid, (DiskRecord, Revision)>,
    pools: BTreeMap<PoolId, Pool>,
    images: BTreeMap<ImageId, (PoolId, u64, Revision)>,
    image_records: BTreeMap<ImageId, Image>,
    troubles: Troubles,
    image_names: BTreeMap<String, ImageId>,
    named_images: BTreeSet<ImageId>,
    changed_image: Option<ImageId>,
    images_in: BTreeMap<PoolId, usize>,
    holds: BTreeMap<ImageId, ((HoldNumber, bool), Revision)>,
    pgs: BTreeMap<PgId, PgEntry>,
    scrubs: BTreeMap<PgId, (ScrubRecord, Revision)>,
    drains: BTreeMap<NodeId, Drain>,
    out: BTreeSet<NodeId>,
    gone: Gone,
    voters_wanted: Option<usize>,
    guard: Revision,
    settings: Settings,
    next_id: NextId,
    holdings: Holdings,
    /// Snapshots and clones.
    pub layers: LayerMap,
    /// Keys.
    pub access: AccessMap,
    /// Leaders of file systems, and services.
    pub files: FileMap,
    /// Racks, classes and weights.
    pub layout: Layout,
    layout_matters: OnceLock<bool>,
    /// Pools that get more PGs.
    pub splits: Splits,
    homes: BTreeMap<SliceId, Home>,
    pgs_of_slice: BTreeMap<SliceId, BTreeSet<PgId>>,
    dropped: Vec<SliceId>,
    former_primary: Option<SliceId>,
    former_epoch: Epoch,
}

/// A key's value; one that cannot be read is logged.
pub fn parse<T: DeserializeOwned>(item: &KeyValue) -> Option<T> {
    serde_json::from_str(&item.value)
        .inspect_err(|error| tracing::error!(key = item.key, %error, "metadata value cannot be read"))
        .ok()
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl View {
    /// Takes over one change.
    pub fn apply(&mut self, change: &Change) -> Touched {
        let (name, item) = key_and_item(change);
        self.changed_image = None;
        match Key::of(name) {
            Some(Key::Pg(pg)) => self.apply_pg(pg, item),
            Some(Key::Live(node)) => self.apply_live(node, item),
            Some(Key::Node(node)) => self.apply_node(node, item),
            Some(Key::Pool(pool)) => {
                set(&mut self.pools, pool, item.and_then(parse));
                self.splits.pool_written(pool, item);
                Touched::Pool(pool)
            }
            Some(Key::Image(image)) => self.apply_image(image, item),
            Some(Key::Hold(image)) => {
                let hold = item.and_then(parse).map(|hold: Hold| (hold.number, hold.free));
                set(&mut self.holds, image, hold.zip(item.map(|item| item.mod_revision)));
                Touched::Hold(image)
            }
            _ => self.apply_unshared(name, item),
        }
    }

    /// The keys that clients do not follow, and layers.
    fn apply_unshared(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        if let Some(pg) = key::parse_scrub(name) {
            set(&mut self.scrubs, pg, item.and_then(|item| Some((parse(item)?, item.mod_revision))));
            Touched::Scrub(pg)
        } else if name.starts_with(key::DISKS) {
            self.apply_disk(name, item)
        } else if name.starts_with(key::IMAGE_NAMES) {
            self.apply_image_name(name, item)
        } else if let Some(node) = key::parse_node(name).filter(|_| name.starts_with(key::DRAINS)) {
            set(&mut self.drains, node, item.and_then(parse));
            Touched::Drain(node)
        } else if let Some(node) = key::parse_node(name).filter(|_| name.starts_with(key::OUT)) {
            self.out.remove(&node);
            self.out.extend(item.map(|_| node));
            Touched::Drain(node)
        } else if name.starts_with(layout::LAYOUT) {
            self.apply_layout(name, item)
        } else if name.starts_with(placement::split::SPLITS) {
            self.splits.apply(name, item)
        } else if name == key::VOTERS_WANTED {
            self.voters_wanted = item.and_then(parse);
            Touched::Other
        } else if name == key::GUARD {
            self.guard = item.map_or(Revision(0), |item| item.mod_revision);
            Touched::Other
        } else if name == key::SETTINGS {
            self.settings = item.and_then(parse).unwrap_or_default();
            Touched::Settings
        } else if name == restored::RESTORED {
            self.holdings.restored(item.and_then(|item| Some((parse(item)?, item.mod_revision))));
            Touched::Restored
        } else if let Some(slice) = restored::parse_held(name) {
            self.holdings.heard(slice, item.and_then(parse));
            if self.holdings.has_begun() { Touched::Restored } else { Touched::Other }
        } else if name == key::NEXT_ID {
            self.next_id = item.and_then(parse).unwrap_or_default();
            Touched::Other
        } else if name == key::CLUSTER {
            self.cluster = item.and_then(parse);
            Touched::Cluster
        } else if let Some(pg) = self.troubles.apply(name, item) {
            Touched::Lost(pg)
        } else {
            let touched = self.access.apply(name, item).or_else(|| self.files.apply(name, item));
            touched.unwrap_or_else(|| self.layers.apply(name, item))
        }
    }

    fn apply_layout(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        fn id<T: std::str::FromStr>(name: &str, prefix: &str) -> Option<T> {
            name.strip_prefix(prefix)?.parse().ok()
        }
        if let Some(node) = id(name, layout::NODES) {
            set(&mut self.layout.nodes, node, item.and_then(parse));
        } else if let Some(disk) = id(name, layout::DISKS) {
            set(&mut self.layout.disks, disk, item.and_then(parse));
        } else if let Some(pool) = id(name, layout::POOLS) {
            set(&mut self.layout.pools, pool, item.and_then(parse));
        }
        self.layout_matters.take();
        Touched::Layout
    }

    fn apply_pg(&mut self, pg: PgId, item: Option<&KeyValue>) -> Touched {
        self.dropped.clear();
        (self.former_primary, self.former_epoch) = (None, Epoch(0));
        if let Some(old) = self.pgs.remove(&pg) {
            self.dropped.extend_from_slice(&old.record.acting);
            (self.former_primary, self.former_epoch) = (old.record.primary, old.record.epoch);
            for slice in old.record.slices() {
                if let Some(pgs) = self.pgs_of_slice.get_mut(&slice) {
                    pgs.remove(&pg);
                    if pgs.is_empty() {
                        self.pgs_of_slice.remove(&slice);
                    }
                }
            }
        }
        if let Some(item) = item
            && let Some(record) = parse::<PgRecord>(item)
        {
            self.dropped.retain(|slice| !record.acting.contains(slice));
            for slice in record.slices() {
                self.pgs_of_slice.entry(slice).or_default().insert(pg);
            }
            self.pgs.insert(pg, PgEntry { record, revision: item.mod_revision });
        }
        Touched::Pg(pg)
    }

    fn apply_live(&mut self, node: NodeId, item: Option<&KeyValue>) -> Touched {
        let before = self.live.remove(&node).map(|live| live.session);
        if let Some(mut live) = item.and_then(parse::<Live>) {
            // Slices that are being opened count as failed only for older programs.
            live.failed.retain(|slice| !live.opening.contains(slice));
            self.live.insert(node, live);
        }
        Touched::Live { node, before }
    }

    fn apply_disk(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        let Some(disk) = key::parse_disk(name) else { return Touched::Other };
        self.disks.remove(&disk);
        if let Some((item, record)) = item.and_then(|item| Some((item, parse::<DiskRecord>(item)?))) {
            self.gone.hear(&record);
            self.disks.insert(disk, (record, item.mod_revision));
        }
        Touched::Disk(disk)
    }

    fn apply_node(&mut self, id: NodeId, item: Option<&KeyValue>) -> Touched {
        self.nodes.remove(&id);
        self.node_revisions.remove(&id);
        self.node_revisions.extend(item.map(|item| (id, item.mod_revision)));
        if let Some(node) = item.and_then(parse::<Node>) {
            self.nodes.insert(id, node);
        }
        // In order of node numbers, as `placement::Topology`: of two claims the higher number wins.
        self.homes.clear();
        for (id, node) in &self.nodes {
            for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
                self.homes.insert(slice.id, Home { node: *id, core: slice.core });
            }
        }
        Touched::Node(id)
    }

    fn apply_image(&mut self, id: ImageId, item: Option<&KeyValue>) -> Touched {
        let old = self.images.remove(&id);
        if let Some(count) = old.and_then(|(pool, ..)| self.images_in.get_mut(&pool)) {
            *count = count.saturating_sub(1);
        }
        self.changed_image = Some(id);
        self.image_records.remove(&id);
        let new = item.and_then(|item| {
            let image @ Image { pool, size_bytes, .. } = parse(item)?;
            self.image_records.insert(id, image);
            Some((pool, size_bytes, item.mod_revision))
        });
        if let Some(image @ (pool, ..)) = new {
            self.images.insert(id, image);
            *self.images_in.entry(pool).or_default() += 1;
        }
        old.or(new).map_or(Touched::Other, |(pool, ..)| Touched::Image(pool))
    }

    fn apply_image_name(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        let (old, new) = (self.image_names.remove(name), item.and_then(parse::<ImageId>));
        if let Some(old) = old {
            self.named_images.remove(&old);
        }
        if let Some(new) = new {
            self.image_names.insert(name.to_owned(), new);
            self.named_images.insert(new);
        }
        self.changed_image = old.or(new);
        Touched::Other
    }

    /// The image that the last change was about, and its size and revision unless it was removed. One that still has its name was
    /// not: a record that somebody damages or deletes by hand must not cost the data.
    pub fn changed_image(&self) -> Option<(ImageId, Option<(u64, Revision)>)> {
        let image = self.changed_image?;
        let endless = self.named_images.contains(&image).then_some((u64::MAX, Revision(0)));
        Some((
            image,
            self.images.get(&image).map(|&(_, size_bytes, revision)| (size_bytes, revision)).or(endless),
        ))
    }

    /// Images below this number are known, or were removed. Restored records vouch for none until a person confirms them.
    pub fn all_images_below(&self) -> ImageId {
        if self.holdings.are_hints() { ImageId(0) } else { self.next_id.image }
    }

    /// Holds until somebody changes redundancy: see `key::GUARD`.
    pub fn guard(&self) -> Compare {
        Compare::ModRevision { key: key::GUARD.to_owned(), revision: self.guard }
    }

    /// Holds until somebody writes the node's record.
    pub fn node_unchanged(&self, node: NodeId) -> Compare {
        Compare::ModRevision {
            key: key::node(node),
            revision: self.node_revisions.get(&node).copied().unwrap_or_default(),
        }
    }

    /// The nodes that are marked out.
    pub fn out(&self) -> &BTreeSet<NodeId> {
        &self.out
    }
    /// The slices of retired disks.
    pub fn gone(&self) -> &Gone {
        &self.gone
    }
    /// See `key::VOTERS_WANTED`.
    pub fn voters_wanted(&self) -> Option<usize> {
        self.voters_wanted
    }
    /// The cluster, once created.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }
    /// All nodes that ever registered and were not removed.
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }
    /// The nodes that are up.
    pub fn live(&self) -> &BTreeMap<NodeId, Live> {
        &self.live
    }
    /// What is known of a disk, and the revision that says it.
    pub fn disk(&self, disk: DiskUuid) -> Option<(&DiskRecord, Revision)> {
        self.disks.get(&disk).map(|(record, revision)| (record, *revision))
    }
    /// What is known of all disks.
    pub fn disks(&self) -> impl Iterator<Item = &DiskRecord> {
        self.disks.values().map(|(record, _)| record)
    }
    /// The disks that a node has or had, also after it was forgotten.
    pub fn disks_of(&self, node: NodeId) -> impl Iterator<Item = DiskUuid> + '_ {
        self.disks.iter().filter(move |(_, (record, _))| record.node == node).map(|(disk, _)| *disk)
    }
    /// The pools.
    pub fn pools(&self) -> &BTreeMap<PoolId, Pool> {
        &self.pools
    }
    /// How a pool keeps its objects.
    pub fn scheme(&self, pool: PoolId) -> Scheme {
        self.pools.get(&pool).map(Pool::scheme).unwrap_or_default()
    }
    /// Whether there was such a pool and it has been removed.
    pub fn was_removed(&self, pool: PoolId) -> bool {
        pool < self.next_id.pool && !self.pools.contains_key(&pool)
    }
    /// Snapshots and clones.
    pub fn layers(&self) -> &LayerMap {
        &self.layers
    }

    /// The records of all images.
    pub fn image_records(&self) -> &BTreeMap<ImageId, Image> {
        &self.image_records
    }
    /// Lost blocks, and background work.
    pub fn troubles(&self) -> &Troubles {
        &self.troubles
    }

    /// Up to which revision every live node has seen them.
    pub fn settled(&self) -> Revision {
        let seen = |node| self.layers.seen.get(node).map_or(Revision(0), |seen| seen.revision);
        self.live.keys().map(seen).min().unwrap_or_default()
    }

    /// Whether an image has lost both its record and its name.
    pub fn is_gone(&self, image: ImageId) -> bool {
        !self.images.contains_key(&image) && !self.named_images.contains(&image)
    }

    /// Number of images in a pool, with removed ones that still have layers.
    pub fn images_in(&self, pool: PoolId) -> usize {
        let removed = self.layers.all().filter(|layers| layers.pool == pool && self.is_gone(layers.image));
        self.images_in.get(&pool).copied().unwrap_or_default() + removed.count()
    }
    /// The sum of the sizes of each pool's disks, and of the quotas of its file systems.
    pub fn provisioned(&self) -> BTreeMap<PoolId, u64> {
        let mut sums: BTreeMap<PoolId, u64> = BTreeMap::new();
        for image in self.image_records.values() {
            let sum = sums.entry(image.pool).or_default();
            *sum = sum.saturating_add(self.promised_bytes(image));
        }
        sums
    }
    /// An image's size, if there is such an image.
    pub fn image_bytes(&self, image: ImageId) -> Option<u64> {
        self.images.get(&image).map(|(_, size_bytes, _)| *size_bytes)
    }
    /// Who may change an image: the holder's number, and whether others may, too.
    pub fn hold(&self, image: ImageId) -> Option<(HoldNumber, bool)> {
        self.holds.get(&image).map(|(hold, _)| *hold)
    }
    /// When that was last written; 0 if never.
    pub fn hold_revision(&self, image: ImageId) -> Revision {
        self.holds.get(&image).map_or(Revision(0), |(_, revision)| *revision)
    }
    /// The image that the key of a name leads to.
    pub fn image_at(&self, name_key: &str) -> Option<ImageId> {
        self.image_names.get(name_key).copied()
    }
    /// What slices hold, while the records are hints.
    pub fn holdings(&self) -> &Holdings {
        &self.holdings
    }
    /// All PGs.
    pub fn pgs(&self) -> &BTreeMap<PgId, PgEntry> {
        &self.pgs
    }
    /// What is known of a PG's scrubs, and the revision that says it; 0 when nothing does.
    pub fn scrub(&self, pg: PgId) -> (ScrubRecord, Revision) {
        self.scrubs.get(&pg).cloned().unwrap_or_default()
    }
    /// The nodes that are being drained.
    pub fn drains(&self) -> &BTreeMap<NodeId, Drain> {
        &self.drains
    }
    /// What holds for the whole cluster.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }
    /// The PGs of a pool.
    pub fn pgs_of_pool(&self, pool: PoolId) -> impl Iterator<Item = (&PgId, &PgEntry)> {
        self.pgs.range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX })
    }
    /// The slices that left `acting` with the last change of a PG.
    pub fn dropped(&self) -> &[SliceId] {
        &self.dropped
    }
    /// The primary before the last change of a PG.
    pub fn former_primary(&self) -> Option<SliceId> {
        self.former_primary
    }
    /// The epoch before the last change of a PG; 0 when it had no record.
    pub fn former_epoch(&self) -> Epoch {
        self.former_epoch
    }
    /// Where a slice is.
    pub fn home(&self, slice: SliceId) -> Option<Home> {
        self.homes.get(&slice).copied()
    }
    /// PGs in whose record a slice is named.
    pub fn pgs_of_slice(&self, slice: SliceId) -> impl Iterator<Item = PgId> + '_ {
        self.pgs_of_slice.get(&slice).into_iter().flatten().copied()
    }

    /// PGs in whose record a slice of this node is named.
    pub fn pgs_of_node(&self, node: NodeId) -> BTreeSet<PgId> {
        let slices = self.nodes.get(&node).into_iter().flat_map(Node::slices);
        slices.flat_map(|slice| self.pgs_of_slice(slice)).collect()
    }

    /// The process that serves a slice now: its node is up and stays, has opened the slice, and has not given it up.
    /// After a restore, see also `Holdings::holds_back`.
    pub fn up(&self, slice: SliceId) -> Option<SessionId> {
        let node = self.home(slice)?.node;
        if self.holdings.holds_back(slice) && self.nodes.get(&node)?.is_at_least(0, 4) {
            return None;
        }
        let live = self.live.get(&node)?;
        (!live.leaving && !live.failed.contains(&slice) && !live.opening.contains(&slice))
            .then_some(live.session)
    }

    /// Whether a slice's node is up, and is still opening its disk.
    pub fn is_opening(&self, slice: SliceId) -> bool {
        let live = self.home(slice).and_then(|home| self.live.get(&home.node));
        live.is_some_and(|live| live.opening.contains(&slice))
    }

    /// The slices on which clients are to put nothing more.
    pub fn full(&self) -> BTreeSet<SliceId> {
        self.live.values().flat_map(|live| &live.full).copied().collect()
    }

    /// Whether copies are to leave a slice before it fails.
    pub fn is_failing(&self, slice: SliceId) -> bool {
        let live = self.home(slice).and_then(|home| self.live.get(&home.node));
        live.is_some_and(|live| live.failing.contains(&slice))
    }

    /// What speaks against a slice as a primary.
    pub fn drawback(&self, slice: SliceId) -> Drawback {
        if self.is_failing(slice) {
            Drawback::Failing
        } else if self.home(slice).is_some_and(|home| self.drains.contains_key(&home.node)) {
            Drawback::Drained
        } else {
            Drawback::None
        }
    }

    /// What placement places on: all registered nodes, drained ones leading nothing.
    pub fn topology(&self) -> Topology {
        let all = Topology::new(self.nodes.values()).following(&self.drained());
        if self.follows_layout() { all.with(&self.layout) } else { all }
    }

    /// Whether all nodes know racks, classes and weights.
    pub fn knows_layout(&self) -> bool {
        let (major, minor) = layout::RELEASE;
        self.nodes.values().all(|node| node.is_at_least(major, minor))
    }

    /// Whether placement follows the layout: all nodes know it, or did when the first pool got its record.
    pub fn follows_layout(&self) -> bool {
        !self.layout.pools.is_empty() || self.knows_layout()
    }

    /// See `Layout::matters`. Older nodes are kept out then.
    pub fn layout_matters(&self) -> bool {
        *self.layout_matters.get_or_init(|| self.layout.matters())
    }

    /// Whether a slice is to keep no copies: its node is emptied, or its disk has no weight. It may be taken away at any time.
    pub fn is_emptied(&self, slice: SliceId) -> bool {
        let Some(node) = self.home(slice).and_then(|home| self.nodes.get(&home.node)) else { return false };
        let is_drained = |disk: &&placement::Disk| {
            self.layout.disks.get(&disk.uuid).is_some_and(|traits| traits.weight == Weight::NONE)
        };
        self.drains.get(&node.id).is_some_and(|drain| drain.scope == DrainScope::Everything)
            || node.disks.iter().filter(is_drained).flat_map(|disk| &disk.slices).any(|own| own.id == slice)
                && self.follows_layout()
    }

    /// Where new copies can go: not to nodes that are emptied or out, nor to slices that fail, are retired or have no weight.
    pub fn room(&self) -> Topology {
        let has_failed = |node, slice| {
            self.live
                .get(&node)
                .is_some_and(|live| live.failed.contains(&slice) || live.failing.contains(&slice))
        };
        let nodes = self.topology().without(&self.emptied()).without(&self.out);
        nodes.only(|spot| {
            spot.weight > Weight::NONE && !has_failed(spot.node, spot.slice) && !self.gone.has(spot.slice)
        })
    }

    /// Whether a slice is up and not retired.
    pub fn serves(&self, slice: SliceId) -> bool {
        self.up(slice).is_some() && !self.gone.has(slice)
    }

    /// Seconds for which a node may be down before others take its copies and its vote; `None` under `noout`.
    pub fn grace_s(&self, node: NodeId) -> Option<u64> {
        let planned = self.drains.get(&node).and_then(|drain| drain.downtime_s);
        (!self.settings.noout).then_some(self.settings.out_after_s.max(planned.unwrap_or(0)))
    }

    /// The nodes that are to lead nothing.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        self.drains.keys().copied().collect()
    }

    /// The nodes that are to keep no copies.
    pub fn emptied(&self) -> BTreeSet<NodeId> {
        let all = |(node, drain): (&NodeId, &Drain)| (drain.scope == DrainScope::Everything).then_some(*node);
        self.drains.iter().filter_map(all).collect()
    }

    /// The node whose running process this is.
    pub fn node_of_session(&self, session: SessionId) -> Option<NodeId> {
        self.live.iter().find(|(_, live)| live.session == session).map(|(node, _)| *node)
    }
}
