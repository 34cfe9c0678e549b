//! `drystone node ls|drain|undrain|rm`: the nodes of a cluster, and taking one out of service gently.

use super::Global;
use crate::consent::Consent;
use crate::output::Table;
use admin::Error;
use admin::operations::node;
use admin::state::{ClusterState, PgCounts};
use admin::units::{ByteSize, Seconds};
use clap::{Args, Subcommand};
use placement::{Drain, DrainScope, Node};
use serde::Serialize;
use wire::NodeId;

/// How long `--wait` waits when nothing is said: a week, more than any disk takes.
const WAIT_SECS: &str = "604800";

/// What to do with nodes.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List nodes: what they have, and whether they are drained
    Ls,
    /// Have a node give away its primaries and copies, while it keeps working
    #[command(after_help = "Examples:
  drystone node drain 3 --primaries-only --wait      before a restart or an upgrade
  drystone node drain 3 --primaries-only --for 4h    before a repair that takes longer than out_after
  drystone node drain 3 --wait                       before it is taken away for good

Clients notice nothing. A drain of everything also moves the node's vote. Where the other nodes have no room
it is refused with --wait, and moves what fits without. A drain continues without this command: `drystone tasks`
shows it, `drystone node undrain` ends it.")]
    Drain(DrainArgs),
    /// End a drain: the node gets its share of primaries and copies again
    Undrain {
        /// Its number
        node: NodeId,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Forget a node that is down and will not come back; others take its copies and its vote
    Rm {
        /// Its number
        node: NodeId,
        /// Although it holds the only copy of something, which is lost then
        #[arg(long)]
        accept_data_loss: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// A drain.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// Its number
    pub node: NodeId,
    /// Keep the copies and give away primaries only (maintenance)
    #[arg(long)]
    pub primaries_only: bool,
    /// Return when the node has given everything away, or fail after this many seconds
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = WAIT_SECS)]
    pub wait: Option<u64>,
    /// How long the node may be down before others take its copies and its vote, like 4h
    #[arg(long = "for", value_name = "TIME")]
    pub downtime: Option<Seconds>,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// A node, for people and programs.
#[derive(Serialize)]
struct NodeLine {
    #[serde(flatten)]
    node: Node,
    up: bool,
    out: bool,
    voter: bool,
    drain: Option<Drain>,
    #[serde(flatten)]
    holds: PgCounts,
    size_bytes: u64,
    used_bytes: u64,
}

/// Runs the command.
pub fn run(global: &Global, command: NodeCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        NodeCommand::Ls => list(global, &ClusterState::read(cluster)?),
        NodeCommand::Drain(DrainArgs { node, primaries_only, wait, downtime, consent }) => {
            global.asking(consent).perform(cluster, node::Drain { node, primaries_only, wait, downtime })
        }
        NodeCommand::Undrain { node, consent } => {
            global.asking(consent).perform(cluster, node::Undrain { node })
        }
        NodeCommand::Rm { node, accept_data_loss, consent } => {
            global.asking(consent).perform(cluster, node::Remove { node, accept_data_loss })
        }
    }
}

fn list(global: &Global, current: &ClusterState) -> Result<(), Error> {
    let line = |node: &Node| {
        let status = admin::health::node_status(current, node);
        NodeLine {
            node: node.clone(),
            up: status.up,
            out: status.out,
            voter: current.roster.voters.contains(&node.id),
            drain: current.view.drains().get(&node.id).cloned(),
            holds: current.pg_counts(node.id),
            size_bytes: status.size_bytes,
            used_bytes: status.used_bytes,
        }
    };
    let lines: Vec<NodeLine> = current.view.nodes().values().map(line).collect();
    let table = Table::of(&lines)
        .with("NODE", |line| line.node.id)
        .with("HOST", |line| &line.node.host)
        .with("ADDRESS", |line| line.node.control)
        .with("STATE", |line| if line.up { "up" } else { "DOWN" })
        .with("DRAINED", |line| match line.drain.as_ref().map(|drain| drain.scope) {
            None => "-",
            Some(DrainScope::Primaries) => "of primaries",
            Some(DrainScope::Everything) => "of everything",
        })
        .with(">PRIMARIES", |line| line.holds.primaries)
        .with(">COPIES", |line| line.holds.copies)
        .with(">USED", |line| ByteSize(line.used_bytes))
        .with(">SIZE", |line| ByteSize(line.size_bytes))
        .with("VERSION", |line| &line.node.version);
    global.either(&lines, &table.text())
}
