//! The three tables of keys, which have the same columns: current objects, history, and uploads.

use crate::buckets::subtract;
use crate::state::{Kept, State, int};
use crate::stored::{Record, decode, encode};
use reactor::invariant::holds;
use s3_protocol::*;
use volume::{Row, params};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Table {
    Objects,
    History,
    Uploads,
}

/// The same statement for each table.
macro_rules! sql {
    ($table:expr, $before:expr, $after:expr) => {
        match $table {
            Table::Objects => concat!($before, " objects ", $after),
            Table::History => concat!($before, " history ", $after),
            Table::Uploads => concat!($before, " uploads ", $after),
        }
    };
}

/// A version, a delete marker or an upload.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub bucket: BucketId,
    pub object: Object,
    pub is_upload: bool,
    /// When a version was replaced, or an upload got its last part.
    pub since_ms: Option<u64>,
    /// The date from which its retention counts, if that was set after it was written.
    pub retained_since_ms: Option<u64>,
}

/// A place between rows: after this rank of this key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Cursor(pub Vec<u8>, pub i64);

impl Cursor {
    pub(crate) fn before(key: &str) -> Self {
        Self(key.into(), i64::MIN)
    }

    /// After all keys that begin so. UTF-8 has no byte 255.
    pub(crate) fn past(prefix: &str) -> Self {
        Self([prefix.as_bytes(), &[255]].concat(), i64::MIN)
    }
}

/// The record in a column.
pub(crate) fn record<T: Record>(row: &Row<'_>, column: usize) -> rusqlite::Result<T> {
    let damaged = || rusqlite::Error::InvalidColumnType(column, "record".into(), rusqlite::types::Type::Blob);
    row.get_ref(column)?.as_blob().ok().and_then(decode).ok_or_else(damaged)
}

impl Item {
    /// Of the columns of a table, in their order. Without `is_whole` it has no details.
    fn read(row: &Row<'_>, table: Table, is_whole: bool) -> rusqlite::Result<Self> {
        let (number, since_ms) = (row.get::<_, i64>(2)?.unsigned_abs(), row.get::<_, Option<u64>>(6)?);
        let is_marker = row.get_ref(9)? == rusqlite::types::ValueRef::Null;
        let (etag, checksum) = if is_marker { Default::default() } else { record(row, 9)? };
        let entry = make!(Entry {
            key: String::from_utf8_lossy(row.get_ref(1)?.as_bytes()?).into_owned(),
            version: if row.get(3)? { VersionId::NULL } else { VersionId(number) },
            upload: row.get::<_, Option<u64>>(8)?.map(UploadId),
            is_latest: since_ms.is_none(),
            is_marker,
            size: row.get(4)?,
            modified_ms: row.get(5)?,
            etag,
            checksum,
        });
        let details = if is_whole { record(row, 10)? } else { Details::default() };
        let retained_since_ms = details.retention.and_then(|_| {
            let (_, since_ms) = record::<(Details, u64)>(row, 10).ok()?;
            Some(since_ms)
        });
        let object =
            make!(Object { entry, details, content: make!(Content { number, address: row.get(7)? }) });
        Ok(Self {
            bucket: BucketId(row.get(0)?),
            object,
            is_upload: table == Table::Uploads,
            since_ms,
            retained_since_ms,
        })
    }

    pub(crate) fn entry(&self) -> &Entry {
        &self.object.entry
    }

    pub(crate) fn retention_start_ms(&self) -> u64 {
        self.retained_since_ms.unwrap_or(self.entry().modified_ms)
    }

    pub(crate) fn name(&self) -> Name {
        Name::new(self.bucket, &self.entry().key)
    }

    pub(crate) fn rank(&self) -> i64 {
        int(self.object.content.number) * if self.is_upload { 1 } else { -1 }
    }

    pub(crate) fn cursor(&self) -> Cursor {
        Cursor(self.entry().key.clone().into(), self.rank())
    }

    fn table(&self) -> Table {
        match () {
            () if self.is_upload => Table::Uploads,
            () if self.since_ms.is_none() && !self.entry().is_marker => Table::Objects,
            () => Table::History,
        }
    }

    /// What it adds to its bucket.
    fn usage(&self) -> Usage {
        let bytes = self.entry().size;
        match self.is_upload {
            true => make!(Usage { bytes, uploads: 1, upload_bytes: bytes }),
            false => make!(Usage { bytes, objects: 1 }),
        }
    }
}

impl State {
    pub(crate) fn insert(&mut self, item: &Item) -> Kept {
        let Object { entry, details, content, .. } = &item.object;
        holds(!entry.is_marker || entry.size == 0 && entry.upload.is_none());
        // No number is given out twice.
        holds(content.number < self.numbers.start);

        let facts = (!entry.is_marker).then(|| encode(&(entry.etag, entry.checksum.clone()))).transpose()?;
        let mut details = encode(details)?;
        if let Some(since_ms) = &item.retained_since_ms {
            details.extend(encode(since_ms)?);
        }
        let values = params![
            item.bucket.0,
            entry.key.as_bytes(),
            item.rank(),
            entry.version == VersionId::NULL,
            entry.size,
            entry.modified_ms,
            item.since_ms,
            content.address,
            entry.upload.map(|upload| upload.0),
            facts,
            details
        ];
        self.db.run(sql!(item.table(), "INSERT INTO", "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"), values)?;
        self.buckets.count(item.bucket, item.usage(), u64::saturating_add);
        Ok(())
    }

    /// Takes out its row, and leaves its data.
    pub(crate) fn erase(&mut self, item: &Item) -> Kept {
        let sql = sql!(item.table(), "DELETE FROM", "WHERE bucket = ? AND key = ? AND rank = ?");
        let erased = self.db.run(sql, params![item.bucket.0, item.entry().key.as_bytes(), item.rank()])?;
        // Else its data would be freed twice.
        holds(erased == 1);
        self.buckets.count(item.bucket, item.usage(), subtract);
        Ok(())
    }

    /// Changes a row, which may move it to another table.
    pub(crate) fn update(&mut self, mut item: Item, change: impl FnOnce(&mut Item)) -> Kept<Item> {
        self.erase(&item)?;
        change(&mut item);
        self.insert(&item).map(|()| item)
    }

    /// The first row of a key that has at least this rank.
    pub(crate) fn first_from(&self, table: Table, name: &Name, rank: i64) -> Kept<Option<Item>> {
        let sql =
            sql!(table, "SELECT * FROM", "WHERE bucket = ? AND key = ? AND rank >= ? ORDER BY rank LIMIT 1");
        self.db.one(sql, params![int(name.bucket.0), name.key.as_bytes(), rank], |row| {
            Item::read(row, table, true)
        })
    }

    pub(crate) fn first(&self, table: Table, name: &Name) -> Kept<Option<Item>> {
        self.first_from(table, name, i64::MIN)
    }

    pub(crate) fn ranked(&self, table: Table, name: &Name, rank: i64) -> Kept<Option<Item>> {
        Ok(self.first_from(table, name, rank)?.filter(|item| item.rank() == rank))
    }

    pub(crate) fn null_in_history(&self, name: &Name) -> Kept<Option<Item>> {
        let sql = "SELECT * FROM history INDEXED BY null_versions WHERE bucket = ? AND key = ? AND is_null";
        self.db.one(sql, params![name.bucket.0, name.key.as_bytes()], |row| {
            Item::read(row, Table::History, true)
        })
    }

    /// Uploads whose age is to be looked at. Only a wrong clock puts that off by more than a day.
    pub(crate) fn uploads_due(&self, most: u64) -> Kept<Vec<Item>> {
        let sql = "SELECT * FROM uploads WHERE address <= ? OR address > ? LIMIT ?";
        self.db.all(sql, [self.now_ms(), self.now_ms() + DAY_MS, most], |row| {
            Item::read(row, Table::Uploads, true)
        })
    }

    /// The next rows of these tables together, in order.
    pub(crate) fn between(
        &self,
        (tables, bucket): (&[Table], BucketId),
        (from, to): (&Cursor, &Cursor),
        most: u64,
        is_whole: bool,
    ) -> Kept<Vec<Item>> {
        let mut all = Vec::new();
        for table in tables.iter().copied() {
            let sql = match table {
                Table::Objects => {
                    "SELECT * FROM objects WHERE bucket = ?1 AND key >= ?2 AND key < ?4 AND (key > ?2 OR rank > ?3) ORDER BY key LIMIT ?5"
                }
                _ => sql!(
                    table,
                    "SELECT * FROM",
                    "WHERE bucket = ?1 AND (key, rank) > (?2, ?3) AND key < ?4 ORDER BY key, rank LIMIT ?5"
                ),
            };
            self.db.each(sql, params![bucket.0, from.0, from.1, to.0, most], |row| {
                Item::read(row, table, is_whole).map(|item| all.push(item))
            })?;
        }
        if tables.len() > 1 {
            all.sort_by(|one, other| (&one.entry().key, one.rank()).cmp(&(&other.entry().key, other.rank())));
            all.truncate(most as usize);
        }
        Ok(all)
    }
}
