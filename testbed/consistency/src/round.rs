//! One round: all workloads run side by side for a fixed number of steps, and the leader is killed in their midst.
//!
//! Steps decide when the leader dies and when the round ends, so a slow machine does the same work as a fast one.

use crate::finding::{Anomaly, Checked};
use crate::history::{Time, lock};
use crate::stage::Stage;
use admin::context::Stop;
use admin::deadline::{Deadline, Stopwatch};
use simenv::rng::Stream;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// The leader is killed when the fastest client has done a share of its steps that is drawn between these.
const KILL_PERCENT_MIN: u64 = 20;
const KILL_PERCENT_MAX: u64 = 70;
/// No client goes further before the failover has ended, so each of them also works with the next leader.
const HOLD_PERCENT: u64 = 85;
/// A round hangs if no client begins a step for this long. It is twice the lease of a lock.
const HANG_LIMIT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(10);

/// How many of the judged results depended on what another host had done. Only those say something about consistency.
pub type Evidence = usize;

type Program = Box<dyn FnOnce(&Stage) -> Checked<Evidence> + Send>;

/// A program for several clients, which judges their history at its end.
pub struct Workload {
    pub name: &'static str,
    pub program: Program,
}

/// What is checked.
pub trait Target {
    fn hosts(&self) -> usize;

    /// They use names that no round with another seed uses.
    fn workloads(&self, seed: u64) -> Vec<Workload>;

    /// Kills the leader's service and starts it again. Returns false if the target has no leader.
    fn fail_over(&mut self) -> Checked<bool>;

    /// Runs the product's own check of what is stored.
    fn check_volume(&self) {}
}

/// What all clients of a round share.
pub struct Round {
    pub seed: u64,
    pub hosts: usize,
    clock: Stopwatch,
    ids: AtomicU32,
    steps: AtomicU64,
    furthest_percent: AtomicU64,
    failover_began: OnceLock<Time>,
    failover_ended: OnceLock<Time>,
}

/// How a workload has fared.
pub struct Verdict {
    pub workload: &'static str,
    pub result: Checked<Evidence>,
    /// A line for each operation.
    pub trace: Vec<String>,
}

pub struct Report {
    pub verdicts: Vec<Verdict>,
    /// When the leader was killed, if it was.
    pub killed_at: Option<Time>,
}

struct Running {
    stage: Arc<Stage>,
    thread: JoinHandle<Checked<Evidence>>,
}

impl Round {
    pub fn now(&self) -> Time {
        self.clock.elapsed()
    }

    pub fn next_id(&self) -> u32 {
        self.ids.fetch_add(1, SeqCst)
    }

    /// Whether a client may begin the step that is this far into its program.
    pub fn admit_step(&self, percent: u64) -> bool {
        self.furthest_percent.fetch_max(percent, SeqCst);
        if percent >= HOLD_PERCENT && self.failover_ended.get().is_none() {
            return false;
        }

        self.steps.fetch_add(1, SeqCst);
        true
    }

    /// Whether a service was down at any time from `begin` until now.
    pub fn had_failover_since(&self, begin: Time) -> bool {
        self.failover_began.get().is_some() && self.failover_ended.get().is_none_or(|ended| begin <= *ended)
    }
}

/// The calling thread never touches a mount, so it can report clients that hang in the kernel.
pub fn run(target: &mut dyn Target, workloads: Vec<Workload>, seed: u64, stop: &Stop) -> Checked<Report> {
    let round = Arc::new(Round {
        seed,
        hosts: target.hosts(),
        clock: Stopwatch::start(),
        ids: AtomicU32::new(0),
        steps: AtomicU64::new(0),
        furthest_percent: AtomicU64::new(0),
        failover_began: OnceLock::new(),
        failover_ended: OnceLock::new(),
    });
    let all = workloads.into_iter().map(|it| Running::start(&round, it)).collect::<Checked<Vec<_>>>()?;

    let kill_percent = Stream::new(seed, "kill").between(KILL_PERCENT_MIN, KILL_PERCENT_MAX);
    let mut killed_at = None;
    let mut steps_seen = 0;
    let mut hang = Deadline::after(HANG_LIMIT);
    while !hang.passed() && all.iter().any(|running| !running.thread.is_finished()) {
        std::thread::park_timeout(POLL);
        if stop.asked() {
            return Anomaly::Inconclusive.found("the run was interrupted");
        }

        if round.failover_began.get().is_none() && round.furthest_percent.load(SeqCst) >= kill_percent {
            let began = *round.failover_began.get_or_init(|| round.now());
            killed_at = target.fail_over()?.then_some(began);
            round.failover_ended.get_or_init(|| round.now());
        }

        let steps = round.steps.load(SeqCst);
        if steps != steps_seen {
            steps_seen = steps;
            hang = Deadline::after(HANG_LIMIT);
        }
    }

    Ok(Report { verdicts: all.into_iter().map(Running::into_verdict).collect(), killed_at })
}

impl Running {
    fn start(round: &Arc<Round>, workload: Workload) -> Checked<Self> {
        let stage = Arc::new(Stage::new(round.clone(), workload.name));
        let shared = stage.clone();
        let thread = Builder::new().name(workload.name.into()).spawn(move || {
            crate::kernel::unshare_descriptors()?;
            (workload.program)(&shared)
        })?;
        Ok(Self { stage, thread })
    }

    fn into_verdict(self) -> Verdict {
        let result = if self.thread.is_finished() {
            self.thread.join().unwrap_or_else(|_| Anomaly::Error.found("a client has panicked"))
        } else {
            Anomaly::Hang.found(format!("no client has made a step for {HANG_LIMIT:?}"))
        };
        let trace = std::mem::take(&mut *lock(&self.stage.trace));
        Verdict { workload: self.stage.name, result, trace }
    }
}
