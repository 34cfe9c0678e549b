//! What flattening, copying or moving an image costs, said before it begins.

use crate::Error;
use crate::cluster::Cluster;
use crate::data::footprint::FootprintScan;
use crate::plan::{Cost, Plan};
use crate::state::ClusterState;
use crate::units::{ByteSize, disk_size};
use client::{IoError, OpenMode};
use meta::space::available_below;
use meta::txn::counted;
use placement::{Image, Pool};
use std::time::Duration;
use support_os::Stop;

/// How long the nodes may take over one question. A plan does without the number rather than wait for a PG that is down.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// The plan of copying into `pool` the bytes of `source` that `count` finds.
pub(super) fn plan(
    cluster: &mut Cluster,
    what: String,
    source: &Image,
    pool: &Pool,
    count: impl FnOnce(&mut FootprintScan<'_>) -> Result<Option<u64>, Error>,
) -> Result<Plan, Error> {
    let copy_bytes = count_bytes(cluster, source, count)?;
    let ClusterState { view, reports, .. } = &ClusterState::read_visible(cluster, source.id)?;
    let fits_bytes = available_below(view.settings().backfillfull_percent, view, pool, reports.slices());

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
    if shortfall(cost).is_some() {
        plan.warn("it does not fit: copying stops at backfillfull until there is room");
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

/// Explains why the data does not fit in the pool, if it is known not to.
pub(super) fn shortfall(cost: Cost) -> Option<String> {
    let copy = ByteSize(cost.copy_bytes?);
    let fits = ByteSize(cost.fits_bytes?);
    if copy <= fits {
        return None;
    }
    Some(format!("the pool is full before it ends: it needs {copy}, and {fits} fit below backfillfull"))
}
