//! What a primary knows of the other acting members of its PG.
//!
//! # Invariants
//!
//! - A member keeps its index for the whole epoch, and there are at most `MEMBERS_MAX`.
//! - Once a member is compared, it equals the primary except in `missing`, in the changes in flight, and in the objects that its
//!   `backfill` has not compared. None of those is in `missing`.
//! - A member with a `backfill` is not promotable.
//! - `desync` only gets worse within an epoch, and `was_ever_announced` is never cleared.

use super::backfill::{Backfill, BackfillStage};
use super::late::LateMember;
use crate::member_set::{MEMBERS_MAX, MemberSet};
use crate::msg::Member;
use engine_store::{Digests, Presence, bucket_of, digest_of};
use reactor::Mono;
use reactor::invariant::holds;
use std::collections::BTreeMap;
use std::ops::{Bound, Deref, DerefMut};
use wire::layers::Ended;
use wire::shard::Position;
use wire::{FrameKind, Header, NodeId, ObjectId, OriginEntry, Revision, SessionId, SliceId, Status};

/// Whether a member takes sub-operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum MemberLink {
    /// Not connected, or not asked yet.
    #[default]
    Down,
    /// `Activate` is in flight.
    Activating,
    /// The member has promised this epoch.
    Up,
}

/// How far a member's objects have been compared with the primary's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Comparison {
    #[default]
    Needed,
    /// The member is asked for its digests.
    Digests,
    /// It is asked for objects of the primary's history, which continues at `next`.
    Lookup { next: usize },
    /// It is asked for its own history.
    History,
    /// It is asked for a page of its objects.
    Listing(PagePosition),
    /// The PG need not wait for it. Its `backfill` may have objects left to compare.
    Done,
}

/// The cursor of the request for a member's history. No page has it.
pub(crate) const HISTORY_CURSOR: u32 = u32::MAX;

impl Comparison {
    /// Whether this is the reply to its request.
    pub(crate) fn awaits(self, reply: &Header) -> bool {
        let (kind, cursor) = match self {
            Self::Needed | Self::Done => return false,
            Self::Digests => return reply.kind == FrameKind::SubDigestsReply,
            Self::Lookup { next } => (FrameKind::SubLookupReply, next as u32),
            Self::History => (FrameKind::ListReply, HISTORY_CURSOR),
            Self::Listing(page) => (FrameKind::ListReply, page.cursor),
        };

        // A refusal does not repeat the cursor.
        reply.kind == kind && (reply.answered_cursor() == u64::from(cursor) || reply.status != Status::Ok)
    }
}

/// Where a page of a member's objects begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PagePosition {
    /// The number of the request. A member that lists in no order takes it for a slot.
    pub(crate) cursor: u32,
    pub(crate) from: ObjectId,
}

/// Whether a member has the primary's dedup log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DedupSync {
    /// Its process is younger than some of the changes.
    #[default]
    Incomplete,
    Sent,
    Complete,
}

/// Why a member cannot follow this epoch. The later variant is the worse one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Desync {
    /// It lacks changes, and can be recovered.
    Behind,
    /// Its store has failed.
    Failed,
}

/// The state in which a member has an object (`engine_store::digest_of`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StateHash(pub(crate) u64);

impl StateHash {
    /// The member's state is absent or unknown, so it needs the whole object.
    pub(crate) const NOTHING: Self = Self(0);
}

/// The objects in which a member differs from the primary, and what it has of each.
pub(crate) type MissingObjects = BTreeMap<ObjectId, StateHash>;

/// What the seals (`crate::sealed`) since a member's last promise have said. Changes are counted by `Op::seq`.
#[derive(Debug, Default)]
pub(crate) struct SentSeals {
    revision: Revision,
    /// The last change that had begun at the promise, or at the last seal that said which have ended.
    begun_seq: u64,
    /// That seal said that all had ended, and recovery has brought the member nothing since.
    is_quiet: bool,
}

impl SentSeals {
    pub(crate) fn at_promise(seq: u64) -> Self {
        Self { begun_seq: seq, ..Self::default() }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether the member knows that all changes up to `seq` have ended.
    pub(crate) fn is_quiet_at(&self, seq: u64) -> bool {
        self.is_quiet && self.begun_seq == seq
    }

    /// Which changes the next seal may call ended.
    pub(crate) fn ended(&self, oldest_in_flight: Option<u64>) -> Option<Ended> {
        match oldest_in_flight {
            None => Some(Ended::All),
            Some(oldest) => (oldest > self.begun_seq).then_some(Ended::Earlier),
        }
    }

    pub(crate) fn record_seal(&mut self, revision: Revision, ended: Option<Ended>, seq: u64) {
        self.revision = revision;
        if let Some(ended) = ended {
            self.begun_seq = seq;
            self.is_quiet = ended == Ended::All;
        }
    }

    /// The member counts a push as a change, and needs another seal to learn of its end.
    pub(crate) fn record_push(&mut self) {
        self.is_quiet = false;
    }
}

/// Another member of a PG, as its primary sees it.
#[derive(Debug, Default)]
pub(crate) struct MemberState {
    // From the PG's record.
    pub(crate) slice: SliceId,
    pub(crate) node: NodeId,
    /// Index into the core's peers.
    pub(crate) peer: usize,
    pub(crate) in_sync: bool,
    /// Its shard, in a coded pool.
    pub(crate) position: Position,

    // From its last promise.
    pub(crate) link: MemberLink,
    pub(crate) process: Option<SessionId>,
    pub(crate) seals: SentSeals,
    pub(crate) dedup: DedupSync,
    /// In a coded pool, its dedup log, until it has been compared.
    pub(crate) origins: Vec<OriginEntry>,
    /// It holds winners of divergences, so its promise is to bring its dedup log.
    pub(crate) supplies_origins: bool,

    // From comparing.
    pub(crate) comparison: Comparison,
    /// Its digests, unless they prove nothing.
    digests: Option<Box<Digests>>,
    /// It holds nothing of the PG.
    pub(crate) is_empty_copy: bool,
    /// Its digests XOR the primary's, without what is known to be missing.
    digest_diff: Vec<u64>,
    /// The objects of `Comparison::Lookup`.
    pub(crate) lookups: Vec<ObjectId>,
    /// The mask of digest buckets for `Comparison::Listing`.
    pub(crate) listed_buckets: u64,
    pub(crate) missing: MissingObjects,
    /// By how many changes those objects differ, at most (`primary::in_flight`).
    pub(crate) distance: u32,
    /// It lacks more changes of some object than are in flight.
    pub(crate) lacks_confirmed: bool,
    /// Some object is older there than on the primary.
    pub(crate) lags: bool,
    /// It lagged when the primary began to serve, although the record calls it in sync.
    pub(crate) lagged_at_start: bool,
    pub(crate) late: LateMember,
    pub(crate) backfill: Option<Box<Backfill>>,
    /// A survey has found forgotten writes on it, so the PG waits for its next comparison.
    pub(crate) is_suspected: bool,

    // For recovery.
    /// The object that the background has recovered last.
    recovery_cursor: Option<ObjectId>,
    /// Background recovery pauses until then after a failure.
    recovery_paused_until: Mono,
    /// Its slice has no room for what recovery brings in the background.
    pub(crate) is_too_full: bool,
    /// Its slice has no room even for an object that a client's change needs there.
    pub(crate) is_out_of_space: bool,

    // What the control core has been sent.
    desync: Option<Desync>,
    /// It was reported as caught up in this tick.
    is_announced: bool,
    /// It was reported as caught up under this epoch.
    was_ever_announced: bool,
}

impl MemberState {
    /// An acting member of a record, of whose objects nothing is known.
    pub(crate) fn new(member: &Member, peer: usize, record: &placement::PgRecord) -> Self {
        Self {
            slice: member.slice,
            node: member.node,
            peer,
            in_sync: record.in_sync.contains(&member.slice),
            position: record.positions.get(&member.slice).copied().unwrap_or_default(),
            ..Self::default()
        }
    }

    #[inline]
    pub(crate) fn is_up(&self) -> bool {
        self.link == MemberLink::Up
    }

    pub(crate) fn is_compared(&self) -> bool {
        self.comparison == Comparison::Done
    }

    /// Whether it differs from the primary only by changes in flight.
    #[inline]
    pub(crate) fn is_level(&self) -> bool {
        self.is_compared() && self.missing.is_empty() && self.backfill.is_none()
    }

    pub(crate) fn backfill_stage(&self) -> Option<BackfillStage> {
        self.backfill.as_deref().map(Backfill::stage)
    }

    /// Whether the PG continues without its promise.
    pub(crate) fn is_counting(&self) -> bool {
        self.backfill_stage() == Some(BackfillStage::Counting)
    }

    /// Whether it is still open if it has writes that the others have forgotten.
    pub(crate) fn awaits_judgement(&self) -> bool {
        self.backfill.as_deref().is_some_and(|backfill| !backfill.is_judged())
    }

    /// Whether it has promised the epoch and is compared.
    pub(crate) fn is_peered(&self) -> bool {
        self.is_up() && self.is_compared()
    }

    /// Whether it could become primary. The record may call it in sync before this core learns of that.
    #[inline]
    pub(crate) fn is_promotable(&self) -> bool {
        self.in_sync || self.was_ever_announced
    }

    /// Whether its blocks may be wrong even where its versions are right.
    pub(crate) fn is_untrusted(&self, record: &placement::PgRecord) -> bool {
        record.untrusted.contains(&self.slice) && !self.is_promotable()
    }

    /// Whether it has all of the primary's objects, and its dedup log.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_level() && self.desync.is_none() && self.dedup == DedupSync::Complete
    }

    /// Whether it lacks an object, or may do so.
    #[inline]
    pub(crate) fn lacks(&self, object: ObjectId) -> bool {
        self.is_known_to_lack(object) || self.is_uncompared(object)
    }

    #[inline]
    fn is_known_to_lack(&self, object: ObjectId) -> bool {
        !self.missing.is_empty() && self.missing.contains_key(&object)
    }

    #[inline]
    pub(crate) fn is_uncompared(&self, object: ObjectId) -> bool {
        self.backfill.as_deref().is_some_and(|backfill| backfill.is_uncompared(object))
    }

    /// Whether its state of an object is, or may turn out to be, a forgotten write.
    pub(crate) fn keeps(&self, object: ObjectId) -> bool {
        self.late.keeps(object)
            || self.backfill.as_deref().is_some_and(|backfill| backfill.awaits_judgement(object))
    }

    /// How many objects it lacks. During a backfill that is an estimate, and never zero.
    fn missing_objects(&self) -> u64 {
        let known = self.missing.len() as u64;
        self.backfill.as_deref().map_or(known, |backfill| (known + backfill.differences).max(1))
    }

    /// The state in which it has an object that it lacks.
    pub(crate) fn stale_state(&self, object: ObjectId) -> StateHash {
        self.missing.get(&object).copied().unwrap_or(StateHash::NOTHING)
    }

    pub(crate) fn mark_wholly_missing(&mut self, object: ObjectId) {
        self.missing.insert(object, StateHash::NOTHING);
    }

    pub(crate) fn add_distance(&mut self, changes: u64) {
        self.distance = self.distance.saturating_add(u32::try_from(changes).unwrap_or(u32::MAX));
    }

    /// Forgets the last comparison. Returns its result, which may be too large to free in one step.
    pub(crate) fn start_comparison(&mut self) -> MissingObjects {
        self.comparison = Comparison::Digests;
        self.lacks_confirmed = false;
        self.lags = false;
        self.distance = 0;
        self.digests = None;
        self.digest_diff.clear();
        self.backfill = None;
        std::mem::take(&mut self.missing)
    }

    pub(crate) fn compare_digests(&mut self, own: &Digests, theirs: &Digests) {
        self.digest_diff = own.iter().zip(theirs).map(|(own, theirs)| own ^ theirs).collect();
        self.digests = Some(Box::new(*theirs));
    }

    pub(crate) fn take_digests(&mut self) -> Option<Box<Digests>> {
        self.digests.take()
    }

    /// Moves a difference from the digests into `missing`. `in_flight` counts the object's changes that the member may lack.
    pub(crate) fn compare_object(
        &mut self,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
        in_flight: u64,
    ) {
        if own == theirs {
            return;
        }

        let changes = |presence: Presence| presence.version().map_or(0, |version| version.counter);
        self.lacks_confirmed |= changes(own).saturating_sub(changes(theirs)) > in_flight;

        let their_digest = digest_of(object, theirs);
        let is_new = self.missing.insert(object, StateHash(their_digest)).is_none();
        // There are no digests where stray shards make them useless.
        if is_new && let Some(digest) = self.digest_diff.get_mut(bucket_of(object)) {
            *digest ^= digest_of(object, own) ^ their_digest;
        }
    }

    /// The mask of buckets whose digests differ by more than what is known to be missing.
    pub(crate) fn unexplained_buckets(&self) -> u64 {
        let differing = self.digest_diff.iter().enumerate().filter(|(_, digest)| **digest != 0);
        differing.fold(0, |mask, (bucket, _)| mask | (1 << bucket))
    }

    pub(crate) fn finish_comparison(&mut self) {
        self.comparison = Comparison::Done;
        self.digests = None;
        self.digest_diff = Vec::new();
        self.lookups = Vec::new();
    }

    /// Whether it takes the objects that it lacks.
    pub(crate) fn has_room(&self) -> bool {
        !self.is_too_full && !self.is_out_of_space
    }

    pub(crate) fn pause_recovery(&mut self, until: Mono) {
        self.recovery_paused_until = self.recovery_paused_until.max(until);
    }

    /// Moves on to the next missing object that is due, and wraps round at the end.
    pub(crate) fn advance_recovery(
        &mut self,
        now: Mono,
        is_due: impl Fn(&ObjectId) -> bool,
    ) -> Option<ObjectId> {
        if !self.is_up() || self.missing.is_empty() || now < self.recovery_paused_until {
            return None;
        }

        let start = self.recovery_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let candidates = self.missing.range((start, Bound::Unbounded)).chain(&self.missing);
        let next =
            candidates.map(|(object, _)| *object).find(|object| !self.late.keeps(*object) && is_due(object));

        // Objects that fail again and again must not hold up the windows after them.
        let has_wrapped = next.is_none() || next <= self.recovery_cursor;
        if has_wrapped && let Some(backfill) = self.backfill.as_deref_mut() {
            backfill.has_tried_all = true;
        }

        self.recovery_cursor = next;
        next
    }

    pub(crate) fn desync(&self) -> Option<Desync> {
        self.desync
    }

    /// Returns whether the reason is worse than any before.
    pub(crate) fn raise_desync(&mut self, reason: Desync) -> bool {
        let is_worse = Some(reason) > self.desync;
        if is_worse {
            self.desync = Some(reason);
        }
        is_worse
    }

    /// Whether it has caught up, and the control core has yet to be sent that.
    pub(crate) fn needs_announcing(&self) -> bool {
        !self.in_sync && !self.is_announced && self.is_up() && self.is_complete()
    }

    pub(crate) fn mark_announced(&mut self) {
        holds(self.is_complete());
        self.is_announced = true;
        self.was_ever_announced = true;
    }

    /// Lets the reports about this member be sent again, in case they were lost.
    pub(crate) fn expire_reports(&mut self) {
        self.is_announced = false;
    }

    /// Takes over the comparison from the same member's state in the previous epoch. Returns false if that cannot be trusted.
    pub(crate) fn inherit(&mut self, previous: &mut Self, is_merged: bool) -> bool {
        self.is_suspected = previous.is_suspected && !previous.is_level();
        let must_be_complete = self.in_sync || is_merged || self.is_suspected;
        if !previous.is_compared()
            || previous.desync.is_some()
            || (previous.backfill.is_some() && must_be_complete)
        {
            return false;
        }

        self.comparison = Comparison::Done;
        self.missing = std::mem::take(&mut previous.missing);
        self.late = std::mem::take(&mut previous.late);
        self.backfill = previous.backfill.take();
        self.distance = previous.distance;
        self.process = previous.process;
        self.lagged_at_start = previous.lagged_at_start;
        true
    }
}

/// The acting members other than the primary, by index.
#[derive(Default)]
pub(crate) struct Members(Vec<MemberState>);

impl Members {
    pub(crate) fn new(members: Vec<MemberState>) -> Self {
        holds(members.len() <= MEMBERS_MAX);
        Self(members)
    }

    /// `None` for the sender of a late reply that no longer acts.
    #[inline]
    pub(crate) fn index_of(&self, slice: SliceId) -> Option<usize> {
        self.0.iter().position(|member| member.slice == slice)
    }

    #[inline]
    pub(crate) fn all(&self) -> MemberSet {
        MemberSet::first(self.0.len())
    }

    #[inline]
    pub(crate) fn select(&self, is_wanted: impl Fn(&MemberState) -> bool) -> MemberSet {
        let mut set = MemberSet::EMPTY;
        for (index, member) in self.0.iter().enumerate() {
            if is_wanted(member) {
                set.insert(index);
            }
        }
        set
    }

    #[inline]
    pub(crate) fn among(&self, set: MemberSet) -> impl Iterator<Item = &MemberState> {
        set.iter().map_while(|index| self.0.get(index))
    }

    pub(crate) fn lacking(&self, object: ObjectId) -> MemberSet {
        self.select(|member| member.lacks(object))
    }

    pub(crate) fn known_to_lack(&self, object: ObjectId) -> MemberSet {
        self.select(|member| member.is_known_to_lack(object))
    }

    pub(crate) fn uncompared(&self, object: ObjectId) -> MemberSet {
        self.select(|member| member.is_uncompared(object))
    }

    pub(crate) fn promotable(&self) -> MemberSet {
        self.select(MemberState::is_promotable)
    }

    #[inline]
    pub(crate) fn any_promotable(&self, set: MemberSet) -> bool {
        self.among(set).any(MemberState::is_promotable)
    }

    /// The copies of objects that are still to be recovered.
    pub(crate) fn missing_copies(&self) -> u64 {
        self.0.iter().map(MemberState::missing_objects).sum()
    }
}

impl Deref for Members {
    type Target = [MemberState];

    #[inline(always)]
    fn deref(&self) -> &[MemberState] {
        &self.0
    }
}

impl DerefMut for Members {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [MemberState] {
        &mut self.0
    }
}
