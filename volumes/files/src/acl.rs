//! POSIX ACLs: how they are stored, set and inherited.
//!
//! An ACL is a row of `xattrs`. The invariants:
//!
//! - The inode's [`ExtendedMode`] says which ACLs it has. So other files cost no query, and a lost ACL is noticed.
//! - An access ACL is stored only if it is extended, and it agrees with the mode.
//! - A volume that has ever had an ACL requires `ACL_FORMAT`, which keeps out the leaders that would not enforce it.

mod entries;

pub(crate) use entries::Acl;

use crate::inode::{InodeRow, S_IRWXUGO, S_ISGID, is_in_group};
use crate::state::{Outcome, State};
use crate::{ACL_FORMAT, CONTENTS};
use files_protocol::{AclKind, Body, Credentials, Error, ExtendedMode, FileKind, Reply};
use volume::{Database, Result, params, require};

impl InodeRow {
    pub(crate) fn has_acl(&self, kind: AclKind) -> bool {
        self.acl_summary.has_acl(kind)
    }

    pub(crate) fn extended_mode(&self) -> ExtendedMode {
        self.acl_summary.with_mode(self.mode, self.acl_summary.withheld())
    }

    /// Returns nothing if the file has no such ACL, or has lost it.
    pub(crate) fn find_acl(&self, db: &Database, kind: AclKind) -> Result<Option<Acl>> {
        if !self.has_acl(kind) {
            return Ok(None);
        }

        let sql = "SELECT value FROM xattrs WHERE inode = ? AND name = ?";
        let value: Option<Vec<u8>> =
            db.query_row(sql, params![self.id.0, kind.xattr_name()], |row| row.get(0))?;
        Ok(value.and_then(|value| Acl::decode(&value).ok()))
    }

    /// Like `find_acl`, but a lost ACL is an error.
    pub(crate) fn acl(&self, db: &Database, kind: AclKind) -> Outcome<Option<Acl>> {
        let acl = self.find_acl(db, kind)?;
        require(acl.is_some() == self.has_acl(kind), Error::Io)?;
        Ok(acl)
    }

    /// Sets or removes an ACL. An access ACL also sets the mode. The caller stores the file.
    pub(crate) fn replace_acl(&mut self, db: &Database, kind: AclKind, acl: Option<&Acl>) -> Result {
        if kind == AclKind::Access {
            self.mode = acl.map_or(self.mode, |acl| (self.mode & !S_IRWXUGO) | acl.mode());
            self.acl_summary = self.acl_summary.with_mode(self.mode, acl.map_or(0, Acl::withheld));
        }

        let stored = acl.filter(|acl| needs_row(kind, acl));
        let name = kind.xattr_name();
        if let Some(acl) = stored {
            let sql = "INSERT INTO xattrs VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET value = ?3";
            db.execute(sql, params![self.id.0, name, acl.encode()])?;
        } else if self.has_acl(kind) {
            db.execute("DELETE FROM xattrs WHERE inode = ? AND name = ?", params![self.id.0, name])?;
        }

        self.acl_summary = self.acl_summary.with_acl(kind, stored.is_some());
        Ok(())
    }
}

fn needs_row(kind: AclKind, acl: &Acl) -> bool {
    kind == AclKind::Default || acl.is_extended()
}

/// Turns the extended modes of a reply into plain ones, for a caller whose permissions the leader checks.
pub(crate) fn use_plain_modes(reply: &mut Reply) {
    let entries = match &mut reply.body {
        Body::Entries { entries, .. } => entries.as_mut_slice(),
        _ => &mut [],
    };
    let listed = entries.iter_mut().map(|entry| &mut entry.attr);
    let target = reply.target.as_mut().map(|(_, attr)| attr);

    for attr in listed.chain([&mut reply.attr]).chain(&mut reply.child).chain(target) {
        attr.mode = ExtendedMode(attr.mode).full();
    }
}

impl State {
    pub(crate) fn set_acl(
        &mut self,
        caller: &Credentials,
        mut file: InodeRow,
        kind: AclKind,
        value: Option<&[u8]>,
    ) -> Outcome<Reply> {
        let acl = value.map(Acl::decode).transpose()?;
        require(file.kind != FileKind::Symlink, Error::Unsupported)?;
        require(kind == AclKind::Access || file.is_dir() || acl.is_none(), Error::Denied)?;
        require(file.is_owned_by(caller), Error::NotPermitted)?;

        if !file.has_acl(kind) && acl.as_ref().is_some_and(|acl| needs_row(kind, acl)) {
            require(!self.limits.is_pool_full, Error::NoSpace)?;
            self.db.require_format(&CONTENTS, ACL_FORMAT)?;
        }

        // This is the rule of `chmod`. Here the kernel of a mount does not apply it.
        if kind == AclKind::Access && acl.is_some() && caller.uid != 0 && !is_in_group(caller, file.gid) {
            file.mode &= !S_ISGID;
        }

        let before = file.stamp();
        file.replace_acl(&self.db, kind, acl.as_ref())?;
        file.update_ctime(self.next_timestamp());
        self.store(&file)?;
        Ok(self.reply_after(before, &file))
    }

    /// Makes the access ACL follow a change of the mode. The caller stores the file.
    pub(crate) fn chmod_acl(&self, file: &mut InodeRow) -> Outcome {
        if let Some(acl) = file.acl(&self.db, AclKind::Access)? {
            file.replace_acl(&self.db, AclKind::Access, Some(&acl.with_mode(file.mode)))?;
        }
        Ok(())
    }

    /// Gives a new file its directory's default ACL, which takes the place of the umask. The caller stores the file.
    pub(crate) fn inherit_acls(
        &self,
        dir: &InodeRow,
        file: &mut InodeRow,
        requested: ExtendedMode,
    ) -> Outcome {
        if file.kind == FileKind::Symlink {
            return Ok(());
        }
        let Some(default) = dir.acl(&self.db, AclKind::Default)? else { return Ok(()) };

        if file.is_dir() {
            file.replace_acl(&self.db, AclKind::Default, Some(&default))?;
        }

        let mode = (file.mode | requested.withheld()) & default.mode();
        Ok(file.replace_acl(&self.db, AclKind::Access, Some(&default.with_mode(mode)))?)
    }
}
