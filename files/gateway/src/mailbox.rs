//! Calls and answers between a gateway and a leader in the same process.

use files_protocol::{Answer, Call};
use reactor::backend::Poster;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Calls with their numbers. The gateway's window bounds them.
pub type Calls = Mailbox<(u64, Call)>;
/// Their answers.
pub type Answers = Mailbox<(u64, Answer)>;

/// The message that only wakes a loop.
pub(crate) struct Knock;

/// Items for one thread, which is woken for them.
pub struct Mailbox<T> {
    items: Arc<Mutex<Vec<T>>>,
    poster: Poster,
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Self { items: self.items.clone(), poster: self.poster.clone() }
    }
}

impl<T> Mailbox<T> {
    /// For the loop of this poster.
    pub fn new(poster: Poster) -> Self {
        Self { items: Arc::default(), poster }
    }

    fn items(&self) -> MutexGuard<'_, Vec<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds items.
    pub fn put(&self, more: Vec<T>) {
        if !more.is_empty() {
            self.items().extend(more);
            // A loop whose queue is full is awake.
            let _ = self.poster.post(Box::new(Knock));
        }
    }

    /// Whether there is nothing to take.
    pub fn is_empty(&self) -> bool {
        self.items().is_empty()
    }

    /// Takes all.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.items())
    }
}
