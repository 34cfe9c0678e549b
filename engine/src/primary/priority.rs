//! What background recovery does first, and what it leaves alone.
//!
//! A PG that has fewer copies in sync than its pool asks for comes before one whose copies are all there and only
//! move to another place. An administrator can pause either. A slice above a threshold takes no further objects in
//! the background; changes of clients still recover the objects that they touch.
//!
//! A member refuses pushes of the background above `backfillfull` by itself, as it knows best what it has, and the primary
//! reports `toofull` and tries again every second. While one of its copies lies on a slice above `full` (`fullness`), a primary
//! refuses changes that need new blocks or a new record, before any copy has taken them: otherwise a full member would have to
//! leave the in-sync set. *Limit:* changes in flight must fit between `full` and the reserve. If they do not, the member
//! does leave that set, and lacks objects that it has no room for. A write that needs it there
//! fails, also one that is in flight; reads go on. Deletions go to such a member as to any other. Zeroing leaves it out,
//! whatever the pool's minimum: recovery then brings it an object that needs no more room than what it has of it, and so a
//! full pool empties. *Limit:* until then what was zeroed is on as few copies as the rest of its object.

use super::{Context, Phase, Primary};
use crate::op::OpKind;
use crate::planted::Bug;
use crate::rounds::Urgency;
use crate::slab::Key;
use engine_store::Presence;
use reactor::invariant::OrBug;
use wire::{ObjectId, Status};

impl Primary {
    /// How much an active primary needs its members' missing objects; `None` when none are missing.
    pub(super) fn urgency(&self, cx: &Context) -> Option<Urgency> {
        if self.phase != Phase::Active || self.members.iter().all(|member| member.missing.is_empty()) {
            return None;
        }
        let in_sync = self.members.iter().filter(|m| m.in_sync && m.desynced.is_none());
        let slices = in_sync.clone().map(|member| member.slice).chain([self.slice]);
        let enough =
            cx.update.pool.scheme().count(&cx.update.record, slices) >= usize::from(cx.update.pool.copies);
        let whole = in_sync.clone().all(|member| member.missing.is_empty());
        Some(if enough && whole { Urgency::Misplaced } else { Urgency::Degraded })
    }

    /// Puts a PG in the background's round if it has something to recover.
    pub(super) fn want_recovery(&mut self, cx: &mut Context) {
        let Some(urgency) = self.urgency(cx) else { return };
        if self.in_recovery != Some(urgency) {
            // An entry in the other queue counts no more.
            self.in_recovery = Some(urgency);
            cx.shared.rounds.recovering.queue(urgency).push_back(self.key);
        }
    }

    /// Whether a change needs new blocks or a new record while one of the copies lies on a full slice.
    pub(super) fn is_full_for(&self, cx: &Context, kind: OpKind, object: ObjectId, mask: u32) -> bool {
        let copies = self.members.iter().map(|member| member.slice).chain([self.slice]);
        cx.shared.is_any_full(copies) && Self::takes_space(cx, kind, object, mask)
    }

    /// The same, or while its image is at a quota. Compaction does not ask this, as it is how removed snapshots make room.
    #[inline]
    pub(super) fn lacks_space_for(&self, cx: &Context, kind: OpKind, object: ObjectId, mask: u32) -> bool {
        let is_over_quota = cx.shared.cluster_settings.images.is_over_quota(object.image);
        self.is_full_for(cx, kind, object, mask) || is_over_quota && Self::takes_space(cx, kind, object, mask)
    }

    fn takes_space(cx: &Context, kind: OpKind, object: ObjectId, mask: u32) -> bool {
        cx.store_ref().is_some_and(|store| match kind {
            OpKind::Write => mask & !store.data_mask(object) != 0,
            // Whiteouts take no block, but their object takes a record.
            OpKind::Zero => store.lookup(object) == Presence::Absent && !cx.bug(Bug::WhiteoutsIgnoreFull),
            _ => false,
        })
    }

    /// Whether a change may leave out these members because it gives space back, and they have no room for its object.
    /// Bringing them the object first would keep a full pool full. What it zeroes is as safe then as the rest of the
    /// object, which these members lack anyway.
    pub(super) fn makes_room_without(&self, kind: OpKind, lacking: u32) -> bool {
        let members = self.members.iter().enumerate();
        kind == OpKind::Zero
            && self.in_sync_of(lacking) == 0
            && members.filter(|(index, _)| lacking >> index & 1 == 1).all(|(_, member)| member.no_room)
    }

    /// A member has no room for an object that changes in flight wait for it to get. They go on without it, or nobody
    /// could read what they have changed until there is space. As it cannot become primary, nothing that was
    /// acknowledged depends on it: a write that has too few copies now fails.
    pub(super) fn leave_behind(&mut self, cx: &mut Context, obj: Key, index: usize) {
        let bit = 1u32 << index;
        if let Some(member) = self.members.get_mut(index) {
            member.no_room = true;
        }
        let Some(entry) = cx.shared.objs.get(obj).or_bug() else { return };
        let object = entry.id;
        let lacking = self.lacking(object);
        let waiting = entry.inflight.iter(&cx.shared.ops).filter(|(_, op)| op.pending & bit != 0);
        let waiting: Vec<(Key, OpKind, u32)> =
            waiting.map(|(at, op)| (at, op.kind, op.pending & !bit)).collect();
        for (at, kind, pending) in waiting {
            // Others may still get it.
            if kind == OpKind::Write && !self.is_enough_without(cx, object, lacking & !pending) {
                self.answer_change(cx, at, Status::NoSpace);
            }
            self.bits_done(cx, at, bit);
        }
    }

    /// A member has taken an object, or has no room for it.
    pub(super) fn note_room(&mut self, cx: &mut Context, index: usize, status: Status) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let too_full = status == Status::NoSpace;
        member.no_room &= too_full;
        if member.too_full != too_full {
            member.too_full = too_full;
            if too_full {
                tracing::warn!(slice = %member.slice, "too full for recovery, which waits for space");
            }
            self.report_later(cx);
        }
    }
}
