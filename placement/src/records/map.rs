//! The cluster map: the JSON values that the metadata store keeps, and their keys.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/cluster` | [`Cluster`] | the first node, once |
//! | `/next-id` | [`NextId`] | pool and image creation |
//! | `/pools/ID` | [`Pool`] | `pool create` / `rm` |
//! | `/pool-names/NAME` | `ID` | with `/pools/ID`, in one transaction |
//! | `/images/ID` | [`Image`] | `image create` / `resize` / `rm` |
//! | `/image-names/NAME` | `ID` | with `/images/ID`, in one transaction |
//! | `/holds/ID` | [`Hold`](crate::Hold) | whoever takes an image for itself |
//! | `/holds/ID/alive` | session, bound to its lease | the same, as long as it lives |
//! | `/nodes/ID` | [`Node`] | that node, at start |
//! | `/disks/UUID` | [`DiskRecord`] | the disk's node, at start and once a minute, or each second for an only copy; `disk retire` |
//! | `/new-disks/ID/UUID` | [`NewDisk`] | `disk add` / `replace`; gone when the running node has taken the disk |
//! | `/live/ID` | [`Live`], bound to the node's lease, in memory | that node, at start |
//! | `/stats/ID` | [`NodeStats`], bound to the node's lease, in memory | that node, when it changes |
//! | `/pg/POOL/INDEX` | [`PgRecord`] | the director; the primary for `in_sync` |
//! | `/scrub/POOL/INDEX` | [`ScrubRecord`] | the primary's node after a scrub; whoever wants one |
//! | `/drain/ID` | [`Drain`] | `node drain`; gone with `node undrain` |
//! | `/out/ID` | `true` | the reconciler, when a node has been down for too long; `node rm` |
//! | `/voters-wanted` | a number | `cluster create`; the reconciler, before it reduces the voters for lack of nodes |
//! | `/join-tokens/SECRET` | expiry and uses left | `cluster create` / `token` / `join` |
//! | `/joined/ID` | host and address | `cluster join`; gone with `node rm` |
//! | `/last-node` | the highest number given out | `cluster join`, `node rm` |
//! | `/guard` | `true` | every transaction that takes redundancy away or needs room for it |
//! | `/settings` | [`Settings`] | `set` / `unset` |
//! | `/image-users/IMAGE/SESSION` | [`ImageUser`](crate::ImageUser) | nobody: see `users` |
//!
//! `layers` has the keys of snapshots and clones.
//! Numbers in keys are written with fixed width (`key::*`), so that key order is number order.

use super::cluster_network::ClusterNetwork;
use super::failure::DiskFailure;
use super::features::{Announcement, Feature, Unsupported};
pub use super::pg_record::PgRecord;
use super::state::SliceCondition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::shard::Code;
use wire::{ClusterId, DiskUuid, Epoch, ImageId, NodeId, ObjectId, PgId, PoolId, SessionId, SliceId};

/// Most PGs of a pool: each is a key of the metadata store, and an assignment must end within seconds.
pub const PG_COUNT_MAX: u32 = 131_072;

pub mod key;

/// The cluster as a whole.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cluster {
    /// Drawn when the cluster was created.
    pub id: ClusterId,
    /// Creation time, milliseconds since 1970.
    pub created_ms: u64,
}

/// The next free identifiers; never reused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NextId {
    /// Next pool.
    pub pool: PoolId,
    /// Next image.
    pub image: ImageId,
}

impl Default for NextId {
    fn default() -> Self {
        Self { pool: PoolId(1), image: ImageId(1) }
    }
}

/// What two copies of an object may not share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FailureDomain {
    /// A host (a node).
    #[default]
    Host,
    /// A disk: for tests and single-host installations.
    Disk,
}

/// A pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Pool {
    /// Its number.
    pub id: PoolId,
    /// Its name.
    pub name: String,
    /// Members of each PG: copies of each object, or its shards.
    pub copies: u8,
    /// A PG with fewer live members serves nothing. In a coded pool, distinct positions count.
    pub min_copies: u8,
    /// Its erasure code, for good; `None`: it is replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
    /// Placement groups.
    pub pg_count: u32,
    /// What copies may not share.
    #[serde(default)]
    pub failure_domain: FailureDomain,
    /// The pool is being removed; its PGs go when no image is left.
    #[serde(default)]
    pub removing: bool,
    /// How often its PGs are scrubbed.
    #[serde(default)]
    pub scrub: ScrubPlan,
}

impl Pool {
    /// The minimum of a pool with this many copies, unless another one is asked for.
    pub fn majority(copies: u8) -> u8 {
        copies / 2 + 1
    }

    /// The same with a code: a write survives the loss of one more shard, unless that would leave no host free to fail.
    pub fn usual_minimum(code: Code) -> u8 {
        code.data() + u8::from(code.parity() > 1)
    }
}

/// How often each PG of a pool is scrubbed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ScrubPlan {
    /// Seconds between two light scrubs (versions and presence); 0: none.
    pub light_secs: u64,
    /// Seconds between two deep scrubs (every block of every copy); 0: none.
    pub deep_secs: u64,
}

impl Default for ScrubPlan {
    /// Light every day, deep every week.
    fn default() -> Self {
        Self { light_secs: 24 * 3600, deep_secs: 7 * 24 * 3600 }
    }
}

/// When a PG was scrubbed and what that showed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ScrubRecord {
    /// End of the last scrub of any depth, milliseconds since 1970; 0: never.
    #[serde(default)]
    pub light_ms: u64,
    /// End of the last deep scrub.
    #[serde(default)]
    pub deep_ms: u64,
    /// Objects that the last scrub looked at.
    #[serde(default)]
    pub objects: u64,
    /// Of these, the ones with a bad or different copy. They were given to recovery.
    #[serde(default)]
    pub errors: u64,
    /// Somebody wants one now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<ScrubDepth>,
}

/// How thoroughly a scrub looks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ScrubDepth {
    /// Versions and presence.
    Light,
    /// Every copy is read and compared with its checksums, and these with each other.
    Deep,
}

/// An image (virtual disk).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Image {
    /// Its number.
    pub id: ImageId,
    /// Its name.
    pub name: String,
    /// Where its objects live.
    pub pool: PoolId,
    /// The pool that holds the names of a file system or a store, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names_pool: Option<PoolId>,
    /// Size in bytes, a multiple of 4096.
    pub size_bytes: u64,
    /// It cannot be opened: its removal has begun or, with `importing`, its import has not ended.
    #[serde(default)]
    pub removing: bool,
    /// Its data is still to come. It is always stored together with `removing`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub importing: bool,
    /// It is the copy of an image at another site, and stays `importing` until it is promoted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Creation time, milliseconds since 1970.
    #[serde(default)]
    pub created_ms: u64,
    /// How much each client may do with it.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// Its former size, until the data between the two ends is erased. It cannot grow before that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shrinking_from: Option<u64>,
    /// Its length as a disk, where that is a multiple of 512 only. `size_bytes` is this, rounded up to whole blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_bytes: Option<u64>,
    /// A restore could not bring it back. It is always stored together with `removing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<super::restored::Damage>,
}

/// How much each client may do with an image. 0 is not a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Limits {
    /// Operations per second.
    #[serde(default)]
    pub iops: u64,
    /// Bytes per second.
    #[serde(default)]
    pub bytes_per_second: u64,
    /// Seconds' worth of both that may be used at once after a pause; 0: one.
    #[serde(default)]
    pub burst_s: u32,
}

impl Limits {
    /// Whether there are none.
    pub fn is_none(&self) -> bool {
        self.iops == 0 && self.bytes_per_second == 0
    }
}

/// What may be done with an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ImageState {
    /// It can be opened.
    Ready,
    /// An import fills it, or was cut off.
    Importing,
    /// Its removal has begun and is to be finished.
    Removing,
    /// It is in the trash, and can be restored.
    Trashed,
    /// A restore could not bring it back: it can only be removed.
    Damaged,
}

impl Image {
    /// Its length as a disk: what a guest sees, and what is exported.
    pub fn disk_bytes(&self) -> u64 {
        let is_current =
            |exact: &u64| exact.checked_next_multiple_of(wire::BLOCK_BYTES as u64) == Some(self.size_bytes);
        self.exact_bytes.filter(is_current).unwrap_or(self.size_bytes)
    }

    /// What may be done with it.
    pub fn state(&self) -> ImageState {
        match (self.removing, self.importing) {
            _ if self.damaged.is_some() => ImageState::Damaged,
            (false, _) => ImageState::Ready,
            (true, true) => ImageState::Importing,
            (true, false) if self.name.starts_with(super::layers::TRASH) => ImageState::Trashed,
            (true, false) => ImageState::Removing,
        }
    }
}

impl std::fmt::Display for ImageState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Ready => "ready",
            Self::Importing => "importing",
            Self::Removing => "removing",
            Self::Trashed => "trashed",
            Self::Damaged => "damaged",
        })
    }
}

/// A slice of a disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Slice {
    /// Its number.
    pub id: SliceId,
    /// Index into the node's `cores`: the core that owns it.
    pub core: u16,
    /// Usable bytes: its placement weight.
    pub size_bytes: u64,
}

/// A disk of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    /// Its identity.
    pub uuid: DiskUuid,
    /// Where its node finds it: a device or a file.
    #[serde(default)]
    pub path: String,
    /// Its slices.
    pub slices: Vec<Slice>,
}

/// A disk that a running node is to take.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewDisk {
    /// Where it is on the node.
    pub path: String,
    /// The node does not take it, and why: for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

/// What the cluster remembers of a disk, for as long as there is a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskRecord {
    /// The node that it belongs to.
    pub node: NodeId,
    /// The process that used it last.
    pub process: SessionId,
    /// How far each of its slices is known to have come.
    pub slices: Vec<SliceMark>,
    /// It has been replaced, and must not serve again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired: Option<Retired>,
    /// It has gone back in time, and not all its copies are recovered yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone_back: bool,
    /// A person gives up what it lacks if it comes back older than it was, and nobody else has that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_old: bool,
}

/// How far a slice is known to have come. One that does not continue from there is an older copy of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SliceMark {
    /// Its number.
    pub slice: SliceId,
    /// How far it has come (`store::generation`). It is 0 if that is not known.
    pub generation: u64,
    /// The last commit that it is known to have made durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogMark>,
}

/// A commit of a slice's log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LogMark {
    /// How often the slice had been opened when it wrote the commit.
    pub incarnation: u64,
    /// The commit's number.
    pub commit: u64,
}

/// A disk's end.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Retired {
    /// When, milliseconds since 1970: for people.
    pub at_ms: u64,
    /// The disk that took its place, if one did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<DiskUuid>,
    /// What it held alone is given up: its PGs continue with what others have of them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loss_accepted: bool,
}

/// A node as it registered at its last start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// Host name: the failure domain.
    pub host: String,
    /// Where its control core listens.
    pub control: SocketAddr,
    /// Where each data core listens.
    pub cores: Vec<SocketAddr>,
    /// Where they also listen for other nodes, if it has a cluster network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_network: Option<ClusterNetwork>,
    /// Where it answers people and Prometheus (`/metrics`, `/links`), if anywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
    /// Its disks.
    pub disks: Vec<Disk>,
    /// Software version.
    #[serde(default)]
    pub version: String,
    /// Disks of its configuration that it had to start without, and why: for people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The size of its metadata region. Records from before 0.12.0 lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta_bytes: Option<u64>,
}

impl Node {
    /// Where the data cores of `peer` reach those of this node.
    pub fn cores_for(&self, peer: &Node) -> &[SocketAddr] {
        match (&self.cluster_network, &peer.cluster_network) {
            (Some(own), Some(theirs)) if own.is_shared_with(theirs) => &own.cores,
            _ => &self.cores,
        }
    }

    /// The addresses of its data cores in both networks.
    pub fn data_addresses(&self) -> impl Iterator<Item = &SocketAddr> {
        self.cores.iter().chain(self.cluster_network.iter().flat_map(|network| &network.cores))
    }

    /// Why it has started without a disk, for people.
    pub fn problem_of(&self, disk: &Disk) -> Option<&str> {
        self.problems.iter().find_map(|problem| problem.strip_prefix(disk.path.as_str())?.strip_prefix(": "))
    }

    /// Refuses a feature that this node lacks. `live` is `None` while the node is down, and its last version decides then.
    pub fn require(&self, feature: Feature, live: Option<&Live>) -> Result<(), Unsupported> {
        let has_feature = match live {
            Some(live) => live.announcement.has(feature),
            None => feature.is_in(&self.version),
        };
        if has_feature {
            Ok(())
        } else {
            Err(Unsupported { feature: feature.name.to_owned(), node: self.id })
        }
    }

    /// The slices of all its disks.
    pub fn slices(&self) -> impl Iterator<Item = SliceId> + '_ {
        self.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.id)
    }
}

/// A node is up: the key exists while its lease does.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Live {
    /// The running process. A new session means that everything in memory was lost.
    pub session: SessionId,
    /// The first session of the process, if it has lost a lease since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_session: Option<SessionId>,
    /// Slices of the node that cannot serve: not opened, or failed since. Their core has given them up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<SliceId>,
    /// Slices whose disk is still being opened. They do not serve, and keep their copies. The stored value also lists them as
    /// `failed`, since clients read only that list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opening: Vec<SliceId>,
    /// The features of the process.
    #[serde(flatten)]
    pub announcement: Announcement,
    /// Slices of the node that may hold the only copy of something, and will soon be of no use: copies leave them first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<SliceId>,
    /// Those of `failing` whose disk is suspect for its read errors. They stay in their PGs until they are replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub worn: Vec<SliceId>,
    /// Those of `failing` whose disk is suspect for being slow. They act only where a PG needs them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow: Vec<SliceId>,
    /// Slices of the node that have reached the threshold `full`: clients are to put nothing more on them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full: Vec<SliceId>,
    /// The process is about to stop cleanly: it still answers for its PGs, and others take them over now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// Why the node cannot write its metadata region. It follows another voter meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_vote: Option<String>,
    /// A file of this node with committed changes of the metadata that the other voters have lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged_metadata: Option<String>,
    /// Disks that are larger than when they were prepared, and by how many bytes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub grown: BTreeMap<DiskUuid, u64>,
    /// Slices whose index has outgrown their share of an SSD.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssd_share_full: Vec<SliceId>,
    /// How full this voter's metadata store is, once it is nearly full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_percent: Option<u8>,
}

impl Live {
    /// Names the process across the leases that it loses.
    pub fn process(&self) -> SessionId {
        self.first_session.unwrap_or(self.session)
    }

    /// Whether the process runs a release older than `Release::FLOOR`.
    pub fn is_below_floor(&self) -> bool {
        self.announcement.is_below_floor
    }
}

/// What a drained node gives away.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DrainScope {
    /// Its primaries; it keeps its copies (maintenance).
    Primaries,
    /// Its copies too, as far as the failure domains of the other nodes allow.
    Everything,
}

/// A node that is to give away what it has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Drain {
    /// What.
    pub scope: DrainScope,
    /// Since when, milliseconds since 1970; for people.
    #[serde(default)]
    pub since_ms: u64,
    /// Planned maintenance: the node may be down for this many seconds before it is marked out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_s: Option<u64>,
}

/// What an administrator has decided for the whole cluster. A missing key means the defaults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Settings {
    /// No recovery in the background where copies are lacking. A write still recovers its object first.
    pub norecover: bool,
    /// No copying in the background where all copies are there and only in the wrong place.
    pub norebalance: bool,
    /// No scrubs by schedule; those asked for are made.
    pub noscrub: bool,
    /// Nodes that are down keep their copies and votes, however long it takes.
    pub noout: bool,
    /// Seconds for which a node may be down before others take its copies and its vote.
    pub out_after_s: u64,
    /// A slice that is so full is warned of.
    pub nearfull_percent: u8,
    /// A slice that is so full takes no objects from recovery in the background.
    pub backfillfull_percent: u8,
    /// Clients' writes that need more space are refused where a copy lies on a slice that is so full.
    pub full_percent: u8,
    /// Where a loss in a coded pool is accepted, older data shards stand in for the blocks that cannot be decoded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_stale: bool,
    /// Who goes first where clients and recovery need the same core or disk.
    pub prefer: Preference,
    /// The bytes a second that all recovery in the background may copy; 0 for no limit.
    pub recovery_rate: u64,
}

/// Who goes first on a busy core or disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Preference {
    /// Recovery gets what clients leave, and a share of the rest.
    #[default]
    Clients,
    /// Recovery runs as if there were no clients.
    Recovery,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            norecover: false,
            norebalance: false,
            noscrub: false,
            noout: false,
            out_after_s: 600,
            nearfull_percent: 85,
            backfillfull_percent: 90,
            full_percent: 95,
            accept_stale: false,
            prefer: Preference::Clients,
            recovery_rate: 0,
        }
    }
}

impl Settings {
    /// Every flag by name, and whether it is set.
    pub fn flags(&self) -> [(&'static str, bool); 5] {
        [
            ("norecover", self.norecover),
            ("norebalance", self.norebalance),
            ("noscrub", self.noscrub),
            ("noout", self.noout),
            ("accept_stale", self.accept_stale),
        ]
    }

    /// Whether this many used bytes of that many are at least `percent`. A slice of no size is not full.
    pub fn reaches(used_bytes: u64, size_bytes: u64, percent: u8) -> bool {
        size_bytes > 0 && u128::from(used_bytes) * 100 >= u128::from(size_bytes) * u128::from(percent)
    }
}

/// What a node says about itself, for `status`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStats {
    /// PGs this node is primary of, by `POOL.INDEX`.
    pub pgs: BTreeMap<String, PgStat>,
    /// Its slices, by number.
    pub slices: BTreeMap<String, SliceStat>,
    /// Its wall clock when it said this, in milliseconds since 1970: see `control::clock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_ms: Option<u64>,
    /// Why it takes no further clients, if that is so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_met: Option<super::limits::LimitMet>,
    /// Whether it runs on epoll.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_io_uring: bool,
    /// The health of the NVMe drives beneath its disks, as far as it may read that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nvme: BTreeMap<DiskUuid, super::nvme::NvmeHealth>,
    /// The object copies that its primaries have lately recovered in a minute, while some are missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_per_minute: Option<std::num::NonZeroU64>,
    /// The object copies that its primaries have made since the cluster last had none to make.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<std::num::NonZeroU64>,
    /// What the copy of the metadata on its disks lacks, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_gaps: Option<super::restored::CopyGaps>,
}

/// A PG as its primary sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PgStat {
    /// `active`, `peering`, `incomplete`…, with flags after `+`: `active+clean`, `active+degraded`.
    pub state: String,
    /// Epoch it is in that state.
    pub epoch: Epoch,
    /// Objects.
    pub objects: u64,
    /// Bytes written in them, counted once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Object copies still to be recovered.
    pub missing: u64,
}

/// A slice as its owner sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SliceStat {
    /// Bytes it can hold.
    pub size_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Objects.
    pub objects: u64,
    /// Time its device needs for one operation while it is busy, in microseconds, rounded up to a power of
    /// two; 0 before there was any.
    #[serde(default)]
    pub service_us: u64,
    /// Reads that failed lately, as far as not forgotten.
    #[serde(default)]
    pub read_errors: u64,
    /// The share of the recent time for which its disk has stalled beyond what its load explains, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_percent: Option<u8>,
    /// It is erasing orphans: objects of removed images.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub erasing: bool,
    /// Its memory. Earlier nodes do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<super::memory::Memory>,
    /// How much of its index has been read, while it is being opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opening_percent: Option<u8>,
    /// Its index has outgrown its share of an SSD.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ssd_share_full: bool,
    /// It serves, and is full because the file system beneath its disk is. What it cannot use counts as used.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_space: bool,
    /// `open`, `failing: …`, `failed: …`.
    pub state: String,
    /// The code of the reason in `state`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<DiskFailure>,
}

impl SliceStat {
    /// Why it has failed or is failing.
    pub fn failure(&self) -> Option<DiskFailure> {
        let has_failed = matches!(self.state(), SliceCondition::Failed(_) | SliceCondition::Failing(_));
        has_failed.then(|| self.code.unwrap_or(DiskFailure::Other))
    }

    /// Its state, parsed.
    pub fn state(&self) -> SliceCondition<'_> {
        SliceCondition::parse(&self.state)
    }

    /// Whether it serves, but will soon take no more changes: its copies are to be made elsewhere.
    pub fn is_failing(&self) -> bool {
        matches!(self.state(), SliceCondition::Failing(_))
    }

    /// Whether it serves.
    pub fn is_open(&self) -> bool {
        matches!(self.state(), SliceCondition::Open | SliceCondition::Failing(_))
    }
}

/// Objects that follow each other in a PG before the next PG is chosen: 4 MiB, so that sequential I/O
/// keeps few connections busy at a time and still spreads over all PGs.
pub const PG_STRIPE_OBJECTS: u64 = 32;

/// The PG of an object: the same for all of its stack.
pub fn pg_of(object: ObjectId, pg_count: u32) -> PgId {
    let hash = mix(object.image.base().0, object.index / PG_STRIPE_OBJECTS, u64::from(object.pool.0));
    PgId { pool: object.pool, index: (hash % u64::from(pg_count.max(1))) as u32 }
}

/// A well mixed number from three, the same on every machine. Where objects lie depends on it, so it never changes.
pub(crate) fn mix(seed: u64, a: u64, b: u64) -> u64 {
    let mut hash = seed ^ 0x9e37_79b9_7f4a_7c15;
    for word in [a, b] {
        // splitmix64's finalizer: published by Vigna as a good 64-bit mixer.
        hash = hash.wrapping_add(word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^= hash >> 31;
    }
    hash
}
