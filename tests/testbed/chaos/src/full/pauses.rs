//! The guest's longest wait when hosts return and die, and in a split.

use super::figures::Unit;
use super::guest::{Observed, Pace};
use super::{Bench, COPIES, Row};
use crate::error::ChaosError;
use crate::load::BLOCK;
use crate::rig::POOL;
use crate::trials::Kind;
use admin_reports::health::ClusterStatus;
use std::time::Duration;
use support_os::deadline::Stopwatch;

/// The longest that the guest may wait while no host dies.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(500);
/// The longest time from open slices to serving, after all nodes were killed.
const SERVING_MAX: Duration = Duration::from_secs(3);
/// The bytes that may be recovered for each byte of the blocks that a host has missed.
const RECOVERED_RATIO_MAX: f64 = 1.5;
/// The host that catches up while another dies has missed one in this many of the writes.
const OVERLAP_WRITES_DIVISOR: u64 = 10;
/// How often the cluster is looked at while copies are made.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Recovery has its default share for this long, and then goes first. On CPUs that it shares with the guest it would take hours.
const DEFAULT_SHARE_FOR: Duration = Duration::from_secs(15);

/// The host that misses writes.
const ABSENT_NODE: usize = 2;
/// The host that dies while that one catches up.
const DYING_NODE: usize = 1;

impl Bench<'_> {
    pub(super) fn measure_return(&mut self) -> Result<(), ChaosError> {
        self.say(&format!("a host misses {} writes", self.plan.writes));
        let changed = self.fall_behind(self.plan.writes)?;
        let recovered_before = self.recovered_bytes()?;

        self.guest.start(&mut self.rig, Pace::Steady)?;
        let opening = Stopwatch::start();
        self.rig.start_nodes(&[ABSENT_NODE])?;
        self.record_time(Row::Return, "start of the node", opening.elapsed(), None)?;

        let catching_up = Stopwatch::start();
        self.wait_whole()?;
        self.record_time(Row::Return, "from there to a clean pool", catching_up.elapsed(), None)?;
        self.rig.settle()?;
        let observed = self.record_wait(Row::Return, Some(WAIT_MAX))?;

        let recovered = self.recovered_bytes()?.saturating_sub(recovered_before);
        if recovered == 0 {
            return Err(ChaosError::Demand("the host has caught up, but no bytes count as recovered".into()));
        }
        let ratio = recovered as f64 / ((changed + observed.blocks_written) * BLOCK) as f64;
        let what = "bytes recovered, to those changed";
        self.record(Row::Return, what, ratio, Unit::Ratio, Some(RECOVERED_RATIO_MAX))
    }

    pub(super) fn measure_death(&mut self) -> Result<(), ChaosError> {
        // This death takes longest: the election waits until the kernel has freed the process's memory, and closed its sockets.
        let victim = self.rig.meta_leader()?;
        self.say(&format!("node {}, which leads the metadata, dies under writes", victim + 1));

        self.guest.start(&mut self.rig, Pace::Saturating)?;
        self.observe_death(Row::Death, victim)
    }

    pub(super) fn measure_overlap(&mut self) -> Result<(), ChaosError> {
        self.say("a host dies while another one catches up");
        self.fall_behind(self.plan.writes.div_ceil(OVERLAP_WRITES_DIVISOR))?;

        // Recovery is held back until the last moment, so that it has begun and not ended, however little there is to do.
        self.rig.command(&["set", "recovery_rate", "1MiB"])?;
        let recovered_before = self.recovered_bytes()?;
        self.rig.start_nodes(&[ABSENT_NODE])?;
        self.poll_until("recovery to begin", |bench| Ok(bench.recovered_bytes()? > recovered_before))?;
        self.guest.start(&mut self.rig, Pace::Saturating)?;
        self.rig.command(&["unset", "recovery_rate"])?;

        if self.is_whole()? {
            return Err(ChaosError::Demand("the host has caught up too soon: give more --writes".into()));
        }
        self.observe_death(Row::Overlap, DYING_NODE)
    }

    /// Kills a node beside the running guest, and afterwards brings it back.
    fn observe_death(&mut self, row: Row, victim: usize) -> Result<(), ChaosError> {
        let ending = Stopwatch::start();
        self.rig.kill(victim)?;
        let ended_after = ending.elapsed();
        self.rig.wait_replaced(victim)?;

        self.record_wait(row, Kind::Kill.limit())?;
        self.record_time(row, "the kernel's time to end the process", ended_after, None)?;

        self.rig.start_nodes(&[victim])?;
        self.wait_whole()?;
        self.rig.settle()
    }

    pub(super) fn measure_kill(&mut self) -> Result<(), ChaosError> {
        self.say("all nodes are killed under writes");
        let nodes = self.rig.running();
        self.guest.start(&mut self.rig, Pace::Saturating)?;
        for &index in &nodes {
            self.rig.kill(index)?;
        }

        let opening = Stopwatch::start();
        self.rig.start_nodes(&nodes)?;
        let opened_after = opening.elapsed();

        let open = Stopwatch::start();
        self.guest.stop(&mut self.rig)?;
        let serving_after = open.elapsed();

        // Two nodes may have served before the third was open, and pause again for that one.
        self.guest.start(&mut self.rig, Pace::Steady)?;
        self.record_time(Row::Kill, "start of the nodes", opened_after, None)?;
        self.record_time(Row::Kill, "from open slices to serving", serving_after, Some(SERVING_MAX))?;
        self.wait_whole()?;
        self.rig.settle()?;
        self.record_wait(Row::Kill, Some(SERVING_MAX))?;
        Ok(())
    }

    pub(super) fn measure_split(&mut self) -> Result<(), ChaosError> {
        let pgs = 2 * self.pg_count()?;
        self.say(&format!("the pool is split into {pgs} placement groups"));

        self.guest.start(&mut self.rig, Pace::Steady)?;
        self.rig.command(&["pool", "set", POOL, "--pgs", &pgs.to_string()])?;
        self.wait_whole()?;
        self.rig.settle()?;
        self.record_wait(Row::Split, Some(WAIT_MAX))?;
        Ok(())
    }

    /// Kills a node and writes without it. Returns the number of blocks that it has missed.
    fn fall_behind(&mut self, writes: u64) -> Result<u64, ChaosError> {
        self.rig.kill(ABSENT_NODE)?;
        self.rig.wait_replaced(ABSENT_NODE)?;
        self.write_randomly(writes)
    }

    /// What the running nodes have sent for recovery since their start.
    fn recovered_bytes(&self) -> Result<u64, ChaosError> {
        let of_node = |index| self.rig.data_core_metric(index, "drystone_recovered_bytes_total");
        self.rig.running().into_iter().map(of_node).sum()
    }

    /// Stops the guest, records its longest wait, and checks what it has read.
    pub(super) fn record_wait(&mut self, row: Row, limit: Option<Duration>) -> Result<Observed, ChaosError> {
        let observed = self.guest.stop(&mut self.rig)?;
        self.record_time(row, "longest wait", observed.longest_wait, limit)?;
        self.guest.verify()?;

        if limit.is_some_and(|limit| observed.longest_wait > limit) {
            self.say(&format!("that wait ended at {} ms of Unix time", observed.longest_wait_end_ms));
            self.keep_logs();
        }
        Ok(observed)
    }

    /// Whether every placement group has all its copies where placement wants them, and says so.
    pub(super) fn is_whole(&mut self) -> Result<bool, ChaosError> {
        self.guest.check()?;
        if !self.rig.records()?.values().all(|record| record.is_whole(COPIES)) {
            return Ok(false);
        }
        Ok(ClusterStatus::read(&mut self.rig.admin)?.is_clean())
    }

    pub(super) fn wait_whole(&mut self) -> Result<(), ChaosError> {
        self.recover_until("the pool to have all its copies", Self::is_whole)
    }

    /// Waits while copies are made, under both preferences if that takes long.
    pub(super) fn recover_until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&mut Self) -> Result<bool, ChaosError>,
    ) -> Result<(), ChaosError> {
        let watch = Stopwatch::start();
        self.poll_until(what, |bench| Ok(holds(bench)? || watch.elapsed() >= DEFAULT_SHARE_FOR))?;
        if holds(self)? {
            return Ok(());
        }

        self.rig.command(&["set", "prefer", "recovery"])?;
        self.poll_until(what, holds)?;
        self.rig.command(&["set", "prefer", "clients"])?;
        Ok(())
    }

    /// Like `Rig::wait_until`, but it looks seldom, since looking takes CPU time from what is measured.
    fn poll_until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&mut Self) -> Result<bool, ChaosError>,
    ) -> Result<(), ChaosError> {
        let watch = Stopwatch::start();
        while !holds(self)? {
            if watch.elapsed() > self.rig.timeout {
                let summary = ClusterStatus::read(&mut self.rig.admin)?.summary();
                return Err(
                    admin_cluster::Error::timed_out(format!("{what} ({summary})"), self.rig.timeout).into()
                );
            }
            self.rig.hold(POLL_INTERVAL)?;
        }
        Ok(())
    }
}
