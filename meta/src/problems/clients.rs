//! Requests that clients report as stalled. They are a problem whatever the nodes say of themselves.

use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::client_stalls::summarize;
use crate::names::{name_of, node_name};
use crate::view::View;
use placement::stalls::{Blocker, ClientStall, Reporter, StalledRequests};
use placement::tenants::tenant_in;
use std::net::SocketAddr;
use wire::ImageId;

pub(super) fn check(facts: &Facts) -> Vec<Problem> {
    // The threads and programs of one host report through different nodes.
    let of_nodes = facts.view.troubles().client_stalls().values();
    let all = of_nodes.clone().flat_map(|node| &node.stalls);
    let all = all.filter(|stall| !waits_for_tenant(facts.view, stall.requests.blocker));
    let all = all.filter(|stall| !waits_for_tenants_quota(facts, &stall.requests));
    let summary = summarize(all.map(|stall| (&stall.reporter, &stall.requests)));

    let mut problems: Vec<Problem> = summary.stalls.iter().map(|stall| problem(facts.view, stall)).collect();

    // Restricted keys add to this number, so it stays out of the sentences of others.
    let omitted =
        of_nodes.map(|node| node.omitted_requests).fold(summary.omitted_requests, u64::saturating_add);
    if omitted > 0 {
        let sentence = format!("clients report more stalled requests than are listed: {omitted} more");
        let remedy = "the logs of the clients name them";
        problems.push(Problem::new(ProblemKind::StallsOmitted, Subject::cluster(), sentence, remedy));
    }
    problems
}

/// Whether requests wait as a user's stop intends. `ProblemKind::TenantVolumeStopped` stands for them.
fn waits_for_tenant(view: &View, blocker: Blocker) -> bool {
    let Blocker::NoLeader { volume } = blocker else { return false };
    view.layers.options.get(&volume).is_some_and(|options| options.fs.stopped && options.fs.stopped_by_user)
}

/// Whether requests wait only because tenants have used up their quotas. `ProblemKind::KeyAtQuota` stands for them.
fn waits_for_tenants_quota(facts: &Facts, requests: &StalledRequests) -> bool {
    let is_at_quota = |image: &ImageId| {
        let tenant = facts.view.names_of(*image).and_then(|(_, _, name)| tenant_in(name));
        let account = facts.usage.keys.iter().find(|account| Some(account.name.as_str()) == tenant);
        facts.view.is_tenants(*image) && account.is_some_and(|account| account.bytes_left() == Some(0))
    };

    let is_for_space = matches!(requests.blocker, Blocker::Space { .. });
    is_for_space && !requests.images.is_empty() && requests.images.iter().all(is_at_quota)
}

fn problem(view: &View, ClientStall { reporter, requests }: &ClientStall) -> Problem {
    let Reporter { restricted_key, address, host, program } = reporter;
    let what = requests.describe(|image| name_of(view, image), describe(view, requests.blocker));
    let remedy = remedy(requests.blocker);

    let (name, origin) = match host.as_str() {
        "" => (address.to_string(), format!("host {address}")),
        _ => (host.clone(), format!("host {host} ({address}, {program})")),
    };

    let mut problem = match restricted_key {
        Some(key) => {
            let sentence = format!("key {key} reports from {origin}: {what}");
            Problem::new(ProblemKind::KeyRequestsStalled, Subject::new(Scope::Key, key), sentence, remedy)
        }
        None => {
            // A tenant can bring these about, by filling its quota or stopping its file system.
            let may_be_intended =
                matches!(requests.blocker, Blocker::Space { .. } | Blocker::NoLeader { .. });
            let kind =
                if may_be_intended { ProblemKind::RequestsPaused } else { ProblemKind::RequestsStalled };
            Problem::new(kind, Subject::new(Scope::Client, name), format!("{origin}: {what}"), remedy)
        }
    };
    problem.stalled_images.extend(&requests.images);

    // A client on an excluded host misses nodes that are sound.
    for own in view.nodes().values().filter(|node| node.control.ip() == *address) {
        problem = problem.caused_by(ProblemKind::NodeExcluded, Scope::Node(own.id));
    }
    with_causes(problem, view, requests)
}

/// Adds the names of hosts to what the client knows.
fn describe(view: &View, blocker: Blocker) -> String {
    let leader_at =
        |address: SocketAddr| match view.files.leaders.values().find(|leader| leader.address == address) {
            Some(leader) => format!("the leader on {} ({address})", leader.host),
            None => format!("the leader at {address}"),
        };

    match blocker {
        Blocker::UnreachableNode { node } => {
            format!("{}, which the client cannot reach", node_name(view, node))
        }
        Blocker::UnreachableLeader { address } => {
            format!("{}, which the client cannot reach", leader_at(address))
        }
        Blocker::Node { node, .. } => format!("an answer from {}", node_name(view, node)),
        Blocker::Leader { address: Some(address) } => format!("an answer from {}", leader_at(address)),
        _ => blocker.to_string(),
    }
}

fn remedy(blocker: Blocker) -> &'static str {
    match blocker {
        Blocker::OpenFiles { .. } => "raise that program's limit on open files",
        Blocker::Connections { .. } => "spread that program's images over more processes",
        Blocker::UnreachableNode { .. } | Blocker::UnreachableLeader { .. } => {
            "check routes, firewalls and the MTU between the two hosts"
        }
        Blocker::Node { .. } | Blocker::NoPrimary { .. } => {
            "`drystone pg ls` shows the state of the placement groups"
        }
        Blocker::Leader { .. } => "read the log of the service that leads it",
        Blocker::Metadata => "check that the host reaches the nodes' control addresses",
        Blocker::Queue => "check whether that host is short of CPU time",
        Blocker::NoLeader { .. } => "start a service, or the file system or store if it is stopped",
        Blocker::Space { .. } => "free space, or raise the quota",
        Blocker::Unknown => "read the client's log",
    }
}

fn with_causes(problem: Problem, view: &View, requests: &StalledRequests) -> Problem {
    match requests.blocker {
        Blocker::UnreachableNode { node } => problem
            .caused_by(ProblemKind::NodeDown, Scope::Node(node))
            .caused_by(ProblemKind::NodeExcluded, Scope::Node(node))
            .caused_by(ProblemKind::NodeUnreachable, Scope::Node(node))
            .caused_by(ProblemKind::ConnectionLimit, Scope::Node(node)),
        Blocker::Node { pool, .. } | Blocker::NoPrimary { pool } => {
            problem.caused_by(ProblemKind::PgsNotServing, Scope::Pool(pool))
        }
        Blocker::Leader { .. } => {
            let pools = requests
                .images
                .iter()
                .filter_map(|image| view.pools_of(*image))
                .flat_map(|pools| pools.iter());
            pools.fold(problem, |problem, pool| {
                problem.caused_by(ProblemKind::PgsNotServing, Scope::Pool(pool))
            })
        }
        Blocker::NoLeader { volume } => {
            let causes = [
                ProblemKind::FsStopped,
                ProblemKind::FsUnserved,
                ProblemKind::S3Stopped,
                ProblemKind::S3Unserved,
            ];
            causes.into_iter().fold(problem, |problem, cause| problem.caused_by(cause, Scope::Image(volume)))
        }
        Blocker::Space { pool } => problem
            .caused_by(ProblemKind::PoolAtQuota, Scope::Pool(pool))
            .caused_by(ProblemKind::SlicesFull, Scope::Cluster),
        _ => problem,
    }
}
