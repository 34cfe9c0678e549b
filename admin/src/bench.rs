//! Measures a pool from this host, on a scratch image. `load` makes the operations, and `breakdown` says where a write's time goes.

mod breakdown;
mod load;

pub use breakdown::Breakdown;
pub use load::{Direction, Measurement, Workload};

use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::health::ClusterStatus;
use crate::units::ByteSize;
use breakdown::NodeTimes;
use drystone::{Hosting, OpenMode, Options};
use load::Load;
use meta::txn::edit::Edit;
use placement::{Image, Pool, key};
use serde::Serialize;
use std::time::Duration;
use support_os::Stop;

/// How the names of scratch images begin, and the label that tells them from a user's. Its value is the name.
const PREFIX: &str = "drystone-bench-";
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

/// What is to be measured.
#[derive(Debug)]
pub struct Bench {
    /// The pool's name. It may be missing if there is only one.
    pub pool: Option<String>,
    /// How long all workloads run together.
    pub duration: Duration,
    /// The scratch image's size, where the pool has room.
    pub size: ByteSize,
}

/// What was measured.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The pool's name.
    pub pool: String,
    /// How much of the scratch image was used.
    pub image_bytes: u64,
    /// In the order of their runs.
    pub workloads: Vec<Measurement>,
    /// Of a small write at depth 1. `None` if the nodes' metrics cannot be read.
    pub write_breakdown: Option<Breakdown>,
}

impl Bench {
    /// Runs all workloads. The scratch image is removed however that ends.
    pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Report, Error> {
        let pool = self.find_pool(cluster)?;
        remove_leftovers(cluster, &pool, context)?;
        let size_bytes = self.image_bytes(cluster, &pool, context)?;

        let stop = context.stop()?;
        let name = format!("{PREFIX}{:08x}", fastrand::u32(..));
        let labels = vec![(LABEL.to_owned(), name.clone())];
        let image: Image =
            cluster.edit(Edit::Create { pool: pool.name.clone(), name, size_bytes, labels })?;

        let report = self.measure(cluster, &pool, &image, &stop, context);
        let removed = cluster.forget_image(&image);
        if removed.is_err() {
            context.note(&format!(
                "the scratch image is left: `drystone image rm {}` removes it, and so does the next run",
                image.name
            ));
        }
        report.and_then(|report| removed.map(|()| report))
    }

    fn find_pool(&self, cluster: &mut Cluster) -> Result<Pool, Error> {
        if let Some(name) = &self.pool {
            return cluster.pool(name);
        }
        let only = <[Pool; 1]>::try_from(cluster.pools()?).map(|[pool]| pool);
        only.map_err(|pools| {
            let why = match pools.len() {
                0 => "there is none: see `drystone pool create --help`".to_owned(),
                count => format!("there are {count} pools: name one with --pool"),
            };
            Error::refused("measure a pool", why)
        })
    }

    fn image_bytes(&self, cluster: &mut Cluster, pool: &Pool, context: &dyn Context) -> Result<u64, Error> {
        let refused = |why: String| Error::refused(format!("measure pool {}", pool.name), why);
        if self.size.0 < IMAGE_BYTES_MIN {
            return Err(refused(format!("--size must be at least {}", ByteSize(IMAGE_BYTES_MIN))));
        }

        let status = ClusterStatus::read(cluster)?.pools.into_iter().find(|status| status.id == pool.id);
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
    ) -> Result<Report, Error> {
        // Without polling, the thread's CPU time is the client's share of an operation.
        let hosting = Hosting { spin: Duration::ZERO, ..Hosting::default() };
        let options = Options { io_timeout_ms: Some(IO_TIMEOUT_MS), ..Options::default() };
        let mut client = cluster.contact.hosted_client_of(&cluster.contact.addresses()?, options, hosting)?;
        let open = client.open_exactly(image, OpenMode::Exclusive)?;
        let mut load = Load::new(client, open, stop);

        let mut workloads = Vec::new();
        let mut write_breakdown = None;
        for workload in WORKLOADS {
            if context.has_reader() {
                context.note(&format!("measuring: {workload}"));
            }
            let before = (workload == SINGLE_WRITE).then(|| NodeTimes::read(cluster));
            let measurement = load.run(workload, self.duration / WORKLOADS.len() as u32)?;

            if let Some(before) = before {
                match before
                    .and_then(|before| Breakdown::of(&measurement, &before, &NodeTimes::read(cluster)?))
                {
                    Ok(breakdown) => write_breakdown = Some(breakdown),
                    Err(error) => context.note(&error.to_string()),
                }
            }
            workloads.push(measurement);
        }
        Ok(Report { pool: pool.name.clone(), image_bytes: load.written_bytes(), workloads, write_breakdown })
    }
}

/// Removes the scratch images of runs that were killed: those whose holder has died. A clone or a renamed one is somebody's.
fn remove_leftovers(cluster: &mut Cluster, pool: &Pool, context: &dyn Context) -> Result<(), Error> {
    for image in
        cluster.images()?.iter().filter(|image| image.pool == pool.id && image.name.starts_with(PREFIX))
    {
        let hold = cluster.range(&key::hold(image.id))?;
        let is_dead = !hold.is_empty() && hold.iter().all(|item| item.key != key::holder_alive(image.id));
        if is_dead && cluster.options(image.id)?.labels.get(LABEL) == Some(&image.name) {
            match cluster.forget_image(image) {
                Ok(()) => context.note(&format!("removed {}, which an earlier run has left", image.name)),
                Err(error) => context.note(&format!("{} is left from an earlier run: {error}", image.name)),
            }
        }
    }
    Ok(())
}
