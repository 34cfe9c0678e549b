//! Raft messages that the crate `raft` would answer with a panic are sorted out here: a voter whose disk
//! was exchanged, a mixed-up peer or hostile bytes must not stop this process.

use crate::error::MetaError;
use crate::memlog::MemLog;
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, StateRole};

/// What to do with a message.
pub enum Admission {
    /// Give it to Raft.
    Step,
    /// No voter sends this now; ignore and count it.
    Drop,
    /// It proves that something is lost; stop.
    Halt(MetaError),
}

/// Judges a message against the state it would meet.
pub fn judge(raft: &Raft<MemLog>, message: &Message) -> Admission {
    let last = raft.raft_log.last_index();
    if message.term != 0 && message.term < raft.term {
        // Raft answers or ignores a message of an older term before its contents matter.
        return Admission::Step;
    }

    match message.get_msg_type() {
        MessageType::MsgHeartbeat if message.commit > last => {
            Admission::Halt(MetaError::EntriesLost { last, expected: message.commit })
        }
        // A term has only one leader.
        MessageType::MsgHeartbeat | MessageType::MsgAppend
            if message.term == raft.term && raft.state == StateRole::Leader =>
        {
            Admission::Drop
        }
        // A leader's log has everything committed, so its terms cannot lie below; Raft would search for a
        // common entry below what it still has.
        MessageType::MsgAppend
            if message.index >= raft.raft_log.committed
                && message.log_term < raft.raft_log.term(raft.raft_log.committed).unwrap_or(0) =>
        {
            Admission::Drop
        }
        // No follower can have more than its leader.
        MessageType::MsgAppendResponse
            if raft.state == StateRole::Leader && !message.reject && message.index > last =>
        {
            Admission::Drop
        }
        MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.commit > last => {
            Admission::Drop
        }
        MessageType::MsgAppendResponse if is_late_rejection(raft, message) => Admission::Drop,
        _ => Admission::Step,
    }
}

/// Whether a follower denies having what it has confirmed since. While it probes, raft 0.7 would believe that, and send
/// those entries or a snapshot again.
fn is_late_rejection(raft: &Raft<MemLog>, message: &Message) -> bool {
    let rejects_us = message.reject && message.term == raft.term && raft.state == StateRole::Leader;
    let Some(progress) = raft.prs().get(message.from).filter(|_| rejects_us) else { return false };
    let older_terms = 1..raft.raft_log.term(progress.matched).unwrap_or(0);
    progress.state == ProgressState::Probe
        && (message.reject_hint < progress.matched || older_terms.contains(&message.log_term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Members;
    use raft::eraftpb::Entry;
    use wire::NodeId;

    /// The next entry for a follower that has confirmed 5 entries of term 2, after it has rejected a probe.
    fn next_after_rejection(index: u64, reject_hint: u64, log_term: u64) -> u64 {
        let members = Members { voters: [1, 2, 3].map(NodeId).to_vec(), ..Members::default() };
        let entries = (1..=9).map(|index| Entry { index, term: 2, ..Entry::default() });
        let log = MemLog::new(&members, Default::default(), Default::default(), entries.collect());
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raft = Raft::new(&raft::Config::new(1), log, &logger).unwrap();
        raft.become_follower(2, 0);
        raft.become_candidate();
        raft.become_leader();
        let progress = raft.mut_prs().get_mut(2).unwrap();
        progress.matched = 5;
        progress.next_idx = index + 1;
        let mut message = Message {
            from: 2,
            term: raft.term,
            reject: true,
            index,
            reject_hint,
            log_term,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgAppendResponse);
        if matches!(judge(&raft, &message), Admission::Step) {
            raft.step(message).unwrap();
        }
        raft.prs().get(2).unwrap().next_idx
    }

    #[test]
    fn a_late_rejection_does_not_undo_what_a_follower_has_confirmed() {
        assert_eq!(next_after_rejection(5, 2, 2), 6, "its log was shorter then");
        assert_eq!(next_after_rejection(5, 5, 1), 6, "its log was of another term then");
        assert_eq!(next_after_rejection(8, 5, 2), 6, "a true rejection counts");
    }
}
