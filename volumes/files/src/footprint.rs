//! The parts of a file that changes concern. Two changes *conflict* if the file would depend on their order.
//!
//! Appends of different hosts replace nothing of each other, so they may land in any order. A file's names are not part of it.

use crate::inode::{InodeRow, S_ISGID, S_ISUID};
use files_protocol::{AttrChanges, Op, SetTime};
use volume::Range;

// The parts. These numbers are stored.
const DATA: u64 = 1;
/// The change has an offset, and may move the end of the file.
const SIZE: u64 = 1 << 1;
const APPEND: u64 = 1 << 2;
/// The `mtime` becomes the present time.
const MTIME_NOW: u64 = 1 << 3;
const MTIME: u64 = 1 << 4;
const ATIME: u64 = 1 << 5;
/// This includes the ACLs.
const MODE: u64 = 1 << 6;
const OWNER: u64 = 1 << 7;
const XATTRS: u64 = 1 << 8;
/// The change gives privileges, which a write or a new owner would have taken away.
const PRIVILEGES: u64 = 1 << 9;

/// The parts that a change replaces as a whole.
const ATTRIBUTES: u64 = MTIME | ATIME | MODE | OWNER | XATTRS;
/// Different parts that conflict.
const CONFLICTS: [(u64, u64); 3] = [(APPEND, SIZE), (MTIME, MTIME_NOW), (PRIVILEGES, DATA | OWNER)];

const CAPABILITY_XATTR: &[u8] = b"security.capability";
/// More ranges than this stand for all data.
const RANGES_MAX: usize = 64;

#[derive(Clone, Default)]
pub(crate) struct Footprint {
    parts: u64,
    /// Where the data changes. Without a range that may be anywhere.
    ranges: Vec<Range>,
}

impl Footprint {
    /// What an operation does to one of the files that it changes.
    pub(crate) fn of(op: &Op, file: &InodeRow) -> Self {
        let write = |offset: u64, len: u64| {
            let end = offset.saturating_add(len);
            Self::of_data(if end < file.size { 0 } else { SIZE }, offset..end)
        };

        match op {
            Op::Write { offset: None, .. } => Self::of_data(APPEND, file.size..u64::MAX),
            Op::Write { offset: Some(offset), bytes } => write(*offset, bytes.len() as u64),
            Op::Adopt { offset, len, .. } => write(*offset, (*len).into()),
            Op::Punch { offset, len } => write(*offset, *len),
            Op::SetAttr { changes, .. } => Self::of_attributes(changes, file),
            Op::SetAcl { .. } => Self::from_parts(MODE),
            Op::SetXattr { name, .. } if name == CAPABILITY_XATTR => Self::from_parts(XATTRS | PRIVILEGES),
            Op::SetXattr { .. } | Op::RemoveXattr { .. } => Self::from_parts(XATTRS),

            // All others change names.
            _ if file.is_dir() => Self::from_parts(MTIME_NOW),
            Op::Create(create) if create.changes.size.is_some() => Self::of_data(SIZE, 0..u64::MAX),
            _ => Self::default(),
        }
    }

    fn of_data(parts: u64, range: Range) -> Self {
        Self { parts: parts | DATA | MTIME_NOW, ranges: vec![range] }
    }

    fn of_attributes(changes: &AttrChanges, file: &InodeRow) -> Self {
        let parts = [
            (MODE, changes.mode.is_some()),
            (PRIVILEGES, !file.is_dir() && changes.mode.is_some_and(|mode| mode & (S_ISUID | S_ISGID) != 0)),
            (OWNER, changes.uid.is_some() || changes.gid.is_some()),
            (ATIME, changes.atime.is_some()),
            (MTIME_NOW, changes.mtime == Some(SetTime::Now)),
            (MTIME, matches!(changes.mtime, Some(SetTime::At(_)))),
        ];
        let parts: u64 = parts.into_iter().filter_map(|(part, is_set)| is_set.then_some(part)).sum();

        match changes.size {
            Some(size) => Self::of_data(parts | SIZE, size..u64::MAX),
            None => Self::from_parts(parts),
        }
    }

    pub(crate) fn from_parts(parts: u64) -> Self {
        Self { parts, ranges: Vec::new() }
    }

    /// The footprint without its ranges, as it is stored. It is 0 for a change that conflicts with none.
    pub(crate) fn parts(&self) -> u64 {
        self.parts
    }

    pub(crate) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    fn has(&self, parts: u64) -> bool {
        self.parts & parts != 0
    }

    fn has_all_data(&self) -> bool {
        self.has(DATA) && self.ranges.is_empty()
    }

    pub(crate) fn add(&mut self, other: &Self) {
        let has_all_data = self.has_all_data() || other.has_all_data();
        self.parts |= other.parts;

        for added in &other.ranges {
            let adjacent = self.ranges.extract_if(.., |old| old.start <= added.end && added.start <= old.end);
            let joined =
                adjacent.fold(added.clone(), |all, old| all.start.min(old.start)..all.end.max(old.end));
            self.ranges.push(joined);
        }
        if has_all_data || self.ranges.len() > RANGES_MAX {
            self.ranges = Vec::new();
        }
    }

    /// Whether this one change must not land after others that were made later.
    pub(crate) fn conflicts_with(&self, later: &Self) -> bool {
        let is_met =
            |(one, other)| (self.has(one) && later.has(other)) || (self.has(other) && later.has(one));
        later.has(self.parts & ATTRIBUTES) || CONFLICTS.into_iter().any(is_met) || self.overwrites(later)
    }

    fn overwrites(&self, later: &Self) -> bool {
        if !self.has(DATA) || !later.has(DATA) || self.has(APPEND) {
            return false;
        }

        let overlaps =
            |own: &Range| later.ranges.iter().any(|other| own.start < other.end && other.start < own.end);
        self.has_all_data() || later.has_all_data() || self.ranges.iter().any(overlaps)
    }
}
