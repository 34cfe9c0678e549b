//! Which PG is scrubbed when: the schedule of the PGs whose primary is on this node.
//!
//! `/scrub/POOL/INDEX` says when a PG was scrubbed last, and whether somebody wants it scrubbed now; so the schedule
//! survives restarts and follows the primary. Each data core scrubs one PG at a time, the most overdue first.
//! Due dates are spread over half an interval, lest everything that was created together come due together.
//! A new PG is empty, and counts as scrubbed.
//!
//! # Invariants
//!
//! - At most one transaction is in flight.
//! - No scrub is scheduled while a result is unrecorded, as its PG would still seem due.

use super::{Answer, NodeState, Part, Turn};
use crate::periods::{CORE_RESEND_MS, SLOW_POLL_MS};
use crate::records::{put, while_live};
use crate::units::MS_PER_S;
use crate::view::View;
use engine::ToData;
use engine::msg::ScrubReport;
use placement::{ScrubDepth, ScrubPlan, ScrubRecord, key};
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::{BTreeMap, VecDeque};
use wire::control::{Compare, MetaReply, MetaRequest};
use wire::{CoreId, NodeId, PgId, Revision, SessionId};

/// First records in one transaction.
const NEW_PER_TXN: usize = 256;

/// What a record on its way says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScrubWrite {
    /// The first of `results`.
    Outcome,
    /// That some PGs are new. They are empty then, and as good as scrubbed: a pool's first scrub is as far away as any.
    New,
}

struct ScrubJob {
    pg: PgId,
    depth: ScrubDepth,
    /// How overdue the scrub was when it was scheduled.
    overdue_ms: u64,
}

#[derive(Default)]
pub struct Scrubs {
    /// What each core is doing.
    running: BTreeMap<CoreId, ScrubJob>,
    /// The results that are not recorded yet: at most one for each core, and what a repeated request brings.
    results: VecDeque<ScrubReport>,
    /// PGs that have no scrub record yet, at most `NEW_PER_TXN`.
    unknown: Vec<PgId>,
    writing: Option<ScrubWrite>,
    next_poll: Mono,
    next_write: Mono,
    now: Mono,
}

/// A fixed spread: the same PG and date give the same number.
fn spread(pg: PgId, last_ms: u64) -> u64 {
    let word = u64::from(pg.pool.0) << 32 | u64::from(pg.index);
    let mixed = (word ^ last_ms.rotate_left(17)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

/// By how many milliseconds something is overdue that was done at `last_ms` and is to be done every `secs`; `None`
/// when it is not due. A last time in the future is somebody's wrong clock: due.
fn overdue(pg: PgId, secs: u64, last_ms: u64, now_ms: u64) -> Option<u64> {
    let interval_ms = secs.saturating_mul(MS_PER_S);
    if interval_ms == 0 {
        return None;
    }
    if last_ms > now_ms.saturating_add(interval_ms) {
        return Some(0);
    }

    let half = (interval_ms / 2).max(1);
    let due_ms =
        last_ms.saturating_add(interval_ms - interval_ms / 4).saturating_add(spread(pg, last_ms) % half);
    now_ms.checked_sub(due_ms)
}

/// What is due for a PG, and how urgent it is: what somebody waits for is most urgent.
fn due(pg: PgId, plan: ScrubPlan, record: &ScrubRecord, now_ms: u64) -> Option<(u64, ScrubDepth)> {
    if let Some(depth) = record.wanted {
        return Some((u64::MAX, depth));
    }

    let deep = overdue(pg, plan.deep_secs, record.deep_ms, now_ms).map(|by| (by, ScrubDepth::Deep));
    let light = overdue(pg, plan.light_secs, record.light_ms, now_ms).map(|by| (by, ScrubDepth::Light));
    // A deep one serves for both.
    deep.or(light)
}

/// The record after a run.
fn record_after(before: &ScrubRecord, report: &ScrubReport, wall_ms: u64) -> ScrubRecord {
    ScrubRecord {
        light_ms: wall_ms,
        deep_ms: if report.depth == ScrubDepth::Deep { wall_ms } else { before.deep_ms },
        objects: report.objects,
        errors: report.errors,
        wanted: before.wanted.filter(|wanted| *wanted > report.depth),
    }
}

impl Scrubs {
    /// To be called when the scrub record of one of this node's PGs, a pool or the settings have changed.
    pub fn reschedule(&mut self) {
        self.next_poll = Mono(0);
    }

    /// The PG's record has changed: a scrub of it in progress has ended with its epoch.
    pub fn on_pg_change(&mut self, pg: PgId) {
        self.running.retain(|_, job| job.pg != pg);
        self.next_poll = self.next_poll.min(self.now.plus_ms(SLOW_POLL_MS));
    }

    /// The session is over; its primaries are none any more.
    pub fn clear(&mut self) {
        self.running.clear();
        self.results.clear();
    }

    /// A core has finished a scrub.
    pub fn on_report(&mut self, from: CoreId, report: ScrubReport) {
        if self.running.get(&from).is_some_and(|job| job.pg == report.pg) {
            self.running.remove(&from);
        }
        if !self.results.iter().any(|known| known.pg == report.pg && known.depth == report.depth) {
            self.results.push_back(report);
        }
        self.next_poll = Mono(0);
    }

    /// What the cores are to scrub now.
    fn schedule(&mut self, view: &View, node: NodeId, now: Mono, wall_ms: u64) -> Vec<(CoreId, ToData)> {
        self.now = now;
        if now < self.next_poll || !self.results.is_empty() || self.writing.is_some() {
            return Vec::new();
        }
        self.next_poll = now.plus_ms(CORE_RESEND_MS);

        self.assign_idle_cores(view, node, wall_ms);
        self.running
            .iter()
            .map(|(core, job)| (*core, ToData::Scrub { pg: job.pg, depth: job.depth }))
            .collect()
    }

    /// Gives each idle core the most overdue of the PGs that it leads.
    fn assign_idle_cores(&mut self, view: &View, node: NodeId, wall_ms: u64) {
        let mut chosen: BTreeMap<CoreId, ScrubJob> = BTreeMap::new();
        self.unknown.clear();
        for pg in view.pgs_of_node(node) {
            let Some(home) = view.pgs().get(&pg).and_then(|entry| view.home(entry.record.primary?)) else {
                continue;
            };
            let core = CoreId(home.core);
            if home.node != node || self.running.contains_key(&core) {
                continue;
            }

            let Some(pool) = view.pools().get(&pg.pool).filter(|pool| !pool.removing) else { continue };
            let (record, revision) = view.scrub(pg);
            if revision == Revision(0) {
                if self.unknown.len() < NEW_PER_TXN {
                    self.unknown.push(pg);
                }
                continue;
            }

            let never = ScrubPlan { light_secs: 0, deep_secs: 0 };
            let plan = if view.settings().noscrub { never } else { pool.scrub };
            if let Some((overdue_ms, depth)) = due(pg, plan, &record, wall_ms)
                && chosen.get(&core).is_none_or(|other| overdue_ms > other.overdue_ms)
            {
                chosen.insert(core, ScrubJob { pg, depth, overdue_ms });
            }
        }
        self.running.extend(chosen);
    }

    /// The write that is due: a scrub's result, or else the first records of new PGs.
    fn due_write(&mut self, view: &View, session: SessionId, wall_ms: u64) -> Option<MetaRequest> {
        if self.writing.is_some() || self.now < self.next_write {
            return None;
        }

        let node = view.node_of_session(session)?;
        self.results.retain(|report| view.pgs().contains_key(&report.pg));
        let (kind, records) = match self.results.front() {
            Some(report) => {
                let record = record_after(&view.scrub(report.pg).0, report, wall_ms);
                (ScrubWrite::Outcome, vec![(report.pg, record)])
            }
            None => (ScrubWrite::New, self.take_first_records(view, wall_ms)),
        };
        if records.is_empty() {
            return None;
        }
        self.writing = Some(kind);

        // A record must not outlive its PG, nor come from a node that is primary of nothing any more.
        let mut compares = vec![while_live(node, session)];
        let mut writes = Vec::new();
        for (pg, record) in records {
            compares.push(Compare::ModRevision { key: key::scrub(pg), revision: view.scrub(pg).1 });
            compares.push(Compare::Exists { key: key::pg(pg) });
            writes.push(put(key::scrub(pg), &record));
        }
        Some(MetaRequest::Txn { compares, writes })
    }

    fn take_first_records(&mut self, view: &View, wall_ms: u64) -> Vec<(PgId, ScrubRecord)> {
        let record = ScrubRecord { light_ms: wall_ms, deep_ms: wall_ms, ..ScrubRecord::default() };
        let is_unknown = |pg: &PgId| view.pgs().contains_key(pg) && view.scrub(*pg).1 == Revision(0);
        self.unknown.drain(..).filter(is_unknown).map(|pg| (pg, record.clone())).collect()
    }
}

impl Part for Scrubs {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let wall_ms = turn.env.wall().0;
        for (core, msg) in self.schedule(&node.view, node.config.node, turn.now, wall_ms) {
            node.feed.try_send(core, msg);
        }

        if let Some(request) = self.due_write(&node.view, node.registrar.session(), wall_ms) {
            turn.submit(request);
        }
    }

    /// What could not be written is tried again, from what the view says then.
    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        let written = self.writing.take().or_bug();
        if matches!(answer.reply, MetaReply::Applied { .. }) {
            if written == Some(ScrubWrite::Outcome) {
                self.results.pop_front();
            }
            self.next_poll = Mono(0);
        } else {
            self.next_write = answer.now.plus_ms(SLOW_POLL_MS);
            self.next_poll = self.next_poll.min(self.next_write);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::PoolId;

    const PG: PgId = PgId { pool: PoolId(1), index: 7 };
    const DAY_MS: u64 = 24 * 3600 * 1000;

    #[test]
    fn due_dates_lie_between_three_and_five_quarters_of_the_interval_and_differ() {
        let secs = DAY_MS / 1000;
        let mut dates = std::collections::BTreeSet::new();
        for index in 0..100 {
            let pg = PgId { index, ..PG };
            let last = 1_000 * DAY_MS;
            assert_eq!(overdue(pg, secs, last, last + DAY_MS * 3 / 4 - 1), None);
            let by = overdue(pg, secs, last, last + DAY_MS * 5 / 4).expect("due by now");
            dates.insert(by);
        }
        assert!(dates.len() > 90, "they are spread");
    }

    #[test]
    fn never_means_never_and_a_clock_that_was_wrong_does_not_put_it_off_for_ever() {
        assert_eq!(overdue(PG, 0, 0, u64::MAX), None);
        let now = 1_000 * DAY_MS;
        assert_eq!(overdue(PG, 3600, now + 400 * DAY_MS, now), Some(0));
        assert_eq!(overdue(PG, 3600, now + 1_000, now), None, "a clock may be a little ahead");
    }

    #[test]
    fn what_is_wanted_comes_first_and_a_deep_scrub_serves_for_a_light_one() {
        let plan = ScrubPlan::default();
        let now = 1_000 * DAY_MS;
        let fresh = ScrubRecord { light_ms: now, deep_ms: now, ..ScrubRecord::default() };
        assert_eq!(due(PG, plan, &fresh, now), None);
        let wanted = ScrubRecord { wanted: Some(ScrubDepth::Light), ..fresh.clone() };
        assert_eq!(due(PG, plan, &wanted, now), Some((u64::MAX, ScrubDepth::Light)));
        let old = ScrubRecord { light_ms: now - 2 * DAY_MS, ..fresh };
        assert_eq!(due(PG, plan, &old, now).map(|(_, depth)| depth), Some(ScrubDepth::Light));
        assert_eq!(
            due(PG, plan, &ScrubRecord::default(), now).map(|(_, depth)| depth),
            Some(ScrubDepth::Deep)
        );
    }
}
