//! A deep scrub also reads the slice's own structures. Else nobody would before the next opening, when memory no longer has what
//! they hold.
//!
//! They are read one at a time, at a pace that gives each its turn while all objects are scrubbed once. A checkpoint replaces a bad
//! one. If that is a page whose map is not in memory, the checkpoint finds it unreadable (`unread`).

use reactor::invariant::OrBug;
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::shard::Shard;
use wire::{BLOCK_BYTES, ObjectId};

use crate::commit;
use crate::page::{BlockRef, check_node, check_page, tree_shape};
use crate::parity::{LEVELS, check_parity};
use crate::slice::device::queue::OpKind;
use crate::slice::pages::load::first_page_of;
use crate::slice::store::SliceStore;
use crate::ssd::{COUNT_PLACES, Count};
use crate::superblock::SliceSuper;
use crate::types::StoreError;

/// Structures without a block that one step passes over.
const SKIPPED_STEP: u64 = 4096;

/// What a block holds. It compares unequal once the block may have been written again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Structure {
    Superblock { number: u64, anchor: u64 },
    Count { write_backs: u64 },
    Node { level: u8, number: u32, crc: u32 },
    Page { number: u32, crc: u32 },
    Parity { height: usize, stripe: usize, superblock: u64 },
    ParityMap { superblock: u64 },
    Commit { checkpoint: u64 },
}

#[derive(Default)]
pub(crate) struct StructureScrub {
    /// How many are to be read, and the part of a further one, in units of one over the number of objects.
    due: u64,
    remainder: u64,
    position: u64,
    /// The block that is being read.
    reading: Option<(u64, Structure)>,
}

impl StructureScrub {
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.due > 0
    }

    /// One of `objects` is scrubbed, which makes its share of the structures due.
    fn earn(&mut self, structures: u64, objects: u64) {
        // A quarter more, as the log grows meanwhile.
        self.remainder += structures + structures / 4;
        self.due = structures.min(self.due + self.remainder / objects);
        self.remainder %= objects;
    }

    /// Takes the next position that is due.
    fn advance(&mut self, structures: u64) -> u64 {
        self.due -= 1;
        self.position = (self.position + 1).min(structures) % structures;
        self.position
    }
}

impl SliceStore {
    /// `read_blocks` for a scrub.
    pub fn scrub(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        mask: u32,
    ) -> Result<(), StoreError> {
        let shard =
            self.objects.index().find(object).and_then(|slot| self.objects.index().tags().shard(slot));
        if mask >> shard.map_or(0, Shard::first) & 1 == 1 {
            self.earn_structures();
            self.scrub_structure(env);
            if self.is_on_hard_disk() {
                self.note_scrubbed(object);
            }
        }
        self.read_blocks(ticket, object, mask)
    }

    /// Moves in flight, and the read of a structure: work that ends without an event.
    pub fn own_work(&self) -> usize {
        self.moves_in_flight() + usize::from(self.background.structure_scrub.reading.is_some())
    }

    /// One more object is scrubbed.
    fn earn_structures(&mut self) {
        let structures = self.structure_counts().iter().sum::<u64>();
        let objects = (self.objects.index().objects() - self.objects.index().tombstones()).max(1);
        self.background.structure_scrub.earn(structures, objects);
    }

    /// How many there are of each kind, in the order of `structure`.
    fn structure_counts(&self) -> [u64; 8] {
        let commits = (self.undecided.log_blocks().len() + self.overlays.active().log_blocks().len()) as u64;
        let not_durable = self.log.last_begun() - self.log.durable();
        let (maps, tops) = tree_shape(self.pages.table().len());
        let durable = commits.saturating_sub(not_durable);
        [
            maps as u64,
            tops as u64,
            1,
            self.pages.table().len().into(),
            self.pages.table().parity_blocks_max(),
            self.superblock.current().copies().count() as u64,
            COUNT_PLACES as u64,
            durable,
        ]
    }

    /// The blocks of the parity and of its map.
    fn parity_blocks(&self) -> impl Iterator<Item = (u64, Structure)> {
        let superblock = self.superblock.current().number;
        let maps = self
            .superblock
            .current()
            .parity_map
            .blocks()
            .map(move |block| (block, Structure::ParityMap { superblock }));
        let stripes = self.pages.parity_map().levels.iter().enumerate().flat_map(move |(height, level)| {
            let stored = level.stripes.iter().enumerate().filter(|(_, block)| **block != 0);
            stored.map(move |(stripe, block)| (*block, Structure::Parity { height, stripe, superblock }))
        });
        maps.chain(stripes)
    }

    /// The block at a position. `None` where there is none, or it is being written.
    fn structure(&self, position: u64) -> Option<(u64, Structure)> {
        let [maps, tops, roots, pages, parities, superblocks, counts, commits] = self.structure_counts();
        let mut rest = position;
        let mut among = |count: u64| {
            let nth = (rest < count).then_some(rest as u32);
            rest = rest.saturating_sub(count);
            nth
        };

        for (level, nodes) in (0..).zip([maps, tops, roots]) {
            if let Some(number) = among(nodes) {
                let BlockRef { addr, crc } = self.pages.table().node(level, number);
                return (addr != 0 && self.pages.checkpoint().is_idle())
                    .then_some((addr, Structure::Node { level, number, crc }));
            }
        }

        if let Some(number) = among(pages) {
            let BlockRef { addr, crc } = self.pages.table().get(number);
            return (addr != 0 && !self.pages.checkpoint().wants_page(number))
                .then_some((addr, Structure::Page { number, crc }));
        }

        if let Some(nth) = among(parities) {
            return self.parity_blocks().nth(nth as usize).filter(|_| self.pages.checkpoint().is_idle());
        }

        if let Some(copy) = among(superblocks) {
            let block = self.superblock.current().copies().nth(copy as usize)?;
            let held = Structure::Superblock {
                number: self.superblock.current().number,
                anchor: self.superblock.stored_anchor(copy as usize),
            };
            return (!self.superblock.is_writing()).then_some((block, held));
        }

        if let Some(copy) = among(counts) {
            let block = self.superblock.current().count_blocks()[copy as usize];
            let held = Structure::Count { write_backs: self.device.pair()?.expected_count(copy.into()) };
            return (!self.device.pair()?.is_counting()).then_some((block, held));
        }

        let nth = among(commits)? as usize;
        let block = self.undecided.log_blocks().iter().chain(self.overlays.active().log_blocks()).nth(nth)?;
        Some((*block, Structure::Commit { checkpoint: self.superblock.current().checkpoint }))
    }

    /// Reads the next structure that is due.
    pub(crate) fn scrub_structure(&mut self, env: &mut dyn Env) {
        if self.background.structure_scrub.reading.is_some() || !self.lifecycle.is_serving() {
            return;
        }

        let structures = self.structure_counts().iter().sum::<u64>();
        for _ in 0..self.background.structure_scrub.due.min(SKIPPED_STEP) {
            let position = self.background.structure_scrub.advance(structures);
            let Some((block, structure)) = self.structure(position) else { continue };
            let Ok(buf) = Self::buffer(env, BLOCK_BYTES) else { return };

            self.background.structure_scrub.reading = Some((block, structure));
            return self.submit(
                env,
                OpKind::Structure,
                DiskOp::Read { offset: self.device.offset_of(block), buf },
            );
        }
    }

    pub(crate) fn structure_read(&mut self, env: &mut dyn Env, buf: &IoBuf, result: Result<(), DiskError>) {
        let Some((block, structure)) = self.background.structure_scrub.reading.take().or_bug() else {
            return;
        };
        let is_unchanged =
            self.structure(self.background.structure_scrub.position) == Some((block, structure));
        if !is_unchanged
            || !self.lifecycle.is_serving()
            || result.is_ok() && self.is_sound(block, structure, buf.as_slice())
        {
            return;
        }

        tracing::warn!(
            slice = self.device.slice().0,
            block,
            ?structure,
            ?result,
            "a structure is bad: it is written again"
        );
        self.counters.corrupt += u64::from(result.is_ok());
        match structure {
            Structure::Count { .. } => self.rewrite_counts(env),
            Structure::Node { level, number, .. } => {
                self.overlays.active_mut().rewrite_page(first_page_of(level, number))
            }
            Structure::Page { number, .. } => self.overlays.active_mut().rewrite_page(number),
            Structure::Superblock { .. }
            | Structure::Parity { .. }
            | Structure::ParityMap { .. }
            | Structure::Commit { .. } => self.overlays.active_mut().rewrite_page(0),
        }
    }

    fn is_sound(&self, block: u64, structure: Structure, bytes: &[u8]) -> bool {
        let slice = self.device.slice();
        match structure {
            Structure::Superblock { number, anchor } => {
                SliceSuper::decode_copy(block, bytes).is_ok_and(|found| {
                    found.slice == slice && found.number == number && found.anchor.commit == anchor
                })
            }
            Structure::Count { write_backs } => {
                Count::decode(bytes, slice).is_some_and(|found| found.write_backs == write_backs)
            }
            Structure::Node { level, number, crc } => {
                check_node(bytes, slice, level, number.into(), crc).is_ok()
            }
            Structure::Page { number, crc } => check_page(bytes, slice, number, crc).is_ok(),
            Structure::Parity { height, stripe, .. } => {
                check_parity(bytes, slice, LEVELS[height]).is_ok()
                    && self.pages.table().parity()[height].agrees_with(
                        &self.pages.parity_map().levels[height],
                        stripe,
                        bytes,
                    )
            }
            Structure::ParityMap { .. } => self.superblock.current().parity_map.matches(bytes, slice),
            Structure::Commit { checkpoint } => commit::decode(bytes)
                .is_some_and(|header| header.slice == slice && header.number > checkpoint),
        }
    }
}
