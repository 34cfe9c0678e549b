//! The part of a checkpoint that stores the index's `parity`: the stripes that have changed, and then the `parity_map`.
//!
//! # Invariants
//!
//! - While no checkpoint runs, the map in memory is the one that the superblock names.
//! - A stripe's block lies 1 MiB or more from each of its members, if a bounded search finds any such block free.

use reactor::Env;
use wire::BLOCK_BYTES;

use super::checkpoint::GatheredWrite;
use crate::layout::TWIN_GAP_BLOCKS;
use crate::parity::{LEVELS, STRIPES, stripe_of};
use crate::parity_map::ParityMapRef;
use crate::slice::lanes::LANES;
use crate::slice::store::SliceStore;
use crate::types::StoreError;

/// Blocks of parity that are written in one step.
const STEP_BLOCKS: usize = 64;
/// Blocks of a level that are examined where a stripe has no free block. Only a small slice gets that full.
const EXAMINED_MAX: usize = 16_384;

#[derive(Default)]
pub(crate) struct ParityWriter {
    /// The stripes that are still to be examined, numbered through all levels.
    pending: std::ops::Range<usize>,
    /// The map that it has written.
    pub(crate) written: ParityMapRef,
    /// The blocks that the stripes have.
    stored_blocks: u64,
}

impl ParityWriter {
    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }
}

impl SliceStore {
    /// The blocks that the parity may come to have beyond its present ones, as pages move into empty stripes.
    #[inline]
    pub(crate) fn parity_growth_max(&self) -> u64 {
        self.pages.table.parity_blocks_max().saturating_sub(self.pages.parity_writer.stored_blocks)
    }

    fn count_parity(&mut self) {
        self.pages.parity_writer.stored_blocks = self.pages.parity_map.blocks().count() as u64;
    }

    /// Asks for a checkpoint unless a map names the parity of the index which an opening has read.
    pub(crate) fn renew_parity(&mut self) {
        self.count_parity();

        let mut levels = self.pages.parity_map.levels.iter().zip(self.pages.table.parity());
        let is_current =
            levels.all(|(stored, found)| stored.stripes.len() == STRIPES && stored.digest == found.digest());
        if !is_current && self.superblock.current().root != 0 {
            self.overlays.active_mut().rewrite_page(0);
        }
    }

    pub(crate) fn begin_parity(&mut self) {
        for copy in self.superblock.current().parity_map.blocks() {
            self.pages.checkpoint.retire(copy);
        }

        // An earlier release has kept less room. A slice that it has filled goes without parity until it has that room.
        let has_room = self.available() >= self.pages.table.parity_blocks_max() + LANES;
        let stripes = if has_room && self.pages.table.root().addr != 0 { STRIPES } else { 0 };

        for (stored, parity) in self.pages.parity_map.levels.iter_mut().zip(self.pages.table.parity()) {
            // Whatever has damaged one structure may have damaged the parity, too.
            if stored.stripes.len() != stripes || self.overlays.frozen().has_bad_page() {
                for block in stored.stripes.drain(..) {
                    self.pages.checkpoint.retire(block);
                }
            }
            stored.stripes.resize(stripes, 0);
            stored.digest = parity.digest();
        }

        self.pages.parity_writer.pending = 0..LEVELS.len() * stripes;
        self.pages.parity_writer.written = ParityMapRef::default();
        self.count_parity();
    }

    /// Writes some stripes, and after the last one the map.
    pub(crate) fn write_parity(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        let mut write = GatheredWrite { start: 0, bufs: self.scratch.take_vec() };
        let mut count = 0;

        while count < STEP_BLOCKS
            && let Some(position) = self.pages.parity_writer.pending.next()
        {
            let height = position / STRIPES;
            let stripe = position % STRIPES;
            if !self.retire_stripe(height, stripe) {
                continue;
            }

            let mut buf = Self::buffer(env, BLOCK_BYTES)?;
            let parity = &self.pages.table.parity()[height];
            parity.encode_stripe(
                stripe,
                Self::bytes_of(&mut buf),
                self.device.slice(),
                self.last_checkpointed(),
            );

            let block = self.take_stripe_block(height, stripe, write.start)?;
            self.pages.parity_map.levels[height].stripes[stripe] = block;
            self.gather(env, &mut write, block, buf);
            count += 1;
        }

        if self.pages.parity_writer.is_done() {
            self.write_parity_map(env, &mut write)?;
            self.count_parity();
        }
        self.submit_index_write(env, write.start, write.bufs);
        Ok(())
    }

    /// Gives up the block of a stripe that has changed. Returns whether the stripe needs a new one.
    fn retire_stripe(&mut self, height: usize, stripe: usize) -> bool {
        let parity = self.pages.table.parity_mut(height);
        let block = &mut self.pages.parity_map.levels[height].stripes[stripe];
        if parity.take_change(stripe) {
            self.pages.checkpoint.retire(std::mem::take(block));
        }

        *block == 0 && parity.has_body(stripe)
    }

    fn write_parity_map(&mut self, env: &mut dyn Env, write: &mut GatheredWrite) -> Result<(), StoreError> {
        let mut buf = Self::buffer(env, BLOCK_BYTES)?;
        let crc = self.pages.parity_map.encode_into(
            Self::bytes_of(&mut buf),
            self.device.slice(),
            self.last_checkpointed(),
        );

        let first = self.take_index_blocks(1)?.start;
        let second = match self.space.take_congruent(first, STRIPES as u64, first) {
            Some(block) => block,
            None => self.take_far_from(&[first])?,
        };

        self.pages.parity_writer.written = ParityMapRef { copies: [first, second], crc };
        self.gather(env, write, first, buf.clone());
        self.gather(env, write, second, buf);
        Ok(())
    }

    /// Any block of the stripe itself is far enough from its members.
    ///
    /// The search continues from `last_write`, so stripes gather in the slice's first holes. Beside the new pages they would cut up the long
    /// runs that large writes need. They only go there if the slice's start is full.
    fn take_stripe_block(
        &mut self,
        height: usize,
        stripe: usize,
        last_write: u64,
    ) -> Result<u64, StoreError> {
        for from in [last_write, self.pages.table.root().addr] {
            if let Some(block) = self.space.take_congruent(stripe as u64, STRIPES as u64, from) {
                return Ok(block);
            }
        }

        let level = self.pages.table.addresses(height).take(EXAMINED_MAX);
        let mut members: Vec<u64> = level.filter(|addr| *addr != 0 && stripe_of(*addr) == stripe).collect();
        members.sort_unstable();
        self.take_far_from(&members)
    }

    /// A block that is far from all of these, which are sorted. Failing that, any block.
    fn take_far_from(&mut self, others: &[u64]) -> Result<u64, StoreError> {
        let starts = [0].into_iter().chain(others.iter().map(|block| block + TWIN_GAP_BLOCKS));
        let ends =
            others.iter().map(|block| block.saturating_sub(TWIN_GAP_BLOCKS)).chain([self.device.blocks()]);

        match starts.zip(ends).find_map(|(start, end)| self.space.take_within(start..end, 1)) {
            Some(run) => Ok(run.start),
            None => Ok(self.take_index_blocks(1)?.start),
        }
    }
}
