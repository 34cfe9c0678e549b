//! The route to the metadata for a node that is not a voter. It follows one voter at a time. While that one keeps the node waiting,
//! idempotent requests are *hedged*: they go to other voters as well (`hedges`).
//!
//! # Invariants
//!
//! - Every request gets exactly one reply. Until then it is either in `waiting` or in `sent`.
//! - A request that is not idempotent is sent at most once. If its connection ends, its outcome is `Status::Unknown`.
//! - The link is to the chooser's current node.

use super::hedges::{HedgeEvent, Hedges};
use super::{Link, LinkEvent};
use crate::config::Voter;
use crate::identity::NodeIdentity;
use crate::periods::{
    HEDGE_AFTER_MS, HEDGED_TIMEOUT_MS, NON_VOTER_BUSY_MS, NON_VOTER_MS, RECONNECT, REQUEST_TIMEOUT_MS,
    SNAPSHOT_TIMEOUT_MS, UPLINK_WAIT_MS,
};
use consensus::bounds::VOTERS_MAX;
use reactor::invariant::{OrBug, holds};
use reactor::session::{MetaClient, MetaEvent, Rank, Refusal, VoterChooser};
use reactor::{CloseReason, ConnId, Env, Frame, Mono};
use std::collections::{BTreeMap, VecDeque};
use wire::access::{Denial, Key};
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest};
use wire::subscription::{ALL_KEYS, ASK_COMPRESSION, ASK_NO_PG_REPORTS, Position};
use wire::{ClusterId, GroupId, NodeId, Revision, Status};

/// What an uplink reports to its owner.
#[derive(Debug, PartialEq)]
pub enum UplinkEvent {
    /// A request is answered.
    Reply(u64, MetaReply),
    /// Everything, as of a revision.
    Snapshot(Revision, Vec<KeyValue>),
    /// What has changed since the node's state, with all further parts of the statistics that it is to have.
    Difference(Revision, Vec<Change>),
    /// Something of a snapshot has arrived.
    Progress,
    /// The next changes.
    Changes(Revision, Vec<Change>),
    /// The store has lost changes that were reported.
    RolledBack,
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

/// Whether a request that one voter has may be sent to another.
#[derive(Debug)]
enum Hedging {
    /// The request is idempotent.
    Allowed(MetaRequest),
    /// The request could be carried out twice.
    Forbidden,
}

/// A request that waits for a connection.
#[derive(Debug)]
struct WaitingRequest {
    ticket: u64,
    request: MetaRequest,
    deadline: Mono,
}

/// The nodes that an uplink can follow.
#[derive(Debug, Default)]
pub struct UplinkCandidates {
    pub nodes: Vec<Voter>,
    /// How many of `nodes`, from the first on, are known to vote. The others are tried when those do not answer.
    pub voting: usize,
    /// Those of `nodes` that are excluded for their network.
    pub excluded: Vec<NodeId>,
}

impl UplinkCandidates {
    /// If none is known to vote, all may.
    fn ranked(&self) -> impl Iterator<Item = (Voter, Rank)> {
        let likely = if self.voting > 0 { self.voting } else { VOTERS_MAX };
        self.nodes.iter().enumerate().map(move |(index, voter)| {
            if index >= likely {
                (*voter, Rank::LastResort)
            } else if self.excluded.contains(&voter.node) {
                (*voter, Rank::Avoided)
            } else {
                (*voter, Rank::Usual)
            }
        })
    }
}

/// A node that is not a voter uses one voter at a time: it watches everything there and sends its requests
/// there.
#[derive(Debug)]
pub struct Uplink {
    candidates: UplinkCandidates,
    chooser: VoterChooser<Voter>,
    link: Link,
    meta: MetaClient,
    /// The state that the node has reached.
    position: Option<Position>,
    /// The next subscription is to be without the reports on PGs.
    omits_pg_reports: bool,
    /// From such a subscription until the snapshot of one with them.
    lacks_pg_reports: bool,
    /// When the voter last brought something of the snapshot, or was to begin.
    snapshot_at: Mono,
    /// When the voter last answered a read, which shows that it has a leader and applies changes.
    read_at: Mono,
    waiting: VecDeque<WaitingRequest>,
    /// Requests that were sent, and that no voter has answered.
    sent: BTreeMap<u64, Hedging>,
    /// Since when this voter is tried.
    trying_since: Option<Mono>,
    hedges: Hedges,
    events: Vec<UplinkEvent>,
}

/// Requests that may wait for an uplink to come up.
const WAITING_MAX: usize = 256;

impl Uplink {
    /// `None` without voters. `start` spreads nodes over them, `newest` is what the node has seen.
    pub fn new(voters: &[Voter], start: u64, newest: Revision) -> Option<Self> {
        let first = *voters.get((start % voters.len().max(1) as u64) as usize)?;
        let candidates = UplinkCandidates { nodes: voters.to_vec(), ..UplinkCandidates::default() };
        let mut chooser = VoterChooser::default();
        chooser.set_candidates(candidates.ranked());
        chooser.set_current(Some(first));

        Some(Self {
            candidates,
            chooser,
            link: Link::new(first),
            meta: MetaClient::new(newest),
            position: None,
            omits_pg_reports: false,
            lacks_pg_reports: false,
            snapshot_at: Mono(0),
            read_at: Mono(0),
            waiting: VecDeque::new(),
            sent: BTreeMap::new(),
            trying_since: None,
            hedges: Hedges::default(),
            events: Vec::new(),
        })
    }

    /// Replaces the nodes that this one can follow, unless there would be none.
    pub fn set_candidates(&mut self, candidates: UplinkCandidates) {
        if candidates.nodes.is_empty() {
            return;
        }

        if self.chooser.set_candidates(candidates.ranked()) {
            self.chooser.begin_round();
        }
        self.candidates = candidates;
    }

    /// Whether this node follows one that votes no more, although voters are known. Such nodes could otherwise
    /// follow each other, in a circle of any length, and none of them would hear of anything again.
    fn follows_non_voter(&self) -> bool {
        let mut present = self.candidates.nodes.iter().take(self.candidates.voting);
        self.candidates.voting > 0 && present.all(|voter| voter.node != self.link.peer())
    }

    /// The next subscription asks only for what has changed since this state.
    pub fn set_position(&mut self, position: Option<Position>) {
        self.position = position;
    }

    /// Subscribes again, with or without the reports on PGs, once that costs only a difference. To be called on each tick.
    pub fn omit_pg_reports(&mut self, env: &mut dyn Env, omits: bool) {
        if std::mem::replace(&mut self.omits_pg_reports, omits) != omits {
            tracing::info!(omits, "this node changes its subscription to the reports on PGs");
        }
        if self.is_following() && omits != self.is_abridged() && self.current_position().is_some() {
            self.subscribe(env);
        }
    }

    /// Whether the events so far lead to a state without the reports on PGs, or the next ones will.
    pub fn lacks_pg_reports(&self) -> bool {
        self.lacks_pg_reports
    }

    fn is_abridged(&self) -> bool {
        self.meta.prefixes().iter().any(|prefix| prefix == ASK_NO_PG_REPORTS)
    }

    /// Changes that the node has yet to apply would lead it away from its position.
    fn current_position(&self) -> Option<Position> {
        self.position.filter(|position| position.revision == self.meta.newest())
    }

    /// Whom this node follows.
    pub fn peer(&self) -> NodeId {
        self.link.peer()
    }

    /// Whether a voter can be asked.
    pub fn is_up(&self) -> bool {
        self.link.is_up()
    }

    pub fn try_next_voter(&mut self, env: &mut dyn Env) {
        self.link.drop_connection(env);
    }

    /// See `Link::set_key`.
    pub fn set_key(&mut self, env: &mut dyn Env, key: Option<Key>) {
        self.link.set_key(env, key);
        for hedge in self.hedges.iter_mut() {
            hedge.link.set_key(env, key);
        }
    }

    /// This node needs no uplink any more.
    pub fn end(mut self, env: &mut dyn Env) -> UplinkEnd {
        self.link.drop_connection(env);
        self.hedges.update(env, &[]);
        let unknown = MetaReply::failed(Status::Unknown);
        let received = self.events.into_iter().filter_map(|events| match events {
            UplinkEvent::Reply(ticket, reply) => Some((ticket, reply)),
            _ => None,
        });

        let sent = self.sent.into_keys().map(|ticket| (ticket, unknown.clone()));
        UplinkEnd {
            unsent: self.waiting.into_iter().map(|waiting| (waiting.ticket, waiting.request)).collect(),
            replies: received.chain(sent).collect(),
        }
    }

    /// Whether this connection is the uplink's.
    pub fn owns(&self, conn: ConnId) -> bool {
        self.link.owns(conn) || self.hedges.owns(conn)
    }

    /// The connection is established.
    pub fn on_connected(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId) {
        match self.hedges.by_conn(conn) {
            Some(hedge) => hedge.link.on_connected(env, me),
            None => self.link.on_connected(env, me),
        }
    }

    /// Enforces the deadlines.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        self.link.on_tick(env);

        let now = env.now();
        while let Some(&WaitingRequest { ticket, deadline, .. }) = self.waiting.front()
            && deadline <= now
        {
            self.waiting.pop_front();
            self.fail_request(ticket, Status::NotActive);
        }

        if self.has_timed_out(now) {
            self.link.drop_connection(env);
        }
        if self.link.is_up() && self.should_move_on(now) {
            self.link.drop_connection(env);
        }
        self.update_hedges(env);
    }

    fn fail_request(&mut self, ticket: u64, status: Status) {
        self.events.push(UplinkEvent::Reply(ticket, MetaReply::failed(status)));
    }

    fn has_timed_out(&self, now: Mono) -> bool {
        self.meta.in_flight().any(|(ticket, sent)| now > self.deadline(ticket, sent))
    }

    fn deadline(&self, ticket: u64, sent: Mono) -> Mono {
        // Replies queue behind a snapshot, which would never complete if that counted.
        let since = sent.max(self.snapshot_at);

        match self.sent.get(&ticket) {
            // A hedge has answered it.
            None => since.plus_ms(HEDGED_TIMEOUT_MS),
            Some(Hedging::Allowed(_)) => since.plus_ms(REQUEST_TIMEOUT_MS),
            // While reads pass, a change waits for the group's disks, as it would at any other voter.
            Some(Hedging::Forbidden) => {
                self.read_at.clamp(since, since.plus_ms(UPLINK_WAIT_MS)).plus_ms(REQUEST_TIMEOUT_MS)
            }
        }
    }

    /// Whether the followed node sends no snapshot, or is not a voter and has sent what it knows.
    fn should_move_on(&self, now: Mono) -> bool {
        let has_passed = |ms| now > self.snapshot_at.plus_ms(ms);
        if !self.meta.is_following() {
            return has_passed(SNAPSHOT_TIMEOUT_MS);
        }

        // A moment between two requests is best: the outcome of one in flight would be unknown.
        let grace_ms = if self.sent.is_empty() { NON_VOTER_MS } else { NON_VOTER_BUSY_MS };
        self.follows_non_voter() && has_passed(grace_ms)
    }

    /// Whether the voter keeps this node waiting for what needs no disk. A transaction may take longer, and all voters
    /// would be as slow then.
    pub fn is_late(&self, now: Mono) -> bool {
        let needs_disk = |ticket| matches!(self.sent.get(&ticket), Some(Hedging::Forbidden));
        self.meta.in_flight().any(|(ticket, sent)| now > sent.plus_ms(HEDGE_AFTER_MS) && !needs_disk(ticket))
    }

    /// Whether the map has arrived, and its changes are subscribed to.
    pub fn is_following(&self) -> bool {
        self.meta.is_following()
    }

    /// Whether nothing is known to hold those changes up.
    pub fn is_current(&self, now: Mono) -> bool {
        self.is_following() && !self.is_late(now)
    }

    /// Whether the outcome of a request would be lost with the connection.
    pub fn has_changes_in_flight(&self) -> bool {
        self.sent.values().any(|hedging| matches!(hedging, Hedging::Forbidden))
    }

    /// A node's lease must not end with the voter over which it renews it: hundreds of nodes may follow one. So what
    /// may be done twice is asked of others as well, until the first answers again or is given up.
    /// An excluded voter is left in the same way, once another has answered.
    fn update_hedges(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let trying_since = *self.trying_since.get_or_insert(now);
        let is_late =
            if self.link.is_up() { self.is_late(now) } else { now > trying_since.plus_ms(HEDGE_AFTER_MS) };
        let follows_excluded = self.candidates.excluded.contains(&self.link.peer());

        // A node that does not vote would pass the request on, in the worst case to this very node.
        let worst = if is_late { Rank::Avoided } else { Rank::Usual };
        let mut voters = Vec::new();
        if is_late || follows_excluded {
            let others = self.chooser.others().into_iter();
            voters.extend(others.filter(|(_, rank)| *rank <= worst).map(|(voter, _)| voter));
        }
        self.hedges.update(env, &voters);

        if follows_excluded && !is_late && self.hedges.has_answered() && !self.has_changes_in_flight() {
            self.promote_hedge(env);
        }
    }

    /// A connection has ended: the next voter is tried, one that is connected first.
    pub fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        if let Some(hedge) = self.hedges.by_conn(conn) {
            hedge.link.on_closed(env, reason);
            hedge.meta.closed();
            return;
        }

        self.link.on_closed(env, reason);
        if self.promote_hedge(env) {
            return;
        }

        if let Some(voter) = self.chooser.advance().or_bug() {
            // Shorter than a tick, and each process has its own ticks: nodes do not come in step here.
            self.link.move_to(voter, env.now().plus_ms(RECONNECT.min_ms));
        }
        self.transfer_requests(env.now(), &MetaClient::default());
    }

    /// From now on this node follows the best hedge's voter. Returns whether any is connected.
    fn promote_hedge(&mut self, env: &mut dyn Env) -> bool {
        let Some(hedge) = self.hedges.take_best(env.now()) else { return false };
        self.link.drop_connection(env);
        self.link = hedge.link;
        self.chooser.prefer(self.link.voter());
        self.chooser.advance();
        self.transfer_requests(env.now(), &hedge.meta);
        self.subscribe(env);
        true
    }

    /// Another voter takes the place of the one before. It has the requests that `next` waits for.
    fn transfer_requests(&mut self, now: Mono, next: &MetaClient) {
        self.trying_since = Some(now);
        self.meta.closed();
        for (ticket, request) in std::mem::take(&mut self.sent) {
            if next.waits_for(ticket) {
                self.sent.insert(ticket, request);
                self.meta.wait_for(ticket, now);
            } else {
                self.fail_request(ticket, Status::Unknown);
            }
        }
    }

    fn subscribe(&mut self, env: &mut dyn Env) {
        self.snapshot_at = env.now();
        if let Some(conn) = self.link.ready() {
            let mut prefixes = vec![ALL_KEYS.to_owned(), ASK_COMPRESSION.to_owned()];
            prefixes.extend(self.omits_pg_reports.then(|| ASK_NO_PG_REPORTS.to_owned()));
            prefixes.extend(self.current_position().map(Position::prefix));

            self.meta.subscribe(env, conn, &prefixes);
            self.lacks_pg_reports |= self.omits_pg_reports;
        }
        self.flush(env);
    }

    /// A frame arrived.
    pub fn on_frame(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId, frame: &Frame) {
        if let Some(hedge) = self.hedges.by_conn(conn) {
            match hedge.on_frame(env, me, frame) {
                Some(HedgeEvent::Up) if !self.link.is_up() => {
                    self.promote_hedge(env);
                }
                Some(HedgeEvent::Up) => {
                    for (ticket, hedging) in &self.sent {
                        if let Hedging::Allowed(request) = hedging {
                            hedge.ask(env, *ticket, request);
                        }
                    }
                }
                Some(HedgeEvent::Answer(ticket, reply)) if self.sent.remove(&ticket).is_some() => {
                    self.events.push(UplinkEvent::Reply(ticket, reply));
                }
                Some(HedgeEvent::Answer(..)) | None => {}
            }
            return;
        }

        match self.link.on_frame(env, me, frame) {
            LinkEvent::Up => self.subscribe(env),
            LinkEvent::Message(msg) => self.on_message(env, msg),
            LinkEvent::Refused(Refusal::OtherCluster(theirs)) => {
                self.events.push(UplinkEvent::OtherCluster(theirs))
            }
            LinkEvent::Refused(Refusal::Denied(why, _)) => {
                self.events.push(UplinkEvent::Denied(self.link.peer(), why))
            }
            LinkEvent::Refused(Refusal::OtherGroup(theirs)) => {
                self.events.push(UplinkEvent::OtherGroup(self.link.peer(), theirs));
            }
            // After any refusal the connection ends, and the next voter is tried.
            LinkEvent::Refused(_) | LinkEvent::Nothing => {}
        }
    }

    fn on_message(&mut self, env: &mut dyn Env, msg: ControlMsg) {
        match msg {
            ControlMsg::Snapshot { .. } => self.events.push(UplinkEvent::Progress),
            ControlMsg::MetaReply { reply: MetaReply::Range { .. }, .. } => self.read_at = env.now(),
            _ => {}
        }

        match self.meta.take(msg) {
            MetaEvent::Reply(ticket, reply) if self.sent.remove(&ticket).is_some() => {
                // A node that does not vote is left soon, and the others are still to get their turns.
                if !matches!(reply, MetaReply::Failed { .. }) && !self.follows_non_voter() {
                    self.chooser.begin_round();
                }
                self.events.push(UplinkEvent::Reply(ticket, reply));
            }
            MetaEvent::Part => self.snapshot_at = env.now(),
            MetaEvent::Snapshot(revision, items) => {
                self.snapshot_at = env.now();
                self.lacks_pg_reports = self.is_abridged();
                self.events.push(UplinkEvent::Snapshot(revision, items));
            }
            MetaEvent::Difference(revision, changes) => {
                self.snapshot_at = env.now();
                self.lacks_pg_reports = self.is_abridged();
                self.events.push(UplinkEvent::Difference(revision, changes));
            }
            MetaEvent::Changes(revision, changes) => {
                self.events.push(UplinkEvent::Changes(revision, changes))
            }
            MetaEvent::RolledBack => self.events.push(UplinkEvent::RolledBack),
            MetaEvent::Stale if self.link.ready().is_some_and(|conn| self.meta.probe_store(env, conn)) => {}
            // Another voter is tried, or this one again when it has caught up.
            MetaEvent::Stale | MetaEvent::Broken => self.link.drop_connection(env),
            // Among the rest are replies that the hedge has already delivered.
            _ => {}
        }
    }

    /// Sends a request to the voter; exactly one answer follows.
    pub fn submit(&mut self, env: &mut dyn Env, ticket: u64, request: MetaRequest) {
        if self.waiting.len() >= WAITING_MAX {
            self.fail_request(ticket, Status::Busy);
            return;
        }
        self.waiting.push_back(WaitingRequest {
            ticket,
            request,
            deadline: env.now().plus_ms(UPLINK_WAIT_MS),
        });
        self.flush(env);
    }

    fn flush(&mut self, env: &mut dyn Env) {
        while let Some(conn) = self.link.ready() {
            let Some(WaitingRequest { ticket, request, .. }) = self.waiting.pop_front() else { break };
            let hedging =
                if is_idempotent(&request) { Hedging::Allowed(request.clone()) } else { Hedging::Forbidden };
            if self.meta.ask(env, conn, ticket, request) {
                if let Hedging::Allowed(request) = &hedging {
                    for hedge in self.hedges.iter_mut() {
                        hedge.ask(env, ticket, request);
                    }
                }

                let previous = self.sent.insert(ticket, hedging);
                holds(previous.is_none());
            } else {
                self.fail_request(ticket, Status::Busy);
            }
        }
    }

    /// Tells the voter that a node refused a connection.
    pub fn report_unreachable(&self, env: &mut dyn Env, node: NodeId) {
        self.link.send(env, &ControlMsg::Refused { node });
    }

    /// The events since the last call.
    pub fn take_events(&mut self) -> Vec<UplinkEvent> {
        std::mem::take(&mut self.events)
    }
}

/// Whether a request does no harm when it is carried out twice.
fn is_idempotent(request: &MetaRequest) -> bool {
    matches!(request, MetaRequest::LeaseKeep { .. } | MetaRequest::Range { .. })
}
