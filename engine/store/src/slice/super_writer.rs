//! A slice's superblock, and its writing: a new one goes to both copies and the spare (`spare`), and an anchor (`anchor`) to one.
//!
//! # Invariants
//!
//! - At most one copy is being written, so a power cut tears at most one.
//! - Nothing relies on a new superblock before all its copies are durable.

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, DiskOp, Env};
use wire::BLOCK_BYTES;

use crate::anchor::Anchor;
use crate::journal_map::JournalMaps;
use crate::parity_map::ParityMapRef;
use crate::slice::device::queue::OpKind;
use crate::slice::store::SliceStore;
use crate::spare;
use crate::superblock::{SUPER_COPIES, SliceSuper};
use crate::types::{OpenError, StoreError};

/// A superblock on its way to a block.
struct CopyWrite {
    superblock: SliceSuper,
    block: u64,
}

pub(crate) struct SuperWriter {
    /// As last read or written. An opening amends it, and ends by writing it.
    current: SliceSuper,
    /// The new superblock, and how many of its copies are durable.
    next: Option<SliceSuper>,
    copies_written: u64,
    is_anchor_due: bool,
    anchor_in_flight: Option<Anchor>,
    /// The copy that got the last anchor.
    anchor_copy: u64,
    /// The commit of the anchor in each copy, the spare last.
    stored_anchors: [u64; SUPER_COPIES as usize + 1],
}

impl SuperWriter {
    pub(crate) fn new(current: SliceSuper) -> Self {
        Self {
            current,
            next: None,
            copies_written: 0,
            is_anchor_due: false,
            anchor_in_flight: None,
            anchor_copy: 0,
            stored_anchors: Default::default(),
        }
    }

    #[inline]
    pub(crate) fn current(&self) -> &SliceSuper {
        &self.current
    }

    /// An opening has read the superblock.
    pub(crate) fn adopt(&mut self, found: SliceSuper) {
        self.current = found;
    }

    /// An opening has chosen the block of the spare.
    pub(crate) fn place_spare(&mut self, block: u64) {
        self.current.spare = block;
    }

    /// An opening has found no usable parity map.
    pub(crate) fn forget_parity_map(&mut self) {
        self.current.parity_map = ParityMapRef::default();
    }

    /// An opening has found the journal damaged.
    pub(crate) fn forget_journal(&mut self) {
        self.current.journal = JournalMaps::default();
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.next.is_some() || self.is_writing_anchor()
    }

    pub(crate) fn is_writing_anchor(&self) -> bool {
        self.anchor_in_flight.is_some()
    }

    pub(crate) fn stored_anchor(&self, copy: usize) -> u64 {
        self.stored_anchors[copy]
    }

    pub(crate) fn request_anchor(&mut self) {
        self.is_anchor_due = true;
    }

    #[inline]
    pub(crate) fn is_anchor_due(&self) -> bool {
        self.is_anchor_due && !self.is_writing()
    }

    /// The write of an anchor that is due, if the log has come further than the superblock knows.
    fn begin_anchor(&mut self, anchor: Anchor) -> Option<CopyWrite> {
        self.is_anchor_due = false;
        if anchor.commit <= self.current.anchor.commit.max(self.current.checkpoint) {
            return None;
        }

        self.anchor_in_flight = Some(anchor);
        self.anchor_copy = (self.anchor_copy + 1) % SUPER_COPIES;
        Some(CopyWrite { superblock: SliceSuper { anchor, ..self.current }, block: self.anchor_copy })
    }

    fn begin(&mut self, next: SliceSuper) {
        holds(self.next.is_none());
        self.next = Some(next);
        self.copies_written = 0;
    }

    /// The next write of a new superblock, unless it has to wait for an anchor.
    fn next_write(&self) -> Option<CopyWrite> {
        let superblock = self.next.filter(|_| !self.is_writing_anchor())?;

        // The spare comes last, so its block is written only once the other copies name it.
        if self.copies_written == SUPER_COPIES {
            return Some(CopyWrite { superblock, block: superblock.spare });
        }

        // The first copy is the one that has the older superblock if only one could be written last time.
        Some(CopyWrite { superblock, block: (superblock.number + self.copies_written) % SUPER_COPIES })
    }

    /// Returns the new superblock if that was its last copy.
    fn copy_written(&mut self) -> Option<SliceSuper> {
        self.copies_written += 1;
        self.next.take_if(|next| self.copies_written == next.copies().count() as u64)
    }
}

impl SliceStore {
    /// Begins to replace the superblock. `next` gets the next number, and the log's anchor.
    pub(crate) fn write_superblock(&mut self, env: &mut dyn Env, next: SliceSuper) {
        let spare = self.spare_block();
        let spare_count = self.spare_count_block();
        self.superblock.begin(SliceSuper {
            number: self.superblock.current.number + 1,
            anchor: self.log.anchor(),
            spare,
            spare_count,
            ..next
        });
        self.write_next_copy(env);
    }

    /// The block of the spare, which is taken now if there is none yet. It is 0 if no place is free.
    pub(crate) fn spare_block(&mut self) -> u64 {
        let mut places = spare::places(self.superblock.current.device_of(0).end);
        self.superblock
            .current
            .spare()
            .or_else(|| places.find(|place| self.space.take_at(*place, 1) == 1))
            .unwrap_or(0)
    }

    fn write_next_copy(&mut self, env: &mut dyn Env) {
        if let Some(write) = self.superblock.next_write() {
            self.submit_copy(env, OpKind::Super, &write);
        }
    }

    pub(crate) fn super_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let is_opening = self.lifecycle.is_opening();
        match result {
            Err(error) if is_opening => return self.open_failed(OpenError::Disk(error)),
            Err(error) => return self.fail(StoreError::Failed(error)),
            // The store was closed while it opened.
            Ok(()) if !is_opening && self.pages.checkpoint().is_idle() => return,
            Ok(()) => {}
        }

        let Some(durable) = self.superblock.copy_written() else { return self.write_next_copy(env) };
        let has_count_moved = durable.spare_count != self.superblock.current.spare_count;
        self.superblock.current = durable;
        self.superblock.stored_anchors.fill(durable.anchor.commit);
        if has_count_moved {
            self.rewrite_counts(env);
        }

        if is_opening {
            self.finish_opening(env);
        } else {
            self.begin_release();
        }
    }

    pub(crate) fn write_anchor(&mut self, env: &mut dyn Env) {
        if let Some(write) = self.superblock.begin_anchor(self.log.anchor()) {
            self.submit_copy(env, OpKind::Anchor, &write);
        }
    }

    pub(crate) fn anchor_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let Some(anchor) = self.superblock.anchor_in_flight.take().or_bug() else { return };
        if let Err(error) = result {
            return self.fail(StoreError::Failed(error));
        }

        self.superblock.current.anchor = anchor;
        self.superblock.stored_anchors[self.superblock.anchor_copy as usize] = anchor.commit;
        self.write_next_copy(env);
    }

    fn submit_copy(&mut self, env: &mut dyn Env, kind: OpKind, write: &CopyWrite) {
        let mut buf = match Self::buffer(env, BLOCK_BYTES) {
            Ok(buf) => buf,
            Err(error) => return self.fail(error.into()),
        };
        write.superblock.encode_copy(write.block, Self::bytes_of(&mut buf));

        let bufs = self.scratch.take_vec_with(buf);
        self.submit(
            env,
            kind,
            DiskOp::Write { offset: self.device.offset_of(write.block), bufs, durable: true },
        );
    }
}
