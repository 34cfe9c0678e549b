//! Where the chain of commits breaks: is that the log's end, or a gap in it?
//!
//! Each commit carries a copy of its predecessor's records (`commit::Carried`), and lies far from it (`lanes`). So the successor of a bad
//! commit restores it. It is looked for in this order:
//!
//! 1. Where the commit before the bad one has announced it.
//! 2. Up to the anchor, backwards from there. A commit names the two before it, so this steps over other bad ones.
//! 3. Past the anchor, in the blocks that follow the bad one. That finds the successor in the log of an earlier release, or else a later
//!    commit of the same lane, from which the search goes backwards.
//!
//! Clients' data cannot pass for a commit, because it lacks the slice's log key.
//!
//! *Limit:* damage is taken for a torn end if it hits a commit past the anchor, so one of the last second before a crash, and no later
//! commit is found.
//!
//! This has no I/O: the store and the offline check both feed it blocks.

use std::ops::Range;

use reactor::IOV_MAX;

use crate::commit::{self, Carried, CommitHeader, ExpectedCommit};
use crate::superblock::{SUPER_COPIES, SliceSuper};

/// Blocks of the log read at a time: one read of 256 KiB, as each waits for the one before.
pub(crate) const WINDOW_BLOCKS: u64 = 64;
/// How far apart two commits of one lane lie, unless that has jumped to another extent: behind the largest commit, and what
/// that may leave unused of its extent.
const REACH_BLOCKS: u64 = IOV_MAX as u64 + WINDOW_BLOCKS;

/// What a break in the chain is.
pub(crate) enum GapOutcome {
    /// Nothing shows that the commit was ever durable.
    End,
    /// The missing commit, made from what its successor carries.
    Restored(Vec<u8>),
    /// The log continued at least to this commit, and cannot be followed.
    Lost { last: u64 },
}

/// A commit, and where it should be.
#[derive(Clone, Copy)]
struct Link {
    number: u64,
    block: u64,
}

#[derive(Clone, Copy)]
enum Direction {
    /// At the block that was announced for the successor.
    Announced,
    /// Through the blocks after the break, up to this one.
    Forward { end: u64 },
    /// Along the chain, now at the commit `number`, from proof that commit `last` was durable. `bypass` leads on if this one is bad.
    Backward { number: u64, last: u64, bypass: Option<Link> },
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
    /// `announced` is the block that the successor is expected at, or 0.
    pub(crate) fn new(
        superblock: SliceSuper,
        missing: ExpectedCommit,
        block: u64,
        announced: u64,
        predecessor: Carried,
    ) -> Self {
        let mut search =
            Self { missing, block, predecessor, superblock, direction: Direction::Announced, at: announced };
        if !search.is_inside(announced) {
            search.search_unannounced();
        }
        search
    }

    fn is_inside(&self, block: u64) -> bool {
        (SUPER_COPIES..self.missing.blocks).contains(&block)
    }

    fn search_unannounced(&mut self) {
        let SliceSuper { anchor, cut, log_key, .. } = self.superblock;
        let number = self.missing.number;
        let after_anchor = Link { number: anchor.commit + 1, block: anchor.next };

        if number < anchor.commit {
            self.go_back(
                Link { number: anchor.commit, block: anchor.block },
                Some(after_anchor),
                anchor.commit,
            );
        } else if number == anchor.commit {
            self.go_back(after_anchor, None, anchor.commit);
        } else if log_key == 0 && number <= cut {
            // A release without anchors has seen the commit. Nothing carries it, so this search ends at its first block.
            self.go_back(Link { number, block: self.block }, None, cut);
        } else {
            let end = self.superblock.device_of(self.block).end.min(self.block + REACH_BLOCKS);
            self.direction = Direction::Forward { end };
            self.at = self.block;
        }
    }

    fn go_back(&mut self, to: Link, bypass: Option<Link>, last: u64) {
        let bypass = bypass.filter(|link| link.number > self.missing.number && self.is_inside(link.block));
        self.direction = Direction::Backward { number: to.number, last, bypass };
        self.at = to.block;
    }

    /// The block that `take` expects.
    pub(crate) fn wanted(&self) -> u64 {
        self.at
    }

    /// Whether the next block is one that the chain names.
    pub(crate) fn follows_chain(&self) -> bool {
        !matches!(self.direction, Direction::Forward { .. })
    }

    /// The blocks that are best read together with the next one.
    pub(crate) fn window(&self) -> Range<u64> {
        match self.direction {
            Direction::Announced => {
                self.at..self.superblock.device_of(self.at).end.min(self.at + WINDOW_BLOCKS)
            }
            Direction::Forward { end } => self.at..end.min(self.at + WINDOW_BLOCKS),
            Direction::Backward { .. } => {
                let end = self.at + 1;
                end.saturating_sub(WINDOW_BLOCKS).max(self.superblock.device_of(self.at).start)..end
            }
        }
    }

    /// Takes the next block, which is empty if it cannot be read. `None`: the search continues.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> Option<GapOutcome> {
        let later = self.later_commit(bytes);
        if let Direction::Backward { number, last, bypass } = self.direction {
            if let Some(header) = later.filter(|header| header.number == number) {
                return self.step_back(&header, bytes, last);
            }

            let Some(bypass) = bypass else { return Some(GapOutcome::Lost { last }) };
            self.go_back(bypass, None, last);
            return None;
        }

        // Up to the cut a commit may be left over from a torn end. Only the way back from a later one proves that it is not.
        if let Some(header) = later.filter(|header| header.number > self.missing.cut) {
            if header.durable >= self.missing.number {
                return self.step_back(&header, bytes, header.durable.max(self.superblock.anchor.commit));
            }
            // Both were in flight together, and may have been acknowledged since. Replay verifies their data.
            if let Some(restored) = self.restore(&header, bytes) {
                return Some(GapOutcome::Restored(restored));
            }
        }

        let Direction::Forward { end } = self.direction else {
            self.search_unannounced();
            return None;
        };
        self.at += 1;
        (self.at >= end).then_some(GapOutcome::End)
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

        let bypass = Link { number: header.number - 2, block: carried.previous };
        self.go_back(Link { number: header.number - 1, block: carried.block }, Some(bypass), last);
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
            after_next: successor.next,
            durable: successor.durable.min(number - 1),
            ..*successor
        };

        let restored = carried.restore(header, &self.predecessor, self.superblock.log_key);
        self.missing.accepts_with_records(&restored).map(|_| restored)
    }
}
