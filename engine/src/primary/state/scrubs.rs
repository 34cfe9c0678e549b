//! The scrubs of a PG, and their checks of single objects. `primary::scrub` has the rules.
//!
//! # Invariants
//!
//! - There is at most one run of each depth. Only the first one runs, and all checks are its own.
//! - A run ends only after all lists, with an empty queue.
//! - A check asks once, and takes at most one answer from each copy.

use super::backfill::first_key;
use super::members::PagePosition;
use crate::config::SCRUB_PIECE_BLOCKS;
use crate::member_set::{MemberSet, OWN};
use crate::msg::ScrubReport;
use crate::op::range_mask;
use crate::slab::{Key, Owned, Slab};
use crate::stripe::ALL_BLOCKS;
use placement::ScrubDepth;
use reactor::invariant::{holds, impossible};
use std::collections::VecDeque;
use wire::{Holds, OBJECT_BLOCKS, ObjectId, PgId, PoolId, Status, VerifyEntry};

/// How much of an object one check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScrubUnit {
    /// `SCRUB_PIECE_BLOCKS`, so that writers wait only briefly.
    Piece,
    /// All of it: a shard is small anyway, and on a hard disk a seek costs more than the bytes.
    Object,
}

/// The part of an object that one check covers.
#[derive(Clone, Copy)]
pub(crate) struct ScrubPiece {
    pub(crate) object: ObjectId,
    first_block: u32,
}

impl ScrubPiece {
    pub(crate) fn is_first(self) -> bool {
        self.first_block == 0
    }
}

/// A page of a member's list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MemberPage {
    pub(crate) member: usize,
    pub(crate) position: PagePosition,
}

/// Where a run finds further objects: first on the primary, then on each member those that the primary lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScrubSource {
    Own {
        from: ObjectId,
    },
    Member(MemberPage),
    /// The page has been requested.
    Awaited(MemberPage),
    Exhausted,
}

/// One scrub of the whole PG.
pub(crate) struct ScrubRun {
    pool: PoolId,
    depth: ScrubDepth,
    unit: ScrubUnit,
    source: ScrubSource,
    /// The pieces to check, of at most one page of objects.
    queue: VecDeque<ScrubPiece>,
    objects: u64,
    errors: u64,
    /// The last object with an error, whose other pieces do not count again.
    last_bad: Option<ObjectId>,
}

impl ScrubRun {
    pub(crate) fn source(&self) -> ScrubSource {
        self.source
    }

    pub(crate) fn pop_piece(&mut self) -> Option<ScrubPiece> {
        self.queue.pop_front()
    }

    pub(crate) fn requeue(&mut self, piece: ScrubPiece) {
        self.queue.push_back(piece);
    }

    /// Queues the objects of the source's page. The last page of a list has no `next` one.
    pub(crate) fn add_page(&mut self, objects: impl Iterator<Item = ObjectId>, next: Option<PagePosition>) {
        self.queue.extend(objects.map(|object| ScrubPiece { object, first_block: 0 }));

        let Some(position) = next else { return self.end_list() };
        self.source = match self.source {
            ScrubSource::Awaited(page) => ScrubSource::Member(MemberPage { position, ..page }),
            source => {
                holds(matches!(source, ScrubSource::Own { .. }));
                ScrubSource::Own { from: position.from }
            }
        };
    }

    /// Continues with the next member's list.
    pub(crate) fn end_list(&mut self) {
        let member = match self.source {
            ScrubSource::Own { .. } => 0,
            ScrubSource::Member(page) | ScrubSource::Awaited(page) => page.member + 1,
            ScrubSource::Exhausted => return impossible(),
        };
        let position = PagePosition { cursor: 0, from: first_key(self.pool) };
        self.source = ScrubSource::Member(MemberPage { member, position });
    }

    pub(crate) fn end_all_lists(&mut self) {
        self.source = ScrubSource::Exhausted;
    }

    pub(crate) fn await_page(&mut self, page: MemberPage) {
        holds(self.source == ScrubSource::Member(page));
        self.source = ScrubSource::Awaited(page);
    }

    /// Has a page requested again if it is awaited from this member, whose connection was lost.
    pub(crate) fn retry_page(&mut self, member: usize) {
        if let ScrubSource::Awaited(page) = self.source
            && page.member == member
        {
            self.source = ScrubSource::Member(page);
        }
    }

    fn blocks_from(&self, first_block: u32) -> u32 {
        match self.unit {
            ScrubUnit::Piece => range_mask(first_block, SCRUB_PIECE_BLOCKS as u16),
            ScrubUnit::Object => ALL_BLOCKS,
        }
    }

    pub(crate) fn new_check(&self, pg: Key, entry: Key, piece: ScrubPiece, seed: u64) -> ScrubCheck {
        ScrubCheck {
            pg,
            entry,
            piece,
            blocks: self.blocks_from(piece.first_block),
            seed,
            depth: self.depth,
            has_asked: false,
            waiting: MemberSet::EMPTY,
            is_incomplete: false,
            own: Ok(VerifyEntry::default()),
            reference: VerifyEntry::default(),
            members: Vec::new(),
            sums: Vec::new(),
        }
    }

    /// Counts a complete check, and puts the object's next piece with written blocks first.
    pub(crate) fn complete_piece(&mut self, check: &ScrubCheck) {
        self.objects += u64::from(check.piece.is_first());

        // The repair of a bad local copy reads the rest of it anyway.
        let Ok(own) = check.own else { return };
        if !check.is_deep() || self.unit == ScrubUnit::Object || own.holds != Holds::Object {
            return;
        }

        let next = (check.piece.first_block + SCRUB_PIECE_BLOCKS..OBJECT_BLOCKS as u32)
            .step_by(SCRUB_PIECE_BLOCKS as usize)
            .find(|first_block| own.mask & self.blocks_from(*first_block) != 0);
        if let Some(first_block) = next {
            self.queue.push_front(ScrubPiece { first_block, ..check.piece });
        }
    }

    pub(crate) fn count_bad_piece(&mut self, object: ObjectId) {
        if self.last_bad.replace(object) != Some(object) {
            self.errors += 1;
        }
    }

    pub(crate) fn count_uncheckable_object(&mut self) {
        self.errors += 1;
    }
}

/// What a copy holds, or why it is bad.
pub(crate) type CopyFinding = Result<VerifyEntry, Status>;

pub(crate) struct MemberFinding {
    pub(crate) member: usize,
    pub(crate) finding: CopyFinding,
}

/// The sums (`engine_erasure::Weights`) of a shard's rows, or the hashes (`vote`) of a copy's blocks.
pub(crate) struct CopySums {
    /// The member's index, or `OWN`.
    pub(crate) member: usize,
    pub(crate) bytes: Vec<u8>,
    /// The state that they are of.
    entry: VerifyEntry,
}

/// The comparison of all copies of one piece.
pub(crate) struct ScrubCheck {
    pub(crate) pg: Key,
    pub(crate) entry: Key,
    pub(crate) piece: ScrubPiece,
    /// The mask of the piece's blocks.
    pub(crate) blocks: u32,
    /// See `Header::scrub_seed`.
    pub(crate) seed: u64,
    depth: ScrubDepth,
    /// False while changes in flight drain.
    has_asked: bool,
    waiting: MemberSet,
    /// A member was too busy to read its copy.
    is_incomplete: bool,
    own: CopyFinding,
    /// The state of the local copy, even if that is bad.
    reference: VerifyEntry,
    members: Vec<MemberFinding>,
    sums: Vec<CopySums>,
}

impl ScrubCheck {
    pub(crate) fn is_deep(&self) -> bool {
        self.depth == ScrubDepth::Deep
    }

    pub(crate) fn has_asked(&self) -> bool {
        self.has_asked
    }

    pub(crate) fn awaits(&self, member: usize) -> bool {
        self.waiting.contains(member)
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub(crate) fn own(&self) -> CopyFinding {
        self.own
    }

    pub(crate) fn members(&self) -> &[MemberFinding] {
        &self.members
    }

    /// The sums of the copies that are in the local one's state. Others would not fit them.
    pub(crate) fn sums(&self) -> impl Iterator<Item = &CopySums> {
        self.sums.iter().filter(|sums| sums.entry == self.reference)
    }

    pub(crate) fn has_bad_copy(&self) -> bool {
        self.own.is_err() || self.members.iter().any(|member| member.finding.is_err())
    }

    /// Begins to wait for these copies. `indexed` is what the local store knows without reading.
    pub(crate) fn mark_asked(&mut self, copies: MemberSet, indexed: VerifyEntry) {
        holds(!self.has_asked);
        self.has_asked = true;
        self.waiting = copies;
        self.own = Ok(indexed);
        self.reference = indexed;
    }

    /// Records what a member, or `OWN`, holds.
    pub(crate) fn record_copy(&mut self, member: usize, entry: VerifyEntry, sums: Vec<u8>) {
        self.record(member, Ok(entry));
        self.sums.push(CopySums { member, bytes: sums, entry });
        if member == OWN {
            self.reference = entry;
        }
    }

    pub(crate) fn record_bad_copy(&mut self, member: usize, status: Status) {
        self.record(member, Err(status));
    }

    fn record(&mut self, member: usize, finding: CopyFinding) {
        if member == OWN {
            self.own = finding;
        } else {
            self.members.push(MemberFinding { member, finding });
        }
    }

    pub(crate) fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    /// Returns whether this answer was the last one.
    pub(crate) fn count_answer(&mut self, member: usize) -> bool {
        holds(self.awaits(member));
        self.waiting.remove(member);
        self.waiting.is_empty()
    }
}

#[derive(Default)]
pub(crate) struct Scrubs {
    runs: VecDeque<ScrubRun>,
    checks: Owned<ScrubCheck>,
}

impl Scrubs {
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(crate) fn running(&mut self) -> Option<&mut ScrubRun> {
        self.runs.front_mut()
    }

    /// Adds a run. Returns false if there is one of this depth already.
    pub(crate) fn request(&mut self, pool: PoolId, depth: ScrubDepth, unit: ScrubUnit) -> bool {
        if self.runs.iter().any(|run| run.depth == depth) {
            return false;
        }

        self.runs.push_back(ScrubRun {
            pool,
            depth,
            unit,
            source: ScrubSource::Own { from: first_key(pool) },
            queue: VecDeque::new(),
            objects: 0,
            errors: 0,
            last_bad: None,
        });
        true
    }

    pub(crate) fn finish_run(&mut self, pg: PgId) -> Option<ScrubReport> {
        let run = self.runs.pop_front()?;
        holds(run.source == ScrubSource::Exhausted && run.queue.is_empty());
        Some(ScrubReport { pg, depth: run.depth, objects: run.objects, errors: run.errors })
    }

    pub(crate) fn insert_check(&mut self, table: &mut Slab<ScrubCheck>, check: ScrubCheck) -> Key {
        self.checks.insert(table, check)
    }

    pub(crate) fn remove_check(&mut self, table: &mut Slab<ScrubCheck>, key: Key) -> Option<ScrubCheck> {
        self.checks.remove(table, key)
    }

    pub(crate) fn check_keys(&self, table: &Slab<ScrubCheck>) -> Vec<Key> {
        self.checks.keys(table)
    }

    /// Drops all runs. Returns their checks, whose objects are still locked.
    pub(crate) fn abandon(&mut self, table: &mut Slab<ScrubCheck>) -> Vec<ScrubCheck> {
        self.runs = VecDeque::new();
        self.check_keys(table).into_iter().filter_map(|key| self.remove_check(table, key)).collect()
    }
}
