//! A pool's PGs were split. The first record that comes with the new count makes the whole core go by it.
//!
//! - Every epoch that the core knows of the pool is over: nothing is served, obeyed or read from a seal under it.
//! - Each dedup log is divided. Each part waits for the next record of its PG.
//! - Stores count their digests again, once the changes from before are durable. Parents and children wait for that count, so
//!   no child vouches for what its parent still has in flight.
//! - Passes for orphans and for compaction drop what they knew of the old count.

use super::DataCore;
use crate::dedup::DedupLog;
use crate::msg::PgUpdate;
use crate::planted::Bug;
use crate::slab::Key;
use placement::pg_of;
use reactor::Env;
use std::collections::{BTreeMap, BTreeSet};
use wire::{Epoch, ObjectId, PgId, PoolId, SliceId, Status};

/// What a core keeps for splits.
#[derive(Default)]
pub(crate) struct Splits {
    /// The count of each pool that has PGs here.
    counts: BTreeMap<PoolId, u32>,
    /// Dedup logs of parents and children whose next records have not come yet. Together no larger than those of their parents were.
    pub(crate) heirs: BTreeMap<(PgId, SliceId), DedupLog>,
    /// Pools that have changes from before their split in flight on a slice.
    pub(crate) draining: BTreeSet<(PoolId, usize)>,
    /// For planted bugs: the count before the first split.
    pub(crate) former: BTreeMap<PoolId, u32>,
}

impl Splits {
    /// Forgets all other pools.
    pub(crate) fn retain(&mut self, pools: &BTreeSet<PoolId>) {
        self.counts.retain(|pool, _| pools.contains(pool));
        self.heirs.retain(|(pg, _), _| pools.contains(&pg.pool));
    }
}

impl DataCore {
    /// To be called before a record is taken.
    pub(crate) fn follow_count(&mut self, env: &mut dyn Env, update: &mut PgUpdate) {
        let (pool, to) = (update.pg.pool, update.pool.pg_count);
        let known = self.splits.counts.insert(pool, to);
        if known != Some(to) {
            self.orphans.recount(pool, to);
        }
        if let Some(from) = known.filter(|from| *from < to && to.is_multiple_of(*from)) {
            if self.shared.bug(Bug::ParentKeepsCount) || self.shared.bug(Bug::OrphansByOldCount) {
                self.splits.former.entry(pool).or_insert(from);
            }
            self.divide(env, pool, from, to);
        }
        if self.shared.bug(Bug::ParentKeepsCount)
            && let Some(from) = self.splits.former.get(&pool).filter(|from| update.pg.index < **from)
        {
            update.pool.pg_count = *from;
        }
    }

    fn divide(&mut self, env: &mut dyn Env, pool: PoolId, from: u32, to: u32) {
        let mut logs;
        (logs, self.splits.heirs) = std::mem::take(&mut self.splits.heirs)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|((pg, _), _)| pg.pool == pool);
        for key in self.pgs_in(pool) {
            self.step_down(env, key, Status::StaleEpoch);
            self.refuse_queue(env, key, Status::StaleEpoch);
            let Some(pg) = self.pgs.get_mut(key) else { continue };
            self.splits.draining.extend(pg.locals.iter().map(|local| (pool, local.at)));
            let Some(update) = &mut pg.update else { continue };
            update.pool.pg_count = to;
            (pg.promised, pg.promised_primary) = (Epoch(update.record.epoch.0 + 1), None);
            for local in &mut pg.locals {
                logs.entry((pg.id, local.slice)).or_insert(std::mem::take(&mut local.dedup));
            }
        }
        for ((parent, slice), log) in logs {
            for pg in (parent.index..to).step_by(from as usize).map(|index| PgId { pool, index }) {
                let stays = self.shared.bug(Bug::DedupStaysWithParent);
                let part = log.part(|image, index| match stays {
                    true => pg == parent,
                    false => pg_of(ObjectId { pool, image, index }, to) == pg,
                });
                self.splits.heirs.insert((pg, slice), part);
            }
        }
        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.store.as_deref_mut()) {
            store.track_only(|tracked| tracked != pool);
        }
        let compactor = &mut self.shared.compactor;
        if let Some(pass) = compactor.pass.as_mut().filter(|pass| pass.next.pool == pool) {
            (pass.pg_count, pass.left) = (to, true);
            compactor.jobs.keys().into_iter().for_each(|job| drop(compactor.jobs.remove(job)));
        }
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
            self.pgs_in(pool).into_iter().for_each(|key| self.track_groups(env, key));
        }
    }
}
