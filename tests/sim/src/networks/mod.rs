//! The sweep of networks: each fault of a link or a host's port in turn, and each host that is paused or has a stalled root disk.
//!
//! A `Scene` is a small cluster under the load of a few guests (`scene`, `guest`, `script`). Each `Case` forks from it, suffers one fault
//! (`fault`), and is repaired. `parts` works out which hosts could continue, and `judge` demands that they do.

mod fault;
mod guest;
mod judge;
mod parts;
mod scene;
mod script;

pub use fault::Role;
pub use judge::CaseOutcome;
pub use scene::Scene;

use crate::run::{Planted, STEPS_MAX};
use crate::sweep::harness::{Guarded, SweepCase, SweepScene, Verdict, run_each_forked};
use fault::Fault;
use script::Script;
use std::fmt;

/// Runs a scene up to the moment of the fault.
fn warm_up(scene: Scene, planted: Option<Planted>) -> Result<Script, String> {
    sim_env::steps::begin_run(STEPS_MAX);
    let mut script = Script::new(scene, planted);
    script.guarded(Script::warm_up)?;
    Ok(script)
}

impl SweepScene for Scene {
    type Case = Case;

    fn all() -> Vec<Self> {
        scene::all()
    }

    fn cases(self) -> Result<Vec<Case>, String> {
        Ok(Fault::all_in(self).into_iter().map(|fault| Case { scene: self, fault }).collect())
    }

    fn run_cases(
        self,
        choose: impl FnOnce(Vec<Case>) -> Vec<Case>,
        report: impl FnMut(&[Case], Verdict<CaseOutcome>),
    ) -> Result<(), String> {
        run_each_forked(choose(self.cases()?), || warm_up(self, None), Case::run_in, report)
    }
}

/// One fault in a scene.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    scene: Scene,
    fault: Fault,
}

impl Case {
    fn run_in(self, script: &mut Script) -> Verdict<CaseOutcome> {
        script.verdict_of(|script| judge::run(script, self.fault))
    }
}

impl SweepCase for Case {
    type Role = Role;
    type Outcome = CaseOutcome;

    fn role(self) -> Role {
        self.fault.target.role()
    }

    fn kind(self) -> String {
        self.fault.kind.name().to_owned()
    }

    fn run_alone(self, planted: Option<Planted>) -> Verdict<CaseOutcome> {
        warm_up(self.scene, planted).map_or_else(Verdict::aborted, |mut script| self.run_in(&mut script))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.scene, self.fault.target, self.fault.kind.name())
    }
}
