//! Requests of clients that have waited for long, and for whom; and the nodes and leaders that clients miss.
//!
//! A client sends a [`StallReport`] to the node that it follows the map through. That node publishes what all its clients report as
//! [`NodeStalls`]. The key is bound to the node's lease, so it takes no room in the metadata's region, and it is absent while all is well.

use super::connectivity::LinkFault;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use wire::{ImageId, NodeId, PoolId};

/// The prefix of [`NodeStalls`].
pub const CLIENT_STALLS: &str = "/client-stalls/";

/// A request is stalled when it has waited for this long.
pub const STALL_MS: u64 = 10_000;
/// How often a client repeats its report.
pub const REPORT_INTERVAL_MS: u64 = 3_000;
/// How long a report counts. This ends the reports of a client that is frozen, or whose host has vanished.
pub const REPORT_TTL_MS: u64 = 10_000;
/// The most blockers in one report.
pub const BLOCKERS_MAX: usize = 8;
/// The most misses in one report.
pub const MISSES_MAX: usize = 32;
/// The most images that are named for one blocker.
pub const NAMED_IMAGES_MAX: usize = 8;

/// The key of a node's [`NodeStalls`].
pub fn client_stalls_key(node: NodeId) -> String {
    format!("{CLIENT_STALLS}{:010}", node.0)
}

/// Whom a request waits for, as its client sees it. What only a client can know comes first, since bounds cut off the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Blocker {
    /// The client's process has reached its limit on open files, and cannot connect.
    OpenFiles { limit: u64 },
    /// The same for its limit on connections.
    Connections { limit: u64 },
    /// The client gets no working connection to a data core of this node.
    UnreachableNode { node: NodeId },
    /// The client gets no working connection to the volume's leader.
    UnreachableLeader { address: SocketAddr },
    /// The node is connected, and keeps the request or asks for it again. The PG belongs to this pool.
    Node { node: NodeId, pool: PoolId },
    /// The volume's leader has the request. It has no address if it runs in the client's own process.
    Leader { address: Option<SocketAddr> },
    /// A PG of this pool has no primary.
    NoPrimary { pool: PoolId },
    /// The client needs an answer of the metadata store.
    Metadata,
    /// The request is behind others in the client, or with another of its threads.
    Queue,
    /// The volume has no leader.
    NoLeader { volume: ImageId },
    /// The pool is full, or the image has reached a quota.
    Space { pool: PoolId },
    /// Something that only a later release knows.
    #[serde(other)]
    Unknown,
}

/// It continues the words "waits for".
impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OpenFiles { limit } => {
                write!(f, "a socket, as the client is at its limit of {limit} open files")
            }
            Self::Connections { limit } => {
                write!(f, "a socket, as the client is at its limit of {limit} connections")
            }
            Self::UnreachableNode { node } => write!(f, "node {node}, which the client cannot reach"),
            Self::UnreachableLeader { address } => {
                write!(f, "the leader at {address}, which the client cannot reach")
            }
            Self::Node { node, .. } => write!(f, "an answer from node {node}"),
            Self::Leader { address: Some(address) } => write!(f, "an answer from the leader at {address}"),
            Self::Leader { address: None } => f.write_str("an answer from the leader in the same process"),
            Self::NoPrimary { .. } => f.write_str("a placement group that has no primary"),
            Self::Metadata => f.write_str("the cluster's metadata"),
            Self::Queue => f.write_str("other requests or threads of the same program"),
            Self::NoLeader { .. } => f.write_str("a service to become the leader"),
            Self::Space { .. } => f.write_str("space in a full pool or quota"),
            Self::Unknown => f.write_str("something that this release does not know"),
        }
    }
}

/// The stalled requests that wait for one blocker.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StalledRequests {
    pub blocker: Blocker,
    pub count: u32,
    /// How long the oldest has waited.
    pub waited_ms: u64,
    /// Their images, up to [`NAMED_IMAGES_MAX`].
    pub images: BTreeSet<ImageId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_more_images: bool,
}

impl StalledRequests {
    pub fn new(image: ImageId, blocker: Blocker, count: u32, waited_ms: u64) -> Self {
        Self { blocker, count, waited_ms, images: BTreeSet::from([image]), has_more_images: false }
    }

    /// Adds other requests with the same blocker.
    pub fn merge(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.waited_ms = self.waited_ms.max(other.waited_ms);
        self.has_more_images |= other.has_more_images;
        self.images.extend(&other.images);
        self.truncate_images();
    }

    /// Keeps the lowest numbers, so that the same images are named each time.
    pub fn truncate_images(&mut self) {
        while self.images.len() > NAMED_IMAGES_MAX {
            self.images.pop_last();
            self.has_more_images = true;
        }
    }

    /// The sentence of logs and problems. `blocker` describes `self.blocker`.
    pub fn describe(&self, name_of: impl Fn(ImageId) -> String, blocker: impl fmt::Display) -> String {
        let images = self.images.iter().map(|image| name_of(*image)).collect::<Vec<_>>().join(", ");
        let more = if self.has_more_images { " and others" } else { "" };
        let seconds = self.waited_ms / 1000;

        match self.count {
            1 => format!("a request to {images}{more} has waited {seconds} s for {blocker}"),
            count => {
                format!("{count} requests to {images}{more} have waited up to {seconds} s for {blocker}")
            }
        }
    }
}

/// The other end of a client's faulty link.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum MissTarget {
    /// Most nodes, so the fault is on the client's side.
    Cluster,
    Node {
        node: NodeId,
    },
    /// The service on this host, which leads the volume or has led it lately.
    Leader {
        volume: ImageId,
        host: String,
    },
}

impl MissTarget {
    pub fn node(&self) -> Option<NodeId> {
        if let Self::Node { node } = self { Some(*node) } else { None }
    }

    pub fn volume(&self) -> Option<ImageId> {
        if let Self::Leader { volume, .. } = self { Some(*volume) } else { None }
    }
}

impl fmt::Display for MissTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("most nodes"),
            Self::Node { node } => write!(f, "node {node}"),
            Self::Leader { host, .. } => write!(f, "the leader on {host}"),
        }
    }
}

/// A link that a client's probes have shown to be faulty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Miss {
    pub target: MissTarget,
    pub fault: LinkFault,
    /// The client was served until the leader moved there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_after_move: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientMiss {
    pub reporter: Reporter,
    pub miss: Miss,
}

/// All stalled requests of a client. It replaces the connection's last report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StallReport {
    pub stalls: Vec<StalledRequests>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub misses: Vec<Miss>,
}

impl StallReport {
    pub fn is_empty(&self) -> bool {
        self.stalls.is_empty() && self.misses.is_empty()
    }
}

/// Who has sent a report. The node vouches for key and address; the rest is the client's word.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Reporter {
    /// The name of its key, if that is less than an administrator's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restricted_key: Option<String>,
    pub address: IpAddr,
    pub host: String,
    pub program: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientStall {
    pub reporter: Reporter,
    pub requests: StalledRequests,
}

/// What the clients of one node report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStalls {
    pub stalls: Vec<ClientStall>,
    /// The stalled requests for which there was no room here.
    #[serde(default)]
    pub omitted_requests: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub misses: Vec<ClientMiss>,
}
