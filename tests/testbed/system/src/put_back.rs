//! Machines of a cluster that are put back to what they were.

use crate::{TestCluster, sparse_copy};
use drystone::OpenMode;
use std::path::PathBuf;

pub const IMAGE_BYTES: u64 = 16 << 20;
/// Bytes of one write.
const PIECE: u64 = 64 << 10;

/// What of a machine is kept and put back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// Its only disk.
    Disk,
    /// Its region of the metadata.
    Metadata,
    /// Its directory, with the metadata and all disks.
    Machine,
}

/// A copy of a machine's file or directory.
pub struct Copied {
    node: usize,
    original: PathBuf,
    copy: PathBuf,
}

/// A backup of a running machine.
pub fn back_up(cluster: &TestCluster, node: usize, part: Part) -> Copied {
    let dir = &cluster.fleet.nodes[node].dir;
    let original = match part {
        Part::Disk => cluster.only_disk(node).to_owned(),
        Part::Machine => {
            let disks = &cluster.fleet.nodes[node].disks;
            assert!(
                disks.iter().all(|disk| disk.starts_with(dir)),
                "a disk lies outside its node's directory"
            );
            dir.clone()
        }
        Part::Metadata => dir.join("meta"),
    };

    let number = std::fs::read_dir(cluster.dir.path()).unwrap().count();
    let copy =
        cluster.dir.path().join(format!("backup-{number}-{}", original.file_name().unwrap().display()));
    sparse_copy(&original, &copy);
    Copied { node, original, copy }
}

/// Puts a backup of a machine that is off in the place of its files.
pub fn put_back(cluster: &TestCluster, copied: &Copied) {
    assert!(cluster.fleet.pid(copied.node).is_none(), "the machine is off");
    let Copied { original, copy, .. } = copied;
    let _ =
        if original.is_dir() { std::fs::remove_dir_all(original) } else { std::fs::remove_file(original) };
    sparse_copy(copy, original);
}

/// Writes the whole image with one byte.
pub fn fill(cluster: &TestCluster, byte: u8) {
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    let data = vec![byte; PIECE as usize];
    (0..IMAGE_BYTES / PIECE).for_each(|piece| image.write_at(piece * PIECE, &data).unwrap());
}

/// How many pieces of the image are not of this byte.
pub fn others(cluster: &TestCluster, byte: u8) -> u64 {
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadOnly).unwrap();
    let mut data = vec![0; PIECE as usize];
    let is_other = |piece: &u64| {
        image.read_at(piece * PIECE, &mut data).unwrap();
        data.iter().any(|read| *read != byte)
    };
    (0..IMAGE_BYTES / PIECE).filter(is_other).count() as u64
}

/// All machines lose their power at once.
pub fn cut_power(cluster: &mut TestCluster) {
    (0..cluster.fleet.nodes.len()).for_each(|node| cluster.fleet.kill(node).unwrap());
}
