//! NFS version 3 (RFC 1813).

use crate::caller::{Caller, FsAccess, MODE_MASK, ReadResult, checked_name, checked_target, new_file};
use crate::handle::HandleFormat;
use crate::rpc::{NO_ID, RpcError};
use crate::unstable::{FILE_SYNC, UNSTABLE, WriteResult};
use crate::xdr::{Reader, Writer};
use crate::{Host, SMALL_REPLY_BYTES, Status};
use files_protocol::{
    Attr, AttrChanges, Body, ChangeStamp, Create, ENTRIES_MAX, FILE_BYTES_MAX, FileKind, Handle,
    IO_BYTES_MAX, IfExists, LINKS_MAX, NAME_BYTES_MAX, Op, RemoveMode, RenameMode, Reply, SetTime,
    SpaceUsage, Time,
};
use procedure::{
    ACCESS, COMMIT, CREATE, FSINFO, FSSTAT, GETATTR, LINK, LOOKUP, MKDIR, MKNOD, PATHCONF, READ, READDIR,
    READDIRPLUS, READLINK, REMOVE, RENAME, RMDIR, SETATTR, SYMLINK, WRITE,
};

/// The numbers of the procedures (`NFSPROC3_*`).
pub mod procedure {
    pub const GETATTR: u32 = 1;
    pub const SETATTR: u32 = 2;
    pub const LOOKUP: u32 = 3;
    pub const ACCESS: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const READ: u32 = 6;
    pub const WRITE: u32 = 7;
    pub const CREATE: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const SYMLINK: u32 = 10;
    pub const MKNOD: u32 = 11;
    pub const REMOVE: u32 = 12;
    pub const RMDIR: u32 = 13;
    pub const RENAME: u32 = 14;
    pub const LINK: u32 = 15;
    pub const READDIR: u32 = 16;
    pub const READDIRPLUS: u32 = 17;
    pub const FSSTAT: u32 = 18;
    pub const FSINFO: u32 = 19;
    pub const PATHCONF: u32 = 20;
    pub const COMMIT: u32 = 21;
}

const NFS3_FHSIZE: u32 = 64;

// enum time_how
const DONT_CHANGE: u32 = 0;
const SET_TO_SERVER_TIME: u32 = 1;
const SET_TO_CLIENT_TIME: u32 = 2;

// enum createmode3
const UNCHECKED: u32 = 0;
const GUARDED: u32 = 1;
const EXCLUSIVE: u32 = 2;

// The properties in the result of FSINFO.
const FSF3_LINK: u32 = 0x01;
const FSF3_SYMLINK: u32 = 0x02;
const FSF3_HOMOGENEOUS: u32 = 0x08;
const FSF3_CANSETTIME: u32 = 0x10;

/// Cookies stay valid for good, so their verifier says nothing.
pub(crate) const COOKIE_VERIFIER: u64 = 0;
pub(crate) const DOT_COOKIE: u64 = 1;
pub(crate) const DOT_DOT_COOKIE: u64 = 2;

pub(crate) const NANOSECONDS_PER_SECOND: u32 = 1_000_000_000;
/// Times have a resolution of one nanosecond.
pub(crate) const TIME_RESOLUTION: Time = Time(1);

// The sizes of an `entry3` and an `entryplus3` with a name of 12 bytes. They decide how many entries the leader is asked for.
const USUAL_ENTRY_BYTES: usize = 36;
const USUAL_ENTRY_PLUS_BYTES: usize = 164;

fn read_name(args: &mut Reader<'_>) -> Result<Vec<u8>, Status> {
    checked_name(args.bytes()?)
}

fn read_time(args: &mut Reader<'_>) -> Result<Time, Status> {
    let seconds = args.u32()?;
    let nanoseconds = args.u32()?;
    if nanoseconds >= NANOSECONDS_PER_SECOND {
        return Err(Status::INVAL);
    }
    Ok(Time::new(seconds.into(), nanoseconds))
}

/// Reads a `set_atime` or `set_mtime`.
fn read_set_time(args: &mut Reader<'_>) -> Result<Option<SetTime>, Status> {
    match args.u32()? {
        DONT_CHANGE => Ok(None),
        SET_TO_SERVER_TIME => Ok(Some(SetTime::Now)),
        SET_TO_CLIENT_TIME => Ok(Some(SetTime::At(read_time(args)?))),
        _ => Err(Status::BADXDR),
    }
}

fn read_sattr3(args: &mut Reader<'_>) -> Result<AttrChanges, Status> {
    Ok(AttrChanges {
        mode: args.option(Reader::u32)?.map(|mode| mode & MODE_MASK),
        uid: args.option(Reader::u32)?.filter(|id| *id != NO_ID),
        gid: args.option(Reader::u32)?.filter(|id| *id != NO_ID),
        size: args.option(Reader::u64)?,
        atime: read_set_time(args)?,
        mtime: read_set_time(args)?,
    })
}

fn read_create(args: &mut Reader<'_>) -> Result<Create, Status> {
    let name = read_name(args)?;
    let mode = args.u32()?;
    let existing = match mode {
        UNCHECKED => IfExists::Use,
        GUARDED => IfExists::Refuse,
        EXCLUSIVE => IfExists::Verifier(args.u64()?),
        _ => return Err(Status::BADXDR),
    };
    let changes = if mode == EXCLUSIVE { AttrChanges::default() } else { read_sattr3(args)? };

    Ok(Create { existing, ..new_file(&name, FileKind::File, changes) })
}

fn read_mkdir(args: &mut Reader<'_>) -> Result<Create, Status> {
    let name = read_name(args)?;
    let changes = read_sattr3(args)?;
    Ok(new_file(&name, FileKind::Directory, changes))
}

fn read_symlink(args: &mut Reader<'_>) -> Result<Create, Status> {
    let name = read_name(args)?;
    let changes = read_sattr3(args)?;
    let target = checked_target(args.bytes()?)?;
    Ok(Create { target, ..new_file(&name, FileKind::Symlink, changes) })
}

fn read_mknod(args: &mut Reader<'_>) -> Result<Create, Status> {
    let name = read_name(args)?;
    match FileKind::from_number(args.u32()?) {
        Some(kind @ (FileKind::BlockDevice | FileKind::CharDevice)) => {
            let changes = read_sattr3(args)?;
            let major = args.u32()?;
            let minor = args.u32()?;
            Ok(Create { device: (major, minor), ..new_file(&name, kind, changes) })
        }
        Some(kind @ (FileKind::Socket | FileKind::Fifo)) => Ok(new_file(&name, kind, read_sattr3(args)?)),
        _ => Err(Status::BADTYPE),
    }
}

/// Each method writes the type of RFC 1813 that it is named after.
impl Writer {
    fn nfstime3(&mut self, time: Time) -> &mut Self {
        let (seconds, nanoseconds) = time.parts();
        self.u32(seconds.clamp(0, u32::MAX.into()) as u32).u32(nanoseconds)
    }

    fn fattr3(&mut self, attr: &Attr) -> &mut Self {
        let (major, minor) = attr.device;
        let fsid = attr.handle.image.0;
        let fileid = attr.handle.file_id();

        self.words(&[attr.kind as u32, attr.mode, attr.links, attr.uid, attr.gid]);
        self.u64(attr.size).u64(attr.used_bytes).words(&[major, minor]);
        self.u64(fsid).u64(fileid);
        self.nfstime3(attr.atime).nfstime3(attr.mtime).nfstime3(attr.ctime)
    }

    fn post_op_attr(&mut self, attr: &Attr) -> &mut Self {
        self.present().fattr3(attr)
    }

    fn post_op_fh3(&mut self, file: Handle, format: HandleFormat) -> &mut Self {
        self.present().file_handle(file, format)
    }

    /// From the attributes before and after its change, a client learns whether anybody else has changed the file.
    fn wcc_data(&mut self, before: Option<ChangeStamp>, after: &Attr) -> &mut Self {
        match before {
            Some(before) => self.present().u64(before.size).nfstime3(before.mtime).nfstime3(before.ctime),
            None => self.absent(),
        };
        self.post_op_attr(after)
    }

    fn empty_wcc_data(&mut self) -> &mut Self {
        self.absent().absent()
    }

    fn fsstat3_resok(&mut self, attr: &Attr, space: &SpaceUsage) -> &mut Self {
        let total_bytes = space.used_bytes.saturating_add(space.free_bytes);
        let total_files = space.files.saturating_add(space.free_files);
        let invarsec = 0;

        // All that is free is also available to the caller.
        self.post_op_attr(attr);
        self.u64(total_bytes).u64(space.free_bytes).u64(space.free_bytes);
        self.u64(total_files).u64(space.free_files).u64(space.free_files);
        self.u32(invarsec)
    }

    fn fsinfo3_resok(&mut self, attr: &Attr) -> &mut Self {
        let io_max = IO_BYTES_MAX as u32;
        let io_multiple = wire::BLOCK_BYTES as u32;

        self.post_op_attr(attr);
        self.words(&[io_max, io_max, io_multiple]); // rtmax, rtpref, rtmult
        self.words(&[io_max, io_max, io_multiple]); // wtmax, wtpref, wtmult
        self.u32(SMALL_REPLY_BYTES as u32); // dtpref
        self.u64(FILE_BYTES_MAX).nfstime3(TIME_RESOLUTION);
        self.u32(FSF3_LINK | FSF3_SYMLINK | FSF3_HOMOGENEOUS | FSF3_CANSETTIME)
    }

    fn pathconf3_resok(&mut self, attr: &Attr) -> &mut Self {
        self.post_op_attr(attr).words(&[LINKS_MAX, NAME_BYTES_MAX as u32]);
        self.bool(true); // no_trunc
        self.bool(true); // chown_restricted
        self.bool(false); // case_insensitive
        self.bool(true) // case_preserving
    }
}

/// The number of bytes of file data that a call asks for.
pub(crate) fn peek_read_count(procedure: u32, args: &mut Reader<'_>) -> Result<u32, Status> {
    if procedure != READ {
        return Ok(0);
    }

    let _file = args.bytes()?;
    let _offset = args.u64()?;
    args.u32()
}

/// The number of optional attributes in a procedure's `resfail`: one for a `post_op_attr`, and two for a `wcc_data`.
fn attributes_in_failure(procedure: u32) -> Result<usize, RpcError> {
    match procedure {
        GETATTR => Ok(0),
        LOOKUP | ACCESS | READLINK | READ | READDIR | READDIRPLUS | FSSTAT | FSINFO | PATHCONF => Ok(1),
        SETATTR | WRITE | CREATE | MKDIR | SYMLINK | MKNOD | REMOVE | RMDIR | COMMIT => Ok(2),
        LINK => Ok(3),
        RENAME => Ok(4),
        _ => Err(RpcError::ProcUnavail),
    }
}

impl<H: Host> Caller<'_, H> {
    pub(crate) async fn answer_v3(
        &self,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), RpcError> {
        let omitted_attributes = attributes_in_failure(procedure)?;
        let start = out.mark();
        out.u32(Status::OK.0);

        match self.execute_v3(procedure, args, out).await {
            Ok(()) => {}
            Err(Status::BADXDR) => return Err(RpcError::GarbageArgs),
            Err(status) => {
                out.rewind(start);
                out.u32(status.0);
                for _ in 0..omitted_attributes {
                    out.absent();
                }
            }
        }
        Ok(())
    }

    async fn execute_v3(
        &self,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let all_arguments = args.0;
        let file = self.read_handle(args)?;
        let mut fs = self.authorize(file).await?;

        if fs.allows_unstable_writes && !fs.is_read_only && matches!(procedure, WRITE | SETATTR | CREATE) {
            Box::pin(fs.fence_other_gateways(file.image)).await?;
        }
        if matches!(procedure, SETATTR | CREATE | MKDIR | SYMLINK | MKNOD | REMOVE | RMDIR | RENAME | LINK) {
            self.assign_idempotency_key(&mut fs, file, procedure, all_arguments, &[]).await?;
        }

        match procedure {
            READ => {
                let offset = args.u64()?;
                let count = args.u32()?;

                let ReadResult { attr, data, eof } = fs.read(file, offset, count as usize).await?;
                out.post_op_attr(&attr).u32(data.len() as u32).bool(eof).data(data);
            }
            WRITE => {
                let offset = args.u64()?;
                let count = args.u32()?;
                let requested = args.up_to(FILE_SYNC)?;
                let before_data = &all_arguments[..all_arguments.len() - args.0.len()];
                let data = args.bytes()?.get(..count as usize).ok_or(Status::BADXDR)?;

                self.assign_idempotency_key(&mut fs, file, procedure, before_data, data).await?;
                // Only a stable write leaves its key at the leader, which keeps the original from being applied late.
                let stable_how =
                    if self.peer.history.expects_retransmissions() { FILE_SYNC } else { requested };
                let WriteResult { before, attr, count, committed } =
                    fs.write(file, offset, data, stable_how).await?;

                match committed {
                    UNSTABLE => out.empty_wcc_data(),
                    _ => out.wcc_data(before, &attr),
                };
                out.words(&[count, committed]).u64(fs.write_verifier(file.image));
            }
            COMMIT => {
                match fs.commit(file).await? {
                    Some(attr) => out.wcc_data(None, &attr),
                    None => out.empty_wcc_data(),
                };
                out.u64(fs.write_verifier(file.image));
            }
            ACCESS => {
                let requested = args.u32()?;
                let access = fs.access(file).await?;
                out.post_op_attr(&access.attr).u32(requested & access.granted);
            }
            READDIR | READDIRPLUS => self.readdir(&fs, file, procedure, args, out).await?,
            _ => {
                let (target, op) = self.read_op(procedure, file, args)?;
                write_results(procedure, &fs.call(target, op).await?, self.handle_format.get(), out)?;
                if procedure == FSINFO {
                    self.note_mount(&fs, target).await?;
                }
            }
        }
        Ok(())
    }

    fn read_handle(&self, args: &mut Reader<'_>) -> Result<Handle, Status> {
        self.accept_handle(args.bytes_up_to(NFS3_FHSIZE)?)
    }

    /// Both handles of a call must be of one export, so that the check of the first covers the second.
    fn read_second_handle(&self, first: Handle, args: &mut Reader<'_>) -> Result<Handle, Status> {
        let export_id = self.handle_format.get().export_id();
        let second = self.read_handle(args)?;
        if second.image != first.image || self.handle_format.get().export_id() != export_id {
            return Err(Status::XDEV);
        }
        Ok(second)
    }

    /// Decodes a procedure that is a single operation of the leader. Returns the file to send it to, and the operation.
    fn read_op(&self, procedure: u32, file: Handle, args: &mut Reader<'_>) -> Result<(Handle, Op), Status> {
        let op = match procedure {
            SETATTR => Op::SetAttr { changes: read_sattr3(args)?, ctime: args.option(read_time)? },
            LOOKUP => Op::Lookup { name: read_name(args)? },
            READLINK => Op::ReadLink,
            CREATE => Op::Create(read_create(args)?),
            MKDIR => Op::Create(read_mkdir(args)?),
            SYMLINK => Op::Create(read_symlink(args)?),
            MKNOD => Op::Create(read_mknod(args)?),
            REMOVE => Op::Remove { name: read_name(args)?, mode: RemoveMode::File },
            RMDIR => Op::Remove { name: read_name(args)?, mode: RemoveMode::Directory },
            RENAME => Op::Rename {
                name: read_name(args)?,
                to: self.read_second_handle(file, args)?,
                to_name: read_name(args)?,
                mode: RenameMode::Replace,
            },
            LINK => {
                let directory = self.read_second_handle(file, args)?;
                return Ok((directory, Op::Link { name: read_name(args)?, file }));
            }
            FSSTAT => Op::Space,
            // GETATTR, FSINFO and PATHCONF need only the attributes.
            _ => Op::GetAttr,
        };
        Ok((file, op))
    }

    async fn readdir(
        &self,
        fs: &FsAccess<'_, H>,
        directory: Handle,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let is_plus = procedure == READDIRPLUS;
        let cookie = args.u64()?;
        let _cookie_verifier = args.u64()?;
        if is_plus {
            let _dircount = args.u32()?;
        }
        let max_bytes = (args.u32()? as usize).min(SMALL_REPLY_BYTES);
        let size_limit = out.size() + max_bytes;

        let entry_bytes = if is_plus { USUAL_ENTRY_PLUS_BYTES } else { USUAL_ENTRY_BYTES };
        let limit = ((max_bytes / entry_bytes) as u32).clamp(1, ENTRIES_MAX);
        let reply = fs.call(directory, Op::List { cookie, limit }).await?;
        let Body::Entries { entries, is_end } = reply.body else { return Err(Status::SERVERFAULT) };

        // The leader lists neither "." nor "..", but returns the parent as `child`.
        let parent = reply.child.as_ref().unwrap_or(&reply.attr);
        let dots = [
            DirEntry { cookie: DOT_COOKIE, name: b".", attr: &reply.attr },
            DirEntry { cookie: DOT_DOT_COOKIE, name: b"..", attr: parent },
        ];
        let children = entries.iter().map(|entry| DirEntry {
            cookie: entry.cookie,
            name: &entry.name,
            attr: &entry.attr,
        });
        let listed = dots.into_iter().filter(|dot| dot.cookie > cookie).chain(children);

        let format = self.handle_format.get();
        out.post_op_attr(&reply.attr).u64(COOKIE_VERIFIER);
        out.dirlist(listed, is_end, size_limit, |out, entry| {
            out.u64(entry.attr.handle.file_id()).bytes(entry.name).u64(entry.cookie);
            if is_plus {
                out.post_op_attr(entry.attr).post_op_fh3(entry.attr.handle, format);
            }
        })
    }
}

struct DirEntry<'a> {
    cookie: u64,
    name: &'a [u8],
    attr: &'a Attr,
}

/// Writes the `resok` of a procedure that `read_op` has decoded.
fn write_results(
    procedure: u32,
    reply: &Reply,
    format: HandleFormat,
    out: &mut Writer,
) -> Result<(), Status> {
    let attr = &reply.attr;
    let before = reply.before;

    match (procedure, &reply.child, &reply.body) {
        (GETATTR, ..) => out.fattr3(attr),
        (SETATTR | REMOVE | RMDIR, ..) => out.wcc_data(before, attr),
        (LOOKUP, Some(child), _) => {
            out.file_handle(child.handle, format).post_op_attr(child).post_op_attr(attr)
        }
        (READLINK, _, Body::Bytes(target)) => out.post_op_attr(attr).bytes(target),
        (CREATE | MKDIR | SYMLINK | MKNOD, Some(child), _) => {
            out.post_op_fh3(child.handle, format).post_op_attr(child).wcc_data(before, attr)
        }
        (RENAME, ..) => match &reply.target {
            Some((target_before, target)) => out.wcc_data(before, attr).wcc_data(*target_before, target),
            None => out.wcc_data(before, attr).empty_wcc_data(),
        },
        (LINK, Some(file), _) => out.post_op_attr(file).wcc_data(before, attr),
        (FSSTAT, _, Body::Space(space)) => out.fsstat3_resok(attr, space),
        (FSINFO, ..) => out.fsinfo3_resok(attr),
        (PATHCONF, ..) => out.pathconf3_resok(attr),
        _ => return Err(Status::SERVERFAULT),
    };
    Ok(())
}
