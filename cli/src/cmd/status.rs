//! `drystone status`: is the cluster well, and if not, what is wrong; over what its nodes are connected. `tasks`: what
//! runs in the background.

use super::{Global, Table, or_dash, output};
use admin_cluster::Error;
use admin_cluster::cluster::addresses;
use admin_cluster::units::{ByteSize, Wait};
use admin_reports::health::{ClusterStatus, Health, INACTIVE_GRACE, probes};
use admin_reports::links::{self, NodeLinks};
use clap::Args;
use meta::problems::{Abridged, abridge};
use std::time::Duration;
use wire::NodeId;

/// How to show the status.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone status
  drystone status --json | jq .pgs
  drystone status --wait-clean 1m      for scripts: returns once every PG is clean
  drystone status --links              every connection of every node: over what, how far, how often lost
  drystone status --links --node 3     those of one node")]
pub struct StatusArgs {
    /// Wait until every placement group is active and clean; fail after this time
    #[arg(long, value_name = "TIME")]
    pub wait_clean: Option<Wait>,
    /// Show the connections of the nodes instead, and over what each goes
    #[arg(long, conflicts_with = "wait_clean")]
    pub links: bool,
    /// Those of this node only
    #[arg(long, requires = "links")]
    pub node: Option<NodeId>,
}

/// Runs the command.
pub fn run(global: &Global, args: &StatusArgs) -> Result<(), Error> {
    match show(global, args) {
        // The reader has seen enough: `drystone status | head`.
        Err(Error::Reported) => Ok(()),
        result => result,
    }
}

fn show(global: &Global, args: &StatusArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    if args.links {
        let nodes = links::read(&mut cluster, args.node)?;
        return global.either(&nodes, &links_text(&nodes));
    }

    let status = match args.wait_clean {
        Some(Wait(seconds)) => ClusterStatus::wait_for(
            &mut cluster,
            "every placement group to be clean",
            Duration::from_secs(seconds),
            |status| status.pools.is_empty() || status.is_clean(),
        ),
        None => ClusterStatus::read_with_grace(&mut cluster, INACTIVE_GRACE),
    };

    let mut status = match status {
        Err(error @ Error::Admin { .. }) => {
            let contacts = addresses(global.cluster.as_deref().unwrap_or_default())?;
            node::check::why_silent(&contacts).iter().for_each(|why| output::aside(why));
            return Err(error);
        }
        status => status?,
    };

    probes::find(&status, &mut cluster)?.add_to(&mut status);
    global.either(&status, &text(&status))
}

fn text(status: &ClusterStatus) -> String {
    let health = match &status.health {
        Health::Ok => "ok",
        Health::Warning => "warning",
        Health::Error => "ERROR",
    };

    let nodes = Table::of(&status.nodes)
        .with("NODE", |node| node.id)
        .with("HOST", |node| &node.host)
        .with("ADDRESS", |node| node.control)
        .with("STATE", |node| {
            let state = match (node.up, node.drain) {
                (true, _) if node.excluded => "up, EXCLUDED",
                (true, None) => "up",
                (true, Some(_)) if node.draining => "up, draining",
                (true, Some(_)) => "up, drained",
                (false, _) if node.excluded => "DOWN, EXCLUDED",
                (false, _) => "DOWN",
            };
            super::nodes::with_opening(state, node.opening_percent)
        })
        .with(">CORES", |node| node.cores)
        .with(">SLICES", |node| format!("{}/{}", node.slices_open, node.slices))
        .with(">USED", |node| ByteSize(node.used_bytes))
        .with(">SIZE", |node| ByteSize(node.size_bytes))
        .with(">MEMORY", |node| {
            or_dash(
                node.memory.map(|m| format!("{}/{}", ByteSize(m.needed_bytes()), ByteSize(m.budget_bytes))),
            )
        });
    let pools = Table::of(&status.pools)
        .with("POOL", |pool| &pool.name)
        .with(">COPIES", |pool| pool.code.map_or(pool.copies.to_string(), |code| code.to_string()))
        .with(">PGS", |pool| pool.pgs)
        .with(">ACTIVE", |pool| pool.active)
        .with(">CLEAN", |pool| pool.clean)
        .with(">TO RECOVER", |pool| pool.missing)
        .with(">IMAGES", |pool| pool.images)
        .with(">USED", |pool| ByteSize(pool.space.used_bytes))
        .with(">SAFE UP TO", |pool| or_dash(pool.safe_bytes.map(ByteSize)))
        .with(">CAPACITY", |pool| ByteSize(pool.space.capacity_bytes))
        .with(">PROVISIONED", |pool| ByteSize(pool.space.provisioned_bytes));
    let mut lines = vec![format!("cluster {}  health {health}", status.cluster)];
    lines.extend(status.name.iter().map(|name| format!("  name: {name}")));
    lines.extend(problem_lines(status));
    lines.extend(status.notes.iter().map(|note| format!("  note: {note}")));
    lines.push(format!("\n{}\n\n{}", nodes.text(), pools.text()));
    lines.extend(status.pgs.by_state.iter().map(|(state, count)| format!("  {count} {state}")));
    lines.extend(status.recovery.iter().map(|recovery| format!("  recovery: {recovery}")));
    lines.extend(status.files.summary().map(|line| format!("\n{line}")));
    lines.extend(status.backups.iter().map(|job| format!("\n{}", backup_line(job))));
    lines.join("\n")
}

fn backup_line(job: &meta::backup::coverage::BackupSummary) -> String {
    let mut parts = vec![meta::txn::counted(job.images, "image", "images")];
    if job.uncovered > 0 {
        parts.push(format!("{} without a backup yet", job.uncovered));
    }
    if let Some(age_s) = job.point_age_s {
        parts.push(format!("the oldest backup is {} old", meta::txn::format_seconds(age_s)));
    }
    if job.excluded.count > 0 {
        parts.push(format!("{} left out", job.excluded.count));
    }
    format!("backup job {}: {} ({})", job.job, parts.join(", "), job.state.name())
}

/// A consequence stands under its cause, without a remedy of its own.
fn problem_lines(status: &ClusterStatus) -> Vec<String> {
    let Abridged { shown, omitted } = abridge(&status.problem_list);

    let mut lines = Vec::new();
    for problem in shown {
        lines.push(match problem.cause {
            Some(_) => format!("      {}", problem.sentence),
            None => format!("  - {problem}"),
        });
    }
    if omitted > 0 {
        lines.push(format!("  - and {omitted} more, which --json lists"));
    }
    lines.extend(status.probe_findings.iter().map(|finding| format!("  - {finding}")));
    lines
}

fn links_text(nodes: &[NodeLinks]) -> String {
    let links = Vec::from_iter(nodes.iter().flat_map(|node| node.links.iter().map(|link| (node.node, link))));
    let table = Table::of(&links)
        .with("NODE", |(node, _)| node)
        .with("CORE", |(_, link)| &link.row.core)
        .with("PEER", |(_, link)| or_dash(link.peer_node.map(|peer| format!("node {peer}"))))
        .with("ADDRESS", |(_, link)| link.row.peer)
        .with("DIRECTION", |(_, link)| if link.row.outgoing { "out" } else { "in" })
        .with("TRANSPORT", |(_, link)| &link.row.transport)
        .with("STATE", |(_, link)| &link.row.state)
        .with(">ROUND TRIP", |(_, link)| or_dash(link.row.round_trip_us.map(|us| format!("{us} us"))))
        .with(">LOST", |(_, link)| link.row.lost)
        .with("LAST LOSS", |(_, link)| or_dash(link.row.last_loss.as_ref()))
        .with(">RDMA FAILURES", |(_, link)| link.row.failures)
        .with("LAST RDMA FAILURE", |(_, link)| or_dash(link.row.last_failure.as_ref()));
    let mut lines = vec![table.text()];

    for NodeLinks { node, host, problem, needs_token, more, links } in nodes {
        let lack = if *needs_token { "not shown" } else { "no answer" };
        lines.extend(problem.iter().map(|why| format!("node {node} ({host})  {lack}: {why}")));
        if *more {
            lines.push(format!("node {node} ({host})  shows {} and may have more", links.len()));
        }
    }
    lines.join("\n")
}

/// Runs `tasks`.
pub fn tasks(global: &Global) -> Result<(), Error> {
    let tasks = admin_reports::tasks::list(&mut global.connect()?)?;
    let table = Table::of(&tasks)
        .with("TASK", |task| task.kind)
        .with("OF", |task| &task.subject)
        .with("STATE", |task| &task.state);
    global.either(&tasks, &if tasks.is_empty() { "nothing is in progress".into() } else { table.text() })
}
