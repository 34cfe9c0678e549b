//! The steps of a split (`placement::split`). Its record says how far it is, so any leader continues it.
//!
//! 1. *Waiting*, until no PG lacks a copy, and all nodes have counted their objects for the new PGs.
//! 2. *Pausing*: every primary stops, by consent or with its lease. The transaction that begins this rewrites `/guard`, so
//!    nobody who has not seen it can name a primary. A pause that takes too long is given up, and tried again later.
//! 3. One transaction changes the count. From here on there is no way back.
//! 4. *Dividing*: one transaction for each parent writes its children as copies of its record, and rewrites that record. So
//!    whatever has happened to the parent holds for them, and whoever has planned without them fails. Then all get primaries.
//!    A core hears the count with the first of these records (`engine::core::split`), and a new PG serves only when every live
//!    node has seen its record (`fence`).
//! 5. Nothing moves until the disks' catalogues have the count: restored with the old one, a PG would lie on too many slices.

use super::bundle::Bundle;
use super::pg_record::begin_hand_over;
use super::{LeaderState, PGS_PER_TXN};
use crate::periods::{POLL_MS, SPLIT_PAUSE_MS, SPLIT_POLL_MS, SPLIT_RETRY};
use crate::planted::{Bug, Planted};
use crate::records::put;
use crate::units::NS_PER_MS;

use crate::view::View;
use meta::split::{SplitBlocker, inheritance, stopped, wait_of};
use placement::split::{Split, Stage, split_key};
use placement::{PgRecord, Pool, key};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::control::{Compare, MetaRequest, Write};
use wire::{PgId, PoolId, Revision};

/// How long a split has been in its stage.
#[derive(Clone, Copy)]
struct StageTimer {
    /// The revision of the split's record.
    revision: Revision,
    since: Mono,
    next_poll: Mono,
}

/// What a director remembers of splits.
#[derive(Default)]
pub(super) struct SplitTracker {
    timers: BTreeMap<PoolId, StageTimer>,
    /// Only for `Bug::ChildrenCopiedEarly`: the parents as they were when the split was requested.
    early: BTreeMap<PgId, PgRecord>,
}

/// What a split does with a PG that is being decided.
pub(super) enum SplitOutcome {
    /// The PG is decided as usual.
    Unaffected,
    /// All that is due is in the bundle.
    Bundled,
    /// The PG needs a bundle of its own.
    NoRoom,
}

impl LeaderState {
    /// The transactions that take splits to their next stage.
    pub(super) fn advance_splits(&mut self, view: &View, now: Mono, planted: Planted) -> Vec<MetaRequest> {
        self.splits.timers.retain(|pool, _| view.splits.of(*pool).is_some());

        let is_settling = self.is_settling();
        let mut requests = Vec::new();
        for (id, split, revision) in view.splits.all() {
            // Without targets, parents and children stay where they are.
            let mut suspends_placement = split.stage == Stage::Dividing;
            if planted.has(Bug::ChildPlacedAfresh) {
                suspends_placement = false;
            }

            if suspends_placement {
                self.targets.remove(&id);
            }

            let started = StageTimer { revision, since: now, next_poll: now };
            let timer = self.splits.timers.entry(id).or_insert(started);
            if timer.revision != revision {
                *timer = started;
            }
            if now < timer.next_poll || is_settling {
                continue;
            }
            timer.next_poll =
                now.plus_ms(if split.stage == Stage::Waiting { POLL_MS } else { SPLIT_POLL_MS });

            if planted.has(Bug::ChildrenCopiedEarly) {
                for (pg, entry) in view.pgs_of_pool(id).filter(|_| split.stage == Stage::Waiting) {
                    self.splits.early.entry(*pg).or_insert_with(|| entry.record.clone());
                }
            }

            let passed_ms = now.since(timer.since) / NS_PER_MS;
            let Some(writes) = next_stage(view, id, split, passed_ms, planted) else { continue };
            timer.next_poll = now.plus_ms(POLL_MS);

            let own = Compare::ModRevision { key: split_key(id), revision };
            let compares = vec![own, view.splits.pool_unchanged(id), view.guard()];
            requests.push(MetaRequest::Txn { compares, writes });
        }
        requests
    }

    /// Stops a PG for the pause, or gives it its children.
    pub(super) fn split_pg(
        &mut self,
        view: &View,
        pg: PgId,
        bundle: &mut Bundle,
        planted: Planted,
    ) -> SplitOutcome {
        let Some(split) = view.splits.of(pg.pool).filter(|split| split.stage != Stage::Waiting) else {
            return SplitOutcome::Unaffected;
        };
        let Some(entry) = view.pgs().get(&pg) else { return SplitOutcome::Unaffected };
        if split.stage == Stage::Pausing {
            self.hand_overs.forget(pg);
            if entry.record.primary.is_some() {
                bundle.add(pg, &begin_hand_over(&entry.record), entry.revision);
            }
            return SplitOutcome::Bundled;
        }

        let is_divided = split.children(pg).next().is_none_or(|child| view.pgs().contains_key(&child));
        let is_removed = view.pools().get(&pg.pool).is_none_or(|pool| pool.removing);
        if pg.index >= split.from || is_divided || is_removed {
            return SplitOutcome::Unaffected;
        }
        if planted.has(Bug::ChildPlacedAfresh) {
            return SplitOutcome::Unaffected;
        }

        if !bundle.pgs.is_empty() && bundle.pgs.len() + (split.to / split.from) as usize > PGS_PER_TXN {
            return SplitOutcome::NoRoom;
        }

        let record = stopped(&entry.record);
        let mut inherited = record.clone();
        if planted.has(Bug::ChildrenCopiedEarly)
            && let Some(early) = self.splits.early.remove(&pg)
        {
            inherited = PgRecord { epoch: record.epoch, ..stopped(&early) };
        }

        bundle.add(pg, &record, entry.revision);
        for child in split.children(pg) {
            bundle.add(child, &inherited, Revision(0));
        }
        bundle.writes.extend(inheritance(view, split, pg));
        SplitOutcome::Bundled
    }
}

/// The writes that are due, when a split has been in its stage for this long.
fn next_stage(view: &View, id: PoolId, split: Split, passed_ms: u64, planted: Planted) -> Option<Vec<Write>> {
    let over = || Some(vec![Write::DeletePrefix { prefix: split_key(id) }]);
    let count = if split.stage == Stage::Dividing { split.to } else { split.from };
    let is_meant = |pool: &&Pool| !pool.removing && pool.pg_count == count && !view.holdings().are_hints();
    let Some(pool) = view.pools().get(&id).filter(is_meant) else { return over() };
    let enter = |stage, attempts| {
        tracing::info!(pool = pool.name, from = split.from, to = split.to, ?stage, "split");
        let own = put(split_key(id), &Split { stage, attempts, ..split });
        vec![own, put(key::GUARD.to_owned(), &true)]
    };

    let retry_ms = match split.attempts {
        0 => 0,
        attempts => SPLIT_RETRY.pause_ms(attempts - 1),
    };
    let mut blocker = wait_of(view, pool);
    if planted.has(Bug::MovesBeforeCatalogues) && split.stage == Stage::Dividing {
        blocker.take_if(|blocker| matches!(blocker, SplitBlocker::Catalogues(_)));
    }

    match (split.stage, blocker) {
        (Stage::Waiting, None) if passed_ms >= retry_ms => Some(enter(Stage::Pausing, split.attempts)),
        (Stage::Pausing, None) => {
            let mut writes = enter(Stage::Dividing, split.attempts);
            writes.push(put(key::pool(id), &Pool { pg_count: split.to, ..pool.clone() }));
            Some(writes)
        }
        (Stage::Pausing, Some(wait))
            if !wait.is_brief() || passed_ms > SPLIT_PAUSE_MS + u64::from(split.from) =>
        {
            tracing::warn!(pool = pool.name, "the pause of a split is given up: it waits for {wait}");
            Some(enter(Stage::Waiting, split.attempts.saturating_add(1)))
        }
        (Stage::Dividing, None) => over(),
        _ => None,
    }
}
