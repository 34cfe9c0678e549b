//! The cluster map, parsed. Every change is parsed once; nothing is ever read again from text.

mod access;
mod apply;
mod connectivity;
mod demand;
mod features;
mod file_map;
pub mod gone;
mod holdings;
mod image_index;
mod layer_map;
mod slices;
mod splits;
mod troubles;

pub use crate::backup::view::BackupMap;
pub use access::AccessMap;
pub use connectivity::Connectivity;
pub use file_map::FileMap;
pub use holdings::Holdings;
pub use image_index::ImageTotals;
pub use layer_map::{LayerChange, LayerMap};
pub use splits::Splits;
pub use troubles::{OmittedRecords, Troubles};

use gone::RetiredSlices;
use placement::layout::Layout;
use placement::skips::Skips;
use placement::{
    Cluster, DiskRecord, Drain, Image, ImagePools, Live, NextId, Node, PgRecord, Pool, Scheme, ScrubRecord,
    Settings, key,
};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, KeyValue};
use wire::{DiskUuid, Epoch, HoldNumber, ImageId, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// A PG's record with the revision to compare against.
#[derive(Clone, PartialEq, Debug)]
pub struct PgEntry {
    pub record: PgRecord,
    /// When it was last written.
    pub revision: Revision,
}

/// Where a slice is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceLocation {
    pub node: NodeId,
    pub core: u16,
}

/// What speaks against a slice as a primary, the worst last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Drawback {
    None,
    /// Its node is to lead nothing.
    Drained,
    /// It will soon take no more changes.
    Failing,
}

/// What a change was about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViewChange {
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
    /// An image's generation, which is `None` without a record.
    Generation { image: ImageId, generation: Option<u64> },
    /// A node registered with other data, or was removed.
    Node(NodeId),
    /// A node came, went, changed its process or its failed slices.
    Live {
        node: NodeId,
        /// The session of its process before the change.
        before: Option<SessionId>,
    },
    /// A disk's record.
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
    /// `/settings`, a quota, or the losses of volumes.
    Settings,
    /// The metadata was restored, every slice has been heard since, or a person has confirmed it.
    Restored,
    /// A key, a token, the policy, or the change of the cluster's secret.
    Access,
    /// Nothing that this view holds.
    Other,
}

/// What data cores need to know of an image.
#[derive(Clone, Copy, Debug)]
struct ImageEntry {
    pool: PoolId,
    size_bytes: u64,
    revision: Revision,
}

#[derive(Clone, Copy, Debug)]
struct HoldEntry {
    number: HoldNumber,
    free: bool,
    revision: Revision,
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
    pool_quotas: BTreeMap<PoolId, u64>,
    images: BTreeMap<ImageId, ImageEntry>,
    image_records: BTreeMap<ImageId, Image>,
    index: image_index::ImageIndex,
    /// See `set_image_totals`.
    reported_totals: Option<ImageTotals>,
    troubles: Troubles,
    image_names: BTreeMap<String, ImageId>,
    named_images: BTreeSet<ImageId>,
    changed_image: Option<ImageId>,
    images_in: BTreeMap<PoolId, usize>,
    names_pools: BTreeMap<ImageId, PoolId>,
    holds: BTreeMap<ImageId, HoldEntry>,
    pgs: BTreeMap<PgId, PgEntry>,
    scrubs: BTreeMap<PgId, (ScrubRecord, Revision)>,
    drains: BTreeMap<NodeId, Drain>,
    out: BTreeSet<NodeId>,
    gone: RetiredSlices,
    voters_wanted: Option<usize>,
    guard: Revision,
    settings: Settings,
    next_id: NextId,
    skips: Skips,
    holdings: Holdings,
    /// Snapshots and clones.
    pub layers: LayerMap,
    /// Clients' keys, join tokens and the access policy.
    pub access: AccessMap,
    /// Leaders of file systems, and services.
    pub files: FileMap,
    /// Backup jobs.
    pub backups: BackupMap,
    /// Faulty links, and excluded nodes.
    pub connectivity: Connectivity,
    /// Racks, classes and weights.
    pub layout: Layout,
    /// Pools that get more PGs.
    pub splits: Splits,
    homes: BTreeMap<SliceId, SliceLocation>,
    pgs_of_slice: BTreeMap<SliceId, BTreeSet<PgId>>,
    dropped: Vec<SliceId>,
    former_record: Option<PgRecord>,
}

/// A key's value. One that cannot be read is logged and counts as absent, so that a damaged record stops no node.
pub fn parse<T: DeserializeOwned>(item: &KeyValue) -> Option<T> {
    serde_json::from_str(&item.value)
        .inspect_err(|error| tracing::error!(key = item.key, %error, "metadata value cannot be read"))
        .ok()
}

/// The value of a key that exists and can be read, with the revision that wrote it.
fn parse_with_revision<T: DeserializeOwned>(item: Option<&KeyValue>) -> Option<(T, Revision)> {
    let item = item?;
    Some((parse(item)?, item.mod_revision))
}

/// Has `members` contain `member` exactly while its key exists.
fn track_presence<T: Ord>(members: &mut BTreeSet<T>, member: T, item: Option<&KeyValue>) {
    set_member(members, member, item.is_some());
}

fn set_member<T: Ord>(members: &mut BTreeSet<T>, member: T, is_member: bool) {
    if is_member {
        members.insert(member);
    } else {
        members.remove(&member);
    }
}

/// The identifier that follows a prefix in a key.
pub(crate) fn id_after<T: std::str::FromStr>(name: &str, prefix: &str) -> Option<T> {
    name.strip_prefix(prefix)?.parse().ok()
}

/// Inserts an entry, or removes it if the value is `None`.
pub(crate) fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl View {
    /// The image that the last change was about, and its size and revision unless it was removed. One that still has its name was
    /// not: a record that somebody damages or deletes by hand must not cost the data.
    pub fn changed_image(&self) -> Option<(ImageId, Option<(u64, Revision)>)> {
        let image = self.changed_image?;
        let end = match self.images.get(&image) {
            Some(entry) => Some((entry.size_bytes, entry.revision)),
            None if self.named_images.contains(&image) => Some((u64::MAX, Revision(0))),
            None => None,
        };
        Some((image, end))
    }

    /// Images below this number are known, skipped or removed. Restored records vouch for none until a person confirms them.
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
    pub fn gone(&self) -> &RetiredSlices {
        &self.gone
    }

    /// The number of voters that the group is to grow to: see `key::VOTERS_WANTED`.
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

    /// The record of the disk that has this slice, even if the disk is no longer on the map.
    pub fn disk_record_of(&self, slice: SliceId) -> Option<&DiskRecord> {
        self.disks().find(|disk| disk.slices.iter().any(|mark| mark.slice == slice))
    }

    /// The disks that a node has or had, also after it was forgotten.
    pub fn disks_of(&self, node: NodeId) -> impl Iterator<Item = DiskUuid> + '_ {
        self.disks.iter().filter(move |(_, (record, _))| record.node == node).map(|(disk, _)| *disk)
    }

    pub fn pools(&self) -> &BTreeMap<PoolId, Pool> {
        &self.pools
    }

    /// The bytes that a pool may store, if it has a quota.
    pub fn pool_quota(&self, pool: PoolId) -> Option<u64> {
        self.pool_quotas.get(&pool).copied()
    }

    /// How a pool keeps its objects.
    pub fn scheme(&self, pool: PoolId) -> Scheme {
        self.pools.get(&pool).map(Pool::scheme).unwrap_or_default()
    }

    /// Whether there was such a pool and it has been removed.
    pub fn was_removed(&self, pool: PoolId) -> bool {
        pool < self.next_id.pool && !self.pools.contains_key(&pool) && !self.skips.has_pool(pool)
    }

    pub fn skips(&self) -> &Skips {
        &self.skips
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

    /// The revision up to which every live node has seen the changes of layers.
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
        let irregular = self.irregular_images().iter().filter_map(|image| self.layers.of(*image));
        let removed = irregular.filter(|layers| layers.pool == pool && self.is_gone(layers.image));
        let with_names = self.names_pools.values().filter(|names_pool| **names_pool == pool);
        self.images_in.get(&pool).copied().unwrap_or_default() + removed.count() + with_names.count()
    }

    /// The pools of an image, also of a removed one that still has layers.
    pub fn pools_of(&self, image: ImageId) -> Option<ImagePools> {
        match self.image_records.get(&image) {
            Some(record) => Some(record.pools()),
            None => Some(self.layers.of(image)?.pools()),
        }
    }

    /// The names pool of each such image that has one.
    pub fn names_pools(&self) -> &BTreeMap<ImageId, PoolId> {
        &self.names_pools
    }

    /// The sum of the sizes of each pool's disks, and of the quotas of its file systems.
    pub fn provisioned(&self) -> BTreeMap<PoolId, u64> {
        self.image_totals().provisioned
    }

    /// An image's size, if there is such an image.
    pub fn image_bytes(&self, image: ImageId) -> Option<u64> {
        self.images.get(&image).map(|entry| entry.size_bytes)
    }

    /// Who may change an image: the holder's number, and whether others may, too.
    pub fn hold(&self, image: ImageId) -> Option<(HoldNumber, bool)> {
        self.holds.get(&image).map(|hold| (hold.number, hold.free))
    }

    /// When an image's hold was last written; 0 if never.
    pub fn hold_revision(&self, image: ImageId) -> Revision {
        self.holds.get(&image).map_or(Revision(0), |hold| hold.revision)
    }

    /// The image that the key of a name leads to.
    pub fn image_at(&self, name_key: &str) -> Option<ImageId> {
        self.image_names.get(name_key).copied()
    }

    /// What slices hold, while the records are hints.
    pub fn holdings(&self) -> &Holdings {
        &self.holdings
    }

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

    /// The settings of the whole cluster.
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

    /// The record before the last change of a PG.
    pub fn former_record(&self) -> Option<&PgRecord> {
        self.former_record.as_ref()
    }

    /// The primary before the last change of a PG.
    pub fn former_primary(&self) -> Option<SliceId> {
        self.former_record()?.primary
    }

    /// The epoch before the last change of a PG; 0 when it had no record.
    pub fn former_epoch(&self) -> Epoch {
        self.former_record().map_or(Epoch(0), |record| record.epoch)
    }

    /// Where a slice is.
    pub fn home(&self, slice: SliceId) -> Option<SliceLocation> {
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
}
