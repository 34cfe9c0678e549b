//! The simulator's command line. It alone knows real time and threads: a seed runs in one thread, and
//! several seeds run beside each other.
#![allow(clippy::disallowed_methods, reason = "measures itself, reads the seed file, one thread per job")]

mod sweep_command;

use clap::Parser;
use sim::coded::Coded;
use sim::corners::Focus;
use sim::options::Flavour;
use sim::planted::{self, Case, Hunt};
use sim::run::{How, Job, Outcome, STEPS_MAX, Scenario, catch_panic_places, describe, parse_seeds, run};
use sim::world::Faults;
use sim_env::steps::StepCounter;
use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Runs whole Drystone clusters in virtual time under injected faults, and judges what clients saw.
///
/// Everything follows from a seed: sizes, workload, faults, and the order of all events. A seed that fails
/// is printed with every derived option and fails again in the same way.
#[derive(Parser)]
#[command(
    name = "sim",
    after_help = "Examples:
  sim --seeds 300                 300 fresh seeds from the system's entropy
  sim --seeds 300 --from 1        seeds 1 to 300
  sim --for 300                   fresh seeds for five minutes
  sim --coded --seeds 300         the same over erasure-coded pools; --coded=4+2 for one code
  sim --seed 17 --trace           one seed, with every event on standard error
  sim --replay-file tests/sim/seeds.txt the failures of the past
  sim --sweep --sample 3          one fault of a drive during one outage: three cases of each scene
  sim --sweep --networks          each fault of a network, and each host that half works
  sim --sweep --healing           each disk or host of small and full clusters fails, and then another
  sim --planted                   proof that deliberate bugs are noticed
  sim --planted --quick           the same with those that a few seeds are enough for"
)]
struct Args {
    /// Run this one seed.
    #[arg(long, value_name = "SEED", group = "traced", conflicts_with_all = ["seeds", "replay_file", "planted"])]
    seed: Option<u64>,
    /// Run this many fresh seeds.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["replay_file", "planted"])]
    seeds: Option<u64>,
    /// Run fresh seeds for this long; those that have begun then are finished.
    #[arg(long = "for", value_name = "SECONDS", conflicts_with_all = ["seed", "seeds", "replay_file", "planted"])]
    for_secs: Option<u64>,
    /// First of the fresh seeds; drawn from the system's entropy when absent.
    #[arg(long, value_name = "SEED")]
    from: Option<u64>,
    /// Run the seeds of a file: one a line, optionally followed by a scenario, a flavour, `plain`, `threads`, `coded` or `coded=N+K`, and
    /// `focus=CORNER`, then `#` and a comment.
    #[arg(long, value_name = "FILE", conflicts_with = "planted")]
    replay_file: Option<String>,
    /// Run every planted bug until it is noticed, and some seeds without one.
    #[arg(long)]
    planted: bool,
    /// Only planted bugs that a few seeds are enough for.
    #[arg(long, requires = "planted")]
    quick: bool,
    /// Continue until this many seeds have noticed each planted bug: how often seeds meet it.
    #[arg(long, value_name = "COUNT", requires = "planted", default_value_t = 1)]
    catches: u64,
    /// Give up on a planted bug after this many seeds.
    #[arg(long, value_name = "COUNT", requires = "planted")]
    seeds_max: Option<u64>,
    /// Only planted bugs whose name contains this.
    #[arg(long, value_name = "TEXT", requires = "planted")]
    bug: Option<String>,
    /// Inject each fault of one host's drives in turn, during each ordinary outage.
    #[arg(long, group = "traced", conflicts_with_all = ["seeds", "for_secs", "replay_file", "planted"])]
    sweep: bool,
    /// Sweep the faults of networks instead of those of drives.
    #[arg(long, requires = "sweep")]
    networks: bool,
    /// Sweep what small and full clusters do by themselves after a fault.
    #[arg(long, requires = "sweep", conflicts_with = "networks")]
    healing: bool,
    /// Only the cases of the sweep whose names begin like this; `*` stands for any rest of a part: `coded,pairs/*/*/late*/data`.
    #[arg(long, value_name = "PATTERN", requires = "sweep", default_value = "*")]
    case: String,
    /// Only the K-th of N parts of the sweep's scenes, counted from 1.
    #[arg(long, value_name = "K/N", requires = "sweep", default_value = "1/1")]
    shard: sweep_command::Shard,
    /// Only every N-th case of each role and fault in a scene of the sweep, but at least one. Similar scenes take the others in turn.
    #[arg(long, value_name = "N", requires = "sweep", default_value = "1")]
    stride: std::num::NonZeroUsize,
    /// Print the names of the sweep's cases instead of running them.
    #[arg(long, requires = "sweep")]
    list: bool,
    /// Be the worker process for the scene with this index.
    #[arg(long, requires = "sweep", hide = true)]
    worker: Option<usize>,
    /// Only this many cases of each scene of the sweep, drawn by the seed `--from`.
    #[arg(long, value_name = "COUNT", requires = "sweep")]
    sample: Option<usize>,
    /// Only this scenario; otherwise each seed draws its own.
    #[arg(long)]
    scenario: Option<Scenario>,
    /// Only seeds that break more than redundancy survives: the same as `--scenario beyond`.
    #[arg(long, conflicts_with_all = ["scenario", "planted"])]
    over_tolerance: bool,
    /// Over an erasure-coded pool: with this code, or with one that each seed draws.
    #[arg(long, value_name = "N+K", num_args = 0..=1, require_equals = true, default_missing_value = "any",
        conflicts_with_all = ["replay_file", "planted"])]
    coded: Option<Coded>,
    /// Clients offload to worker threads, as those of `drystone attach` do.
    #[arg(long, conflicts_with_all = ["replay_file", "planted"])]
    threads: bool,
    /// Draw some options so that the seeds lead to this corner more often, as `--planted` does. With that, it replaces each bug's own.
    #[arg(long, default_value = "none")]
    focus: Focus,
    /// Whether connections go over to RDMA; otherwise each seed draws how many do.
    #[arg(long)]
    flavour: Option<Flavour>,
    /// Leave out the faults that were added when disks began to fail, as the file of past failures does for seeds from
    /// before.
    #[arg(long)]
    plain: bool,
    /// Run each seed twice and compare the hashes of everything delivered. A case of the sweep runs forked, and then alone.
    #[arg(long)]
    twice: bool,
    /// Print the hash of each seed's trace. Two builds that behave alike print the same hashes.
    #[arg(long, conflicts_with_all = ["planted", "sweep"])]
    hashes: bool,
    /// Seeds run beside each other; as many as there are cores when absent.
    #[arg(long, value_name = "COUNT")]
    jobs: Option<usize>,
    /// Print every event and log line to standard error; of the sweep, only log lines.
    #[arg(long, requires = "traced")]
    trace: bool,
    /// Print events from this virtual second on.
    #[arg(long, value_name = "SECOND", requires = "trace", default_value_t = 0)]
    trace_from: u64,
    /// Print events up to this virtual second.
    #[arg(long, value_name = "SECOND", requires = "trace", default_value_t = u64::MAX / 1_000_000_000)]
    trace_to: u64,
}

/// Virtual time and host in front of each log line of the services.
struct VirtualTime;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(&self, w: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(w, "{}", sim_env::trace::stamp(sim_env::trace::log_time()))?;
        sim_env::trace::log_host().map_or(Ok(()), |host| write!(w, " {host}"))
    }
}

/// The nodes' own log lines, as `RUST_LOG` chooses them, with virtual times.
fn start_log() {
    use tracing_subscriber::filter::{LevelFilter, Targets};
    use tracing_subscriber::layer::SubscriberExt;
    use tracing_subscriber::util::SubscriberInitExt;
    let wanted = std::env::var("RUST_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let lines = tracing_subscriber::fmt::layer()
        .with_timer(VirtualTime)
        .with_ansi(false)
        .with_writer(std::io::stderr);
    let filter = wanted.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    tracing_subscriber::registry().with(lines).with(filter).init();
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    if args.over_tolerance {
        args.scenario = Some(Scenario::Beyond);
    }
    catch_panic_places();
    if args.trace {
        start_log();
    }
    if args.networks {
        return sweep_command::run::<sim::networks::Scene>(&args);
    }
    if args.healing {
        return sweep_command::run::<sim::healing::Scene>(&args);
    }
    if args.sweep {
        return sweep_command::run::<sim::sweep::Scene>(&args);
    }
    if args.planted {
        return run_planted(&args);
    }
    let jobs = match seeds_of(&args) {
        Ok(jobs) => jobs,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    run_seeds(&args, jobs)
}

fn seeds_of(args: &Args) -> Result<Vec<Job>, String> {
    let Args { scenario, flavour, plain, coded, threads, focus, .. } = *args;
    if coded.is_some() && matches!(scenario, Some(Scenario::Store | Scenario::Meta)) {
        return Err("this scenario has no pool: leave --coded out".to_owned());
    }
    let job = |seed| Job { seed, scenario, flavour, plain, coded, threads, focus };
    if let Some(seed) = args.seed {
        return Ok(vec![job(seed)]);
    }
    if let Some(file) = &args.replay_file {
        let text = std::fs::read_to_string(file).map_err(|error| format!("cannot read {file}: {error}"))?;
        return parse_seeds(&text).map_err(|line| format!("{file}: not a seed: {line}"));
    }
    let from = match args.from {
        Some(from) => from,
        None => u64::from(getrandom::u32().map_err(|error| format!("no entropy: {error}"))?) << 16,
    };
    let count = args.seeds.unwrap_or(if args.for_secs.is_some() { SEEDS_IN_TIME_MAX } else { 1 });
    Ok((0..count).map(|nth| job(from.wrapping_add(nth))).collect())
}

fn workers(args: &Args) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    args.jobs.unwrap_or(cores).max(1)
}

/// The CPU time after which a single step counts as an endless loop, which no count of steps can see. A step takes microseconds.
const HANG_LIMIT: Duration = Duration::from_secs(120);

/// Seeds that are drawn for a run that ends by the clock: more than a day's.
const SEEDS_IN_TIME_MAX: u64 = 1_000_000;

/// Lets another thread see for how long this one has computed without taking a step.
struct HangWatch {
    stat: PathBuf,
    counter: StepCounter,
    /// The count at the last look.
    steps: Option<u64>,
    /// The thread's CPU time when that count was first seen.
    since: Duration,
}

impl HangWatch {
    fn of_this_thread() -> Self {
        let stat = std::fs::canonicalize("/proc/thread-self/stat").unwrap_or_default();
        Self { stat, counter: StepCounter::of_this_thread(), steps: None, since: Duration::ZERO }
    }

    fn cpu_time(&self) -> Duration {
        let text = std::fs::read_to_string(&self.stat).unwrap_or_default();
        // The twelfth field after the name is the user time, in hundredths of a second.
        let ticks = text.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(11)?.parse::<u64>().ok());
        Duration::from_millis(10 * ticks.unwrap_or(0))
    }

    /// Returns the CPU time that the present step has taken at least.
    fn look(&mut self) -> Duration {
        let now = self.cpu_time();
        let steps = Some(self.counter.get());
        if steps != self.steps {
            self.steps = steps;
            self.since = now;
        }

        now.saturating_sub(self.since)
    }
}

/// The seeds that are running.
#[derive(Default)]
struct Running(Mutex<BTreeMap<u64, (How, HangWatch)>>);

impl Running {
    fn seeds(&self) -> MutexGuard<'_, BTreeMap<u64, (How, HangWatch)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the program when a step never returns; returns when `ended` says so.
    fn watch(&self, ended: &Receiver<()>) {
        while ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            for (&seed, (how, watch)) in self.seeds().iter_mut() {
                if watch.look() > HANG_LIMIT {
                    let step = watch.counter.get();
                    println!("FAILED seed {seed}: step {step} does not end\n{}", describe(seed, *how));
                    std::process::exit(1);
                }
            }
        }
    }
}

/// Works through a queue on several threads; `work` gets an item, `done` its result, one at a time.
fn in_parallel<T: Send, R: Send>(
    threads: usize,
    items: Vec<T>,
    until: Option<Instant>,
    work: impl Fn(T) -> R + Sync,
    done: impl FnMut(R) + Send,
) {
    let queue = Mutex::new(VecDeque::from(items));
    let done = Mutex::new(done);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while until.is_none_or(|until| Instant::now() < until) {
                    let item = queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                    let Some(item) = item else { return };
                    let result = work(item);
                    (done.lock().unwrap_or_else(PoisonError::into_inner))(result);
                }
            });
        }
    });
}

fn run_seeds(args: &Args, jobs: Vec<Job>) -> ExitCode {
    let began = Instant::now();
    let single = args.seed.is_some();
    let first = jobs.first().map_or(0, |job| job.seed);
    let (count, mut ran, mut failed, mut virtual_ns, mut operations) = (jobs.len(), 0u64, 0u64, 0u64, 0u64);
    let trace = args.trace.then_some((args.trace_from * 1_000_000_000, args.trace_to * 1_000_000_000));
    let (twice, for_secs) = (args.twice, args.for_secs);
    let running = Running::default();
    let mut longest_steps = 0;
    let mut survived = Faults::new();
    let work = |Job { seed, scenario, flavour, plain, coded, threads, focus }: Job| {
        let how = How { scenario, trace, focus, flavour, plain, coded, threads, ..How::default() };
        running.seeds().insert(seed, (how, HangWatch::of_this_thread()));
        let mut outcome = run(seed, how);
        if twice {
            let again = run(seed, how);
            if again.trace_hash != outcome.trace_hash {
                outcome.violations.push(format!(
                    "determinism: two runs of the seed have the hashes {:016x} and {:016x}",
                    outcome.trace_hash, again.trace_hash
                ));
            }
        }
        running.seeds().remove(&seed);
        outcome
    };
    let report = |outcome: Outcome| {
        ran += 1;
        longest_steps = outcome.steps.max(longest_steps);
        virtual_ns += outcome.virtual_ns;
        operations += outcome.operations;
        for (name, count) in &outcome.faults {
            *survived.entry(name).or_default() += count;
        }
        if args.hashes {
            println!("hash of seed {} ({:?}): {:016x}", outcome.seed, outcome.scenario, outcome.trace_hash);
        }
        if !outcome.violations.is_empty() {
            failed += 1;
            println!("FAILED {outcome}");
        } else if single {
            println!("{outcome}");
        } else if ran.is_multiple_of(50) {
            match for_secs {
                Some(secs) => println!(
                    "{ran} seeds in {:.0} of {secs} s, {failed} failed",
                    began.elapsed().as_secs_f64()
                ),
                None => println!("{ran} of {count} seeds, {failed} failed"),
            }
        }
        let _ = std::io::stdout().flush();
    };
    let (end, ended) = channel();
    let watched = &running;
    std::thread::scope(|scope| {
        scope.spawn(move || watched.watch(&ended));
        let until = args.for_secs.map(|secs| began + Duration::from_secs(secs));
        in_parallel(if single { 1 } else { workers(args) }, jobs, until, work, report);
        drop(end);
    });
    let took = began.elapsed().as_secs_f64().max(0.001);
    let virtual_s = virtual_ns as f64 / 1e9;
    println!(
        "{ran} seeds from {first}, {failed} failed; {operations} client operations, {virtual_s:.0} simulated \
         seconds in {took:.1} s: {:.0} seeds/min, {:.0} simulated seconds per second",
        ran as f64 * 60.0 / took,
        virtual_s / took
    );
    println!("the longest seed took {longest_steps} of {STEPS_MAX} steps");
    let survived: Vec<String> = survived.iter().map(|(name, count)| format!("{count} {name}")).collect();
    println!("faults: {}", survived.join(", "));
    if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Hunts planted bugs. Each must be noticed, and without one nothing may be.
fn run_planted(args: &Args) -> ExitCode {
    let began = Instant::now();
    let first_seed = args.from.unwrap_or(1);
    let (seeds_max, control_seeds) = if args.quick {
        (planted::SEEDS_QUICK, planted::CONTROL_SEEDS.0)
    } else {
        (planted::SEEDS_MAX, planted::CONTROL_SEEDS.1)
    };
    let seeds_max = args.seeds_max.unwrap_or(seeds_max);
    let hunt = Hunt { first_seed, seeds_max, catches: args.catches };
    let wanted = args.bug.clone().unwrap_or_default();
    let cases = planted::cases().into_iter().filter(|case| case.name.contains(&wanted));
    let cases: Vec<Case> = cases.filter(|case| !(args.quick && case.is_nightly)).collect();
    let (mut cases, left_out): (Vec<Case>, Vec<Case>) =
        cases.into_iter().partition(|case| args.bug.is_some() || case.left_out.is_none());
    if args.focus != Focus::None {
        cases.iter_mut().for_each(|case| case.focus = args.focus);
    }

    // The long hunts first, so that no core is left with one at the end.
    cases.sort_by_key(|case| !case.is_nightly);
    let places: Vec<_> =
        cases.iter().map(|case| (Some(case.scenario), case.focus, case.coded.is_some())).collect();
    let (all, mut missed) = (cases.len(), Vec::new());
    println!("{:<40} {:>5} {:>7}  noticed by", "bug", "seeds", "seconds");
    let clock = || began.elapsed();
    let work = |case: Case| {
        let result = hunt.run(&case, &clock);
        (case, result)
    };
    in_parallel(workers(args), cases, None, work, |(case, result)| {
        let seeds = result.seeds.map_or_else(|| "-".to_owned(), |seeds| seeds.to_string());
        let by: String = result.by.chars().take(110).collect();
        println!("{:<40} {seeds:>5} {:>7.1}  {by}", case.name, result.took.as_secs_f64());
        if result.seeds.is_none() {
            missed.push(case.name);
        }
    });
    let mut red = 0;
    // Who asks for some bugs does not wait for all corners.
    let mut control = planted::control_runs(first_seed, control_seeds);
    control.retain(|(_, how)| {
        args.bug.is_none() || places.contains(&(how.scenario, how.focus, how.coded.is_some()))
    });
    in_parallel(
        workers(args),
        control,
        None,
        |(seed, how)| run(seed, how),
        |outcome| {
            if !outcome.violations.is_empty() {
                red += 1;
                println!("without a bug: FAILED {outcome}");
            }
        },
    );
    println!("without a bug: {control_seeds} seeds of each scenario and corner, {red} failed");
    for case in &left_out {
        println!("left out: {}: {}", case.name, case.left_out.unwrap_or_default());
    }
    println!(
        "{} of {all} planted bugs noticed within {seeds_max} seeds in {:.0} s; missed: {missed:?}",
        all - missed.len(),
        began.elapsed().as_secs_f64()
    );
    if missed.is_empty() && red == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_threads_own_work_within_one_step_counts_as_a_hang() {
        const WORK: Duration = Duration::from_millis(100);
        const LOOKS_MAX: u32 = 10_000_000;

        let mut waiting = HangWatch::of_this_thread();
        waiting.look();

        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut working = HangWatch::of_this_thread();
                assert!((0..LOOKS_MAX).any(|_| working.look() >= WORK), "the watch stands still");

                sim_env::universe::Universe::new(1).step();
                assert_eq!(working.look(), Duration::ZERO);
            });
        });

        assert!(waiting.look() < WORK);
    }
}
