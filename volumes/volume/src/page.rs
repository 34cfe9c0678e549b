//! Decodes pages of SQLite's file format: b-tree pages, their records, and trunks of the freelist. Any bytes may be given.

use rusqlite::types::{Assign, FromSql, FromSqlError, FromSqlResult, Null, ToSql, ValueRef};
use wire::BLOCK_BYTES;

/// The first page begins with the header of the file.
const FILE_HEADER_BYTES: usize = 100;
/// Where that header describes the freelist.
pub(crate) const FIRST_TRUNK_OFFSET: usize = 32;
pub(crate) const FREE_PAGE_COUNT_OFFSET: usize = 36;
const INTERIOR_INDEX: u8 = 2;
const INTERIOR_TABLE: u8 = 5;
const LEAF_INDEX: u8 = 10;
const LEAF_TABLE: u8 = 13;

/// An overflow page begins with the number of the next.
const OVERFLOW_BYTES: usize = BLOCK_BYTES - 4;
// How much of a payload stays in its cell, as the format defines it.
const TABLE_LOCAL_MAX: usize = BLOCK_BYTES - 35;
const INDEX_LOCAL_MAX: usize = (BLOCK_BYTES - 12) * 64 / 255 - 23;
const LOCAL_MIN: usize = (BLOCK_BYTES - 12) * 32 / 255 - 23;
/// No row of a volume comes near this.
const PAYLOAD_BYTES_MAX: u64 = 16 << 20;

/// The value of a column. The order is SQLite's. No volume stores floating-point numbers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Value {
    Null,
    Int(i64),
    Text(String),
    Blob(Vec<u8>),
    /// The value was on an overflow page that is gone. It is written as NULL.
    Lost,
}

impl Value {
    pub fn int(&self) -> Option<i64> {
        if let Self::Int(number) = self { Some(*number) } else { None }
    }

    pub fn uint(&self) -> Option<u64> {
        self.int()?.try_into().ok()
    }

    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) => Some(text.as_bytes()),
            Self::Blob(bytes) => Some(bytes),
            Self::Null | Self::Int(_) | Self::Lost => None,
        }
    }
}

impl ToSql for Value {
    fn to_sql(&self, assign: Assign<'_>) -> rusqlite::Result<()> {
        match self {
            Self::Null | Self::Lost => Null.to_sql(assign),
            Self::Int(number) => number.to_sql(assign),
            Self::Text(text) => text.to_sql(assign),
            Self::Blob(bytes) => bytes.to_sql(assign),
        }
    }
}

impl FromSql for Value {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        match value {
            ValueRef::Null => Ok(Self::Null),
            ValueRef::Integer(number) => Ok(Self::Int(number)),
            ValueRef::Text(_) => Ok(Self::Text(value.as_str()?.to_owned())),
            ValueRef::Blob(bytes) => Ok(Self::Blob(bytes.to_vec())),
            ValueRef::Real(_) => Err(FromSqlError::InvalidType),
        }
    }
}

/// The big-endian word at an offset.
pub(crate) fn word_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn u8(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes([self.u8()?, self.u8()?]))
    }

    fn u32(&mut self) -> Option<u32> {
        word_at(self.take(4)?, 0)
    }

    /// Up to eight bytes give seven bits each, and a ninth gives all of its own.
    fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for _ in 0..8 {
            let byte = self.u8()?;
            value = (value << 7) | u64::from(byte & 0x7f);
            if byte < 0x80 {
                return Some(value);
            }
        }
        Some((value << 8) | u64::from(self.u8()?))
    }
}

/// The record of a cell.
#[derive(Debug)]
pub struct Payload<'a> {
    pub len: usize,
    /// The start of the record, which is in the cell.
    pub local: &'a [u8],
    /// The page on which it continues.
    pub overflow: Option<u32>,
}

impl<'a> Payload<'a> {
    fn decode(cursor: &mut Cursor<'a>, len: u64, local_max: usize) -> Option<Self> {
        if len > PAYLOAD_BYTES_MAX {
            return None;
        }
        let len = len as usize;
        if len <= local_max {
            return Some(Self { len, local: cursor.take(len)?, overflow: None });
        }

        let remainder = LOCAL_MIN + (len - LOCAL_MIN) % OVERFLOW_BYTES;
        let local = cursor.take(if remainder <= local_max { remainder } else { LOCAL_MIN })?;
        Some(Self { len, local, overflow: Some(cursor.u32()?) })
    }
}

#[derive(Debug)]
pub struct Cell<'a> {
    pub rowid: Option<i64>,
    /// Only the interior pages of tables with rowids have none.
    pub payload: Option<Payload<'a>>,
}

#[derive(Debug)]
pub struct BtreePage<'a> {
    pub has_rowids: bool,
    pub cells: Vec<Cell<'a>>,
    /// A leaf has none. Any other page has one before each cell, and one after the last.
    pub children: Vec<u32>,
}

impl<'a> BtreePage<'a> {
    pub fn decode(number: u32, bytes: &'a [u8]) -> Option<Self> {
        let mut header = Cursor(bytes.get(if number == 1 { FILE_HEADER_BYTES } else { 0 }..)?);
        let kind = header.u8()?;
        let _first_freeblock = header.u16()?;
        let cell_count = header.u16()?;
        let content_start = header.u16()?;
        let _fragmented_bytes = header.u8()?;
        let last_child = match kind {
            INTERIOR_INDEX | INTERIOR_TABLE => Some(header.u32()?),
            LEAF_INDEX | LEAF_TABLE => None,
            _ => return None,
        };

        let has_rowids = matches!(kind, INTERIOR_TABLE | LEAF_TABLE);
        let local_max = if has_rowids { TABLE_LOCAL_MAX } else { INDEX_LOCAL_MAX };
        let mut page = Self { has_rowids, cells: Vec::new(), children: Vec::new() };
        for _ in 0..cell_count {
            let offset = header.u16().filter(|offset| *offset >= content_start)?;
            let mut cell = Cursor(bytes.get(offset.into()..)?);
            if last_child.is_some() {
                page.children.push(cell.u32()?);
            }

            let len = if kind == INTERIOR_TABLE { None } else { Some(cell.varint()?) };
            let rowid = if has_rowids { Some(cell.varint()? as i64) } else { None };
            let payload = match len {
                Some(len) => Some(Payload::decode(&mut cell, len, local_max)?),
                None => None,
            };
            page.cells.push(Cell { rowid, payload });
        }

        page.children.extend(last_child);
        Some(page)
    }
}

/// Decodes a record of `len` bytes from its start. The values that lie beyond `start` are `Value::Lost`.
pub fn decode_record(start: &[u8], len: usize) -> Option<Vec<Value>> {
    let mut offset = usize::try_from(Cursor(start).varint()?).ok()?;
    let mut header = Cursor(start.get(..offset)?);
    header.varint()?;

    let mut values = Vec::with_capacity(header.0.len());
    while !header.0.is_empty() {
        let serial_type = usize::try_from(header.varint()?).ok()?;
        let width = match serial_type {
            0..=4 => serial_type,
            5 => 6,
            6 => 8,
            8 | 9 => 0,
            7 | 10 | 11 => return None,
            _ => (serial_type - 12) / 2,
        };

        let end = offset.checked_add(width)?;
        let bytes = if width == 0 { Some(&[][..]) } else { start.get(offset..end) };
        values.push(bytes.map_or(Some(Value::Lost), |bytes| decode_value(serial_type, bytes))?);
        offset = end;
    }
    (offset == len).then_some(values)
}

fn decode_value(serial_type: usize, bytes: &[u8]) -> Option<Value> {
    Some(match serial_type {
        0 => Value::Null,
        1..=6 => {
            let sign = if *bytes.first()? < 0x80 { 0 } else { -1 };
            Value::Int(bytes.iter().fold(sign, |value, byte| (value << 8) | i64::from(*byte)))
        }
        8 => Value::Int(0),
        9 => Value::Int(1),
        _ if serial_type.is_multiple_of(2) => Value::Blob(bytes.to_vec()),
        _ => Value::Text(String::from_utf8(bytes.to_vec()).ok()?),
    })
}

/// A page of the freelist that names other free pages.
#[derive(Debug)]
pub struct Trunk {
    /// The next trunk, or 0.
    pub next: u32,
    pub leaves: Vec<u32>,
}

impl Trunk {
    pub fn decode(bytes: &[u8], page_count: u32) -> Option<Self> {
        let mut cursor = Cursor(bytes);
        let next = cursor.u32().filter(|next| *next <= page_count)?;

        let mut leaves = Vec::new();
        for _ in 0..cursor.u32()? {
            leaves.push(cursor.u32().filter(|leaf| (2..=page_count).contains(leaf))?);
        }
        Some(Self { next, leaves })
    }
}
