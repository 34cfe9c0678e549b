//! The way to whoever answers for one volume or snapshot, and the calls that wait for it.

use crate::tasks::Promise;
use crate::{AnswerOf, EventLoop, Mailbox, Protocol, Subject};
use files_protocol::{decode, encode};
use reactor::session::{Backoff, Identity, Link, Refusal, Stage};
use reactor::{Event, Mono, frames};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use wire::{FrameKind, Header};

/// Calls that one gateway has sent to a leader, and that have no answer yet.
pub const IN_FLIGHT_MAX: usize = 512;
const BACKOFF: Backoff = Backoff { min_ms: 20, max_ms: 250 };
const HELLO_MS: u64 = 2_000;
/// How long a leader may refuse the key before calls fail, in milliseconds: time to put a new one in place.
const DENIED_MS: u64 = 10_000;
/// A leader that answers has made durable what it did this long ago.
const DURABLE_MS: u64 = 1_000;

struct Pending<P: Protocol> {
    call: P::Call,
    /// None waits for a call that is only repeated.
    promise: Option<Promise<AnswerOf<P>>>,
    is_sent: bool,
}

pub(crate) struct Route<P: Protocol> {
    pending: BTreeMap<u64, Pending<P>>,
    unsent: VecDeque<u64>,
    in_flight: usize,
    /// A leader in this process.
    local: Option<Mailbox<(u64, P::Call)>>,
    pub link: Link,
    linked_to: Option<SocketAddr>,
    denied_since: Option<Mono>,
    /// What a leader has answered lately, and may not have made durable. The next one gets it again.
    recent: VecDeque<(Mono, Subject, P::Call)>,
    /// The next leader has heard nothing yet.
    starts_again: bool,
}

impl<P: Protocol> Default for Route<P> {
    fn default() -> Self {
        let (pending, unsent, in_flight, local, link, linked_to, denied_since, recent, starts_again) =
            Default::default();
        Self { pending, unsent, in_flight, local, link, linked_to, denied_since, recent, starts_again }
    }
}

impl<P: Protocol> Route<P> {
    pub(crate) fn add(&mut self, id: u64, call: P::Call, promise: Promise<AnswerOf<P>>) {
        self.pending.insert(id, Pending { call, promise: Some(promise), is_sent: false });
        self.unsent.push_back(id);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn has(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    pub(crate) fn set_local(&mut self, local: Option<Mailbox<(u64, P::Call)>>) {
        (self.local, self.starts_again) = (local, true);
    }

    pub(crate) fn fail_all(&mut self, error: P::Error) {
        let promises = std::mem::take(&mut self.pending).into_values().filter_map(|it| it.promise);
        promises.for_each(|promise| promise.keep(Err(error)));
        (self.unsent, self.in_flight, self.recent) = Default::default();
    }

    /// Forgets calls that nobody waits for, unless a leader has them.
    pub(crate) fn drop_unwanted(&mut self) {
        self.pending.retain(|_, it| it.is_sent || it.promise.as_ref().is_none_or(Promise::is_wanted));
        self.unsent.retain(|id| self.pending.contains_key(id));
    }

    pub(crate) fn answered(&mut self, id: u64, answer: AnswerOf<P>, now: Mono) {
        let Some(Pending { call, promise, is_sent }) = self.pending.remove(&id) else { return };
        self.in_flight -= usize::from(is_sent);
        let Some(promise) = promise else { return };
        while self.recent.front().is_some_and(|(at, ..)| at.plus_ms(DURABLE_MS) < now) {
            self.recent.pop_front();
        }
        self.recent.extend(P::to_repeat(call, &answer).map(|(subject, call)| (now, subject, call)));
        promise.keep(answer);
    }

    fn start_again(&mut self, last_id: &mut u64, now: Mono) {
        self.pending.retain(|_, it| it.promise.as_ref().is_some_and(Promise::is_wanted));
        self.pending.values_mut().for_each(|it| it.is_sent = false);
        let waiting: Vec<u64> = self.pending.keys().copied().collect();
        (self.unsent, self.in_flight) = Default::default();
        let mut seen = BTreeSet::new();
        self.recent = self.recent.drain(..).rev().filter(|(_, subject, _)| seen.insert(*subject)).collect();
        for (at, _, call) in &mut self.recent {
            (*at, *last_id) = (now, *last_id + 1);
            self.pending.insert(*last_id, Pending { call: call.clone(), promise: None, is_sent: false });
            self.unsent.push_back(*last_id);
        }
        self.unsent.extend(waiting);
    }

    /// Connects and sends as far as it can. `leader`: where the metadata says that it is.
    pub(crate) fn pump(
        &mut self,
        station: &mut EventLoop,
        leader: Option<SocketAddr>,
        last_id: &mut u64,
        now: Mono,
    ) {
        let leader = leader.filter(|_| self.local.is_none());
        if self.local.is_some() || leader.is_some() && leader != self.linked_to {
            self.close(station);
        }
        match (self.link.stage(), leader) {
            (Stage::Down { retry_at }, Some(to))
                if retry_at <= now && !(self.is_idle() && self.recent.is_empty()) =>
            {
                let conn = station.with(|_, env| self.link.connect(env, to));
                station.claim(conn);
                self.linked_to = leader;
            }
            (Stage::Greeting(_), _) => station.with(|_, env| self.link.expire_hello(env, HELLO_MS)),
            _ => {}
        }
        if self.local.is_none() && self.link.ready().is_none() {
            return;
        }
        if std::mem::take(&mut self.starts_again) {
            self.start_again(last_id, now);
        }
        let mut near = Vec::new();
        while self.in_flight < IN_FLIGHT_MAX
            && let Some(id) = self.unsent.pop_front()
        {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            (pending.is_sent, self.in_flight) = (true, self.in_flight + 1);
            match self.link.ready().filter(|_| self.local.is_none()) {
                None => near.push((id, pending.call.clone())),
                Some(conn) => station.with(|_, env| {
                    let frame = frames::attach(
                        Header::new(FrameKind::Control, id),
                        &encode(&(P::VERSION, &pending.call)),
                    );
                    if frame.is_none_or(|frame| env.send(conn, frame).is_err()) {
                        env.close(conn, false);
                    }
                }),
            }
        }
        self.local.iter().for_each(|local| local.put(std::mem::take(&mut near)));
    }

    /// Whether only time can move it on.
    pub(crate) fn waits_to_connect(&self) -> bool {
        self.local.is_none() && self.link.ready().is_none() && !self.is_idle()
    }

    pub(crate) fn close(&mut self, station: &mut EventLoop) {
        if self.link.conn().is_some() {
            station.with(|_, env| self.link.close(env));
        }
    }

    /// Takes an event of its connection.
    pub(crate) fn event(&mut self, station: &mut EventLoop, me: &Identity, event: Event, now: Mono) {
        match event {
            Event::Connected { .. } => drop(station.with(|_, env| self.link.connected(env, me, 0))),
            Event::Closed { .. } => {
                self.link.closed(now.plus_ms(BACKOFF.pause_ms(self.link.failures)));
                if self.local.is_none() {
                    self.starts_again = true;
                    self.pending.values_mut().for_each(|it| it.is_sent = false);
                    self.in_flight = 0;
                }
            }
            Event::Frame { frame, .. } if self.link.ready().is_some() => match frames::bytes_of(&frame) {
                Some(bytes) => {
                    self.answered(frame.header.request, decode(bytes).unwrap_or(Err(P::UNSUPPORTED)), now)
                }
                None => self.close(station),
            },
            Event::Frame { frame, .. } => {
                match station.with(|_, env| self.link.answered(env, me, None, &frame)) {
                    Some(Ok(_)) => (self.link.failures, self.denied_since) = (0, None),
                    Some(Err(Refusal::Denied(..)))
                        if self.denied_since.get_or_insert(now).plus_ms(DENIED_MS) < now =>
                    {
                        self.fail_all(P::DENIED);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
}
