//! The latest time at which a former leader can have renewed a lease.
//!
//! A leader grants a lease only after a majority has received a later message from it, and the owner counts from the moment when it
//! sent its request. One of that majority also votes for the next leader. So no owner counts from a later time than the last contact
//! that any of the electors had with a leader.
//!
//! A vote says in its context how long ago that contact was. A vote that does not say so counts as a contact now.

use crate::codec::{Body, RaftMsg};
use raft::eraftpb::MessageType;
use reactor::Mono;

/// No voter whose vote has come here has heard from a leader, or led, after this time.
#[derive(Clone, Copy, Debug)]
pub struct LeaderContact(Mono);

fn is_vote(message: &RaftMsg) -> bool {
    message.kind == MessageType::MsgRequestVoteResponse as u8
}

impl LeaderContact {
    /// A voter does not know whom it has answered before its start.
    pub fn new(now: Mono) -> Self {
        Self(now)
    }

    pub fn latest(self) -> Mono {
        self.0
    }

    /// This voter leads, or has led until now.
    pub fn on_leading(&mut self, now: Mono) {
        self.0 = now;
    }

    pub fn on_message(&mut self, body: &Body, now: Mono) {
        let silence_ns = match body {
            Body::Raft(vote) if is_vote(vote) => {
                vote.context.as_slice().try_into().map_or(0, u64::from_le_bytes)
            }
            // Entries that are passed on may create a lease.
            Body::CatchUp(_) => 0,
            _ if body.is_from_leader() => 0,
            _ => return,
        };

        self.0 = self.0.max(Mono(now.0.saturating_sub(silence_ns)));
    }

    /// Writes the silence into an outgoing vote, and leaves other messages as they are.
    pub fn stamp(self, message: &mut RaftMsg, now: Mono) {
        if is_vote(message) {
            message.context = now.since(self.0).to_le_bytes().to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Message;

    fn vote() -> RaftMsg {
        RaftMsg::of(Message { msg_type: MessageType::MsgRequestVoteResponse, ..Message::default() })
    }

    #[test]
    fn the_latest_contact_of_any_elector_counts() {
        let mut candidate = LeaderContact::new(Mono(100));
        for (contact, expected) in [(50, 100), (700, 700), (300, 700)] {
            let mut vote = vote();
            LeaderContact::new(Mono(contact)).stamp(&mut vote, Mono(1_000));

            candidate.on_message(&Body::Raft(vote), Mono(1_000));
            assert_eq!(candidate.latest(), Mono(expected));
        }
    }

    #[test]
    fn a_vote_without_a_context_counts_as_a_contact_now() {
        let mut candidate = LeaderContact::new(Mono(100));
        candidate.on_message(&Body::Raft(vote()), Mono(1_000));
        assert_eq!(candidate.latest(), Mono(1_000));
    }
}
