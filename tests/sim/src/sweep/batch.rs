//! Runs many faults of one scene, and computes only once what they have in common.
//!
//! The scene is played without damage. Each fault forks from that run just before the stage that first reads or changes one of its
//! blocks. Faults that leave the same disks share all of their run.
//!
//! # Invariants
//!
//! - Each case has the same trace and verdict as if it had run alone. `sim --sweep --twice` checks that.

use super::fault::Fault;
use super::fork::in_child;
use super::harness::{Guarded, Verdict};
use super::injection::Injection;
use super::judge::CaseOutcome;
use super::script::{Script, Stage};
use crate::world::Over;
use sim_env::disk::SimDisk;

/// Deferring costs up to two runs without damage, which fewer runs than this do not win back.
const DEFERRED_RUNS_MIN: usize = 4;

struct Run {
    injection: Injection,
    /// The faults that amount to it.
    faults: Vec<Fault>,
}

/// The script must be at the moment of the damage.
pub(super) fn run(
    script: &mut Script,
    faults: Vec<Fault>,
    mut report: impl FnMut(&[Fault], Verdict<CaseOutcome>),
) -> Result<(), Over> {
    let mut runs = distinct_runs(script, faults);
    if runs.iter().filter(|run| run.injection.is_at_rest()).count() >= DEFERRED_RUNS_MIN {
        defer(script, &mut runs)?;
    }

    for stage in Stage::ALL {
        for run in runs.iter().filter(|run| run.injection.stage == stage) {
            report(&run.faults, Verdict::forked(|| run.injection.run(script)));
        }
        if runs.iter().any(|run| run.injection.stage > stage) {
            script.play_stage(stage, None)?;
        }
    }
    Ok(())
}

fn distinct_runs(script: &mut Script, faults: Vec<Fault>) -> Vec<Run> {
    let in_use = script.blocks_in_use();
    let mut runs: Vec<Run> = Vec::new();
    for fault in faults {
        let injection = Injection::plan(script, fault, &in_use);
        match runs.iter_mut().find(|run| run.injection.is_same_as(&injection)) {
            Some(run) => run.faults.push(fault),
            None => runs.push(Run { injection, faults: vec![fault] }),
        }
    }
    runs
}

/// Moves each injection to the last stage before which it makes no difference.
fn defer(script: &mut Script, runs: &mut [Run]) -> Result<(), Over> {
    let probed = in_child(|| script.guarded(|script| latest_stages(script, runs)));
    let stages = probed.unwrap_or_else(|error| Err(error.to_string())).map_err(|why| {
        script.world.violations.push(format!("without damage: {why}"));
        Over
    })?;

    for (run, stage) in runs.iter_mut().zip(stages) {
        run.injection.stage = stage;
    }
    Ok(())
}

fn latest_stages(script: &mut Script, runs: &[Run]) -> Result<Vec<Stage>, Over> {
    script.world.cluster.universe.disks.iter_mut().for_each(SimDisk::record_accesses);

    let mut latest = Vec::from_iter(runs.iter().map(|run| run.injection.stage));
    for stage in Stage::ALL {
        for (run, latest) in runs.iter().zip(&mut latest) {
            if run.injection.is_latent(script) {
                *latest = stage;
            }
        }
        script.play_stage(stage, None)?;
    }
    Ok(latest)
}
