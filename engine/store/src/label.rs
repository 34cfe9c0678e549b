//! A disk's superblock, or an SSD's table, from the superblocks of the slices, for the offline check.
//!
//! Its two copies lie only 512 KiB apart, and the first MiB has no room for a third. But the slices, which begin after that MiB, repeat
//! all that is needed to find them. A node that opens the disk adds the rest: its own number, and its metadata group. A disk behind an SSD
//! has no superblocks of slices, but room for a spare of its own.
//!
//! A node never does this by itself, since a first MiB of zeroes is also how people wipe a disk.

use std::io::ErrorKind;

use wire::{BLOCK_BYTES, SliceId};

use crate::check::ReadAt;
use crate::spare::FIRST_PLACE;
use crate::ssd::{COUNT_COPIES, Count, SHARES_MAX, SPARE_LABEL_BYTES, Share, SsdSuper};
use crate::superblock::{
    DiskPlan, DiskSuper, FIRST_SLICE_BYTES, SLICE_ALIGN_BYTES, SLICES_MAX, SUPER_COPIES, SliceSuper,
};

/// Any superblock of the slice that begins at this byte.
fn slice_at(device: &dyn ReadAt, offset: u64) -> Option<SliceSuper> {
    let mut bytes = vec![0; BLOCK_BYTES];
    (0..SUPER_COPIES).chain([FIRST_PLACE]).find_map(|place| {
        device.read_at(offset + place * BLOCK_BYTES as u64, &mut bytes).ok()?;
        SliceSuper::decode_copy(place, &bytes).ok()
    })
}

/// `None` unless slices of one disk lie exactly where preparing a disk of this size puts them.
fn from_slices(device: &dyn ReadAt, disk_bytes: u64) -> Option<DiskSuper> {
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

pub(crate) fn rebuild(device: &dyn ReadAt, disk_bytes: u64) -> Option<DiskSuper> {
    spare(device, disk_bytes).or_else(|| from_slices(device, disk_bytes))
}

/// The spare superblock of a disk behind an SSD. The count before it shows that it is neither a client's data nor of a former life.
pub fn spare(device: &dyn ReadAt, disk_bytes: u64) -> Option<DiskSuper> {
    let mut bytes = vec![0; BLOCK_BYTES];
    device.read_at(SPARE_LABEL_BYTES, &mut bytes).ok()?;
    let disk = DiskSuper::decode(&bytes, disk_bytes, None).ok()?;
    let slice = disk.slices.first()?.slice;

    let has_count = (0..COUNT_COPIES).any(|copy| {
        device.read_at(FIRST_SLICE_BYTES + copy * BLOCK_BYTES as u64, &mut bytes).is_ok()
            && Count::decode(&bytes, slice).is_some()
    });
    has_count.then_some(disk)
}

fn front_at(device: &dyn ReadAt, offset: u64) -> Option<SliceSuper> {
    slice_at(device, offset).filter(|found| found.front != 0)
}

/// Whether a device is an SSD in front of disks, whatever has become of its table.
pub fn has_fronts(device: &dyn ReadAt) -> bool {
    front_at(device, FIRST_SLICE_BYTES).is_some()
}

/// The same for one disk.
pub fn has_front_of(ssd: &dyn ReadAt, disk: &DiskSuper) -> bool {
    let front = disk.front_of(0).and_then(|(offset, _)| front_at(ssd, offset));
    front.is_some_and(|found| found.disk == disk.disk)
}

/// The table of a disk's SSD. This steps from front to front, and through unused space by the MiB. `None` if any of these places is
/// unreadable, since a share that is left out would be given to another disk.
pub(crate) fn rebuild_table(ssd: &dyn ReadAt, ssd_bytes: u64, disk: &DiskSuper) -> Option<SsdSuper> {
    let fast = disk.fast.as_ref().filter(|_| has_front_of(ssd, disk))?;
    let mut table = SsdSuper::new(disk.cluster, fast.ssd, ssd_bytes);
    let mut copies = vec![0; SUPER_COPIES as usize * BLOCK_BYTES];
    let mut offset = FIRST_SLICE_BYTES;

    while offset < ssd_bytes && table.shares.len() <= SHARES_MAX {
        match ssd.read_at(offset, &mut copies) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Some(table),
            read => read.ok()?,
        }

        let (first, second) = copies.split_at(BLOCK_BYTES);
        let found = SliceSuper::choose(first, second).ok();
        let Some(found) = found.filter(|found| found.cluster == disk.cluster && found.front != 0) else {
            offset += SLICE_ALIGN_BYTES;
            continue;
        };

        let len = found.front * BLOCK_BYTES as u64;
        match table.shares.last_mut() {
            Some(share) if share.disk == found.disk => share.len = offset + len - share.offset,
            _ => table.shares.push(Share { disk: found.disk, offset, len }),
        }
        offset += len;
    }
    None
}
