//! The data of versions and parts: where it lies, how many own each block, and when it becomes garbage.
//!
//! An *extent* is the data of a row with an address. Copies make extents that overlap. The table `shared` counts, for ranges of whole
//! blocks, the owners beyond the first. Its ranges never overlap, and those that touch have different counts. So it follows from
//! the extents alone: a check compares it with them, and a repair builds it again.

use crate::Bug;
use crate::state::State;
use crate::uploads::insert_part;
use s3_protocol::{NONCE_BYTES, PACKAGE_DATA_BYTES, Part, Placement, TAG_BYTES, UploadId};
use volume::{Database, Range, Result};

const BLOCK: u64 = wire::BLOCK_BYTES as u64;

/// A query for the `start` and the `stop` of the stored bytes of all extents. It computes what `Placement::stored_range` does.
macro_rules! all_extents {
    () => {
        "SELECT start, start + size + is_encrypted * (size + 65507) / 65508 * 28 AS stop FROM (
            SELECT address % (1 << 62) AS start, address >> 62 AS is_encrypted, size FROM (
                SELECT address, size FROM parts WHERE address < 3 << 61
                UNION ALL SELECT address, size FROM objects WHERE upload IS NULL
                UNION ALL SELECT address, size FROM history WHERE upload IS NULL) WHERE size)"
    };
}
pub(crate) use all_extents;
const _: () = assert!(PACKAGE_DATA_BYTES == 65508 && NONCE_BYTES + TAG_BYTES == 28);

/// A query for the id of each list of pieces, and for the size and the upload of the part that consists of them.
macro_rules! all_piece_lists {
    () => {
        "SELECT address - (3 << 61) AS list, size, upload FROM parts WHERE address >= 3 << 61"
    };
}
pub(crate) use all_piece_lists;

/// The address and the size in the row of a version or a part.
#[derive(Clone, Copy)]
pub(crate) struct DataRef {
    pub address: u64,
    pub size: u64,
}

impl DataRef {
    pub(crate) fn placement(self) -> Placement {
        Placement::of(self.address)
    }

    pub(crate) fn stored_range(self) -> Range {
        self.placement().stored_range(self.size)
    }

    pub(crate) fn blocks(self) -> Range {
        whole_blocks(self.stored_range())
    }
}

/// The blocks that some bytes touch.
pub(crate) fn whole_blocks(bytes: Range) -> Range {
    if bytes.is_empty() {
        return 0..0;
    }
    bytes.start - bytes.start % BLOCK..bytes.end.next_multiple_of(BLOCK)
}

/// A row of `shared`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SharedRange {
    pub blocks: Range,
    /// The owners beyond the first.
    pub copies: u64,
}

impl SharedRange {
    pub(crate) const INSERT: &str = "INSERT INTO shared VALUES (?, ?, ?)";

    pub(crate) fn values(&self) -> [u64; 3] {
        [self.blocks.start, self.blocks.end - self.blocks.start, self.copies]
    }

    /// The rows that overlap or touch a range, in order.
    pub(crate) fn near(db: &Database, blocks: &Range) -> Result<Vec<Self>> {
        let sql = "SELECT address, address + len, copies FROM shared WHERE address <= ?2 AND address + len >= ?1
            AND address >= coalesce((SELECT max(address) FROM shared WHERE address < ?1), 0) ORDER BY address";
        db.query_all(sql, [blocks.start, blocks.end], |row| {
            Ok(Self { blocks: row.get(0)?..row.get(1)?, copies: row.get(2)? })
        })
    }
}

/// Appends to ranges that are in order, and keeps them as the table has them.
fn append(ranges: &mut Vec<SharedRange>, blocks: Range, copies: u64) {
    if blocks.is_empty() || copies == 0 {
        return;
    }

    match ranges.last_mut() {
        Some(last) if last.blocks.end == blocks.start && last.copies == copies => {
            last.blocks.end = blocks.end
        }
        _ => ranges.push(SharedRange { blocks, copies }),
    }
}

/// Works out the rows of `shared` from all extents.
#[derive(Default)]
pub(crate) struct OwnerCensus {
    starts: Vec<u64>,
    ends: Vec<u64>,
}

impl OwnerCensus {
    pub(crate) fn add(&mut self, stored_range: Range) {
        let blocks = whole_blocks(stored_range);
        self.starts.push(blocks.start);
        self.ends.push(blocks.end);
    }

    pub(crate) fn into_shared(mut self) -> Vec<SharedRange> {
        self.starts.sort_unstable();
        self.ends.sort_unstable();

        let mut shared = Vec::new();
        let mut starts = self.starts.into_iter().peekable();
        let mut owners = 0_u64;
        let mut position = 0;
        for end in self.ends {
            while let Some(start) = starts.next_if(|start| *start <= end) {
                append(&mut shared, position..start, owners.saturating_sub(1));
                owners += 1;
                position = start;
            }

            append(&mut shared, position..end, owners.saturating_sub(1));
            owners -= 1;
            position = end;
        }
        shared
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnerChange {
    Add,
    Remove,
}

/// Counts an owner more or less for blocks that have at least one. Returns those of them that had exactly one.
fn change_owners(db: &Database, blocks: &Range, change: OwnerChange) -> Result<Vec<Range>> {
    let before = SharedRange::near(db, blocks)?;
    let recount = |copies: u64| match change {
        OwnerChange::Add => copies + 1,
        OwnerChange::Remove => copies.saturating_sub(1),
    };

    let mut after = Vec::new();
    let mut unshared = Vec::new();
    let mut position = blocks.start;
    let sentinel = SharedRange { blocks: blocks.end..blocks.end, copies: 0 };
    for row in before.iter().chain([&sentinel]) {
        let inside = row.blocks.start.max(blocks.start)..row.blocks.end.min(blocks.end);
        if position < inside.start {
            append(&mut after, position..inside.start, recount(0));
            unshared.push(position..inside.start);
        }
        position = inside.end;

        append(&mut after, row.blocks.start..inside.start, row.copies);
        append(&mut after, inside.clone(), recount(row.copies));
        append(&mut after, inside.end..row.blocks.end, row.copies);
    }

    if after != before {
        for row in &before {
            db.execute("DELETE FROM shared WHERE address = ?", [row.blocks.start])?;
        }
        for row in &after {
            db.execute(SharedRange::INSERT, row.values())?;
        }
    }
    Ok(unshared)
}

impl State {
    /// Counts a further owner of an extent's blocks.
    pub(crate) fn share(&self, data: DataRef) -> Result {
        if self.config.planted.has(Bug::CopyUncounted) {
            return Ok(());
        }

        let blocks = data.blocks();
        if !blocks.is_empty() {
            change_owners(&self.db, &blocks, OwnerChange::Add)?;
        }
        Ok(())
    }

    /// Gives up the data of rows that are deleted. If the counts are on a lost page, the deletion still succeeds.
    pub(crate) fn release(&mut self, all: &[DataRef]) -> Result {
        match self.db.attempt(|| self.remove_owners(all))? {
            Some(garbage) => self.space.free(&self.db, garbage),
            None => self.release_later(all),
        }
    }

    /// Counts an owner less for each extent, and returns the blocks that have none left.
    pub(crate) fn remove_owners(&self, all: &[DataRef]) -> Result<Vec<Range>> {
        let mut garbage = Vec::new();
        for data in all {
            let blocks = data.blocks();
            if let Placement::Pieces(list) = data.placement() {
                self.delete_unread_parts(list)?;
            } else if !blocks.is_empty() {
                garbage.extend(change_owners(&self.db, &blocks, OwnerChange::Remove)?);
            }
        }
        Ok(garbage)
    }

    /// Keeps extents as parts that are pending deletion, so that their counts are still right if the page comes back.
    fn release_later(&mut self, all: &[DataRef]) -> Result {
        let list = UploadId(self.allocate_number()?);
        for (number, data) in (1..).zip(all) {
            let part = Part { number, address: data.address, size: data.size, ..Part::default() };
            insert_part(&self.db, list, &part, None)?;
        }
        self.delete_unread_parts(list)
    }
}
