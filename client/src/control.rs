//! The control connection: one at a time, to any node, for the map and for metadata requests.
//!
//! Addresses are tried in turn, starting at a random one. A request is repeated until its deadline, unless it could be carried
//! out twice.

mod cluster_id_check;
mod quorum_probe;

use crate::error::AdminError;
use crate::me::ClientIdentity;
use cluster_id_check::ClusterIdCheck;
use placement::{Handle, Introduction, Program, key};
use quorum_probe::QuorumProbe;
use reactor::session::{Backoff, Keepalive, Link, MetaClient, MetaEvent, Refusal, Stage, Wait};
use reactor::{CloseReason, ConnId, Env, Frame, Mono, frames};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::access::{Denial, Key};
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest};
use wire::{HeaderError, Revision, Status};

/// The pause after every address was tried once. The longest is how long a cluster's return goes unnoticed.
const ROUND_PAUSE: Backoff = Backoff { min_ms: 20, max_ms: 500 };
/// While operations are in flight the map must be fresh within the failover time of two seconds, even if the node it
/// comes from hangs.
const KEEPALIVE_BUSY: Keepalive = Keepalive { ping_after_ms: 250, answer_ms: 1000 };
const KEEPALIVE_IDLE: Keepalive = Keepalive { ping_after_ms: 1000, answer_ms: 5000 };
/// Pause before a metadata request is repeated that the store could not take just now.
const META_RETRY_MS: u64 = 50;

/// How long nodes may refuse the key before requests fail, in milliseconds: one node may hear of a new key later than another.
const DENIED_MS: u64 = 700;

/// Prefixes that a node takes in one subscription.
const PREFIXES_MAX: usize = 64;

/// Sorted, and without those that another one covers.
fn shortest(mut prefixes: Vec<String>) -> Vec<String> {
    prefixes.sort_unstable();
    // What begins with a prefix follows it.
    prefixes.dedup_by(|prefix, shorter| prefix.starts_with(shorter.as_str()));
    prefixes
}

/// A metadata request in flight.
struct Call {
    request: MetaRequest,
    deadline: Mono,
    /// When it was sent on the present connection first; refusals are no answer.
    asked: Option<Wait>,
    retry_at: Mono,
    last: Status,
}

impl Call {
    /// Whether sending it twice could do something twice.
    fn is_change(&self) -> bool {
        matches!(self.request, MetaRequest::Txn { .. })
    }
}

/// News from the control connection.
pub(crate) enum ControlEvent {
    /// Everything with these prefixes, as of now.
    Snapshot { revision: Revision, prefixes: Vec<String>, items: Vec<KeyValue> },
    /// What changed.
    Changes { revision: Revision, changes: Vec<Change> },
    /// A metadata request ended.
    Meta { ticket: u64, result: Result<MetaReply, AdminError> },
}

/// See `ClientCore::set_address_source`.
type AddressSource = Box<dyn Fn() -> Vec<SocketAddr>>;

pub(crate) struct Control {
    /// Given at creation, or by `address_source`.
    addrs: Vec<SocketAddr>,
    pub(crate) address_source: Option<AddressSource>,
    /// Learned from the map.
    learned: Vec<SocketAddr>,
    cursor: usize,
    pub(crate) link: Link,
    at: Option<SocketAddr>,
    last_close: Option<CloseReason>,
    /// Prefixes wanted, sorted, none covering another.
    wanted: Vec<String>,
    meta: MetaClient,
    /// What nodes are told of this program and its images, if anything.
    introduction: Option<Introduction>,
    /// This connection has been told.
    introduced: bool,
    calls: BTreeMap<u64, Call>,
    next_ticket: u64,
    quorum_probe: QuorumProbe,
    id_check: ClusterIdCheck,
    /// The address that refused us last, and how: said instead of what others come to that are merely not there.
    refusal: Option<(SocketAddr, AdminError)>,
    /// Since when every greeting that was answered has been refused for the key.
    denied_since: Option<Mono>,
    /// The key is less than an administrator's.
    pub(crate) is_restricted: bool,
    /// When `tick` is wanted, at the latest.
    wake_at: Option<Mono>,
}

impl Control {
    pub(crate) fn new(addrs: Vec<SocketAddr>) -> Self {
        Self {
            addrs,
            address_source: None,
            learned: Vec::new(),
            cursor: 0,
            link: Link::default(),
            at: None,
            last_close: None,
            wanted: Vec::new(),
            meta: MetaClient::default(),
            introduction: None,
            introduced: false,
            calls: BTreeMap::new(),
            next_ticket: 1,
            quorum_probe: QuorumProbe::default(),
            id_check: ClusterIdCheck::default(),
            refusal: None,
            denied_since: None,
            is_restricted: false,
            wake_at: None,
        }
    }

    pub(crate) fn start(&mut self, env: &mut dyn Env) {
        // Clients of one configuration spread over the nodes.
        self.cursor = env.random() as usize % self.addrs.len().max(1);
        self.connect(env);
    }

    /// The node that serves the map now.
    pub(crate) fn connected_to(&self) -> Option<SocketAddr> {
        self.at.filter(|_| self.is_up())
    }

    /// Addresses of live nodes, tried after the given ones.
    pub(crate) fn learn(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.learned.clear();
        self.learned.extend(addrs);
    }

    fn connect(&mut self, env: &mut dyn Env) {
        if self.id_check.found.is_some() {
            return;
        }
        let known = self.addrs.len() + self.learned.len();
        let place = self.cursor % known.max(1);
        let addr = self.addrs.get(place).or_else(|| self.learned.get(place - self.addrs.len().min(place)));
        let Some(addr) = addr.copied() else { return };
        self.at = Some(addr);
        self.link.connect(env, addr);
    }

    pub(crate) fn closed(&mut self, env: &mut dyn Env, reason: CloseReason) -> Vec<ControlEvent> {
        self.last_close = Some(reason);
        self.note_refusal(reason);
        self.introduced = false;
        // A transaction that was sent and not answered may have been applied; all else is asked again.
        let lost: Vec<u64> = self.changes_in_flight().collect();
        self.meta.closed();
        self.calls.values_mut().for_each(|call| call.asked = None);
        self.cursor = self.cursor.wrapping_add(1);
        let known = (self.addrs.len() + self.learned.len()).max(1) as u32;
        let failures = self.link.failures.saturating_add(1);
        // Within a round, the next address is tried at once.
        let pause = if failures.is_multiple_of(known) { ROUND_PAUSE.pause_ms(failures / known) } else { 0 };
        let retry_at = self.link.back_off(env, pause);
        self.wake_by(retry_at);
        if pause == 0 {
            self.connect(env);
        } else if let Some(source) = &self.address_source {
            self.addrs = source();
        }
        lost.into_iter().filter_map(|ticket| self.end_call(ticket, Err(AdminError::OutcomeUnknown))).collect()
    }

    /// A node of another version says so before it closes; whoever ends otherwise takes an earlier refusal back.
    fn note_refusal(&mut self, reason: CloseReason) {
        let Some(addr) = self.at else { return };
        match reason {
            CloseReason::Protocol(HeaderError::Protocol(theirs)) => {
                self.refusal = Some((addr, AdminError::OtherVersion { at: addr.to_string(), theirs }));
            }
            // So does a node that knows no keys.
            CloseReason::Peer if self.link.awaits_handshake() && self.refusal.is_none() => {
                self.refusal = Some((addr, AdminError::denied(addr, Denial::OpenCluster)));
            }
            CloseReason::Peer if self.link.awaits_handshake() => {}
            // We close after a refusal, and so does the node. Either may have been first.
            _ if matches!(self.link.stage(), Stage::Closing(_)) => {}
            CloseReason::Local => {}
            _ => self.refusal = self.refusal.take().filter(|(by, _)| *by != addr),
        }
    }

    /// The tickets of transactions whose outcome would be lost with the connection.
    fn changes_in_flight(&self) -> impl Iterator<Item = u64> {
        let tickets = self.meta.in_flight().map(|(ticket, _)| ticket);
        tickets.filter(|ticket| self.calls.get(ticket).is_some_and(Call::is_change))
    }

    fn end_call(&mut self, ticket: u64, result: Result<MetaReply, AdminError>) -> Option<ControlEvent> {
        self.meta.cancel(ticket);
        self.calls.remove(&ticket).map(|_| ControlEvent::Meta { ticket, result })
    }

    /// The greeting was answered.
    pub(crate) fn hello(&mut self, env: &mut dyn Env, frame: &Frame, me: &mut ClientIdentity) {
        let answer = match self.link.answered(env, &me.for_control(), None, frame) {
            None => return,
            Some(Ok(answer)) => answer,
            Some(Err(refusal)) => {
                let status = match refusal {
                    Refusal::OtherCluster(_) => Status::WrongCluster,
                    Refusal::OtherGroup(_) => Status::OtherGroup,
                    Refusal::Refused(status) => status,
                    Refusal::Denied(denial, cluster) => {
                        me.asking = cluster.or(me.asking);
                        me.look_at_key_now(env.now());

                        // A node's secret is used only once the cluster has named itself, which it does by refusing.
                        if denial != Denial::NoKey || me.identity.key.is_none() {
                            self.denied_since.get_or_insert(env.now());
                        }
                        self.refusal = self.at.map(|at| (at, AdminError::denied(at, denial)));
                        return;
                    }
                    Refusal::Malformed | Refusal::TooOld | Refusal::OtherNode(_) => return,
                };
                self.refusal = self.at.map(|at| (at, AdminError::Refused { at: at.to_string(), status }));
                return;
            }
        };
        let group = answer.header.group();
        me.identity.cluster = me.identity.cluster.or(answer.hello.cluster);
        me.identity.group = me.identity.group.or(group);
        (self.denied_since, self.is_restricted) = (None, answer.restricts());
        self.link.failures = 0;
        self.refusal = None;
        if let Some(group) = group {
            self.start_id_check(env, group);
        }
        self.subscribe(env);
        self.send_calls(env);
    }

    /// Whether nodes have refused the key for this long, and still do.
    pub(crate) fn is_denied_for(&self, now: Mono, ms: u64) -> bool {
        self.denied_since.is_some_and(|since| now >= since.plus_ms(ms))
            && self.refusal.as_ref().is_some_and(|(_, error)| error.denial().is_some())
    }

    /// Replaces a connection that was made with another key, unless the outcome of a transaction would be lost with it.
    pub(crate) fn call_with(&mut self, env: &mut dyn Env, key: Option<Key>) {
        if self.link.outdated(key).is_some() && self.changes_in_flight().next().is_none() {
            self.link.close(env);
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
        if !self.introduce(env, conn) || !self.meta.subscribe(env, conn, &self.wanted) {
            self.link.close(env);
        }
    }

    /// Says which program this is and which images it has open, if that is news; older nodes pass over it.
    fn introduce(&mut self, env: &mut dyn Env, conn: ConnId) -> bool {
        if std::mem::replace(&mut self.introduced, true) {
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
            self.introduced = false;
            self.subscribe(env);
        }
    }

    /// This program, as nodes are told.
    pub(crate) fn program(&self) -> Program {
        let unknown = || Program { host: String::new(), pid: 0, program: String::new() };
        self.introduction.as_ref().map_or_else(unknown, |introduction| introduction.program.clone())
    }

    /// Sets which images nodes are told to be open. To be followed by `want`.
    pub(crate) fn set_images(&mut self, handles: Vec<Handle>) {
        if let Some(introduction) = &mut self.introduction
            && introduction.handles != handles
        {
            introduction.images = handles.iter().map(|handle| handle.0).collect();
            introduction.images.dedup();
            introduction.handles = handles;
            self.introduced = false;
        }
    }

    /// Sets the key prefixes to subscribe to.
    pub(crate) fn want(&mut self, env: &mut dyn Env, prefixes: Vec<String>) {
        self.wanted = shortest(prefixes);
        if self.wanted.len() > PREFIXES_MAX {
            // Many single images or pools: all of them are one prefix.
            let all = [key::IMAGES, key::HOLDS, key::POOLS, key::PGS, placement::layers::SNAPSHOTS]
                .map(str::to_owned);
            self.wanted = shortest(self.wanted.drain(..).chain(all).collect());
        }
        self.subscribe(env);
    }

    /// Asks for a whole snapshot again, also of what is subscribed to already.
    pub(crate) fn renew(&mut self, env: &mut dyn Env) {
        self.meta.renew();
        self.subscribe(env);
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
    ) -> Result<u64, AdminError> {
        if let Some(error) = &self.id_check.found {
            return Err(error.clone());
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        if frames::control(&ControlMsg::Meta { ticket, request: request.clone() }).is_none() {
            return Err(AdminError::TooLarge);
        }
        let now = env.now();
        let deadline = now.plus_ms(timeout_ms);
        let call = Call { request, deadline, asked: None, retry_at: now, last: Status::Unknown };
        self.calls.insert(ticket, call);
        self.send_calls(env);
        Ok(ticket)
    }

    fn send_calls(&mut self, env: &mut dyn Env) {
        let Some(conn) = self.usable() else { return };
        let now = env.now();
        for (ticket, call) in &mut self.calls {
            if self.meta.waits_for(*ticket) || call.retry_at > now {
                continue;
            }
            if !self.meta.ask(env, conn, *ticket, call.request.clone()) {
                return;
            }
            call.asked.get_or_insert(Wait::new(now));
        }
    }

    /// Takes a control message.
    pub(crate) fn message(&mut self, env: &mut dyn Env, frame: &Frame) -> Option<ControlEvent> {
        self.link.heard(env.now());
        if !self.is_up() {
            return None;
        }
        let msg = frames::bytes_of(frame).and_then(|bytes| ControlMsg::decode(bytes).ok());
        match msg.map_or(MetaEvent::Broken, |msg| self.meta.take(msg)) {
            MetaEvent::Reply(ticket, reply) => return self.answered(env, ticket, reply),
            MetaEvent::Changes(revision, changes) => {
                return Some(ControlEvent::Changes { revision, changes });
            }
            MetaEvent::Snapshot(revision, items) => {
                let prefixes = self.meta.prefixes().to_vec();
                self.subscribe(env);
                return Some(ControlEvent::Snapshot { revision, prefixes, items });
            }
            MetaEvent::Stale => {
                // Not the next address at once: it may be that none has caught up yet.
                self.link.failures = (self.addrs.len() + self.learned.len()).saturating_sub(1) as u32;
                self.link.close(env);
            }
            MetaEvent::Broken => self.link.close(env),
            _ => {}
        }
        None
    }

    fn answered(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) -> Option<ControlEvent> {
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
        self.quorum_probe.found();
        self.end_call(ticket, Ok(reply))
    }

    /// Why nothing was heard, as the caller of a request should be told.
    pub(crate) fn unreachable(&self) -> AdminError {
        if let Some(error) = self.id_check.found.as_ref().or(self.refusal.as_ref().map(|(_, error)| error)) {
            return error.clone();
        }
        let tried: Vec<String> = self.addrs.iter().map(SocketAddr::to_string).collect();
        AdminError::Unreachable { tried: tried.join(","), last: self.last_close }
    }

    /// Whether a node answers at present.
    pub(crate) fn is_up(&self) -> bool {
        self.link.ready().is_some()
    }

    /// When `tick` is wanted, at the latest; `None` when the usual housekeeping is soon enough.
    pub(crate) fn wake_at(&self) -> Option<Mono> {
        self.wake_at
    }

    fn wake_by(&mut self, at: Mono) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Looks after time: reconnects, repeats, gives up, asks for signs of life. `waiting`: for longer than usual.
    pub(crate) fn tick(
        &mut self,
        env: &mut dyn Env,
        busy: bool,
        waiting: bool,
        late: bool,
    ) -> Vec<ControlEvent> {
        let now = env.now();
        let mut news = Vec::new();
        self.wake_at = None;
        self.expire_id_check(env);
        if let Some(error) = self.id_check.found.clone() {
            let all: Vec<u64> = self.calls.keys().copied().collect();
            return all.into_iter().filter_map(|ticket| self.end_call(ticket, Err(error.clone()))).collect();
        }
        match self.link.stage() {
            Stage::Down { retry_at } if retry_at <= now => self.connect(env),
            Stage::Down { retry_at } => self.wake_by(retry_at),
            Stage::Up(_) if !busy => self.link.watch(env, KEEPALIVE_IDLE, late),
            _ => self.link.watch(env, KEEPALIVE_BUSY, late),
        }
        let is_denied = self.is_denied_for(now, DENIED_MS);
        let is_over = |(_, call): &(&u64, &Call)| is_denied || call.deadline <= now;
        let expired: Vec<u64> = self.calls.iter().filter(is_over).map(|(ticket, _)| *ticket).collect();
        for ticket in expired {
            news.extend(self.expire_call(ticket));
        }
        self.send_calls(env);
        self.probe_quorum(env, waiting, late);
        // What waits for a connection is sent when it comes: only its deadline counts until then.
        let due = |(ticket, call): (&u64, &Call)| match self.is_up() && !self.meta.waits_for(*ticket) {
            true => call.retry_at.max(now.plus_ms(1)).min(call.deadline),
            false => call.deadline,
        };
        if let Some(at) = self.calls.iter().map(due).min() {
            self.wake_by(at);
        }
        news
    }

    fn expire_call(&mut self, ticket: u64) -> Option<ControlEvent> {
        let call = self.calls.get(&ticket)?;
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
