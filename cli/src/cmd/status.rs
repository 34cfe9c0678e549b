//! `drystone status`: is the cluster well, and if not, what is wrong; over what its nodes are connected.

use super::Global;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::addresses;
use admin::health::{ClusterStatus, Health, probes};
use admin::links::{self, NodeLinks};
use admin::units::ByteSize;
use clap::Args;
use std::time::Duration;
use wire::NodeId;

/// How long a placement group is watched before it is said not to serve: a change of primary, and two reports.
const SERVE_PATIENCE: Duration = Duration::from_secs(3);

/// How to show the status.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone status
  drystone status --json | jq .pgs
  drystone status --wait-clean 60      for scripts: returns once every PG is clean
  drystone status --links              every connection of every node: over what, how far, how often lost
  drystone status --links --node 3     those of one node")]
pub struct StatusArgs {
    /// Wait until every placement group is active and clean; fail after this many seconds
    #[arg(long, value_name = "SECONDS")]
    pub wait_clean: Option<u64>,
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
        return if global.json { output::json(&nodes) } else { print_links(&nodes) };
    }
    let status = match args.wait_clean {
        Some(seconds) => ClusterStatus::wait_for(
            &mut cluster,
            "every placement group to be clean",
            Duration::from_secs(seconds),
            |status| status.pools.is_empty() || status.is_clean(),
        ),
        None => ClusterStatus::watched(&mut cluster, SERVE_PATIENCE),
    };
    let mut status = match status {
        Err(error @ Error::Admin { .. }) => {
            let contacts = addresses(global.cluster.as_deref().unwrap_or_default())?;
            node::check::why_silent(&contacts).iter().for_each(|why| output::aside(why));
            return Err(error);
        }
        status => status?,
    };
    if status.health != Health::Ok {
        let more = probes::of_cluster(&status, &cluster.list(placement::key::NODES)?);
        status.problems.extend(more);
    }
    if global.json { output::json(&status) } else { print(&status) }
}

fn print(status: &ClusterStatus) -> Result<(), Error> {
    let health = match &status.health {
        Health::Ok => "ok".to_string(),
        Health::Warning => "warning".to_string(),
        Health::Error => "ERROR".to_string(),
    };
    output::line(&format!("cluster {}  health {health}", status.cluster))?;
    for problem in &status.problems {
        output::line(&format!("  - {problem}"))?;
    }
    for note in &status.notes {
        output::line(&format!("  note: {note}"))?;
    }
    output::line("")?;
    let mut nodes =
        Table::new(&["NODE", "HOST", "ADDRESS", "STATE", ">CORES", ">SLICES", ">USED", ">SIZE", ">MEMORY"]);
    for node in &status.nodes {
        nodes.row([
            node.id.to_string(),
            node.host.clone(),
            node.control.to_string(),
            match (node.up, node.drain) {
                (true, None) => "up",
                (true, Some(_)) => "up, drained",
                (false, _) => "DOWN",
            }
            .to_string(),
            node.cores.to_string(),
            format!("{}/{}", node.slices_open, node.slices),
            ByteSize(node.used_bytes).to_string(),
            ByteSize(node.size_bytes).to_string(),
            node.memory.map_or("-".into(), |m| {
                format!("{}/{}", ByteSize(m.needed_bytes()), ByteSize(m.budget_bytes))
            }),
        ]);
    }
    nodes.print()?;
    output::line("")?;
    let mut pools = Table::new(&[
        "POOL",
        ">COPIES",
        ">PGS",
        ">ACTIVE",
        ">CLEAN",
        ">TO RECOVER",
        ">IMAGES",
        ">USED",
        ">FITS",
        ">PROMISED",
    ]);
    for pool in &status.pools {
        pools.row([
            pool.name.clone(),
            pool.code.map_or_else(|| pool.copies.to_string(), |code| code.to_string()),
            pool.pgs.to_string(),
            pool.active.to_string(),
            pool.clean.to_string(),
            pool.missing.to_string(),
            pool.images.to_string(),
            ByteSize(pool.space.used_bytes).to_string(),
            ByteSize(pool.space.capacity_bytes).to_string(),
            ByteSize(pool.space.provisioned_bytes).to_string(),
        ]);
    }
    pools.print()?;
    for (state, count) in &status.pgs.by_state {
        output::line(&format!("  {count} {state}"))?;
    }
    Ok(())
}

fn print_links(nodes: &[NodeLinks]) -> Result<(), Error> {
    let mut table = Table::new(&[
        "NODE",
        "CORE",
        "PEER",
        "ADDRESS",
        "DIRECTION",
        "TRANSPORT",
        "STATE",
        ">ROUND TRIP",
        ">LOST",
        "LAST LOSS",
        ">RDMA FAILURES",
        "LAST RDMA FAILURE",
    ]);
    for node in nodes {
        for link in &node.links {
            let row = &link.row;
            table.row([
                node.node.to_string(),
                row.core.clone(),
                link.peer_node.map_or("-".to_string(), |peer| format!("node {peer}")),
                row.peer.to_string(),
                if row.outgoing { "out" } else { "in" }.to_string(),
                row.transport.clone(),
                row.state.clone(),
                row.round_trip_us.map_or("-".to_string(), |us| format!("{us} us")),
                row.lost.to_string(),
                row.last_loss.clone().unwrap_or_else(|| "-".to_string()),
                row.failures.to_string(),
                row.last_failure.clone().unwrap_or_else(|| "-".to_string()),
            ]);
        }
    }
    table.print()?;
    for node in nodes {
        if let Some(why) = &node.problem {
            output::line(&format!("node {} ({})  no answer: {why}", node.node, node.host))?;
        }
        if node.more {
            let shown = node.links.len();
            output::line(&format!("node {} ({})  shows {shown} and may have more", node.node, node.host))?;
        }
    }
    Ok(())
}
