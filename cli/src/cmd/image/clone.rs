//! `drystone image clone`, `flatten` and `copy`. A copy is a clone that is flattened: it is consistent, usable at once, and
//! finished by the cluster if the command is cut off.

use super::cost::Cost;
use super::labels::NewLabels;
use super::{last_word, report};
use crate::cmd::Global;
use crate::consent::Consent;
use crate::output;
use admin::cluster::Cluster;
use admin::cluster::layers::and_then;
use admin::cluster::names::new_image;
use admin::context::{Context, Step};
use admin::deadline::{Deadline, wall_ms};
use admin::family::Progress;
use admin::survey::Survey;
use admin::units::ByteSize;
use admin::{Error, users};
use control::admin::clones::{self, NewClone};
use control::admin::{AdminError, Keys, snapshots};
use control::problems::{Wait, wait_of};
use placement::layers::Snapshot;
use placement::trouble::{Job, Stall};
use placement::{Image, Node, Pool, key};
use std::time::Duration;
use wire::ImageId;
use wire::control::MetaRequest;

/// Pause between two looks at a clone that is being flattened.
const LOOK: Duration = Duration::from_millis(100);
/// Pause between two looks at why it may stand still, which take the whole map.
const WHY_LOOK: Duration = Duration::from_secs(1);
/// How long a leader of version 0.3.0 may go on recording progress, which asks for flattening again.
const OLD_LEADER_LAG: Duration = Duration::from_secs(2);

/// The image that a clone or copy is to be.
#[derive(clap::Args, Debug)]
pub struct Destination {
    /// Name of the new image, or POOL/NAME
    name: String,
    /// The pool it lives in [default: that of the source]
    #[arg(short, long, alias = "dest-pool")]
    pool: Option<String>,
    /// Its size, if it is to be larger than the source
    #[arg(short, long)]
    size: Option<ByteSize>,
    #[command(flatten)]
    labels: NewLabels,
}

impl Destination {
    fn pool(&self, cluster: &mut Cluster, source: &Image) -> Result<String, Error> {
        let (pool, _) = new_image(&self.name, self.pool.as_deref())?;
        pool.map_or_else(|| Ok(pool_of(cluster, source)?.name), |pool| Ok(pool.to_owned()))
    }

    fn name(&self) -> Result<&str, Error> {
        Ok(new_image(&self.name, self.pool.as_deref())?.1)
    }

    /// Makes the clone. `extend` adds to its transaction.
    fn create(
        &self,
        cluster: &mut Cluster,
        pool: String,
        snapshot: &Snapshot,
        extend: impl Fn(&Keys, ImageId, MetaRequest) -> Result<MetaRequest, AdminError>,
    ) -> Result<Image, Error> {
        let size_bytes = self.size.map(|size| size.for_image().0);
        let new = NewClone {
            image: snapshot.image,
            layer: snapshot.lineage.layer,
            name: self.name()?.to_owned(),
            pool,
            size_bytes,
        };
        cluster.change("the list of images", &clones::reads_create(&new), |keys| {
            let (image, creation) = clones::create(keys, &new, wall_ms())?;
            extend(keys, image.id, self.labels.add_to(keys, image.id, creation)?)
                .map(|request| (image, request))
        })
    }
}

pub(super) fn clone(
    global: &Global,
    cluster: &mut Cluster,
    spec: &str,
    to: &Destination,
) -> Result<(), Error> {
    let (source, snapshot) = cluster.snapshot(spec)?;
    let pool = to.pool(cluster, &source)?;
    let image = to.create(cluster, pool, &snapshot, |_, _, creation| Ok(creation))?;
    warn_of_fewer_copies(cluster, &image)?;
    let size = ByteSize(image.disk_bytes()).exact();
    report(
        global,
        cluster,
        image.id,
        &format!("image {} cloned from {spec}: number {}, {size}", image.name, image.id),
    )
}

/// What a clone inherits is only as safe as the pool that it lies in.
fn warn_of_fewer_copies(cluster: &mut Cluster, clone: &Image) -> Result<(), Error> {
    let (pools, ancestors) = (cluster.pools()?, cluster.ancestors(clone.id)?);
    let own = pools.iter().find(|pool| pool.id == clone.pool);
    let inherited = pools.iter().filter(|pool| ancestors.iter().any(|parent| parent.pool == pool.id));
    let survived = |pool: &Pool| control::admin::codes::Protection::of(pool).failures_survived;
    if let Some((own, weakest)) = own.zip(inherited.min_by_key(|pool| survived(pool)))
        && survived(weakest) < survived(own)
    {
        output::aside(&format!(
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

fn pool_of(cluster: &mut Cluster, image: &Image) -> Result<Pool, Error> {
    let pool = cluster.get::<Pool>(&key::pool(image.pool))?.map(|(pool, _)| pool);
    pool.ok_or_else(|| Error::NotFound { kind: "pool", name: image.pool.to_string() })
}

pub(super) fn copy(
    global: &Global,
    cluster: &mut Cluster,
    spec: &str,
    to: &Destination,
    wait: bool,
    consent: Consent,
) -> Result<(), Error> {
    let (source, named) = cluster.resolve(spec)?;
    let pool = to.pool(cluster, &source)?;
    // A wrong name or pool is refused before the source gets a snapshot.
    let (planned, _) = control::admin::create_image(
        &cluster.keys(&control::admin::reads_create_image(to.name()?))?,
        &pool,
        to.name()?,
        source.size_bytes,
        0,
    )?;
    let (what, layer) =
        (format!("copy {spec} to {}", to.name), named.as_ref().map(|named| named.lineage.layer));
    let target = pool_of(cluster, &planned)?;
    let cost = Cost::of(cluster, what.clone(), &source, &target, |scan| scan.readable(&source, layer))?;
    if let Some(why) = cost.lacks().filter(|_| wait && !consent.dry_run) {
        return Err(Error::NoRoom { what, why });
    }
    if !cost.accepted(global, consent)? {
        return Ok(());
    }
    let is_temporary = named.is_none();
    let snapshot = match named {
        Some(snapshot) => snapshot,
        None => admin::data::stream::source::take_temporary(cluster, source.id, "copy")?,
    };
    let created = to.create(cluster, pool, &snapshot, |keys, image, mut request| {
        if is_temporary {
            request =
                and_then(keys, request, |keys| snapshots::remove(keys, source.id, snapshot.lineage.layer))?;
        }
        and_then(keys, request, |keys| Ok(clones::flatten(keys, image, 0)?.1))
    });
    if created.is_err()
        && is_temporary
        && let Err(error) = cluster.remove_snapshot(&snapshot)
    {
        tracing::warn!("snapshot {spec}@{} may be left: {error}", snapshot.name);
    }
    let image = created?;
    if wait {
        match wait_until_flat(global, cluster, &image, "copying") {
            Err(Error::Full { .. }) => {
                let why = format!("the pool is full up to backfillfull; {}", give_up(cluster, &image)?);
                return Err(Error::NoRoom { what, why });
            }
            waited => waited?,
        }
    }
    let rest = if wait { "" } else { "; it is usable now, and its data follows: see `drystone tasks`" };
    report(global, cluster, image.id, &format!("image {} copied from {spec}{rest}", image.name))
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
    while cluster
        .change("the image", &clones::reads_flatten(image), |keys| Ok(clones::cancel_flatten(keys, image)))?
    {
        was_asked = true;
        if !has_old_node {
            break;
        }
        cluster.pause(OLD_LEADER_LAG)?;
    }
    Ok(was_asked)
}

pub(super) fn cancel(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let image = cluster.image(name)?;
    let state = match stop_flattening(cluster, image.id)? {
        true => "stays a clone: flattening is cancelled, and what was copied keeps its space",
        false => "is not being flattened",
    };
    report(global, cluster, image.id, &format!("image {name} {state}"))
}

pub(super) fn flatten(
    global: &Global,
    cluster: &mut Cluster,
    name: &str,
    wait: bool,
    consent: Consent,
) -> Result<(), Error> {
    let image = cluster.image(name)?;
    let is_clone = cluster.layers(image.id)?.is_some_and(|record| record.parent.is_some());
    // The cluster would begin only after that.
    if wait && is_clone && !cluster.range(placement::restored::RESTORED)?.is_empty() {
        return Err(Error::Plan(snapshots::LayerError::Restored.into()));
    }
    // Programs are shown no plan unless they ask for it.
    if consent.dry_run || is_clone && !global.json {
        let (what, pool) = (format!("flatten image {name}"), pool_of(cluster, &image)?);
        if !Cost::of(cluster, what, &image, &pool, |scan| scan.left_to_flatten(&image))?
            .accepted(global, consent)?
        {
            return Ok(());
        }
    }
    let state = match cluster.flatten(image.id, 0)? {
        true => "has no parent",
        false if wait => wait_until_flat(global, cluster, &image, "flattening").map(|()| "is flattened")?,
        false => "is being flattened: see `drystone tasks`",
    };
    report(global, cluster, image.id, &format!("image {name} {state}"))
}

/// Fails where a person has to act: for a full pool and for lost blocks. Other reasons to wait are said, and waited out.
fn wait_until_flat(
    global: &Global,
    cluster: &mut Cluster,
    image: &Image,
    verb: &'static str,
) -> Result<(), Error> {
    let bar = global.bar(verb, Some(image.size_bytes));
    let (mut said, mut why_look) = (None, Deadline::after(WHY_LOOK));
    loop {
        let now = Progress::of_flattening(&cluster.keys(&clones::reads_flatten(image.id))?, image.id)?;
        cluster.image_by_id(image.id)?;
        let Some(now) = now else { break };
        if why_look.passed() {
            let wait = wait_of(&Survey::with_problems(cluster)?.view, image, Job::Flatten);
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
        bar.tell(Step::Length(now.total_bytes));
        bar.tell(Step::Position(now.done_bytes));
        cluster.pause(LOOK)?;
    }
    bar.tell(Step::End);
    match cluster.layers(image.id)?.and_then(|record| record.parent) {
        Some(_) => Err(Error::Changed { what: format!("the request to flatten image {}", image.name) }),
        None => Ok(()),
    }
}
