//! The space that a repair needs. Nodes take a volume's names even in a full pool and above a quota, so the repair has to stop itself.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::periodic::PeriodicThread;
use admin_operations::headroom::JobTarget;
use placement::{Image, Pool, key};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use wire::PoolId;

const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Refuses a repair whose new names do not fit beside the old.
pub(crate) fn require_room(
    cluster: &mut Cluster,
    image: &Image,
    what: &str,
    needed_bytes: u64,
) -> Result<(), Error> {
    let pool = cluster.pool_of(image)?;
    let names_pool = cluster.value::<Pool>(&key::pool(image.pools().at(0)))?;

    let written_pool = names_pool.as_ref().unwrap_or(&pool);
    JobTarget { written_pool, ..JobTarget::data_of(&image.name, &pool) }.require(cluster, what, needed_bytes)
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
            // Without an answer the repair continues. The nodes still refuse what a disk cannot hold.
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
