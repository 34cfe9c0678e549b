//! Raft's `Ready`s that wait for the journal, with the messages that may leave only afterwards.
//!
//! # Invariants
//!
//! - They are released in order, and none before all that it has given to the journal is durable.

use raft::eraftpb::{Message, MessageType};
use reactor::invariant::holds;
use std::collections::VecDeque;

pub struct PendingReady {
    pub number: u64,
    /// It waits for the journal up to this sequence number.
    pub seq: u64,
    pub term: u64,
    pub messages: Vec<Message>,
}

pub struct PersistQueue {
    pending: VecDeque<PendingReady>,
    durable_seq: u64,
    durable_term: u64,
}

impl PersistQueue {
    pub fn new(durable_term: u64) -> Self {
        Self { pending: VecDeque::new(), durable_seq: 0, durable_term }
    }

    /// Whether a message need not wait. The answer to a heartbeat promises only the term. Behind a slow write it would
    /// cost the leader its quorum. A read promises nothing, and its answer shows how far the others are.
    pub fn may_overtake(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse => message.term == self.durable_term,
            MessageType::MsgReadIndex => true,
            _ => false,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// What a `Ready` waits for that has written nothing itself.
    pub fn last_seq(&self) -> u64 {
        self.pending.back().map_or(self.durable_seq, |ready| ready.seq)
    }

    pub fn push(&mut self, ready: PendingReady) {
        holds(ready.seq >= self.last_seq());
        holds(self.pending.back().is_none_or(|last| last.number < ready.number));
        self.pending.push_back(ready);
    }

    pub fn mark_durable(&mut self, seq: u64) {
        self.durable_seq = self.durable_seq.max(seq);
    }

    pub fn pop_durable(&mut self) -> Option<PendingReady> {
        if self.pending.front()?.seq > self.durable_seq {
            return None;
        }

        let ready = self.pending.pop_front()?;
        self.durable_term = self.durable_term.max(ready.term);
        Some(ready)
    }
}
