//! Brings a candidate's log up to date while there is no leader.
//!
//! With five voters, cut links can leave only one of them a majority. If its log is outdated, Raft alone never elects it, and cannot
//! elect another. So a voter that has long been without a leader sends what it has to a candidate whose pre-vote it must reject.
//!
//! # Why that is safe
//!
//! - The candidate's log only becomes more up to date, and stays a prefix of the log that the leader of its last term had. So it
//!   keeps every entry that was committed with its help.
//! - Nobody acknowledges these entries, so they count towards no commit.
//! - A candidate that replaces entries enters a new term. No leader that remembers them as acknowledged is heard there.

use super::Running;
use crate::bounds::{APPEND_BYTES_MAX, CATCH_UP_AFTER_TICKS, ELECTION_TICKS_END};
use crate::codec::{Body, RaftMsg, entry_bytes};
use crate::context::Ctx;
use crate::position::LogPosition;
use raft::GetEntriesContext;
use raft::eraftpb::{Message, MessageType};
use reactor::invariant::holds;
use wire::NodeId;

impl Running {
    /// A start and a fill have their own rules for whose log counts.
    fn takes_part_in_catch_up(&self) -> bool {
        self.leader().is_none()
            && self.roll_call.is_none()
            && self.installing.is_none()
            && !self.owes_entries()
    }

    fn is_election_stuck(&self) -> bool {
        self.takes_part_in_catch_up() && self.ticks >= self.led_at + CATCH_UP_AFTER_TICKS
    }

    /// Sends what the sender of a pre-vote lacks.
    pub(super) fn offer_catch_up(&mut self, ctx: &mut Ctx<'_>, pre_vote: &Message) {
        let candidate = NodeId(pre_vote.from);
        let theirs = LogPosition { term: pre_vote.log_term, index: pre_vote.index };
        if !self.is_election_stuck() || !self.members().is_voter(candidate) || theirs >= self.last_position()
        {
            return;
        }

        let log = &self.raw.raft.raft_log;
        let common = if log.match_term(theirs.index, theirs.term) { theirs.index } else { pre_vote.commit };
        let entries =
            log.entries(common + 1, APPEND_BYTES_MAX, GetEntriesContext::empty(false)).unwrap_or_default();

        // The entries are compacted, or would take many messages.
        if common + (entries.len() as u64) < self.applied_index() {
            return self.send_snapshot(ctx, candidate);
        }

        let Ok(log_term) = log.term(common) else { return };
        let append = Message {
            msg_type: MessageType::MsgAppend,
            term: self.raw.raft.term,
            index: common,
            log_term,
            entries: entries.into(),
            ..Message::default()
        };
        ctx.send(candidate, Body::CatchUp(RaftMsg::of(append)));
    }

    pub(super) fn on_catch_up(&mut self, ctx: &mut Ctx<'_>, from: NodeId, append: RaftMsg) {
        let append = append.into_message(from, self.me()).ok();
        let Some(append) = append.filter(|append| append.get_msg_type() == MessageType::MsgAppend) else {
            ctx.counters.refused += 1;
            return;
        };

        let bytes: usize = append.entries.iter().map(entry_bytes).sum();
        if !self.takes_part_in_catch_up()
            || !self.is_advanced_by(&append)
            || !self.journal.has_room(self.received_bytes + bytes)
        {
            return;
        }
        self.received_bytes += bytes;

        let replaces_entries = append.index < self.last_index();
        let raft = &mut self.raw.raft;
        let term = raft.term.max(append.term) + u64::from(replaces_entries);
        raft.become_follower(term, raft::INVALID_ID);

        let appended = raft.raft_log.maybe_append(append.index, append.log_term, 0, &append.entries);
        holds(appended.is_some());

        // It stands again at the next tick.
        raft.election_elapsed = ELECTION_TICKS_END;
    }

    /// Whether the entries join this log after its committed part, and make it more up to date.
    fn is_advanced_by(&self, append: &Message) -> bool {
        let end = append.entries.last().map(|entry| LogPosition { term: entry.term, index: entry.index });
        (self.commit_index()..=self.last_index()).contains(&append.index)
            && self.raw.raft.raft_log.match_term(append.index, append.log_term)
            && end > Some(self.last_position())
    }
}
