//! How long to poll before sleeping.
//!
//! Polling pays when the next completion comes soon, from hardware or from another CPU. It costs when whoever would produce it
//! waits for this very CPU. The loop cannot know which, so it polls on credit: a hit earns some, and a miss or a preemption
//! spends it. Each wait also adds a little, so that polling is tried again now and then. That little is all that an idle loop
//! wastes, or one that shares its CPU.

/// The window is this many times as long while a reply is due.
const REPLY_WINDOW_FACTOR: u64 = 8;
/// The credit for each wait: about a hundredth of what a sleep costs.
const REFILL_NS: i64 = 100;
/// Credit that can be saved up beyond one window, so that a few slow replies or a turn of the control thread do not end polling.
const SAVED_NS_MAX: i64 = 8_000_000;
/// Another task's time counts this many times, so that one whole time slice ends polling: a sleeper would have preempted that task.
const PREEMPTION_WEIGHT: i64 = 4;
/// Bounds the debt from a long preemption, and so the pause that follows it, to some thousand waits.
const DEBT_NS_MAX: i64 = 500_000;

/// A jump of the clock between two polls that an interrupt or another task explains.
pub(crate) const GAP_NS: u64 = 3_000;

/// What the loop waits for. Each has its own credit, as a drive may be quick while clients are slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Awaited {
    /// Nothing is in flight.
    Request,
    /// A drive or a peer owes an answer.
    Reply,
}

/// How a window of polling ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpinOutcome {
    /// Something came while only this thread ran.
    Hit,
    /// Nothing came.
    Miss,
    /// Another task ran on this CPU.
    Preempted { for_ns: u64 },
}

/// The credit for one kind of wait.
pub(crate) struct SpinBudget {
    window_ns: i64,
    credit_ns: i64,
}

impl SpinBudget {
    fn new(window_ns: u64) -> Self {
        // Longer than any sleep of the loop, and small enough for the sums here.
        let window_ns = i64::from(u32::try_from(window_ns).unwrap_or(u32::MAX));
        Self { window_ns, credit_ns: window_ns }
    }

    /// How long to poll now, in nanoseconds. Zero means to sleep at once.
    pub(crate) fn window(&mut self) -> u64 {
        self.add(REFILL_NS);
        if self.credit_ns >= self.window_ns { self.window_ns as u64 } else { 0 }
    }

    /// Takes an outcome into account. Polling continues while two windows in three have a hit.
    pub(crate) fn learn(&mut self, outcome: SpinOutcome) {
        self.add(match outcome {
            SpinOutcome::Hit => self.window_ns / 2,
            SpinOutcome::Miss => -self.window_ns,
            SpinOutcome::Preempted { for_ns } => -self.window_ns - PREEMPTION_WEIGHT * for_ns as i64,
        });
    }

    fn add(&mut self, ns: i64) {
        self.credit_ns = (self.credit_ns + ns).clamp(-DEBT_NS_MAX, self.window_ns + SAVED_NS_MAX);
    }
}

pub(crate) struct SpinPolicy {
    request: SpinBudget,
    reply: SpinBudget,
    /// The thread's involuntary context switches, as last read.
    preemptions: libc::c_long,
}

impl SpinPolicy {
    pub(crate) fn new(window_ns: u64) -> Self {
        Self {
            request: SpinBudget::new(window_ns),
            reply: SpinBudget::new(window_ns.saturating_mul(REPLY_WINDOW_FACTOR)),
            preemptions: 0,
        }
    }

    pub(crate) fn budget(&mut self, awaited: Awaited) -> &mut SpinBudget {
        match awaited {
            Awaited::Request => &mut self.request,
            Awaited::Reply => &mut self.reply,
        }
    }

    /// Whether another task has taken the CPU since the last call. A jump of the clock does not show that: the interrupt that
    /// brings a completion makes one, too.
    pub(crate) fn was_preempted(&mut self) -> bool {
        // SAFETY: the structure is plain numbers, and lives through the call.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
            usage
        };
        std::mem::replace(&mut self.preemptions, usage.ru_nivcsw) != usage.ru_nivcsw
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_NS: u64 = 50_000;
    const WAITS: u64 = 100_000;

    /// The share of waits that poll.
    fn polled(window_ns: u64, outcome: impl Fn(u64) -> SpinOutcome) -> f64 {
        let mut budget = SpinBudget::new(window_ns);
        let mut polls = 0;
        for _ in 0..WAITS {
            if budget.window() > 0 {
                budget.learn(outcome(polls));
                polls += 1;
            }
        }
        polls as f64 / WAITS as f64
    }

    #[test]
    fn fruitless_polling_is_tried_once_in_500_waits() {
        assert!((0.0019..0.0021).contains(&polled(WINDOW_NS, |_| SpinOutcome::Miss)));
    }

    #[test]
    fn rare_misses_and_short_preemptions_do_not_end_polling() {
        let outcome = |poll| match poll % 20 {
            9 => SpinOutcome::Miss,
            19 => SpinOutcome::Preempted { for_ns: 20_000 },
            _ => SpinOutcome::Hit,
        };
        assert!(polled(WINDOW_NS, outcome) > 0.98);
    }

    #[test]
    fn a_busy_neighbour_ends_it_although_replies_are_quick() {
        let outcome = |poll| {
            if poll % 60 == 59 { SpinOutcome::Preempted { for_ns: 3_000_000 } } else { SpinOutcome::Hit }
        };
        assert!(polled(WINDOW_NS, outcome) < 0.02);
    }

    #[test]
    fn zero_means_never() {
        assert_eq!(polled(0, |_| SpinOutcome::Hit), 0.0);
    }
}
