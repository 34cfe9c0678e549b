//! `sim --sweep`: chooses cases, runs them, and prints how they ended.

use crate::{Args, in_parallel, workers};
use sim::sweep::{Case, CaseOutcome, Scene};
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

/// Whether a name has these parts between its slashes. A part may list alternatives with commas, and a final `*` stands for any
/// rest of it. Parts that only one of them has do not count.
fn matches(name: &str, pattern: &str) -> bool {
    let fits = |part: &str, wanted: &str| {
        wanted.strip_suffix('*').map_or(part == wanted, |start| part.starts_with(start))
    };
    name.split('/')
        .zip(pattern.split('/'))
        .all(|(part, list)| list.split(',').any(|wanted| fits(part, wanted)))
}

/// The patterns of `--except`.
fn read_exceptions(args: &Args) -> std::io::Result<Vec<String>> {
    let Some(path) = &args.except else { return Ok(Vec::new()) };
    let text = std::fs::read_to_string(path)?;
    Ok(text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect())
}

/// The cases of a scene that are to run. A sample draws the role first, or the few blocks of the index would seldom be in it.
fn choose(args: &Args, scene: Scene, mut cases: Vec<Case>) -> Vec<Case> {
    let Some(count) = args.sample else { return cases };

    let mut rng = Stream::new(args.from.unwrap_or(1), &scene.to_string());
    let mut chosen = Vec::new();
    while chosen.len() < count && !cases.is_empty() {
        let roles = Vec::from_iter(cases.iter().map(|case| case.role()).collect::<BTreeSet<_>>());
        let role = roles[rng.below(roles.len() as u64) as usize];
        let places: Vec<usize> = (0..cases.len()).filter(|at| cases[*at].role() == role).collect();
        chosen.push(cases.remove(places[rng.below(places.len() as u64) as usize]));
    }
    chosen
}

pub(crate) fn run(args: &Args) -> ExitCode {
    let exceptions = match read_exceptions(args) {
        Ok(patterns) => patterns,
        Err(error) => {
            eprintln!("cannot read the file of --except: {error}");
            return ExitCode::FAILURE;
        }
    };

    let mut failed = 0;
    let mut scenes = Scene::all();
    scenes.retain(|scene| matches(&scene.to_string(), &args.case));

    let mut cases = Vec::new();
    let mut existing = 0;
    let mut excepted = 0;
    let list = |scene: Scene| (scene, scene.cases());
    in_parallel(workers(args), scenes, None, list, |(scene, listed)| match listed {
        Ok(mut listed) => {
            listed.retain(|case| matches(&case.to_string(), &args.case));
            existing += listed.len();
            excepted += listed
                .extract_if(.., |case| {
                    let name = case.to_string();
                    exceptions.iter().any(|pattern| matches(&name, pattern))
                })
                .count();
            cases.extend(choose(args, scene, listed));
        }
        Err(why) => {
            failed += 1;
            println!("FAILED {scene}: {why}");
        }
    });

    let count = cases.len();
    let mut verdicts: BTreeMap<String, BTreeMap<CaseOutcome, u64>> = BTreeMap::new();
    let judge = |case: Case| (case, case.run(None));
    in_parallel(workers(args), cases, None, judge, |(case, ended)| match ended {
        Ok(verdict) => *verdicts.entry(case.kind()).or_default().entry(verdict).or_default() += 1,
        Err(why) => {
            failed += 1;
            println!("FAILED {case}: {why}");
        }
    });

    for (kind, counts) in verdicts {
        println!("{kind:<12} {counts:?}");
    }
    println!("sweep: {count} of {existing} cases ran, {failed} failed, {excepted} are excepted");
    if failed == 0 && count > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
