//! What only a person may decide after a loss: the cluster continues with what is left.

use crate::retirement::{ResolvedDisk, resolve_disk};
use crate::salvage;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, fields,
};
use admin_cluster::plan::{Effect, Plan};
use admin_cluster::state::ClusterState;
use clap::Args;
use meta::forgotten;
use meta::problems::UnconfirmedRestore;
use meta::restored::{
    ConfirmBlocker, LEFT_OUT, OmittedRecords, PendingRestore, confirm, reads_confirm, record_loss,
};
use meta::txn::disks::{accept_disk, accept_pg, reads_accept_pg, slices_of};
use meta::txn::{Keys, listed, reads_map, some_of};
use meta::view::View;
use placement::skips::SKIPS;
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{Compare, MetaReply, MetaRequest, Write};
use wire::{NodeId, PgId};

/// How long `meta confirm` waits for placement groups that are being formed, and how often it looks.
const FORMING_WAIT: Duration = Duration::from_secs(15);
const FORMING_POLL: Duration = Duration::from_millis(250);

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<AcceptDisk>("disk/accept"),
    Definition::of::<AcceptPg>("pg/accept"),
    Definition::of::<ConfirmRestore>("meta/confirm"),
];

/// Lets an older copy of a disk serve, merged with the other copies.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptDisk {
    /// The disk: its whole identity, its path or HOST:PATH, as `disk ls` shows them.
    pub disk: String,
    /// The disk's node, when a path alone says too little.
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
}

impl Operation for AcceptDisk {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ResolvedDisk;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let resolved = resolve_disk(&current, &self.disk, self.node)?;
        let disk = resolved.disk.uuid;
        let what = format!("accept {}", resolved.name());
        if resolved.is_in_service {
            return Err(Error::refused(what, "it serves: nothing has to be accepted"));
        }

        let (sole_pgs, _) = accept_disk(&current.keys, disk)?;
        let effect = describe_acceptance(&current, &resolved, &sole_pgs)?;
        let mut plan = Plan::new(what, effect);
        plan.extend(salvage::plan(&current, &sole_pgs, &slices_of(&current.view, disk).collect()));
        Ok(Planned::Confirm(resolved, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, resolved: ResolvedDisk) -> ApplyResult<Self> {
        cluster.change("the disk", &reads_map(), |keys| accept_disk(keys, resolved.disk.uuid))?;

        let name = resolved.name();
        let node = resolved.node;
        if resolved.is_damaged {
            return done(format!(
                "{name} is accepted: it opens with what is left, and is merged with the other copies"
            ));
        }
        done(format!("{name} is accepted. Restart node {node}: then it is merged with the other copies"))
    }
}

/// Says what accepting a disk costs. `sole_pgs` are the PGs of which no other disk has a complete copy.
fn describe_acceptance(
    current: &ClusterState,
    resolved: &ResolvedDisk,
    sole_pgs: &[PgId],
) -> Result<String, Error> {
    if sole_pgs.is_empty() {
        return Ok(describe_recovery(current, resolved).to_owned());
    }

    let loss = if resolved.is_damaged {
        "what only this disk had in the damaged part: twelve objects for each page of the index, or the writes after the gap \
         in the log. Nobody knows which these are, so they will read as an older state or as zeroes. Compare the images with \
         a backup afterwards"
    } else {
        "writes that only this disk had, and that the older copy lacks. If the disk as it was still exists, start the node \
         with that instead"
    };

    let images = current.keys.images_in(&current.view, sole_pgs)?;
    Ok(format!(
        "no other disk has a complete copy of {}. Images with parts there: {}. LOST: {loss}",
        listed(sole_pgs, "PG", "PGs"),
        some_of(&images)
    ))
}

fn describe_recovery(current: &ClusterState, resolved: &ResolvedDisk) -> &'static str {
    let view = &current.view;
    let pgs = slices_of(view, resolved.disk.uuid).flat_map(|slice| view.pgs_of_slice(slice));
    let mut entries = pgs.filter_map(|pg| view.pgs().get(&pg));
    let others_serve = entries.all(|entry| entry.record.in_sync.iter().any(|slice| view.serves(*slice)));

    if others_serve {
        "every PG has a complete copy on another disk, and this one is recovered from those"
    } else {
        "some of its PGs then depend on complete copies that are down or damaged, and wait for those. \
         `drystone explain pg` names them"
    }
}

/// Gives up what a placement group of an erasure-coded pool cannot decode.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptPg {
    /// As POOL.INDEX.
    #[arg(value_parser = fields::parse_pg)]
    #[serde(deserialize_with = "fields::pg")]
    #[schemars(with = "String")]
    pub pg: PgId,
    /// Although data is lost for good then.
    #[arg(long)]
    #[serde(default)]
    pub accept_data_loss: bool,
}

impl Operation for AcceptPg {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PgId;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let pg = self.pg;
        let current = ClusterState::with_problems(cluster)?;
        accept_pg(&current.keys, pg)?;

        let what = format!("give up what placement group {pg} cannot decode");
        let record = match current.view.pgs().get(&pg) {
            Some(entry) if current.awaits_consent(pg) => &entry.record,
            _ => {
                let why = "all its objects can be decoded or are marked as lost, so nothing has to be accepted. Blocks that \
                           are lost already only need to be written again";
                return Err(Error::refused(what, why));
            }
        };

        let effect = format!(
            "LOST: the blocks that too few shards are left of. Images with parts there: {}",
            some_of(&current.keys.images_in(&current.view, &[pg])?)
        );
        let mut plan = Plan::new(what, effect);
        plan.extend([salvage::stale_blocks(&current)]);

        let absent = current.unreachable_sources(record);
        if !absent.is_empty() {
            plan.warn(format!(
                "{} may still have what is missing, and cannot supply it afterwards",
                some_of(&absent)
            ));
        }

        if !self.accept_data_loss && !context.is_dry_run() {
            return Err(Error::refused(
                plan.what,
                format!("{}. --accept-data-loss gives that up", plan.effects.join(". ")),
            ));
        }
        Ok(Planned::Confirm(pg, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, pg: PgId) -> ApplyResult<Self> {
        cluster.apply("the placement group", &reads_accept_pg(pg), |keys| accept_pg(keys, pg))?;
        done(format!(
            "placement group {pg} continues with what is left; `drystone status` names the lost blocks"
        ))
    }
}

/// Ends the caution after the metadata was restored, or has forgotten changes.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmRestore {
    /// Continue without the disks that have not said what they hold, or came too late: what only they have is lost.
    #[arg(long)]
    #[serde(default)]
    pub without_missing: bool,
}

/// The transaction that confirms exactly the state that the plan has shown.
pub struct Confirmation {
    compares: Vec<Compare>,
    writes: Vec<Write>,
    result: String,
}

impl Operation for ConfirmRestore {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Confirmation;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let keys = read_once_formed(cluster)?;
        let view = keys.view()?;
        let Some(restore) = UnconfirmedRestore::of(&view) else { return plan_forgotten(&keys, &view) };

        // The view passes over damaged records, and the warnings would lack what they say.
        keys.all::<OmittedRecords>(LEFT_OUT)?;
        keys.all::<placement::Image>(placement::key::IMAGES)?;

        let what = "confirm the restored metadata";
        let request =
            confirm(&view, self.without_missing).map_err(|why| Error::refused(what, why.to_string()))?;
        let Some(MetaRequest::Txn { mut compares, mut writes }) = request else {
            return nothing_to_confirm();
        };
        if self.without_missing {
            let (unchanged, loss) = record_loss(&keys, &view)?;
            compares.push(unchanged);
            writes.extend(loss);
        }

        let (prefix, effect) = match restore.obstacle {
            Some(ConfirmBlocker::Unheard(_)) => (
                "",
                "the placement groups begin without what is missing; when all images are right, confirm once more",
            ),
            _ => ("confirmed: ", "what no record claims may be erased from now on"),
        };

        let mut plan = Plan::new(what.into(), effect.to_owned());
        plan.effects.push(format!("the metadata was restored from {}", restore.from));
        describe_blocker(&mut plan, restore.obstacle.as_ref());
        plan.extend(restore.warnings.into_iter().map(Effect::Warning));
        warn_of_forgotten(&mut plan, &view);

        let damaged = view.image_records().values().filter(|image| image.damaged.is_some());
        let damaged: Vec<&str> = damaged.map(|image| image.name.as_str()).collect();
        if !damaged.is_empty() {
            plan.effects
                .push(format!("{} will stay damaged until removed", listed(&damaged, "image", "images")));
        }
        Ok(Planned::Confirm(Confirmation { compares, writes, result: [prefix, effect].concat() }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let Confirmation { compares, writes, result } = subject;
        match cluster.txn(compares, writes)? {
            MetaReply::Applied { .. } => done(result),
            _ => Err(Error::Changed { what: "the restored metadata".into() }),
        }
    }
}

/// Reads what a confirmation depends on. Placement groups form without anybody's help, so that is waited for, up to
/// [`FORMING_WAIT`].
fn read_once_formed(cluster: &mut Cluster) -> Result<Keys, Error> {
    let deadline = Deadline::after(FORMING_WAIT);
    loop {
        let keys = cluster.keys(&reads_confirm())?;
        let obstacle = PendingRestore::of(&keys.view()?).and_then(|pending| pending.obstacle);
        if obstacle != Some(ConfirmBlocker::Forming) || deadline.passed() {
            return Ok(keys);
        }

        cluster.pause(FORMING_POLL)?;
    }
}

fn plan_forgotten(keys: &Keys, view: &View) -> PlanResult<ConfirmRestore> {
    if forgotten::warnings(view).is_empty() {
        return nothing_to_confirm();
    }

    let what = "confirm the metadata without its forgotten changes";
    let absent = forgotten::absent_nodes(view);
    if !absent.is_empty() {
        let why = format!(
            "more may turn up on {}, where the node or a disk is down. Bring that back, or give it up with \
             `drystone node rm` or `drystone disk retire`",
            listed(&absent, "node", "nodes")
        );
        return Err(Error::refused(what, why));
    }

    let effect =
        "the data of forgotten images and pools is erased, and forgotten snapshots can no longer be restored";
    let mut plan = Plan::new(what.into(), effect.to_owned());
    warn_of_forgotten(&mut plan, view);

    let compares = vec![keys.unchanged(SKIPS.to_owned())];
    let writes = Vec::from_iter(forgotten::end_skips(view));
    Ok(Planned::Confirm(Confirmation { compares, writes, result: format!("confirmed: {effect}") }, plan))
}

fn warn_of_forgotten(plan: &mut Plan, view: &View) {
    for warning in forgotten::warnings(view) {
        plan.warn(warning);
    }
}

fn nothing_to_confirm() -> PlanResult<ConfirmRestore> {
    let text = "nothing to confirm: the metadata was not restored, or that was confirmed already";
    done(text.into()).map(Planned::unchanged)
}

/// Adds what is lost by confirming in spite of `blocker`.
fn describe_blocker(plan: &mut Plan, blocker: Option<&ConfirmBlocker>) {
    match blocker {
        Some(ConfirmBlocker::Unheard(nodes)) => plan.effects.push(format!(
            "if nodes {nodes} ran longer than all others, what was changed and written in that time \
             is missing"
        )),
        Some(ConfirmBlocker::NoPool(pools)) => {
            plan.warn(format!("all images are erased in the pools with these numbers: {pools}"))
        }
        Some(ConfirmBlocker::Late(nodes)) => {
            plan.warn(format!("what only nodes {nodes} know or hold is destroyed"))
        }
        _ => {}
    }
}
