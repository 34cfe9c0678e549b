//! The health checks. Each adds its problems to a list, and the worst problem is the cluster's health.

use super::{ClusterStatus, Health, NodeStatus, PgShortages, PoolStatus, clocks};
use crate::disk_status::DiskStatus;
use crate::files::ServiceFindings;
use crate::restored::UnconfirmedRestore;
use crate::state::ClusterState;
use crate::units::Seconds;
use crate::{layout, salvage};
use meta::placing::fits;
use meta::problems::ImageProblem;
use meta::txn::{counted, quoted, votes};
use placement::{DiskRecord, DrainScope, PgWord, Settings};
use wire::{PoolId, SliceId};

/// How many problems are listed. The rest are only counted.
const PROBLEMS_MAX: usize = 20;
/// How many damaged images lead the list. All other problems of images come last, so that they do not push those of nodes and
/// pools off the list.
const DAMAGED_FIRST_MAX: usize = 5;

pub(super) struct ProblemList {
    /// The worst severity among the messages.
    health: Health,
    messages: Vec<String>,
}

/// A threshold of fullness, with the slices that have reached it and no higher one.
struct FullnessLevel {
    percent: u8,
    severity: Health,
    meaning: &'static str,
    slices: Vec<String>,
}

impl FullnessLevel {
    fn new(percent: u8, severity: Health, meaning: &'static str) -> Self {
        Self { percent, severity, meaning, slices: Vec::new() }
    }
}

impl ProblemList {
    /// Runs all checks. Their order matters, because a long list is cut off.
    pub(super) fn collect(
        state: &ClusterState,
        status: &ClusterStatus,
        restore: Option<&UnconfirmedRestore>,
    ) -> Self {
        let mut list = Self { health: Health::Ok, messages: Vec::new() };

        // The problems of images are sorted by kind, and the kinds that mean damage come first.
        let leading = status.image_problems.iter().take(DAMAGED_FIRST_MAX);
        let damaged_count = leading.filter(|problem| problem.kind.is_damage()).count();
        let (damaged_images, other_images) = status.image_problems.split_at(damaged_count);
        for problem in damaged_images {
            list.add(Health::Error, problem.to_string());
        }

        list.check_voters(state);
        list.check_down_nodes(state, &status.nodes);
        list.check_memory(state, &status.nodes);
        list.check_node_drains(state);
        list.warn_all(clocks::skew_warnings(&state.nodes(), &state.reports.0));
        if let Some(restore) = restore {
            list.warn(restore.describe());
        }
        list.check_flags(state);

        list.check_fullness(state);
        list.warn_all(status.disks.iter().filter_map(DiskStatus::problem));
        list.check_disk_drains(state, &status.disks);
        list.warn_all(state.view.disks().filter_map(|disk| rollback_warning(state, disk)));
        list.warn_all(salvage::blocked_merges(state));
        list.check_node_reports(state);

        list.check_pools(state, &status.pools);
        for problem in &status.cluster_problems {
            if !problem.kind.is_note() {
                list.warn(problem.to_string());
            }
        }
        list.warn_all(PgShortages::find(state, &status.pools).warnings);

        list.warn_all(ServiceFindings::collect(&state.keys, &state.view).warnings);
        list.add_image_problems(other_images);
        list
    }

    pub(super) fn health(&self) -> Health {
        self.health
    }

    pub(super) fn into_messages(mut self) -> Vec<String> {
        let total = self.messages.len();
        if total > PROBLEMS_MAX {
            self.messages.truncate(PROBLEMS_MAX);
            self.messages.push(format!("and {} more", total - PROBLEMS_MAX));
        }
        self.messages
    }

    fn add(&mut self, severity: Health, message: String) {
        self.health = self.health.max(severity);
        self.messages.push(message);
    }

    fn warn(&mut self, message: String) {
        self.add(Health::Warning, message);
    }

    fn warn_all(&mut self, messages: impl IntoIterator<Item = String>) {
        for message in messages {
            self.warn(message);
        }
    }

    fn add_image_problems(&mut self, problems: &[ImageProblem]) {
        for problem in problems {
            let severity = if problem.kind.is_damage() { Health::Error } else { Health::Warning };
            self.add(severity, problem.to_string());
        }
    }

    fn check_voters(&mut self, state: &ClusterState) {
        let spare = state.spare_voters();

        for &voter in &state.roster.voters {
            let name = state.node_name(voter);
            if !state.is_up(voter) {
                let risk = if spare == 0 {
                    "the next voter that fails stops the cluster".to_owned()
                } else {
                    format!("{spare} more may fail")
                };
                self.warn(format!(
                    "a metadata voter is missing, {name}: {risk}; {}",
                    state.vote_outlook(voter)
                ));
            } else if let Some(reason) = state.cannot_vote(voter) {
                let advice = "free space in the file system of its data_dir, or repair that";
                self.warn(format!(
                    "{name} serves its disks but cannot vote, {reason}; \
                     {} may fail: {advice}",
                    counted(spare, "more voter", "more voters")
                ));
            } else if votes::is_dismissed(&state.view, voter) {
                self.warn(format!("{name} is still a metadata voter; {}", state.vote_outlook(voter)));
            }
        }

        for &node in &state.roster.joining {
            self.warn(format!(
                "{} is becoming a metadata voter, and has not received the metadata yet",
                state.node_name(node)
            ));
        }
    }

    /// A rack, room or site that is down as a whole is one problem, and its nodes are not listed again.
    fn check_down_nodes(&mut self, state: &ClusterState, nodes: &[NodeStatus]) {
        let down_domains = meta::domains::down_domains(&state.view);
        self.warn_all(down_domains.iter().map(layout::describe_down_domain));

        for node in nodes {
            let is_listed = down_domains.iter().any(|domain| domain.nodes.contains(&node.id));
            if !node.up && !is_listed {
                self.warn(format!(
                    "{} is down; {}",
                    state.node_name(node.id),
                    state.recovery_outlook(node.id)
                ));
            }
        }
    }

    fn check_memory(&mut self, state: &ClusterState, nodes: &[NodeStatus]) {
        for node in nodes {
            if node.exceeds_memory_budget() {
                self.warn(node.memory_shortage(state).unwrap_or_default());
            }
        }
    }

    fn check_node_drains(&mut self, state: &ClusterState) {
        for (node, drain) in state.view.drains() {
            let scope = match drain.scope {
                DrainScope::Primaries => "its primaries",
                DrainScope::Everything => "its primaries and copies",
            };
            let maintenance = match drain.downtime_s {
                Some(seconds) => format!(", for maintenance of up to {}", Seconds(seconds)),
                None => String::new(),
            };
            self.warn(format!("{} is drained of {scope}{maintenance}", state.node_name(*node)));
        }
    }

    fn check_flags(&mut self, state: &ClusterState) {
        for (flag, is_set) in state.view.settings().flags() {
            if is_set {
                self.warn(format!("{flag} is set"));
            }
        }
    }

    /// Adds one problem for each threshold that slices have reached.
    fn check_fullness(&mut self, state: &ClusterState) {
        for level in slices_by_fullness(state) {
            let Some((first, others)) = level.slices.split_first() else { continue };

            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            self.add(
                level.severity,
                format!("slice {first}{more} reached {}%, {}", level.percent, level.meaning),
            );
        }
    }

    fn check_disk_drains(&mut self, state: &ClusterState, disks: &[DiskStatus]) {
        for disk in disks.iter().filter(|disk| disk.is_drained()) {
            let progress = match state.copies_on(disk.disk) {
                0 => format!(
                    "drained: `drystone disk retire {0}` or `drystone disk undrain {0}` ends that",
                    disk.disk
                ),
                left => format!(
                    "being drained, with {} to go: see `drystone explain pg`",
                    counted(left, "copy", "copies")
                ),
            };
            self.warn(format!("{} is {progress}", disk.name()));
        }
    }

    /// Adds the problems that the nodes have registered themselves.
    fn check_node_reports(&mut self, state: &ClusterState) {
        for node in state.view.nodes().values() {
            for problem in &node.problems {
                self.warn(format!("node {} ({}) has a problem: {problem}", node.id, node.host));
            }
        }
    }

    fn check_pools(&mut self, state: &ClusterState, pools: &[PoolStatus]) {
        let usable = state.view.room();

        for status in pools {
            self.check_pool_repairs(state, status);

            let Some(pool) = state.view.pools().get(&status.id) else { continue };
            if pool.removing {
                continue;
            }

            let name = &status.name;
            if let Some((progress, _)) = meta::split::describe(&state.view, pool) {
                self.warn(format!("pool {name} {progress}"));
            }
            self.check_pool_availability(status);
            if let Err(reason) = fits(&usable, pool) {
                self.warn(format!(
                    "pool {name} cannot be placed without the nodes and disks that are drained, out or \
                     failed: {reason}"
                ));
                self.warn_all(state.shared_host_warning());
            }
        }
    }

    /// Checks for recovery that waits for space, for lost blocks, and for bad copies.
    fn check_pool_repairs(&mut self, state: &ClusterState, pool: &PoolStatus) {
        let name = &pool.name;
        if pool.too_full > 0 {
            self.warn(format!(
                "pool {name}: recovery of {} waits for space on slices that are too full for it",
                counted(pool.too_full, "PG", "PGs")
            ));
        }

        let unlisted = count_pgs_with_unlisted_loss(state, pool.id);
        if unlisted > 0 {
            let loss = if pool.code.is_some() { "too few shards are good" } else { "no copy is good" };
            let message = format!(
                "pool {name}: {} blocks of which {loss}, and not all are listed by image; \
                 `drystone pg scrub --deep --pool {}` looks for them again",
                counted(unlisted, "PG has", "PGs have"),
                quoted(name)
            );
            self.add(Health::Error, message);
        }

        if pool.inconsistent > 0 {
            let copies = copies_or_shards(pool);
            self.warn(format!(
                "pool {name}: {} bad {copies} that are being repaired",
                counted(pool.inconsistent, "PG has", "PGs have")
            ));
        }
    }

    /// Reports only the worst condition among the pool's placement groups: inactive, degraded or not clean.
    fn check_pool_availability(&mut self, pool: &PoolStatus) {
        let PoolStatus { name, degraded, missing, .. } = pool;
        let copies = copies_or_shards(pool);
        let inactive = pool.pgs.saturating_sub(pool.active + pool.changing);
        let unclean = pool.pgs.saturating_sub(pool.clean);
        let backlog = match missing {
            0 => String::new(),
            1 => "; 1 object remains to be recovered".to_owned(),
            _ => format!("; {missing} {copies} of objects remain to be recovered"),
        };

        if inactive > 0 {
            self.add(
                Health::Error,
                format!("pool {name}: {} not serve", counted(inactive, "PG does", "PGs do")),
            );
        } else if *degraded > 0 {
            self.warn(format!(
                "pool {name}: {} {copies}{backlog}",
                counted(*degraded, "PG lacks", "PGs lack")
            ));
        } else if unclean > 0 {
            self.warn(format!(
                "pool {name}: {} being moved or compared{backlog}",
                counted(unclean, "PG is", "PGs are")
            ));
        }
    }
}

fn copies_or_shards(pool: &PoolStatus) -> &'static str {
    if pool.code.is_some() { "shards" } else { "copies" }
}

/// Counts the placement groups that have more lost blocks than the metadata lists. Listed blocks are problems of their images.
fn count_pgs_with_unlisted_loss(state: &ClusterState, pool: PoolId) -> usize {
    state
        .pg_records()
        .filter(|(pg, _)| pg.pool == pool)
        .filter(|(pg, record)| match state.view.troubles().lost(*pg) {
            Some(lost) => lost.more,
            None => state.pg_is(*pg, record, PgWord::Unfound),
        })
        .count()
}

/// Warns of a disk that has gone back in time, until recovery has brought it up to date.
fn rollback_warning(state: &ClusterState, disk: &DiskRecord) -> Option<String> {
    if !disk.gone_back || disk.retired.is_some() {
        return None;
    }

    let is_on_disk = |slice: &SliceId| disk.slices.iter().any(|mark| mark.slice == *slice);
    let mut recovering = 0;
    for (_, record) in state.pg_records() {
        if record.target.iter().any(|slice| is_on_disk(slice) && !record.in_sync.contains(slice)) {
            recovering += 1;
        }
    }
    if recovering == 0 {
        return None;
    }

    let mut node_disks = state.view.nodes().get(&disk.node).into_iter().flat_map(|node| &node.disks);
    let registered = node_disks.find(|candidate| candidate.slices.iter().any(|slice| is_on_disk(&slice.id)));
    let path = registered.map_or("a disk", |registered| &registered.path);
    Some(format!(
        "node {}: {path} has gone back in time (it was restored from a backup, has lost writes, or is damaged): \
         {} being recovered to it",
        disk.node,
        counted(recovering, "PG is", "PGs are")
    ))
}

/// Groups the slices by the highest threshold that they have reached. The highest threshold comes first.
fn slices_by_fullness(state: &ClusterState) -> [FullnessLevel; 3] {
    let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } = *state.view.settings();
    let mut levels = [
        FullnessLevel::new(full_percent, Health::Error, "full: writes that need more space fail"),
        FullnessLevel::new(backfillfull_percent, Health::Warning, "too full for recovery in the background"),
        FullnessLevel::new(nearfull_percent, Health::Warning, "nearly full"),
    ];

    // A full slice goes on refusing data until it is a percent below the threshold.
    let refusing = state.view.full();
    for (label, stat) in state.reports.0.values().flat_map(|report| &report.slices) {
        let slice = label.parse::<SliceId>();
        let is_refusing = slice.as_ref().is_ok_and(|slice| refusing.contains(slice));
        let reached = levels
            .iter_mut()
            .find(|level| is_refusing || Settings::reaches(stat.used_bytes, stat.size_bytes, level.percent));
        let Some(level) = reached else { continue };

        let name = match slice {
            Ok(slice) => state.slice_name(slice),
            Err(_) => label.clone(),
        };
        let percent = u128::from(stat.used_bytes) * 100 / u128::from(stat.size_bytes.max(1));
        level.slices.push(format!("{name} ({percent}%)"));
    }
    levels
}
