//! What the core tells the control core about its PGs and members, and the gauges.
//!
//! The states that people see: `starting` (a primary is named and has said nothing yet), `peering`, `active`, `incomplete`
//! (fewer copies than the pool's minimum), `down` (the node's lease is over), `stopping` (its primary has given it away). An
//! active one is `clean` or `degraded`, and may be `recovering`, `toofull`, `misplaced` (all copies are there, some move),
//! `inconsistent` (a scrub's finding is not repaired yet) or `unfound` (no copy of some block is good).

use crate::core::DataCore;
use crate::invariant::OrBug;
use crate::msg::CoreMsg;
use crate::op::Stage;
use crate::primary::damage::PG_FLAGS;
use crate::primary::{Job, PgEvent};
use crate::reach::SLICE_FAILED;
use crate::slab::Key;
use crate::slices::SliceLife;
use placement::PgWord;
use reactor::{Env, Mono};

/// A PG's condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgState {
    /// Every copy that the pool asks for is there, in sync and complete.
    Clean,
    /// Serving with fewer copies, or with some not yet known to be in sync.
    Degraded,
    /// Serving while copies are being made equal.
    Recovering,
    /// Serving with fewer copies, and making some of them equal.
    DegradedRecovering,
    /// As `Recovering`, and a slice is too full for it.
    TooFull,
    /// As `DegradedRecovering`, and a slice is too full for it.
    DegradedTooFull,
    /// Members are being asked and compared; not serving.
    Peering,
    /// Fewer copies than the pool's minimum; not serving.
    Incomplete,
    /// The node's lease is over; not serving.
    Down,
    /// Its primary has given it away, and there is no other yet.
    Stopping,
}

/// All states and their words, in the order of the enumeration.
pub const PG_STATES: [(PgState, &[PgWord]); 10] = [
    (PgState::Clean, &[PgWord::Active, PgWord::Clean]),
    (PgState::Degraded, &[PgWord::Active, PgWord::Degraded]),
    (PgState::Recovering, &[PgWord::Active, PgWord::Recovering]),
    (PgState::DegradedRecovering, &[PgWord::Active, PgWord::Degraded, PgWord::Recovering]),
    (PgState::TooFull, &[PgWord::Active, PgWord::Recovering, PgWord::TooFull]),
    (PgState::DegradedTooFull, &[PgWord::Active, PgWord::Degraded, PgWord::Recovering, PgWord::TooFull]),
    (PgState::Peering, &[PgWord::Peering]),
    (PgState::Incomplete, &[PgWord::Incomplete]),
    (PgState::Down, &[PgWord::Down]),
    (PgState::Stopping, &[PgWord::Stopping]),
];

impl PgState {
    /// Its words in reports, `status` and metrics.
    pub fn words(self) -> impl Iterator<Item = PgWord> {
        PG_STATES.iter().filter(move |(state, _)| *state == self).flat_map(|(_, words)| *words).copied()
    }

    /// Those words as one name.
    pub fn name(self) -> String {
        PgWord::join(self.words())
    }
}

impl DataCore {
    /// Reports what has changed; returns when the next report is due, if one is.
    pub(crate) fn send_reports(&mut self, env: &mut dyn Env) -> Option<Mono> {
        let mut due = std::mem::take(&mut self.shared.rounds.reports);
        due.retain(|&key| self.step(env, key, PgEvent::Turn(Job::Report)));
        let next = due.iter().filter_map(|key| self.primary(*key)).map(|primary| primary.report_at()).min();
        self.shared.rounds.reports = due;
        next
    }

    /// Once in a while everything that waits for the control core is said again: a transaction may have
    /// lost a race.
    pub(crate) fn repeat_reports(&mut self, env: &mut dyn Env) {
        let keys: Vec<Key> = self.pgs.iter().map(|(key, _)| key).collect();
        for key in keys {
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
                self.shared.tell(CoreMsg::GivesAway { pg: pg.id, epoch, slice });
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
            let Some((primary, cx)) = pg.enter(env, &mut self.shared) else {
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
        for ((state, _), count) in PG_STATES.iter().zip(states) {
            if let Some(cell) = metrics.pg_state(*state) {
                cell.set(count);
            }
        }
        metrics.pg_flags.iter().zip(flagged).for_each(|(cell, count)| cell.set(count));
        metrics.pgs_followed.set(followed);
        metrics.missing.set(missing);
        metrics.client_ops.set(self.shared.ops.len() as u64);
        let waiting = self
            .shared
            .ops
            .iter()
            .filter(|(_, op)| matches!(op.stage, Stage::Queued | Stage::Waiting))
            .count();
        metrics.client_ops_waiting.set(waiting as u64);
        metrics.sub_ops.set(self.subs.len() as u64);
        let (used, all) = env.arena().usage();
        metrics.buffer_used_bytes.set(used as u64);
        metrics.buffer_bytes.set(all as u64);
    }
}
