//! A running node takes a disk, or a disk leaves the cluster. What has to be done on the disk's host is in `node::drives`.

use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::retirement::{Found, LATER_DISK, find, planned_loss};
use crate::state::ClusterState;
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

/// How long a node may take to open an empty disk: some reads and writes of each slice, and two transactions. One that
/// has data needs longer, and is taken all the same when this is over.
const TAKE_LIMIT: Duration = Duration::from_secs(60);
/// How long placement groups may take to continue without a disk: a lease, and a transaction for each.
const LEAVE_LIMIT: Duration = Duration::from_secs(60);

/// Has a running node take a prepared disk, and replies when it has.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// The node.
    pub node: NodeId,
    /// The disk's identity.
    pub disk: DiskUuid,
    /// Where the node finds it.
    pub path: PathBuf,
}

impl Operation for Add {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let Self { node, disk, ref path } = *self;
        let name = key::new_disk(node, disk);
        let new = NewDisk { path: path.display().to_string(), refused: None };
        cluster.apply("the new disk", &[], |_| {
            Ok(MetaRequest::Txn { compares: Vec::new(), writes: vec![put(name.clone(), &new)?] })
        })?;
        let (path, what) = (path.display(), format!("have node {node} take {}", path.display()));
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
        let has = |record: Node| record.disks.iter().any(|one| one.uuid == disk);
        match cluster.value(&key::node(node))?.is_some_and(has) {
            true => done(format!(
                "disk {disk} on {path} serves on node {node} and {}",
                crate::layout::filling(cluster, disk)?
            )),
            false => Err(Error::refused(what, "the request was withdrawn: repeat it")),
        }
    }
}

/// Takes a disk out of the cluster for good, and replies when it is off the map.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Retire {
    /// Its identity, or its path on its node.
    pub disk: String,
    /// Its node, when a path alone says too little.
    pub node: Option<NodeId>,
    /// Also if nothing is wrong with it.
    #[serde(default)]
    pub force: bool,
    /// Also if it has the only copy of something.
    #[serde(default)]
    pub accept_data_loss: bool,
    /// Keep its class and weight for the disk that `disk replace` brings later.
    #[serde(default)]
    pub for_replacement: bool,
    /// The disk that takes its place.
    #[serde(skip)]
    pub replaced_by: Option<DiskUuid>,
}

/// The reply.
#[derive(Serialize, JsonSchema)]
pub struct Retired {
    /// The disk.
    pub disk: DiskUuid,
    /// The placement groups of which nobody else has everything. Their loss has been accepted.
    pub lost: Vec<PgId>,
}

impl Retire {
    fn record(&self) -> placement::Retired {
        placement::Retired {
            at_ms: wall_ms(),
            replaced_by: self.replaced_by.or(self.for_replacement.then_some(LATER_DISK)),
            loss_accepted: self.accept_data_loss,
        }
    }

    /// The plan in a cluster like this. Refuses what would cost more than was said.
    pub fn plan_on(&self, current: &ClusterState, old: &Found) -> Result<Plan, Error> {
        let what = format!("retire {}", old.name());
        if old.good && !self.force {
            return Err(Error::refused(
                what,
                "it serves; --force gives up its copies although they are good",
            ));
        }
        let (lost, request) = retire_disk(&current.keys, old.disk.uuid, &self.record())?;
        let (mut plan, after) = Plan::of(what, current, &request)?;
        plan.extend(planned_loss(&after, &lost)?);
        if (old.is_put_back || old.is_damaged) && !lost.is_empty() {
            let accept = format!("drystone disk accept {} --dry-run", old.disk.uuid);
            let what = if old.is_damaged { "damaged disk" } else { "older copy" };
            plan.warn(format!("this {what} may still have more than the others: see `{accept}`"));
        }
        Ok(plan)
    }
}

impl Operation for Retire {
    type Subject = Found;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let current = ClusterState::read(cluster)?;
        let old = find(&current, &self.disk, self.node)?;
        self.plan_on(&current, &old).map(|plan| Next::Ask(old, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, old: Found) -> Applied<Self> {
        let (disk, how) = (old.disk.uuid, self.record());
        let lost = cluster.change("the disk", &reads_map(), |keys| retire_disk(keys, disk, &how))?;
        let deadline = Deadline::after(LEAVE_LIMIT);
        loop {
            let view = cluster.keys(&reads_map())?.view()?;
            if !view.nodes().values().flat_map(|node| &node.disks).any(|listed| listed.uuid == disk) {
                return Ok(Outcome::new(Retired { disk, lost }, format!("{} is retired", old.name())));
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
