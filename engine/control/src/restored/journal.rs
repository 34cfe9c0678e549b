//! The *journal*: all durable metadata as a base and the changes since, so that a change costs its own size.
//!
//! It is a sequence of segments, one for each `CopyPart`. Applied in order, they give the metadata of a revision wherever a segment
//! says so. A segment is padded with zeroes to whole blocks:
//!
//! | at | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `DRYSJRNL` |
//! | 8 | 4 | CRC-32 of everything after it, contents included |
//! | 12 | 4 | version, 1 |
//! | 16 | 4 | the CRC-32 of the segment before, or 0: a block of a former journal does not fit in |
//! | 20 | 4 | bytes of the contents |
//! | 24 | 8 | the revision that the keys have reached; 0 if they are between two |
//! | 32 | 8 | the time of that, in milliseconds since 1970 |
//! | 40 | 16 | the metadata group, or 0 |
//! | 56 | 8 | zero |
//! | 64 | | contents as raw deflate: keys and values, each after its length (4). A deleted key has an empty value, which JSON never is |

use super::Backup;
use crate::restored::copies::{CopyPart, PartKind};
use consensus::{GROUP_KEY, Group};
use placement::layers::SNAPSHOT_NAMES;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::control::Change;
use wire::layout::Field;
use wire::subscription::key_and_item;
use wire::{BLOCK_BYTES, GroupId, Revision, block_crc};

const JOURNAL_MAGIC: u64 = u64::from_le_bytes(*b"DRYSJRNL");
const JOURNAL_VERSION: u32 = 1;
const HEADER_BYTES: usize = 64;

const MAGIC: Field<u64> = Field::at(0);
const CRC: Field<u32> = Field::at(8);
const FORMAT_NUMBER: Field<u32> = Field::at(12);
const PREVIOUS_CRC: Field<u32> = Field::at(16);
const CONTENTS_BYTES: Field<u32> = Field::at(20);
const REVISION: Field<u64> = Field::at(24);
const AT_MS: Field<u64> = Field::at(32);
const GROUP: Field<u128> = Field::at(40);

/// How hard to compress: a base is rewritten every hour, and has room enough.
const LEVEL: u8 = 2;
/// The most that one segment unpacks to: far more than a part has.
const UNPACKED_BYTES_MAX: usize = 64 << 20;

/// The state that a segment completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct JournalState {
    /// The metadata group, where it has an identity.
    pub group: Option<GroupId>,
    /// The last change that is in it.
    pub revision: Revision,
    /// When it was made, in milliseconds since 1970.
    pub at_ms: u64,
}

/// Segments, the last of which completes a state.
#[derive(Clone, PartialEq, Eq)]
pub struct Journal {
    /// That state.
    pub state: JournalState,
    segments: Vec<Arc<[u8]>>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Journal({:?}, {} segments)", self.state, self.segments.len())
    }
}

impl Journal {
    /// What a disk stores, one after the other.
    pub fn segments(&self) -> &[Arc<[u8]>] {
        &self.segments
    }

    /// Their length.
    pub fn bytes(&self) -> usize {
        self.segments.iter().map(|segment| segment.len()).sum()
    }

    /// The last state before the end of these bytes, or before their first damage.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut segments: Vec<Arc<[u8]>> = Vec::new();
        let mut last = None;
        while let Some((segment, rest)) = split_segment(bytes, last_crc(&segments)) {
            segments.push(segment.into());
            bytes = rest;

            if let revision @ 1.. = REVISION.get(segment) {
                let group = Some(GroupId(GROUP.get(segment))).filter(|group| group.0 != 0);
                let state = JournalState { group, revision: Revision(revision), at_ms: AT_MS.get(segment) };
                last = Some((state, segments.len()));
            }
        }

        let (state, count) = last?;
        segments.truncate(count);
        Some(Self { state, segments })
    }

    /// Adds it to a list that has only the newest journal of each group.
    pub fn add_to(self, newest: &mut Vec<Arc<Self>>) {
        match newest.iter_mut().find(|known| known.state.group == self.state.group) {
            Some(known) if known.state.revision >= self.state.revision => {}
            Some(known) => *known = Arc::new(self),
            None => newest.push(Arc::new(self)),
        }
    }

    /// Shows each key with its value, or with `None` where it was deleted, the oldest first. `None` if a segment does not unpack.
    pub fn replay(&self, mut visit: impl FnMut(&str, Option<&str>)) -> Option<()> {
        for segment in &self.segments {
            let contents = segment.get(HEADER_BYTES..contents_end(segment))?;
            let entries =
                miniz_oxide::inflate::decompress_to_vec_with_limit(contents, UNPACKED_BYTES_MAX).ok()?;

            let mut rest = entries.as_slice();
            while !rest.is_empty() {
                let key = take_text(&mut rest)?;
                let value = take_text(&mut rest)?;
                visit(key, Some(value).filter(|value| !value.is_empty()));
            }
        }
        Some(())
    }

    /// Its state, with only the keys that are wanted.
    pub fn unpack(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Backup> {
        let mut keys = BTreeMap::new();
        self.replay(|key, value| match value {
            _ if !is_wanted(key) => {}
            Some(value) => drop(keys.insert(key.to_owned(), value.to_owned())),
            None => drop(keys.remove(key)),
        })?;
        Backup::of_keys(keys, self.state.revision, self.state.at_ms)
    }

    /// Its state as a catalogue of unbounded size would have it.
    pub fn catalogue(&self) -> Option<Backup> {
        let (mut backup, absences) = self.unpack(|key| !key.starts_with(SNAPSHOT_NAMES))?.into_catalogue();
        backup.keys.extend(absences);
        backup.normalise();
        Some(backup)
    }
}

/// Makes journals of the parts that a control core hands out.
#[derive(Default)]
pub struct JournalBuilder {
    current: Vec<Arc<[u8]>>,
    /// While a new base is under way, changes go to both.
    next: Option<Vec<Arc<[u8]>>>,
    group: Option<GroupId>,
}

impl JournalBuilder {
    /// Takes the next part, and returns the journal if that completes a state.
    pub fn push(&mut self, part: &CopyPart, at_ms: u64) -> Option<Journal> {
        let contents = self.pack(&part.changes);
        match part.kind {
            PartKind::NewBase => self.next = Some(Vec::new()),
            PartKind::BaseComplete(_) => self.current = self.next.take()?,
            PartKind::Base | PartKind::Changes | PartKind::Complete(_) => {}
        }

        if let Some(next) = &mut self.next {
            append(next, &contents, JournalState::default());
        }

        let state = part.kind.revision().map(|revision| JournalState { group: self.group, revision, at_ms });
        if !matches!(part.kind, PartKind::NewBase | PartKind::Base) {
            append(&mut self.current, &contents, state.unwrap_or_default());
        }
        state.map(|state| Journal { state, segments: self.current.clone() })
    }

    fn pack(&mut self, changes: &[Change]) -> Vec<u8> {
        let mut entries = Vec::new();
        for (key, item) in changes.iter().map(key_and_item) {
            let value = item.map_or("", |item| &item.value);
            if key == GROUP_KEY {
                self.group = Group::parse(value).map(|group| group.identity);
            }

            for text in [key, value] {
                entries.extend((text.len() as u32).to_le_bytes());
                entries.extend_from_slice(text.as_bytes());
            }
        }
        miniz_oxide::deflate::compress_to_vec(&entries, LEVEL)
    }
}

fn append(segments: &mut Vec<Arc<[u8]>>, contents: &[u8], state: JournalState) {
    let end = HEADER_BYTES + contents.len();
    let mut bytes = vec![0; HEADER_BYTES];
    bytes.extend_from_slice(contents);

    MAGIC.put(&mut bytes, JOURNAL_MAGIC);
    FORMAT_NUMBER.put(&mut bytes, JOURNAL_VERSION);
    PREVIOUS_CRC.put(&mut bytes, last_crc(segments));
    CONTENTS_BYTES.put(&mut bytes, contents.len() as u32);
    REVISION.put(&mut bytes, state.revision.0);
    AT_MS.put(&mut bytes, state.at_ms);
    GROUP.put(&mut bytes, state.group.map_or(0, |group| group.0));
    let crc = block_crc(&bytes[CRC.end()..]);
    CRC.put(&mut bytes, crc);

    bytes.resize(end.next_multiple_of(BLOCK_BYTES), 0);
    segments.push(bytes.into());
}

fn last_crc(segments: &[Arc<[u8]>]) -> u32 {
    segments.last().map_or(0, |last| CRC.get(last))
}

fn contents_end(segment: &[u8]) -> usize {
    HEADER_BYTES + CONTENTS_BYTES.get(segment) as usize
}

/// The segment that these bytes begin with, if it is whole and follows the one with this checksum, and what comes after it.
fn split_segment(bytes: &[u8], previous_crc: u32) -> Option<(&[u8], &[u8])> {
    let header = bytes.get(..HEADER_BYTES)?;
    let end = contents_end(header);
    let is_intact = MAGIC.get(header) == JOURNAL_MAGIC
        && FORMAT_NUMBER.get(header) == JOURNAL_VERSION
        && PREVIOUS_CRC.get(header) == previous_crc
        && block_crc(bytes.get(CRC.end()..end)?) == CRC.get(header);
    bytes.split_at_checked(end.next_multiple_of(BLOCK_BYTES)).filter(|_| is_intact)
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    *bytes = rest;
    std::str::from_utf8(text).ok()
}
