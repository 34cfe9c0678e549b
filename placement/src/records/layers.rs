//! The records of snapshots and clones. They have keys of their own, beside the image's record.
//!
//! | key | value |
//! |---|---|
//! | `/layers/IMAGE` | [`Layers`], from an image's first snapshot on, and of every clone |
//! | `/snapshots/IMAGE/LAYER` | [`Snapshot`] |
//! | `/snapshot-names/IMAGE/NAME` | `LAYER`, unless the snapshot is hidden |
//! | `/image-options/IMAGE` | [`ImageOptions`] |
//! | `/flattening/IMAGE` | bytes done, while a clone is being flattened |
//! | `/seen/NODE` | [`Seen`], bound to the node's lease |

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::SpaceKey;
use wire::{HoldNumber, ImageId, Layer, NodeId, PoolId, Revision};

/// Prefix of [`Layers`] keys.
pub const LAYERS: &str = "/layers/";
/// Prefix of [`Snapshot`] keys.
pub const SNAPSHOTS: &str = "/snapshots/";
/// Prefix of their names.
pub const SNAPSHOT_NAMES: &str = "/snapshot-names/";
/// Prefix of [`ImageOptions`] keys.
pub const OPTIONS: &str = "/image-options/";
/// Prefix of the clones that are being flattened.
pub const FLATTENING: &str = "/flattening/";
/// Prefix of [`Seen`] keys.
pub const SEEN: &str = "/seen/";
/// An image in the trash has this and its number as its name. No other name has a slash.
pub const TRASH: &str = "trash/";
/// How the `Snapshot::sent_to` of a backup job's snapshots begins. Tenants cannot change those.
pub const JOB_TARGET: &str = "job:";

/// Snapshots of one image: hourly ones for five years.
pub const SNAPSHOTS_MAX: u32 = 50_000;
/// Gaps of one lineage. A rollback adds one to those of its snapshot, and drops empty ones (`crate::gaps`).
pub const GAPS_MAX: usize = 1_000;
/// Ancestors of a clone. Each may cost a read a round trip.
pub const ANCESTORS_MAX: usize = 64;

/// No image has this number. An image scan of its space counts all images of a pool in one pass.
pub const ALL_IMAGES: ImageId = ImageId(0);

/// A key in the answer to such an image scan. Snapshots are not told apart.
pub fn space_key(image: ImageId, key: SpaceKey) -> u64 {
    let key = if let SpaceKey::Snapshot(_) = key { SpaceKey::Snapshot(Layer::BASE) } else { key };
    image.in_layer(Layer(key.encode() as u32)).0
}

/// The reverse of `space_key`.
pub fn parse_space_key(key: u64) -> (ImageId, SpaceKey) {
    (ImageId(key).base(), SpaceKey::decode(ImageId(key).layer().0.into()))
}

/// An image's key below one of the prefixes, or the prefix of its keys there.
pub fn key_of(prefix: &str, image: ImageId) -> String {
    format!("{prefix}{:020}", image.0)
}

/// Key of a snapshot.
pub fn snapshot_key(image: ImageId, layer: Layer) -> String {
    format!("{}/{:08}", key_of(SNAPSHOTS, image), layer.0)
}

/// The snapshot that such a key names.
pub fn parse_snapshot_key(key: &str) -> Option<(ImageId, Layer)> {
    let (image, layer) = key.strip_prefix(SNAPSHOTS)?.split_once('/')?;
    Some((image.parse().ok()?, layer.parse().ok()?))
}

/// Key of a snapshot's name.
pub fn snapshot_name_key(image: ImageId, name: &str) -> String {
    format!("{}/{name}", key_of(SNAPSHOT_NAMES, image))
}

/// Key of what a node has seen.
pub fn seen_key(node: NodeId) -> String {
    format!("{SEEN}{:010}", node.0)
}

/// The layers that a snapshot consists of, or the *head*: the image as it is now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lineage {
    /// The top one. All lower ones belong to it, but for the gaps.
    pub layer: Layer,
    /// Left by rollbacks, lowest first: the layers strictly between these two do not belong to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<(Layer, Layer)>,
}

impl Lineage {
    /// Its highest layer that is not above this one.
    #[inline]
    pub fn at_most(&self, layer: Layer) -> Layer {
        let gap = self.gaps.get(self.gaps.partition_point(|(_, above)| *above <= layer));
        gap.map_or(self.layer, |(below, _)| *below).min(layer)
    }

    /// Whether a layer belongs to it.
    #[inline]
    pub fn has(&self, layer: Layer) -> bool {
        self.at_most(layer) == layer
    }

    /// The highest layer that belongs to both.
    pub fn fork_with(&self, other: &Self) -> Layer {
        let mut layer = self.layer;
        while !other.has(layer) {
            layer = self.at_most(other.at_most(layer));
        }
        layer
    }
}

/// The snapshot that a clone was made from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Parent {
    /// Its pool.
    pub pool: PoolId,
    /// The pool of its names, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names_pool: Option<PoolId>,
    /// Its image.
    pub image: ImageId,
    /// Its top layer.
    pub layer: Layer,
    /// Its size.
    pub size_bytes: u64,
}

/// An image that has layers. The record outlives the image while clones need its snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Layers {
    /// The image.
    pub image: ImageId,
    /// Its pool.
    pub pool: PoolId,
    /// The pool of its names, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names_pool: Option<PoolId>,
    /// What it consists of now.
    pub head: Lineage,
    /// How many snapshots it has.
    pub snapshots: u32,
    /// Where the blocks are that no layer has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// Its name when it was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_name: Option<String>,
    /// The layers that forgotten changes of the metadata may have used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<super::skips::SkippedLayers>,
    /// A cloned volume has given out the addresses from this one on itself, so its parent has no data there, up to the ledger. Programs
    /// that ignore or drop this only keep needless whiteouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_addresses_from: Option<u64>,
}

impl Layers {
    /// Whether an object lies wholly within the addresses of `own_addresses_from`.
    pub fn is_own_object(&self, index: u64) -> bool {
        let object_bytes = wire::OBJECT_BYTES as u64;
        let end = super::losses::LEDGER_AT / object_bytes;
        self.own_addresses_from.is_some_and(|from| (from.div_ceil(object_bytes)..end).contains(&index))
    }
}

/// An image as it was.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The image.
    pub image: ImageId,
    /// What it consists of.
    #[serde(flatten)]
    pub lineage: Lineage,
    /// Its name.
    pub name: String,
    /// The image's length as a disk.
    pub disk_bytes: u64,
    /// When it was taken, milliseconds since 1970.
    pub created_ms: u64,
    /// Neither it nor its image can be removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// It was removed. The record goes once no clone needs it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
    /// The schedule took it, for this period in seconds, and will remove it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period_s: Option<u64>,
    /// The cluster's running time when the schedule took it, in milliseconds: see `control::clock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_ms: Option<u64>,
    /// It came by a stream: the identity of the snapshot that it is a copy of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// A command took it for its own use. The cluster removes it when nobody reads it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// `image send` took it for this target, and will remove it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_to: Option<String>,
    /// A backup job took it, and has not confirmed yet that its copy has become a point.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_transit: bool,
    /// `image send` brought it from this source, and may prune it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_from: Option<String>,
    /// The clocks of source and target disagreed when it was taken: `created_ms` may be wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undated: bool,
    /// It is the source of a volume's repair that nobody has accepted yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repair: bool,
    /// The provider or a command took it for its own use, so the blocks that it alone holds count for no quota.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exempt: bool,
    /// What it is to a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupMark>,
    /// It is a standby's copy of a snapshot that a user has taken at the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_user: Option<Box<UserSnapshot>>,
}

/// What a user's snapshot is at a job's source. A restore or a promotion gives its copy this name and this protection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserSnapshot {
    /// Its name there. The copy's differs after a rename, and after a later snapshot has taken the name.
    pub name: String,
    /// See `Snapshot::protected`. The copy is not protected, because the source has no say in what the backup site keeps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// The time of the first run that has found it removed, by this cluster's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_ms: Option<u64>,
}

/// What a snapshot is to a standby, or to an image that has been one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupMark {
    /// It has arrived, and so have those of its whole group.
    Point,
    /// A demotion has taken it, and it is not known yet whether the other site has got it.
    Handover,
    /// It has writes that the other site has never got.
    Unsent,
}

impl Snapshot {
    /// Whether a promotion or a restore may choose it.
    pub fn is_point(&self) -> bool {
        matches!(self.backup, Some(BackupMark::Point | BackupMark::Handover))
    }

    /// Whether it has a store's access of today, which the store is to get when it starts.
    pub fn keeps_access(&self) -> bool {
        self.exempt && !self.hidden && !self.temporary && self.sent_to.is_none() && self.backup.is_none()
    }

    /// Whether it belongs to a backup job, and not to the image's owner.
    pub fn is_of_job(&self) -> bool {
        self.sent_to.as_ref().is_some_and(|target| target.starts_with(JOB_TARGET))
    }

    /// Its size in whole blocks.
    pub fn size_bytes(&self) -> u64 {
        self.disk_bytes.checked_next_multiple_of(wire::BLOCK_BYTES as u64).unwrap_or(0)
    }

    /// Its key.
    pub fn key(&self) -> String {
        snapshot_key(self.image, self.lineage.layer)
    }
}

/// What administrators have set for an image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImageOptions {
    /// The image.
    pub image: ImageId,
    /// For people and platforms.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Periods in seconds, and how many snapshots of each are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub schedule: BTreeMap<u64, u32>,
    /// The time of day from which the periods count, in seconds after midnight UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_s: Option<u32>,
    /// It is in the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trashed: Option<Trashed>,
    /// A stream is being applied to it, or was cut off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receiving: Option<Receiving>,
    /// `image send` keeps it as a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<CopyOf>,
    /// It is the staging image of an `image move` that has not finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staging: Option<Staging>,
    /// The number that it had before its first `image move`. Its backups know it by that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<ImageId>,
    /// Of a file system.
    #[serde(default, skip_serializing_if = "super::files::FsOptions::is_none")]
    pub fs: super::files::FsOptions,
    /// The settings of the image that it is a copy of. They have no effect until they are applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dormant: Option<Box<ImageSettings>>,
}

/// The settings that an image's copies take along.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageSettings {
    /// See `ImageOptions::labels`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// See `ImageOptions::schedule`. These are pairs, because a flattened struct cannot read numbers that are keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<(u64, u32)>,
    /// See `ImageOptions::at_s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_s: Option<u32>,
    /// See `Image::limits`.
    #[serde(skip_serializing_if = "super::map::Limits::is_none")]
    pub limits: super::map::Limits,
    /// Those of a file system or a store. Whether it is stopped is not a setting.
    #[serde(skip_serializing_if = "super::files::FsOptions::is_none")]
    pub fs: super::files::FsOptions,
}

/// What the staging image of a move is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Staging {
    /// The image whose place it will take.
    pub source: ImageId,
    /// How often the cluster had given data up when the move began.
    pub losses: u64,
}

/// How `image send` left an image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopyOf {
    /// The image that it is a copy of: see `Snapshot::sent_from`.
    pub source: String,
    /// The snapshot that it was equal to.
    pub layer: Layer,
    /// The number of its `Hold`, which rises when a machine attaches it for writing.
    pub hold: HoldNumber,
    /// How often the source's cluster and this one had given data up when that run began.
    #[serde(default)]
    pub losses: [u64; 2],
    /// Checksums of which images the source and the copy read from then: a move or a flattening changes that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<[u32; 2]>,
    /// The snapshots below this layer are from before a loss of data, and may differ from their originals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_from: Option<Layer>,
    /// The source's name at that run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_name: Option<String>,
    /// The source began as a copy of this image, so that run was a failback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_original: bool,
}

/// How far the import of a stream has come.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Receiving {
    /// The random number of the command that may continue with it.
    pub owner: u64,
    /// The identities of the stream's base and snapshot.
    pub stream: String,
    /// The name of that snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// All of the stream up to this byte of the image is durable.
    pub reached_bytes: u64,
    /// Where that is.
    pub stage: Stage,
    /// The image that `image send` brings the stream from: see `Snapshot::sent_from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<String>,
}

/// Where the received part of a stream is. The snapshots named here have no name key, so nobody can open them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Nowhere: the image is whole.
    #[default]
    Whole,
    /// In the image, which is new.
    Filling,
    /// In the image; this snapshot is what it was before.
    Changing(Layer),
    /// In this snapshot; the image is whole.
    Parked(Layer),
}

/// An image in the trash. Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Trashed {
    /// Its former name.
    pub name: String,
    /// Since when.
    pub since_ms: u64,
    /// When the cluster removes it; `None`: never.
    pub expires_ms: Option<u64>,
}

/// How far a node is with layers, and with the records of PGs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Seen {
    /// All its data cores act on the records up to this revision. One that all live nodes have seen is *settled*.
    pub revision: Revision,
    /// Some of the images whose layers it is compacting, and the byte that it has reached in each.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub compacting: BTreeMap<ImageId, u64>,
    /// Some of the images that it cannot serve, because a record of their layers is missing or damaged.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unusable: BTreeSet<ImageId>,
    /// The scheduled and temporary snapshots that its clients have open.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub read: BTreeSet<(ImageId, Layer)>,
    /// For some of the images with many gaps, those that are empty in the PGs that it leads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub empty_gaps: Vec<super::gaps::EmptyGaps>,
    /// All data cores of this process act on the records of PGs up to this revision. Without it, its members answer reads of
    /// snapshots only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<(wire::SessionId, Revision)>,
}
