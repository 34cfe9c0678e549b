//! Whole runs. `.ci/run` replays the seeds of the past and hunts planted bugs with the program itself.

use sim::run::{How, Outcome, Planted, Scenario, parse_seeds, run, run_within};
use sim::sweep::harness::{SweepCase, SweepScene};
use sim::sweep::{CaseOutcome, Role, Scene};

fn run_in(seed: u64, scenario: Scenario) -> Outcome {
    run(seed, How { scenario: Some(scenario), ..How::default() })
}

/// In the two scenarios that take least; `sim --twice` has them all.
#[test]
fn a_seed_gives_the_same_run_twice_and_other_seeds_another() {
    for scenario in [Scenario::Store, Scenario::Meta] {
        let (once, again, other) = (run_in(11, scenario), run_in(11, scenario), run_in(12, scenario));
        assert!(once.violations.is_empty(), "{once}");
        assert_eq!(once.trace_hash, again.trace_hash, "{scenario:?}");
        assert_eq!(once.summary, again.summary);
        assert_ne!(once.trace_hash, other.trace_hash);
        assert!(once.operations > 0, "{once}");
    }
}

#[test]
fn a_seed_fails_at_exactly_its_limit_of_steps() {
    let how = How { scenario: Some(Scenario::Store), ..How::default() };
    let needed = run(11, how).steps;

    let cut_off = run_within(11, how, needed - 1);
    let expected = format!("not done after {} steps", needed - 1);
    assert!(cut_off.violations.iter().any(|why| why.contains(&expected)), "{cut_off}");

    let enough = run_within(11, how, needed);
    assert!(enough.violations.is_empty(), "{enough}");
}

#[test]
fn every_scenario_has_the_limit_of_steps() {
    for scenario in Scenario::ALL {
        let outcome = run_within(11, How { scenario: Some(scenario), ..How::default() }, 10);
        assert!(outcome.violations.iter().any(|why| why.contains("not done after 10 steps")), "{outcome}");
    }
}

#[test]
fn the_file_of_past_failures_is_readable() {
    assert!(!parse_seeds(include_str!("../seeds.txt")).unwrap().is_empty());
}

#[test]
fn a_line_of_that_file_may_name_a_code() {
    let jobs = parse_seeds("1 layers\n2 coded tcp\n3 beyond coded=4+2 focus=churn").unwrap();
    let codes: Vec<_> = jobs.iter().map(|job| job.coded).collect();
    assert_eq!(codes, [None, Some(sim::coded::Coded::Any), "4+2".parse().ok()]);
    assert!(parse_seeds("4 coded=4").is_err());
}

#[test]
fn the_judge_of_the_sweep_notices_a_bad_block_that_stays() {
    let scenes = Scene::all();
    let scene = scenes.iter().find(|scene| scene.to_string() == "copies-3/member-1/all-up/no-cut").unwrap();
    let case = scene.cases().unwrap().into_iter().find(|case| case.role() == Role::Data).unwrap();
    assert_eq!(case.run_alone(None).outcome, Ok(CaseOutcome::Whole));

    let why =
        case.run_alone(Some(Planted::Engine(engine::planted::Bug::ScrubRepairsNothing))).outcome.unwrap_err();
    assert!(why.contains("still in use"), "{why}");
}

/// What the sweep of healing says of a case that passes without the bug.
#[cfg(test)]
fn complaint_of_healing(name: &str, bug: Planted) -> String {
    let scenes = sim::healing::Scene::all();
    let mut cases = scenes.into_iter().flat_map(|scene| scene.cases().unwrap());
    let case = cases.find(|case| case.to_string() == name).unwrap();

    case.run_alone(None).outcome.unwrap();
    case.run_alone(Some(bug)).outcome.unwrap_err()
}

#[test]
fn the_sweep_of_healing_notices_a_recovery_that_fills_the_sibling_of_a_dead_disk() {
    let bug = engine_control::planted::Bug::HealingIgnoresSpace;
    let why = complaint_of_healing("3x2/copies/57/disk-1a/then-disk-2a/dead", Planted::Control(bug));
    assert!(why.contains("no space left") || why.contains("too full"), "{why}");
}

#[test]
fn the_sweep_of_healing_notices_healed_copies_that_keep_the_room_of_clients() {
    let bug = engine_control::planted::Bug::HealedCopiesStay;
    let why = complaint_of_healing("3x2/copies/57/disk-1a/then-disk-2a/dead", Planted::Control(bug));
    assert!(why.contains("no space left") || why.contains("too full"), "{why}");
}

#[test]
fn the_sweep_of_healing_notices_an_exclusion_that_leaves_writes_without_parity() {
    let bug = engine_control::planted::Bug::SpeedBeforeRedundancy;
    let why = complaint_of_healing("3x1/2+1/40/host-1/then-disk-2a/lossy", Planted::Control(bug));
    assert!(why.starts_with("lost"), "{why}");
}

#[test]
fn the_sweep_of_healing_notices_freeing_and_recovery_that_wait_for_each_other() {
    let bug = engine::planted::Bug::FreeingAwaitsRecovery;
    let why = complaint_of_healing("3x1/2+1/full-91/host-1/then-snapshots/rebooted", Planted::Engine(bug));
    assert!(why.starts_with("unfreed: during snapshots"), "{why}");
}
