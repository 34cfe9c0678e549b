//! The blocks that a host has in use, and what each is for.

use crate::cluster::{Cluster, META_BYTES};
use consensus::internals::{Geometry, SnapshotHeader, decode_log_block};
use engine_store::{CheckOptions, Joined, ReadAt, SliceSuper};
use sim_env::disk::SimDisk;
use sim_env::universe::DiskId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use wire::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The first MiB of a device is read by the node's start-up code, which the simulator does not run.
const LABEL_BLOCKS: u64 = (1 << 20) / BLOCK;

/// What a block is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// A copy of a slice's superblock, or of a pair's count.
    Superblock,
    /// A commit.
    Log,
    /// The last commit, which is empty, or the place of the next one.
    LogEnd,
    /// An object page, or a node above it.
    Index,
    /// The parity of a level of the index.
    Parity,
    /// A block of the index that decays together with all parity. That is more than one fault, and calls for a salvage.
    BareIndex,
    /// Clients' data, or its parity.
    Data,
    /// The Raft journal and its superblocks.
    Journal,
    /// The voter's snapshot of the metadata.
    Snapshot,
    /// All of a device that has a slice, or its front.
    Drive,
    /// All of the voter's metadata region.
    Region,
}

impl Role {
    /// Its name in the name of a case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Superblock => "superblock",
            Self::Log => "log",
            Self::LogEnd => "log-end",
            Self::Index => "index",
            Self::Parity => "parity",
            Self::BareIndex => "bare-index",
            Self::Data => "data",
            Self::Journal => "journal",
            Self::Snapshot => "snapshot",
            Self::Drive => "drive",
            Self::Region => "region",
        }
    }
}

/// A block in use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Block {
    /// What it is for.
    pub role: Role,
    pub(super) disk: DiskId,
    pub(super) number: u64,
}

impl Block {
    /// Whether reading it gives something else than was written.
    pub(super) fn is_damaged(self, cluster: &Cluster) -> bool {
        cluster.universe.disks[self.disk].damaged_blocks().contains(&self.number)
    }
}

fn contents(disk: &SimDisk, number: u64) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK_BYTES];
    disk.peek(number, &mut bytes);
    bytes
}

/// A device that notes the blocks which are read singly. The offline check reads just those in use that way.
struct Recorder<'a> {
    cluster: &'a Cluster,
    disk: DiskId,
    read: &'a RefCell<Vec<(DiskId, u64)>>,
}

impl ReadAt for Recorder<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        let first = offset / BLOCK;
        if buf.len() == BLOCK_BYTES && first >= LABEL_BLOCKS {
            self.read.borrow_mut().push((self.disk, first));
        }

        for (number, chunk) in (first..).zip(buf.chunks_mut(BLOCK_BYTES)) {
            self.cluster.universe.disks[self.disk].peek(number, chunk);
        }
        Ok(())
    }
}

/// Those of a node's only slice, without its journal of the metadata and its spare catalogue.
pub(super) fn of_slice(cluster: &Cluster, node: usize) -> BTreeSet<Block> {
    let node = &cluster.nodes[node];
    let read = RefCell::default();
    let recorder = |disk| Recorder { cluster, disk, read: &read };
    let devices = match &node.ssd {
        Some(ssd) => Joined::new(recorder(node.disks[0]), recorder(ssd.id), node.layouts[0].clone()),
        None => Joined::alone(recorder(node.disks[0])),
    };
    let disk_bytes = node.layouts[0].disk_bytes;

    // No client's data depends on the disk's copies of the metadata, and no scrub reads them, so the judge has nothing to say on those.
    engine_store::check::journal(&devices, disk_bytes);
    engine_store::check::spare_catalog(&devices, disk_bytes);
    let mut of_copies = read.take();
    of_copies.retain(|(disk, number)| {
        SliceSuper::decode(&contents(&cluster.universe.disks[*disk], *number)).is_err()
    });

    engine_store::check::check(&devices, disk_bytes, CheckOptions { cluster: None, verify_data: true });
    let mut blocks = Vec::new();
    for (disk, number) in read.take().into_iter().filter(|block| !of_copies.contains(block)) {
        let role = match &contents(&cluster.universe.disks[disk], number)[..4] {
            b"DRYS" => Role::Superblock,
            b"DRYC" => Role::Log,
            b"DRYO" | b"DRYN" => Role::Index,
            b"DRYP" => Role::Parity,
            _ => Role::Data,
        };
        blocks.push(Block { role, disk, number });
    }

    // The check reads the log in order, up to the first block that is not a commit.
    if let Some(last) = blocks.iter().rposition(|block| block.role == Role::Log) {
        for block in blocks.iter_mut().skip(last).take(2) {
            block.role = Role::LogEnd;
        }
    }

    let index = blocks.iter().filter(|block| block.role == Role::Index);
    let bare = index.map(|block| Block { role: Role::BareIndex, ..*block });
    bare.chain(blocks.iter().copied()).collect()
}

/// The newest snapshot in a node's metadata region, and the block of its head.
pub(super) fn snapshot(cluster: &Cluster, node: usize) -> Option<(SnapshotHeader, u64)> {
    let region = &cluster.universe.disks[cluster.nodes[node].meta_disk];
    let heads = [0, 1].map(|area| Geometry::of_region(META_BYTES).area_offset(area) / BLOCK);
    let valid = heads
        .into_iter()
        .filter_map(|number| Some((SnapshotHeader::decode(&contents(region, number))?, number)));
    valid.max_by_key(|(head, _)| head.index)
}

/// Those of a node's metadata region; none unless it votes.
pub(super) fn of_region(cluster: &Cluster, node: usize) -> Vec<Block> {
    let Some((head, first)) = snapshot(cluster, node) else { return Vec::new() };
    let disk = cluster.nodes[node].meta_disk;
    let geometry = Geometry::of_region(META_BYTES);

    let place = |position: u64| geometry.ring_offset(position) / BLOCK;
    let is_written = |position: &u64| {
        let bytes = contents(&cluster.universe.disks[disk], place(*position));
        decode_log_block(&bytes).is_some_and(|(found, _)| found.number == *position)
    };
    let superblocks = 0..geometry.area_offset(0) / BLOCK;
    let anchor = geometry.anchor_offset() / BLOCK;
    let journal = superblocks.chain([anchor]).chain((head.log_start..).take_while(is_written).map(place));
    let snapshot = first..=first + head.len.div_ceil(BLOCK);

    let mut blocks: Vec<Block> = journal.map(|number| Block { role: Role::Journal, disk, number }).collect();
    blocks.extend(snapshot.map(|number| Block { role: Role::Snapshot, disk, number }));
    blocks
}
