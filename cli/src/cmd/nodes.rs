//! `drystone node ls|drain|undrain|rm`: the nodes of a cluster, and taking one out of service gently.

use super::{Global, disk_retire, voters};
use crate::consent::Consent;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::Cluster;
use admin::deadline::{Deadline, wall_ms};
use admin::plan::Plan;
use admin::survey::{Holds, Survey};
use admin::units::{ByteSize, Seconds};
use clap::{Args, Subcommand};
use control::admin::{AdminError, nodes, reads_map};
use placement::{Drain, DrainScope, Node, Retired};
use serde::Serialize;
use std::time::Duration;
use wire::NodeId;

/// How long `--wait` waits when nothing is said: a week, more than any disk takes.
const WAIT_SECS: &str = "604800";

/// What to do with nodes.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List nodes: what they have, and whether they are drained
    Ls,
    /// Have a node give away its primaries and copies, while it goes on working
    #[command(after_help = "Examples:
  drystone node drain 3 --primaries-only --wait      before a restart or an upgrade
  drystone node drain 3 --primaries-only --for 4h    before a repair that takes longer than out_after
  drystone node drain 3 --wait                       before it is taken away for good

Clients notice nothing. A drain of everything also moves the node's vote. Where the other nodes have no room
it is refused with --wait, and moves what fits without. A drain goes on without this command: `drystone tasks`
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
    holds: Holds,
    size_bytes: u64,
    used_bytes: u64,
}

/// Runs the command.
pub fn run(global: &Global, command: NodeCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let survey = Survey::read(&mut cluster)?;
    match command {
        NodeCommand::Ls => list(global, &survey),
        NodeCommand::Drain(args) => drain(global, &mut cluster, &survey, &args),
        NodeCommand::Undrain { node, consent } => {
            let request = nodes::undrain_node(&survey.keys, node)?;
            let (plan, _) = Plan::of(format!("undrain {}", survey.node_name(node)), &survey, &request)?;
            if !consent.given(global, &plan)? {
                return Ok(());
            }
            cluster.undrain_node(node)?;
            global.done(&format!("node {node} is in service"))
        }
        NodeCommand::Rm { node, accept_data_loss, consent } => {
            let how = Retired { at_ms: wall_ms(), replaced_by: None, loss_accepted: accept_data_loss };
            let (lost, request) = nodes::forget_node(&survey.keys, node, &how)?;
            let (mut plan, after) =
                Plan::of(format!("forget {}", survey.node_name(node)), &survey, &request)?;
            plan.effects.extend(disk_retire::planned_loss(&after, &lost)?);
            plan.effects.extend(after.roster.has(node).then(|| after.vote_fate(node)));
            if !consent.given(global, &plan)? {
                return Ok(());
            }
            let lost =
                cluster.change("the node", &reads_map(), |keys| nodes::forget_node(keys, node, &how))?;
            let vote = voters::relieve(&mut cluster, node, survey.roster.has(node))?;
            let loss = disk_retire::loss_of(&mut cluster, &lost)?;
            global.done(&format!("node {node} is forgotten{vote}{loss}"))
        }
    }
}

fn drain(global: &Global, cluster: &mut Cluster, survey: &Survey, args: &DrainArgs) -> Result<(), Error> {
    let node = args.node;
    let (scope, what) = match args.primaries_only {
        true => (DrainScope::Primaries, "its primaries"),
        false => (DrainScope::Everything, "its primaries and copies"),
    };
    let drain = Drain { scope, since_ms: wall_ms(), downtime_s: args.downtime.map(|time| time.0) };
    // Scripts drain before a restart, also where copies have nowhere to go. Only `--wait` asks for an empty node.
    let lack = nodes::drain(&survey.keys, node, &drain).err();
    let lack = lack.filter(|why| {
        args.wait.is_none() && matches!(why, AdminError::NoRoom { .. } | AdminError::TooFull { .. })
    });
    if let Some(why) = &lack {
        output::aside(&format!(
            "WARNING: {why}\nWARNING: node {node} will not become empty, and must not be taken away"
        ));
        if nodes::pools_that_need(&survey.view, node).len() == survey.view.pools().len() {
            return self::drain(global, cluster, survey, &DrainArgs { primaries_only: true, ..*args });
        }
    }
    let transaction = if lack.is_some() { nodes::drain_what_fits } else { nodes::drain };
    let request = transaction(&survey.keys, node, &drain)?;
    let (mut plan, after) =
        Plan::of(format!("drain {} of {what}", survey.node_name(node)), survey, &request)?;
    let voted = survey.roster.has(node);
    if !args.primaries_only {
        plan.effects.extend(voted.then(|| after.vote_fate(node)));
    } else if after.view.emptied().contains(&node) {
        plan.effects.push("it stays drained of its copies, too, until `drystone node undrain`".into());
    } else {
        plan.effects.extend(
            after
                .view
                .grace_s(node)
                .map(|grace| format!("it may be down for {} before it is marked out", Seconds(grace))),
        );
        plan.effects.extend(after.needed_for(node));
    }
    if !args.consent.given(global, &plan)? {
        return Ok(());
    }
    cluster.change("the node", &reads_map(), |keys| Ok(((), transaction(keys, node, &drain)?)))?;
    if let Some(seconds) = args.wait {
        wait_until_drained(cluster, node, scope, seconds)?;
    }
    let vote = if args.primaries_only { String::new() } else { voters::relieve(cluster, node, voted)? };
    let state = match (args.wait, scope) {
        (None, _) => &format!("is giving away {what}"),
        (_, DrainScope::Primaries) => "is primary of nothing",
        (_, DrainScope::Everything) => "holds nothing any more",
    };
    global.done(&format!("node {node} {state}{vote}"))
}

fn wait_until_drained(
    cluster: &mut Cluster,
    node: NodeId,
    scope: DrainScope,
    seconds: u64,
) -> Result<(), Error> {
    let deadline = Deadline::after(Duration::from_secs(seconds));
    let keeps_copies = scope == DrainScope::Primaries;
    loop {
        let survey = Survey::read(cluster)?;
        if !survey.view.drains().get(&node).is_some_and(|drain| keeps_copies || drain.scope == scope) {
            let why = "somebody has undrained or forgotten it meanwhile";
            return Err(Error::refused(format!("finish the drain of node {node}"), why));
        }
        let Holds { primaries, copies } = survey.holds(node);
        if primaries == 0 && (keeps_copies || copies == 0) {
            return Ok(());
        }
        let stays = |pool| {
            survey.records().any(|(pg, record)| {
                pg.pool == pool && record.target.iter().any(|slice| survey.is_on(*slice, node))
            })
        };
        let mut stuck = nodes::pools_that_need(&survey.view, node).into_iter();
        if let Some((_, why)) = stuck.find(|(pool, _)| !keeps_copies && stays(*pool)) {
            return Err(why.into());
        }
        if deadline.passed() {
            let what = format!("node {node} to be drained: it has {primaries} primaries, {copies} copies");
            return Err(Error::TimedOut { what, seconds });
        }
        cluster.wait_for_change()?;
    }
}

fn list(global: &Global, survey: &Survey) -> Result<(), Error> {
    let line = |node: &Node| {
        let status = admin::health::node_status(survey, node);
        NodeLine {
            node: node.clone(),
            up: status.up,
            out: status.out,
            voter: survey.roster.voters.contains(&node.id),
            drain: survey.view.drains().get(&node.id).cloned(),
            holds: survey.holds(node.id),
            size_bytes: status.size_bytes,
            used_bytes: status.used_bytes,
        }
    };
    let lines: Vec<NodeLine> = survey.view.nodes().values().map(line).collect();
    if global.json {
        return output::json(&lines);
    }
    let headings =
        ["NODE", "HOST", "ADDRESS", "STATE", "DRAINED", ">PRIMARIES", ">COPIES", ">USED", ">SIZE", "VERSION"];
    let mut table = Table::new(&headings);
    for line in &lines {
        let drained = match line.drain.as_ref().map(|drain| drain.scope) {
            None => "-",
            Some(DrainScope::Primaries) => "of primaries",
            Some(DrainScope::Everything) => "of everything",
        };
        table.row([
            line.node.id.to_string(),
            line.node.host.clone(),
            line.node.control.to_string(),
            if line.up { "up" } else { "DOWN" }.to_string(),
            drained.to_string(),
            line.holds.primaries.to_string(),
            line.holds.copies.to_string(),
            ByteSize(line.used_bytes).to_string(),
            ByteSize(line.size_bytes).to_string(),
            line.node.version.clone(),
        ]);
    }
    table.print()
}
