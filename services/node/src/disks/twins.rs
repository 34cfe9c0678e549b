//! Reading what the first MiB of a device has twice: its superblock or an SSD's table, and the catalogue. A bad sector costs the copy
//! that it lies in, and no more.

use engine_store::{CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog, DiskSuper};
use std::io;
use std::os::unix::fs::FileExt;
use wire::{BLOCK_BYTES, DiskUuid};

/// How the magic of a superblock or a table begins, and its length.
const MAGIC_START: &[u8] = b"DRYS";
const MAGIC_BYTES: usize = 8;

/// Past the device's end it reads zeroes.
fn read_block(device: &impl FileExt, at: u64) -> io::Result<Vec<u8>> {
    let mut block = vec![0; BLOCK_BYTES];
    match device.read_exact_at(&mut block, at) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(block),
    }
}

/// Both copies of a superblock or a table. An unreadable one comes as one with a wrong checksum, but only beside one of ours: a
/// stranger's disk must not look blank.
pub(crate) fn superblocks(device: &impl FileExt) -> io::Result<[Vec<u8>; 2]> {
    let damaged = |twin: &[u8]| {
        let mut block = twin.to_vec();
        block.iter_mut().skip(MAGIC_BYTES).for_each(|byte| *byte = 0);
        block
    };

    match DiskSuper::offsets().map(|at| read_block(device, at)) {
        [Err(_), Ok(second)] if second.starts_with(MAGIC_START) => Ok([damaged(&second), second]),
        [Ok(first), Err(_)] if first.starts_with(MAGIC_START) => Ok([first.clone(), damaged(&first)]),
        [first, second] => Ok([first?, second?]),
    }
}

/// Both catalogues, as far as they are whole. Most of a catalogue's place is unused, so after an error it is read up to the bad block.
pub(crate) fn catalogs(device: &impl FileExt, disk: DiskUuid) -> [Option<Catalog>; 2] {
    CATALOG_OFFSETS.map(|start| {
        let mut bytes = vec![0; CATALOG_GAP_BYTES];
        if let Err(error) = device.read_exact_at(&mut bytes, start) {
            tracing::warn!(%disk, %error, "one of a disk's two copies of the metadata cannot be read to its end");
            let offsets = (start..start + CATALOG_GAP_BYTES as u64).step_by(BLOCK_BYTES);
            bytes = offsets.map_while(|at| read_block(device, at).ok()).collect::<Vec<_>>().concat();
        }
        Catalog::decode(&bytes, disk)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine_store::DiskPlan;
    use engine_store::superblock::FIRST_SLICE_BYTES;
    use wire::{ClusterId, SliceId};

    const DISK: DiskUuid = DiskUuid(7);
    const DISK_BYTES: u64 = 1 << 30;

    /// A first MiB, in which the block at some byte may be unreadable.
    struct Device(Vec<u8>, Option<usize>);

    impl FileExt for Device {
        fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
            let range = at as usize..at as usize + buf.len();
            if self.1.is_some_and(|bad| range.contains(&bad)) {
                return Err(io::Error::other("bad sector"));
            }
            buf.copy_from_slice(&self.0[range]);
            Ok(buf.len())
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn any_bad_block_of_the_first_mib_costs_only_its_own_copy() {
        let plan = DiskPlan {
            cluster: ClusterId(1),
            disk: DISK,
            node: None,
            disk_bytes: DISK_BYTES,
            slices: vec![SliceId(1)],
        };
        let superblock = plan.layout().unwrap();
        let catalog = Catalog { number: 1, disk: DISK, contents: vec![9; 2 * BLOCK_BYTES] }.encode().unwrap();
        let mut sound = vec![0; FIRST_SLICE_BYTES as usize];
        for (offsets, bytes) in [(DiskSuper::offsets(), &superblock.encode()), (CATALOG_OFFSETS, &catalog)] {
            offsets.iter().for_each(|at| sound[*at as usize..][..bytes.len()].copy_from_slice(bytes));
        }

        for bad in (0..sound.len()).step_by(BLOCK_BYTES) {
            for filling in [Some(0x5a), Some(0), None] {
                let mut device = Device(sound.clone(), filling.is_none().then_some(bad));
                device.0[bad..][..BLOCK_BYTES].fill(filling.unwrap_or(0));

                let [first, second] = superblocks(&device).unwrap();
                assert_eq!(DiskSuper::choose(&first, &second, DISK_BYTES, None).as_ref(), Ok(&superblock));
                let untouched =
                    CATALOG_OFFSETS.map(|at| !(at as usize..at as usize + catalog.len()).contains(&bad));
                assert_eq!(
                    catalogs(&device, DISK).map(|found| found.is_some()),
                    untouched,
                    "{bad} {filling:?}"
                );
            }
        }
    }

    #[test]
    fn no_flash_page_takes_both_catalogues() {
        let contents = vec![9; engine_store::CATALOG_BYTES_MAX];
        let catalog = Catalog { number: 1, disk: DISK, contents }.encode().unwrap();
        let mut sound = vec![0; FIRST_SLICE_BYTES as usize];
        for at in CATALOG_OFFSETS {
            sound[at as usize..][..catalog.len()].copy_from_slice(&catalog);
        }

        for page_bytes in [16 << 10, 64 << 10] {
            for page in (0..sound.len()).step_by(page_bytes) {
                let mut device = Device(sound.clone(), None);
                device.0[page..][..page_bytes].fill(0);
                assert_eq!(
                    catalogs(&device, DISK).iter().flatten().count(),
                    1,
                    "{page_bytes} bytes at {page}"
                );
            }
        }
    }

    #[test]
    fn an_unreadable_first_block_does_not_make_a_disk_blank() {
        assert!(superblocks(&Device(vec![0; FIRST_SLICE_BYTES as usize], Some(0))).is_err());
    }
}
