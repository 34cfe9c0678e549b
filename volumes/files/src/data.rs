//! File data: where reads find it, writes, holes.
//!
//! A write allocates addresses for its holes when it starts, and its bytes count when they are durable. Overwrites go in place.
//! Whatever frees addresses waits for the file's writes.

use crate::extents::{self, BLOCK, Extent, block_bytes, blocks};
use crate::inode::{InodeRow, is_root};
use crate::state::{Outcome, Progress, ReplayedChange, STEP_ROWS, State, clamp_to_sql};
use files_protocol::{
    Body, ClientId, Credentials, Error, FILE_BYTES_MAX, IO_BYTES_MAX, IdempotencyKey, Inode, MappedExtent,
    Reply,
};
use volume::{Fault, Io, Range, ReplyTo, Result, Steps, require};

/// A file that grows gets as much preallocated as it has data, up to this.
const PREALLOCATION_BYTES_MAX: u64 = 64 << 20;
/// A write that begins this near to the end counts as growth, because clients send theirs out of order.
const NEAR_END_BYTES: u64 = 16 << 20;
/// A write that is not an append allocates the holes of this aligned part of its file, so that a file that is filled in any order ends up
/// contiguous. Unwritten addresses take no space, but have to be discarded with the file.
const EXTENT_HINT_BYTES: u64 = 512 << 10;
/// The bounds of the writes in flight. The database's own I/O is never behind more.
const IN_FLIGHT_WRITES_MAX: usize = 256;
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;

#[derive(Clone, Copy, Default)]
pub(crate) struct WriteOrigin {
    pub gateway: u64,
    pub client: Option<ClientId>,
    pub replayed: Option<ReplayedChange>,
}

#[derive(Clone)]
pub(crate) struct InFlightWrite {
    pub reply_to: ReplyTo,
    pub origin: WriteOrigin,
    pub key: Option<IdempotencyKey>,
    /// The file as it was when the write began.
    pub file: InodeRow,
    pub range: Range,
    /// The write was placed behind those that were in flight then.
    pub is_append: bool,
    /// By how much the file's data may grow. Quotas count this until the write finishes.
    pub growth: u64,
    /// All bytes of the range had been written before, so no extent changes.
    pub keeps_extents: bool,
    /// Where the bytes go, if not to the file's own extents: see `lost`.
    pub relocated: Option<Extent>,
    /// The writer may keep the file's set-user-ID and set-group-ID bits.
    pub is_privileged: bool,
    pub is_kernel_checked: bool,
    pub pieces_left: usize,
    pub fault: Option<Fault>,
}

/// The first extents of a range, at most one step's rows.
struct ExtentScan {
    range: Range,
    extents: Vec<Extent>,
    /// Where the scan has stopped, if that is before the end of the range.
    stopped_at: Option<u64>,
}

impl ExtentScan {
    fn written(&self) -> impl Iterator<Item = MappedExtent> {
        self.extents.iter().filter_map(|extent| extent.within(&self.range)?.written())
    }
}

/// One step of freeing a range, which goes from its end to its start.
struct ReleaseStep {
    old: Vec<Extent>,
    new: Vec<Extent>,
    /// From where on the range is free, if more steps are needed.
    stopped_at: Option<u64>,
}

pub(crate) fn error_of(fault: Fault) -> Error {
    if fault == Fault::NoSpace { Error::NoSpace } else { Error::Io }
}

/// Refuses a range that ends beyond the largest file.
pub(crate) fn checked_range(offset: u64, len: u64) -> Outcome<Range> {
    let end = offset.saturating_add(len);
    require(end <= FILE_BYTES_MAX, Error::TooLarge)?;
    Ok(offset..end)
}

/// A file's first write fills its last block with zeroes, since a part of a block would cost the nodes a write of its own.
fn may_be_padded(file: &InodeRow, range: &Range) -> bool {
    file.size == 0 && range.start == 0 && !range.end.is_multiple_of(BLOCK)
}

/// Splits the bytes of a range into one device write for each extent.
fn split_write(extents: &[Extent], range: &Range, bytes: &[u8]) -> Vec<Io> {
    let mut pieces = Vec::new();
    for part in extents.iter().filter_map(|extent| extent.within(range)) {
        let start = (part.offset - range.start) as usize;
        if let Some(bytes) = bytes.get(start..start + part.allocated as usize) {
            pieces.push(Io::Write { address: part.address, bytes: bytes.to_vec() });
        }
    }
    pieces
}

impl State {
    /// The extents that begin in a range or at its end, and the one before.
    pub(crate) fn load_extents(&self, inode: Inode, range: &Range) -> Result<Vec<Extent>> {
        self.load_first_extents(inode, range, u64::MAX)
    }

    fn load_first_extents(&self, inode: Inode, range: &Range, limit: u64) -> Result<Vec<Extent>> {
        let sql = "SELECT offset, len, room, address FROM extents WHERE inode = ?1 AND offset <= ?3
            AND offset >= coalesce((SELECT max(offset) FROM extents WHERE inode = ?1 AND offset < ?2), 0) ORDER BY offset LIMIT ?4";
        let values = [inode.0, clamp_to_sql(range.start), clamp_to_sql(range.end), clamp_to_sql(limit)];
        self.db.query_all(sql, values, |row| {
            Ok(Extent { offset: row.get(0)?, len: row.get(1)?, allocated: row.get(2)?, address: row.get(3)? })
        })
    }

    fn scan_extents(&self, inode: Inode, range: Range) -> Result<ExtentScan> {
        let extents = self.load_first_extents(inode, &range, STEP_ROWS)?;
        let last_of_step = extents.get(STEP_ROWS as usize - 1);
        let stopped_at = last_of_step.map(Extent::allocated_end).filter(|end| *end < range.end);
        Ok(ExtentScan { range, extents, stopped_at })
    }

    /// Writes the rows that differ between two sorted lists of extents.
    fn replace_extents(&self, inode: Inode, old: &[Extent], new: &[Extent]) -> Result {
        self.holds(extents::are_sound(new));

        for extent in old {
            if extents::starting_at(new, extent.offset).is_none() {
                self.db.execute(
                    "DELETE FROM extents WHERE inode = ? AND offset = ?",
                    [inode.0, extent.offset],
                )?;
            }
        }

        for extent in new {
            if extents::starting_at(old, extent.offset) != Some(extent) {
                let values = [inode.0, extent.offset, extent.len, extent.allocated, extent.address];
                self.db.execute("REPLACE INTO extents VALUES (?, ?, ?, ?, ?)", values)?;
            }
        }
        Ok(())
    }

    /// Replaces extents, and charges the difference to the file and its accounts. The caller stores the file.
    pub(crate) fn replace_and_charge(&self, file: &mut InodeRow, old: &[Extent], new: &[Extent]) -> Result {
        self.holds(file.used >= extents::used(old));

        let difference = extents::used(new) as i64 - extents::used(old) as i64;
        file.used = file.used.saturating_add_signed(difference);
        self.charge(file, difference, 0)?;
        self.replace_extents(file.id, old, new)
    }

    /// Tells a reader where the bytes of a range are, or those of its start.
    pub(crate) fn map(&self, caller: &Credentials, file: &InodeRow, offset: u64, len: u32) -> Outcome<Body> {
        file.require_readable_data(&self.db, caller)?;

        let start = offset.min(file.size);
        let end = file.size.min(start + u64::from(len));
        let scan = self.scan_extents(file.id, start..end)?;
        let is_lost = |piece: MappedExtent| self.losses.touches(&(piece.address..piece.address + piece.len));
        require(!scan.written().any(is_lost), Error::Io)?;

        let mapped_end = scan.stopped_at.unwrap_or(end);
        Ok(Body::Map { len: (mapped_end - start) as u32, pieces: scan.written().collect() })
    }

    pub(crate) fn check_quotas_for_range(&self, file: &InodeRow, offset: u64, len: u64) -> Outcome<Body> {
        file.require_regular()?;
        let range = blocks(checked_range(offset, len)?);
        let scan = self.scan_extents(file.id, range.clone())?;

        // Beyond one step's rows all the file's data counts as within the range, so that nothing is refused that fits.
        let written = match scan.stopped_at {
            Some(_) => file.used,
            None => scan.written().map(|piece| block_bytes(piece.offset..piece.offset + piece.len)).sum(),
        };
        self.check_quotas(file, block_bytes(range).saturating_sub(written), 0)?;
        Ok(Body::None)
    }

    fn scan_for_seek(&self, file: &InodeRow, offset: u64) -> Outcome<ExtentScan> {
        file.require_regular()?;
        require(offset < file.size, Error::PastTheEnd)?;
        Ok(self.scan_extents(file.id, offset..file.size)?)
    }

    pub(crate) fn seek_data(&self, file: &InodeRow, offset: u64) -> Outcome<u64> {
        let scan = self.scan_for_seek(file, offset)?;
        let first_data = scan.written().next().map(|piece| piece.offset);
        Ok(first_data.or(scan.stopped_at).ok_or(Error::PastTheEnd)?)
    }

    pub(crate) fn seek_hole(&self, file: &InodeRow, offset: u64) -> Outcome<u64> {
        let scan = self.scan_for_seek(file, offset)?;
        let mut data_end = offset;
        for piece in scan.written() {
            if piece.offset == data_end {
                data_end += piece.len;
            }
        }

        // A whole step of rows without a hole counts as data up to the end, which POSIX allows.
        Ok(if scan.stopped_at == Some(data_end) { file.size } else { data_end })
    }

    /// Allocates what a write needs, and returns its I/O. Without an offset the bytes are appended.
    pub(crate) fn start_write(
        &mut self,
        caller: &Credentials,
        file: InodeRow,
        offset: Option<u64>,
        bytes: &[u8],
    ) -> Outcome<Progress> {
        file.require_writable_data(&self.db, caller)?;
        require(bytes.len() <= IO_BYTES_MAX, Error::Invalid)?;
        if bytes.is_empty() {
            return Ok(Progress::Done(self.reply(&file, Body::None)));
        }
        if self.is_write_window_full() || self.is_relocating(file.id) || self.has_padded_write(file.id) {
            return Ok(Progress::Blocked);
        }

        let file_end = self.size_after_writes(&file);
        let range = checked_range(offset.unwrap_or(file_end), bytes.len() as u64)?;
        let old = self.load_extents(file.id, &range)?;
        if self.must_relocate(&old, &range) {
            return self.start_relocated_write(caller, file, range, bytes);
        }

        let gaps = extents::gaps(&old, &range);
        let covered = extents::covered(&old, &range);
        let keeps_extents = gaps.is_empty() && covered == old;

        let gap_bytes: u64 = gaps.iter().cloned().map(block_bytes).sum();
        let growth = (extents::used(&covered) + gap_bytes).saturating_sub(extents::used(&old));
        self.check_space(&file, growth, 0)?;

        let mut new = old.clone();
        for gap in gaps {
            new.push(self.allocate_extent(&file, &old, gap, file_end)?);
        }
        let new = extents::joined(new);
        self.replace_extents(file.id, &old, &new)?;
        self.holds(extents::gaps(&new, &range).is_empty());

        let pieces = if old.is_empty() && may_be_padded(&file, &range) {
            let padded = blocks(range.clone());
            let mut bytes = bytes.to_vec();
            bytes.resize(padded.end as usize, 0);
            split_write(&new, &padded, &bytes)
        } else {
            split_write(&new, &range, bytes)
        };
        let write = InFlightWrite {
            // The leader fills these two in when it queues the write.
            reply_to: ReplyTo::default(),
            origin: WriteOrigin::default(),
            key: caller.idempotency_key,
            file,
            range,
            is_append: offset.is_none(),
            growth,
            keeps_extents,
            relocated: None,
            is_privileged: is_root(caller),
            is_kernel_checked: caller.is_kernel_checked,
            pieces_left: pieces.len(),
            fault: None,
        };
        Ok(Progress::Writing { write, pieces })
    }

    /// Its zeroes must not land on a later write.
    fn has_padded_write(&self, inode: Inode) -> bool {
        self.writes.values().any(|write| write.file.id == inode && may_be_padded(&write.file, &write.range))
    }

    fn is_write_window_full(&self) -> bool {
        let bytes: u64 = self.writes.values().map(|write| write.range.end - write.range.start).sum();
        self.writes.len() >= IN_FLIGHT_WRITES_MAX || bytes >= IN_FLIGHT_BYTES_MAX
    }

    /// The size that a file has once its writes in flight have succeeded.
    fn size_after_writes(&self, file: &InodeRow) -> u64 {
        let writes = self.writes.values().filter(|write| write.file.id == file.id);
        writes.map(|write| write.range.end).fold(file.size, u64::max)
    }

    /// Returns an unwritten extent for a gap. It reaches further, so that later writes continue it.
    fn allocate_extent(
        &mut self,
        file: &InodeRow,
        neighbours: &[Extent],
        gap: Range,
        file_end: u64,
    ) -> Result<Extent> {
        let sql = "SELECT min(offset) FROM extents WHERE inode = ? AND offset > ?";
        let next_extent = self.db.query_u64(sql, [file.id.0, gap.start])?.unwrap_or(FILE_BYTES_MAX);

        let is_growing = gap.end >= file_end && gap.start <= file_end + NEAR_END_BYTES;
        let preallocation = if is_growing { file.used.min(PREALLOCATION_BYTES_MAX) } else { 0 };
        let hinted_end = gap.end.next_multiple_of(EXTENT_HINT_BYTES);
        let hinted_end = if gap.start > file_end { hinted_end } else { hinted_end.min(file_end) };
        let wanted_end = gap.end.max(gap.start + preallocation).max(hinted_end);
        let end = wanted_end.next_multiple_of(BLOCK).min(next_extent);

        let previous_ends = neighbours.iter().map(Extent::allocated_end).filter(|end| *end <= gap.start);
        let start = previous_ends.fold(gap.start - gap.start % EXTENT_HINT_BYTES, u64::max);

        let allocation = self.space.allocate(&self.db, block_bytes(start..end))?;
        self.has_uncommitted_reservation |= allocation.is_newly_reserved;
        Ok(Extent {
            offset: start,
            len: 0,
            allocated: end - start,
            address: allocation.address + start % BLOCK,
        })
    }

    /// Updates the file when a write's data is durable, or has failed.
    pub(crate) fn finish_write(&mut self, write: &InFlightWrite) -> Outcome<Reply> {
        let mut file = self.find(write.file.id)?.ok_or(Error::Stale)?;
        let before = file.stamp();
        let old_mode = file.mode;

        // A part of a failed overwrite may have happened, so it changes the times, too.
        file.record_write(self.next_timestamp());
        if !write.is_privileged {
            file.drop_privileges();
        }

        if let Some(fault) = write.fault {
            if write.range.end > file.size {
                self.fail_appends(file.id, fault);
            }
            self.store(&file)?;
            self.must_commit = true;

            return Err(error_of(fault).into());
        }

        self.holds(!write.is_append || write.range.start <= file.size);
        let mut changes_only_times = file.mode == old_mode;
        if let Some(extent) = write.relocated {
            self.adopt_relocated(&mut file, extent)?;
        }
        if !write.keeps_extents {
            let old = self.load_extents(file.id, &write.range)?;
            let new = extents::covered(&old, &write.range);
            changes_only_times &= new == old;
            self.replace_and_charge(&mut file, &old, &new)?;
            file.size = file.size.max(write.range.end);
        }
        self.holds(write.range.end <= file.size);
        self.store(&file)?;

        if !changes_only_times || !self.hot.contains_key(&file.id) {
            self.must_commit = true;
        }
        if changes_only_times {
            self.mark_hot(file.id)?;
        }
        Ok(self.reply_after(before, &file))
    }

    /// Fails the appends that were placed behind a failed write, because they would leave zeroes in its place.
    pub(crate) fn fail_appends(&mut self, inode: Inode, fault: Fault) {
        for write in self.writes.values_mut() {
            if write.file.id == inode && write.is_append {
                write.fault.get_or_insert(fault);
            }
        }
    }

    /// Updates the times and the mode of a file whose data the caller has changed.
    pub(crate) fn touch_data(&mut self, caller: &Credentials, file: &mut InodeRow) {
        file.record_write(self.next_timestamp());
        if !is_root(caller) {
            file.drop_privileges();
        }
    }

    /// Makes garbage of a range, or of one step's extents at its end. The caller replaces the extents.
    fn release_step(&mut self, inode: Inode, range: Range) -> Result<ReleaseStep> {
        let sql = "SELECT offset FROM extents WHERE inode = ? AND offset > ? AND offset < ? ORDER BY offset DESC LIMIT 1 OFFSET ?";
        let stopped_at =
            self.db.query_u64(sql, [inode.0, range.start, clamp_to_sql(range.end), STEP_ROWS - 1])?;
        let range = stopped_at.unwrap_or(range.start)..range.end;

        let old = self.load_extents(inode, &blocks(range.clone()))?;
        let released = extents::released(&old, &range);
        self.space.free(&self.db, released.freed)?;
        Ok(ReleaseStep { old, new: released.kept, stopped_at })
    }

    /// Frees the data beyond a size. If that needs more steps, it returns where this one has stopped. The caller stores the file.
    pub(crate) fn truncate_step(&mut self, file: &mut InodeRow, size: u64) -> Result<Option<u64>> {
        let step = self.release_step(file.id, size..u64::MAX)?;
        self.replace_and_charge(file, &step.old, &step.new)?;
        Ok(step.stopped_at)
    }

    /// Frees a step of a removed file, unless it is still being written. Returns whether nothing is left.
    pub(crate) fn release_removed(&mut self, inode: Inode) -> Result<bool> {
        if self.is_being_written(inode) {
            return Ok(false);
        }

        let step = self.release_step(inode, 0..u64::MAX)?;
        self.replace_extents(inode, &step.old, &step.new)?;
        Ok(step.stopped_at.is_none())
    }

    /// Frees a step of the first file that is pending deletion. Returns whether there may be more.
    pub(crate) fn free_pending_deletion(&mut self) -> Result<bool> {
        let sql = "SELECT min(inode) FROM doomed WHERE inode > ?";
        let Some(inode) = self.db.attempt(|| self.db.query_u64(sql, [self.stuck_deletion]))?.flatten() else {
            return Ok(false);
        };

        let freed = self.step(|state| {
            if state.release_removed(Inode(inode))? {
                state.db.execute("DELETE FROM doomed WHERE inode = ?", [inode])?;
            }
            Ok(())
        })?;
        if freed.is_none() {
            self.stuck_deletion = inode;
        }
        Ok(true)
    }

    pub(crate) fn punch(
        &mut self,
        caller: &Credentials,
        mut file: InodeRow,
        offset: u64,
        len: u64,
    ) -> Outcome<Progress> {
        file.require_writable_data(&self.db, caller)?;
        if self.is_being_written(file.id) {
            return Ok(Progress::Blocked);
        }

        let before = file.stamp();
        let range = offset.min(file.size)..offset.saturating_add(len).min(file.size);
        let mut is_done = true;
        if !range.is_empty() {
            let step = self.release_step(file.id, range)?;
            // A hole within a block leaves two extents, and each counts that block.
            self.check_quotas(&file, extents::growth(&step.old, &step.new), 0)?;
            self.replace_and_charge(&mut file, &step.old, &step.new)?;
            is_done = step.stopped_at.is_none();
        }

        self.touch_data(caller, &mut file);
        self.store(&file)?;
        Ok(if is_done { Progress::Done(self.reply_after(before, &file)) } else { Progress::Partial })
    }
}
