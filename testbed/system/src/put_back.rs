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
    Disk,
    Metadata,
    Both,
}

/// Copies of a machine's files.
pub struct Copied {
    node: usize,
    files: Vec<(PathBuf, PathBuf)>,
}

/// A backup of a running machine.
pub fn back_up(cluster: &TestCluster, node: usize, part: Part) -> Copied {
    let of = &cluster.fleet.nodes[node];
    let (disk, dir) = (of.disk.clone(), of.dir.clone());
    let files = match part {
        Part::Disk => vec![disk],
        Part::Metadata => vec![dir],
        Part::Both => vec![disk, dir],
    };
    // A disk that lies in its node's directory is a part of it.
    let inside = files
        .iter()
        .any(|file| file.is_dir() && files.iter().any(|one| one != file && one.starts_with(file)));
    let files: Vec<PathBuf> = files.into_iter().filter(|file| !inside || file.is_dir()).collect();
    let number = std::fs::read_dir(cluster.dir.path()).unwrap().count();
    let kept = |file: PathBuf| {
        let to = cluster.dir.path().join(format!("backup-{number}-{}", file.file_name().unwrap().display()));
        sparse_copy(&file, &to);
        (file, to)
    };
    Copied { node, files: files.into_iter().map(kept).collect() }
}

/// Puts a backup of a machine that is off in the place of its files.
pub fn put_back(cluster: &TestCluster, copied: &Copied) {
    assert!(cluster.fleet.pid(copied.node).is_none(), "the machine is off");
    for (file, kept) in &copied.files {
        let _ = if file.is_dir() { std::fs::remove_dir_all(file) } else { std::fs::remove_file(file) };
        sparse_copy(kept, file);
    }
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
