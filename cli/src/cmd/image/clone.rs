//! `drystone image clone`, `flatten` and `copy`. A copy is a clone that is flattened: it is consistent, usable at once, and
//! finished by the cluster if the command is cut off.

use super::labels::NewLabels;
use super::{progress, report};
use crate::cluster::{Cluster, wall_ms};
use crate::cmd::Global;
use crate::error::CliError;
use crate::family::Progress;
use crate::layers::and_then;
use crate::units::ByteSize;
use control::admin::clones::{self, NewClone};
use control::admin::{self, AdminError, Keys, snapshots};
use placement::layers::Snapshot;
use placement::{Image, Pool, key};
use std::time::Duration;
use wire::ImageId;
use wire::control::MetaRequest;

/// Pause between two looks at a clone that is being flattened.
const LOOK: Duration = Duration::from_millis(100);

/// The image that a clone or copy is to be.
#[derive(clap::Args, Debug)]
pub struct Destination {
    /// Name of the new image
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
    fn pool(&self, cluster: &mut Cluster, source: &Image) -> Result<String, CliError> {
        let own = cluster.get::<Pool>(&key::pool(source.pool))?.map(|(pool, _)| pool.name);
        self.pool
            .clone()
            .or(own)
            .ok_or_else(|| CliError::NotFound { kind: "pool", name: source.pool.to_string() })
    }

    /// Makes the clone. `extend` adds to its transaction.
    fn create(
        &self,
        cluster: &mut Cluster,
        pool: String,
        snapshot: &Snapshot,
        extend: impl Fn(&Keys, ImageId, MetaRequest) -> Result<MetaRequest, AdminError>,
    ) -> Result<Image, CliError> {
        let size_bytes = self.size.map(|size| size.for_image().0);
        let new = NewClone {
            image: snapshot.image,
            layer: snapshot.lineage.layer,
            name: self.name.clone(),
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
) -> Result<(), CliError> {
    let (source, snapshot) = cluster.snapshot(spec)?;
    let pool = to.pool(cluster, &source)?;
    let image = to.create(cluster, pool, &snapshot, |_, _, creation| Ok(creation))?;
    let size = ByteSize(image.disk_bytes()).exact();
    report(
        global,
        cluster,
        image.id,
        &format!("image {} cloned from {spec}: number {}, {size}", image.name, image.id),
    )
}

pub(super) fn copy(
    global: &Global,
    cluster: &mut Cluster,
    spec: &str,
    to: &Destination,
    wait: bool,
) -> Result<(), CliError> {
    let (source, named) = cluster.resolve(spec)?;
    let pool = to.pool(cluster, &source)?;
    // A wrong name or pool is refused before the source gets a snapshot.
    admin::create_image(
        &cluster.keys(&admin::reads_create_image(&to.name))?,
        &pool,
        &to.name,
        source.size_bytes,
        0,
    )?;
    let is_temporary = named.is_none();
    let snapshot = match named {
        Some(snapshot) => snapshot,
        None => crate::stream::source::take_temporary(cluster, source.id, "copy")?,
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
        wait_until_flat(global, cluster, &image, "copying")?;
    }
    let rest = if wait { "" } else { "; it is usable now, and its data follows: see `drystone tasks`" };
    report(global, cluster, image.id, &format!("image {} copied from {spec}{rest}", image.name))
}

pub(super) fn flatten(
    global: &Global,
    cluster: &mut Cluster,
    name: &str,
    wait: bool,
) -> Result<(), CliError> {
    let image = cluster.image(name)?;
    let state = match cluster.flatten(image.id, 0)? {
        true => "has no parent",
        false if wait => wait_until_flat(global, cluster, &image, "flattening").map(|()| "is flattened")?,
        false => "is being flattened: see `drystone tasks`",
    };
    report(global, cluster, image.id, &format!("image {name} {state}"))
}

fn wait_until_flat(
    global: &Global,
    cluster: &mut Cluster,
    image: &Image,
    verb: &'static str,
) -> Result<(), CliError> {
    let bar = progress(global, image.size_bytes, verb);
    loop {
        let now = Progress::of_flattening(&cluster.keys(&clones::reads_flatten(image.id))?, image.id)?;
        cluster.image_by_id(image.id)?;
        let Some(now) = now else { break };
        if cluster.is_full(image.pool)? {
            return Err(CliError::Full { image: image.name.clone() });
        }
        bar.set_length(now.total_bytes);
        bar.set_position(now.done_bytes);
        cluster.pause(LOOK)?;
    }
    bar.finish_and_clear();
    match cluster.layers(image.id)?.and_then(|record| record.parent) {
        Some(_) => Err(CliError::Changed { what: format!("image {}", image.name) }),
        None => Ok(()),
    }
}
