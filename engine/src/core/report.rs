//! What the core tells the control core about its PGs and members, and the gauges.

use super::DataCore;
use crate::msg::ToControl;
use crate::op::OpStage;
use crate::pg_state::{PG_FLAGS, PG_STATES};
use crate::primary::{PgEvent, PgJob};
use crate::slab::Key;
use crate::slices::SliceState;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use wire::Status;

impl DataCore {
    /// Reports what has changed; returns when the next report is due, if one is.
    pub(crate) fn send_reports(&mut self, env: &mut dyn Env) -> Option<Mono> {
        let mut due = std::mem::take(&mut self.shared.rounds.reports);
        due.retain(|&key| self.step(env, key, PgEvent::Turn(PgJob::Report)));

        let next = due
            .iter()
            .filter_map(|key| self.primary(*key))
            .map(|primary| primary.report_at(&self.shared))
            .min();
        self.shared.rounds.reports = due;
        next
    }

    /// Repeats every request to the control core that is still open, since its transaction may have lost a race.
    pub(crate) fn repeat_reports(&mut self, env: &mut dyn Env) {
        for key in self.pgs.keys() {
            if self.primary(key).is_some() {
                self.step(env, key, PgEvent::Repeat);
            } else {
                self.repeat_give_away(key);
            }
        }

        // The timer that has called this asks for the next due time itself.
        self.send_reports(env);
    }

    /// Asks for another primary while the record names a slice of this core that has failed, or has given the PG away.
    fn repeat_give_away(&mut self, key: Key) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let Some(update) = &pg.update else { return };
        let Some(local) = update.record.primary.and_then(|slice| pg.local(slice)) else { return };
        let epoch = update.record.epoch;
        let slice = local.slice;

        if self.shared.slices.get(local.at).is_some_and(SliceState::has_failed) {
            pg.gave_away = epoch;
        }
        if pg.gave_away == epoch {
            self.shared.send_control(ToControl::GivesAway { pg: pg.id, epoch, slice });
        }
    }

    /// A slice has stopped: its PGs need other primaries.
    pub(crate) fn on_slice_failed(&mut self, env: &mut dyn Env, at: usize) {
        for key in self.primaries(|primary| primary.at == at) {
            self.give_away(env, key);
        }

        // What waits for this slice's store would wait for ever.
        self.end_copy_reads(env, at);
        if let Some(slice) = self.shared.slices.get_mut(at).or_bug() {
            let parked = std::mem::take(&mut slice.parked);
            for (conn, frame) in parked {
                self.shared.answer_status(env, conn, &frame.header, Status::Io);
            }
        }
    }

    /// Sets the core's gauges. Called once per tick.
    pub(crate) fn update_gauges(&mut self, env: &mut dyn Env) {
        self.update_pg_gauges(env);

        let metrics = &self.shared.metrics;
        let throttled = self.shared.fairness.held();
        let waiting =
            self.shared.ops.iter().filter(|(_, op)| matches!(op.stage, OpStage::Queued | OpStage::Waiting));
        metrics.client_ops.set((self.shared.ops.len() + throttled) as u64);
        metrics.client_ops_waiting.set((waiting.count() + throttled) as u64);
        metrics.sub_ops.set(self.subs.len() as u64);

        let (used_bytes, arena_bytes) = env.arena().usage();
        metrics.buffer_used_bytes.set(used_bytes as u64);
        metrics.buffer_bytes.set(arena_bytes as u64);
    }

    fn update_pg_gauges(&mut self, env: &mut dyn Env) {
        let mut by_state = [0u64; PG_STATES.len()];
        let mut by_flag = [0u64; PG_FLAGS.len()];
        let mut followed = 0;
        let mut missing = 0;

        for (_, pg) in self.pgs.iter_mut() {
            let Some((primary, cx)) = pg.enter(env, &mut self.shared, &mut self.work) else {
                followed += 1;
                continue;
            };
            missing += primary.members.missing_copies();
            if let Some(count) = by_state.get_mut(primary.state_of(&cx) as usize).or_bug() {
                *count += 1;
            }
            for (count, is_set) in by_flag.iter_mut().zip(primary.flags_of(&cx).set()) {
                *count += u64::from(is_set);
            }
        }

        let metrics = &self.shared.metrics;
        for (gauge, count) in metrics.pg_states.iter().zip(by_state) {
            gauge.set(count);
        }
        for (gauge, count) in metrics.pg_flags.iter().zip(by_flag) {
            gauge.set(count);
        }
        metrics.pgs_followed.set(followed);
        metrics.missing.set(missing);
    }
}
