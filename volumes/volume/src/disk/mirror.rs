//! A second copy of the log in other objects, from which lost blocks of the log are restored.
//!
//! It begins with the log's header. Each committed frame follows as its own header, a bitmap of the words in which its page differs
//! from that page's previous frame, and those words. Filler ends it. SQLite's checksums cover all that is decoded.
//!
//! A commit is written to both copies at once, and acknowledged when both have it. A new header reaches the mirror first.
//! Earlier releases write only the log, so the mirror is believed only as far as the remains of the log prove it current.
//! Where a hole hides the log's end, a leader has another proof: the numbers of the holds, if they leave no room for such a release.
//!
//! # Invariants
//!
//! - The mirror has only whole commits, in the log's order, and ends before `COPIES_END`.

use super::log::{
    END_MARK, FILLER, FRAME_BYTES, FRAME_CHECKSUM, FRAME_DATABASE_SIZE, FRAME_HEADER_BYTES, FRAME_NUMBERS,
    FRAME_SALT, HEADER_BYTES, HEADER_CHECKSUM, HEADER_SALT, blocks_of, checksum, field, writes_of,
};
use super::{
    COPIES_END, DATABASE_AT, Disk, IN_HEADER_DATABASE_SIZE_OFFSET, LOG_AT, LOG_BYTES_MAX, MIRROR_AT, is_blank,
};
use crate::page::word_at;
use crate::{Fault, Io};
use reactor::invariant::holds;
use std::collections::BTreeMap;
use wire::BLOCK_BYTES;

const WORD_BYTES: usize = 8;
/// One byte of the bitmap stands for this much of a page.
const LINE_BYTES: usize = 8 * WORD_BYTES;
const BITMAP_BYTES: usize = BLOCK_BYTES / LINE_BYTES;
const RECORD_BYTES_MAX: usize = FRAME_BYTES + BITMAP_BYTES;

/// How far a hole may reach past the mirror's last commit. Filler always reaches further, so its end can be seen.
const HOLE_BYTES_MAX: usize = 96 << 10;

/// What is done if a hole hides whether the log ends like its mirror.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LostEnd {
    Leave,
    /// The end is restored too. The caller has to prove the mirror current before it writes or answers anything.
    Presume,
}

#[derive(Default)]
pub(crate) struct RestoredLog {
    /// The blocks by their addresses.
    pub blocks: BTreeMap<u64, Vec<u8>>,
    pub is_end_presumed: bool,
}

/// The offset in a log of the last frame of each page.
#[derive(Default)]
pub(super) struct FrameIndex(BTreeMap<u32, usize>);

impl FrameIndex {
    pub(super) fn page<'a>(&self, log: &'a [u8], number: u32) -> Option<&'a [u8]> {
        Some(field(log, *self.0.get(&number)?, FRAME_HEADER_BYTES..FRAME_BYTES))
    }

    /// Adds a frame, and returns what its page is coded against.
    fn advance<'a>(&mut self, log: &'a [u8], number: u32, frame: usize) -> &'a [u8] {
        let base = self.page(log, number).unwrap_or(&[0; BLOCK_BYTES]);
        self.0.insert(number, frame);
        base
    }
}

fn ends_commit(log: &[u8], frame: usize) -> bool {
    !is_blank(field(log, frame, FRAME_DATABASE_SIZE))
}

/// Encodes the mirror of one log.
#[derive(Default)]
pub(super) struct Mirror {
    pub frames: FrameIndex,
    /// How much of the log is encoded.
    log_end: usize,
    /// The mirror from `written` on, which counts the bytes of its full blocks on the device.
    tail: Vec<u8>,
    written: usize,
}

impl Mirror {
    /// Encodes the commits that end at or before an offset of the log.
    pub(super) fn extend(&mut self, log: &[u8], end: usize) {
        if self.log_end == 0 {
            self.tail.extend(field(log, 0, 0..HEADER_BYTES));
            self.log_end = HEADER_BYTES;
        }

        let frames = (self.log_end..(end + 1).saturating_sub(FRAME_BYTES)).step_by(FRAME_BYTES);
        let Some(last) = frames.rev().find(|frame| ends_commit(log, *frame)) else { return };
        while self.log_end <= last {
            self.encode_frame(log, self.log_end);
            self.log_end += FRAME_BYTES;
        }
    }

    fn encode_frame(&mut self, log: &[u8], frame: usize) {
        let base = self.frames.advance(log, word_at(log, frame).unwrap_or(0), frame);
        let page = field(log, frame, FRAME_HEADER_BYTES..FRAME_BYTES);
        let lines = page.as_chunks::<LINE_BYTES>().0.iter().zip(base.as_chunks::<LINE_BYTES>().0);

        let mut bitmap = [0_u8; BITMAP_BYTES];
        let mut changed = Vec::with_capacity(BLOCK_BYTES);
        for ((new, old), bits) in lines.zip(&mut bitmap).filter(|((new, old), _)| new != old) {
            let words = new.as_chunks::<WORD_BYTES>().0.iter().zip(old.as_chunks::<WORD_BYTES>().0);
            for (bit, (word, _)) in words.enumerate().filter(|(_, (new, old))| new != old) {
                *bits |= 1 << bit;
                changed.extend_from_slice(word);
            }
        }

        self.tail.extend(field(log, frame, 0..FRAME_HEADER_BYTES));
        self.tail.extend(bitmap);
        self.tail.extend(changed);
    }

    /// The writes that bring the device up to date, with at least so much filler.
    pub(super) fn writes(&self, filler_bytes: usize) -> Vec<Io> {
        let mut bytes = self.tail.clone();
        bytes.resize((bytes.len() + filler_bytes).next_multiple_of(BLOCK_BYTES), FILLER);
        writes_of(MIRROR_AT + self.written as u64, &bytes)
    }

    pub(super) fn take_writes(&mut self) -> Vec<Io> {
        let writes = self.writes(END_MARK.len());
        let full = self.tail.len() - self.tail.len() % BLOCK_BYTES;
        self.tail = self.tail.split_off(full);
        self.written += full;
        holds(MIRROR_AT + (self.written as u64) < COPIES_END);
        writes
    }
}

/// The log as its mirror has it.
#[derive(Default)]
struct MirroredLog {
    bytes: Vec<u8>,
    frames: FrameIndex,
    checksum: [u32; 2],
    /// This commit alone may never have reached the log.
    last_commit: std::ops::Range<usize>,
    /// The mirror ends with its filler, and so is neither torn nor damaged.
    is_whole: bool,
}

fn stored_checksum(bytes: &[u8]) -> Option<[u32; 2]> {
    Some([word_at(bytes, 0)?, word_at(bytes, 4)?])
}

impl MirroredLog {
    /// Appends the frame of a valid record, and returns the record's length.
    fn decode_frame(&mut self, record: &[u8]) -> Option<usize> {
        let mut rest = record;
        let header = rest.split_off(..FRAME_HEADER_BYTES)?;
        let bitmap = rest.split_off(..BITMAP_BYTES)?;

        let frame = self.bytes.len();
        let number = word_at(header, 0).filter(|number| *number != 0)?;
        let mut page = self.frames.advance(&self.bytes, number, frame).to_vec();
        for (line, bits) in page.chunks_mut(LINE_BYTES).zip(bitmap).filter(|(_, bits)| **bits != 0) {
            for (_, word) in line.chunks_mut(WORD_BYTES).enumerate().filter(|(bit, _)| bits >> bit & 1 != 0) {
                word.copy_from_slice(rest.split_off(..WORD_BYTES)?);
            }
        }

        self.checksum = checksum(checksum(self.checksum, header.get(FRAME_NUMBERS)?), &page);
        let is_valid = header.get(FRAME_SALT) == self.bytes.get(HEADER_SALT)
            && stored_checksum(header.get(FRAME_CHECKSUM)?) == Some(self.checksum);
        if !is_valid || frame + FRAME_BYTES > LOG_BYTES_MAX {
            return None;
        }

        self.bytes.extend(header);
        self.bytes.extend(page);
        if ends_commit(&self.bytes, frame) {
            self.last_commit = self.last_commit.end..self.bytes.len();
        }
        Some(record.len() - rest.len())
    }

    fn block(&self, number: usize) -> &[u8] {
        field(&self.bytes, number * BLOCK_BYTES, 0..BLOCK_BYTES)
    }
}

impl Disk {
    fn read_mirror(&mut self) -> Result<MirroredLog, Fault> {
        let mut stored = Vec::new();
        self.read_ahead(MIRROR_AT, &mut stored)?;
        let mut log = MirroredLog {
            bytes: field(&stored, 0, 0..HEADER_BYTES).to_vec(),
            checksum: stored_checksum(field(&stored, 0, HEADER_CHECKSUM)).unwrap_or_default(),
            ..MirroredLog::default()
        };

        let mut offset = HEADER_BYTES;
        loop {
            while stored.len() < offset + RECORD_BYTES_MAX {
                self.read_ahead(MIRROR_AT, &mut stored)?;
            }
            let Some(len) = log.decode_frame(field(&stored, offset, 0..RECORD_BYTES_MAX)) else { break };
            offset += len;
        }

        let end = log.last_commit.end;
        log.is_whole = log.bytes.len() == end && field(&stored, offset, FRAME_NUMBERS) == END_MARK;
        log.bytes.truncate(end);
        log.bytes.resize((end + END_MARK.len()).next_multiple_of(BLOCK_BYTES), FILLER);
        Ok(log)
    }

    /// Whether a block is blank or unreadable that SQLite's recovery may need.
    fn has_hole_in_log(&mut self) -> Result<bool, Fault> {
        for frame in (HEADER_BYTES..LOG_BYTES_MAX).step_by(FRAME_BYTES) {
            self.load_log(frame + FRAME_HEADER_BYTES)?;
            let mut blocks = blocks_of(frame.saturating_sub(BLOCK_BYTES)..frame + FRAME_SALT.end);
            if blocks.any(|block| self.log.is_block_blank(block)) {
                return Ok(true);
            }
            if !self.log.has_current_salt(frame) {
                break;
            }
        }
        Ok(false)
    }

    /// Whether the log can be shown to end with the mirror's last commit.
    fn ends_like(&self, mirrored: &MirroredLog) -> bool {
        let end = mirrored.last_commit.end;
        let blocks = blocks_of(mirrored.last_commit.start..mirrored.bytes.len());
        let differing =
            Vec::from_iter(blocks.filter(|block| self.log.block(*block) != mirrored.block(*block)));

        // A longer hole could hide the commits that an earlier release has put in place of a torn one.
        match differing[..] {
            [] => true,
            [block] if !self.log.is_block_blank(block) => false,
            [block] if block != end / BLOCK_BYTES => true,
            // One more frame could only be the takeover of an earlier release, or a commit that was never acknowledged.
            [_] => {
                let second = end + FRAME_BYTES;
                let is_visible = !self.log.is_block_blank((second + FRAME_SALT.start) / BLOCK_BYTES);
                let has_header = !self.log.is_block_blank(0);
                mirrored.is_whole && has_header && is_visible && !self.log.has_current_salt(second)
            }
            _ => false,
        }
    }

    /// Whether nothing that is left of the log differs from a whole mirror, or continues after it.
    fn may_end_like(&mut self, mirrored: &MirroredLog) -> Result<bool, Fault> {
        let end = mirrored.last_commit.end;
        self.load_log(end + HOLE_BYTES_MAX + FRAME_BYTES)?;

        let log = &self.log;
        let agrees = |block| log.is_block_blank(block) || log.block(block) == mirrored.block(block);
        let mut later_frames = (end..end + HOLE_BYTES_MAX).step_by(FRAME_BYTES);
        let first_visible =
            later_frames.find(|frame| !log.is_block_blank((frame + FRAME_SALT.start) / BLOCK_BYTES));
        let has_ended = first_visible
            .is_some_and(|frame| log.field(frame, FRAME_SALT) != field(&mirrored.bytes, 0, HEADER_SALT));
        Ok(mirrored.is_whole && has_ended && blocks_of(0..mirrored.bytes.len()).all(agrees))
    }

    /// Whether no checkpoint was ever completed, so that there has been only one log.
    fn is_first_log(&mut self) -> Result<bool, Fault> {
        let first_page = self.read_if_intact(DATABASE_AT, BLOCK_BYTES)?.unwrap_or_default();
        Ok(word_at(&first_page, IN_HEADER_DATABASE_SIZE_OFFSET as usize) == Some(1))
    }

    /// Restores lost blocks of the log in memory, before its recovery.
    pub(crate) fn restore_log(&mut self, lost_end: LostEnd) -> Result<RestoredLog, Fault> {
        let mut restored = RestoredLog::default();
        if !self.has_hole_in_log()? {
            return Ok(restored);
        }
        let mirrored = self.read_mirror()?;
        if mirrored.last_commit.is_empty() {
            return Ok(restored);
        }

        self.load_log(mirrored.last_commit.end + 2 * FRAME_BYTES)?;
        let is_end_proven = self.ends_like(&mirrored);
        restored.is_end_presumed =
            !is_end_proven && lost_end == LostEnd::Presume && self.may_end_like(&mirrored)?;

        let has_same_end = is_end_proven || restored.is_end_presumed;
        let proven_bytes = if has_same_end { mirrored.bytes.len() } else { mirrored.last_commit.start };
        let (lost, kept): (Vec<_>, Vec<_>) =
            (0..proven_bytes / BLOCK_BYTES).partition(|block| self.log.is_block_blank(*block));

        // An earlier release adds its takeover to a log before it begins the next.
        let is_same_log = kept.first() == Some(&0) || has_same_end || self.is_first_log()?;
        if is_same_log && kept.iter().all(|block| self.log.block(*block) == mirrored.block(*block)) {
            for block in lost {
                self.log.restore_block(block, mirrored.block(block));
                restored.blocks.insert(LOG_AT + (block * BLOCK_BYTES) as u64, mirrored.block(block).to_vec());
            }
        }
        Ok(restored)
    }
}
