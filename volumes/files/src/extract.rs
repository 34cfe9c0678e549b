//! The files of a snapshot, without a leader: a walk through all for a rescue, and the lookup of one path.
//!
//! The walk follows the directories' parents back up, so depth takes no memory.

use crate::inode::{COLUMNS, InodeRow, columns, unpack_device};
use files_protocol::{FileKind, Inode};
use volume::extract::{
    Claim, Content, ExtractError, Extractor, Metadata, PAGE_ROWS, Permissions, Piece, Sink,
};
use volume::lookup::{DirectoryEntry, ENTRIES_MAX, Found};
use volume::{Database, Device, Error, Result, Row, WallTime, params};

pub const EXTRACTOR: Extractor = Extractor { contents: &crate::CONTENTS, walk };

const NS_PER_MS: i64 = 1_000_000;

/// A query for the children that meet a condition.
macro_rules! children {
    ($condition:literal) => {
        concat!(
            "SELECT ",
            columns!(),
            ", e.name, e.cookie, i.target FROM entries e JOIN inodes i ON i.id = e.inode WHERE ",
            $condition
        )
    };
}

struct Child {
    file: InodeRow,
    name: Vec<u8>,
    cookie: u64,
    target: Option<Vec<u8>>,
}

impl Child {
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            file: InodeRow::read(row)?,
            name: row.get(COLUMNS)?,
            cookie: row.get(COLUMNS + 1)?,
            target: row.get(COLUMNS + 2)?,
        })
    }
}

/// A `volume::lookup::LookUp`. It follows no symbolic link.
pub fn look_up(device: Box<dyn Device>, path: &[u8], from: u64) -> Result<Found> {
    let db = Database::open_snapshot(device, &crate::CONTENTS)?;
    let mut names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")).peekable();

    let mut dir = Inode::ROOT;
    while let Some(name) = names.next() {
        let sql = children!("e.dir = ? AND e.name = ?");
        let Some(child) = db.query_row(sql, params![dir.0, name], Child::read)? else {
            return Ok(Found::Nothing);
        };
        if child.file.is_dir() {
            dir = child.file.id;
        } else if names.peek().is_none() {
            return with_content(&db, &child, |content| Found::of(&db, content, from));
        } else {
            return Ok(Found::Nothing);
        }
    }

    let sql = children!("e.dir = ? ORDER BY e.name LIMIT ?");
    let children = db.query_all(sql, [dir.0, ENTRIES_MAX as u64 + 1], Child::read)?;
    let entry = |Child { file, name, .. }: Child| DirectoryEntry {
        name,
        size: (!file.is_dir()).then_some(file.size),
        modified_ms: u64::try_from(file.mtime.0 / NS_PER_MS).ok(),
    };
    Ok(Found::Directory(children.into_iter().map(entry).collect()))
}

fn walk(db: &Database, sink: &mut dyn Sink) -> Result<(), ExtractError> {
    let mut dir = directory(db, Inode::ROOT)?;
    let mut cookie = 0;
    loop {
        let Some(child) = next_child(db, dir.id, cookie)? else {
            sink.leave(&metadata(db, &dir)?)?;
            if dir.id == Inode::ROOT {
                return Ok(());
            }

            cookie = dir.cookie;
            dir = directory(db, dir.parent)?;
            continue;
        };

        let file = child.file;
        cookie = child.cookie;
        if !file.is_dir() {
            show_file(db, sink, child)?;
        } else if file.id != Inode::ROOT && file.parent == dir.id && file.cookie == cookie {
            // A directory is entered only by the one entry that it names itself, so there is no cycle.
            sink.enter(&child.name)?;
            dir = file;
            cookie = 0;
        }
    }
}

fn directory(db: &Database, inode: Inode) -> Result<InodeRow> {
    let sql = concat!("SELECT ", columns!(), " FROM inodes i WHERE id = ?");
    db.query_row(sql, [inode.0], InodeRow::read)?.ok_or(Error::Lost)
}

fn next_child(db: &Database, dir: Inode, after_cookie: u64) -> Result<Option<Child>> {
    let sql = children!("e.dir = ? AND e.cookie > ? ORDER BY e.cookie LIMIT 1");
    db.query_row(sql, [dir.0, after_cookie], Child::read)
}

fn show_file(db: &Database, sink: &mut dyn Sink, child: Child) -> Result<(), ExtractError> {
    let metadata = metadata(db, &child.file)?;
    with_content(db, &child, |content| sink.file(&child.name, Claim::Current, &metadata, content))
}

/// Shows what a child other than a directory consists of.
fn with_content<T>(db: &Database, child: &Child, show: impl FnOnce(&Content<'_>) -> T) -> T {
    let Child { file, target, .. } = child;
    let sql = "SELECT offset, len, address FROM extents WHERE inode = ? AND offset >= ? AND len > 0 ORDER BY offset LIMIT ?";
    let pieces = |from: u64| Piece::query(db, sql, [file.id.0, from, PAGE_ROWS]);

    let (major, minor) = unpack_device(file.extra);
    let content = match file.kind {
        FileKind::File => Content::Regular { size: file.size, pieces: &pieces },
        FileKind::Symlink => Content::Symlink(target.clone().unwrap_or_default()),
        FileKind::Fifo => Content::Fifo,
        FileKind::BlockDevice => Content::Special(format!("block device {major}:{minor}")),
        FileKind::CharDevice => Content::Special(format!("character device {major}:{minor}")),
        FileKind::Socket => Content::Special("socket".to_owned()),
        FileKind::Directory => Content::Special("directory".to_owned()),
    };
    show(&content)
}

fn metadata(db: &Database, file: &InodeRow) -> Result<Metadata> {
    let sql = "SELECT name, value FROM xattrs WHERE inode = ?";
    Ok(Metadata {
        // A rescue lists ACLs, and does not apply them.
        permissions: Some(Permissions {
            mode: file.extended_mode().fallback(),
            uid: file.uid,
            gid: file.gid,
        }),
        atime: Some(WallTime(file.atime.0)),
        mtime: Some(WallTime(file.mtime.0)),
        xattrs: db.query_all(sql, [file.id.0], |row| row.try_into())?,
        properties: Vec::new(),
        link_group: (!file.is_dir() && file.links > 1).then_some(file.id.0),
    })
}
