//! Elections that may lose committed entries.
//!
//! A drive can forget its last writes at a power cut. If its voter then elects a leader with one that was away, only the third
//! has those entries. The two cannot tell that from an ordinary start with a dead host, so they have to continue. But they *leap*:
//!
//! - The candidate takes a term far above any that the absent voter can know. So term and index still name one entry.
//! - The leader appends `LEAP_ENTRIES` entries, which are empty but for the last: the `Leap`. So revisions continue above the lost ones.
//!
//! A voter that finds one of its committed entries skipped has *diverged*. It hands its keys to its owner, and is filled again.

use super::Running;
use crate::bounds::{LEAP_ENTRIES, LEAP_TERMS, LEAPS_MAX};
use crate::codec::{self, Command, Op, RequestId};
use crate::error::MetaError;
use crate::leap::{LEAPS, Leap};
use crate::machine::image::StateImage;
use crate::position::LogPosition;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{GetEntriesContext, StateRole};
use reactor::Env;
use reactor::invariant::{OrBug, holds};
use wire::control::Write;

/// Half the distance is enough, since the absent voter may have seen further elections.
fn is_leap(from_term: u64, to_term: u64) -> bool {
    to_term >= from_term + LEAP_TERMS / 2
}

impl Running {
    fn position_at(&self, index: u64) -> LogPosition {
        LogPosition { term: self.raw.raft.raft_log.term(index).unwrap_or(0), index }
    }

    /// Gives a message to Raft, and raises the term if that wins the pre-vote of an unverified election.
    pub(super) fn step(&mut self, env: &mut dyn Env, message: Message) {
        let was_pre_candidate = self.raw.raft.state == StateRole::PreCandidate;
        // An error means that Raft has ignored the message: its peer is unknown, or there is no leader to pass it on to.
        drop(self.raw.step(message));
        self.withhold_unchecked_commit();

        let raft = &mut self.raw.raft;
        if self.is_verified || !was_pre_candidate || raft.state != StateRole::Candidate {
            return;
        }

        // The wall clock matters only if an earlier leap is among what was forgotten.
        let ordinary = raft.term;
        let term = (ordinary + LEAP_TERMS).max(env.wall().0);
        tracing::info!(target: reactor::OUTAGE_LOG, term, "this voter stands without having heard all others since their start: its term leaps");
        raft.term = term;
        for message in &mut raft.msgs {
            if message.get_msg_type() == MessageType::MsgRequestVote && message.term == ordinary {
                message.term = term;
            }
        }
    }

    /// A leader ignores a voter that claims more than its own log has, and would never send the entries that show the divergence.
    fn withhold_unchecked_commit(&mut self) {
        if !is_leap(self.position_at(self.commit_index()).term, self.raw.raft.term) {
            return;
        }

        for message in &mut self.raw.raft.msgs {
            if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
                message.commit = 0;
            }
        }
    }

    /// The leap at the end of the log that has no record yet. Its own leader may have died first.
    fn unfinished_leap(&self) -> Option<Leap> {
        let log = &self.raw.raft.raft_log;
        let first = (self.last_index() + 2).saturating_sub(LEAP_ENTRIES).max(log.first_index());
        let tail = log.entries(first, None, GetEntriesContext::empty(false)).ok().or_bug()?;

        let empty = tail.iter().rev().take_while(|entry| codec::data_of(entry).is_empty());
        empty
            .map(|entry| Leap { term: entry.term, base: self.position_at(entry.index - 1) })
            .find(|leap| is_leap(leap.base.term, leap.term))
    }

    /// A new leader does this before it proposes anything else.
    pub(super) fn finish_leap(&mut self) {
        let Some(leap) = self.unfinished_leap() else { return };

        let known = Vec::from_iter(self.machine.kv().range(LEAPS).map(|(key, _)| key.to_owned()));
        let surplus = known.into_iter().rev().skip(LEAPS_MAX - 1).take(LEAPS_MAX);
        let writes = surplus.map(|key| Write::Delete { key }).chain([leap.write()]).collect();
        let record = Command { id: RequestId::LEADER, op: Op::writing(writes) };

        let index = leap.revision().0;
        let mut entries = vec![Entry::default(); (index - self.last_index() - 1) as usize];
        entries.push(codec::entry(self.raw.raft.term, index, record.encode()));
        let is_appended = self.raw.raft.append_entry(&mut entries);
        holds(is_appended);

        self.raw.raft.bcast_append();
        self.serves_from = self.last_index();
    }

    /// Fails if an entry of a leader's log shows that it has leapt over what is committed here.
    fn check_entry(&self, leader_term: u64, entry: LogPosition) -> Result<(), MetaError> {
        let committed = self.position_at(self.commit_index());
        if is_leap(committed.term, leader_term) && entry.contradicts(committed) {
            return Err(MetaError::Diverged { index: committed.index });
        }
        Ok(())
    }

    pub(super) fn check_append(&self, message: &Message) -> Result<(), MetaError> {
        if message.get_msg_type() != MessageType::MsgAppend || message.term < self.raw.raft.term {
            return Ok(());
        }

        self.check_entry(message.term, LogPosition { term: message.log_term, index: message.index })?;
        for entry in &message.entries {
            self.check_entry(message.term, LogPosition { term: entry.term, index: entry.index })?;
        }
        Ok(())
    }

    /// A snapshot does not show the terms of its entries, so its records of leaps have to.
    pub(super) fn check_snapshot(&self, leader_term: u64, image: &StateImage) -> Result<(), MetaError> {
        let committed = self.position_at(self.commit_index());
        let mut leaps = image
            .keys
            .range(LEAPS)
            .filter_map(|(key, item)| Leap::parse(key, &item.value, item.mod_revision));
        if leaps.any(|leap| leap.skips(committed)) {
            return Err(MetaError::Diverged { index: committed.index });
        }
        self.check_entry(leader_term, LogPosition { term: image.term, index: image.index })
    }
}
