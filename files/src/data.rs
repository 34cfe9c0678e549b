//! File data: where reads find it, writes, holes.
//!
//! A write takes rooms for its holes when it starts, and its bytes count when they are durable. Overwrites go in place. What takes
//! rooms away waits for the file's writes.

use crate::extents::{self, BLOCK, Extent, blocks};
use crate::node::{Node, READ, WRITE, is_root};
use crate::state::{Outcome, STEP_ROWS, State, Step, Stored, require};
use files_protocol::*;
use volume::ReplyTo;
use volume::{Fault, Io, Range, Space};

/// A file that grows gets as much room as it has data, up to this.
const ROOM_BYTES_MAX: u64 = 64 << 20;
/// A write that begins this near to the end counts as growth: clients send theirs out of order.
const NEAR_BYTES: u64 = 16 << 20;
/// Writes in flight, and their bytes. The database's own I/O is never behind more.
const WRITES_MAX: (usize, u64) = (256, 8 << 20);
/// Files that are overwritten without waiting for a commit.
const HOT_MAX: usize = 4096;
/// How long one stays so after its last write, in milliseconds.
const HOT_MS: u64 = 5_000;

/// A write in flight.
pub(crate) struct Writing {
    pub asker: ReplyTo,
    pub once: Option<IdempotencyKey>,
    pub inode: Inode,
    pub range: Range,
    /// It was placed behind the writes that were in flight then.
    pub is_append: bool,
    /// The file when it began, and by how much its data may grow.
    pub file: Node,
    pub growth: u64,
    /// All its bytes were there when it began, so its end changes no extent.
    pub is_within: bool,
    pub is_privileged: bool,
    pub pieces_left: usize,
    pub fault: Option<Fault>,
}

fn range_of(offset: u64, len: u64) -> Outcome<Range> {
    Ok(offset..offset.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Error::TooLarge)?)
}

fn extent(row: &volume::Row<'_>) -> rusqlite::Result<Extent> {
    Ok(Extent { offset: row.get(0)?, len: row.get(1)?, room: row.get(2)?, address: row.get(3)? })
}

fn signed(number: u64) -> u64 {
    number.min(i64::MAX as u64)
}

impl State {
    /// At most this many extents that begin in a range or at its end, and the one before.
    fn extents(&self, inode: Inode, range: &Range, most: u64) -> Stored<Vec<Extent>> {
        let sql = "SELECT offset, len, room, address FROM extents WHERE inode = ?1 AND offset <= ?3
            AND offset >= coalesce((SELECT max(offset) FROM extents WHERE inode = ?1 AND offset < ?2), 0) ORDER BY offset LIMIT ?4";
        self.db.all(sql, [inode.0, signed(range.start), signed(range.end), signed(most)], extent)
    }

    fn replace(&self, inode: Inode, old: &[Extent], new: &[Extent]) -> Stored {
        self.holds(extents::are_sound(new));

        let at = |all: &[Extent], offset| {
            all.binary_search_by_key(&offset, |it| it.offset).ok().and_then(|at| all.get(at).copied())
        };
        for gone in old.iter().filter(|it| at(new, it.offset).is_none()) {
            self.db.run("DELETE FROM extents WHERE inode = ? AND offset = ?", [inode.0, gone.offset])?;
        }
        for it in new.iter().filter(|it| at(old, it.offset) != Some(**it)) {
            self.db.run(
                "REPLACE INTO extents VALUES (?, ?, ?, ?, ?)",
                [inode.0, it.offset, it.len, it.room, it.address],
            )?;
        }
        Ok(())
    }

    /// The same for a file that counts them. The caller stores it.
    fn replace_in(&self, file: &mut Node, old: &[Extent], new: &[Extent]) -> Stored {
        let more = extents::used(new) as i64 - extents::used(old) as i64;
        self.holds(file.used >= extents::used(old));
        file.used = file.used.saturating_add_signed(more);
        self.charge(file, more, 0)?;
        self.replace(file.id, old, new)
    }

    pub(crate) fn map(&self, who: &Credentials, file: Node, offset: u64, len: u32) -> Outcome<Body> {
        file.regular()?.allows_io(who, READ)?;
        let start = offset.min(file.size);
        let mut range = start..file.size.min(start + u64::from(len));
        let found = self.extents(file.id, &range, STEP_ROWS)?;
        if let Some(last) = found.get(STEP_ROWS as usize - 1) {
            range.end = range.end.min(last.room_end());
        }
        let pieces = found.iter().filter_map(|it| it.within(&range)?.written()).collect();
        Ok(Body::Map { len: (range.end - range.start) as u32, pieces })
    }

    /// A step of rows without a hole counts as data up to the end, which POSIX allows.
    pub(crate) fn seek(&self, file: Node, offset: u64, hole: bool) -> Outcome<Body> {
        require(offset < file.regular()?.size, Error::PastTheEnd)?;
        let rest = offset..file.size;
        let found = self.extents(file.id, &rest, STEP_ROWS)?;
        let more = found.get(STEP_ROWS as usize - 1).map(Extent::room_end).filter(|end| *end < file.size);
        let mut written = found.iter().filter_map(|it| it.within(&rest)?.written());
        if !hole {
            return Ok(Body::Offset(written.next().map(|it| it.offset).or(more).ok_or(Error::PastTheEnd)?));
        }
        let end = written.fold(offset, |end, it| if it.offset == end { end + it.len } else { end });
        Ok(Body::Offset(if Some(end) == more { file.size } else { end }))
    }

    pub(crate) fn start_write(
        &mut self,
        who: &Credentials,
        file: Node,
        offset: Option<u64>,
        bytes: &[u8],
    ) -> Outcome<Step> {
        file.regular()?.allows_io(who, WRITE)?;
        require(bytes.len() <= IO_BYTES_MAX, Error::Invalid)?;
        if bytes.is_empty() {
            return Ok(Step::Done(self.reply(&file, Body::None)));
        }
        let in_flight: u64 = self.writes.values().map(|write| write.range.end - write.range.start).sum();
        if self.writes.len() >= WRITES_MAX.0 || in_flight >= WRITES_MAX.1 {
            return Ok(Step::Later);
        }
        let own = self.writes.values().filter(|write| write.inode == file.id);
        let end = own.map(|write| write.range.end).fold(file.size, u64::max);
        let range = range_of(offset.unwrap_or(end), bytes.len() as u64)?;
        let old = self.extents(file.id, &range, u64::MAX)?;
        let gaps = extents::gaps(&old, &range);
        let new_blocks = gaps.iter().map(|gap| blocks(gap.clone())).map(|it| it.end - it.start).sum::<u64>();
        let covered = extents::covered(&old, &range);
        let growth = (extents::used(&covered) + new_blocks).saturating_sub(extents::used(&old));
        let is_within = gaps.is_empty() && covered == old;
        self.check_room(&file, growth, 0)?;

        let mut all = old.clone();
        for gap in gaps {
            let sql = "SELECT min(offset) FROM extents WHERE inode = ? AND offset > ?";
            let next = self.db.number(sql, [file.id.0, gap.start])?.unwrap_or(FILE_BYTES_MAX);
            let grows = gap.end >= end && gap.start <= end + NEAR_BYTES;
            let wanted = gap.end.max(gap.start + if grows { file.used.min(ROOM_BYTES_MAX) } else { 0 });
            let room = gap.start..wanted.next_multiple_of(BLOCK).min(next);
            let span = blocks(room.clone());
            let (address, is_new) = self.space.allocate(&self.db, span.end - span.start)?;
            self.has_reserved |= is_new;
            all.push(Extent {
                offset: room.start,
                len: 0,
                room: room.end - room.start,
                address: address + room.start % BLOCK,
            });
        }
        let all = extents::joined(all);
        self.replace(file.id, &old, &all)?;
        let piece = |it: Extent| {
            let from = (it.offset - range.start) as usize;
            Some(Io::Write { address: it.address, bytes: bytes.get(from..from + it.room as usize)?.to_vec() })
        };
        let pieces: Vec<Io> = all.iter().filter_map(|it| piece(it.within(&range)?)).collect();
        self.holds(extents::gaps(&all, &range).is_empty());
        let (asker, once, is_privileged, pieces_left) =
            (ReplyTo::default(), who.once, is_root(who), pieces.len());
        let write = Writing {
            asker,
            once,
            inode: file.id,
            range,
            is_append: offset.is_none(),
            file,
            growth,
            is_within,
            is_privileged,
            pieces_left,
            fault: None,
        };
        Ok(Step::Writing(write, pieces))
    }

    /// Its data is durable, or has failed.
    pub(crate) fn end_write(&mut self, write: &Writing) -> Outcome<Reply> {
        let mut file = self.find(write.inode)?.ok_or(Error::Stale)?;
        if write.fault.is_some() && write.range.end > file.size {
            // They would leave zeroes in its place.
            for later in self.writes.values_mut().filter(|later| later.inode == file.id && later.is_append) {
                later.fault = later.fault.or(write.fault);
            }
        }
        self.holds(!write.is_append || write.fault.is_some() || write.range.start <= file.size);

        let (before, mode) = (file.stamp(), file.mode);
        // A part of a failed overwrite may have happened, so its times change, too.
        self.written(&mut file, write.is_privileged);
        let mut is_overwrite = write.fault.is_none() && file.mode == mode;
        if write.fault.is_none() && !write.is_within {
            let old = self.extents(file.id, &write.range, u64::MAX)?;
            let new = extents::covered(&old, &write.range);
            is_overwrite &= new == old;
            self.replace_in(&mut file, &old, &new)?;
            file.size = file.size.max(write.range.end);
        }
        self.holds(write.fault.is_some() || write.range.end <= file.size);
        self.store(&file)?;
        if !is_overwrite || !self.hot.contains_key(&file.id) {
            self.must_commit = true;
        }
        if is_overwrite
            && (self.hot.len() < HOT_MAX || self.hot.contains_key(&file.id))
            && self.hot.insert(file.id, self.now.mono).is_none()
        {
            self.db.run("INSERT OR IGNORE INTO hot VALUES (?)", [file.id.0])?;
        }
        match write.fault {
            None => Ok(self.reply_after(before, &file)),
            Some(Fault::NoSpace) => Err(Error::NoSpace.into()),
            Some(_) => Err(Error::Io.into()),
        }
    }

    fn written(&mut self, file: &mut Node, is_privileged: bool) {
        file.modified(self.time());
        file.extra = 0;
        if !is_privileged {
            file.drop_privileges();
        }
    }

    /// From the next commit on, a file's times are as they are stored.
    pub(crate) fn cool(&mut self, inode: Inode) -> Stored {
        if self.hot.remove(&inode).is_some() {
            self.db.run("DELETE FROM hot WHERE inode = ?", [inode.0])?;
        }
        Ok(())
    }

    pub(crate) fn cool_idle(&mut self) -> Stored {
        let idle = self.hot.iter().filter(|(_, last)| last.plus_ms(HOT_MS) <= self.now.mono);
        idle.map(|(inode, _)| *inode).collect::<Vec<_>>().into_iter().try_for_each(|inode| self.cool(inode))
    }

    /// Frees a range, or a step of it from its end. In that case it returns from where on it is free.
    fn release_step(
        &mut self,
        inode: Inode,
        range: Range,
    ) -> Stored<(Vec<Extent>, Vec<Extent>, Option<u64>)> {
        let sql = "SELECT offset FROM extents WHERE inode = ? AND offset > ? AND offset < ? ORDER BY offset DESC LIMIT 1 OFFSET ?";
        let cut = self.db.number(sql, [inode.0, range.start, signed(range.end), STEP_ROWS - 1])?;
        let range = cut.unwrap_or(range.start)..range.end;
        let old = self.extents(inode, &blocks(range.clone()), u64::MAX)?;
        let (new, freed) = extents::released(&old, &range);
        self.space.free(&self.db, freed)?;
        Ok((old, new, cut))
    }

    /// See `release_step`. The caller stores the file.
    pub(crate) fn release(&mut self, file: &mut Node, range: Range) -> Stored<Option<u64>> {
        let (old, new, cut) = self.release_step(file.id, range)?;
        self.replace_in(file, &old, &new).map(|()| cut)
    }

    /// Frees a step of a removed file, unless it is still being written. Returns whether nothing is left.
    pub(crate) fn release_removed(&mut self, inode: Inode) -> Stored<bool> {
        if self.is_being_written(inode) {
            return Ok(false);
        }
        let (old, new, cut) = self.release_step(inode, 0..u64::MAX)?;
        self.replace(inode, &old, &new).map(|()| cut.is_none())
    }

    /// Returns whether there may be more.
    pub(crate) fn release_doomed(&mut self) -> Stored<bool> {
        let Some(inode) = self.db.number("SELECT min(inode) FROM doomed", [])? else { return Ok(false) };
        if self.release_removed(Inode(inode))? {
            self.db.run("DELETE FROM doomed WHERE inode = ?", [inode])?;
        }
        Ok(true)
    }

    pub(crate) fn punch(
        &mut self,
        who: &Credentials,
        mut file: Node,
        offset: u64,
        len: u64,
    ) -> Outcome<Step> {
        file.regular()?.allows_io(who, WRITE)?;
        if self.is_being_written(file.id) {
            return Ok(Step::Later);
        }
        let (before, range) =
            (file.stamp(), offset.min(file.size)..offset.saturating_add(len).min(file.size));
        let mut cut = None;
        if !range.is_empty() {
            let (old, new);
            (old, new, cut) = self.release_step(file.id, range)?;
            // A hole within a block leaves two extents, and each counts that block.
            self.check_quotas(&file, extents::used(&new).saturating_sub(extents::used(&old)), 0)?;
            self.replace_in(&mut file, &old, &new)?;
        }
        self.written(&mut file, is_root(who));
        self.store(&file)?;
        Ok(cut.map_or_else(|| Step::Done(self.reply_after(before, &file)), |_| Step::More))
    }

    pub(crate) fn reserve(&mut self, who: &Credentials) -> Outcome<Body> {
        let range = Space::reserve(&self.db, self.member(who.client)?.owner())?;
        Ok(Body::Reserved { address: range.start, len: range.end - range.start, hold: self.place.hold })
    }

    /// Makes garbage of addresses, if this client still has them.
    pub(crate) fn abandon(&mut self, client: Option<ClientId>, address: u64, len: u64) -> Stored {
        let range = blocks(signed(address)..signed(address.saturating_add(len)));
        if let Ok(member) = self.member(client)
            && Space::take(&self.db, member.owner(), range.clone())?
        {
            self.space.free(&self.db, vec![range])?;
        }
        Ok(())
    }

    pub(crate) fn adopt(
        &mut self,
        who: &Credentials,
        mut file: Node,
        piece: Piece,
        owner: ClientId,
    ) -> Outcome<Step> {
        file.regular()?.allows_io(who, WRITE)?;
        let (Piece { offset, len, address }, before) = (piece, file.stamp());
        let range = range_of(offset, len)?;
        require(len > 0 && address % BLOCK == offset % BLOCK && address < 1 << 62, Error::Invalid)?;
        if self.is_being_written(file.id) {
            return Ok(Step::Later);
        }
        let owner = self.keep_alive(owner).map_err(|_| Error::NotReserved)?.owner();
        require(Space::take(&self.db, owner, blocks(address..address + len))?, Error::NotReserved)?;
        let old = self.extents(file.id, &blocks(range.clone()), u64::MAX)?;
        let (mut new, freed) = extents::released(&old, &range);
        new.push(Extent { offset, len, room: len, address });
        let new = extents::joined(new);
        self.check_quotas(&file, extents::used(&new).saturating_sub(extents::used(&old)), 0)?;
        self.space.free(&self.db, freed)?;
        self.replace_in(&mut file, &old, &new)?;
        file.size = file.size.max(range.end);
        self.written(&mut file, is_root(who));
        self.store(&file)?;
        Ok(Step::Done(self.reply_after(before, &file)))
    }

    pub(crate) fn free(
        &mut self,
        who: &Credentials,
        generation: u64,
        ranges: &[(u64, u64)],
    ) -> Outcome<Body> {
        require(is_root(who), Error::NotPermitted)?;
        require(generation == self.place.generation, Error::Stale)?;
        let (data, mut all) = (placement::files::DATA_AT..Space::end(&self.db)?, Vec::new());
        require(ranges.len() as u64 <= STEP_ROWS, Error::Invalid)?;
        for (address, len) in ranges {
            let range = *address..address.saturating_add(*len);
            require(
                blocks(range.clone()) == range && data.start <= range.start && range.end <= data.end,
                Error::Invalid,
            )?;
            all.push(range);
        }
        self.space.free(&self.db, all)?;
        Ok(Body::None)
    }
}
