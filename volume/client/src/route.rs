//! The connection to the leader of one volume or snapshot, and the calls that wait for its answers.

use crate::{
    AnswerOf, CallMailbox, ChangeLog, Durability, EventLoop, Promise, Protocol, Replay, ReplayKey, ReplayLog,
    send_message,
};
use client::{StallNote, StallTimer};
use placement::stalls::Blocker;
use reactor::session::{Identity, Link, LinkStage, Refusal};
use reactor::{Backoff, ConnId, Event, Frame, Mono, frames};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use volume::codec::decode;
use wire::ImageId;

/// The most unanswered calls that one gateway has at one leader.
pub const IN_FLIGHT_MAX: usize = 512;
const RECONNECT_BACKOFF: Backoff = Backoff { min_ms: 20, max_ms: 250 };
const HANDSHAKE_TIMEOUT_MS: u64 = 2_000;
/// How long a leader may refuse the key before calls fail. It is time enough to put a new key in place.
const DENIAL_GRACE_MS: u64 = 10_000;
/// The most replays that are kept for the successor of a leader that only reads, and the most releases.
const VOLATILE_MAX: usize = 1 << 16;

/// Numbers the calls of all routes of a hub, from 1. Local leaders answer into one mailbox, so ids must differ between routes.
#[derive(Default)]
pub(crate) struct IdCounter(u64);

impl IdCounter {
    pub(crate) fn allocate(&mut self) -> u64 {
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

pub(crate) struct Route<P: Protocol> {
    /// All calls without an answer, by id.
    pending: BTreeMap<u64, PendingCall<P>>,
    send_queue: VecDeque<u64>,
    /// Invariant: this is the number of pending calls that are sent.
    in_flight: usize,
    /// A leader in this process. It takes precedence over the link.
    local_leader: Option<CallMailbox<P>>,
    link: Link,
    link_address: Option<SocketAddr>,
    denied_since: Option<Mono>,
    pub changes: ChangeLog<P>,
    replay_log: ReplayLog<P::Call>,
    /// The replays of what a leader that only reads has answered. They do not expire.
    volatile_replays: BTreeMap<ReplayKey, P::Call>,
    /// Its other volatile calls, which release locks, by id. None may be kept once a leader has granted a lock again.
    volatile_releases: BTreeMap<u64, P::Call>,
    /// The leader or the connection has changed, so all calls have to be sent again.
    needs_resend: bool,
    stall_timer: StallTimer,
    /// The newest call at the last sample. Ids rise, so they tell which calls are older.
    last_sampled_id: u64,
}

impl<P: Protocol> Route<P> {
    pub(crate) fn new() -> Self {
        Self {
            pending: BTreeMap::new(),
            send_queue: VecDeque::new(),
            in_flight: 0,
            local_leader: None,
            link: Link::default(),
            link_address: None,
            denied_since: None,
            changes: ChangeLog::default(),
            replay_log: ReplayLog::default(),
            volatile_replays: BTreeMap::new(),
            volatile_releases: BTreeMap::new(),
            needs_resend: false,
            stall_timer: StallTimer::default(),
            last_sampled_id: 0,
        }
    }

    pub(crate) fn has_pending_calls(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    pub(crate) fn uses_connection(&self, conn: ConnId) -> bool {
        self.link.conn() == Some(conn)
    }

    /// Whether the link has finished its handshake.
    pub(crate) fn is_connected(&self) -> bool {
        self.link.ready().is_some()
    }

    fn can_send(&self) -> bool {
        self.local_leader.is_some() || self.is_connected()
    }

    /// Such a route has to be flushed periodically, since no event marks the end of a backoff or a timeout.
    pub(crate) fn is_waiting_for_connection(&self) -> bool {
        !self.can_send() && self.has_pending_calls()
    }

    /// Times the calls that somebody waits for, and returns those that are stalled. `leader` is the address that the metadata names.
    pub(crate) fn sample_stalls(
        &mut self,
        image: ImageId,
        leader: Option<SocketAddr>,
        now: Mono,
    ) -> Option<StallNote> {
        let is_due = |pending: &PendingCall<P>| {
            let is_in_progress = pending.sent_at.is_some() && P::is_long_running(&pending.call);
            pending.promise.as_ref().is_some_and(Promise::is_awaited) && !is_in_progress
        };
        let old_calls = self.pending.range(..=self.last_sampled_id).filter(|(_, pending)| is_due(pending));
        self.stall_timer.sample(now, old_calls.map(|(id, _)| *id));
        self.last_sampled_id = self.pending.last_key_value().map_or(0, |(id, _)| *id);

        let waited_ms = self.stall_timer.stalled().map(|(_, waited_ms)| waited_ms).max()?;
        let blocker = match leader {
            _ if self.local_leader.is_some() => Blocker::Leader { address: None },
            None => Blocker::NoLeader { volume: image },
            Some(_) if self.is_connected() => Blocker::Leader { address: leader },
            Some(address) => Blocker::UnreachableLeader { address },
        };
        let count = self.stall_timer.stalled().count() as u32;
        Some(StallNote { image, name: None, blocker, count, waited_ms })
    }

    pub(crate) fn enqueue(&mut self, id: u64, call: P::Call, promise: Promise<AnswerOf<P>>) {
        self.pending.insert(id, PendingCall { call, promise: Some(promise), sent_at: None });
        self.send_queue.push_back(id);
    }

    pub(crate) fn set_local_leader(&mut self, leader: Option<CallMailbox<P>>) {
        self.local_leader = leader;
        self.needs_resend = true;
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

    /// Drops the calls whose callers have stopped waiting. Those that were sent stay, as they count against the leader's bound.
    pub(crate) fn drop_cancelled_calls(&mut self) {
        self.pending.retain(|_, pending| {
            pending.sent_at.is_some() || pending.promise.as_ref().is_none_or(Promise::is_awaited)
        });
        self.send_queue.retain(|id| self.pending.contains_key(id));
    }

    /// Connects and sends as far as possible. `leader` is the address that the metadata names.
    pub(crate) fn flush(
        &mut self,
        event_loop: &mut EventLoop,
        leader: Option<SocketAddr>,
        ids: &mut IdCounter,
        now: Mono,
    ) {
        self.maintain_link(event_loop, leader, now);
        if !self.can_send() {
            return;
        }

        if self.needs_resend {
            self.needs_resend = false;
            self.requeue_all(ids);
        }
        self.send_queued(event_loop, now);
    }

    fn maintain_link(&mut self, event_loop: &mut EventLoop, leader: Option<SocketAddr>, now: Mono) {
        let is_local = self.local_leader.is_some();
        let has_moved = leader.is_some() && leader != self.link_address;
        if is_local || has_moved {
            self.disconnect(event_loop);
        }

        let has_replays = !(self.changes.replays().is_empty()
            && self.replay_log.is_empty()
            && self.volatile_replays.is_empty()
            && self.volatile_releases.is_empty());
        let needs_link = !is_local && (self.has_pending_calls() || has_replays);
        match (self.link.stage(), leader) {
            (LinkStage::Down { retry_at }, Some(address)) if needs_link && retry_at <= now => {
                let conn = event_loop.with(|_, env| self.link.connect(env, address));
                event_loop.claim_connection(conn);
                self.link_address = Some(address);
            }
            (LinkStage::Greeting(_), _) => {
                event_loop.with(|_, env| self.link.expire_hello(env, HANDSHAKE_TIMEOUT_MS))
            }
            _ => {}
        }
    }

    pub(crate) fn disconnect(&mut self, event_loop: &mut EventLoop) {
        if self.link.conn().is_some() {
            event_loop.with(|_, env| self.link.close(env));
        }
    }

    fn mark_all_unsent(&mut self) {
        for pending in self.pending.values_mut() {
            pending.sent_at = None;
        }
        self.in_flight = 0;
    }

    /// Queues the replay log, and behind it the calls that are still awaited, which may depend on it.
    fn requeue_all(&mut self, ids: &mut IdCounter) {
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

    fn send_queued(&mut self, event_loop: &mut EventLoop, now: Mono) {
        let mut local_batch = Vec::new();
        while self.in_flight < IN_FLIGHT_MAX
            && let Some(id) = self.send_queue.pop_front()
        {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            pending.sent_at = Some(now);
            self.in_flight += 1;

            if self.local_leader.is_some() {
                local_batch.push((id, pending.call.clone()));
            } else if let Some(conn) = self.link.ready() {
                event_loop.with(|_, env| {
                    if !send_message(env, conn, id, &(P::VERSION, &pending.call)) {
                        env.close(conn, false);
                    }
                });
            }
        }

        if let Some(leader) = &self.local_leader {
            leader.put(local_batch);
        }
    }

    /// Handles an event of the route's connection.
    pub(crate) fn on_event(
        &mut self,
        event_loop: &mut EventLoop,
        identity: &Identity,
        event: Event,
        now: Mono,
    ) {
        match event {
            Event::Connected { .. } => {
                // Only nodes have incarnations.
                let incarnation = 0;
                event_loop.with(|_, env| self.link.connected(env, identity, incarnation));
            }
            Event::Closed { .. } => self.on_closed(now),
            Event::Frame { frame, .. } if self.is_connected() => {
                self.on_answer_frame(event_loop, &frame, now)
            }
            Event::Frame { frame, .. } => self.on_handshake_frame(event_loop, identity, &frame, now),
            _ => {}
        }
    }

    fn on_closed(&mut self, now: Mono) {
        let retry_at = now.plus_ms(RECONNECT_BACKOFF.pause_ms(self.link.failures));
        self.link.closed(retry_at);

        if self.local_leader.is_none() {
            self.needs_resend = true;
            self.mark_all_unsent();
        }
    }

    fn on_handshake_frame(
        &mut self,
        event_loop: &mut EventLoop,
        identity: &Identity,
        frame: &Frame,
        now: Mono,
    ) {
        match event_loop.with(|_, env| self.link.answered(env, identity, None, frame)) {
            Some(Ok(_)) => {
                self.link.failures = 0;
                self.denied_since = None;
            }
            Some(Err(Refusal::Denied(..))) => {
                let denied_since = *self.denied_since.get_or_insert(now);
                if denied_since.plus_ms(DENIAL_GRACE_MS) < now {
                    self.fail_all(P::DENIED);
                }
            }
            // The handshake goes on, or is tried again on the next connection.
            None | Some(Err(_)) => {}
        }
    }

    fn on_answer_frame(&mut self, event_loop: &mut EventLoop, frame: &Frame, now: Mono) {
        let Some(bytes) = frames::bytes_of(frame) else {
            self.disconnect(event_loop);
            return;
        };

        let answer = decode(bytes).unwrap_or(Err(P::UNSUPPORTED));
        self.on_answer(frame.header.request, answer, now);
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

    pub(crate) fn on_answer(&mut self, id: u64, mut answer: AnswerOf<P>, now: Mono) {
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
