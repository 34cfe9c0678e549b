//! `drystone node ls|tree|set|drain|undrain|rm`: the nodes of a cluster, and taking one out of service gently.

use super::{Global, Table, layout, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_operations::layout::{DrainDomain, LocationArgs, SetNodes, UndrainDomain};
use admin_operations::node;
use clap::{Args, Subcommand};
use placement::DrainScope;
use placement::layout::Level;

/// What to do with nodes.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List nodes: what they have, and whether they are drained
    #[command(after_help = "Example:
  drystone node ls")]
    Ls,
    /// Show sites, rooms, racks, hosts and disks as one tree
    #[command(after_help = "Example:
  drystone node tree")]
    Tree,
    /// Say in which rack, room and site hosts stand
    #[command(after_help = "Examples:
  drystone node set 1 2 --rack r1 --room east
  drystone node set host7 --no-room --dry-run")]
    Set(WithConsent<SetNodes>),
    /// Have a node give away its primaries and copies, while it keeps working
    #[command(after_help = "Examples:
  drystone node drain 3 --primaries-only --wait         before a restart or an upgrade
  drystone node drain 3 --primaries-only --downtime 4h  before a repair that takes longer than out_after
  drystone node drain host3 --wait                      before it is taken away for good
  drystone node drain --rack r1 --downtime 4h --wait    before a whole rack is switched off

Clients notice nothing. A drain of everything also moves the node's vote. Where the other nodes have no room
it is refused, unless --partial moves what fits. A drain continues without this command: `drystone tasks`
shows it, `drystone node undrain` ends it.")]
    Drain(WithConsent<NodeOrDomain<node::Drain>>),
    /// End a drain: the node gets its share of primaries and copies again
    #[command(after_help = "Examples:
  drystone node undrain 3
  drystone node undrain --rack r1")]
    Undrain(WithConsent<NodeOrDomain<node::Undrain>>),
    /// Forget a node that is down and will not come back; others take its copies and its vote
    #[command(after_help = "Example:
  drystone node rm 3 --dry-run")]
    Rm(WithConsent<node::Remove>),
}

/// A request about one node, which may name a rack, a room or a site in its place.
#[derive(Args, Debug)]
#[group(required = true, multiple = false, args = ["node", "rack", "room", "site"])]
#[command(mut_arg("node", |node| node.help(
    "Its number or host. Or name a whole rack, room or site, for maintenance: those nodes keep their copies"
)))]
pub struct NodeOrDomain<R: Args> {
    #[command(flatten)]
    of_node: R,
    #[command(flatten)]
    domain: LocationArgs,
}

/// Runs the command.
pub fn run(global: &Global, command: NodeCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        NodeCommand::Ls => list(global, &ClusterState::of_hardware(cluster)?),
        NodeCommand::Tree => layout::tree(global, &ClusterState::of_hardware(cluster)?),
        NodeCommand::Set(change) => global.change(cluster, change),
        NodeCommand::Rm(change) => global.change(cluster, change),
        NodeCommand::Drain(WithConsent { request, consent }) => {
            let global = global.asking(consent);
            let node::Drain { wait, downtime, .. } = request.of_node;
            match request.domain.labels().pop_first() {
                Some((level, label)) => global.perform(cluster, DrainDomain { level, label, wait, downtime }),
                None => global.perform(cluster, request.of_node),
            }
        }
        NodeCommand::Undrain(WithConsent { request, consent }) => {
            let global = global.asking(consent);
            match request.domain.labels().pop_first() {
                Some((level, label)) => global.perform(cluster, UndrainDomain { level, label }),
                None => global.perform(cluster, request.of_node),
            }
        }
    }
}

/// A node's state in a table, with its progress while it opens disks.
pub(super) fn with_opening(state: &str, percent: Option<u8>) -> String {
    match percent {
        Some(percent) => format!("{state}, opening {percent}%"),
        None => state.to_owned(),
    }
}

fn list(global: &Global, current: &ClusterState) -> Result<(), Error> {
    let lines = admin_reports::listings::nodes(current);
    let mut table = Table::of(&lines).with("NODE", |line| line.node.id).with("HOST", |line| &line.node.host);
    for level in Level::ALL.iter().filter(|level| lines.iter().any(|line| line.location.contains_key(level)))
    {
        table = table.with(&level.word().to_uppercase(), |line| or_dash(line.location.get(level)));
    }

    let table = table
        .with("ADDRESS", |line| line.node.control)
        .with("STATE", |line| {
            let state = match line.up {
                true if line.excluded => "up, EXCLUDED",
                true => "up",
                false if line.excluded => "DOWN, EXCLUDED",
                false => "DOWN",
            };
            with_opening(state, line.opening_percent)
        })
        .with("DRAINED", |line| match line.drain.as_ref().map(|drain| drain.scope) {
            None => "-",
            Some(_) if line.draining => "not yet",
            Some(DrainScope::Primaries) => "of primaries",
            Some(DrainScope::Everything) => "of everything",
        })
        .with(">PRIMARIES", |line| line.pg_counts.primaries)
        .with(">COPIES", |line| line.pg_counts.copies)
        .with(">USED", |line| ByteSize(line.used_bytes))
        .with(">SIZE", |line| ByteSize(line.size_bytes))
        .with("VERSION", |line| &line.node.version);
    global.either(&lines, &table.text())
}
