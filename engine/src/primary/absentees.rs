//! A primary puts on record what its successors need to judge the copies that are away (`placement::absentee`).
//!
//! # Invariants
//!
//! - The record says that holes are erased, or that tombstones are purged, before that happens.
//! - An absentee is released only when all that it had to give is on the members in sync, and its finding is on record. One for
//!   which the record has no room is released only when its absence is stored with the late copies.

use super::{PgContext, Primary};
use crate::msg::ToControl;
use crate::op::{Op, OpKind};
use crate::slab::Key;
use placement::absentee::AbsenteeUpdate;
use wire::{SliceId, Status};

impl Primary {
    pub(super) fn update_absentee(&self, cx: &mut PgContext, slice: SliceId, update: AbsenteeUpdate) {
        cx.send_control(ToControl::Absentee { pg: self.id, epoch: self.epoch, slice, update });
    }

    /// Has the client of an erasure that leaves no version try again, unless the record allows for it. Returns whether it did.
    pub(super) fn defer_hole_erasure(&mut self, cx: &mut PgContext, key: Key) -> bool {
        let is_erasure = |op: &Op| op.client.is_some() && matches!(op.kind, OpKind::Zero | OpKind::Delete);
        let Some(slice) = Self::absentee_relying_on_holes(cx) else { return false };
        if !cx.shared.ops.get(key).is_some_and(is_erasure) {
            return false;
        }

        self.update_absentee(cx, slice, AbsenteeUpdate::ErasingHoles);
        self.conclude(cx, key, Status::NotActive);
        true
    }

    /// An absentee for which the record says that no hole was erased.
    pub(super) fn absentee_relying_on_holes(cx: &PgContext) -> Option<SliceId> {
        let mut absentees = cx.update.record.absentees.iter();
        absentees.find(|absentee| !absentee.holes_erased).map(|absentee| absentee.slice)
    }

    /// An absentee for which the record says that tombstones are not purged.
    pub(super) fn absentee_relying_on_tombstones(cx: &PgContext) -> Option<SliceId> {
        let mut absentees = cx.update.record.absentees.iter();
        absentees.find(|absentee| absentee.unpurged.is_some()).map(|absentee| absentee.slice)
    }

    /// Sends the updates that the record does not reflect yet. The primary must be serving.
    pub(super) fn publish_absentees(&self, cx: &mut PgContext) {
        self.release_excess_absentees(cx);

        let record = &cx.update.record;
        if (record.absentees.is_empty() && record.merging.is_empty()) || self.divergences.awaits_any() {
            return;
        }

        if self.are_promotable_members_level() {
            self.publish_confirmed_epochs(cx);
            self.publish_compared_members(cx);
        }
    }

    fn release_excess_absentees(&self, cx: &mut PgContext) {
        let record = &cx.update.record;
        for slice in record.excess_absentees().map(|absentee| absentee.slice) {
            if cx.update.late.get(&slice).is_some_and(|copy| copy.absence.is_some()) {
                self.update_absentee(cx, slice, AbsenteeUpdate::Released);
            }
        }
    }

    /// A copy that has left does not learn that its last changes were confirmed, so its own bound stays too high.
    fn publish_confirmed_epochs(&self, cx: &mut PgContext) {
        let has_earlier_changes = self.first_epoch < self.epoch && self.last_seq > 0;
        if !has_earlier_changes || self.has_change_in_flight(cx.shared, |op| op.version.epoch < self.epoch) {
            return;
        }

        let record = &cx.update.record;
        for absentee in &record.absentees {
            if absentee.confirmed.is_none() && !record.acting.contains(&absentee.slice) {
                self.update_absentee(
                    cx,
                    absentee.slice,
                    AbsenteeUpdate::Confirmed { since: self.first_epoch },
                );
            }
        }
    }

    /// Lets go of the members that act only for what they might have.
    fn publish_compared_members(&self, cx: &mut PgContext) {
        let is_deciding = self.has_change_in_flight(cx.shared, |op| op.kind == OpKind::Decide);
        if is_deciding || *self.late.copies() != cx.update.late {
            return;
        }

        let record = &cx.update.record;
        for member in self.members.iter().filter(|member| !member.awaits_judgement()) {
            let slice = member.slice;
            let has_conflicts = !member.late.kept().is_empty();
            let was_absent = record.absentee(slice).is_some_and(|absentee| absentee.absent_in.is_some());
            if (has_conflicts || was_absent) && record.merging.contains(&slice) {
                self.update_absentee(cx, slice, AbsenteeUpdate::Merged);
            } else if !has_conflicts && !record.target.contains(&slice) && record.absentee(slice).is_some() {
                self.update_absentee(cx, slice, AbsenteeUpdate::Released);
            }
        }
    }
}
