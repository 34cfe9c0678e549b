//! Hosts get labels, disks get classes and weights, and a whole rack goes into maintenance.

use crate::retirement::resolve_disk;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Fields, Operation, Outcome, PlanResult, Planned, RequiredRole, fields, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::{Seconds, Wait, typed};
use clap::Args;
use meta::txn::disks::slices_of;
use meta::txn::layout::{self, DiskChange, factor, nodes_in, parse_weight};
use meta::txn::{AdminError, Keys, reads_map, some_of};
use placement::layout::{Level, Location, Weight};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::control::MetaRequest;
use wire::{DiskUuid, NodeId};

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<SetNodes>("node/set"),
    Definition::of::<DrainDomain>("node/drain-domain").command("node drain").substituting(domain_flag),
    Definition::of::<UndrainDomain>("node/undrain-domain").command("node undrain").substituting(domain_flag),
    Definition::of::<SetDisks>("disk/set"),
    Definition::of::<DrainDisks>("disk/drain"),
    Definition::of::<UndrainDisks>("disk/undrain"),
];

/// The result of a change of labels, classes, weights or maintenance.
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

/// Commits a change of the layout, and returns whether there was something to write.
fn commit(
    cluster: &mut Cluster,
    plan: impl Fn(&Keys) -> Result<Option<MetaRequest>, AdminError>,
) -> Result<bool, Error> {
    if plan(&cluster.keys(&reads_map())?)?.is_none() {
        return Ok(false);
    }

    cluster.change("the layout", &reads_map(), |keys| match plan(keys)? {
        Some(request) => Ok((true, request)),
        // Somebody else has made the same change meanwhile.
        None => Ok((false, MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() })),
    })
}

/// Asks for confirmation, unless there is nothing to write. `effects` gets the cluster as the request leaves it.
fn plan_change<S>(
    subject: S,
    what: String,
    current: &ClusterState,
    request: Option<MetaRequest>,
    effects: impl FnOnce(&ClusterState) -> Vec<String>,
) -> Result<Planned<S, Changed>, Error> {
    let Some(request) = request else {
        return Ok(Planned::Proceed(subject, Plan::with(what, ["it is so already"])));
    };

    let (mut plan, after) = Plan::of(what, current, &request)?;
    plan.effects.extend(effects(&after));
    Ok(Planned::Confirm(subject, plan))
}

/// Where hosts stand.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct LocationArgs {
    /// The rack, like r2.
    #[arg(long, value_name = "LABEL")]
    pub rack: Option<String>,
    /// The room.
    #[arg(long, value_name = "LABEL")]
    pub room: Option<String>,
    /// The site.
    #[arg(long, value_name = "LABEL")]
    pub site: Option<String>,
}

impl LocationArgs {
    pub fn of(labels: &Location) -> Self {
        Self {
            rack: labels.get(&Level::Rack).cloned(),
            room: labels.get(&Level::Room).cloned(),
            site: labels.get(&Level::Site).cloned(),
        }
    }

    /// The labels that were given.
    pub fn labels(&self) -> Location {
        let levels = Level::ALL.into_iter().zip([&self.rack, &self.room, &self.site]);
        levels.filter_map(|(level, label)| Some((level, label.clone()?))).collect()
    }
}

/// Says in which rack, room and site hosts stand. An empty label removes that of its level.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(required = true, multiple = true, args = ["rack", "room", "site", "no_rack", "no_room", "no_site"])]
pub struct SetNodes {
    /// Numbers of nodes, or names of hosts.
    #[arg(required = true, value_name = "NODE")]
    #[serde(deserialize_with = "fields::texts")]
    #[schemars(with = "Vec<typed::TextOrNumber>")]
    pub nodes: Vec<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub location: LocationArgs,
    /// Remove their rack, as an empty label does.
    #[arg(long, conflicts_with = "rack")]
    #[serde(skip)]
    pub no_rack: bool,
    /// Remove their room.
    #[arg(long, conflicts_with = "room")]
    #[serde(skip)]
    pub no_room: bool,
    /// Remove their site.
    #[arg(long, conflicts_with = "site")]
    #[serde(skip)]
    pub no_site: bool,
}

impl SetNodes {
    pub fn new(nodes: Vec<String>, labels: &Location) -> Self {
        Self { nodes, location: LocationArgs::of(labels), no_rack: false, no_room: false, no_site: false }
    }

    fn labels(&self) -> Location {
        let mut labels = self.location.labels();
        for (level, is_removed) in Level::ALL.into_iter().zip([self.no_rack, self.no_room, self.no_site]) {
            if is_removed {
                labels.insert(level, String::new());
            }
        }
        labels
    }

    fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (level, label) in self.labels() {
            parts.push(if label.is_empty() { format!("no {level}") } else { format!("{level} {label}") });
        }
        format!("node {}: {}", some_of(&self.nodes), parts.join(", "))
    }
}

impl Operation for SetNodes {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Location;
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let labels = self.labels();
        require(
            !self.nodes.is_empty() && !labels.is_empty(),
            "label nodes",
            "name a node, and a rack, room or site",
        )?;

        let current = ClusterState::read(cluster)?;
        let request = layout::set_nodes(&current.keys, &self.nodes, &labels)?;
        plan_change(
            labels,
            format!("label {}", self.describe()),
            &current,
            request,
            admin_reports::layout::placement_notes,
        )
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, labels: Location) -> ApplyResult<Self> {
        let changed = commit(cluster, |keys| layout::set_nodes(keys, &self.nodes, &labels))?;
        Ok(outcome(self.describe(), changed))
    }
}

/// The disks that a request is about.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct DiskSelection {
    /// Identities, paths on their node, or HOST:PATH, as `disk ls` shows them.
    #[arg(required = true, value_name = "DISK")]
    pub disks: Vec<String>,
    /// Their node, when a path alone says too little.
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
}

impl DiskSelection {
    /// `state` says in words what the disks are afterwards.
    fn plan(
        &self,
        cluster: &mut Cluster,
        change: DiskChange,
        state: &str,
    ) -> Result<Planned<PlannedDisks, Changed>, Error> {
        require(!self.disks.is_empty(), "change no disk", "name one")?;

        let current = ClusterState::read(cluster)?;
        let mut disks = BTreeSet::new();
        for name in &self.disks {
            disks.insert(resolve_disk(&current, name, self.node)?.disk.uuid);
        }
        let request = layout::set_disks(&current.keys, &disks, &change)?;

        let summary = format!("disk {}: {state}", some_of(&self.disks));
        let what = format!("change {summary}");
        let planned = PlannedDisks { disks, change, summary };
        plan_change(planned, what, &current, request, |after| disk_effects(&current, after))
    }
}

fn disk_effects(before: &ClusterState, after: &ClusterState) -> Vec<String> {
    let old = &before.view.layout;
    let new = &after.view.layout;
    let mut effects = admin_reports::layout::placement_notes(after);
    effects.extend(admin_reports::layout::describe_hdd_changes(old, new));

    for (disk, traits) in &new.disks {
        let was_drained = old.disks.get(disk).is_some_and(|traits| traits.weight == Weight::NONE);
        if was_drained && traits.weight != Weight::NONE {
            effects.push(format!("the drain of disk {disk} ends: its weight is {}", factor(traits.weight)));
        }
    }

    for pool in after.view.pools().values() {
        if old.pools.get(&pool.id) != new.pools.get(&pool.id) {
            effects.push(format!("the class is renamed, and pool {} follows", pool.name));
        }
    }
    effects
}

pub struct PlannedDisks {
    disks: BTreeSet<DiskUuid>,
    change: DiskChange,
    summary: String,
}

impl PlannedDisks {
    fn commit(&self, cluster: &mut Cluster) -> Result<Outcome<Changed>, Error> {
        let changed = commit(cluster, |keys| layout::set_disks(keys, &self.disks, &self.change))?;
        Ok(outcome(self.summary.clone(), changed))
    }

    fn wait_until_empty(&self, cluster: &mut Cluster, seconds: u64) -> Result<(), Error> {
        cluster.wait_until(Duration::from_secs(seconds), |cluster, is_late| {
            let view = cluster.keys(&reads_map())?.view()?;
            let mut traits = self.disks.iter().filter_map(|disk| view.layout.disks.get(disk));
            if traits.any(|traits| traits.weight != Weight::NONE) {
                return Err(Error::refused("finish the drain", "a disk was undrained in the meantime"));
            }

            let slices = self.disks.iter().flat_map(|disk| slices_of(&view, *disk));
            let copies = slices.flat_map(|slice| view.pgs_of_slice(slice)).count();
            if copies == 0 {
                return Ok(Some(()));
            }
            if is_late {
                return Err(Error::TimedOut { what: format!("{copies} copies to leave"), seconds });
            }
            Ok(None)
        })
    }
}

/// Gives disks a class or a weight.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(required = true, multiple = true, args = ["class", "weight"])]
pub struct SetDisks {
    #[command(flatten)]
    #[serde(flatten)]
    pub selection: DiskSelection,
    /// nvme, ssd, hdd, or a word of your own. Pools choose their disks by it.
    #[arg(long, value_name = "WORD")]
    pub class: Option<String>,
    /// A factor on their size, from 0.001 to 100: with 0.5 a disk gets half of its share.
    #[arg(long, value_name = "FACTOR", allow_hyphen_values = true)]
    #[serde(default, deserialize_with = "fields::number_as_text::<_, f64>")]
    #[schemars(with = "Option<f64>")]
    pub weight: Option<String>,
}

impl Operation for SetDisks {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDisks;
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let weight = self.weight.as_deref().map(parse_weight).transpose().map_err(AdminError::from)?;

        let mut state = Vec::new();
        if let Some(class) = &self.class {
            state.push(format!("class {class}"));
        }
        if let Some(weight) = weight {
            state.push(format!("weight {}", factor(weight)));
        }
        require(!state.is_empty(), "change a disk", "give a class or a weight")?;

        self.selection.plan(cluster, DiskChange::Set { class: self.class.clone(), weight }, &state.join(", "))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, disks: PlannedDisks) -> ApplyResult<Self> {
        disks.commit(cluster)
    }
}

/// Moves everything off disks while they keep working.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainDisks {
    #[command(flatten)]
    #[serde(flatten)]
    pub selection: DiskSelection,
    /// Return when it holds nothing, or fail after this time, like 10m.
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = fields::DRAIN_WAIT)]
    pub wait: Option<Wait>,
}

impl Operation for DrainDisks {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDisks;
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let state =
            if self.wait.is_some() { "drained, holds nothing" } else { "drained, gives its copies away" };
        self.selection.plan(cluster, DiskChange::Drain, state)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, disks: PlannedDisks) -> ApplyResult<Self> {
        let outcome = disks.commit(cluster)?;
        if let Some(Wait(seconds)) = self.wait {
            disks.wait_until_empty(cluster, seconds)?;
        }
        Ok(outcome)
    }
}

/// Ends the drain of disks.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UndrainDisks {
    #[command(flatten)]
    #[serde(flatten)]
    pub selection: DiskSelection,
}

impl Operation for UndrainDisks {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDisks;
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        self.selection.plan(cluster, DiskChange::Undrain, "in service")
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, disks: PlannedDisks) -> ApplyResult<Self> {
        disks.commit(cluster)
    }
}

/// The command line names a failure domain as `--rack r1`.
fn domain_flag(fields: &Fields) -> Option<(&str, &str)> {
    Some((fields.get("level")?.as_str()?, fields.get("label")?.as_str()?))
}

/// Puts a rack, a room or a site into maintenance: its nodes give their primaries away, and keep their copies.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainDomain {
    /// The kind of failure domain.
    #[arg(skip = Level::Rack)]
    pub level: Level,
    /// Its name.
    #[arg(skip)]
    pub label: String,
    /// Reply when it is primary of nothing, or fail after this time, like 10m.
    #[arg(long)]
    pub wait: Option<Wait>,
    /// How long its nodes may be down before others take their copies and votes.
    #[arg(long)]
    pub downtime: Option<Seconds>,
}

impl DrainDomain {
    fn request(&self, keys: &Keys) -> Result<Option<MetaRequest>, AdminError> {
        layout::drain_domain(keys, (self.level, &self.label), self.downtime.map(|time| time.0), wall_ms())
    }
}

impl Operation for DrainDomain {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = BTreeSet<NodeId>;
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let nodes = nodes_in(&current.view, self.level, &self.label)?;
        let request = self.request(&current.keys)?;
        let what = format!("put {} {} into maintenance", self.level, self.label);
        if request.is_some() {
            check_quorum_without(&current, &nodes, &what)?;
        }

        let names = some_of(&Vec::from_iter(&nodes));
        let effect = format!(
            "nodes {names} give their primaries away and keep their copies; all pools serve without them"
        );
        plan_change(nodes, what, &current, request, |_| vec![effect])
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, nodes: Self::Subject) -> ApplyResult<Self> {
        let changed = commit(cluster, |keys| self.request(keys))?;
        let name = format!("{} {}", self.level, self.label);
        if let Some(Wait(seconds)) = self.wait {
            wait_for_domain(cluster, &nodes, &name, seconds)?;
        }
        Ok(outcome(format!("{name} is in maintenance"), changed))
    }
}

/// Refuses maintenance that would leave no majority of the metadata voters.
fn check_quorum_without(current: &ClusterState, nodes: &BTreeSet<NodeId>, what: &str) -> Result<(), Error> {
    let voters = &current.roster.voters;
    let mut remaining = 0;
    for voter in voters {
        let is_drained = nodes.contains(voter) || current.view.drains().contains_key(voter);
        if !is_drained && current.view.takes_part(*voter) && current.cannot_vote(*voter).is_none() {
            remaining += 1;
        }
    }
    if 2 * remaining > voters.len() {
        return Ok(());
    }

    let why = format!(
        "all pools would stop: only {remaining} of the {} metadata voters would be left. See `drystone meta voters`",
        voters.len()
    );
    Err(Error::refused(what, why))
}

/// Waits until the nodes of a failure domain have no primaries.
fn wait_for_domain(
    cluster: &mut Cluster,
    nodes: &BTreeSet<NodeId>,
    name: &str,
    seconds: u64,
) -> Result<(), Error> {
    cluster.wait_until(Duration::from_secs(seconds), |cluster, is_late| {
        let current = ClusterState::read(cluster)?;
        if !nodes.iter().all(|node| current.view.drains().contains_key(node)) {
            let why = "a node was undrained or removed in the meantime";
            return Err(Error::refused(format!("finish the drain of {name}"), why));
        }

        let primaries: usize = nodes.iter().map(|node| current.pg_counts(*node).primaries).sum();
        if primaries == 0 {
            return Ok(Some(()));
        }
        if is_late {
            return Err(Error::TimedOut { what: format!("{primaries} primaries to leave {name}"), seconds });
        }
        Ok(None)
    })
}

/// Ends the maintenance of a rack, a room or a site.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UndrainDomain {
    /// The kind of failure domain.
    #[arg(skip = Level::Rack)]
    pub level: Level,
    /// Its name.
    #[arg(skip)]
    pub label: String,
}

impl Operation for UndrainDomain {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Changed;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let request = layout::undrain_domain(&current.keys, (self.level, &self.label))?;
        let nodes = nodes_in(&current.view, self.level, &self.label)?;

        let mut effects = Vec::new();
        for node in nodes.intersection(&current.view.emptied()) {
            effects.push(format!(
                "node {node} stays drained of its copies, until `drystone node undrain {node}`"
            ));
        }

        let what = format!("end the maintenance of {} {}", self.level, self.label);
        plan_change((), what, &current, request, |_| effects)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let changed = commit(cluster, |keys| layout::undrain_domain(keys, (self.level, &self.label)))?;
        Ok(outcome(format!("{} {} is in service", self.level, self.label), changed))
    }
}
