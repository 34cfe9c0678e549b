//! The cases of a pool that is nearly full, or full: a part is rebooted or dies, and an administrator does what `status` advises.
//!
//! Each removal has to free its space, and in the end the pool has to have room and all its copies. No setting is changed. A dead part is
//! replaced only if `status` says that the pool cannot be placed without it.

mod contents;
mod link;
mod store;

pub(super) use contents::Belongings;

use super::fault::{Part, Role};
use super::judge::{CaseOutcome, Judge, OUTAGE_S, QUIET_S, SETTLE_LIMIT_S};
use super::scene::Scene;
use super::script::{OUT_AFTER_S, Script};
use crate::stalls::problems_of;
use crate::world::Over;
use contents::Removal;
use engine_control::problems::{Problem, ProblemKind};

/// The pauses between the looks at whether a removal has freed its space. Each look reads the indices of all primaries.
const FREEING_PAUSES_S: [u64; 5] = [4, 4, 8, 16, 32];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outage {
    Rebooted,
    Dead,
}

impl Outage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rebooted => "rebooted",
            Self::Dead => "dead",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Shortage {
    pub(super) part: Part,
    pub(super) outage: Outage,
    /// What the administrator tries first. The other removals follow in turn.
    pub(super) first: Removal,
}

impl Shortage {
    pub(super) fn all_in(scene: Scene) -> Vec<Self> {
        let mut all = Vec::new();
        for part in Part::all_in(scene) {
            for outage in [Outage::Rebooted, Outage::Dead] {
                if outage == Outage::Dead || part.role() == Role::Host {
                    all.extend(Removal::ALL.map(|first| Self { part, outage, first }));
                }
            }
        }
        all
    }
}

pub(super) fn run(script: &mut Script, shortage: Shortage) -> Result<CaseOutcome, Over> {
    let mut judge = Judge { script, plot: shortage, stage: "the outage" };
    judge.play_outage()?;
    judge.follow_advice()?;

    judge.script.verify_store()?;
    judge.read_back()?;
    Ok(CaseOutcome::Healed)
}

impl Judge<'_, Shortage> {
    fn play_outage(&mut self) -> Result<(), Over> {
        let Shortage { part, outage, .. } = self.plot;
        match outage {
            Outage::Rebooted => self.script.world.cluster.stop_node(part.host),
            Outage::Dead => self.script.kill(part),
        }
        self.serve_second()?;
        self.script.work_through_outage()?;

        self.serve_for(OUTAGE_S)?;
        match outage {
            Outage::Rebooted => self.script.world.cluster.bring_back(part.host),
            Outage::Dead => self.serve_for(OUT_AFTER_S)?,
        }
        Ok(())
    }

    /// Runs until the PGs stop changing. Recovery may then be waiting for room.
    fn come_to_rest(&mut self) -> Result<(), Over> {
        let mut quiet_s = 0;
        let mut before = None;
        for _ in 0..SETTLE_LIMIT_S {
            self.serve_second()?;
            let state = Some(self.script.records());

            quiet_s = if state == before { quiet_s + 1 } else { 0 };
            if quiet_s == QUIET_S {
                return Ok(());
            }
            before = state;
        }

        let status = self.status();
        self.require(false, "unsettled", || format!("the cluster does not come to rest: {status}"))
    }

    fn follow_advice(&mut self) -> Result<(), Over> {
        let first = self.plot.first;
        let in_turn = Removal::ALL.into_iter().cycle().skip_while(|removal| *removal != first);
        let mut removals = in_turn.take(Removal::ALL.len());

        loop {
            self.come_to_rest()?;
            self.require_true_status()?;

            let problems = problems_of(&self.script.world.cluster);
            let advises_removal = problems.iter().any(|problem| problem.remedy.contains("remove data"));
            let lacks_places = problems.iter().any(|problem| problem.kind == ProblemKind::PoolUnplaceable);

            if advises_removal
                && !self.spares_absent_host(&problems)
                && let Some(removal) = removals.next()
            {
                self.stage = removal.name();
                self.script.remove(removal)?;
                self.await_freeing()?;
            } else if lacks_places && let Some(&part) = self.script.dead.first() {
                self.stage = "the replacement";
                self.script.replace(part)?;
                self.serve_for(OUTAGE_S)?;
            } else {
                let status = self.status();
                let is_well = !advises_removal && self.degraded_pgs() == 0;
                return self.require(is_well, "stuck", || format!("all advice has been followed: {status}"));
            }
        }
    }

    /// Whether freeing has to wait: it would take the last protection from a host that is only down and has no successor, and no client
    /// lacks room yet.
    fn spares_absent_host(&self, problems: &[Problem]) -> bool {
        let has = |kind| problems.iter().any(|problem| problem.kind == kind);
        let has_no_spare_shard = self.script.pool().code.is_some() && has(ProblemKind::PoolUnplaceable);
        has_no_spare_shard && has(ProblemKind::NodeDown) && !has(ProblemKind::SlicesFull)
    }

    fn await_freeing(&mut self) -> Result<(), Over> {
        let mut unfreed = None;
        for pause_s in FREEING_PAUSES_S {
            self.serve_for(pause_s)?;
            unfreed = self.script.unfreed_object();
            if unfreed.is_none() {
                break;
            }
        }

        let status = self.status();
        self.require(unfreed.is_none(), "unfreed", || format!("{}: {status}", unfreed.unwrap_or_default()))
    }
}
