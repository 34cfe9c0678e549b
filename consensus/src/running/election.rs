//! When this voter stands for election.

use super::Running;
use super::election_log::LeaderLoss;
use crate::bounds::{COMMON_START_TICKS, ELECTION_TICKS_END, ELECTION_TICKS_MIN, RESEND_TICKS, START_TICKS};
use crate::codec::Body;
use crate::context::Ctx;
use crate::memlog::MemLog;
use crate::planted::Bug;
use crate::position::LogPosition;
use raft::eraftpb::{Message, MessageType};
use raft::{Raft, StateRole};
use reactor::Env;
use reactor::invariant::holds;
use std::collections::BTreeMap;
use wire::{NodeId, Revision};

/// The ticks between the candidacies of two voters that know that their leader is gone.
const TAKEOVER_STAGGER_TICKS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<NodeId>,
}

impl Leadership {
    pub fn of(raft: &Raft<MemLog>) -> Self {
        Self {
            term: raft.term,
            leader: (raft.leader_id != raft::INVALID_ID).then_some(NodeId(raft.leader_id)),
        }
    }
}

/// The crate `raft` draws its election timeouts from a source that no seed reaches. This one replaces them.
pub struct ElectionTimer {
    timeout_ticks: usize,
    /// The timeout is drawn again when this or the role changes.
    leadership: Leadership,
    role: StateRole,
}

impl ElectionTimer {
    pub fn new(env: &mut dyn Env, raft: &Raft<MemLog>) -> Self {
        let spread = (ELECTION_TICKS_END - ELECTION_TICKS_MIN) as u64;
        let timeout_ticks = ELECTION_TICKS_MIN + (env.random() % spread) as usize;
        Self { timeout_ticks, leadership: Leadership::of(raft), role: raft.state }
    }

    pub fn has_expired(&self, raft: &Raft<MemLog>) -> bool {
        raft.election_elapsed >= self.timeout_ticks
    }

    fn update(&mut self, env: &mut dyn Env, raft: &mut Raft<MemLog>) {
        if self.leadership != Leadership::of(raft) || self.role != raft.state {
            *self = Self::new(env, raft);
        }
        raft.set_randomized_election_timeout(self.timeout_ticks);
    }
}

/// The ends of the other voters' logs, which a voter collects after its start.
///
/// If all were started together, one region may have gone back to an older state. Its vote could elect a leader that lacks what
/// was committed with its help. So a voter campaigns only if all have answered and none has a newer log. The roll call ends
/// when there is a leader or a voter that has kept running, or after `COMMON_START_TICKS`.
///
/// If the node's disks prove its log outdated, only a leader ends the roll call, or the answers of all that none has more.
pub struct RollCall {
    /// See `MetaConfig::committed`.
    committed: Revision,
    answers: BTreeMap<NodeId, LogPosition>,
    is_complete: bool,
}

impl RollCall {
    pub fn new(committed: Revision) -> Self {
        Self { committed, answers: BTreeMap::new(), is_complete: false }
    }

    /// Whether a log that ends here lacks committed entries which another voter may have.
    fn is_outdated(&self, last_index: u64) -> bool {
        let is_lost = self.is_complete && self.answers.values().all(|other| other.index < self.committed.0);
        last_index < self.committed.0 && !is_lost
    }

    fn allows_campaign(&self, own: LogPosition) -> bool {
        self.is_complete && self.answers.values().all(|other| *other <= own)
    }
}

impl Running {
    /// This follows everything that may have changed the term, the leader or the role.
    pub(super) fn update_election_timer(&mut self, env: &mut dyn Env) {
        self.election_timer.update(env, &mut self.raw.raft);
    }

    pub(super) fn tick_raft(&mut self, ctx: &mut Ctx<'_>) {
        // A candidate reads the entries between applied and committed, which are gone while a snapshot is being installed.
        // A voter that was removed would only disturb.
        if self.installing.is_some() || self.is_removed() {
            self.raw.raft.election_elapsed = 0;
        }

        let log = &self.raw.raft.raft_log;
        if log.applied >= log.committed && !self.owes_entries() {
            self.campaign_if_alone(ctx.env);
        }

        if self.leader().is_some() {
            self.led_at = self.ticks;
        }

        self.tick_roll_call(ctx);
        let is_held_back =
            self.roll_call.as_ref().is_some_and(|call| !call.allows_campaign(self.last_position()));
        if is_held_back || !self.may_vote(ctx) {
            self.raw.raft.election_elapsed = 0;
        }

        let has_campaigned = self.raw.tick() && !self.is_leader();
        if has_campaigned {
            self.election_timer = ElectionTimer::new(ctx.env, &self.raw.raft);
        }
        self.update_election_timer(ctx.env);
    }

    /// The only voter has nobody to wait for after its start.
    pub(super) fn campaign_if_alone(&mut self, env: &mut dyn Env) {
        if self.roll_call.is_some() && self.members().all_voters() == [self.me()] {
            self.roll_call = None;
            let result = self.raw.campaign();
            holds(result.is_ok());
            self.update_election_timer(env);
        }
    }

    pub(super) fn is_log_outdated(&self) -> bool {
        self.roll_call.as_ref().is_some_and(|call| call.is_outdated(self.last_index()))
    }

    /// Such a candidate could win only with the vote of one that has forgotten entries.
    pub(super) fn is_from_outdated_candidate(&self, message: &Message) -> bool {
        matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
            && self.roll_call.as_ref().is_some_and(|call| call.is_outdated(message.index))
    }

    fn tick_roll_call(&mut self, ctx: &mut Ctx<'_>) {
        if self.leader().is_some() || (self.ticks >= COMMON_START_TICKS && !self.is_log_outdated()) {
            self.roll_call = None;
        }
        if ctx.config.planted.has(Bug::StartsAlone) {
            self.roll_call = None;
        }

        if self.ticks.is_multiple_of(RESEND_TICKS) {
            self.call_roll(ctx);
        }
    }

    /// Sends the end of this log to the other voters, while the roll call lasts.
    pub(super) fn call_roll(&self, ctx: &mut Ctx<'_>) {
        if self.roll_call.is_none() {
            return;
        }

        for voter in self.members().all_voters() {
            if voter != self.me() {
                self.send_position(ctx, voter);
            }
        }
    }

    fn send_position(&self, ctx: &mut Ctx<'_>, to: NodeId) {
        let last = self.last_position();
        ctx.send(
            to,
            Body::Here { log_term: last.term, index: last.index, started: self.roll_call.is_some() },
        );
    }

    pub(super) fn on_peer_started(&mut self, ctx: &mut Ctx<'_>, from: NodeId, last: LogPosition) {
        if self.roll_call.is_some() {
            self.record_in_roll_call(from, last);
        } else {
            self.is_verified &= self.leader().is_some();
            self.send_position(ctx, from);
        }
    }

    /// The peer has kept running, so this is not a start of everything.
    pub(super) fn on_peer_running(&mut self, from: NodeId, last: LogPosition) {
        if self.is_log_outdated() {
            self.record_in_roll_call(from, last);
        } else {
            self.roll_call = None;
        }
    }

    /// Once all voters have answered, they campaign in the order of their numbers, so that they do not split the vote.
    pub(super) fn record_in_roll_call(&mut self, from: NodeId, last: LogPosition) {
        let me = self.me();
        let voters = self.members().all_voters();
        let Some(call) = self.roll_call.as_mut().filter(|_| voters.contains(&from)) else { return };
        call.answers.insert(from, last);

        if !call.is_complete && voters.iter().all(|node| *node == me || call.answers.contains_key(node)) {
            call.is_complete = true;
            self.is_verified = true;
            let rank = voters.iter().filter(|node| **node < me).count();
            self.raw.raft.election_elapsed =
                self.election_timer.timeout_ticks.saturating_sub(START_TICKS * (rank + 1));
        }
    }

    /// Cuts the timeout short if the leader's process is gone. The remaining voters campaign in the order of their numbers.
    pub fn on_peer_gone(&mut self, env: &mut dyn Env, peer: NodeId) {
        if self.is_leader() {
            self.raw.report_unreachable(peer.0);
        } else if self.leader() == Some(peer) {
            self.election_log.expect(LeaderLoss::Gone(peer), env.now());

            // From here on this voter answers candidates again.
            self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.max(ELECTION_TICKS_MIN);

            let rank = self
                .members()
                .all_voters()
                .iter()
                .filter(|node| **node != peer && **node < self.me())
                .count();
            let timeout_ticks = ELECTION_TICKS_MIN + 1 + TAKEOVER_STAGGER_TICKS * rank;
            self.election_timer.timeout_ticks = timeout_ticks.min(ELECTION_TICKS_END - 1);
            self.update_election_timer(env);
        }
    }

    /// The other voter among `candidates` that has the longest log and has answered lately.
    pub(super) fn best_successor(&self, candidates: &[NodeId]) -> Option<NodeId> {
        let voters = self.members().voters.iter().copied();
        let eligible =
            voters.filter(|node| *node != self.me() && candidates.contains(node) && self.is_active(*node));
        eligible.max_by_key(|node| (self.matched_index(*node), *node))
    }

    /// Asks the best of these voters to lead, and returns it.
    pub fn hand_over(&mut self, candidates: &[NodeId]) -> Option<NodeId> {
        let successor = self.best_successor(candidates).filter(|_| self.is_leader())?;
        self.raw.transfer_leader(successor.0);
        Some(successor)
    }
}
