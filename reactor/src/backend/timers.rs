//! Timers of one core: a binary heap, ordered by time and then by the order of setting.

use crate::env::{Mono, Token};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Room from the start, so that ordinary use never grows the heap.
const TIMERS_RESERVED: usize = 1024;

/// The derived order is that of expiry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due: Mono,
    sequence: u64,
    token: Token,
}

pub(crate) struct TimerHeap {
    heap: BinaryHeap<Reverse<Timer>>,
    last_sequence: u64,
}

impl TimerHeap {
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::with_capacity(TIMERS_RESERVED), last_sequence: 0 }
    }

    pub(crate) fn set(&mut self, at: Mono, token: Token) {
        self.last_sequence += 1;
        self.heap.push(Reverse(Timer { due: at, sequence: self.last_sequence, token }));
    }

    /// When the next timer is due.
    pub(crate) fn next_due(&self) -> Option<Mono> {
        self.heap.peek().map(|Reverse(timer)| timer.due)
    }

    /// Removes the earliest timer, if it is due.
    pub(crate) fn pop_due(&mut self, now: Mono) -> Option<Token> {
        if self.next_due()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse(timer)| timer.token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_ones_come_in_order_of_time_then_of_setting() {
        let mut timers = TimerHeap::new();
        for (at, token) in [(30, 1), (10, 2), (20, 3), (10, 4)] {
            timers.set(Mono(at), Token(token));
        }
        let mut due = Vec::new();
        while let Some(token) = timers.pop_due(Mono(20)) {
            due.push(token.0);
        }
        assert_eq!(due, [2, 4, 3]);
        assert_eq!(timers.next_due(), Some(Mono(30)));
    }
}
