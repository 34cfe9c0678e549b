//! What the keeper knows of one disk: the write of its catalogue, and the request to the store that keeps its journal.

use super::states::{JournaledState, StateNumber};
use engine_store::{JournalOutcome, JournalRequest};
use reactor::Mono;
use std::sync::Arc;

/// A store that has not answered for so long counts as having no journal.
pub(super) const ANSWER_LIMIT_MS: u64 = 30_000;
/// The pause before a store is asked again that had no room, or did not run.
pub(super) const RETRY_PAUSE_MS: u64 = 2_000;
/// The pause before a catalogue is written again after a failure. It doubles with each further one, since every attempt starts a
/// process and logs a warning.
pub(super) const REWRITE_PAUSE_MS: u64 = 2_000;
/// It stops growing at about 17 minutes.
const REWRITE_DOUBLINGS_MAX: u32 = 9;

/// How the write of a catalogue has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    /// The catalogue is durable.
    Stored,
    /// The disk has the one before, and perhaps a torn one beside it.
    Failed,
}

/// Whether a disk has the journal.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum JournalStatus {
    /// Its store has refused or dropped the last request, or is overdue with its answer.
    #[default]
    Missing,
    /// It had none, and its store is about to answer.
    Awaited,
    /// Its store has taken the last journal that it has answered for.
    Stored,
}

struct SentRequest {
    state: StateNumber,
    request: Arc<JournalRequest>,
    at: Mono,
}

impl SentRequest {
    /// A request that a core or a store has dropped has no other owner, and never gets an outcome.
    fn is_pending(&self) -> bool {
        Arc::strong_count(&self.request) > 1 && self.request.outcome().is_none()
    }
}

#[derive(Default)]
pub(super) struct KeptDisk {
    /// The state of the catalogue that is being written.
    writing: Option<StateNumber>,
    /// The state of the last catalogue whose write has ended, with or without success.
    ended: StateNumber,
    /// When the last write began, and how many in a row have failed.
    began_at: Mono,
    failures: u32,
    sent: Option<SentRequest>,
    /// As of the last `request_journal`, so that an answer cannot change it in the middle of a poll.
    journal: JournalStatus,
}

impl KeptDisk {
    /// Returns whether the catalogue of this state is to be written now.
    pub fn begin_catalogue(&mut self, state: StateNumber, now: Mono) -> bool {
        let is_due = self.writing.is_none() && (self.ended != state || self.is_rewrite_due(now));
        if is_due {
            self.writing = Some(state);
            self.began_at = now;
        }
        is_due
    }

    /// The next state may be an hour away, and the catalogue may be the disk's only current copy.
    fn is_rewrite_due(&self, now: Mono) -> bool {
        let Some(doublings) = self.failures.checked_sub(1) else { return false };
        now >= self.began_at.plus_ms(REWRITE_PAUSE_MS << doublings.min(REWRITE_DOUBLINGS_MAX))
    }

    pub fn end_catalogue(&mut self, outcome: WriteOutcome) {
        let Some(state) = self.writing.take() else { return };
        self.ended = state;
        self.failures = match outcome {
            WriteOutcome::Stored => 0,
            WriteOutcome::Failed => self.failures.saturating_add(1),
        };
    }

    /// Whether the write of this state's catalogue has ended, with or without success.
    pub fn has_ended(&self, state: StateNumber) -> bool {
        self.ended == state
    }

    /// Returns the request for the journal of this state, if one is due.
    pub fn request_journal(&mut self, state: &JournaledState, now: Mono) -> Option<Arc<JournalRequest>> {
        if let Some(sent) = &self.sent {
            if sent.is_pending() {
                if now >= sent.at.plus_ms(ANSWER_LIMIT_MS) {
                    self.journal = JournalStatus::Missing;
                }
                return None;
            }

            let is_stored = sent.request.outcome() == Some(JournalOutcome::Stored);
            self.journal = if is_stored { JournalStatus::Stored } else { JournalStatus::Missing };

            let is_due =
                if is_stored { sent.state != state.number } else { now >= sent.at.plus_ms(RETRY_PAUSE_MS) };
            if !is_due {
                return None;
            }
        }

        if self.journal == JournalStatus::Missing {
            self.journal = JournalStatus::Awaited;
        }
        let request = JournalRequest::new(state.journal.segments().to_vec());
        self.sent = Some(SentRequest { state: state.number, request: request.clone(), at: now });
        Some(request)
    }

    /// The journal has outgrown its bound. The disk keeps the one that it has, which falls behind.
    pub fn give_up_journal(&mut self) {
        self.journal = JournalStatus::Missing;
    }

    pub fn journal(&self) -> JournalStatus {
        self.journal
    }
}
