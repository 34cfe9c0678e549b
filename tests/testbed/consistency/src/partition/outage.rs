//! The course of one partition. A phase ends when all workloads allow it, so a slow machine has the same conflicts as a fast one.

use crate::finding::{Anomaly, Checked};
use crate::history::lock;
use crate::runner::HANG_LIMIT;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, poll_until};

/// Most lie around the end of cache leases. Their number is a prime, so that each meets all other choices of a plan.
const LENGTHS_S: [u64; 11] = [1, 6, 2, 120, 3, 10, 4, 30, 5, 75, 15];
/// A partition of this length outlasts cache leases, and continues until the survivor's work is done.
const TAKEOVER_MIN: Duration = Duration::from_secs(6);
/// A client's lease has at least 60 s left at the cut, and some of them pass while it reconnects.
const EXPIRY_MIN: Duration = Duration::from_secs(45);
/// No lock outlasts a partition of this length.
const EXPIRY_MAX: Duration = Duration::from_secs(100);
const POLL: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaderFault {
    None,
    /// It runs on the victim's host.
    CutOff,
    /// It is killed right after the cut.
    Killed,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub length: Duration,
    pub leader: LeaderFault,
    /// The survivor evicts the holder of a lock, and does not wait for it.
    pub breaks_locks: bool,
}

impl Plan {
    pub fn new(seed: u64, length_s: Option<u64>) -> Self {
        let faults = [LeaderFault::None, LeaderFault::CutOff, LeaderFault::Killed];
        Self {
            length: Duration::from_secs(length_s.unwrap_or(LENGTHS_S[seed as usize % LENGTHS_S.len()])),
            leader: faults[seed as usize % faults.len()],
            breaks_locks: !seed.is_multiple_of(2),
        }
    }

    pub fn ends_locks(&self) -> bool {
        self.breaks_locks || self.length >= EXPIRY_MAX
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Phase {
    Preparing,
    /// For the work that the cut is to interrupt.
    Imminent,
    Cut,
    Healed,
}

/// The last phase that a client allows. One that has ended allows all.
pub type Consent = Arc<Mutex<Phase>>;

pub struct Outage {
    pub plan: Plan,
    phase: Mutex<Phase>,
    consents: Mutex<Vec<Weak<Mutex<Phase>>>>,
    since_cut: OnceLock<Stopwatch>,
    actual_length: OnceLock<Duration>,
}

impl Outage {
    pub fn new(plan: Plan) -> Arc<Self> {
        Arc::new(Self {
            plan,
            phase: Mutex::new(Phase::Preparing),
            consents: Mutex::default(),
            since_cut: OnceLock::new(),
            actual_length: OnceLock::new(),
        })
    }

    pub fn join(&self) -> Consent {
        let consent = Arc::new(Mutex::new(Phase::Preparing));
        lock(&self.consents).push(Arc::downgrade(&consent));
        consent
    }

    pub fn phase(&self) -> Phase {
        *lock(&self.phase)
    }

    /// Whether the victim has been away for so long that its client lease may have ended.
    pub fn may_have_expired(&self) -> bool {
        let length = self.actual_length.get().copied().or(self.since_cut.get().map(Stopwatch::elapsed));
        length.is_some_and(|length| length >= EXPIRY_MIN)
    }

    /// Goes through all phases.
    pub fn run(&self, set_link: impl Fn(&str) -> Checked, kill_leader: impl FnOnce() -> Checked) -> Checked {
        println!("partition: {:?}", self.plan);
        self.wait_for_consent(Phase::Imminent)?;
        *lock(&self.phase) = Phase::Imminent;

        self.wait_for_consent(Phase::Cut)?;
        let since_cut = self.since_cut.get_or_init(Stopwatch::start);
        set_link("down")?;
        *lock(&self.phase) = Phase::Cut;

        let result = self.stay_cut(kill_leader);
        set_link("up")?;
        self.actual_length.get_or_init(|| since_cut.elapsed());
        *lock(&self.phase) = Phase::Healed;
        result
    }

    fn stay_cut(&self, kill_leader: impl FnOnce() -> Checked) -> Checked {
        let end = Deadline::after(self.plan.length);
        if self.plan.leader == LeaderFault::Killed {
            kill_leader()?;
        }

        while !end.passed() {
            std::thread::park_timeout(end.remaining());
        }
        if self.plan.length >= TAKEOVER_MIN {
            self.wait_for_consent(Phase::Healed)?;
        }
        Ok(())
    }

    fn wait_for_consent(&self, phase: Phase) -> Checked {
        let is_allowed =
            || lock(&self.consents).iter().filter_map(Weak::upgrade).all(|consent| *lock(&consent) >= phase);
        if poll_until(HANG_LIMIT, POLL, is_allowed) {
            return Ok(());
        }
        Anomaly::Hang
            .found(format!("a connected host has not ended its work of the phase {:?}", self.phase()))
    }
}
