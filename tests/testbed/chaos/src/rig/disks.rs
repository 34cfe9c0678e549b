//! The disks of a rig's nodes: where they are, how full they may get, the second ones that fail on purpose, and
//! whether all are in order at the end.

use super::Rig;
use crate::error::ChaosError;
use crate::faulty::FaultyDisk;
use crate::isolate;
use crate::net::Net;
use admin_cluster::Error;
use demo::fleet::Fleet;
use placement::{Node, key};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use wire::{NodeId, SliceId};

/// Tries to limit a disk that is being written: the last one leaves 64 times the room of the first.
const FILL_TRIES: u32 = 7;

/// The tmpfs of one node's disks. It is unmounted when dropped.
pub(super) struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        isolate::unmount(&self.0);
    }
}

/// Where the nodes' disks are.
pub(super) enum Storage {
    /// In the nodes' directories, and where the rig may mount, those of each on a file system of their own.
    Memory(Vec<Mount>),
    /// In one directory, which is removed with the rig.
    Directory(tempfile::TempDir),
}

impl Storage {
    /// Makes the place for the disk of the node that the fleet adds next, and returns the disk's path.
    pub(super) fn place_next_disk(&mut self, fleet: &Fleet, net: &Net) -> Result<PathBuf, ChaosError> {
        let mounts = match self {
            Self::Directory(dir) => return Ok(dir.path().join(format!("disk{}", fleet.nodes.len() + 1))),
            Self::Memory(mounts) => mounts,
        };

        let place = fleet.next_dir().join("disks");
        std::fs::create_dir_all(&place).map_err(ChaosError::io(format!("make {}", place.display())))?;
        if net.has_links() {
            isolate::mount_tmpfs(&place, None)?;
            mounts.push(Mount(place.clone()));
        }
        Ok(place.join("disk"))
    }

    fn mount(&self, index: usize) -> Option<&Mount> {
        match self {
            Self::Memory(mounts) => mounts.get(index),
            Self::Directory(_) => None,
        }
    }
}

impl Rig {
    /// Where a node's disks are.
    pub fn disks(&self, index: usize) -> Result<Vec<PathBuf>, ChaosError> {
        let node = self.fleet.nodes.get(index).ok_or(Error::NoCluster)?;
        Ok(node.disks.clone())
    }

    /// Replaces a stopped node's disks by new, empty ones.
    pub fn replace_disks(&mut self, index: usize) -> Result<(), ChaosError> {
        self.harm.disk_faults += 1;
        for disk in self.disks(index)? {
            std::fs::remove_file(&disk).map_err(ChaosError::io(format!("remove {}", disk.display())))?;
        }
        Ok(self.fleet.prepare_disk(index)?)
    }

    /// Restarts a voter with its metadata on one of `root_disks`.
    pub fn move_meta_to_faulty_disk(&mut self, index: usize) -> Result<(), ChaosError> {
        let meta = self.meta(index)?;
        let backing = meta.with_file_name("root-disk-bytes");
        let failed = || ChaosError::io(format!("move {}", meta.display()));
        self.stop_node(index)?;

        let bytes = std::fs::metadata(&meta).map_err(failed())?.len();
        let disk = FaultyDisk::mount(&meta.with_file_name("root-disk"), &backing, bytes)?;
        std::fs::copy(&meta, &backing).map_err(failed())?;
        std::fs::remove_file(&meta).map_err(failed())?;
        std::os::unix::fs::symlink(&disk.path, &meta).map_err(failed())?;

        self.root_disks.insert(index, disk);
        self.start_nodes(&[index])
    }

    /// The slices of a node's second disk.
    pub fn faulty_slices(&mut self, index: usize) -> Result<BTreeSet<SliceId>, ChaosError> {
        let lacks = || ChaosError::Demand(format!("node {} has no second disk", index + 1));
        let path = self.faulty.get(index).ok_or_else(lacks)?.path.display().to_string();
        let found = self.admin.get::<Node>(&key::node(NodeId(index as u64 + 1)))?;
        let disks = found.map(|(node, _)| node.disks).unwrap_or_default();
        let disk = disks.iter().find(|disk| disk.path == path).ok_or_else(lacks)?;
        Ok(disk.slices.iter().map(|slice| slice.id).collect())
    }

    /// Checks every disk of every node, all of which are stopped, with all its data.
    pub(super) fn check_disks(&self) -> Result<(), ChaosError> {
        for index in 0..self.nodes() {
            for disk in self.disks(index)? {
                self.check_disk(index, &disk)?;
            }
        }
        Ok(())
    }

    /// Runs the offline check on a stopped node's disk; an error carries what it found.
    fn check_disk(&self, index: usize, disk: &Path) -> Result<(), ChaosError> {
        let mut command = Command::new(&self.programs.drystone);
        command.args(["disk", "check", "--data"]).arg(disk).stdin(Stdio::null());
        let output = command.output().map_err(ChaosError::io("run `drystone disk check`"))?;
        if output.status.success() {
            return Ok(());
        }
        Err(ChaosError::Demand(format!(
            "a disk of node {} is not in order: {}{}",
            index + 1,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )))
    }

    /// Changes how much a node's disks may hold; they were made sparse.
    pub fn limit_disk(&self, index: usize, bytes: u64) -> Result<(), ChaosError> {
        match self.storage.mount(index) {
            Some(mount) => isolate::resize_tmpfs(&mount.0, bytes),
            None => Err(ChaosError::Impossible("disks have no file system of their own".into())),
        }
    }

    /// Leaves a node's disks room for this many bytes more, or for some times as many: a file system is not made smaller
    /// than what it holds, and the node continues writing until the limit is there.
    pub fn fill_disk(&self, index: usize, room: u64) -> Result<(), ChaosError> {
        let mut outcome = Ok(());
        for doublings in 0..FILL_TRIES {
            let limit = self.file_system_used(index)? + (room << doublings);
            outcome = self.limit_disk(index, limit);
            if outcome.is_ok() || self.file_system_used(index)? < limit {
                break;
            }
        }
        outcome
    }

    /// Bytes that a node's disks take now, with the space that it has set aside beside them.
    fn file_system_used(&self, index: usize) -> Result<u64, ChaosError> {
        let disks = self.disks(index)?;
        let disk = disks.first().ok_or(Error::NoCluster)?;
        let failed = ChaosError::io(format!("look at the file system of {}", disk.display()));

        let stats = rustix::fs::statvfs(disk).map_err(std::io::Error::from).map_err(failed)?;
        Ok((stats.f_blocks - stats.f_bfree) * stats.f_frsize)
    }

    /// Bytes that a node's disks take now.
    pub fn disk_used(&self, index: usize) -> Result<u64, ChaosError> {
        use std::os::unix::fs::MetadataExt;

        let mut blocks = 0;
        for disk in self.disks(index)? {
            let failed = ChaosError::io(format!("look at {}", disk.display()));
            blocks += std::fs::metadata(&disk).map_err(failed)?.blocks();
        }
        Ok(blocks * 512)
    }
}

/// Gives a node that does not run a second disk, which can be made to fail.
pub(super) fn add_faulty(fleet: &mut Fleet, index: usize, bytes: u64) -> Result<FaultyDisk, ChaosError> {
    let dir = fleet.nodes.get(index).ok_or(Error::NoCluster)?.dir.clone();
    let disk = FaultyDisk::mount(&dir.join("faulty"), &dir.join("faulty-bytes"), bytes)?;
    fleet.add_disk(index, disk.path.clone())?;
    Ok(disk)
}
