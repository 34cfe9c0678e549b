//! Files that have lost data: their paths, and writes to them.
//!
//! Nothing is written to a suspect or marked address. In place, a small write would make the rest of a lost block pass for zeroes,
//! and written zeroes would pass for lost. Such a write is *relocated*: it goes to new addresses, which replace the old ones once
//! it is durable. Meanwhile its file takes no other write.

use crate::data::{InFlightWrite, WriteOrigin};
use crate::extents::{self, BLOCK, Extent, block_bytes, blocks};
use crate::inode::{InodeRow, is_root};
use crate::state::{Outcome, Progress, State};
use files_protocol::{Credentials, Error, Inode};
use placement::losses::Ledger;
use std::collections::{BTreeMap, BTreeSet};
use volume::lost::{self, Damaged, Losses, Probe};
use volume::{Database, Findings, Io, Owner, Range, ReplyTo, Result, Space, require};

fn addresses(extent: &Extent) -> Range {
    extent.address..extent.address + extent.allocated
}

impl State {
    /// Ends all reservations after a loss, and marks what the writes in flight may turn into zeroes.
    pub(crate) fn prepare_for_loss(&mut self, ledger: &Ledger) -> Result {
        for lease in self.leases.values() {
            self.space.revoke(&self.db, lease.owner())?;
        }

        for write in self.writes.values().filter(|write| write.relocated.is_none()) {
            let whole = blocks(write.range.clone());
            let edges = [whole.start..write.range.start, write.range.end..whole.end];
            for extent in self.load_extents(write.file.id, &whole)? {
                for piece in edges.iter().filter_map(|edge| extent.within(edge)?.written()) {
                    let beside = piece.address..piece.address + piece.len;
                    if ledger.suspects(&beside) {
                        lost::mark(&self.db, beside)?;
                    }
                }
            }
        }

        self.losses = Losses::load(&self.db)?;
        Ok(())
    }

    fn has_losses(&self) -> bool {
        !self.ledger.is_empty() || !self.losses.is_empty()
    }

    pub(crate) fn must_relocate(&self, extents: &[Extent], range: &Range) -> bool {
        let mut targets =
            extents.iter().filter_map(|extent| extent.within(range)).map(|part| addresses(&part));
        self.has_losses()
            && targets.any(|target| self.ledger.suspects(&target) || self.losses.touches(&target))
    }

    pub(crate) fn is_relocating(&self, inode: Inode) -> bool {
        self.has_losses()
            && self.writes.values().any(|write| write.file.id == inode && write.relocated.is_some())
    }

    pub(crate) fn start_relocated_write(
        &mut self,
        caller: &Credentials,
        file: InodeRow,
        range: Range,
        bytes: &[u8],
    ) -> Outcome<Progress> {
        if self.is_being_written(file.id) {
            return Ok(Progress::Blocked);
        }

        let len = block_bytes(range.clone());
        self.check_space(&file, len, 0)?;
        let reserved = Space::reserve_bytes(&self.db, Owner::RELOCATION, len)?;
        self.has_uncommitted_reservation = true;

        // At the end of the file the extent fills its last block, so that the next append continues it.
        let end = if range.end >= file.size { range.end.next_multiple_of(BLOCK) } else { range.end };
        let address = reserved.start + range.start % BLOCK;
        let extent = Extent {
            offset: range.start,
            len: range.end - range.start,
            allocated: end - range.start,
            address,
        };

        let write = InFlightWrite {
            reply_to: ReplyTo::default(),
            origin: WriteOrigin::default(),
            key: caller.idempotency_key,
            file,
            range,
            is_append: false,
            growth: len,
            keeps_extents: false,
            relocated: Some(extent),
            is_privileged: is_root(caller),
            is_kernel_checked: caller.is_kernel_checked,
            pieces_left: 1,
            fault: None,
        };
        Ok(Progress::Writing { write, pieces: vec![Io::Write { address, bytes: bytes.to_vec() }] })
    }

    /// Gives a file the extent of a relocated write. The caller stores the file.
    pub(crate) fn adopt_relocated(&mut self, file: &mut InodeRow, extent: Extent) -> Outcome {
        require(Space::take(&self.db, Owner::RELOCATION, blocks(addresses(&extent)))?, Error::Io)?;

        let range = extent.offset..extent.allocated_end();
        let old = self.load_extents(file.id, &blocks(range.clone()))?;
        let extents::Released { mut kept, freed } = extents::released(&old, &range);
        kept.push(extent);

        self.space.free(&self.db, freed)?;
        self.replace_and_charge(file, &old, &extents::joined(kept))?;
        self.must_commit = true;
        Ok(())
    }
}

/// Lists the files that have lost data, each under all its names.
pub(crate) fn list_damaged(db: &Database, probe: Probe<'_>, findings: &mut Findings) -> Result {
    let written = "SELECT address, address + len, inode FROM extents WHERE len";
    let losses = Losses::find(db, written, probe)?;
    if losses.is_empty() {
        return Ok(());
    }

    let mut lost_by_inode: BTreeMap<u64, u64> = BTreeMap::new();
    db.for_each_row(written, [], |row| {
        let lost_bytes = losses.bytes_within(&(row.get(0)?..row.get(1)?));
        if lost_bytes > 0 {
            *lost_by_inode.entry(row.get(2)?).or_default() += lost_bytes;
        }
        Ok(())
    })?;

    db.for_each_row("SELECT inode, dir, name FROM entries", [], |row| {
        if let Some(&lost_bytes) = lost_by_inode.get(&row.get(0)?) {
            let name = path_of(db, row.get(1)?, row.get(2)?);
            findings.add_damaged(Damaged { name, lost_bytes, ..Damaged::default() });
        }
        Ok(())
    })
}

/// The path of an entry. Where the way to the root is broken, which the check reports by itself, it begins with `#INODE`.
fn path_of(db: &Database, mut dir: u64, name: Vec<u8>) -> String {
    let sql = "SELECT parent, name FROM inodes i JOIN entries e ON (e.dir, e.cookie) = (i.parent, i.cookie) WHERE id = ?";
    let mut names = vec![name];
    let mut visited = BTreeSet::from([Inode::ROOT.0]);
    while visited.insert(dir)
        && let Ok(Some((parent, name))) = db.query_row(sql, [dir], |row| row.try_into())
    {
        names.push(name);
        dir = parent;
    }

    names.push(if dir == Inode::ROOT.0 { Vec::new() } else { format!("#{dir}").into_bytes() });
    names.reverse();
    String::from_utf8_lossy(&names.join(&b'/')).into_owned()
}
