//! A voter's way to the store while its own replica is none: its link to the leader is cut, or its disk stalls.
//!
//! The registrar's requests show that. Those that are late are *hedged* over the links to the other voters, which keeps the lease.
//! A voter that answers first is probed with reads. If it answers one after the other while the node's own still owes the request,
//! the node takes a *detour*: it follows that voter as a plain node would (`voters`). Its own continues voting, and is probed in turn.
//!
//! A detour cuts off the transactions in flight. So the node's own voter is only ever judged against another, and neither an election
//! nor a general overload starts one. Time is that of the `LoopClock`.
//!
//! # Invariants
//!
//! - The registrar gets one reply to each request, whoever gives it.
//! - A request is watched until the node's own voter has replied, which it always does.
//! - A request is in flight at most once on each link, and a peer's request is never hedged here. So none goes round in a circle.

use crate::periods::{DETOUR_AFTER_MS, DETOUR_PROBATION, HEDGE_AFTER_MS, LEAD_PER_PROBE_MS};
use crate::route::links::Link;
use crate::units::NS_PER_MS;
use consensus::{DiskPace, MetaNode, Standing};
use reactor::session::store_probe;
use reactor::{Env, LoopStep, Mono, Probation};
use std::collections::{BTreeMap, BTreeSet};
use wire::NodeId;
use wire::control::{ControlMsg, MetaReply, MetaRequest};

/// The ticket of the probes. The control core counts its own from 1.
const PROBE_TICKET: u64 = 0;

#[derive(Clone, Copy)]
struct HedgedAnswer {
    by: NodeId,
    /// When that voter last answered: the request, or a probe.
    at: Mono,
    /// For how long it has continued answering.
    lead_ms: u64,
}

/// What another voter's reply to a request is good for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hedging {
    /// It goes to the requester.
    Answer,
    /// It only shows that the other voter is faster.
    Evidence,
}

struct WatchedRequest {
    request: MetaRequest,
    sent_at: Mono,
    hedging: Hedging,
    asked: BTreeSet<NodeId>,
    answer: Option<HedgedAnswer>,
}

#[derive(Default)]
pub(crate) struct Detour {
    /// For how long the loop has run.
    now: Mono,
    watched: BTreeMap<u64, WatchedRequest>,
    /// The other voters that have yet to answer a probe.
    probed: BTreeSet<NodeId>,
    is_active: bool,
    probe_sent_at: Option<Mono>,
    /// The node's own voter has answered its last probe in time. Only then does the probation run.
    is_sound: bool,
    probation: Probation,
}

impl Detour {
    /// Notes a request that the node's own voter was given.
    pub(crate) fn watch(&mut self, ticket: u64, hedging: Hedging, request: &MetaRequest) {
        let watched = WatchedRequest {
            request: request.clone(),
            sent_at: self.now,
            hedging,
            asked: BTreeSet::new(),
            answer: None,
        };
        self.watched.insert(ticket, watched);
    }

    fn is_late(&self, sent_at: Mono) -> bool {
        self.now >= sent_at.plus_ms(HEDGE_AFTER_MS)
    }

    /// Whether the node's own voter keeps the registrar waiting, and another might not.
    pub(crate) fn needs_hedging(&self, own: &MetaNode) -> bool {
        // The others would only pass a leader's requests back to it, which adds to its load.
        let waits_for_quorum = own.is_serving() && own.disk_pace() == DiskPace::Idle;
        !waits_for_quorum && self.watched.values().any(|watched| self.is_late(watched.sent_at))
    }

    /// Sends another voter the unanswered requests that it does not have.
    pub(crate) fn hedge(&mut self, env: &mut dyn Env, link: &Link) {
        let peer = link.peer();
        for (ticket, watched) in self.watched.iter_mut().filter(|(_, watched)| watched.answer.is_none()) {
            if !link.is_up() {
                watched.asked.remove(&peer);
            } else if !watched.asked.contains(&peer)
                && link.send(env, &ControlMsg::Meta { ticket: *ticket, request: watched.request.clone() })
            {
                watched.asked.insert(peer);
            }
        }
    }

    /// Keeps one probe in flight to each voter that is ahead of the node's own.
    pub(crate) fn probe_faster_voters(&mut self, env: &mut dyn Env, own: &MetaNode, links: &[Link]) {
        let before = std::mem::take(&mut self.probed);
        for link in links.iter().filter(|link| link.is_up()) {
            let peer = link.peer();
            let is_ahead = self.missed_answers(own).any(|answer| answer.by == peer);
            let mut send =
                || link.send(env, &ControlMsg::Meta { ticket: PROBE_TICKET, request: store_probe() });
            if before.contains(&peer) || (is_ahead && send()) {
                self.probed.insert(peer);
            }
        }
    }

    fn on_probe_reply(&mut self, by: NodeId, reply: &MetaReply) {
        if !self.probed.remove(&by) || !matches!(reply, MetaReply::Range { .. }) {
            return;
        }

        let answers = self.watched.values_mut().filter_map(|watched| watched.answer.as_mut());
        for answer in answers.filter(|answer| answer.by == by) {
            answer.lead_ms += (self.now.since(answer.at) / NS_PER_MS).min(LEAD_PER_PROBE_MS);
            answer.at = self.now;
        }
    }

    /// Takes another voter's reply. Returns whether the requester is to get it.
    pub(crate) fn on_hedged_reply(&mut self, by: NodeId, ticket: u64, reply: &MetaReply) -> bool {
        if ticket == PROBE_TICKET {
            self.on_probe_reply(by, reply);
            return false;
        }

        let Some(watched) = self.watched.get_mut(&ticket).filter(|watched| watched.answer.is_none()) else {
            return false;
        };
        if matches!(reply, MetaReply::Failed { .. }) {
            watched.asked.remove(&by);
            return false;
        }

        watched.answer = Some(HedgedAnswer { by, at: self.now, lead_ms: 0 });
        watched.hedging == Hedging::Answer
    }

    /// Takes a reply of the node's own voter. Returns whether the requester is to get it.
    pub(crate) fn on_own_reply(&mut self, ticket: u64, reply: &MetaReply) -> bool {
        if ticket == PROBE_TICKET {
            self.probe_sent_at = None;
            let is_answer = matches!(reply, MetaReply::Range { .. });
            if self.is_active && is_answer && !self.is_sound {
                self.probation.restart(self.now);
            }
            self.is_sound = is_answer;
            return false;
        }
        self.watched
            .remove(&ticket)
            .is_none_or(|watched| watched.hedging == Hedging::Evidence || watched.answer.is_none())
    }

    /// The answers that the node's own voter has yet to give, unless it only waits for a disk that is as slow as the others.
    fn missed_answers(&self, own: &MetaNode) -> impl Iterator<Item = HedgedAnswer> {
        let is_excused = own.disk_pace() == DiskPace::Writing;
        self.watched.values().filter_map(|watched| watched.answer).filter(move |_| !is_excused)
    }

    /// Whether another voter is ahead of the node's own.
    pub(crate) fn is_outrun(&self, own: &MetaNode) -> bool {
        self.missed_answers(own).next().is_some()
    }

    /// The voter to follow, if a detour is due. A leader hands over first (`resignation`).
    pub(crate) fn due_via(&self, own: &MetaNode) -> Option<NodeId> {
        let overdue = self.missed_answers(own).find(|answer| answer.lead_ms >= DETOUR_AFTER_MS)?;
        (own.standing() == Standing::Voter && !own.is_serving()).then_some(overdue.by)
    }

    pub(crate) fn begin(&mut self) {
        self.is_active = true;
        self.probed.clear();
        self.is_sound = false;
        self.probation.begin(self.now, DETOUR_PROBATION);
    }

    pub(crate) fn end(&mut self) {
        if std::mem::take(&mut self.is_active) {
            self.probation.set_end(self.now);
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Whether the node's own voter has answered its last probe.
    pub(crate) fn is_own_voter_usable(&self) -> bool {
        self.is_sound
    }

    pub(crate) fn is_probation_over(&self) -> bool {
        self.is_sound && !self.probation.is_in_force(self.now)
    }

    /// `standby` is the node's own voter, while it is not the route. It may be late while the route is late too.
    pub(crate) fn on_tick(
        &mut self,
        env: &mut dyn Env,
        step: LoopStep,
        standby: Option<&mut MetaNode>,
        is_route_late: bool,
    ) {
        self.now = self.now.plus_ns(step.ran_ns);
        let Some(own) = standby.filter(|_| self.is_active) else { return };

        match self.probe_sent_at {
            None if own.standing() == Standing::Voter => {
                self.probe_sent_at = Some(self.now);
                own.submit(env, PROBE_TICKET, store_probe());
            }
            Some(sent_at)
                if !self.is_late(sent_at) || is_route_late || own.disk_pace() == DiskPace::Writing => {}
            _ => self.is_sound = false,
        }
    }
}
