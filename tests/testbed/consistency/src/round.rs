//! One round: all workloads run side by side for a fixed number of steps, and the leader is killed in their midst.
//!
//! Steps decide when the leader dies and when the round ends, so a slow machine does the same work as a fast one.

use crate::history::{Time, lock};
use sim_env::rng::Stream;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, OnceLock};
use support_os::deadline::Stopwatch;

/// The leader is killed when the fastest client has done a share of its steps that is drawn between these.
const KILL_PERCENT_MIN: u64 = 20;
const KILL_PERCENT_MAX: u64 = 70;
/// No client goes further before the failover has ended, so each of them also works with the next leader.
const HOLD_PERCENT: u64 = 85;

/// What all clients of a round share.
pub struct Round {
    pub seed: u64,
    pub hosts: usize,
    kill_percent: u64,
    clock: Stopwatch,
    preparation: Mutex<()>,
    ids: AtomicU32,
    steps: AtomicU64,
    furthest_percent: AtomicU64,
    failover_began: OnceLock<Time>,
    failover_ended: OnceLock<Time>,
}

impl Round {
    pub fn new(seed: u64, hosts: usize) -> Self {
        Self {
            seed,
            hosts,
            kill_percent: Stream::new(seed, "kill").between(KILL_PERCENT_MIN, KILL_PERCENT_MAX),
            clock: Stopwatch::start(),
            preparation: Mutex::new(()),
            ids: AtomicU32::new(0),
            steps: AtomicU64::new(0),
            furthest_percent: AtomicU64::new(0),
            failover_began: OnceLock::new(),
            failover_ended: OnceLock::new(),
        }
    }

    pub fn now(&self) -> Time {
        self.clock.elapsed()
    }

    pub fn next_id(&self) -> u32 {
        self.ids.fetch_add(1, SeqCst)
    }

    /// Keeps all clients from their next step, so that a workload with a long preparation does not miss the failover.
    pub fn hold(&self) -> MutexGuard<'_, ()> {
        lock(&self.preparation)
    }

    /// Whether a client may begin the step that is this far into its program.
    pub fn admit_step(&self, percent: u64) -> bool {
        drop(self.hold());
        self.furthest_percent.fetch_max(percent, SeqCst);
        if percent >= HOLD_PERCENT && self.failover_ended.get().is_none() {
            return false;
        }

        self.note_progress();
        true
    }

    pub fn note_progress(&self) {
        self.steps.fetch_add(1, SeqCst);
    }

    pub fn steps(&self) -> u64 {
        self.steps.load(SeqCst)
    }

    /// For workloads that are paced by their target's fault, and make no steps.
    pub fn request_failover(&self) {
        self.furthest_percent.fetch_max(self.kill_percent, SeqCst);
    }

    pub fn is_failover_due(&self) -> bool {
        self.failover_began.get().is_none() && self.furthest_percent.load(SeqCst) >= self.kill_percent
    }

    pub fn begin_failover(&self) -> Time {
        *self.failover_began.get_or_init(|| self.now())
    }

    pub fn end_failover(&self) {
        self.failover_ended.get_or_init(|| self.now());
    }

    /// Whether a service was down at any time from `begin` until now.
    pub fn had_failover_since(&self, begin: Time) -> bool {
        self.failover_began.get().is_some() && self.failover_ended.get().is_none_or(|ended| begin <= *ended)
    }
}
