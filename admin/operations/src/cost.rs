//! What flattening, copying or moving an image costs, said before it begins.

use crate::headroom::{Headroom, JobTarget};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::data::footprint::FootprintScan;
use admin_cluster::plan::{Cost, Plan};
use admin_cluster::state::ClusterState;
use admin_cluster::units::{ByteSize, disk_size};
use client::{IoError, OpenMode};
use meta::txn::counted;
use placement::{FIRST_DATA_OBJECT, Image, Pool, key};
use std::cell::Cell;
use std::time::Duration;
use support_os::Stop;
use wire::{Layer, PoolId};

/// A count that takes longer tells its caller what it waits for.
const QUIET_WAIT: Duration = Duration::from_secs(3);
/// How long the nodes may take over one question, if the count only informs.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a count begins, if ancestors go meanwhile because the image is being flattened.
const TRIES_MAX: usize = 3;

/// What depends on a count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The job is refused if it does not fit, so the count is awaited for as long as it takes.
    Admission,
    /// The job pauses when it runs out of room, or is not carried out at all. Its plan warns if there is no count.
    Advice,
}

/// The image whose bytes are counted, for whom and why.
#[derive(Clone, Copy)]
pub struct Count<'a> {
    pub context: &'a dyn Context,
    pub source: &'a Image,
    pub purpose: Purpose,
}

/// The plan of copying to a target the bytes that `find` finds.
pub fn plan(
    cluster: &mut Cluster,
    what: String,
    count: Count<'_>,
    target: JobTarget<'_>,
    find: impl Fn(&mut FootprintScan<'_>) -> Result<u64, Error>,
) -> Result<Plan, Error> {
    let source = count.source;
    let copy_bytes = count.run(cluster, find)?;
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
    let mut plan = Plan::with(what, effects).with_cost(cost);
    if let Some(why) = copy_bytes.and_then(|bytes| headroom.shortfall(bytes)) {
        plan.warn(format!("it does not fit, and copying stops at the limit: {why}"));
    }
    if copy_bytes.is_none() {
        plan.warn("whether it fits has not been checked, and copying stops at the limit");
    }
    Ok(plan)
}

impl Count<'_> {
    /// Returns `None` if the nodes refuse the scan or keep missing its snapshot, or if advice takes too long.
    fn run(
        self,
        cluster: &Cluster,
        find: impl Fn(&mut FootprintScan<'_>) -> Result<u64, Error>,
    ) -> Result<Option<u64>, Error> {
        let has_told = Cell::new(false);
        let is_overdue = |waited| {
            if waited >= QUIET_WAIT && !has_told.replace(true) {
                self.context.note(
                    "waiting: the nodes count what is to be copied, for which all placement groups have to serve",
                );
            }
            self.purpose == Purpose::Advice && waited >= ADVICE_TIMEOUT
        };

        // A scan that is given up stays in flight, so the count has a client of its own.
        let cluster = &mut cluster.connect_again()?;
        let via = cluster.open_exactly(self.source, OpenMode::Maintenance)?;
        let stop = Stop::never();
        let mut scan = FootprintScan { cluster, via, is_overdue: &is_overdue, stop: &stop, rest_factor: 0 };

        for _ in 0..TRIES_MAX {
            match find(&mut scan) {
                Err(Error::Scan(IoError::NotFound)) => {}
                Err(Error::Scan(IoError::TimedOut | IoError::Invalid)) => break,
                result => return result.map(Some),
            }
        }
        Ok(None)
    }
}

/// Refuses a job whose plan is known not to fit.
pub fn require_room(cluster: &mut Cluster, plan: &Plan, target: JobTarget<'_>) -> Result<(), Error> {
    match plan.cost.and_then(|cost| cost.copy_bytes) {
        Some(bytes) => target.require(cluster, &plan.what, bytes),
        None => Ok(()),
    }
}

/// Refuses to copy a volume, or one of its snapshots, whose names do not fit into the names pool that it is to have.
pub fn require_room_for_names(
    cluster: &mut Cluster,
    what: &str,
    (count, snapshot): (Count<'_>, Option<Layer>),
    target: JobTarget<'_>,
    names_pool: Option<PoolId>,
) -> Result<(), Error> {
    let Some(names_pool) = names_pool.filter(|pool| *pool != target.pool.id) else { return Ok(()) };
    let Some(written_pool) = cluster.value::<Pool>(&key::pool(names_pool))? else { return Ok(()) };

    let names_bytes = count.run(cluster, |scan| {
        scan.sum_below(FIRST_DATA_OBJECT, |scan, from| scan.readable(count.source, snapshot, from))
    })?;

    let Some(bytes) = names_bytes else { return Ok(()) };
    JobTarget { written_pool: &written_pool, ..target }.require(cluster, what, bytes)
}
