//! The one way to try something again: one attempt at a time, and a pause that doubles with each failure in a row.

use crate::Mono;
use crate::invariant::holds;

/// The bounds of a pause that doubles with each failure.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The pause after the first failure, in milliseconds.
    pub min_ms: u64,
    /// The longest pause.
    pub max_ms: u64,
}

impl Backoff {
    /// A pause that does not grow.
    pub const fn constant(ms: u64) -> Self {
        Self { min_ms: ms, max_ms: ms }
    }

    /// The pause after a failure that follows this many earlier ones.
    pub fn pause_ms(self, earlier_failures: u32) -> u64 {
        self.min_ms.saturating_mul(1 << earlier_failures.min(u32::BITS)).min(self.max_ms)
    }
}

/// Says when the next attempt is due. The default is due at once.
///
/// Nothing is due while a request is in flight, so each `started` needs its `succeeded`, `failed` or `ended`. An owner that
/// cannot overlap its attempts anyway may leave `started` out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retry {
    due_at: Mono,
    failures: u32,
    /// One attempt can consist of several requests.
    in_flight: u32,
}

impl Retry {
    /// Creates one whose first attempt is due at this time.
    pub fn at(due_at: Mono) -> Self {
        Self { due_at, ..Self::default() }
    }

    /// Whether an attempt may start.
    pub fn is_due(&self, now: Mono) -> bool {
        !self.is_in_flight() && now >= self.due_at
    }

    /// Whether a request has started and not ended.
    pub fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// The end of the present pause, for setting a timer.
    pub fn due_at(&self) -> Mono {
        self.due_at
    }

    /// The failures since the last success.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Sets the end of the present pause, as periodic work does for its next round.
    pub fn schedule(&mut self, at: Mono) {
        self.due_at = at;
    }

    /// Notes that a request was sent.
    pub fn started(&mut self) {
        self.in_flight += 1;
    }

    /// Notes the end of a request whose outcome does not change the schedule.
    pub fn ended(&mut self) {
        holds(self.is_in_flight());
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Notes a success. The next failure gets the shortest pause again.
    pub fn succeeded(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.failures = 0;
    }

    /// Notes a failure, and starts a pause. Returns its length in milliseconds.
    pub fn failed(&mut self, now: Mono, backoff: Backoff) -> u64 {
        let pause_ms = backoff.pause_ms(self.failures);

        self.in_flight = self.in_flight.saturating_sub(1);
        self.failures = self.failures.saturating_add(1);
        self.due_at = now.plus_ms(pause_ms);
        pause_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff { min_ms: 10, max_ms: 50 };
    const START: Mono = Mono(0);

    #[test]
    fn pauses_double_up_to_their_bound_until_a_success() {
        let mut retry = Retry::default();
        let pauses = [(); 100].map(|()| retry.failed(START, BACKOFF));
        assert_eq!(pauses[..3], [10, 20, 40]);
        assert_eq!(pauses[3..], [50; 97]);

        retry.succeeded();
        retry.failed(START, BACKOFF);
        assert!(!retry.is_due(START.plus_ms(9)));
        assert!(retry.is_due(START.plus_ms(10)));
    }

    #[test]
    fn nothing_is_due_until_all_requests_have_ended() {
        let mut retry = Retry::default();
        retry.started();
        retry.started();

        retry.succeeded();
        assert!(!retry.is_due(START));
        retry.ended();
        assert!(retry.is_due(START));
    }
}
