//! What flattening, copying or moving an image costs, said before it begins.

use crate::Error;
use crate::cluster::Cluster;
use crate::data::footprint::{FootprintScan, bytes_of};
use crate::headroom::{Headroom, JobTarget};
use crate::plan::{Cost, Plan};
use crate::state::ClusterState;
use crate::units::{ByteSize, disk_size};
use client::{IoError, OpenMode};
use meta::txn::counted;
use placement::{FIRST_DATA_OBJECT, Image, Pool, key};
use std::time::Duration;
use support_os::Stop;
use wire::{Layer, PoolId};

/// How long the nodes may take over one question. A plan does without the number rather than wait for a PG that is down.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// The plan of copying to a target the bytes of `source` that `count` finds.
pub(super) fn plan(
    cluster: &mut Cluster,
    what: String,
    source: &Image,
    target: JobTarget<'_>,
    count: impl FnOnce(&mut FootprintScan<'_>) -> Result<Option<u64>, Error>,
) -> Result<Plan, Error> {
    let copy_bytes = count_bytes(cluster, source, count)?;
    let view = ClusterState::read_visible(cluster, source.id)?.view;
    let headroom = Headroom::at(cluster, target)?;
    let fits_bytes = headroom.pool_bytes;
    let pool = target.pool;

    let copied = match (copy_bytes, disk_size(source.size_bytes)) {
        (Some(bytes), _) => format!("about {} are copied", ByteSize(bytes)),
        (None, Some(size)) => format!("up to {size} are copied: the nodes could not count them now"),
        (None, None) => "the nodes could not count now how much is copied".to_owned(),
    };

    let mut effects = vec![copied];
    if let Some(bytes) = fits_bytes {
        effects.push(format!("pool {} takes {} below backfillfull", pool.name, ByteSize(bytes)));
    }

    let other_clones = view.troubles().flattening().iter().filter(|image| **image != source.id);
    let competing = other_clones
        .filter_map(|image| view.layers().of(*image))
        .filter(|layers| layers.pool == pool.id)
        .count();
    if competing > 0 {
        effects.push(format!(
            "{} being flattened into the same room",
            counted(competing, "other clone is", "other clones are")
        ));
    }

    let cost = Cost { copy_bytes, fits_bytes };
    let mut plan = Plan { cost: Some(cost), ..Plan::with(what, effects) };
    if let Some(why) = copy_bytes.and_then(|bytes| headroom.shortfall(bytes)) {
        plan.warn(format!("it does not fit, and copying stops at the limit: {why}"));
    }
    Ok(plan)
}

/// Runs `count` on the source. Returns `None` if the nodes cannot answer now.
fn count_bytes(
    cluster: &mut Cluster,
    source: &Image,
    count: impl FnOnce(&mut FootprintScan<'_>) -> Result<Option<u64>, Error>,
) -> Result<Option<u64>, Error> {
    let via = cluster.open_exactly(source, OpenMode::Maintenance)?;
    let stop = Stop::never();
    let mut scan = FootprintScan { cluster, via, timeout: Some(COUNT_TIMEOUT), stop: &stop, rest_factor: 0 };

    match count(&mut scan) {
        Err(Error::Scan(IoError::TimedOut | IoError::NotFound | IoError::Invalid)) => Ok(None),
        result => result,
    }
}

/// Refuses a job whose plan is known not to fit.
pub(super) fn require_room(cluster: &mut Cluster, plan: &Plan, target: JobTarget<'_>) -> Result<(), Error> {
    match plan.cost.and_then(|cost| cost.copy_bytes) {
        Some(bytes) => target.require(cluster, &plan.what, bytes),
        None => Ok(()),
    }
}

/// Refuses to copy a volume, or one of its snapshots, whose names do not fit into the names pool that it is to have.
pub(super) fn require_room_for_names(
    cluster: &mut Cluster,
    what: &str,
    (source, snapshot): (&Image, Option<Layer>),
    target: JobTarget<'_>,
    names_pool: Option<PoolId>,
) -> Result<(), Error> {
    let Some(names_pool) = names_pool.filter(|pool| *pool != target.pool.id) else { return Ok(()) };
    let Some(written_pool) = cluster.value::<Pool>(&key::pool(names_pool))? else { return Ok(()) };

    // A count that is given up stays in flight, so it gets a client of its own.
    let names_bytes = count_bytes(&mut cluster.contact.connect()?, source, |scan| {
        let masks = scan.readable(source, snapshot)?;
        Ok(masks.map(|masks| masks.range(..FIRST_DATA_OBJECT).map(|(_, mask)| bytes_of(*mask)).sum()))
    })?;

    let Some(bytes) = names_bytes else { return Ok(()) };
    JobTarget { written_pool: &written_pool, ..target }.require(cluster, what, bytes)
}
