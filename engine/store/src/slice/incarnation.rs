//! An incarnation: the superblock that an opening begins with, and the one that it ends with.

use reactor::invariant::OrBug;
use reactor::{DiskError, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::alloc::Extent;
use crate::generation;
use crate::slice::device::queue::OpenOp;
use crate::slice::open::Opening;
use crate::slice::replay::Replay;
use crate::slice::store::SliceStore;
use crate::spare::SpareSearch;
use crate::superblock::{SUPER_COPIES, SliceSuper};
use crate::types::*;

/// The search for a usable copy of the superblock.
#[derive(Default)]
pub(crate) struct SuperSearch {
    /// The read of the first copy, where each has to be read alone.
    first_copy: Option<Result<IoBuf, DiskError>>,
    /// Once both copies are found lost.
    fallback: Option<SpareFallback>,
}

struct SpareFallback {
    search: SpareSearch,
    /// What the opening fails with if there is no spare.
    cause: OpenError,
}

impl SliceStore {
    pub(crate) fn read_superblocks(&mut self, env: &mut dyn Env) -> Result<(), OpenError> {
        self.open_read(env, OpenOp::Superblocks, Extent { start: 0, len: SUPER_COPIES })
    }

    pub(crate) fn superblocks_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        // Copies that cannot be read together can perhaps be read apart.
        let Ok(buf) = read else { return self.open_read(env, OpenOp::SuperblockCopy, Extent::block(0)) };

        let (first, second) = buf.as_slice().split_at_checked(BLOCK_BYTES).unwrap_or_default();
        let found = SliceSuper::choose_of(self.device.slice(), first, second);
        self.copies_read(env, opening, found.map_err(OpenError::Super))
    }

    pub(crate) fn superblock_copy_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        let Some(first) = opening.superblocks.first_copy.take() else {
            opening.superblocks.first_copy = Some(read);
            return self.open_read(env, OpenOp::SuperblockCopy, Extent::block(1));
        };

        let found = match (&first, &read) {
            (Err(error), Err(_)) => return self.copies_read(env, opening, Err(OpenError::Disk(*error))),
            (Ok(only), Err(_)) | (Err(_), Ok(only)) => SliceSuper::decode(only.as_slice()),
            (Ok(first), Ok(second)) => {
                SliceSuper::choose_of(self.device.slice(), first.as_slice(), second.as_slice())
            }
        };
        self.copies_read(env, opening, found.map_err(OpenError::Super))
    }

    fn copies_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        found: Result<SliceSuper, OpenError>,
    ) -> Result<(), OpenError> {
        match found {
            Ok(found) => self.adopt_superblock(env, opening, found),
            Err(OpenError::Super(refusal)) if !refusal.is_loss() => Err(refusal.into()),
            Err(cause) => {
                let search =
                    SpareSearch::new(self.device.slice(), self.pair_front().unwrap_or(self.device.blocks()));
                self.search_spare(env, opening, SpareFallback { search, cause })
            }
        }
    }

    fn search_spare(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        mut fallback: SpareFallback,
    ) -> Result<(), OpenError> {
        if let Some(place) = fallback.search.wanted() {
            opening.superblocks.fallback = Some(fallback);
            return self.open_read(env, OpenOp::SparePlace, Extent::block(place));
        }

        let spare = fallback.search.result().ok_or(fallback.cause)?;
        tracing::warn!(slice = self.device.slice().0, "both superblocks are restored from the spare");
        self.counters.corrupt += SUPER_COPIES;
        self.adopt_superblock(env, opening, spare)
    }

    pub(crate) fn spare_place_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        let Some(mut fallback) = opening.superblocks.fallback.take().or_bug() else { return Ok(()) };
        fallback.search.take(read.as_ref().map_or(&[], IoBuf::as_slice));
        self.search_spare(env, opening, fallback)
    }

    fn adopt_superblock(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        found: SliceSuper,
    ) -> Result<(), OpenError> {
        if found.slice != self.device.slice() {
            return Err(OpenError::WrongSlice { expected: self.device.slice(), found: found.slice });
        }
        if self.options.cluster.is_some_and(|cluster| cluster != found.cluster) {
            return Err(OpenError::WrongCluster { found: found.cluster });
        }
        if found.blocks != self.device.blocks() || found.front != self.pair_front().unwrap_or(0) {
            return Err(OpenError::Geometry);
        }

        self.superblock.adopt(found);
        self.log.restore_bound(found.in_flight);
        opening.replay = Replay::new(&found);
        if self.device.is_pair() { self.read_count(env) } else { self.grow_index(env, opening) }
    }

    /// All that replay has seen is durable. Writes the superblock that cuts off whatever lies past the log's end.
    pub(crate) fn begin_incarnation(&mut self, env: &mut dyn Env, opening: &Opening) {
        let has_changed = opening.replay.last_change() > self.superblock.current().cut;
        let is_log_empty = opening.replay.last() == self.superblock.current().checkpoint;
        let random = env.random();

        let next = SliceSuper {
            incarnation: self.superblock.current().incarnation + 1,
            cut: opening.replay.last(),
            earlier_cuts: self.superblock.current().earlier_cuts.with_newest(self.superblock.current().cut),
            after_log: if is_log_empty {
                self.log.other_lane().start
            } else {
                self.superblock.current().after_log
            },
            write_backs: self.write_backs(),
            generation: generation::opened(self.superblock.current().generation, has_changed, random),
            log_key: if self.superblock.current().log_key == 0 {
                random.max(1)
            } else {
                self.superblock.current().log_key
            },
            ..*self.superblock.current()
        };
        self.write_superblock(env, next);
    }

    /// The superblock of the new incarnation is durable.
    pub(crate) fn finish_opening(&mut self, env: &mut dyn Env) {
        let Some(report) = self.lifecycle.begin_serving() else { return };

        if self.overlays.active().has_bad_page() {
            self.lifecycle.defer_report(report);
            self.flush(env);
        } else {
            self.renew_parity();
            self.events.push_back(StoreEvent::Opened(Ok(report)));
        }
    }
}
