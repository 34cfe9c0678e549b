//! `Op::Recall`: finding a change that a client may have sent before, on another connection and so under another key.

use files_protocol::{IdempotencyKey, RETRANSMISSION_S, RecalledChange};
use std::collections::{BTreeMap, VecDeque};
use volume::Replies;

/// The most changes in one answer.
const RECALLED_MAX: usize = 64;
/// The most claims that are kept. Beyond that the oldest goes early.
const CLAIMS_MAX: usize = 1 << 16;

/// A gateway has a request that may be a retransmission, whose original another gateway may still deliver.
struct Claim {
    key: IdempotencyKey,
    gateway: u64,
    /// How many claims came before it.
    number: u64,
}

struct ClaimExpiry {
    second: u64,
    key: IdempotencyKey,
}

/// The claims of all gateways. Their clock is the leader's tick, so time in which no client could be answered does not count.
#[derive(Default)]
pub(crate) struct Recalls {
    seconds: u64,
    /// The number of the next stored reply at each of the last ticks.
    marks: VecDeque<u64>,
    /// The number of the first reply that was stored within the last `RETRANSMISSION_S`.
    first_recent: u64,
    /// The claims by the prefix of their key.
    claims: BTreeMap<Vec<u8>, Claim>,
    /// The claims in the order in which they end.
    expiries: VecDeque<ClaimExpiry>,
    next_claim: u64,
    /// The number of the next claim when a client last mounted through each gateway, for as long as there are older claims.
    mounts: BTreeMap<u64, u64>,
}

impl Recalls {
    /// Advances the clock by one second.
    pub(crate) fn tick(&mut self, replies: &Replies) {
        self.seconds += 1;
        self.marks.push_back(replies.next_number());
        if self.marks.len() as u64 > RETRANSMISSION_S
            && let Some(mark) = self.marks.pop_front()
        {
            self.first_recent = mark;
        }

        while self.expiries.front().is_some_and(|expiry| expiry.second <= self.seconds) {
            self.end_oldest_claim();
        }

        let oldest = self.next_claim - self.expiries.len() as u64;
        self.mounts.retain(|_, next_claim| *next_claim > oldest);
    }

    /// A gateway delivers in order, so all that it held back has come before this.
    pub(crate) fn note_mount(&mut self, gateway: u64) {
        self.mounts.insert(gateway, self.next_claim);
    }

    /// Whether a gateway may still deliver the original of a request that another one has claimed.
    fn may_be_late(&self, gateway: u64, claim: &Claim) -> bool {
        let has_mounted_since =
            self.mounts.get(&gateway).is_some_and(|next_claim| *next_claim > claim.number);
        claim.gateway != gateway && !has_mounted_since
    }

    fn end_oldest_claim(&mut self) {
        // A newer claim may have replaced the one that expires.
        if let Some(ClaimExpiry { key, .. }) = self.expiries.pop_front()
            && self.claims.get(key.prefix()).is_some_and(|claim| claim.key == key)
        {
            self.claims.remove(key.prefix());
        }
    }

    fn claim(&mut self, replies: &Replies, key: IdempotencyKey, gateway: u64) {
        if self.expiries.len() >= CLAIMS_MAX {
            self.end_oldest_claim();
        }

        // Of two gateways that ask before either has made the change, the first one's key counts.
        if let Some(earlier) = self.claims.get(key.prefix())
            && self.may_be_late(gateway, earlier)
            && replies.get(&earlier.key.0).is_none()
        {
            return;
        }

        self.claims.insert(key.prefix().to_vec(), Claim { key, gateway, number: self.next_claim });
        self.next_claim += 1;
        self.expiries.push_back(ClaimExpiry { second: self.seconds + RETRANSMISSION_S, key });
    }

    /// Claims a key's prefix, and returns the changes that were made under that prefix, the newest first.
    pub(crate) fn recall(
        &mut self,
        replies: &Replies,
        key: IdempotencyKey,
        gateway: u64,
    ) -> Vec<RecalledChange> {
        self.claim(replies, key, gateway);

        let mut changes = Vec::from_iter(replies.with_prefix(key.prefix()));
        changes.sort_unstable();
        changes
            .into_iter()
            .rev()
            .take(RECALLED_MAX)
            .map(|(number, key)| RecalledChange {
                idempotency_key: IdempotencyKey(key),
                is_recent: number >= self.first_recent,
            })
            .collect()
    }

    /// The key under which a change is made.
    pub(crate) fn resolve(&self, replies: &Replies, key: IdempotencyKey, gateway: u64) -> IdempotencyKey {
        match self.claims.get(key.prefix()) {
            Some(claim) if self.may_be_late(gateway, claim) && replies.get(&key.0).is_none() => claim.key,
            _ => key,
        }
    }
}
