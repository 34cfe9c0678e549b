//! Extended attributes (RFC 8276). Clients reach only the namespace `user`, and leave its prefix out of the names.

use super::Compound;
use super::names::ChangeInfo;
use crate::caller::{ACCESS_MODIFY, ACCESS_READ, checked_name};
use crate::rpc::ROOT;
use crate::xdr::{Reader, WORD_BYTES, Writer};
use crate::{Host, SMALL_REPLY_BYTES, Status};
use files_protocol::{Attr, Body, FileKind, Op, XATTR_BYTES_MAX, XattrMode};

const USER_PREFIX: &[u8] = b"user.";
const S_ISVTX: u32 = 0o1000;

const ACCESS4_XAREAD: u32 = 0x40;
const ACCESS4_XAWRITE: u32 = 0x80;
const ACCESS4_XALIST: u32 = 0x100;

// enum setxattr_option4
const SETXATTR4_EITHER: u32 = 0;
const SETXATTR4_CREATE: u32 = 1;
const SETXATTR4_REPLACE: u32 = 2;

/// The size of a `LISTXATTRS4resok` without names.
const EMPTY_LIST_BYTES: usize = 16;

/// Adds the bits for extended attributes that follow from a file's other `ACCESS_*` bits. Anybody may list the names.
pub(super) fn with_xattr_access(mut access: u32) -> u32 {
    if access & ACCESS_READ != 0 {
        access |= ACCESS4_XAREAD;
    }
    if access & ACCESS_MODIFY != 0 {
        access |= ACCESS4_XAWRITE;
    }
    access | ACCESS4_XALIST
}

/// Reads an `xattrkey4`, and returns the name under which it is stored.
fn read_key(args: &mut Reader<'_>) -> Result<Vec<u8>, Status> {
    let key = checked_name(args.bytes()?)?;
    if key.is_empty() {
        return Err(Status::INVAL);
    }
    checked_name(&[USER_PREFIX, &key].concat())
}

/// These operations look up no file, so only the attribute can be missing.
fn xattr_status(status: Status) -> Status {
    if status == Status::NOENT { Status::NOXATTR } else { status }
}

/// The rules of xattr(7) for the namespace `user`. The leader checks the permission to write.
fn may_change_xattrs(attr: &Attr, uid: u32) -> bool {
    match attr.kind {
        FileKind::File => true,
        FileKind::Directory => attr.mode & S_ISVTX == 0 || uid == attr.uid || uid == ROOT,
        _ => false,
    }
}

/// Writes a `LISTXATTRS4resok` of at most `max_bytes`. A cookie is the number of keys that came before.
fn write_page(keys: &[&[u8]], cookie: u64, max_bytes: usize, out: &mut Writer) -> Result<(), Status> {
    let remaining = keys.get(cookie as usize..).unwrap_or_default();
    let mut room = max_bytes.checked_sub(EMPTY_LIST_BYTES).ok_or(Status::TOOSMALL)?;

    let mut count = 0;
    for key in remaining {
        let Some(left) = room.checked_sub(WORD_BYTES + key.len().next_multiple_of(WORD_BYTES)) else { break };
        room = left;
        count += 1;
    }

    let eof = count == remaining.len();
    if count == 0 && !eof {
        return Err(Status::TOOSMALL);
    }

    out.u64(cookie + count as u64).u32(count as u32);
    for key in remaining.iter().take(count) {
        out.bytes(key);
    }
    out.bool(eof);
    Ok(())
}

impl<H: Host> Compound<'_, H> {
    pub(super) async fn getxattr(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let name = read_key(args)?;
        let file = self.current_file_or(Status::NOXATTR)?;

        let reply = self.call(file, Op::GetXattr { name }).await.map_err(xattr_status)?;
        let Body::Bytes(value) = reply.body else { return Err(Status::SERVERFAULT) };
        out.bytes(&value);
        Ok(())
    }

    pub(super) async fn listxattrs(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let cookie = args.u64()?;
        let max_bytes = (args.u32()? as usize).min(SMALL_REPLY_BYTES);
        let Some(file) = self.require_current()?.file else { return write_page(&[], cookie, max_bytes, out) };

        let reply = self.call(file, Op::ListXattrs).await?;
        let Body::Bytes(list) = reply.body else { return Err(Status::SERVERFAULT) };

        let names = list.split(|byte| *byte == 0);
        let keys = names.filter_map(|name| name.strip_prefix(USER_PREFIX)).filter(|key| !key.is_empty());
        write_page(&Vec::from_iter(keys), cookie, max_bytes, out)
    }

    pub(super) async fn setxattr(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let mode = match args.u32()? {
            SETXATTR4_EITHER => XattrMode::Any,
            SETXATTR4_CREATE => XattrMode::Create,
            SETXATTR4_REPLACE => XattrMode::Replace,
            _ => return Err(Status::INVAL),
        };
        let name = read_key(args)?;
        let value = args.bytes()?;
        if value.len() > XATTR_BYTES_MAX {
            return Err(Status::XATTR2BIG);
        }

        self.change_xattr(Op::SetXattr { name, value: value.to_vec(), mode }, out).await
    }

    pub(super) async fn removexattr(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let name = read_key(args)?;
        self.change_xattr(Op::RemoveXattr { name }, out).await
    }

    async fn change_xattr(&mut self, op: Op, out: &mut Writer) -> Result<(), Status> {
        let mut target = self.ensure_lease(self.current_file_or(Status::ROFS)?).await?;
        if self.dead_session.is_none()
            && !may_change_xattrs(&self.fetch_attr().await?, target.fs.credentials.uid)
        {
            return Err(Status::PERM);
        }

        let reply = self.call_leased(&mut target, op).await.map_err(xattr_status)?;
        ChangeInfo::new(reply.before, &reply.attr).write(out);
        self.cache_attr(reply.attr);
        Ok(())
    }
}
