//! Devices of the device mapper (LUKS, LVM, multipath), as sysfs tells of them. Their numbers and `/dev/dm-N` depend on the order
//! in which they were opened; their names in `/dev/mapper` do not.

use rustix::fs::{major, minor};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use support_os::paths::read_system_text;

/// Where mappings have their names.
pub const DIR: &str = "/dev/mapper";
/// Devices on top of each other that are followed down.
const DEPTH_MAX: usize = 8;
/// How the kernel's names of mapped images begin.
const IMAGES: [&str; 4] = ["nbd", "ublk", "rbd", "zd"];

/// A block device's directory in sysfs.
pub struct Block(pub PathBuf);

impl Block {
    /// That of a path, if it leads to a block device.
    pub fn at(path: &Path) -> Option<Self> {
        let number = path.metadata().ok().filter(|meta| meta.file_type().is_block_device())?.rdev();
        Some(Self(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into()))
    }

    /// An attribute; empty if there is none.
    pub fn text(&self, name: &str) -> String {
        read_system_text(self.0.join(name)).unwrap_or_default().trim().to_owned()
    }

    fn linked(&self, dir: &str) -> impl Iterator<Item = Self> + use<> {
        std::fs::read_dir(self.0.join(dir)).into_iter().flatten().flatten().map(|entry| Self(entry.path()))
    }

    /// Its path in `/dev/mapper`, if it is a mapping.
    pub fn mapping(&self) -> Option<PathBuf> {
        Some(self.text("dm/name")).filter(|name| !name.is_empty()).map(|name| Path::new(DIR).join(name))
    }

    /// A device that is made of this one.
    pub fn holder(&self) -> Option<Self> {
        self.linked("holders").next()
    }

    /// The directory of the PCI function that it is reached through; of the first, if there are several.
    pub fn controller(&self) -> Option<PathBuf> {
        self.controller_within(DEPTH_MAX)
    }

    fn controller_within(&self, depth: usize) -> Option<PathBuf> {
        let depth = depth.checked_sub(1)?;
        let real = self.0.canonicalize().ok()?;
        let is_pci = |dir: &&Path| dir.join("numa_node").exists() && dir.join("vendor").exists();
        if let Some(function) = real.ancestors().find(is_pci) {
            return Some(function.into());
        }
        if real.join("partition").exists() {
            return Self(real.parent()?.into()).controller_within(depth);
        }

        // With NVMe multipath a namespace belongs to a subsystem, which has links to its controllers.
        let is_controller = |entry: &Self| {
            entry.0.is_symlink()
                && entry.0.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme"))
        };
        let mut beneath = self.linked("slaves").chain(self.linked("device").filter(is_controller));
        beneath.find_map(|device| device.controller_within(depth))
    }

    /// The NVMe namespaces and partitions that it is, or is made of.
    pub fn nvme_devices(&self) -> Vec<PathBuf> {
        self.nvme_devices_within(DEPTH_MAX)
    }

    fn nvme_devices_within(&self, depth: usize) -> Vec<PathBuf> {
        let Some(depth) = depth.checked_sub(1) else { return Vec::new() };
        let Ok(real) = self.0.canonicalize() else { return Vec::new() };
        if let Some(name) = real.file_name().filter(|name| name.as_encoded_bytes().starts_with(b"nvme")) {
            return vec![Path::new("/dev").join(name)];
        }

        let slaves = if real.join("partition").exists() { "../slaves" } else { "slaves" };
        self.linked(slaves).flat_map(|below| below.nvme_devices_within(depth)).collect()
    }

    /// Whether it is a mapped image, or made of one.
    pub fn is_on_image(&self) -> bool {
        self.has_image_within(DEPTH_MAX)
    }

    fn has_image_within(&self, depth: usize) -> bool {
        let real = self.0.canonicalize().unwrap_or_default();
        let name = real.file_name().unwrap_or_default().to_string_lossy();
        depth == 0
            || IMAGES.iter().any(|kind| name.starts_with(kind))
            || self.linked("slaves").any(|below| below.has_image_within(depth - 1))
    }
}

/// Entries of `/dev` that are looked at.
const DEV_ENTRIES_MAX: usize = 16_384;

/// Whether a path is one that the kernel or udev gives to drives.
pub(crate) fn is_drive_name(path: &Path) -> bool {
    path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// Block devices that are not part of another one, and no mapped image: guests decide what those hold.
pub(crate) fn unclaimed_drives() -> impl Iterator<Item = (PathBuf, String)> {
    std::fs::read_dir("/dev").into_iter().flatten().flatten().take(DEV_ENTRIES_MAX).filter_map(|entry| {
        entry.file_type().ok().filter(FileTypeExt::is_block_device)?;
        let block = Block::at(&entry.path())?;
        let is_free = block.holder().is_none() && !block.is_on_image() && block.text("size") != "0";
        is_free.then(|| (block.mapping().unwrap_or_else(|| entry.path()), block.text("diskseq")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_named_and_followed_down_to_their_drives() {
        let dir = tempfile::tempdir().unwrap();
        let block = |name: &str| Block(dir.path().join(name));
        for (upper, name, lower) in
            [("dm-0", "own", "nvme0n1"), ("dm-1", "guest", "nbd0p2"), ("dm-2", "lv", "dm-1")]
        {
            for (from, kind, to) in [(upper, "slaves", lower), (lower, "holders", upper)] {
                std::fs::create_dir_all(block(from).0.join(kind)).unwrap();
                std::os::unix::fs::symlink(block(to).0, block(from).0.join(kind).join(to)).unwrap();
            }
            std::fs::create_dir(block(upper).0.join("dm")).unwrap();
            std::fs::write(block(upper).0.join("dm/name"), format!("{name}\n")).unwrap();
        }
        assert_eq!(block("nvme0n1").mapping(), None);
        assert_eq!(block("nvme0n1").holder().unwrap().mapping().unwrap(), Path::new("/dev/mapper/own"));
        assert!(block("dm-0").holder().is_none());
        assert_eq!(block("dm-0").nvme_devices(), [Path::new("/dev/nvme0n1")]);
        assert!(block("dm-2").nvme_devices().is_empty());
        let on_image = ["nvme0n1", "dm-0", "nbd0p2", "dm-1", "dm-2"].map(|name| block(name).is_on_image());
        assert_eq!(on_image, [false, false, true, true, true]);
    }
}
