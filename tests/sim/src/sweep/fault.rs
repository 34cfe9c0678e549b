//! What goes wrong with a drive: the faults of a scene, their names, and what each of them touches.

use super::blocks::{Block, Role};
use crate::cluster::Cluster;
use sim_env::disk::Damage;
use sim_env::universe::DiskId;
use std::collections::BTreeSet;
use std::fmt;
use wire::BLOCK_BYTES;

const BLOCK_DAMAGES: [Damage; 3] = [Damage::BitRot, Damage::Zeroed, Damage::Unreadable];
const RUN_DAMAGES: [Damage; 2] = [Damage::Zeroed, Damage::Unreadable];
/// Flash pages of 16 and 64 KiB.
const RUN_BLOCKS: [u64; 2] = [4, 16];
const BLOCK_KIB: u64 = BLOCK_BYTES as u64 / 1024;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The aligned run of `run_blocks` that has this block decays.
    Decay { block: Block, damage: Damage, run_blocks: u64 },
    /// The whole device write that stored this block is lost.
    LostWrite { block: Block, write: usize },
    /// The device write that stored `source` lands so that `source` lies on this block.
    MisdirectedWrite { block: Block, source: u64, write: usize },
    /// At a power cut the device forgets this write and all later ones.
    Rollback { role: Role, disk: DiskId, write: usize },
}

impl Fault {
    /// Each way in which one of these blocks decays alone.
    pub(super) fn of_single_blocks(in_use: &[Block]) -> Vec<Self> {
        let decays =
            |block: &Block| BLOCK_DAMAGES.map(|damage| Self::Decay { block: *block, damage, run_blocks: 1 });
        in_use.iter().flat_map(decays).collect()
    }

    /// Each run that has one of these blocks, once for each role in it.
    pub(super) fn of_runs(in_use: &[Block]) -> Vec<Self> {
        let mut faults = Vec::new();
        for run_blocks in RUN_BLOCKS {
            let mut seen = BTreeSet::new();
            for &block in in_use {
                if seen.insert(Block { number: block.number / run_blocks, ..block }) {
                    faults.extend(RUN_DAMAGES.map(|damage| Self::Decay { block, damage, run_blocks }));
                }
            }
        }
        faults
    }

    /// Each write that has stored one of these blocks is lost, and each block is hit by a misdirected write. That is the newest
    /// other write of its role, whose contents are the likeliest to pass for its own.
    pub(super) fn of_writes(cluster: &Cluster, in_use: &[Block]) -> Vec<Self> {
        let write_of = |block: &Block| cluster.universe.disks[block.disk].last_write_to(block.number);
        let mut faults = Vec::new();
        let mut lost = BTreeSet::new();

        for &block in in_use {
            if let Some(write) = write_of(&block)
                && lost.insert((block.disk, write))
            {
                faults.push(Self::LostWrite { block, write });
            }

            let others = in_use.iter().filter(|other| {
                other.disk == block.disk && write_of(other).is_some() && write_of(other) != write_of(&block)
            });
            let source = others.max_by_key(|other| (other.role == block.role, write_of(other)));
            if let Some(source) = source
                && let Some(write) = write_of(source)
            {
                faults.push(Self::MisdirectedWrite { block, source: source.number, write });
            }
        }
        faults
    }

    pub(super) fn role(self) -> Role {
        match self {
            Self::Decay { block, .. }
            | Self::LostWrite { block, .. }
            | Self::MisdirectedWrite { block, .. } => block.role,
            Self::Rollback { role, .. } => role,
        }
    }

    /// The last part of its name.
    pub(super) fn kind(self) -> String {
        match self {
            Self::Decay { damage, run_blocks: 1, .. } => damage_name(damage).to_owned(),
            Self::Decay { damage, run_blocks, .. } => {
                format!("{}-{}k", damage_name(damage), run_blocks * BLOCK_KIB)
            }
            Self::LostWrite { .. } => "lost".to_owned(),
            Self::MisdirectedWrite { .. } => "misdirected".to_owned(),
            Self::Rollback { .. } => "rollback".to_owned(),
        }
    }

    /// Damages a node that has these blocks in use. A rollback is not damage at rest, and does nothing here.
    pub(super) fn damage(self, cluster: &mut Cluster, in_use: &[Block]) {
        match self {
            Self::Decay { block, damage, run_blocks } => {
                if block.role == Role::BareIndex {
                    for parity in in_use.iter().filter(|block| block.role == Role::Parity) {
                        cluster.universe.disks[parity.disk].decay(parity.number, damage);
                    }
                }

                let first = block.number / run_blocks * run_blocks;
                for number in first..first + run_blocks {
                    cluster.universe.disks[block.disk].decay(number, damage);
                }
            }
            Self::LostWrite { block, write } => cluster.universe.disks[block.disk].lose_write(write),
            Self::MisdirectedWrite { block, source, write } => {
                let distance = block.number.cast_signed() - source.cast_signed();
                cluster.universe.disks[block.disk].misdirect_write(write, distance);
            }
            Self::Rollback { .. } => {}
        }
    }
}

fn damage_name(damage: Damage) -> &'static str {
    match damage {
        Damage::BitRot => "bytes",
        Damage::Zeroed => "zeroes",
        Damage::ZeroedSector => "sector",
        Damage::Unreadable => "error",
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = match self {
            Self::Decay { block, .. }
            | Self::LostWrite { block, .. }
            | Self::MisdirectedWrite { block, .. } => format!("{}:{}", block.disk, block.number),
            Self::Rollback { disk, write, .. } => format!("{disk}:{write}"),
        };
        write!(f, "{}/{place}/{}", self.role().name(), self.kind())
    }
}
