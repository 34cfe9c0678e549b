//! The core counts what a slice holds. `crate::inventory` has the rules.

use super::DataCore;
use crate::config::SCAN_SLOTS_PER_STEP;
use crate::inventory::SliceInventory;
use crate::msg::ToControl;
use engine_store::ListCursor;
use reactor::Env;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{PoolId, SliceId};

/// The inventory of one slice, as far as it has been taken.
struct InventoryScan {
    slice: SliceId,
    pools: BTreeMap<PoolId, u32>,
    cursor: ListCursor,
    inventory: SliceInventory,
}

/// The slices that the control core has asked about, the one in progress first.
#[derive(Default)]
pub(crate) struct Inventories {
    scans: VecDeque<InventoryScan>,
}

impl DataCore {
    /// The control core asks what a slice holds. `pools` have this many placement groups each.
    pub(crate) fn take_inventory(&mut self, env: &mut dyn Env, slice: SliceId, pools: BTreeMap<PoolId, u32>) {
        let pgs = pools.keys().map(|pool| (*pool, BTreeSet::new())).collect();
        let inventory = SliceInventory { pgs, ..SliceInventory::default() };

        // A new request replaces an earlier one.
        self.inventories.scans.retain(|scan| scan.slice != slice);
        self.inventories.scans.push_back(InventoryScan {
            slice,
            pools,
            cursor: ListCursor::default(),
            inventory,
        });
        self.shared.wake_in(env, 0);
    }

    /// Continues by a bounded step.
    pub(crate) fn pump_inventories(&mut self, env: &mut dyn Env) {
        if self.shared.is_running()
            && let Some(scan) = self.inventories.scans.pop_front()
        {
            self.step_inventory(scan);
            if !self.inventories.scans.is_empty() {
                self.shared.wake_in(env, 0);
            }
        }
    }

    fn step_inventory(&mut self, mut scan: InventoryScan) {
        let slice = self.shared.slices.iter().find(|slice| slice.id == scan.slice && slice.is_open());
        // A slice that does not serve gives no answer: the control core knows that it has failed.
        let Some(store) = slice.and_then(|slice| slice.store.as_deref()) else { return };

        let found = &mut self.shared.list_scratch;
        found.clear();
        let next = store.list(scan.cursor, SCAN_SLOTS_PER_STEP as u32, |_| true, found);
        for entry in found {
            scan.inventory.count(store, entry, &scan.pools);
        }

        match next {
            Some(cursor) => self.inventories.scans.push_front(InventoryScan { cursor, ..scan }),
            None => self
                .shared
                .send_control(ToControl::SliceInventory { slice: scan.slice, inventory: scan.inventory }),
        }
    }
}
