//! The *spare catalogue*: a copy of the disk's newest `catalog` in its first slice, since both others lie in the disk's first MiB.
//!
//! A disk has no room outside its slices, and only a slice's store may write in it. So that store looks at the catalogues every few seconds,
//! and copies a new one to free blocks. Only the offline check and a rescue read the copy.
//!
//! # Invariants
//!
//! - The superblock names a copy only when that is durable, and the former copy is freed only after that.
//! - At most one of its device operations is in flight.

use reactor::invariant::impossible;
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::catalog::{CATALOG_OFFSETS, CatalogHeader};
use crate::layout::TWIN_GAP_BLOCKS;
use crate::slice::device::DeviceUse;
use crate::slice::device::queue::OpKind;
use crate::slice::room::SpaceEffect;
use crate::slice::store::SliceStore;
use crate::superblock::{CatalogBlocks, FIRST_SLICE_BYTES, SliceSuper};
use crate::types::StoreError;

/// The pause between two looks, and after one that met a bad sector, which a drive may take seconds over.
const PAUSE_S: u32 = 5;
const ERROR_PAUSE_S: u32 = 3600;
/// No scrub reads the copy. It is written again at this age instead.
const REFRESH_S: u32 = 86_400;

/// A catalogue, and its first byte on the disk.
#[derive(Clone, Copy)]
struct Source {
    header: CatalogHeader,
    offset: u64,
}

#[derive(Default)]
enum CopyPhase {
    #[default]
    Idle,
    /// Reads the first block of catalogue `nth`.
    Header {
        nth: usize,
        newest: Option<Source>,
    },
    Contents(CatalogHeader),
    Writing {
        contents: IoBuf,
        submitted: usize,
    },
    /// Waits for its turn to write the superblock.
    Written,
}

#[derive(Default)]
pub(crate) struct CatalogCopier {
    phase: CopyPhase,
    /// The catalogue that was copied last since the opening, and the blocks of that copy.
    copied: Option<CatalogHeader>,
    blocks: CatalogBlocks,
    age_s: u32,
    pause_s: u32,
    /// The use of the device when the last read began, and all of it that was nothing but these reads.
    use_before: DeviceUse,
    own_use: DeviceUse,
}

impl CatalogCopier {
    pub(crate) fn tick(&mut self) {
        self.pause_s = self.pause_s.saturating_sub(1);
        self.age_s = self.age_s.saturating_add(1);
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        !matches!(self.phase, CopyPhase::Idle | CopyPhase::Written)
    }

    /// A device that serves nothing else counts as idle: it is probed, and its speed is not judged.
    pub(crate) fn own_use(&self) -> DeviceUse {
        self.own_use
    }

    fn count_use(&mut self, now: DeviceUse) {
        if now.operations == self.use_before.operations + 1 {
            self.own_use.operations += 1;
            self.own_use.busy_ns += now.busy_ns.saturating_sub(self.use_before.busy_ns);
        }
    }

    fn needs(&self, header: CatalogHeader) -> bool {
        self.copied != Some(header) || self.age_s >= REFRESH_S
    }
}

impl SliceStore {
    /// To be called once a second.
    #[cold]
    pub(crate) fn step_spare_catalog(&mut self, env: &mut dyn Env) {
        let is_responsible = self.options.spare_catalog && self.device.geometry().offset == FIRST_SLICE_BYTES;
        if !is_responsible || !self.lifecycle.is_serving() {
            return;
        }

        match self.background.catalog_copier.phase {
            CopyPhase::Idle if self.background.catalog_copier.pause_s == 0 => {
                self.background.catalog_copier.pause_s = PAUSE_S;
                self.read_next_header(env, 0, None);
            }
            CopyPhase::Written if self.pages.checkpoint().is_idle() => {
                self.background.catalog_copier.phase = CopyPhase::Idle;
                for former in self.superblock.current().spare_catalog.iter() {
                    self.pages.retire(former);
                }
                self.update_superblock(
                    env,
                    SliceSuper {
                        spare_catalog: self.background.catalog_copier.blocks,
                        ..*self.superblock.current()
                    },
                );
            }
            _ => {}
        }
    }

    /// After the last header it reads the newest catalogue, if that is needed.
    fn read_next_header(&mut self, env: &mut dyn Env, nth: usize, newest: Option<Source>) {
        if let Some(offset) = CATALOG_OFFSETS.get(nth) {
            self.read_catalog(env, *offset, BLOCK_BYTES, CopyPhase::Header { nth, newest });
        } else if let Some(Source { header, offset }) = newest
            && self.background.catalog_copier.needs(header)
        {
            self.read_catalog(env, offset, header.blocks * BLOCK_BYTES, CopyPhase::Contents(header));
        }
    }

    fn read_catalog(&mut self, env: &mut dyn Env, offset: u64, len: usize, phase: CopyPhase) {
        // Without memory, the next look tries again.
        let Ok(buf) = Self::buffer(env, len) else { return };
        self.background.catalog_copier.phase = phase;
        self.background.catalog_copier.use_before = self.device.total_use(env);
        self.submit(env, OpKind::Catalog, DiskOp::Read { offset, buf });
    }

    #[cold]
    pub(crate) fn catalog_completed(&mut self, env: &mut dyn Env, result: Result<(), DiskError>, op: DiskOp) {
        self.background.catalog_copier.count_use(self.device.total_use(env));
        let phase = std::mem::take(&mut self.background.catalog_copier.phase);
        if !self.lifecycle.is_serving() {
            return;
        }
        if result.is_err() {
            self.background.catalog_copier.pause_s = ERROR_PAUSE_S;
        }

        let disk = self.superblock.current().disk;
        match (phase, op) {
            (CopyPhase::Header { nth, newest }, DiskOp::Read { buf, .. }) => {
                let header = result.ok().and_then(|()| CatalogHeader::decode(buf.as_slice(), disk));
                let found = header.map(|header| Source { header, offset: CATALOG_OFFSETS[nth] });
                let newest = newest.into_iter().chain(found).max_by_key(|source| source.header.number);
                self.read_next_header(env, nth + 1, newest);
            }
            (CopyPhase::Contents(header), DiskOp::Read { buf, .. }) => {
                // The node may be writing it just now.
                let is_whole = result.is_ok() && header.matches(buf.as_slice());
                if is_whole && let Some(blocks) = self.take_catalog_blocks(header.blocks) {
                    self.background.catalog_copier.blocks = blocks;
                    self.background.catalog_copier.copied = Some(header);
                    self.background.catalog_copier.age_s = 0;
                    self.write_catalog_run(env, buf, 0);
                }
            }
            (CopyPhase::Writing { contents, submitted }, DiskOp::Write { bufs, .. }) => {
                self.scratch.recycle_vec(bufs);
                match result {
                    Ok(()) => self.write_catalog_run(env, contents, submitted),
                    Err(error) => self.fail(StoreError::Failed(error)),
                }
            }
            _ => impossible(),
        }
    }

    /// Takes blocks past the slice's first MiB: all of them, or none.
    fn take_catalog_blocks(&mut self, count: usize) -> Option<CatalogBlocks> {
        if self.available() < self.kept_from(SpaceEffect::Same) + count as u64 {
            return None;
        }

        let mut blocks = CatalogBlocks::default();
        let mut taken = 0;
        while taken < count {
            let Some(run) =
                self.space.take_within(TWIN_GAP_BLOCKS..self.device.blocks(), (count - taken) as u64)
            else {
                for block in blocks.iter() {
                    self.space.release(block);
                }
                return None;
            };

            for block in run.blocks() {
                blocks.0[taken] = block;
                taken += 1;
            }
        }
        Some(blocks)
    }

    /// Writes the run that follows the first `done` blocks.
    fn write_catalog_run(&mut self, env: &mut dyn Env, contents: IoBuf, done: usize) {
        let mut rest = self.background.catalog_copier.blocks.iter().skip(done);
        let Some(start) = rest.next() else {
            self.background.catalog_copier.phase = CopyPhase::Written;
            return self.step_spare_catalog(env);
        };
        let len = 1 + rest.zip(start + 1..).take_while(|(block, next)| block == next).count();

        let bufs = self.scratch.take_vec_with(contents.slice(done * BLOCK_BYTES, len * BLOCK_BYTES));
        self.background.catalog_copier.phase = CopyPhase::Writing { contents, submitted: done + len };
        self.submit(
            env,
            OpKind::Catalog,
            DiskOp::Write { offset: self.device.offset_of(start), bufs, durable: true },
        );
    }
}
