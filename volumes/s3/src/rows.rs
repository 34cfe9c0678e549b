//! The three tables of keys, which have the same columns: current objects, history, and uploads.

use crate::state::{State, clamp_to_sql};
use crate::stored::{Record, decode, encode};
use reactor::invariant::holds;
use rusqlite::types::{Type, ValueRef};
use s3_protocol::{
    BucketId, Checksum, DAY_MS, DataLocation, Details, Entry, Etag, Object, ObjectName, UploadId, Usage,
    VersionId,
};
use std::ops::Range;
use volume::{Result, Row, params};

/// The positions of the columns in all three tables.
pub(crate) mod column {
    pub const BUCKET: usize = 0;
    pub const KEY: usize = 1;
    pub const RANK: usize = 2;
    pub const IS_NULL: usize = 3;
    pub const SIZE: usize = 4;
    pub const MODIFIED: usize = 5;
    pub const SINCE: usize = 6;
    pub const ADDRESS: usize = 7;
    pub const UPLOAD: usize = 8;
    pub const FACTS: usize = 9;
    pub const DETAILS: usize = 10;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Table {
    /// The current versions that are not delete markers.
    Objects,
    /// Noncurrent versions, and all delete markers.
    History,
    Uploads,
}

impl Table {
    pub(crate) const VERSIONS: &[Self] = &[Self::Objects, Self::History];
    pub(crate) const ALL: &[Self] = &[Self::Objects, Self::History, Self::Uploads];
}

/// How much of a row is decoded.
#[derive(Clone, Copy)]
pub(crate) enum Columns {
    All,
    /// Headers, tags and locks stay empty.
    WithoutDetails,
    /// Of those only the storage class is read. It has a copy in the column `facts`, so no overflow page is needed.
    StorageClass,
}

/// A statement with a table's name between its two halves.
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
pub(crate) struct ObjectRow {
    pub bucket: BucketId,
    pub object: Object,
    pub is_upload: bool,
    /// When a version was replaced, or an upload got its last part.
    pub since_ms: Option<u64>,
    /// The date from which its retention counts, if that was set after it was written.
    pub retained_since_ms: Option<u64>,
}

/// The versions of a key sort from the newest to the oldest.
pub(crate) fn version_rank(number: u64) -> i64 {
    -clamp_to_sql(number)
}

/// The uploads of a key sort from the oldest to the newest.
pub(crate) fn upload_rank(number: u64) -> i64 {
    clamp_to_sql(number)
}

/// A position between rows: after this rank of this key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Cursor {
    pub key: Vec<u8>,
    pub rank: i64,
}

impl Cursor {
    pub(crate) fn before(key: &str) -> Self {
        Self { key: key.into(), rank: i64::MIN }
    }

    /// The position after all keys with this prefix. UTF-8 has no byte 255.
    pub(crate) fn past(prefix: &str) -> Self {
        Self { key: [prefix.as_bytes(), &[u8::MAX]].concat(), rank: i64::MIN }
    }
}

/// Decodes the record in a column.
pub(crate) fn read_record<T: Record>(row: &Row<'_>, column: usize) -> rusqlite::Result<T> {
    if let ValueRef::Blob(bytes) = row.get_ref(column)?
        && let Some(record) = decode(bytes)
    {
        return Ok(record);
    }
    Err(rusqlite::Error::InvalidColumnType(column, "record".into(), Type::Blob))
}

/// Details that have only the storage class, which may follow the ETag and the checksum.
fn read_storage_class(row: &Row<'_>) -> rusqlite::Result<Details> {
    let mut details = Details::default();
    if let ValueRef::Blob(facts) = row.get_ref(column::FACTS)?
        && let Some((_, class)) = decode::<((Etag, Option<Checksum>), Vec<u8>)>(facts)
    {
        details.set_header(Details::STORAGE_CLASS, Some(&class));
    }
    Ok(details)
}

fn encode_facts(entry: &Entry, details: &Details) -> Result<Vec<u8>> {
    let mut facts = encode(&(entry.etag, entry.checksum.clone()))?;
    if let Some(class) = details.header(Details::STORAGE_CLASS) {
        facts.extend(encode(&class.to_vec())?);
    }
    Ok(facts)
}

impl ObjectRow {
    pub(crate) fn read(row: &Row<'_>, table: Table, columns: Columns) -> rusqlite::Result<Self> {
        let number = row.get::<_, i64>(column::RANK)?.unsigned_abs();
        let since_ms: Option<u64> = row.get(column::SINCE)?;
        let is_marker = row.get_ref(column::FACTS)? == ValueRef::Null;
        let (etag, checksum) =
            if is_marker { (Etag::default(), None) } else { read_record(row, column::FACTS)? };

        let entry = Entry {
            key: String::from_utf8_lossy(row.get_ref(column::KEY)?.as_bytes()?).into_owned(),
            version: if row.get(column::IS_NULL)? { VersionId::NULL } else { VersionId(number) },
            upload: row.get::<_, Option<u64>>(column::UPLOAD)?.map(UploadId),
            is_latest: since_ms.is_none(),
            is_marker,
            size: row.get(column::SIZE)?,
            modified_ms: row.get(column::MODIFIED)?,
            etag,
            checksum,
        };

        let details = match columns {
            Columns::All => read_record(row, column::DETAILS)?,
            Columns::WithoutDetails => Details::default(),
            Columns::StorageClass => read_storage_class(row)?,
        };

        // The date after the details is optional, so a failure to decode it means that there is none.
        let mut retained_since_ms = None;
        if details.retention.is_some()
            && let Ok((_, date_ms)) = read_record::<(Details, u64)>(row, column::DETAILS)
        {
            retained_since_ms = Some(date_ms);
        }

        let content = DataLocation { number, address: row.get(column::ADDRESS)? };
        Ok(Self {
            bucket: BucketId(row.get(column::BUCKET)?),
            object: Object { entry, details, content, expiry: None },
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

    pub(crate) fn name(&self) -> ObjectName {
        ObjectName::new(self.bucket, &self.entry().key)
    }

    pub(crate) fn rank(&self) -> i64 {
        let number = self.object.content.number;
        if self.is_upload { upload_rank(number) } else { version_rank(number) }
    }

    pub(crate) fn cursor(&self) -> Cursor {
        Cursor { key: self.entry().key.clone().into(), rank: self.rank() }
    }

    fn sort_key(&self) -> (&str, i64) {
        (&self.entry().key, self.rank())
    }

    pub(crate) fn table(&self) -> Table {
        if self.is_upload {
            Table::Uploads
        } else if self.since_ms.is_none() && !self.entry().is_marker {
            Table::Objects
        } else {
            Table::History
        }
    }

    /// What the row adds to the usage of its bucket.
    fn usage(&self) -> Usage {
        let bytes = self.entry().size;
        if self.is_upload {
            Usage { objects: 0, bytes, uploads: 1, upload_bytes: bytes }
        } else {
            Usage { objects: 1, bytes, uploads: 0, upload_bytes: 0 }
        }
    }
}

impl State {
    pub(crate) fn insert(&mut self, row: &ObjectRow) -> Result {
        let Object { entry, details, content, .. } = &row.object;
        holds(!entry.is_marker || (entry.size == 0 && entry.upload.is_none()));
        // No number is given out twice.
        holds(content.number < self.numbers.start);

        if details.has_internal_headers() {
            self.use_third_format()?;
        }

        let facts = if entry.is_marker { None } else { Some(encode_facts(entry, details)?) };
        let mut details = encode(details)?;
        if let Some(since_ms) = &row.retained_since_ms {
            details.extend(encode(since_ms)?);
        }

        let values = params![
            row.bucket.0,
            entry.key.as_bytes(),
            row.rank(),
            entry.version == VersionId::NULL,
            entry.size,
            entry.modified_ms,
            row.since_ms,
            content.address,
            entry.upload.map(|upload| upload.0),
            facts,
            details
        ];
        self.db
            .execute(sql!(row.table(), "INSERT INTO", "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"), values)?;
        self.buckets.charge(row.bucket, row.usage());
        Ok(())
    }

    /// Deletes a row, and leaves its data.
    pub(crate) fn delete_row(&mut self, row: &ObjectRow) -> Result {
        let sql = sql!(row.table(), "DELETE FROM", "WHERE bucket = ? AND key = ? AND rank = ?");
        let deleted = self.db.execute(sql, params![row.bucket.0, row.entry().key.as_bytes(), row.rank()])?;
        // The row has to exist, or its data would be freed twice.
        holds(deleted == 1);

        self.buckets.uncharge(row.bucket, row.usage());
        Ok(())
    }

    /// Changes a row, which may move it to another table.
    pub(crate) fn update(
        &mut self,
        mut row: ObjectRow,
        change: impl FnOnce(&mut ObjectRow),
    ) -> Result<ObjectRow> {
        self.delete_row(&row)?;
        change(&mut row);
        self.insert(&row)?;
        Ok(row)
    }

    /// The first row of a key that has at least this rank.
    pub(crate) fn first_from(&self, table: Table, name: &ObjectName, rank: i64) -> Result<Option<ObjectRow>> {
        let sql =
            sql!(table, "SELECT * FROM", "WHERE bucket = ? AND key = ? AND rank >= ? ORDER BY rank LIMIT 1");
        self.db.query_row(sql, params![clamp_to_sql(name.bucket.0), name.key.as_bytes(), rank], |row| {
            ObjectRow::read(row, table, Columns::All)
        })
    }

    pub(crate) fn first(&self, table: Table, name: &ObjectName) -> Result<Option<ObjectRow>> {
        self.first_from(table, name, i64::MIN)
    }

    pub(crate) fn find_by_rank(
        &self,
        table: Table,
        name: &ObjectName,
        rank: i64,
    ) -> Result<Option<ObjectRow>> {
        Ok(self.first_from(table, name, rank)?.filter(|row| row.rank() == rank))
    }

    /// Finds a version by its internal number.
    pub(crate) fn find_by_number(&self, name: &ObjectName, number: u64) -> Result<Option<ObjectRow>> {
        for table in Table::VERSIONS {
            if let Some(row) = self.find_by_rank(*table, name, version_rank(number))? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    pub(crate) fn null_in_history(&self, name: &ObjectName) -> Result<Option<ObjectRow>> {
        let sql = "SELECT * FROM history INDEXED BY null_versions WHERE bucket = ? AND key = ? AND is_null";
        self.db.query_row(sql, params![name.bucket.0, name.key.as_bytes()], |row| {
            ObjectRow::read(row, Table::History, Columns::All)
        })
    }

    /// The uploads whose age is due to be checked. Only a wrong clock puts that off by more than a day.
    pub(crate) fn uploads_due(&self, limit: u64) -> Result<Vec<ObjectRow>> {
        let sql = "SELECT * FROM uploads WHERE address <= ? OR address > ? LIMIT ?";
        self.db.query_all(sql, [self.now_ms(), self.now_ms() + DAY_MS, limit], |row| {
            ObjectRow::read(row, Table::Uploads, Columns::All)
        })
    }

    /// Reads the first `limit` rows of these tables together, in order. Of the range's end only the key counts.
    pub(crate) fn scan(
        &self,
        tables: &[Table],
        bucket: BucketId,
        keys: &Range<Cursor>,
        limit: u64,
        columns: Columns,
    ) -> Result<Vec<ObjectRow>> {
        let values = params![bucket.0, keys.start.key, keys.start.rank, keys.end.key, limit];
        let mut rows = Vec::new();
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
            self.db.for_each_row(sql, values, |row| {
                rows.push(ObjectRow::read(row, table, columns)?);
                Ok(())
            })?;
        }

        if tables.len() > 1 {
            rows.sort_by(|left, right| left.sort_key().cmp(&right.sort_key()));
            rows.truncate(limit as usize);
        }
        Ok(rows)
    }
}
