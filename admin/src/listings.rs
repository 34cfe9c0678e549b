//! What `ls` and `info` say, for the command and the API alike. Programs rely on these fields.

pub mod images;

use crate::Error;
use crate::cluster::Cluster;
use crate::files::ShownFs;
use crate::health::node_status;
use crate::state::{ClusterState, PgCounts};
use crate::users::{self, Asked};
use placement::layout::Location;
use placement::{Drain, ImageUser, Node, PgRecord, PgStat, ScrubRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use wire::control::{VoterInfo, VoterRole};
use wire::{NodeId, PgId, PoolId};

/// A node.
#[derive(Serialize, JsonSchema)]
pub struct NodeLine {
    /// Its record.
    #[serde(flatten)]
    pub node: Node,
    /// Its rack, room and site.
    pub location: Location,
    /// Whether it is live.
    pub up: bool,
    /// Whether placement does without it, because it has been down for long.
    out: bool,
    /// Whether it keeps the metadata.
    voter: bool,
    /// What it is drained of.
    pub drain: Option<Drain>,
    /// Its placement groups.
    #[serde(flatten)]
    pub holds: PgCounts,
    /// Bytes that its slices can hold.
    pub size_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
}

/// All nodes.
pub fn nodes(current: &ClusterState) -> Vec<NodeLine> {
    let line = |node: &Node| {
        let status = node_status(current, node);
        NodeLine {
            node: node.clone(),
            location: current.view.layout.nodes.get(&node.id).cloned().unwrap_or_default(),
            up: status.up,
            out: status.out,
            voter: current.roster.voters.contains(&node.id),
            drain: current.view.drains().get(&node.id).cloned(),
            holds: current.pg_counts(node.id),
            size_bytes: status.size_bytes,
            used_bytes: status.used_bytes,
        }
    };
    current.view.nodes().values().map(line).collect()
}

/// A placement group.
#[derive(Serialize, JsonSchema)]
pub struct PgLine {
    /// Which.
    pub pg: PgId,
    /// Its record.
    #[serde(flatten)]
    pub record: PgRecord,
    /// Its primary's last report.
    pub stat: Option<PgStat>,
    /// Its last scrubs.
    pub scrub: ScrubRecord,
}

/// Reads `POOL.INDEX`.
pub fn parse_pg(text: &str) -> Result<PgId, String> {
    let parse = || {
        let (pool, index) = text.split_once('.')?;
        Some(PgId { pool: PoolId(pool.parse().ok()?), index: index.parse().ok()? })
    };
    parse().ok_or_else(|| format!("'{text}' is no placement group: write POOL.INDEX, like 1.7"))
}

/// The placement groups of one pool or of all, and the state that they are from.
pub fn pgs(cluster: &mut Cluster, pool: Option<&str>) -> Result<(Vec<PgLine>, ClusterState), Error> {
    let pool = pool.map(|name| cluster.pool(name)).transpose()?.map(|pool| pool.id);
    let current = ClusterState::read(cluster)?;
    let mut scrubs = cluster.by_pg(key::SCRUBS, key::parse_scrub)?;
    let line = |(pg, record): (PgId, &PgRecord)| PgLine {
        pg,
        record: record.clone(),
        stat: current.reports.latest(pg).cloned(),
        scrub: scrubs.remove(&pg).unwrap_or_default(),
    };
    let lines =
        current.records().filter(|(pg, _)| pool.is_none_or(|pool| pg.pool == pool)).map(line).collect();
    Ok((lines, current))
}

/// A member of the metadata group.
#[derive(Serialize, JsonSchema)]
pub struct VoterLine {
    /// Its node.
    pub node: NodeId,
    /// `leader`, `voter`, `learner` or `leaving`.
    pub role: &'static str,
    /// Its control address.
    pub address: Option<String>,
    /// Entries of the log that it lacks.
    pub behind: u64,
    /// Whether the leader has heard of it lately.
    pub heard: bool,
}

/// Who keeps the metadata.
#[derive(Serialize, JsonSchema)]
pub struct Voters {
    /// By number.
    pub members: Vec<VoterLine>,
    /// Who is to vote after the change in progress.
    pub changing_to: Option<Vec<NodeId>>,
    /// No change is in progress, and every voter that can be heard knows so.
    settled: bool,
}

/// Asks the leader for them.
pub fn voters(cluster: &mut Cluster) -> Result<Voters, Error> {
    let (now, nodes) = (cluster.voters()?, cluster.list::<Node>(key::NODES)?);
    let line = |member: &VoterInfo| {
        let registered =
            nodes.iter().find(|node| node.id == member.node).map(|node| node.control.to_string());
        let told = Some(member.address.clone()).filter(|address| !address.is_empty());
        let role = match member.role {
            VoterRole::Leader => "leader",
            VoterRole::Voter => "voter",
            VoterRole::Learner => "learner",
            VoterRole::Leaving => "leaving",
        };
        VoterLine {
            node: member.node,
            role,
            address: registered.or(told),
            behind: member.behind,
            heard: member.heard,
        }
    };
    let members = now.members.iter().map(line).collect();
    Ok(Voters {
        members,
        changing_to: Some(now.target).filter(|nodes| !nodes.is_empty()),
        settled: now.settled,
    })
}

/// A file system with its users.
#[derive(Serialize, JsonSchema)]
pub struct FsInfo {
    /// What the metadata says of it.
    #[serde(flatten)]
    pub about: ShownFs,
    /// Services, mounts and commands that have it open.
    pub users: Vec<ImageUser>,
}

/// Of one file system.
pub fn file_system(cluster: &mut Cluster, name: &str) -> Result<FsInfo, Error> {
    let id = cluster.file_system(name)?.id;
    let (about, users) = (ShownFs::one(cluster, id)?, users::ask(cluster, Some(id), Asked::Live)?);
    Ok(FsInfo { about, users: users.of(id).cloned().collect() })
}
