//! The sender of a request, what the exports allow it, and the only path from a request to a file system.

use crate::handle::{self, HandleFormat};
use crate::nested::ResolvedExport;
use crate::peer::NOT_EXPORTED;
use crate::rpc::{NO_ID, NOBODY, ROOT, User};
use crate::subtree::Located;
use crate::{Host, Peer, Server, Status};
use files_protocol::{
    Attr, AttrChanges, Body, Create, Credentials, Error, FileKind, FileSystem, Files, Handle, IO_BYTES_MAX,
    NAME_BYTES_MAX, Op, Reply, TARGET_BYTES_MAX,
};
use placement::files::Export;
use reactor::IoBuf;
use std::cell::Cell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use wire::ImageId;

// The bits of ACCESS. RFC 1813 (`ACCESS3_*`) and RFC 8881 (`ACCESS4_*`) give them the same values.
pub(crate) const ACCESS_READ: u32 = 0x01;
pub(crate) const ACCESS_LOOKUP: u32 = 0x02;
pub(crate) const ACCESS_MODIFY: u32 = 0x04;
const ACCESS_EXTEND: u32 = 0x08;
const ACCESS_DELETE: u32 = 0x10;
pub(crate) const ACCESS_EXECUTE: u32 = 0x20;

// The permissions in `Body::Access`, as in access(2).
pub(crate) const R_OK: u8 = 4;
const W_OK: u8 = 2;
pub(crate) const X_OK: u8 = 1;

/// The bits of a mode that a client may set.
pub(crate) const MODE_MASK: u32 = 0o7777;

/// The sender of one request.
pub(crate) struct Caller<'a, H> {
    pub(crate) server: &'a Server<H>,
    pub(crate) peer: &'a Rc<Peer>,
    /// The request as it was received.
    pub(crate) record: &'a IoBuf,
    pub(crate) user: User,
    pub(crate) xid: u32,
    /// Roughly the most bytes that the reply may take.
    pub(crate) reply_budget: usize,
    /// The format of the current handle, and of those in the reply. It decides which exports apply.
    pub(crate) handle_format: Cell<HandleFormat>,
    /// The file that this request has last found in an exported directory.
    pub(crate) located: Cell<Option<Located>>,
    /// The export that this request has last chosen among nested ones.
    pub(crate) resolved: Cell<Option<ResolvedExport>>,
}

/// A caller's access to one file system, on the terms of its export.
pub(crate) struct FsAccess<'a, H> {
    pub(crate) caller: &'a Caller<'a, H>,
    /// The format of the handle that was authorized.
    pub(crate) format: HandleFormat,
    pub(crate) credentials: Credentials,
    pub(crate) is_read_only: bool,
    pub(crate) allows_unstable_writes: bool,
    pub(crate) allows_delegations: bool,
    /// The request can safely be made again from its start, so it may end with `Status::DELAY`.
    pub(crate) may_delay: bool,
}

pub(crate) struct ReadResult {
    pub(crate) attr: Attr,
    pub(crate) data: IoBuf,
    pub(crate) eof: bool,
}

pub(crate) struct AccessResult {
    pub(crate) attr: Attr,
    /// The `ACCESS_*` bits that the caller has.
    pub(crate) granted: u32,
}

impl<'a, H: Host> Caller<'a, H> {
    pub(crate) fn file_systems(&self) -> Result<Rc<[FileSystem]>, Status> {
        self.server.host.files().file_systems().ok_or(Status::DELAY)
    }

    /// The export that admits the caller with the current handle. A refusal is counted and logged.
    pub(crate) fn check_export(&self, image: ImageId) -> Result<Export, Status> {
        let file_systems = self.file_systems()?;
        let file_system = file_systems.iter().find(|fs| fs.image == image).ok_or(Status::STALE)?;

        let export = match self.handle_format.get() {
            HandleFormat::Bound(_) => self.peer.export(&file_system.options.exports),
            HandleFormat::Subtree(key) => {
                self.with_directory(image, key.id, |directory| self.peer.export(&directory.exports))?
            }
            HandleFormat::Pseudo => {
                let directory = self.peer.directories(file_system).next().ok_or(NOT_EXPORTED);
                let export = directory.and_then(|directory| self.peer.export(&directory.exports));
                export.map(|export| Export { read_only: true, ..Export::to(export.to) })
            }
        };
        export.map_err(|reason| self.refuse(&file_system.name, reason))
    }

    /// Decodes a handle of the request, and adopts its format for the reply.
    pub(crate) fn accept_handle(&self, bytes: &[u8]) -> Result<Handle, Status> {
        let find_key = |image, id| self.with_directory(image, id, |directory| directory.key);
        let (file, format) = handle::parse(bytes, find_key)?;
        if matches!(format, HandleFormat::Bound(_)) && format != self.bound_format()? {
            return Err(Status::STALE);
        }

        self.handle_format.set(format);
        Ok(file)
    }

    fn bound_format(&self) -> Result<HandleFormat, Status> {
        self.server.host.cluster().map(HandleFormat::bound_to).ok_or(Status::DELAY)
    }

    /// The root of the file system with this name. A caller that may mount only directories of it gets a pseudo directory.
    pub(crate) fn root(&self, name: &[u8]) -> Result<Handle, Status> {
        let file_systems = self.file_systems()?;
        let Some(file_system) = file_systems.iter().find(|fs| fs.name.as_bytes() == name) else {
            // A caller without any export must not learn which names exist.
            self.check_any_export()?;
            return Err(Status::NOENT);
        };

        self.peer.check_admitted(file_system).map_err(|reason| self.refuse(&file_system.name, reason))?;
        let is_whole = self.peer.export(&file_system.options.exports).is_ok();
        self.handle_format.set(if is_whole { self.bound_format()? } else { HandleFormat::Pseudo });
        Ok(Handle::root(file_system.image))
    }

    /// Fails unless some export admits the caller.
    pub(crate) fn check_any_export(&self) -> Result<(), Status> {
        let file_systems = self.file_systems()?;
        let mut refusal = ("any", NOT_EXPORTED);
        for file_system in file_systems.iter() {
            match self.peer.check_admitted(file_system) {
                Ok(()) => return Ok(()),
                Err(NOT_EXPORTED) => {}
                // An export that matches the address gives the log a more useful reason.
                Err(reason) => refusal = (&file_system.name, reason),
            }
        }

        let (name, reason) = refusal;
        Err(self.refuse(name, reason))
    }

    pub(crate) fn refuse(&self, file_system: &str, reason: &str) -> Status {
        self.server.count(|counts| counts.refused += 1);
        if self.server.refusal_warnings.try_acquire(self.server.now()) {
            tracing::warn!(client = %self.peer.remote, file_system, "an NFS client is refused: {reason}");
        }
        Status::ACCESS
    }

    /// Checks the export that applies to a file, and maps the caller's identity as that export says.
    pub(crate) async fn authorize(&'a self, file: Handle) -> Result<FsAccess<'a, H>, Status> {
        let export = self.export_of(file).await?;
        let looked_up = if export.look_up_groups && squash(self.user.uid, &export) == self.user.uid {
            self.server.host.groups(self.user.uid).await
        } else {
            None
        };
        Ok(self.access_under(export, file, looked_up.as_ref().unwrap_or(&self.user.groups)))
    }

    /// The same by the export of the current handle alone, for a request that touches no file.
    pub(crate) fn authorize_without_leader(&'a self, file: Handle) -> Result<FsAccess<'a, H>, Status> {
        Ok(self.access_under(self.check_export(file.image)?, file, &self.user.groups))
    }

    fn access_under(&'a self, export: Export, file: Handle, groups: &[u32]) -> FsAccess<'a, H> {
        self.peer.note_file_system(file.image);

        let uid = squash(self.user.uid, &export);
        let gid = squash(self.user.gid, &export);
        let groups = groups.iter().map(|group| squash(*group, &export)).collect();

        FsAccess {
            caller: self,
            format: self.handle_format.get(),
            credentials: Credentials { uid, gid, groups, ..Credentials::default() },
            is_read_only: export.read_only || file.snapshot.is_some(),
            allows_unstable_writes: export.unstable_writes,
            allows_delegations: export.delegations,
            may_delay: true,
        }
    }
}

fn squash(id: u32, export: &Export) -> u32 {
    if id == NO_ID || (id == ROOT && !export.no_root_squash) { NOBODY } else { id }
}

/// Whether an operation concerns no file. It goes to the root, whatever is exported.
fn is_about_client(op: &Op) -> bool {
    matches!(op, Op::Join { .. } | Op::Mount | Op::Cancel(_))
}

/// Whether executing an operation twice differs from executing it once.
pub(crate) fn is_non_idempotent(op: &Op) -> bool {
    op.is_write() && !matches!(op, Op::Open { .. } | Op::Lock { .. })
}

impl<H: Host> FsAccess<'_, H> {
    /// The connection on which this request may be answered with `Status::DELAY`, if it may.
    pub(crate) fn delay_peer(&self) -> Option<&Rc<Peer>> {
        if self.may_delay { Some(self.caller.peer) } else { None }
    }

    pub(crate) async fn wait<T>(
        &self,
        file: Handle,
        delay_peer: Option<&Rc<Peer>>,
        call: Pin<&mut impl Future<Output = Result<T, Error>>>,
    ) -> Result<T, Status> {
        let answer = self
            .caller
            .server
            .wait_queues
            .wait(file.image, || self.caller.server.now(), delay_peer, call)
            .await;
        let Some(result) = answer else { return Err(Status::DELAY) };
        result.map_err(Status::from)
    }

    pub(crate) async fn call(&self, file: Handle, op: Op) -> Result<Reply, Status> {
        if self.is_read_only && op.is_write() {
            return Err(Status::ROFS);
        }

        if let Op::Link { file: other, .. } | Op::Rename { to: other, .. } = op {
            Box::pin(self.caller.check_same_rights(file, other)).await?;
        }

        // A client that is told to try later does so under another idempotency key, or not at all.
        let has_effect =
            is_non_idempotent(&op) || matches!(op, Op::Open { .. } | Op::Lock { .. } | Op::AddShare(_));
        let delay_peer = if has_effect { None } else { self.delay_peer() };

        // The boxes keep the futures of all other requests small.
        match self.format {
            HandleFormat::Pseudo if !is_about_client(&op) => {
                Box::pin(self.call_pseudo(file, op, delay_peer)).await
            }
            HandleFormat::Subtree(_) if !is_about_client(&op) => {
                Box::pin(self.call_in_subtree(file, op, delay_peer)).await
            }
            _ => self.forward(file, op, delay_peer).await,
        }
    }

    /// Sends a call that has passed the checks of its export.
    pub(crate) async fn forward(
        &self,
        file: Handle,
        op: Op,
        delay_peer: Option<&Rc<Peer>>,
    ) -> Result<Reply, Status> {
        let buffers = &self.caller.server.buffers;
        if buffers.borrow().is_in_use() {
            Box::pin(self.flush_before(file, &op)).await?;
        }

        let call = pin!(self.caller.server.host.files().call(&self.credentials, file, op));
        let mut reply = self.wait(file, delay_peer, call).await?;
        if !buffers.borrow().is_empty() {
            self.adjust_sizes(&mut reply);
        }
        Ok(reply)
    }

    /// Refuses to read or write a file that is not part of the export.
    pub(crate) async fn check_data_access(&self, file: Handle) -> Result<(), Status> {
        match self.format {
            HandleFormat::Bound(_) => Ok(()),
            HandleFormat::Subtree(_) => Box::pin(self.check_subtree(file, self.delay_peer())).await.map(drop),
            HandleFormat::Pseudo => Err(Status::ISDIR),
        }
    }

    pub(crate) async fn read(&self, file: Handle, offset: u64, len: usize) -> Result<ReadResult, Status> {
        self.check_data_access(file).await?;
        self.flush(file).await?;

        let len = len.min(IO_BYTES_MAX) as u32;
        let read = self.caller.server.host.files().read(&self.credentials, file, offset, len);
        let (attr, data) = self.wait(file, self.delay_peer(), pin!(read)).await?;
        self.caller.server.count(|counts| counts.read_bytes += data.len() as u64);

        let eof = offset.saturating_add(data.len() as u64) >= attr.size;
        Ok(ReadResult { attr, data, eof })
    }

    pub(crate) async fn access(&self, file: Handle) -> Result<AccessResult, Status> {
        let reply = self.call(file, Op::Access).await?;
        let Body::Access(mut permissions) = reply.body else { return Err(Status::SERVERFAULT) };
        if self.is_read_only {
            permissions &= !W_OK;
        }

        Ok(AccessResult { attr: reply.attr, granted: access_bits(reply.attr.kind, permissions) })
    }
}

/// Translates POSIX permissions into `ACCESS_*` bits.
fn access_bits(kind: FileKind, permissions: u8) -> u32 {
    let rules = match kind {
        FileKind::Directory => [
            (R_OK, ACCESS_READ),
            (W_OK | X_OK, ACCESS_MODIFY | ACCESS_EXTEND | ACCESS_DELETE),
            (X_OK, ACCESS_LOOKUP),
        ],
        _ => [(R_OK, ACCESS_READ), (W_OK, ACCESS_MODIFY | ACCESS_EXTEND), (X_OK, ACCESS_EXECUTE)],
    };

    let mut granted = 0;
    for (required, bits) in rules {
        if permissions & required == required {
            granted |= bits;
        }
    }
    granted
}

/// The `ACCESS_*` bits that have a meaning for a kind of file.
pub(crate) fn supported_access(kind: FileKind) -> u32 {
    access_bits(kind, R_OK | W_OK | X_OK)
}

/// Checks the length of a name. The leader checks everything else about it.
pub(crate) fn checked_name(bytes: &[u8]) -> Result<Vec<u8>, Status> {
    if bytes.len() > NAME_BYTES_MAX {
        return Err(Status::NAMETOOLONG);
    }
    Ok(bytes.to_vec())
}

/// Checks the length of a symbolic link's target.
pub(crate) fn checked_target(bytes: &[u8]) -> Result<Vec<u8>, Status> {
    if bytes.len() > TARGET_BYTES_MAX {
        return Err(Status::NAMETOOLONG);
    }
    Ok(bytes.to_vec())
}

/// The request to create a file with these attributes. If the client gives no mode, only the owner has access.
pub(crate) fn new_file(name: &[u8], kind: FileKind, mut changes: AttrChanges) -> Create {
    let mode = match kind {
        FileKind::Directory => changes.mode.unwrap_or(0o700),
        FileKind::Symlink => 0o777,
        _ => changes.mode.unwrap_or(0o600),
    };
    changes.mode = Some(mode);
    if kind != FileKind::File {
        changes.size = None;
    }

    Create { changes, ..Create::new(name, kind, mode) }
}
