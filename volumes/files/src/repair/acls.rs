//! Makes inodes and their ACLs agree. The loss of an ACL gives nobody more access.

use super::{Node, Origin, Repair};
use crate::acl::Acl;
use crate::inode::{InodeRow, S_IRWXU, S_IRWXUGO, columns};
use crate::{ACL_FORMAT, CONTENTS};
use files_protocol::AclKind;
use volume::{Result, params};

impl Repair<'_> {
    /// Whether a row of `xattrs` is an ACL that its inode does not have, or is about to lose together with its owner.
    pub(super) fn is_stray_acl(&self, node: Node, name: &[u8]) -> Result<bool> {
        let Some(kind) = AclKind::of_xattr(name) else { return Ok(false) };
        Ok(node.origin != Origin::Intact || self.load(node.id)?.is_none_or(|file| !file.has_acl(kind)))
    }

    pub(super) fn reconcile_acls(&mut self) -> Result {
        let mut last = 0;
        let mut restricted = 0_u64;
        while let Some(mut file) = self.next_with_acl(last)? {
            last = file.id.0;
            self.rebuild.db().require_format(&CONTENTS, ACL_FORMAT)?;
            if self.replace_lost_acls(&mut file)? {
                restricted += 1;
                self.store_permissions(&file)?;
            }
            self.rebuild.pace()?;
        }

        if restricted > 0 {
            self.note(format!(
                "ACLs are lost on {restricted} of the files and directories, which now allow less than before: set them again"
            ));
        }
        Ok(())
    }

    fn next_with_acl(&self, after: u64) -> Result<Option<InodeRow>> {
        let sql =
            concat!("SELECT ", columns!(), " FROM inodes i WHERE id > ? AND mode & ? ORDER BY id LIMIT 1");
        let flags = AclKind::Access.flag() | AclKind::Default.flag();
        self.rebuild.db().query_row(sql, params![after, flags], InodeRow::read)
    }

    /// Returns whether any was lost. An ACL that disagrees with the mode is of another time, and counts as lost.
    fn replace_lost_acls(&self, file: &mut InodeRow) -> Result<bool> {
        let db = self.rebuild.db();
        let mode = file.extended_mode();
        let agrees = |acl: Acl| acl.mode() == mode.full() & S_IRWXUGO && acl.withheld() == mode.withheld();

        let lacks_access =
            file.has_acl(AclKind::Access) && !file.find_acl(&db, AclKind::Access)?.is_some_and(agrees);
        if lacks_access {
            file.replace_acl(&db, AclKind::Access, Some(&Acl::minimal(mode.fallback())))?;
        }

        // Without a default ACL the umask would decide, which may allow more.
        let lacks_default = file.has_acl(AclKind::Default) && file.find_acl(&db, AclKind::Default)?.is_none();
        if lacks_default {
            file.replace_acl(&db, AclKind::Default, Some(&Acl::minimal(S_IRWXU)))?;
        }
        Ok(lacks_access || lacks_default)
    }

    /// Works like `chmod 700`, so that another `chmod` puts the ACL in force again.
    pub(super) fn restrict_to_owner(&self, mut file: InodeRow) -> Result {
        file.mode = S_IRWXU;
        let acl = file.find_acl(&self.rebuild.db(), AclKind::Access)?.map(|acl| acl.with_mode(S_IRWXU));
        file.replace_acl(&self.rebuild.db(), AclKind::Access, acl.as_ref())?;
        self.store_permissions(&file)
    }

    fn store_permissions(&self, file: &InodeRow) -> Result {
        let sql = "UPDATE inodes SET uid = ?, mode = ?, ctime = max(ctime + 1, ?) WHERE id = ?";
        self.rebuild
            .execute(sql, params![file.uid, file.extended_mode().0, self.rebuild.now().0, file.id.0])?;
        Ok(())
    }
}
