//! What a primary tells the control core about its PG and members. `crate::pg_state` lists the states.

use super::{Context, Link, Phase, Primary};
use crate::config::{QUOTA_REPORT_INTERVAL_MS, REPORT_INTERVAL_MS};
use crate::msg::{PgReport, ToControl};
use crate::pg_state::{PG_FLAGS, PgFlags, PgState};
use crate::shared::Shared;
use placement::PgWord;
use reactor::Mono;
use wire::{BLOCK_BYTES, Epoch};

/// What a primary has last told the control core of a PG.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reported {
    state: PgState,
    flags: PgFlags,
    epoch: Epoch,
    objects: u64,
    bytes: u64,
    missing: u64,
    images_digest: Option<u64>,
}

impl Reported {
    /// State and flags, as people read them: `active+clean+inconsistent`.
    fn name(&self) -> String {
        let flags = PG_FLAGS.iter().zip(self.flags.set()).filter(|(_, set)| *set);
        PgWord::join(self.state.words().chain(flags.map(|(flag, _)| *flag)))
    }
}

impl Primary {
    pub(crate) fn state_of(&self, cx: &Context) -> PgState {
        let copies = self.count(cx, self.all_members()) as usize;
        let all = usize::from(cx.update.pool.copies);
        let in_sync = cx.update.is_in_sync();
        if copies < usize::from(cx.update.pool.min_copies) {
            PgState::Incomplete
        } else if !cx.lease_holds() {
            PgState::Down
        } else if self.phase != Phase::Active {
            PgState::Peering
        } else {
            let too_full = self.members.iter().any(|m| m.too_full && !m.missing.is_empty());
            match (self.missing() > 0, copies >= all) {
                (true, true) if too_full => PgState::TooFull,
                (true, false) if too_full => PgState::DegradedTooFull,
                (true, true) => PgState::Recovering,
                (true, false) => PgState::DegradedRecovering,
                (false, true) if in_sync && self.members.iter().all(|m| m.desynced.is_none()) => {
                    PgState::Clean
                }
                (false, _) => PgState::Degraded,
            }
        }
    }

    /// A PG's state may have changed: report it at the end of this batch.
    pub(super) fn report_later(&mut self, cx: &mut Context) {
        self.report_counts(cx);
        cx.shared.rounds.reports_due = true;
    }

    /// A PG's counts have changed: report them with the next interval.
    pub(super) fn report_counts(&mut self, cx: &mut Context) {
        if !self.report_due {
            self.report_due = true;
            cx.shared.rounds.reports.push(self.key);
        }
    }

    /// A change has begun. Quotas cannot wait for the next tick to count it.
    #[inline]
    pub(super) fn report_for_quotas(&mut self, cx: &mut Context) {
        if cx.shared.cluster_settings.images.over_quota.is_some() && !self.report_due {
            self.report_counts(cx);
            cx.shared.wake_in(cx.env, QUOTA_REPORT_INTERVAL_MS);
        }
    }

    /// The primary of a PG gives it away, and reports nothing more: what it said last must not stand until there is
    /// another.
    pub(super) fn report_stopping(&mut self, cx: &mut Context) {
        let (id, epoch) = (self.id, self.epoch);
        let (objects, bytes, missing) =
            self.reported.map_or((0, 0, 0), |last| (last.objects, last.bytes, last.missing));
        let state = PgState::Stopping.name();
        cx.tell(ToControl::PgReport(PgReport {
            pg: id,
            epoch,
            state,
            objects,
            bytes,
            missing,
            images: None,
        }));
    }

    /// Tells the control core of members that have caught up.
    pub(super) fn check_in_sync(&mut self, cx: &mut Context) {
        // In a coded pool a member that equals the primary may lack a winner just as the primary does.
        if self.phase != Phase::Active || self.is_coded() && self.awaited() > 0 {
            return;
        }
        let mut caught_up = false;
        for index in 0..self.members.len() {
            let is_due = self.members.get(index).is_some_and(|member| {
                let is_new = !member.in_sync && !member.announced && member.link == Link::Up;
                is_new && member.is_complete() && !self.would_forget_former(cx, member.slice)
            });
            if let Some(member) = self.members.get_mut(index).filter(|_| is_due) {
                (member.announced, member.vouched_for, caught_up) = (true, true, true);
                cx.tell(ToControl::InSync { pg: self.id, epoch: self.epoch, slice: member.slice });
            }
        }
        if caught_up {
            self.report_later(cx);
        }
    }

    /// When changed counts may be reported next.
    pub(crate) fn report_at(&self, shared: &Shared) -> Mono {
        let has_quotas = shared.cluster_settings.images.over_quota.is_some();
        self.reported_at.plus_ms(if has_quotas { QUOTA_REPORT_INTERVAL_MS } else { REPORT_INTERVAL_MS })
    }

    /// Reports what has changed, or waits for its interval.
    pub(super) fn report_turn(&mut self, cx: &mut Context) {
        let (objects, blocks) = self.held(cx).map_or((0, 0), |group| (group.objects, group.blocks));
        let (epoch, bytes, missing) = (self.epoch, blocks * BLOCK_BYTES as u64, self.missing());
        let images_digest = self.held(cx).map(|group| group.images_digest);
        let report = Reported {
            state: self.state_of(cx),
            flags: self.flags_of(cx),
            epoch,
            objects,
            bytes,
            missing,
            images_digest,
        };
        let condition = |report: Reported| (report.state, report.flags, report.epoch);
        let urgent = self.reported.is_none_or(|was| condition(was) != condition(report));
        let changed = self.reported != Some(report);
        if changed && !urgent && cx.now() < self.report_at(cx.shared) {
            cx.outcome.again = true;
            return;
        }
        self.report_due = false;
        if urgent {
            self.record_losses(cx);
        }
        if changed {
            (self.reported, self.reported_at) = (Some(report), cx.now());
            let state = report.name();
            let images = self.held(cx).map(|group| group.images.clone());
            cx.tell(ToControl::PgReport(PgReport {
                pg: self.id,
                epoch,
                state,
                objects,
                bytes,
                missing,
                images,
            }));
        }
    }

    /// Says again what waits for the control core.
    pub(super) fn repeat(&mut self, cx: &mut Context) {
        for member in &mut self.members {
            (member.announced, member.left_out) = (false, false);
            if let Some(failed) = member.desynced {
                cx.tell(ToControl::OutOfSync { pg: self.id, epoch: self.epoch, slice: member.slice, failed });
            }
        }
        // What keeps a compared primary from serving is said again, too.
        self.advance(cx);
        self.part_with_the_old(cx);
        self.teach_members(cx);
        self.check_in_sync(cx);
        self.review_damage(cx);
        self.report_counts(cx);
    }
}
