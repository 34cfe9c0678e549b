//! A scene of the demonstration: a second fio writes to an erasure-coded pool while the node dies.

use super::{Demo, PGS};
use crate::fio::{FioJob, FioRun};
use admin_cluster::Error;
use meta::txn::PoolSpec;
use wire::shard::Code;

const POOL: &str = "cold";
const IMAGE: &str = "archive";
/// At this rate, writing and reading it lasts as long as the run on three copies.
const IMAGE_BYTES: u64 = 32 << 20;
const RATE: u64 = 1024;

fn job(name: &str, flags: &[&str]) -> FioJob {
    super::verified(name, 32, IMAGE_BYTES, flags)
}

impl Demo<'_> {
    /// Makes the pool, and starts the writes. Blocks are read back as they go, so that some are decoded.
    pub(super) fn begin_coded_writes(&mut self) -> Result<FioRun, Error> {
        self.cluster.create_pool(&PoolSpec {
            code: Code::new(2, 1).ok(),
            pg_count: Some(PGS),
            ..PoolSpec::new(POOL, 3)
        })?;
        self.wait_clean("the coded pool's placement groups")?;
        self.cluster.create_image(IMAGE, POOL, IMAGE_BYTES)?;
        self.say(&format!("pool {POOL} is erasure-coded 2+1, in half the space of three copies; fio writes to its image {IMAGE}"))?;
        self.aim_at(IMAGE);
        let run = job("coded", &[&format!("--rate_iops={RATE}"), "--verify_backlog=256"])
            .spawn(&self.target, self.dir.path());
        self.aim_at(super::IMAGE);
        run
    }

    /// Waits for their end.
    pub(super) fn end_coded_writes(&mut self, run: FioRun) -> Result<(), Error> {
        let result = self.wait_for_fio("coded", run, |_, _| Ok(()))?;
        self.say(&format!(
            "      the same on the 2+1 pool: {} operations, all verified, the longest took {:.0} ms",
            result.ios,
            result.longest.as_secs_f64() * 1e3
        ))
    }

    /// Reads everything again, now also from the shards that were rebuilt.
    pub(super) fn verify_coded_writes(&mut self) -> Result<(), Error> {
        self.aim_at(IMAGE);
        let blocks = self.fio(&FioJob { rw: "read", ..job("coded-again", &[]) }, |_, _| Ok(()))?.ios;
        self.aim_at(super::IMAGE);
        self.say(&format!("      {IMAGE} with its rebuilt shards: {blocks} blocks verified"))
    }
}
