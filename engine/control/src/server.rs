//! Connections that others have opened to this node: clients, tools, other nodes.
//!
//! Nothing that a peer sends can do more than close its own connection. Everything that waits for a peer
//! is bounded; a peer that does not keep up is disconnected and gets a fresh snapshot when it is back.

mod key_uses;
mod rates;
mod requests;
mod shares;
mod stall_reports;
mod users;
mod visibility;
pub use requests::Scene;

use crate::config::*;
use crate::frames::{self, Received};
use crate::me::NodeIdentity;
use crate::mirror::Mirror;
use crate::txn::codes;
use crate::view::View;
use key_uses::KeyUses;
use placement::Feature;
use rates::Readers;
use reactor::session::{Accepted, Gate, HandshakeEvent};
use reactor::{CloseReason, ConnId, Env, Frame, IoBuf, Mono, Net};
use requests::Call;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use users::Uses;
use visibility::{Shown, Visibility};
use wire::access::Keyring;
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest, Role, Write};
use wire::frame::CONTROL_PAYLOAD_BYTES_MAX;
use wire::subscription::{is_covered, key_and_item};
use wire::{NodeId, Revision, Status};

/// How often the keys of open connections count as used, in milliseconds.
const KEY_USES_MS: u64 = 60_000;

/// What a peer asked for that the server cannot do by itself.
#[derive(Debug)]
pub enum Asked {
    /// A metadata request; it goes to `Server::request`.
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

enum Out {
    Frame(Box<Frame>),
    Snapshot { revision: Revision, items: VecDeque<Rc<KeyValue>> },
}

struct Session {
    accepted: Accepted,
    requests: usize,
    prefixes: Rc<Vec<String>>,
    subscribed: bool,
    /// The snapshot comes when the mirror is ready; changes only after it.
    awaits_snapshot: bool,
    out: VecDeque<Out>,
    out_bytes: usize,
    snapshots: usize,
    /// Another member of the metadata group sends its messages here.
    carries: bool,
    /// Closed by us; only `Closed` is awaited.
    closing: bool,
    uses: Uses,
    shown: Shown,
}

impl Session {
    fn push(&mut self, frame: Frame) {
        self.out_bytes += frame.payload.as_ref().map_or(0, IoBuf::len);
        self.out.push_back(Out::Frame(Box::new(frame)));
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
    pub(crate) gate: Gate,
    pub(crate) key_uses: KeyUses,
    key_uses_at: Mono,
    readers: Readers,
    stall_reports: BTreeMap<ConnId, stall_reports::AcceptedReport>,
    pub(crate) leases: shares::Leases,
    growth: Vec<shares::PendingGrowth>,
    /// Requests that the store has, by number. These and the next two count in `requests`.
    calls: BTreeMap<u64, Call>,
    /// Those that it is to be given.
    asked: Vec<(u64, MetaRequest)>,
    /// Answers that wait for this node's copy of the keys, and since when.
    waiting: Vec<(Call, MetaReply, Mono)>,
    last_call: u64,
    /// Entries of the audit trail: how many were made, and those that go with no transaction.
    entries: Cell<u64>,
    notes: RefCell<Vec<Write>>,
}

impl Server {
    /// Connections and subscribers.
    pub fn sizes(&self) -> (usize, usize) {
        (self.sessions.len(), self.sessions.values().filter(|s| s.subscribed).count())
    }

    /// Whether this node follows us.
    pub fn feeds(&self, node: NodeId) -> bool {
        self.sessions.values().any(|s| s.subscribed && s.accepted.role() == Some(Role::Node(node)))
    }

    /// Counters.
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
            self.garbage(env, surplus, &"no hello, and too many wait");
        }
        let session = Session {
            accepted,
            requests: 0,
            prefixes: Rc::new(Vec::new()),
            subscribed: false,
            awaits_snapshot: false,
            out: VecDeque::new(),
            out_bytes: 0,
            snapshots: 0,
            carries: false,
            closing: false,
            uses: Uses::new(from),
            shown: Shown::default(),
        };
        self.sessions.insert(conn, session);
    }

    /// A connection has ended.
    pub fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(session) = self.sessions.remove(&conn) {
            self.gate.closed(&session.accepted, reason);
        }
        self.readers.closed(conn);
        self.stall_reports.remove(&conn);
        self.pending.remove(&conn);
    }

    /// Keys or the cluster's secret have changed. Who has other rights now subscribes again.
    pub fn set_keyring(&mut self, env: &mut dyn Env, keyring: Arc<Keyring>) {
        self.gate.keyring = keyring;
        let mut ended = Vec::new();
        for (conn, session) in self.sessions.iter_mut().filter(|(_, session)| !session.closing) {
            let before = session.accepted.caller().clone();
            if !self.gate.review(&mut session.accepted) || *session.accepted.caller() != before {
                ended.push(*conn);
            }
        }
        ended.into_iter().for_each(|conn| self.close_after_answers(env, conn));
    }

    /// The change that ends a connection may be its own, and has been answered.
    fn close_after_answers(&mut self, env: &mut dyn Env, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.out.retain(|out| matches!(out, Out::Frame(_)));
            drain(env, conn, session);
        }
        self.close(env, conn, true);
    }

    fn garbage(&mut self, env: &mut dyn Env, conn: ConnId, why: &dyn std::fmt::Display) {
        tracing::debug!(conn = conn.0, %why, "closing a control connection");
        self.counters.garbage += 1;
        self.close(env, conn, false);
    }

    fn close(&mut self, env: &mut dyn Env, conn: ConnId, after_flush: bool) {
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.closing = true;
            session.subscribed = false;
            session.out.clear();
            session.out_bytes = 0;
        }
        self.pending.remove(&conn);
        env.close(conn, after_flush);
    }

    /// A frame arrived.
    pub fn frame(
        &mut self,
        env: &mut dyn Env,
        me: &NodeIdentity,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        frame: &Frame,
    ) -> Option<Asked> {
        let session = self.sessions.get_mut(&conn)?;
        if session.closing {
            return None;
        }
        let Some(role) = session.accepted.role() else {
            self.on_hello(env, me, conn, frame);
            return None;
        };
        let misreads =
            me.requires(Feature::ErasureCodes) && !session.accepted.knows(Feature::ErasureCodes.hello_bit());
        match frames::decode(frame) {
            Ok(Received::Control(ControlMsg::Meta { ticket, request }))
                if misreads && codes::needs_code_support(&request, mirror) =>
            {
                tracing::warn!(
                    "refused: a program that knows no erasure-coded pools may not change them or give up disks"
                );
                let reply = MetaReply::failed(Status::WrongVersion);
                self.send_msg(conn, &ControlMsg::MetaReply { ticket, reply });
                None
            }
            Ok(Received::Control(msg)) => self.on_control(env, mirror, view, conn, role, msg),
            Ok(Received::Ping(header)) => {
                self.send(conn, frames::pong(&header));
                None
            }
            Ok(Received::Pong) => None,
            Err(error) => {
                self.garbage(env, conn, &error);
                None
            }
        }
    }

    fn on_hello(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId, frame: &Frame) {
        let identity = me.identity();
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let (caller, status) = match self.gate.hear(env, &mut session.accepted, &identity, frame) {
            HandshakeEvent::More => return,
            HandshakeEvent::Refused => return self.close(env, conn, true),
            HandshakeEvent::Garbage => return self.garbage(env, conn, &"no hello"),
            HandshakeEvent::Hello(caller, status) => (caller, status),
        };
        let status = match caller.hello.role {
            role if role == identity.role && status != Status::WrongCluster => Status::Invalid,
            Role::Client if me.waits && status == Status::Ok => Status::NoMetadata,
            Role::Client if status == Status::Ok && !self.admit_client(env, conn) => Status::Busy,
            _ => status,
        };
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        if !self.gate.answer(env, &mut session.accepted, &identity, &caller, caller.hello.incarnation, status)
        {
            self.counters.refused += 1;
            return self.close(env, conn, true);
        }
        session.uses.greeted(caller.hello.session);
        self.key_uses.saw(&session.accepted);
    }

    fn on_control(
        &mut self,
        env: &mut dyn Env,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        role: Role,
        msg: ControlMsg,
    ) -> Option<Asked> {
        let is_restricted = self.sessions.get(&conn)?.accepted.caller().is_restricted();
        match (msg, role) {
            (ControlMsg::Meta { ticket, request }, _) => Some(Asked::Meta { conn, ticket, request }),
            (ControlMsg::Subscribe { prefixes }, _) => {
                self.subscribe(env, mirror, view, conn, prefixes);
                None
            }
            (ControlMsg::Raft { bytes }, Role::Node(from)) => {
                self.sessions.get_mut(&conn)?.carries = true;
                Some(Asked::Raft { from, bytes })
            }
            (ControlMsg::Raft { .. } | ControlMsg::Refused { .. }, _) if is_restricted => {
                self.deny(conn);
                self.close(env, conn, false);
                None
            }
            (ControlMsg::Refused { node }, _) => Some(Asked::Refused(node)),
            (ControlMsg::Stats { json }, Role::Client) => {
                match stall_reports::parse(&json) {
                    Some(report) => self.accept_stall_report(view, conn, report, env.now()),
                    None => self.sessions.get_mut(&conn)?.uses.introduced(&json, env.wall()),
                }
                None
            }
            // Statistics travel as keys; peers may still say so.
            (ControlMsg::Stats { .. } | ControlMsg::Error { .. }, _) => None,
            _ => {
                self.garbage(env, conn, &"a message that only servers send");
                None
            }
        }
    }

    fn subscribe(
        &mut self,
        env: &mut dyn Env,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        prefixes: Vec<String>,
    ) {
        if !self.admits_subscription(conn) {
            return self.garbage(env, conn, &"its key watches too much");
        }

        let Some(session) = self.sessions.get_mut(&conn) else { return };
        let too_long = prefixes.iter().any(|prefix| prefix.len() > PREFIX_BYTES_MAX);
        if prefixes.len() > PREFIXES_MAX || too_long || session.snapshots >= SNAPSHOTS_MAX {
            self.garbage(env, conn, &"subscription beyond its bounds");
            return;
        }
        session.uses.subscribed(&prefixes, env.wall());
        session.prefixes = Rc::new(prefixes);
        session.subscribed = true;
        session.awaits_snapshot = true;
        if mirror.is_ready() {
            self.snapshot(mirror, view, conn);
        }
    }

    fn snapshot(&mut self, mirror: &Mirror, view: &View, conn: ConnId) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        if view.splits.all().any(|(pool, ..)| view.splits.is_pausing(pool) && session.cannot_follow(pool)) {
            return;
        }
        // One pass in key order, so that overlapping prefixes give each key once.
        let prefixes = session.prefixes.clone();
        let mut items: BTreeMap<&str, Rc<KeyValue>> = BTreeMap::new();
        for prefix in prefixes.iter() {
            items.extend(mirror.range(prefix).map(|item| (item.key.as_str(), item.clone())));
        }
        items.retain(|key, _| visibility::sees(&session.accepted, view, key));
        if session.accepted.caller().is_restricted() {
            session.shown = Shown::default();
            items.keys().for_each(|key| session.shown.add(key));
        }
        let items = items.into_values().collect();
        session.snapshots += 1;
        session.awaits_snapshot = false;
        session.out.push_back(Out::Snapshot { revision: mirror.revision(), items });
        self.pending.insert(conn);
    }

    /// The mirror can be read: who subscribed meanwhile gets its snapshot.
    pub fn ready(&mut self, mirror: &Mirror, view: &View) {
        let awaits = |s: &Session| s.subscribed && s.awaits_snapshot;
        let waiting: Vec<ConnId> =
            self.sessions.iter().filter(|(_, s)| awaits(s)).map(|(conn, _)| *conn).collect();
        for conn in waiting {
            self.snapshot(mirror, view, conn);
        }
    }

    /// The mirror has changed; to be followed by `ready`. Subscribers that hear the same share one encoded message.
    pub fn changes(&mut self, env: &mut dyn Env, view: &View, revision: Revision, changes: &[Change]) {
        // `None` when there is nothing to tell, `Some(None)` when it fits no frame.
        let encode = |changes: Vec<Change>| {
            (!changes.is_empty()).then(|| frames::control(&ControlMsg::Changes { revision, changes }))
        };
        let mut encoded = BTreeMap::new();
        let mut too_large = Vec::new();
        for (conn, session) in self.sessions.iter_mut().filter(|(_, s)| s.subscribed && !s.awaits_snapshot) {
            let Session { prefixes, accepted, shown, .. } = session;
            let watched = changes.iter().filter(|change| is_covered(key_and_item(change).0, prefixes));
            let frame = match Visibility::of(accepted, view) {
                Some(visibility) => {
                    let seen = watched.filter(|change| visibility.sees(key_and_item(change).0)).cloned();
                    encoded
                        .entry((prefixes.clone(), visibility))
                        .or_insert_with(|| encode(seen.collect()))
                        .clone()
                }
                None => encode(watched.filter_map(|change| shown.pass(accepted, view, change)).collect()),
            };
            match frame {
                Some(Some(frame)) => {
                    session.push(frame);
                    self.pending.insert(*conn);
                }
                Some(None) => too_large.push(*conn),
                None => {}
            }
        }
        // A huge prefix was deleted: whoever watches it starts over with a snapshot, which comes in parts.
        too_large.into_iter().for_each(|conn| self.close(env, conn, false));
    }

    /// Sends a message of the metadata group back over a connection on which its member sends its own.
    pub fn carry(&self, env: &mut dyn Env, to: NodeId, msg: &ControlMsg) {
        let its = |s: &Session| s.carries && !s.closing && s.accepted.role() == Some(Role::Node(to));
        if let Some((conn, _)) = self.sessions.iter().rev().find(|(_, session)| its(session))
            && let Some(frame) = frames::control(msg)
        {
            // Lost where there is no room, as any of these may be.
            let _ = Net::send(env, *conn, frame);
        }
    }

    fn send_msg(&mut self, conn: ConnId, msg: &ControlMsg) {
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
        for conn in self.pending.iter().copied().collect::<Vec<_>>() {
            let Some(session) = self.sessions.get_mut(&conn) else {
                self.pending.remove(&conn);
                continue;
            };
            let done = drain(env, conn, session);
            if session.out.len() > OUTBOX_FRAMES_MAX || session.out_bytes > OUTBOX_BYTES_MAX {
                tracing::info!(conn = conn.0, "closing a control connection that does not keep up");
                self.counters.slow += 1;
                self.close(env, conn, false);
            } else if done {
                self.pending.remove(&conn);
            }
        }

        for conn in self.surplus_outboxes() {
            self.counters.slow += 1;
            self.close(env, conn, false);
        }
    }

    /// Ends connections that have not said hello in time.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now >= self.key_uses_at {
            self.key_uses_at = now.plus_ms(KEY_USES_MS);
            self.sessions.values().for_each(|session| self.key_uses.saw(&session.accepted));
        }
        let late = |s: &Session| !s.closing && s.accepted.is_overdue(now);
        let conns: Vec<ConnId> = self.sessions.iter().filter(|(_, s)| late(s)).map(|(c, _)| *c).collect();
        for conn in conns {
            self.garbage(env, conn, &"no hello");
        }
    }
}

/// Sends from the outbox; whether it is empty.
fn drain(env: &mut dyn Env, conn: ConnId, session: &mut Session) -> bool {
    let mut parts = 0;
    while let Some(front) = session.out.front_mut() {
        match front {
            Out::Frame(frame) => {
                if Net::send(env, conn, frame.as_ref().clone()).is_err() {
                    return false;
                }
                session.out_bytes =
                    session.out_bytes.saturating_sub(frame.payload.as_ref().map_or(0, IoBuf::len));
                session.out.pop_front();
            }
            Out::Snapshot { revision, items } => {
                if parts == PARTS_PER_STEP {
                    return false;
                }
                parts += 1;
                let mut take = part_len(items);
                let frame = loop {
                    let part = items.iter().take(take).map(|item| item.as_ref().clone()).collect();
                    let more = take < items.len();
                    let msg = ControlMsg::Snapshot { revision: *revision, items: part, more };
                    match frames::control(&msg) {
                        Some(frame) => break frame,
                        None if take > 1 => take /= 2,
                        None => return false, // no memory now; a single item always fits
                    }
                };
                if Net::send(env, conn, frame).is_err() {
                    return false;
                }
                items.drain(..take);
                if items.is_empty() {
                    session.out.pop_front();
                    session.snapshots = session.snapshots.saturating_sub(1);
                }
            }
        }
    }
    true
}

/// How many items go into the next part.
fn part_len(items: &VecDeque<Rc<KeyValue>>) -> usize {
    let mut bytes = 0;
    let fits = items.iter().take(SNAPSHOT_PART_ITEMS).take_while(|item| {
        bytes += item.key.len() + item.value.len();
        bytes <= SNAPSHOT_PART_BYTES
    });
    let count = fits.count();
    // One that is larger than a part still fits a frame.
    const { assert!(SNAPSHOT_PART_BYTES * 2 < CONTROL_PAYLOAD_BYTES_MAX) };
    count.max(1).min(items.len())
}
