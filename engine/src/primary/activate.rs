//! How a primary gets from a record to serving: settled, activated, compared, active.
//!
//! A member whose process is replaced so quickly that its record stays is compared as well: what it had confirmed is on its
//! disk only if the disk told the truth. One that lacks more than what is in flight leaves the in-sync set until it is
//! recovered. For the same reason a primary that restarts is followed by a member that lived on, and leads again when all is
//! clean.

use super::state::members::{Comparison, SentSeals};
use super::{MemberLink, MemberState, PgContext, PgPhase, Primary};
use crate::member_set::MemberSet;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{FrameKind, Status};

/// The pause before a member that would not activate is asked again.
const ACTIVATE_RETRY_MS: u64 = 20;

impl Primary {
    /// Goes through as many phases as are possible now.
    pub(super) fn advance_peering(&mut self, cx: &mut PgContext) {
        if self.peering.phase() == PgPhase::Settling
            && cx.local.inflight == 0
            && let Some(group) = self.local_group(cx)
        {
            self.peering.observe_epoch(group.stamped);
            self.peering.start_activating();
            cx.local.dedup.prune(self.id.pool, cx.shared.store_ref(self.at));
        }

        if self.peering.phase() == PgPhase::Activating {
            if !self.members.iter().all(|member| member.is_up() || member.is_counting()) {
                return self.activate_members(cx);
            }
            self.peering.start_comparing();
        }

        if self.peering.phase() == PgPhase::Comparing {
            if !self.members.iter().all(MemberState::is_compared) {
                return self.compare_members(cx);
            }
            self.finish_peering(cx);
        }
    }

    /// All members are compared. Begins to serve, unless the result asks for something else first.
    fn finish_peering(&mut self, cx: &mut PgContext) {
        // A member that the record has dropped may answer reads until it learns of that.
        let mut is_fenced = !cx.update.awaits_dropped;
        if cx.planted.has(Bug::NearReadUnfenced) {
            is_fenced = true;
        }
        if !is_fenced {
            return;
        }

        self.divergences.remove_deleted();
        if self.needs_unused_epoch(cx) {
            return self.request_unused_epoch(cx);
        }

        self.review_late_copies(cx);
        if self.late.awaits_record(&cx.update.late, cx.now()) {
            return;
        }

        let suppliers = self.unasked_origin_suppliers();
        if !suppliers.is_empty() {
            self.request_origins(cx, suppliers);
        } else if self.should_step_aside() {
            self.step_aside(cx);
        } else {
            self.become_active(cx);
        }
    }

    pub(super) fn activate_members(&mut self, cx: &mut PgContext) {
        for index in 0..self.members.len() {
            self.send_activate(cx, index);
        }
    }

    /// Asks a member to promise the epoch, unless that is in progress or done.
    pub(super) fn send_activate(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        let is_connected = cx.shared.peers.get(member.peer).is_some_and(|peer| peer.link.ready().is_some());
        if self.peering.phase() == PgPhase::Settling || member.link != MemberLink::Down || !is_connected {
            return;
        }

        let wants_origins = !cx.local.dedup.is_complete() || member.supplies_origins;
        let header = self.header_for(member, FrameKind::Activate, self.key.tagged(request::ACTIVATE));
        cx.send_peer_header(member.peer, header.with_wants_origins(wants_origins));
        self.members[index].link = MemberLink::Activating;
    }

    /// Asks for the promise again, since the member has restarted or its core does not know this primary.
    pub(super) fn reactivate(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if member.is_up() {
            member.link = MemberLink::Down;
            self.send_activate(cx, index);
        }
    }

    pub(super) fn on_activate_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        let header = &frame.header;
        let Some(index) = self.members.index_of(header.slice) else { return };
        if header.status == Status::StaleEpoch {
            return self.supersede(header.epoch);
        }

        // The reply may be to a request of an earlier epoch or connection.
        let member = &mut self.members[index];
        if header.epoch != self.epoch || member.link != MemberLink::Activating {
            return;
        }

        if header.status == Status::Ok {
            self.on_promise(cx, index, frame);
        } else {
            // Its store is not open or not counted, or it is stopping. It is asked again until a record continues without it.
            tracing::debug!(pg = %header.pg, slice = %header.slice, status = %header.status, "member does not activate");
            member.link = MemberLink::Down;
            cx.wake_in(ACTIVATE_RETRY_MS);
            if header.status == Status::Busy {
                self.pass_over_counting(cx, index);
            }
        }
    }

    fn on_promise(&mut self, cx: &mut PgContext, index: usize, frame: &Frame) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let process = frame.header.member_process();
        let was_compared = member.is_compared();

        let mut has_restarted = member.process.is_some_and(|previous| previous != process);
        if cx.planted.has(Bug::BelieveRestarted) {
            has_restarted = false;
        }
        let needs_comparison = has_restarted || member.is_counting();

        member.link = MemberLink::Up;
        member.process = Some(process);
        member.seals = SentSeals::at_promise(self.last_seq);

        if was_compared && needs_comparison {
            self.compare_restarted(cx, index);
        }
        self.receive_dedup_log(cx, index, frame);
        if was_compared && !needs_comparison {
            self.resend_all(cx, index);
        }

        self.send_comparison_request(cx, index);
        self.advance_peering(cx);
        self.send_dedup_logs(cx);
    }

    /// Compares a member again that has restarted before anybody missed it. That costs little, and does not trust its disk.
    pub(super) fn compare_restarted(&mut self, cx: &mut PgContext, restarted: usize) {
        self.abandon_jobs(cx);
        self.peering.compare_again();
        self.purging.restart_retention();

        // Before the primary serves, this member may have held winners, and their runners-up are not remembered.
        let mut to_compare = MemberSet::of(restarted);
        if !self.peering.has_served() {
            self.divergences.clear();
            to_compare |= self.members.select(|member| !member.is_counting());
        }

        let mut previous_indexes = Vec::new();
        for (index, member) in self.members.iter_mut().enumerate() {
            if to_compare.contains(index) {
                member.comparison = Comparison::Needed;
                member.backfill = None;
                previous_indexes.push(None);
            } else {
                previous_indexes.push(Some(index));
            }
        }

        self.suspend_changes(cx, &previous_indexes);
        self.schedule_report(cx);
    }

    /// Sends a member everything again that it has not answered.
    fn resend_all(&mut self, cx: &mut PgContext, index: usize) {
        self.resend_changes(cx, index);
        self.resend_pushes(cx, index);
        self.redirect_row_reads(cx, index);
        self.resend_fetches(cx, index);
        self.resend_checks(cx, index);
        self.resend_backfill(cx, index);
    }

    /// Changes go out in their original order. The member confirms again those that it has.
    fn resend_changes(&mut self, cx: &mut PgContext, index: usize) {
        let mut unconfirmed = self.ops.select(&cx.shared.ops, |op| op.pending.contains(index));
        unconfirmed.sort_unstable_by_key(|key| cx.shared.ops.get(*key).map(|op| op.seq));
        if cx.planted.has(Bug::ForgetResend) {
            for key in unconfirmed.drain(..) {
                self.confirm(cx, key, MemberSet::of(index));
            }
        }

        let mut to_recover = Vec::new();
        for key in unconfirmed {
            let Some(op) = cx.shared.ops.get(key).or_bug() else { continue };
            let is_left_out = self.left_to_recovery(op.object()).contains(index) && !op.replaces();
            if is_left_out || self.withheld_from(op.object()).contains(index) {
                to_recover.push(op.entry);
            } else {
                cx.shared.metrics.resent.add(1);
                self.send_change(cx, key, index);
            }
        }

        for entry_key in to_recover {
            self.recover_for_inflight(cx, entry_key);
        }
    }

    fn become_active(&mut self, cx: &mut PgContext) {
        self.complete_dedup_log(cx);
        if !self.peering.has_served() {
            self.settle_agreed(cx);
        }
        self.peering.become_active();
        self.update_promotable_distance();
        cx.outcome.activated = true;

        // What clients wait for comes first.
        for key in self.ops.select(&cx.shared.ops, |op| op.pending.intersects(MemberSet::PEERING)) {
            self.require_enough_copies(cx, key);
            self.confirm(cx, key, MemberSet::PEERING);
        }
        for entry_key in self.entries.keys(&cx.shared.entries) {
            self.recover_for_inflight(cx, entry_key);
            self.start_waiters(cx, entry_key);
        }

        self.send_dedup_logs(cx);
        self.start_former_search(cx);
        self.schedule_divergences(cx);
        self.schedule_recovery(cx);
        self.schedule_purge(cx);
        self.publish_in_sync(cx);
        self.publish_absentees(cx);
        self.schedule_report(cx);
    }

    /// A change that left members out may have lost other copies since. It then waits for their recovery, as a new one would.
    fn require_enough_copies(&mut self, cx: &mut PgContext, key: Key) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        // Nobody relies on the copies of these, and recovery cannot begin before they end.
        if op.kind.is_own() || op.is_refused() || Self::deletes_orphan(cx, op) {
            return;
        }

        let left_out = self.left_to_recovery(op.object());
        // Recovery does not come to a keeper, so a change waits for one only if the others cannot be enough.
        let keepers = self.keepers(op.object());
        let awaited = if self.has_enough_copies_without(cx, op.object(), keepers) {
            left_out - keepers
        } else {
            left_out
        };

        if !self.has_enough_copies_without(cx, op.object(), left_out)
            && let Some(op) = cx.shared.ops.get_mut(key)
        {
            op.pending |= awaited;
        }
    }
}
