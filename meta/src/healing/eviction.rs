//! Which copies a slice gives up when clients need its room.

use super::ledger::{Ledger, Placed};
use super::{Occupancy, has_vacancies, is_missing};
use crate::membership::protected_minimum;
use crate::placing::rule_of;
use crate::planted::Planted;
use crate::view::View;
use collections::SortedMap;
use placement::{Pool, Settings, Spot, Topology, pgs_per_slice};
use wire::{PgId, PoolId, SliceId};

/// A copy that is given up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Eviction {
    pub pg: PgId,
    pub slice: SliceId,
    /// The PG's target without it.
    pub target: Vec<SliceId>,
}

/// What an eviction costs, the least first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionCost {
    /// The copy is still being made.
    Progress,
    SpareCopy,
    /// The PG is then as it was right after the loss, before it was re-replicated.
    Redundancy,
}

impl Occupancy {
    /// The slices on which clients are about to run out of room, or have taken the room of a copy that healing is making. One that is
    /// erasing may have enough soon, unless it is full already.
    pub fn pressed_slices(&self, view: &View) -> Vec<SliceId> {
        let Settings { backfillfull_percent, full_percent, .. } = *view.settings();
        let full = view.full();

        let mut pressed = Vec::new();
        for (slice, used) in &self.slices {
            let sum_of_limits = u128::from(backfillfull_percent) + u128::from(full_percent);
            let is_halfway =
                u128::from(used.used_bytes) * 2 * 100 >= u128::from(used.size_bytes) * sum_of_limits;
            let is_short = is_halfway || self.has_stuck_copy(view, *slice);
            if view.serves(*slice) && (full.contains(slice) || (is_short && !used.is_erasing)) {
                pressed.push(*slice);
            }
        }
        pressed
    }

    /// Whether a slice refuses the rest of a copy.
    fn has_stuck_copy(&self, view: &View, slice: SliceId) -> bool {
        let percent = view.settings().backfillfull_percent;
        let is_stuck = |pg: Placed<'_>| {
            !pg.record.in_sync.contains(&slice) && self.pgs.get(&pg.id).is_some_and(|size| size.is_too_full)
        };

        self.slices
            .get(&slice)
            .is_some_and(|used| Settings::reaches(used.used_bytes, used.size_bytes, percent))
            && view.pgs_of_slice(slice).filter_map(|pg| Placed::of(view, pg)).any(is_stuck)
    }
}

/// What a pool lacks.
struct Impairment {
    /// The slices that are missing, and still work.
    ailing: Vec<Spot>,
    /// Some slice is dead, or has been removed without a successor.
    has_lost_slices: bool,
    /// The PGs that each slice would have if none were missing.
    shares: SortedMap<SliceId, u64>,
}

struct EvictionRound {
    /// Also the slices that are missing.
    all: Topology,
    impairments: SortedMap<PoolId, Impairment>,
    evictions: SortedMap<PgId, Eviction>,
}

impl Ledger<'_> {
    /// The copies that take these slices back to the limits of `admit`, as far as their PGs can do without them.
    pub fn evict(&mut self, pressed: &[SliceId]) -> Vec<Eviction> {
        let view = self.view;
        if view.holdings().are_hints() || pressed.is_empty() {
            return Vec::new();
        }

        let all = view.topology().without(&view.emptied());
        let impaired = view.pools().values().filter_map(|pool| Some((pool.id, self.impairment(&all, pool)?)));
        let mut round = EvictionRound { impairments: impaired.collect(), all, evictions: SortedMap::new() };
        for &slice in pressed {
            self.relieve(slice, &mut round);
        }
        round.evictions.into_values().collect()
    }

    /// `None` if the pool has all its slices, and no vacancy.
    fn impairment(&self, all: &Topology, pool: &Pool) -> Option<Impairment> {
        let spread = all.spread(pool.id);
        let mut missing = all.for_pool(&spread).spots().to_vec();
        missing.retain(|spot| is_missing(self.view, self.room, spot.slice));
        if missing.is_empty() && !has_vacancies(self.view, self.room, pool) {
            return None;
        }

        let ailing: Vec<Spot> = missing.iter().copied().filter(|spot| self.view.serves(spot.slice)).collect();
        let shares = pgs_per_slice(all, &rule_of(pool, &spread)).unwrap_or_default();
        Some(Impairment {
            has_lost_slices: ailing.is_empty() || ailing.len() < missing.len(),
            ailing,
            shares: shares.into_iter().collect(),
        })
    }

    fn relieve(&mut self, slice: SliceId, round: &mut EvictionRound) {
        let view = self.view;
        let mut counts: SortedMap<PoolId, u64> = SortedMap::new();
        let mut candidates = Vec::new();
        for pg in view.pgs_of_slice(slice).filter_map(|pg| Placed::of(view, pg)) {
            if pg.record.target.contains(&slice) {
                *counts.entry(pg.id.pool).or_default() += 1;
                candidates
                    .extend(self.cost(pg, slice, round.impairments.contains_key(&pg.id.pool)).zip(Some(pg)));
            }
        }
        // A primary has to hand over first.
        candidates.sort_by_key(|(cost, pg)| (*cost, pg.record.primary == Some(slice)));

        for (cost, pg) in candidates {
            let percent = match cost {
                EvictionCost::Progress | EvictionCost::SpareCopy => view.settings().nearfull_percent,
                EvictionCost::Redundancy => view.settings().backfillfull_percent,
            };
            if !self.would_reach(slice, 0, percent) {
                return;
            }

            // Where a slice has only its share, and the PG's others are as full, the pool is simply full.
            let count = counts.entry(pg.id.pool).or_default();
            let share =
                round.impairments.get(&pg.id.pool).and_then(|impairment| impairment.shares.get(&slice));
            let is_surplus = share.is_some_and(|share| *count > *share);
            // A move that is called off costs the PG nothing.
            let is_move = cost == EvictionCost::Progress && self.leaving_holders(pg).next().is_some();
            let may_go = is_surplus || is_move || self.have_others_room(pg, slice);
            if round.evictions.contains_key(&pg.id) || !may_go {
                continue;
            }

            if let Some(target) = self.target_without(pg, slice, cost, round) {
                *count -= 1;
                self.retarget(pg.id, &target);
                round.evictions.insert(pg.id, Eviction { pg: pg.id, slice, target });
            }
        }
    }

    /// `None` if the PG would lose its redundancy although nothing is dead.
    fn target_without(
        &self,
        pg: Placed<'_>,
        slice: SliceId,
        cost: EvictionCost,
        round: &EvictionRound,
    ) -> Option<Vec<SliceId>> {
        let mut target: Vec<SliceId> =
            pg.record.target.iter().copied().filter(|other| *other != slice).collect();
        if cost != EvictionCost::Redundancy {
            target.extend(self.leaving_holders(pg).take(1));
            return Some(target);
        }

        // Redundancy comes before speed, so the copy goes back to a slice that works badly if there is one.
        let impairment = round.impairments.get(&pg.id.pool)?;
        let spread = round.all.spread(pg.id.pool);
        let members: Vec<&Spot> = target.iter().filter_map(|member| round.all.spot(*member)).collect();
        let percent = self.view.settings().backfillfull_percent;
        let takes_it = |spot: &&Spot| {
            spot.may_join(&members, pg.pool.failure_domain, &spread)
                && !self.would_reach(spot.slice, self.arriving_bytes(pg, spot.slice), percent)
        };

        let substitute =
            impairment.ailing.iter().filter(takes_it).min_by_key(|spot| self.projected_bytes(spot.slice));
        target.extend(substitute.map(|spot| spot.slice));
        (substitute.is_some() || impairment.has_lost_slices).then_some(target)
    }

    /// The complete members that a move is replacing.
    fn leaving_holders(&self, pg: Placed<'_>) -> impl Iterator<Item = SliceId> {
        let record = pg.record;
        record
            .in_sync
            .iter()
            .copied()
            .filter(|slice| !record.target.contains(slice) && self.view.serves(*slice))
    }

    /// `None` if the PG cannot do without its copy on this slice.
    fn cost(&self, pg: Placed<'_>, slice: SliceId, is_impaired: bool) -> Option<EvictionCost> {
        let Placed { pool, id, record } = pg;
        let view = self.view;
        let others = record.in_sync.iter().copied().filter(|other| *other != slice && view.serves(*other));
        let remaining = pool.scheme().count(record, others);

        let is_in_trouble = record.primary.is_none()
            || !record.merging.is_empty()
            || view.troubles().lost(id).is_some()
            || view.troubles().late_copies(id).next().is_some();
        // Placement would at once want such a move again. It wants none to a missing slice: that comes from an eviction.
        let is_plain_move = !is_missing(view, self.room, slice)
            && self.leaving_holders(pg).any(|holder| !is_missing(view, self.room, holder));
        if is_in_trouble
            || is_plain_move
            || self.copy_bytes(pg, slice) == 0
            || remaining < pool.min_copies.max(1).into()
        {
            return None;
        }

        if !record.in_sync.contains(&slice) {
            let is_stuck = self.occupancy.pgs.get(&id).is_some_and(|size| size.is_too_full);
            return (is_impaired || is_stuck).then_some(EvictionCost::Progress);
        }

        let is_whole =
            record.is_whole(pool.copies) && record.target.iter().all(|member| view.serves(*member));
        if !is_impaired || !is_whole || is_missing(view, self.room, slice) {
            return None;
        }

        let is_spare = remaining >= protected_minimum(view, pool, Planted::none());
        Some(if is_spare { EvictionCost::SpareCopy } else { EvictionCost::Redundancy })
    }

    fn have_others_room(&self, pg: Placed<'_>, slice: SliceId) -> bool {
        let percent = self.view.settings().backfillfull_percent;
        let others = pg.record.in_sync.iter().filter(|other| **other != slice);
        let mut used = others.filter_map(|other| self.occupancy.slices.get(other));
        !used.any(|used| Settings::reaches(used.used_bytes, used.size_bytes, percent))
    }
}
