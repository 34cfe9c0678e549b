//! How far a member has caught up while its PG serves. `primary::backfill` has the rules.
//!
//! # Invariants
//!
//! - The stage changes only along the arrows of `BackfillStage`, and within a stage the cursor only advances.
//! - An object of `compared_ahead` stays there while it is missing, or has an entry at the primary.
//! - At most one window, or one request for digests, and one lookup are awaited.

use crate::config::LOOKUP_OBJECTS;
use crate::primary::peering::{ALL_BUCKETS, differing_buckets, is_in};
use engine_store::Digests;
use reactor::invariant::holds;
use std::collections::BTreeSet;
use wire::{ImageId, ObjectId, PoolId};

/// ```text
///  Counting      Surveying ──► Copying ──► Verifying
///                    └───────► Suspected
/// ```
///
/// A member leaves `Counting` and `Suspected` by being compared from the beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BackfillStage {
    /// Its slice does not know yet what it holds, so it has not promised the epoch.
    Counting,
    /// The first pass looks for writes that the members in sync have forgotten, and changes nothing.
    Surveying,
    /// That pass has found some. The member is judged in the next epoch.
    Suspected,
    /// The second pass finds the objects to recover.
    Copying,
    /// That pass is at its end. Once nothing is missing, the digests have to agree.
    Verifying,
}

/// Objects that the member has been asked for out of turn.
#[derive(Debug)]
struct AwaitedLookup {
    number: u32,
    objects: Vec<ObjectId>,
}

#[derive(Debug)]
pub(crate) struct Backfill {
    stage: BackfillStage,
    /// The key at which the pass continues.
    cursor: ObjectId,
    /// The mask of the digest buckets that the pass compares.
    buckets: u64,
    /// While surveying, the member's digests, unless they prove nothing. While verifying, those that it should have.
    digests: Option<Box<Digests>>,

    /// The objects that were compared before the cursor came to them.
    compared_ahead: BTreeSet<ObjectId>,
    /// The objects that were looked up during the survey, and may hold forgotten writes.
    suspects: BTreeSet<ObjectId>,

    /// The differences that the survey has found, less those that have been found again.
    pub(crate) differences: u64,
    /// What the survey has found of `MemberState::distance`.
    pub(crate) distance: u64,
    /// The member holds objects beyond the last window.
    pub(crate) member_has_more: bool,
    /// Recovery has tried every missing object since the last window.
    pub(crate) has_tried_all: bool,

    last_number: u32,
    awaited_window: Option<u32>,
    awaited_lookup: Option<AwaitedLookup>,
    /// The objects for the next lookup.
    wanted: BTreeSet<ObjectId>,
}

/// The lowest key of a pool.
pub(crate) fn first_key(pool: PoolId) -> ObjectId {
    ObjectId { pool, image: ImageId(0), index: 0 }
}

impl Backfill {
    pub(crate) fn counting(pool: PoolId) -> Self {
        Self {
            stage: BackfillStage::Counting,
            cursor: first_key(pool),
            buckets: ALL_BUCKETS,
            digests: None,
            compared_ahead: BTreeSet::new(),
            suspects: BTreeSet::new(),
            differences: 0,
            distance: 0,
            member_has_more: true,
            has_tried_all: false,
            last_number: 0,
            awaited_window: None,
            awaited_lookup: None,
            wanted: BTreeSet::new(),
        }
    }

    pub(crate) fn surveying(pool: PoolId, own: &Digests, theirs: Option<Box<Digests>>) -> Self {
        let buckets = theirs.as_deref().map_or(ALL_BUCKETS, |theirs| differing_buckets(own, theirs));
        Self { stage: BackfillStage::Surveying, buckets, digests: theirs, ..Self::counting(pool) }
    }

    #[inline]
    pub(crate) fn stage(&self) -> BackfillStage {
        self.stage
    }

    pub(crate) fn cursor(&self) -> ObjectId {
        self.cursor
    }

    pub(crate) fn buckets(&self) -> u64 {
        self.buckets
    }

    /// Whether the member is known to have no forgotten writes.
    pub(crate) fn is_judged(&self) -> bool {
        matches!(self.stage, BackfillStage::Copying | BackfillStage::Verifying)
    }

    /// Whether nobody knows how the member's state of an object relates to the primary's.
    #[inline(never)]
    pub(crate) fn is_uncompared(&self, object: ObjectId) -> bool {
        let is_beyond_cursor = match self.stage {
            BackfillStage::Counting | BackfillStage::Surveying | BackfillStage::Suspected => true,
            BackfillStage::Copying => object >= self.cursor && is_in(object, self.buckets),
            BackfillStage::Verifying => false,
        };
        is_beyond_cursor && !self.compared_ahead.contains(&object)
    }

    /// Whether an object cannot be compared before the member is judged.
    pub(crate) fn awaits_judgement(&self, object: ObjectId) -> bool {
        match self.stage {
            BackfillStage::Counting | BackfillStage::Suspected => self.is_uncompared(object),
            BackfillStage::Surveying => self.suspects.contains(&object),
            BackfillStage::Copying | BackfillStage::Verifying => false,
        }
    }

    /// Whether an operation may be waiting for the end of the survey.
    pub(crate) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    pub(crate) fn advance(&mut self, cursor: ObjectId) {
        holds(cursor > self.cursor);
        self.cursor = cursor;
        self.has_tried_all = false;
    }

    #[track_caller]
    fn transition(&mut self, from: BackfillStage, to: BackfillStage) {
        holds(self.stage == from);
        self.stage = to;
        self.suspects.clear();
    }

    pub(crate) fn suspect(&mut self) {
        self.transition(BackfillStage::Surveying, BackfillStage::Suspected);
    }

    /// A bucket whose digest is still what the member had before the survey has not changed on either side.
    pub(crate) fn start_copying(&mut self, own: &Digests) {
        self.transition(BackfillStage::Surveying, BackfillStage::Copying);
        self.cursor = first_key(self.cursor.pool);
        if let Some(theirs) = self.digests.take() {
            self.buckets |= differing_buckets(own, &theirs);
        }
    }

    pub(crate) fn start_verifying(&mut self) {
        self.transition(BackfillStage::Copying, BackfillStage::Verifying);
        self.compared_ahead.clear();
        self.differences = 0;
    }

    pub(crate) fn expect_digests(&mut self, own: &Digests) {
        holds(self.stage == BackfillStage::Verifying);
        self.digests = Some(Box::new(*own));
    }

    pub(crate) fn are_expected(&self, theirs: &Digests) -> bool {
        self.digests.as_deref() == Some(theirs)
    }

    pub(crate) fn add_compared(&mut self, object: ObjectId) {
        self.compared_ahead.insert(object);
    }

    pub(crate) fn add_suspect(&mut self, object: ObjectId) {
        self.suspects.insert(object);
    }

    /// Forgets what lookups have shown of the objects that nothing works on. That bounds the two sets by the work in flight.
    pub(crate) fn evict_idle(&mut self, is_in_use: impl Fn(ObjectId) -> bool) {
        self.compared_ahead.retain(|object| is_in_use(*object));
        self.suspects.retain(|object| is_in_use(*object));
    }

    fn next_number(&mut self) -> u32 {
        self.last_number = self.last_number.wrapping_add(1);
        self.last_number
    }

    pub(crate) fn awaits_window(&self) -> bool {
        self.awaited_window.is_some()
    }

    /// Returns the number of the request for the next window, or for the digests.
    pub(crate) fn await_window(&mut self) -> u32 {
        holds(!self.awaits_window());
        let number = self.next_number();
        self.awaited_window = Some(number);
        number
    }

    /// Returns whether a reply with this number is the awaited one.
    pub(crate) fn accept_window(&mut self, number: u64) -> bool {
        self.awaited_window.take_if(|awaited| u64::from(*awaited) == number).is_some()
    }

    /// Queues an object for a lookup, unless that is done already.
    pub(crate) fn want(&mut self, object: ObjectId) {
        let is_asked = self.awaited_lookup.as_ref().is_some_and(|lookup| lookup.objects.contains(&object));
        if !is_asked {
            self.wanted.insert(object);
        }
    }

    /// Returns the number and the objects of the next lookup, if one is due.
    pub(crate) fn await_lookup(&mut self) -> Option<(u32, &[ObjectId])> {
        if self.awaited_lookup.is_some() || self.wanted.is_empty() {
            return None;
        }

        let number = self.next_number();
        let objects = std::iter::from_fn(|| self.wanted.pop_first()).take(LOOKUP_OBJECTS).collect();
        let lookup = self.awaited_lookup.insert(AwaitedLookup { number, objects });
        Some((number, &lookup.objects))
    }

    /// Returns the objects of the awaited lookup, if it has this number.
    pub(crate) fn accept_lookup(&mut self, number: u64) -> Option<Vec<ObjectId>> {
        let lookup = self.awaited_lookup.take_if(|lookup| u64::from(lookup.number) == number)?;
        Some(lookup.objects)
    }

    /// The member has promised again, so the open requests may be lost.
    pub(crate) fn forget_requests(&mut self) {
        self.awaited_window = None;
        if let Some(lookup) = self.awaited_lookup.take() {
            self.wanted.extend(lookup.objects);
        }
    }
}
