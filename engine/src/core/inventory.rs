//! The core counts what a slice holds. `crate::inventory` has the rules.

use super::DataCore;
use crate::config::SCAN_SLOTS_PER_STEP;
use crate::inventory::SliceInventory;
use crate::msg::ToControl;
use crate::shared::ShutdownStage;
use crate::slices::SliceLife;
use engine_store::ListCursor;
use reactor::Env;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{PoolId, SliceId};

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
        if self.shared.life != ShutdownStage::Running {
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
                    .tell(ToControl::SliceInventory { slice: count.slice, inventory: count.inventory }),
            }
        }
        if !self.inventories.counts.is_empty() {
            self.shared.wake_in(env, 0);
        }
    }
}
