//! What the rows of each table and index look like. It is taken from a new database, since the damaged one may have lost its schema.

use super::pager::Record;
use crate::page::Value;
use crate::{Completion, Contents, Database, Device, Io, Result};

pub(super) const SCHEMA_TABLE: &str = "sqlite_schema";

/// An image that was never written.
#[derive(Default)]
struct BlankDevice(Vec<Completion>);

impl Device for BlankDevice {
    fn submit(&mut self, io: Io, tag: u64) {
        let len = if let Io::Read { len, .. } = io { len } else { 0 };
        self.0.push(Completion { tag, result: Ok(vec![0; len]) });
    }

    fn completed(&mut self, _: bool) -> Option<Completion> {
        self.0.pop()
    }
}

struct Column {
    /// The column's place in a row, which may differ from that in a record.
    position: usize,
    declared_type: String,
    /// The record has NULL in place of the rowid.
    is_rowid: bool,
    /// The value in records that are older than the column.
    default: Value,
}

impl Column {
    fn admits(&self, value: &Value) -> bool {
        match value {
            Value::Null | Value::Lost => true,
            Value::Int(_) => !self.is_rowid && self.declared_type.starts_with("INT"),
            Value::Text(_) => self.declared_type == "TEXT",
            Value::Blob(_) => self.declared_type == "BLOB",
        }
    }
}

pub(super) struct Shape {
    pub name: String,
    /// The trees of the first format have the same root page in every volume.
    pub fixed_root: Option<u32>,
    /// The columns in the order of a record.
    columns: Vec<Column>,
    /// How many of them form the key. It is 0 where the rowid does.
    key_len: usize,
}

impl Shape {
    /// All trees of the newest format, beginning with the schema's own.
    pub(super) fn all(contents: &Contents) -> Result<Vec<Self>> {
        let first_format = Contents { migrations: &[], ..*contents };
        let mut db = Database::open_snapshot(Box::<BlankDevice>::default(), &first_format)?;
        let fixed_pages = db.query_u64("PRAGMA page_count", [])?.unwrap_or(0);
        db.migrate(contents, contents.format())?;

        let sql = "SELECT ?1, ?1, 1 UNION ALL SELECT name, tbl_name, rootpage FROM sqlite_schema";
        let trees: Vec<(String, String, u32)> = db.query_all(sql, [SCHEMA_TABLE], |row| row.try_into())?;

        let mut shapes = Vec::new();
        for (name, table, root) in trees {
            let fixed_root = (u64::from(root) <= fixed_pages).then_some(root);
            shapes.push(Self::load(&db, name, &table, fixed_root)?);
        }
        Ok(shapes)
    }

    fn load(db: &Database, name: String, table: &str, fixed_root: Option<u32>) -> Result<Self> {
        let key_len =
            db.query_u64("SELECT sum(key) FROM pragma_index_xinfo(?)", [&name])?.unwrap_or(0) as usize;
        let sql = if key_len == 0 {
            "SELECT cid, upper(type), pk AND type = 'INTEGER', dflt_value FROM pragma_table_info(?2) ORDER BY cid"
        } else {
            "SELECT iif(?1 = ?2, cid, seqno), coalesce(type, 'INT'), 0, dflt_value
                FROM pragma_index_xinfo(?1) LEFT JOIN pragma_table_info(?2) USING (cid) ORDER BY seqno"
        };
        let described: Vec<(usize, String, bool, Option<String>)> =
            db.query_all(sql, [name.as_str(), table], |row| row.try_into())?;

        let mut columns = Vec::new();
        for (position, declared_type, is_rowid, default) in described {
            let sql = format!("SELECT {}", default.as_deref().unwrap_or("NULL"));
            let default = db.query_row(&sql, [], |row| row.get(0))?.unwrap_or(Value::Null);
            columns.push(Column { position, declared_type, is_rowid, default });
        }
        Ok(Self { name, fixed_root, columns, key_len })
    }

    pub(super) fn has_rowids(&self) -> bool {
        self.key_len == 0
    }

    /// Whether a record has the number and the types of the columns.
    pub(super) fn admits(&self, record: &Record) -> bool {
        record.values.len() == self.columns.len()
            && self.columns.iter().zip(&record.values).all(|(column, value)| column.admits(value))
    }

    /// A record's key, as far as it is known.
    pub(super) fn key(&self, record: &Record) -> Vec<Value> {
        let known = record.values.iter().take(self.key_len).take_while(|value| **value != Value::Lost);
        record.rowid.map(Value::Int).into_iter().chain(known.cloned()).collect()
    }

    /// A record's values in the order in which the columns were declared.
    pub(super) fn row(&self, record: Record) -> Vec<Value> {
        let mut row = vec![Value::Null; self.columns.len()];
        let mut values = record.values.into_iter();
        for column in &self.columns {
            let value = values.next().unwrap_or_else(|| column.default.clone());
            row[column.position] = match record.rowid {
                Some(rowid) if column.is_rowid => Value::Int(rowid),
                _ => value,
            };
        }
        row
    }
}
