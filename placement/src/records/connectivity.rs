//! Which nodes reach each other, and which the cluster continues without.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/link-reports/ID` | [`LinkReport`], bound to the node's lease | that node, while one of its links is faulty or it lacks descriptors |
//! | `/network-verdict` | [`NetworkVerdict`], bound to a lease that each leader renews | the node that leads the metadata |
//!
//! Both are kept in memory, so they need no space in the metadata's region. A sound cluster has neither.

use super::layout::Level;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use wire::{NodeId, SessionId};

/// The prefix of [`LinkReport`] keys.
pub const LINK_REPORTS: &str = "/link-reports/";
/// The key of the [`NetworkVerdict`].
pub const NETWORK_VERDICT: &str = "/network-verdict";
/// The most links that one [`Evidence`] names.
pub const EVIDENCE_LINKS_MAX: usize = 3;

/// The key of a node's [`LinkReport`].
pub fn link_report_key(node: NodeId) -> String {
    format!("{LINK_REPORTS}{:010}", node.0)
}

/// What is wrong with a link, the worst last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// Round trips take about this long.
    Late {
        ms: u32,
        /// Not all do: the peer is slow, and has kept probes waiting for this share of the time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stalled_percent: Option<u8>,
    },
    /// About this share of the packets is lost.
    Lossy { percent: u8 },
    /// It has failed several times lately.
    Flapping,
    /// The peer's kernel acknowledges packets, and one of its data cores does not answer.
    Unresponsive,
    /// Small packets pass, and those of the reporter's MTU do not. The MTU is 0 if it is not known.
    NoLargePackets { mtu: u32 },
    /// Nothing passes, in one direction or both.
    Silent,
}

impl LinkFault {
    /// Whether no data passes at all. Any other faulty link is only slow.
    pub fn is_cut(self) -> bool {
        matches!(self, Self::Unresponsive | Self::NoLargePackets { .. } | Self::Silent)
    }

    /// Whether the report says that the fault is the peer's, and not the reporter's.
    pub fn blames_peer(self) -> bool {
        matches!(self, Self::Unresponsive | Self::Late { stalled_percent: Some(_), .. })
    }
}

/// It continues the words "the link".
impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Late { ms, stalled_percent: None } => write!(f, "has a round-trip time of {ms} ms"),
            Self::Late { stalled_percent: Some(percent), .. } => {
                write!(f, "leads to a host that answers late for {percent} % of the time")
            }
            Self::Lossy { percent } => write!(f, "loses {percent} % of its packets"),
            Self::Flapping => f.write_str("is flapping"),
            Self::Unresponsive => f.write_str("leads to a data core that does not answer"),
            Self::NoLargePackets { mtu: 0 } => f.write_str("drops large packets"),
            Self::NoLargePackets { mtu } => write!(f, "drops packets of {mtu} bytes"),
            Self::Silent => f.write_str("passes no packets"),
        }
    }
}

/// The path that data takes between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkPath {
    #[default]
    Public,
    Cluster,
    Rdma,
}

/// A faulty link as one of its ends measures it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PeerFault {
    pub fault: LinkFault,
    pub path: LinkPath,
}

/// The faulty links of one node, by peer. A peer stays listed until probes of full size have shown the link to be sound.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LinkReport {
    pub peers: BTreeMap<NodeId, PeerFault>,
    /// The node has no file descriptor left, so it can neither make nor take a connection. That explains every cut link of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_descriptors: bool,
}

/// One entry of a [`LinkReport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FaultyLink {
    pub reporter: NodeId,
    pub peer: NodeId,
    pub fault: LinkFault,
    pub path: LinkPath,
}

/// Some faulty links. Each pair of nodes counts once.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Evidence {
    /// The worst first, up to [`EVIDENCE_LINKS_MAX`].
    pub links: Vec<FaultyLink>,
    /// How many there are in all.
    pub link_count: u32,
}

/// Why a node acts only in the PGs that need it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Exclusion {
    /// The process that it applies to: see [`Live::process`](crate::Live::process).
    pub process: SessionId,
    /// Its faulty links to the nodes that continue, when they were most numerous.
    pub evidence: Evidence,
    /// How often it had lost its lease in a short time, if it is flapping. Otherwise 0.
    pub lost_leases: u32,
    /// It lacked file descriptors when it was chosen, so the network is not at fault.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacked_descriptors: bool,
    /// It returns when it has been up, with sound links, for this long.
    pub probation_ms: u64,
    /// That time is running.
    pub is_on_probation: bool,
}

/// A rack, room or site.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExcludedDomain {
    pub level: Level,
    pub label: String,
}

/// What the leader concludes from all reports.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkVerdict {
    /// An excluded node may also be down.
    pub excluded: BTreeMap<NodeId, Exclusion>,
    /// The largest domain of several hosts whose nodes are all excluded or down.
    pub domain: Option<ExcludedDomain>,
    /// Slow links for which nobody is excluded, because half of the hosts or more would have to be.
    pub widespread: Option<Evidence>,
    /// The excluded nodes that still act in some PG, which would otherwise stop or have no redundancy.
    pub needed: BTreeSet<NodeId>,
    /// The PGs that have enough members up, of which none reaches enough of the others.
    pub partitioned_pgs: u32,
    /// The last probation of each node that has returned lately, in milliseconds. Its next one is twice as long.
    pub returned: BTreeMap<NodeId, u64>,
}
