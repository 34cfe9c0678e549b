//! Snapshots are taken, named, protected, scheduled and removed, and images are rolled back to them.

use crate::object_lock::LockOverride;
use crate::present_access::{self, PlannedAccess};
use admin_cluster::cluster::{Cluster, layers};
use admin_cluster::context::Context;
use admin_cluster::error::InUse;
use admin_cluster::family::{CloneGraph, ImageDetails, ScheduleRule, SnapshotDetails};
use admin_cluster::files::display_name;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, Removal, RequiredRole, image_outcome,
    removed, require, validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, Lifetime, TimeOfDay};
use admin_cluster::{Error, users};
use clap::Args;
use meta::date::date;
use meta::txn::edit::Edit;
use meta::txn::snapshots::LayerError;
use meta::txn::{AdminError, counted, some_of};
use placement::layers::Snapshot;
use placement::{Hold, Image, key};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// The route of [`RollBack`] is in `admin_volumes`, which can read the master key of a store's snapshot.
pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("snap/create"),
    Definition::of::<Remove>("snap/rm"),
    Definition::of::<Purge>("snap/purge"),
    Definition::of::<Rename>("snap/rename"),
    Definition::of::<Protect>("snap/protect"),
    Definition::of::<Unprotect>("snap/unprotect"),
    Definition::of::<Schedule>("snap/schedule"),
];

/// Takes snapshots at one instant.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// The images, and the names of their snapshots.
    #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
    pub snapshots: Vec<String>,
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Vec<(ImageId, String)>;
    type Reply = Vec<SnapshotDetails>;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(!self.snapshots.is_empty(), "take no snapshot", "name one as IMAGE@SNAPSHOT")?;

        let mut group = Vec::new();
        for spec in &self.snapshots {
            let (image, name) = layers::split(spec)?;
            group.push((cluster.image(image)?.id, name.to_owned()));
        }
        validate_in_dry_run(cluster, context, &Edit::Snapshots { group: group.clone() })?;

        let what = format!("take snapshot {}", some_of(&self.snapshots));
        let effect = "it holds what a power cut would leave, and takes space as the image changes";
        Ok(Planned::Proceed(group, Plan::with(what, [effect])))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, group: Self::Subject) -> ApplyResult<Self> {
        let group: Vec<_> = group.iter().map(|(image, name)| (*image, name.as_str())).collect();
        let unflushed = cluster.flush_file_systems(group.iter().map(|(image, _)| *image))?;
        let taken = cluster.take_snapshots_after_flush(&group)?;
        for failed in unflushed {
            context.note(&format!("warning: {}", failed.snapshot_warning()));
        }

        let mut reply = Vec::new();
        for (spec, snapshot) in self.snapshots.iter().zip(&taken) {
            let (image, _) = layers::split(spec)?;
            reply.push(CloneGraph::details_without_clones(image.to_owned(), snapshot));
        }
        Ok(Outcome::new(reply, format!("snapshot {} created", self.snapshots.join(", "))))
    }
}

/// Removes snapshots. One that has clones stays hidden.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The snapshots.
    #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
    pub snapshots: Vec<String>,
    /// Remove them even while somebody reads them: the reader gets errors.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Reader;
    type Subject = SnapshotRemoval;
    type Reply = Removal;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(!self.snapshots.is_empty(), "remove no snapshot", "name one as IMAGE@SNAPSHOT")?;

        let specs = Vec::from_iter(BTreeSet::from_iter(&self.snapshots));
        let mut snapshots = Vec::new();
        for spec in &specs {
            let (_, snapshot) = cluster.snapshot(spec)?;
            snapshots.push(snapshot);
        }

        let what = format!("snapshot {}", some_of(&specs));
        SnapshotRemoval { snapshots, what, force: self.force }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, removal: SnapshotRemoval) -> ApplyResult<Self> {
        removal.apply(cluster)
    }
}

/// Removes all snapshots of an image.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Purge {
    /// The image.
    pub image: String,
    /// Remove them even while somebody reads them: the reader gets errors.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Purge {
    const ROLE: RequiredRole = RequiredRole::Reader;
    type Subject = SnapshotRemoval;
    type Reply = Removal;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image(&self.image)?;
        let mut snapshots = cluster.snapshots(image.id)?;
        snapshots.retain(|snapshot| !snapshot.hidden);

        let what = format!("{} of {}", counted(snapshots.len(), "snapshot", "snapshots"), self.image);
        SnapshotRemoval { snapshots, what, force: self.force }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, removal: SnapshotRemoval) -> ApplyResult<Self> {
        removal.apply(cluster)
    }
}

/// An import that is in progress needs its image's snapshots to continue, or to be undone. A standby is importing for good, so it gives
/// up those that its job has neither brought nor set aside: the users' own, and those with unsent writes. It also gives up damaged
/// backups, which would otherwise keep the cluster's health bad until they expire.
fn check_not_needed_by_import(
    cluster: &mut Cluster,
    image: &Image,
    snapshot: &Snapshot,
) -> Result<(), Error> {
    let is_of_job = snapshot.is_point() || snapshot.sent_from.is_some() || snapshot.name.contains('/');
    match image.state() {
        placement::ImageState::Importing if !image.standby => {
            Err(AdminError::Importing { name: image.name.clone() }.into())
        }
        _ if image.standby && is_of_job && !is_damaged_earlier_backup(cluster, snapshot)? => {
            Err(Error::Plan(LayerError::Standby(image.name.clone()).into()))
        }
        _ => Ok(()),
    }
}

/// Whether a standby's snapshot has lost blocks, and is older than its last point. A promotion in progress may have chosen any.
fn is_damaged_earlier_backup(cluster: &mut Cluster, snapshot: &Snapshot) -> Result<bool, Error> {
    let is_later_point =
        |other: &Snapshot| other.is_point() && !other.hidden && other.lineage.layer > snapshot.lineage.layer;

    Ok(cluster.snapshots(snapshot.image)?.iter().any(is_later_point)
        && cluster.lost_objects()?.iter().any(|object| object.spoils(snapshot))
        && cluster.range(meta::backup::PROMOTION)?.is_empty())
}

pub struct SnapshotRemoval {
    snapshots: Vec<Snapshot>,
    /// What messages call them together.
    what: String,
    force: bool,
}

impl SnapshotRemoval {
    fn plan(self, cluster: &mut Cluster) -> Result<Planned<Self, Removal>, Error> {
        for snapshot in &self.snapshots {
            let edit = Edit::RemoveSnapshot { image: snapshot.image, layer: snapshot.lineage.layer };
            cluster.check_right(edit)?;
        }

        let graph = CloneGraph::read_for(cluster, &self.snapshots)?;
        for snapshot in &self.snapshots {
            if let Some(image) = graph.images.get(&snapshot.image) {
                check_not_needed_by_import(cluster, image, snapshot)?;
            }
        }
        if let Some(protected) = self.snapshots.iter().find(|snapshot| snapshot.protected) {
            return Err(Error::Plan(LayerError::Protected(graph.snapshot_details(protected).spec()).into()));
        }

        let mut plan = Plan::new(
            format!("remove {}", self.what),
            "data that nothing else has is destroyed; that cannot be undone".into(),
        );
        if !self.force {
            users::check_no_readers(cluster, &self.snapshots, &plan.what)?;
        }

        for snapshot in &self.snapshots {
            plan.stake((snapshot.image, snapshot.lineage.layer));
            if snapshot.keeps_access() {
                let spec = graph.snapshot_details(snapshot).spec();
                plan.warn(format!(
                    "without {spec}, revoked access keys and grants return when its store starts"
                ));
            }
        }

        for retained in graph.retained_by_clones(&self.snapshots) {
            plan.effects.push(retained.retention_note());
        }
        Ok(Planned::Confirm(self, plan))
    }

    fn apply(self, cluster: &mut Cluster) -> Result<Outcome<Removal>, Error> {
        for snapshot in &self.snapshots {
            match cluster.remove_snapshot(snapshot) {
                // The schedule was faster.
                Err(Error::Plan(AdminError::NotFound { .. })) => {}
                result => result?,
            }
        }

        let hidden = CloneGraph::read_for(cluster, &self.snapshots)?.retained_by_clones(&self.snapshots);
        removed(format!("{} removed", self.what), hidden)
    }
}

/// Gives a snapshot another name.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// The snapshot.
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub snapshot: String,
    /// Its new name.
    #[arg(value_name = "[IMAGE@]NAME")]
    pub new_name: String,
    /// Rename it even while it is read: its readers continue, but one that reconnects asks for the old name.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Rename {
    fn edit(&self, cluster: &mut Cluster, image: &Image, snapshot: &Snapshot) -> Result<Edit, Error> {
        let name = cluster.snapshot_name_in(image, &self.new_name)?.to_owned();
        Ok(Edit::RenameSnapshot { image: image.id, layer: snapshot.lineage.layer, name })
    }
}

impl Operation for Rename {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Image, Snapshot);
    type Reply = SnapshotDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let (image, snapshot) = cluster.snapshot(&self.snapshot)?;
        cluster.check_right(Edit::Nothing { image: image.id })?;

        let what = format!("rename snapshot {} to {}", self.snapshot, self.new_name);
        Ok(Planned::Proceed((image, snapshot), Plan::with(what, ["no schedule removes it from then on"])))
    }

    fn check(&self, cluster: &mut Cluster, (image, snapshot): &Self::Subject) -> Result<(), Error> {
        if !self.force {
            let what = format!("rename snapshot {}", self.snapshot);
            users::check_no_readers(cluster, std::slice::from_ref(snapshot), &what)?;
        }

        let edit = self.edit(cluster, image, snapshot)?;
        cluster.dry_run::<IgnoredAny>(edit)?;
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let (image, snapshot) = subject;
        let edit = self.edit(cluster, &image, &snapshot)?;
        let renamed = cluster.edit(edit)?;

        let details = CloneGraph::read_family(cluster, image.id)?.snapshot_details(&renamed);
        let schedule_note =
            if snapshot.period_s.is_some() { "; its schedule will not remove it" } else { "" };
        let text = format!("snapshot {} is now {}{schedule_note}", self.snapshot, details.spec());
        Ok(Outcome::new(details, text))
    }
}

/// Keeps a snapshot and its image from being removed.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Protect {
    /// The snapshot.
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub snapshot: String,
}

impl Operation for Protect {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Snapshot;
    type Reply = SnapshotDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (_, mut snapshot) = cluster.snapshot(&self.snapshot)?;
        snapshot.protected = true;
        validate_in_dry_run(cluster, context, &protection_edit(&snapshot))?;

        let what = format!("protect snapshot {}", self.snapshot);
        Ok(Planned::Proceed(snapshot, Plan::with(what, ["neither it nor its image can be removed"])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, snapshot: Snapshot) -> ApplyResult<Self> {
        cluster.edit::<()>(protection_edit(&snapshot))?;

        let text = format!("snapshot {} is protected", self.snapshot);
        Ok(Outcome::new(CloneGraph::read_family(cluster, snapshot.image)?.snapshot_details(&snapshot), text))
    }
}

/// Allows a snapshot to be removed again.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Unprotect {
    /// The snapshot.
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub snapshot: String,
}

impl Operation for Unprotect {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Snapshot;
    type Reply = SnapshotDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (_, mut snapshot) = cluster.snapshot(&self.snapshot)?;
        snapshot.protected = false;
        validate_in_dry_run(cluster, context, &protection_edit(&snapshot))?;

        let what = format!("end the protection of snapshot {}", self.snapshot);
        Ok(Planned::Proceed(snapshot, Plan::with(what, ["it can be removed again"])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, snapshot: Snapshot) -> ApplyResult<Self> {
        cluster.edit::<()>(protection_edit(&snapshot))?;

        let text = format!("snapshot {} is not protected", self.snapshot);
        Ok(Outcome::new(CloneGraph::read_family(cluster, snapshot.image)?.snapshot_details(&snapshot), text))
    }
}

/// The edit that stores `snapshot.protected`.
fn protection_edit(snapshot: &Snapshot) -> Edit {
    Edit::Protect { image: snapshot.image, layer: snapshot.lineage.layer, protected: snapshot.protected }
}

/// Gives an image the contents and size of one of its snapshots.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RollBack {
    /// The snapshot.
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub snapshot: String,
    /// Also while it is open: whoever uses it is fenced, and gets errors. For a store, also if no gateway has the snapshot's master key.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

impl Operation for RollBack {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Image, Snapshot, PlannedAccess);
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let spec = &self.snapshot;
        let (image, snapshot) = cluster.snapshot(spec)?;
        cluster.check_right(Edit::Nothing { image: image.id })?;
        if image.standby {
            return Err(Error::Plan(meta::txn::snapshots::LayerError::Standby(image.name).into()));
        }

        let effect = format!(
            "it becomes what it was at {}; data that no snapshot has is destroyed",
            date(snapshot.created_ms)
        );
        let mut plan = Plan::new(format!("roll {} back to {spec}", display_name(&image.name)), effect);

        let current_size = ByteSize(image.disk_bytes());
        let snapshot_size = ByteSize(snapshot.disk_bytes);
        if current_size != snapshot_size {
            plan.effects.push(format!("its size changes from {current_size} to {snapshot_size}"));
        }

        self.locks.check(cluster, &image, None, &plan.what)?;
        let access = present_access::plan(cluster, &image, spec, &mut plan)?;
        if cluster.options(image.id)?.fs.is_exported() {
            plan.warn(
                "NFS 3 clients are not told of it: their programs continue writing to files that have their earlier contents. \
                 Unmount it on all NFS clients first",
            );
        }
        if self.force {
            plan.effects.push("whoever has it open gets errors from then on".to_owned());
        }
        Ok(Planned::Confirm((image, snapshot, access), plan))
    }

    fn check(&self, cluster: &mut Cluster, (image, ..): &Self::Subject) -> Result<(), Error> {
        if self.force {
            return Ok(());
        }

        let what = format!("roll {} back to {}", display_name(&image.name), self.snapshot);
        match users::check_unused(cluster, image, &what) {
            Err(Error::InUse { why, .. }) if has_only_expired_holder(cluster, image.id, &why)? => Ok(()),
            checked => checked,
        }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let (image, snapshot, access) = subject;
        let was_running = present_access::keep(cluster, &image, !self.force)?;

        let layer = snapshot.lineage.layer;
        let edited = cluster.edit::<()>(Edit::RollBack { image: image.id, layer, force: self.force });
        let settled = edited.and_then(|()| cluster.settle(cluster.committed()));
        if was_running {
            present_access::start(cluster, &image, access)?;
        }
        settled?;

        image_outcome(
            cluster,
            image.id,
            format!("{} rolled back to {}", display_name(&image.name), self.snapshot),
        )
    }
}

/// Whether the only user is a holder that has stopped renewing its lease. Any host could take the image from it, too.
fn has_only_expired_holder(cluster: &mut Cluster, id: ImageId, why: &InUse) -> Result<bool, Error> {
    let Some((hold, _)) = cluster.get::<Hold>(&key::hold(id))? else { return Ok(false) };

    let has_other_users = why.users.iter().any(|user| user.program.as_ref() != Some(&hold.program));
    if hold.free || has_other_users || !why.silent.is_empty() {
        return Ok(false);
    }

    let leases = cluster.range(&key::holder_alive(id))?;
    Ok(leases.is_empty())
}

/// Has the cluster take and remove snapshots regularly. Periods that are not named stay as they are, and 0 ends one.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The image.
    pub image: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub retention: Retention,
    /// The time of day, in UTC, from which all periods count [default: 00:00].
    #[arg(long, value_name = "HH:MM")]
    pub at: Option<TimeOfDay>,
    /// End the schedule; its snapshots stay.
    #[arg(long, conflicts_with_all = ["periods", "at"])]
    #[serde(default)]
    pub off: bool,
}

/// How many snapshots of which periods are kept.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[group(id = "periods")]
pub struct Retention {
    /// Keep this many hourly snapshots.
    #[arg(long, value_name = "N")]
    pub hourly: Option<u32>,
    /// Keep this many daily snapshots.
    #[arg(long, value_name = "N")]
    pub daily: Option<u32>,
    /// Keep this many weekly snapshots.
    #[arg(long, value_name = "N")]
    pub weekly: Option<u32>,
    /// Keep this many monthly snapshots.
    #[arg(long, value_name = "N")]
    pub monthly: Option<u32>,
    /// Another period, like 15m, 2w or 1y.
    #[arg(long, value_name = "TIME", requires = "keep")]
    pub every: Option<Lifetime>,
    /// Keep this many snapshots of that period.
    #[arg(long, value_name = "N", requires = "every")]
    pub keep: Option<u32>,
}

impl Retention {
    /// The number to keep of each period that was named, by its length in seconds.
    pub fn periods(&self) -> Result<BTreeMap<u64, u32>, Error> {
        require(self.every.is_none() || self.keep.is_some(), "use that period", "every needs keep")?;
        Ok(ScheduleRule::retention_by_period(
            [self.hourly, self.daily, self.weekly, self.monthly],
            self.every,
            self.keep,
        ))
    }
}

impl Operation for Schedule {
    const ROLE: RequiredRole = RequiredRole::Anyone;
    type Subject = (Image, Edit);
    type Reply = Vec<ScheduleRule>;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let periods = Vec::from_iter(self.retention.periods()?);
        let Retention { every, keep, .. } = self.retention;
        let sets_nothing = periods.is_empty() && self.at.is_none();
        require(every.is_some() || keep.is_none(), "change the schedule", "keep needs every")?;
        require(!self.off || sets_nothing, "end the schedule", "give off by itself")?;

        let image = cluster.image(&self.image)?;
        let edit = Edit::Schedule { image: image.id, periods, at_s: self.at.map(|at| at.0), off: self.off };
        let is_query = sets_nothing && !self.off;
        let options = if is_query { cluster.options(image.id)? } else { cluster.dry_run(edit.clone())? };
        if self.at.is_some() && options.schedule.is_empty() {
            let why = "it has no schedule: add a period, like --daily 7";
            return Err(Error::refused(format!("set a time of day for image {}", image.name), why));
        }

        let schedule = ScheduleRule::all(&options);
        let what = format!("change the schedule of {}", display_name(&self.image));
        let plan = Plan::new(what, format!("from now on: {}", ScheduleRule::describe_all(&schedule)));
        if is_query {
            return Ok(Planned::Finished(schedule_outcome(&image, schedule), plan));
        }
        Ok(Planned::Proceed((image, edit), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        (image, edit): Self::Subject,
    ) -> ApplyResult<Self> {
        let options = cluster.edit(edit)?;
        Ok(schedule_outcome(&image, ScheduleRule::all(&options)))
    }
}

fn schedule_outcome(image: &Image, schedule: Vec<ScheduleRule>) -> Outcome<Vec<ScheduleRule>> {
    let text = format!("{}: {}", display_name(&image.name), ScheduleRule::describe_all(&schedule));
    Outcome::new(schedule, text)
}
