//! Makes a file's extents agree with its inode. Where some are missing, each hole that they may have filled becomes lost data.

use super::{Origin, Repair};
use crate::extents::{self, BLOCK, Extent, block_bytes};
use crate::inode::InodeRow;
use files_protocol::{FILE_BYTES_MAX, Inode};
use volume::repair::Value;
use volume::{Range, Result};

/// Lost data takes addresses. A file ends within a hole that is longer than this, or a few sparse ones could use them all up.
const LOST_HOLE_BYTES_MAX: u64 = 1 << 48;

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
        rebuild.rows("extents", |row| {
            let Some(inode) = row.uint(0) else { return Ok(()) };
            let is_wanted =
                match self.node(inode).map(|node| node.is_dir).or(self.missing.get(&inode).copied()) {
                    Some(is_dir) => !is_dir,
                    None => !row.is_doubtful && !self.removed.contains(&inode),
                };

            if is_wanted && rebuild.insert("extents", &row.values)? {
                self.require_inode(inode, false);
            }
            Ok(())
        })
    }

    fn may_lack_extents(&self, inode: Inode, range: &Range) -> bool {
        let key = |offset: u64| [Value::Int(inode.0 as i64), Value::Int(offset as i64)];
        self.rebuild.may_lack_between("extents", &key(range.start), &key(range.end))
    }

    /// Updates the extents, and sets the file's size and usage. The caller stores the file.
    pub(super) fn reconcile_extents(&mut self, file: &mut InodeRow, origin: Origin) -> Result {
        let sql = "SELECT offset, len, room, address FROM extents WHERE inode = ? ORDER BY offset";
        let old = self.rebuild.db().query_all(sql, [file.id.0], |row| {
            Ok(Extent { offset: row.get(0)?, len: row.get(1)?, allocated: row.get(2)?, address: row.get(3)? })
        })?;
        let written = without_overlaps(&written_below(&old, u64::MAX));
        let written_end = written.last().map_or(0, Extent::allocated_end);

        // The count of blocks proves that no row is missing, but not that each has its latest length.
        let may_be_short = self.rebuild.may_be_outdated()
            && written_end < file.size
            && written_end.next_multiple_of(BLOCK) >= file.size
            && self.may_lack_extents(file.id, &(0..FILE_BYTES_MAX));
        let agrees = extents::are_sound(&old) && extents::used(&old) == file.used && written_end <= file.size;
        if origin == Origin::Intact && agrees && !may_be_short {
            return Ok(());
        }

        // If nothing tells where the file has ended, a reader meets an error instead of an early end.
        if origin != Origin::Intact {
            let may_go_on = self.may_lack_extents(file.id, &(written_end..FILE_BYTES_MAX));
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
