//! The class that the kernel suggests for a disk. Files and virtual disks count as `ssd`: most of them claim to rotate, whatever
//! they lie on.

use crate::disks::OwnDisk;
use crate::mapper::Block;
use engine_control::ControlStatus;
use placement::layout::DiskTraits;
use std::fs;
use std::path::Path;
use support_os::paths::read_system_text;

/// How the vendors or models of emulated and remote SCSI disks begin.
const VIRTUAL: [&str; 9] =
    ["QEMU", "VMware", "VBOX", "Msft", "Google", "Virtual", "LIO-ORG", "scsi_debug", "BlockVolume"];
/// Mappings above each other that are followed: partition, RAID, encryption, volume.
const DEPTH_MAX: u8 = 8;

/// Tells the control core what a disk is, before that hears of it.
pub(crate) fn offer(disk: &OwnDisk, status: &ControlStatus) {
    let behind = disk.superblock.fast.as_ref().map(|fast| fast.ssd);
    status.offer_traits(disk.superblock.disk, traits(disk.file.path(), behind));
}

/// What a node finds out about a disk.
pub(crate) fn traits(path: &Path, behind: Option<wire::DiskUuid>) -> DiskTraits {
    DiskTraits {
        class: Some(if behind.is_some() { "hdd" } else { suggest(path) }.to_owned()),
        behind,
        ..DiskTraits::default()
    }
}

/// `nvme`, `ssd` or `hdd`.
pub fn suggest(path: &Path) -> &'static str {
    Block::at(path).and_then(|block| of_entry(&block.0, DEPTH_MAX)).unwrap_or("ssd")
}

/// By a block device's directory in sysfs. A mapping is as slow as the slowest disk beneath it.
fn of_entry(entry: &Path, depth: u8) -> Option<&'static str> {
    let (entry, depth) = (entry.canonicalize().ok()?, depth.checked_sub(1)?);
    if entry.join("partition").exists() {
        return of_entry(entry.parent()?, depth);
    }
    let beneath = fs::read_dir(entry.join("slaves")).into_iter().flatten().flatten();
    let beneath: Vec<&str> = beneath.filter_map(|disk| of_entry(&disk.path(), depth)).collect();
    if !beneath.is_empty() {
        return ["hdd", "ssd", "nvme"].into_iter().find(|class| beneath.contains(class));
    }

    let name = entry.file_name()?.to_str()?;
    let read = |file| read_system_text(entry.join(file));
    let is_virtual = |file| read(file).is_ok_and(|text| VIRTUAL.iter().any(|word| text.starts_with(word)));
    let rotates = read("queue/rotational").is_ok_and(|text| text.trim() == "1");
    Some(if name.starts_with("nvme") {
        "nvme"
    } else if rotates && name.starts_with("sd") && !is_virtual("device/vendor") && !is_virtual("device/model")
    {
        "hdd"
    } else {
        "ssd"
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn only_a_real_disk_that_rotates_is_a_hard_disk() {
        let sys = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("nvme0n1/queue/rotational", "0\n"),
            ("sda/queue/rotational", "1\n"),
            ("sda/device/vendor", "ATA     \n"),
            ("sda/sda1/partition", "1\n"),
            ("sdb/queue/rotational", "0\n"),
            ("sdc/queue/rotational", "1\n"),
            ("sdc/device/model", "QEMU HARDDISK\n"),
            ("vda/queue/rotational", "1\n"),
            ("loop0/queue/rotational", "1\n"),
            ("dm-0/slaves/nvme0n1/dev", ""),
        ] {
            fs::create_dir_all(sys.path().join(file).parent().unwrap()).unwrap();
            fs::write(sys.path().join(file), text).unwrap();
        }
        let class = |name: &str| of_entry(&sys.path().join(name), DEPTH_MAX).unwrap();
        assert_eq!(["nvme0n1", "dm-0", "sda", "sda/sda1"].map(class), ["nvme", "nvme", "hdd", "hdd"]);
        assert_eq!(["sdb", "sdc", "vda", "loop0"].map(class), ["ssd"; 4]);
        std::os::unix::fs::symlink(sys.path().join("sda/sda1"), sys.path().join("dm-0/slaves/sda1")).unwrap();
        assert_eq!(class("dm-0"), "hdd");
        assert_eq!(suggest(&sys.path().join("sda/queue/rotational")), "ssd", "a file");
    }
}
