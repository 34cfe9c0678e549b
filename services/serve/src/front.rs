//! The connections of gateways to one leader: authentication, the check of each call's rights, and the way back for answers.

use crate::lead::{CallOf, CallOrigin, Lead};
use reactor::session::{Accepted, Gate, HandshakeEvent, Identity};
use reactor::{CloseReason, ConnId, Env, Event, Frame, frames};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use volume::ReplyTo;
use volume::codec::decode;
use volume_client::{AnswerOf, EventLoop, IN_FLIGHT_MAX, Protocol, send_message};
use wire::access::{Caller, KeyRole, Keyring, Right, share};
use wire::control::Role;
use wire::{FrameKind, Header, ImageId};

/// The most gateways of one volume.
const CONNECTIONS_MAX: usize = 4096;
/// The bit of a call's version that tells the kinds of volumes apart.
const VERSION_KIND_BIT: u8 = 0x80;

/// The keys that may connect to a leader, and the names by which their rights refer to its volume.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Admission {
    pub keyring: Arc<Keyring>,
    pub pool: String,
    pub image: String,
    /// The volume's tenant is suspended or removed, so only administrators are served.
    pub is_suspended: bool,
}

impl Admission {
    fn right_of(&self, accepted: &Accepted) -> Right {
        match accepted.caller() {
            Caller::Key(key) => key.rights.to_image(&self.pool, &self.image),
            Caller::Token => Right::None,
            Caller::Keyless | Caller::Node => Right::Write,
        }
    }
}

struct GatewayConnection {
    accepted: Accepted,
    calls_in_flight: usize,
}

pub(crate) enum FrontendEvent<C> {
    Call(CallOrigin, C),
    /// The connection with this number has ended.
    Disconnected(u64),
}

enum CallVerdict<P: Protocol> {
    Accept(P::Call),
    Refuse(P::Error),
    /// The call is for another volume, whose leader has had this port before.
    Misdirected,
}

pub(crate) struct Frontend<L: Lead> {
    image: ImageId,
    identity: Identity<'static>,
    gate: Gate,
    admission: Admission,
    connections: BTreeMap<ConnId, GatewayConnection>,
    /// What the leader has yet to take, in order.
    pub events: Vec<FrontendEvent<CallOf<L>>>,
}

impl<L: Lead> Frontend<L> {
    pub(crate) fn new(image: ImageId, event_loop: &EventLoop, admission: Admission) -> Self {
        let client = event_loop.client();
        Self {
            image,
            identity: Identity {
                encrypts: true,
                ..Identity::new(client.cluster(), Role::Client, client.session())
            },
            gate: Gate::new(admission.keyring.clone()),
            admission,
            connections: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    /// Applies a new admission, if there is one, and handles the events that have arrived.
    pub(crate) fn handle_events(&mut self, event_loop: &mut EventLoop, new_admission: Option<Admission>) {
        if let Some(admission) = new_admission {
            self.set_admission(event_loop, admission);
        }

        while let Some(event) = event_loop.next_event() {
            // Messages from other threads only wake the loop.
            if !matches!(event, Event::Mesh { .. }) {
                event_loop.with(|_, env| self.on_event(env, event));
            }
        }
    }

    fn set_admission(&mut self, event_loop: &mut EventLoop, admission: Admission) {
        self.gate.keyring = admission.keyring.clone();
        self.admission = admission;

        let mut revoked = Vec::new();
        for (conn, connection) in &mut self.connections {
            if !self.gate.review(&mut connection.accepted) {
                revoked.push(*conn);
            }
        }

        for conn in revoked {
            event_loop.with(|_, env| self.close(env, conn));
        }
    }

    /// Closes the connections whose handshake has timed out, and logs the latest denial.
    pub(crate) fn tick(&mut self, env: &mut dyn Env) {
        for conn in self.connections_where(|accepted| accepted.is_overdue(env.now())) {
            self.close(env, conn);
        }

        if let Some((denial, from)) = std::mem::take(&mut self.gate.denials).last {
            tracing::warn!(%from, "a gateway of {} was refused: {denial}", self.admission.image);
        }
    }

    fn connections_where(&self, predicate: impl Fn(&Accepted) -> bool) -> Vec<ConnId> {
        let matching = self.connections.iter().filter(|(_, connection)| predicate(&connection.accepted));
        matching.map(|(conn, _)| *conn).collect()
    }

    /// Returns whether the connection was known.
    fn remove(&mut self, conn: ConnId) -> bool {
        let Some(connection) = self.connections.remove(&conn) else { return false };
        self.gate.closed(&connection.accepted, CloseReason::Local);
        self.events.push(FrontendEvent::Disconnected(conn.0));
        true
    }

    fn close(&mut self, env: &mut dyn Env, conn: ConnId) {
        if self.remove(conn) {
            env.close(conn, false);
        }
    }

    pub(crate) fn close_all(&mut self, env: &mut dyn Env) {
        for conn in self.connections_where(|_| true) {
            self.close(env, conn);
        }
    }

    fn close_after_flush(&mut self, env: &mut dyn Env, conn: ConnId) {
        if self.remove(conn) {
            env.close(conn, true);
        }
    }

    fn on_event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, from, .. } => self.accept(env, conn, from),
            Event::Frame { conn, frame } => self.on_frame(env, conn, &frame),
            Event::Closed { conn, .. } => self.close(env, conn),
            _ => {}
        }
    }

    fn accept(&mut self, env: &mut dyn Env, conn: ConnId, from: SocketAddr) {
        if self.connections.len() >= CONNECTIONS_MAX {
            env.close(conn, false);
            return;
        }

        let (accepted, evicted) = self.gate.accept(env, conn, from);
        self.connections.insert(conn, GatewayConnection { accepted, calls_in_flight: 0 });
        if let Some(evicted) = evicted {
            self.close(env, evicted);
        }
    }

    fn on_handshake_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let Some(GatewayConnection { accepted, .. }) = self.connections.get_mut(&conn) else { return };

        let (greeting, status) = match self.gate.on_frame(env, accepted, &self.identity, frame) {
            HandshakeEvent::More => return,
            HandshakeEvent::Refused | HandshakeEvent::Garbage => return self.close_after_flush(env, conn),
            HandshakeEvent::Hello(greeting, status) => (greeting, status),
        };

        let caller = accepted.caller().clone();
        let holders = self.connections.values().map(|connection| (connection.accepted.caller(), 1));
        let fits = share::admits_caller(&caller, CONNECTIONS_MAX, self.connections.len(), holders);
        let status = if fits { status } else { wire::Status::Busy };

        // Only nodes have incarnations.
        let incarnation = 0;
        let Some(GatewayConnection { accepted, .. }) = self.connections.get_mut(&conn) else { return };
        let is_admitted = self.gate.answer(env, accepted, &self.identity, &greeting, incarnation, status);
        if !is_admitted {
            self.close_after_flush(env, conn);
            return;
        }

        // The gateway sends its pending calls again on this connection. Their copies on its older ones must not arrive later.
        let session = accepted.session();
        for other in self.connections_where(|accepted| accepted.session() == session) {
            if other != conn {
                self.close(env, other);
            }
        }
    }

    fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        if connection.accepted.role().is_none() {
            self.on_handshake_frame(env, conn, frame);
            return;
        }

        if frame.header.kind == FrameKind::Ping {
            return self.answer_ping(env, conn, &frame.header);
        }

        connection.calls_in_flight += 1;
        if frame.header.kind != FrameKind::Control || connection.calls_in_flight > IN_FLIGHT_MAX {
            self.close(env, conn);
            return;
        }
        let Some(bytes) = frames::bytes_of(frame) else {
            self.close(env, conn);
            return;
        };

        // A refusal would also reach the gateway that has heard of a resumption before this service.
        if self.admission.is_suspended && connection.accepted.caller().is_restricted() {
            self.close(env, conn);
            return;
        }

        let right = self.admission.right_of(&connection.accepted);
        let is_client =
            matches!(connection.accepted.caller(), Caller::Key(key) if key.rights.role == KeyRole::Client);
        let session = connection.accepted.session();
        let reply_to = ReplyTo { connection: conn.0, request: frame.header.request };
        match self.check_call(bytes, right) {
            CallVerdict::Accept(call) if is_client && L::is_administrative(&call) => {
                self.answer(env, reply_to, &Err(L::Protocol::DENIED))
            }
            CallVerdict::Accept(call) => {
                let origin = CallOrigin { reply_to, gateway: session.0, is_reader: right < Right::Write };
                self.events.push(FrontendEvent::Call(origin, call));
            }
            CallVerdict::Refuse(error) => self.answer(env, reply_to, &Err(error)),
            CallVerdict::Misdirected => self.close(env, conn),
        }
    }

    /// A prober waits for each answer, so a gateway that lets them queue gets no large ones.
    fn answer_ping(&mut self, env: &mut dyn Env, conn: ConnId, ping: &Header) {
        let header = ping.reply(FrameKind::Pong, wire::Status::Ok);
        let pong = if ping.payload_len == 0 || env.unsent(conn) > 0 {
            frames::bare(header)
        } else {
            let sent = env.delivery(conn).unwrap_or_default();
            frames::padded(header.with_segments(sent.segments, sent.retransmitted))
        };

        if env.send(conn, pong).is_err() {
            self.close(env, conn);
        }
    }

    /// A misdirected call is never refused, since the gateway would take that for the answer of its own leader.
    fn check_call(&self, bytes: &[u8], right: Right) -> CallVerdict<L::Protocol> {
        let own_kind = L::Protocol::VERSION & VERSION_KIND_BIT;
        if bytes.first().is_some_and(|version| version & VERSION_KIND_BIT != own_kind) {
            return CallVerdict::Misdirected;
        }

        let call = match decode::<(u8, CallOf<L>)>(bytes) {
            Some((version, call)) if version == L::Protocol::VERSION => call,
            _ if right < Right::Read => return CallVerdict::Refuse(L::Protocol::DENIED),
            _ => return CallVerdict::Refuse(L::Protocol::UNSUPPORTED),
        };

        let (image, is_write) = L::needs(&call);
        if image != self.image {
            CallVerdict::Misdirected
        } else if right < Right::Read {
            CallVerdict::Refuse(L::Protocol::DENIED)
        } else if is_write && right < Right::Write {
            CallVerdict::Refuse(L::Protocol::READ_ONLY)
        } else {
            CallVerdict::Accept(call)
        }
    }

    /// Sends an answer, unless its connection has ended.
    pub(crate) fn answer(&mut self, env: &mut dyn Env, reply_to: ReplyTo, answer: &AnswerOf<L::Protocol>) {
        let conn = ConnId(reply_to.connection);
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        connection.calls_in_flight = connection.calls_in_flight.saturating_sub(1);

        if !send_message(env, conn, reply_to.request, answer) {
            self.close(env, conn);
        }
    }
}
