//! Who asks, what the exports allow them, and the one way from a request to a file system.

use crate::handle::{self, Form};
use crate::rpc::{NOBODY, User};
use crate::{Host, Peer, Server, Status};
use files_protocol::{
    Attr, Body, Credentials, FileSystem, Files, Handle, IO_BYTES_MAX, Kind, NAME_BYTES_MAX, Op, Reply,
    SECOND_FORMAT,
};
use placement::files::Export;
use reactor::IoBuf;
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use wire::ImageId;

/// The sender of one request.
pub(crate) struct Caller<'a, H> {
    pub(crate) server: &'a Server<H>,
    pub(crate) peer: &'a Rc<Peer>,
    /// The request as it came.
    pub(crate) record: &'a IoBuf,
    pub(crate) user: User,
    pub(crate) xid: u32,
    /// About the most that the reply may take.
    pub(crate) room: usize,
    /// That of the handles in the reply.
    pub(crate) form: Cell<Form>,
}

/// A caller whom an export has let into a file system.
pub(crate) struct Guest<'a, H> {
    server: &'a Server<H>,
    peer: &'a Rc<Peer>,
    record: &'a IoBuf,
    pub(crate) who: Credentials,
    pub(crate) is_read_only: bool,
    /// The request can be made again from its start, so it may end with `Status::DELAY`.
    pub(crate) may_give_up: bool,
}

impl<'a, H: Host> Caller<'a, H> {
    pub(crate) fn file_systems(&self) -> Result<Rc<[FileSystem]>, Status> {
        self.server.host.files().file_systems().ok_or(Status::DELAY)
    }

    pub(crate) fn export(&self, image: ImageId) -> Result<Export, Status> {
        let all = self.file_systems()?;
        let file_system = all.iter().find(|it| it.image == image).ok_or(Status::STALE)?;
        self.peer.export(file_system).map_err(|why| self.refuse(&file_system.name, why))
    }

    /// The file of a handle in the request.
    pub(crate) fn take_handle(&self, bytes: &[u8]) -> Result<Handle, Status> {
        let (file, form) = handle::parse(bytes)?;
        Status::STALE.when(form != Form::Unbound && form != self.bound_form()?)?;
        self.form.set(form);
        Ok(file)
    }

    fn bound_form(&self) -> Result<Form, Status> {
        self.server.host.cluster().map(Form::bound_to).ok_or(Status::DELAY)
    }

    /// Chooses the form of a new mount's handles. Until its file system is migrated, it may move to a service of release 0.7.0.
    pub(crate) async fn begin_mount(&self, guest: &Guest<'_, H>, image: ImageId) -> Result<(), Status> {
        self.form.set(if guest.is_migrated(image).await? { self.bound_form()? } else { Form::Unbound });
        Ok(())
    }

    /// The root of the file system with this name. Strangers do not learn which names there are.
    pub(crate) fn root(&self, name: &[u8]) -> Result<Handle, Status> {
        match self.file_systems()?.iter().find(|it| it.name.as_bytes() == name) {
            Some(found) => self.export(found.image).map(|_| Handle::root(found.image)),
            None => self.check_known().and(Err(Status::NOENT)),
        }
    }

    /// Fails unless some export lets the caller in.
    pub(crate) fn check_known(&self) -> Result<(), Status> {
        let all = self.file_systems()?;
        if all.iter().any(|it| self.peer.export(it).is_ok()) {
            return Ok(());
        }
        let named = all.iter().find(|it| self.peer.named_in(it).is_some());
        named.map_or_else(
            || Err(self.refuse("any", "no export names its address")),
            |it| self.export(it.image).map(drop),
        )
    }

    fn refuse(&self, file_system: &str, why: &str) -> Status {
        self.server.count(|counts| counts.refused += 1);
        if self.server.may_warn(&self.server.refusal_warned) {
            tracing::warn!(client = %self.peer.from, file_system, "an NFS client is refused: {why}");
        }
        Status::ACCESS
    }

    pub(crate) async fn enter(&self, file: Handle) -> Result<Guest<'a, H>, Status> {
        let export = self.export(file.image)?;
        self.peer.note_file_system(file.image);
        let squash =
            |id: u32| if id == u32::MAX || (id == 0 && !export.no_root_squash) { NOBODY } else { id };
        let (uid, gid) = (squash(self.user.uid), squash(self.user.gid));
        let known = match export.look_up_groups && uid == self.user.uid {
            true => self.server.host.groups(uid).await,
            false => None,
        };
        let groups = known.as_ref().unwrap_or(&self.user.groups).iter().copied().map(squash).collect();
        let who = Credentials { uid, gid, groups, ..Credentials::default() };
        let is_read_only = export.read_only || file.snapshot.is_some();
        Ok(Guest {
            server: self.server,
            peer: self.peer,
            record: self.record,
            who,
            is_read_only,
            may_give_up: true,
        })
    }
}

/// Whether doing it twice differs from doing it once.
pub(crate) fn is_once_only(op: &Op) -> bool {
    op.changes() && !matches!(op, Op::Open { .. } | Op::Lock { .. })
}

impl<H: Host> Guest<'_, H> {
    async fn wait<T>(
        &self,
        file: Handle,
        may_give_up: bool,
        call: std::pin::Pin<&mut impl Future<Output = Result<T, files_protocol::Error>>>,
    ) -> Result<T, Status> {
        let returns_to = (may_give_up && self.may_give_up).then_some(self.peer);
        let answer = self.server.patience.wait(file.image, || self.server.now(), returns_to, call).await;
        if matches!(answer, Some(Err(files_protocol::Error::Unsupported))) {
            self.server.migrated.borrow_mut().remove(&file.image);
        }
        Ok(answer.ok_or(Status::DELAY)??)
    }

    /// Whether a file system has the second format, which says that no service of release 0.7.0 is left.
    pub(crate) async fn is_migrated(&self, image: ImageId) -> Result<bool, Status> {
        if self.server.migrated.borrow().contains(&image) {
            return Ok(true);
        }
        match self.call(Handle::root(image), Op::Format).await.map(|reply| reply.body) {
            Ok(Body::Format(SECOND_FORMAT..)) => {
                self.server.migrated.borrow_mut().insert(image);
                Ok(true)
            }
            Ok(_) | Err(Status::NOTSUPP) => Ok(false),
            Err(status) => Err(status),
        }
    }

    pub(crate) async fn call(&self, file: Handle, op: Op) -> Result<Reply, Status> {
        Status::ROFS.when(self.is_read_only && op.changes())?;
        // A client that is told to try later does so under another name, or not at all.
        let may_give_up =
            !is_once_only(&op) && !matches!(op, Op::Open { .. } | Op::Lock { .. } | Op::AddShare(_));
        self.wait(file, may_give_up, pin!(self.server.host.files().call(&self.who, file, op))).await
    }

    /// With whether the file ends there.
    pub(crate) async fn read(
        &self,
        file: Handle,
        offset: u64,
        len: usize,
    ) -> Result<(Attr, IoBuf, bool), Status> {
        let read = self.server.host.files().read(&self.who, file, offset, len.min(IO_BYTES_MAX) as u32);
        let (attr, data) = self.wait(file, true, pin!(read)).await?;
        self.server.count(|counts| counts.read_bytes += data.len() as u64);
        let is_end = offset.saturating_add(data.len() as u64) >= attr.size;
        Ok((attr, data, is_end))
    }

    /// Writes bytes of the request. Returns how many, too.
    pub(crate) async fn write(
        &self,
        file: Handle,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(Reply, u32), Status> {
        Status::ROFS.when(self.is_read_only)?;
        let bytes = bytes.get(..IO_BYTES_MAX).unwrap_or(bytes);
        let buf = self.record.slice_of(bytes).ok_or(Status::SERVERFAULT)?;
        let write = self.server.host.files().write_from(&self.who, file, Some(offset), buf);
        let reply = self.wait(file, true, pin!(write)).await?;
        self.server.count(|counts| counts.written_bytes += bytes.len() as u64);
        Ok((reply, bytes.len() as u32))
    }

    /// The file, the bits of ACCESS that have a meaning for it, and those of them that the caller has.
    pub(crate) async fn access(&self, file: Handle) -> Result<(Attr, u32, u32), Status> {
        let reply = self.call(file, Op::Access).await?;
        let Body::Access(may) = reply.body else { return Err(Status::SERVERFAULT) };
        let may = if self.is_read_only { may & !2 } else { may };
        let rights: [(u8, u32); 3] = match reply.attr.kind {
            Kind::Directory => [(4, READ), (3, MODIFY | EXTEND | DELETE), (1, LOOKUP)],
            _ => [(4, READ), (2, MODIFY | EXTEND), (1, EXECUTE)],
        };
        let bits =
            |may: u8| rights.iter().filter(|(needs, _)| may & needs == *needs).map(|(_, bits)| bits).sum();
        Ok((reply.attr, bits(7), bits(may)))
    }
}

pub(crate) const READ: u32 = 1;
pub(crate) const LOOKUP: u32 = 2;
const MODIFY: u32 = 4;
const EXTEND: u32 = 8;
const DELETE: u32 = 16;
pub(crate) const EXECUTE: u32 = 32;

/// A name for the leader, which judges all but its length.
pub(crate) fn name(bytes: &[u8]) -> Result<Vec<u8>, Status> {
    Status::NAMETOOLONG.when(bytes.len() > NAME_BYTES_MAX).map(|()| bytes.to_vec())
}

/// The same for the target of a symbolic link.
pub(crate) fn target(bytes: &[u8]) -> Result<Vec<u8>, Status> {
    Status::NAMETOOLONG.when(bytes.len() > files_protocol::TARGET_BYTES_MAX).map(|()| bytes.to_vec())
}

/// A new file with these attributes. Where the client names no mode, the file is its owner's alone.
pub(crate) fn new_file(name: &[u8], kind: Kind, changes: files_protocol::Changes) -> files_protocol::Create {
    let mode = match kind {
        Kind::Directory => changes.mode.unwrap_or(0o700),
        Kind::Symlink => 0o777,
        _ => changes.mode.unwrap_or(0o600),
    };
    let size = changes.size.filter(|_| kind == Kind::File);
    let changes = files_protocol::Changes { mode: Some(mode), size, ..changes };
    files_protocol::Create { changes, ..files_protocol::Create::new(name, kind, mode) }
}
