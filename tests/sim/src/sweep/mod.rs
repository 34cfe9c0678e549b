//! The sweep: each fault of one host's drives in turn, during each ordinary outage.
//!
//! Random seeds seldom meet one particular block during one particular outage, so these cases are listed. A `Scene` is a small aged
//! cluster and an outage. It runs the same way up to the moment of the damage, so one run lists its blocks (`blocks`) and what can
//! happen to them (`fault`). Each `Case` continues from there (`script`, `injection`) and is judged (`judge`) by what it may cost
//! (`allowance`). The cases of a scene share as much of their runs as they can (`batch`).

mod allowance;
mod batch;
mod blocks;
mod client;
mod fault;
pub(crate) mod fork;
pub mod harness;
mod injection;
mod judge;
mod script;

pub use blocks::Role;
pub use judge::CaseOutcome;

use crate::run::{Planted, STEPS_MAX};
use crate::world::Over;
use fault::Fault;
use harness::{Guarded, SweepCase, SweepScene, Verdict};
use injection::Injection;
use script::{Script, Stage};
use std::fmt;

/// The orders in which three hosts can boot.
const BOOT_ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

/// How the pool stores its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Layout {
    /// Replicated, on flash.
    Copies(u8),
    /// Erasure-coded as 2+1.
    Coded,
    /// Three copies on hard disks with an SSD in front.
    Pairs,
}

impl Layout {
    const ALL: [Self; 5] = [Self::Copies(1), Self::Copies(2), Self::Copies(3), Self::Coded, Self::Pairs];

    /// The members of a placement group.
    fn width(self) -> u8 {
        if let Self::Copies(copies) = self { copies } else { 3 }
    }

    /// The members that it can lose.
    fn redundancy(self) -> u8 {
        if self == Self::Coded { 1 } else { self.width() - 1 }
    }
}

/// What another host does while the block decays. Clients write while it is away.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Absence {
    /// It stays.
    None,
    /// It is stopped in order, and returns before its copies move.
    Maintenance,
    /// It dies, a spare host takes its copies, and then it returns.
    Out,
}

/// A cluster and an outage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scene {
    layout: Layout,
    /// The member whose host has the bad block. The first is the primary.
    victim: usize,
    absence: Absence,
    /// After the damage all hosts lose power, and boot in this order.
    boot_order: Option<[usize; 3]>,
    /// The last of them comes minutes after the others, not seconds.
    boots_late: bool,
}

impl SweepScene for Scene {
    type Case = Case;

    fn all() -> Vec<Self> {
        let mut outages = vec![(Absence::None, None), (Absence::Maintenance, None), (Absence::Out, None)];
        for order in BOOT_ORDERS {
            outages.push((Absence::None, Some(order)));
            outages.push((Absence::Maintenance, Some(order)));
        }

        let mut scenes = Vec::new();
        for layout in Layout::ALL {
            // Replicas differ only in being the primary or not. Each shard is different.
            let victims = if layout == Layout::Coded { layout.width() } else { layout.width().min(2) };
            for victim in 0..usize::from(victims) {
                for &(absence, boot_order) in &outages {
                    let scene = Self { layout, victim, absence, boot_order, boots_late: false };
                    scenes.push(scene);
                    // These take long, so each host is late after just one order of the others.
                    if boot_order.is_some_and(|[first, second, _]| first < second) {
                        scenes.push(Self { boots_late: true, ..scene });
                    }
                }
            }
        }
        scenes
    }

    /// A number that rises by one with the next order of booting, and also with the next member or layout.
    fn turn(self) -> usize {
        let mut earlier = Vec::from_iter(Self::all().into_iter().take_while(|scene| *scene != self));
        earlier.retain(|scene| scene.absence == self.absence && scene.boots_late == self.boots_late);

        let is_same_member = |scene: &Self| scene.layout == self.layout && scene.victim == self.victim;
        earlier.iter().filter(|scene| is_same_member(scene) || scene.boot_order == self.boot_order).count()
    }

    fn cases(self) -> Result<Vec<Case>, String> {
        self.play(None, |script| Ok(self.cases_of(script)))
    }

    fn run_cases(
        self,
        choose: impl FnOnce(Vec<Case>) -> Vec<Case>,
        mut report: impl FnMut(&[Case], Verdict<CaseOutcome>),
    ) -> Result<(), String> {
        fork::prepare();
        self.play(None, |script| {
            let faults = choose(self.cases_of(script)).into_iter().map(|case| case.fault).collect();
            batch::run(script, faults, |faults, verdict| {
                report(&Vec::from_iter(faults.iter().map(|&fault| Case { scene: self, fault })), verdict);
            })
        })
    }
}

impl Scene {
    fn cases_of(self, script: &Script) -> Vec<Case> {
        script.faults().into_iter().map(|fault| Case { scene: self, fault }).collect()
    }

    /// Runs up to the moment of the damage, and continues with `rest`.
    fn play<T>(
        self,
        planted: Option<Planted>,
        rest: impl FnOnce(&mut Script) -> Result<T, Over>,
    ) -> Result<T, String> {
        sim_env::steps::begin_run(STEPS_MAX);
        Script::new(self, planted).guarded(|script| script.before_damage().and_then(|()| rest(script)))
    }
}

impl fmt::Display for Scene {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.layout {
            Layout::Copies(copies) => write!(f, "copies-{copies}")?,
            Layout::Coded => write!(f, "coded")?,
            Layout::Pairs => write!(f, "pairs")?,
        }

        let absence = match self.absence {
            Absence::None => "all-up",
            Absence::Maintenance => "maintenance",
            Absence::Out => "out",
        };
        write!(f, "/member-{}/{absence}", self.victim)?;

        let boot = if self.boots_late { "late" } else { "boot" };
        match self.boot_order {
            Some([first, second, third]) => write!(f, "/{boot}-{first}{second}{third}"),
            None => write!(f, "/no-cut"),
        }
    }
}

/// One fault in a scene.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    scene: Scene,
    fault: Fault,
}

impl SweepCase for Case {
    type Role = Role;
    type Outcome = CaseOutcome;

    fn role(self) -> Role {
        self.fault.role()
    }

    fn kind(self) -> String {
        self.fault.kind()
    }

    fn run_alone(self, planted: Option<Planted>) -> Verdict<CaseOutcome> {
        let verdict = self.scene.play(planted, |script| {
            let in_use = script.blocks_in_use();
            let injection = Injection::plan(script, self.fault, &in_use);
            for stage in Stage::ALL.into_iter().filter(|stage| *stage < injection.stage) {
                script.play_stage(stage, None)?;
            }
            Ok(injection.run(script))
        });
        verdict.unwrap_or_else(Verdict::aborted)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.scene, self.fault)
    }
}
