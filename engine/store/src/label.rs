//! A disk's superblock from those of its slices, for the offline check.
//!
//! Its two copies lie only 512 KiB apart, and the first MiB has no room for a third. But the slices, which begin after that MiB, repeat
//! all that is needed to find them. A node that opens the disk adds the rest: its own number, and its metadata group.
//!
//! A node never does this by itself, since a first MiB of zeroes is also how people wipe a disk.

use wire::{BLOCK_BYTES, SliceId};

use crate::check::ReadAt;
use crate::spare::FIRST_PLACE;
use crate::superblock::{DiskPlan, DiskSuper, FIRST_SLICE_BYTES, SLICES_MAX, SUPER_COPIES, SliceSuper};

/// Any superblock of the slice that begins at this byte.
fn slice_at(device: &dyn ReadAt, offset: u64) -> Option<SliceSuper> {
    let mut bytes = vec![0; BLOCK_BYTES];
    (0..SUPER_COPIES).chain([FIRST_PLACE]).find_map(|place| {
        device.read_at(offset + place * BLOCK_BYTES as u64, &mut bytes).ok()?;
        SliceSuper::decode_copy(place, &bytes).ok()
    })
}

/// `None` unless slices of one disk lie exactly where preparing a disk of this size puts them.
pub(crate) fn rebuild(device: &dyn ReadAt, disk_bytes: u64) -> Option<DiskSuper> {
    let first = slice_at(device, FIRST_SLICE_BYTES)?;
    let len = first.blocks * BLOCK_BYTES as u64;

    let slices: Vec<SliceId> = (0..SLICES_MAX as u64)
        .map(|nth| FIRST_SLICE_BYTES + nth * len)
        .take_while(|offset| offset + len <= disk_bytes)
        .map_while(|offset| slice_at(device, offset))
        .take_while(|found| found.disk == first.disk && found.front == 0)
        .map(|found| found.slice)
        .collect();

    let plan = DiskPlan { cluster: first.cluster, disk: first.disk, node: None, disk_bytes, slices };
    plan.layout().ok().filter(|disk| disk.slices.iter().all(|entry| entry.len == len))
}
