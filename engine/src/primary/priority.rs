//! What background recovery does first, and what it leaves alone.
//!
//! The PGs that can lose the fewest further copies come first, and those whose copies are all there and only move to another
//! place come last. An administrator can pause either kind. A slice above a threshold takes no further objects in
//! the background; changes of clients still recover the objects that they touch.
//!
//! A member refuses pushes of the background above `backfillfull` by itself, as it knows best what it has, or above `full` if it only
//! catches up on an absence. The primary reports `toofull` and tries again every second. While one of its copies lies on a slice above `full` (`fullness`), a primary
//! refuses changes that need new blocks or a new record, before any copy has taken them: otherwise a full member would have to
//! leave the in-sync set. *Limit:* changes in flight must fit between `full` and the reserve. If they do not, the member
//! does leave that set, and lacks objects that it has no room for. A write that needs it there
//! fails, also one that is in flight; reads continue. Deletions go to such a member as to any other. Zeroing leaves it out,
//! whatever the pool's minimum: recovery then brings it an object that needs no more room than what it has of it, and so a
//! full pool empties. *Limit:* until then what was zeroed is on as few copies as the rest of its object.

use super::{PgContext, Primary};
use crate::member_set::MemberSet;
use crate::op::{Op, OpKind};
use crate::planted::Bug;
use crate::rounds::Urgency;
use crate::slab::Key;
use engine_store::Presence;
use reactor::invariant::OrBug;
use wire::{ObjectId, SliceId, Status};

/// Whether a change needs new blocks or a new record.
fn takes_space(cx: &PgContext, kind: OpKind, object: ObjectId, mask: u32) -> bool {
    if cx.planted.has(Bug::WhiteoutsIgnoreFull) && kind == OpKind::Zero {
        return false;
    }

    cx.store_ref().is_some_and(|store| match kind {
        OpKind::Write => mask & !store.data_mask(object) != 0,
        // Whiteouts take no block, but their object takes a record.
        OpKind::Zero => store.lookup(object) == Presence::Absent,
        OpKind::Read | OpKind::Delete | OpKind::Purge | OpKind::Decide => false,
    })
}

impl Primary {
    /// How urgent the PG's recovery is, or `None` if there is nothing to recover now.
    pub(super) fn urgency(&self, cx: &PgContext) -> Option<Urgency> {
        if !self.peering.is_active() || self.members.missing_copies() == 0 {
            return None;
        }

        let in_sync = self.members.select(|member| member.in_sync && member.desync().is_none());
        let complete = in_sync - self.members.select(|member| !member.missing.is_empty());
        let copies = self.copies_with(cx, complete);
        if complete == in_sync && copies >= usize::from(cx.update.pool.copies) {
            return Some(Urgency::Misplaced);
        }

        let spare = copies.saturating_sub(cx.update.pool.scheme().needed());
        Some(Urgency::Degraded { spare: spare as u8 })
    }

    /// Joins the background's rounds if there is something to recover, or to compare for that.
    pub(super) fn schedule_recovery(&mut self, cx: &mut PgContext) {
        self.schedule_backfill(cx);
        if let Some(urgency) = self.urgency(cx)
            && self.recoveries.schedule(urgency)
        {
            cx.shared.rounds.recovering.push_back(urgency, self.key);
        }
    }

    /// Whether a change takes space while one of the copies lies on a full slice.
    pub(super) fn is_full_for(&self, cx: &PgContext, kind: OpKind, object: ObjectId, mask: u32) -> bool {
        cx.shared.is_any_full(self.slices()) && takes_space(cx, kind, object, mask)
    }

    pub(super) fn slices(&self) -> impl Iterator<Item = SliceId> {
        self.members.iter().map(|member| member.slice).chain([self.slice])
    }

    /// The answer to a change for which `lacks_space_for` holds.
    #[cold]
    pub(super) fn refusal_for_space(&self, cx: &PgContext, object: ObjectId) -> Status {
        let is_over_quota = cx.shared.cluster_settings.images.is_over_quota(object.image);
        let is_passing = !is_over_quota && cx.shared.awaits_eviction(self.slices(), cx.env.now());
        if is_passing { Status::Busy } else { Status::NoSpace }
    }

    /// Like `is_full_for`, but the image's quota counts too. Compaction is exempt from that, as it is how removed snapshots make room.
    #[inline]
    pub(super) fn lacks_space_for(&self, cx: &PgContext, kind: OpKind, object: ObjectId, mask: u32) -> bool {
        let is_over_quota = cx.shared.cluster_settings.images.is_over_quota(object.image);
        let exceeds_quota = is_over_quota
            && takes_space(cx, kind, object, mask)
            && !super::exempt::replaces_own_blocks(cx, kind, object, mask);
        exceeds_quota || self.is_full_for(cx, kind, object, mask)
    }

    /// Whether a change makes room, and so goes without these members whatever the pool's minimum. They may be waiting for that room.
    pub(super) fn frees_space_for(&self, cx: &PgContext, op: &Op, lacking: MemberSet) -> bool {
        let is_out_of_space = || self.members.among(lacking).all(|member| member.is_out_of_space);
        (op.kind == OpKind::Zero && is_out_of_space()) || Self::deletes_orphan(cx, op)
    }

    /// Whether a change deletes an object of a removed image. That promises nothing: if the object comes back, it is deleted again.
    pub(super) fn deletes_orphan(cx: &PgContext, op: &Op) -> bool {
        op.kind == OpKind::Delete && cx.shared.is_of_removed_image(op.object())
    }

    /// Lets an object's changes in flight end without a member that has no room for it, or their blocks could not be read until there
    /// is space. The member is not promotable, so nothing acknowledged depends on it. A write with too few copies fails.
    pub(super) fn proceed_without_full(&mut self, cx: &mut PgContext, entry_key: Key, index: usize) {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.is_out_of_space = true;

        let object = entry.id;
        let full = MemberSet::of(index);
        let lacking = self.members.lacking(object);
        for key in entry.inflight.select(&cx.shared.ops, |op| op.pending.contains(index)) {
            let Some(op) = cx.shared.ops.get(key).or_bug() else { continue };
            let may_still_get_it = op.pending - full;
            if op.kind == OpKind::Write
                && !self.has_enough_copies_without(cx, object, lacking - may_still_get_it)
            {
                self.answer_change(cx, key, Status::NoSpace);
            }
            self.confirm(cx, key, full);
        }
    }

    /// Records what a member's answer to a push says of its space.
    pub(super) fn update_fullness(&mut self, cx: &mut PgContext, index: usize, status: Status) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let is_too_full = status == Status::NoSpace;
        member.is_out_of_space &= is_too_full;
        if member.is_too_full == is_too_full {
            return;
        }

        member.is_too_full = is_too_full;
        if is_too_full {
            tracing::warn!(slice = %member.slice, "too full for recovery, which waits for space");
        }
        self.schedule_report(cx);
    }
}
