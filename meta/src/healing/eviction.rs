//! Which copies a slice gives up when clients need its room.

use super::ledger::{Ledger, Placed};
use super::{Occupancy, has_vacancies, is_missing};
use crate::membership::protected_minimum;
use crate::placing::rule_of;
use crate::planted::Planted;
use crate::view::View;
use placement::{Pool, Settings, Spot, Topology, pgs_per_slice};
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId, PoolId, SliceId};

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
        let full = view.full();

        let mut pressed = Vec::new();
        for (slice, used) in &self.slices {
            let is_short = self.is_halfway_to_full(view, *slice) || self.has_stuck_copy(view, *slice);
            if view.serves(*slice) && (full.contains(slice) || (is_short && !used.is_erasing)) {
                pressed.push(*slice);
            }
        }
        pressed
    }

    fn is_halfway_to_full(&self, view: &View, slice: SliceId) -> bool {
        let Settings { backfillfull_percent, full_percent, .. } = *view.settings();
        let sum_of_limits = u128::from(backfillfull_percent) + u128::from(full_percent);
        self.slices.get(&slice).is_some_and(|used| {
            u128::from(used.used_bytes) * 2 * 100 >= u128::from(used.size_bytes) * sum_of_limits
        })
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
    /// Placement's wishes then have to pass `admit`.
    has_vacancies: bool,
    /// The most members that the loss can have taken from one PG.
    lost_members_max: usize,
    /// The nodes that have a slice that is missing.
    nodes: BTreeSet<NodeId>,
    /// The PGs that each slice would have if none were missing.
    shares: BTreeMap<SliceId, u64>,
}

struct EvictionRound {
    /// Also the slices that are missing.
    all: Topology,
    impairments: BTreeMap<PoolId, Impairment>,
    evictions: BTreeMap<PgId, Eviction>,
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
        let mut round = EvictionRound { impairments: impaired.collect(), all, evictions: BTreeMap::new() };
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
        let has_vacancies = has_vacancies(self.view, self.room, pool);
        if missing.is_empty() && !has_vacancies {
            return None;
        }

        let ailing: Vec<Spot> = missing.iter().copied().filter(|spot| self.view.serves(spot.slice)).collect();
        let shares = pgs_per_slice(all, &rule_of(pool, &spread)).unwrap_or_default();
        Some(Impairment {
            has_lost_slices: ailing.is_empty() || ailing.len() < missing.len(),
            has_vacancies,
            lost_members_max: missing.len().clamp(1, self.view.members_per_host(pool).max(1).into()),
            nodes: missing.iter().map(|spot| spot.node).collect(),
            ailing,
            shares: shares.into_iter().collect(),
        })
    }

    fn relieve(&mut self, slice: SliceId, round: &mut EvictionRound) {
        let view = self.view;
        let mut counts: BTreeMap<PoolId, u64> = BTreeMap::new();
        let mut candidates = Vec::new();
        for pg in view.pgs_of_slice(slice).filter_map(|pg| Placed::of(view, pg)) {
            if pg.record.target.contains(&slice) {
                *counts.entry(pg.id.pool).or_default() += 1;
                if let Some(cost) = self.cost(pg, slice, round.impairments.get(&pg.id.pool)) {
                    candidates.push((cost, pg));
                }
            }
        }
        // A primary has to hand over first.
        candidates.sort_by_key(|(cost, pg)| (*cost, pg.record.primary == Some(slice)));

        // No complete copy makes room for one that is stuck.
        if !self.occupancy.is_halfway_to_full(view, slice) && !view.full().contains(&slice) {
            candidates.retain(|(cost, _)| *cost == EvictionCost::Progress);
        }

        for (cost, pg) in candidates {
            let percent = match cost {
                EvictionCost::Progress | EvictionCost::SpareCopy => view.settings().nearfull_percent,
                EvictionCost::Redundancy => view.settings().backfillfull_percent,
            };
            if !self.would_reach(slice, 0, percent) {
                return;
            }

            let count = counts.entry(pg.id.pool).or_default();
            let impairment = round.impairments.get(&pg.id.pool);
            let is_surplus =
                impairment.and_then(|it| it.shares.get(&slice)).is_some_and(|share| *count > *share);
            let may_go = is_surplus || self.may_give_up_share(pg, slice, cost, impairment);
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

    /// Whether a slice gives up a copy although it holds no more than its share. If not, the pool is simply full.
    fn may_give_up_share(
        &self,
        pg: Placed<'_>,
        slice: SliceId,
        cost: EvictionCost,
        impairment: Option<&Impairment>,
    ) -> bool {
        match cost {
            // A move that is called off costs the PG nothing.
            EvictionCost::Progress if self.leaving_holders(pg).next().is_some() => true,
            EvictionCost::Progress | EvictionCost::SpareCopy => self.have_others_room(pg, slice),
            // A sound host would be as full if the faulty one were dead.
            EvictionCost::Redundancy => {
                let node = self.view.home(slice).map(|home| home.node);
                let is_on_faulty_node =
                    impairment.zip(node).is_some_and(|(it, node)| it.nodes.contains(&node));
                is_on_faulty_node && self.have_others_room(pg, slice)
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
    fn cost(&self, pg: Placed<'_>, slice: SliceId, impairment: Option<&Impairment>) -> Option<EvictionCost> {
        let Placed { pool, id, record } = pg;
        let view = self.view;
        let is_impaired = impairment.is_some();
        let others = record.in_sync.iter().copied().filter(|other| *other != slice && view.serves(*other));
        let remaining = pool.scheme().count(record, others);

        let is_in_trouble = record.primary.is_none()
            || !record.merging.is_empty()
            || view.troubles().lost(id).is_some()
            || view.troubles().late_copies(id).next().is_some();
        // Such a move would at once start over, unless `admit` refuses it. One to a missing slice comes from an eviction.
        let may_be_refused =
            impairment.is_some_and(|it| it.has_vacancies) && !record.in_sync.contains(&slice);
        let is_plain_move = !may_be_refused
            && !is_missing(view, self.room, slice)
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

        let members = u8::try_from(record.target.len()).ok()?;
        let is_steady = record.is_whole(members) && record.target.iter().all(|member| view.serves(*member));
        let given_up = usize::from(pool.copies.checked_sub(members)?);
        if !is_steady || given_up >= impairment?.lost_members_max || is_missing(view, self.room, slice) {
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
