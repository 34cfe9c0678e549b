//! `Op::Recall`: finding a change that a client may have sent before, on another connection and so under another name.

use files_protocol::{IdempotencyKey, RETRANSMISSION_S, Recalled};
use std::collections::{BTreeMap, VecDeque};
use volume::Replies;

/// Changes in one answer.
const RECALLED_MAX: usize = 64;
/// Claims that are kept. Beyond that the oldest goes early.
const CLAIMS_MAX: usize = 1 << 16;

/// A gateway has a request that may be a retransmission, whose original another gateway may still deliver.
struct Claim {
    once: IdempotencyKey,
    via: u64,
    /// How many claims came before it.
    number: u64,
}

/// Its clock is the leader's tick, so time in which no client could be answered does not count.
#[derive(Default)]
pub(crate) struct Recalls {
    seconds: u64,
    /// The number of the next stored reply at each of the last ticks.
    marks: VecDeque<u64>,
    first_recent: u64,
    /// By their prefix.
    claims: BTreeMap<Vec<u8>, Claim>,
    /// The claims in the order in which they end, with that second.
    expiries: VecDeque<(u64, IdempotencyKey)>,
    next_claim: u64,
    /// The number of the next claim when a client last mounted through each gateway, for as long as there are older claims.
    mounts: BTreeMap<u64, u64>,
}

impl Recalls {
    /// Due once a second.
    pub(crate) fn tick(&mut self, replies: &Replies) {
        self.seconds += 1;
        self.marks.push_back(replies.next_number());
        if self.marks.len() as u64 > RETRANSMISSION_S
            && let Some(mark) = self.marks.pop_front()
        {
            self.first_recent = mark;
        }

        while self.expiries.front().is_some_and(|(end, _)| *end <= self.seconds) {
            self.end_oldest_claim();
        }
        let oldest = self.next_claim - self.expiries.len() as u64;
        self.mounts.retain(|_, next_claim| *next_claim > oldest);
    }

    /// A gateway delivers in order, so all that it held back has come before this.
    pub(crate) fn note_mount(&mut self, via: u64) {
        self.mounts.insert(via, self.next_claim);
    }

    fn may_be_late(&self, via: u64, claim: &Claim) -> bool {
        claim.via != via && self.mounts.get(&via).is_none_or(|next_claim| *next_claim <= claim.number)
    }

    fn end_oldest_claim(&mut self) {
        if let Some((_, once)) = self.expiries.pop_front()
            && self.claims.get(once.prefix()).is_some_and(|claim| claim.once == once)
        {
            self.claims.remove(once.prefix());
        }
    }

    pub(crate) fn recall(&mut self, replies: &Replies, once: IdempotencyKey, via: u64) -> Vec<Recalled> {
        if self.expiries.len() >= CLAIMS_MAX {
            self.end_oldest_claim();
        }
        // Of two gateways that ask before either has made the change, the first one's name counts.
        let is_contested =
            |claim: &Claim| self.may_be_late(via, claim) && replies.recall(&claim.once.0).is_none();
        if !self.claims.get(once.prefix()).is_some_and(is_contested) {
            self.claims.insert(once.prefix().to_vec(), Claim { once, via, number: self.next_claim });
            self.next_claim += 1;
            self.expiries.push_back((self.seconds + RETRANSMISSION_S, once));
        }

        let mut found = Vec::from_iter(replies.with_prefix(once.prefix()));
        found.sort_unstable();
        let newest = found.into_iter().rev().take(RECALLED_MAX);
        newest
            .map(|(number, name)| Recalled {
                once: IdempotencyKey(name),
                is_recent: number >= self.first_recent,
            })
            .collect()
    }

    /// The name under which a change is made.
    pub(crate) fn resolve(&self, replies: &Replies, once: IdempotencyKey, via: u64) -> IdempotencyKey {
        match self.claims.get(once.prefix()) {
            Some(claim) if self.may_be_late(via, claim) && replies.recall(&once.0).is_none() => claim.once,
            _ => once,
        }
    }
}
