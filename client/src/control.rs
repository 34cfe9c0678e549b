//! The control connection: one at a time, to any node, for the map and for metadata requests.
//!
//! Addresses are tried in turn, starting at a random one. A request is repeated until its deadline, unless it could be carried
//! out twice.
//!
//! # Invariants
//!
//! - Each call that was accepted ends with exactly one `ControlEvent::Meta`.
//! - A transaction is sent again only if it is certain that it was not applied.
//! - No request is sent while it is unclear whether the given addresses lead to one cluster.
//! - A lease that has lapsed for its holder is renewed only over a connection that has brought the map. Where small requests pass and
//!   their answers do not, it would otherwise last for ever, and keep from others what its holder has given up.

mod addresses;
mod cluster_id_check;
mod floor_check;
mod log;
mod membership;
mod quorum_probe;
mod scout;

use crate::error::AdminError;
use crate::identity::{ClientIdentity, Plane};
use addresses::{AddressSource, ControlAddresses};
use cluster_id_check::{CheckProgress, ClusterIdCheck, FirstContact};
use floor_check::FloorCheck;
use log::{CloseCause, ConnectionLog};
use membership::Membership;
use placement::{Handle, Introduction, Program, key};
use quorum_probe::{PROBE_TIMEOUT_MS, QuorumProbe};
use reactor::invariant::OrBug;
use reactor::session::{
    Keepalive, Link, LinkStage, MetaClient, MetaEvent, Rank, Refusal, Wait, store_probe, usable_ms,
};
use reactor::{Backoff, CONNECT_TIMEOUT_MS, CloseReason, ConnId, Env, Event, Frame, Mono, frames};
use scout::Scout;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::access::{Denial, Key};
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest};
use wire::subscription::{exceeds_bounds, minimal_cover};
use wire::{HeaderError, Revision, Status};

/// The pause after every address was tried once. The longest is how long a cluster's return goes unnoticed.
const ROUND_PAUSE: Backoff = Backoff { min_ms: 20, max_ms: 500 };
/// How long a host may take to accept a connection while there are others to try. It doubles with each round.
const CONNECT_TIMEOUT: Backoff = Backoff { min_ms: 250, max_ms: CONNECT_TIMEOUT_MS };
/// A renewal is overdue after one part in this many of its lease. The rest is enough to try several other nodes.
const RENEWAL_OVERDUE_PARTS: u64 = 5;
/// While operations are in flight the map must be fresh within the failover time of two seconds, even if the node it
/// comes from hangs.
const KEEPALIVE_BUSY: Keepalive = Keepalive { ping_after_ms: 250, answer_ms: 1000 };
const KEEPALIVE_IDLE: Keepalive = Keepalive { ping_after_ms: 1000, answer_ms: 5000 };
/// Pause before a metadata request is repeated that the store could not take just now.
const META_RETRY_MS: u64 = 50;

/// How long nodes may refuse the key before requests fail, in milliseconds: one node may hear of a new key later than another.
const DENIED_MS: u64 = 700;
/// The same for a rejection: see `membership`.
pub(crate) const REJECTED_MS: u64 = 1_000;

/// Names a metadata request, here and in its frames.
pub(crate) type CallId = u64;
pub(crate) type CallResult = Result<MetaReply, AdminError>;

/// A metadata request in flight.
struct Call {
    request: MetaRequest,
    started: Mono,
    deadline: Mono,
    /// When it was sent on the present connection first; refusals are not an answer.
    asked: Option<Wait>,
    retry_at: Mono,
    /// The store's last reason for not taking it.
    last: Status,
}

impl Call {
    /// Whether sending it twice could do something twice.
    fn is_change(&self) -> bool {
        matches!(self.request, MetaRequest::Txn { .. })
    }

    /// When it puts its lease at risk, if it is a renewal.
    fn overdue_at(&self) -> Option<Mono> {
        let MetaRequest::LeaseKeep { ttl_ms, .. } = self.request else { return None };
        Some(self.started.plus_ms(ttl_ms / RENEWAL_OVERDUE_PARTS))
    }

    /// Its lease, if it is a renewal that has waited for longer than the holder relies on one.
    fn lapsed_lease(&self, now: Mono) -> Option<u64> {
        let MetaRequest::LeaseKeep { lease, ttl_ms } = self.request else { return None };
        (now >= self.started.plus_ms(usable_ms(ttl_ms))).then_some(lease)
    }

    fn renews_any(&self, leases: &BTreeSet<u64>) -> bool {
        matches!(&self.request, MetaRequest::LeaseKeep { lease, .. } if leases.contains(lease))
    }
}

/// News from the control connection.
pub(crate) enum ControlEvent {
    /// Everything with these prefixes, as of now.
    Snapshot { revision: Revision, prefixes: Vec<String>, items: Vec<KeyValue> },
    /// What a new subscription adds to the one before, and takes away.
    Difference { revision: Revision, changes: Vec<Change> },
    /// What changed.
    Changes { revision: Revision, changes: Vec<Change> },
    /// A metadata request ended.
    Meta { ticket: CallId, result: CallResult },
}

/// What the rest of the client is doing at a tick.
#[derive(Clone, Copy)]
pub(crate) struct Activity {
    /// Something depends on a fresh map.
    pub is_busy: bool,
    /// Something has waited for longer than usual.
    pub is_waiting: bool,
    /// The client did not run for a while, so answers may lie unread.
    pub is_late: bool,
}

/// How a node has refused the client.
struct NodeRefusal {
    by: SocketAddr,
    error: AdminError,
}

pub(crate) struct Control {
    addrs: ControlAddresses,
    link: Link,
    /// The address of the present or last connection.
    at: Option<SocketAddr>,
    last_close: Option<CloseReason>,
    /// The wait for the host to accept the connection.
    connecting: Option<Wait>,
    scout: Scout,
    log: ConnectionLog,
    /// Prefixes wanted, sorted, none covering another.
    wanted: Vec<String>,
    meta: MetaClient,
    /// What nodes are told of this program and its images, if anything.
    introduction: Option<Introduction>,
    /// The node of this connection has the present introduction.
    is_introduced: bool,
    calls: BTreeMap<CallId, Call>,
    next_ticket: CallId,
    quorum_probe: QuorumProbe,
    id_check: ClusterIdCheck,
    floor_check: FloorCheck,
    membership: Membership,
    /// A snapshot or an answer of the store has been passed on.
    has_metadata: bool,
    /// The last refusal. It explains a failure better than the other nodes do, which are merely not there.
    refusal: Option<NodeRefusal>,
    /// Since when every greeting that was answered has been refused for the key.
    denied_since: Option<Mono>,
    /// The key is less than an administrator's.
    is_restricted: bool,
    /// When `tick` is wanted, at the latest.
    wake_at: Option<Mono>,
}

impl Control {
    pub(crate) fn new(addrs: Vec<SocketAddr>) -> Self {
        Self {
            addrs: ControlAddresses::new(addrs),
            link: Link::default(),
            at: None,
            last_close: None,
            connecting: None,
            scout: Scout::default(),
            log: ConnectionLog::default(),
            wanted: Vec::new(),
            meta: MetaClient::default(),
            introduction: None,
            is_introduced: false,
            calls: BTreeMap::new(),
            next_ticket: 1,
            quorum_probe: QuorumProbe::default(),
            id_check: ClusterIdCheck::default(),
            floor_check: FloorCheck::default(),
            membership: Membership::default(),
            has_metadata: false,
            refusal: None,
            denied_since: None,
            is_restricted: false,
            wake_at: None,
        }
    }

    pub(crate) fn start(&mut self, env: &mut dyn Env) {
        self.addrs.start_at(env.random());
        self.connect(env);
    }

    /// The node that serves the map now.
    pub(crate) fn connected_to(&self) -> Option<SocketAddr> {
        self.at.filter(|_| self.is_up())
    }

    /// Whether an event of this connection is for the control link.
    #[inline]
    pub(crate) fn owns(&self, conn: ConnId) -> bool {
        self.link.conn() == Some(conn)
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.is_restricted
    }

    pub(crate) fn set_address_source(&mut self, source: AddressSource) {
        self.addrs.set_source(source);
    }

    /// Sets the addresses of the live nodes, which are tried after the given ones.
    pub(crate) fn learn(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.addrs.set_learned(addrs);
    }

    /// Sets the nodes that are tried last, and left as soon as another one answers.
    pub(crate) fn set_avoided(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.addrs.set_avoided(addrs);
    }

    fn connect(&mut self, env: &mut dyn Env) {
        if self.id_check.failure().is_none()
            && let Some(addr) = self.addrs.chooser.current()
        {
            self.at = Some(addr);
            self.link.connect(env, addr);
            self.connecting = Some(Wait::new(env.now()));
            self.wake_by(env.now().plus_ms(self.connect_timeout_ms()));
        }
    }

    fn close(&mut self, env: &mut dyn Env, cause: CloseCause) {
        self.log.on_closing(cause);
        self.link.close(env);
    }

    pub(crate) fn mute_log(&mut self) {
        self.log = ConnectionLog::Muted;
    }

    fn connect_timeout_ms(&self) -> u64 {
        match self.addrs.round_len() {
            1 => CONNECT_TIMEOUT.max_ms,
            round_len => CONNECT_TIMEOUT.pause_ms(self.link.failures / round_len),
        }
    }

    fn expire_connect(&mut self, env: &mut dyn Env, activity: Activity) {
        let timeout_ms = self.connect_timeout_ms();
        if self.connecting.as_mut().is_some_and(|wait| wait.is_over(env.now(), timeout_ms, activity.is_late))
        {
            self.link.close(env);
        } else {
            self.wake_by(env.now().plus_ms(META_RETRY_MS));
        }
    }

    pub(crate) fn on_connected(&mut self, env: &mut dyn Env, identity: &mut ClientIdentity) {
        self.connecting = None;
        identity.greet(env, &mut self.link, Plane::Control);
    }

    pub(crate) fn on_pong(&mut self, now: Mono) {
        self.link.record_activity(now);
    }

    pub(crate) fn on_closed(&mut self, env: &mut dyn Env, reason: CloseReason) -> Vec<ControlEvent> {
        let was_given_up = self.connecting.take().is_some() && matches!(reason, CloseReason::Local);
        self.last_close = Some(if was_given_up { CloseReason::TimedOut } else { reason });
        self.log.on_closed(reason, env.now());
        if let Some(addr) = self.scout.take_found() {
            self.addrs.chooser.prefer(addr);
        }

        self.update_refusal(reason);
        self.membership.on_closed(env.now(), &self.addrs);
        self.is_introduced = false;

        // A transaction that was sent and not answered may have been applied; all else is asked again.
        let lost: Vec<CallId> = self.changes_in_flight().collect();
        self.meta.closed();
        for call in self.calls.values_mut() {
            call.asked = None;
        }

        self.try_next_address(env);
        lost.into_iter().filter_map(|ticket| self.end_call(ticket, Err(AdminError::OutcomeUnknown))).collect()
    }

    /// Connects at once within a round, and after a pause between two.
    fn try_next_address(&mut self, env: &mut dyn Env) {
        self.addrs.chooser.advance();
        let round_len = self.addrs.round_len();
        let failures = self.link.failures.saturating_add(1);
        let is_round_over = failures.is_multiple_of(round_len);

        let pause_ms = if is_round_over { ROUND_PAUSE.pause_ms(failures / round_len) } else { 0 };
        let retry_at = self.link.back_off(env, pause_ms);
        self.wake_by(retry_at);

        if is_round_over {
            self.addrs.reload();
        } else {
            self.connect(env);
        }
    }

    /// Some ends of a connection are refusals. Any other that this side has not caused takes the node's earlier refusal back.
    fn update_refusal(&mut self, reason: CloseReason) {
        let Some(by) = self.at.or_bug() else { return };
        match reason {
            // A node of another version says so before it closes.
            CloseReason::Protocol(HeaderError::Protocol(theirs)) => {
                let error = AdminError::OtherVersion { at: by.to_string(), theirs };
                self.refusal = Some(NodeRefusal { by, error });
            }
            // We close after a refusal, and so does the node. Either may have been first.
            _ if matches!(self.link.stage(), LinkStage::Closing(_)) => {}
            CloseReason::Local => {}
            _ => self.refusal = self.refusal.take().filter(|refusal| refusal.by != by),
        }
    }

    /// The tickets of transactions whose outcome would be lost with the connection.
    fn changes_in_flight(&self) -> impl Iterator<Item = CallId> {
        let tickets = self.meta.in_flight().map(|(ticket, _)| ticket);
        tickets.filter(|ticket| self.calls.get(ticket).is_some_and(Call::is_change))
    }

    fn end_call(&mut self, ticket: CallId, result: CallResult) -> Option<ControlEvent> {
        self.meta.cancel(ticket);
        self.calls.remove(&ticket).or_bug().map(|_| ControlEvent::Meta { ticket, result })
    }

    /// Takes a frame of the node's greeting.
    pub(crate) fn on_hello(&mut self, env: &mut dyn Env, frame: &Frame, identity: &mut ClientIdentity) {
        let Some(addr) = self.at.or_bug() else { return };
        let greeting = match self.link.answered(env, &identity.on(Plane::Control), None, frame) {
            None => return,
            Some(Err(refusal)) => return self.on_refused(env.now(), addr, refusal, identity),
            Some(Ok(greeting)) => greeting,
        };

        if self.floor_check.on_greeting(&greeting) {
            return self.leave_older_node(env);
        }

        let group = greeting.header.group();
        identity.bind(greeting.hello.cluster, group);
        self.is_restricted = greeting.is_restricted();
        self.meta.accept_differences();

        // Without a quorum the client goes from node to node, and none of them is news until the store answers.
        if !self.is_store_silent() {
            self.log.on_served(addr, env.now());
        }
        self.link.failures = 0;
        self.refusal = None;
        self.denied_since = None;

        if group == identity.group() {
            self.membership.on_own_group();
        } else {
            self.membership.on_unnamed_group(env.now());
        }

        if let Some(group) = group
            && let Some(deadline) = self.id_check.start(env, FirstContact { group, addr }, self.addrs.given())
        {
            self.wake_by(deadline);
        }
        self.resume(env);
    }

    fn leave_older_node(&mut self, env: &mut dyn Env) {
        let Some(by) = self.at.or_bug() else { return };
        self.refusal = Some(NodeRefusal { by, error: AdminError::NodeTooOld { at: by.to_string() } });
        self.close(env, CloseCause::TooOld);
    }

    fn on_refused(&mut self, now: Mono, by: SocketAddr, refusal: Refusal, identity: &mut ClientIdentity) {
        let refused = |status| AdminError::Refused { at: by.to_string(), status };
        let error = match refusal {
            Refusal::OtherCluster(_) => refused(Status::WrongCluster),
            // A node that had no metadata yet has named the former group, and nothing here depends on that.
            Refusal::Successor(group) if !self.has_metadata => return identity.rebind(group),
            Refusal::OtherGroup(_) | Refusal::Successor(_) => refused(Status::OtherGroup),
            Refusal::Refused(status) => refused(status),
            Refusal::Denied(denial, cluster) => {
                identity.on_denied(now, cluster);
                // A node's secret is used only once the cluster has named itself, which it does by refusing.
                if denial != Denial::NoKey || identity.key().is_none() {
                    self.denied_since.get_or_insert(now);
                }
                AdminError::denied(by, denial)
            }
            Refusal::TooOld => AdminError::NodeTooOld { at: by.to_string() },
            // Such a node counts as one that is not there.
            Refusal::Malformed | Refusal::OtherNode(_) => return,
        };

        match refusal {
            Refusal::OtherCluster(_) | Refusal::OtherGroup(_) => self.membership.on_foreign(by, &error),
            Refusal::Successor(_) => self.membership.on_successor(by, &error),
            _ => {}
        }
        self.refusal = Some(NodeRefusal { by, error });
    }

    /// Takes an event if it belongs to the scout, or to the check of the cluster's identity. Returns whether it did.
    #[inline]
    pub(crate) fn intercept(
        &mut self,
        env: &mut dyn Env,
        event: &Event,
        identity: &mut ClientIdentity,
    ) -> bool {
        if self.scout.intercept(env, event, identity) {
            return true;
        }

        let Some(progress) = self.id_check.on_event(env, event, identity) else { return false };
        match progress {
            CheckProgress::Unchanged => {}
            CheckProgress::Advanced => self.resume(env),
            CheckProgress::Failed => {
                self.close(env, CloseCause::Foreign);
                self.wake_by(env.now());
            }
        }
        true
    }

    /// Sends what has waited for the connection to become usable.
    fn resume(&mut self, env: &mut dyn Env) {
        if let Some(conn) = self.usable()
            && let Some(request) = self.floor_check.take_request()
            && !self.meta.ask(env, conn, floor_check::TICKET, request)
        {
            return self.close(env, CloseCause::SendFailed);
        }

        self.subscribe(env);
        self.send_calls(env);
    }

    /// Whether nodes have refused the key for this long, and still do.
    pub(crate) fn is_denied_for(&self, now: Mono, ms: u64) -> bool {
        self.denied_since.is_some_and(|since| now >= since.plus_ms(ms))
            && self.refusal.as_ref().is_some_and(|refusal| refusal.error.denial().is_some())
    }

    /// Why nodes reject this client, if they have done so for this long: see `membership`.
    pub(crate) fn rejection(&self, now: Mono, for_ms: u64) -> Option<&AdminError> {
        self.membership.rejection(now, for_ms)
    }

    /// Whether nodes of another group or cluster are all that answers.
    pub(crate) fn meets_only_foreign_nodes(&self) -> bool {
        !self.is_up() && self.membership.has_met_foreign_node()
    }

    /// Replaces a connection that was made with another key, unless the outcome of a transaction would be lost with it.
    pub(crate) fn close_outdated(&mut self, env: &mut dyn Env, key: Option<Key>) {
        if self.link.outdated(key).is_some() && self.changes_in_flight().next().is_none() {
            self.close(env, CloseCause::NewKey);
        }
    }

    /// The error of what the key does not allow.
    pub(crate) fn denied(&self, denial: Denial) -> AdminError {
        AdminError::denied(self.at.map(|at| at.to_string()).unwrap_or_default(), denial)
    }

    /// The connection, if requests may be sent on it.
    pub(crate) fn usable(&self) -> Option<ConnId> {
        self.link.ready().filter(|_| !self.id_check.blocks())
    }

    /// Subscribes to what is wanted, unless that is the case or a snapshot is still coming.
    fn subscribe(&mut self, env: &mut dyn Env) {
        let Some(conn) = self.usable() else { return };
        let prefixes = self.within_bounds();
        if !self.introduce(env, conn) || !self.meta.subscribe(env, conn, &prefixes) {
            self.close(env, CloseCause::SendFailed);
        }
    }

    /// The wanted prefixes, or whole tables if they are more than a node takes.
    fn within_bounds(&self) -> Vec<String> {
        if !exceeds_bounds(&self.wanted) {
            return self.wanted.clone();
        }

        let tables = [key::IMAGES, key::HOLDS, key::POOLS, key::PGS, placement::layers::SNAPSHOTS];
        let has_names = self.wanted.iter().any(|prefix| prefix.starts_with(key::IMAGE_NAMES));
        let tables = tables.into_iter().chain(has_names.then_some(key::IMAGE_NAMES));
        minimal_cover(self.wanted.iter().cloned().chain(tables.map(str::to_owned)).collect())
    }

    /// Says which program this is and which images it has open, if that is news.
    fn introduce(&mut self, env: &mut dyn Env, conn: ConnId) -> bool {
        if std::mem::replace(&mut self.is_introduced, true) {
            return true;
        }
        let json = self.introduction.as_ref().and_then(|all| serde_json::to_string(all).ok());
        let frame = json.and_then(|json| frames::control(&ControlMsg::Stats { json }));
        frame.is_none_or(|frame| env.send(conn, frame).is_ok())
    }

    /// Sets what nodes are told of this program.
    pub(crate) fn set_program(&mut self, program: Program) {
        self.introduction =
            Some(Introduction { program, images: Vec::new(), handles: Vec::new(), caller: None });
    }

    /// Tells the node on whose behalf the following requests are made.
    pub(crate) fn set_caller(&mut self, env: &mut dyn Env, caller: Option<std::net::IpAddr>) {
        if let Some(introduction) = &mut self.introduction
            && introduction.caller != caller
        {
            introduction.caller = caller;
            self.is_introduced = false;
            self.subscribe(env);
        }
    }

    /// This program, as nodes are told.
    pub(crate) fn program(&self) -> Program {
        let unknown = || Program { host: String::new(), pid: 0, program: String::new() };
        self.introduction.as_ref().map_or_else(unknown, |introduction| introduction.program.clone())
    }

    /// Sets which images nodes are told to be open. To be followed by `set_prefixes`.
    pub(crate) fn set_images(&mut self, handles: Vec<Handle>) {
        if let Some(introduction) = &mut self.introduction
            && introduction.handles != handles
        {
            introduction.images = handles.iter().map(|handle| handle.0).collect();
            introduction.images.dedup();
            introduction.handles = handles;
            self.is_introduced = false;
        }
    }

    /// Sets the key prefixes to subscribe to.
    pub(crate) fn set_prefixes(&mut self, env: &mut dyn Env, prefixes: Vec<String>) {
        self.wanted = minimal_cover(prefixes);
        self.subscribe(env);
    }

    /// Has the next subscription bring a whole snapshot, also of what is subscribed to already. To be followed by `set_prefixes`.
    pub(crate) fn renew_subscription(&mut self) {
        self.meta.renew();
    }

    /// Whether the map holds everything under these prefixes and follows it.
    pub(crate) fn covers(&self, prefixes: &[String]) -> bool {
        self.meta.covers(prefixes)
    }

    /// Starts a metadata request.
    pub(crate) fn call(
        &mut self,
        env: &mut dyn Env,
        request: MetaRequest,
        timeout_ms: u64,
    ) -> Result<CallId, AdminError> {
        if let Some(error) = self.id_check.failure() {
            return Err(error.clone());
        }

        let ticket = self.next_ticket;
        self.next_ticket += 1;
        if frames::control(&ControlMsg::Meta { ticket, request: request.clone() }).is_none() {
            return Err(AdminError::TooLarge);
        }

        let now = env.now();
        let deadline = now.plus_ms(timeout_ms);
        let call =
            Call { request, started: now, deadline, asked: None, retry_at: now, last: Status::Unknown };
        if let Some(at) = call.overdue_at() {
            self.wake_by(at);
        }

        self.calls.insert(ticket, call);
        self.send_calls(env);
        Ok(ticket)
    }

    fn send_calls(&mut self, env: &mut dyn Env) {
        let Some(conn) = self.usable() else { return };
        let now = env.now();
        let withheld = if self.awaits_snapshot() { self.lapsed_leases(now) } else { BTreeSet::new() };

        for (ticket, call) in &mut self.calls {
            if self.meta.waits_for(*ticket) || call.retry_at > now {
                continue;
            }
            if call.renews_any(&withheld) {
                call.retry_at = now.plus_ms(META_RETRY_MS);
                continue;
            }

            if !self.meta.ask(env, conn, *ticket, call.request.clone()) {
                return;
            }
            call.asked.get_or_insert(Wait::new(now));
        }
    }

    fn lapsed_leases(&self, now: Mono) -> BTreeSet<u64> {
        self.calls.values().filter_map(|call| call.lapsed_lease(now)).collect()
    }

    /// Takes a control message.
    pub(crate) fn on_message(&mut self, env: &mut dyn Env, frame: &Frame) -> Option<ControlEvent> {
        self.link.record_activity(env.now());
        if !self.is_up() {
            return None;
        }

        let msg = frames::bytes_of(frame).and_then(|bytes| ControlMsg::decode(bytes).ok());
        match msg.map_or(MetaEvent::Broken, |msg| self.meta.take(msg)) {
            MetaEvent::Reply(floor_check::TICKET, reply) => {
                let is_too_old = self.floor_check.on_reply(&reply);
                if is_too_old {
                    self.leave_older_node(env);
                }
            }
            MetaEvent::Reply(ticket, reply) => return self.on_reply(env, ticket, reply),
            MetaEvent::Changes(revision, changes) => {
                return Some(ControlEvent::Changes { revision, changes });
            }
            MetaEvent::Snapshot(revision, items) => {
                self.has_metadata = true;
                let prefixes = self.meta.prefixes().to_vec();
                self.subscribe(env);
                return Some(ControlEvent::Snapshot { revision, prefixes, items });
            }
            MetaEvent::Difference(revision, changes) => {
                self.subscribe(env);
                return Some(ControlEvent::Difference { revision, changes });
            }
            MetaEvent::Stale if self.link.ready().is_some_and(|conn| self.meta.probe_store(env, conn)) => {}
            MetaEvent::Stale => {
                // The node lags behind our map. This ends the round, for a pause: perhaps no node has caught up yet.
                self.link.failures = self.addrs.round_len() - 1;
                self.close(env, CloseCause::Behind);
            }
            MetaEvent::RolledBack | MetaEvent::Broken => self.close(env, CloseCause::Inconsistent),
            MetaEvent::Part => self.on_snapshot_part(env.now()),
            // The message is not for clients.
            _ => {}
        }
        None
    }

    /// Replies queue behind a snapshot. The next node would have to send it all again.
    fn on_snapshot_part(&mut self, now: Mono) {
        if !self.is_node_avoided() {
            self.scout.take_found();
        }
        for wait in self.calls.values_mut().filter_map(|call| call.asked.as_mut()) {
            *wait = Wait::new(now);
        }
    }

    fn on_reply(&mut self, env: &mut dyn Env, ticket: CallId, reply: MetaReply) -> Option<ControlEvent> {
        let call = self.calls.get_mut(&ticket)?;
        if let MetaReply::Failed { status } = reply {
            let status = Status::from_u8(status);
            if status == Status::DENIED {
                return self.end_call(ticket, Err(self.denied(Denial::NoRight)));
            }
            if status == Status::Unknown && call.is_change() {
                return self.end_call(ticket, Err(AdminError::OutcomeUnknown));
            }
            if status.is_retryable() {
                call.last = status;
                call.retry_at = env.now().plus_ms(META_RETRY_MS);
                let at = call.retry_at;
                self.wake_by(at);
                return None;
            }
        }

        self.has_metadata = true;
        self.quorum_probe.on_answer();
        if let Some(addr) = self.at {
            self.log.on_served(addr, env.now());
        }
        self.addrs.chooser.begin_round();
        if matches!(reply, MetaReply::Lease { .. }) && !self.is_node_avoided() {
            self.scout.reset(env);
        }
        self.end_call(ticket, Ok(reply))
    }

    /// The error of somebody who has waited for the map or the store in vain.
    pub(crate) fn timeout_error(&self) -> AdminError {
        if self.is_up() { AdminError::NoAnswer { last: Status::Unknown } } else { self.unreachable() }
    }

    /// Why no node serves this client.
    fn unreachable(&self) -> AdminError {
        if let Some(error) = self.id_check.failure().or(self.refusal.as_ref().map(|refusal| &refusal.error)) {
            return error.clone();
        }
        let tried: Vec<String> = self.addrs.given().iter().map(SocketAddr::to_string).collect();
        AdminError::Unreachable { tried: tried.join(","), last: self.last_close }
    }

    /// Whether a node answers at present.
    pub(crate) fn is_up(&self) -> bool {
        self.link.ready().is_some()
    }

    /// Whether the store leaves requests unanswered although nodes answer. The map may then name what has ended long ago.
    pub(crate) fn is_store_silent(&self) -> bool {
        self.quorum_probe.is_store_silent()
    }

    /// When `tick` is wanted, at the latest; `None` when the usual housekeeping is soon enough.
    pub(crate) fn wake_at(&self) -> Option<Mono> {
        self.wake_at
    }

    fn wake_by(&mut self, at: Mono) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Does what is due: reconnects, repeats, gives up, and asks for signs of life.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, activity: Activity) -> Vec<ControlEvent> {
        let now = env.now();
        self.wake_at = None;

        if self.id_check.expire(env) {
            self.resume(env);
        }
        if let Some(error) = self.id_check.failure().cloned() {
            return self.fail_calls(&error);
        }

        match self.link.stage() {
            LinkStage::Down { retry_at } if retry_at <= now => self.connect(env),
            LinkStage::Down { retry_at } => self.wake_by(retry_at),
            LinkStage::Connecting(_) => self.expire_connect(env, activity),
            LinkStage::Up(_) if !activity.is_busy && !self.awaits_snapshot() => {
                self.link.poll_keepalive(env, KEEPALIVE_IDLE, activity.is_late)
            }
            _ => self.link.poll_keepalive(env, KEEPALIVE_BUSY, activity.is_late),
        }

        if self.membership.is_recheck_due(now) && self.changes_in_flight().next().is_none() {
            self.close(env, CloseCause::Foreign);
        }

        self.seek_better_node(env, activity);
        let expired = self.expire_calls(now);
        self.send_calls(env);
        self.probe_quorum(env, activity);
        if let Some(at) = self.next_call_due(now) {
            self.wake_by(at);
        }
        expired
    }

    fn awaits_snapshot(&self) -> bool {
        !self.wanted.is_empty() && !self.meta.is_following()
    }

    fn is_node_avoided(&self) -> bool {
        self.connected_to().is_some_and(|addr| self.addrs.is_avoided(addr))
    }

    /// Leaves a node that is avoided or lets a lease run out, once another has answered.
    fn seek_better_node(&mut self, env: &mut dyn Env, activity: Activity) {
        if activity.is_late || !self.has_metadata || self.id_check.blocks() {
            return;
        }

        let now = env.now();
        let overdue = self.calls.values().rfind(|call| call.overdue_at().is_some_and(|at| now >= at));
        let is_urgent = overdue.is_some();
        if !is_urgent && !self.is_node_avoided() && !self.scout.has_found() {
            return self.scout.end_attempt(env);
        }

        let renewal = overdue.filter(|call| !call.renews_any(&self.lapsed_leases(now)));
        let request = renewal.map_or_else(store_probe, |call| call.request.clone());
        let others = self.addrs.chooser.others().into_iter();
        let wanted = others.filter(|(_, rank)| is_urgent || *rank == Rank::Usual);
        let addrs = Vec::from_iter(wanted.map(|(addr, _)| addr));

        // Only a lease is worth the outcome of a transaction.
        if let Some(addr) = self.scout.poll(env, &addrs, request)
            && (is_urgent || self.changes_in_flight().next().is_none())
        {
            self.addrs.chooser.prefer(addr);
            self.close(env, CloseCause::BetterNode);
        }
        self.wake_by(self.scout.due_at());
    }

    /// A call that waits for a connection is sent when that comes, so only its deadline counts until then.
    fn next_call_due(&self, now: Mono) -> Option<Mono> {
        let due = self.calls.iter().map(|(ticket, call)| {
            let awaits_retry = self.is_up() && !self.meta.waits_for(*ticket);
            if awaits_retry { call.retry_at.max(now.plus_ms(1)).min(call.deadline) } else { call.deadline }
        });
        let overdue = self.calls.values().filter_map(Call::overdue_at).filter(|at| *at > now);
        due.chain(overdue).min()
    }

    /// Probes the store if somebody waits and nothing is asked already, and leaves a node that brings no answer.
    fn probe_quorum(&mut self, env: &mut dyn Env, activity: Activity) {
        if !self.is_up() {
            return;
        }
        let now = env.now();
        if activity.is_waiting
            && self.calls.is_empty()
            && let Some(probe) = self.quorum_probe.poll(now)
        {
            // Nobody takes the answer: that there is one is enough.
            self.call(env, probe, PROBE_TIMEOUT_MS).ok().or_bug();
        }

        // The loop does not stop early, since each wait notes for itself that the client was late.
        let mut is_unanswered = false;
        for wait in self.calls.values_mut().filter_map(|call| call.asked.as_mut()) {
            is_unanswered |= wait.is_over(now, self.quorum_probe.node_timeout_ms(), activity.is_late);
        }

        // The outcome of a transaction in flight would be lost with the connection.
        if is_unanswered && self.changes_in_flight().next().is_none() {
            self.quorum_probe.on_node_left();
            self.close(env, CloseCause::NoQuorum);
        }
    }

    fn fail_calls(&mut self, error: &AdminError) -> Vec<ControlEvent> {
        let all: Vec<CallId> = self.calls.keys().copied().collect();
        all.into_iter().filter_map(|ticket| self.end_call(ticket, Err(error.clone()))).collect()
    }

    fn expire_calls(&mut self, now: Mono) -> Vec<ControlEvent> {
        if let Some(error) = self.rejection(now, REJECTED_MS).cloned() {
            return self.fail_calls(&error);
        }

        let is_denied = self.is_denied_for(now, DENIED_MS);
        let expired = self.calls.iter().filter(|(_, call)| is_denied || call.deadline <= now);
        let expired: Vec<CallId> = expired.map(|(ticket, _)| *ticket).collect();
        expired.into_iter().filter_map(|ticket| self.expire_call(ticket)).collect()
    }

    fn expire_call(&mut self, ticket: CallId) -> Option<ControlEvent> {
        let call = self.calls.get(&ticket).or_bug()?;
        let error = if self.meta.waits_for(ticket) && call.is_change() {
            AdminError::OutcomeUnknown
        } else if self.is_up() {
            AdminError::NoAnswer { last: call.last }
        } else {
            self.unreachable()
        };
        self.end_call(ticket, Err(error))
    }
}
