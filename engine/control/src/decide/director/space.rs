//! The director's side of healing by space (`meta::healing`): it reads the nodes' reports when a decision depends on them, withholds the
//! copies that have no room, places again when there is some, and evicts copies from slices that clients need.
//!
//! A healthy cluster's reports are read only before a placement.

use super::LeaderState;
use crate::periods::{CORE_REPORT_MS, EVICTION_PAUSE_MS, SPACE_POLL_PER_NODE_MS};
use crate::planted::{Bug, Planted};
use crate::view::View;
use meta::healing::{Eviction, Ledger, Occupancy, has_vacancies};
use placement::{NodeStats, Pool, Topology};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::{NodeId, PgId, PoolId, SliceId};

/// A pool is placed again when a slice that was too full has freed this fraction of one of its copies, or the missing ones have shrunk by that.
const FREED_DIVISOR: u64 = 4;

/// What a pool with vacancies waits for.
enum Shortage {
    /// The size of its PGs is not known yet.
    Reports,
    Room(Marks),
}

/// Another placement is worth its cost when one of these is passed downwards. They are in bytes.
#[derive(Default)]
struct Marks {
    /// For what the slices will hold that were too full.
    slices: BTreeMap<SliceId, u64>,
    /// For the copies that are missing. Those that were just admitted pass it once more, when their records change.
    vacant_bytes: u64,
}

impl Marks {
    fn is_any_passed(&self, ledger: &Ledger<'_>, pool: &Pool) -> bool {
        ledger.vacant_bytes(pool) < self.vacant_bytes
            || self.slices.iter().any(|(slice, mark)| ledger.projected_bytes(*slice) < *mark)
    }
}

#[derive(Default)]
pub(super) struct SpaceWatch {
    /// `None` until the first reports are read.
    occupancy: Option<Occupancy>,
    /// The nodes that the present round has yet to read, one in each step.
    unread: Vec<NodeId>,
    /// Until then the last round is good for a placement.
    fresh_until: Mono,
    next_poll: Mono,
    shortages: BTreeMap<PoolId, Shortage>,
    /// The slices whose reports may not show their last evictions yet, each until when.
    relieved: BTreeMap<SliceId, Mono>,
}

impl SpaceWatch {
    pub(super) fn is_reading(&self) -> bool {
        !self.unread.is_empty()
    }

    pub(super) fn short_pools(&self) -> impl Iterator<Item = PoolId> {
        self.shortages.keys().copied()
    }

    pub(super) fn forget(&mut self, pool: PoolId) {
        self.shortages.remove(&pool);
    }
}

impl LeaderState {
    /// Takes one step of reading, if a round is due or in progress.
    pub(super) fn read_reports(
        &mut self,
        view: &View,
        report_of: &dyn Fn(NodeId) -> Option<NodeStats>,
        now: Mono,
        planted: Planted,
    ) {
        if !self.space.is_reading() && self.is_round_due(view, now) {
            self.space.unread.extend(view.live().keys());
        }
        let Some(node) = self.space.unread.pop() else { return };

        let occupancy = self.space.occupancy.get_or_insert_default();
        if let Some(stats) = report_of(node) {
            occupancy.record(&stats);
        }
        if !self.space.unread.is_empty() {
            return;
        }

        occupancy.follow(view);
        self.space.fresh_until = now.plus_ms(CORE_REPORT_MS);
        if self.retarget.is_empty() && self.placing.is_none() {
            self.review_space(view, now, planted);
        }
    }

    fn is_round_due(&mut self, view: &View, now: Mono) -> bool {
        if !self.retarget.is_empty() {
            return now >= self.space.fresh_until;
        }
        if now < self.space.next_poll {
            return false;
        }

        let nodes = view.live().len() as u64;
        self.space.next_poll = now.plus_ms(CORE_REPORT_MS.max(nodes * SPACE_POLL_PER_NODE_MS));
        view.lacks_hardware()
            || !self.space.shortages.is_empty()
            || view.live().values().any(|live| !live.full.is_empty())
    }

    /// The ledger with the targets that are decided, apart from those of the pool that is being placed.
    fn ledger<'a>(
        &self,
        view: &'a View,
        room: &'a Topology,
        occupancy: &'a Occupancy,
        placed: Option<PoolId>,
    ) -> Ledger<'a> {
        let mut ledger = Ledger::new(view, room, occupancy);
        for (pool, targets) in self.targets.iter().filter(|(pool, _)| Some(**pool) != placed) {
            for (index, target) in (0..).zip(&targets.slices) {
                ledger.retarget(PgId { pool: *pool, index }, target);
            }
        }
        ledger
    }

    /// Takes the copies that have no room from a pool's new placement. Returns false if that cannot be decided yet.
    pub(super) fn admit(
        &mut self,
        view: &View,
        pool: &Pool,
        room: &Topology,
        wanted: &mut [Vec<SliceId>],
    ) -> bool {
        let was_short = self.space.shortages.remove(&pool.id).is_some();
        let Some(occupancy) = self.space.occupancy.as_ref().filter(|_| has_vacancies(view, room, pool))
        else {
            return true;
        };
        if self.is_settling() && occupancy.mean_pg_bytes(pool.id).is_none() && !view.holdings().are_hints() {
            self.space.shortages.insert(pool.id, Shortage::Reports);
            return false;
        }

        let mut ledger = self.ledger(view, room, occupancy, Some(pool.id));
        let admission = ledger.admit(pool, wanted);
        if admission.blocked.is_empty() {
            return true;
        }

        if !was_short {
            let pgs = admission.degraded_pgs;
            tracing::warn!(
                pool = pool.name,
                pgs,
                "PGs stay degraded: their recovery would take the room that clients need"
            );
        }
        let marks = admission
            .blocked
            .into_iter()
            .map(|slice| (slice, mark_below(ledger.projected_bytes(slice), &ledger, pool)));
        let marks = Marks {
            slices: marks.collect(),
            vacant_bytes: mark_below(ledger.vacant_bytes(pool), &ledger, pool),
        };
        self.space.shortages.insert(pool.id, Shortage::Room(marks));
        true
    }

    /// Acts on a round of reports.
    fn review_space(&mut self, view: &View, now: Mono, planted: Planted) {
        self.space.relieved.retain(|_, until| now < *until);
        let Some(occupancy) = self.space.occupancy.take() else { return };

        let mut pressed = occupancy.pressed_slices(view);
        pressed.retain(|slice| !self.space.relieved.contains_key(slice));
        if planted.has(Bug::HealingIgnoresSpace) || planted.has(Bug::HealedCopiesStay) {
            pressed.clear();
        }

        if !pressed.is_empty() || !self.space.shortages.is_empty() {
            let room = view.room();
            let mut ledger = self.ledger(view, &room, &occupancy, None);
            self.retarget_pools_with_room(view, &ledger);

            // Each copy that a slice gives up may free more than the ledger expects.
            let mut excess_bytes: BTreeMap<SliceId, u64> = BTreeMap::new();
            for eviction in ledger.evict(&pressed) {
                let of_slice = excess_bytes.entry(eviction.slice).or_default();
                *of_slice += ledger.copy_excess_bytes_max(eviction.pg);
                self.apply_eviction(view, &ledger, eviction, *of_slice, now);
            }
        }
        self.space.occupancy = Some(occupancy);
    }

    fn retarget_pools_with_room(&mut self, view: &View, ledger: &Ledger<'_>) {
        for (pool, shortage) in &self.space.shortages {
            let is_over = match shortage {
                Shortage::Reports => true,
                Shortage::Room(marks) => {
                    view.pools().get(pool).is_some_and(|pool| marks.is_any_passed(ledger, pool))
                }
            };
            if is_over {
                self.retarget.insert(*pool);
            }
        }
    }

    fn apply_eviction(
        &mut self,
        view: &View,
        ledger: &Ledger<'_>,
        eviction: Eviction,
        excess_bytes: u64,
        now: Mono,
    ) {
        let Eviction { pg, slice, target } = eviction;
        let Some((targets, pool)) = self.targets.get_mut(&pg.pool).zip(view.pools().get(&pg.pool)) else {
            return;
        };
        let Some(list) = targets.slices.get_mut(pg.index as usize) else { return };
        *list = target;
        targets.evicted.insert(pg.index, slice);
        self.dirty.insert(pg);

        // A placement from the present records would undo it.
        self.retarget.remove(&pg.pool);
        let shortage = self.space.shortages.entry(pg.pool).or_insert(Shortage::Room(Marks::default()));
        if let Shortage::Room(marks) = shortage {
            // Erasing the copies must not pass a mark, or the same ones would be made and given up for ever.
            let erased_bytes = ledger.projected_bytes(slice).saturating_sub(excess_bytes);
            marks.slices.insert(slice, mark_below(erased_bytes, ledger, pool));
            marks.vacant_bytes = 0;
        }

        if self.space.relieved.insert(slice, now.plus_ms(EVICTION_PAUSE_MS)).is_none() {
            let slice = meta::names::slice_name(view, slice);
            tracing::warn!(
                slice,
                "a slice gives copies up, and their PGs are degraded: clients need its room"
            );
        }
    }
}

fn mark_below(bytes: u64, ledger: &Ledger<'_>, pool: &Pool) -> u64 {
    bytes.saturating_sub(ledger.mean_copy_bytes(pool) / FREED_DIVISOR)
}
