//! Runs a round on a target: starts the workloads, kills the leader, and collects the verdicts.

use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, Time, lock};
use crate::round::Round;
use crate::stage::Stage;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;

/// A round hangs if no client begins a step for this long. It is twice the lease of a lock.
pub const HANG_LIMIT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(10);
/// Rounds leave their data behind, so a long run starts a new cluster after this many.
const ROUNDS_PER_TARGET: u64 = 20;

type Program = Box<dyn FnOnce(&Stage) -> Checked<Evidence> + Send>;

/// A program for several clients, which judges their history at its end.
pub struct Workload {
    pub name: &'static str,
    pub program: Program,
}

/// What is checked.
pub trait Target {
    fn hosts(&self) -> usize;

    /// How many rounds it serves.
    fn rounds(&self) -> u64 {
        ROUNDS_PER_TARGET
    }

    /// They use names that no round with another seed uses.
    fn workloads(&self, seed: u64) -> Vec<Workload>;

    /// Kills the leader's service and starts it again; the seed may add other faults. Returns false if the target has no leader.
    fn fail_over(&mut self, seed: u64) -> Checked<bool>;

    /// Runs the product's own check of what is stored.
    fn check_volume(&self) {}
}

/// How a workload has fared.
pub struct WorkloadOutcome {
    pub workload: &'static str,
    pub result: Checked<Evidence>,
    /// A line for each operation.
    pub trace: Vec<String>,
}

pub struct Report {
    pub verdicts: Vec<WorkloadOutcome>,
    /// When the leader was killed, if it was.
    pub killed_at: Option<Time>,
}

struct Running {
    stage: Arc<Stage>,
    thread: JoinHandle<Checked<Evidence>>,
}

/// The calling thread never touches a mount, so it can report clients that hang in the kernel.
pub fn run(target: &mut dyn Target, workloads: Vec<Workload>, seed: u64, stop: &Stop) -> Checked<Report> {
    let round = Arc::new(Round::new(seed, target.hosts()));
    let all = workloads.into_iter().map(|it| Running::start(&round, it)).collect::<Checked<Vec<_>>>()?;

    let mut killed_at = None;
    let mut steps_seen = 0;
    let mut hang = Deadline::after(HANG_LIMIT);
    while !hang.passed() && all.iter().any(|running| !running.thread.is_finished()) {
        std::thread::park_timeout(POLL);
        if stop.is_requested() {
            return Anomaly::Inconclusive.found("the run was interrupted");
        }

        if round.is_failover_due() {
            let began = round.begin_failover();
            killed_at = target.fail_over(seed)?.then_some(began);
            round.end_failover();
            hang = Deadline::after(HANG_LIMIT);
        }

        let steps = round.steps();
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

    fn into_verdict(self) -> WorkloadOutcome {
        let result = if self.thread.is_finished() {
            self.thread.join().unwrap_or_else(|_| Anomaly::Error.found("a client has panicked"))
        } else {
            Anomaly::Hang.found(format!("no client has made a step for {HANG_LIMIT:?}"))
        };
        let trace = std::mem::take(&mut *lock(&self.stage.trace));
        WorkloadOutcome { workload: self.stage.name, result, trace }
    }
}
