//! Inventories: what a slice holds, told to the control core. After metadata was restored, the members of a placement
//! group are those slices that hold something of it, whatever older records say.
//!
//! Only pools none of whose placement groups is active yet are asked about, so that what was counted stays true. A slice is
//! gone over in bounded steps, beside everything else.

use crate::config::SCAN_SLOTS_PER_STEP;
use crate::core::{DataCore, Life};
use crate::msg::CoreMsg;
use crate::slices::SliceLife;
use placement::pg_of;
use reactor::Env;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::{ListCursor, ListEntry, SliceStore};
use wire::shard::{Code, WIDTH_MAX};
use wire::{Epoch, ImageId, Layer, PgId, PoolId, SliceId};

/// What a slice holds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SliceInventory {
    /// The highest epoch of a change.
    pub epoch: Epoch,
    /// The placement groups of which it holds something, for every pool that was asked about.
    pub pgs: BTreeMap<PoolId, BTreeSet<u32>>,
    /// The code of every pool of which it holds shards.
    pub codes: BTreeMap<PoolId, Code>,
    /// Those shards by position, for the pools that were asked about.
    pub shards: BTreeMap<PgId, [u64; WIDTH_MAX]>,
    /// Objects of each image, up to its last one.
    pub images: BTreeMap<(PoolId, ImageId), u64>,
    /// The same, up to the last one that has data and no object above it: a shrink leaves whiteouts past the end.
    pub data: BTreeMap<(PoolId, ImageId), u64>,
    /// The highest epoch of a change of each image, in any layer.
    pub epochs: BTreeMap<ImageId, Epoch>,
}

impl SliceInventory {
    fn count(&mut self, store: &SliceStore, entry: &ListEntry, pools: &BTreeMap<PoolId, u32>) {
        let object = entry.object;
        self.epoch = self.epoch.max(entry.version.epoch);
        let epoch = self.epochs.entry(object.image.base()).or_default();
        *epoch = entry.version.epoch.max(*epoch);
        // A deletion counts, too: it may be the newest there is of its object.
        if let Some(pg_count) = pools.get(&object.pool) {
            self.pgs.entry(object.pool).or_default().insert(pg_of(object, *pg_count).index);
        }
        let states = store.shard_states(object);
        if let Some(shard) = states.newest().shard.or(states.stable.shard) {
            self.codes.insert(object.pool, shard.code());
            let counts = pools
                .get(&object.pool)
                .map(|pg_count| self.shards.entry(pg_of(object, *pg_count)).or_default());
            if let Some(count) = counts.and_then(|counts| counts.get_mut(usize::from(shard.position().0))) {
                *count += 1;
            }
        }
        if !entry.tombstone {
            let objects = self.images.entry((object.pool, object.image)).or_default();
            *objects = (object.index + 1).max(*objects);
            let top = store.stack(object.in_layer(Layer::MAX)).next();
            if top.is_some_and(|top| top.layer == object.layer() && top.data != 0) {
                let objects = self.data.entry((object.pool, object.image)).or_default();
                *objects = (object.index + 1).max(*objects);
            }
        }
    }
}

/// A slice that is being gone over.
struct Count {
    slice: SliceId,
    pools: BTreeMap<PoolId, u32>,
    cursor: ListCursor,
    inventory: SliceInventory,
}

/// The slices that the control core has asked about, the one in progress first.
#[derive(Default)]
pub(crate) struct Inventories {
    counts: VecDeque<Count>,
}

impl DataCore {
    /// The control core asks what a slice holds. `pools` have this many placement groups each.
    pub(crate) fn take_inventory(&mut self, env: &mut dyn Env, slice: SliceId, pools: BTreeMap<PoolId, u32>) {
        let pgs = pools.keys().map(|pool| (*pool, BTreeSet::new())).collect();
        let inventory = SliceInventory { pgs, ..SliceInventory::default() };
        // Asked again: the earlier question is void.
        self.inventories.counts.retain(|count| count.slice != slice);
        self.inventories.counts.push_back(Count { slice, pools, cursor: ListCursor::default(), inventory });
        self.shared.wake_in(env, 0);
    }

    /// Goes on by a bounded step.
    pub(crate) fn pump_inventories(&mut self, env: &mut dyn Env) {
        if self.shared.life != Life::Running {
            return;
        }
        let Some(mut count) = self.inventories.counts.pop_front() else { return };
        let slice = self.shared.slice_at(count.slice).and_then(|at| self.shared.slices.get(at));
        let store =
            slice.filter(|slice| slice.life == SliceLife::Open).and_then(|slice| slice.store.as_deref());
        // One that does not serve says nothing: the control core knows that it has failed.
        if let Some(store) = store {
            let mut found = std::mem::take(&mut self.shared.list_scratch);
            found.clear();
            let next = store.list(count.cursor, SCAN_SLOTS_PER_STEP as u32, |_| true, &mut found);
            found.iter().for_each(|entry| count.inventory.count(store, entry, &count.pools));
            self.shared.list_scratch = found;
            match next {
                Some(next) => {
                    count.cursor = next;
                    self.inventories.counts.push_front(count);
                }
                None => self
                    .shared
                    .tell(CoreMsg::SliceInventory { slice: count.slice, inventory: count.inventory }),
            }
        }
        if !self.inventories.counts.is_empty() {
            self.shared.wake_in(env, 0);
        }
    }
}
