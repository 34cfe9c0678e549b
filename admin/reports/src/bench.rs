//! Measures a pool from this host, on a scratch image. `load` makes the operations, and `breakdown` says where a write's time goes.

mod breakdown;
mod load;

pub use breakdown::Breakdown;
pub use load::{Direction, Measurement, Workload};

use crate::health::{ClusterStatus, INACTIVE_GRACE};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::units::ByteSize;
use breakdown::NodeTimes;
use drystone::{Hosting, OpenMode, Options};
use load::Load;
use meta::txn::edit::Edit;
use placement::{Image, Pool, key};
use serde::Serialize;
use std::time::Duration;
use support_os::Stop;

/// The prefix of the names of scratch images.
const PREFIX: &str = "drystone-bench-";
/// The label that distinguishes a scratch image from a user's. Its value is the image's name.
const LABEL: &str = "drystone.bench";
/// The scratch image takes at most one part in this many of what the pool has available.
const SPACE_DIVISOR: u64 = 10;
/// A smaller image would have the large operations in flight wait for each other.
const IMAGE_BYTES_MIN: u64 = 16 << 20;
/// An operation that takes longer ends the run, in milliseconds.
const IO_TIMEOUT_MS: u64 = 20_000;

const LARGE_BYTES: u64 = 1 << 20;
const SMALL_BYTES: u64 = 4 << 10;
const SINGLE_WRITE: Workload = Workload { direction: Direction::Write, bytes: SMALL_BYTES, depth: 1 };
/// The first one fills the image, and the others stay within what it has written. Small writes come last, as they scatter it.
const WORKLOADS: [Workload; 6] = [
    Workload { direction: Direction::Write, bytes: LARGE_BYTES, depth: 16 },
    Workload { direction: Direction::Read, bytes: LARGE_BYTES, depth: 16 },
    Workload { direction: Direction::Read, bytes: SMALL_BYTES, depth: 1 },
    Workload { direction: Direction::Read, bytes: SMALL_BYTES, depth: 128 },
    SINGLE_WRITE,
    Workload { direction: Direction::Write, bytes: SMALL_BYTES, depth: 128 },
];

/// The parameters of a benchmark.
#[derive(Debug)]
pub struct Bench {
    /// The pool's name. It may be missing if there is only one.
    pub pool: Option<String>,
    /// How long all workloads run together.
    pub duration: Duration,
    /// The scratch image's size, where the pool has room.
    pub size: ByteSize,
}

#[derive(Debug, Serialize)]
pub struct BenchReport {
    pub pool: String,
    /// How much of the scratch image was used.
    pub image_bytes: u64,
    /// The measurements, in the order in which they ran.
    pub workloads: Vec<Measurement>,
    /// The latency breakdown of a small write at depth 1, or `None` if the nodes' metrics cannot be read.
    pub write_breakdown: Option<Breakdown>,
}

impl Bench {
    /// Runs all workloads. The scratch image is removed however that ends.
    pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<BenchReport, Error> {
        let pool = self.find_pool(cluster)?;
        remove_leftovers(cluster, &pool, context)?;
        let size_bytes = self.image_bytes(cluster, &pool, context)?;

        let stop = context.stop()?;
        let name = format!("{PREFIX}{:08x}", fastrand::u32(..));
        let labels = vec![(LABEL.to_owned(), name.clone())];
        let image: Image =
            cluster.edit(Edit::Create { pool: pool.name.clone(), name, size_bytes, labels })?;

        let report = self.measure(cluster, &pool, &image, &stop, context);
        let removed = cluster.remove_image(&image);
        if removed.is_err() {
            context.note(&format!(
                "the scratch image may be left: `drystone image rm {}` removes it, and so does the next run",
                image.name
            ));
        }

        let report = report?;
        removed?;
        Ok(report)
    }

    fn find_pool(&self, cluster: &mut Cluster) -> Result<Pool, Error> {
        let name = cluster.pool_or_only(self.pool.as_deref(), "measure a pool")?;
        cluster.pool(&name)
    }

    fn image_bytes(&self, cluster: &mut Cluster, pool: &Pool, context: &dyn Context) -> Result<u64, Error> {
        let refused = |why: String| Error::refused(format!("measure pool {}", pool.name), why);
        if self.size.0 < IMAGE_BYTES_MIN {
            return Err(refused(format!("--size must be at least {}", ByteSize(IMAGE_BYTES_MIN))));
        }

        let status = ClusterStatus::read_with_grace(cluster, INACTIVE_GRACE)?
            .pools
            .into_iter()
            .find(|status| status.id == pool.id);
        let status = status.ok_or_else(|| Error::not_found("pool", &pool.name))?;
        if status.active < status.pgs {
            return Err(refused(
                "some of its placement groups do not serve: see `drystone status`".to_owned(),
            ));
        }
        if status.clean < status.pgs {
            context.note("the pool is not clean, so these are not its usual figures: see `drystone status`");
        }

        let available = status.space.available_bytes;
        let room = available / SPACE_DIVISOR;
        if room < IMAGE_BYTES_MIN {
            let needed = ByteSize(IMAGE_BYTES_MIN * SPACE_DIVISOR);
            return Err(refused(format!(
                "it has {} available, and needs {needed} to stay far from full",
                ByteSize(available)
            )));
        }

        Ok(self.size.0.min(room) / LARGE_BYTES * LARGE_BYTES)
    }

    fn measure(
        &self,
        cluster: &mut Cluster,
        pool: &Pool,
        image: &Image,
        stop: &Stop,
        context: &dyn Context,
    ) -> Result<BenchReport, Error> {
        // Without polling, the thread's CPU time is the client's share of an operation.
        let hosting = Hosting { spin: Duration::ZERO, ..Hosting::default() };
        let options = Options { io_timeout_ms: Some(IO_TIMEOUT_MS), ..Options::default() };
        let mut client = cluster.contact.connect_hosted(&cluster.contact.addresses()?, options, hosting)?;
        let open = client.open_exactly(image, OpenMode::Exclusive)?;
        let mut load = Load::new(client, open, stop);

        let mut workloads = Vec::new();
        let mut write_breakdown = None;
        for workload in WORKLOADS {
            if context.has_reader() {
                context.note(&format!("measuring: {workload}"));
            }

            let before = if workload == SINGLE_WRITE { Some(NodeTimes::read(cluster)) } else { None };
            let measurement = load.run(workload, self.duration / WORKLOADS.len() as u32)?;

            if let Some(before) = before {
                // The measurements are useful without a breakdown, so a failure here is only noted.
                match before.and_then(|before| Breakdown::since(cluster, &measurement, &before)) {
                    Ok(breakdown) => write_breakdown = Some(breakdown),
                    Err(error) => context.note(&error.to_string()),
                }
            }
            workloads.push(measurement);
        }

        Ok(BenchReport {
            pool: pool.name.clone(),
            image_bytes: load.written_bytes(),
            workloads,
            write_breakdown,
        })
    }
}

/// Removes the scratch images of runs that were killed, which are those whose holder has died. A scratch image that was cloned
/// or renamed no longer matches its label, and belongs to a user.
fn remove_leftovers(cluster: &mut Cluster, pool: &Pool, context: &dyn Context) -> Result<(), Error> {
    for image in cluster.images()? {
        if image.pool != pool.id || !image.name.starts_with(PREFIX) {
            continue;
        }

        let hold = cluster.range(&key::hold(image.id))?;
        let holder_is_dead =
            !hold.is_empty() && hold.iter().all(|item| item.key != key::holder_alive(image.id));
        if !holder_is_dead || cluster.options(image.id)?.labels.get(LABEL) != Some(&image.name) {
            continue;
        }

        match cluster.remove_image(&image) {
            Ok(()) => context.note(&format!("removed {}, which an earlier run has left", image.name)),
            Err(error) => context.note(&format!("{} is left from an earlier run: {error}", image.name)),
        }
    }
    Ok(())
}
