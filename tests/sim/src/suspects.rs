//! A client beside a drive that turns slow or stutters: how soon it has its rate back, and whether the drive returns when it is well.

use crate::fairness::{Hardware, Job, Progress, options};
use crate::options::Options;
use crate::world::{Over, World};
use sim_env::clock::{MS, Nanos, SEC};

/// Slow for flash, so that a minute of load takes few events.
const HARDWARE: Hardware = Hardware { core_mb_s: 4_000, drive_mb_s: 1_000, drive_us: 1_000 };
/// The seconds for which the rate is measured beside the bad drive.
const BAD_SECONDS: u64 = 40;
/// The time in which a drive that is well again must lead PGs again.
const RETURN_LIMIT_NS: Nanos = 120 * SEC;

/// What is wrong with the drive.
#[derive(Clone, Copy, Debug)]
pub enum Ailment {
    /// Each operation takes this many times as long.
    Slow(u64),
    /// It is as fast as ever between its pauses.
    Stutters {
        /// The length of a pause.
        pause_ms: u64,
        /// The time from one pause's start to the next one's.
        period_s: u64,
    },
}

impl World {
    fn operations_in_a_second(&mut self, tenant: &Progress) -> Result<u64, Over> {
        let began = self.cluster.universe.now;
        let before = tenant.done.get();
        self.pass(SEC)?;
        Ok((tenant.done.get() - before) * SEC / (self.cluster.universe.now - began))
    }

    fn run_beside(&mut self, ailment: Ailment, job: Job) -> Result<Vec<u64>, Over> {
        self.set_up()?;
        let tenant = self.start_tenant(0)?;
        tenant.job.set(Some(job));
        self.pass(2 * SEC)?;
        let sound_rate = self.operations_in_a_second(&tenant)?;

        let id = self.cluster.nodes[0].disks[0];
        let mut percents = Vec::new();
        for second in 0..BAD_SECONDS {
            let now = self.cluster.universe.now;
            let disk = &mut self.cluster.universe.disks[id];
            match ailment {
                Ailment::Slow(factor) => disk.slow = (now + 2 * SEC, factor),
                Ailment::Stutters { pause_ms, period_s } if second.is_multiple_of(period_s) => {
                    disk.hangs_until = now + pause_ms * MS
                }
                Ailment::Stutters { .. } => {}
            }
            percents.push(self.operations_in_a_second(&tenant)? * 100 / sound_rate);
        }

        tenant.job.set(None);
        let slice = self.cluster.nodes[0].layouts[0].slices[0].slice;
        self.until(RETURN_LIMIT_NS, "the drive to lead again", |cluster| {
            let leads = cluster.board.borrow().pgs().iter().any(|(_, record)| record.primary == Some(slice));
            (!leads).then(String::new)
        })?;
        Ok(percents)
    }
}

/// The percentage of its rate that a job has in each second after one drive has turned bad, with three copies on hosts of one
/// drive each. The error lists violations.
pub fn rates_beside(seed: u64, hosts: usize, ailment: Ailment, job: Job) -> Result<Vec<u64>, Vec<String>> {
    let mut world = World::new(Options { nodes: hosts, slices: 2, ..options(seed, HARDWARE) }, None, None);
    world.run_beside(ailment, job).map_err(|Over| world.violations)
}
