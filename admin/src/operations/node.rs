//! Nodes are drained, put back in service, and forgotten.

use super::voters::transfer_vote;
use super::{Applied, Next, Operation, Planned, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::{Effect, Plan};
use crate::retirement::{loss_of, planned_loss};
use crate::state::{ClusterState, PgCounts};
use crate::units::Seconds;
use meta::txn::{AdminError, Keys, nodes, reads_map};
use placement::{DrainScope, Retired};
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::control::MetaRequest;
use wire::{NodeId, SliceId};

/// Has a node give away its primaries and copies.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The node.
    pub node: NodeId,
    /// It keeps its copies.
    #[serde(default)]
    pub primaries_only: bool,
    /// Reply when it has given everything away, or fail after this many seconds.
    pub wait: Option<u64>,
    /// How long it may be down before others take its copies and its vote.
    pub downtime: Option<Seconds>,
}

type Transaction = fn(&Keys, NodeId, &placement::Drain) -> Result<MetaRequest, AdminError>;

fn given_away(scope: DrainScope) -> &'static str {
    if scope == DrainScope::Primaries { "its primaries" } else { "its primaries and copies" }
}

impl Drain {
    fn plan_with(&self, current: &ClusterState, context: &dyn Context) -> Planned<Self> {
        let node = self.node;
        let scope = if self.primaries_only { DrainScope::Primaries } else { DrainScope::Everything };
        let drain =
            placement::Drain { scope, since_ms: wall_ms(), downtime_s: self.downtime.map(|time| time.0) };
        // Scripts drain before a restart, also where copies have nowhere to go. Only `--wait` asks for an empty node.
        let lack = nodes::drain(&current.keys, node, &drain).err();
        let lack = lack.filter(|why| {
            self.wait.is_none() && matches!(why, AdminError::NoRoom { .. } | AdminError::TooFull { .. })
        });
        if let Some(why) = &lack {
            context.note(&format!(
                "WARNING: {why}\nWARNING: node {node} will not become empty, and must not be taken away"
            ));
            if nodes::pools_that_need(&current.view, node).len() == current.view.pools().len() {
                return Self { primaries_only: true, ..*self }.plan_with(current, context);
            }
        }
        let transaction: Transaction = if lack.is_some() { nodes::drain_what_fits } else { nodes::drain };
        let request = transaction(&current.keys, node, &drain)?;
        let (mut plan, after) = Plan::of(
            format!("drain {} of {}", current.node_name(node), given_away(scope)),
            current,
            &request,
        )?;
        let voted = current.roster.has(node);
        if !self.primaries_only {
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
            plan.extend(after.needed_for(node).into_iter().map(Effect::Warning));
        }
        Ok(Next::Ask((drain, transaction, voted), plan))
    }
}

impl Operation for Drain {
    type Subject = (placement::Drain, Transaction, bool);

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        self.plan_with(&ClusterState::read(cluster)?, context)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let ((drain, transaction, voted), node) = (subject, self.node);
        cluster.apply("the node", &reads_map(), |keys| transaction(keys, node, &drain))?;
        if let Some(seconds) = self.wait {
            wait_until_drained(cluster, node, drain.scope, seconds)?;
        }
        let vote = if drain.scope == DrainScope::Primaries {
            String::new()
        } else {
            transfer_vote(cluster, node, voted)?
        };
        let state = match (self.wait, drain.scope) {
            (None, scope) => &format!("is giving away {}", given_away(scope)),
            (_, DrainScope::Primaries) => "is primary of nothing",
            (_, DrainScope::Everything) => "holds nothing any more",
        };
        done(format!("node {node} {state}{vote}"))
    }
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
        let PgCounts { primaries, copies } = current.pg_counts(node);
        if primaries == 0 && (keeps_copies || copies == 0) {
            return Ok(Some(()));
        }
        let is_here = |slice: &SliceId| current.is_on(*slice, node);
        let alone = current.records().filter(|(_, record)| {
            record.primary.as_ref().is_some_and(is_here) && record.target.iter().all(is_here)
        });
        if keeps_copies && alone.count() == primaries {
            let why = format!(
                "{primaries} placement group(s) have no copy on another node, and stop serving while it is down. \
                 Drain it without --primaries-only to move them"
            );
            return Err(Error::refused(format!("finish the drain of node {node}"), why));
        }
        let stays = |pool| {
            current.records().any(|(pg, record)| {
                pg.pool == pool && record.target.iter().any(|slice| current.is_on(*slice, node))
            })
        };
        let mut stuck = nodes::pools_that_need(&current.view, node).into_iter();
        if let Some((_, why)) = stuck.find(|(pool, _)| !keeps_copies && stays(*pool)) {
            return Err(why.into());
        }
        if is_late {
            let what = format!("node {node} to be drained: it has {primaries} primaries, {copies} copies");
            return Err(Error::TimedOut { what, seconds });
        }
        Ok(None)
    })
}

/// Ends a drain.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Undrain {
    /// The node.
    pub node: NodeId,
}

impl Operation for Undrain {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let current = ClusterState::read(cluster)?;
        let request = nodes::undrain_node(&current.keys, self.node)?;
        Ok(Next::Ask(
            (),
            Plan::of(format!("undrain {}", current.node_name(self.node)), &current, &request)?.0,
        ))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        cluster.apply("the node", &nodes::reads_drain(), |keys| nodes::undrain_node(keys, self.node))?;
        done(format!("node {} is in service", self.node))
    }
}

/// Forgets a node that is down for good.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The node.
    pub node: NodeId,
    /// Also if it has the only copy of something.
    #[serde(default)]
    pub accept_data_loss: bool,
}

impl Operation for Remove {
    type Subject = (Retired, bool);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let Self { node, accept_data_loss } = *self;
        let current = ClusterState::read(cluster)?;
        let how = Retired { at_ms: wall_ms(), replaced_by: None, loss_accepted: accept_data_loss };
        let (lost, request) = nodes::forget_node(&current.keys, node, &how)?;
        let (mut plan, after) = Plan::of(format!("forget {}", current.node_name(node)), &current, &request)?;
        plan.extend(planned_loss(&after, &lost)?);
        plan.effects.extend(after.roster.has(node).then(|| after.vote_fate(node)));
        Ok(Next::Ask((how, current.roster.has(node)), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let ((how, voted), node) = (subject, self.node);
        let lost = cluster.change("the node", &reads_map(), |keys| nodes::forget_node(keys, node, &how))?;
        let vote = transfer_vote(cluster, node, voted)?;
        let mut outcome = done(format!("node {node} is forgotten{vote}{}", loss_of(cluster, &lost)?))?;
        if cluster.value::<wire::access::Policy>(placement::access::ACCESS)?.is_some() {
            let advice = "its host still has the cluster's secret, and is a node again if it is started. Stop it for good; then \
                          `drystone cluster secure --new-secret` replaces the secret";
            outcome.notes.push(advice.to_owned());
        }
        Ok(outcome)
    }
}
