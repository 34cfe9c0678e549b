//! Nodes are drained, put back in service, and forgotten.

use crate::retirement::{planned_loss, wait_for_salvage};
use crate::voters::transfer_vote;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, fields,
};
use admin_cluster::plan::{Effect, Plan};
use admin_cluster::state::ClusterState;
use admin_cluster::units::typed::TextOrNumber;
use admin_cluster::units::{Seconds, Wait};
use clap::Args;
use meta::drains::left_on_node;
use meta::txn::{AdminError, Keys, counted, nodes, reads_map, some_of};
use placement::{DrainScope, Retired};
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::control::MetaRequest;
use wire::{NodeId, SliceId};

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Drain>("node/drain"),
    Definition::of::<Undrain>("node/undrain"),
    Definition::of::<Remove>("node/rm"),
];

/// Has a node give away its primaries and copies.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The node's number, or the name of its host.
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "TextOrNumber")]
    pub node: Option<TextOrNumber>,
    /// Keep the copies and give away primaries only (maintenance).
    #[arg(long)]
    #[serde(default)]
    pub primaries_only: bool,
    /// Move what fits, even if the node cannot become empty. It must not be taken away then.
    #[arg(long, conflicts_with_all = ["primaries_only", "wait"])]
    #[serde(default)]
    pub partial: bool,
    /// Return when the node has given everything away, or fail after this time, like 10m.
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = fields::DRAIN_WAIT)]
    pub wait: Option<Wait>,
    /// How long the node may be down before others take its copies and its vote, like 4h.
    #[arg(long, value_name = "TIME")]
    pub downtime: Option<Seconds>,
}

type Transaction = fn(&Keys, NodeId, &placement::Drain) -> Result<MetaRequest, AdminError>;

/// The node with this number, or else the only one on the host of this name.
fn node_named(current: &ClusterState, TextOrNumber(name): &TextOrNumber) -> Result<NodeId, Error> {
    let nodes = current.view.nodes();
    let number = name.parse().ok();
    let on_host: Vec<NodeId> = nodes.values().filter(|node| node.host == *name).map(|node| node.id).collect();

    match (number, on_host.as_slice()) {
        (Some(number), _) if nodes.contains_key(&number) || on_host.is_empty() => Ok(number),
        (_, []) => Err(Error::not_found("node", name)),
        (_, [only]) => Ok(*only),
        (_, several) => {
            let why = format!("it has the nodes {}: give one of those numbers", some_of(several));
            Err(Error::refused(format!("choose a node of host {name}"), why))
        }
    }
}

fn describe_scope(scope: DrainScope) -> &'static str {
    if scope == DrainScope::Primaries { "its primaries" } else { "its primaries and copies" }
}

pub struct PlannedDrain {
    node: NodeId,
    drain: placement::Drain,
    transaction: Transaction,
    was_voter: bool,
}

impl Drain {
    fn plan_with(&self, current: &ClusterState, context: &dyn Context) -> PlanResult<Self> {
        let node = node_named(current, fields::given(&self.node, "node")?)?;
        let scope = if self.primaries_only { DrainScope::Primaries } else { DrainScope::Everything };
        let drain =
            placement::Drain { scope, since_ms: wall_ms(), downtime_s: self.downtime.map(|time| time.0) };

        // Any other error comes up again when the transaction is built below.
        let shortfall = match nodes::drain(&current.keys, node, &drain) {
            Err(why @ (AdminError::NoRoom { .. } | AdminError::TooFull { .. })) if self.wait.is_none() => {
                Some(why)
            }
            _ => None,
        };

        if let Some(why) = &shortfall {
            if !self.partial {
                let advice =
                    format!("{why}. Before a restart, give --primaries-only; --partial moves what fits");
                return Err(Error::refused(format!("empty node {node}"), advice));
            }

            context.note(&format!(
                "WARNING: {why}\nWARNING: node {node} will not become empty, and must not be taken away"
            ));
            if nodes::pools_that_need(&current.view, node).len() == current.view.pools().len() {
                return Self { primaries_only: true, node: self.node.clone(), ..*self }
                    .plan_with(current, context);
            }
        }

        let transaction: Transaction =
            if shortfall.is_some() { nodes::drain_what_fits } else { nodes::drain };
        let request = transaction(&current.keys, node, &drain)?;
        let what = format!("drain {} of {}", current.node_name(node), describe_scope(scope));
        let (mut plan, after) = Plan::of(what, current, &request)?;

        let was_voter = current.roster.has(node);
        if self.primaries_only {
            describe_maintenance(&mut plan, &after, node);
        } else if was_voter {
            plan.effects.push(after.vote_outlook(node));
        }
        Ok(Planned::Confirm(PlannedDrain { node, drain, transaction, was_voter }, plan))
    }
}

fn describe_maintenance(plan: &mut Plan, after: &ClusterState, node: NodeId) {
    if after.view.emptied().contains(&node) {
        plan.effects.push("it stays drained of its copies, too, until `drystone node undrain`".into());
        return;
    }

    if let Some(grace) = after.view.grace_s(node) {
        plan.effects.push(format!("it may be down for {} before it is marked out", Seconds(grace)));
    }
    plan.extend(after.stop_warnings(node).into_iter().map(Effect::Warning));
}

impl Operation for Drain {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDrain;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        self.plan_with(&ClusterState::read(cluster)?, context)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let PlannedDrain { node, drain, transaction, was_voter } = subject;
        cluster.apply("the node", &reads_map(), |keys| transaction(keys, node, &drain))?;
        if let Some(Wait(seconds)) = self.wait {
            wait_until_drained(cluster, node, drain.scope, seconds)?;
        }

        let vote = if drain.scope == DrainScope::Primaries {
            String::new()
        } else {
            transfer_vote(cluster, node, was_voter)?
        };

        let state = match (self.wait, drain.scope) {
            (None, scope) => &format!("is giving away {}", describe_scope(scope)),
            (_, DrainScope::Primaries) => "is primary of nothing",
            (_, DrainScope::Everything) => "holds nothing any more",
        };
        done(format!("node {node} {state}{vote}"))
    }
}

/// Fails if all of the node's remaining primaries have no copy elsewhere.
fn check_primaries_can_move(current: &ClusterState, node: NodeId, primaries: usize) -> Result<(), Error> {
    let is_here = |slice: &SliceId| current.is_slice_on(*slice, node);
    let alone = current.pg_records().filter(|(_, record)| {
        record.primary.as_ref().is_some_and(is_here) && record.target.iter().all(is_here)
    });
    if alone.count() != primaries {
        return Ok(());
    }

    let why = format!(
        "{} no copy on another node, and will stop serving while it is down. \
         Drain it without --primaries-only to move the data",
        counted(primaries, "placement group has", "placement groups have")
    );
    Err(Error::refused(format!("finish the drain of node {node}"), why))
}

/// Fails if a pool that cannot do without the node still places copies there.
fn check_copies_can_move(current: &ClusterState, node: NodeId) -> Result<(), Error> {
    let is_here = |slice: &SliceId| current.is_slice_on(*slice, node);
    for (pool, why) in nodes::pools_that_need(&current.view, node) {
        if current.pg_records().any(|(pg, record)| pg.pool == pool && record.target.iter().any(is_here)) {
            return Err(why.into());
        }
    }
    Ok(())
}

fn wait_until_drained(
    cluster: &mut Cluster,
    node: NodeId,
    scope: DrainScope,
    seconds: u64,
) -> Result<(), Error> {
    let keeps_copies = scope == DrainScope::Primaries;
    cluster.wait_until(Duration::from_secs(seconds), |cluster, is_late| {
        let current = ClusterState::read(cluster)?;
        if !current.view.drains().get(&node).is_some_and(|drain| keeps_copies || drain.scope == scope) {
            let why = "it was undrained or removed in the meantime";
            return Err(Error::refused(format!("finish the drain of node {node}"), why));
        }

        let Some(left) = left_on_node(&current.view, node) else { return Ok(Some(())) };
        if keeps_copies {
            check_primaries_can_move(&current, node, left.primaries)?;
        } else {
            check_copies_can_move(&current, node)?;
        }
        if is_late {
            let what = format!("node {node} to be drained: it has {left} to go");
            return Err(Error::TimedOut { what, seconds });
        }
        Ok(None)
    })
}

/// Ends a drain.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Undrain {
    /// The node's number, or the name of its host.
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "TextOrNumber")]
    pub node: Option<TextOrNumber>,
}

impl Operation for Undrain {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = NodeId;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let node = node_named(&current, fields::given(&self.node, "node")?)?;
        let request = nodes::undrain_node(&current.keys, node)?;

        let (plan, _) = Plan::of(format!("undrain {}", current.node_name(node)), &current, &request)?;
        Ok(Planned::Confirm(node, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, node: NodeId) -> ApplyResult<Self> {
        cluster.apply("the node", &nodes::reads_drain(), |keys| nodes::undrain_node(keys, node))?;
        done(format!("node {node} is in service"))
    }
}

/// Forgets a node that is down for good.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its number.
    pub node: NodeId,
    /// Although it holds the only copy of something, which is lost then.
    #[arg(long)]
    #[serde(default)]
    pub accept_data_loss: bool,
}

pub struct NodeRemoval {
    /// What is recorded for each of its disks.
    record: Retired,
    was_voter: bool,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = NodeRemoval;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let Self { node, accept_data_loss } = *self;
        let current = ClusterState::read(cluster)?;
        let record = Retired { at_ms: wall_ms(), replaced_by: None, loss_accepted: accept_data_loss };
        let (lost, request) = nodes::forget_node(&current.keys, node, &record)?;

        let (mut plan, after) = Plan::of(format!("forget {}", current.node_name(node)), &current, &request)?;
        plan.extend(planned_loss(&after, &lost)?);
        if after.roster.has(node) {
            plan.effects.push(after.vote_outlook(node));
        }
        Ok(Planned::Confirm(NodeRemoval { record, was_voter: current.roster.has(node) }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let NodeRemoval { record, was_voter } = subject;
        let node = self.node;
        let lost =
            cluster.change("the node", &reads_map(), |keys| nodes::forget_node(keys, node, &record))?;
        let vote = transfer_vote(cluster, node, was_voter)?;
        let salvage = wait_for_salvage(cluster, &lost)?;

        let mut outcome = done(format!("node {node} is forgotten{vote}{salvage}"))?;
        if cluster.value::<wire::access::Policy>(placement::access::ACCESS)?.is_some() {
            let advice = "its host still has the cluster's secret, which `drystone cluster secure --new-secret` replaces";
            outcome.notes.push(advice.to_owned());
        }
        if cluster.value::<bool>(placement::key::removed(node).as_str())?.is_none() {
            outcome.notes.push(
                "it was not drained, so it is a node again if it is started: stop it for good".to_owned(),
            );
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use wire::Revision;
    use wire::control::{Change, KeyValue};

    /// The node that `node drain` takes in a cluster whose nodes, from 1 on, are on these hosts.
    fn drained(hosts: &[&str], node: serde_json::Value) -> Result<NodeId, Error> {
        let mut current = ClusterState::default();
        for (id, host) in (1..).map(NodeId).zip(hosts) {
            let record = json!({"id": id, "host": host, "control": "127.0.0.1:1", "cores": [], "disks": []});
            let key = placement::key::node(id);
            let item = KeyValue { key, value: record.to_string(), mod_revision: Revision(1), lease: None };
            current.view.apply(&Change::Put(item));
        }

        let request: Drain = serde_json::from_value(json!({"node": node})).unwrap();
        node_named(&current, &request.node.unwrap())
    }

    #[test]
    fn a_node_is_drained_by_its_number_or_by_the_name_of_its_host() {
        for node in [json!(2), json!("2"), json!("beta")] {
            assert_eq!(drained(&["alpha", "beta"], node).unwrap(), NodeId(2));
        }
    }

    #[test]
    fn a_number_names_a_host_only_if_no_node_has_it() {
        assert_eq!(drained(&["2", "17"], json!("2")).unwrap(), NodeId(2));
        assert_eq!(drained(&["17", "2"], json!("17")).unwrap(), NodeId(1));
    }

    #[test]
    fn a_host_that_is_unknown_or_has_several_nodes_is_not_drained() {
        let hosts = ["alpha", "beta", "beta"];
        assert!(matches!(drained(&hosts, json!("gamma")), Err(Error::NotFound { .. })));

        let Err(Error::Refused { why, .. }) = drained(&hosts, json!("beta")) else {
            panic!("it is not refused")
        };
        assert!(why.contains('2') && why.contains('3') && !why.contains('1'), "{why}");
    }
}
