//! Makes a file's extents agree with its inode. Where some are missing, each hole that they may have filled becomes lost data.

use super::{Origin, Repair};
use crate::extents::{self, BLOCK, Extent, block_bytes};
use crate::inode::InodeRow;
use files_protocol::{FILE_BYTES_MAX, Inode};
use std::collections::VecDeque;
use volume::repair::{Rebuild, Salvaged, Value};
use volume::{Range, Result};

/// Lost data takes addresses. A file ends within a hole that is longer than this, or a few sparse ones could use them all up.
const LOST_HOLE_BYTES_MAX: u64 = 1 << 48;

/// The most extents that are read ahead.
const READ_AHEAD_ROWS: i64 = 8192;

/// Reads the extents of a range of inodes, with one query for many small files.
pub(super) struct ExtentReader<'a> {
    rebuild: &'a Rebuild<'a>,
    /// All remaining extents with their inodes, unless they are too many.
    ahead: Option<VecDeque<(u64, Extent)>>,
}

fn query_extents(rebuild: &Rebuild<'_>, first: u64, last: u64, limit: i64) -> Result<Vec<(u64, Extent)>> {
    let sql = "SELECT offset, len, room, address, inode FROM extents WHERE inode BETWEEN ? AND ? ORDER BY inode, offset LIMIT ?";
    rebuild.db().query_all(sql, (first, last, limit), |row| {
        let extent =
            Extent { offset: row.get(0)?, len: row.get(1)?, allocated: row.get(2)?, address: row.get(3)? };
        Ok((row.get(4)?, extent))
    })
}

impl<'a> ExtentReader<'a> {
    pub(super) fn new(rebuild: &'a Rebuild<'a>, first: u64, last: u64) -> Result<Self> {
        let rows = query_extents(rebuild, first, last, READ_AHEAD_ROWS)?;
        Ok(Self { rebuild, ahead: (rows.len() < READ_AHEAD_ROWS as usize).then(|| rows.into()) })
    }

    /// Every inode of the range has to be asked for, in order.
    pub(super) fn take(&mut self, inode: u64) -> Result<Vec<Extent>> {
        let Some(ahead) = &mut self.ahead else {
            let rows = query_extents(self.rebuild, inode, inode, i64::MAX)?;
            return Ok(rows.into_iter().map(|(_, extent)| extent).collect());
        };

        let mut extents = Vec::new();
        while let Some(&(owner, extent)) = ahead.front()
            && owner == inode
        {
            extents.push(extent);
            ahead.pop_front();
        }
        Ok(extents)
    }
}

/// Cuts off what overlaps an earlier extent. Only outdated rows do that, and what they claim wrongly is found to be freed.
fn without_overlaps(extents: &[Extent]) -> Vec<Extent> {
    let mut kept: Vec<Extent> = Vec::new();
    for extent in extents {
        let start = kept.last().map_or(0, Extent::allocated_end);
        kept.extend(extent.within(&(start..u64::MAX)));
    }
    kept
}

/// The written parts of extents, up to a size.
fn written_below(extents: &[Extent], size: u64) -> Vec<Extent> {
    extents.iter().filter_map(|extent| extent.within(&(0..size.min(extent.offset + extent.len)))).collect()
}

impl Repair<'_> {
    pub(super) fn copy_extents(&mut self) -> Result {
        let rebuild = self.rebuild;
        rebuild.pages("extents", |mut rows| {
            if rebuild.has_lost_commits() {
                self.note_last_extents(&rows);
            }

            rows.retain(|row| self.wants_extent(row));
            rebuild.insert_all("extents", &mut rows, |row| &row.values)?;
            for inode in rows.iter().filter_map(|row| row.uint(0)) {
                self.require_inode(inode, false);
            }
            Ok(())
        })
    }

    fn wants_extent(&self, row: &Salvaged) -> bool {
        let Some(inode) = row.uint(0) else { return false };
        match self.node(inode).map(|node| node.is_dir).or_else(|| self.missing.get(&inode).copied()) {
            Some(is_dir) => !is_dir,
            None => !row.is_doubtful && !self.removed.contains(&inode),
        }
    }

    /// After lost commits any page may be missing without a trace. But where another file's extent follows on the same leaf, the
    /// file's data did end there when the leaf was written, which is as much as a surviving inode tells.
    fn note_last_extents(&mut self, page: &[Salvaged]) {
        for (row, next) in page.iter().zip(page.iter().skip(1)) {
            if let [Some(inode), Some(offset), Some(len)] = [0, 1, 2].map(|column| row.uint(column))
                && row.is_on_leaf
                && !row.is_doubtful
                && next.uint(0) != Some(inode)
                && self.node(inode).is_none_or(|node| node.origin != Origin::Intact)
            {
                self.last_extents.insert((inode, offset + len));
            }
        }
    }

    fn may_lack_extents(&self, inode: Inode, range: &Range) -> bool {
        let key = |offset: u64| [Value::Int(inode.0 as i64), Value::Int(offset as i64)];
        self.rebuild.may_lack_between("extents", &key(range.start), &key(range.end))
    }

    /// Updates the extents, and sets the file's size and usage. The caller stores the file.
    pub(super) fn reconcile_extents(
        &mut self,
        file: &mut InodeRow,
        origin: Origin,
        old: &[Extent],
    ) -> Result {
        // This is exact unless extents overlap.
        let written_end = old.iter().rfind(|extent| extent.len > 0).map_or(0, |last| last.offset + last.len);

        // The count of blocks proves that no row is missing, but not that each has its latest length.
        let may_be_short = self.rebuild.may_be_outdated()
            && written_end < file.size
            && written_end.next_multiple_of(BLOCK) >= file.size
            && self.may_lack_extents(file.id, &(0..FILE_BYTES_MAX));
        let agrees = extents::are_sound(old) && extents::used(old) == file.used && written_end <= file.size;
        if origin == Origin::Intact && agrees && !may_be_short {
            return Ok(());
        }

        let written = without_overlaps(&written_below(old, u64::MAX));
        let written_end = written.last().map_or(0, Extent::allocated_end);

        // If nothing tells where the file has ended, a reader meets an error instead of an early end.
        if origin != Origin::Intact {
            let may_go_on = self.may_lack_extents(file.id, &(written_end..FILE_BYTES_MAX))
                && !self.last_extents.contains(&(file.id.0, written_end));
            self.unknown_ends += u64::from(may_go_on);
            file.size = FILE_BYTES_MAX.min(written_end + u64::from(may_go_on));
        }

        let mut new = written_below(&written, file.size);
        let mut holes = extents::gaps(&new, &(0..file.size));
        holes.retain(|hole| self.may_lack_extents(file.id, hole));
        self.report.incomplete += u64::from(!holes.is_empty());

        for hole in holes {
            let is_too_long = hole.end - hole.start > LOST_HOLE_BYTES_MAX;
            let len = if is_too_long { BLOCK } else { hole.end - hole.start };
            let address = self.rebuild.lost_addresses(block_bytes(hole.start..hole.start + len))?;
            new.push(Extent {
                offset: hole.start,
                len,
                allocated: len,
                address: address + hole.start % BLOCK,
            });
            if is_too_long {
                file.size = hole.start + len;
                new = written_below(&new, file.size);
                break;
            }
        }

        file.used = extents::used(&new);
        for extent in old {
            self.rebuild
                .execute("DELETE FROM extents WHERE inode = ? AND offset = ?", [file.id.0, extent.offset])?;
        }
        for extent in new {
            let values = [file.id.0, extent.offset, extent.len, extent.allocated, extent.address];
            self.rebuild.execute("INSERT INTO extents VALUES (?, ?, ?, ?, ?)", values)?;
        }
        Ok(())
    }
}
