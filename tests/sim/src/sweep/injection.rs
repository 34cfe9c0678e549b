//! A fault as it is worked out at the moment of the damage: what it does to the disks, and what it may cost.

use super::allowance::Allowance;
use super::blocks::{Block, Role};
use super::fault::Fault;
use super::harness::{Guarded, Verdict};
use super::judge::CaseOutcome;
use super::script::{Script, Stage};
use crate::world::Over;
use sim_env::disk::{DamageSet, SimDisk};

pub(super) struct Injection {
    /// It takes place just before this stage.
    pub(super) stage: Stage,
    fault: Fault,
    /// For each disk.
    damage: Vec<DamageSet>,
    /// The blocks in use that are damaged.
    touched: Vec<Block>,
    allowance: Allowance,
}

impl Injection {
    /// Leaves the cluster as it was.
    pub(super) fn plan(script: &mut Script, fault: Fault, in_use: &[Block]) -> Self {
        fault.damage(&mut script.world.cluster, in_use);
        let mut touched = in_use.to_vec();
        touched.retain(|block| block.role != Role::BareIndex && block.is_damaged(&script.world.cluster));
        let allowance = Allowance::of(script, fault, &touched);
        let damage = script.world.cluster.universe.disks.iter_mut().map(SimDisk::take_damage).collect();

        let stage = match (fault, script.boot_of_victim()) {
            (Fault::Rollback { .. }, Some(boot)) => boot,
            _ => Stage::PowerCut,
        };
        Self { stage, fault, damage, touched, allowance }
    }

    /// Whether it changes only how some blocks read.
    pub(super) fn is_at_rest(&self) -> bool {
        !matches!(self.fault, Fault::Rollback { .. })
    }

    /// Whether both leave the same disks, and are judged alike.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.is_at_rest()
            && other.is_at_rest()
            && self.damage == other.damage
            && self.allowance == other.allowance
    }

    /// Whether the run so far would have been the same with it. The disks must record their accesses.
    pub(super) fn is_latent(&self, script: &Script) -> bool {
        let mut disks = script.world.cluster.universe.disks.iter().zip(&self.damage);
        self.is_at_rest() && !disks.any(|(disk, damage)| disk.has_accessed(damage))
    }

    /// Injects it into a script that has come to its stage, plays the rest, and judges.
    pub(super) fn run(&self, script: &mut Script) -> Verdict<CaseOutcome> {
        script.verdict_of(|script| self.play(script))
    }

    fn play(&self, script: &mut Script) -> Result<CaseOutcome, Over> {
        for (disk, damage) in script.world.cluster.universe.disks.iter_mut().zip(&self.damage) {
            disk.apply_damage(damage);
        }
        if let Fault::Rollback { disk, write, .. } = self.fault {
            script.roll_back(disk, write)?;
        }

        for stage in Stage::ALL.into_iter().filter(|stage| *stage >= self.stage) {
            script.play_stage(stage, Some(self.fault))?;
        }
        script.judge(&self.allowance, &self.touched)
    }
}
