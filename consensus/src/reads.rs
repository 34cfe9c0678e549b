//! What waits for proof that the leader still leads. All that comes together shares one round of heartbeats (Raft's ReadIndex).
//!
//! # Invariants
//!
//! - Nothing joins a round that has begun, so the proof is always younger than the request.
//! - A round is confirmed at most once, and only by the context that this session gave it.
//! - A round that is overdue is repeated, and its own proof still counts. Otherwise a slow group would never finish one.

use crate::bounds::{CONFIRM_MAX, RANGE_BYTES_MAX, RANGE_ITEMS_MAX, RETRY_TICKS, ROUND_TICKS_MAX};
use crate::codec::RequestId;
use crate::kv::Kv;
use crate::requests::{RequestStage, Requests};
use reactor::invariant::holds;
use std::collections::BTreeMap;
use wire::NodeId;
use wire::control::{KeyValue, MetaReply};
use wire::layout::Field;

// The context by which Raft names a round.
const CONTEXT_SESSION: Field<u64> = Field::at(0);
const CONTEXT_ROUND: Field<u64> = Field::at(8);
const CONTEXT_BYTES: usize = CONTEXT_ROUND.end();

/// What an item takes in a reply besides its key and value, at most.
const REPLY_ITEM_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub struct LeaseRenewal {
    pub from: NodeId,
    pub id: RequestId,
    pub lease: u64,
    /// The time to live that was granted.
    pub ttl_ms: u64,
}

/// A node that waits to be filled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FillRequest {
    pub node: NodeId,
    /// The number in its `Body::Waits`.
    pub nonce: u64,
}

#[derive(Debug, Default)]
pub struct ReadRound {
    /// The sequence numbers of this node's reads.
    pub ranges: Vec<u64>,
    pub renewals: Vec<LeaseRenewal>,
    pub fills: Vec<FillRequest>,
    started_at: u64,
}

impl ReadRound {
    fn request_count(&self) -> usize {
        self.ranges.len() + self.renewals.len()
    }

    /// Has the reads start over. Renewals and fills are repeated by their origins.
    fn repeat(&self, requests: &mut Requests) {
        for seq in &self.ranges {
            requests.set_stage_unless_confirmed(*seq, RequestStage::Idle);
        }
    }
}

#[derive(Debug)]
pub struct ReadRounds {
    session: u64,
    last_number: u64,
    next: ReadRound,
    in_flight: BTreeMap<u64, ReadRound>,
    /// The rounds that have been repeated. They hold at most `CONFIRM_MAX` requests, and take no room from new ones.
    overdue: BTreeMap<u64, ReadRound>,
}

impl ReadRounds {
    pub fn new(session: u64) -> Self {
        Self {
            session,
            last_number: 0,
            next: ReadRound::default(),
            in_flight: BTreeMap::new(),
            overdue: BTreeMap::new(),
        }
    }

    pub fn has_room(&self) -> bool {
        self.in_flight.values().chain([&self.next]).map(ReadRound::request_count).sum::<usize>() < CONFIRM_MAX
    }

    /// The caller has checked that there is room.
    pub fn add_range(&mut self, seq: u64) {
        self.next.ranges.push(seq);
    }

    /// Without room the renewal is dropped, and its origin repeats it.
    pub fn add_renewal(&mut self, renewal: LeaseRenewal) {
        if self.has_room() {
            self.next.renewals.push(renewal);
        }
    }

    /// A round has one of these for each node at most, so they need no bound.
    pub fn add_fill(&mut self, fill: FillRequest) {
        self.next.fills.retain(|other| other.node != fill.node);
        self.next.fills.push(fill);
    }

    /// Begins a round if anything waits, and returns its context.
    pub fn start_round(&mut self, tick: u64, requests: &Requests) -> Option<Vec<u8>> {
        self.next.ranges.retain(|seq| requests.get(*seq).is_some());
        if self.next.request_count() == 0 && self.next.fills.is_empty() {
            return None;
        }

        self.last_number += 1;
        self.next.started_at = tick;
        let replaced = self.in_flight.insert(self.last_number, std::mem::take(&mut self.next));
        holds(replaced.is_none());

        let mut context = vec![0; CONTEXT_BYTES];
        CONTEXT_SESSION.put(&mut context, self.session);
        CONTEXT_ROUND.put(&mut context, self.last_number);
        Some(context)
    }

    /// Returns `None` if the round was given up, or belongs to an earlier run of this node.
    pub fn confirm(&mut self, context: &[u8]) -> Option<ReadRound> {
        if context.len() != CONTEXT_BYTES || CONTEXT_SESSION.get(context) != self.session {
            return None;
        }

        let number = CONTEXT_ROUND.get(context);
        self.in_flight.remove(&number).or_else(|| self.overdue.remove(&number))
    }

    /// Repeats the rounds that have got no answer, and gives up the oldest.
    pub fn expire(&mut self, tick: u64, requests: &mut Requests) {
        self.overdue.retain(|_, round| tick.saturating_sub(round.started_at) < ROUND_TICKS_MAX);
        let mut kept: usize = self.overdue.values().map(ReadRound::request_count).sum();

        while let Some(oldest) = self.in_flight.first_entry()
            && tick.saturating_sub(oldest.get().started_at) >= RETRY_TICKS
        {
            let (number, mut round) = oldest.remove_entry();
            round.repeat(requests);
            // A late grant would restart a fill that has begun since.
            round.fills.clear();

            kept += round.request_count();
            if kept <= CONFIRM_MAX {
                self.overdue.insert(number, round);
            }
        }
    }

    /// Gives up all rounds, because the leader has changed.
    pub fn abort_all(&mut self, requests: &mut Requests) {
        for round in std::mem::take(&mut self.in_flight).values() {
            round.repeat(requests);
        }
        std::mem::take(&mut self.next).repeat(requests);
        self.overdue.clear();
    }
}

/// Answers a read from this state.
pub fn read_range(kv: &Kv, prefix: &str, limit: u32) -> MetaReply {
    let limit = (limit as usize).min(RANGE_ITEMS_MAX);
    let mut bytes = 0;
    let mut more = false;
    let mut items = Vec::new();

    for (key, item) in kv.range(prefix) {
        bytes += key.len() + item.value.len() + REPLY_ITEM_OVERHEAD_BYTES;
        if items.len() >= limit || (bytes > RANGE_BYTES_MAX && !items.is_empty()) {
            more = true;
            break;
        }
        items.push(KeyValue::clone(item));
    }
    MetaReply::Range { revision: kv.revision(), items, more }
}
