//! Connections that others have opened to this node: clients, tools, other nodes.
//!
//! # Invariants
//!
//! - Nothing that a peer sends can do more than close its own connection.
//! - Everything that waits for a peer is bounded. A peer that does not keep up is disconnected, and gets a fresh snapshot when
//!   it is back.
//! - A subscriber gets no change ahead of its snapshot.
//! - Every request that is counted in `requests` is either with the store or deferred, also if its connection has ended.

mod followers;
mod key_uses;
mod queries;
mod rates;
mod requests;
mod selections;
mod shares;
mod snapshots;
mod stall_reports;
mod subscriptions;
mod users;
mod visibility;
mod wanted;
pub use requests::RequestContext;

use crate::config::*;
use crate::frames::{self, ControlFrame};
use crate::identity::NodeIdentity;
use crate::observe::mirror::Mirror;
use crate::periods::KEY_USES_MS;
use crate::view::View;
use key_uses::KeyUses;
use rates::LoadReaders;
use reactor::invariant::{OrBug, holds};
use reactor::session::{Accepted, Denials, Gate, HandshakeEvent};
use reactor::{CloseReason, ConnId, Env, Frame, IoBuf, Mono, Net};
use requests::{Call, CallReply};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use users::ImageUses;
use visibility::SentKeys;
use wire::access::Keyring;
use wire::control::{ControlMsg, MetaRequest, Role, Write};
use wire::subscription::Position;
use wire::{GroupId, NodeId, Status};

/// What a peer asked for that the server cannot do by itself.
#[derive(Debug)]
pub enum PeerRequest {
    /// A metadata request; it goes to `Server::on_request`.
    Meta {
        /// The connection.
        conn: ConnId,
        /// The peer's ticket.
        ticket: u64,
        /// The request.
        request: MetaRequest,
    },
    /// Consensus bytes from a node.
    Raft {
        /// The node that the connection belongs to.
        from: NodeId,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// A node could not be reached.
    Refused(NodeId),
}

enum Outgoing {
    Frame(Box<Frame>),
    Snapshot(Box<snapshots::SnapshotStream>),
}

struct Session {
    accepted: Accepted,
    /// The metadata group that a client has named in its hello or learned from the answer, if it was let in before this node had metadata.
    unchecked_group: Option<GroupId>,
    requests: usize,
    prefixes: Rc<Vec<String>>,
    subscribed: bool,
    /// The snapshot comes when the mirror is ready; changes only after it.
    awaits_snapshot: bool,
    /// The state that the subscriber has, until it gets that snapshot.
    resumes_from: Option<Position>,
    /// It has been sent changes on this connection, perhaps after that state.
    has_followed: bool,
    options: followers::FollowerOptions,
    watches_pg_reports: bool,
    /// The first change of the followers' batch that it has not been sent.
    batched_from: Option<usize>,
    /// A message of changes has not fitted into a frame, so the subscriber has to start over.
    has_gap: bool,
    outbox: VecDeque<Outgoing>,
    outbox_bytes: usize,
    snapshots: usize,
    /// Another member of the metadata group sends its messages here.
    carries_raft: bool,
    /// Closed by us; only `Closed` is awaited.
    closing: bool,
    uses: ImageUses,
    shown: SentKeys,
}

impl Session {
    fn push(&mut self, frame: Frame) {
        self.outbox_bytes += frame.payload.as_ref().map_or(0, IoBuf::len);
        self.outbox.push_back(Outgoing::Frame(Box::new(frame)));
    }
}

/// Numbers for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ServerCounters {
    /// Connections closed because of what they sent.
    pub garbage: u64,
    /// Connections closed because they did not keep up.
    pub slow: u64,
    /// Connections refused because there were too many, or of another cluster.
    pub refused: u64,
}

/// All such connections.
#[derive(Default)]
pub struct Server {
    sessions: BTreeMap<ConnId, Session>,
    requests: usize,
    counters: ServerCounters,
    /// Connections with something to send.
    pending: std::collections::BTreeSet<ConnId>,
    batch: followers::ChangeBatch,
    /// The mirror has no reports on PGs, or will soon have none.
    pub(crate) lacks_pg_reports: bool,
    /// Somebody has asked for newer sums than there are.
    pub(crate) wants_sums: bool,
    gate: Gate,
    pub(crate) key_uses: KeyUses,
    key_uses_at: Mono,
    pub(crate) wanted: wanted::WantedLeaders,
    readers: LoadReaders,
    stall_reports: BTreeMap<ConnId, stall_reports::AcceptedReport>,
    pub(crate) leases: shares::KeyLeases,
    growth: Vec<shares::PendingGrowth>,
    /// The requests that the store has, by number.
    calls: BTreeMap<u64, Call>,
    /// The requests that have yet to be submitted, with their numbers.
    submissions: Vec<(u64, MetaRequest)>,
    /// The replies that wait for the mirror to catch up.
    deferred: Vec<CallReply>,
    last_call: u64,
    /// How many entries of the audit trail this process has made.
    audit_count: Cell<u64>,
    /// The entries of the audit trail that go with no transaction.
    audit_notes: RefCell<Vec<Write>>,
}

impl Server {
    pub fn connection_count(&self) -> usize {
        self.sessions.len()
    }

    pub fn subscriber_count(&self) -> usize {
        self.sessions.values().filter(|session| session.subscribed).count()
    }

    pub fn keyring(&self) -> &Keyring {
        &self.gate.keyring
    }

    /// The refusals that have not been logged yet.
    pub fn denials_mut(&mut self) -> &mut Denials {
        &mut self.gate.denials
    }

    /// Whether that node's uplink is subscribed here.
    pub fn is_followed_by(&self, node: NodeId) -> bool {
        self.sessions
            .values()
            .any(|session| session.subscribed && session.accepted.role() == Some(Role::Node(node)))
    }

    pub fn counters(&self) -> ServerCounters {
        self.counters
    }

    /// A new connection.
    pub fn accept(&mut self, env: &mut dyn Env, conn: ConnId, from: SocketAddr) {
        if self.sessions.len() >= reactor::CORE_CONNECTIONS_MAX {
            self.counters.refused += 1;
            env.close(conn, false);
            return;
        }

        let (accepted, surplus) = self.gate.accept(env, conn, from);
        if let Some(surplus) = surplus {
            self.abort_for_violation(env, surplus, &"no hello, and too many wait");
        }

        let session = Session {
            accepted,
            unchecked_group: None,
            requests: 0,
            prefixes: Rc::new(Vec::new()),
            subscribed: false,
            awaits_snapshot: false,
            resumes_from: None,
            has_followed: false,
            options: Default::default(),
            watches_pg_reports: false,
            batched_from: None,
            has_gap: false,
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            snapshots: 0,
            carries_raft: false,
            closing: false,
            uses: ImageUses::new(from),
            shown: SentKeys::default(),
        };
        self.sessions.insert(conn, session);
    }

    /// A connection has ended.
    pub fn on_closed(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(session) = self.sessions.remove(&conn) {
            self.gate.closed(&session.accepted, reason);
        }

        self.readers.on_closed(conn);
        self.stall_reports.remove(&conn);
        self.pending.remove(&conn);
    }

    /// Keys or the cluster's secret have changed. Peers whose rights differ now are disconnected, and subscribe again.
    pub fn set_keyring(&mut self, env: &mut dyn Env, keyring: Arc<Keyring>) {
        self.gate.keyring = keyring;
        let mut ended = Vec::new();
        for (conn, session) in self.sessions.iter_mut().filter(|(_, session)| !session.closing) {
            let before = session.accepted.caller().clone();
            if !self.gate.review(&mut session.accepted) || *session.accepted.caller() != before {
                ended.push(*conn);
            }
        }

        for conn in ended {
            self.close_after_answers(env, conn);
        }
    }

    /// The change that ends a connection may be its own, and has been answered.
    fn close_after_answers(&mut self, env: &mut dyn Env, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.outbox.retain(|outbox| matches!(outbox, Outgoing::Frame(_)));
            drain(env, conn, session);
        }
        self.close_after_flush(env, conn);
    }

    fn abort_for_violation(&mut self, env: &mut dyn Env, conn: ConnId, why: &dyn std::fmt::Display) {
        tracing::debug!(conn = conn.0, %why, "closing a control connection");
        self.counters.garbage += 1;
        self.abort(env, conn);
    }

    /// Ends a connection at once.
    fn abort(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.mark_closing(conn);
        env.close(conn, false);
    }

    /// Ends a connection when the transport has sent what it holds.
    fn close_after_flush(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.mark_closing(conn);
        env.close(conn, true);
    }

    fn mark_closing(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.closing = true;
            session.subscribed = false;
            session.batched_from = None;
            session.outbox.clear();
            session.outbox_bytes = 0;
        }
        self.pending.remove(&conn);
    }

    /// Handles a frame, and returns what the server cannot do by itself.
    pub fn on_frame(
        &mut self,
        env: &mut dyn Env,
        me: &NodeIdentity,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        frame: &Frame,
    ) -> Option<PeerRequest> {
        // A connection that was refused or replaced may still deliver frames.
        let session = self.sessions.get_mut(&conn)?;
        if session.closing {
            return None;
        }

        let Some(role) = session.accepted.role() else {
            self.on_hello(env, me, conn, frame);
            return None;
        };
        match frames::decode(frame) {
            Ok(ControlFrame::Control(msg)) => self.on_control(env, mirror, view, conn, role, msg),
            Ok(ControlFrame::Ping(header)) => {
                self.send(conn, frames::pong(&header));
                None
            }
            Ok(ControlFrame::Pong) => None,
            Err(error) => {
                self.abort_for_violation(env, conn, &error);
                None
            }
        }
    }

    fn on_hello(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId, frame: &Frame) {
        let identity = me.identity();
        let Some(session) = self.sessions.get_mut(&conn).or_bug() else { return };
        let (caller, status) = match self.gate.on_frame(env, &mut session.accepted, &identity, frame) {
            HandshakeEvent::More => return,
            HandshakeEvent::Refused => return self.close_after_flush(env, conn),
            HandshakeEvent::Garbage => return self.abort_for_violation(env, conn, &"no hello"),
            HandshakeEvent::Hello(caller, status) => (caller, status),
        };

        // A client of another group takes its admission for proof that its own was replaced, which only the metadata can say.
        let is_foreign = caller.header.group().zip(me.group_id).is_some_and(|(theirs, own)| theirs != own);
        let lacks_metadata = me.lacks_metadata || (is_foreign && me.group.is_none());

        let status = match caller.hello.role {
            role if role == identity.role && status != Status::WrongCluster => Status::Invalid,
            Role::Client if lacks_metadata && status == Status::Ok => Status::NoMetadata,
            Role::Client if status == Status::Ok && !self.admit_client(env, conn) => Status::Busy,
            _ => status,
        };
        let Some(session) = self.sessions.get_mut(&conn).or_bug() else { return };
        if caller.hello.role == Role::Client && me.group.is_none() {
            session.unchecked_group = caller.header.group().or(me.group_id);
        }
        if !self.gate.answer(env, &mut session.accepted, &identity, &caller, caller.hello.incarnation, status)
        {
            self.counters.refused += 1;
            return self.close_after_flush(env, conn);
        }
        session.uses.set_session(caller.hello.session);
        self.key_uses.note_use(&session.accepted);
    }

    fn on_control(
        &mut self,
        env: &mut dyn Env,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        role: Role,
        msg: ControlMsg,
    ) -> Option<PeerRequest> {
        let is_restricted = self.sessions.get(&conn).or_bug()?.accepted.caller().is_restricted();
        match (msg, role) {
            (ControlMsg::Meta { ticket, request }, _) => Some(PeerRequest::Meta { conn, ticket, request }),
            (ControlMsg::Subscribe { prefixes }, _) => {
                self.subscribe(env, mirror, view, conn, prefixes);
                None
            }
            (ControlMsg::Raft { bytes }, Role::Node(from)) => {
                self.sessions.get_mut(&conn).or_bug()?.carries_raft = true;
                Some(PeerRequest::Raft { from, bytes })
            }
            (ControlMsg::Raft { .. } | ControlMsg::Refused { .. }, _) if is_restricted => {
                self.deny(conn);
                self.abort(env, conn);
                None
            }
            (ControlMsg::Refused { node }, _) => Some(PeerRequest::Refused(node)),
            (ControlMsg::Stats { json }, Role::Client) => {
                match stall_reports::parse(&json) {
                    Some(report) => self.accept_stall_report(view, conn, report, env.now()),
                    None => self.sessions.get_mut(&conn).or_bug()?.uses.on_introduction(&json, env.wall()),
                }
                None
            }
            // Statistics travel as keys; peers may still say so.
            (ControlMsg::Stats { .. } | ControlMsg::Error { .. }, _) => None,
            _ => {
                self.abort_for_violation(env, conn, &"a message that only servers send");
                None
            }
        }
    }

    /// Sends a message of the metadata group back over a connection on which its member sends its own.
    pub fn send_raft(&self, env: &mut dyn Env, to: NodeId, msg: &ControlMsg) {
        let is_route = |session: &Session| {
            session.carries_raft && !session.closing && session.accepted.role() == Some(Role::Node(to))
        };
        if let Some((conn, _)) = self.sessions.iter().rev().find(|(_, session)| is_route(session))
            && let Some(frame) = frames::control(msg)
        {
            // The frame is lost if there is no room. Raft repeats it.
            let _ = Net::send(env, *conn, frame);
        }
    }

    fn send_msg(&mut self, conn: ConnId, msg: &ControlMsg) {
        self.send_batch_to(conn);
        if let Some(frame) = frames::control(msg) {
            self.send(conn, frame);
        }
    }

    fn send(&mut self, conn: ConnId, frame: Frame) {
        if let Some(session) = self.sessions.get_mut(&conn)
            && !session.closing
        {
            session.push(frame);
            self.pending.insert(conn);
        }
    }

    /// Whether something waits for a later step.
    pub fn has_work(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Sends what can be sent, and gives up on those who do not keep up.
    pub fn pump(&mut self, env: &mut dyn Env) {
        if self.batch_due().is_some_and(|due| env.now() >= due) {
            self.send_batch(env);
        }

        for conn in self.pending.iter().copied().collect::<Vec<_>>() {
            let Some(session) = self.sessions.get_mut(&conn) else {
                self.pending.remove(&conn);
                continue;
            };
            if session.has_gap {
                self.abort(env, conn);
                continue;
            }

            let done = drain(env, conn, session);
            if session.outbox.len() > OUTBOX_FRAMES_MAX || session.outbox_bytes > OUTBOX_BYTES_MAX {
                tracing::info!(target: reactor::OUTAGE_LOG, conn = conn.0, "closing a control connection that does not keep up");
                self.counters.slow += 1;
                self.abort(env, conn);
            } else if done {
                self.pending.remove(&conn);
            }
        }

        for conn in self.surplus_outboxes() {
            self.counters.slow += 1;
            self.abort(env, conn);
        }
    }

    /// Disconnects the clients of another group than this one. Until a node has metadata it greets with the group of its disks, which
    /// after a rebuild is the former one. Such a client learns from its next greeting that its own group is gone.
    pub fn evict_other_groups(&mut self, env: &mut dyn Env, own: GroupId) {
        let mut evicted = Vec::new();
        for (conn, session) in &mut self.sessions {
            if session.unchecked_group.take().is_some_and(|group| group != own) && !session.closing {
                evicted.push(*conn);
            }
        }

        for conn in evicted {
            self.abort(env, conn);
        }
    }

    /// Ends the connections that another node has opened.
    pub fn evict_node(&mut self, env: &mut dyn Env, node: NodeId) {
        let is_of_node =
            |session: &Session| !session.closing && session.accepted.role() == Some(Role::Node(node));
        let sessions = self.sessions.iter().filter(|(_, session)| is_of_node(session));
        for conn in Vec::from_iter(sessions.map(|(conn, _)| *conn)) {
            self.abort(env, conn);
        }
    }

    /// Disconnects all who follow this node's map, so that they turn to another node.
    pub fn evict_subscribers(&mut self, env: &mut dyn Env) {
        let subscribers = self.sessions.iter().filter(|(_, session)| session.subscribed);
        for conn in Vec::from_iter(subscribers.map(|(conn, _)| *conn)) {
            self.abort(env, conn);
        }
    }

    /// Ends connections that have not said hello in time.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        holds(self.requests == self.calls.len() + self.deferred.len());

        let now = env.now();
        if now >= self.key_uses_at {
            self.key_uses_at = now.plus_ms(KEY_USES_MS);
            for session in self.sessions.values() {
                self.key_uses.note_use(&session.accepted);
            }
        }

        let late = |session: &Session| !session.closing && session.accepted.is_overdue(now);
        let conns: Vec<ConnId> =
            self.sessions.iter().filter(|(_, session)| late(session)).map(|(conn, _)| *conn).collect();
        for conn in conns {
            self.abort_for_violation(env, conn, &"no hello");
        }
    }
}

/// Sends from the outbox, and returns whether that is empty now.
fn drain(env: &mut dyn Env, conn: ConnId, session: &mut Session) -> bool {
    let mut parts = 0;
    while let Some(front) = session.outbox.front_mut() {
        match front {
            Outgoing::Frame(frame) => {
                if Net::send(env, conn, frame.as_ref().clone()).is_err() {
                    return false;
                }
                session.outbox_bytes =
                    session.outbox_bytes.saturating_sub(frame.payload.as_ref().map_or(0, IoBuf::len));
                session.outbox.pop_front();
            }
            Outgoing::Snapshot(_) if parts == PARTS_PER_STEP => return false,
            Outgoing::Snapshot(stream) => {
                parts += 1;
                let Some(has_more) = stream.send_part(env, conn) else { return false };
                if !has_more {
                    session.outbox.pop_front();
                    session.snapshots = session.snapshots.saturating_sub(1);
                }
            }
        }
    }
    true
}
