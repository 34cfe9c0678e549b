//! Drives lose runs of blocks. Every position of such a run is tried: the voter must have all that it had, or know that it does not.

use super::medium::Medium;
use super::world::{Options, World};
use crate::MetaError;
use crate::bounds::{REGION_BYTES_DEFAULT, REGION_BYTES_MIN};
use crate::journal::blocks::{Anchor, Geometry, SUPER_BLOCKS, SnapshotHeader};
use crate::machine::StateMachine;
use crate::machine::image::{self, ImageParts};
use sim_env::disk::{Contents, Damage};
use std::collections::BTreeSet;
use std::ops::Range;

const BLOCK: u64 = wire::BLOCK_BYTES as u64;
const MIB: u64 = 1 << 20;
/// Where the region begins on the disk.
const REGION_AT: u64 = MIB;
const RUN_BLOCKS: [u64; 2] = [4, 16];
/// This is long enough for the seal and the anchor.
const SETTLE_MS: u64 = 200;

#[derive(Clone, Copy, Debug)]
enum Loss {
    Zeroes,
    Unreadable,
}

fn geometry() -> Geometry {
    Geometry::of_region(REGION_BYTES_MIN)
}

/// The number on the disk of the block at an offset of the region.
fn block_at(offset: u64) -> u64 {
    (REGION_AT + offset) / BLOCK
}

fn world(voters: u64) -> World {
    World::new(1, Options { voters, region: REGION_BYTES_MIN, disk_us: 50, ..Options::default() })
}

fn text(len: usize) -> String {
    format!("\"{}\"", "v".repeat(len))
}

/// A voter that is down, like all others, and what it had.
struct Victim {
    world: World,
    node: usize,
    sound: Contents,
    last_index: u64,
}

impl Victim {
    fn new(mut world: World, node: usize) -> Self {
        world.run_ms(SETTLE_MS);
        let last_index = world.node(node).status().last_index;
        for node in 0..world.slots.len() {
            world.crash(node);
        }
        Self { sound: world.slots[node].disk.contents(), world, node, last_index }
    }

    /// An only voter that has saved so many snapshots, and then written some small batches.
    fn aged(snapshots: usize) -> Self {
        let mut world = world(1);
        world.elect();
        for _ in 0..snapshots {
            let before = world.node(0).status().snapshot_index;
            while world.node(0).status().snapshot_index == before {
                world.put(0, "/large", &text(20_000));
            }
        }

        for number in 0..20 {
            world.put(0, &format!("/small/{number}"), "1");
        }
        Self::new(world, 0)
    }

    fn block(&self, offset: u64) -> Vec<u8> {
        self.world.slots[self.node].disk.block(block_at(offset))
    }

    fn edit(&mut self, offset: u64, change: impl FnOnce(&mut [u8])) {
        self.world.slots[self.node].disk.edit(block_at(offset), change);
    }

    /// Takes what is on the disk now for the sound state.
    fn keep(&mut self) {
        self.sound = self.world.slots[self.node].disk.contents();
    }

    /// Opens the region after a loss, and returns whether the voter has all its entries.
    fn open_without(&mut self, blocks: Range<u64>, loss: Loss) -> Result<bool, MetaError> {
        let Self { world, node, .. } = self;
        let slot = &mut world.slots[*node];
        slot.failed = None;
        slot.disk.put_back(&self.sound);
        for block in blocks {
            slot.disk.write(block * BLOCK, &[0; BLOCK as usize]);
            if let Loss::Unreadable = loss {
                slot.disk.damage(block, Damage::Unreadable);
            }
        }

        world.start_over();
        world.start(*node);
        let has_opened =
            |world: &World| world.slots[*node].failed.is_some() || world.node(*node).status().term > 0;
        assert!(world.run_until(1_000, has_opened), "{}", world.describe());

        // An only voter has at once added the entry of its new term.
        let status = world.node(*node).status();
        let last_index = status.last_index - u64::from(status.leader == Some(World::id(*node)));
        world.crash(*node);
        world.slots[*node].failed.take().map_or(Ok(last_index == self.last_index), Err)
    }

    /// Tries every run that touches a block of interest. Of a long stretch of the ring only the ends are that.
    fn sweep(&mut self) -> Vec<String> {
        let written = BTreeSet::from_iter(self.world.slots[self.node].disk.written_blocks());
        let is_near_end = |block: &u64| written.range(block - 16..=block + 16).count() < 33;
        let firsts = written.iter().copied().filter(is_near_end).flat_map(|block| block - 15..=block);
        let firsts = BTreeSet::from_iter(firsts);

        let mut findings = Vec::new();
        for loss in [Loss::Zeroes, Loss::Unreadable] {
            for (first, len) in firsts.iter().flat_map(|first| RUN_BLOCKS.map(|len| (*first, len))) {
                let finding = match self.open_without(first..first + len, loss) {
                    Ok(true) => continue,
                    Ok(false) => "entries are lost in silence".to_owned(),
                    Err(error) if error.can_be_filled() && self.has_vital_block(first..first + len, loss) => {
                        continue;
                    }
                    Err(error) => format!("{error}, which none of its blocks causes alone"),
                };
                findings.push(format!("{len} blocks from {first}, {loss:?}: {finding}"));
            }
        }

        println!("{} runs, {} findings", 2 * RUN_BLOCKS.len() * firsts.len(), findings.len());
        findings
    }

    fn has_vital_block(&mut self, run: Range<u64>, loss: Loss) -> bool {
        [run.end - 1].into_iter().chain(run).any(|block| self.open_without(block..block + 1, loss).is_err())
    }
}

#[test]
fn the_anchor_and_the_ring_lie_a_mebibyte_from_what_they_vouch_for() {
    for len in [REGION_BYTES_MIN, REGION_BYTES_MIN + 3 * BLOCK, REGION_BYTES_DEFAULT, 64 << 30] {
        let geometry = Geometry::of_region(len);
        assert!(geometry.anchor_offset() - (SUPER_BLOCKS - 1) * BLOCK >= MIB);
        assert!(geometry.ring_offset(0) - geometry.anchor_offset() >= MIB);
        assert!(geometry.ring_offset(0) - geometry.area_offset(1) >= MIB);
    }
}

#[test]
fn no_run_costs_more_than_one_of_its_blocks() {
    let findings = [0, 1, 2].map(|snapshots| Victim::aged(snapshots).sweep()).concat();
    assert!(findings.is_empty(), "{findings:#?}");
}

#[test]
fn no_run_takes_a_snapshot_from_the_leader_in_silence() {
    let mut world = world(3);
    let leader = world.elect();
    let late = (leader + 1) % 3;
    world.converge();
    world.isolate(late);
    for _ in 0..300 {
        world.put(leader, "/large", &text(20_000));
    }

    world.heal();
    world.converge();
    let status = world.node(late).status();
    assert_eq!(status.snapshot_index, status.last_index, "no entry follows the snapshot");

    let findings = Victim::new(world, late).sweep();
    assert!(findings.is_empty(), "{findings:#?}");
}

#[test]
fn a_region_without_an_anchor_gains_one_which_brings_both_superblocks_back() {
    let first_page = block_at(0)..block_at(0) + 16;
    let mut victim = Victim::aged(1);
    let superblock = victim.block(0);
    victim.edit(geometry().anchor_offset(), |block| block.fill(0));
    victim.keep();
    assert_eq!(victim.open_without(first_page.clone(), Loss::Zeroes), Err(MetaError::SuperblockDamaged));

    victim.world.slots[0].disk.put_back(&victim.sound);
    victim.world.start(0);
    let mut victim = Victim::new(victim.world, 0);
    for loss in [Loss::Zeroes, Loss::Unreadable] {
        assert_eq!(victim.open_without(first_page.clone(), loss), Ok(true));
        assert!(victim.block(0) == superblock && victim.block(BLOCK) == superblock);
    }
}

#[test]
fn an_anchor_that_an_older_release_has_left_behind_does_no_harm() {
    let mut victim = Victim::aged(1);
    let current = Anchor::decode(&victim.block(geometry().anchor_offset())).unwrap();
    let mut behind = current.clone();
    behind.log_end = 1;
    let mut of_earlier_formatting = current;
    of_earlier_formatting.superblock.log_id += 1;
    of_earlier_formatting.log_end += 100;

    for (anchor, without_superblocks) in
        [(behind, Ok(true)), (of_earlier_formatting, Err(MetaError::SuperblockDamaged))]
    {
        victim.world.slots[0].disk.put_back(&victim.sound);
        victim.edit(geometry().anchor_offset(), |block| block.copy_from_slice(&anchor.encode()));
        victim.keep();

        assert_eq!(victim.open_without(0..0, Loss::Zeroes), Ok(true));
        assert_eq!(victim.open_without(block_at(0)..block_at(2 * BLOCK), Loss::Zeroes), without_superblocks);
    }
}

#[test]
fn an_older_image_that_fills_its_area_is_not_overwritten_by_the_anchor() {
    let mut victim = Victim::aged(0);
    let mut header = SnapshotHeader::decode(&victim.block(geometry().area_offset(0))).unwrap();
    let mut state =
        image::decode(&victim.block(geometry().image_offset(0, 0))[..header.len as usize]).unwrap();
    let first = state.keys.records().next().unwrap().clone();
    let padding = " ".repeat((geometry().image_bytes_max() - header.len) as usize);
    state.keys.put(first.key, first.value + &padding, None, first.mod_revision);

    let mut machine = StateMachine::default();
    machine.install(state);
    let image = image::encode(&machine, ImageParts::Durable);
    header.len = image.len() as u64;
    header.crc = crc32fast::hash(&image);
    victim.world.slots[0]
        .disk
        .write(REGION_AT + geometry().area_offset(0), &[header.encode(), image].concat());

    victim.world.start_over();
    victim.world.start(0);
    assert_eq!(Victim::new(victim.world, 0).open_without(0..0, Loss::Zeroes), Ok(true));
}
