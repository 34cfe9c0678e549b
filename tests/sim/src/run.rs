//! One seed, from its options to its verdict.

use crate::coded::Coded;
use crate::corners::Focus;
use crate::options::{Flavour, Options};
use crate::world::Faults;
use crate::{meta, solo, world};
use sim_env::rng::Stream;
use sim_env::steps::{self, StepCounter};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The steps that a seed may take. Every wait has a limit in virtual time, so this one is for events that cause each other while
/// hardly any time passes. `docs/internals/simulator.md` has the measured margin.
pub const STEPS_MAX: u64 = 50_000_000;

/// Which world a seed builds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Scenario {
    /// A whole cluster with clients.
    Cluster,
    /// One slice store alone.
    Store,
    /// A whole cluster of which more is broken than redundancy survives.
    Beyond,
    /// A whole cluster under the second workload.
    Apps,
    /// The metadata store alone, under clients of its own.
    Meta,
    /// A tree of snapshots and clones that comes back after disks were put back and the metadata was lost.
    WaysBack,
    /// A cluster that two administrators grow, shrink and repair for a year.
    Year,
    /// A cluster with a trash and a schedule, in which one wall clock is wrong.
    Clocks,
    /// A whole cluster under a changing tree of snapshots and clones.
    Layers,
    /// The same on disks that fill up.
    Full,
    /// What operations on a coded pool wait for, on a quiet cluster.
    Trips,
    /// A whole cluster that is closed, and whose keys and secret change.
    Keys,
    /// A whole cluster in racks, whose disks change their classes and weights.
    Racks,
    /// A whole cluster whose pool is split.
    Splits,
    /// A whole cluster on modelled hard disks.
    Spindles,
    /// A sound cluster of which a client misses one node.
    Stalls,
}

impl Scenario {
    /// Every one.
    pub const ALL: [Self; 16] = [
        Self::Cluster,
        Self::Store,
        Self::Beyond,
        Self::Apps,
        Self::Meta,
        Self::WaysBack,
        Self::Year,
        Self::Clocks,
        Self::Layers,
        Self::Full,
        Self::Trips,
        Self::Keys,
        Self::Racks,
        Self::Splits,
        Self::Spindles,
        Self::Stalls,
    ];

    fn of_word(word: &str) -> Option<Self> {
        use clap::ValueEnum;
        Self::from_str(word, false).ok()
    }
}

/// A deliberate bug in one of the rooms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Planted {
    /// In the slice store.
    Store(engine_store::Bug),
    /// In the data core.
    Engine(engine::planted::Bug),
    /// In the control core.
    Control(engine_control::planted::Bug),
    /// In the metadata store.
    Consensus(consensus::planted::Bug),
    /// In the client.
    Client(client::planted::Bug),
}

impl Planted {
    /// The store's switch.
    pub fn store(self) -> Option<engine_store::Bug> {
        if let Self::Store(bug) = self { Some(bug) } else { None }
    }
    /// The data core's switch.
    pub fn engine(self) -> engine::Planted {
        if let Self::Engine(bug) = self { engine::Planted::with(bug) } else { engine::Planted::none() }
    }
    /// The control core's switch.
    pub fn control(self) -> engine_control::Planted {
        if let Self::Control(bug) = self {
            engine_control::Planted::with(bug)
        } else {
            engine_control::Planted::none()
        }
    }
    /// The metadata store's switch.
    pub fn consensus(self) -> consensus::planted::Planted {
        match self {
            Self::Consensus(bug) => consensus::planted::Planted::with(bug),
            _ => consensus::planted::Planted::none(),
        }
    }
    /// The client's switch.
    pub fn client(self) -> Option<client::planted::Bug> {
        if let Self::Client(bug) = self { Some(bug) } else { None }
    }
}

/// How to run a seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct How {
    /// Forces the scenario; otherwise the seed draws it.
    pub scenario: Option<Scenario>,
    /// A deliberate bug.
    pub planted: Option<Planted>,
    /// Print every event between these virtual times.
    pub trace: Option<(u64, u64)>,
    /// Where a deliberate bug is looked for.
    pub focus: Focus,
    /// Forces how connections go; otherwise the seed draws it.
    pub flavour: Option<Flavour>,
    /// Without the faults that seeds have had since disks fail (`faults`).
    pub plain: bool,
    /// Over a coded pool.
    pub coded: Option<Coded>,
    /// Clients offload to workers.
    pub threads: bool,
}

impl How {
    /// With a code or threads, seeds that would draw a scenario without pools get the usual one.
    fn scenario_of(self, seed: u64) -> Scenario {
        self.scenario.unwrap_or_else(|| match scenario_of(seed) {
            Scenario::Store | Scenario::Meta if self.coded.is_some() || self.threads => Scenario::Cluster,
            drawn => drawn,
        })
    }
}

/// What a seed showed.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The scenario it ran.
    pub scenario: Scenario,
    /// Every derived option, for a report.
    pub options: String,
    /// What went wrong; empty when nothing did.
    pub violations: Vec<String>,
    /// Hash of everything delivered.
    pub trace_hash: u64,
    /// Virtual time that passed.
    pub virtual_ns: u64,
    /// Events taken from the queue.
    pub steps: u64,
    /// Client operations, or mutations of the store.
    pub operations: u64,
    /// What happened, in a line.
    pub summary: String,
    /// Faults, by name.
    pub faults: Faults,
}

/// Which scenario a seed draws.
pub fn scenario_of(seed: u64) -> Scenario {
    if Stream::new(seed, "scenario").chance(250_000) {
        return Scenario::Store;
    }
    Stream::new(seed, "cluster scenario")
        .weighted((12, Scenario::Cluster), &[(3, Scenario::Apps), (3, Scenario::Meta), (1, Scenario::Beyond)])
}

fn options_of(seed: u64, scenario: Scenario, how: How) -> Options {
    let coded = match scenario {
        Scenario::Meta => None,
        Scenario::Trips => how.coded.or(Some(Coded::Any)),
        _ => how.coded,
    };
    let options = draw(seed, scenario, how).with_code(coded).with(how.flavour);
    // A client with a timeout offloads nothing.
    let options = if how.threads { Options { threads: true, io_timeout_ms: 0, ..options } } else { options };
    if scenario == Scenario::Racks { options.in_racks() } else { options }
}

fn draw(seed: u64, scenario: Scenario, how: How) -> Options {
    let options = match scenario {
        Scenario::Trips => return Options::draw_trips(seed),
        Scenario::Beyond => Options::draw_beyond(seed),
        Scenario::Year => return Options::draw_year(seed),
        Scenario::Clocks => return Options::draw_clocks(seed),
        Scenario::Stalls => return Options::draw_stalls(seed),
        Scenario::Full => return Options::draw(seed).with_full_pool(),
        Scenario::WaysBack => return Options::draw_ways_back(seed),
        Scenario::Splits => return Options::draw_splits(seed, how.focus),
        Scenario::Apps => Options::draw_apps(seed),
        Scenario::Keys => Options { keys: true, ..Options::draw(seed) },
        // Copies cannot move in a pool that is full.
        Scenario::Racks if Options::draw(seed).with_more_trouble().may_fill_up() => {
            return Options::draw(seed);
        }
        Scenario::Meta => Options::draw_meta_for(seed, how.focus),
        _ => Options::draw_for(seed, how.focus),
    };
    let options = if how.plain || how.focus != Focus::None { options } else { options.with_more_trouble() };
    match scenario {
        Scenario::Layers => options.with_layers(),
        Scenario::Spindles => options.with_spindles().with_pairs(),
        _ => options,
    }
}

/// Everything that a seed decides, for a report.
pub fn describe(seed: u64, how: How) -> String {
    match how.scenario_of(seed) {
        Scenario::Store => solo::SoloOptions::draw(seed).to_string(),
        scenario => options_of(seed, scenario, how).to_string(),
    }
}

/// Runs a seed. A panic of the code under test is a violation like any other.
pub fn run(seed: u64, how: How) -> Outcome {
    run_within(seed, how, STEPS_MAX)
}

/// Runs a seed, which fails if it needs more than `steps_max` steps.
pub fn run_within(seed: u64, how: How, steps_max: u64) -> Outcome {
    steps::begin_run(steps_max);

    let scenario = how.scenario_of(seed);
    let mut outcome = Outcome {
        seed,
        scenario,
        options: describe(seed, how),
        violations: Vec::new(),
        trace_hash: 0,
        virtual_ns: 0,
        steps: 0,
        operations: 0,
        summary: String::new(),
        faults: Faults::new(),
    };
    let result = catch_unwind(AssertUnwindSafe(|| match scenario {
        Scenario::Cluster
        | Scenario::Beyond
        | Scenario::WaysBack
        | Scenario::Apps
        | Scenario::Meta
        | Scenario::Clocks
        | Scenario::Year
        | Scenario::Full
        | Scenario::Trips
        | Scenario::Keys
        | Scenario::Racks
        | Scenario::Splits
        | Scenario::Spindles
        | Scenario::Stalls
        | Scenario::Layers => {
            let options = options_of(seed, scenario, how);
            let world = if scenario == Scenario::Meta { meta::run } else { world::run };
            let seen = world(options, how.planted, how.trace);
            (seen.violations, seen.trace_hash, seen.virtual_ns, seen.operations, seen.summary, seen.faults)
        }
        Scenario::Store => {
            let seen = solo::run(seed, how.planted.and_then(Planted::store), how.trace);
            let summary =
                format!("{} mutations, {} refused for want of space", seen.mutations, seen.no_space);
            (seen.violations, seen.trace_hash, seen.virtual_ns, seen.mutations, summary, seen.faults)
        }
    }));
    outcome.steps = StepCounter::of_this_thread().get();

    match result {
        Ok((violations, trace_hash, virtual_ns, operations, summary, faults)) => {
            outcome.faults = faults;
            outcome.summary = summary;
            outcome.violations = violations;
            outcome.trace_hash = trace_hash;
            outcome.virtual_ns = virtual_ns;
            outcome.operations = operations;
        }
        Err(panic) => outcome.violations.push(panic_text(&*panic)),
    }
    outcome
}

/// A panic as a violation.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let text = owned.or(panic.downcast_ref::<&str>().copied()).unwrap_or("(no text)");
    format!("panic at {}: {text}{}", sim_env::trace::stamp(sim_env::trace::log_time()), take_panic_place())
}

/// A seed and how it is to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Job {
    /// The seed.
    pub seed: u64,
    /// Its scenario; otherwise it draws its own.
    pub scenario: Option<Scenario>,
    /// How connections go; otherwise it draws that.
    pub flavour: Option<Flavour>,
    /// It is older than failing disks, and means what it meant without.
    pub plain: bool,
    /// Over a coded pool.
    pub coded: Option<Coded>,
    /// Clients offload to workers.
    pub threads: bool,
    /// In which corner.
    pub focus: Focus,
}

/// Reads a file of past failures: one seed a line, optionally followed by a scenario, a flavour, `plain`, `threads`, `coded` or
/// `coded=N+K`, and `focus=CORNER`, then `#` and a comment. The error is the line that is none.
pub fn parse_seeds(text: &str) -> Result<Vec<Job>, String> {
    use clap::ValueEnum;
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    lines
        .filter(|line| !line.is_empty())
        .map(|line| {
            let mut words = line.split_whitespace();
            let seed = words.next().and_then(|word| word.parse().ok()).ok_or_else(|| line.to_owned())?;
            let mut job = Job {
                seed,
                scenario: None,
                flavour: None,
                plain: false,
                coded: None,
                threads: false,
                focus: Focus::None,
            };
            for word in words {
                let refused = |_| line.to_owned();
                match word.split_once('=').unwrap_or((word, "any")) {
                    ("plain", _) => job.plain = true,
                    ("threads", _) => job.threads = true,
                    ("coded", code) => job.coded = Some(code.parse().map_err(refused)?),
                    ("focus", corner) => job.focus = Focus::from_str(corner, false).map_err(refused)?,
                    _ if let Some(scenario) = Scenario::of_word(word) => job.scenario = Some(scenario),
                    _ => job.flavour = Some(Flavour::from_str(word, false).map_err(refused)?),
                }
            }
            Ok(job)
        })
        .collect()
}

thread_local! {
    static PANIC_PLACE: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) };
}

/// Keeps where a panic happened for the report, instead of printing it in the middle of everything.
pub fn catch_panic_places() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map(|at| format!(" ({}:{})", at.file(), at.line())).unwrap_or_default();
        PANIC_PLACE.with(|slot| *slot.borrow_mut() = place);
    }));
}

fn take_panic_place() -> String {
    PANIC_PLACE.with(|slot| std::mem::take(&mut *slot.borrow_mut()))
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} ({:?}): {} violation(s)", self.seed, self.scenario, self.violations.len())?;
        for violation in self.violations.iter().take(5) {
            writeln!(f, "  - {violation}")?;
        }
        writeln!(f, "  {}", self.summary)?;
        writeln!(
            f,
            "  virtual time {} s, {} steps, trace hash {:016x}",
            sim_env::trace::stamp(self.virtual_ns),
            self.steps,
            self.trace_hash
        )?;
        writeln!(f, "  {}", self.options.replace('\n', "\n  "))
    }
}
