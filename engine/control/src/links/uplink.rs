//! The way of a node that is no voter to the metadata: one voter at a time, and another beside it while that one keeps
//! the node waiting.

use super::{Link, Linked};
use crate::config::{LEASE_TTL_MS, RECONNECT_MIN_MS, Voter};
use crate::me::NodeIdentity;
use reactor::session::{MetaClient, MetaEvent, Refusal};
use reactor::{CloseReason, ConnId, Env, Frame, Mono};
use std::collections::{BTreeMap, VecDeque};
use wire::access::{Denial, Key};
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest};
use wire::{ClusterId, GroupId, NodeId, Revision, Status};

/// What an uplink has to tell.
#[derive(Debug, PartialEq)]
pub enum UplinkOut {
    /// A request is answered.
    Reply(u64, MetaReply),
    /// Everything, as of a revision.
    Snapshot(Revision, Vec<KeyValue>),
    /// The next changes.
    Changes(Revision, Vec<Change>),
    /// A voter belongs to this other cluster.
    OtherCluster(ClusterId),
    /// This voter belongs to another metadata group.
    OtherGroup(NodeId, Option<GroupId>),
    /// This voter has another secret.
    Denied(NodeId, Denial),
}

/// What an uplink leaves behind.
#[derive(Debug)]
pub struct UplinkEnd {
    /// Requests that no voter was given.
    pub unsent: Vec<(u64, MetaRequest)>,
    /// Answers to all others.
    pub replies: Vec<(u64, MetaReply)>,
}

/// Another voter, asked as well while the one that a node follows does not answer. It is not watched.
#[derive(Debug)]
struct HedgedLink {
    link: Link,
    meta: MetaClient,
    since: Mono,
}

/// Whether another voter may be given a request that one has.
#[derive(Debug)]
enum Repeat {
    /// It does no harm.
    Harmless(MetaRequest),
    /// Another one has tried and failed; nobody is asked a third time.
    Tried,
    /// It could be carried out twice.
    Never,
}

/// A node that is no voter uses one voter at a time: it watches everything there and sends its requests
/// there.
#[derive(Debug)]
pub struct Uplink {
    voters: Vec<Voter>,
    /// How many of `voters`, from the first on, are known to vote; the others are tried when those do not answer.
    present: usize,
    at: usize,
    link: Link,
    meta: MetaClient,
    /// When the voter last brought something of the snapshot, or was to begin.
    snapshot_at: Mono,
    waiting: VecDeque<(u64, MetaRequest, Mono)>,
    /// Requests that were sent, and that no voter has answered.
    sent: BTreeMap<u64, Repeat>,
    /// Since when this voter is tried.
    tried: Option<Mono>,
    beside: Option<HedgedLink>,
    out: Vec<UplinkOut>,
}

/// Requests that may wait for an uplink to come up.
const WAITING_MAX: usize = 256;
/// How long a request may wait for an uplink, in milliseconds: as long as a voter would try.
const WAITING_MS: u64 = 5_000;
/// A voter that leaves a request unanswered for this long, in milliseconds, hangs: another one is tried.
/// Longer than an election, short enough that a lost lease is soon replaced.
const UNANSWERED_MS: u64 = 1_500;
/// A voter that keeps this node waiting for this long, in milliseconds, may be gone: another is asked as well. Longer than
/// a busy one takes; with the time to the first unanswered renewal still 300 ms before a lease of `LEASE_TTL_MS` ends.
const LATE_MS: u64 = 250;
/// The same for a request that another voter has answered meanwhile: if the first one is gone its own lease is over by
/// then, and what follows from that is not to be heard late.
const OUTDONE_MS: u64 = LEASE_TTL_MS;
/// A voter that brings nothing of the snapshot for this long, in milliseconds, has none: it may be a voter no more, and
/// follow this very node.
const SNAPSHOT_MS: u64 = 3_000;
/// How long after its snapshot a node that votes no more is kept, in milliseconds; voters are tried again then.
const NON_VOTER_MS: u64 = 1_000;
/// The same while there are requests on their way to it.
const NON_VOTER_BUSY_MS: u64 = 3_000;

impl Uplink {
    /// Not connected. `voters` is not empty; `start` spreads nodes over them, `newest` is what the node has seen.
    pub fn new(voters: &[Voter], start: u64, newest: Revision) -> Option<Self> {
        let at = (start % voters.len().max(1) as u64) as usize;
        Some(Self {
            voters: voters.to_vec(),
            present: 0,
            at,
            link: Link::new(*voters.get(at)?),
            meta: MetaClient::new(newest),
            snapshot_at: Mono(0),
            waiting: VecDeque::new(),
            sent: BTreeMap::new(),
            tried: None,
            beside: None,
            out: Vec::new(),
        })
    }

    /// From now on this node can follow these, of whom the first `present` vote.
    pub fn set_voters(&mut self, voters: Vec<Voter>, present: usize) {
        if voters.is_empty() || voters == self.voters && present == self.present {
            return;
        }
        let peer = self.link.peer();
        // Whoever does not vote is followed by the first who does. As long as these stay the same each gets its
        // turn: those who are said to vote may be gone for good, and only the last of the others may know better.
        let at = voters.iter().position(|voter| voter.node == peer).filter(|at| *at < present);
        self.at = at.unwrap_or(voters.len() - 1);
        self.voters = voters;
        self.present = present;
    }

    /// Whether this node follows one that votes no more, although voters are known. Such nodes could otherwise
    /// follow each other, in a circle of any length, and none of them would hear of anything again.
    fn follows_non_voter(&self) -> bool {
        let mut present = self.voters.iter().take(self.present);
        self.present > 0 && present.all(|voter| voter.node != self.link.peer())
    }

    /// Whom this node follows.
    pub fn peer(&self) -> NodeId {
        self.link.peer()
    }

    /// Whether a voter can be asked.
    pub fn is_up(&self) -> bool {
        self.link.is_up()
    }

    /// Tries the next voter.
    pub fn give_up(&mut self, env: &mut dyn Env) {
        self.link.drop_connection(env);
    }

    /// See `Link::call_with`.
    pub fn call_with(&mut self, env: &mut dyn Env, key: Option<Key>) {
        self.link.call_with(env, key);
        self.beside.iter_mut().for_each(|beside| beside.link.call_with(env, key));
    }

    /// This node needs no uplink any more.
    pub fn end(mut self, env: &mut dyn Env) -> UplinkEnd {
        self.link.drop_connection(env);
        self.leave_beside(env);
        let unknown = MetaReply::failed(Status::Unknown);
        let heard = self.out.into_iter().filter_map(|out| match out {
            UplinkOut::Reply(ticket, reply) => Some((ticket, reply)),
            _ => None,
        });
        let sent = self.sent.into_keys().map(|ticket| (ticket, unknown.clone()));
        UplinkEnd {
            unsent: self.waiting.into_iter().map(|(ticket, request, _)| (ticket, request)).collect(),
            replies: heard.chain(sent).collect(),
        }
    }

    /// Whether this connection is the uplink's.
    pub fn owns(&self, conn: ConnId) -> bool {
        self.link.owns(conn) || self.beside.as_ref().is_some_and(|beside| beside.link.owns(conn))
    }

    /// The connection is established.
    pub fn connected(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId) {
        match &mut self.beside {
            Some(beside) if beside.link.owns(conn) => beside.link.connected(env, me),
            _ => self.link.connected(env, me),
        }
    }

    /// Housekeeping.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        self.link.on_tick(env);
        let now = env.now();
        while self.waiting.front().is_some_and(|(_, _, deadline)| *deadline <= now) {
            if let Some((ticket, ..)) = self.waiting.pop_front() {
                self.out.push(UplinkOut::Reply(ticket, MetaReply::failed(Status::NotActive)));
            }
        }
        // What is in flight and in `sent` no more has been answered by another.
        let patience_ms = |ticket| if self.sent.contains_key(&ticket) { UNANSWERED_MS } else { OUTDONE_MS };
        if self.meta.in_flight().any(|(ticket, sent)| now > sent.plus_ms(patience_ms(ticket))) {
            self.link.drop_connection(env);
        }
        let watching = self.meta.is_following();
        let silent = !watching && now > self.snapshot_at.plus_ms(SNAPSHOT_MS);
        // It has brought what it knew. A moment between two requests is best: the outcome of one on its way
        // would be unknown.
        let away = watching && self.follows_non_voter() && now > self.snapshot_at.plus_ms(NON_VOTER_MS);
        let idle = self.sent.is_empty() || now > self.snapshot_at.plus_ms(NON_VOTER_BUSY_MS);
        if self.link.is_up() && (silent || away && idle) {
            self.link.drop_connection(env);
        }
        self.look_beside(env);
    }

    /// Whether the voter keeps this node waiting for what needs no disk. A transaction may take longer, and all voters
    /// would be as slow then.
    fn is_late(&self, now: Mono) -> bool {
        let needs_disk = |ticket| matches!(self.sent.get(&ticket), Some(Repeat::Never));
        self.meta.in_flight().any(|(ticket, sent)| now > sent.plus_ms(LATE_MS) && !needs_disk(ticket))
    }

    /// A node's lease must not end with the voter over which it renews it: hundreds of nodes may follow one. So what
    /// may be done twice is asked of another as well, until the first answers again or is given up.
    fn look_beside(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let tried = *self.tried.get_or_insert(now);
        let needed = if self.link.is_up() { self.is_late(now) } else { now > tried.plus_ms(LATE_MS) };
        if !needed {
            return self.leave_beside(env);
        }
        if let Some(beside) = &mut self.beside
            && (beside.link.is_up() || now <= beside.since.plus_ms(LATE_MS))
        {
            beside.link.on_tick(env);
            return;
        }
        let after = self.beside.as_ref().map_or(self.link.peer(), |beside| beside.link.peer());
        self.leave_beside(env);
        if let Some(voter) = self.another(after) {
            let mut link = Link::new(voter);
            link.on_tick(env);
            self.beside = Some(HedgedLink { link, meta: MetaClient::default(), since: now });
        }
    }

    /// The voter that comes after `after` and is not the one this node follows. Only those that are known to vote: others
    /// would pass the request on, in the worst case to this very node.
    fn another(&self, after: NodeId) -> Option<Voter> {
        let known = if self.present > 0 { self.present } else { self.voters.len() };
        let voters = self.voters.get(..known)?;
        let next = voters.iter().position(|voter| voter.node == after).map_or(0, |at| at + 1);
        let mut others = voters.iter().cycle().skip(next).take(known);
        others.find(|voter| voter.node != self.link.peer()).copied()
    }

    fn leave_beside(&mut self, env: &mut dyn Env) {
        if let Some(mut beside) = self.beside.take() {
            beside.link.drop_connection(env);
        }
    }

    /// Gives the other voter what may be done twice and is not answered.
    fn ask_beside(&mut self, env: &mut dyn Env) {
        let Some(HedgedLink { link, meta, .. }) = &mut self.beside else { return };
        let Some(conn) = link.ready() else { return };
        for (ticket, request) in &self.sent {
            let Repeat::Harmless(request) = request else { continue };
            if !meta.waits_for(*ticket) && !meta.ask(env, conn, *ticket, request.clone()) {
                return;
            }
        }
    }

    /// A connection has ended: the next voter is tried, one that is connected first.
    pub fn closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        if let Some(beside) = self.beside.as_mut().filter(|beside| beside.link.owns(conn)) {
            beside.link.closed(env, reason);
            beside.meta.closed();
            return;
        }
        self.link.closed(env, reason);
        if self.beside.as_ref().is_some_and(|beside| beside.link.is_up()) {
            return self.change_over(env);
        }
        self.at = (self.at + 1) % self.voters.len().max(1);
        if let Some(voter) = self.voters.get(self.at) {
            // Shorter than a tick, and each process has its own ticks: nodes do not come in step here.
            self.link.move_to(*voter, env.now().plus_ms(RECONNECT_MIN_MS));
        }
        self.forget(env.now(), &MetaClient::default());
    }

    /// From now on this node follows the voter that was asked beside the other.
    fn change_over(&mut self, env: &mut dyn Env) {
        let Some(beside) = self.beside.take() else { return };
        self.link.drop_connection(env);
        self.link = beside.link;
        let peer = self.link.peer();
        self.at = self.voters.iter().position(|voter| voter.node == peer).unwrap_or(self.at);
        self.forget(env.now(), &beside.meta);
        self.begin(env);
    }

    /// Another voter takes the place of the one before. It has the requests that `next` waits for.
    fn forget(&mut self, now: Mono, next: &MetaClient) {
        self.tried = Some(now);
        self.meta.closed();
        for (ticket, request) in std::mem::take(&mut self.sent) {
            if next.waits_for(ticket) {
                self.sent.insert(ticket, request);
                self.meta.wait_for(ticket, now);
            } else {
                self.out.push(UplinkOut::Reply(ticket, MetaReply::failed(Status::Unknown)));
            }
        }
    }

    fn begin(&mut self, env: &mut dyn Env) {
        self.snapshot_at = env.now();
        if let Some(conn) = self.link.ready() {
            self.meta.subscribe(env, conn, &["/".to_owned()]);
        }
        self.flush(env);
    }

    /// A frame arrived.
    pub fn frame(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId, frame: &Frame) {
        if let Some(beside) = self.beside.as_mut().filter(|beside| beside.link.owns(conn)) {
            match beside.link.frame(env, me, frame) {
                Linked::Up if !self.link.is_up() => self.change_over(env),
                Linked::Up => self.ask_beside(env),
                Linked::Message(msg) => {
                    if let MetaEvent::Reply(ticket, reply) = beside.meta.take(msg) {
                        self.beside_answers(ticket, reply);
                    }
                }
                _ => {}
            }
            return;
        }
        match self.link.frame(env, me, frame) {
            Linked::Up => self.begin(env),
            Linked::Message(msg) => self.on_message(env, msg),
            Linked::Refused(Refusal::OtherCluster(theirs)) => self.out.push(UplinkOut::OtherCluster(theirs)),
            Linked::Refused(Refusal::Denied(why, _)) => {
                self.out.push(UplinkOut::Denied(self.link.peer(), why))
            }
            Linked::Refused(Refusal::OtherGroup(theirs)) => {
                self.out.push(UplinkOut::OtherGroup(self.link.peer(), theirs));
            }
            _ => {}
        }
    }

    fn beside_answers(&mut self, ticket: u64, reply: MetaReply) {
        if matches!(reply, MetaReply::Failed { .. }) {
            // The first one may do better.
            if let Some(request) = self.sent.get_mut(&ticket) {
                *request = Repeat::Tried;
            }
        } else if self.sent.remove(&ticket).is_some() {
            self.out.push(UplinkOut::Reply(ticket, reply));
        }
    }

    fn on_message(&mut self, env: &mut dyn Env, msg: ControlMsg) {
        match self.meta.take(msg) {
            MetaEvent::Reply(ticket, reply) if self.sent.remove(&ticket).is_some() => {
                self.out.push(UplinkOut::Reply(ticket, reply));
            }
            MetaEvent::Part => self.snapshot_at = env.now(),
            MetaEvent::Snapshot(revision, items) => {
                self.snapshot_at = env.now();
                self.out.push(UplinkOut::Snapshot(revision, items));
            }
            MetaEvent::Changes(revision, changes) => self.out.push(UplinkOut::Changes(revision, changes)),
            // Another voter, or this one when it has caught up.
            MetaEvent::Stale | MetaEvent::Broken => self.link.drop_connection(env),
            _ => {}
        }
    }

    /// Sends a request to the voter; exactly one answer follows.
    pub fn submit(&mut self, env: &mut dyn Env, ticket: u64, request: MetaRequest) {
        if self.waiting.len() >= WAITING_MAX {
            self.out.push(UplinkOut::Reply(ticket, MetaReply::failed(Status::Busy)));
            return;
        }
        self.waiting.push_back((ticket, request, env.now().plus_ms(WAITING_MS)));
        self.flush(env);
    }

    fn flush(&mut self, env: &mut dyn Env) {
        while let Some(conn) = self.link.ready() {
            let Some((ticket, request, _)) = self.waiting.pop_front() else { break };
            let again =
                if may_be_repeated(&request) { Repeat::Harmless(request.clone()) } else { Repeat::Never };
            if self.meta.ask(env, conn, ticket, request) {
                self.sent.insert(ticket, again);
            } else {
                self.out.push(UplinkOut::Reply(ticket, MetaReply::failed(Status::Busy)));
            }
        }
        self.ask_beside(env);
    }

    /// Tells the voter that a node refused a connection.
    pub fn refused(&self, env: &mut dyn Env, node: NodeId) {
        self.link.send(env, &ControlMsg::Refused { node });
    }

    /// What has happened.
    pub fn take(&mut self) -> Vec<UplinkOut> {
        std::mem::take(&mut self.out)
    }
}

/// Whether a request does no harm when it is carried out twice.
fn may_be_repeated(request: &MetaRequest) -> bool {
    matches!(request, MetaRequest::LeaseKeep { .. } | MetaRequest::Range { .. })
}
