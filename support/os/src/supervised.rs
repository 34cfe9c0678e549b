//! Background work that is run again whenever it has ended, and whose lasting failure its owner can report.
//!
//! # Invariants
//!
//! - Runs never overlap: the next is due only when all threads of the last one have been joined, and a pause has passed.
//! - No end goes unnoticed. An error, a panic and a thread that cannot be started all become a [`ThreadFailure`].

use crate::Stop;
use crate::process::spawn_thread;
use reactor::{Backoff, Mono, Retry};
use std::any::Any;
use std::thread::JoinHandle;

/// This many failed runs in a row are worth reporting. A failover can cause a single one.
const LASTING_FAILURES: u32 = 2;

/// Why a run has failed.
#[derive(Debug, thiserror::Error)]
pub enum ThreadFailure<E> {
    #[error("{0}")]
    Returned(E),
    #[error("a thread has panicked: {0}")]
    Panicked(String),
    #[error(transparent)]
    NotStarted(crate::Error),
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let literal = payload.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("it has left no message").to_owned()
}

/// Waits for a thread, and turns its panic into an error.
pub fn join<E>(thread: JoinHandle<Result<(), E>>) -> Result<(), ThreadFailure<E>> {
    match thread.join() {
        Ok(result) => result.map_err(ThreadFailure::Returned),
        Err(payload) => Err(ThreadFailure::Panicked(panic_message(&*payload))),
    }
}

/// The runs of one piece of work. The owner calls `poll` from its loop, and starts a run when one `is_due`.
///
/// The pause grows after every run, also after one without an error: work that is still wanted has not reached its goal.
pub struct SupervisedThread<E> {
    name: &'static str,
    backoff: Backoff,
    retry: Retry,
    threads: Vec<JoinHandle<Result<(), E>>>,
    stop: Stop,
    failure: Option<ThreadFailure<E>>,
    failures_in_a_row: u32,
}

impl<E: Send + 'static> SupervisedThread<E> {
    /// Creates work whose first run is due at `first_at`.
    pub fn new(name: &'static str, backoff: Backoff, first_at: Mono) -> Self {
        let retry = Retry::at(first_at);
        let stop = Stop::never();
        Self { name, backoff, retry, threads: Vec::new(), stop, failure: None, failures_in_a_row: 0 }
    }

    /// Whether it has threads that have not been joined.
    pub fn is_running(&self) -> bool {
        !self.threads.is_empty()
    }

    pub fn is_due(&self, now: Mono) -> bool {
        !self.is_running() && self.retry.is_due(now)
    }

    pub fn due_at(&self) -> Mono {
        self.retry.due_at()
    }

    /// The runs that have ended since the last `reset`.
    pub fn runs(&self) -> u32 {
        self.retry.failures()
    }

    /// Why the last run has failed.
    pub fn failure(&self) -> Option<&ThreadFailure<E>> {
        self.failure.as_ref()
    }

    /// Why the last run has failed, if the one before it has failed too.
    pub fn lasting_failure(&self) -> Option<&ThreadFailure<E>> {
        self.failure().filter(|_| self.failures_in_a_row >= LASTING_FAILURES)
    }

    /// Starts a run. Its argument tells it of `cancel`.
    pub fn spawn(&mut self, now: Mono, work: impl FnOnce(Stop) -> Result<(), E> + Send + 'static) {
        reactor::invariant::holds(!self.is_running());
        let stop = Stop::never();
        self.stop = stop.clone();

        match spawn_thread(self.name, move || work(stop)) {
            Ok(thread) => self.threads.push(thread),
            Err(error) => self.end_run(now, Err(ThreadFailure::NotStarted(error))),
        }
    }

    /// Takes over the threads of a server that has started them itself.
    pub fn adopt(&mut self, threads: Vec<JoinHandle<Result<(), E>>>) {
        self.threads.extend(threads);
    }

    /// Asks a run of `spawn` to end, without waiting for it.
    pub fn cancel(&self) {
        self.stop.request();
    }

    /// Forgets the pauses and failures so far, as the work has made progress.
    pub fn reset(&mut self, next_at: Mono) {
        self.retry = Retry::at(next_at);
        self.failure = None;
        self.failures_in_a_row = 0;
    }

    /// Ends the run if all its threads have finished. Returns whether it did.
    pub fn poll(&mut self, now: Mono) -> bool {
        let has_ended = self.is_running() && self.threads.iter().all(JoinHandle::is_finished);
        if has_ended {
            let outcome = self.join();
            self.end_run(now, outcome);
        }
        has_ended
    }

    /// Waits for all threads, and returns the first failure.
    pub fn join(&mut self) -> Result<(), ThreadFailure<E>> {
        let mut outcome = Ok(());
        for thread in self.threads.drain(..) {
            outcome = outcome.and(join(thread));
        }
        outcome
    }

    fn end_run(&mut self, now: Mono, outcome: Result<(), ThreadFailure<E>>) {
        self.retry.failed(now, self.backoff);
        self.failures_in_a_row = if outcome.is_ok() { 0 } else { self.failures_in_a_row.saturating_add(1) };
        self.failure = outcome.err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deadline::poll_until;
    use std::time::Duration;

    const START: Mono = Mono(0);

    fn supervised() -> SupervisedThread<&'static str> {
        SupervisedThread::new("test", Backoff { min_ms: 10, max_ms: 100 }, START)
    }

    fn wait(condition: impl FnMut() -> bool) {
        assert!(poll_until(Duration::from_secs(60), Duration::from_millis(1), condition));
    }

    #[test]
    fn the_second_failure_in_a_row_lasts_until_a_run_succeeds() {
        let mut thread = supervised();
        let mut run = |work: fn(Stop) -> Result<(), &'static str>| {
            thread.spawn(START, work);
            wait(|| thread.poll(START));
            thread.lasting_failure().map(ToString::to_string)
        };

        assert_eq!(run(|_| Err("no leader")), None);
        assert_eq!(run(|_| panic!("out of range")).unwrap(), "a thread has panicked: out of range");
        assert_eq!(run(|_| Err("no leader")).unwrap(), "no leader");
        assert_eq!(run(|_| Ok(())), None);
        assert_eq!(run(|_| Err("no leader")), None);
    }

    #[test]
    fn a_run_is_due_only_after_the_last_one_and_its_pause() {
        let mut thread = supervised();
        thread.spawn(START, |stop| {
            wait(|| stop.is_requested());
            Ok(())
        });
        thread.reset(START);
        assert!(!thread.poll(START));
        assert!(!thread.is_due(START.plus_ms(1_000)));

        thread.cancel();
        wait(|| thread.poll(START));
        assert!(!thread.is_due(START.plus_ms(9)));
        assert!(thread.is_due(START.plus_ms(10)));
    }
}
