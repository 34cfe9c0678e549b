//! What is demanded in every case, of what the guest and the administrator see.
//!
//! Each complaint begins with the name of its rule. `docs/internals/simulator.md` has the rules.

use super::claims;
use super::script::Script;
use crate::stalls::problems_of;
use crate::world::Over;
use engine_control::pg_tally::missing_copies;
use serde::{Deserialize, Serialize};
use sim_env::clock::{MS, Nanos, SEC};

/// A request that waits for longer hangs. A disk that ends nothing is given up after ten seconds.
pub(super) const HANG_NS: Nanos = 15 * SEC;
/// The cluster has done what it will do when no PG has changed for this long.
pub(super) const QUIET_S: u64 = 6;
pub(super) const SETTLE_LIMIT_S: u64 = 240;
/// How long a host is away for a reboot, and a dead part takes to be noticed.
pub(super) const OUTAGE_S: u64 = 4;
const READ_BACK_LIMIT_S: u64 = 120;

/// How a case has ended rightly, going by its first fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CaseOutcome {
    /// All PGs had all their copies again.
    Healed,
    /// Some lacked one, and `status` said why.
    Degraded,
    /// The drain was refused.
    Refused,
}

/// Plays the case that `plot` describes.
pub(super) struct Judge<'a, Plot> {
    pub(super) script: &'a mut Script,
    pub(super) plot: Plot,
    /// What is being played, for complaints.
    pub(super) stage: &'static str,
}

impl<Plot> Judge<'_, Plot> {
    pub(super) fn require(
        &mut self,
        holds: bool,
        rule: &str,
        why: impl FnOnce() -> String,
    ) -> Result<(), Over> {
        if holds {
            Ok(())
        } else {
            Err(self.script.fail(format!("{rule}: during {}, {}", self.stage, why())))
        }
    }

    pub(super) fn status(&self) -> String {
        let problems = problems_of(&self.script.world.cluster).into_iter();
        Vec::from_iter(problems.map(|problem| format!("{} ({})", problem.sentence, problem.remedy)))
            .join("; ")
    }

    /// Lets a second pass, in which the guest has to be served.
    pub(super) fn serve_second(&mut self) -> Result<(), Over> {
        self.script.pass_second()?;
        let wait_ns = std::mem::take(&mut self.script.guest.borrow_mut().longest_wait_ns);
        let status = if wait_ns > HANG_NS { self.status() } else { String::new() };
        self.require(wait_ns <= HANG_NS, "hang", || {
            format!("a request has waited for {} ms: {status}", wait_ns / MS)
        })
    }

    pub(super) fn serve_for(&mut self, seconds: u64) -> Result<(), Over> {
        (0..seconds).try_for_each(|_| self.serve_second())
    }

    pub(super) fn degraded_pgs(&self) -> usize {
        let (view, _) = self.script.map();
        let pool = self.script.pool();
        self.script.records().iter().filter(|record| missing_copies(&view, &pool, record) > 0).count()
    }

    /// The cluster has to be at rest, so that the nodes' reports are current.
    pub(super) fn require_true_status(&mut self) -> Result<(), Over> {
        let untrue = claims::first_untrue(self.script);
        self.require(untrue.is_none(), "untrue", || untrue.unwrap_or_default())
    }

    fn begin_reading(&mut self) {
        let guest = &mut *self.script.guest.borrow_mut();
        if guest.is_done() {
            guest.to_read.extend(&guest.written);
        }
    }

    pub(super) fn read_back(&mut self) -> Result<(), Over> {
        self.stage = "the last reading";
        self.script.guest.borrow_mut().is_overwriting = false;
        while !self.script.guest.borrow().is_idle() {
            self.serve_second()?;
        }

        self.begin_reading();
        for _ in 0..READ_BACK_LIMIT_S {
            self.serve_second()?;
            if self.script.guest.borrow().is_idle() {
                return Ok(());
            }
        }
        self.require(false, "hang", || "the image is not read".to_owned())
    }
}
