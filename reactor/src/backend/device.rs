//! What a block device promises, as the kernel tells it in sysfs. Nothing is probed, nothing is written.
//!
//! A partition has no queue of its own: its disk's, one directory above, is meant. A file that is not there (an
//! older kernel, a container without sysfs) counts as the answer that promises least.

use super::transfer::TransferLimits;
use super::whole_files::read_system_text;
use std::path::{Path, PathBuf};
use thiserror::Error;
use wire::BLOCK_BYTES;

/// The kernel's file system of devices.
pub(crate) const SYSFS: &str = "/sys";
/// The unit of sysfs, and a drive's sector when it says nothing of it.
const SECTOR_BYTES: u32 = 512;

/// Why a block device cannot serve as a disk.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum DeviceError {
    /// It must be written in order within its zones.
    #[error(
        "it is a zoned device ({0}), which takes writes only in order; Drystone writes anywhere. Use a \
         conventional drive or namespace"
    )]
    Zoned(String),
    /// It cannot write one of our blocks alone.
    #[error(
        "its sectors have {0} bytes, and Drystone writes blocks of {BLOCK_BYTES}: format it with smaller ones"
    )]
    LargeSectors(u32),
}

/// What a block device promises.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Device {
    /// The smallest write.
    pub logical_block_bytes: u32,
    /// The smallest write that needs no reading.
    pub physical_block_bytes: u32,
    /// Largest write that is never torn, where the kernel (6.11 and later) knows; 0: it does not say. For people: the store
    /// needs no more than its checksums.
    pub atomic_write_bytes: u32,
    /// Completed writes may be lost in a power cut until they are flushed.
    pub volatile_cache: bool,
    /// One write can be made durable without a flush of all others. Without it the kernel flushes.
    pub fua: bool,
    /// Largest range given back at once; 0: the device forgets nothing.
    pub discard_max_bytes: u64,
    /// Smallest range that it gives back.
    pub discard_granularity_bytes: u32,
    /// The driver has queues whose completions are polled for.
    pub polls: bool,
    /// It is an NVMe drive.
    pub nvme: bool,
    /// It is made by the device mapper: LUKS, LVM, multipath.
    pub mapper: bool,
    /// What one command can move, if the kernel says.
    pub transfer: Option<TransferLimits>,
}

impl Device {
    /// Reads what is known of the device with this number, below `root`, which is `SYSFS` but in tests.
    pub(crate) fn read(root: &Path, major: u32, minor: u32) -> Result<Self, DeviceError> {
        let queue = Queue::of(root, major, minor);
        let zoned = queue.text("zoned").unwrap_or_default();
        if !matches!(zoned.as_str(), "" | "none") {
            return Err(DeviceError::Zoned(zoned));
        }
        let logical = queue.number("logical_block_size").unwrap_or(SECTOR_BYTES);
        if logical as usize > BLOCK_BYTES {
            return Err(DeviceError::LargeSectors(logical));
        }

        let mapper = queue.drive().is_some_and(|name| name.starts_with("dm-"));
        Ok(Self {
            logical_block_bytes: logical,
            physical_block_bytes: queue.number("physical_block_size").unwrap_or(logical),
            atomic_write_bytes: queue.number("atomic_write_unit_max_bytes").unwrap_or(0),
            volatile_cache: queue.text("write_cache").as_deref() != Some("write through"),
            fua: queue.number("fua") == Some(1),
            discard_max_bytes: queue.number("discard_max_bytes").unwrap_or(0),
            discard_granularity_bytes: queue.number("discard_granularity").unwrap_or(0),
            // A mapping says what its drives can, also where it hands them requests of its own that nobody polls for.
            polls: queue.number("io_poll") == Some(1) && !mapper,
            nvme: queue.drive().is_some_and(|name| name.starts_with("nvme")),
            mapper,
            transfer: queue.transfer_limits(partition_start_bytes(root, major, minor)),
        })
    }

    /// Whether the device makes one write durable by itself; where it cannot, the kernel sends a flush after it. Every NVMe
    /// drive can, also one whose cache, and with it `fua`, comes on later.
    pub(crate) fn writes_durably(&self) -> bool {
        self.fua || self.nvme
    }

    /// As `DiskInfo::discard_bytes`. A drive that has no granularity by its own account forgets single sectors.
    pub(crate) fn discard_bytes(&self) -> u32 {
        if self.discard_max_bytes == 0 { 0 } else { self.discard_granularity_bytes.max(BLOCK_BYTES as u32) }
    }
}

/// Where a partition begins on its drive. A whole drive has no such attribute.
fn partition_start_bytes(root: &Path, major: u32, minor: u32) -> u64 {
    let text = read_system_text(root.join(format!("dev/block/{major}:{minor}/start")));
    let sectors = text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0u64);
    sectors * u64::from(SECTOR_BYTES)
}

/// The directory of a device's queue, if it is there.
struct Queue(Option<PathBuf>);

impl Queue {
    fn of(root: &Path, major: u32, minor: u32) -> Self {
        // A link, which has to be followed before "the directory above" means anything.
        let device = root.join(format!("dev/block/{major}:{minor}")).canonicalize().ok();
        let own = device.as_deref().map(|device| device.join("queue")).filter(|queue| queue.is_dir());
        let of_disk = || Some(device.as_deref()?.parent()?.join("queue")).filter(|queue| queue.is_dir());
        Self(own.or_else(of_disk))
    }

    /// The kernel's name of the drive.
    fn drive(&self) -> Option<&str> {
        self.0.as_deref()?.parent()?.file_name()?.to_str()
    }

    fn transfer_limits(&self, start_bytes: u64) -> Option<TransferLimits> {
        let limits = TransferLimits::new(self.number("max_sectors_kb")?, self.number("max_segments")?);
        let boundary_bytes = self.number::<u64>("chunk_sectors").unwrap_or(0) * u64::from(SECTOR_BYTES);
        Some(TransferLimits { boundary_bytes, start_bytes, ..limits })
    }

    fn text(&self, attribute: &str) -> Option<String> {
        let text = read_system_text(self.0.as_deref()?.join(attribute)).ok()?;
        Some(text.trim().to_owned())
    }

    fn number<T: std::str::FromStr>(&self, attribute: &str) -> Option<T> {
        self.text(attribute)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// A made-up sysfs with one drive, 259:0, and its partition, 259:1.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn with(attributes: &[(&str, &str)]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let drive = dir.path().join("devices/pci/nvme/nvme0/nvme0n1");
            std::fs::create_dir_all(drive.join("queue")).unwrap();
            std::fs::create_dir_all(drive.join("nvme0n1p1")).unwrap();
            let numbers = dir.path().join("dev/block");
            std::fs::create_dir_all(&numbers).unwrap();
            symlink("../../devices/pci/nvme/nvme0/nvme0n1", numbers.join("259:0")).unwrap();
            symlink("../../devices/pci/nvme/nvme0/nvme0n1/nvme0n1p1", numbers.join("259:1")).unwrap();
            for (name, value) in attributes {
                std::fs::write(drive.join("queue").join(name), format!("{value}\n")).unwrap();
            }
            Self(dir)
        }

        fn read(&self, minor: u32) -> Result<Device, DeviceError> {
            Device::read(self.0.path(), 259, minor)
        }
    }

    const MODERN: [(&str, &str); 9] = [
        ("logical_block_size", "512"),
        ("physical_block_size", "512"),
        ("atomic_write_unit_max_bytes", "131072"),
        ("write_cache", "write through"),
        ("fua", "0"),
        ("discard_max_bytes", "2199023255040"),
        ("discard_granularity", "65536"),
        ("io_poll", "1"),
        ("zoned", "none"),
    ];

    #[test]
    fn a_drive_and_its_partition_promise_the_same() {
        let sysfs = Sysfs::with(&MODERN);
        let device = sysfs.read(0).unwrap();
        assert_eq!(
            device,
            Device {
                logical_block_bytes: 512,
                physical_block_bytes: 512,
                atomic_write_bytes: 131_072,
                volatile_cache: false,
                fua: false,
                discard_max_bytes: 2_199_023_255_040,
                discard_granularity_bytes: 65_536,
                polls: true,
                nvme: true,
                mapper: false,
                transfer: None,
            }
        );
        assert!(device.writes_durably());
        assert_eq!(device.discard_bytes(), 65_536);
        assert_eq!(sysfs.read(1).unwrap(), device);
    }

    #[test]
    fn a_partition_has_the_boundaries_of_its_drive() {
        let sysfs =
            Sysfs::with(&[("max_sectors_kb", "128"), ("max_segments", "33"), ("chunk_sectors", "256")]);
        std::fs::write(sysfs.0.path().join("dev/block/259:1/start"), "40\n").unwrap();
        let room = |minor| sysfs.read(minor).unwrap().transfer.unwrap().room_at(0);
        assert_eq!([room(0), room(1)], [128 << 10, 108 << 10]);
    }

    #[test]
    fn a_mapping_is_not_polled() {
        let sysfs = Sysfs::with(&MODERN);
        let root = sysfs.0.path();
        std::fs::rename(root.join("devices/pci/nvme/nvme0/nvme0n1"), root.join("devices/dm-3")).unwrap();
        symlink("../../devices/dm-3", root.join("dev/block/259:3")).unwrap();
        let device = sysfs.read(3).unwrap();
        assert!(device.mapper && !device.polls && !device.nvme, "{device:?}");
        assert_eq!(device.discard_bytes(), 65_536);
    }

    #[test]
    fn what_is_not_said_is_not_promised() {
        let garbage =
            [("write_cache", ""), ("fua", "yes"), ("io_poll", "-1"), ("logical_block_size", "many")];
        for device in [
            Sysfs::with(&[]).read(0),
            Sysfs::with(&garbage).read(1),
            Sysfs::with(&MODERN).read(7),
            Device::read(Path::new("/nowhere"), 259, 0),
        ] {
            let device = device.unwrap();
            assert!(device.volatile_cache && !device.fua && !device.polls, "{device:?}");
            assert_eq!(device.writes_durably(), device.nvme);
            assert_eq!((device.physical_block_bytes, device.logical_block_bytes), (512, 512));
            assert_eq!((device.discard_max_bytes, device.atomic_write_bytes), (0, 0));
            assert_eq!(device.discard_bytes(), 0);
        }
    }

    #[test]
    fn a_drive_is_told_of_pieces_that_it_can_forget() {
        for (max, granularity, least) in
            [("4096", "512", 4096), ("1048576", "0", 4096), ("1048576", "1048576", 1 << 20), ("0", "512", 0)]
        {
            let drive = Sysfs::with(&[("discard_max_bytes", max), ("discard_granularity", granularity)]);
            assert_eq!(drive.read(0).unwrap().discard_bytes(), least, "{max}, {granularity}");
        }
    }

    #[test]
    fn sectors_of_a_block_are_whole_and_larger_ones_are_refused() {
        let large =
            Sysfs::with(&[("logical_block_size", "4096"), ("write_cache", "write back"), ("fua", "1")]);
        let device = large.read(1).unwrap();
        assert_eq!((device.physical_block_bytes, device.volatile_cache, device.fua), (4096, true, true));
        let larger = Sysfs::with(&[("logical_block_size", "16384")]);
        assert_eq!(larger.read(0), Err(DeviceError::LargeSectors(16384)));
    }

    #[test]
    fn zoned_drives_are_refused() {
        for model in ["host-managed", "host-aware"] {
            let zoned = Sysfs::with(&[("zoned", model)]);
            for minor in [0, 1] {
                let error = zoned.read(minor).unwrap_err();
                assert_eq!(error, DeviceError::Zoned(model.to_owned()));
                assert!(error.to_string().contains(model), "{error}");
            }
        }
    }
}
