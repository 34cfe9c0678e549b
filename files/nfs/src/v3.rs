//! NFS version 3 (RFC 1813).

use crate::caller::{self, Caller, Guest, new_file};
use crate::handle::{self, Form};
use crate::rpc::Refusal;
use crate::xdr::{Reader, Writer};
use crate::{Host, SMALL_REPLY_BYTES, Status};
use files_protocol::{
    Attr, Body, Changes, Create, ENTRIES_MAX, Existing, FILE_BYTES_MAX, Handle, IO_BYTES_MAX, Kind,
    LINKS_MAX, NAME_BYTES_MAX, Op, Removal, Renaming, Stamp, Time, When,
};

/// The numbers of the procedures.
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
use procedure::*;

const HANDLE_BYTES_MAX: u32 = 64;
/// How far a write has come: data and attributes are durable.
pub(crate) const FILE_SYNC: u32 = 2;
/// Clients write again when this changes. Nothing that was confirmed is ever lost.
pub(crate) const WRITE_VERIFIER: u64 = 0;

fn read_name(args: &mut Reader) -> Result<Vec<u8>, Status> {
    caller::name(args.bytes()?)
}

fn read_time(args: &mut Reader) -> Result<Time, Status> {
    let (seconds, nanoseconds) = (args.u32()?, args.u32()?);
    Status::INVAL.when(nanoseconds >= 1_000_000_000).map(|()| Time::new(seconds.into(), nanoseconds))
}

fn read_changes(args: &mut Reader) -> Result<Changes, Status> {
    let when = |args: &mut Reader| match args.up_to(2)? {
        0 => Ok(None),
        1 => Ok(Some(When::Now)),
        _ => read_time(args).map(|time| Some(When::At(time))),
    };
    Ok(Changes {
        mode: args.option(Reader::u32)?.map(|mode| mode & 0o7777),
        uid: args.option(Reader::u32)?.filter(|id| *id != u32::MAX),
        gid: args.option(Reader::u32)?.filter(|id| *id != u32::MAX),
        size: args.option(Reader::u64)?,
        atime: when(args)?,
        mtime: when(args)?,
    })
}

fn read_create(procedure: u32, args: &mut Reader) -> Result<Create, Status> {
    let name = read_name(args)?;
    let new = |kind, args: &mut Reader| read_changes(args).map(|changes| new_file(&name, kind, changes));
    Ok(match procedure {
        CREATE => match args.up_to(2)? {
            0 => Create { existing: Existing::Use, ..new(Kind::File, args)? },
            1 => new(Kind::File, args)?,
            _ => Create {
                existing: Existing::Verifier(args.u64()?),
                ..new_file(&name, Kind::File, Changes::default())
            },
        },
        MKDIR => new(Kind::Directory, args)?,
        SYMLINK => {
            let link = new(Kind::Symlink, args)?;
            Create { target: caller::target(args.bytes()?)?, ..link }
        }
        _ => match Kind::from_number(args.u32()?) {
            Some(kind @ (Kind::BlockDevice | Kind::CharDevice)) => {
                let device = new(kind, args)?;
                Create { device: (args.u32()?, args.u32()?), ..device }
            }
            Some(kind @ (Kind::Socket | Kind::Fifo)) => new(kind, args)?,
            _ => return Err(Status::BADTYPE),
        },
    })
}

impl Writer {
    fn time3(&mut self, time: Time) -> &mut Self {
        let (seconds, nanoseconds) = time.parts();
        self.u32(seconds.clamp(0, u32::MAX.into()) as u32).u32(nanoseconds)
    }

    fn attr3(&mut self, attr: &Attr) -> &mut Self {
        self.words(&[attr.kind as u32, attr.mode, attr.links, attr.uid, attr.gid]);
        self.u64(attr.size).u64(attr.used_bytes).words(&[attr.device.0, attr.device.1]);
        self.u64(attr.handle.image.0).u64(attr.handle.number());
        self.time3(attr.atime).time3(attr.mtime).time3(attr.ctime)
    }

    /// Attributes where they might be left out.
    fn after(&mut self, attr: &Attr) -> &mut Self {
        self.bool(true).attr3(attr)
    }

    /// A file before and after a change: by this a client knows that nobody else has changed it.
    fn change(&mut self, before: Option<Stamp>, after: &Attr) -> &mut Self {
        self.bool(before.is_some());
        if let Some(before) = before {
            self.u64(before.size).time3(before.mtime).time3(before.ctime);
        }
        self.after(after)
    }
}

/// How many bytes of data a call asks for.
pub(crate) fn wanted(procedure: u32, args: &mut Reader) -> Result<u32, Status> {
    if procedure != READ {
        return Ok(0);
    }
    let _file_and_offset = (args.bytes()?, args.u64()?);
    args.u32()
}

impl<H: Host> Caller<'_, H> {
    pub(crate) async fn v3(
        &self,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Refusal> {
        // A failure says of this many attributes that they are left out.
        let left_out = match procedure {
            GETATTR => 0,
            LOOKUP..=READ | READDIR..=PATHCONF => 1,
            SETATTR | WRITE..=RMDIR | COMMIT => 2,
            LINK => 3,
            RENAME => 4,
            _ => return Err(Refusal::Procedure),
        };
        let start = out.gap();
        if let Err(status) = self.carry_out(procedure, args, out).await {
            Status::BADXDR.when(status == Status::BADXDR)?;
            out.rewind(start);
            (0..left_out).fold(out.u32(status.0), |out, _| out.bool(false));
        }
        Ok(())
    }

    fn read_handle(&self, args: &mut Reader) -> Result<Handle, Status> {
        self.take_handle(args.bytes_up_to(HANDLE_BYTES_MAX)?)
    }

    async fn carry_out(&self, procedure: u32, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let arguments = args.0;
        let at = self.read_handle(args)?;
        let mut guest = self.enter(at).await?;
        if matches!(procedure, SETATTR | CREATE..=LINK) {
            self.name_change(&mut guest, at, procedure, arguments, &[]).await?;
        }
        match procedure {
            READ => {
                let (attr, data, is_end) = guest.read(at, args.u64()?, args.u32()? as usize).await?;
                out.after(&attr).u32(data.len() as u32).bool(is_end).data(data);
            }
            WRITE => {
                let (offset, len, _stable) = (args.u64()?, args.u32()?, args.up_to(FILE_SYNC)?);
                let before_data = arguments.get(..arguments.len() - args.0.len()).unwrap_or_default();
                let data = args.bytes()?.get(..len as usize).ok_or(Status::BADXDR)?;
                self.name_change(&mut guest, at, procedure, before_data, data).await?;
                let (reply, len) = guest.write(at, offset, data).await?;
                out.change(reply.before, &reply.attr).words(&[len, FILE_SYNC]).u64(WRITE_VERIFIER);
            }
            COMMIT => _ = out.bool(false).bool(false).u64(WRITE_VERIFIER),
            ACCESS => {
                let asked = args.u32()?;
                let (attr, _, granted) = guest.access(at).await?;
                out.after(&attr).u32(asked & granted);
            }
            READDIR | READDIRPLUS => {
                list(&guest, at, self.form.get(), procedure == READDIRPLUS, args, out).await?
            }
            _ => {
                let (at, op) = read_op(self, procedure, at, args)?;
                write_results(procedure, &guest.call(at, op).await?, self.form.get(), out)?;
                if procedure == FSINFO {
                    self.note_mount(&guest, at).await?;
                }
            }
        }
        Ok(())
    }
}

/// What a procedure that is one operation asks for, and of which file. Both handles of a call are in one file system, so one
/// export counts for them.
fn read_op<H: Host>(
    caller: &Caller<'_, H>,
    procedure: u32,
    at: Handle,
    args: &mut Reader,
) -> Result<(Handle, Op), Status> {
    let beside = |args: &mut Reader| {
        caller.read_handle(args).and_then(|other| Status::XDEV.when(other.image != at.image).map(|()| other))
    };
    let op = match procedure {
        SETATTR => Op::SetAttr { changes: read_changes(args)?, ctime: args.option(read_time)? },
        LOOKUP => Op::Lookup { name: read_name(args)? },
        READLINK => Op::ReadLink,
        CREATE..=MKNOD => Op::Create(read_create(procedure, args)?),
        REMOVE => Op::Remove { name: read_name(args)?, what: Removal::File },
        RMDIR => Op::Remove { name: read_name(args)?, what: Removal::Directory },
        RENAME => Op::Rename {
            name: read_name(args)?,
            to: beside(args)?,
            to_name: read_name(args)?,
            how: Renaming::Replace,
        },
        LINK => return Ok((beside(args)?, Op::Link { name: read_name(args)?, file: at })),
        FSSTAT => Op::Space,
        _ => Op::GetAttr,
    };
    Ok((at, op))
}

fn write_results(
    procedure: u32,
    reply: &files_protocol::Reply,
    form: Form,
    out: &mut Writer,
) -> Result<(), Status> {
    let (attr, before) = (&reply.attr, reply.before);
    match (procedure, &reply.child, &reply.body) {
        (GETATTR, ..) => out.attr3(attr),
        (SETATTR | REMOVE | RMDIR, ..) => out.change(before, attr),
        (LOOKUP, Some(child), _) => handle::write(out, child.handle, form).after(child).after(attr),
        (READLINK, _, Body::Bytes(target)) => out.after(attr).bytes(target),
        (CREATE..=MKNOD, Some(child), _) => {
            handle::write(out.bool(true), child.handle, form).after(child).change(before, attr)
        }
        (RENAME, ..) => match &reply.target {
            Some((target_before, target)) => out.change(before, attr).change(*target_before, target),
            None => out.change(before, attr).bool(false).bool(false),
        },
        (LINK, Some(file), _) => out.after(file).change(before, attr),
        (FSSTAT, _, Body::Space(space)) => {
            out.after(attr);
            for (used, free) in [(space.used_bytes, space.free_bytes), (space.files, space.free_files)] {
                out.u64(used.saturating_add(free)).u64(free).u64(free);
            }
            out.u32(0)
        }
        (FSINFO, ..) => {
            let sizes = [IO_BYTES_MAX as u32, IO_BYTES_MAX as u32, wire::BLOCK_BYTES as u32];
            out.after(attr).words(&sizes).words(&sizes).u32(SMALL_REPLY_BYTES as u32).u64(FILE_BYTES_MAX);
            // Times have nanoseconds and can be set, there are links of both kinds, and PATHCONF is the same for all files.
            out.words(&[0, 1, 0x1b])
        }
        // Long names are refused, only root gives files away, and case counts.
        (PATHCONF, ..) => out.after(attr).words(&[LINKS_MAX, NAME_BYTES_MAX as u32, 1, 1, 0, 1]),
        _ => return Err(Status::SERVERFAULT),
    };
    Ok(())
}

async fn list<H: Host>(
    guest: &Guest<'_, H>,
    at: Handle,
    form: Form,
    with_attributes: bool,
    args: &mut Reader<'_>,
    out: &mut Writer,
) -> Result<(), Status> {
    // Cookies stay valid for good, so their verifier says nothing.
    let (cookie, _verifier, names_bytes) = (args.u64()?, args.u64()?, args.u32()?);
    let bytes = (if with_attributes { args.u32()? } else { names_bytes } as usize).min(SMALL_REPLY_BYTES);
    let end = out.size() + bytes;
    // An entry whose name has 12 bytes.
    let usual = if with_attributes { 164 } else { 36 };
    let reply =
        guest.call(at, Op::List { cookie, most: ((bytes / usual) as u32).clamp(1, ENTRIES_MAX) }).await?;
    let Body::Entries { entries, is_end } = reply.body else { return Err(Status::SERVERFAULT) };
    out.after(&reply.attr).u64(0);
    let dots = [(1, &b"."[..], &reply.attr), (2, b"..", reply.child.as_ref().unwrap_or(&reply.attr))];
    let names = entries.iter().map(|entry| (entry.cookie, entry.name.as_slice(), &entry.attr));
    let all = dots.into_iter().filter(|dot| dot.0 > cookie).chain(names);
    out.listing(all, is_end, end, |out, (cookie, name, attr)| {
        out.u64(attr.handle.number()).bytes(name).u64(cookie);
        if with_attributes {
            handle::write(out.after(attr).bool(true), attr.handle, form);
        }
    })
}
