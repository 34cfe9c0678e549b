//! `explain slow`: everything that may keep clients waiting.

use super::{Explainer, LISTED_MAX};
use crate::links::{self, NodeLinks};
use admin_cluster::disk_status::DiskStatus;
use admin_cluster::quotas::describe_limits;
use admin_cluster::state::describe_forecast;
use admin_cluster::units::format_millis;
use meta::problems::{Problem, ProblemKind};
use meta::selection::LIMITED_MAX;
use meta::txn::counted;
use placement::PgWord;
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId};

/// A round trip between two hosts is reported from this time on, which is ten times that of an ordinary network.
const SLOW_LINK_US: u64 = 2_000;

impl Explainer<'_> {
    pub(super) fn explain_slow(&mut self, nodes: &[NodeLinks]) {
        self.report_inactive_pgs();
        self.report_problems(blocks_clients);

        let disks = self.state.disks();
        for disk in &disks {
            self.report_disk_problem(disk);
        }
        self.report_problems(|problem| problem.kind == ProblemKind::SsdShareFull);

        self.report_recovery_load();
        self.report_poor_links(nodes);
        self.report_rate_limits();
        if self.findings.is_empty() {
            self.report(
                "all PGs serve, nothing is recovered or limited, and no disk or connection stands out",
            );
        }

        self.findings.extend(links::missing_token_note(nodes));
        self.report_slowest_disk(&disks);
        self.report("`drystone attach top` on a client's host shows the latency of each image");
    }

    fn report_inactive_pgs(&mut self) {
        let state = self.state;
        let inactive: BTreeSet<PgId> = state
            .pg_records()
            .filter(|(pg, record)| !state.pg_is(*pg, record, PgWord::Active))
            .map(|(pg, _)| pg)
            .collect();

        if !inactive.is_empty() {
            self.report(format!(
                "clients wait for {} not serve",
                counted(inactive.len(), "PG that does", "PGs that do")
            ));
            self.report_pg_health(&inactive);
        }
    }

    fn report_recovery_load(&mut self) {
        let forecast = self.state.forecast();
        let is_blocked = self.state.recovery_waits_for_space();
        if is_blocked || forecast.lacking_room > 0 {
            self.report("recovery cannot end before there is more room: see `drystone explain full`");
        }
        if !is_blocked && forecast.copies > 0 {
            self.report(format!("recovery takes its share beside clients: {}", describe_forecast(&forecast)));
            self.advise("wait for it; `drystone set norebalance` pauses moves that add no redundancy");
        }
    }

    fn report_poor_links(&mut self, nodes: &[NodeLinks]) {
        let poor_paths = paths_between(nodes).into_iter().filter(|(_, path)| path.is_poor());

        for ((node, peer), path) in poor_paths.take(LISTED_MAX) {
            let round_trip = match path.best_round_trip_us {
                Some(round_trip_us) => format_millis(round_trip_us),
                None => "unknown".to_owned(),
            };
            self.report(format!(
                "between nodes {node} and {peer}: best round trip {round_trip}, {} RDMA failures",
                path.rdma_failures
            ));
            self.advise("look at the network and at the hosts' load: `drystone status --links`");
        }
    }

    fn report_rate_limits(&mut self) {
        let limited = self.state.images.iter().filter(|image| !image.limits.is_none());
        for image in limited.clone().take(LIMITED_MAX) {
            self.report(format!("image {} is limited to {}", image.name, describe_limits(&image.limits)));
            self.advise("`drystone image set` changes limits");
        }
        if limited.count() >= LIMITED_MAX {
            self.report("further images may have limits: `drystone image info` shows those of one");
        }
    }

    fn report_slowest_disk(&mut self, disks: &[DiskStatus]) {
        let measured = disks.iter().filter(|disk| disk.service_us > 0);
        if let Some(slowest) = measured.max_by_key(|disk| disk.service_us) {
            self.report(format!(
                "a write waits for its slowest copy; the slowest disk is {} of node {}, {} per operation",
                slowest.path,
                slowest.node,
                format_millis(slowest.service_us)
            ));
        }
    }
}

fn blocks_clients(problem: &Problem) -> bool {
    matches!(
        problem.kind,
        ProblemKind::SlicesFull
            | ProblemKind::PoolAtQuota
            | ProblemKind::KeyAtQuota
            | ProblemKind::ParentUnavailable
            | ProblemKind::FsUnserved
            | ProblemKind::FsStopped
            | ProblemKind::FsAddressUnheld
            | ProblemKind::S3Unserved
            | ProblemKind::S3Stopped
            | ProblemKind::TenantVolumeStopped
            | ProblemKind::S3Unanswered
            | ProblemKind::NetworkPartitioned
            | ProblemKind::DomainExcluded
            | ProblemKind::NodeExcluded
            | ProblemKind::NetworkDegraded
            | ProblemKind::NodeUnreachable
            | ProblemKind::ClientIsolated
            | ProblemKind::ClientLinkFaulty
            | ProblemKind::ClientDistant
            | ProblemKind::RequestsStalled
            | ProblemKind::RequestsPaused
            | ProblemKind::KeyRequestsStalled
    )
}

/// A summary of all connections between two nodes.
#[derive(Default)]
struct PathQuality {
    /// Only the best connection counts, because delayed acknowledgements make an idle one look slow.
    best_round_trip_us: Option<u64>,
    rdma_failures: u32,
}

impl PathQuality {
    fn is_poor(&self) -> bool {
        self.best_round_trip_us.is_some_and(|best_us| best_us >= SLOW_LINK_US) || self.rdma_failures > 0
    }
}

/// Summarises the connections by pair of nodes. The lower ID of a pair comes first.
fn paths_between(nodes: &[NodeLinks]) -> BTreeMap<(NodeId, NodeId), PathQuality> {
    let mut paths: BTreeMap<_, PathQuality> = BTreeMap::new();
    for node in nodes {
        for link in &node.links {
            let Some(peer) = link.peer_node else { continue };

            let path = paths.entry((node.node.min(peer), node.node.max(peer))).or_default();
            path.rdma_failures += link.row.failures;
            if let Some(round_trip_us) = link.row.round_trip_us {
                let best_us = path.best_round_trip_us.get_or_insert(round_trip_us);
                *best_us = round_trip_us.min(*best_us);
            }
        }
    }
    paths
}
