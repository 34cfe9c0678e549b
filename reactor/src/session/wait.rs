//! Waiting for a peer, on a core that does not always run.

use crate::{Mono, NS_PER_MS};

/// A wait for an answer.
///
/// When this side did not run for a while, the answer may lie unread, so the wait is restarted. Once is enough:
/// even if every check comes late, whatever lay unread at the first has been read by the second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    since: Mono,
    was_restarted: bool,
}

impl Wait {
    /// A wait that begins now.
    pub fn new(now: Mono) -> Self {
        Self { since: now, was_restarted: false }
    }

    /// Whether the wait has lasted for `timeout_ms`. `late`: this side did not run for a while before `now`.
    pub fn is_over(&mut self, now: Mono, timeout_ms: u64, late: bool) -> bool {
        if late && !self.was_restarted {
            *self = Self { since: now, was_restarted: true };
        }
        now.since(self.since) >= timeout_ms * NS_PER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_look_begins_the_wait_again_and_the_next_one_does_not() {
        let at = |ms| Mono(0).plus_ms(ms);
        let mut wait = Wait::new(at(0));
        assert!(!wait.is_over(at(500), 1_000, false));
        assert!(!wait.is_over(at(9_000), 1_000, true));
        assert!(!wait.is_over(at(9_999), 1_000, true));
        assert!(wait.is_over(at(10_000), 1_000, true));
        assert!(Wait::new(at(0)).is_over(at(1_000), 1_000, false));
    }
}
