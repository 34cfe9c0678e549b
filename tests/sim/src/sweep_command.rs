//! `sim --sweep`: chooses cases, runs them, and prints how they ended.
//!
//! Each scene runs in a worker process, because only a process with one thread can fork safely.

use crate::{Args, in_parallel, workers};
use serde::{Deserialize, Serialize};
use sim::sweep::harness::{SweepCase, SweepScene, Verdict};
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader};
use std::process::{Command, ExitCode, Stdio};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Every `count`-th scene.
#[derive(Clone, Copy)]
pub(crate) struct Shard {
    first: usize,
    count: usize,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/').map(|(number, count)| (number.parse::<usize>(), count.parse())) {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => {
                Ok(Self { first: number - 1, count })
            }
            _ => Err("expected K/N, with K from 1 to N"),
        }
    }
}

/// A line of a worker's output.
#[derive(Serialize, Deserialize)]
enum Report {
    /// This many cases of the scene match the pattern.
    Matched(usize),
    /// A run has ended. Its cases follow.
    Run,
    Case {
        name: String,
        kind: String,
        outcome: Result<String, String>,
    },
    SceneFailed(String),
}

impl Report {
    fn send(&self) {
        println!("{}", serde_json::json!(self));
    }
}

#[derive(Default)]
struct KindCounts {
    outcomes: BTreeMap<String, usize>,
    failed: usize,
}

#[derive(Default)]
struct Totals {
    kinds: BTreeMap<String, KindCounts>,
    matched: usize,
    cases: usize,
    runs: usize,
    failed: usize,
}

impl Totals {
    /// Counts a report, and prints it if it is a failure.
    fn add(&mut self, scene: impl SweepScene, report: Report) {
        match report {
            Report::Matched(count) => self.matched += count,
            Report::Run => self.runs += 1,
            Report::Case { name, kind, outcome } => {
                self.cases += 1;
                let counts = self.kinds.entry(kind).or_default();
                match outcome {
                    Ok(outcome) => *counts.outcomes.entry(outcome).or_default() += 1,
                    Err(why) => {
                        counts.failed += 1;
                        self.failed += 1;
                        println!("FAILED {name}: {why}");
                    }
                }
            }
            Report::SceneFailed(why) => {
                self.failed += 1;
                println!("FAILED {scene}: {why}");
            }
        }
    }

    fn print(&self) {
        for (kind, KindCounts { outcomes, failed }) in &self.kinds {
            let cases = failed + outcomes.values().sum::<usize>();
            let outcomes =
                String::from_iter(outcomes.iter().map(|(name, count)| format!(", {count} {name}")));
            println!("{kind:<12} {cases:>6} cases, {failed} failed{outcomes}");
        }

        let Self { matched, cases, runs, failed, .. } = self;
        println!("sweep: {cases} of {matched} cases ran in {runs} distinct runs, {failed} failed");
    }
}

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

fn matching<C: SweepCase>(args: &Args, mut cases: Vec<C>) -> Vec<C> {
    cases.retain(|case| matches(&case.to_string(), &args.case));
    cases
}

/// Every `stride`-th item of each class, but at least one. Any `stride` consecutive turns take all items.
fn every_nth<T, C: Ord>(items: Vec<T>, class_of: impl Fn(&T) -> C, stride: usize, turn: usize) -> Vec<T> {
    let mut classes: BTreeMap<C, Vec<T>> = BTreeMap::new();
    for item in items {
        classes.entry(class_of(&item)).or_default().push(item);
    }

    let pick = |class: Vec<T>| {
        let first = turn % stride.min(class.len());
        class.into_iter().skip(first).step_by(stride)
    };
    classes.into_values().flat_map(pick).collect()
}

/// The cases of a scene that are to run. A sample draws the role first, or the few blocks of the index would seldom be in it.
fn choose<S: SweepScene>(args: &Args, scene: S, mut cases: Vec<S::Case>) -> Vec<S::Case> {
    if args.stride.get() > 1 {
        cases = every_nth(cases, |case| (case.role(), case.kind()), args.stride.get(), scene.turn());
    }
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

pub(crate) fn run<S: SweepScene>(args: &Args) -> ExitCode {
    let scenes = S::all().into_iter().filter(|scene| matches(&scene.to_string(), &args.case));
    let scenes = Vec::from_iter(scenes.skip(args.shard.first).step_by(args.shard.count));

    let has_passed = match args.worker {
        Some(index) => {
            work(args, scenes[index]);
            true
        }
        None if args.list => list(args, &scenes),
        None => run_scenes(args, &scenes),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list(args: &Args, scenes: &[impl SweepScene]) -> bool {
    for &scene in scenes {
        match scene.cases() {
            Ok(cases) => {
                choose(args, scene, matching(args, cases)).iter().for_each(|case| println!("{case}"))
            }
            Err(why) => {
                println!("FAILED {scene}: {why}");
                return false;
            }
        }
    }
    true
}

/// Returns whether there were cases, and all have passed.
fn run_scenes(args: &Args, scenes: &[impl SweepScene]) -> bool {
    let totals = Mutex::new(Totals::default());
    let lock = || totals.lock().unwrap_or_else(PoisonError::into_inner);
    let run_scene = |index: usize| {
        let add = |report| lock().add(scenes[index], report);
        if let Err(error) = run_worker(index, add) {
            add(Report::SceneFailed(format!("its worker has failed: {error}")));
        }
    };

    let mut done = 0;
    let mut printed_at = Instant::now();
    in_parallel(workers(args), (0..scenes.len()).collect(), None, run_scene, |()| {
        done += 1;
        if printed_at.elapsed() >= PROGRESS_INTERVAL {
            printed_at = Instant::now();
            let Totals { cases, failed, .. } = *lock();
            eprintln!("{done} of {} scenes are done: {cases} cases, {failed} failed", scenes.len());
        }
    });

    let totals = lock();
    totals.print();
    totals.failed == 0 && totals.cases > 0
}

/// Starts the worker of a scene, and passes its reports on until it ends.
fn run_worker(index: usize, add: impl Fn(Report)) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    // This path leads to the same program even after a build has replaced its file.
    let mut worker = Command::new("/proc/self/exe")
        .args(std::env::args_os().skip(1))
        .arg(format!("--worker={index}"))
        .stdin(Stdio::null())
        .stdout(writer)
        .spawn()?;

    let read = BufReader::new(reader).lines().try_for_each(|line| {
        add(serde_json::from_str(&line?)?);
        Ok(())
    });
    let status = worker.wait()?;
    read.and(if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) })
}

/// The worker's side.
fn work<S: SweepScene>(args: &Args, scene: S) {
    let select = |cases| {
        let cases = matching(args, cases);
        Report::Matched(cases.len()).send();
        choose(args, scene, cases)
    };
    let report = |cases: &[S::Case], verdict: Verdict<_>| {
        Report::Run.send();
        for case in cases {
            let outcome = match args.twice.then(|| case.run_alone(None)) {
                Some(alone) if alone != verdict => {
                    Err(format!("forked it ends as {verdict:?}, but alone as {alone:?}"))
                }
                _ => verdict.outcome.clone(),
            };
            let outcome = outcome.map(|outcome| format!("{outcome:?}"));
            Report::Case { name: case.to_string(), kind: case.kind(), outcome }.send();
        }
    };

    if let Err(why) = scene.run_cases(select, report) {
        Report::SceneFailed(why).send();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stride_keeps_each_class_and_takes_all_items_in_turn() {
        let at = |turn| every_nth(vec![10, 11, 12, 13, 20, 21, 30], |item| item / 10, 3, turn);
        assert_eq!(at(3), [10, 13, 21, 30]);
        assert_eq!(at(4), [11, 20, 30]);
        assert_eq!(at(5), [12, 21, 30]);
    }
}
