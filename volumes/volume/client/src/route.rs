//! The connection to the leader of one volume or snapshot.

use crate::{CallMailbox, CallQueue, EventLoop, IdCounter, Protocol, send_message};
use client::{StallNote, StallTimer};
use placement::stalls::Blocker;
use reactor::session::{Identity, Link, LinkStage, Refusal};
use reactor::{Backoff, ConnId, Event, Frame, Mono, frames};
use std::net::SocketAddr;
use volume::codec::decode;
use wire::ImageId;

const RECONNECT_BACKOFF: Backoff = Backoff { min_ms: 20, max_ms: 250 };
const HANDSHAKE_TIMEOUT_MS: u64 = 2_000;
/// How long a leader may refuse the key before calls fail. It is time enough to put a new key in place.
const DENIAL_GRACE_MS: u64 = 10_000;
/// How often a missing leader is asked for.
const DEMAND_MS: u64 = 1_000;
const NS_PER_MS: u64 = 1_000_000;

pub(crate) struct Route<P: Protocol> {
    pub calls: CallQueue<P>,
    /// A leader in this process. It takes precedence over the link.
    local_leader: Option<CallMailbox<P>>,
    link: Link,
    link_address: Option<SocketAddr>,
    denied_since: Option<Mono>,
    /// The leader or the connection has changed, so all calls have to be sent again.
    needs_resend: bool,
    stall_timer: StallTimer,
    /// The newest call at the last sample. Ids rise, so they tell which calls are older.
    last_sampled_id: u64,
    /// The oldest call that was due at the last `sample_wait`, and since when it has waited at least.
    oldest_due: Option<(u64, Mono)>,
    /// When a missing leader is asked for next.
    next_demand: Mono,
}

impl<P: Protocol> Route<P> {
    pub(crate) fn new() -> Self {
        Self {
            calls: CallQueue::default(),
            local_leader: None,
            link: Link::default(),
            link_address: None,
            denied_since: None,
            needs_resend: false,
            stall_timer: StallTimer::default(),
            last_sampled_id: 0,
            oldest_due: None,
            next_demand: Mono(0),
        }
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
        !self.can_send() && self.calls.has_pending_calls()
    }

    /// Whether to ask for a leader now, given that the metadata names none.
    pub(crate) fn demands_leader(&mut self, now: Mono) -> bool {
        let has_work = self.calls.has_pending_calls() || self.calls.has_replays();
        let is_due = has_work && self.local_leader.is_none() && now >= self.next_demand;
        if is_due {
            self.next_demand = now.plus_ms(DEMAND_MS);
        }
        is_due
    }

    /// Times the calls that somebody waits for, and returns those that are stalled. `leader` is the address that the metadata names.
    pub(crate) fn sample_stalls(
        &mut self,
        image: ImageId,
        leader: Option<SocketAddr>,
        now: Mono,
    ) -> Option<StallNote> {
        self.stall_timer.sample(now, self.calls.due_up_to(self.last_sampled_id));
        self.last_sampled_id = self.calls.last_id();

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

    /// The oldest call that a leader in another process should answer soon.
    pub(crate) fn oldest_remote_call(&self) -> Option<u64> {
        if self.local_leader.is_some() { None } else { self.calls.due_up_to(u64::MAX).next() }
    }

    /// How long that call has waited, in milliseconds.
    pub(crate) fn sample_wait(&mut self, now: Mono) -> u64 {
        self.oldest_due = self.oldest_remote_call().map(|id| match self.oldest_due {
            Some((known, since)) if known == id => (id, since),
            _ => (id, self.calls.sent_at(id).unwrap_or(now)),
        });
        self.oldest_due.map_or(0, |(_, since)| now.since(since) / NS_PER_MS)
    }

    pub(crate) fn set_local_leader(&mut self, leader: Option<CallMailbox<P>>) {
        self.local_leader = leader;
        self.needs_resend = true;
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
            self.calls.requeue_all(ids);
        }
        self.send_queued(event_loop, now);
    }

    fn maintain_link(&mut self, event_loop: &mut EventLoop, leader: Option<SocketAddr>, now: Mono) {
        let is_local = self.local_leader.is_some();
        let has_moved = leader.is_some() && leader != self.link_address;
        if is_local || has_moved {
            self.disconnect(event_loop);
        }

        let needs_link = !is_local && (self.calls.has_pending_calls() || self.calls.has_replays());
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

    fn send_queued(&mut self, event_loop: &mut EventLoop, now: Mono) {
        let mut local_batch = Vec::new();
        while let Some((id, call)) = self.calls.next_to_send(now) {
            if self.local_leader.is_some() {
                local_batch.push((id, call.clone()));
            } else if let Some(conn) = self.link.ready() {
                event_loop.with(|_, env| {
                    if !send_message(env, conn, id, &(P::VERSION, call)) {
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
            self.calls.mark_all_unsent();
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
                    self.calls.fail_all(P::DENIED);
                }
            }
            // The handshake continues, or is tried again on the next connection.
            None | Some(Err(_)) => {}
        }
    }

    fn on_answer_frame(&mut self, event_loop: &mut EventLoop, frame: &Frame, now: Mono) {
        let Some(bytes) = frames::bytes_of(frame) else {
            self.disconnect(event_loop);
            return;
        };

        let answer = decode(bytes).unwrap_or(Err(P::UNSUPPORTED));
        self.calls.on_answer(frame.header.request, answer, now);
    }
}
