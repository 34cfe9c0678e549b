//! The order of operations on one object: which may start, and which wait.
//!
//! Changes start in the order of their arrival. Several may be in flight unless the object is coded, since stores and connections
//! keep their order. A read that arrives overtakes the waiters, unless its own blocks are uncertain.

use super::state::recoveries::RecoveryPriority;
use super::{MemberState, PgContext, Primary};
use crate::config::COPIES_BESIDE_RECOVERY_MIN;
use crate::member_set::MemberSet;
use crate::op::{ObjectEntry, ObjectLock, Op, OpKind, OpStage};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use reactor::invariant::OrBug;
use wire::frame::FLAG_BACKGROUND;
use wire::{Layer, ObjectId, Status};

/// Where an operation stands relative to the waiters of its object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueuePlace {
    Front,
    Back,
}

impl QueuePlace {
    #[inline]
    fn is_next(self, entry: &ObjectEntry) -> bool {
        self == Self::Front || entry.waiting.is_empty()
    }
}

impl Primary {
    /// Takes over a client's operation, and starts it or makes it wait.
    pub(super) fn on_admitted(&mut self, cx: &mut PgContext, key: Key) {
        let Some(op) = self.ops.adopt(&mut cx.shared.ops, key).or_bug() else { return };
        op.at = self.at;
        cx.shared.cluster_settings.holds.learn(&op.header);
        if op.header.is_stripe_query() {
            return self.answer_stripe_query(cx, key);
        }

        let kind = op.kind;
        let object = op.object();
        let is_plain = cx.shared.cluster_settings.is_plain(&op.header);

        // The dedup log's answer is final: the earlier attempt has started here, or is fenced off.
        if op.is_resent_change() && Self::detect_duplicate(cx, key) {
            cx.shared.metrics.recognised.add(1);
        }

        if !is_plain {
            return self.route(cx, key, Key::NONE);
        }
        if kind == OpKind::Read && self.is_at_rest(cx, object) {
            return self.start_read(cx, key);
        }

        let Some(entry_key) = self.ensure_entry(cx, object) else {
            return self.conclude(cx, key, Status::NotPrimary);
        };
        if self.may_start(cx, key, entry_key, QueuePlace::Back) {
            self.start_op(cx, key, entry_key);
        } else {
            Self::enqueue(cx, key, entry_key, QueuePlace::Back);
            self.start_recovery(cx, entry_key, RecoveryPriority::Foreground);

            if cx.planted.has(Bug::PushWithoutBlockingWrites) {
                self.start_waiters(cx, entry_key);
            }
        }
        self.drop_if_idle(cx, entry_key);
    }

    /// Whether an operation may start now.
    pub(super) fn may_start(&self, cx: &PgContext, key: Key, entry_key: Key, place: QueuePlace) -> bool {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return false };
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        if !self.serves() || self.divergences.awaits(op.object()) {
            return false;
        }

        let lacking = self.members.lacking(op.object());
        let may_start = if op.kind == OpKind::Read || op.as_reader {
            self.may_read(entry, op.mask, lacking)
        } else if op.is_duplicate {
            // Its answer promises as much as that of a change that ends now.
            place.is_next(entry) && entry.is_quiescent() && self.may_leave_out(cx, op, entry, lacking)
        } else if op.kind.is_own() {
            place == QueuePlace::Front
                && entry.is_quiescent()
                && self.members.known_to_lack(entry.id).is_empty()
        } else {
            place.is_next(entry) && self.has_room_in_flight(entry) && self.may_change(cx, op, entry, lacking)
        };

        if cx.planted.any() && self.planted_bug_starts(cx, op, entry, place) {
            return true;
        }
        may_start
    }

    #[inline]
    fn may_read(&self, entry: &ObjectEntry, blocks: u32, lacking: MemberSet) -> bool {
        // A promotable member that lacks the object could later answer with something older.
        !entry.hinders_reading(blocks) && !self.members.any_promotable(lacking)
    }

    #[inline]
    fn has_room_in_flight(&self, entry: &ObjectEntry) -> bool {
        !self.is_coded() || entry.inflight.is_empty()
    }

    #[inline]
    fn may_change(&self, cx: &PgContext, op: &Op, entry: &ObjectEntry, lacking: MemberSet) -> bool {
        if entry.is_locked() {
            return false;
        }
        // A deletion replaces whatever a member has, so it leaves out only those that must not be changed.
        if op.kind == OpKind::Delete {
            return self.may_leave_out(cx, op, entry, self.withheld_from(entry.id));
        }

        let awaits_its_block = op.is_piece() && entry.inflight_mask & op.mask != 0;
        !awaits_its_block && self.may_leave_out(cx, op, entry, lacking)
    }

    /// Whether a change may leave out the members that lack its object. Recovery brings them the object with the change in it, and
    /// none of them can become primary before. Waiting for that would cost the client the transfer of a whole object.
    #[inline]
    fn may_leave_out(&self, cx: &PgContext, op: &Op, entry: &ObjectEntry, lacking: MemberSet) -> bool {
        if lacking.is_empty() {
            return true;
        }

        // A deletion on its way to such a member ends its need for recovery, so it must also get what follows.
        let is_catching_up = entry.inflight.any(&cx.shared.ops, |op| op.pending.intersects(lacking));
        !is_catching_up
            && !self.members.any_promotable(lacking)
            && (self.has_enough_copies_without(cx, entry.id, lacking)
                || self.frees_space_for(cx, op, lacking))
    }

    /// Whether a change of an object has enough copies to be acknowledged without these members.
    pub(super) fn has_enough_copies_without(
        &self,
        cx: &PgContext,
        object: ObjectId,
        left_out: MemberSet,
    ) -> bool {
        let mut needed = usize::from(cx.update.pool.min_copies);
        // Members get an object with lost blocks late, as they do a kept one. Meanwhile the pool's own minimum has to do.
        if !self.damage.is_found_lost(object) && self.keepers(object).is_empty() {
            needed = needed.max(COPIES_BESIDE_RECOVERY_MIN as usize);

            // Redundancy comes before speed: no change goes without parity while a member could take it.
            if self.members.among(left_out).any(MemberState::has_room) {
                needed = needed.max(cx.update.pool.scheme().needed() + 1);
            }
        }

        let mut holders = !left_out;
        if cx.planted.has(Bug::UncomparedCountsAsCopy) {
            holders |= self.members.uncompared(object);
        }
        self.copies_with(cx, holders) >= needed
    }

    /// Whether the planted bug starts an operation against the rule of `may_start`.
    fn planted_bug_starts(&self, cx: &PgContext, op: &Op, entry: &ObjectEntry, place: QueuePlace) -> bool {
        let lacking = self.members.lacking(op.object());
        if op.kind == OpKind::Read || op.as_reader {
            return cx.planted.has(Bug::ReadOverlappingInflight) && self.may_read(entry, 0, lacking);
        }
        if op.is_duplicate || op.kind.is_own() || !place.is_next(entry) {
            return false;
        }
        if !self.has_room_in_flight(entry) {
            return cx.planted.has(Bug::TwoInFlight) && self.may_change(cx, op, entry, lacking);
        }

        let has_members = self.may_leave_out(cx, op, entry, lacking);
        match entry.lock {
            ObjectLock::Free => cx.planted.has(Bug::AcceptOutOfOrderSubwrite),
            ObjectLock::Recovery(_) => cx.planted.has(Bug::PushWithoutBlockingWrites),
            ObjectLock::Scrub(_) => cx.planted.has(Bug::ScrubWithoutHold) && has_members,
            ObjectLock::Merge => cx.planted.has(Bug::MergeWithoutHold) && has_members,
            ObjectLock::OwnChange | ObjectLock::Fetch(_) => false,
        }
    }

    /// Starts an operation for which `may_start` holds.
    pub(super) fn start_op(&mut self, cx: &mut PgContext, key: Key, entry_key: Key) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };

        // An image that was removed meanwhile looks plain, but whoever waited as a reader may not change the object.
        if op.client.is_some() && (op.as_reader || !cx.shared.cluster_settings.is_plain(&op.header)) {
            self.route(cx, key, entry_key);
        } else if op.kind == OpKind::Read {
            self.start_read(cx, key);
        } else if op.is_piece() && !op.is_duplicate {
            self.start_merge(cx, key, entry_key, Layer::BASE);
        } else {
            self.start_change(cx, key, entry_key);
        }
    }

    /// Adds an operation to its object's waiters.
    pub(super) fn enqueue(cx: &mut PgContext, key: Key, entry_key: Key, place: QueuePlace) {
        let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() else { return };
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.stage = OpStage::Waiting;
        op.entry = entry_key;

        match place {
            QueuePlace::Front => entry.waiting.push_front(&mut cx.shared.ops, key),
            QueuePlace::Back => entry.waiting.push(&mut cx.shared.ops, key),
        }
    }

    /// Takes an object's first waiter. Starting the previous one may have dropped the entry.
    pub(super) fn dequeue(cx: &mut PgContext, entry_key: Key) -> Option<Key> {
        cx.shared.entries.get_mut(entry_key)?.waiting.pop(&mut cx.shared.ops)
    }

    /// Starts an object's waiters in order, up to the first one that has to continue waiting.
    pub(super) fn start_waiters(&mut self, cx: &mut PgContext, entry_key: Key) {
        while let Some(key) = cx.shared.entries.get(entry_key).map(|entry| entry.waiting.front())
            && let Some(op) = cx.shared.ops.get(key)
        {
            if op.is_abandoned() {
                Self::dequeue(cx, entry_key);
                self.ops.discard(&mut cx.shared.ops, key);
            } else if self.may_start(cx, key, entry_key, QueuePlace::Front) {
                Self::dequeue(cx, entry_key);
                self.start_op(cx, key, entry_key);
            } else {
                self.start_recovery(cx, entry_key, RecoveryPriority::Foreground);
                break;
            }
        }
        self.drop_if_idle(cx, entry_key);
    }

    /// Empties the waiting list of an object that could not be fetched or recovered. Waiters that can do without that still start.
    pub(super) fn fail_waiters(&mut self, cx: &mut PgContext, entry_key: Key, status: Status) {
        while let Some(key) = Self::dequeue(cx, entry_key) {
            let Some(op) = cx.shared.ops.get(key).or_bug() else { continue };
            if !op.is_abandoned() && self.may_start(cx, key, entry_key, QueuePlace::Front) {
                self.start_op(cx, key, entry_key);
            } else {
                self.fail_waiter(cx, key, entry_key, status);
            }
        }
    }

    fn fail_waiter(&mut self, cx: &mut PgContext, key: Key, entry_key: Key, mut status: Status) {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };

        // A client that takes an image sends each PG a block query, which a damaged object must not hold up.
        let is_query =
            op.kind == OpKind::Read && op.header.is_block_query() && op.header.flags & FLAG_BACKGROUND == 0;
        if is_query && self.divergences.is_damaged(op.object()) {
            op.header = op.header.with_written_blocks(ALL_BLOCKS);
            return self.answer_read(cx, key, Status::Ok, None);
        }

        // `NoSpace` is final, so only writes get it. The next record helps the others, and a duplicate's first attempt may
        // still succeed.
        let may_yet_succeed = op.kind != OpKind::Write || (op.is_duplicate && !entry.inflight.is_empty());
        if status == Status::NoSpace && may_yet_succeed {
            status = Status::NotActive;
        }
        self.conclude(cx, key, status);
    }

    /// Answers and discards an operation that has changed nothing, and is in no list.
    pub(super) fn conclude(&mut self, cx: &mut PgContext, key: Key, status: Status) {
        if let Some(op) = cx.shared.ops.get(key) {
            cx.release_background_slot(op.kind);
        }

        cx.answer(key, status, None);
        self.ops.discard(&mut cx.shared.ops, key);
    }
}
