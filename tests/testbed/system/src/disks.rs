//! The disks of a `TestCluster`. A node has two, as the nodes of users have several, unless its test says why it needs one.

use crate::{DISK_BYTES, SLICES, TestCluster};
use std::cell::Cell;
use std::path::{Path, PathBuf};

const USUAL_DISKS: u32 = 2;

// Each test has a thread of its own.
thread_local! {
    static DISKS_PER_NODE: Cell<u32> = const { Cell::new(USUAL_DISKS) };
}

/// Gives the nodes that this test prepares from now on one disk, with the bytes and slices of the usual two.
pub fn use_one_disk(reason: &str) {
    println!("each node has one disk: {reason}");
    DISKS_PER_NODE.set(1);
}

pub(crate) fn per_node() -> u32 {
    DISKS_PER_NODE.get()
}

impl TestCluster {
    /// Prepares a disk of this cluster, made with its full size if it is not there.
    pub fn prepare_disk(&self, path: &Path) {
        let path = path.to_str().unwrap();
        let id = self.fleet.cluster.to_string();
        let bytes = DISK_BYTES.to_string();
        let slices = SLICES.to_string();
        self.ok(&["disk", "prepare", path, "--create", &bytes, "--slices", &slices, "--cluster-id", &id]);
    }

    /// The disk with all of a node's data. This fails if the node has several, so that no test passes by touching a part of the data.
    #[track_caller]
    pub fn only_disk(&self, index: usize) -> &Path {
        let node = &self.fleet.nodes[index];
        let [disk] = &node.disks[..] else {
            panic!(
                "node {} has {} disks: deal with all of them, or call `use_one_disk`",
                node.id,
                node.disks.len()
            );
        };
        disk
    }

    /// From its next start, a node has this disk in place of its only one.
    #[track_caller]
    pub fn swap_only_disk(&mut self, index: usize, disk: PathBuf) {
        self.only_disk(index);
        self.fleet.nodes[index].disks = vec![disk];
    }

    /// Deletes the files of all of a node's disks.
    pub fn remove_disks(&self, index: usize) {
        for disk in &self.fleet.nodes[index].disks {
            std::fs::remove_file(disk).unwrap();
        }
    }

    /// The paths of all of a node's disks, between spaces, for a command line.
    pub fn disk_paths(&self, index: usize) -> String {
        let paths = self.fleet.nodes[index].disks.iter().map(|disk| disk.to_str().unwrap());
        Vec::from_iter(paths).join(" ")
    }
}
