//! The requests that were submitted at this node, until they are answered.
//!
//! # Invariants
//!
//! - Each request gets exactly one answer.
//! - It keeps its sequence number through every retry, and no number is used twice in a session.
//! - Once it has been sent to a leader, it never fails as `NotActive`, which promises that nothing was done.

use crate::bounds::{REQUEST_DEADLINE_MS, REQUESTS_MAX, RETRY_TICKS};
use crate::codec::RequestId;
use reactor::Mono;
use reactor::invariant::holds;
use std::collections::BTreeMap;
use wire::Status;
use wire::control::{MetaReply, MetaRequest};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestStage {
    /// It goes to a leader at the next occasion.
    Idle,
    Sent {
        tick: u64,
    },
    /// A read waits for the leader's confirmation.
    Confirming,
    /// A read is served when this index has been applied.
    Confirmed {
        index: u64,
    },
}

#[derive(Debug)]
struct PendingRequest {
    ticket: u64,
    request: MetaRequest,
    deadline: Mono,
    /// Some leader may have acted on it.
    was_sent: bool,
    stage: RequestStage,
}

#[derive(Debug)]
pub struct TicketReply {
    pub ticket: u64,
    pub reply: MetaReply,
}

#[derive(Debug)]
pub struct Requests {
    session: u64,
    next_seq: u64,
    /// By their sequence numbers.
    pending: BTreeMap<u64, PendingRequest>,
    answers: Vec<TicketReply>,
}

impl Requests {
    pub fn new(session: u64) -> Self {
        Self { session, next_seq: 1, pending: BTreeMap::new(), answers: Vec::new() }
    }

    /// The number that identifies this run of this node.
    pub fn session(&self) -> u64 {
        self.session
    }

    pub fn count(&self) -> usize {
        self.pending.len()
    }

    pub fn get(&self, seq: u64) -> Option<&MetaRequest> {
        self.pending.get(&seq).map(|pending| &pending.request)
    }

    /// The sequence numbers of the requests in certain stages, in order.
    pub fn select(&self, is_wanted: impl Fn(RequestStage) -> bool) -> Vec<u64> {
        self.pending.iter().filter(|(_, pending)| is_wanted(pending.stage)).map(|(seq, _)| *seq).collect()
    }

    /// The identity of a request in progress.
    pub fn id(&self, seq: u64) -> RequestId {
        let floor = self.pending.keys().next().map_or(seq, |oldest| seq.min(*oldest));
        RequestId { session: self.session, seq, floor }
    }

    /// Accepts a request, or answers it with `Busy`.
    pub fn submit(&mut self, now: Mono, ticket: u64, request: MetaRequest) {
        if self.pending.len() >= REQUESTS_MAX {
            return self.refuse(ticket, Status::Busy);
        }

        let deadline = now.plus_ms(REQUEST_DEADLINE_MS);
        let pending =
            PendingRequest { ticket, request, deadline, was_sent: false, stage: RequestStage::Idle };
        let replaced = self.pending.insert(self.next_seq, pending);
        holds(replaced.is_none());
        self.next_seq += 1;
    }

    pub fn refuse(&mut self, ticket: u64, status: Status) {
        self.answers.push(TicketReply { ticket, reply: MetaReply::failed(status) });
    }

    /// Does nothing if the request has expired meanwhile.
    pub fn set_stage(&mut self, seq: u64, stage: RequestStage) {
        if let Some(pending) = self.pending.get_mut(&seq) {
            pending.stage = stage;
            pending.was_sent |= matches!(stage, RequestStage::Sent { .. });
        }
    }

    /// A read may be part of several rounds. The first confirmation stands, whatever becomes of the others.
    pub fn set_stage_unless_confirmed(&mut self, seq: u64, stage: RequestStage) {
        let present = self.pending.get(&seq).map(|pending| pending.stage);
        if !matches!(present, Some(RequestStage::Confirmed { .. })) {
            self.set_stage(seq, stage);
        }
    }

    /// Answers a request. Retries can bring further answers, which are ignored.
    pub fn complete(&mut self, seq: u64, reply: MetaReply) {
        if let Some(pending) = self.pending.remove(&seq) {
            self.answers.push(TicketReply { ticket: pending.ticket, reply });
        }
    }

    fn fail_if(&mut self, is_over: impl Fn(&PendingRequest) -> bool) {
        for pending in self.pending.values().filter(|pending| is_over(pending)) {
            let status = if pending.was_sent { Status::Unknown } else { Status::NotActive };
            self.answers.push(TicketReply { ticket: pending.ticket, reply: MetaReply::failed(status) });
        }
        self.pending.retain(|_, pending| !is_over(pending));
    }

    pub fn expire(&mut self, now: Mono) {
        self.fail_if(|pending| pending.deadline <= now);
    }

    pub fn fail_all(&mut self) {
        self.fail_if(|_| true);
    }

    /// Has the requests sent again that have got no answer for `RETRY_TICKS`.
    pub fn retry_overdue(&mut self, now: u64) {
        for pending in self.pending.values_mut() {
            if matches!(pending.stage, RequestStage::Sent { tick } if now.saturating_sub(tick) >= RETRY_TICKS)
            {
                pending.stage = RequestStage::Idle;
            }
        }
    }

    /// Has everything sent again that waits for a leader, because that has changed.
    pub fn retry_all(&mut self) {
        for pending in self.pending.values_mut() {
            if !matches!(pending.stage, RequestStage::Confirmed { .. }) {
                pending.stage = RequestStage::Idle;
            }
        }
    }

    /// The answers so far, in order.
    pub fn take_answers(&mut self) -> Vec<TicketReply> {
        std::mem::take(&mut self.answers)
    }
}
