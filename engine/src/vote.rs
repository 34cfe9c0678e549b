//! The comparison of copies by their contents, in a deep scrub of a replicated pool and before a copy is spread.
//!
//! Equal checksums do not prove equal blocks: all blocks that end with their own CRC-32 have the same one, under any seed. So each copy
//! sends a SHA-256 of each block. Where these differ, every copy still matches its checksum, and only a vote can tell which is right.
//!
//! # Invariants
//!
//! - Each block has a vote of its own, so copies that are wrong in different blocks repair each other.
//! - The primary's copy counts like any other.
//! - A tie has no winner, since either side may be the last good copy.

use crate::stripe::PackedBlocks;
use engine_store::plurality;
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use wire::layers::blocks;
use wire::layout::Fixed;
use wire::{BLOCK_BYTES, ObjectId, SliceId, VerifyEntry, Version};

/// The scrub seed that asks a copy for the hashes of its blocks. Any but zero does.
pub(crate) const HASHES_SEED: u64 = 1;
const HASH_BYTES: usize = 16;

/// The first half of a block's SHA-256.
type BlockHash = [u8; HASH_BYTES];

fn hash_of(block: &[u8]) -> BlockHash {
    BlockHash::read(digest(&SHA256, block).as_ref())
}

/// The hashes of some blocks, as a `SubVerifyReply` has them.
pub(crate) fn block_hashes(data: &[u8]) -> Vec<u8> {
    data.chunks(BLOCK_BYTES).flat_map(hash_of).collect()
}

/// The outcome for the blocks of one object in which copies differ.
#[derive(Default)]
pub(crate) struct ContentVote {
    winners: BTreeMap<usize, BlockHash>,
    /// The mask of the blocks in which a copy has lost or tied, by its member's index.
    dissenters: BTreeMap<usize, u32>,
}

impl ContentVote {
    /// Counts each member's `block_hashes` of the blocks in `mask`. A member that has not sent all of them abstains.
    pub(crate) fn count<'a>(mask: u32, copies: impl Iterator<Item = (usize, &'a [u8])>) -> Self {
        let (members, ballots): (Vec<usize>, Vec<&[BlockHash]>) = copies
            .map(|(member, hashes)| (member, hashes.as_chunks().0))
            .filter(|(_, hashes)| hashes.len() == mask.count_ones() as usize)
            .unzip();

        let mut vote = Self::default();
        for (nth, block) in blocks(mask).enumerate() {
            if ballots.windows(2).any(|pair| pair[0][nth] != pair[1][nth]) {
                let hashes: Vec<BlockHash> = ballots.iter().map(|ballot| ballot[nth]).collect();
                vote.decide(block, &members, &hashes);
            }
        }
        vote
    }

    fn decide(&mut self, block: usize, members: &[usize], hashes: &[BlockHash]) {
        let winner = plurality(hashes);
        if let Some(winner) = winner {
            self.winners.insert(block, *winner);
        }

        for (member, hash) in members.iter().zip(hashes) {
            if winner != Some(hash) {
                *self.dissenters.entry(*member).or_default() |= 1 << block;
            }
        }
    }

    /// Each member whose copy is or may be wrong, with the mask of those blocks.
    pub(crate) fn dissenters(&self) -> impl Iterator<Item = (usize, u32)> {
        self.dissenters.iter().map(|(member, blocks)| (*member, *blocks))
    }

    pub(crate) fn has_winners(&self) -> bool {
        !self.winners.is_empty()
    }

    pub(crate) fn has_winner_for(&self, block: usize) -> bool {
        self.winners.contains_key(&block)
    }

    /// Whether other contents than these have won for a block.
    pub(crate) fn rejects(&self, block: usize, bytes: &[u8]) -> bool {
        self.winners.get(&block).is_some_and(|winner| *winner != hash_of(bytes))
    }
}

/// A vote on those blocks of the local copy whose checksums prove nothing (`primary::confirm`).
#[derive(Clone)]
pub(crate) struct Confirmation {
    pub(crate) object: ObjectId,
    pub(crate) mask: u32,
    version: Version,
    waiting: Vec<SliceId>,
    /// Each copy's `block_hashes`, the local one's first.
    ballots: Vec<Vec<u8>>,
    has_failed: bool,
}

pub(crate) enum ConfirmationOutcome {
    Confirmed,
    /// Some local block has lost.
    Outvoted(ContentVote),
    /// The blocks of this mask have no winner, and the other local ones have won.
    Tied(u32),
    /// A member could not answer now, and its vote might change the outcome.
    Incomplete,
}

impl Confirmation {
    /// Returns `None` if there is nothing to vote on, or no other holder.
    pub(crate) fn new(
        object: ObjectId,
        version: Version,
        local: &PackedBlocks,
        holders: impl Iterator<Item = SliceId>,
    ) -> Option<Self> {
        let mask = local.unproven();
        if mask == 0 {
            return None;
        }

        let waiting: Vec<SliceId> = holders.collect();
        if waiting.is_empty() {
            return None;
        }

        let own = blocks(mask).filter_map(|block| local.get(block)).flat_map(|(bytes, _)| hash_of(bytes));
        Some(Self { object, mask, version, waiting, ballots: vec![own.collect()], has_failed: false })
    }

    pub(crate) fn awaits(&self, slice: SliceId) -> bool {
        self.waiting.contains(&slice)
    }

    /// Takes the payload of a `SubVerifyReply`. A copy of another version abstains.
    pub(crate) fn record_summary(&mut self, slice: SliceId, summary: &[u8]) {
        if let Some((entry, hashes)) = summary.split_at_checked(VerifyEntry::BYTES)
            && VerifyEntry::decode(entry).is_some_and(|entry| entry.version == self.version)
        {
            self.ballots.push(hashes.to_vec());
        }
        self.waiting.retain(|waiting| *waiting != slice);
    }

    pub(crate) fn record_abstention(&mut self, slice: SliceId) {
        self.record_summary(slice, &[]);
    }

    pub(crate) fn record_failure(&mut self) {
        self.has_failed = true;
    }

    /// `None` while answers are awaited.
    pub(crate) fn outcome(&self) -> Option<ConfirmationOutcome> {
        const LOCAL_BALLOT: usize = 0;

        if self.has_failed {
            return Some(ConfirmationOutcome::Incomplete);
        }
        if !self.waiting.is_empty() {
            return None;
        }

        let vote = ContentVote::count(self.mask, self.ballots.iter().map(Vec::as_slice).enumerate());
        Some(match vote.dissenters.get(&LOCAL_BALLOT).copied() {
            None => ConfirmationOutcome::Confirmed,
            Some(mask) if blocks(mask).any(|block| vote.has_winner_for(block)) => {
                ConfirmationOutcome::Outvoted(vote)
            }
            Some(mask) => ConfirmationOutcome::Tied(mask),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A vote on block 3. `None` is a member that sends no hashes.
    fn vote(fills: &[Option<u8>]) -> ContentVote {
        let hashes_of =
            |fill: &Option<u8>| fill.map(|fill| block_hashes(&[fill; BLOCK_BYTES])).unwrap_or_default();
        let hashes: Vec<Vec<u8>> = fills.iter().map(hashes_of).collect();
        ContentVote::count(1 << 3, hashes.iter().map(Vec::as_slice).enumerate())
    }

    #[test]
    fn members_without_hashes_abstain() {
        assert_eq!(vote(&[Some(1), None, None]).dissenters().count(), 0);
        assert_eq!(vote(&[Some(1), None, Some(2)]).dissenters().count(), 2);
        assert!(vote(&[Some(1), None, Some(2), Some(1)]).dissenters().eq([(2, 1 << 3)]));
    }

    #[test]
    fn two_against_two_is_a_tie() {
        let vote = vote(&[1, 2, 2, 1].map(Some));
        assert_eq!(vote.dissenters().count(), 4);
        assert!(!vote.has_winners());
    }
}
