//! The classes of disks, which keep reads from copies that are slower than their primary.

use super::records::update;
use placement::Node;
use placement::layout::{self, HARD_DISK_CLASS, Layout};
use std::collections::BTreeMap;
use wire::control::KeyValue;
use wire::{DiskUuid, PoolId, SliceId};

/// The part of the map that says how fast a slice is.
#[derive(Default)]
pub(super) struct DiskClasses {
    layout: Layout,
    disks: BTreeMap<SliceId, DiskUuid>,
}

impl DiskClasses {
    /// Applies a value of the layout, or its deletion. Other keys change nothing.
    pub(super) fn apply(&mut self, key: &str, item: Option<&KeyValue>) {
        if let Some(disk) = key.strip_prefix(layout::DISKS).and_then(|id| id.parse().ok()) {
            update(&mut self.layout.disks, disk, item, |traits, _| traits);
        } else if let Some(pool) = key.strip_prefix(layout::POOLS).and_then(|id| id.parse().ok()) {
            update(&mut self.layout.pools, pool, item, |spread, _| spread);
        }
    }

    /// Notes on which disk each slice lies.
    pub(super) fn locate<'a>(&mut self, nodes: impl Iterator<Item = &'a Node>) {
        self.disks.clear();
        for disk in nodes.flat_map(|node| &node.disks) {
            self.disks.extend(disk.slices.iter().map(|slice| (slice.id, disk.uuid)));
        }
    }

    fn class_of(&self, slice: SliceId) -> Option<&str> {
        self.layout.disks.get(self.disks.get(&slice)?)?.class.as_deref()
    }

    /// Whether a copy may take reads off its primary.
    pub(super) fn may_read(&self, pool: PoolId, copy: SliceId, primary: SliceId) -> bool {
        let preferred = self.layout.pools.get(&pool).and_then(|spread| spread.primary_class.as_deref());
        let of_copy = self.class_of(copy);
        match self.class_of(primary) {
            // The primary's disk has no class, so only the pool's preference decides.
            None => preferred.is_none() || of_copy == preferred,
            of_primary if of_primary == of_copy => true,
            // A seek takes far longer than a round trip.
            of_primary => of_primary != preferred && of_copy != Some(HARD_DISK_CLASS),
        }
    }
}
