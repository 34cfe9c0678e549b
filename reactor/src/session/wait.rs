//! Waiting for a peer, on a core that does not always run.

use crate::Mono;

/// A wait for an answer.
///
/// When this side did not run for a while, the answer may lie unread, and the wait begins again: once. Where
/// every look comes late, the second one has read whatever lay there at the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    since: Mono,
    spared: bool,
}

impl Wait {
    /// One that begins now.
    pub fn new(now: Mono) -> Self {
        Self { since: now, spared: false }
    }

    /// Whether it has lasted for `patience_ms`. `late`: this side did not run for a while before `now`.
    pub fn is_over(&mut self, now: Mono, keepalive_ms: u64, late: bool) -> bool {
        if late && !self.spared {
            *self = Self { since: now, spared: true };
        }
        now.since(self.since) >= keepalive_ms * 1_000_000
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
