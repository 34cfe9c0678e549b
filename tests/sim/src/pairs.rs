//! The devices of a node: its data disks, and one SSD in front of all of them where the seed has pairs.

use crate::check::{replicas, space};
use crate::cluster::{CLUSTER, Cluster, Node};
use crate::options::Options;
use engine_store::{DiskPlan, DiskSuper, SliceEntry, SliceReport, SsdSuper};
use reactor::DiskIndex;
use sim_env::disk::SimDisk;
use sim_env::universe::{DiskId, Universe};
use wire::DiskUuid;

/// A slice's part of the SSD: the least, so that write-back soon has to hurry.
const FRONT_BYTES: u64 = 16 << 20;

/// A node's SSD.
pub(crate) struct Ssd {
    pub(crate) id: DiskId,
    table: SsdSuper,
}

impl Ssd {
    /// Bytes of one with a share for each disk, and no more: a new disk has to take over its predecessor's.
    pub(crate) fn bytes(options: &Options) -> u64 {
        (1 << 20) + FRONT_BYTES * (options.disks * options.slices) as u64
    }

    pub(crate) fn new(id: DiskId, options: &Options) -> Self {
        Self { id, table: SsdSuper::new(CLUSTER, DiskUuid(!(id as u128)), Self::bytes(options)) }
    }

    /// Frees the share of a disk that is gone.
    pub(crate) fn forget(&mut self, disk: DiskUuid) {
        self.table.take_back(disk);
    }

    /// Prepares an empty disk behind it.
    pub(crate) fn pair(&mut self, universe: &mut Universe, id: DiskId, plan: &DiskPlan) -> Option<DiskSuper> {
        let pair = plan.pair(&mut self.table, FRONT_BYTES * plan.slices.len() as u64, "").ok()?;
        for (device, writes) in [(self.id, pair.ssd), (id, pair.disk)] {
            let device = universe.disks.get_mut(device)?;
            writes.iter().for_each(|(offset, bytes)| device.preload(*offset, bytes));
        }
        Some(pair.superblock)
    }
}

impl Node {
    /// Its data disks, then its SSD.
    pub(crate) fn devices(&self) -> Vec<DiskId> {
        self.disks.iter().copied().chain(self.ssd.as_ref().map(|ssd| ssd.id)).collect()
    }
}

impl Cluster {
    /// The SSD in front of a disk, and the disk's superblock.
    fn front_of(&self, disk: DiskId) -> Option<(&SimDisk, &DiskSuper)> {
        self.nodes.iter().find_map(|node| {
            let layout = node.layouts.get(node.disks.iter().position(|own| *own == disk)?)?;
            Some((self.universe.disks.get(node.ssd.as_ref()?.id)?, layout))
        })
    }

    /// `replicas::contents_of` a slice.
    pub(crate) fn contents(&self, disk: DiskId, entry: &SliceEntry, as_it_is: bool) -> replicas::Contents {
        let device = &self.universe.disks[disk];
        match self.front_of(disk) {
            Some((ssd, own)) => {
                replicas::contents_of(&[device, ssd], own.geometry(entry, DiskIndex(1)), as_it_is)
            }
            None => replicas::contents_of(&[device], entry.geometry(), as_it_is),
        }
    }

    /// The bytes of a disk's journal of the metadata.
    pub(crate) fn stored_journal(&self, disk: DiskId) -> Vec<u8> {
        let device = &self.universe.disks[disk];
        let devices = space::joined(device, self.front_of(disk));
        engine_store::check::journal(&devices, device.info().size_bytes).unwrap_or_default().bytes
    }

    /// `space::look` at a disk.
    pub(crate) fn look_at_space(&self, disk: DiskId) -> Result<Vec<SliceReport>, String> {
        space::look_behind(&self.universe.disks[disk], self.front_of(disk))
    }
}
