//! The bounds that a primary states (`core::in_flight`): by how many changes a copy can be ahead of a promotable member.
//!
//! Those are the changes in flight, and the differences that recovery has yet to remove. The latter are counted when members are
//! compared, so a write only adds numbers.
//!
//! # Invariants
//!
//! - Apart from changes in flight, a member is at most `MemberState::distance` ahead of the primary, or behind it if promotable.
//! - `Primary::promotable_distance` is at least the sum of the promotable members' distances.

use super::state::late::{counter, surplus};
use super::{MemberState, PgContext, Primary};
use crate::op::OpKind;
use engine_store::Presence;
use reactor::invariant::OrBug;
use wire::{InFlightBound, ObjectId};

/// The distance of a member that is not compared. With it, every bound is unknown.
const UNKNOWN_DISTANCE: u32 = u32::MAX;

impl Primary {
    /// The bound of the local copy, if `added` more changes start.
    #[inline]
    pub(super) fn in_flight_bound(&self, added: u64) -> InFlightBound {
        InFlightBound::of(self.unconfirmed_changes + self.promotable_distance + added)
    }

    /// The bound of a member that gets a change or a push.
    #[inline]
    pub(super) fn in_flight_bound_of(&self, member: &MemberState) -> InFlightBound {
        self.in_flight_bound(member.distance.into())
    }

    pub(super) fn are_promotable_members_level(&self) -> bool {
        self.members.iter().all(|member| member.is_level() || !member.is_promotable())
    }

    /// Counts a difference that a comparison has found. It is called before the object counts as missing.
    pub(super) fn count_distance(
        &mut self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
    ) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if own == theirs || member.lacks(object) {
            return;
        }

        if member.is_promotable() {
            // States with equal counters differ too, if their epochs do.
            self.members[index].add_distance(counter(own).abs_diff(counter(theirs)).saturating_add(1));
        } else {
            let ahead = self.distance_ahead(cx, index, own, theirs);
            self.members[index].add_distance(ahead);
        }
    }

    /// What one object adds to the distance of a member that is not promotable.
    pub(super) fn distance_ahead(
        &self,
        cx: &PgContext,
        index: usize,
        own: Presence,
        theirs: Presence,
    ) -> u64 {
        let Some(member) = self.members.get(index).or_bug() else { return 0 };
        let counts = Self::is_comparable(cx, member.slice, own, theirs) && !self.is_late_state(index, theirs);
        if counts { surplus(theirs, own) } else { 0 }
    }

    pub(super) fn update_promotable_distance(&mut self) {
        let distance_of =
            |member: &MemberState| if member.is_compared() { member.distance } else { UNKNOWN_DISTANCE };
        let promotable = self.members.among(self.members.promotable());
        self.promotable_distance = promotable.map(distance_of).map(u64::from).sum();
    }

    /// A decision raises an object's counter by `step`, and may end without the promotable members that lack the object.
    pub(super) fn add_decision_distance(&mut self, object: ObjectId, step: u64) {
        for index in (self.members.lacking(object) & self.members.promotable()).iter() {
            self.members[index].add_distance(step);
        }
        self.update_promotable_distance();
    }

    /// Forgets the distances of members that have caught up, and states the bound of the local copy again.
    pub(super) fn lower_in_flight_bound(&mut self, cx: &mut PgContext) {
        if !self.peering.is_active() || self.divergences.awaits_any() {
            return;
        }

        // A coded decision counts its recipients as level before they have it.
        let caught_up = self.members.select(|member| member.distance > 0 && member.is_level());
        if !caught_up.is_empty() && !self.has_change_in_flight(cx.shared, |op| op.kind == OpKind::Decide) {
            for index in caught_up.iter() {
                self.members[index].distance = 0;
            }
        }

        self.update_promotable_distance();
        cx.set_in_flight_bound(self.in_flight_bound(0));
    }
}
