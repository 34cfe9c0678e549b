//! The sweep of healing: what a cluster does by itself after a fault must do no harm.
//!
//! A `Scene` is a few hosts with one pool, filled to some level by a guest (`scene`, `guest`, `script`). Each `Case` forks from it. One
//! disk or host has a fault (`fault`). Then either a second one dies (`two_faults`), or an administrator has to find the way out of a
//! full pool (`full`). `judge` has what both demand, and `claims` compares the sentences of `status` with the cluster.

mod claims;
mod fault;
mod full;
mod guest;
mod judge;
mod loan;
mod scene;
mod script;
mod two_faults;

pub use fault::Role;
pub use judge::CaseOutcome;
pub use scene::Scene;

use crate::run::{Planted, STEPS_MAX};
use crate::sweep::harness::{Guarded, SweepCase, SweepScene, Verdict, run_each_forked};
use fault::Fault;
use full::Shortage;
use scene::Contents;
use script::Script;
use std::fmt;

/// Runs a scene up to the moment of the fault.
fn warm_up(scene: Scene, planted: Option<Planted>) -> Result<Script, String> {
    sim_env::steps::begin_run(STEPS_MAX);
    let mut script = Script::new(scene, planted);
    script.guarded(Script::fill)?;
    Ok(script)
}

impl SweepScene for Scene {
    type Case = Case;

    fn all() -> Vec<Self> {
        scene::all()
    }

    fn cases(self) -> Result<Vec<Case>, String> {
        let plots: Vec<Plot> = match self.contents {
            Contents::Plain => Fault::all_in(self).into_iter().map(Plot::TwoFaults).collect(),
            Contents::Mixed => Shortage::all_in(self).into_iter().map(Plot::Full).collect(),
        };
        Ok(plots.into_iter().map(|plot| Case { scene: self, plot }).collect())
    }

    fn run_cases(
        self,
        choose: impl FnOnce(Vec<Case>) -> Vec<Case>,
        report: impl FnMut(&[Case], Verdict<CaseOutcome>),
    ) -> Result<(), String> {
        run_each_forked(choose(self.cases()?), || warm_up(self, None), Case::run_in, report)
    }
}

#[derive(Clone, Copy, Debug)]
enum Plot {
    TwoFaults(Fault),
    Full(Shortage),
}

/// One fault in a scene, and what follows it.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    scene: Scene,
    plot: Plot,
}

impl Case {
    fn run_in(self, script: &mut Script) -> Verdict<CaseOutcome> {
        script.verdict_of(|script| match self.plot {
            Plot::TwoFaults(fault) => two_faults::run(script, fault),
            Plot::Full(shortage) => full::run(script, shortage),
        })
    }
}

impl SweepCase for Case {
    type Role = Role;
    type Outcome = CaseOutcome;

    fn role(self) -> Role {
        match self.plot {
            Plot::TwoFaults(fault) => fault.part.role(),
            Plot::Full(shortage) => shortage.part.role(),
        }
    }

    fn kind(self) -> String {
        match self.plot {
            Plot::TwoFaults(fault) => fault.kind.name().to_owned(),
            Plot::Full(shortage) => shortage.outage.name().to_owned(),
        }
    }

    fn run_alone(self, planted: Option<Planted>) -> Verdict<CaseOutcome> {
        warm_up(self.scene, planted).map_or_else(Verdict::aborted, |mut script| self.run_in(&mut script))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, then) = match self.plot {
            Plot::TwoFaults(fault) => (fault.part, fault.second.to_string()),
            Plot::Full(shortage) => (shortage.part, shortage.first.name().to_owned()),
        };
        write!(f, "{}/{part}/then-{then}/{}", self.scene, self.kind())
    }
}
