//! The CPUs and drives of a host, as far as its layout depends on them.

use crate::disks::{self, DEFAULT_SLICES, class};
use crate::mapper::Block;
use engine_store::DiskSuper;
use reactor::backend::allowed_cpus;
use rustix::thread::CpuSet;
use std::collections::BTreeMap;
use std::path::Path;
use support_os::kernel::read_trimmed;

/// The kernel's number of a NUMA node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct NumaNode(pub usize);

impl NumaNode {
    /// That of a device's directory in sysfs. Where the firmware does not say, the file has -1.
    pub(crate) fn of_device(device: &Path) -> Option<Self> {
        read_trimmed(device, "numa_node")?.parse().ok().map(Self)
    }
}

/// Where a CPU lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogicalCpu {
    /// The lowest number among the CPUs that share its core.
    pub physical_core: usize,
    pub numa_node: Option<NumaNode>,
}

/// The CPUs of a host, and what a process may use of them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Processors {
    /// All that are online, by number.
    pub online: BTreeMap<usize, LogicalCpu>,
    /// Those in the process's cpuset and affinity mask, ascending.
    pub allowed: Vec<usize>,
    /// The time that its cgroup may use, in whole CPUs.
    pub quota: Option<usize>,
}

impl Processors {
    pub fn of_this_process() -> Self {
        // The standard library takes the lowest quota of the process's cgroup and those above it, in both versions of cgroups.
        let quota = std::thread::available_parallelism().ok().map(usize::from);
        Self { online: online_cpus(Path::new("/")), allowed: allowed_cpus(), quota }
    }

    /// A CPU of which sysfs says nothing counts as a core of its own.
    pub fn cpu(&self, number: usize) -> LogicalCpu {
        self.online.get(&number).copied().unwrap_or(LogicalCpu { physical_core: number, numa_node: None })
    }
}

fn online_cpus(root: &Path) -> BTreeMap<usize, LogicalCpu> {
    let system = root.join("sys/devices/system");
    let list = |path: &str| parse_cpu_list(&read_trimmed(&system, path).unwrap_or_default());

    let mut numa_nodes = BTreeMap::new();
    for node in list("node/online") {
        for cpu in list(&format!("node/node{node}/cpulist")) {
            numa_nodes.insert(cpu, NumaNode(node));
        }
    }

    let mut online = BTreeMap::new();
    for cpu in list("cpu/online") {
        let siblings = list(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"));
        let physical_core = siblings.first().copied().unwrap_or(cpu);
        online.insert(cpu, LogicalCpu { physical_core, numa_node: numa_nodes.get(&cpu).copied() });
    }
    online
}

/// Reads `0-3,8` as the kernel writes it, or `0-3 8` as systemd does.
pub fn parse_cpu_list(text: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse::<usize>().ok()?.min(CpuSet::MAX_CPU - 1))
    };
    text.split([',', ' ']).filter_map(range).flatten().collect()
}

/// What a disk lies on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Medium {
    Flash,
    HardDisk,
    File,
}

/// One of a node's disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Drive {
    pub medium: Medium,
    pub numa_node: Option<NumaNode>,
    pub slices: usize,
}

impl Drive {
    /// What is assumed of a disk that is not there.
    pub const UNKNOWN: Self = Self { medium: Medium::Flash, numa_node: None, slices: DEFAULT_SLICES };

    pub(crate) fn of(path: &Path, superblock: &DiskSuper) -> Self {
        Self { slices: superblock.slices.len(), ..Self::unprepared(path) }
    }

    /// The same for a disk that may be in use, blank, or closed to this user.
    pub(crate) fn peek(path: &Path) -> Self {
        match disks::peek(path) {
            Ok(superblock) => Self::of(path, &superblock),
            Err(_) => Self::unprepared(path),
        }
    }

    fn unprepared(path: &Path) -> Self {
        let medium = match class::suggest(path) {
            _ if path.is_file() => Medium::File,
            "hdd" => Medium::HardDisk,
            _ => Medium::Flash,
        };
        let controller = Block::at(path).and_then(|block| block.controller());
        Self { medium, numa_node: controller.as_deref().and_then(NumaNode::of_device), ..Self::UNKNOWN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn sysfs(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join("sys/devices").join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        root
    }

    #[test]
    fn siblings_and_numa_nodes_are_read() {
        let root = sysfs(&[
            ("system/cpu/online", "0-1,3"),
            ("system/cpu/cpu3/topology/thread_siblings_list", "1,3"),
            ("system/node/online", "0-1"),
            ("system/node/node1/cpulist", "1,3"),
        ]);
        let unknown = LogicalCpu { physical_core: 0, numa_node: None };
        let second = LogicalCpu { physical_core: 1, numa_node: Some(NumaNode(1)) };
        assert_eq!(online_cpus(root.path()), [(0, unknown), (1, second), (3, second)].into());
    }

    #[test]
    fn a_drives_numa_node_is_found_through_partitions_mappings_and_nvme_multipath() {
        let root = sysfs(&[
            ("pci/a/numa_node", "1"),
            ("pci/a/vendor", "0x144d"),
            ("pci/a/nvme/nvme0/nvme0n1/nvme0n1p1/partition", "1"),
            ("pci/b/numa_node", "-1"),
            ("pci/b/vendor", "0x8086"),
            ("pci/b/host0/block/sda/dev", ""),
            ("virtual/nvme-subsys0/nvme0n2/nvme0n2p1/partition", "1"),
            ("virtual/block/dm-0/dev", ""),
            ("virtual/block/loop0/dev", ""),
        ]);
        let at = |path: &str| root.path().join("sys/devices").join(path);
        symlink(at("pci/a/nvme/nvme0"), at("virtual/nvme-subsys0/nvme0")).unwrap();
        symlink(at("virtual/nvme-subsys0"), at("virtual/nvme-subsys0/nvme0n2/device")).unwrap();
        std::fs::create_dir(at("virtual/block/dm-0/slaves")).unwrap();
        symlink(at("virtual/nvme-subsys0/nvme0n2/nvme0n2p1"), at("virtual/block/dm-0/slaves/p")).unwrap();

        let node = |path| NumaNode::of_device(&Block(at(path)).controller()?);
        assert_eq!(
            ["pci/a/nvme/nvme0/nvme0n1/nvme0n1p1", "virtual/block/dm-0"].map(node),
            [Some(NumaNode(1)); 2]
        );
        assert_eq!(["pci/b/host0/block/sda", "virtual/block/loop0"].map(node), [None; 2]);
    }
}
