//! The replies of `ls` and `info`, which the command line and the API share. Programs rely on these fields.

pub mod images;

use crate::health::NodeStatus;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::files::FsDetails;
use admin_cluster::state::ClusterState;
use admin_cluster::users::{self, QueryScope};
use meta::drains::PgCounts;
use placement::layout::Location;
use placement::{Drain, ImageUser, Node, PgRecord, PgStat, ScrubRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use wire::control::{VoterInfo, VoterRole};
use wire::{NodeId, PgId};

/// A node with its location, its state and its usage.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "NodeLine")]
pub struct ListedNode {
    #[serde(flatten)]
    pub node: Node,
    /// The labels of the node's rack, room and site.
    pub location: Location,
    /// Whether the node is up.
    pub up: bool,
    /// The progress of opening the node's disks, in percent. Absent unless some are being opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opening_percent: Option<u8>,
    /// Whether the node has been down for so long that data is placed without it.
    out: bool,
    /// Whether the cluster continues without the node, because its links are faulty.
    pub excluded: bool,
    /// Whether the node is a metadata voter.
    voter: bool,
    /// What the node is drained of. Null if it is not drained.
    pub drain: Option<Drain>,
    /// Whether the node still has some of what it is drained of.
    pub draining: bool,
    #[serde(flatten)]
    pub pg_counts: PgCounts,
    /// The total capacity of the node's slices, in bytes.
    pub size_bytes: u64,
    /// The used space of the node's slices, in bytes.
    pub used_bytes: u64,
}

impl ListedNode {
    fn new(state: &ClusterState, node: &Node) -> Self {
        let status = NodeStatus::new(state, node);
        Self {
            node: node.clone(),
            location: state.view.layout.nodes.get(&node.id).cloned().unwrap_or_default(),
            up: status.up,
            opening_percent: status.opening_percent,
            out: status.out,
            excluded: status.excluded,
            voter: state.roster.voters.contains(&node.id),
            drain: state.view.drains().get(&node.id).cloned(),
            draining: status.draining,
            pg_counts: state.pg_counts(node.id),
            size_bytes: status.size_bytes,
            used_bytes: status.used_bytes,
        }
    }
}

pub fn nodes(state: &ClusterState) -> Vec<ListedNode> {
    state.view.nodes().values().map(|node| ListedNode::new(state, node)).collect()
}

/// A placement group with its members, its state and its scrubs.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "PgLine")]
pub struct ListedPg {
    /// The placement group's ID.
    pub pg: PgId,
    #[serde(flatten)]
    pub record: PgRecord,
    /// The latest report of a primary. Null if there is none.
    pub stat: Option<PgStat>,
    /// The results of the last scrubs.
    pub scrub: ScrubRecord,
}

pub struct PgListing {
    pub pgs: Vec<ListedPg>,
    /// The state from which the list was made, so that a table can name the slices in it.
    pub state: ClusterState,
}

impl PgListing {
    /// Lists the placement groups of one pool, or of all.
    pub fn read(cluster: &mut Cluster, pool_name: Option<&str>) -> Result<Self, Error> {
        let pool = match pool_name {
            Some(name) => Some(cluster.pool(name)?.id),
            None => None,
        };
        let state = ClusterState::of_hardware(cluster)?;
        let mut scrubs = cluster.by_pg(key::SCRUBS, key::parse_scrub)?;

        let mut pgs = Vec::new();
        for (pg, record) in state.pg_records() {
            if pool.is_none_or(|pool| pg.pool == pool) {
                pgs.push(ListedPg {
                    pg,
                    record: PgRecord { untrusted: Vec::new(), ..record.clone().without_absentees(|_| true) },
                    stat: state.reports.latest(pg).cloned(),
                    scrub: scrubs.remove(&pg).unwrap_or_default(),
                });
            }
        }
        Ok(Self { pgs, state })
    }
}

/// A member of the Raft group that keeps the metadata.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "VoterLine")]
pub struct ListedVoter {
    /// The ID of the member's node.
    pub node: NodeId,
    /// One of `leader`, `voter`, `learner` and `leaving`.
    pub role: &'static str,
    /// The address of the node's control port. Null if it is unknown.
    pub address: Option<String>,
    /// The number of log entries by which the member is behind the leader.
    pub behind: u64,
    /// Whether the leader has heard from the member recently.
    pub heard: bool,
}

impl ListedVoter {
    fn new(member: &VoterInfo, nodes: &[Node]) -> Self {
        let address = match nodes.iter().find(|node| node.id == member.node) {
            Some(registered) => Some(registered.control.to_string()),
            None if member.address.is_empty() => None,
            None => Some(member.address.clone()),
        };
        let role = match member.role {
            VoterRole::Leader => "leader",
            VoterRole::Voter => "voter",
            VoterRole::Learner => "learner",
            VoterRole::Leaving => "leaving",
        };

        Self { node: member.node, role, address, behind: member.behind, heard: member.heard }
    }
}

/// The Raft group that keeps the metadata, as its leader sees it.
#[derive(Serialize, JsonSchema)]
pub struct Voters {
    /// The members, sorted by node ID.
    pub members: Vec<ListedVoter>,
    /// The nodes that will vote after the change in progress. Null if there is no such change.
    pub changing_to: Option<Vec<NodeId>>,
    /// True if no change is in progress, and every reachable voter knows that.
    settled: bool,
}

pub fn voters(cluster: &mut Cluster) -> Result<Voters, Error> {
    let group = cluster.voters()?;
    let nodes: Vec<Node> = cluster.list(key::NODES)?;

    Ok(Voters {
        members: group.members.iter().map(|member| ListedVoter::new(member, &nodes)).collect(),
        changing_to: if group.target.is_empty() { None } else { Some(group.target) },
        settled: group.settled,
    })
}

/// A file system with the clients that have it open.
#[derive(Serialize, JsonSchema)]
pub struct FsInfo {
    #[serde(flatten)]
    pub details: FsDetails,
    /// The services, mounts and commands that have the file system open.
    pub users: Vec<ImageUser>,
}

pub fn file_system(cluster: &mut Cluster, name: &str) -> Result<FsInfo, Error> {
    let id = cluster.file_system(name)?.id;
    let details = FsDetails::read(cluster, id)?;
    let report = users::query(cluster, Some(id), QueryScope::LiveNodes)?;
    Ok(FsInfo { details, users: report.of(id).cloned().collect() })
}
