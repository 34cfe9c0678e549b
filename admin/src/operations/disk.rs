//! A running node takes a disk, or a disk leaves the cluster. What has to be done on the disk's host is in `node::drives`.

use super::{ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::retirement::{PENDING_REPLACEMENT, ResolvedDisk, planned_loss, resolve_disk};
use crate::state::ClusterState;
use clap::Args;
use meta::txn::disks::{retire_disk, unlist_retired};
use meta::txn::{put, reads_map};
use placement::{NewDisk, Node, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, NodeId, PgId};

pub(super) const OPERATIONS: &[Definition] =
    &[Definition::of::<Add>("disk/add"), Definition::of::<Retire>("disk/retire")];

/// How long a node may take to open an empty disk: some reads and writes of each slice, and two transactions. One that
/// has data needs longer, and is taken all the same when this is over.
const TAKE_LIMIT: Duration = Duration::from_secs(60);
/// How long placement groups may take to continue without a disk: a lease, and a transaction for each.
const LEAVE_LIMIT: Duration = Duration::from_secs(60);

/// Has a running node take a prepared disk, and replies when it has.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// The node.
    #[arg(long)]
    pub node: NodeId,
    /// The disk's identity.
    #[arg(skip)]
    pub disk: DiskUuid,
    /// Where the node finds it.
    pub path: PathBuf,
}

impl Operation for Add {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        // A real run waits for a node that has not registered yet.
        if context.is_dry_run() && cluster.value::<Node>(&key::node(self.node))?.is_none() {
            return Err(Error::not_found("node", self.node));
        }

        let what = format!("have node {} take {}", self.node, self.path.display());
        Ok(Planned::Proceed((), Plan::with(what, ["the disk is filled with its share"])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let Self { node, disk, ref path } = *self;
        let name = key::new_disk(node, disk);
        let new = NewDisk { path: path.display().to_string(), refused: None };
        cluster.apply("the new disk", &[], |_| {
            Ok(MetaRequest::Txn { compares: Vec::new(), writes: vec![put(name.clone(), &new)?] })
        })?;

        let path = path.display();
        let what = format!("have node {node} take {path}");
        cluster.wait_until(TAKE_LIMIT, |cluster, is_late| match cluster.value::<NewDisk>(&name)? {
            Some(NewDisk { refused: Some(why), .. }) => {
                cluster.txn(Vec::new(), vec![Write::Delete { key: name.clone() }])?;
                Err(Error::refused(&what, why))
            }

            // It keeps opening a disk with data; only a node that does not even begin is not waited for.
            Some(_) if is_late => {
                Err(Error::timed_out(format!("node {node} to take {path} (it keeps trying)"), TAKE_LIMIT))
            }
            waiting => Ok(waiting.is_none().then_some(())),
        })?;

        let record = cluster.value::<Node>(&key::node(node))?;
        let is_taken = record.is_some_and(|record| record.disks.iter().any(|listed| listed.uuid == disk));
        if !is_taken {
            return Err(Error::refused(what, "the request was withdrawn: repeat it"));
        }

        let filling = crate::layout::describe_backfill(cluster, disk)?;
        done(format!("disk {disk} on {path} serves on node {node} and {filling}"))
    }
}

/// Takes a disk out of the cluster for good, and replies when it is off the map.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Retire {
    /// The disk: its identity, or its path on its node, as `disk ls` shows them.
    pub disk: String,
    /// The disk's node, when a path alone says too little.
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Although nothing is wrong with it: gives up one good copy of all that it holds.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    /// Although it holds the only copy of something, which is lost then.
    #[arg(long)]
    #[serde(default)]
    pub accept_data_loss: bool,
    /// Keep its class and weight for the disk that `disk replace` brings later.
    #[arg(long)]
    #[serde(default)]
    pub for_replacement: bool,
    /// The disk that takes its place.
    #[arg(skip)]
    #[serde(skip)]
    pub replaced_by: Option<DiskUuid>,
}

/// A disk that has left the cluster.
#[derive(Serialize, JsonSchema)]
pub struct RetiredDisk {
    /// The result in a sentence.
    pub done: String,
    /// The disk.
    pub disk: DiskUuid,
    /// The placement groups of which nobody else has everything. Their loss has been accepted.
    pub lost: Vec<PgId>,
}

impl Retire {
    fn record(&self) -> placement::Retired {
        placement::Retired {
            at_ms: wall_ms(),
            replaced_by: self.replaced_by.or(self.for_replacement.then_some(PENDING_REPLACEMENT)),
            loss_accepted: self.accept_data_loss,
        }
    }

    /// The plan in a cluster like this. Refuses what would cost more than was said.
    pub fn plan_on(&self, current: &ClusterState, old: &ResolvedDisk) -> Result<Plan, Error> {
        let what = format!("retire {}", old.name());
        if old.is_in_service && !self.force {
            return Err(Error::refused(
                what,
                "it serves; --force gives up its copies although they are good",
            ));
        }

        let (lost, request) = retire_disk(&current.keys, old.disk.uuid, &self.record())?;
        let (mut plan, after) = Plan::of(what, current, &request)?;
        plan.extend(planned_loss(&after, &lost)?);
        if (old.is_old_copy || old.is_damaged) && !lost.is_empty() {
            let accept = format!("drystone disk accept {} --dry-run", old.disk.uuid);
            let what = if old.is_damaged { "damaged disk" } else { "older copy" };
            plan.warn(format!("this {what} may still have more than the others: see `{accept}`"));
        }
        Ok(plan)
    }
}

impl Operation for Retire {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ResolvedDisk;
    type Reply = RetiredDisk;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let old = resolve_disk(&current, &self.disk, self.node)?;
        let plan = self.plan_on(&current, &old)?;
        Ok(Planned::Confirm(old, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, old: ResolvedDisk) -> ApplyResult<Self> {
        let disk = old.disk.uuid;
        let how = self.record();
        let lost = cluster.change("the disk", &reads_map(), |keys| retire_disk(keys, disk, &how))?;
        let deadline = Deadline::after(LEAVE_LIMIT);

        loop {
            let view = cluster.keys(&reads_map())?.view()?;
            if !view.nodes().values().flat_map(|node| &node.disks).any(|listed| listed.uuid == disk) {
                let done = format!("{} is retired", old.name());
                return Ok(Outcome::new(RetiredDisk { done: done.clone(), disk, lost }, done));
            }
            if deadline.passed() {
                let what = format!("placement groups to continue without {}", old.name());
                return Err(Error::timed_out(what, LEAVE_LIMIT));
            }

            match unlist_retired(&view) {
                Some(request) => cluster.attempt(request)?,
                None => cluster.wait_for_change()?,
            }
        }
    }
}
