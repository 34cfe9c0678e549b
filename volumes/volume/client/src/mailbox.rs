//! Calls and answers between a gateway and a leader in the same process.

use crate::{AnswerOf, Protocol};
use reactor::backend::Poster;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Calls, each with its id. [`IN_FLIGHT_MAX`](crate::IN_FLIGHT_MAX) bounds their number.
pub type CallMailbox<P> = Mailbox<(u64, <P as Protocol>::Call)>;
/// Answers, each with the id of its call.
pub type AnswerMailbox<P> = Mailbox<(u64, AnswerOf<P>)>;

/// A message whose only purpose is to wake an event loop.
pub(crate) struct Wakeup;

/// A queue that wakes the event loop of the receiving thread.
pub struct Mailbox<T> {
    items: Arc<Mutex<Vec<T>>>,
    receiver: Poster,
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Self { items: self.items.clone(), receiver: self.receiver.clone() }
    }
}

impl<T> Mailbox<T> {
    pub fn new(receiver: Poster) -> Self {
        Self { items: Arc::default(), receiver }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn put(&self, items: Vec<T>) {
        if items.is_empty() {
            return;
        }

        self.lock().extend(items);
        // A loop whose queue is full is awake already.
        let _ = self.receiver.post(Box::new(Wakeup));
    }

    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Removes and returns all items.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.lock())
    }
}
