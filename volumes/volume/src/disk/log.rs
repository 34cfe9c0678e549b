//! The write-ahead log. SQLite takes its first invalid frame for the end, which is right after a torn commit, and wrong after a loss.
//!
//! To tell the two apart, a commit goes only to blocks that already hold something other than zeroes: an earlier log, or filler.
//! So where the log breaks off in a block that is unreadable or blank, commits may be lost, unless the `mirror` restores that block.
//! Blocks further on do not matter.
//!
//! # Invariants
//!
//! - Filler is durable beyond a commit's end before the commit is written.
//! - The log in memory is a whole number of blocks.

use super::mirror::Mirror;
use super::{Disk, LOG_AT, LOG_BYTES_MAX, OpenMode, WRITE_BYTES_MAX, copy_out, is_blank};
use crate::{Fault, Io};
use reactor::invariant::holds;
use std::collections::BTreeSet;
use std::ops::Range;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// How much of the log is fetched at once.
const READ_BYTES: usize = 2 << 20;
pub(super) const FILLER: u8 = 0xff;
/// Every commit is followed by at least this.
pub(super) const END_MARK: [u8; FRAME_NUMBERS.end] = [FILLER; _];
/// Filler is written in multiples of this, and reaches at least half as far past every commit.
const FILL_BYTES: usize = 256 << 10;
/// How far a log without filler is searched for frames behind a blank block.
const SEARCH_BYTES: usize = 8 << 20;

// From SQLite's file format.
pub(super) const HEADER_BYTES: usize = 32;
pub(super) const HEADER_CHECKSUM: Range<usize> = 24..32;
pub(super) const HEADER_SALT: Range<usize> = 16..24;
pub(crate) const FRAME_HEADER_BYTES: usize = 24;
pub(crate) const FRAME_BYTES: usize = FRAME_HEADER_BYTES + BLOCK_BYTES;
/// The page's number, and the size of the database if the frame ends a commit.
pub(super) const FRAME_NUMBERS: Range<usize> = 0..8;
pub(super) const FRAME_DATABASE_SIZE: Range<usize> = 4..8;
pub(super) const FRAME_SALT: Range<usize> = 8..16;
pub(super) const FRAME_CHECKSUM: Range<usize> = 16..24;

#[derive(Default)]
pub(super) struct Log {
    /// The start of the log, as far as it was read or written.
    bytes: Vec<u8>,
    /// The numbers of the blocks that could not be read. They are blank in `bytes`.
    unreadable: BTreeSet<usize>,
    /// The bytes that the next sync writes.
    dirty: Option<Range<usize>>,
    /// The offset of the last frame that SQLite's recovery has read, which is the first invalid one. It is 0 without a valid header.
    recovered_end: usize,
    /// No block that a commit may go to is blank below this offset. It is known from the first write on.
    filled_end: Option<usize>,
    /// Where the frames of the last sync ended.
    synced_end: usize,
    /// It has only what the device has, so a leader that only reads adds nothing to it.
    mirror: Mirror,
}

pub(crate) fn blocks_of(bytes: Range<usize>) -> Range<usize> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

pub(super) fn field(bytes: &[u8], at: usize, field: Range<usize>) -> &[u8] {
    bytes.get(at + field.start..at + field.end).unwrap_or_default()
}

pub(super) fn writes_of(address: u64, bytes: &[u8]) -> Vec<Io> {
    let addresses = (address..).step_by(WRITE_BYTES_MAX);
    let pieces = bytes.chunks(WRITE_BYTES_MAX).zip(addresses);
    pieces.map(|(bytes, address)| Io::Write { address, bytes: bytes.to_vec() }).collect()
}

impl Log {
    pub(super) fn field(&self, at: usize, range: Range<usize>) -> &[u8] {
        field(&self.bytes, at, range)
    }

    pub(super) fn salt(&self) -> &[u8] {
        self.field(0, HEADER_SALT)
    }

    /// The last committed state of a page, if the log has one.
    pub(super) fn page(&self, number: u32) -> Option<&[u8]> {
        self.mirror.frames.page(&self.bytes, number)
    }

    pub(super) fn block(&self, block: usize) -> &[u8] {
        self.field(block * BLOCK_BYTES, 0..BLOCK_BYTES)
    }

    pub(super) fn is_block_blank(&self, block: usize) -> bool {
        is_blank(self.block(block))
    }

    pub(super) fn restore_block(&mut self, block: usize, bytes: &[u8]) {
        if let Some(lost) = self.bytes.chunks_mut(BLOCK_BYTES).nth(block) {
            lost.copy_from_slice(bytes);
            self.unreadable.remove(&block);
        }
    }

    fn first_blank_after_end(&self) -> usize {
        let mut block = self.recovered_end.div_ceil(BLOCK_BYTES);
        while !self.is_block_blank(block) {
            block += 1;
        }
        block * BLOCK_BYTES
    }

    pub(super) fn has_current_salt(&self, frame: usize) -> bool {
        self.field(frame, FRAME_SALT) == self.salt()
    }

    /// The blocks whose loss could have made the first invalid frame so.
    fn decisive_blocks(&self) -> Range<usize> {
        let frame = self.recovered_end;
        if self.field(frame, FRAME_NUMBERS).iter().all(|byte| *byte == FILLER) {
            return 0..0;
        }

        let len = if self.has_current_salt(frame) { FRAME_BYTES } else { FRAME_SALT.end };
        blocks_of(frame..frame + len)
    }

    /// Whether a frame ends a commit that another one has built on, so that it was once whole.
    fn is_continued_commit(&self, frame: usize) -> bool {
        let next = frame + FRAME_BYTES;
        if !self.has_current_salt(next) || is_blank(self.field(frame, FRAME_DATABASE_SIZE)) {
            return false;
        }

        let stored = |frame| self.field(frame, FRAME_CHECKSUM).first_chunk().copied().map(u64::from_be_bytes);
        let covered =
            [self.field(next, FRAME_NUMBERS), self.field(next, FRAME_HEADER_BYTES..FRAME_BYTES)].concat();
        let halves = |sum: u64| [(sum >> 32) as u32, sum as u32];
        stored(frame).map(|sum| checksum(halves(sum), &covered)) == stored(next).map(halves)
    }
}

/// Continues the checksum of SQLite's log over some bytes.
pub(crate) fn checksum([mut first, mut second]: [u32; 2], bytes: &[u8]) -> [u32; 2] {
    for words in bytes.as_chunks().0 {
        let words = u64::from_le_bytes(*words);
        first = first.wrapping_add(words as u32).wrapping_add(second);
        second = second.wrapping_add((words >> 32) as u32).wrapping_add(first);
    }
    [first, second]
}

impl Disk {
    /// Appends to the bytes that were read from an address on. Around damage it reads less, and in the end a single block.
    /// Returns false if that has no good copy, and appends zeroes for it.
    pub(super) fn read_ahead(&mut self, start: u64, bytes: &mut Vec<u8>) -> Result<bool, Fault> {
        let offset = bytes.len();
        for len in [READ_BYTES, OBJECT_BYTES, BLOCK_BYTES] {
            if offset.is_multiple_of(len)
                && let Some(more) = self.read_if_intact(start + offset as u64, len)?
            {
                bytes.extend(more);
                return Ok(true);
            }
        }

        bytes.resize(offset + BLOCK_BYTES, 0);
        Ok(false)
    }

    /// Loads the log up to an offset.
    pub(super) fn load_log(&mut self, end: usize) -> Result<(), Fault> {
        while self.log.bytes.len() < end {
            let mut bytes = std::mem::take(&mut self.log.bytes);
            let block = bytes.len() / BLOCK_BYTES;
            let is_intact = self.read_ahead(LOG_AT, &mut bytes);
            self.log.bytes = bytes;

            if !is_intact? {
                self.log.unreadable.insert(block);
            }
        }
        Ok(())
    }

    /// Encodes what SQLite has recovered. The first commit writes all of it, since the stored mirror may be stale or damaged.
    pub(crate) fn mirror_recovered_log(&mut self) {
        if self.mode != OpenMode::Snapshot {
            self.log.mirror.extend(&self.log.bytes, self.log.recovered_end);
        }
    }

    pub(crate) fn read_log(&mut self, offset: usize, into: &mut [u8]) -> Result<(), Fault> {
        if into.len() == FRAME_BYTES && self.log.filled_end.is_none() {
            self.log.recovered_end = offset;
        }

        self.load_log(offset + into.len())?;
        copy_out(&self.log.bytes, offset, into)
    }

    pub(crate) fn recovered_log_bytes(&self) -> usize {
        self.log.recovered_end
    }

    /// Whether there are remains of a log that SQLite has not recovered at all.
    pub(crate) fn has_orphaned_log(&mut self) -> Result<bool, Fault> {
        if self.log.recovered_end != 0 {
            return Ok(false);
        }

        self.load_log(READ_BYTES)?;
        let is_unused = |block: &[u8]| is_blank(block) || block == [FILLER; BLOCK_BYTES];
        Ok(!self.log.unreadable.is_empty() || !self.log.bytes.chunks(BLOCK_BYTES).all(is_unused))
    }

    /// Whether the recovery may have stopped before an acknowledged commit. `was_filled` says that the last leader wrote filler.
    pub(crate) fn may_have_lost_commits(&mut self, was_filled: bool) -> Result<bool, Fault> {
        let end = self.log.recovered_end;
        if end == 0 || self.log.decisive_blocks().any(|block| self.log.unreadable.contains(&block)) {
            return Ok(true);
        }

        let ends_blank = self.log.decisive_blocks().any(|block| self.log.is_block_blank(block));
        if was_filled || !ends_blank {
            return Ok(ends_blank);
        }

        // Earlier releases leave blank blocks in a torn commit, too. Only the ledger or later commits prove a loss.
        for block in self.log.decisive_blocks() {
            let address = LOG_AT + (block * BLOCK_BYTES) as u64;
            if self.log.is_block_blank(block) && self.suspects(address)? == Some(true) {
                return Ok(true);
            }
        }
        self.load_log(end + SEARCH_BYTES + 2 * FRAME_BYTES)?;
        Ok((end..end + SEARCH_BYTES).step_by(FRAME_BYTES).any(|frame| self.log.is_continued_commit(frame)))
    }

    pub(crate) fn write_log(&mut self, offset: usize, bytes: &[u8]) -> Result<(), Fault> {
        let log = &mut self.log;
        if log.filled_end.is_none() {
            log.filled_end = Some(log.first_blank_after_end());
        }

        let end = offset + bytes.len();
        let marked_end = end + END_MARK.len();
        if log.bytes.len() < marked_end && marked_end <= LOG_BYTES_MAX {
            log.bytes.resize(marked_end.next_multiple_of(BLOCK_BYTES), 0);
        }
        log.bytes.get_mut(offset..end).ok_or(Fault::NoSpace)?.copy_from_slice(bytes);

        let dirty = log.dirty.get_or_insert(offset..end);
        dirty.start = dirty.start.min(offset);
        dirty.end = dirty.end.max(end);
        self.log_end = end;
        Ok(())
    }

    pub(crate) fn sync_log(&mut self) -> Result<(), Fault> {
        let dirty = self.log.dirty.take().filter(|_| self.mode == OpenMode::Live);
        let Some(dirty) = dirty else { return self.check_fault() };
        let start = dirty.start - dirty.start % BLOCK_BYTES;
        let end = (dirty.end + END_MARK.len()).next_multiple_of(BLOCK_BYTES);
        self.fill_log((end + FILL_BYTES / 2).next_multiple_of(FILL_BYTES))?;
        holds(self.log.filled_end > Some(end));
        holds(self.log.bytes.len().is_multiple_of(BLOCK_BYTES));

        // Otherwise a page that ends in zeroes would leave the last block blank.
        self.log.bytes.get_mut(dirty.end..end).ok_or(Fault::Failed)?.fill(FILLER);
        let blocks = self.log.bytes.get(start..end).ok_or(Fault::Failed)?;
        let mut writes = writes_of(LOG_AT + start as u64, blocks);
        self.log.synced_end = dirty.end;

        if dirty.start == 0 {
            self.restart_copies(dirty.end)?;
        } else {
            self.log.mirror.extend(&self.log.bytes, dirty.end);
            writes.extend(self.log.mirror.take_writes());
        }
        self.write(writes)
    }

    /// Ties the mirror and the spare pages to a log's header, before that is written.
    fn restart_copies(&mut self, end: usize) -> Result<(), Fault> {
        self.log.mirror = Mirror::default();
        self.log.mirror.extend(&self.log.bytes, end);
        let writes = self.log.mirror.take_writes();
        self.write(writes)?;

        self.try_write(self.spares.manifest_writes(self.log.salt()))?;
        Ok(())
    }

    /// Writes the log again from memory, between transactions.
    pub(crate) fn rewrite_log(&mut self) -> Result<(), Fault> {
        let end = self.log.synced_end;
        if end > 0 {
            self.log.filled_end = Some(end.next_multiple_of(BLOCK_BYTES));
            self.log.dirty = Some(0..end);
        }
        self.sync_log()
    }

    fn fill_log(&mut self, end: usize) -> Result<(), Fault> {
        if let Some(start) = self.log.filled_end
            && start < end
        {
            self.write(writes_of(LOG_AT + start as u64, &vec![FILLER; end - start]))?;
            self.log.filled_end = Some(end);
        }
        Ok(())
    }

    /// Whether the device takes filler behind the stored log and its mirror. This is for the image's holder, while it only reads.
    pub(crate) fn probe_log(&mut self) -> bool {
        let start = self.log.recovered_end.next_multiple_of(BLOCK_BYTES);
        let mut writes = writes_of(LOG_AT + start as u64, &vec![FILLER; 2 * FILL_BYTES]);
        writes.extend(self.log.mirror.writes(FILL_BYTES));
        self.submit_and_wait(writes).is_ok()
    }
}
