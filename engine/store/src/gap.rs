//! Where the chain of commits breaks: is that the log's end, or a gap in it?
//!
//! Each commit names its predecessor's block and carries a copy of its records (`commit::Carried`), so the successor of a bad
//! commit restores it. The successor is found backwards from the anchor. Past the anchor it is looked for in the blocks that follow
//! the bad one. Those also hold clients' data, which cannot pass for a commit because it lacks the slice's log key.
//!
//! *Limit:* damage is taken for a torn end if it hits a commit past the anchor, so one of the last second before a crash, and that
//! commit has no successor within `REACH_BLOCKS`.
//!
//! This has no I/O: the store and the offline check both feed it blocks.

use std::ops::Range;

use reactor::IOV_MAX;

use crate::commit::{self, Carried, CommitHeader, ExpectedCommit};
use crate::superblock::SliceSuper;

/// Blocks of the log read at a time: one read of 256 KiB, as each waits for the one before.
pub(crate) const WINDOW_BLOCKS: u64 = 64;
/// How far a successor lies from its predecessor, unless the log has jumped to another extent: behind the largest commit, and what
/// that may leave unused of its extent.
const REACH_BLOCKS: u64 = IOV_MAX as u64 + WINDOW_BLOCKS;

/// What a break in the chain is.
pub(crate) enum GapOutcome {
    /// Nothing shows that the commit was ever durable.
    End,
    /// The missing commit, made from what its successor carries.
    Restored(Vec<u8>),
    /// The log went on at least to this commit, and cannot be followed.
    Lost { last: u64 },
}

#[derive(Clone, Copy)]
enum Direction {
    /// Through the blocks after the break, up to this one.
    Forward { end: u64 },
    /// Along the chain, now at the commit `number`, from proof that commit `last` was durable.
    Backward { number: u64, last: u64 },
}

/// A search for the successor of a missing commit.
pub(crate) struct GapSearch {
    /// The missing commit, and its place.
    missing: ExpectedCommit,
    block: u64,
    /// The commit that the missing one has to carry.
    predecessor: Carried,
    superblock: SliceSuper,
    direction: Direction,
    /// The block to look at next.
    at: u64,
}

impl GapSearch {
    pub(crate) fn new(
        superblock: SliceSuper,
        missing: ExpectedCommit,
        block: u64,
        predecessor: Carried,
    ) -> Self {
        let anchor = superblock.anchor;
        let backward = |number, last| Direction::Backward { number, last };
        let (direction, at) = if missing.number < anchor.commit {
            (backward(anchor.commit, anchor.commit), anchor.block)
        } else if missing.number == anchor.commit {
            (backward(anchor.commit + 1, anchor.commit), anchor.next)
        } else if superblock.log_key == 0 && missing.number <= superblock.cut {
            // A release without anchors has seen the commit. Nothing carries it, so this search ends at its first block.
            (backward(missing.number, superblock.cut), block)
        } else {
            (Direction::Forward { end: superblock.device_of(block).end.min(block + REACH_BLOCKS) }, block)
        };
        Self { missing, block, predecessor, superblock, direction, at }
    }

    /// The block that `take` expects.
    pub(crate) fn wanted(&self) -> u64 {
        self.at
    }

    /// Whether the next block is known to be a commit.
    pub(crate) fn follows_chain(&self) -> bool {
        matches!(self.direction, Direction::Backward { .. })
    }

    /// The blocks that are best read together with the next one.
    pub(crate) fn window(&self) -> Range<u64> {
        match self.direction {
            Direction::Forward { end } => self.at..end.min(self.at + WINDOW_BLOCKS),
            Direction::Backward { .. } => {
                let end = self.at + 1;
                end.saturating_sub(WINDOW_BLOCKS).max(self.superblock.device_of(self.at).start)..end
            }
        }
    }

    /// Takes the next block, which is empty if it cannot be read. `None`: the search goes on.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> Option<GapOutcome> {
        let later = self.later_commit(bytes);
        match self.direction {
            Direction::Backward { number, last } => match later.filter(|header| header.number == number) {
                Some(header) => self.step_back(&header, bytes, last),
                None => Some(GapOutcome::Lost { last }),
            },
            Direction::Forward { end } => {
                // Up to the cut it may be left over from a torn end.
                if let Some(header) = later.filter(|header| header.number > self.missing.cut) {
                    if header.durable >= self.missing.number {
                        return self.step_back(&header, bytes, header.durable);
                    }
                    // Both were in flight together, and may have been acknowledged since. Replay verifies their data.
                    if let Some(restored) = self.restore(&header, bytes) {
                        return Some(GapOutcome::Restored(restored));
                    }
                }
                self.at += 1;
                (self.at >= end).then_some(GapOutcome::End)
            }
        }
    }

    fn later_commit(&self, bytes: &[u8]) -> Option<CommitHeader> {
        let number = commit::decode(bytes)?.number;
        let is_later = number > self.missing.number && commit::log_key(bytes) == self.superblock.log_key;
        ExpectedCommit { number, ..self.missing }.accepts(bytes).filter(|_| is_later)
    }

    fn step_back(&mut self, header: &CommitHeader, bytes: &[u8], last: u64) -> Option<GapOutcome> {
        if let Some(restored) = self.restore(header, bytes) {
            return Some(GapOutcome::Restored(restored));
        }

        let Some(carried) =
            Carried::in_successor(bytes).filter(|carried| carried.block < self.missing.blocks)
        else {
            return Some(GapOutcome::Lost { last });
        };
        self.at = carried.block;
        self.direction = Direction::Backward { number: header.number - 1, last };
        None
    }

    /// The missing commit, if the one at hand is its successor.
    fn restore(&self, successor: &CommitHeader, bytes: &[u8]) -> Option<Vec<u8>> {
        let ExpectedCommit { number, cut, incarnation, .. } = self.missing;
        let carried = Carried::in_successor(bytes)?;
        if successor.number != number + 1 || carried.block != self.block {
            return None;
        }

        let header = CommitHeader {
            number,
            // Up to the cut any earlier incarnation will do.
            incarnation: incarnation.saturating_sub(u64::from(number <= cut)),
            next: self.at,
            durable: successor.durable.min(number - 1),
            ..*successor
        };

        let restored = carried.restore(header, &self.predecessor, self.superblock.log_key);
        self.missing.accepts_with_records(&restored).map(|_| restored)
    }
}
