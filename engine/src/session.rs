//! Connections that others open to this core: hello, sessions and their fencing, answers.
//!
//! A session (a client instance, or a peer's core) numbers its connections. When a newer one says hello,
//! the older one is closed and what still waits from it is dropped *before* the newer one is welcomed:
//! a request delayed in the network must not be carried out after its sender gave it up and sent it again.
//!
//! # Invariants
//!
//! - A session has at most one welcomed connection, and its incarnation only rises.
//! - An operation has a `client` only while that connection is open, and is answered at most once.

use crate::config::{CONNS_MAX, SESSIONS_MAX, SHARED_CONNS_MAX};
use crate::hash::Table;
use crate::metrics::OpClass;
use crate::msg::ToControl;
use crate::op::{OpKind, OpStage, class_of, verifier_of};
use crate::planted::Bug;
use crate::read_quota::ConnectionReads;
use crate::rights::RightsCache;
use crate::shared::Shared;
use crate::slab::Key;
use engine_store::Verifier;
use reactor::invariant::OrBug;
use reactor::session::{Accepted, HandshakeEvent, Identity};
use reactor::{ClientPriority, CloseReason, ConnId, Env, Frame, IoBuf, frames};
use std::collections::VecDeque;
use std::net::SocketAddr;
use wire::control::{Hello, Role};
use wire::frame::FLAG_BACKGROUND;
use wire::{BlockCrcs, FrameKind, Header, SessionId, Status};

/// The kind that answers a request: the next one.
#[inline]
pub(crate) fn reply_kind(request: FrameKind) -> Option<FrameKind> {
    FrameKind::from_u8(request as u8 + 1)
}

/// A connection of this core.
pub(crate) enum Conn {
    /// Opened by somebody else.
    Inbound(Inbound),
    /// Opened by us; index into the peers.
    Peer(usize),
}

/// What is known of a connection that somebody opened.
pub(crate) struct Inbound {
    pub(crate) accepted: Accepted,
    /// Only a restricted caller has one.
    pub(crate) scope: Option<Box<RightsCache>>,
    /// Its client operations that are in flight or throttled.
    pub(crate) ops: u32,
    pub(crate) reads: ConnectionReads,
}

impl Inbound {
    /// Has its rights worked out again with the next request.
    pub(crate) fn forget_rights(&mut self) {
        self.scope = self.accepted.caller().is_restricted().then(Box::default);
    }
}

struct SessionEntry {
    incarnation: u64,
    conn: Option<ConnId>,
}

/// The last incarnation of every session, also of those that are gone: bounded, oldest forgotten first.
#[derive(Default)]
pub(crate) struct Sessions {
    entries: Table<SessionId, SessionEntry>,
    order: VecDeque<SessionId>,
}

impl Sessions {
    /// Whether a hello comes from a connection that its session has given up.
    fn is_stale(&self, hello: &Hello) -> bool {
        self.entries.get(&hello.session).is_some_and(|entry| hello.incarnation <= entry.incarnation)
    }

    /// Makes `conn` the connection of its session. Returns the one that it replaces.
    fn bind(&mut self, hello: &Hello, conn: ConnId) -> Option<ConnId> {
        if let Some(entry) = self.entries.get_mut(&hello.session) {
            entry.incarnation = entry.incarnation.max(hello.incarnation);
            return entry.conn.replace(conn);
        }

        self.make_room();
        self.entries.insert(hello.session, SessionEntry { incarnation: hello.incarnation, conn: Some(conn) });
        self.order.push_back(hello.session);
        None
    }

    fn on_closed(&mut self, session: SessionId, conn: ConnId) {
        if let Some(entry) = self.entries.get_mut(&session)
            && entry.conn == Some(conn)
        {
            entry.conn = None;
        }
    }

    /// Forgets the longest gone sessions beyond the bound. Sessions with a connection stay.
    fn make_room(&mut self) {
        let mut skipped = 0;
        while self.entries.len() >= SESSIONS_MAX && skipped < self.order.len() {
            let Some(oldest) = self.order.pop_front() else { return };
            if self.entries.get(&oldest).is_some_and(|entry| entry.conn.is_some()) {
                self.order.push_back(oldest);
                skipped += 1;
            } else {
                self.entries.remove(&oldest);
            }
        }
    }
}

impl Shared {
    /// Who this core is, in its hellos.
    pub(crate) fn identity(&self) -> Identity<'static> {
        let keyless = Identity::new(Some(self.config.cluster), Role::Node(self.config.node), self.session);
        Identity { key: self.gate.keyring.own, ..keyless }
    }

    pub(crate) fn on_accepted(&mut self, env: &mut dyn Env, conn: ConnId, from: SocketAddr) {
        if self.conns.len() >= CONNS_MAX || self.is_closing() {
            tracing::debug!(%from, "connection refused: too many, or stopping");
            env.close(conn, false);
            return;
        }

        let (accepted, surplus) = self.gate.accept(env, conn, from);
        let inbound = Inbound { accepted, scope: None, ops: 0, reads: ConnectionReads::default() };
        self.conns.insert(conn, Conn::Inbound(inbound));
        self.metrics.connections.add(1);
        if let Some(surplus) = surplus {
            self.drop_inbound(env, surplus);
        }
    }

    /// The control core counts and logs refusals for the whole node.
    pub(crate) fn publish_denials(&mut self) {
        if self.gate.denials.last.is_some() {
            let denials = std::mem::take(&mut self.gate.denials);
            self.send_control(ToControl::Denied(denials));
        }
    }

    pub(crate) fn on_hello(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        let me = self.identity();
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return };
        let (caller, status) = match self.gate.on_frame(env, &mut inbound.accepted, &me, &frame) {
            HandshakeEvent::More => return,
            HandshakeEvent::Refused => return self.dismiss_inbound(env, conn),
            HandshakeEvent::Garbage => return self.drop_inbound(env, conn),
            HandshakeEvent::Hello(caller, status) => (caller, status),
        };

        let is_client = caller.hello.role == Role::Client;
        let status = match status {
            Status::Ok if !self.is_running() => Status::ShuttingDown,
            Status::Ok if !self.is_within_share(conn) => Status::Busy,
            Status::Ok if is_client && !env.admit_client(ClientPriority::Data, self.conns.len()) => {
                Status::Busy
            }
            Status::Ok => self.fence(env, conn, &caller.hello),
            status => status,
        };
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return };
        inbound.forget_rights();
        if !self.gate.answer(env, &mut inbound.accepted, &me, &caller, 0, status) {
            self.dismiss_inbound(env, conn);
        }
    }

    /// Whether the key of a new connection leaves enough connections to others.
    fn is_within_share(&self, conn: ConnId) -> bool {
        let Some(Conn::Inbound(new)) = self.conns.get(&conn) else { return false };
        let holders = self.conns.values().filter_map(|conn| match conn {
            Conn::Inbound(inbound) => Some((inbound.accepted.caller(), 1)),
            Conn::Peer(_) => None,
        });
        wire::access::share::admits_caller(new.accepted.caller(), SHARED_CONNS_MAX, self.conns.len(), holders)
    }

    /// Closes the session's older connection, or refuses this one if it is not the newest.
    fn fence(&mut self, env: &mut dyn Env, conn: ConnId, hello: &Hello) -> Status {
        if self.bug(Bug::OldIncarnationAccepted) {
            self.sessions.bind(hello, conn);
            return Status::Ok;
        }

        if self.sessions.is_stale(hello) {
            return Status::StaleEpoch;
        }
        if let Some(older) = self.sessions.bind(hello, conn) {
            self.metrics.fenced.add(1);
            self.drop_inbound(env, older);
        }
        Status::Ok
    }

    /// Forgets a connection and everything that waits on its behalf, and closes it at once.
    pub(crate) fn drop_inbound(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.forget_inbound(conn, CloseReason::Local);
        env.close(conn, false);
    }

    /// The same for a caller that was refused, and is to get that answer first.
    fn dismiss_inbound(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.forget_inbound(conn, CloseReason::Local);
        env.close(conn, true);
    }

    /// Forgets a closed connection. Its changes with a version continue, unanswered; the rest is dropped.
    pub(crate) fn forget_inbound(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(Conn::Inbound(inbound)) = self.conns.remove(&conn) else { return };
        let was_denied = self.gate.closed(&inbound.accepted, reason);
        if !was_denied && let CloseReason::Protocol(error) = reason {
            tracing::warn!(%error, "connection closed: the peer does not speak our protocol");
        }

        self.metrics.connections.sub(1);
        self.read_quota.forget(&inbound.reads);
        self.forget_parked(conn);
        self.sessions.on_closed(inbound.accepted.session(), conn);

        if inbound.ops > 0 {
            for (_, op) in self.ops.iter_mut() {
                if op.client.is_some_and(|client| client.conn == conn) {
                    op.client = None;
                    self.fairness.refund(op.charge);
                    if op.stage != OpStage::Started {
                        op.payload = None;
                    }
                }
            }
        }
    }

    pub(crate) fn expire_hellos(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let mut silent: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(_, conn)| matches!(conn, Conn::Inbound(inbound) if inbound.accepted.is_overdue(now)))
            .map(|(id, _)| *id)
            .collect();
        silent.sort_unstable();

        for conn in silent {
            self.drop_inbound(env, conn);
        }
    }

    /// Sends a frame. A connection whose bounded queue is full belongs to somebody who does not read: it
    /// is closed, and whoever it was comes back.
    pub(crate) fn send(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        if env.send(conn, frame).is_err() {
            tracing::warn!("connection closed: its send queue is full");
            match self.conns.get(&conn) {
                Some(Conn::Inbound(_)) => self.drop_inbound(env, conn),
                // `Closed` follows and does the rest.
                Some(Conn::Peer(_)) | None => env.close(conn, false),
            }
        }
    }

    /// Answers a request with a bare status.
    pub(crate) fn answer_status(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        request: &Header,
        status: Status,
    ) {
        if let Some(kind) = reply_kind(request.kind) {
            self.send(env, conn, frames::bare(request.reply(kind, status)));
        }
    }

    /// Answers a client's operation, once; the operation itself stays.
    pub(crate) fn answer(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        status: Status,
        data: Option<(IoBuf, BlockCrcs)>,
    ) {
        let now = env.now();
        let core_ops = self.ops.len();
        let Some(op) = self.ops.get_mut(key) else { return };
        // It has been answered, or its connection has closed.
        let Some(client) = op.client.take() else { return };
        self.fairness.on_answer(now, op, status, core_ops);

        let Some(kind) = reply_kind(op.header.kind).or_bug() else { return };
        let mut header = op.header.reply(kind, status);
        header.version = op.version;
        header.object.image = header.object.image.base();
        let (mut crcs, payload) = match data {
            Some((payload, crcs)) => (crcs, Some(payload)),
            None => (BlockCrcs::default(), None),
        };
        header.payload_len = payload.as_ref().map_or(0, IoBuf::len) as u32;

        if let Some(payload) = &payload
            && verifier_of(&op.header) == Verifier::Reader
        {
            self.metrics.client_verified_reads.add(1);
            if self.config.planted.has(Bug::UnverifiedReadResummed) {
                crcs = payload.block_crcs();
            }
        }

        let bytes = u64::from(op.header.blocks) * wire::BLOCK_BYTES as u64;
        let is_clients = op.header.flags & FLAG_BACKGROUND == 0;
        if is_clients {
            self.share.earn(op.arrived, now, bytes);
        } else {
            self.share.spend(now, header.payload_len.into());
        }

        // A referral to the parent counts as a success.
        let status = if status == Status::Inherited { Status::Ok } else { status };
        if let Some(class) = class_of(op.counted_as()) {
            self.metrics.op(class).done(status, bytes, op.arrived, now);
            if let Some(meter) = self.meter.as_mut().filter(|_| is_clients && status == Status::Ok) {
                let referred = if header.status == Status::Inherited { header.referral().blocks } else { 0 };
                meter.count(header.object.image, class, bytes, now.since(op.arrived), referred);
            }
            if class == OpClass::Read
                && status == Status::Ok
                && let Some(slice) = self.slices.get(op.at)
            {
                slice.metrics.read_latency.record(now.since(op.arrived));
            }
        }
        if status == Status::StaleEpoch {
            self.metrics.stale_epochs.add(1);
        }

        if let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&client.conn) {
            inbound.ops = inbound.ops.saturating_sub(1);
            if op.kind == OpKind::Read {
                inbound.reads.on_answer(&op.header);
            }
            self.send(env, client.conn, Frame { header, crcs, payload });
        }
    }
}
