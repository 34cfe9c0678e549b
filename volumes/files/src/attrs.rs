//! Setting attributes, and extended attributes.

use crate::Bug;
use crate::inode::{InodeRow, MAY_READ, MAY_WRITE, S_IALLUGO, S_ISGID, is_in_group, is_root};
use crate::state::{Outcome, Progress, STEP_ROWS, State};
use files_protocol::{
    AclKind, AttrChanges, Body, Credentials, Error, FILE_BYTES_MAX, FileKind, Inode, NAME_BYTES_MAX, Reply,
    SetTime, Time, XATTR_BYTES_MAX, XattrMode,
};
use volume::{Database, params, require};

/// The most bytes in the values of all extended attributes of one file.
const XATTRS_BYTES_MAX: usize = 256 << 10;

fn resolve_time(when: SetTime, now: Time) -> Time {
    match when {
        SetTime::Now => now,
        SetTime::At(time) => time,
    }
}

impl InodeRow {
    fn may_set_uid(&self, caller: &Credentials, uid: u32) -> bool {
        is_root(caller) || (self.is_owned_by(caller) && uid == self.uid)
    }

    fn may_set_gid(&self, caller: &Credentials, gid: u32) -> bool {
        is_root(caller) || (self.is_owned_by(caller) && (gid == self.gid || is_in_group(caller, gid)))
    }

    /// Applies changes to a new file. Some NFS clients name an owner and a group unasked, so those that are not allowed are ignored.
    pub(crate) fn apply_at_creation(
        &mut self,
        db: &Database,
        caller: &Credentials,
        changes: &AttrChanges,
        now: Time,
    ) -> Outcome {
        let uid = changes.uid.filter(|uid| self.may_set_uid(caller, *uid));
        let gid = changes.gid.filter(|gid| self.may_set_gid(caller, *gid));
        self.apply(db, caller, &AttrChanges { uid, gid, ..*changes }, now)
    }

    fn check_changes(&self, db: &Database, caller: &Credentials, changes: &AttrChanges) -> Outcome {
        require(changes.uid.is_none_or(|uid| self.may_set_uid(caller, uid)), Error::NotPermitted)?;
        require(changes.gid.is_none_or(|gid| self.may_set_gid(caller, gid)), Error::NotPermitted)?;
        if self.is_owned_by(caller) {
            return Ok(());
        }

        if let Some(mode) = changes.mode {
            // When a writer truncates a file, Linux clears its set-ID bits by a change of the mode.
            let mut unprivileged = *self;
            unprivileged.drop_privileges();
            let only_drops_privileges =
                mode & S_IALLUGO == unprivileged.mode && unprivileged.mode != self.mode;
            require(only_drops_privileges && changes.size.is_some(), Error::NotPermitted)?;
        }

        // A writer may set the times to now, and only the owner to anything else.
        let times = [changes.atime, changes.mtime];
        require(!times.iter().any(|when| matches!(when, Some(SetTime::At(_)))), Error::NotPermitted)?;
        if times.iter().any(Option::is_some) {
            self.require_access(db, caller, MAY_WRITE)?;
        }
        Ok(())
    }

    /// Applies all changes but that of the size, if the caller may make them.
    fn apply(&mut self, db: &Database, caller: &Credentials, changes: &AttrChanges, now: Time) -> Outcome {
        self.check_changes(db, caller, changes)?;

        if !caller.is_kernel_checked && (changes.uid.is_some() || changes.gid.is_some()) {
            self.drop_privileges();
        }
        self.uid = changes.uid.unwrap_or(self.uid);
        self.gid = changes.gid.unwrap_or(self.gid);

        if let Some(mode) = changes.mode
            && self.kind != FileKind::Symlink
        {
            self.mode = mode & S_IALLUGO;
            if !is_root(caller) && !is_in_group(caller, self.gid) {
                self.mode &= !S_ISGID;
            }
        }

        if let Some(when) = changes.atime {
            self.atime = resolve_time(when, now);
        }
        if let Some(when) = changes.mtime {
            self.mtime = resolve_time(when, now);
        }
        Ok(())
    }
}

impl State {
    pub(crate) fn set_attr(
        &mut self,
        caller: &Credentials,
        mut file: InodeRow,
        changes: &AttrChanges,
    ) -> Outcome<Progress> {
        let mut must_wait = self.is_being_written(file.id);
        if self.planted.has(Bug::TruncateBesideWrites) {
            must_wait = false;
        }
        if must_wait {
            return Ok(Progress::Blocked);
        }

        let before = file.stamp();
        let now = self.next_timestamp();
        let mut updated = file;
        if let Some(size) = changes.size {
            file.require_writable_data(&self.db, caller)?;
            require(size <= FILE_BYTES_MAX, Error::TooLarge)?;
            if size != file.size {
                updated.mtime = now;
            }
        }
        updated.apply(&self.db, caller, changes, now)?;
        self.check_transfer(&file, &updated)?;

        if let Some(size) = changes.size {
            // A long truncation shrinks the file in steps. The other changes come with the last step.
            if size <= file.size
                && let Some(stopped_at) = self.truncate_step(&mut file, size)?
            {
                file.size = file.size.min(stopped_at);
                file.update_mtime(now);
                self.store(&file)?;
                return Ok(Progress::Partial);
            }

            updated.size = size;
            updated.used = file.used;
            if !is_root(caller) {
                updated.drop_privileges();
            }
        }

        if changes.mode.is_some() {
            self.chmod_acl(&mut updated)?;
        }

        updated.clear_verifier();
        updated.update_ctime(now);
        self.transfer(&file, &updated)?;
        self.unmark_hot(file.id)?;
        self.store(&updated)?;
        Ok(Progress::Done(self.reply_after(before, &updated)))
    }

    pub(crate) fn read_link(&self, file: &InodeRow) -> Outcome<Body> {
        require(file.kind == FileKind::Symlink, Error::Invalid)?;
        let target =
            self.db.query_row("SELECT target FROM inodes WHERE id = ?", [file.id.0], |row| row.get(0))?;
        Ok(Body::Bytes(target.ok_or(Error::Stale)?))
    }

    fn xattr(&self, file: &InodeRow, name: &[u8]) -> Outcome<Option<Vec<u8>>> {
        require(name.len() <= NAME_BYTES_MAX, Error::NameTooLong)?;
        require(!name.is_empty() && !name.contains(&0), Error::Invalid)?;

        let sql = "SELECT value FROM xattrs WHERE inode = ? AND name = ?";
        Ok(self.db.query_row(sql, params![file.id.0, name], |row| row.get(0))?)
    }

    pub(crate) fn get_xattr(&self, caller: &Credentials, file: &InodeRow, name: &[u8]) -> Outcome<Body> {
        if let Some(kind) = AclKind::of_xattr(name) {
            return Ok(Body::Bytes(file.acl(&self.db, kind)?.ok_or(Error::NoAttribute)?.encode()));
        }

        file.require_access(&self.db, caller, MAY_READ)?;
        Ok(Body::Bytes(self.xattr(file, name)?.ok_or(Error::NoAttribute)?))
    }

    /// This is false if a lost page leaves it open.
    pub(crate) fn lacks_xattrs(&self, inode: Inode) -> volume::Result<bool> {
        let sql = "SELECT 1 FROM xattrs WHERE inode = ? LIMIT 1";
        Ok(self.db.attempt(|| self.db.query_u64(sql, [inode.0]))? == Some(None))
    }

    pub(crate) fn list_xattrs(&self, file: &InodeRow) -> Outcome<Body> {
        let sql = "SELECT name FROM xattrs WHERE inode = ? ORDER BY name";
        let names: Vec<Vec<u8>> = self.db.query_all(sql, [file.id.0], |row| row.get(0))?;

        let mut list = Vec::new();
        for name in names.into_iter().filter(|name| AclKind::of_xattr(name).is_none()) {
            list.extend(name);
            list.push(0);
        }
        Ok(Body::Bytes(list))
    }

    /// Sets an extended attribute, or removes it if there is no value.
    pub(crate) fn set_xattr(
        &mut self,
        caller: &Credentials,
        mut file: InodeRow,
        name: &[u8],
        value: Option<&[u8]>,
        mode: XattrMode,
    ) -> Outcome<Reply> {
        file.require_access(&self.db, caller, MAY_WRITE)?;
        let exists = self.xattr(&file, name)?.is_some();
        match mode {
            XattrMode::Any => {}
            XattrMode::Create => require(!exists, Error::Exists)?,
            XattrMode::Replace => require(exists, Error::NoAttribute)?,
        }

        // Only `Op::SetAcl` changes an ACL, since that checks the owner and keeps the mode in line.
        require(AclKind::of_xattr(name).is_none(), Error::Unsupported)?;

        self.db.execute("DELETE FROM xattrs WHERE inode = ? AND name = ?", params![file.id.0, name])?;
        if let Some(value) = value {
            self.insert_xattr(&file, name, value)?;
        }

        let before = file.stamp();
        file.update_ctime(self.next_timestamp());
        self.store(&file)?;
        Ok(self.reply_after(before, &file))
    }

    /// The limits are checked with the new row in place. A refusal rolls it back.
    fn insert_xattr(&self, file: &InodeRow, name: &[u8], value: &[u8]) -> Outcome {
        require(value.len() <= XATTR_BYTES_MAX, Error::TooLarge)?;
        self.db.execute("INSERT INTO xattrs VALUES (?, ?, ?)", params![file.id.0, name, value])?;

        let sql = "SELECT count(*) <= ?2 AND sum(length(name) + 1) <= ?3 AND sum(length(value)) <= ?4 FROM xattrs WHERE inode = ?1";
        let fits =
            self.db.query_u64(sql, params![file.id.0, STEP_ROWS, XATTR_BYTES_MAX, XATTRS_BYTES_MAX])?;
        require(fits == Some(1) && !self.limits.is_pool_full, Error::NoSpace)
    }
}
