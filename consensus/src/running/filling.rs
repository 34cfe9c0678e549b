//! Filling voters that have forgotten what they once promised. Raft cannot guard against them: one that forgets its vote
//! can elect two leaders of a term, and one that forgets entries can elect a leader that lacks them.
//!
//! 1. The voter announces that it waits (`Waits`), and takes no other part.
//! 2. The leader proves by a round of heartbeats, and so without that voter, that it still leads. It forgets what the voter
//!    has acknowledged, and grants the fill (`Fill`).
//! 3. The voter formats its region (`Empty`), and gets the whole state. Its vote of that term is the leader's.
//! 4. It votes again when it has all that the leader had at step 2, which includes whatever was committed with its help.

use super::Running;
use crate::codec::{Body, Command, Op};
use crate::context::{Ctx, MetaConfig};
use crate::error::MetaError;
use crate::group::{GROUP_KEY, Group};
use crate::journal::recover::RecoveredLog;
use crate::kv::Kv;
use crate::planted::Bug;
use crate::position::LogPosition;
use crate::reads::FillRequest;
use crate::transfer::TransferKind;
use raft::eraftpb::MessageType;
use std::collections::BTreeMap;
use wire::NodeId;
use wire::control::Write;

/// This voter's own fill, and those that it has granted as the leader.
pub struct Fills {
    /// See `Superblock::owes`.
    owes: u64,
    /// The nonce of the grant, if the region was formatted in this run.
    own_nonce: Option<u64>,
    granted: BTreeMap<NodeId, u64>,
}

impl Fills {
    pub fn new(owes: u64, own_nonce: Option<u64>) -> Self {
        Self { owes, own_nonce, granted: BTreeMap::new() }
    }
}

/// Fails if the region is older than what this node's disks have seen of the same group.
pub fn check_not_rolled_back(
    config: &MetaConfig,
    snapshot: &Kv,
    log: &RecoveredLog,
) -> Result<(), MetaError> {
    let last = log.last_index();
    let Some((group, seen)) = config.seen.filter(|(_, seen)| seen.0 > last) else { return Ok(()) };

    let in_snapshot = snapshot.get(GROUP_KEY).map(|item| item.value.clone());
    let stored = in_snapshot.or_else(|| log.entries.iter().find_map(|entry| group_value_in(&entry.data)));
    match stored.and_then(|value| Group::parse(&value)) {
        Some(other) if other.identity != group => Ok(()),
        // A state without an identity is from before the group had one.
        _ => Err(MetaError::EntriesLost { last, expected: seen.0 }),
    }
}

fn group_value_in(data: &[u8]) -> Option<String> {
    let Op::Txn { writes, .. } = Command::decode(data).ok()?.op else { return None };
    writes.into_iter().find_map(|write| match write {
        Write::Put { key, value, .. } if key == GROUP_KEY => Some(value),
        _ => None,
    })
}

impl Running {
    /// Whether this voter has got nothing since its region was formatted, not even the members.
    pub(super) fn is_stateless(&self) -> bool {
        self.fills.own_nonce.is_some() && self.applied_index() == 0
    }

    /// Whether this voter has forgotten something that it does not have again yet.
    pub(super) fn owes_entries(&self) -> bool {
        self.is_stateless() || self.last_index() < self.fills.owes
    }

    /// Whether it may take part in elections, also as a candidate.
    pub(super) fn may_vote(&self, ctx: &Ctx<'_>) -> bool {
        let mut may_vote = !self.owes_entries();
        if ctx.config.planted.has(Bug::UnfilledVotes) {
            may_vote = true;
        }
        may_vote
    }

    /// Returns whether a message has to be kept from Raft while this voter owes entries.
    pub(super) fn intercept_while_filling(&self, ctx: &mut Ctx<'_>, from: NodeId, kind: MessageType) -> bool {
        if matches!(
            kind,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
        ) {
            return !self.may_vote(ctx);
        }

        // A log alone does not name the members, so the voter asks for the snapshot again.
        if matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat)
            && self.is_stateless()
            && self.installing.is_none()
            && let Some(nonce) = self.fills.own_nonce
        {
            ctx.send(from, Body::Empty { nonce });
            return true;
        }
        false
    }

    /// A voter that is being filled cannot know whom it has voted for in this term, so it counts the vote as the leader's.
    pub(super) fn pin_vote_to_leader(&mut self, ctx: &Ctx<'_>) {
        if ctx.config.planted.has(Bug::FilledVoteForgotten) {
            return;
        }

        if let Some(leader) = self.leader()
            && self.raw.raft.vote == raft::INVALID_ID
            && self.owes_entries()
        {
            self.raw.raft.vote = leader.0;
        }
    }

    pub(super) fn on_waits(&mut self, ctx: &mut Ctx<'_>, request: FillRequest) {
        self.record_in_roll_call(request.node, LogPosition::default());
        if !self.members().contains(request.node) {
            self.send_not_member(ctx, request.node);
        } else if self.is_leader() {
            self.reads.add_fill(request);
        }
    }

    /// This follows the proof of leadership. The leader or the members may have changed since.
    pub(super) fn grant_fill(&mut self, ctx: &mut Ctx<'_>, FillRequest { node, nonce }: FillRequest) {
        if !self.is_leader() || !self.members().contains(node) {
            return;
        }
        self.fills.granted.retain(|other, _| self.machine.members().contains(*other));
        self.fills.granted.insert(node, nonce);

        self.transfers.cancel(node);
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(node.0) {
            progress.matched = 0;
            progress.pending_snapshot = 0;
            progress.become_probe();
        }

        ctx.send(node, Body::Fill { nonce, term: self.raw.raft.term, owes: self.last_index() });
    }

    /// Sends the whole state to a node that has formatted its region. The node repeats its message until that arrives.
    pub(super) fn on_empty(&mut self, ctx: &mut Ctx<'_>, request: FillRequest) {
        let node = request.node;
        if !self.is_leader() || self.transfers.sending_to(node) == Some(TransferKind::Snapshot) {
            return;
        }
        if self.fills.granted.get(&node) != Some(&request.nonce) {
            // The grant was another leader's. This one has to prove its own leadership first.
            return self.reads.add_fill(request);
        }

        let index = self.applied_index();
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(node.0)
            && progress.matched == 0
        {
            progress.become_snapshot(index);
            self.send_snapshot(ctx, node);
        }
    }
}
