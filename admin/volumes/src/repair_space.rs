//! The space that a repair needs. Nodes take a volume's names even in a full pool and above a quota, so the repair has to stop itself.

use admin::Error;
use admin::cluster::{Cluster, Contact};
use admin::periodic::PeriodicThread;
use admin::quotas::{SpaceQuota, tightest_quota};
use admin::state::ClusterState;
use admin::units::ByteSize;
use meta::space::available_below;
use placement::Image;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use wire::PoolId;

const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Says why these bytes of names do not fit below `backfillfull` and within the quotas, if they do not.
pub(crate) fn shortfall(
    cluster: &mut Cluster,
    image: &Image,
    needed_bytes: u64,
) -> Result<Option<String>, Error> {
    let ClusterState { view, reports, .. } = ClusterState::of_hardware(cluster)?;
    let need = format!("the new names need {} beside the old", ByteSize(needed_bytes));

    if let Some(pool) = view.pools().get(&image.pools().at(0))
        && let Some(fits) =
            available_below(view.settings().backfillfull_percent, &view, pool, reports.slices())
        && fits < needed_bytes
    {
        return Ok(Some(format!(
            "{need}, and pool {} takes {} below backfillfull: add a disk, or delete what can still be deleted",
            pool.name,
            ByteSize(fits)
        )));
    }

    if let Some(pool) = view.pools().get(&image.pool)
        && let Some(SpaceQuota { owner, bytes_left }) = tightest_quota(cluster, pool, &image.name)?
        && bytes_left < needed_bytes
    {
        let left = ByteSize(bytes_left);
        return Ok(Some(format!(
            "{need}, and the quota of {owner} leaves {left}: raise it until the repair is accepted"
        )));
    }
    Ok(None)
}

/// Notices when a pool becomes full, as by other writers, while the repair keeps its own thread busy.
pub(crate) struct PoolWatch {
    was_full: Arc<AtomicBool>,
    _thread: PeriodicThread,
}

impl PoolWatch {
    pub(crate) fn start(cluster: &mut Cluster, pool: PoolId) -> Result<Self, Error> {
        let was_full = Arc::new(AtomicBool::new(cluster.is_full(pool)?));
        let contact: Contact = cluster.contact.clone();

        let flag = was_full.clone();
        let look = move |watcher: &mut Cluster| {
            // Without an answer the repair goes on. The nodes still refuse what a disk cannot hold.
            flag.fetch_or(watcher.is_full(pool).unwrap_or(false), Ordering::Relaxed);
        };
        let thread = PeriodicThread::start("pool watch", WATCH_INTERVAL, move || contact.connect(), look)?;
        Ok(Self { was_full, _thread: thread })
    }

    /// A function that says whether the pool has been full since the start.
    pub(crate) fn probe(&self) -> impl Fn() -> bool + use<> {
        let was_full = self.was_full.clone();
        move || was_full.load(Ordering::Relaxed)
    }
}
