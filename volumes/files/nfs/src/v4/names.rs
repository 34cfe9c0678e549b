//! The namespace: filehandles, lookups and listings, and creating, linking, renaming and removing entries.

use super::attr::{
    Bitmap, FILEHANDLE, mount_point_id, read_attr_request, read_new_attrs, synthetic_directory,
};
use super::xattr::with_xattr_access;
use super::{Compound, FileContext, MinorVersion, NFS4_FHSIZE, operation};
use crate::caller::{ACCESS_LOOKUP, ACCESS_READ, checked_name, checked_target, new_file, supported_access};
use crate::v3::{COOKIE_VERIFIER, DOT_COOKIE, DOT_DOT_COOKIE};
use crate::xdr::{Reader, Writer};
use crate::{Host, SMALL_REPLY_BYTES, Status, handle, rpc};
use files_protocol::{
    Attr, Body, ChangeStamp, Create, ENTRIES_MAX, Entry, FileKind, Handle, Op, RemoveMode, RenameMode,
    SpaceUsage, Time,
};

// enum secinfo_style4
const SECINFO_STYLE4_CURRENT_FH: u32 = 0;
const SECINFO_STYLE4_PARENT: u32 = 1;

/// The size of a `READDIR4resok` without entries.
const EMPTY_LISTING_BYTES: usize = 16;
/// The size of an `entry4` with a name of 12 bytes, without its attributes.
const USUAL_ENTRY_BYTES: usize = 28;

pub(super) fn read_name(args: &mut Reader<'_>) -> Result<Vec<u8>, Status> {
    let name = args.bytes()?;
    if name.is_empty() {
        return Err(Status::INVAL);
    }
    if matches!(name, b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
        return Err(Status::BADNAME);
    }
    checked_name(name)
}

/// A `change_info4`: a file's `ctime` before and after an operation.
#[derive(Default)]
pub(super) struct ChangeInfo {
    /// It is certain that no other change lies between the two.
    pub(super) atomic: bool,
    pub(super) before: Time,
    pub(super) after: Time,
}

impl ChangeInfo {
    pub(super) fn new(before: Option<ChangeStamp>, after: &Attr) -> Self {
        Self {
            atomic: before.is_some(),
            before: before.map_or(after.ctime, |stamp| stamp.ctime),
            after: after.ctime,
        }
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.bool(self.atomic).u64(self.before.0 as u64).u64(self.after.0 as u64);
    }
}

impl<H: Host> Compound<'_, H> {
    /// The saved file of a LINK or RENAME, which must be in the same export as the current directory.
    fn in_same_export(&self, saved: FileContext, directory: Handle) -> Result<Handle, Status> {
        let is_same_export = self.saved_format.export_id() == self.caller.handle_format.get().export_id();
        match saved.file {
            Some(file) if file.image == directory.image && is_same_export => Ok(file),
            _ => Err(Status::XDEV),
        }
    }

    pub(super) fn putfh(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let bytes = args.bytes_up_to(NFS4_FHSIZE)?;
        if bytes == handle::PSEUDO_ROOT {
            return self.putrootfh();
        }

        let file = self.caller.accept_handle(bytes)?;
        self.caller.check_export(file.image)?;
        self.current = Some(FileContext::from_handle(file));
        Ok(())
    }

    pub(super) fn putrootfh(&mut self) -> Result<(), Status> {
        self.current = Some(FileContext::PSEUDO_ROOT);
        Ok(())
    }

    pub(super) fn getfh(&self, out: &mut Writer) -> Result<(), Status> {
        match self.require_current()?.file {
            Some(file) => out.file_handle(file, self.caller.handle_format.get()),
            None => out.bytes(handle::PSEUDO_ROOT),
        };
        Ok(())
    }

    pub(super) fn savefh(&mut self) -> Result<(), Status> {
        // The attributes may be out of date by the time the filehandle is restored.
        self.saved = Some(FileContext { attr: None, ..self.require_current()? });
        self.saved_format = self.caller.handle_format.get();
        Ok(())
    }

    pub(super) fn restorefh(&mut self) -> Result<(), Status> {
        self.current = Some(self.require_saved()?);
        self.caller.handle_format.set(self.saved_format);
        Ok(())
    }

    /// Makes an entry of the current directory the current file. Returns the directory's `ctime`.
    pub(super) async fn walk(&mut self, name: Vec<u8>) -> Result<Time, Status> {
        let Some(directory) = self.require_current()?.file else {
            self.enter_file_system(&name)?;
            return Ok(Time(0));
        };

        let reply = match self.call(directory, Op::Lookup { name }).await {
            Ok(reply) => reply,
            Err(Status::NOTDIR) if self.fetch_attr().await?.kind == FileKind::Symlink => {
                return Err(Status::SYMLINK);
            }
            Err(status) => return Err(status),
        };

        let child = reply.child.ok_or(Status::SERVERFAULT)?;
        self.current = Some(FileContext::from_attr(child));
        Ok(reply.attr.ctime)
    }

    /// Crosses from the pseudo root to the root of a file system, as a client does when it mounts.
    fn enter_file_system(&mut self, name: &[u8]) -> Result<(), Status> {
        let root = self.caller.root(name)?;
        self.caller.authorize_without_leader(root)?;

        self.current = Some(FileContext::from_handle(root));
        Ok(())
    }

    pub(super) async fn lookup(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        self.require_current()?;
        self.walk(read_name(args)?).await?;
        Ok(())
    }

    pub(super) async fn lookup_parent(&mut self) -> Result<(), Status> {
        let directory = self.current_file_or(Status::NOENT)?;
        if directory == Handle::root(directory.image) {
            return self.putrootfh();
        }

        self.walk(b"..".to_vec()).await?;
        // An exported directory has no parent for its clients.
        if self.require_current()?.file == Some(directory) {
            return Err(Status::NOENT);
        }
        Ok(())
    }

    /// SECINFO and SECINFO_NO_NAME. All files have the same flavors, but the file has to exist.
    pub(super) async fn secinfo(
        &mut self,
        opcode: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        if opcode == operation::SECINFO {
            self.lookup(args).await?;
        } else {
            match args.u32()? {
                SECINFO_STYLE4_CURRENT_FH => {
                    self.require_current()?;
                }
                SECINFO_STYLE4_PARENT => self.lookup_parent().await?,
                _ => return Err(Status::BADXDR),
            }
        }

        // Both operations consume the current filehandle.
        self.current = None;
        rpc::write_auth_flavors(out);
        Ok(())
    }

    pub(super) async fn access(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let requested = args.u32()?;
        let minor = self.minor;
        let answer = |bits| match minor {
            MinorVersion::V1 => requested & bits,
            MinorVersion::V2 => requested & with_xattr_access(bits),
        };

        let Some(file) = self.require_current()?.file else {
            out.u32(answer(supported_access(FileKind::Directory))).u32(answer(ACCESS_READ | ACCESS_LOOKUP));
            return Ok(());
        };

        let target = self.ensure_lease(file).await?;
        let access = self.handle_expiry(&target, target.fs.access(file).await)?;
        self.cache_attr(access.attr);
        out.u32(answer(supported_access(access.attr.kind))).u32(answer(access.granted));
        Ok(())
    }

    pub(super) async fn readlink(&mut self, out: &mut Writer) -> Result<(), Status> {
        let link = self.current_file_or(Status::WRONG_TYPE)?;
        let reply = self.call(link, Op::ReadLink).await?;

        let Body::Bytes(target) = reply.body else { return Err(Status::SERVERFAULT) };
        out.bytes(&target);
        Ok(())
    }

    pub(super) async fn readdir(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let cookie = args.u64()?;
        let _cookie_verifier = args.u64()?;
        let _dircount = args.u32()?;
        let max_bytes = (args.u32()? as usize).min(SMALL_REPLY_BYTES);
        let mut requested = read_attr_request(args, self.minor)?;

        let space = self.fetch_space(requested).await?;
        if matches!(cookie, DOT_COOKIE | DOT_DOT_COOKIE) {
            return Err(Status::BAD_COOKIE);
        }
        if max_bytes < EMPTY_LISTING_BYTES {
            return Err(Status::TOOSMALL);
        }

        // The handle of an exported directory comes only from a lookup.
        if self.caller.handle_format.get() == handle::HandleFormat::Pseudo {
            requested &= !(1 << FILEHANDLE);
        }

        let listing = match self.require_current()?.file {
            Some(directory) => {
                let entry_bytes = self.usual_entry_bytes(directory, requested, &space);
                let limit = ((max_bytes / entry_bytes) as u32).clamp(1, ENTRIES_MAX);
                self.call(directory, Op::List { cookie, limit }).await?.body
            }
            None => {
                // The format of a root's handle depends on how that file system is exported. Clients then look the name up.
                requested &= !(1 << FILEHANDLE);
                Body::Entries { entries: self.pseudo_root_entries(cookie)?, is_end: true }
            }
        };
        let Body::Entries { entries, is_end } = listing else { return Err(Status::SERVERFAULT) };

        let size_limit = out.size() + max_bytes;
        out.u64(COOKIE_VERIFIER);
        out.dirlist(&entries, is_end, size_limit, |out, entry| {
            out.u64(entry.cookie).bytes(&entry.name).fattr4(requested, self.attr_source(&entry.attr, &space));
        })
    }

    /// Estimates the size of an entry with these attributes, which decides how many entries the leader is asked for.
    fn usual_entry_bytes(&self, directory: Handle, requested: Bitmap, space: &SpaceUsage) -> usize {
        let attr = synthetic_directory(directory.image, Time(0));
        let mut sample = Writer::new();
        sample.fattr4(requested, self.attr_source(&attr, space));
        USUAL_ENTRY_BYTES + sample.size()
    }

    fn pseudo_root_entries(&self, after_cookie: u64) -> Result<Vec<Entry>, Status> {
        let mut entries = Vec::new();
        for (image, name) in self.mountable()? {
            let cookie = mount_point_id(image);
            if cookie > after_cookie {
                entries.push(Entry {
                    cookie,
                    name: name.into_bytes(),
                    attr: synthetic_directory(image, Time(0)),
                });
            }
        }
        Ok(entries)
    }

    pub(super) async fn create(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let directory = self.current_file_or(Status::ROFS)?;

        let kind = FileKind::from_number(args.u32()?).ok_or(Status::BADTYPE)?;
        let mut target = Vec::new();
        let mut device = (0, 0);
        match kind {
            // Regular files are created by OPEN.
            FileKind::File => return Err(Status::BADTYPE),
            FileKind::Symlink => target = checked_target(args.bytes()?)?,
            FileKind::BlockDevice | FileKind::CharDevice => device = (args.u32()?, args.u32()?),
            FileKind::Directory | FileKind::Socket | FileKind::Fifo => {}
        }
        let name = read_name(args)?;
        let attrs = read_new_attrs(args, self.minor)?;

        let create = Create { target, device, ..new_file(&name, kind, attrs.changes) };
        let reply = self.call(directory, Op::Create(create)).await?;
        let child = reply.child.ok_or(Status::SERVERFAULT)?;
        self.current = Some(FileContext::from_attr(child));

        ChangeInfo::new(reply.before, &reply.attr).write(out);
        out.bitmap4(attrs.bitmap);
        Ok(())
    }

    pub(super) async fn link(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let saved = self.require_saved()?;
        let name = read_name(args)?;
        let directory = self.current_file_or(Status::ROFS)?;
        let file = self.in_same_export(saved, directory)?;

        let reply = self.call(directory, Op::Link { name, file }).await?;
        ChangeInfo::new(reply.before, &reply.attr).write(out);
        self.cache_attr(reply.attr);
        Ok(())
    }

    pub(super) async fn remove(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        self.require_current()?;
        let name = read_name(args)?;
        let directory = self.current_file_or(Status::ROFS)?;

        let reply = self.call(directory, Op::Remove { name, mode: RemoveMode::Any }).await?;
        ChangeInfo::new(reply.before, &reply.attr).write(out);
        self.cache_attr(reply.attr);
        Ok(())
    }

    pub(super) async fn rename(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let saved = self.require_saved()?;
        let name = read_name(args)?;
        let to_name = read_name(args)?;
        let target_directory = self.current_file_or(Status::ROFS)?;
        let source_directory = self.in_same_export(saved, target_directory)?;

        let op = Op::Rename { name, to: target_directory, to_name, mode: RenameMode::Replace };
        let reply = self.call(source_directory, op).await?;

        let (target_before, target_after) = reply.target.unwrap_or((reply.before, reply.attr));
        ChangeInfo::new(reply.before, &reply.attr).write(out);
        ChangeInfo::new(target_before, &target_after).write(out);
        self.cache_attr(target_after);
        Ok(())
    }
}
