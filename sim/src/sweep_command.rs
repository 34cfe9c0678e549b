//! `sim --sweep`: chooses cases, runs them, and prints how they ended.

use crate::{Args, in_parallel, workers};
use sim::sweep::{Case, CaseOutcome, Role, Scene};
use sim_env::rng::Stream;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Whether a name has these parts between its slashes. `*` stands for any, and so does a part that either of them lacks.
fn matches(name: &impl ToString, pattern: &str) -> bool {
    name.to_string().split('/').zip(pattern.split('/')).all(|(part, wanted)| wanted == "*" || wanted == part)
}

/// The cases of a scene that are to run. A sample draws the role first, or the few blocks of the index would seldom be in it.
fn choose(args: &Args, scene: Scene, mut cases: Vec<Case>) -> Vec<Case> {
    cases.retain(|case| matches(case, &args.case));
    let Some(count) = args.sample else { return cases };

    let mut rng = Stream::new(args.from.unwrap_or(1), &scene.to_string());
    let mut chosen = Vec::new();
    while chosen.len() < count && !cases.is_empty() {
        let mut roles: Vec<Role> = cases.iter().map(|case| case.block.role).collect();
        roles.dedup();
        let role = roles[rng.below(roles.len() as u64) as usize];
        let places: Vec<usize> = (0..cases.len()).filter(|at| cases[*at].block.role == role).collect();
        chosen.push(cases.remove(places[rng.below(places.len() as u64) as usize]));
    }
    chosen
}

pub(crate) fn run(args: &Args) -> ExitCode {
    let mut failed = 0;
    let mut scenes = Scene::all();
    scenes.retain(|scene| matches(scene, &args.case));

    let mut cases = Vec::new();
    let mut existing = 0;
    let list = |scene: Scene| (scene, scene.cases());
    in_parallel(workers(args), scenes, None, list, |(scene, listed)| match listed {
        Ok(listed) => {
            existing += listed.len();
            cases.extend(choose(args, scene, listed));
        }
        Err(why) => {
            failed += 1;
            println!("FAILED {scene}: {why}");
        }
    });

    let count = cases.len();
    let mut verdicts: BTreeMap<Role, BTreeMap<CaseOutcome, u64>> = BTreeMap::new();
    let judge = |case: Case| (case, case.run(None));
    in_parallel(workers(args), cases, None, judge, |(case, ended)| match ended {
        Ok(verdict) => *verdicts.entry(case.block.role).or_default().entry(verdict).or_default() += 1,
        Err(why) => {
            failed += 1;
            println!("FAILED {case}: {why}");
        }
    });

    for (role, counts) in verdicts {
        println!("{:<10} {counts:?}", role.name());
    }
    println!("sweep: {count} of these scenes' {existing} cases ran, {failed} failed");
    if failed == 0 && count > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
