//! Where placement wants the copies: from which slices there are to a target for every PG.

use super::{LeaderState, Placing, PoolTargets};
use crate::planted::{Bug, Planted};
use crate::view::View;
use meta::placing::{assigner_of, fits};
use placement::{LOOKS_PER_STEP, Pool, Topology};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::{NodeId, PgId, PoolId, SliceId};

impl LeaderState {
    /// Remembers which slices a live node reports as failed or failing.
    pub(super) fn note_failed(&mut self, view: &View, node: NodeId) {
        let live = view.live().get(&node);
        let failed: Vec<SliceId> =
            live.into_iter().flat_map(|live| live.failed.iter().chain(&live.failing)).copied().collect();
        if failed.is_empty() {
            self.failed.remove(&node);
        } else {
            self.failed.insert(node, failed);
        }
    }

    /// A node that is away does not say which of its slices have failed. A slice on which no PG is wanted has, as far as
    /// a new director can tell: what it planned to put there might only have to leave again. That holds until the node
    /// registers, and not before there are PGs: then it would be said of all.
    pub(super) fn infer_failures_of_absent(&mut self, view: &View) {
        if view.pgs().is_empty() {
            return;
        }

        let is_target = |slice: SliceId, pg: PgId| {
            view.pgs().get(&pg).is_some_and(|entry| entry.record.target.contains(&slice))
        };
        for node in view.nodes().values().filter(|node| !view.live().contains_key(&node.id)) {
            let slices = node.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.id);
            let idle = slices.filter(|slice| !view.pgs_of_slice(*slice).any(|pg| is_target(*slice, pg)));
            let idle: Vec<SliceId> = idle.collect();
            if !idle.is_empty() {
                self.failed.insert(node.id, idle);
            }
        }
    }

    /// What copies may be placed on: every slice registered that has not failed.
    pub(super) fn placeable(&self, view: &View) -> Arc<Topology> {
        Self::all_but(view, &self.failed.values().flatten().copied().collect())
    }

    /// Like `placeable`, but with the slices that absent nodes may have repaired by the time they are back.
    fn placeable_after_repairs(&self, view: &View) -> Arc<Topology> {
        let failed = self.failed.iter().filter(|(node, _)| view.live().contains_key(node));
        Self::all_but(view, &failed.flat_map(|(_, failed)| failed).copied().collect())
    }

    /// Like `placeable_after_repairs`, but also with the slices of suspect disks.
    fn placeable_with_suspects(&self, view: &View) -> Arc<Topology> {
        let sound = self.placeable_after_repairs(view);
        let is_only_suspect = |slice| view.suspicion(slice).is_some() && view.serves(slice);
        Arc::new(view.topology().only(|spot| sound.spot(spot.slice).is_some() || is_only_suspect(spot.slice)))
    }

    fn all_but(view: &View, failed: &BTreeSet<SliceId>) -> Arc<Topology> {
        Arc::new(view.topology().only(|spot| !failed.contains(&spot.slice)))
    }

    /// A node that registers again as it was moves nothing.
    pub(super) fn follow_topology(&mut self, view: &View) {
        let topology = self.placeable(view);
        let emptied = view.emptied();
        if topology != self.topology || emptied != self.emptied || *view.out() != self.out {
            self.topology = topology;
            self.emptied = emptied;
            self.out = view.out().clone();
            self.retarget.extend(view.pools().keys());
        }
    }

    /// Follows placement, one pool after the other, in bounded steps.
    pub(super) fn place(&mut self, view: &View, planted: Planted) {
        // A placement whose inputs have changed starts over.
        self.placing.take_if(|placing| self.retarget.contains(&placing.pool));
        if self.placing.is_none()
            && !self.space.is_reading()
            && let Some(pool) = self.retarget.pop_first()
        {
            self.start_placing(view, pool, planted);
        }

        if let Some(wanted) = self.placing.as_mut().and_then(|placing| placing.assigner.step(LOOKS_PER_STEP))
            && let Some(placing) = self.placing.take()
        {
            self.finish_placing(view, &placing, wanted, planted);
        }
    }

    fn finish_placing(
        &mut self,
        view: &View,
        placing: &Placing,
        mut wanted: Vec<Vec<SliceId>>,
        planted: Planted,
    ) {
        let Placing { pool: id, room, assigner } = placing;
        if let Some(pool) = view.pools().get(id)
            && !planted.has(Bug::HealingIgnoresSpace)
            && !self.admit(view, pool, room, &mut wanted)
        {
            return;
        }

        for (index, (old, new)) in (0..).zip(assigner.previous().iter().zip(&wanted)) {
            if old != new {
                self.dirty.insert(PgId { pool: *id, index });
            }
        }
        if view.holdings().are_hints_for(*id) {
            self.dirty_pools.insert(*id);
        }
        self.targets.insert(
            *id,
            PoolTargets { slices: wanted, positions: assigner.positions(), evicted: BTreeMap::new() },
        );
    }

    fn start_placing(&mut self, view: &View, id: PoolId, planted: Planted) {
        let Some(pool) = view.pools().get(&id) else {
            self.targets.remove(&id);
            self.problems.remove(&id);
            self.space.forget(id);
            return;
        };
        if pool.removing {
            return;
        }

        let mut room = self.room_for(view, pool);
        let fit = fits(&room, pool);
        // A PG that is short of shards may be unable to serve, so it takes whatever spare there is and does not wait for enough.
        let takes_any = pool.code.is_some() && view.pgs_of_pool(id).count() == pool.pg_count as usize;
        if takes_any {
            room = Arc::new(self.topology.without(&self.emptied).without(&self.out));
        }
        if planted.any() {
            room = planted_topology(view, room, planted);
        }

        if takes_any || fit.is_ok() {
            let assigner = assigner_of(view, pool, room.clone()).ok();
            self.placing = assigner.map(|assigner| Placing { pool: id, room, assigner });
        }
        if self.placing.is_none() {
            self.space.forget(id);
        }

        match fit {
            Ok(()) => {
                self.problems.remove(&id);
            }
            Err(error) => {
                if self.problems.get(&id) != Some(&error) {
                    tracing::warn!(pool = pool.name, %error, "pool cannot be placed");
                }
                self.problems.insert(id, error);
            }
        }
    }

    /// The slices for a pool: never those of emptied nodes, which somebody may take away at any time; those of nodes that are out,
    /// and those in doubt, only where the others are too few. Suspect disks come last, and only for PGs that could not be created else.
    fn room_for(&self, view: &View, pool: &Pool) -> Arc<Topology> {
        let is_enough = |room: &Topology| fits(room, pool).is_ok();
        let all = self.topology.without(&self.emptied);
        let enough = [all.without(&self.out), all].into_iter().find(is_enough);
        let room = enough.unwrap_or_else(|| self.placeable_after_repairs(view).without(&self.emptied));

        let lacks_pgs = view.pgs_of_pool(pool.id).count() < pool.pg_count as usize;
        if lacks_pgs && !is_enough(&room) {
            return Arc::new(self.placeable_with_suspects(view).without(&self.emptied));
        }
        Arc::new(room)
    }
}

/// The same slices as a director with a planted bug sees them.
fn planted_topology(view: &View, room: Arc<Topology>, planted: Planted) -> Arc<Topology> {
    if !planted.has(Bug::SsdIgnored) && !planted.has(Bug::RacksIgnored) {
        return room;
    }

    let mut layout = view.layout.clone();
    if planted.has(Bug::SsdIgnored) {
        for traits in layout.disks.values_mut() {
            traits.behind = None;
        }
    } else {
        for spread in layout.pools.values_mut() {
            spread.level = None;
        }
    }
    Arc::new(Topology::new(view.nodes().values()).with(&layout).only(|spot| room.spot(spot.slice).is_some()))
}
