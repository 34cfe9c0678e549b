//! Changes of the membership. The leader decides whether a change may begin, and when its next step is due. Every voter applies
//! the steps. A node that was removed is notified, and keeps quiet.
//!
//! The members are replicated state, in every log entry that changes them and in every snapshot; the configuration only
//! founds a group. Each entry holds *all* members, because a node that joins knows nobody, and the whole plan, because its
//! leader may die. Every node keeps a region for the metadata, unwritten until it is wanted.
//!
//! # Invariants
//!
//! - At most one step is proposed and not yet applied, and its members are sound.
//! - A learner gets its vote only when it has caught up.

use super::Running;
use crate::bounds::{CAUGHT_UP_ENTRIES, SEEK_TICKS, TRANSFER_RETRY_TICKS};
use crate::codec::{Body, Command, Op, RaftMsg, RequestId, TxnDecision};
use crate::context::{Ctx, MetaConfig};
use crate::error::MetaError;
use crate::members::{KnownVoters, Members, VOTERS_KEY, conf_changes, is_majority};
use crate::planted::Bug;
use crate::status::Standing;
use raft::eraftpb::{EntryType, Message, MessageType};
use reactor::invariant::holds;
use wire::control::{MetaReply, VoterAddress, VoterInfo, VoterRole, Write};
use wire::{NodeId, Status};

fn voters_key_writes(members: &Members) -> Vec<Write> {
    vec![Write::Put { key: VOTERS_KEY.to_owned(), value: members.json(), lease: None }]
}

impl Running {
    pub fn standing(&self) -> Standing {
        if self.is_removed() {
            Standing::Outside
        } else if self.members().is_voter(self.me()) {
            Standing::Voter
        } else if self.is_stateless() || self.machine.is_founding() {
            Standing::Waits
        } else if self.members().contains(self.me()) {
            Standing::Learner
        } else {
            Standing::Outside
        }
    }

    /// Whether a node that has applied more than this one has said that this one is not a member.
    pub(super) fn is_removed(&self) -> bool {
        self.applied_index() < self.successors.index
    }

    /// Whether a member has answered this leader lately.
    pub(super) fn is_active(&self, node: NodeId) -> bool {
        node == self.me() || self.raw.raft.prs().get(node.0).is_some_and(|progress| progress.recent_active)
    }

    pub(super) fn has_active_quorum(&self) -> bool {
        let tracker = self.raw.raft.prs();
        let active = tracker.iter().map(|(id, _)| *id).filter(|id| self.is_active(NodeId(*id)));
        tracker.has_quorum(&active.collect())
    }

    /// The last entry that a member has acknowledged to this leader.
    pub(super) fn matched_index(&self, node: NodeId) -> Option<u64> {
        self.raw.raft.prs().get(node.0).map(|progress| progress.matched)
    }

    /// Whether a member has all that is committed, except for what is on its way.
    fn has_caught_up(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        let is_close = |matched| matched > 0 && matched + CAUGHT_UP_ENTRIES >= self.commit_index();
        let mut has_caught_up = self.matched_index(node).is_some_and(is_close) && self.is_active(node);

        // The bug spares the founding, which could not finish with it.
        if ctx.config.planted.has(Bug::LearnerTakenForCaughtUp) && !self.machine.is_founding() {
            has_caught_up = true;
        }
        has_caught_up
    }

    /// Proposes the members that a request leads to, or its refusal.
    pub(super) fn request_members(&mut self, id: RequestId, wanted: Result<Members, Status>) {
        match self.check_change(wanted) {
            Ok(members) => self.propose_members(id, members),
            Err(status) => self.propose(id, Op::refusing(TxnDecision::refused(status))),
        }
    }

    fn check_change(&self, wanted: Result<Members, Status>) -> Result<Members, Status> {
        if self.leading.as_ref().is_none_or(|leading| leading.is_changing_members())
            || self.raw.raft.has_pending_conf()
        {
            return Err(Status::ChangeUnderWay);
        }

        // The learners count as healthy, since they vote only when they have caught up.
        let next = wanted?;
        let staying = next.target.iter().filter(|node| self.members().voters.contains(node));
        let healthy = staying.filter(|node| self.is_active(**node)).count() + next.learners.len();
        if next.is_changing() && !is_majority(healthy, next.target.len()) {
            return Err(Status::QuorumAtRisk);
        }
        Ok(next)
    }

    /// Puts a step of a change into the log. The crate `raft` must know that it is one, because no candidate may have such
    /// an entry committed and not applied.
    fn propose_members(&mut self, id: RequestId, members: Members) {
        holds(members.is_sound());
        if self.raw.raft.has_pending_conf() {
            return;
        }

        // The key ends the founding, so it is written last, when a majority knows who votes.
        let writes = if self.machine.is_founding() { Vec::new() } else { voters_key_writes(&members) };
        let command = Command { id, op: Op::Members { writes, members: Box::new(members) } };

        let index = self.last_index() + 1;
        let is_accepted =
            self.raw.propose_conf_change(command.encode(), self.members().placeholder_change()).is_ok();

        // The crate replaces a change that it does not allow by an empty entry.
        let appended = self.raw.raft.raft_log.unstable_entries().last();
        if is_accepted && appended.is_some_and(|entry| entry.get_entry_type() == EntryType::EntryConfChangeV2)
        {
            self.track_proposal(index, command);
        }
    }

    /// Takes the next step of a change when it is due. Every leader does this, so a change survives each of them.
    pub(super) fn advance_membership(&mut self, ctx: &Ctx<'_>) {
        let may_propose =
            self.leading.as_ref().is_some_and(|leading| !leading.is_changing_members() && !leading.is_full());
        if !may_propose || self.raw.raft.lead_transferee.is_some() {
            return;
        }

        if !self.members().is_changing() {
            self.confirm_members();
        } else if self.members().is_joint() {
            self.propose_members(RequestId::LEADER, self.members().left());
        } else if self.is_target_ready(ctx) {
            self.enter_joint(ctx);
        }
    }

    fn is_target_ready(&self, ctx: &Ctx<'_>) -> bool {
        let Members { target, learners, .. } = self.members();
        let caught_up = target.iter().filter(|node| self.has_caught_up(ctx, **node)).count();
        is_majority(caught_up, target.len()) && learners.iter().all(|node| self.has_caught_up(ctx, *node))
    }

    fn enter_joint(&mut self, ctx: &Ctx<'_>) {
        // A leader that is to be removed first hands over to a voter that stays.
        let target = &self.members().target;
        if !target.contains(&self.me())
            && let Some(successor) = self.best_successor(target)
        {
            if self.ticks.is_multiple_of(TRANSFER_RETRY_TICKS) {
                self.raw.transfer_leader(successor.0);
            }
            return;
        }

        let mut next = self.members().entered();
        if ctx.config.planted.has(Bug::MembersNotJoint) {
            next = next.left();
        }
        self.propose_members(RequestId::LEADER, next);
    }

    /// Puts an entry after the last step of a change, which takes that step's commit index to every disk.
    /// Until then a voter that restarts would ask the old voters for their votes.
    fn confirm_members(&mut self) {
        if self.members_confirmed_at.is_some() || !self.members().was_changed() {
            return;
        }

        let index = self.last_index() + 1;
        if self.machine.is_founding() {
            self.propose(RequestId::LEADER, Op::writing(voters_key_writes(self.members())));
        } else {
            // After a refusal the next tick tries again.
            drop(self.raw.propose(Vec::new(), Vec::new()));
        }
        self.members_confirmed_at = (self.last_index() == index).then_some(index);
    }

    /// Brings the crate `raft` in line with a step that has been applied.
    pub(super) fn on_members_changed(
        &mut self,
        ctx: &mut Ctx<'_>,
        former: &Members,
    ) -> Result<(), MetaError> {
        let index = self.applied_index();
        for change in conf_changes(&self.raw.raft.prs().conf().to_conf_state(), self.members()) {
            self.raw.apply_conf_change(&change).map_err(|_| MetaError::BadEntry { index })?;
        }

        if self.is_leader() {
            for node in former.all() {
                if node != self.me() && !self.members().contains(node) {
                    self.send_not_member(ctx, node);
                }
            }

            // A leader that is not a voter any more would still count itself.
            if !self.members().is_voter(self.me()) {
                let term = self.raw.raft.term;
                self.raw.raft.become_follower(term, raft::INVALID_ID);
            }
        }

        self.raw.mut_store().set_members(self.machine.members());
        self.members_confirmed_at = None;
        Ok(())
    }

    /// Notifies a candidate that it was removed. Nodes that were removed later do so too, since it may know no others.
    /// Raft still gets the message: it may be this voter that lags, and then its vote may be needed.
    pub(super) fn answer_removed_candidate(&self, ctx: &mut Ctx<'_>, from: NodeId, kind: MessageType) {
        let is_candidate = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if is_candidate && !self.members().contains(from) {
            self.send_not_member(ctx, from);
        }
    }

    pub(super) fn send_not_member(&self, ctx: &mut Ctx<'_>, to: NodeId) {
        let KnownVoters { index, voters } = self.applied_voters(ctx.config);
        if index > 0 {
            ctx.send(to, Body::NotMember { index, voters });
        }
    }

    /// A node without a vote never campaigns, and so would never learn that it was removed while it was away. Without a leader
    /// it therefore sends a pre-vote to the voters that it knows. That changes nobody's state, and nobody counts the answers.
    pub(super) fn probe_membership(&self, ctx: &mut Ctx<'_>) {
        // While a node lacks entries its election timer stands still, and so does not show whether there is a leader.
        let is_leaderless_learner =
            self.election_timer.has_expired(&self.raw.raft) && !self.members().is_voter(self.me());
        let may_be_forgotten = is_leaderless_learner || self.owes_entries() || self.is_log_outdated();
        if !may_be_forgotten || !self.ticks.is_multiple_of(SEEK_TICKS) {
            return;
        }

        let last = self.last_position();
        let mut probe = Message {
            term: self.raw.raft.term + 1,
            index: last.index,
            log_term: last.term,
            ..Message::default()
        };
        probe.set_msg_type(MessageType::MsgRequestPreVote);
        for voter in self.members().all_voters() {
            ctx.send(voter, Body::Raft(RaftMsg::of(probe.clone())));
        }
    }

    pub(super) fn on_not_member(&mut self, successors: KnownVoters) {
        let is_news = successors.index > self.applied_index() && successors.index >= self.successors.index;
        if is_news && successors.is_sound() && !self.is_leader() {
            self.successors = successors;
        }
    }

    pub fn latest_voters(&self, config: &MetaConfig) -> KnownVoters {
        if self.is_removed() { self.successors.clone() } else { self.applied_voters(config) }
    }

    fn applied_voters(&self, config: &MetaConfig) -> KnownVoters {
        let with_address =
            |node: &NodeId| VoterAddress { node: *node, address: self.address_of(config, *node) };
        KnownVoters {
            index: self.applied_index(),
            voters: self.members().voters.iter().map(with_address).collect(),
        }
    }

    fn address_of(&self, config: &MetaConfig, node: NodeId) -> String {
        self.members().address(node).unwrap_or(config.address_of(node)).to_owned()
    }

    /// Whether a step of a change may be committed that is not applied here.
    pub(super) fn may_lag_behind_a_change(&self) -> bool {
        self.raw.raft.has_pending_conf() && self.applied_index() < self.commit_index()
    }

    fn role_of(&self, member: NodeId) -> VoterRole {
        if member == self.me() {
            VoterRole::Leader
        } else if self.members().learners.contains(&member) {
            VoterRole::Learner
        } else if self.members().voters.contains(&member) {
            VoterRole::Voter
        } else {
            VoterRole::Leaving
        }
    }

    /// Whether no change is under way, and a majority and all active voters would know that after a restart.
    fn is_membership_settled(&self) -> bool {
        let members = self.members();
        let confirmed_at = if members.was_changed() { self.members_confirmed_at } else { Some(0) };
        let knows = |node: NodeId| confirmed_at.is_some() && self.matched_index(node) >= confirmed_at;

        let knowing = members.voters.iter().filter(|node| knows(**node)).count();
        let all_active_know = members.voters.iter().all(|node| !self.is_active(*node) || knows(*node));
        !members.is_changing() && all_active_know && is_majority(knowing, members.voters.len())
    }

    /// The members as this leader sees them.
    pub(super) fn describe_members(&self, config: &MetaConfig) -> MetaReply {
        let describe = |node: NodeId| VoterInfo {
            node,
            role: self.role_of(node),
            address: self.address_of(config, node),
            behind: self.last_index().saturating_sub(self.matched_index(node).unwrap_or(0)),
            heard: self.is_active(node),
        };

        MetaReply::Voters {
            members: self.members().all().into_iter().map(describe).collect(),
            target: self.members().target.clone(),
            settled: self.is_membership_settled(),
        }
    }
}
