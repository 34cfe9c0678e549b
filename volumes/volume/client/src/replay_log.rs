//! The opens and closes that a leader has answered and may not have made durable. The next leader gets them again.
//!
//! # Invariants
//!
//! - An entry leaves only when the leader has answered a call that was sent `DURABLE_AFTER_MS` after its answer to the entry.
//!   Time alone proves nothing: a leader may be slow to start, and an answer may be slow to arrive.
//! - The entries are in the order of their answers.

use crate::Replay;
use reactor::Mono;
use std::collections::{BTreeSet, VecDeque};

/// A leader that still answers has made durable all that it answered this long ago.
const DURABLE_AFTER_MS: u64 = 1_000;

struct Entry<C> {
    /// `None` while the present leader has not answered it.
    answered_at: Option<Mono>,
    replay: Replay<C>,
}

pub struct ReplayLog<C> {
    entries: VecDeque<Entry<C>>,
}

impl<C> Default for ReplayLog<C> {
    fn default() -> Self {
        Self { entries: VecDeque::new() }
    }
}

impl<C: Clone> ReplayLog<C> {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn retain(&mut self, keeps: impl Fn(&C) -> bool) {
        self.entries.retain(|entry| keeps(&entry.replay.call));
    }

    /// Takes note of the answer to a caller, whose call was sent behind all replays. `replay` repeats that call.
    pub fn on_answer(&mut self, replay: Option<Replay<C>>, sent_at: Mono, now: Mono) {
        for entry in self.entries.iter_mut().take_while(|entry| entry.answered_at.is_none()) {
            entry.answered_at = Some(now);
        }

        while let Some(Entry { answered_at: Some(answered_at), .. }) = self.entries.front()
            && answered_at.plus_ms(DURABLE_AFTER_MS) < sent_at
        {
            self.entries.pop_front();
        }

        self.entries.extend(replay.map(|replay| Entry { answered_at: Some(now), replay }));
    }

    /// Returns the calls for a new leader: the latest one for each key, of the log and of `older`.
    /// They stay in the log, since that leader, too, may fail before it has made them durable.
    pub fn restart(&mut self, older: impl IntoIterator<Item = Replay<C>>) -> Vec<C> {
        let newest_first = std::mem::take(&mut self.entries).into_iter().rev().map(|entry| entry.replay);
        let mut seen = BTreeSet::new();
        for replay in newest_first.chain(older) {
            if seen.insert(replay.key) {
                self.entries.push_front(Entry { answered_at: None, replay });
            }
        }

        self.entries.iter().map(|entry| entry.replay.call.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReplayKey;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    fn log_of(calls: &[&'static str]) -> ReplayLog<&'static str> {
        let mut log = ReplayLog::default();
        for &call in calls {
            log.on_answer(Some(Replay { key: ReplayKey { client: None, resource: 1 }, call }), at(0), at(0));
        }
        log
    }

    #[test]
    fn a_replay_ages_only_once_the_new_leader_answers() {
        let mut log = log_of(&["close", "open"]);
        assert_eq!(log.restart([]), ["open"]);

        log.on_answer(None, at(3_000), at(3_000));
        log.on_answer(None, at(4_000), at(4_000));
        assert!(!log.is_empty());

        log.on_answer(None, at(4_001), at(4_001));
        assert!(log.is_empty());
    }

    #[test]
    fn an_answer_that_was_delayed_proves_nothing() {
        let mut log = log_of(&["open"]);
        log.on_answer(None, at(1), at(5_000));
        assert_eq!(log.restart([]), ["open"]);
    }
}
