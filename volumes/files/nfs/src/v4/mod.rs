//! NFS versions 4.1 (RFC 8881) and 4.2 (RFC 7862), without write delegations, layouts and ACLs.
//!
//! Sessions live here; locks, open files and share reservations are rows at each file system's leader. That is why there is no
//! grace period: a client that comes from another gateway reclaims what the leader has kept for it, and nobody else waits.

mod attr;
mod callback;
mod client;
mod delegation;
mod eviction;
mod failover;
mod io;
mod lease;
mod lock;
mod lock_waiters;
mod names;
mod open;
mod provisional;
mod recall;
mod session;
mod share;
mod sparse;
mod state;
mod stateid;
mod subscription;
mod version;
mod xattr;

pub(crate) use attr::synthetic_directory;
pub use callback::Callback;
pub(crate) use lease::LeaseTask;
pub(crate) use lock_waiters::LockWaiter;
pub(crate) use state::StateTable;
pub(crate) use subscription::DelegationTask;

use crate::caller::Caller;
use crate::handle::HandleFormat;
use crate::xdr::{Reader, WORD_BYTES, Writer};
use crate::{Host, Status};
use failover::DeadSession;
use files_protocol::{Attr, Handle};
use session::{RequestId, SlotGuard};
use state::SessionId;
use stateid::StateId;
use std::cell::RefMut;
use version::MinorVersion;

/// The numbers of the operations that are served (`OP_*`).
pub mod operation {
    pub const ACCESS: u32 = 3;
    pub const CLOSE: u32 = 4;
    pub const COMMIT: u32 = 5;
    pub const CREATE: u32 = 6;
    pub const DELEGRETURN: u32 = 8;
    pub const GETATTR: u32 = 9;
    pub const GETFH: u32 = 10;
    pub const LINK: u32 = 11;
    pub const LOCK: u32 = 12;
    pub const LOCKT: u32 = 13;
    pub const LOCKU: u32 = 14;
    pub const LOOKUP: u32 = 15;
    pub const LOOKUPP: u32 = 16;
    pub const NVERIFY: u32 = 17;
    pub const OPEN: u32 = 18;
    pub const OPEN_DOWNGRADE: u32 = 21;
    pub const PUTFH: u32 = 22;
    pub const PUTPUBFH: u32 = 23;
    pub const PUTROOTFH: u32 = 24;
    pub const READ: u32 = 25;
    pub const READDIR: u32 = 26;
    pub const READLINK: u32 = 27;
    pub const REMOVE: u32 = 28;
    pub const RENAME: u32 = 29;
    pub const RESTOREFH: u32 = 31;
    pub const SAVEFH: u32 = 32;
    pub const SECINFO: u32 = 33;
    pub const SETATTR: u32 = 34;
    pub const VERIFY: u32 = 37;
    pub const WRITE: u32 = 38;
    pub const BACKCHANNEL_CTL: u32 = 40;
    pub const BIND_CONN_TO_SESSION: u32 = 41;
    pub const EXCHANGE_ID: u32 = 42;
    pub const CREATE_SESSION: u32 = 43;
    pub const DESTROY_SESSION: u32 = 44;
    pub const FREE_STATEID: u32 = 45;
    pub const SECINFO_NO_NAME: u32 = 52;
    pub const SEQUENCE: u32 = 53;
    pub const TEST_STATEID: u32 = 55;
    pub const DESTROY_CLIENTID: u32 = 57;
    pub const RECLAIM_COMPLETE: u32 = 58;
    pub const DEALLOCATE: u32 = 62;
    pub const SEEK: u32 = 69;
    pub const GETXATTR: u32 = 72;
    pub const SETXATTR: u32 = 73;
    pub const LISTXATTRS: u32 = 74;
    pub const REMOVEXATTR: u32 = 75;
}

pub(crate) const NFSPROC4_COMPOUND: u32 = 1;
const OP_ILLEGAL: u32 = 10044;

/// The longest tag of a request, and the longest name of a client or an owner.
const NFS4_OPAQUE_LIMIT: u32 = 1024;
const NFS4_FHSIZE: u32 = 128;

/// A session's id, followed by `sa_sequenceid`, `sa_slotid`, `sa_highest_slotid` and `sa_cachethis`.
const SEQUENCE_ARGS_BYTES: usize = size_of::<SessionId>() + 4 * WORD_BYTES;
/// Room for the other results around a listing or a read that takes the whole budget of its reply.
const SLACK_BYTES: usize = 4096;

/// The current or the saved filehandle of a request, with what is known about it.
#[derive(Clone, Copy)]
struct FileContext {
    /// `None` stands for the pseudo root, which holds the file systems.
    file: Option<Handle>,
    /// The attributes as the last operation has left them.
    attr: Option<Attr>,
    stateid: Option<StateId>,
}

impl FileContext {
    const PSEUDO_ROOT: Self = Self { file: None, attr: None, stateid: None };

    fn from_handle(file: Handle) -> Self {
        Self { file: Some(file), attr: None, stateid: None }
    }

    fn from_attr(attr: Attr) -> Self {
        Self { file: Some(crate::handle::canonical(attr.handle)), attr: Some(attr), stateid: None }
    }
}

/// What a slot has for the retry of a request that was answered.
#[derive(Clone)]
enum Replay {
    Cached(Vec<u8>),
    /// The client did not ask for the reply to be kept.
    Uncached,
}

/// A COMPOUND request while its operations are executed.
struct Compound<'a, H: Host> {
    caller: &'a Caller<'a, H>,
    minor: MinorVersion,
    op_count: u32,
    op_index: u32,
    // SEQUENCE sets `request`, and at most one of `slot`, `dead_session` and `replay`.
    request: Option<RequestId>,
    slot: Option<SlotGuard<'a, H>>,
    dead_session: Option<DeadSession>,
    replay: Option<Replay>,
    current: Option<FileContext>,
    saved: Option<FileContext>,
    /// The format of the saved filehandle. The caller has that of the current one.
    saved_format: HandleFormat,
    /// The request has done something that must not be done again.
    has_changed: bool,
}

/// The number of bytes of file data that a request asks for, if it is a read as clients send them. Other reads get less.
pub(crate) fn peek_read_count(args: &mut Reader<'_>) -> Result<u32, Status> {
    let _tag = args.bytes()?;
    let _minor_version = args.u32()?;
    let _op_count = args.u32()?;

    loop {
        match args.u32()? {
            operation::SEQUENCE => {
                args.array::<SEQUENCE_ARGS_BYTES>()?;
            }
            operation::PUTFH => {
                args.bytes()?;
            }
            operation::READ => {
                let _stateid = StateId::read(args)?;
                let _offset = args.u64()?;
                return args.u32();
            }
            _ => return Ok(0),
        }
    }
}

/// Executes a COMPOUND. This fails only if its header cannot be decoded; all other errors are part of the results.
pub(crate) async fn answer_compound<H: Host>(
    caller: &Caller<'_, H>,
    args: &mut Reader<'_>,
    out: &mut Writer,
) -> Result<(), Status> {
    let tag = args.bytes_up_to(NFS4_OPAQUE_LIMIT)?;
    let minor_version = args.u32()?;
    let op_count = args.u32()?;

    let results_offset = out.size();
    let status_mark = out.reserve_word();
    out.bytes(tag);
    let count_mark = out.reserve_word();
    let first_result = out.mark();

    let Some(minor) = MinorVersion::from_number(minor_version) else {
        out.set(status_mark, Status::MINOR_VERS_MISMATCH.0);
        return Ok(());
    };

    let mut compound = Compound {
        caller,
        minor,
        op_count,
        op_index: 0,
        request: None,
        slot: None,
        dead_session: None,
        replay: None,
        current: None,
        saved: None,
        saved_format: HandleFormat::default(),
        has_changed: false,
    };

    let mut status = Status::OK;
    while status == Status::OK && compound.op_index < op_count {
        status = compound.execute_next(args, out).await;
        compound.op_index += 1;

        if let Some(Replay::Cached(results)) = &compound.replay {
            out.rewind(status_mark);
            out.raw(results);
            return Ok(());
        }
    }

    let mut result_count = compound.op_index;
    if compound.dead_session.is_some_and(DeadSession::is_refused) {
        status = Status::BADSESSION;
        result_count = 1;
        out.rewind(first_result);
        out.words(&[operation::SEQUENCE, status.0]);
    } else if status == Status::MINOR_VERS_MISMATCH {
        // A version that is not offered yet is refused like an unknown one.
        result_count = 0;
        out.rewind(first_result);
    }

    out.set(status_mark, status.0);
    out.set(count_mark, result_count);
    if let Some(slot) = compound.slot {
        slot.complete(out, results_offset, compound.has_changed);
    }
    Ok(())
}

fn read_opcode(args: &mut Reader<'_>, minor: MinorVersion) -> Result<u32, Status> {
    match args.u32()? {
        opcode if minor.defines(opcode) => Ok(opcode),
        _ => Err(Status::OP_ILLEGAL),
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Executes one operation, and writes its result.
    async fn execute_next(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Status {
        let opcode = match read_opcode(args, self.minor) {
            Ok(opcode) => opcode,
            Err(status) => {
                out.words(&[OP_ILLEGAL, status.0]);
                return status;
            }
        };
        let status_mark = out.u32(opcode).reserve_word();
        let body = out.mark();

        let mut status = match self.execute(opcode, args, out).await {
            Ok(()) => Status::OK,
            Err(status) => status,
        };

        // The only failure with a body is DENIED, which describes the conflicting lock.
        let has_body = |status| matches!(status, Status::OK | Status::DENIED);
        if has_body(status)
            && let Err(too_big) = self.check_reply_size(out.size())
        {
            status = too_big;
        }
        if !has_body(status) {
            out.rewind(body);
            // SETATTR returns `attrsset` whatever its status.
            if opcode == operation::SETATTR {
                out.bitmap4(0);
            }
        }

        out.set(status_mark, status.0);
        status
    }

    fn check_reply_size(&self, size: usize) -> Result<(), Status> {
        if self.request.is_some() && size > self.caller.reply_budget + SLACK_BYTES {
            return Err(Status::REP_TOO_BIG);
        }

        match &self.slot {
            Some(slot) => slot.check_reply_size(size),
            None => Ok(()),
        }
    }

    /// Checks that an operation may stand at this place in the request.
    fn check_position(&self, opcode: u32) -> Result<(), Status> {
        if self.op_index == 0 {
            return match opcode {
                operation::SEQUENCE => Ok(()),
                operation::BIND_CONN_TO_SESSION
                | operation::EXCHANGE_ID
                | operation::CREATE_SESSION
                | operation::DESTROY_SESSION
                | operation::DESTROY_CLIENTID => {
                    if self.op_count > 1 {
                        Err(Status::NOT_ONLY_OP)
                    } else {
                        Ok(())
                    }
                }
                _ => Err(Status::OP_NOT_IN_SESSION),
            };
        }

        match opcode {
            operation::SEQUENCE => Err(Status::SEQUENCE_POS),
            operation::BIND_CONN_TO_SESSION => Err(Status::NOT_ONLY_OP),
            _ if self.dead_session.is_some_and(|session| !session.admits(opcode)) => Err(Status::DELAY),
            _ if self.replay.is_some() => Err(Status::RETRY_UNCACHED_REP),
            _ => Ok(()),
        }
    }

    async fn execute(&mut self, opcode: u32, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        self.check_position(opcode)?;

        match opcode {
            operation::SEQUENCE => self.sequence(args, out),
            operation::EXCHANGE_ID => self.exchange_id(args, out).await,
            operation::CREATE_SESSION => self.create_session(args, out),
            operation::DESTROY_SESSION => self.destroy_session(args),
            operation::DESTROY_CLIENTID => self.destroy_clientid(args),
            operation::BIND_CONN_TO_SESSION => self.bind_conn_to_session(args, out),
            operation::BACKCHANNEL_CTL => self.backchannel_ctl(args),
            operation::RECLAIM_COMPLETE => self.reclaim_complete(args),

            operation::PUTFH => self.putfh(args),
            operation::PUTPUBFH | operation::PUTROOTFH => self.putrootfh(),
            operation::GETFH => self.getfh(out),
            operation::SAVEFH => self.savefh(),
            operation::RESTOREFH => self.restorefh(),
            operation::LOOKUP => self.lookup(args).await,
            operation::LOOKUPP => self.lookup_parent().await,
            operation::SECINFO | operation::SECINFO_NO_NAME => self.secinfo(opcode, args, out).await,

            operation::ACCESS => self.access(args, out).await,
            operation::GETATTR => self.getattr(args, out).await,
            operation::VERIFY | operation::NVERIFY => self.verify(opcode, args).await,
            operation::SETATTR => self.setattr(args, out).await,

            operation::READDIR => self.readdir(args, out).await,
            operation::READLINK => self.readlink(out).await,
            operation::CREATE => self.create(args, out).await,
            operation::LINK => self.link(args, out).await,
            operation::REMOVE => self.remove(args, out).await,
            operation::RENAME => self.rename(args, out).await,

            operation::OPEN => self.open(args, out).await,
            operation::OPEN_DOWNGRADE => self.open_downgrade(args, out).await,
            operation::CLOSE => self.close(args, out).await,
            operation::DELEGRETURN => self.delegreturn(args),
            operation::READ => self.read(args, out).await,
            operation::WRITE => self.write(args, out).await,
            operation::COMMIT => self.commit(args, out).await,
            operation::SEEK => self.seek(args, out).await,
            operation::DEALLOCATE => self.deallocate(args).await,

            operation::GETXATTR => self.getxattr(args, out).await,
            operation::LISTXATTRS => self.listxattrs(args, out).await,
            operation::SETXATTR => self.setxattr(args, out).await,
            operation::REMOVEXATTR => self.removexattr(args, out).await,

            operation::LOCK => self.lock(args, out).await,
            operation::LOCKT => self.test_lock(args, out).await,
            operation::LOCKU => self.unlock(args, out).await,
            operation::TEST_STATEID => self.test_stateid(args, out),
            operation::FREE_STATEID => self.free_stateid(args),
            _ => Err(Status::NOTSUPP),
        }
    }

    fn state(&self) -> RefMut<'a, StateTable> {
        self.caller.server.state.borrow_mut()
    }

    /// The `clientid4` of the session's client.
    fn clientid(&self) -> Result<u64, Status> {
        self.slot.as_ref().map(|slot| slot.clientid).ok_or(Status::OP_NOT_IN_SESSION)
    }

    fn require_current(&self) -> Result<FileContext, Status> {
        self.current.ok_or(Status::NOFILEHANDLE)
    }

    fn require_saved(&self) -> Result<FileContext, Status> {
        self.saved.ok_or(Status::NOFILEHANDLE)
    }

    /// The current file. At the pseudo root this fails with the given status.
    fn current_file_or(&self, at_pseudo_root: Status) -> Result<Handle, Status> {
        self.require_current()?.file.ok_or(at_pseudo_root)
    }

    /// Keeps the current file's attributes for the operations that follow.
    fn cache_attr(&mut self, attr: Attr) {
        if let Some(current) = &mut self.current {
            current.attr = Some(attr);
        }
    }
}
