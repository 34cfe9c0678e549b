//! How a control core is set up, its bounds, and why it may end.

mod status;

pub use status::{Awaited, ControlStatus, Phase, StatusInner};

use crate::planted::Planted;
use crate::thresholds::Thresholds;
use placement::{Disk, Slice};
use prometheus::Registry;
use reactor::DiskIndex;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use thiserror::Error;
use wire::{ClusterId, DiskUuid, GroupId, NodeId, Revision, SessionId, SliceId};

/// The connections of which a restricted key gets its share. Administrators and nodes may have more.
pub const CONNS_MAX: usize = 4_096;
/// Metadata requests of one connection in flight.
pub const CONN_REQUESTS_MAX: usize = 64;
/// Metadata requests of all connections in flight: the voter takes 256, the node's own need room.
pub const CLIENT_REQUESTS_MAX: usize = 192;
/// Bytes of one prefix: the longest key.
pub const PREFIX_BYTES_MAX: usize = 512;
/// Bytes of keys and values in one part of a snapshot: a quarter of what a frame may hold, so that
/// encoding one takes far less than a millisecond.
pub const SNAPSHOT_PART_BYTES: usize = 256 * 1024;
/// Keys in one part of a snapshot: an encoded key costs some 60 bytes besides its text.
pub const SNAPSHOT_PART_ITEMS: usize = 2_000;
/// Snapshot parts sent to one connection in one step.
pub const PARTS_PER_STEP: usize = 2;
/// Messages that may wait for one connection besides what the transport queues; beyond it the peer is
/// too slow and is disconnected. It will subscribe again and get a snapshot.
pub const OUTBOX_FRAMES_MAX: usize = 4_096;
/// Bytes that may wait for one connection, with the same consequence.
pub const OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Snapshots that one connection may have asked for and not received.
pub const SNAPSHOTS_MAX: usize = 4;
/// PG maps resolved in one step: some microseconds each.
pub const FEEDS_PER_STEP: usize = 128;
/// Messages to one data core that may wait for room in its ring before no more are made.
pub const FEED_BACKLOG: usize = 512;
/// Primaries' requests that may wait; data cores repeat theirs.
pub const PG_REQUESTS_MAX: usize = 65_536;
/// Requests in one transaction.
pub const PG_REQUESTS_PER_TXN: usize = 64;
/// Transactions of requests on their way at once.
pub const PG_REQUEST_TXNS_MAX: usize = 16;

/// Where a voter keeps the metadata store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MetaRegion {
    /// The disk, an index of this core's environment.
    pub disk: DiskIndex,
    /// Start in bytes, a multiple of 4096.
    pub offset: u64,
    /// Length in bytes, see `consensus::REGION_BYTES_DEFAULT`.
    pub len: u64,
    /// The length that is assumed for a voter whose record does not state its own, as those stored by early releases.
    pub assumed_len: u64,
}

/// A voter of the metadata group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// Its control core's address.
    pub addr: SocketAddr,
}

/// What a disk remembers of the metadata that speaks of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskLabel {
    /// The disk.
    pub disk: DiskUuid,
    /// The metadata group.
    pub group: GroupId,
    /// A revision that its metadata had.
    pub revision: Revision,
    /// Its voters at that time.
    pub voters: Vec<Voter>,
}

/// Writes the page `/links`: the connections of all cores of the node, as JSON. What they are only the environment
/// knows.
#[derive(Clone)]
pub struct LinksPage(Arc<dyn Fn() -> String + Send + Sync>);

impl LinksPage {
    /// The page that `write` writes.
    pub fn new(write: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self(Arc::new(write))
    }

    /// The page as of now.
    pub fn text(&self) -> String {
        (self.0)()
    }
}

/// Something that a node had to start without.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartupProblem {
    /// The path of the disk that it is about, if it is one: solved when the node takes that.
    pub disk: Option<String>,
    /// What is wrong.
    pub what: String,
    /// The same for programs.
    pub cause: StartupCause,
}

/// The causes of a `StartupProblem` that are told apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartupCause {
    /// The disk is there, but the SSD in front of it is not.
    MissingSsd,
    /// The disk is there, but does not answer.
    HungDisk,
    /// Anything else.
    Other,
}

/// Everything a control core must know.
#[derive(Clone)]
pub struct ControlConfig {
    /// This node; not 0.
    pub node: NodeId,
    /// Its host: the failure domain.
    pub host: String,
    /// The cluster that the node's disks belong to. The first voters create it in the metadata store; a
    /// store of another cluster is refused.
    pub cluster: ClusterId,
    /// Where to listen for clients and other nodes; port 0 lets the kernel choose.
    pub control_listen: SocketAddr,
    /// The address under which others reach this node; replaces an unspecified one in what is published.
    pub advertise: IpAddr,
    /// The cluster network, with this node's address in it.
    pub cluster_network: Option<placement::files::Network>,
    /// Where to serve `/metrics`, if anywhere.
    pub http_listen: Option<SocketAddr>,
    /// What requests for those pages have to show, if anything.
    pub metrics_token: Option<wire::pages::BearerToken>,
    /// Whether the node runs on epoll, which `status` tells.
    pub lacks_io_uring: bool,
    /// What `/links` shows; made by whoever assembles the node.
    pub links: Option<LinksPage>,
    /// The nodes that found the metadata group together, 1, 3, 5 or 7 of them; later those to ask first who its voters are.
    pub voters: Vec<Voter>,
    /// Where this node keeps the metadata store; needed when it is a voter or may become one.
    pub meta: Option<MetaRegion>,
    /// Data cores of this node: cores 0 up to this.
    pub data_cores: u16,
    /// The node's disks; the slices' sizes are replaced by what their stores say.
    pub disks: Vec<Disk>,
    /// The labels of the disks that have belonged to a metadata group.
    pub disk_labels: Vec<DiskLabel>,
    /// The voters that the node knew last, also if all its disks are new. They are only addresses to try.
    pub last_voters: Vec<Voter>,
    /// What is wrong with the node since its start, for people; published with its record.
    pub problems: Vec<StartupProblem>,
    /// The first session; drawn from the environment when absent.
    pub session: Option<SessionId>,
    /// Time to live of the node's lease, usually `LEASE_TTL_MS`.
    pub lease_ttl_ms: u64,
    /// Time between renewals, usually `LEASE_RENEW_MS`.
    pub lease_renew_ms: u64,
    /// Whether hosts and disks that keep stalling become suspect. It is off only in tests whose nodes compete for processors.
    pub judges_slowness: bool,
    /// The sizes of steps, keys and pages, usually `Thresholds::DEFAULT`.
    pub thresholds: Thresholds,
    /// What `/metrics` shows; the data cores' metrics are registered here by whoever assembles the node.
    pub registry: Registry,
    /// Where the control core publishes its state for the node's other threads.
    pub status: Arc<ControlStatus>,
    /// Software version.
    pub version: String,
    /// Deliberate bugs of this package, for the simulator.
    pub planted: Planted,
    /// Deliberate bugs of the metadata store, for the simulator.
    pub meta_planted: consensus::planted::Planted,
}

impl ControlConfig {
    /// The slices of all the node's disks.
    pub(crate) fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.disks.iter().flat_map(|disk| &disk.slices)
    }

    pub(crate) fn disk(&self, uuid: DiskUuid) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.uuid == uuid)
    }

    pub(crate) fn disk_of(&self, slice: SliceId) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.slices.iter().any(|own| own.id == slice))
    }
}

/// Why a node cannot continue.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ControlError {
    /// An address cannot be listened on.
    #[error("cannot listen on {at}: {why}; is another node running here?")]
    Listen {
        /// The address.
        at: SocketAddr,
        /// Why not.
        why: String,
    },
    /// The metadata store belongs to another cluster.
    #[error(
        "this node's disks belong to cluster {own}, the metadata store to cluster {theirs}: check the \
         addresses of the voters, or prepare the disks for that cluster"
    )]
    OtherCluster {
        /// The cluster of the disks.
        own: ClusterId,
        /// The cluster of the store.
        theirs: ClusterId,
    },
    /// Somebody else runs under this node's number.
    #[error(
        "node {node} is already running on host {host} ({control}), with other disks or with copies of these: \
         give this node a number and disks of its own"
    )]
    NodeInUse {
        /// The number.
        node: NodeId,
        /// The other's host.
        host: String,
        /// The other's address.
        control: SocketAddr,
    },
    /// Another node runs a release below the floor.
    #[error("node {0} runs a release older than {floor}: {step}", floor = wire::Release::FLOOR, step = wire::release::NODE_UPGRADE_STEP)]
    OlderNode(NodeId),
    /// The node was drained and removed.
    #[error(
        "node {0} was removed from its cluster. Disable its service, or make it a member again: run `drystone cluster token` on \
         another node, and the command that this prints here"
    )]
    Removed(NodeId),
    /// All of the node's disks belong to others.
    #[error("none of the disks that this node was started with are its own: {0}")]
    Disks(String),
    /// The cluster is closed, and the node has no secret.
    #[error(
        "the cluster is closed, and the file `secret` is missing in this node's data_dir: copy it from another node, or \
         run `drystone cluster join HOST --token TOKEN` here"
    )]
    NoSecret,
    /// The configuration is invalid.
    #[error("bad configuration: {0}")]
    Config(&'static str),
    /// The voters have lost changes that this process has acted on.
    #[error("the metadata has lost changes that this node has acted on: start the node again")]
    MetadataRolledBack,
    /// The metadata voter has stopped.
    #[error("metadata store: {0}")]
    Meta(#[from] consensus::MetaError),
}
