//! The changes that a leader has answered before their commit. Each new connection gets them again, in order and ahead of all else.

use crate::{AnswerOf, LogEvent, Protocol};

/// Its owner bounds it, by a sync whenever `bytes` is too large.
pub struct ChangeLog<P: Protocol> {
    replays: Vec<P::Call>,
    bytes: usize,
    failures: Vec<(P::Call, P::Error)>,
}

impl<P: Protocol> Default for ChangeLog<P> {
    fn default() -> Self {
        Self { replays: Vec::new(), bytes: 0, failures: Vec::new() }
    }
}

impl<P: Protocol> ChangeLog<P> {
    /// This has to see all answers, in the order of their arrival.
    pub fn on_answer(&mut self, call: &P::Call, answer: &AnswerOf<P>) {
        match P::log_event(call, answer) {
            Some(LogEvent::Uncommitted { replay, bytes }) => {
                self.replays.push(replay);
                self.bytes += size_of::<P::Call>() + bytes;
            }
            Some(LogEvent::Synced) => {
                self.replays.clear();
                self.bytes = 0;
            }
            // The replay stays until the next sync, since a leader that only reads may have a successor that writes.
            Some(LogEvent::ReplayFailed(error)) => self.failures.push((call.clone(), error)),
            None => {}
        }
    }

    pub fn replays(&self) -> &[P::Call] {
        &self.replays
    }

    /// The memory that the replays take. It is 0 only if there are none.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the replays that have been refused.
    pub fn take_failures(&mut self) -> Vec<(P::Call, P::Error)> {
        std::mem::take(&mut self.failures)
    }
}
