//! The calls that wait for the answers of one leader, and what a new connection gets again. It names no clock or socket.

use crate::{AnswerOf, ChangeLog, Durability, Promise, Protocol, Replay, ReplayKey, ReplayLog};
use reactor::Mono;
use std::collections::{BTreeMap, VecDeque};

/// The most unanswered calls that one gateway has at one leader.
pub const IN_FLIGHT_MAX: usize = 512;
/// The most replays that are kept for the successor of a leader that only reads, and the most releases.
const VOLATILE_MAX: usize = 1 << 16;

/// Numbers the calls of all routes of a hub, from 1. Local leaders answer into one mailbox, so ids must differ between routes.
#[derive(Default)]
pub struct IdCounter(u64);

impl IdCounter {
    pub fn allocate(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}

struct PendingCall<P: Protocol> {
    call: P::Call,
    /// `None` for a replay, whose answer nobody waits for.
    promise: Option<Promise<AnswerOf<P>>>,
    sent_at: Option<Mono>,
}

pub struct CallQueue<P: Protocol> {
    /// All calls without an answer, by id.
    pending: BTreeMap<u64, PendingCall<P>>,
    send_queue: VecDeque<u64>,
    /// Invariant: this is the number of pending calls that are sent.
    in_flight: usize,
    pub changes: ChangeLog<P>,
    replay_log: ReplayLog<P::Call>,
    /// The replays of what a leader that only reads has answered. They do not expire.
    volatile_replays: BTreeMap<ReplayKey, P::Call>,
    /// Its other volatile calls, which release locks, by id. None may be kept once a leader has granted a lock again.
    volatile_releases: BTreeMap<u64, P::Call>,
}

impl<P: Protocol> Default for CallQueue<P> {
    fn default() -> Self {
        Self {
            pending: BTreeMap::new(),
            send_queue: VecDeque::new(),
            in_flight: 0,
            changes: ChangeLog::default(),
            replay_log: ReplayLog::default(),
            volatile_replays: BTreeMap::new(),
            volatile_releases: BTreeMap::new(),
        }
    }
}

impl<P: Protocol> CallQueue<P> {
    pub(crate) fn has_replays(&self) -> bool {
        !(self.changes.replays().is_empty()
            && self.replay_log.is_empty()
            && self.volatile_replays.is_empty()
            && self.volatile_releases.is_empty())
    }

    /// The newest pending call, or 0.
    pub(crate) fn last_id(&self) -> u64 {
        self.pending.last_key_value().map_or(0, |(id, _)| *id)
    }

    /// The calls up to this one that somebody waits for, and that a sound leader answers soon.
    pub(crate) fn due_up_to(&self, last_id: u64) -> impl Iterator<Item = u64> {
        let is_due = |pending: &PendingCall<P>| {
            let is_in_progress = pending.sent_at.is_some() && P::is_long_running(&pending.call);
            pending.promise.as_ref().is_some_and(Promise::is_awaited) && !is_in_progress
        };
        self.pending.range(..=last_id).filter(move |(_, pending)| is_due(pending)).map(|(id, _)| *id)
    }

    pub(crate) fn sent_at(&self, id: u64) -> Option<Mono> {
        self.pending.get(&id)?.sent_at
    }

    pub(crate) fn has_pending_calls(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    pub fn enqueue(&mut self, id: u64, call: P::Call, promise: Promise<AnswerOf<P>>) {
        self.pending.insert(id, PendingCall { call, promise: Some(promise), sent_at: None });
        self.send_queue.push_back(id);
    }

    pub(crate) fn fail_all(&mut self, error: P::Error) {
        for pending in std::mem::take(&mut self.pending).into_values() {
            if let Some(promise) = pending.promise {
                promise.resolve(Err(error));
            }
        }

        self.send_queue.clear();
        self.in_flight = 0;
        self.replay_log = ReplayLog::default();
        self.volatile_replays.clear();
        self.volatile_releases.clear();
    }

    /// Fails the awaited calls that have not been sent, unless they `may_pass`. Returns whether there were any.
    pub(crate) fn refuse_unsent(&mut self, may_pass: impl Fn(&P::Call) -> bool, error: P::Error) -> bool {
        let is_refused = |pending: &PendingCall<P>| {
            pending.sent_at.is_none() && pending.promise.is_some() && !may_pass(&pending.call)
        };
        let refused = self.pending.iter().filter(|(_, pending)| is_refused(pending)).map(|(id, _)| *id);
        let refused: Vec<u64> = refused.collect();

        for id in &refused {
            if let Some(promise) = self.pending.remove(id).and_then(|pending| pending.promise) {
                promise.resolve(Err(error));
            }
        }
        self.send_queue.retain(|id| self.pending.contains_key(id));
        !refused.is_empty()
    }

    /// Drops the calls whose callers have stopped waiting. Those that were sent stay, as they count against the leader's bound.
    pub(crate) fn drop_cancelled_calls(&mut self) {
        self.pending.retain(|_, pending| {
            pending.sent_at.is_some() || pending.promise.as_ref().is_none_or(Promise::is_awaited)
        });
        self.send_queue.retain(|id| self.pending.contains_key(id));
    }

    pub(crate) fn mark_all_unsent(&mut self) {
        for pending in self.pending.values_mut() {
            pending.sent_at = None;
        }
        self.in_flight = 0;
    }

    /// Queues the replay log, and behind it the calls that are still awaited, which may depend on it.
    pub fn requeue_all(&mut self, ids: &mut IdCounter) {
        self.pending.retain(|_, pending| pending.promise.as_ref().is_some_and(Promise::is_awaited));
        self.mark_all_unsent();
        self.send_queue.clear();
        let awaited: Vec<u64> = self.pending.keys().copied().collect();

        let changes = self.changes.replays().to_vec();
        for call in changes {
            self.queue_replay(ids, call);
        }
        for call in std::mem::take(&mut self.volatile_releases).into_values() {
            let id = self.queue_replay(ids, call.clone());
            self.volatile_releases.insert(id, call);
        }

        let volatile = std::mem::take(&mut self.volatile_replays);
        for call in self.replay_log.restart(volatile.into_iter().map(|(key, call)| Replay { key, call })) {
            self.queue_replay(ids, call);
        }

        self.send_queue.extend(awaited);
    }

    fn queue_replay(&mut self, ids: &mut IdCounter, call: P::Call) -> u64 {
        let id = ids.allocate();
        self.pending.insert(id, PendingCall { call, promise: None, sent_at: None });
        self.send_queue.push_back(id);
        id
    }

    /// Takes the next call for the connection, unless too many are in flight.
    pub fn next_to_send(&mut self, now: Mono) -> Option<(u64, &P::Call)> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }

        let id =
            std::iter::from_fn(|| self.send_queue.pop_front()).find(|id| self.pending.contains_key(id))?;
        let pending = self.pending.get_mut(&id)?;
        pending.sent_at = Some(now);
        self.in_flight += 1;
        Some((id, &pending.call))
    }

    fn keep_volatile(&mut self, id: u64, call: &P::Call, answer: &AnswerOf<P>) {
        if let Some(Replay { key, call }) = P::replay_of(call.clone(), answer) {
            if self.volatile_replays.len() < VOLATILE_MAX || self.volatile_replays.contains_key(&key) {
                self.volatile_replays.insert(key, call);
            }
        } else if self.volatile_releases.len() < VOLATILE_MAX {
            self.volatile_releases.insert(id, call.clone());
        }
    }

    pub fn on_answer(&mut self, id: u64, mut answer: AnswerOf<P>, now: Mono) {
        let Some(PendingCall { call, promise, sent_at }) = self.pending.remove(&id) else { return };
        if sent_at.is_some() {
            self.in_flight -= 1;
        }

        self.changes.on_answer(&call, &answer);
        self.volatile_releases.remove(&id);
        match P::take_durability(&call, &mut answer) {
            Some(Durability::Volatile) => self.keep_volatile(id, &call, &answer),
            // This leader writes, and has had all replays before the first awaited call.
            Some(Durability::Stored) if promise.is_some() => {
                self.volatile_replays.clear();
                self.volatile_releases.clear();
            }
            _ => {}
        }
        let Some(promise) = promise else { return };

        // The call counts as unsent if this is a late answer of the former leader.
        self.replay_log.on_answer(P::replay_of(call, &answer), sent_at.unwrap_or(Mono(0)), now);
        promise.resolve(answer);
    }
}
