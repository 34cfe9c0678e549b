//! Setting attributes, and extended attributes.

use crate::Bug;
use crate::node::{Node, READ, SET_GID, WRITE, is_in_group, is_root};
use crate::state::{Outcome, STEP_ROWS, State, Step, require};
use files_protocol::*;
use volume::params;

/// Bytes in the values of one file's extended attributes.
const XATTRS_BYTES_MAX: usize = 256 << 10;

impl Node {
    fn may_set_uid(&self, who: &Credentials, uid: u32) -> bool {
        is_root(who) || self.is_owned_by(who) && uid == self.uid
    }

    fn may_set_gid(&self, who: &Credentials, gid: u32) -> bool {
        is_root(who) || self.is_owned_by(who) && (gid == self.gid || is_in_group(who, gid))
    }

    /// As `apply`, for a new file. Some NFS clients name an owner and a group unasked, so those that are not allowed are ignored.
    pub(crate) fn apply_at_creation(
        &mut self,
        who: &Credentials,
        changes: &Changes,
        now: Time,
    ) -> Outcome<()> {
        let uid = changes.uid.filter(|uid| self.may_set_uid(who, *uid));
        let gid = changes.gid.filter(|gid| self.may_set_gid(who, *gid));
        self.apply(who, &Changes { uid, gid, ..*changes }, now)
    }

    /// Takes all changes but that of the size, if the caller may make them.
    pub(crate) fn apply(&mut self, who: &Credentials, changes: &Changes, now: Time) -> Outcome<()> {
        let is_owner = self.is_owned_by(who);
        require(changes.uid.is_none_or(|uid| self.may_set_uid(who, uid)), Error::NotPermitted)?;
        require(changes.gid.is_none_or(|gid| self.may_set_gid(who, gid)), Error::NotPermitted)?;
        let times = [changes.atime, changes.mtime];
        let sets_time = times.iter().any(|when| matches!(when, Some(When::At(_))));
        // Linux clears these bits for a writer by a change of the mode.
        let mut plain = *self;
        plain.drop_privileges();
        let only_drops =
            |mode| mode & 0o7777 == plain.mode && plain.mode != self.mode && changes.size.is_some();
        require(is_owner || !sets_time && changes.mode.is_none_or(only_drops), Error::NotPermitted)?;
        if !is_owner && times.iter().any(Option::is_some) {
            self.allows(who, WRITE)?;
        }
        if !who.is_checked && (changes.uid.is_some() || changes.gid.is_some()) {
            self.drop_privileges();
        }
        (self.uid, self.gid) = (changes.uid.unwrap_or(self.uid), changes.gid.unwrap_or(self.gid));
        if let Some(mode) = changes.mode.filter(|_| self.kind != Kind::Symlink) {
            let keeps_group = is_root(who) || is_in_group(who, self.gid);
            self.mode = mode & 0o7777 & !if keeps_group { 0 } else { SET_GID };
        }
        let time = |when| if let When::At(time) = when { time } else { now };
        self.atime = changes.atime.map_or(self.atime, time);
        self.mtime = changes.mtime.map_or(self.mtime, time);
        Ok(())
    }
}

impl State {
    pub(crate) fn set_attr(&mut self, who: &Credentials, mut file: Node, changes: &Changes) -> Outcome<Step> {
        if self.is_being_written(file.id) && !self.bug(Bug::TruncateBesideWrites) {
            return Ok(Step::Later);
        }
        let (before, now) = (file.stamp(), self.time());
        let mut wanted = file;
        if let Some(size) = changes.size {
            file.regular()?.allows_io(who, WRITE)?;
            require(size <= FILE_BYTES_MAX, Error::TooLarge)?;
            wanted.mtime = if size == file.size { file.mtime } else { now };
        }
        wanted.apply(who, changes, now)?;
        self.check_transfer(&file, &wanted)?;
        if let Some(size) = changes.size {
            if !is_root(who) {
                wanted.drop_privileges();
            }
            if size <= file.size
                && let Some(cut) = self.release(&mut file, size..u64::MAX)?
            {
                file.size = file.size.min(cut);
                file.modified(now);
                self.store(&file)?;
                return Ok(Step::More);
            }
            (wanted.size, wanted.used) = (size, file.used);
        }
        if wanted.kind == Kind::File {
            wanted.extra = 0;
        }
        wanted.changed(now);
        self.transfer(&file, &wanted)?;
        self.cool(file.id)?;
        self.store(&wanted)?;
        Ok(Step::Done(self.reply_after(before, &wanted)))
    }

    pub(crate) fn read_link(&self, file: &Node) -> Outcome<Body> {
        require(file.kind == Kind::Symlink, Error::Invalid)?;
        let target = self.db.one("SELECT target FROM inodes WHERE id = ?", [file.id.0], |row| row.get(0))?;
        Ok(Body::Bytes(target.ok_or(Error::Stale)?))
    }

    fn xattr(&self, file: &Node, name: &[u8]) -> Outcome<Option<Vec<u8>>> {
        require(name.len() <= NAME_BYTES_MAX, Error::NameTooLong)?;
        require(!name.is_empty() && !name.contains(&0), Error::Invalid)?;
        let sql = "SELECT value FROM xattrs WHERE inode = ? AND name = ?";
        Ok(self.db.one(sql, params![file.id.0, name], |row| row.get(0))?)
    }

    pub(crate) fn get_xattr(&self, who: &Credentials, file: &Node, name: &[u8]) -> Outcome<Body> {
        file.allows(who, READ)?;
        Ok(Body::Bytes(self.xattr(file, name)?.ok_or(Error::NoAttribute)?))
    }

    pub(crate) fn list_xattrs(&self, file: &Node) -> Outcome<Body> {
        let sql = "SELECT name FROM xattrs WHERE inode = ? ORDER BY name";
        let names: Vec<Vec<u8>> = self.db.all(sql, [file.id.0], |row| row.get(0))?;
        Ok(Body::Bytes(names.into_iter().flat_map(|name| name.into_iter().chain([0])).collect()))
    }

    /// Without a value it is removed.
    pub(crate) fn set_xattr(
        &mut self,
        who: &Credentials,
        mut file: Node,
        (name, value): (&[u8], Option<&[u8]>),
        mode: XattrMode,
    ) -> Outcome<Reply> {
        file.allows(who, WRITE)?;
        let (exists, before) = (self.xattr(&file, name)?.is_some(), file.stamp());
        require(mode != XattrMode::Create || !exists, Error::Exists)?;
        require(mode != XattrMode::Replace || exists, Error::NoAttribute)?;
        self.db.run("DELETE FROM xattrs WHERE inode = ? AND name = ?", params![file.id.0, name])?;
        if let Some(value) = value {
            require(value.len() <= XATTR_BYTES_MAX, Error::TooLarge)?;
            self.db.run("INSERT INTO xattrs VALUES (?, ?, ?)", params![file.id.0, name, value])?;
            let sql = "SELECT count(*) <= ?2 AND sum(length(name) + 1) <= ?3 AND sum(length(value)) <= ?4 FROM xattrs WHERE inode = ?1";
            let fits =
                self.db.number(sql, params![file.id.0, STEP_ROWS, XATTR_BYTES_MAX, XATTRS_BYTES_MAX])?;
            require(fits == Some(1) && !self.limits.is_pool_full, Error::NoSpace)?;
        }
        file.changed(self.time());
        self.store(&file)?;
        Ok(self.reply_after(before, &file))
    }
}
