//! What a primary reports to the control core about its PG and members. `crate::pg_state` lists the states.

use super::state::members::Desync;
use super::state::reports::{PgCondition, PgCounts, ReportAction};
use super::{MemberState, PgContext, Primary};
use crate::config::{QUOTA_REPORT_INTERVAL_MS, REPORT_INTERVAL_MS};
use crate::msg::{PgReport, ToControl};
use crate::pg_state::{PgFlags, PgState};
use crate::rounds::Urgency;
use crate::shared::Shared;
use reactor::Mono;
use reactor::invariant::OrBug;
use wire::BLOCK_BYTES;

#[inline]
fn has_quotas(shared: &Shared) -> bool {
    shared.cluster_settings.images.over_quota.is_some()
}

fn interval_ms(shared: &Shared) -> u64 {
    if has_quotas(shared) { QUOTA_REPORT_INTERVAL_MS } else { REPORT_INTERVAL_MS }
}

impl Primary {
    pub(crate) fn state_of(&self, cx: &PgContext) -> PgState {
        let copies = self.copies_with(cx, self.members.all());
        if copies < usize::from(cx.update.pool.min_copies) {
            return PgState::Incomplete;
        }
        if !cx.lease_holds() {
            return PgState::Down;
        }
        if !self.peering.is_active() {
            return PgState::Peering;
        }

        let has_all_copies = copies >= usize::from(cx.update.pool.copies);
        if self.members.iter().any(|member| member.is_too_full && !member.missing.is_empty()) {
            return if has_all_copies { PgState::TooFull } else { PgState::DegradedTooFull };
        }
        if self.members.missing_copies() > 0 {
            return if has_all_copies { PgState::Recovering } else { PgState::DegradedRecovering };
        }

        let all_follow =
            cx.update.is_in_sync() && self.members.iter().all(|member| member.desync().is_none());
        if has_all_copies && all_follow { PgState::Clean } else { PgState::Degraded }
    }

    pub(crate) fn flags_of(&self, cx: &PgContext) -> PgFlags {
        PgFlags {
            misplaced: self.urgency(cx) == Some(Urgency::Misplaced),
            inconsistent: self.damage.has_inconsistent(),
            unfound: self.damage.has_unfound(),
        }
    }

    fn counts(&self, cx: &PgContext) -> PgCounts {
        let group = self.local_group(cx);
        PgCounts {
            objects: group.map_or(0, |group| group.objects),
            bytes: group.map_or(0, |group| group.blocks * BLOCK_BYTES as u64),
            missing: self.members.missing_copies(),
            images_digest: group.map(|group| group.images_digest.wrapping_add(self.charges.version())),
        }
    }

    /// The PG's state may have changed: reports it at the end of this batch.
    pub(super) fn schedule_report(&mut self, cx: &mut PgContext) {
        self.schedule_count_report(cx);
        cx.shared.rounds.reports_due = true;
    }

    /// The PG's counts may have changed: reports them after their interval.
    pub(super) fn schedule_count_report(&mut self, cx: &mut PgContext) {
        if !self.reports.is_scheduled() {
            self.reports.mark_scheduled();
            cx.shared.rounds.reports.push(self.key);
        }
    }

    /// A change has begun. Quotas cannot wait for the next tick to count it.
    #[inline]
    pub(super) fn schedule_quota_report(&mut self, cx: &mut PgContext) {
        if has_quotas(cx.shared) && !self.reports.is_scheduled() {
            self.schedule_count_report(cx);
            cx.wake_in(QUOTA_REPORT_INTERVAL_MS);
        }
    }

    /// When changed counts may be reported next.
    pub(crate) fn report_at(&self, shared: &Shared) -> Mono {
        self.reports.counts_due_at(interval_ms(shared))
    }

    pub(super) fn on_report_turn(&mut self, cx: &mut PgContext) {
        self.review_charges(cx);

        let condition = PgCondition { state: self.state_of(cx), flags: self.flags_of(cx), epoch: self.epoch };
        let counts = self.counts(cx);

        match self.reports.take_turn(cx.now(), interval_ms(cx.shared), condition, counts) {
            ReportAction::Nothing => {}
            ReportAction::Wait => cx.outcome.again = true,
            ReportAction::SendCounts => self.publish_report(cx, condition),
            ReportAction::SendCondition => {
                self.publish_losses(cx);
                self.publish_report(cx, condition);
            }
        }
    }

    fn report_with_state(&self, state: String) -> PgReport {
        let PgCounts { objects, bytes, missing, .. } = self.reports.last_counts();
        PgReport { pg: self.id, epoch: self.epoch, state, objects, bytes, missing, images: None }
    }

    fn publish_report(&self, cx: &mut PgContext, condition: PgCondition) {
        let images = self.local_group(cx).and_then(|group| self.charges.charge(&group.images));
        cx.send_control(ToControl::PgReport(PgReport { images, ..self.report_with_state(condition.name()) }));
    }

    /// The primary gives its PG away. Its last state must not stand until a successor reports.
    pub(super) fn publish_stopping(&self, cx: &mut PgContext) {
        cx.send_control(ToControl::PgReport(self.report_with_state(PgState::Stopping.name())));
    }

    /// Reports the members that have caught up. They are promotable from then on.
    pub(super) fn publish_in_sync(&mut self, cx: &mut PgContext) {
        // In a coded pool a member that equals the primary may lack a winner just as the primary does.
        if !self.peering.is_active() || (self.is_coded() && self.divergences.awaits_any()) {
            return;
        }

        let caught_up = self
            .members
            .select(|member| member.needs_announcing() && !self.would_forget_former(cx, member.slice));
        for index in caught_up.iter() {
            let member = &mut self.members[index];
            member.mark_announced();
            cx.send_control(ToControl::InSync { pg: self.id, epoch: self.epoch, slice: member.slice });
        }

        if !caught_up.is_empty() {
            self.schedule_report(cx);
        }
    }

    /// Asks for an epoch in which a member that cannot follow is out of sync.
    pub(super) fn desync(&mut self, cx: &mut PgContext, index: usize, reason: Desync) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if member.raise_desync(reason) {
            tracing::warn!(pg = %self.id, slice = %member.slice, failed = reason == Desync::Failed, "member is out of sync");
            cx.shared.metrics.out_of_sync.add(1);
            self.publish_desync(cx, &self.members[index]);
        }
    }

    fn publish_desync(&self, cx: &mut PgContext, member: &MemberState) {
        if let Some(reason) = member.desync() {
            let failed = reason == Desync::Failed;
            cx.send_control(ToControl::OutOfSync {
                pg: self.id,
                epoch: self.epoch,
                slice: member.slice,
                failed,
            });
        }
    }

    /// Repeats all requests that the record does not reflect yet. They may have been dropped, or their transactions have failed.
    pub(super) fn republish(&mut self, cx: &mut PgContext) {
        for index in 0..self.members.len() {
            self.members[index].expire_reports();
            self.publish_desync(cx, &self.members[index]);
        }

        // A primary that is compared and does not serve repeats its request for another epoch here.
        self.advance_peering(cx);
        self.desync_gone_back(cx);
        self.request_judgement(cx);
        self.send_dedup_logs(cx);
        self.publish_in_sync(cx);
        self.review_damage(cx);
        if self.serves() {
            self.publish_late_copies(cx);
            self.publish_absentees(cx);
        }
        self.schedule_count_report(cx);
    }
}
