//! The guest whose waits are measured. It reads and writes in all placement groups, and every read is checked against the history
//! of its block since the cluster began.

use crate::error::ChaosError;
use crate::history::{self, Access, Event};
use crate::load::{Layout, Load, LoadPlan, Sharing, Timeline, Tolerance, read_back};
use crate::rig::{POOL, Rig};
use crate::rng::Rng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Enough to have some in each of the 128 placement groups that the split leaves.
const BLOCKS: u64 = 2048;
/// A round has this many operations for each placement group, so it almost certainly meets all of them.
const ROUND_OPERATIONS_PER_PG: u64 = 16;
/// Operations after which the clients are taken to be at work.
const WARM_UP_OPERATIONS: u64 = 200;

/// Each client writes blocks of its own, because a write may take effect twice when all nodes are killed.
const PLAN: LoadPlan = LoadPlan {
    image: "guest",
    blocks: BLOCKS,
    layout: Layout::Striped,
    clients: 2,
    depth: 16,
    rate: 500,
    sharing: Sharing::OwnBlocks,
    tolerance: Tolerance::Nothing,
};
/// A rate that no client reaches.
const UNLIMITED_RATE: u64 = 1_000_000;

/// How busy the guest is.
#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// It comes to each placement group several times a second, and leaves the CPUs to the nodes.
    Steady,
    /// It always has writes in flight.
    Saturating,
}

/// What the guest met between its start and its stop.
pub struct Observed {
    pub longest_wait: Duration,
    /// When that ended, in milliseconds of Unix time.
    pub longest_wait_end_ms: u64,
    /// The different blocks that it wrote.
    pub blocks_written: u64,
}

pub struct Guest {
    load: Option<Load>,
    timeline: Arc<Timeline>,
    events: Vec<Event>,
    rng: Rng,
}

impl Guest {
    /// Creates the guest's image.
    pub fn create(rig: &mut Rig, rng: Rng) -> Result<Self, ChaosError> {
        rig.admin.create_image(PLAN.image, POOL, PLAN.layout.offset(PLAN.blocks))?;
        Ok(Self { load: None, timeline: Arc::default(), events: Vec::new(), rng })
    }

    /// Starts the guest, and waits until it is at work. All waits count from its first operation on.
    pub fn start(&mut self, rig: &mut Rig, pace: Pace) -> Result<(), ChaosError> {
        let plan = match pace {
            Pace::Steady => PLAN,
            Pace::Saturating => LoadPlan { rate: UNLIMITED_RATE, ..PLAN },
        };
        self.load = Some(Load::start(&plan, self.timeline.clone(), &rig.controls(), &mut self.rng)?);
        self.wait_for_answers(rig, WARM_UP_OPERATIONS)
    }

    /// The error of a client that has given up.
    pub fn check(&mut self) -> Result<(), ChaosError> {
        self.load.as_mut().and_then(Load::failure).map_or(Ok(()), Err)
    }

    fn wait_for_answers(&mut self, rig: &mut Rig, count: u64) -> Result<(), ChaosError> {
        let until = self.timeline.answered() + count;
        rig.wait_until("the guest's operations to continue", |_| {
            self.check()?;
            Ok(self.timeline.answered() >= until)
        })
    }

    /// Lets the guest come to every placement group once more, and waits until all its operations have ended.
    pub fn stop(&mut self, rig: &mut Rig) -> Result<Observed, ChaosError> {
        let pgs = rig.admin.pool(POOL)?.pg_count;
        self.wait_for_answers(rig, ROUND_OPERATIONS_PER_PG * u64::from(pgs))?;
        let events = self.load.take().map_or(Ok(Vec::new()), Load::finish)?;

        let writes = events.iter().filter(|event| event.access == Access::Write);
        let written: BTreeSet<u32> = writes.map(|event| event.block).collect();
        self.events.extend(events);
        Ok(Observed {
            longest_wait: self.timeline.take_slowest(),
            longest_wait_end_ms: self.timeline.slowest_end_ms(),
            blocks_written: written.len() as u64,
        })
    }

    /// Checks the history of every block so far. The guest must be stopped.
    pub fn verify(&self) -> Result<(), ChaosError> {
        history::check(self.events.clone()).map_err(|(violation, _)| violation.into())
    }

    /// Reads every block a last time, and checks its history.
    pub fn finish(&mut self, rig: &Rig) -> Result<(), ChaosError> {
        self.events.extend(read_back(&PLAN, &self.timeline, &rig.controls())?);
        self.verify()
    }
}
