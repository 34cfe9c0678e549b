//! A pool's PGs were split. The first record that comes with the new count makes the whole core go by it.
//!
//! Before that, while the PGs serve, the slices count their objects for the new count as background work. The split waits for them
//! (`control::splits`), so its pause does not depend on what they hold. A slice that was not asked in time counts during the pause.
//!
//! - Every epoch that the core knows of the pool is over: nothing is served, obeyed or read from a seal under it.
//! - Each dedup log is divided. Each part waits for the next record of its PG.
//! - Stores go by the new count once the changes from before are durable. Parents and children wait for that, so
//!   no child vouches for what its parent still has in flight.
//! - Passes for orphans and for compaction drop what they knew of the old count.

use super::DataCore;
use super::in_flight::bequeath_bounds;
use crate::config::LISTED_OBJECT_COST_BYTES;
use crate::dedup::DedupLog;
use crate::msg::{PgUpdate, ToControl};
use crate::planted::Bug;
use crate::share::BackgroundTurn;
use crate::slab::Key;
use placement::pg_of;
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::{BTreeMap, BTreeSet};
use wire::{Epoch, ObjectId, PgId, PoolId, SliceId, Status};

/// Slots that are counted in one turn before a split: about 0.1 ms.
const PREPARED_SLOTS_PER_STEP: u32 = 1024;

/// What a core keeps for splits.
#[derive(Default)]
pub(crate) struct Splits {
    /// The count of each pool that has PGs here.
    counts: BTreeMap<PoolId, u32>,
    /// See `ToData::Splits`.
    expected: BTreeMap<PoolId, u32>,
    /// Some slice may still have to count for those.
    is_preparing: bool,
    /// Dedup logs of parents and children whose next records have not come yet. Together no larger than those of their parents were.
    heirs: BTreeMap<(PgId, SliceId), DedupLog>,
    /// Pools that have changes from before their split in flight on a slice.
    draining: BTreeSet<(PoolId, usize)>,
    /// For planted bugs: the count before the first split.
    former: BTreeMap<PoolId, u32>,
}

impl Splits {
    #[inline]
    pub(super) fn is_draining(&self) -> bool {
        !self.draining.is_empty()
    }

    /// Whether a slice may still have changes in flight from before the split of a pool.
    pub(super) fn drains(&self, pool: PoolId, at: usize) -> bool {
        self.draining.contains(&(pool, at))
    }

    pub(super) fn former_count(&self, pool: PoolId) -> Option<u32> {
        self.former.get(&pool).copied()
    }

    /// Takes the part of a divided log that waits for this member.
    pub(super) fn take_inherited(&mut self, pg: PgId, slice: SliceId) -> Option<DedupLog> {
        self.heirs.remove(&(pg, slice))
    }

    /// The logs that wait for members on a slice.
    pub(super) fn inherited_on(&mut self, slice: SliceId) -> impl Iterator<Item = &mut DedupLog> {
        self.heirs.iter_mut().filter(move |((_, own), _)| *own == slice).map(|(_, log)| log)
    }

    /// Forgets all other pools.
    pub(crate) fn retain(&mut self, pools: &BTreeSet<PoolId>) {
        self.counts.retain(|pool, _| pools.contains(pool));
        self.heirs.retain(|(pg, _), _| pools.contains(&pg.pool));
    }
}

impl DataCore {
    /// Applies a `ToData::Splits`.
    pub(super) fn expect_splits(&mut self, counts: BTreeMap<PoolId, u32>) {
        self.splits.expected = counts;
        self.prepare_splits();
    }

    /// Tells the slices which counts to prepare: after each change, and once per tick for those that have opened or got a PG since.
    pub(super) fn prepare_splits(&mut self) {
        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.open_store().ok()) {
            store.prepare_groups(|pool| self.splits.expected.get(&pool).copied());
        }
        self.splits.is_preparing = !self.splits.expected.is_empty();
    }

    #[inline]
    pub(super) fn pump_splits(&mut self, env: &mut dyn Env) {
        if self.splits.is_preparing && self.shared.is_running() {
            self.preparation_turn(env);
        }
    }

    #[cold]
    fn preparation_turn(&mut self, env: &mut dyn Env) {
        if matches!(self.shared.background_turn(env), BackgroundTurn::Wait(_)) {
            return;
        }

        let mut stores = self.shared.slices.iter_mut().filter_map(|slice| slice.open_store().ok());
        let Some(store) = stores.find(|store| store.is_preparing()) else {
            self.splits.is_preparing = false;
            return self.shared.send_control(ToControl::SplitsPrepared(self.splits.expected.clone()));
        };

        store.prepare_step(PREPARED_SLOTS_PER_STEP);
        self.shared.share.spend(env.now(), u64::from(PREPARED_SLOTS_PER_STEP) * LISTED_OBJECT_COST_BYTES);
        self.shared.wake_in(env, 0);
    }

    /// Notices a split by the count in a record. Called before the record is applied.
    pub(crate) fn follow_count(&mut self, env: &mut dyn Env, update: &mut PgUpdate) {
        let pool = update.pg.pool;
        let to = update.pool.pg_count;
        let known = self.splits.counts.insert(pool, to);
        if known != Some(to) {
            self.orphans.recount(pool, to);
        }

        if let Some(from) = known.filter(|from| *from < to && to.is_multiple_of(*from)) {
            if self.shared.config.planted.any() {
                self.splits.former.entry(pool).or_insert(from);
            }
            self.split_pool(env, pool, from, to);
        }

        if self.shared.bug(Bug::ParentKeepsCount)
            && let Some(from) = self.splits.former_count(pool)
            && update.pg.index < from
        {
            update.pool.pg_count = from;
        }
    }

    fn split_pool(&mut self, env: &mut dyn Env, pool: PoolId, from: u32, to: u32) {
        for ((parent, slice), log) in self.end_epochs(env, pool, to) {
            for pg in (parent.index..to).step_by(from as usize).map(|index| PgId { pool, index }) {
                let mut part = log.part(|image, index| pg_of(ObjectId { pool, image, index }, to) == pg);
                if self.shared.bug(Bug::DedupStaysWithParent) {
                    part = log.part(|_, _| pg == parent);
                }
                self.splits.heirs.insert((pg, slice), part);
            }
        }

        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.store.as_deref_mut()) {
            store.untrack(pool);
        }
        self.shared.compactor.on_split(pool, to);
    }

    /// Ends the epochs of a pool's PGs. Returns their dedup logs, with those that still wait from an earlier split.
    fn end_epochs(
        &mut self,
        env: &mut dyn Env,
        pool: PoolId,
        pg_count: u32,
    ) -> BTreeMap<(PgId, SliceId), DedupLog> {
        let heirs = std::mem::take(&mut self.splits.heirs);
        let (mut logs, of_other_pools) = heirs.into_iter().partition(|((pg, _), _)| pg.pool == pool);
        self.splits.heirs = of_other_pools;

        for key in self.pgs_in(pool) {
            self.step_down(env, key, Status::StaleEpoch);
            self.refuse_queue(env, key, Status::StaleEpoch);
            let Some(pg) = self.pgs.get_mut(key).or_bug() else { continue };
            bequeath_bounds(&pg.locals, &mut self.shared.slices);
            self.splits.draining.extend(pg.locals.iter().map(|local| (pool, local.at)));

            let Some(update) = &mut pg.update else { continue };
            update.pool.pg_count = pg_count;
            pg.promised = Epoch(update.record.epoch.0 + 1);
            pg.promised_primary = None;
            for local in &mut pg.locals {
                logs.entry((pg.id, local.slice)).or_insert(std::mem::take(&mut local.dedup));
            }
        }
        logs
    }

    fn pgs_in(&self, pool: PoolId) -> Vec<Key> {
        self.pgs.select(|pg| pg.id.pool == pool)
    }

    /// Has the slices counted again that have finished all changes from before a split.
    #[cold]
    pub(crate) fn recount_drained(&mut self, env: &mut dyn Env) {
        let mut drained = BTreeSet::new();
        for (pool, at) in std::mem::take(&mut self.splits.draining) {
            let mut locals =
                self.pgs.iter().filter(|(_, pg)| pg.id.pool == pool).flat_map(|(_, pg)| &pg.locals);
            if locals.any(|local| local.at == at && local.inflight > 0) {
                self.splits.draining.insert((pool, at));
            } else {
                drained.insert(pool);
            }
        }

        for pool in drained {
            for key in self.pgs_in(pool) {
                self.track_groups(env, key);
            }
        }
    }
}
