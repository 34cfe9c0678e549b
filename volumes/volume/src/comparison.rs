//! Tells whether two snapshots of a volume hold the same for their clients. Their blocks cannot say: each leader commits when it takes
//! over, and later makes checkpoints, ends leases and discards garbage.

use crate::{Database, Device, Range, Result, Soundness};
use rusqlite::types::ValueRef;

/// The housekeeping tables that every volume has. SQLite's own one counts the rows that a table has had.
const HOUSEKEEPING: [&str; 5] = ["settings", "reserved", "garbage", "replies", "sqlite_sequence"];

impl Soundness {
    /// Gives `sink` the rows of all tables but those of housekeeping, so that equal bytes mean equal rows. Returns false instead if the
    /// contents own any of the `changed` addresses, which have to be in order and without overlap.
    pub fn serialize(
        &self,
        device: Box<dyn Device>,
        changed: &[Range],
        sink: &mut dyn FnMut(&[u8]),
    ) -> Result<bool> {
        let db = Database::open_snapshot(device, self.contents)?;
        if !changed.is_empty() && self.owns_any(&db, changed)? {
            return Ok(false);
        }

        // A table that this release does not know counts as contents.
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name";
        for table in db.query_all(sql, [], |row| row.get::<_, String>(0))? {
            if !HOUSEKEEPING.iter().chain(self.housekeeping).any(|name| *name == table) {
                serialize_table(&db, &table, sink)?;
            }
        }
        Ok(true)
    }

    fn owns_any(&self, db: &Database, addresses: &[Range]) -> Result<bool> {
        let mut owns_any = false;
        db.for_each_row(self.owned_ranges, [], |row| {
            let owned: Range = row.get(0)?..row.get(1)?;
            let next = addresses.partition_point(|range| range.end <= owned.start);
            owns_any |= addresses.get(next).is_some_and(|range| range.start < owned.end);
            Ok(())
        })?;
        Ok(owns_any)
    }
}

fn serialize_table(db: &Database, table: &str, sink: &mut dyn FnMut(&[u8])) -> Result {
    let mut field = |tag: u8, bytes: &[u8]| {
        sink(&[tag]);
        sink(&(bytes.len() as u64).to_le_bytes());
        sink(bytes);
    };
    field(b'T', table.as_bytes());

    db.for_each_row(&format!("SELECT * FROM \"{}\"", table.replace('"', "\"\"")), [], |row| {
        field(b'R', &[]);
        for column in 0..row.as_ref().column_count() {
            match row.get_ref(column)? {
                ValueRef::Null => field(b'n', &[]),
                ValueRef::Integer(number) => field(b'i', &number.to_le_bytes()),
                ValueRef::Real(number) => field(b'r', &number.to_le_bytes()),
                ValueRef::Text(bytes) => field(b't', bytes),
                ValueRef::Blob(bytes) => field(b'b', bytes),
            }
        }
        Ok(())
    })
}
