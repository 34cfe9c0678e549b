//! What the core tells the control core about its PGs and members, and the gauges.

use super::DataCore;
use crate::msg::ToControl;
use crate::op::Stage;
use crate::pg_state::{PG_FLAGS, PG_STATES};
use crate::primary::{Job, PgEvent};
use crate::reach::SLICE_FAILED;
use crate::slices::SliceLife;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};

impl DataCore {
    /// Reports what has changed; returns when the next report is due, if one is.
    pub(crate) fn send_reports(&mut self, env: &mut dyn Env) -> Option<Mono> {
        let mut due = std::mem::take(&mut self.shared.rounds.reports);
        due.retain(|&key| self.step(env, key, PgEvent::Turn(Job::Report)));
        let next = due
            .iter()
            .filter_map(|key| self.primary(*key))
            .map(|primary| primary.report_at(&self.shared))
            .min();
        self.shared.rounds.reports = due;
        next
    }

    /// Once in a while everything that waits for the control core is said again: a transaction may have
    /// lost a race.
    pub(crate) fn repeat_reports(&mut self, env: &mut dyn Env) {
        for key in self.pgs.keys() {
            let Some(pg) = self.pgs.get_mut(key).or_bug() else { continue };
            if pg.primary.is_some() {
                self.step(env, key, PgEvent::Repeat);
                continue;
            }
            // A record names a slice of ours as primary that has failed, or given the PG away.
            let record = pg.update.as_ref().map(|update| &update.record);
            let Some((epoch, slice)) = record.and_then(|record| Some((record.epoch, record.primary?))) else {
                continue;
            };
            let Some(local) = pg.local(slice) else { continue };
            if self.shared.slices.get(local.at).is_some_and(|s| matches!(s.life, SliceLife::Failed(_))) {
                pg.gave_away = epoch;
            }
            if pg.gave_away == epoch {
                self.shared.tell(ToControl::GivesAway { pg: pg.id, epoch, slice });
            }
        }
        let _ = self.send_reports(env);
    }

    /// A slice has stopped: its PGs need other primaries.
    pub(crate) fn slice_failed(&mut self, env: &mut dyn Env, at: usize) {
        for key in self.primaries(|primary| primary.at == at) {
            self.give_away(env, key, SLICE_FAILED);
        }
        // What waits for this slice's store would wait for ever.
        self.end_copy_reads(env, at);
        if let Some(slice) = self.shared.slices.get_mut(at) {
            let parked = std::mem::take(&mut slice.parked);
            for (conn, frame) in parked {
                self.shared.answer_status(env, conn, &frame.header, wire::Status::Io);
            }
        }
    }

    /// Sets the gauges.
    pub(crate) fn gauge(&mut self, env: &mut dyn Env) {
        let (mut states, mut flagged) = ([0u64; PG_STATES.len()], [0u64; PG_FLAGS.len()]);
        let (mut followed, mut missing) = (0, 0);
        for (_, pg) in self.pgs.iter_mut() {
            let Some((primary, cx)) = pg.enter(env, &mut self.shared, &mut self.work) else {
                followed += 1;
                continue;
            };
            missing += primary.missing();
            if let Some(count) = states.get_mut(primary.state_of(&cx) as usize) {
                *count += 1;
            }
            let flags = primary.flags_of(&cx).set();
            flagged.iter_mut().zip(flags).for_each(|(count, set)| *count += u64::from(set));
        }
        let metrics = &self.shared.metrics;
        metrics.pg_states.iter().zip(states).for_each(|(cell, count)| cell.set(count));
        metrics.pg_flags.iter().zip(flagged).for_each(|(cell, count)| cell.set(count));
        metrics.pgs_followed.set(followed);
        metrics.missing.set(missing);
        metrics.client_ops.set((self.shared.ops.len() + self.shared.fairness.held()) as u64);
        let waiting = self
            .shared
            .ops
            .iter()
            .filter(|(_, op)| matches!(op.stage, Stage::Queued | Stage::Waiting))
            .count();
        metrics.client_ops_waiting.set((waiting + self.shared.fairness.held()) as u64);
        metrics.sub_ops.set(self.subs.len() as u64);
        let (used, all) = env.arena().usage();
        metrics.buffer_used_bytes.set(used as u64);
        metrics.buffer_bytes.set(all as u64);
    }
}
