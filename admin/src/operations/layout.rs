//! Hosts get labels, disks get classes and weights, and a whole rack goes into maintenance.

use super::{Applied, Next, Operation, Outcome, Planned, Replies, require};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::retirement::find;
use crate::state::ClusterState;
use crate::units::Seconds;
use meta::txn::disks::slices_of;
use meta::txn::layout::{self, DiskChange, factor, nodes_in};
use meta::txn::{AdminError, Keys, reads_map, some_of};
use placement::layout::{Level, Location, Weight};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::control::MetaRequest;
use wire::{DiskUuid, NodeId};

/// The reply of all of them.
#[derive(Serialize, JsonSchema)]
pub struct Changed {
    /// What is so now.
    pub done: String,
    /// Whether it was not so before.
    pub changed: bool,
}

fn outcome(done: String, changed: bool) -> Outcome<Changed> {
    let text = if changed { done.clone() } else { format!("{done}; nothing was changed") };
    Outcome::new(Changed { done, changed }, text)
}

/// Whether there was something to write.
fn commit(
    cluster: &mut Cluster,
    plan: impl Fn(&Keys) -> Result<Option<MetaRequest>, AdminError>,
) -> Result<bool, Error> {
    if plan(&cluster.keys(&reads_map())?)?.is_none() {
        return Ok(false);
    }
    let nothing = || MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
    cluster.change("the layout", &reads_map(), |keys| {
        Ok(plan(keys)?.map_or_else(|| (false, nothing()), |request| (true, request)))
    })
}

/// Asks, unless there is nothing to write. A dry run has a plan either way.
fn ask<O: Operation + Replies<Reply = Changed>>(
    subject: O::Subject,
    what: String,
    (current, context): (&ClusterState, &dyn Context),
    request: Option<MetaRequest>,
    more: impl FnOnce(&ClusterState) -> Vec<String>,
) -> Planned<O> {
    Ok(match request {
        Some(request) => {
            let (mut plan, after) = Plan::of(what, current, &request)?;
            plan.effects.extend(more(&after));
            Next::Ask(subject, plan)
        }
        None if context.is_dry_run() => Next::Ask(subject, Plan::new(what, "it is so already".into())),
        None => Next::Apply(subject),
    })
}

/// Gives hosts labels.
#[derive(Debug)]
pub struct SetNodes {
    /// Numbers of nodes, or names of hosts.
    pub nodes: Vec<String>,
    /// An empty label removes that of its level.
    pub labels: Location,
}

impl SetNodes {
    fn words(&self) -> String {
        let each = self.labels.iter().map(|(level, label)| match label.is_empty() {
            true => format!("no {level}"),
            false => format!("{level} {label}"),
        });
        format!("node {}: {}", some_of(&self.nodes), Vec::from_iter(each).join(", "))
    }
}

impl Operation for SetNodes {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        require(
            !self.nodes.is_empty() && !self.labels.is_empty(),
            "label nodes",
            "name a node, and a rack, room or site",
        )?;
        let current = ClusterState::read(cluster)?;
        let request = layout::set_nodes(&current.keys, &self.nodes, &self.labels)?;
        ask::<Self>(
            (),
            format!("label {}", self.words()),
            (&current, context),
            request,
            crate::layout::unused,
        )
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        Ok(outcome(self.words(), commit(cluster, |keys| layout::set_nodes(keys, &self.nodes, &self.labels))?))
    }
}

/// Gives disks a class or a weight, drains them, or ends that.
#[derive(Debug)]
pub struct SetDisks {
    /// Their identities, paths, or `HOST:PATH`.
    pub disks: Vec<String>,
    /// Their node, when a path alone says too little.
    pub node: Option<NodeId>,
    /// What is to be different.
    pub change: DiskChange,
    /// After a drain: reply when they hold nothing, or fail after this many seconds.
    pub wait: Option<u64>,
}

impl SetDisks {
    fn find(&self, current: &ClusterState) -> Result<BTreeSet<DiskUuid>, Error> {
        self.disks.iter().map(|name| Ok(find(current, name, self.node)?.disk.uuid)).collect()
    }

    fn words(&self) -> String {
        let state = match &self.change {
            DiskChange::Set { class, weight } => {
                let class = class.iter().map(|class| format!("class {class}"));
                Vec::from_iter(class.chain(weight.map(|weight| format!("weight {}", factor(weight)))))
                    .join(", ")
            }
            DiskChange::Drain if self.wait.is_some() => "drained, holds nothing".into(),
            DiskChange::Drain => "drained, gives its copies away".into(),
            _ => "in service".into(),
        };
        format!("disk {}: {state}", some_of(&self.disks))
    }
}

impl Operation for SetDisks {
    type Subject = BTreeSet<DiskUuid>;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        require(!self.disks.is_empty(), "change no disk", "name one")?;
        require(
            self.change != DiskChange::Set { class: None, weight: None },
            "change a disk",
            "give a class or a weight",
        )?;
        let current = ClusterState::read(cluster)?;
        let disks = self.find(&current)?;
        let request = layout::set_disks(&current.keys, &disks, &self.change)?;
        let more = |after: &ClusterState| {
            let (old, new, mut effects) =
                (&current.view.layout, &after.view.layout, crate::layout::unused(after));
            effects.extend(crate::layout::driven(old, new));
            for (disk, traits) in new.disks.iter().filter(|(_, traits)| traits.weight != Weight::NONE) {
                if old.disks.get(disk).is_some_and(|before| before.weight == Weight::NONE) {
                    effects.push(format!(
                        "the drain of disk {disk} ends: its weight is {}",
                        factor(traits.weight)
                    ));
                }
            }
            for pool in
                after.view.pools().values().filter(|pool| old.pools.get(&pool.id) != new.pools.get(&pool.id))
            {
                effects.push(format!("the class is renamed, and pool {} follows", pool.name));
            }
            effects
        };
        ask::<Self>(disks, format!("change {}", self.words()), (&current, context), request, more)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, disks: Self::Subject) -> Applied<Self> {
        let changed = commit(cluster, |keys| layout::set_disks(keys, &disks, &self.change))?;
        if let Some(seconds) = self.wait {
            cluster.wait_until(Duration::from_secs(seconds), |cluster, is_late| {
                let view = cluster.keys(&reads_map())?.view()?;
                if disks
                    .iter()
                    .filter_map(|disk| view.layout.disks.get(disk))
                    .any(|own| own.weight != Weight::NONE)
                {
                    return Err(Error::refused("finish the drain", "a disk was undrained in the meantime"));
                }
                let slices = disks.iter().flat_map(|disk| slices_of(&view, *disk));
                match slices.flat_map(|slice| view.pgs_of_slice(slice)).count() {
                    0 => Ok(Some(())),
                    left if is_late => {
                        Err(Error::TimedOut { what: format!("{left} copies to leave"), seconds })
                    }
                    _ => Ok(None),
                }
            })?;
        }
        Ok(outcome(self.words(), changed))
    }
}

/// Puts a rack, a room or a site into maintenance: its nodes give their primaries away, and keep their copies.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainDomain {
    /// Its kind.
    pub level: Level,
    /// Its name.
    pub label: String,
    /// Reply when it is primary of nothing, or fail after this many seconds.
    pub wait: Option<u64>,
    /// How long its nodes may be down before others take their copies and votes.
    pub downtime: Option<Seconds>,
}

impl DrainDomain {
    fn request(&self, keys: &Keys) -> Result<Option<MetaRequest>, AdminError> {
        layout::drain_domain(keys, (self.level, &self.label), self.downtime.map(|time| time.0), wall_ms())
    }
}

impl Operation for DrainDomain {
    type Subject = BTreeSet<NodeId>;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let current = ClusterState::read(cluster)?;
        let (nodes, request) =
            (nodes_in(&current.view, self.level, &self.label)?, self.request(&current.keys)?);
        let what = format!("put {} {} into maintenance", self.level, self.label);
        let voters = &current.roster.voters;
        let stays = |node: &&NodeId| {
            let is_away = nodes.contains(node) || current.view.drains().contains_key(node);
            !is_away && current.is_up(**node) && current.cannot_vote(**node).is_none()
        };
        let left = voters.iter().filter(stays).count();
        if request.is_some() && 2 * left <= voters.len() {
            let why = format!(
                "all pools would stop: only {left} of the {} metadata voters would be left. See `drystone meta voters`",
                voters.len()
            );
            return Err(Error::refused(what, why));
        }
        let names = some_of(&Vec::from_iter(&nodes));
        let effect = format!(
            "nodes {names} give their primaries away and keep their copies; all pools serve without them"
        );
        ask::<Self>(nodes, what, (&current, context), request, |_| vec![effect])
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, nodes: Self::Subject) -> Applied<Self> {
        let (changed, name) =
            (commit(cluster, |keys| self.request(keys))?, format!("{} {}", self.level, self.label));
        if let Some(seconds) = self.wait {
            cluster.wait_until(Duration::from_secs(seconds), |cluster, is_late| {
                let current = ClusterState::read(cluster)?;
                if !nodes.iter().all(|node| current.view.drains().contains_key(node)) {
                    let why = "a node was undrained or removed in the meantime";
                    return Err(Error::refused(format!("finish the drain of {name}"), why));
                }
                match nodes.iter().map(|node| current.pg_counts(*node).primaries).sum::<usize>() {
                    0 => Ok(Some(())),
                    left if is_late => {
                        Err(Error::TimedOut { what: format!("{left} primaries to leave {name}"), seconds })
                    }
                    _ => Ok(None),
                }
            })?;
        }
        Ok(outcome(format!("{name} is in maintenance"), changed))
    }
}

/// Ends that.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UndrainDomain {
    /// Its kind.
    pub level: Level,
    /// Its name.
    pub label: String,
}

impl Operation for UndrainDomain {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let current = ClusterState::read(cluster)?;
        let request = layout::undrain_domain(&current.keys, (self.level, &self.label))?;
        let nodes = nodes_in(&current.view, self.level, &self.label)?;
        let stays =
            |node| format!("node {node} stays drained of its copies, until `drystone node undrain {node}`");
        let effects = nodes.intersection(&current.view.emptied()).map(|node| stays(*node)).collect();
        let what = format!("end the maintenance of {} {}", self.level, self.label);
        ask::<Self>((), what, (&current, context), request, |_| effects)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let changed = commit(cluster, |keys| layout::undrain_domain(keys, (self.level, &self.label)))?;
        Ok(outcome(format!("{} {} is in service", self.level, self.label), changed))
    }
}
