//! ACLs and set-ID bits.
//!
//! The kernel enforces ACLs. It drops its copy of one whenever it asks for the file's attributes, or is told that they are invalid.
//! It then asks for the ACL again, and those attributes tell whether the leader has one.

use super::env::MountEnv;
use super::errno::{Errno, KernelResult, errno};
use super::request::RequestContext;
use files_protocol::{
    ACL_BYTES_MAX, AclKind, Attr, AttrChanges, Credentials, ExtendedMode, Handle, Inode, Op, Time,
};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A mode is needed only until the end of its system call, so all are dropped when there are this many.
const RECENT_MODES_MAX: usize = 4096;

/// The newest mode and `ctime` that the kernel's requests have brought, by file id.
#[derive(Default)]
pub struct RecentModes(RefCell<BTreeMap<u64, (ExtendedMode, Time)>>);

impl RecentModes {
    pub fn observe(&self, attr: &Attr) {
        // This directory's `ctime` does not follow its permissions.
        if attr.handle.inode == Inode::SNAPSHOTS {
            return;
        }

        let mut modes = self.0.borrow_mut();
        if modes.get(&attr.handle.file_id()).is_some_and(|(_, ctime)| *ctime > attr.ctime) {
            return;
        }
        if modes.len() >= RECENT_MODES_MAX {
            modes.clear();
        }
        modes.insert(attr.handle.file_id(), (ExtendedMode(attr.mode), attr.ctime));
    }

    fn lacks_acl(&self, handle: Handle, kind: AclKind) -> bool {
        self.0.borrow().get(&handle.file_id()).is_some_and(|(mode, _)| !mode.has_acl(kind))
    }
}

impl<E: MountEnv> RequestContext<E> {
    pub async fn get_xattr(&self, name: Vec<u8>) -> KernelResult<Vec<u8>> {
        if AclKind::of_xattr(&name).is_some_and(|kind| self.client.recent_modes.lacks_acl(self.handle, kind))
        {
            return Err(Errno::NODATA);
        }
        self.call_for_bytes(Op::GetXattr { name }).await
    }

    /// Sets an ACL, or removes it if there is no value.
    pub async fn set_acl(&self, kind: AclKind, value: Option<Vec<u8>>) -> KernelResult<()> {
        if value.as_ref().is_some_and(|value| value.len() > ACL_BYTES_MAX) {
            return Err(Errno::TOOBIG);
        }

        let caller = Credentials {
            groups: self.client.env.supplementary_groups(self.thread),
            ..self.credentials.clone()
        };
        self.call_as(&caller, Op::SetAcl { kind, value }).await.map(drop).map_err(errno)
    }

    /// Clears the set-ID bits of a file whose data an unprivileged caller has changed.
    pub async fn drop_privileges(&self, attr: &Attr) -> KernelResult<()> {
        if self.without_privileges(attr).is_some() {
            self.update_attr(|attr| self.without_privileges(attr)).await?;
        }
        Ok(())
    }

    fn without_privileges(&self, attr: &Attr) -> Option<AttrChanges> {
        let old_mode = ExtendedMode(attr.mode).full();
        let mut mode = old_mode & !libc::S_ISUID;

        // As in Linux, a member of the group keeps set-group-ID on a file that the group may not execute.
        let is_member = || {
            self.credentials.gid == attr.gid
                || self.client.env.supplementary_groups(self.thread).contains(&attr.gid)
        };
        if mode & libc::S_ISGID != 0 && (mode & libc::S_IXGRP != 0 || !is_member()) {
            mode &= !libc::S_ISGID;
        }

        (mode != old_mode).then_some(AttrChanges { mode: Some(mode), ..AttrChanges::default() })
    }
}
