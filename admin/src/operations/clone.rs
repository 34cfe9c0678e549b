//! Clones, flattening and copies. A copy is a clone that is flattened: it is consistent, usable at once, and finished by the
//! cluster if its caller is cut off.

use super::{Applied, Next, Operation, Planned, cost, shown};
use crate::cluster::Cluster;
use crate::context::{Context, Step};
use crate::data::footprint::sum_bytes;
use crate::family::Progress;
use crate::files::called;
use crate::state::ClusterState;
use crate::units::ByteSize;
use crate::{Error, users};
use meta::problems::{Wait, wait_of};
use meta::txn::clones::{self, NewClone};
use meta::txn::edit::Edit;
use meta::txn::snapshots::LayerError;
use meta::txn::{last_word, snapshots};
use placement::files::is_volume;
use placement::layers::Snapshot;
use placement::trouble::{Job, Stall};
use placement::{Image, Node, Pool, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;

/// Pause between two polls of a clone that is being flattened.
const LOOK: Duration = Duration::from_millis(100);
/// Pause between two checks of why it may be stalled, which take the whole map.
const WHY_LOOK: Duration = Duration::from_secs(1);
/// How long a leader of version 0.3.0 may keep recording progress, which asks for flattening again.
const OLD_LEADER_LAG: Duration = Duration::from_secs(2);

/// The image that a clone or copy is to be.
#[derive(Debug)]
pub struct Destination {
    /// Its name, or `pool/name`.
    pub name: String,
    /// Its pool, unless that is the source's.
    pub pool: Option<String>,
    /// Its size, if it is to be larger than the source.
    pub size: Option<ByteSize>,
    /// Its labels.
    pub labels: Vec<(String, String)>,
}

impl Destination {
    pub(super) fn pool(&self, cluster: &mut Cluster, source: &Image) -> Result<String, Error> {
        let (pool, _) = cluster.new_image_like(source, &self.name, self.pool.as_deref())?;
        pool.map_or_else(|| Ok(cluster.pool_of(source)?.name), |pool| Ok(pool.to_owned()))
    }

    fn name(&self, cluster: &mut Cluster, source: ImageId) -> Result<&str, Error> {
        let source = cluster.image_by_id(source)?;
        Ok(cluster.new_image_like(&source, &self.name, self.pool.as_deref())?.1)
    }

    /// The clone of a snapshot that it is, in this pool.
    pub(super) fn of(
        &self,
        cluster: &mut Cluster,
        snapshot: &Snapshot,
        pool: String,
    ) -> Result<NewClone, Error> {
        let (name, size_bytes) =
            (self.name(cluster, snapshot.image)?.to_owned(), self.size.map(|size| size.for_image().0));
        Ok(NewClone { image: snapshot.image, layer: snapshot.lineage.layer, name, pool, size_bytes })
    }

    /// What makes that clone. That of a copy is flattened, and may take a temporary snapshot with it.
    pub(super) fn edit(&self, new: NewClone, flatten: bool, remove_snapshot: bool) -> Edit {
        Edit::Clone { new, labels: self.labels.clone(), flatten, remove_snapshot }
    }
}

/// Makes a clone.
#[derive(Debug)]
pub struct Create {
    /// Of this `image@snapshot`.
    pub snapshot: String,
    /// The clone.
    pub to: Destination,
}

impl Operation for Create {
    type Subject = (Snapshot, String);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (source, snapshot) = cluster.snapshot(&self.snapshot)?;
        Ok(Next::Apply((snapshot, self.to.pool(cluster, &source)?)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (snapshot, pool) = subject;
        let new = self.to.of(cluster, &snapshot, pool)?;
        let image: Image = cluster.edit(self.to.edit(new, false, false))?;
        warn_of_fewer_copies(context, cluster, &image)?;
        let size = match is_volume(&image.name) {
            true => String::new(),
            false => format!(", {}", ByteSize(image.disk_bytes()).exact()),
        };
        shown(
            cluster,
            image.id,
            format!("{} cloned from {}: number {}{size}", called(&image.name), self.snapshot, image.id),
        )
    }
}

/// Copies a snapshot, or an image as it is now, to an independent image.
#[derive(Debug)]
pub struct Duplicate {
    /// `image` or `image@snapshot`.
    pub source: String,
    /// The copy.
    pub to: Destination,
    /// Reply only when all data is there. Then a copy that does not fit is refused, or removed again.
    pub wait: bool,
}

impl Duplicate {
    fn what(&self) -> String {
        format!("copy {} to {}", self.source, self.to.name)
    }
}

impl Operation for Duplicate {
    type Subject = (Image, Option<Snapshot>, String);

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let (source, named) = cluster.resolve(&self.source)?;
        let (pool, name) = (self.to.pool(cluster, &source)?, self.to.name(cluster, source.id)?.to_owned());
        // A wrong name, pool or size is refused before the source gets a snapshot.
        let least = named.as_ref().map_or(source.disk_bytes(), |named| named.disk_bytes);
        if self.to.size.is_some_and(|size| size.for_image().0 < least) {
            return Err(Error::Plan(LayerError::SmallClone(least).into()));
        }
        let (size_bytes, labels) = (source.size_bytes, Vec::new());
        let create = match is_volume(&name) {
            true => Edit::CreateFileSystem { pool: pool.clone(), name, labels, bytes: None, files: None },
            false => Edit::Create { pool: pool.clone(), name, size_bytes, labels },
        };
        let planned: Image = cluster.foresee(create)?;
        let (target, layer) = (cluster.pool_of(&planned)?, named.as_ref().map(|named| named.lineage.layer));
        let plan = cost::plan(cluster, self.what(), &source, &target, |scan| {
            Ok(scan.readable(&source, layer)?.map(sum_bytes))
        })?;
        if let Some(why) = plan.cost.and_then(cost::lacks).filter(|_| self.wait && !context.is_dry_run()) {
            return Err(Error::NoRoom { what: plan.what, why });
        }
        Ok(Next::Ask((source, named, pool), plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let ((source, named, pool), Self { source: spec, to, wait }) = (subject, self);
        let is_temporary = named.is_none();
        let left_behind = if is_temporary { left_behind(cluster, &source)? } else { None };
        let snapshot = match named {
            Some(snapshot) => snapshot,
            None => crate::data::stream::source::take_temporary(cluster, source.id, "copy")?,
        };
        let new = to.of(cluster, &snapshot, pool);
        let created = new.and_then(|new| cluster.edit::<Image>(to.edit(new, true, is_temporary)));
        if created.is_err()
            && is_temporary
            && let Err(error) = cluster.remove_snapshot(&snapshot)
        {
            tracing::warn!("snapshot {spec}@{} may be left: {error}", snapshot.name);
        }
        let image = created?;
        if *wait {
            match wait_until_flat(context, cluster, &image, "copying") {
                Err(Error::Full { .. }) => {
                    let why = format!("the pool is full up to backfillfull; {}", give_up(cluster, &image)?);
                    return Err(Error::NoRoom { what: self.what(), why });
                }
                waited => waited?,
            }
        }
        let rest = if *wait { "" } else { "; it is usable now, and its data follows: see `drystone tasks`" };
        let mut outcome =
            shown(cluster, image.id, format!("{} copied from {spec}{rest}", called(&image.name)))?;
        outcome.notes.extend(left_behind);
        Ok(outcome)
    }
}

/// Says what a copy does not get of its source, for those who mean it to take the source's place.
fn left_behind(cluster: &mut Cluster, source: &Image) -> Result<Option<String>, Error> {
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
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Flatten {
    /// The clone.
    pub name: String,
    /// Reply only when that is done.
    #[serde(default)]
    pub wait: bool,
}

impl Operation for Flatten {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let image = cluster.image(&self.name)?;
        cluster.check_right(Edit::Flatten { image: image.id, done_bytes: 0 })?;
        let is_clone = cluster.layers(image.id)?.is_some_and(|record| record.parent.is_some());
        // The cluster would begin only after that.
        if self.wait && is_clone && !cluster.range(placement::restored::RESTORED)?.is_empty() {
            return Err(Error::Plan(snapshots::LayerError::Restored.into()));
        }
        // Programs get no plan unless they ask for it.
        if context.is_dry_run() || is_clone && context.has_reader() {
            let (what, pool) = (format!("flatten image {}", self.name), cluster.pool_of(&image)?);
            let plan = cost::plan(cluster, what, &image, &pool, |scan| {
                Ok(scan.left_to_flatten(&image)?.map(sum_bytes))
            })?;
            return Ok(Next::Ask(image, plan));
        }
        Ok(Next::Apply(image))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, image: Image) -> Applied<Self> {
        let state = match cluster.flatten(image.id, 0)? {
            true => "has no parent",
            false if self.wait => {
                wait_until_flat(context, cluster, &image, "flattening").map(|()| "is flattened")?
            }
            false => "is being flattened: see `drystone tasks`",
        };
        shown(cluster, image.id, format!("image {} {state}", self.name))
    }
}

/// Stops flattening a clone, or copying to it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CancelFlatten {
    /// The clone.
    pub name: String,
}

impl Operation for CancelFlatten {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.image(&self.name).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let state = match stop_flattening(cluster, image.id)? {
            true => "stays a clone: flattening is cancelled, and what was copied keeps its space",
            false => "is not being flattened",
        };
        shown(cluster, image.id, format!("image {} {state}", self.name))
    }
}

/// What a clone inherits is only as safe as the pool that it lies in.
fn warn_of_fewer_copies(context: &dyn Context, cluster: &mut Cluster, clone: &Image) -> Result<(), Error> {
    let (pools, ancestors) = (cluster.pools()?, cluster.ancestors(clone.id)?);
    let own = pools.iter().find(|pool| pool.id == clone.pool);
    let inherited = pools.iter().filter(|pool| ancestors.iter().any(|parent| parent.pool == pool.id));
    let survived = |pool: &Pool| meta::txn::codes::Protection::of(pool).failures_survived;
    if let Some((own, weakest)) = own.zip(inherited.min_by_key(|pool| survived(pool)))
        && survived(weakest) < survived(own)
    {
        context.note(&format!(
            "warning: pool {} keeps {}, but what the clone inherits stays in pool {}, which keeps {}. \
             `drystone image flatten {}` copies it over",
            own.name,
            own.kept(),
            weakest.name,
            weakest.kept(),
            last_word(&clone.name)
        ));
    }
    Ok(())
}

/// Ends a copy that does not fit, and says what is left of it. One that somebody has begun to use stays, as a clone.
fn give_up(cluster: &mut Cluster, image: &Image) -> Result<String, Error> {
    stop_flattening(cluster, image.id)?;
    let is_untouched = cluster.image_by_id(image.id)? == *image && cluster.snapshots(image.id)?.is_empty();
    if is_untouched && users::check_unused(cluster, image, "remove the copy").is_ok() {
        return cluster.forget_image(image).map(|()| "the copy was removed again".to_owned());
    }
    Ok(format!("copying has stopped, and image {} stays as a clone because it is in use", image.name))
}

/// Whether the image was being flattened.
fn stop_flattening(cluster: &mut Cluster, image: ImageId) -> Result<bool, Error> {
    let has_old_node = cluster.list::<Node>(key::NODES)?.iter().any(|node| !node.is_at_least(0, 4));
    let mut was_asked = false;
    while cluster.edit(Edit::CancelFlatten { image })? {
        was_asked = true;
        if !has_old_node {
            break;
        }
        cluster.pause(OLD_LEADER_LAG)?;
    }
    Ok(was_asked)
}

/// Fails where a person has to act: for a full pool and for lost blocks. Other reasons to wait are said, and waited out.
fn wait_until_flat(
    context: &dyn Context,
    cluster: &mut Cluster,
    image: &Image,
    verb: &'static str,
) -> Result<(), Error> {
    let bar = context.image_bar(verb, image.size_bytes);
    let (mut said, mut why_look) = (None, Deadline::after(WHY_LOOK));
    loop {
        let now = Progress::of_flattening(&cluster.keys(&clones::reads_flatten(image.id))?, image.id)?;
        cluster.image_by_id(image.id)?;
        let Some(now) = now else { break };
        if why_look.passed() {
            let wait = wait_of(&ClusterState::as_far_as_seen(cluster)?.view, image, Job::Flatten);
            match &wait {
                Some(Wait::Stall(Stall::Full)) => return Err(Error::Full { image: image.name.clone() }),
                Some(lost @ Wait::Stall(Stall::Lost { offset, .. })) => {
                    let why = format!("{lost}. Image {} stays a clone; {}", image.name, lost.advice());
                    return Err(Error::ImageIo {
                        what: "flatten the image",
                        offset: *offset,
                        why,
                        cause: None,
                    });
                }
                Some(why) if wait != said => {
                    bar.tell(Step::Note(&format!("waiting: {why}; {}", why.advice())))
                }
                _ => {}
            }
            (said, why_look) = (wait, Deadline::after(WHY_LOOK));
        }
        if let Some(now) = now.of_disk() {
            bar.tell(Step::Length(now.total_bytes));
            bar.tell(Step::Position(now.done_bytes));
        }
        cluster.pause(LOOK)?;
    }
    bar.tell(Step::End);
    match cluster.layers(image.id)?.and_then(|record| record.parent) {
        Some(_) => Err(Error::Changed { what: format!("the request to flatten image {}", image.name) }),
        None => Ok(()),
    }
}
