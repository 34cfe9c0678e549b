//! Each kind of change, and each view of a file system that a mount can answer from a cache.
//!
//! One view may refresh the cache behind another, so each pair gets a directory of its own. A local file system says which changes alter
//! which views, and how.

#![allow(clippy::disallowed_methods, reason = "this is about files")]

use rustix::fs::{self as sys, CWD, FallocateFlags, RenameFlags, XattrFlags};
use rustix::process::{Gid, Uid};
use std::fs::{self, File, Permissions};
use std::io::{Read, Result, Write};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

pub const CONTENTS: &[u8] = b"old contents";
pub const XATTR: &str = "user.colour";
pub const STRANGER: u32 = 4711;
const ACL: &str = "system.posix_acl_access";
/// Later times come from a clock, and differ between file systems.
const SET_TIME_MAX: i64 = 1_000;
const BURST: usize = 70;

pub type Change = (&'static str, fn(&Path) -> Result<()>);
pub type View = (&'static str, fn(&Observer) -> Result<String>);

pub const CHANGES: &[Change] = &[
    ("overwrite", |dir| writable(dir)?.write_all_at(b"new", 0)),
    ("overwrite-keeping-mtime", |dir| {
        let file = writable(dir)?;
        file.write_all_at(b"new", 0)?;
        file.set_modified(UNIX_EPOCH)
    }),
    ("append", |dir| File::options().append(true).open(dir.join("file"))?.write_all(b"new")),
    ("shrink", |dir| writable(dir)?.set_len(3)),
    ("extend", |dir| writable(dir)?.set_len(20)),
    ("punch", |dir| {
        Ok(sys::fallocate(writable(dir)?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 3)?)
    }),
    ("chmod", |dir| fs::set_permissions(dir.join("file"), Permissions::from_mode(0o600))),
    ("chmod-directory", |dir| fs::set_permissions(dir, Permissions::from_mode(0o700))),
    ("chown", |dir| chown(dir.join("file"), Some(STRANGER), None)),
    ("utimes", |dir| writable(dir)?.set_modified(UNIX_EPOCH + Duration::from_secs(7))),
    ("set-xattr", |dir| set_xattr(&dir.join("file"), XATTR, b"new")),
    ("add-xattr", |dir| set_xattr(&dir.join("file"), "user.missing", b"new")),
    ("remove-xattr", |dir| Ok(sys::removexattr(dir.join("file"), XATTR)?)),
    ("acl", |dir| deny_stranger(&dir.join("file"))),
    ("acl-directory", deny_stranger),
    ("create", |dir| File::create_new(dir.join("missing")).map(drop)),
    ("mkdir", |dir| fs::create_dir(dir.join("missing"))),
    ("symlink", |dir| symlink("file", dir.join("missing"))),
    ("link", |dir| fs::hard_link(dir.join("file"), dir.join("missing"))),
    ("unlink", |dir| fs::remove_file(dir.join("file"))),
    ("rmdir", |dir| fs::remove_file(dir.join("sub/link")).and_then(|()| fs::remove_dir(dir.join("sub")))),
    ("rename", |dir| fs::rename(dir.join("file"), dir.join("missing"))),
    ("rename-directory", |dir| fs::rename(dir.join("sub"), dir.join("missing"))),
    ("replace", |dir| fs::rename(dir.join("sub/link"), dir.join("file"))),
    ("exchange", |dir| {
        Ok(sys::renameat_with(CWD, dir.join("sub"), CWD, dir.join("file"), RenameFlags::EXCHANGE)?)
    }),
];

pub const VIEWS: &[View] = &[
    ("read", |it| fs::read_to_string(it.dir.join("file"))),
    ("pread", |it| filled(|buffer| it.kept().read_at(buffer, 0))),
    ("sendfile", |it| {
        let (mut reader, writer) = std::io::pipe()?;
        sys::sendfile(writer, it.kept(), Some(&mut 0), it.kept().metadata()?.len() as usize)?;
        filled(|buffer| reader.read(buffer))
    }),
    ("stat", |it| fs::symlink_metadata(it.dir.join("file")).map(describe)),
    ("fstat", |it| it.kept().metadata().map(describe)),
    ("stat-directory", |it| fs::metadata(&it.dir).map(describe)),
    ("missing-name", |it| fs::symlink_metadata(it.dir.join("missing")).map(|_| String::new())),
    ("readlink", |it| Ok(fs::read_link(it.dir.join("sub/link"))?.display().to_string())),
    ("listing", |it| {
        let mut lines = Vec::new();
        for entry in fs::read_dir(&it.dir)? {
            let entry = entry?;
            lines.push(format!(
                "{:?} {} {}",
                entry.file_name(),
                entry.file_type()?.is_dir(),
                entry.ino() == it.inode
            ));
        }
        lines.sort();
        Ok(lines.join(", "))
    }),
    ("getxattr", |it| filled(|buffer| Ok(sys::fgetxattr(it.kept(), XATTR, buffer)?))),
    ("missing-xattr", |it| filled(|buffer| Ok(sys::fgetxattr(it.kept(), "user.missing", buffer)?))),
    ("listxattr", |it| {
        let names = filled(|buffer| Ok(sys::flistxattr(it.kept(), buffer)?))?;
        Ok(names.matches("user.").count().to_string())
    }),
    ("permission", |it| {
        let as_stranger = || {
            rustix::thread::set_thread_gid(Gid::from_raw(STRANGER))?;
            rustix::thread::set_thread_uid(Uid::from_raw(STRANGER))?;
            sys::openat(&it.opened_dir, "file", sys::OFlags::CLOEXEC, sys::Mode::empty())?;
            Ok(String::new())
        };
        std::thread::scope(|scope| scope.spawn(as_stranger).join().unwrap())
    }),
];

fn writable(dir: &Path) -> Result<File> {
    File::options().write(true).open(dir.join("file"))
}

fn set_xattr(path: &Path, name: &str, value: &[u8]) -> Result<()> {
    Ok(sys::setxattr(path, name, value, XattrFlags::empty())?)
}

/// Sets `u::rwx,u:STRANGER:-,g::rx,m::rx,o::rx`, which leaves the mode as it is.
fn deny_stranger(path: &Path) -> Result<()> {
    let entries: [(u16, u16, u32); 5] = [(1, 7, 0), (2, 0, STRANGER), (4, 5, 0), (16, 5, 0), (32, 5, 0)];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    set_xattr(path, ACL, &bytes)
}

fn filled(fill: impl FnOnce(&mut [u8]) -> Result<usize>) -> Result<String> {
    let mut buffer = [0; 256];
    let len = fill(&mut buffer)?;
    Ok(buffer[..len].escape_ascii().to_string())
}

/// Only what all file systems agree on.
fn describe(stat: fs::Metadata) -> String {
    let mtime = (stat.mtime() <= SET_TIME_MAX).then_some(stat.mtime());
    let size_and_links = stat.is_file().then_some((stat.len(), stat.nlink()));
    format!(
        "mode {:o}, owner {}, mtime {mtime:?}, size and links {size_and_links:?}",
        stat.mode(),
        stat.uid()
    )
}

/// A program that looks at one directory in one way.
pub struct Observer {
    dir: PathBuf,
    opened_dir: File,
    inode: u64,
    /// Only the views that use a descriptor keep the file open.
    kept: std::sync::OnceLock<File>,
    view: View,
}

impl Observer {
    fn kept(&self) -> &File {
        self.kept.get_or_init(|| File::open(self.dir.join("file")).unwrap())
    }

    /// Looks so often that a mount lets the kernel keep the names.
    pub fn look_in_a_burst(&self) {
        for _ in 0..BURST {
            self.look();
        }
    }

    pub fn look(&self) -> String {
        (self.view.1)(self).unwrap_or_else(|error| error.to_string())
    }
}

/// A change, and a view that it alters.
#[derive(Clone)]
pub struct Case {
    /// Also that of its directory.
    pub name: String,
    pub change: Change,
    pub view: View,
    pub before: String,
    pub after: String,
}

impl Case {
    pub fn all() -> Result<Vec<Self>> {
        let local = tempfile::tempdir()?;
        let mut cases = Vec::new();
        for &change in CHANGES {
            for &view in VIEWS {
                let name = format!("{}-after-{}", view.0, change.0);
                let mut case = Self { name, change, view, before: String::new(), after: String::new() };
                case.create(local.path())?;

                let observer = case.observer(local.path())?;
                case.before = observer.look();
                case.apply(local.path())?;
                case.after = observer.look();
                if case.before != case.after {
                    cases.push(case);
                }
            }
        }
        Ok(cases)
    }

    pub fn create(&self, parent: &Path) -> Result<()> {
        let dir = parent.join(&self.name);
        fs::create_dir(&dir)?;
        fs::create_dir(dir.join("sub"))?;
        symlink("nowhere", dir.join("sub/link"))?;

        let mut file = File::create_new(dir.join("file"))?;
        file.write_all(CONTENTS)?;
        sys::fsetxattr(&file, XATTR, b"old", XattrFlags::empty())?;
        for made in [file, File::open(dir)?] {
            made.set_permissions(Permissions::from_mode(0o755))?;
            made.set_modified(UNIX_EPOCH)?;
        }
        Ok(())
    }

    pub fn observer(&self, parent: &Path) -> Result<Observer> {
        let dir = parent.join(&self.name);
        let inode = fs::metadata(dir.join("file"))?.ino();
        Ok(Observer { opened_dir: File::open(&dir)?, dir, inode, kept: Default::default(), view: self.view })
    }

    pub fn apply(&self, parent: &Path) -> Result<()> {
        (self.change.1)(&parent.join(&self.name))
    }
}
