//! What the clients did and saw. They are threads of one process, so one monotonic clock orders all of it.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Time since the round began.
pub type Time = Duration;

/// The end of an operation that got no answer. It may take effect at any later time, or not at all.
pub const NEVER: Time = Duration::MAX;

/// How many of the judged results depended on what another host had done. Only those say something about consistency.
pub type Evidence = usize;

/// An operation with its result. It took effect between `begin` and `end`.
#[derive(Clone)]
pub struct Event<T> {
    /// The mount or gateway that it went through.
    pub host: usize,
    pub begin: Time,
    pub end: Time,
    pub what: T,
}

impl<T> Event<T> {
    pub fn precedes<U>(&self, other: &Event<U>) -> bool {
        self.end < other.begin
    }
}

impl<T: fmt::Debug> fmt::Display for Event<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = if self.end == NEVER { f64::INFINITY } else { self.end.as_secs_f64() };
        write!(out, "[{:.6} to {end:.6} s, host {}] {:?}", self.begin.as_secs_f64(), self.host, self.what)
    }
}

/// Its length is bounded by the steps of one round.
pub struct History<T>(Mutex<Vec<Event<T>>>);

impl<T> History<T> {
    pub fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    pub fn push(&self, event: Event<T>) {
        lock(&self.0).push(event);
    }

    /// In the order in which they began, which the judges rely on.
    pub fn into_events(self) -> Vec<Event<T>> {
        let mut events = std::mem::take(&mut *lock(&self.0));
        events.sort_by_key(|event| event.begin);
        events
    }
}

/// Ignores poisoning: a panic fails the run when its thread is joined.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
