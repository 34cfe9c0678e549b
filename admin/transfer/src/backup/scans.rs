//! Asks primaries whether two states of an image differ. That reads no data, and opens only one image in each pool.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_volumes::comparison::has_same_contents;
use client::{ImageScan, OpenMode, Question, ScanWindow};
use placement::Image;
use placement::layers::Snapshot;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use wire::PoolId;

/// How long a scan waits for placement groups that are down.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the databases of two snapshots of a volume are read.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3600);

/// It must be used with one connection only, and be ended with `close`.
pub(crate) struct Scanner<'a> {
    /// The image through which each pool is asked.
    open: BTreeMap<PoolId, OpenImage>,
    should_stop: &'a dyn Fn() -> bool,
}

impl<'a> Scanner<'a> {
    pub fn new(should_stop: &'a dyn Fn() -> bool) -> Self {
        Self { open: BTreeMap::new(), should_stop }
    }

    /// Whether a snapshot, or with `None` the head, has the size and the blocks of `base`. The answer counts only if both still
    /// exist afterwards, because the layer of a removed snapshot is merged into the next.
    pub fn is_equal(
        &mut self,
        cluster: &mut Cluster,
        image: &Image,
        snapshot: Option<&Snapshot>,
        base: &Snapshot,
    ) -> Result<bool, Error> {
        if snapshot.map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes) != base.disk_bytes {
            return Ok(false);
        }

        // A volume's names may lie in a second pool, which only its own handle reaches.
        let cached = self.open.get(&image.pool).copied().filter(|_| image.names_pool.is_none());
        let via = match cached {
            Some(open) => open,
            None => cluster.open_exactly(image, OpenMode::Maintenance)?,
        };

        let question = Question::Blocks {
            snapshot: snapshot.map(|snapshot| snapshot.lineage.layer),
            since: Some(base.lineage.layer),
        };
        let scan = ImageScan { pool: image.pool, image: image.id, question };
        let deadline = Deadline::after(SCAN_TIMEOUT);
        let result = cluster
            .scan(via, scan, Some(ScanWindow::new(0, 1)), || (self.should_stop)() || deadline.passed());

        // The image that was opened may have been removed, so it is not used again after a failure.
        if result.is_ok() && image.names_pool.is_none() {
            self.open.insert(image.pool, via);
        } else {
            if cached.is_some() {
                self.open.remove(&image.pool);
            }
            cluster.close(via);
        }
        if (self.should_stop)() {
            return Err(Error::Interrupted);
        }

        let result = result?;
        Ok(result.next_object().is_none() && result.blocks().all(|(_, changed, _)| changed == 0))
    }

    /// Whether the snapshot of a demotion holds nothing that `base` lacks. What only a volume's leader has written does not count.
    pub fn has_no_writes_since(
        &mut self,
        cluster: &mut Cluster,
        image: &Image,
        handover: &Snapshot,
        base: &Snapshot,
        stop: &Stop,
    ) -> Result<bool, Error> {
        if self.is_equal(cluster, image, Some(handover), base)? {
            return Ok(true);
        }

        let deadline = Deadline::after(COMPARISON_TIMEOUT);
        let signal = stop.clone();
        let is_cancelled = move || signal.is_requested() || deadline.passed();
        let is_same = has_same_contents(cluster, image, handover, base, stop, is_cancelled);
        stop.check()?;

        // A volume that cannot be read keeps its snapshot, and its failback continues.
        let is_same =
            is_same.inspect_err(|error| tracing::warn!("{} counts as written: {error}", image.name));
        Ok(is_same.unwrap_or(false))
    }

    pub fn close(self, cluster: &mut Cluster) {
        for open in self.open.into_values() {
            cluster.close(open);
        }
    }
}
