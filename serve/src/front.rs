//! A leader's connections: who is let in, what each may ask, and the way back for answers.

use crate::lead::{CallOf, Lead, Origin};
use files::ReplyTo;
use files_gateway::{AnswerOf, EventLoop, IN_FLIGHT_MAX, Protocol};
use files_protocol::{decode, encode};
use reactor::session::{Accepted, Gate, Heard, Identity};
use reactor::{ConnId, Env, Event, Frame, frames};
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::access::{Caller, Keyring, Right};
use wire::control::Role;
use wire::{FrameKind, Header, ImageId};

/// Gateways of one volume.
const CONNECTIONS_MAX: usize = 4096;
/// The bit of a call's version that tells the kinds of volumes apart.
const KIND: u8 = 128;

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
pub(crate) enum News<C> {
    Call(Origin, C),
    /// A connection has ended.
    Gone(u64),
}

pub(crate) struct Front<L: Lead> {
    image: ImageId,
    me: Identity<'static>,
    gate: Gate,
    admission: Admission,
    peers: BTreeMap<ConnId, Peer>,
    pub news: Vec<News<CallOf<L>>>,
}

impl<L: Lead> Front<L> {
    pub(crate) fn new(image: ImageId, station: &EventLoop, admission: Admission) -> Self {
        let plain = Identity::new(station.client().cluster(), Role::Client, station.client().session());
        let (me, gate) = (Identity { encrypts: true, ..plain }, Gate::new(admission.keyring.clone()));
        Self { image, me, gate, admission, peers: BTreeMap::new(), news: Vec::new() }
    }

    /// Takes the events that have come, and closes the connections that may not stay.
    pub(crate) fn pump(&mut self, station: &mut EventLoop, changed: Option<Admission>) {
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
        for conn in Vec::from_iter(overdue.map(|(conn, _)| *conn)) {
            self.close(env, conn, false);
        }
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
        for conn in Vec::from_iter(older.map(|(conn, _)| *conn)) {
            self.close(env, conn, false);
        }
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
        let (asker, via) = (ReplyTo(conn.0, frame.header.request), peer.accepted.session().0);
        let call = decode::<(u8, CallOf<L>)>(bytes).filter(|(version, _)| *version == L::Protocol::VERSION);
        let refusal = match call.map(|(_, call)| (L::needs(&call), call)) {
            // This port has had another volume.
            Some(((image, _), _)) if image != self.image => return self.close(env, conn, false),
            None if bytes.first().is_some_and(|version| version & KIND != L::Protocol::VERSION & KIND) => {
                return self.close(env, conn, false);
            }
            _ if right < Right::Read => L::Protocol::DENIED,
            Some(((_, true), _)) if right < Right::Write => L::Protocol::READ_ONLY,
            Some((_, call)) => {
                return self
                    .news
                    .push(News::Call(Origin { asker, via, is_reader: right < Right::Write }, call));
            }
            None => L::Protocol::UNSUPPORTED,
        };
        self.answer(env, asker, &Err(refusal));
    }

    pub(crate) fn answer(
        &mut self,
        env: &mut dyn Env,
        ReplyTo(conn, id): ReplyTo,
        answer: &AnswerOf<L::Protocol>,
    ) {
        let conn = ConnId(conn);
        let Some(peer) = self.peers.get_mut(&conn) else { return };
        peer.unanswered = peer.unanswered.saturating_sub(1);
        let frame = frames::attach(Header::new(FrameKind::Control, id), &encode(answer));
        if frame.is_none_or(|frame| env.send(conn, frame).is_err()) {
            self.close(env, conn, false);
        }
    }
}
