//! The walk through all files, for a rescue. It follows the directories' parents back up, so depth takes no memory.

use crate::inode::{COLUMNS, InodeRow, columns, unpack_device};
use files_protocol::{FileKind, Inode};
use volume::extract::{
    Claim, Content, ExtractError, Extractor, Metadata, PAGE_ROWS, Permissions, Piece, Sink,
};
use volume::{Database, Error, Result, WallTime};

pub const EXTRACTOR: Extractor = Extractor { contents: &crate::CONTENTS, walk };

struct Child {
    file: InodeRow,
    name: Vec<u8>,
    cookie: u64,
    target: Option<Vec<u8>>,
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
    let sql = concat!(
        "SELECT ",
        columns!(),
        ", e.name, e.cookie, i.target FROM entries e JOIN inodes i ON i.id = e.inode
        WHERE e.dir = ? AND e.cookie > ? ORDER BY e.cookie LIMIT 1"
    );
    db.query_row(sql, [dir.0, after_cookie], |row| {
        Ok(Child {
            file: InodeRow::read(row)?,
            name: row.get(COLUMNS)?,
            cookie: row.get(COLUMNS + 1)?,
            target: row.get(COLUMNS + 2)?,
        })
    })
}

fn show_file(db: &Database, sink: &mut dyn Sink, child: Child) -> Result<(), ExtractError> {
    let Child { file, name, target, .. } = child;
    let sql = "SELECT offset, len, address FROM extents WHERE inode = ? AND offset >= ? AND len > 0 ORDER BY offset LIMIT ?";
    let pieces = |from: u64| Piece::query(db, sql, [file.id.0, from, PAGE_ROWS]);

    let (major, minor) = unpack_device(file.extra);
    let content = match file.kind {
        FileKind::File => Content::Regular { size: file.size, pieces: &pieces },
        FileKind::Symlink => Content::Symlink(target.unwrap_or_default()),
        FileKind::Fifo => Content::Fifo,
        FileKind::BlockDevice => Content::Special(format!("block device {major}:{minor}")),
        FileKind::CharDevice => Content::Special(format!("character device {major}:{minor}")),
        FileKind::Socket => Content::Special("socket".to_owned()),
        FileKind::Directory => return Ok(()),
    };
    sink.file(&name, Claim::Current, &metadata(db, &file)?, &content)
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
