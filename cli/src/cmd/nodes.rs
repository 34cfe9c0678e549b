//! `drystone node ls|tree|set|drain|undrain|rm`: the nodes of a cluster, and taking one out of service gently.

use super::layout::{self, Labels, WAIT_SECS, Which};
use super::{Consent, Global, Table, or_dash};
use admin::Error;
use admin::operations::layout::{DrainDomain, UndrainDomain};
use admin::operations::node;
use admin::state::ClusterState;
use admin::units::{ByteSize, Seconds};
use clap::{Args, Subcommand};
use placement::DrainScope;
use placement::layout::Level;
use wire::NodeId;

/// What to do with nodes.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List nodes: what they have, and whether they are drained
    Ls,
    /// Show sites, rooms, racks, hosts and disks as one tree
    Tree,
    /// Say in which rack, room and site hosts stand
    #[command(after_help = "Examples:
  drystone node set 1 2 --rack r1 --room east
  drystone node set host7 --no-room --dry-run")]
    Set {
        /// Numbers of nodes, or names of hosts
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Where they stand
        #[command(flatten)]
        labels: Labels,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have a node give away its primaries and copies, while it keeps working
    #[command(after_help = "Examples:
  drystone node drain 3 --primaries-only --wait      before a restart or an upgrade
  drystone node drain 3 --primaries-only --for 4h    before a repair that takes longer than out_after
  drystone node drain 3 --wait                       before it is taken away for good
  drystone node drain --rack r1 --for 4h --wait      before a whole rack is switched off

Clients notice nothing. A drain of everything also moves the node's vote. Where the other nodes have no room
it is refused with --wait, and moves what fits without. A drain continues without this command: `drystone tasks`
shows it, `drystone node undrain` ends it.")]
    Drain(DrainArgs),
    /// End a drain: the node gets its share of primaries and copies again
    Undrain {
        /// Which
        #[command(flatten)]
        which: Which,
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
    /// Which
    #[command(flatten)]
    pub which: Which,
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

/// Runs the command.
pub fn run(global: &Global, command: NodeCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        NodeCommand::Ls => list(global, &ClusterState::read(cluster)?),
        NodeCommand::Tree => layout::tree(global, &ClusterState::read(cluster)?),
        NodeCommand::Set { nodes, labels, consent } => {
            global.asking(consent).perform(cluster, labels.of(nodes))
        }
        NodeCommand::Drain(DrainArgs { which, primaries_only, wait, downtime, consent }) => {
            let (global, node) = (global.asking(consent), which.node.unwrap_or_default());
            match which.domain() {
                Some((level, label)) => global.perform(cluster, DrainDomain { level, label, wait, downtime }),
                None => global.perform(cluster, node::Drain { node, primaries_only, wait, downtime }),
            }
        }
        NodeCommand::Undrain { which, consent } => {
            let (global, node) = (global.asking(consent), which.node.unwrap_or_default());
            match which.domain() {
                Some((level, label)) => global.perform(cluster, UndrainDomain { level, label }),
                None => global.perform(cluster, node::Undrain { node }),
            }
        }
        NodeCommand::Rm { node, accept_data_loss, consent } => {
            global.asking(consent).perform(cluster, node::Remove { node, accept_data_loss })
        }
    }
}

fn list(global: &Global, current: &ClusterState) -> Result<(), Error> {
    let lines = admin::listings::nodes(current);
    let mut table = Table::of(&lines).with("NODE", |line| line.node.id).with("HOST", |line| &line.node.host);
    for level in Level::ALL.iter().filter(|level| lines.iter().any(|line| line.location.contains_key(level)))
    {
        table = table.with(&level.word().to_uppercase(), |line| or_dash(line.location.get(level)));
    }
    let table = table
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
