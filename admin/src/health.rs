//! The cluster's condition, put together from the metadata: what `status` shows, and what the
//! demonstration and tests wait for.

pub(crate) mod clocks;
pub mod probes;

use crate::Error;
use crate::access::AccessStatus;
use crate::cluster::Cluster;
use crate::disk_status::DiskStatus;
use crate::files::{FilesStatus, ServiceFindings};
use crate::layout;
use crate::restored::{Awaited, awaited};
use crate::state::ClusterState;
use crate::units::{ByteSize, Seconds};
use meta::pg_count::Shortage;
use meta::placing::fits;
use meta::problems::{ClusterProblem, ImageProblem};
use meta::space::PoolSpace;
use meta::txn::{quoted, some_of, votes};
use placement::{DiskRecord, DrainScope, Memory, Node, PgRecord, PgWord, Pool, Settings};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ClusterId, NodeId, PgId, PoolId, SliceId};

/// Problems shown by name; the rest is counted.
const PROBLEMS_MAX: usize = 20;
/// Damaged images that come first. The others, and all other problems of images, must not hide those of nodes and pools.
const DAMAGED_FIRST_MAX: usize = 5;

/// How long a placement group is watched before it is said not to serve: a change of primary, and two reports.
pub const SERVE_PATIENCE: Duration = Duration::from_secs(3);

/// The placement groups that were seen to serve within that time.
#[derive(Default)]
pub struct Lately(BTreeMap<PgId, Deadline>);

/// Whether somebody has to act.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Everything is served with all copies.
    Ok,
    /// Everything is served, with less redundancy than wanted.
    Warning,
    /// Some data cannot be read or written.
    Error,
}

/// A node.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NodeStatus {
    /// Its number.
    pub id: NodeId,
    /// Its host.
    pub host: String,
    /// Its control address.
    pub control: SocketAddr,
    /// Whether it is live.
    pub up: bool,
    /// Whether placement does without it, because it has been down for long.
    pub out: bool,
    /// What it is drained of.
    pub drain: Option<DrainScope>,
    /// Its software.
    pub version: String,
    /// Its data cores.
    pub cores: usize,
    /// Its slices.
    pub slices: usize,
    /// Those that can serve.
    pub slices_open: usize,
    /// Bytes its slices can hold.
    pub size_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// What its index and block maps need, and their budget; nothing where it does not say.
    pub memory: Option<Memory>,
}

impl NodeStatus {
    /// What to say of a budget that is too small.
    fn short_of_memory(&self, current: &ClusterState) -> Option<String> {
        let memory = self.memory.filter(|memory| memory.percent() < 100)?;
        let (budget, index) = (ByteSize(memory.budget_bytes), ByteSize(memory.index_bytes));
        let what = match memory.is_exceeded() {
            true => format!("its index alone takes {index}, and next to no block map fits"),
            false => format!(
                "{}% of its block maps fit, and reads of the rest read the drive twice",
                memory.percent()
            ),
        };
        let (name, all) = (current.node_name(self.id), ByteSize(memory.needed_bytes()));
        Some(format!(
            "{name} has {budget} of memory for its data: {what}; all would take {all} (node.memory)"
        ))
    }

    fn exceeds_its_memory(&self) -> bool {
        self.memory.is_some_and(|memory| memory.is_exceeded())
    }
}

/// A pool.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PoolStatus {
    /// Its number.
    pub id: PoolId,
    /// Its name.
    pub name: String,
    /// Copies of each object, or its shards.
    pub copies: u8,
    /// Its erasure code, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<wire::shard::Code>,
    /// Placement groups it has.
    pub pgs: u32,
    /// Those that serve.
    pub active: u32,
    /// Those that have every copy.
    pub clean: u32,
    /// Those that served a moment ago, and are between two epochs.
    pub changing: u32,
    /// Those with fewer complete copies up than the pool wants.
    pub degraded: u32,
    /// Those whose recovery waits for space.
    pub too_full: u32,
    /// PGs with bad or different copies that are not repaired yet.
    pub inconsistent: u32,
    /// PGs with blocks of which no copy is good.
    pub unfound: u32,
    /// Object copies still to be recovered.
    pub missing: u64,
    /// Images in it.
    pub images: usize,
    /// Its capacity, and what is used and provisioned.
    #[serde(flatten)]
    pub space: PoolSpace,
}

/// Placement groups of all pools.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct PgSummary {
    /// As many as the pools have.
    pub total: u32,
    /// Those that serve.
    pub active: u32,
    /// Those that have every copy.
    pub clean: u32,
    /// Objects in them.
    pub objects: u64,
    /// Object copies still to be recovered.
    pub missing: u64,
    /// How many are in which state.
    pub by_state: BTreeMap<String, u32>,
}

/// Everything `status` knows.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ClusterStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its health.
    pub health: Health,
    /// Why it is not `ok`.
    pub problems: Vec<String>,
    /// Those of them that concern images, all of them and with their parts apart.
    pub image_problems: Vec<ImageProblem>,
    /// What is worth knowing, and no fault.
    pub notes: Vec<String>,
    /// The problems and notes that concern pools, disks or the metadata and have a kind, with their parts apart.
    pub cluster_problems: Vec<ClusterProblem>,
    /// Who is let in.
    pub access: AccessStatus,
    /// Its nodes.
    pub nodes: Vec<NodeStatus>,
    /// The nodes that keep its metadata.
    pub voters: Vec<NodeId>,
    /// Its disks.
    pub disks: Vec<DiskStatus>,
    /// Its pools.
    pub pools: Vec<PoolStatus>,
    /// Its placement groups.
    pub pgs: PgSummary,
    /// Its images.
    pub images: usize,
    /// The file systems among them, and their services.
    pub files: FilesStatus,
}

/// A node as `status` shows it.
pub fn node_status(current: &ClusterState, node: &Node) -> NodeStatus {
    let stats = || current.reports.0.get(&node.id).into_iter().flat_map(|stats| stats.slices.values());
    NodeStatus {
        id: node.id,
        host: node.host.clone(),
        control: node.control,
        up: current.is_up(node.id),
        out: current.view.out().contains(&node.id),
        drain: current.view.drains().get(&node.id).map(|drain| drain.scope),
        version: node.version.clone(),
        cores: node.cores.len(),
        slices: node.slices().count(),
        slices_open: stats().filter(|stat| stat.is_open()).count(),
        size_bytes: node.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.size_bytes).sum(),
        used_bytes: stats().map(|stat| stat.used_bytes).sum(),
        memory: Some(stats().filter_map(|stat| stat.memory).sum())
            .filter(|sum: &Memory| sum.budget_bytes > 0),
    }
}

/// The placement groups that serve.
fn active(current: &ClusterState) -> BTreeSet<PgId> {
    current
        .records()
        .filter(|(pg, record)| current.is(*pg, record, PgWord::Active))
        .map(|(pg, _)| pg)
        .collect()
}

impl ClusterStatus {
    /// Reads it.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::watched(cluster, Duration::ZERO)
    }

    /// Reads it for a person. A placement group pauses for milliseconds with each new epoch, and is reported up to a second
    /// later: it counts as not serving only if it is not seen to serve within `patience`.
    pub fn watched(cluster: &mut Cluster, patience: Duration) -> Result<Self, Error> {
        let id = cluster.id()?;
        let mut served = BTreeSet::new();
        let current = cluster.wait_until(patience, |cluster, is_late| {
            let current = ClusterState::with_problems(cluster)?;
            served.extend(active(&current));
            let has_served = |pool: &Pool| {
                pool.removing
                    || (0..pool.pg_count).all(|index| served.contains(&PgId { pool: pool.id, index }))
            };
            Ok((is_late || current.view.pools().values().all(has_served)).then_some(current))
        })?;
        Ok(Self::of(id, &current, awaited(cluster)?.as_ref(), &served))
    }

    /// Reads it for somebody who looks again and again, without waiting: a placement group that `lately` has seen to serve
    /// counts as between two epochs.
    pub fn again(cluster: &mut Cluster, lately: &mut Lately) -> Result<Self, Error> {
        let (id, current) = (cluster.id()?, ClusterState::with_problems(cluster)?);
        lately.0.retain(|_, until| !until.passed());
        lately.0.extend(active(&current).into_iter().map(|pg| (pg, Deadline::after(SERVE_PATIENCE))));
        Ok(Self::of(id, &current, awaited(cluster)?.as_ref(), &lately.0.keys().copied().collect()))
    }

    fn of(
        cluster: ClusterId,
        current: &ClusterState,
        restored: Option<&Awaited>,
        served: &BTreeSet<PgId>,
    ) -> Self {
        let mut pgs = PgSummary::default();
        let mut pools: Vec<PoolStatus> = Vec::new();
        let spaces = PoolSpace::of_all(&current.view, &current.reports);
        for pool in current.view.pools().values() {
            let mut status = PoolStatus {
                id: pool.id,
                name: pool.name.clone(),
                copies: pool.copies,
                code: pool.code,
                pgs: pool.pg_count,
                images: current.images.iter().filter(|image| image.pool == pool.id).count(),
                space: spaces.get(&pool.id).copied().unwrap_or_default(),
                ..PoolStatus::default()
            };
            for (pg, record) in current.records().filter(|(pg, _)| pg.pool == pool.id) {
                let has = |word| current.is(pg, record, word);
                let (objects, missing) =
                    current.report(pg, record).map_or((0, 0), |stat| (stat.objects, stat.missing));
                status.active += u32::from(has(PgWord::Active));
                status.changing += u32::from(!has(PgWord::Active) && served.contains(&pg));
                status.clean += u32::from(current.is_clean(pg, record));
                status.degraded += u32::from(current.lacks(pg, record) > 0);
                status.too_full += u32::from(has(PgWord::TooFull));
                status.inconsistent += u32::from(has(PgWord::Inconsistent));
                status.unfound += u32::from(has(PgWord::Unfound));
                // A primary counts only what its members lack, not the members that it lacks.
                let acting = pool.scheme().count(record, record.acting.iter().copied());
                status.missing += missing + objects * u64::from(pool.copies).saturating_sub(acting as u64);
                pgs.objects += objects;
                *pgs.by_state.entry(current.state(pg, record).to_owned()).or_default() += 1;
            }
            pgs.total += status.pgs;
            pgs.active += status.active;
            pgs.clean += status.clean;
            pgs.missing += status.missing;
            pools.push(status);
        }
        let nodes: Vec<NodeStatus> =
            current.view.nodes().values().map(|node| node_status(current, node)).collect();
        let mut disks = current.disks();
        // The few operations of an empty cluster say nothing of a disk's speed.
        disks.iter_mut().filter(|_| pgs.objects == 0).for_each(|disk| disk.slow_beside_us = None);
        let image_problems = current.problems();
        let cluster_problems = current.cluster_problems();
        let (health, problems) =
            judge(&nodes, &disks, &pools, &image_problems, &cluster_problems, current, restored);
        let voters = current.roster.voters.clone();
        let mut notes = notes(current, &pools);
        notes.extend(
            cluster_problems.iter().filter(|problem| problem.kind.is_note()).map(ToString::to_string),
        );
        notes.extend(
            nodes
                .iter()
                .filter(|node| !node.exceeds_its_memory())
                .filter_map(|node| node.short_of_memory(current)),
        );
        notes.extend(disks.iter().filter_map(DiskStatus::note));
        notes.extend(layout::unused(current).into_iter().chain(layout::uneven(&disks)));
        notes.extend(crate::retirement::awaiting_replacement(current));
        notes.extend(shortages(current, &pools, false));
        notes.extend(ServiceFindings::of(&current.keys, &current.view).notes);
        let access = AccessStatus::of(&current.keys, &current.view);
        notes.extend(access.notes());
        Self {
            cluster,
            health,
            problems,
            image_problems,
            notes,
            cluster_problems,
            access,
            nodes,
            voters,
            disks,
            pools,
            pgs,
            images: current.images.len(),
            files: FilesStatus::of(&current.view),
        }
    }

    /// Whether every placement group of every pool serves.
    pub fn is_active(&self) -> bool {
        self.pgs.total > 0 && self.pgs.active == self.pgs.total
    }

    /// Whether every placement group of every pool has all copies.
    pub fn is_clean(&self) -> bool {
        self.pgs.total > 0 && self.pgs.clean == self.pgs.total
    }

    /// Nodes that are live.
    pub fn nodes_up(&self) -> usize {
        self.nodes.iter().filter(|node| node.up).count()
    }

    /// Reads the status again at every change of the metadata until `good` holds.
    pub fn wait_for(
        cluster: &mut Cluster,
        what: &str,
        limit: Duration,
        good: impl Fn(&Self) -> bool,
    ) -> Result<Self, Error> {
        cluster.wait_until(limit, |cluster, is_late| match Self::read(cluster)? {
            status if good(&status) => Ok(Some(status)),
            status if is_late => Err(Error::timed_out(format!("{what} ({})", status.summary()), limit)),
            _ => Ok(None),
        })
    }

    /// One line.
    pub fn summary(&self) -> String {
        let states: Vec<String> =
            self.pgs.by_state.iter().map(|(state, count)| format!("{count} {state}")).collect();
        format!(
            "{}/{} nodes up, {}/{} PGs clean: {}",
            self.nodes_up(),
            self.nodes.len(),
            self.pgs.clean,
            self.pgs.total,
            if states.is_empty() { "none".to_string() } else { states.join(", ") }
        )
    }
}

/// The pools at rest that have too few PGs: by far, or only a little.
fn shortages(current: &ClusterState, pools: &[PoolStatus], severe: bool) -> Vec<String> {
    let room = current.view.room();
    let at_rest = pools.iter().filter(|pool| pool.clean == pool.pgs);
    let words = |pool: &Pool| {
        let shortage = Shortage::of(&current.view, &room, pool).filter(|found| found.is_severe == severe)?;
        let (finding, advice) = layout::shortage_words(pool, &shortage);
        Some(format!("{finding}: {advice}"))
    };
    at_rest.filter_map(|pool| words(current.view.pools().get(&pool.id)?)).collect()
}

fn notes(current: &ClusterState, pools: &[PoolStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    current
        .view
        .nodes()
        .values()
        .for_each(|node| versions.entry(&node.version).or_default().push(&node.host));
    if versions.len() > 1 {
        let each: Vec<String> =
            versions.iter().map(|(version, hosts)| format!("{version} on {}", some_of(hosts))).collect();
        notes.push(format!(
            "versions are mixed ({}): some features wait until every node is upgraded and restarted",
            each.join("; ")
        ));
    }
    for PoolStatus { name, space, .. } in pools.iter().filter(|pool| pool.active == pool.pgs) {
        let (provisioned, fit) = (ByteSize(space.provisioned_bytes), ByteSize(space.capacity_bytes));
        if provisioned > fit {
            notes.push(format!(
                "pool {name} is overcommitted: its images may grow to {provisioned}, and {fit} fit: {} too much",
                ByteSize(space.overcommitted_bytes)
            ));
        }
    }
    notes
}

/// Problems, each with how bad it is.
#[derive(Default)]
struct Problems(Vec<(Health, String)>);

impl Problems {
    fn add(&mut self, health: Health, problem: String) {
        self.0.push((health, problem));
    }

    fn warn(&mut self, problem: String) {
        self.add(Health::Warning, problem);
    }

    fn warn_of(&mut self, problems: impl IntoIterator<Item = String>) {
        problems.into_iter().for_each(|problem| self.warn(problem));
    }
}

fn judge(
    nodes: &[NodeStatus],
    disks: &[DiskStatus],
    pools: &[PoolStatus],
    of_images: &[ImageProblem],
    of_cluster: &[ClusterProblem],
    current: &ClusterState,
    restored: Option<&Awaited>,
) -> (Health, Vec<String>) {
    let mut found = Problems::default();
    let damaged = of_images.iter().take(DAMAGED_FIRST_MAX).filter(|problem| problem.kind.is_damage()).count();
    let (first, last) = of_images.split_at(damaged);
    for problem in first {
        found.add(Health::Error, problem.to_string());
    }
    for voter in current.roster.voters.iter().copied() {
        let (name, spare) = (current.node_name(voter), current.spare_voters());
        if !current.is_up(voter) {
            let risk = if spare == 0 {
                "the next voter that fails stops the cluster".to_owned()
            } else {
                format!("{spare} more may fail")
            };
            found.warn(format!("a metadata voter is missing, {name}: {risk}; {}", current.vote_fate(voter)));
        } else if let Some(why) = current.cannot_vote(voter) {
            let way = "free space in the file system of its data_dir, or repair that";
            found.warn(format!(
                "{name} serves its disks but cannot vote, {why}; {spare} more voter(s) may fail: {way}"
            ));
        } else if votes::is_dismissed(&current.view, voter) {
            found.warn(format!("{name} is still a metadata voter; {}", current.vote_fate(voter)));
        }
    }
    for node in &current.roster.joining {
        found.warn(format!("{} is to vote, and has not received the metadata yet", current.node_name(*node)));
    }
    let dark = meta::domains::dark(&current.view);
    found.warn_of(dark.iter().map(layout::dark_words));
    for node in nodes.iter().filter(|node| !node.up && !dark.iter().any(|dark| dark.nodes.contains(&node.id)))
    {
        found.warn(format!("{} is down; {}", current.node_name(node.id), current.fate(node.id)));
    }
    for node in nodes.iter().filter(|node| node.exceeds_its_memory()) {
        found.warn(node.short_of_memory(current).unwrap_or_default());
    }
    for (node, drain) in current.view.drains() {
        let what = match drain.scope {
            DrainScope::Primaries => "its primaries",
            DrainScope::Everything => "its primaries and copies",
        };
        let planned = drain
            .downtime_s
            .map(|seconds| format!(", for maintenance of up to {}", Seconds(seconds)))
            .unwrap_or_default();
        found.warn(format!("{} is drained of {what}{planned}", current.node_name(*node)));
    }
    found.warn_of(clocks::wrong(&current.nodes(), &current.reports.0));
    found.warn_of(restored.map(Awaited::sentence));
    for (flag, _) in current.view.settings().flags().into_iter().filter(|(_, set)| *set) {
        found.warn(format!("{flag} is set"));
    }
    found.0.extend(fullness(current));
    found.warn_of(disks.iter().filter_map(DiskStatus::problem));
    for disk in disks.iter().filter(|disk| disk.weight == 0.0) {
        let state = match current.copies_on(disk.disk) {
            0 => format!(
                "drained: `drystone disk retire {0}` or `drystone disk undrain {0}` ends that",
                disk.disk
            ),
            left => format!(
                "being drained, with {left} copies to go: `drystone explain pg` says what they wait for"
            ),
        };
        found.warn(format!("{} is {state}", disk.name()));
    }
    found.warn_of(gone_back(current));
    found.warn_of(crate::salvage::awaited(current));
    for node in current.view.nodes().values() {
        for problem in &node.problems {
            found.warn(format!("node {} ({}) has a problem: {problem}", node.id, node.host));
        }
    }
    let room = current.view.room();
    for pool in pools {
        let (copies, none_good) = match pool.code {
            Some(_) => ("shards", "too few shards are good"),
            None => ("copies", "no copy is good"),
        };
        if pool.too_full > 0 {
            found.warn(format!(
                "pool {}: recovery of {} PG(s) waits for space on slices that are too full for it",
                pool.name, pool.too_full
            ));
        }
        let is_unlisted = |(pg, record): &(PgId, &PgRecord)| {
            let lost = current.view.troubles().lost(*pg);
            pg.pool == pool.id
                && lost.map_or_else(|| current.is(*pg, record, PgWord::Unfound), |lost| lost.more)
        };
        if let unlisted @ 1.. = current.records().filter(is_unlisted).count() {
            let problem = format!(
                "pool {}: {unlisted} PG(s) have blocks of which {none_good}, and not all are listed by image; \
                 `drystone pg scrub --deep --pool {}` looks for them again",
                pool.name,
                quoted(&pool.name)
            );
            found.add(Health::Error, problem);
        }
        if pool.inconsistent > 0 {
            found.warn(format!(
                "pool {}: {} PG(s) have bad {copies} that are being repaired",
                pool.name, pool.inconsistent
            ));
        }
        let Some(record) = current.view.pools().get(&pool.id).filter(|record| !record.removing) else {
            continue;
        };
        let PoolStatus { name, missing, .. } = pool;
        if let Some((text, _)) = meta::split::describe(&current.view, record) {
            found.warn(format!("pool {name} {text}"));
        }
        match (
            pool.pgs.saturating_sub(pool.active + pool.changing),
            pool.degraded,
            pool.pgs.saturating_sub(pool.clean),
        ) {
            (0, 0, 0) => {}
            (0, 0, left) => found.warn(format!(
                "pool {name}: {left} PG(s) are being moved or compared, {missing} object {copies} to go"
            )),
            (0, left, _) => found.warn(format!(
                "pool {name}: {left} PG(s) lack {copies}, {missing} object {copies} to recover"
            )),
            (stopped, ..) => found.add(Health::Error, format!("pool {name}: {stopped} PG(s) do not serve")),
        }
        if let Err(why) = fits(&room, record) {
            found.warn(format!(
                    "pool {name} cannot be placed without the nodes and disks that are drained, out or failed: {why}"
                ),
            );
            found.warn_of(current.shared_host());
        }
    }
    found.warn_of(of_cluster.iter().filter(|problem| !problem.kind.is_note()).map(ToString::to_string));
    found.warn_of(shortages(current, pools, true));
    found.warn_of(ServiceFindings::of(&current.keys, &current.view).warnings);
    for problem in last {
        found
            .add(if problem.kind.is_damage() { Health::Error } else { Health::Warning }, problem.to_string());
    }
    let health = found.0.iter().map(|(health, _)| *health).max().unwrap_or(Health::Ok);
    let mut problems = Vec::from_iter(found.0.into_iter().map(|(_, problem)| problem));
    let total = problems.len();
    if total > PROBLEMS_MAX {
        problems.truncate(PROBLEMS_MAX);
        problems.push(format!("and {} more", total - PROBLEMS_MAX));
    }
    (health, problems)
}

/// Disks that have gone back in time, until others have brought them what they lack.
fn gone_back(current: &ClusterState) -> Vec<String> {
    let old = current.view.disks().filter(|disk| disk.gone_back && disk.retired.is_none());
    let of = |disk: &DiskRecord| {
        let on_disk = |slice: &SliceId| disk.slices.iter().any(|mark| mark.slice == *slice);
        let lacks = |(_, record): &(PgId, &PgRecord)| {
            record.target.iter().any(|slice| on_disk(slice) && !record.in_sync.contains(slice))
        };
        let left = current.records().filter(lacks).count();
        let disks = current.view.nodes().get(&disk.node).into_iter().flat_map(|node| &node.disks);
        let path = disks.filter(|own| own.slices.iter().any(|slice| on_disk(&slice.id))).map(|own| &own.path);
        let path = path.into_iter().next().map_or("a disk", String::as_str);
        (left > 0).then(|| {
            format!(
                "node {}: {path} has gone back in time (a backup put back, a drive that forgot, or damage): {left} PG(s) are being \
                 recovered to it",
                disk.node
            )
        })
    };
    old.filter_map(of).collect()
}

/// What is to be said of slices above a threshold: a line for each threshold, and an error only for the last.
fn fullness(current: &ClusterState) -> Vec<(Health, String)> {
    let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } = *current.view.settings();
    let levels = [
        (full_percent, Health::Error, "full: writes that need more space fail"),
        (backfillfull_percent, Health::Warning, "too full for recovery in the background"),
        (nearfull_percent, Health::Warning, "nearly full"),
    ];
    // A full slice goes on refusing data until it is a percent below the threshold.
    let refusing = current.view.full();
    let mut found: Vec<Vec<String>> = vec![Vec::new(); levels.len()];
    for stats in current.reports.0.values() {
        for (slice, stat) in &stats.slices {
            let refuses = slice.parse().is_ok_and(|slice: SliceId| refusing.contains(&slice));
            let reached = levels
                .iter()
                .position(|level| refuses || Settings::reaches(stat.used_bytes, stat.size_bytes, level.0));
            if let Some(names) = reached.and_then(|level| found.get_mut(level)) {
                let percent = u128::from(stat.used_bytes) * 100 / u128::from(stat.size_bytes.max(1));
                let name = slice.parse().map_or_else(|_| slice.clone(), |slice| current.slice_name(slice));
                names.push(format!("{name} ({percent}%)"));
            }
        }
    }
    let line = |((percent, health, what), names): ((u8, Health, &str), &Vec<String>)| {
        let first = names.first()?;
        let others = names.len() - 1;
        let more = if others > 0 { format!(" and {others} more") } else { String::new() };
        Some((health, format!("slice {first}{more} reached {percent}%, {what}")))
    };
    levels.into_iter().zip(&found).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::txn::Keys;
    use placement::key;
    use serde_json::{Value, json};
    use wire::control::{MetaRequest, Write};

    const PG: PgId = PgId { pool: PoolId(1), index: 0 };

    fn with(keys: &Keys, key: impl Into<String>, value: &Value) -> Keys {
        let writes = vec![Write::Put { key: key.into(), value: value.to_string(), lease: None }];
        keys.after(&MetaRequest::Txn { compares: Vec::new(), writes })
    }

    /// Three nodes, and a pool of three copies whose one placement group has no record.
    fn pool() -> Keys {
        let pool = json!({"id": 1, "name": "p", "copies": 3, "min_copies": 2, "pg_count": 1});
        (1..=3).fold(with(&Keys::default(), key::pool(PG.pool), &pool), |keys, n| {
            let disk = json!({"uuid": wire::DiskUuid(n.into()), "path": "/dev/sdb", "slices": [{"id": SliceId(n), "core": 0, "size_bytes": 100}]});
            let node = json!({"id": n, "host": format!("h{n}"), "control": "127.0.0.1:1", "cores": [], "disks": [disk]});
            with(&with(&keys, key::node(NodeId(n)), &node), key::live(NodeId(n)), &json!({"session": wire::SessionId(n)}))
        })
    }

    /// With this many members acting and in sync under epoch 3. The report is a further piece of node 1's.
    fn keys(state: &str, epoch: u64, acting: u64, in_sync: u64) -> Keys {
        let first = |count| (1..=count).map(SliceId).collect::<Vec<_>>();
        let record = json!({"epoch": 3, "target": first(3), "acting": first(acting), "primary": SliceId(1), "in_sync": first(in_sync)});
        let stat = json!({"state": state, "epoch": epoch, "objects": 5, "missing": 2 * (acting - in_sync)});
        let stats = json!({"slices": {}, "pgs": {"1.0": stat}});
        let keys = with(&pool(), key::stats(NodeId(1)), &json!({"slices": {}, "pgs": {}}));
        with(&with(&keys, key::pg(PG), &record), key::stats_part(NodeId(1), 1), &stats)
    }

    fn status(keys: Keys, served: &[PgId]) -> ClusterStatus {
        let current = ClusterState::of(keys, Default::default()).unwrap();
        ClusterStatus::of(ClusterId(1), &current, None, &served.iter().copied().collect())
    }

    #[test]
    fn only_a_report_of_the_present_epoch_counts() {
        let now = status(keys("active+clean", 3, 3, 3), &[]);
        assert!(now.is_clean() && now.health == Health::Ok, "{now:?}");
        let old = status(keys("active+clean", 2, 3, 3), &[]);
        assert!(!old.is_active() && old.health == Health::Error, "{old:?}");
        assert_eq!(old.pgs.by_state.get("starting"), Some(&1));
    }

    #[test]
    fn a_placement_group_between_two_epochs_is_no_error() {
        assert_eq!(status(keys("active+clean", 2, 3, 3), &[PG]).health, Health::Warning);
    }

    #[test]
    fn degraded_is_active_and_not_clean_and_an_absent_copy_is_to_be_recovered() {
        for (state, acting, missing) in
            [("active+degraded", 3, 2), ("active+degraded", 2, 5), ("active+clean", 2, 5)]
        {
            let status = status(keys(state, 3, acting, 2), &[]);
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
            let status = status(with(&keys("active+clean", 3, 3, 3), key::stats(NodeId(1)), &stats), &[]);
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
        let keys = with(&keys("active+recovering+toofull", 3, 3, 2), key::stats(NodeId(1)), &stats);
        let warned = status(with(&keys, key::SETTINGS, &json!({"norecover": true})), &[]);
        assert_eq!(warned.health, Health::Warning);
        assert_eq!(
            warned.problems,
            [
                "norecover is set",
                "slice h1:sdb/0 (92%) reached 90%, too full for recovery in the background",
                "slice h2:sdb/0 (86%) and 1 more reached 85%, nearly full",
                "pool p: recovery of 1 PG(s) waits for space on slices that are too full for it",
                "pool p: 1 PG(s) lack copies, 2 object copies to recover",
            ]
        );
        assert_eq!(
            status(with(&keys, key::SETTINGS, &json!({"full_percent": 92})), &[]).health,
            Health::Error
        );
    }

    #[test]
    fn a_slice_that_still_refuses_data_below_the_threshold_is_full() {
        let slice = json!({"size_bytes": 1000, "used_bytes": 945, "objects": 0, "state": "open"});
        let stats = json!({"pgs": {}, "slices": {"1": slice}});
        let keys = with(&keys("active+clean", 3, 3, 3), key::stats(NodeId(1)), &stats);
        let with_full = |full: &[SliceId]| {
            let live = json!({"session": wire::SessionId(1), "full": full});
            let status = status(with(&keys, key::live(NodeId(1)), &live), &[]);
            (status.health, json!(status)["pools"][0]["available_bytes"].as_u64())
        };

        assert_eq!(with_full(&[]), (Health::Warning, Some(5)));
        assert_eq!(with_full(&[SliceId(1)]), (Health::Error, Some(0)));
    }

    #[test]
    fn a_pool_without_records_is_not_clean() {
        assert!(!status(pool(), &[]).is_clean());
    }
}
