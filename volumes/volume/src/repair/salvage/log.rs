//! Reads a write-ahead log past its lost blocks, where SQLite would take the first of them for the end.
//!
//! Frames lie at fixed offsets and carry the log's salt, so they can be found again after a gap. A frame whose header is gone has
//! changed an unknown page: from then on any page may be outdated.

use super::blocks::{Blocks, is_end, suspects};
use crate::disk::log::{FRAME_BYTES, FRAME_HEADER_BYTES, blocks_of, checksum};
use crate::disk::{LOG_AT, LOG_BYTES_MAX, is_blank};
use crate::page::word_at;
use crate::{Device, Result};
use std::collections::BTreeMap;
use std::ops::Range;
use wire::BLOCK_BYTES;

const HEADER_BYTES: usize = 32;
const HEADER_SALT_OFFSET: usize = 16;
const HEADER_CHECKSUM_OFFSET: usize = 24;
/// The log's checksums read little-endian words, as on all hosts that run this.
const MAGIC: u32 = 0x377f_0682;
const FRAME_SALT_OFFSET: usize = 8;
const FRAME_CHECKSUM_OFFSET: usize = 16;
/// What a leader writes ahead of its frames.
const FILLER_WORD: u32 = u32::MAX;
const READ_BYTES: usize = 1 << 20;

/// Orders the states of pages. The database has version 0, and each commit or gap in the log begins the next.
pub(super) type Version = u32;

fn pair_at(bytes: &[u8], offset: usize) -> Option<[u32; 2]> {
    Some([word_at(bytes, offset)?, word_at(bytes, offset + 4)?])
}

struct FrameHeader {
    page: u32,
    /// The last frame of a commit has the size of the database. The others have 0.
    page_count: u32,
    salt: [u32; 2],
    checksum: [u32; 2],
}

impl FrameHeader {
    fn decode(frame: &[u8]) -> Option<Self> {
        let [page, page_count] = pair_at(frame, 0)?;
        let salt = pair_at(frame, FRAME_SALT_OFFSET)?;
        Some(Self { page, page_count, salt, checksum: pair_at(frame, FRAME_CHECKSUM_OFFSET)? })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Frame {
    pub version: Version,
    /// Where the page is in the log, unless a part of it is lost.
    offset: Option<usize>,
}

/// Whether the log is read past its first gap, or ends with the commit before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AtGap {
    Continue,
    Stop,
}

#[derive(Default)]
pub(super) struct Log {
    blocks: Blocks,
    /// The committed frames of each page, the oldest first.
    frames: BTreeMap<u32, Vec<Frame>>,
    /// The whole frames after the last commit, if a gap may have taken the end of theirs.
    pub unfinished: BTreeMap<u32, Frame>,
    pub page_count: u32,
    /// The versions that lack frames lie in this range.
    pub gap: Option<Range<Version>>,
    /// Only zeroes follow the last frame. That is a loss if the leader has written filler.
    pub ends_blank: bool,
    /// The log first breaks off in a blank block that may have been given up. That is a loss even without filler.
    pub is_suspect: bool,
    /// A commit has built on one that ends in or after the gap, which therefore was once whole.
    is_continued: bool,
}

impl Log {
    pub(super) fn read(device: &mut dyn Device, at_gap: AtGap) -> Result<Self> {
        let mut log = Self::default();
        log.fetch(device, HEADER_BYTES)?;

        let mut version = 1;
        let mut salt = None;
        let mut previous_checksum = None;
        if word_at(&log.blocks.bytes, 0) == Some(MAGIC) {
            salt = pair_at(&log.blocks.bytes, HEADER_SALT_OFFSET);
            previous_checksum = pair_at(&log.blocks.bytes, HEADER_CHECKSUM_OFFSET);
        } else {
            log.note_gap(&mut version);
        }

        let mut uncommitted = Vec::new();
        let mut follows_commit = false;
        let mut expected_at = HEADER_BYTES;
        for at in (HEADER_BYTES..LOG_BYTES_MAX - FRAME_BYTES).step_by(FRAME_BYTES) {
            log.fetch(device, at + FRAME_BYTES)?;
            let header_range = at..at + FRAME_HEADER_BYTES;
            let page_range = header_range.end..at + FRAME_BYTES;
            let Some(header) = FrameHeader::decode(log.bytes(&header_range)) else { break };
            if header.page == FILLER_WORD && at == expected_at {
                break;
            }

            let is_verified = previous_checksum.is_some_and(|previous| {
                let start = checksum(previous, log.bytes(&(at..at + FRAME_SALT_OFFSET)));
                salt == Some(header.salt) && checksum(start, log.bytes(&page_range)) == header.checksum
            });

            log.is_continued |= is_verified && follows_commit && log.gap.is_some();
            follows_commit = header.page_count != 0;

            if !is_verified && at == expected_at && log.gap.is_none() {
                let end = if salt == Some(header.salt) { page_range.end } else { at + FRAME_CHECKSUM_OFFSET };
                log.is_suspect = log.touches_suspect(device, at..end)?;
            }

            if !is_verified && log.touches_blank(&header_range) {
                // Zeroes after a commit are the end of a young log, unless more frames follow.
                if at == expected_at && (log.touches_damage(&header_range) || !uncommitted.is_empty()) {
                    log.note_gap(&mut version);
                }
                if is_end(device, (at - expected_at) / FRAME_BYTES + 1, LOG_AT + at as u64)? {
                    log.ends_blank = true;
                    break;
                }
                previous_checksum = None;
                continue;
            }

            if at != expected_at {
                log.note_gap(&mut version);
            }

            // Without the header this may be the salt of the log before. Its frames repeat what the database has.
            if header.page == FILLER_WORD || *salt.get_or_insert(header.salt) != header.salt {
                break;
            }
            let is_whole = is_verified || !log.touches_blank(&page_range);
            let is_torn = is_whole && !is_verified && previous_checksum.is_some();
            if is_torn {
                break;
            }
            if !is_whole {
                log.note_gap(&mut version);
            }

            if at_gap == AtGap::Stop && log.gap.is_some() {
                break;
            }

            uncommitted.push((header.page, Frame { version, offset: is_whole.then_some(page_range.start) }));
            // A damaged commit counts only if a whole frame ends it or a later one. Otherwise the state before it has more rows.
            if header.page_count != 0 && is_whole {
                for (page, frame) in uncommitted.drain(..) {
                    log.accept(page, frame);
                }
                log.page_count = header.page_count;
                version += 1;
            }
            previous_checksum = Some(header.checksum);
            expected_at = page_range.end;
        }

        if at_gap == AtGap::Stop {
            log.gap = None;
        } else if log.gap.is_some() {
            log.unfinished.extend(uncommitted.into_iter().filter(|(_, frame)| frame.offset.is_some()));
        }
        Ok(log)
    }

    /// Whether there is a gap, and a torn last commit in a log without filler would explain it.
    pub(super) fn may_be_torn(&self) -> bool {
        let is_readable =
            word_at(&self.blocks.bytes, 0) == Some(MAGIC) && !self.blocks.is_damaged.contains(&true);
        self.gap.is_some() && is_readable && !self.is_continued && !self.is_suspect
    }

    pub(super) fn accept(&mut self, page: u32, frame: Frame) {
        self.frames.entry(page).or_default().push(frame);
    }

    fn fetch(&mut self, device: &mut dyn Device, end: usize) -> Result {
        if self.blocks.bytes.len() < end {
            self.blocks.append(device, LOG_AT + self.blocks.bytes.len() as u64, READ_BYTES)?;
        }
        Ok(())
    }

    fn note_gap(&mut self, version: &mut Version) {
        let start = self.gap.as_ref().map_or(*version, |gap| gap.start);
        *version += 1;
        self.gap = Some(start..*version);
    }

    fn bytes(&self, range: &Range<usize>) -> &[u8] {
        self.blocks.bytes.get(range.clone()).unwrap_or_default()
    }

    fn touches_blank(&self, range: &Range<usize>) -> bool {
        blocks_of(range.clone())
            .any(|block| is_blank(self.bytes(&(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES))))
    }

    fn touches_suspect(&self, device: &mut dyn Device, range: Range<usize>) -> Result<bool> {
        for offset in blocks_of(range).map(|block| block * BLOCK_BYTES) {
            if self.touches_blank(&(offset..offset + 1))
                && suspects(device, LOG_AT + offset as u64)? == Some(true)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn touches_damage(&self, range: &Range<usize>) -> bool {
        blocks_of(range.clone()).any(|block| self.blocks.is_damaged.get(block) == Some(&true))
    }

    /// The pages that have frames.
    pub(super) fn pages(&self) -> Vec<u32> {
        self.frames.keys().copied().collect()
    }

    /// The last frame of a page before a version.
    pub(super) fn frame(&self, page: u32, before: Version) -> Option<Frame> {
        self.frames.get(&page)?.iter().rev().find(|frame| frame.version < before).copied()
    }

    pub(super) fn contents(&self, frame: Frame) -> Option<&[u8]> {
        frame.offset.map(|offset| self.bytes(&(offset..offset + BLOCK_BYTES)))
    }
}
