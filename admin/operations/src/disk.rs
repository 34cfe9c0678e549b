//! A running node takes a disk, or a disk leaves the cluster. What has to be done on the disk's host is in `node::drives`.

use crate::retirement::{ResolvedDisk, planned_loss, resolve_disk};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use clap::Args;
use meta::txn::disks::PENDING_REPLACEMENT;
use meta::txn::disks::{retire_disk, unlist_retired};
use meta::txn::losses::give_up_again;
use meta::txn::{put, reads_map};
use placement::{NewDisk, Node, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, NodeId, PgId};

pub(crate) const OPERATIONS: &[Definition] =
    &[Definition::of::<Add>("disk/add"), Definition::of::<Retire>("disk/retire")];

/// How long a node may take to open an empty disk: some reads and writes of each slice, and two transactions. One that
/// has data needs longer, and is taken all the same when this is over.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long placement groups may take to continue without a disk: a lease, and a transaction for each.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(60);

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
        let request_key = key::new_disk(node, disk);
        let new = NewDisk { path: path.display().to_string(), refused: None };
        cluster.apply("the new disk", &[], |_| {
            Ok(MetaRequest::Txn { compares: Vec::new(), writes: vec![put(request_key.clone(), &new)?] })
        })?;

        let path = path.display();
        let what = format!("have node {node} take {path}");
        wait_until_opened(
            cluster,
            &request_key,
            &what,
            &format!("node {node} to take {path} (it keeps trying)"),
        )?;

        let record = cluster.value::<Node>(&key::node(node))?;
        let is_taken = record.is_some_and(|record| record.disks.iter().any(|listed| listed.uuid == disk));
        if !is_taken {
            return Err(Error::refused(what, "the request was withdrawn: repeat it"));
        }

        let filling = admin_reports::layout::describe_backfill(cluster, disk)?;
        done(format!("disk {disk} on {path} serves on node {node} and {filling}"))
    }
}

/// Waits until the node has removed the request, or has written a refusal into it.
fn wait_until_opened(
    cluster: &mut Cluster,
    request_key: &str,
    what: &str,
    awaited: &str,
) -> Result<(), Error> {
    cluster.wait_until(OPEN_TIMEOUT, |cluster, is_late| {
        let Some(request) = cluster.value::<NewDisk>(request_key)? else { return Ok(Some(())) };

        if let Some(why) = request.refused {
            cluster.txn(Vec::new(), vec![Write::Delete { key: request_key.to_owned() }])?;
            return Err(Error::refused(what, why));
        }

        // The request stays after a timeout, so the node keeps opening a disk that has data.
        if is_late {
            return Err(Error::timed_out(awaited.to_owned(), OPEN_TIMEOUT));
        }
        Ok(None)
    })
}

/// Takes a disk out of the cluster for good, and replies when it is off the map.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Retire {
    /// The disk: its whole identity, its path or HOST:PATH, as `disk ls` shows them.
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

    /// Plans the retirement in the given state. Refuses a loss that the request has not accepted.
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
        let record = self.record();
        let lost = cluster.change("the disk", &reads_map(), |keys| retire_disk(keys, disk, &record))?;
        wait_until_unlisted(cluster, &old)?;

        // A disk serves until its node hears of the retirement. What volumes have written to it meanwhile is lost too, their ledgers
        // included, although it came after the record of the loss.
        if old.is_up && !lost.is_empty() {
            cluster.apply("the losses of volumes", &reads_map(), |keys| give_up_again(keys, &lost))?;
        }

        let done = format!("{} is retired", old.name());
        Ok(Outcome::new(RetiredDisk { done: done.clone(), disk, lost }, done))
    }
}

/// Takes a retired disk off the map as soon as its placement groups continue without it.
fn wait_until_unlisted(cluster: &mut Cluster, retired: &ResolvedDisk) -> Result<(), Error> {
    let deadline = Deadline::after(RETIRE_TIMEOUT);

    loop {
        let view = cluster.keys(&reads_map())?.view()?;
        let is_listed =
            view.nodes().values().flat_map(|node| &node.disks).any(|disk| disk.uuid == retired.disk.uuid);
        if !is_listed {
            return Ok(());
        }
        if deadline.passed() {
            let what = format!("placement groups to continue without {}", retired.name());
            return Err(Error::timed_out(what, RETIRE_TIMEOUT));
        }

        match unlist_retired(&view) {
            Some(request) => cluster.attempt(request)?,
            None => cluster.wait_for_change()?,
        }
    }
}
