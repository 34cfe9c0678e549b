//! A row of `inodes`, and who may do what with it.

use crate::state::{Outcome, State, clamp_to_sql};
use files_protocol::{
    AclKind, Attr, Body, ChangeStamp, Credentials, Error, ExtendedMode, FileKind, Handle, Inode, Reply, Time,
};
use volume::{Database, Result, Row, params, require};

// The permissions of one class of users. On a directory `MAY_EXEC` allows searching it.
pub(crate) const MAY_READ: u32 = 4;
pub(crate) const MAY_WRITE: u32 = 2;
pub(crate) const MAY_EXEC: u32 = 1;

// The bits of a mode, by their names in POSIX and Linux.
pub(crate) const S_IALLUGO: u32 = 0o7777;
pub(crate) const S_ISUID: u32 = 0o4000;
pub(crate) const S_ISGID: u32 = 0o2000;
pub(crate) const S_ISVTX: u32 = 0o1000;
pub(crate) const S_IRWXUGO: u32 = 0o777;
pub(crate) const S_IRWXU: u32 = 0o700;
const S_IRWXG: u32 = 0o070;
const S_IRWXO: u32 = 0o007;
const S_IXUGO: u32 = 0o111;
const S_IXGRP: u32 = 0o010;

/// The `tree` of a file that is below no directory with a quota.
pub(crate) const NO_TREE: u64 = 0;

/// The columns that `InodeRow::read` wants, of a table called `i`.
macro_rules! columns {
    () => {
        "i.id, i.generation, i.kind, i.mode, i.links, i.uid, i.gid, i.size, i.used, i.atime, i.mtime, i.ctime, i.parent, i.cookie, \
         i.tree, i.extra"
    };
}
pub(crate) use columns;

/// The number of columns in `columns!`.
pub(crate) const COLUMNS: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct InodeRow {
    pub id: Inode,
    pub generation: u32,
    pub kind: FileKind,
    pub mode: u32,
    /// Only its flags and withheld bits count. It shares a column with `mode`.
    pub acl_summary: ExtendedMode,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    /// The bytes of the blocks that its data takes.
    pub used: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    /// What `update_ctime` has replaced. It is not stored.
    pub old_ctime: Option<Time>,
    /// The directory and the cookie of the entry that the file got last.
    pub parent: Inode,
    pub cookie: u64,
    /// The nearest directory with a quota, or `NO_TREE`.
    pub tree: u64,
    /// A directory's next cookie, a device's numbers, or the verifier of a regular file's creation.
    pub extra: i64,
}

/// A caller whose kernel has checked the permissions counts as root here.
pub(crate) fn is_root(caller: &Credentials) -> bool {
    caller.is_kernel_checked || caller.uid == 0
}

pub(crate) fn is_in_group(caller: &Credentials, gid: u32) -> bool {
    caller.gid == gid || caller.groups.contains(&gid)
}

pub(crate) fn is_device(kind: FileKind) -> bool {
    matches!(kind, FileKind::BlockDevice | FileKind::CharDevice)
}

/// A device's numbers as they are stored in `extra`.
pub(crate) fn pack_device((major, minor): (u32, u32)) -> i64 {
    (i64::from(major) << 32) | i64::from(minor)
}

pub(crate) fn unpack_device(extra: i64) -> (u32, u32) {
    ((extra >> 32) as u32, extra as u32)
}

impl InodeRow {
    pub(crate) fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let kind = row.get(2)?;
        let mode = ExtendedMode(row.get(3)?);
        Ok(Self {
            id: Inode(row.get(0)?),
            generation: row.get(1)?,
            kind: FileKind::from_number(kind)
                .ok_or(rusqlite::Error::IntegralValueOutOfRange(2, kind.into()))?,
            mode: mode.full(),
            acl_summary: mode,
            links: row.get(4)?,
            uid: row.get(5)?,
            gid: row.get(6)?,
            size: row.get(7)?,
            used: row.get(8)?,
            atime: Time(row.get(9)?),
            mtime: Time(row.get(10)?),
            ctime: Time(row.get(11)?),
            old_ctime: None,
            parent: Inode(row.get(12)?),
            cookie: row.get(13)?,
            tree: row.get(14)?,
            extra: row.get(15)?,
        })
    }

    pub(crate) fn stamp(&self) -> ChangeStamp {
        ChangeStamp { size: self.size, mtime: self.mtime, ctime: self.ctime }
    }

    /// Generation 0 in a handle stands for any.
    pub(crate) fn has_generation_of(&self, handle: Handle) -> bool {
        handle.generation == 0 || handle.generation == self.generation
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    pub(crate) fn is_owned_by(&self, caller: &Credentials) -> bool {
        is_root(caller) || caller.uid == self.uid
    }

    /// The permissions that the mode gives the caller.
    fn access_by_mode(&self, caller: &Credentials) -> u32 {
        if is_root(caller) {
            let is_executable = self.is_dir() || self.mode & S_IXUGO != 0;
            if is_executable { MAY_READ | MAY_WRITE | MAY_EXEC } else { MAY_READ | MAY_WRITE }
        } else if caller.uid == self.uid {
            (self.mode & S_IRWXU) >> 6
        } else if is_in_group(caller, self.gid) {
            (self.mode & S_IRWXG) >> 3
        } else {
            self.mode & S_IRWXO
        }
    }

    fn permits(&self, db: &Database, caller: &Credentials, wanted: u32) -> Outcome<bool> {
        // Linux ignores an ACL whose mask is empty, and NFS has to agree with the mounts.
        if !self.is_owned_by(caller)
            && self.mode & S_IRWXG != 0
            && let Some(acl) = self.acl(db, AclKind::Access)?
        {
            return Ok(acl.permits(caller, self.gid, wanted));
        }
        Ok(self.access_by_mode(caller) & wanted == wanted)
    }

    /// The permissions that the caller has, each by itself.
    pub(crate) fn access(&self, db: &Database, caller: &Credentials) -> Outcome<u32> {
        let mut access = 0;
        for permission in [MAY_READ, MAY_WRITE, MAY_EXEC] {
            if self.permits(db, caller, permission)? {
                access |= permission;
            }
        }
        Ok(access)
    }

    /// Whoever may run a file has to read it.
    pub(crate) fn may_open(
        &self,
        db: &Database,
        caller: &Credentials,
        read: bool,
        write: bool,
    ) -> Outcome<bool> {
        let writing = if write { MAY_WRITE } else { 0 };
        if read {
            return Ok(self.permits(db, caller, writing | MAY_READ)?
                || self.permits(db, caller, writing | MAY_EXEC)?);
        }
        Ok(!write || self.permits(db, caller, MAY_WRITE)?)
    }

    pub(crate) fn require_access(&self, db: &Database, caller: &Credentials, wanted: u32) -> Outcome {
        require(self.permits(db, caller, wanted)?, Error::Denied)
    }

    pub(crate) fn require_regular(&self) -> Outcome {
        require(!self.is_dir(), Error::IsDirectory)?;
        require(self.kind == FileKind::File, Error::Invalid)
    }

    /// NFS does not say how a file was opened, so its owner may read it whatever the mode.
    pub(crate) fn require_readable_data(&self, db: &Database, caller: &Credentials) -> Outcome {
        self.require_regular()?;
        require(self.is_owned_by(caller) || self.may_open(db, caller, true, false)?, Error::Denied)
    }

    /// NFS does not say how a file was opened, so its owner may write it whatever the mode.
    pub(crate) fn require_writable_data(&self, db: &Database, caller: &Credentials) -> Outcome {
        self.require_regular()?;
        require(self.is_owned_by(caller) || self.permits(db, caller, MAY_WRITE)?, Error::Denied)
    }

    /// Refuses all but a directory with these permissions.
    pub(crate) fn require_directory(&self, db: &Database, caller: &Credentials, wanted: u32) -> Outcome {
        require(self.is_dir(), Error::NotDirectory)?;
        self.require_access(db, caller, wanted)
    }

    /// A program stops running as its owner or group when it is changed or given away.
    pub(crate) fn drop_privileges(&mut self) {
        if self.is_dir() {
            return;
        }

        self.mode &= !S_ISUID;
        if self.mode & S_IXGRP != 0 {
            self.mode &= !S_ISGID;
        }
    }

    /// Each change raises the ctime, whatever the clock says.
    pub(crate) fn update_ctime(&mut self, now: Time) {
        self.old_ctime = Some(self.ctime);
        self.ctime = now.max(Time(self.ctime.0.saturating_add(1)));
    }

    /// Sets the mtime, which also raises the ctime.
    pub(crate) fn update_mtime(&mut self, now: Time) {
        self.update_ctime(now);
        self.mtime = now;
    }

    pub(crate) fn record_write(&mut self, now: Time) {
        self.update_mtime(now);
        self.clear_verifier();
    }

    /// An exclusive creation that comes again must not succeed once the file has been changed.
    pub(crate) fn clear_verifier(&mut self) {
        if self.kind == FileKind::File {
            self.extra = 0;
        }
    }
}

impl State {
    pub(crate) fn find(&self, inode: Inode) -> Result<Option<InodeRow>> {
        if self.retention.is_hidden(inode) {
            return Ok(None);
        }

        if !self.is_cached(inode) {
            let sql = concat!("SELECT ", columns!(), " FROM inodes i WHERE id = ?");
            self.cached_inode.set(self.db.query_row(sql, [clamp_to_sql(inode.0)], InodeRow::read)?);
        }
        Ok(self.cached_inode.get())
    }

    fn is_cached(&self, inode: Inode) -> bool {
        self.cached_inode.get().is_some_and(|cached| cached.id == inode)
    }

    pub(crate) fn delete(&self, inode: Inode) -> Result {
        if self.is_cached(inode) {
            self.cached_inode.set(None);
        }
        self.db.execute("DELETE FROM inodes WHERE id = ?", [inode.0])?;
        Ok(())
    }

    /// Finds the file of a handle, or refuses the handle.
    pub(crate) fn resolve(&self, handle: Handle) -> Outcome<InodeRow> {
        let is_here = handle.image == self.identity.image && handle.snapshot == self.identity.snapshot;
        require(is_here, Error::CrossDevice)?;

        let file = self.find(handle.inode)?.ok_or(Error::Stale)?;
        require(file.has_generation_of(handle), Error::Stale)?;
        Ok(file)
    }

    pub(crate) fn store(&self, file: &InodeRow) -> Result {
        self.holds(!self.retention.is_hidden(file.id));
        self.holds(!file.is_dir() || file.links >= 2);
        self.holds(file.kind == FileKind::File || file.used == 0);

        if self.is_cached(file.id) {
            self.cached_inode.set(Some(*file));
        }
        self.note_changed(file);

        let sql = "INSERT INTO inodes VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16, NULL)
            ON CONFLICT DO UPDATE SET mode = ?4, links = ?5, uid = ?6, gid = ?7, size = ?8, used = ?9, atime = ?10, mtime = ?11,
                ctime = ?12, parent = ?13, cookie = ?14, tree = ?15, extra = ?16";
        let values = params![
            file.id.0,
            file.generation,
            file.kind as u32,
            file.extended_mode().0,
            file.links,
            file.uid,
            file.gid,
            file.size,
            file.used,
            file.atime.0,
            file.mtime.0,
            file.ctime.0,
            file.parent.0,
            file.cookie,
            file.tree,
            file.extra
        ];
        self.db.execute(sql, values)?;
        Ok(())
    }

    pub(crate) fn attr(&self, file: &InodeRow) -> Attr {
        let handle = Handle {
            image: self.identity.image,
            snapshot: self.identity.snapshot,
            inode: file.id,
            generation: file.generation,
        };
        let device = if is_device(file.kind) { unpack_device(file.extra) } else { (0, 0) };

        let mode = file.extended_mode().0;
        let InodeRow { kind, links, uid, gid, size, atime, mtime, ctime, .. } = *file;
        Attr { handle, kind, mode, links, uid, gid, size, used_bytes: file.used, device, atime, mtime, ctime }
    }

    pub(crate) fn reply(&self, file: &InodeRow, body: Body) -> Reply {
        Reply::new(self.attr(file), body)
    }

    /// The reply to a change.
    pub(crate) fn reply_after(&self, before: ChangeStamp, file: &InodeRow) -> Reply {
        Reply { before: Some(before), ..self.reply(file, Body::None) }
    }
}
