//! How a control core is set up, its bounds, and what it tells whoever assembled the node.

use crate::copies::{CopyPart, MetaCopy, PARTS_WAITING_MAX};
use crate::planted::Planted;
use crate::restored::Journal;
use crate::restored::{Backup, Catalogue};
use collections::SortedMap;
use placement::layout::DiskTraits;
use placement::restored::CopyGaps;
use placement::{Disk, Slice};
use prometheus::Registry;
use reactor::DiskIndex;
use std::collections::VecDeque;
use std::fmt::{self, Display, Formatter};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use thiserror::Error;
use wire::access::NodeSecrets;
use wire::{ClusterId, DiskUuid, GroupId, NodeId, Revision, SessionId, SliceId};

/// Time to live of a node's lease, in milliseconds. A dead node is replaced after at most this, an election where it
/// led the metadata, and one transaction, and clients have to continue within a second. A shorter one would put out nodes
/// that are only late: a virtual machine that is moved stands still for a few hundred milliseconds.
pub const LEASE_TTL_MS: u64 = 800;
/// Time between two renewals, in milliseconds: two in a row may be lost without a gap in authority.
pub const LEASE_RENEW_MS: u64 = 200;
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
/// First pause before a voter is connected again, in milliseconds.
pub const RECONNECT_MIN_MS: u64 = 20;
/// Longest pause before a voter is connected again: well below an election timeout.
pub const RECONNECT_MAX_MS: u64 = 200;
/// Housekeeping and metadata ticks, in milliseconds.
pub const TICK_MS: u64 = consensus::META_TICK_MS;
/// Shortest time between two writes of a statistics key, in milliseconds.
pub const STATS_INTERVAL_MS: u64 = 200;
/// PGs in one statistics key: some 110 bytes each, below a value's bound.
pub const STATS_PGS_PER_KEY: usize = 800;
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
/// How long a clean stop waits for others to take its PGs over, in milliseconds: some metadata transactions. Without a
/// director there is nobody to wait for.
pub const STOP_HAND_OVER_MS: u64 = 1_000;
/// How long a clean stop waits for the data cores, in milliseconds: they need 500 themselves.
pub const STOP_CORES_MS: u64 = 2_000;
/// How long a clean stop waits for the lease to be revoked and the others to take over, in milliseconds.
pub const STOP_LEAVE_MS: u64 = 1_000;

/// Where a voter keeps the metadata store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MetaRegion {
    /// The disk, an index of this core's environment.
    pub disk: DiskIndex,
    /// Start in bytes, a multiple of 4096.
    pub offset: u64,
    /// Length in bytes, see `consensus::REGION_BYTES_DEFAULT`.
    pub len: u64,
    /// The length that is assumed for a voter of a release that does not state its own.
    pub assumed_len: u64,
}

/// A voter of the metadata group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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

/// What a node waits for before it takes part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Awaited {
    /// Its own cores: not all of them listen yet.
    #[default]
    Cores,
    /// Its slices: opening one takes as long as reading what is known of its objects.
    Slices {
        /// Those that are open or have failed.
        open: usize,
        /// All of the node's slices.
        all: usize,
        /// How far they have come together.
        percent: u8,
    },
    /// Voters out of reach, while those in reach have no leader.
    Voters(Vec<Voter>),
    /// The metadata group: an election, or the answer to the registration.
    Metadata,
    /// Its metadata region, which cannot be written, while no other voter answers.
    Region(reactor::DiskError),
}

impl Display for Awaited {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cores => f.write_str("starting"),
            // The Ansible role and `cluster join` go on waiting while this changes.
            Self::Slices { open, all, percent } => {
                write!(f, "opening slices: {open} of {all} are open, {percent}% done")
            }
            Self::Voters(voters) => {
                let voters: Vec<String> =
                    voters.iter().map(|voter| format!("{} at {}", voter.node, voter.addr)).collect();
                write!(f, "waiting for voters {}", voters.join(", "))
            }
            Self::Metadata => f.write_str("waiting for the metadata group"),
            Self::Region(error) => {
                write!(f, "waiting until the metadata region in data_dir can be written: {error}")
            }
        }
    }
}

/// How far a control core is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Before the registration.
    Starting(Awaited),
    /// Registered: the node takes part.
    Registered,
    /// A stop was asked for.
    Stopping,
    /// Stopped cleanly.
    Stopped,
    /// Cannot continue.
    Failed(ControlError),
}

impl Default for Phase {
    fn default() -> Self {
        Self::Starting(Awaited::default())
    }
}

/// What others may know of a control core, from any thread.
#[derive(Debug, Default)]
pub struct ControlStatus(Mutex<StatusInner>);

/// The contents of `ControlStatus`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StatusInner {
    /// How far it is.
    pub phase: Phase,
    /// What keeps it from serving, at its start or later.
    pub awaited: Option<Awaited>,
    /// Paths of the configuration whose disks do not serve.
    pub missing_disks: Vec<String>,
    /// Where clients connect.
    pub control: Option<SocketAddr>,
    /// Where `/metrics` is.
    pub http: Option<SocketAddr>,
    /// This node leads the metadata group and directs the cluster.
    pub leading: bool,
    /// What whoever assembled the node is to do for images: nothing unless it leads.
    pub jobs: crate::problems::Jobs,
    /// The running session.
    pub session: Option<SessionId>,
    /// The metadata group, a revision of its metadata and its voters: whoever assembled the node writes them on its disks.
    pub label: Option<(GroupId, Revision, Vec<Voter>)>,
    /// The groups whose disks that group has inherited.
    pub succeeds: Vec<GroupId>,
    /// Slices that failed, with the reason.
    pub failed_slices: Vec<(SliceId, String)>,
    /// Disks that the node is to take while it runs, by number of the request: whoever assembled it opens each number once
    /// and answers with `ToControl::DiskOpened`.
    pub wanted_disks: Vec<(u64, String)>,
    /// The metadata, to be kept outside: whoever assembled the node takes it (`ControlStatus::take_copy_part`).
    pub copy_parts: VecDeque<Arc<CopyPart>>,
    /// What the disks had no room for (`ControlStatus::set_copy_gaps`).
    pub copy_gaps: Option<CopyGaps>,
    /// The revision of the last copy that the node's disks have got (`ControlStatus::kept_copy`).
    pub kept: Revision,
    /// Metadata with changes that the other voters have lost, until it is saved (`ControlStatus::saved_diverged`).
    pub diverged: Option<Arc<MetaCopy>>,
    /// A file with such metadata, while there is one (`ControlStatus::set_diverged_file`).
    pub diverged_file: Option<String>,
    /// The contents of those files, until the control core takes them (`ControlStatus::offer_diverged_state`).
    pub diverged_states: Vec<Arc<Backup>>,
    /// What the node's file of secrets is to say, until whoever assembled it has written that (`ControlStatus::kept_secrets`).
    pub secrets: Option<NodeSecrets>,
    /// What that file says, until the control core takes it (`ControlStatus::offer_secrets`).
    pub offered_secrets: Option<NodeSecrets>,
    /// The newest copy of the metadata on the node's disks, until the control core takes it (`ControlStatus::offer_catalogue`).
    pub catalogue: Option<Arc<Catalogue>>,
    /// The same for their journals (`ControlStatus::offer_journal`).
    pub journals: Vec<Arc<Journal>>,
    /// What the node has found out about its disks (`ControlStatus::offer_traits`).
    pub traits: SortedMap<DiskUuid, DiskTraits>,
}

impl ControlStatus {
    /// Each field is valid by itself, so a panic of another thread leaves nothing half done.
    pub(crate) fn lock(&self) -> MutexGuard<'_, StatusInner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the present state.
    pub fn get(&self) -> StatusInner {
        self.lock().clone()
    }

    /// Takes the next part of the metadata's copy. Each is returned once, and none may be skipped.
    pub fn take_copy_part(&self) -> Option<Arc<CopyPart>> {
        self.lock().copy_parts.pop_front()
    }

    /// Whether there is one to take.
    pub fn has_copy_parts(&self) -> bool {
        !self.lock().copy_parts.is_empty()
    }

    pub(crate) fn takes_copy_parts(&self) -> bool {
        self.lock().copy_parts.len() < PARTS_WAITING_MAX
    }

    /// Says what the copy on the disks lacks.
    pub fn set_copy_gaps(&self, gaps: Option<CopyGaps>) {
        self.set(|status| status.copy_gaps = gaps);
    }

    /// The copy of this revision is on all disks of the node that take it.
    pub fn kept_copy(&self, revision: Revision) {
        self.set(|status| status.kept = revision);
    }

    /// See `StatusInner::diverged`.
    pub fn diverged(&self) -> Option<Arc<MetaCopy>> {
        self.lock().diverged.clone()
    }

    /// The diverged metadata is durable outside the region.
    pub fn saved_diverged(&self) {
        self.lock().diverged = None;
    }

    /// Hands the control core the contents of such a file, so that it reports the images concerned.
    pub fn offer_diverged_state(&self, state: Backup) {
        self.lock().diverged_states.push(Arc::new(state));
    }

    pub(crate) fn take_diverged_states(&self) -> Vec<Arc<Backup>> {
        std::mem::take(&mut self.lock().diverged_states)
    }

    /// Sets the file that the node reports.
    pub fn set_diverged_file(&self, path: Option<String>) {
        self.lock().diverged_file = path;
    }

    /// Hands the control core the catalogue of one of its disks. To be called before the core hears of that disk.
    pub fn offer_catalogue(&self, backup: Backup) {
        let offered = Arc::new(Catalogue::new(backup));
        self.set(|status| status.catalogue = Some(Catalogue::newer(status.catalogue.take(), offered)));
    }

    /// The same for its journal, which is unpacked only if the metadata was restored.
    pub fn offer_journal(&self, journal: Journal) {
        journal.add_to(&mut self.lock().journals);
    }

    /// The newest revision of this group among what was offered and not yet taken.
    pub(crate) fn copied_revision(&self, group: GroupId) -> Option<Revision> {
        let status = self.lock();
        let of_journal = status.journals.iter().find(|journal| journal.state.group == Some(group));
        let of_catalogue = status.catalogue.as_ref().and_then(|catalogue| catalogue.revision_in(group));
        of_catalogue.max(of_journal.map(|journal| journal.state.revision))
    }

    /// Tells the control core a disk's class, and the SSD in front of it. To be called before the core hears of that disk.
    pub fn offer_traits(&self, disk: DiskUuid, traits: DiskTraits) {
        self.lock().traits.insert(disk, traits);
    }

    pub(crate) fn traits(&self, disk: DiskUuid) -> Option<DiskTraits> {
        self.lock().traits.get(&disk).cloned()
    }

    pub(crate) fn take_catalogue(&self) -> (Option<Arc<Catalogue>>, Vec<Arc<Journal>>) {
        let mut status = self.lock();
        (status.catalogue.take(), std::mem::take(&mut status.journals))
    }

    pub(crate) fn set(&self, change: impl FnOnce(&mut StatusInner)) {
        change(&mut self.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_named_with_their_addresses() {
        let voter = |id: u8| Voter { node: NodeId(id.into()), addr: ([10, 0, 0, id], 7700).into() };
        assert_eq!(
            Awaited::Voters(vec![voter(2), voter(3)]).to_string(),
            "waiting for voters 2 at 10.0.0.2:7700, 3 at 10.0.0.3:7700"
        );
    }
}
