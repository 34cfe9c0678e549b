//! The objects of a snapshot, without a leader: a walk through all for a rescue, and the lookup of one path.
//!
//! A bucket is a directory, and so is each part of a key before a slash.

use crate::rows::{Columns, Cursor, ObjectRow, Table, read_record};
use crate::uploads::{extents_from, parts_after};
use s3_protocol::{Bucket, BucketId, Details, LockMode, Object, PARTS_MAX, Part, Placement};
use volume::extract::{Claim, Content, ExtractError, Extractor, Metadata, PAGE_ROWS, Piece, Sink};
use volume::lookup::{DirectoryEntry, ENTRIES_MAX, Found};
use volume::{Database, Device, Result, WallTime, params};

pub const EXTRACTOR: Extractor = Extractor { contents: &crate::CONTENTS, walk };

const NS_PER_MS: i64 = 1_000_000;

fn buckets(db: &Database) -> Result<Vec<Bucket>> {
    db.query_all("SELECT record FROM buckets", [], |row| read_record(row, 0))
}

/// A `volume::lookup::LookUp` of `BUCKET/KEY`. It finds current versions. A key that ends with a slash means a folder.
pub fn look_up(device: Box<dyn Device>, path: &[u8], from: u64) -> Result<Found> {
    let db = Database::open_snapshot(device, &crate::CONTENTS)?;
    let Ok(path) = str::from_utf8(path) else { return Ok(Found::Nothing) };
    let path = path.trim_start_matches('/');
    let (name, key) = path.split_once('/').unwrap_or((path, ""));

    let mut buckets = buckets(&db)?;
    if name.is_empty() {
        buckets.sort_by(|one, other| one.name.cmp(&other.name));
        return Ok(Found::Directory(buckets.iter().map(|bucket| folder(&bucket.name)).collect()));
    }
    let Some(bucket) = buckets.iter().find(|bucket| bucket.name == name) else { return Ok(Found::Nothing) };

    let is_folder = key.is_empty() || key.ends_with('/');
    let object = first_from(&db, bucket.id, key.as_bytes())?.filter(|object| object.entry.key == key);
    if let Some(object) = object.filter(|_| !is_folder) {
        return with_content(&db, &object, |content| Found::of(&db, content, from))?;
    }

    let prefix = if is_folder { key.to_owned() } else { format!("{key}/") };
    let entries = list(&db, bucket.id, &prefix)?;
    Ok(if entries.is_empty() && !key.is_empty() { Found::Nothing } else { Found::Directory(entries) })
}

fn folder(name: &str) -> DirectoryEntry {
    DirectoryEntry { name: name.into(), size: None, modified_ms: None }
}

/// The first current object whose key is not less than this one.
fn first_from(db: &Database, bucket: BucketId, key: &[u8]) -> Result<Option<Object>> {
    let sql = "SELECT * FROM objects WHERE bucket = ? AND key >= ? ORDER BY key LIMIT 1";
    let row =
        db.query_row(sql, params![bucket.0, key], |row| ObjectRow::read(row, Table::Objects, Columns::All))?;
    Ok(row.map(|row| row.object))
}

/// The objects and the folders in a folder. It seeks past each of those folders, however many objects that has.
fn list(db: &Database, bucket: BucketId, prefix: &str) -> Result<Vec<DirectoryEntry>> {
    let mut entries = Vec::new();
    let mut next = prefix.as_bytes().to_vec();
    while entries.len() <= ENTRIES_MAX {
        let Some(Object { entry, .. }) = first_from(db, bucket, &next)? else { break };
        let Some(rest) = entry.key.strip_prefix(prefix) else { break };

        if let Some((name, _)) = rest.split_once('/') {
            entries.push(folder(name));
            next = Cursor::past(&format!("{prefix}{name}/")).key;
        } else {
            let modified_ms = Some(entry.modified_ms);
            entries.push(DirectoryEntry { name: rest.into(), size: Some(entry.size), modified_ms });
            next = [entry.key.as_bytes(), &[0]].concat();
        }
    }
    Ok(entries)
}

fn walk(db: &Database, sink: &mut dyn Sink) -> Result<(), ExtractError> {
    for bucket in buckets(db)? {
        sink.enter(bucket.name.as_bytes())?;
        show_objects(db, sink, bucket.id)?;

        // A key may have been deleted, so its earlier versions make no directories.
        for_each_version(db, Table::History, bucket.id, |object| {
            show(db, sink, &object.entry.key, Claim::Noncurrent, object)
        })?;

        let sql = "SELECT name, CAST(text AS BLOB) FROM documents WHERE bucket = ?";
        let mut properties = db.query_all(sql, [bucket.id.0], |row| row.try_into())?;
        properties.push(("owner".to_owned(), bucket.owner.into_bytes()));
        sink.leave(&Metadata { properties, ..Metadata::default() })?;
    }

    if let Some(uploads @ 1..) = db.query_u64("SELECT sum(uploads) FROM buckets", [])? {
        sink.note(format!("incomplete multipart uploads are left out: {uploads}"));
    }
    sink.leave(&Metadata::default())
}

fn for_each_version(
    db: &Database,
    table: Table,
    bucket: BucketId,
    mut visit: impl FnMut(&Object) -> Result<(), ExtractError>,
) -> Result<(), ExtractError> {
    let sql = if table == Table::Objects {
        "SELECT * FROM objects WHERE bucket = ?1 AND key >= ?2 AND (key > ?2 OR rank > ?3) ORDER BY key LIMIT ?4"
    } else {
        "SELECT * FROM history WHERE bucket = ?1 AND (key, rank) > (?2, ?3) ORDER BY key, rank LIMIT ?4"
    };

    let mut after = Cursor::before("");
    loop {
        let values = params![bucket.0, after.key, after.rank, PAGE_ROWS];
        let rows = db.query_all(sql, values, |row| ObjectRow::read(row, table, Columns::All))?;
        let Some(last) = rows.last().map(ObjectRow::cursor).filter(|last| *last > after) else {
            return Ok(());
        };
        after = last;

        for row in rows.iter().filter(|row| !row.entry().is_marker) {
            visit(&row.object)?;
        }
    }
}

/// Keys with the same prefix follow each other, so each directory is entered once.
fn show_objects(db: &Database, sink: &mut dyn Sink, bucket: BucketId) -> Result<(), ExtractError> {
    let mut open: Vec<(String, Metadata)> = Vec::new();
    for_each_version(db, Table::Objects, bucket, |object| {
        let mut directories: Vec<&str> = object.entry.key.split('/').collect();
        let name = directories.pop().unwrap_or_default();

        let shared = open.iter().zip(&directories).take_while(|((open, _), wanted)| open == *wanted).count();
        for (_, metadata) in open.drain(shared..).rev() {
            sink.leave(&metadata)?;
        }
        for directory in directories.into_iter().skip(shared) {
            sink.enter(directory.as_bytes())?;
            open.push((directory.to_owned(), Metadata::default()));
        }

        // Clients mark a directory with an empty object whose key ends in a slash.
        if name.is_empty()
            && object.entry.size == 0
            && let Some((_, of_directory)) = open.last_mut()
        {
            *of_directory = metadata(object);
            return Ok(());
        }

        let claim = if is_prefix(db, bucket, &object.entry.key)? { Claim::Shadowed } else { Claim::Current };
        show(db, sink, name, claim, object)
    })?;

    for (_, metadata) in open.iter().rev() {
        sink.leave(metadata)?;
    }
    Ok(())
}

fn is_prefix(db: &Database, bucket: BucketId, key: &str) -> Result<bool> {
    let prefix = format!("{key}/");
    let sql = "SELECT 1 FROM objects WHERE bucket = ? AND key >= ? AND key < ? LIMIT 1";
    Ok(db.query_u64(sql, params![bucket.0, prefix.as_bytes(), Cursor::past(&prefix).key])?.is_some())
}

fn show(
    db: &Database,
    sink: &mut dyn Sink,
    name: &str,
    claim: Claim,
    object: &Object,
) -> Result<(), ExtractError> {
    with_content(db, object, |content| sink.file(name.as_bytes(), claim, &metadata(object), content))?
}

/// Shows what an object consists of.
fn with_content<T>(db: &Database, object: &Object, show: impl FnOnce(&Content<'_>) -> T) -> Result<T> {
    let size = object.entry.size;
    let pieces = |from: u64| Ok(Vec::from_iter(piece_at(db, object, from)?));
    let content = match object.details.header(Details::SEALED_KEY) {
        Some(sealed_key) => Content::Encrypted { size, sealed_key, parts: encrypted_parts(db, object)? },
        None => Content::Regular { size, pieces: &pieces },
    };
    Ok(show(&content))
}

/// An object without parts, as the part with the number 0.
fn as_part(object: &Object) -> Part {
    Part { address: object.content.address, size: object.entry.size, ..Part::default() }
}

fn encrypted_parts(db: &Database, object: &Object) -> Result<Vec<(u32, Piece)>> {
    let parts = match object.entry.upload {
        Some(upload) => parts_after(db, upload, 0, PARTS_MAX)?,
        None => vec![as_part(object)],
    };

    let located = parts.into_iter().map(|part| {
        let address =
            if let Placement::Encrypted(start) = Placement::of(part.address) { Some(start) } else { None };
        (part.number, Piece { offset: part.offset, len: part.size, address })
    });
    Ok(located.collect())
}

/// An object has no holes: bytes without a part are lost, and so is ciphertext whose key is.
fn piece_at(db: &Database, object: &Object, offset: u64) -> Result<Option<Piece>> {
    let size = object.entry.size;
    if offset >= size {
        return Ok(None);
    }

    let extent = match object.entry.upload {
        Some(upload) => extents_from(db, upload, offset, 1)?.pop(),
        None => Some(as_part(object)),
    };
    let Some(extent) = extent.filter(|extent| (extent.offset..extent.offset + extent.size).contains(&offset))
    else {
        return Ok(Some(Piece { offset, len: size - offset, address: None }));
    };

    let skipped = offset - extent.offset;
    let address = if let Placement::Plain(start) = Placement::of(extent.address) {
        Some(start + skipped)
    } else {
        None
    };
    Ok(Some(Piece { offset, len: extent.size - skipped, address }))
}

fn metadata(Object { entry, details, .. }: &Object) -> Metadata {
    let mut properties = details.headers.clone();
    properties.retain(|(name, _)| name != Details::SEALED_KEY);
    let mut add = |name: &str, value: &str| properties.push((name.to_owned(), value.into()));
    add("etag", &entry.etag.to_string());
    add("version", &entry.version.to_string());
    for (name, value) in &details.tags {
        add(&format!("tag:{name}"), value);
    }

    if let Some(retention) = details.retention {
        add("lock-mode", if retention.mode == LockMode::Compliance { "COMPLIANCE" } else { "GOVERNANCE" });
        add("retain-until-ms", &retention.until_ms.to_string());
    }
    if details.legal_hold == Some(true) {
        add("legal-hold", "ON");
    }

    let mtime = WallTime((entry.modified_ms as i64).saturating_mul(NS_PER_MS));
    Metadata { mtime: Some(mtime), properties, ..Metadata::default() }
}
