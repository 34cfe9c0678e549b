//! The cluster's status, derived from the metadata. `drystone status` shows it, and the demonstration and the tests wait on it.
//!
//! This file has the reply and its figures. `meta::problems` decides on the health, and `probes` asks the nodes for reasons that
//! the metadata cannot tell.

pub mod probes;
pub mod recovery;
pub mod sightings;

use admin_cluster::Error;
use admin_cluster::access::AccessStatus;
use admin_cluster::cluster::Cluster;
use admin_cluster::disk_status::{self, DiskStatus};
use admin_cluster::error::{Failure, Kind};
use admin_cluster::files::FilesStatus;
use admin_cluster::state::ClusterState;
use client::AdminError;
use meta::healing::SafeLevel;
use meta::pg_tally::PgTally;
use meta::problems::{Abridged, Assessment, Evaluation, Problem, ProblemKind, Severity, abridge};
use meta::space::PoolSpace;
use meta::view::ImageTotals;
use placement::{DrainScope, Memory, Node, PgWord, Pool, SliceStat};
use recovery::RecoveryStatus;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ClusterId, NodeId, PgId, PoolId};

pub use meta::pg_tally::INACTIVE_GRACE;

/// The placement groups that were recently seen to be active, each with the end of its grace period.
#[derive(Default)]
pub struct RecentlyActivePgs(BTreeMap<PgId, Deadline>);

/// The overall health of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// All data is served with full redundancy.
    Ok,
    /// All data is served, but something needs attention, such as reduced redundancy.
    Warning,
    /// Some data cannot be read or written.
    Error,
}

impl Health {
    fn of(problems: &[Problem]) -> Self {
        match problems.iter().map(|problem| problem.severity).max() {
            None | Some(Severity::Note) => Self::Ok,
            Some(Severity::Warning) => Self::Warning,
            Some(Severity::Error) => Self::Error,
        }
    }
}

/// The status of a node.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NodeStatus {
    /// The node's ID.
    pub id: NodeId,
    /// The node's host name.
    pub host: String,
    /// The address of the node's control port.
    pub control: SocketAddr,
    /// Whether the node is up.
    pub up: bool,
    /// When the answering service last saw a node that is down, in milliseconds since 1970. Absent if it never has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_since_ms: Option<u64>,
    /// Whether the node has been down for so long that data is placed without it.
    pub out: bool,
    /// Whether the cluster continues without the node, because its links are faulty.
    pub excluded: bool,
    /// What the node is drained of. Null if it is not drained.
    pub drain: Option<DrainScope>,
    /// Whether the node still has some of what it is drained of.
    pub draining: bool,
    /// The release of Drystone that the node runs.
    pub version: String,
    /// The number of data cores.
    pub cores: usize,
    /// The number of slices on the node's disks.
    pub slices: usize,
    /// The number of slices that are open and can serve.
    pub slices_open: usize,
    /// The progress of opening the node's disks, in percent. Absent unless some are being opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opening_percent: Option<u8>,
    /// The total capacity of the slices, in bytes.
    pub size_bytes: u64,
    /// The used space of the slices, in bytes.
    pub used_bytes: u64,
    /// The memory that the index and the block maps need, and their budget. Null if the node does not report it.
    pub memory: Option<Memory>,
}

impl NodeStatus {
    pub(crate) fn new(state: &ClusterState, node: &Node) -> Self {
        let slice_stats: Vec<&SliceStat> = match state.reports.0.get(&node.id) {
            Some(report) => report.slices.values().collect(),
            None => Vec::new(),
        };
        let memory: Memory = slice_stats.iter().filter_map(|stat| stat.memory).sum();

        Self {
            id: node.id,
            host: node.host.clone(),
            control: node.control,
            up: state.is_up(node.id),
            down_since_ms: None,
            excluded: state.view.connectivity.is_excluded(node.id),
            out: state.view.out().contains(&node.id),
            drain: state.view.drains().get(&node.id).map(|drain| drain.scope),
            draining: meta::drains::left_on_node(&state.view, node.id).is_some(),
            version: node.version.clone(),
            cores: node.cores.len(),
            slices: node.slices().count(),
            slices_open: slice_stats.iter().filter(|stat| stat.is_open()).count(),
            opening_percent: opening_percent(state, node),
            size_bytes: node.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.size_bytes).sum(),
            used_bytes: slice_stats.iter().map(|stat| stat.used_bytes).sum(),
            memory: if memory.budget_bytes > 0 { Some(memory) } else { None },
        }
    }
}

/// The mean progress of a node's disks, while any is being opened.
fn opening_percent(state: &ClusterState, node: &Node) -> Option<u8> {
    if state.view.live().get(&node.id)?.opening.is_empty() {
        return None;
    }

    let disks = disk_status::disks([node], state.view.live(), &state.reports.0, &state.view.layout);
    let sum: usize = disks.iter().map(|disk| usize::from(disk.opening_percent.unwrap_or(100))).sum();
    Some((sum / disks.len().max(1)) as u8)
}

/// The status of a pool and its placement groups (PGs).
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PoolStatus {
    /// The pool's ID.
    pub id: PoolId,
    /// The pool's name.
    pub name: String,
    /// The number of copies of each object, or of shards in an erasure-coded pool.
    pub copies: u8,
    /// The erasure code. Absent for a replicated pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<wire::shard::Code>,
    /// The number of PGs.
    pub pgs: u32,
    /// The number of PGs that serve I/O.
    pub active: u32,
    /// The number of PGs that serve with all their copies.
    pub clean: u32,
    /// The number of PGs that served a moment ago and are between two epochs.
    pub changing: u32,
    /// The number of PGs with fewer complete copies up than the pool wants.
    pub degraded: u32,
    /// The number of PGs whose recovery waits for space.
    pub too_full: u32,
    /// The number of PGs with bad or differing copies that are not repaired yet.
    pub inconsistent: u32,
    /// The number of PGs with blocks of which no copy is good.
    pub unfound: u32,
    /// The number of object copies that are still to be recovered.
    pub missing: u64,
    /// The number of images in the pool.
    pub images: usize,
    #[serde(flatten)]
    pub space: PoolSpace,
    /// The bytes that it may hold for the loss of any one disk or host to be healed. Null if it has no other place for their copies.
    pub safe_bytes: Option<u64>,
}

impl PoolStatus {
    fn new(totals: &ImageTotals, pool: &Pool, space: PoolSpace, safe: SafeLevel, tally: &PgTally) -> Self {
        Self {
            id: pool.id,
            name: pool.name.clone(),
            copies: pool.copies,
            code: pool.code,
            pgs: pool.pg_count,
            images: totals.by_pool.get(&pool.id).copied().unwrap_or(0),
            space,
            safe_bytes: safe.bytes(),
            active: tally.active,
            clean: tally.clean,
            changing: tally.changing,
            degraded: tally.degraded,
            too_full: tally.too_full,
            inconsistent: tally.inconsistent,
            unfound: tally.unfound,
            missing: tally.missing,
        }
    }
}

/// Totals over the placement groups (PGs) of all pools.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PgSummary {
    /// The number of PGs.
    pub total: u32,
    /// The number of PGs that serve I/O.
    pub active: u32,
    /// The number of PGs that serve with all their copies.
    pub clean: u32,
    /// The number of stored objects.
    pub objects: u64,
    /// The number of object copies that are still to be recovered.
    pub missing: u64,
    /// The number of PGs in each state, such as `active+clean`.
    pub by_state: BTreeMap<String, u32>,
}

impl PgSummary {
    fn add_pool(&mut self, pool: &PoolStatus, tally: PgTally) {
        self.total += pool.pgs;
        self.active += pool.active;
        self.clean += pool.clean;
        self.missing += pool.missing;
        self.objects += tally.objects;

        for (state, count) in tally.by_state {
            *self.by_state.entry(state).or_default() += count;
        }
    }
}

/// The status of the whole cluster, as `drystone status` shows it.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ClusterStatus {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The cluster's name. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The severity of the worst problem.
    pub health: Health,
    /// All problems and notes. The worst come first, and each cause stands directly before its consequences.
    pub problem_list: Vec<Problem>,
    /// What probes of the nodes have found while the health is not `ok`, such as a blocked port.
    pub probe_findings: Vec<String>,
    /// Why the health is not `ok`, one sentence for each problem. A long list is cut off, and ends with a count of the rest.
    pub problems: Vec<String>,
    /// Remarks that do not affect the health.
    pub notes: Vec<String>,
    /// The state of access control.
    pub access: AccessStatus,
    /// All nodes.
    pub nodes: Vec<NodeStatus>,
    /// The IDs of the nodes that are metadata voters.
    pub voters: Vec<NodeId>,
    /// All disks.
    pub disks: Vec<DiskStatus>,
    /// All pools.
    pub pools: Vec<PoolStatus>,
    /// Totals over all placement groups.
    pub pgs: PgSummary,
    /// The recovery in progress. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryStatus>,
    /// The number of images, including those that hold file systems and S3 stores.
    pub images: usize,
    /// File systems, S3 stores and the services that serve them.
    pub files: FilesStatus,
    /// This cluster's backup jobs, and those that pull from it.
    pub backups: Vec<meta::backup::coverage::BackupSummary>,
}

/// The backup jobs as [`ClusterStatus::backups`] has them, without the cost of the rest.
pub fn backup_jobs(cluster: &mut Cluster) -> Result<Vec<meta::backup::coverage::BackupSummary>, Error> {
    match cluster.sums()? {
        Some(sums) => Ok(sums.backups),
        None => Ok(Evaluation::run(&ClusterState::for_status(cluster)?.facts(), &|_| false).backups),
    }
}

impl ClusterStatus {
    /// Reads the status at this instant, with no grace period for inactive placement groups.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::read_with_grace(cluster, Duration::ZERO)
    }

    /// Reads the status for a person. A placement group pauses for milliseconds with each new epoch, and is reported up to a
    /// second later. So it counts as not serving only if it is never seen active within `grace`.
    pub fn read_with_grace(cluster: &mut Cluster, grace: Duration) -> Result<Self, Error> {
        if let Some(status) = Self::read_sums(cluster, grace)? {
            return Ok(status);
        }

        let id = cluster.id()?;
        let mut recently_active = BTreeSet::new();
        let state = cluster.wait_until(grace, |cluster, timed_out| {
            let state = ClusterState::for_status(cluster)?;
            recently_active.extend(active_pgs(&state));

            if timed_out || state.expected_pgs().all(|pg| recently_active.contains(&pg)) {
                return Ok(Some(state));
            }
            Ok(None)
        })?;

        Ok(Self { name: cluster.name()?, ..Self::new(id, &state, &recently_active) })
    }

    /// The status by the sums of a voter, unless it has none for this caller. The voter keeps the grace periods.
    fn read_sums(cluster: &mut Cluster, grace: Duration) -> Result<Option<Self>, Error> {
        let is_settled = |sums: &Assessment| sums.pgs.values().all(|tally| tally.changing == 0);
        // The voter's periods begin when it is first asked, and it notices their end a round later.
        let sums = cluster.wait_until(grace * 2, |cluster, timed_out| {
            let sums = cluster.sums()?;
            Ok((timed_out || sums.as_ref().is_none_or(is_settled)).then_some(sums))
        })?;
        let Some(sums) = sums else { return Ok(None) };

        let status = Self::assessed(cluster.id()?, &ClusterState::without_pgs(cluster)?, sums);
        Ok(Some(Self { name: cluster.name()?, ..status }))
    }

    /// Reads the status for a caller that polls, without waiting. An inactive placement group that an earlier call has recorded
    /// in `recent` counts as between two epochs.
    pub fn poll(cluster: &mut Cluster, recent: &mut RecentlyActivePgs) -> Result<Self, Error> {
        if let Some(status) = Self::read_sums(cluster, Duration::ZERO)? {
            return Ok(status);
        }

        let id = cluster.id()?;
        let state = ClusterState::for_status(cluster)?;

        recent.0.retain(|_, expiry| !expiry.passed());
        for pg in active_pgs(&state) {
            recent.0.insert(pg, Deadline::after(INACTIVE_GRACE));
        }

        let recently_active = recent.0.keys().copied().collect();
        Ok(Self { name: cluster.name()?, ..Self::new(id, &state, &recently_active) })
    }

    fn new(cluster: ClusterId, state: &ClusterState, recently_active: &BTreeSet<PgId>) -> Self {
        Self::assessed(cluster, state, Evaluation::run(&state.facts(), &|pg| recently_active.contains(&pg)))
    }

    /// `state` need not have the placement groups.
    fn assessed(cluster: ClusterId, state: &ClusterState, mut assessment: Assessment) -> Self {
        let recovery = RecoveryStatus::of(&state.reports, &assessment);
        let totals = state.view.image_totals();
        let mut pools = Vec::new();
        let mut pgs = PgSummary::default();
        for pool in state.view.pools().values() {
            let tally = assessment.pgs.remove(&pool.id).unwrap_or_default();
            let provisioned_bytes = totals.provisioned.get(&pool.id).copied().unwrap_or(0);
            let without_open_slice = PoolSpace::new(tally.used_bytes, 0, provisioned_bytes, None);
            let space = assessment.spaces.get(&pool.id).copied().unwrap_or(without_open_slice);

            let safe = assessment.safe_levels.get(&pool.id).copied().unwrap_or_default();
            let pool_status = PoolStatus::new(&totals, pool, space, safe, &tally);
            pgs.add_pool(&pool_status, tally);
            pools.push(pool_status);
        }

        let mut nodes = Vec::from_iter(state.view.nodes().values().map(|node| NodeStatus::new(state, node)));
        for node in &mut nodes {
            node.draining = assessment.draining.nodes.contains(&node.id);
        }
        let mut disks = disk_status::of_summed_cluster(&state.view, &state.reports, pgs.objects == 0);
        for disk in &mut disks {
            disk.draining = assessment.draining.disks.contains(&disk.disk);
        }

        let problems = assessment.problems;
        let notes = problems.iter().filter(|problem| problem.severity == Severity::Note);
        Self {
            cluster,
            name: None,
            health: Health::of(&problems),
            problems: abridged_sentences(&problems),
            notes: notes.map(Problem::to_string).collect(),
            problem_list: problems,
            probe_findings: Vec::new(),
            access: AccessStatus::of(&state.keys, &state.view),
            nodes,
            voters: state.roster.voters.clone(),
            disks,
            pools,
            pgs,
            recovery,
            images: totals.count,
            files: FilesStatus::new(&state.view),
            backups: assessment.backups,
        }
    }

    /// Whether the list has a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problem_list.iter().any(|problem| problem.kind == kind)
    }

    /// Whether there are placement groups, and all of them serve.
    pub fn is_active(&self) -> bool {
        self.pgs.total > 0 && self.pgs.active == self.pgs.total
    }

    /// Whether there are placement groups, and all of them serve with all their copies.
    pub fn is_clean(&self) -> bool {
        self.pgs.total > 0 && self.pgs.clean == self.pgs.total
    }

    pub fn nodes_up(&self) -> usize {
        self.nodes.iter().filter(|node| node.up).count()
    }

    /// Reads the status after every change of the metadata until `condition` holds. `what` names the condition in the error.
    pub fn wait_for(
        cluster: &mut Cluster,
        what: &str,
        timeout: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<Self, Error> {
        cluster.wait_until(timeout, |cluster, timed_out| {
            let status = match Self::read(cluster) {
                Err(error) if lacks_quorum(&error) && !timed_out => return Ok(None),
                result => result?,
            };
            if condition(&status) {
                return Ok(Some(status));
            }
            if timed_out {
                return Err(Error::timed_out(format!("{what} ({})", status.summary()), timeout));
            }
            Ok(None)
        })
    }

    /// The nodes and placement groups in one line.
    pub fn summary(&self) -> String {
        let counts: Vec<String> =
            self.pgs.by_state.iter().map(|(state, count)| format!("{count} {state}")).collect();
        let states = if counts.is_empty() { "none".to_string() } else { counts.join(", ") };

        format!(
            "{}/{} nodes up, {}/{} PGs clean: {states}",
            self.nodes_up(),
            self.nodes.len(),
            self.pgs.clean,
            self.pgs.total
        )
    }
}

fn abridged_sentences(problems: &[Problem]) -> Vec<String> {
    let Abridged { shown, omitted } = abridge(problems);

    let mut sentences: Vec<String> = shown.into_iter().map(Problem::to_string).collect();
    if omitted > 0 {
        sentences.push(format!("and {omitted} more"));
    }
    sentences
}

fn active_pgs(state: &ClusterState) -> impl Iterator<Item = PgId> {
    state.pg_records().filter(|(pg, record)| state.pg_is(*pg, record, PgWord::Active)).map(|(pg, _)| pg)
}

/// Whether the error is that of a cluster that boots, or has lost most of its voters for a while.
fn lacks_quorum(error: &Error) -> bool {
    let Error::Admin { source, .. } = error else { return false };
    let is_silence = matches!(source, AdminError::NoAnswer { .. } | AdminError::Unreachable { .. });
    is_silence && error.kind() == Kind::Unreachable
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::txn::Keys;
    use placement::key;
    use serde_json::{Value, json};
    use wire::SliceId;
    use wire::control::{MetaRequest, Write};

    const PG: PgId = PgId { pool: PoolId(1), index: 0 };

    fn with_key(keys: &Keys, key: impl Into<String>, value: &Value) -> Keys {
        let writes = vec![Write::Put { key: key.into(), value: value.to_string(), lease: None }];
        keys.after(&MetaRequest::Txn { compares: Vec::new(), writes })
    }

    /// Three nodes, and a pool of three copies whose one placement group has no record.
    fn cluster_without_pg() -> Keys {
        let pool = json!({"id": 1, "name": "p", "copies": 3, "min_copies": 2, "pg_count": 1});
        let mut keys = with_key(&Keys::default(), key::pool(PG.pool), &pool);

        for id in 1..=3 {
            let slice = json!({"id": SliceId(id), "core": 0, "size_bytes": 100});
            let disk = json!({"uuid": wire::DiskUuid(id.into()), "path": "/dev/sdb", "slices": [slice]});
            let host = format!("h{id}");
            let node =
                json!({"id": id, "host": host, "control": "127.0.0.1:1", "cores": [], "disks": [disk]});
            keys = with_key(&keys, key::node(NodeId(id)), &node);
            keys = with_key(&keys, key::live(NodeId(id)), &json!({"session": wire::SessionId(id)}));
        }
        keys
    }

    /// The placement group has this many members acting and in sync under epoch 3. Its report, with `state` and `epoch`, is
    /// in the second part of node 1's statistics.
    fn cluster_with_pg(state: &str, epoch: u64, acting: u64, in_sync: u64) -> Keys {
        let first = |count| (1..=count).map(SliceId).collect::<Vec<_>>();
        let record = json!({
            "epoch": 3, "target": first(3), "acting": first(acting), "primary": SliceId(1),
            "in_sync": first(in_sync),
        });
        let stat = json!({"state": state, "epoch": epoch, "objects": 5, "missing": 2 * (acting - in_sync)});
        let stats = json!({"slices": {}, "pgs": {"1.0": stat}});
        let keys = with_key(&cluster_without_pg(), key::stats(NodeId(1)), &json!({"slices": {}, "pgs": {}}));
        with_key(&with_key(&keys, key::pg(PG), &record), key::stats_part(NodeId(1), 1), &stats)
    }

    fn status(keys: Keys, recently_active: &[PgId]) -> ClusterStatus {
        let state = ClusterState::from_keys(keys, Default::default()).unwrap();
        ClusterStatus::new(ClusterId(1), &state, &recently_active.iter().copied().collect())
    }

    #[test]
    fn only_a_report_of_the_present_epoch_counts() {
        let now = status(cluster_with_pg("active+clean", 3, 3, 3), &[]);
        assert!(now.is_clean() && now.health == Health::Ok, "{now:?}");

        let old = status(cluster_with_pg("active+clean", 2, 3, 3), &[]);
        assert!(!old.is_active() && old.health == Health::Error, "{old:?}");
        assert_eq!(old.pgs.by_state.get("starting"), Some(&1));
    }

    #[test]
    fn a_placement_group_between_two_epochs_is_no_error() {
        assert_eq!(status(cluster_with_pg("active+clean", 2, 3, 3), &[PG]).health, Health::Warning);
    }

    #[test]
    fn degraded_is_active_and_not_clean_and_an_absent_copy_is_to_be_recovered() {
        for (state, acting, missing) in
            [("active+degraded", 3, 2), ("active+degraded", 2, 5), ("active+clean", 2, 5)]
        {
            let status = status(cluster_with_pg(state, 3, acting, 2), &[]);
            assert!(status.is_active() && !status.is_clean());
            assert_eq!((status.health, status.pgs.missing), (Health::Warning, missing));
        }
    }

    #[test]
    fn too_little_memory_is_a_note_and_less_than_the_index_a_warning() {
        let with_budget = |mib: u64| {
            let memory = json!({"index_bytes": 8 << 20, "maps_bytes": 40 << 20, "budget_bytes": mib << 20});
            let slice =
                json!({"size_bytes": 100, "used_bytes": 1, "objects": 0, "state": "open", "memory": memory});
            let stats = json!({"pgs": {}, "slices": {"1": slice, "2": slice}});
            let status = status(
                with_key(&cluster_with_pg("active+clean", 3, 3, 3), key::stats(NodeId(1)), &stats),
                &[],
            );
            let of_memory = |lines: Vec<String>| lines.into_iter().find(|line| line.contains("node.memory"));
            [status.notes, status.problems].map(|lines| of_memory(lines).unwrap_or_default())
        };
        assert_eq!(with_budget(48), ["", ""]);

        let [note, warning] = with_budget(18);
        assert!(
            note.contains("25% of its block maps fit") && note.contains("all would take 96MiB"),
            "{note}"
        );
        assert!(warning.is_empty() && with_budget(4)[1].contains("its index alone takes 16MiB"));
    }

    #[test]
    fn flags_and_full_slices_are_told() {
        let slice = |used: u64| json!({"size_bytes": 100, "used_bytes": used, "objects": 0, "state": "open"});
        let stats =
            json!({"pgs": {}, "slices": {"1": slice(92), "2": slice(86), "3": slice(87), "4": slice(84)}});
        let keys =
            with_key(&cluster_with_pg("active+recovering+toofull", 3, 3, 2), key::stats(NodeId(1)), &stats);
        let warned = status(with_key(&keys, key::SETTINGS, &json!({"norecover": true})), &[]);
        assert_eq!(warned.health, Health::Warning);
        assert_eq!(
            Vec::from_iter(abridge(&warned.problem_list).shown.iter().map(|problem| &problem.sentence)),
            [
                "norecover is set",
                "slice h1:sdb/0 (92%) reached 90%, too full for recovery in the background",
                "pool p: recovery of 1 PG waits for space on slices that are too full for it",
                "slice h2:sdb/0 (86%) and 1 more reached 85%, nearly full",
                "pool p: 1 PG lacks copies; 2 copies of objects remain to be recovered",
            ]
        );
        assert_eq!(
            status(with_key(&keys, key::SETTINGS, &json!({"full_percent": 92})), &[]).health,
            Health::Error
        );
    }

    #[test]
    fn a_slice_that_still_refuses_data_below_the_threshold_is_full() {
        let slice = json!({"size_bytes": 1000, "used_bytes": 945, "objects": 0, "state": "open"});
        let stats = json!({"pgs": {}, "slices": {"1": slice}});
        let keys = with_key(&cluster_with_pg("active+clean", 3, 3, 3), key::stats(NodeId(1)), &stats);
        let with_full = |full: &[SliceId]| {
            let live = json!({"session": wire::SessionId(1), "full": full});
            let status = status(with_key(&keys, key::live(NodeId(1)), &live), &[]);
            (status.health, json!(status)["pools"][0]["available_bytes"].as_u64())
        };

        assert_eq!(with_full(&[]), (Health::Warning, Some(5)));
        assert_eq!(with_full(&[SliceId(1)]), (Health::Error, Some(0)));
    }

    #[test]
    fn a_pool_without_records_is_not_clean() {
        assert!(!status(cluster_without_pg(), &[]).is_clean());
    }
}
