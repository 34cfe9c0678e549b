//! Clones, flattening and copies. A copy is a clone that is flattened: it is consistent, usable at once, and finished by the
//! cluster if its caller is cut off.

use crate::cost::{Count, Purpose};
use crate::headroom::JobTarget;
use crate::key::tenant::warn_if_inaccessible;
use crate::present_access::{self, PlannedAccess};
use crate::{cost, s3_endpoint};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::source::has_writer;
use admin_cluster::family::{ImageDetails, Progress};
use admin_cluster::files::{self, display_name};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, PlanResult, Planned, RequiredRole, fields, image_outcome,
    validate_in_dry_run,
};
use admin_cluster::own_snapshots::take_temporary;
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::{ByteSize, typed};
use clap::Args;
use meta::problems::{JobBlocker, wait_of};
use meta::txn::clones::{self, NewClone};
use meta::txn::edit::Edit;
use meta::txn::files::FilesRefusal;
use meta::txn::last_word;
use meta::txn::snapshots::{self, LayerError};
use placement::files::{Kind, is_volume};
use placement::layers::Snapshot;
use placement::trouble::{Job, Stall};
use placement::{Image, Pool};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("image/clone"),
    Definition::of::<Duplicate>("image/copy"),
    Definition::of::<Flatten>("image/flatten"),
    Definition::of::<CancelFlatten>("image/cancel-flatten").command("image flatten --cancel"),
];

/// Pause between two polls of a clone that is being flattened.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two checks of why it may be stalled, which take the whole map.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The image that a clone or copy is to be.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct Destination {
    /// Name of the new image, or POOL/NAME.
    pub name: String,
    /// The pool it lives in [default: that of the source].
    #[arg(short, long, alias = "dest-pool")]
    pub pool: Option<String>,
    /// The pool for the names of a file system or a store [default: the source's names pool, if it has one].
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
    /// Its size, if it is to be larger than the source.
    #[arg(short, long)]
    pub size: Option<ByteSize>,
    /// Labels to give it; the flag may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: Vec<(String, String)>,
}

impl Destination {
    fn pool(&self, cluster: &mut Cluster, source: &Image) -> Result<String, Error> {
        let (pool, _) = cluster.new_image_like(source, &self.name, self.pool.as_deref())?;
        match pool {
            Some(pool) => Ok(pool.to_owned()),
            None => Ok(cluster.pool_of(source)?.name),
        }
    }

    fn name(&self, cluster: &mut Cluster, source: ImageId) -> Result<&str, Error> {
        let source = cluster.image_by_id(source)?;
        let (_, name) = cluster.new_image_like(&source, &self.name, self.pool.as_deref())?;
        Ok(name)
    }

    /// Describes the destination as a clone of `snapshot` in `pool`.
    fn new_clone(&self, cluster: &mut Cluster, snapshot: &Snapshot, pool: String) -> Result<NewClone, Error> {
        let name = self.name(cluster, snapshot.image)?.to_owned();
        let size_bytes = self.size.map(|size| size.for_image().0);
        Ok(NewClone {
            image: snapshot.image,
            layer: snapshot.lineage.layer,
            name,
            pool,
            names_pool: self.names_pool.clone(),
            size_bytes,
        })
    }
}

/// Makes a new image from a snapshot, at once.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// The snapshot.
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub snapshot: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub to: Destination,
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Edit, PlannedAccess);
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (source, snapshot) = cluster.snapshot(&self.snapshot)?;
        let pool = self.to.pool(cluster, &source)?;
        let new = self.to.new_clone(cluster, &snapshot, pool)?;
        check_inherited_pools(context, cluster, &source, &new)?;

        let what = format!("clone {} to {} in pool {}", self.snapshot, display_name(&new.name), new.pool);
        let mut plan =
            Plan::with(what, ["it is usable at once, and takes space only for what is written to it"]);
        if Kind::of(&new.name) == Some(Kind::Store) {
            plan.extend(["it answers nowhere until `drystone s3 set` gives it a port or a domain"]);
        }

        let edit =
            Edit::Clone { new, labels: self.to.labels.clone(), flatten: false, remove_snapshot: false };
        validate_in_dry_run(cluster, context, &edit)?;
        let access = present_access::plan(cluster, &source, &self.snapshot, &mut plan)?;
        if !context.is_dry_run() {
            plan.warnings.iter().for_each(|warning| context.note(warning));
        }
        Ok(Planned::Proceed((edit, access), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        (edit, access): Self::Subject,
    ) -> ApplyResult<Self> {
        let image: Image = cluster.edit(edit)?;
        present_access::start_clone(cluster, &image, access)?;
        warn_if_inaccessible(cluster, context, image.id, &image.name);

        let size = if is_volume(&image.name) {
            String::new()
        } else {
            format!(", {}", ByteSize(image.disk_bytes()).exact())
        };

        let text =
            format!("{} cloned from {}: number {}{size}", display_name(&image.name), self.snapshot, image.id);
        image_outcome(cluster, image.id, text)
    }
}

/// Copies a snapshot, or an image as it is now, to an independent image.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Duplicate {
    /// What to copy; its snapshots, schedule, limits and labels are not copied.
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    pub source: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub to: Destination,
    /// Return at once: the copy is usable, and a clone until all its data has followed.
    #[arg(long)]
    #[serde(default)]
    pub no_wait: bool,
}

impl Duplicate {
    fn what(&self) -> String {
        format!("copy {} to {}", self.source, self.to.name)
    }

    /// Refuses a wrong name, pool or size before the source gets a snapshot. Returns the destination's pool.
    fn validate_destination(
        &self,
        cluster: &mut Cluster,
        source: &Image,
        named: Option<&Snapshot>,
        pool: &str,
        name: String,
    ) -> Result<Pool, Error> {
        let min_bytes = named.map_or(source.disk_bytes(), |snapshot| snapshot.disk_bytes);
        if self.to.size.is_some_and(|size| size.for_image().0 < min_bytes) {
            return Err(Error::Plan(LayerError::SmallClone(min_bytes).into()));
        }

        let pool = pool.to_owned();
        let labels = Vec::new();
        let create = if is_volume(&name) {
            Edit::CreateFileSystem {
                pool,
                names_pool: self.to.names_pool.clone(),
                name,
                labels,
                bytes: None,
                files: None,
            }
        } else if self.to.names_pool.is_some() {
            return Err(Error::Plan(FilesRefusal::HasNoNames.into()));
        } else {
            Edit::Create { pool, name, size_bytes: source.size_bytes, labels }
        };

        let planned: Image = cluster.dry_run(create)?;
        cluster.pool_of(&planned)
    }

    /// Creates a clone that the cluster flattens, from the named snapshot or else from a temporary one.
    fn start_copy(
        &self,
        cluster: &mut Cluster,
        source: ImageId,
        named: Option<Snapshot>,
        pool: String,
    ) -> Result<Image, Error> {
        let is_temporary = named.is_none();
        let snapshot = match named {
            Some(snapshot) => snapshot,
            None => take_temporary(cluster, source, "copy")?,
        };

        let created = self.to.new_clone(cluster, &snapshot, pool).and_then(|new| {
            let labels = self.to.labels.clone();
            cluster.edit::<Image>(Edit::Clone { new, labels, flatten: true, remove_snapshot: is_temporary })
        });

        // A failed cleanup is only logged, as the caller needs the clone's own error.
        if created.is_err()
            && is_temporary
            && let Err(error) = cluster.remove_snapshot(&snapshot)
        {
            tracing::warn!("snapshot {}@{} may be left: {error}", self.source, snapshot.name);
        }
        created
    }

    /// Waits for all data, and aborts the copy if the pool fills up first.
    fn wait_for_copy(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        image: &Image,
    ) -> Result<(), Error> {
        match wait_until_flat(context, cluster, image, "copying") {
            Err(Error::Full { why, .. }) => {
                let cleanup = abort_copy(cluster, image)?;
                let why = format!("{why}; {cleanup}");
                Err(Error::NoRoom { what: self.what(), why })
            }
            result => result,
        }
    }
}

pub struct PlannedCopy {
    access: PlannedAccess,
    source: Image,
    /// The snapshot that the request names. Without one, a temporary one is taken.
    named: Option<Snapshot>,
    pool: String,
}

impl Operation for Duplicate {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedCopy;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (source, named) = cluster.resolve(&self.source)?;
        let pool = self.to.pool(cluster, &source)?;
        let name = self.to.name(cluster, source.id)?.to_owned();

        let target = self.validate_destination(cluster, &source, named.as_ref(), &pool, name.clone())?;
        let destination = JobTarget::data_of(&name, &target);

        let layer = named.as_ref().map(|named| named.lineage.layer);

        // Whoever waits for all data is spared a copy that cannot finish.
        let purpose = if self.no_wait || context.is_dry_run() { Purpose::Advice } else { Purpose::Admission };
        let count = Count { context, source: &source, purpose };
        let mut plan =
            cost::plan(cluster, self.what(), count, destination, |scan| scan.readable_bytes(&source, layer))?;
        if named.is_none() && has_writer(cluster, source.id)? {
            context.note(&format!(
                "note: {} is open for writing: the copy gets what it holds now, and later writes are not copied",
                display_name(&source.name)
            ));
        }

        if purpose == Purpose::Admission {
            cost::require_room(cluster, &plan, destination)?;

            let names_pool = match &self.to.names_pool {
                Some(name) => Some(cluster.pool(name)?.id),
                None => source.names_pool,
            };
            cost::require_room_for_names(cluster, &plan.what, (count, layer), destination, names_pool)?;
        }

        let access = present_access::plan(cluster, &source, &self.source, &mut plan)?;
        Ok(Planned::Confirm(PlannedCopy { source, named, pool, access }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        subject: Self::Subject,
    ) -> ApplyResult<Self> {
        let PlannedCopy { source, named, pool, access } = subject;
        let omissions = if named.is_none() { describe_omissions(cluster, &source)? } else { None };

        let image = self.start_copy(cluster, source.id, named, pool)?;
        present_access::start_clone(cluster, &image, access)?;

        let mut text = format!("{} copied from {}", display_name(&image.name), self.source);
        if self.no_wait {
            text += "; it is usable now, and its data follows: see `drystone tasks`";
        } else {
            self.wait_for_copy(cluster, context, &image)?;
        }

        let mut outcome = image_outcome(cluster, image.id, text)?;
        outcome.notes.extend(omissions);
        Ok(outcome)
    }
}

/// Says what a copy does not get of its source, for those who mean it to take the source's place.
fn describe_omissions(cluster: &mut Cluster, source: &Image) -> Result<Option<String>, Error> {
    let options = cluster.options(source.id)?;
    let parts = [
        ("snapshots", cluster.snapshots(source.id)?.iter().any(meta::txn::moves::is_copied)),
        ("schedule", !options.schedule.is_empty()),
        ("limits", source.limits != placement::Limits::default()),
        ("labels", !options.labels.is_empty()),
    ];

    let names: Vec<&str> = parts.into_iter().filter_map(|(name, has)| has.then_some(name)).collect();
    if names.is_empty() {
        return Ok(None);
    }

    Ok(Some(format!(
        "note: these were not copied: {}. To take all of an image to another pool, see `drystone image move --help`",
        names.join(", ")
    )))
}

/// Has the cluster make a clone independent of its parent.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(skip)]
pub struct Flatten {
    /// Its name.
    pub name: String,
    /// Return only when that is done.
    #[arg(long)]
    #[serde(default)]
    pub wait: bool,
}

impl Operation for Flatten {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image(&self.name)?;
        cluster.check_right(Edit::Flatten { image: image.id, done_bytes: 0 })?;
        let is_clone = cluster.layers(image.id)?.is_some_and(|record| record.parent.is_some());

        // Flattening begins only once restored metadata is confirmed, so the wait would not end.
        if self.wait && is_clone && !cluster.range(placement::restored::RESTORED)?.is_empty() {
            return Err(Error::Plan(snapshots::LayerError::Restored.into()));
        }

        // Counting takes time, so programs get no figures unless they ask for them.
        let what = format!("flatten image {}", self.name);
        let wants_cost = context.is_dry_run() || (is_clone && context.has_reader());
        if !wants_cost {
            return Ok(Planned::Proceed(image, Plan::with(what, ["what it inherits is copied"])));
        }

        let pool = cluster.pool_of(&image)?;
        let count = Count { context, source: &image, purpose: Purpose::Advice };
        let plan = cost::plan(cluster, what, count, JobTarget::data_of(&image.name, &pool), |scan| {
            scan.sum_below(u64::MAX, |scan, from| scan.left_to_flatten(&image, from))
        })?;
        Ok(Planned::Confirm(image, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, image: Image) -> ApplyResult<Self> {
        let is_flat = cluster.flatten(image.id, 0)?;
        let state = if is_flat {
            "has no parent"
        } else if self.wait {
            wait_until_flat(context, cluster, &image, "flattening")?;
            "is flattened"
        } else {
            "is being flattened: see `drystone tasks`"
        };
        image_outcome(cluster, image.id, format!("image {} {state}", self.name))
    }
}

/// Stops flattening a clone, or copying to it.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CancelFlatten {
    /// The clone.
    pub name: String,
}

impl Operation for CancelFlatten {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image(&self.name)?;
        let is_flattening: bool = cluster.dry_run(Edit::CancelFlatten { image: image.id })?;

        let effect = if is_flattening {
            "it stays a clone, and what was copied keeps its space"
        } else {
            "it is not being flattened"
        };
        Ok(Planned::Proceed(image, Plan::with(format!("stop flattening image {}", self.name), [effect])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        let state = if stop_flattening(cluster, image.id)? {
            "stays a clone: flattening is cancelled, and what was copied keeps its space"
        } else {
            "is not being flattened"
        };
        image_outcome(cluster, image.id, format!("image {} {state}", self.name))
    }
}

/// What a clone inherits is only as safe as the pool that it lies in. Refuses a clone that would only seem to be redundant.
fn check_inherited_pools(
    context: &dyn Context,
    cluster: &mut Cluster,
    source: &Image,
    clone: &NewClone,
) -> Result<(), Error> {
    let pools = cluster.pools()?;
    // The edit refuses a pool that does not exist.
    let Some(own) = pools.iter().find(|pool| pool.name == clone.pool) else { return Ok(()) };

    let ancestors = cluster.ancestors(source.id)?;
    let is_inherited = |pool: &&Pool| {
        source.pools().contains(pool.id) || ancestors.iter().any(|parent| parent.pools().contains(pool.id))
    };
    let survived = |pool: &Pool| meta::txn::codes::Protection::of(pool).failures_survived;
    let weakest = pools.iter().filter(is_inherited).min_by_key(|pool| survived(pool));
    let Some(weakest) = weakest.filter(|weakest| survived(weakest) < survived(own)) else { return Ok(()) };

    let risk = format!(
        "pool {} keeps {}, but what the clone inherits stays in pool {}, which keeps {}",
        own.name,
        own.kept(),
        weakest.name,
        weakest.kept()
    );
    if survived(weakest) == 0 {
        let why = format!("{risk}. `drystone image copy` takes the same arguments, and copies it over");
        return Err(Error::refused(format!("clone into pool {}", own.name), why));
    }

    context
        .note(&format!("note: {risk}. `drystone image flatten {}` copies it over", last_word(&clone.name)));
    Ok(())
}

/// Ends a copy that does not fit, and says what is left of it. One that somebody has begun to use stays, as a clone.
fn abort_copy(cluster: &mut Cluster, image: &Image) -> Result<String, Error> {
    const ACTION: &str = "remove the copy";

    stop_flattening(cluster, image.id)?;
    let has_host_name =
        Kind::of(&image.name) == Some(Kind::Store) && s3_endpoint::read(cluster)?.names_all_stores();
    let is_untouched = !has_host_name
        && cluster.image_by_id(image.id)? == *image
        && cluster.snapshots(image.id)?.is_empty()
        && cluster.options(image.id)?.fs.port.is_none();

    // The services lead a new volume whether or not anybody uses it.
    if is_untouched && files::check_removable(cluster, image, ACTION).is_ok() {
        files::with_volume_stopped(cluster, image, ACTION, |cluster| cluster.remove_image(image))?;
        return Ok("the copy was removed again".to_owned());
    }
    Ok(format!("copying has stopped, and image {} stays as a clone because it is in use", image.name))
}

/// Cancels flattening, and returns whether the image was being flattened.
fn stop_flattening(cluster: &mut Cluster, image: ImageId) -> Result<bool, Error> {
    cluster.edit(Edit::CancelFlatten { image })
}

/// Why flattening stands still, if it does. Fails where a person has to act: for a full pool and for lost blocks.
fn flatten_blocker(cluster: &mut Cluster, image: &Image) -> Result<Option<JobBlocker>, Error> {
    let blocker = wait_of(&ClusterState::read_visible(cluster, image.id)?.view, image, Job::Flatten);
    match &blocker {
        Some(JobBlocker::Stall(Stall::Full)) => {
            Err(Error::Full { image: image.name.clone(), why: limit_of_flattening(cluster, image)? })
        }
        Some(lost @ JobBlocker::Stall(Stall::Lost { offset, .. })) => {
            let why = format!("{lost}. Image {} stays a clone; {}", image.name, lost.advice());
            Err(Error::ImageIo { what: "flatten the image", offset: *offset, why, cause: None })
        }
        _ => Ok(blocker),
    }
}

/// Names the limit at which flattening waits for space.
fn limit_of_flattening(cluster: &mut Cluster, image: &Image) -> Result<String, Error> {
    if let Some(limit) = admin_cluster::quotas::limit_met(cluster, image)? {
        return Ok(limit);
    }

    let hidden_quota = if cluster.sees_all_images()? { "" } else { ", or a quota is reached" };
    Ok(format!("its pool is full up to backfillfull{hidden_quota}"))
}

/// Shows the progress of flattening, and each reason for which it waits, until the image has no parent.
fn wait_until_flat(
    context: &dyn Context,
    cluster: &mut Cluster,
    image: &Image,
    verb: &'static str,
) -> Result<(), Error> {
    let bar = context.image_bar(verb, image.size_bytes);
    let mut reported = None;
    let mut next_stall_check = Deadline::after(STALL_CHECK_INTERVAL);

    loop {
        let progress = Progress::of_flattening(&cluster.keys(&clones::reads_flatten(image.id))?, image.id)?;
        // A removed image has no progress either, and must not count as flattened.
        cluster.image_by_id(image.id)?;
        let Some(progress) = progress else { break };

        if next_stall_check.passed() {
            let blocker = flatten_blocker(cluster, image)?;
            if let Some(why) = &blocker
                && blocker != reported
            {
                bar.report(ProgressEvent::Note(&format!("waiting: {why}; {}", why.advice())));
            }
            reported = blocker;
            next_stall_check = Deadline::after(STALL_CHECK_INTERVAL);
        }

        if let Some(progress) = progress.if_measurable() {
            bar.report(ProgressEvent::Length(progress.total_bytes));
            bar.report(ProgressEvent::Position(progress.done_bytes));
        }
        cluster.pause(POLL_INTERVAL)?;
    }

    bar.report(ProgressEvent::End);
    match cluster.layers(image.id)?.and_then(|record| record.parent) {
        Some(_) => Err(Error::Changed { what: format!("the request to flatten image {}", image.name) }),
        None => Ok(()),
    }
}
