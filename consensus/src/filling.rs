//! Running: voters that have forgotten what they once promised. Raft cannot guard against them: one that forgets its vote
//! can elect two leaders of a term, one that forgets entries can elect a leader that lacks them.
//!
//! So such a voter (`waiting`) takes no part until a leader has proved, without it, that it still leads: by a round of
//! heartbeats, which a waiting node does not answer. Then the leader counts on nothing that the voter confirmed before, and
//! sends it the whole state. The voter's vote of that term is the leader's. It may vote again in later terms when it has
//! everything that the leader had at that time (`owes`): whatever was committed with its help is in there.

use crate::bounds::{COMMON_START_TICKS, START_TICKS};
use crate::codec::{Body, Command, Op, RequestId, Verdict};
use crate::error::MetaError;
use crate::group::{GROUP_KEY, Group};
use crate::machine::Machine;
use crate::node::{Ctx, MetaConfig};
use crate::planted::Bug;
use crate::reads::Fill;
use crate::recover::Log;
use crate::running::Running;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;
use wire::control::Write;
use wire::{GroupId, NodeId};

/// The last entry of a log: term, then index, the order in which Raft compares logs.
type Last = (u64, u64);

/// After a start nobody knows whether all have been started. Then a region that went back to an older state may be among
/// them, and with its vote one could lead who lacks what was committed with its help. So whoever was started stands for
/// election only when it has heard all voters, and has the newest log; or when it has heard of a leader, or of a voter that was
/// not started meanwhile; or after `COMMON_START_TICKS`.
pub(crate) struct Start {
    until: u64,
    heard: BTreeMap<NodeId, Last>,
    complete: bool,
}

impl Start {
    pub fn new() -> Self {
        Self { until: COMMON_START_TICKS, heard: BTreeMap::new(), complete: false }
    }
}

/// Whether the region is older than what this node's disks have seen of the same metadata.
pub(crate) fn check_age(
    config: &MetaConfig,
    machine: &Machine,
    snapshot: u64,
    log: &Log,
) -> Result<(), MetaError> {
    let Some((group, seen)) = config.seen else { return Ok(()) };
    let last = snapshot + log.entries.len() as u64;
    if last >= seen.0 {
        return Ok(());
    }
    // Without a name it is a state of before the group had one.
    let named = machine.kv().get(GROUP_KEY).map(|item| item.value.clone());
    let named = named.or_else(|| log.entries.iter().find_map(|(_, data)| name_in(data)));
    match named.and_then(|value| Group::parse(&value)) {
        Some(other) if other.identity != group => Ok(()),
        _ => Err(MetaError::EntriesLost { last, expected: seen.0 }),
    }
}

fn name_in(data: &[u8]) -> Option<String> {
    let Op::Txn { writes, .. } = Command::decode(data).ok()?.op else { return None };
    writes.into_iter().find_map(|write| match write {
        Write::Put { key, value, .. } if key == GROUP_KEY => Some(value),
        _ => None,
    })
}

impl Running {
    fn last(&self) -> Last {
        let log = &self.raw.raft.raft_log;
        (log.last_term(), log.last_index())
    }

    /// Whether this voter has forgotten something that it does not have again yet.
    pub(crate) fn owes_entries(&self) -> bool {
        self.is_stateless() || self.last().1 < self.owes
    }

    /// Whether it does not even know who the members are.
    pub(crate) fn is_stateless(&self) -> bool {
        self.filling.is_some() && self.machine.index == 0
    }

    /// Before a tick: whoever may not lead must not stand for election.
    pub(crate) fn hold_back(&mut self, ctx: &mut Ctx<'_>) {
        self.look_around(ctx);
        let waits = self
            .start
            .as_ref()
            .is_some_and(|start| !start.complete || start.heard.values().any(|other| *other > self.last()));
        if waits || self.owes_entries() && !ctx.config.planted.has(Bug::UnfilledVotes) {
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Where nobody else votes nobody else could lead: no need to wait for anything.
    pub(crate) fn lead_alone(&mut self, ctx: &mut Ctx<'_>) {
        if self.start.is_some() && self.machine.members().all_voters() == [ctx.config.node] {
            self.start = None;
            let _ = self.raw.campaign();
            self.fix_timeout(ctx, false);
        }
    }

    /// Tells the others what this voter has, until there is a leader.
    fn look_around(&mut self, ctx: &mut Ctx<'_>) {
        let log = &self.raw.raft.raft_log;
        if log.applied >= log.committed && !self.owes_entries() {
            self.lead_alone(ctx);
        }
        let Some(start) = &self.start else { return };
        if self.leader().is_some() || self.ticks >= start.until || ctx.config.planted.has(Bug::StartsAlone) {
            self.start = None;
            return;
        }
        if self.ticks.is_multiple_of(2) {
            self.greet(ctx);
        }
    }

    /// The same, once.
    pub(crate) fn greet(&self, ctx: &mut Ctx<'_>) {
        if self.start.is_some() {
            let others = self.machine.members().all_voters();
            others.into_iter().filter(|node| *node != ctx.config.node).for_each(|to| self.say_here(ctx, to));
        }
    }

    fn say_here(&self, ctx: &mut Ctx<'_>, to: NodeId) {
        let (log_term, index) = self.last();
        Self::send(ctx, to, Body::Here { log_term, index, started: self.start.is_some() });
    }

    /// Another voter says what it has.
    pub(crate) fn on_here(&mut self, ctx: &mut Ctx<'_>, from: NodeId, last: Last, started: bool) {
        if self.start.is_none() && started {
            self.say_here(ctx, from);
        } else if !started {
            self.start = None;
        } else {
            self.heard_at_start(ctx, from, last);
        }
    }

    fn heard_at_start(&mut self, ctx: &mut Ctx<'_>, from: NodeId, last: Last) {
        let me = ctx.config.node;
        let voters = self.machine.members().all_voters();
        let Some(start) = self.start.as_mut().filter(|_| voters.contains(&from)) else { return };
        start.heard.insert(from, last);
        if !start.complete && voters.iter().all(|node| *node == me || start.heard.contains_key(node)) {
            start.complete = true;
            let rank = voters.iter().filter(|node| **node < me).count();
            self.raw.raft.election_elapsed = self.election_ticks.saturating_sub(START_TICKS * (rank + 1));
        }
    }

    /// A node has no state, or has lost some.
    pub(crate) fn on_waits(&mut self, ctx: &mut Ctx<'_>, from: NodeId, nonce: u64) {
        self.heard_at_start(ctx, from, (0, 0));
        if !self.machine.members().contains(from) {
            self.tell_non_member(ctx, from);
        } else if self.is_leader() {
            self.reads.add_fill(Fill { to: from, nonce });
        }
    }

    /// This leader has proved that it leads, without the node that waits.
    pub(crate) fn fill(&mut self, ctx: &mut Ctx<'_>, Fill { to, nonce }: Fill) {
        if !self.is_leader() || !self.machine.members().contains(to) {
            return;
        }
        self.filled.retain(|node, _| self.machine.members().contains(*node));
        self.filled.insert(to, nonce);
        self.transfers.forget(to);
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(to.0) {
            // What it has confirmed it does not have any more.
            progress.matched = 0;
            progress.pending_snapshot = 0;
            progress.become_probe();
        }
        let (term, owes) = (self.raw.raft.term, self.last().1);
        Self::send(ctx, to, Body::Fill { nonce, term, owes });
    }

    /// The node has made room: now it gets everything. A log alone does not say who founded the group.
    pub(crate) fn on_empty(&mut self, ctx: &mut Ctx<'_>, to: NodeId, nonce: u64) {
        if !self.is_leader() || self.transfers.is_sending(to, true) {
            return;
        }
        if self.filled.get(&to) != Some(&nonce) {
            // Another leader has told it to. This one proves first that it leads.
            return self.reads.add_fill(Fill { to, nonce });
        }
        let index = self.machine.index;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(to.0)
            && progress.matched == 0
        {
            progress.become_snapshot(index);
            self.send_snapshot(ctx, to);
        }
    }

    /// Whether a message asks more of this voter than one that has forgotten something may give. Without any state it says
    /// so again: a log alone does not tell it who the members are, but for one of a leader that cannot know better.
    pub(crate) fn is_beyond(&mut self, ctx: &mut Ctx<'_>, from: NodeId, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow => {
                !ctx.config.planted.has(Bug::UnfilledVotes)
            }
            MessageType::MsgAppend | MessageType::MsgHeartbeat => match self.filling {
                Some(nonce) if nonce != 0 && self.is_stateless() && self.installing.is_none() => {
                    Self::send(ctx, from, Body::Empty { nonce });
                    true
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// A group that an older version has founded has no identity yet.
    pub(crate) fn name_group(&mut self, ctx: &mut Ctx<'_>) {
        if self.machine.kv().get(GROUP_KEY).is_none() {
            let identity = GroupId(u128::from(ctx.env.random()) << 64 | u128::from(ctx.env.random()));
            let value = Group::new(identity).json();
            let writes = vec![Write::Put { key: GROUP_KEY.to_owned(), value, lease: None }];
            self.propose(RequestId::default(), Op::Txn { verdict: Verdict::Apply, writes, stripped: false });
        }
    }

    /// The vote of the term in which this voter is filled belongs to the leader who fills it: it cannot know whom it had
    /// given it to.
    pub(crate) fn keep_vote(&mut self, ctx: &Ctx<'_>) {
        let raft = &self.raw.raft;
        let forgets = ctx.config.planted.has(Bug::FilledVoteForgotten);
        if raft.vote == 0 && raft.leader_id != 0 && !forgets && self.owes_entries() {
            self.raw.raft.vote = self.raw.raft.leader_id;
        }
    }
}
