//! A leader's connections: who is let in, what each may ask, and the way back for answers.

use files::{Asker, Request};
use files_protocol::{Answer, Call, ClientId, Error, Op, VERSION, decode, encode};
use gateway::{IN_FLIGHT_MAX, Station};
use reactor::session::{Accepted, Gate, Heard, Identity};
use reactor::{ConnId, Env, Event, Frame, frames};
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::access::{Caller, Keyring, Right};
use wire::control::Role;
use wire::{FrameKind, Header, ImageId};

/// Gateways of one file system.
const CONNECTIONS_MAX: usize = 4096;
/// Marks the clients of keys that only read, so that those cannot pose as anybody else.
const READER: u64 = 1 << 63;

/// What decides who is let in.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Admission {
    pub keyring: Arc<Keyring>,
    /// The names that rights go by.
    pub pool: String,
    pub image: String,
}

struct Peer {
    accepted: Accepted,
    unanswered: usize,
}

/// What the leader has to hear of.
pub(crate) enum News {
    Request(Box<Request>),
    /// A connection has ended.
    Gone(u64),
}

pub(crate) struct Front {
    image: ImageId,
    me: Identity<'static>,
    gate: Gate,
    admission: Admission,
    peers: BTreeMap<ConnId, Peer>,
    pub news: Vec<News>,
}

/// Keeps the clients of readers and of writers apart.
pub(crate) fn mark_clients(call: &mut Call, is_reader: bool) {
    let mark = |client: &mut ClientId| client.0 = client.0 & !READER | if is_reader { READER } else { 0 };
    call.who.client.iter_mut().for_each(mark);
    if let Op::Adopt { owner, .. } = &mut call.op {
        mark(owner);
    }
}

impl Front {
    pub(crate) fn new(image: ImageId, station: &Station, admission: Admission) -> Self {
        let plain = Identity::new(station.client().cluster(), Role::Client, station.client().session());
        let (me, gate) = (Identity { encrypts: true, ..plain }, Gate::new(admission.keyring.clone()));
        Self { image, me, gate, admission, peers: BTreeMap::new(), news: Vec::new() }
    }

    /// Takes the events that have come, and closes the connections that may not stay.
    pub(crate) fn pump(&mut self, station: &mut Station, changed: Option<Admission>) {
        if let Some(admission) = changed {
            (self.gate.keyring, self.admission) = (admission.keyring.clone(), admission);
            let out = self
                .peers
                .iter_mut()
                .filter_map(|(conn, peer)| (!self.gate.review(&mut peer.accepted)).then_some(*conn));
            out.collect::<Vec<_>>()
                .into_iter()
                .for_each(|conn| station.with(|_, env| self.close(env, conn, false)));
        }
        while let Some(event) = station.next_event() {
            if !matches!(event, Event::Mesh { .. }) {
                station.with(|_, env| self.event(env, event));
            }
        }
    }

    /// Closes connections that never said hello.
    pub(crate) fn tick(&mut self, env: &mut dyn Env) {
        let overdue = self.peers.iter().filter(|(_, peer)| peer.accepted.is_overdue(env.now()));
        overdue
            .map(|(conn, _)| *conn)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|conn| self.close(env, conn, false));
        if let Some((denial, from)) = std::mem::take(&mut self.gate.denials).last {
            tracing::warn!(%from, "a gateway of {} was refused: {denial}", self.admission.image);
        }
    }

    fn close(&mut self, env: &mut dyn Env, conn: ConnId, after_flush: bool) {
        if let Some(peer) = self.peers.remove(&conn) {
            self.gate.closed(&peer.accepted, reactor::CloseReason::Local);
            self.news.push(News::Gone(conn.0));
            env.close(conn, after_flush);
        }
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, .. } if self.peers.len() >= CONNECTIONS_MAX => env.close(conn, false),
            Event::Accepted { conn, from, .. } => {
                let (accepted, surplus) = self.gate.accept(env, conn, from);
                self.peers.insert(conn, Peer { accepted, unanswered: 0 });
                surplus.into_iter().for_each(|conn| self.close(env, conn, false));
            }
            Event::Frame { conn, frame } => self.frame(env, conn, &frame),
            Event::Closed { conn, .. } => self.close(env, conn, false),
            _ => {}
        }
    }

    fn greet(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let Some(Peer { accepted, .. }) = self.peers.get_mut(&conn) else { return };
        let is_in = match self.gate.hear(env, accepted, &self.me, frame) {
            Heard::More => return,
            Heard::Refused | Heard::Garbage => false,
            Heard::Hello(greeting, status) => self.gate.answer(env, accepted, &self.me, &greeting, 0, status),
        };
        if !is_in {
            return self.close(env, conn, true);
        }
        // What is left on its older connections comes again on this one, and must not come later.
        let session = accepted.session();
        let older =
            self.peers.iter().filter(|(other, peer)| **other != conn && peer.accepted.session() == session);
        older
            .map(|(conn, _)| *conn)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|conn| self.close(env, conn, false));
    }

    fn frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        if peer.accepted.role().is_none() {
            return self.greet(env, conn, frame);
        }
        peer.unanswered += 1;
        let is_call = frame.header.kind == FrameKind::Control && peer.unanswered <= IN_FLIGHT_MAX;
        let Some(bytes) = frames::bytes_of(frame).filter(|_| is_call) else {
            return self.close(env, conn, false);
        };
        let right = match peer.accepted.caller() {
            Caller::Key(key) => key.rights.to_image(&self.admission.pool, &self.admission.image),
            Caller::Token => Right::None,
            Caller::Keyless | Caller::Node => Right::Write,
        };
        let (asker, via) = (Asker(conn.0, frame.header.request), peer.accepted.session().0);
        let refusal = match decode::<(u8, Call)>(bytes) {
            // This port has had another file system.
            Some((VERSION, call)) if call.at.image != self.image => return self.close(env, conn, false),
            _ if right < Right::Read => Error::Denied,
            Some((VERSION, call)) if right < Right::Write && call.op.changes() => Error::ReadOnly,
            Some((VERSION, mut call)) => {
                mark_clients(&mut call, right < Right::Write);
                return self.news.push(News::Request(Box::new(Request { asker, via, call })));
            }
            _ => Error::Unsupported,
        };
        self.answer(env, asker, &Err(refusal));
    }

    pub(crate) fn answer(&mut self, env: &mut dyn Env, Asker(conn, id): Asker, answer: &Answer) {
        let conn = ConnId(conn);
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        peer.unanswered = peer.unanswered.saturating_sub(1);
        let frame = frames::attach(Header::new(FrameKind::Control, id), &encode(answer));
        if frame.is_none_or(|frame| env.send(conn, frame).is_err()) {
            self.close(env, conn, false);
        }
    }
}
