//! NFS version 4.1 (RFC 8881), without delegations, layouts and ACLs.
//!
//! Sessions live here; locks, open files and share reservations are rows at each file system's leader. That is why there is no
//! grace period: a client that comes from another gateway reclaims what the leader has kept for it, and nobody else waits.

mod attr;
mod failover;
mod lease;
mod lock;
mod names;
mod open;
mod session;
mod share;
mod state;

pub use lease::Chore;
pub(crate) use state::State;

use crate::caller::Caller;
use crate::xdr::{Mark, Reader, Writer};
use crate::{Host, Status};
use failover::DeadSession;
use files_protocol::{Attr, Handle};
use operation::*;
use session::{RequestId, Turn};
use state::StateId;
use std::cell::RefMut;

/// The numbers of the operations that are served.
pub mod operation {
    pub const ACCESS: u32 = 3;
    pub const CLOSE: u32 = 4;
    pub const COMMIT: u32 = 5;
    pub const CREATE: u32 = 6;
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
}

/// Longest tag of a request, and longest name of a client or an owner.
const OPAQUE_BYTES_MAX: u32 = 1024;
const HANDLE_BYTES_MAX: u32 = 128;
/// What may be around a listing or a read that takes all the room of its reply.
const SLACK_BYTES: usize = 4096;

/// The current or the saved file of a request.
#[derive(Clone, Copy, Default)]
struct Place {
    /// `None`: the top, in which the file systems are.
    file: Option<Handle>,
    /// As the last operation has left them.
    attr: Option<Attr>,
    state: Option<StateId>,
}

impl Place {
    fn of(attr: Attr) -> Self {
        Self { file: Some(crate::handle::plain(attr.handle)), attr: Some(attr), state: None }
    }
}

/// A request while its operations are carried out.
struct Compound<'a, H: Host> {
    caller: &'a Caller<'a, H>,
    request_bytes: usize,
    /// Its operations, and the index of the current one.
    count: u32,
    index: u32,
    request: Option<RequestId>,
    turn: Option<Turn<'a, H>>,
    /// In place of the turn, if its session is not known here.
    dead_session: Option<DeadSession>,
    /// It has come before, and was answered.
    replay: Option<Option<Vec<u8>>>,
    current: Option<Place>,
    saved: Option<Place>,
    /// It has done something that must not be done again.
    has_changed: bool,
}

/// How many bytes of data a request asks for, if it is a read as clients send them. Other reads get less.
pub(crate) fn wanted(args: &mut Reader) -> Result<u32, Status> {
    let _tag_version_count = (args.bytes()?, args.u32()?, args.u32()?);
    loop {
        match args.u32()? {
            SEQUENCE => _ = args.array::<32>()?,
            PUTFH => _ = args.bytes()?,
            READ => return args.array::<24>().and_then(|_| args.u32()),
            _ => return Ok(0),
        }
    }
}

/// Fails only if not even the beginning can be read.
pub(crate) async fn compound<H: Host>(
    caller: &Caller<'_, H>,
    request_bytes: usize,
    args: &mut Reader<'_>,
    out: &mut Writer,
) -> Result<(), Status> {
    let (tag, minor_version, count) = (args.bytes_up_to(OPAQUE_BYTES_MAX)?, args.u32()?, args.u32()?);
    let (start_bytes, start) = (out.size(), out.gap());
    let results = out.bytes(tag).gap();
    let first_result = out.mark();
    let mut it = Compound {
        caller,
        request_bytes,
        count,
        index: 0,
        request: None,
        turn: None,
        dead_session: None,
        replay: None,
        current: None,
        saved: None,
        has_changed: false,
    };

    let mut status = if minor_version == 1 { Status::OK } else { Status::MINOR_VERS_MISMATCH };
    while status == Status::OK && it.index < count {
        status = it.next(args, out).await;
        it.index += 1;
        if let Some(Some(earlier)) = &it.replay {
            out.rewind(start);
            out.raw(earlier);
            return Ok(());
        }
    }
    if it.dead_session.is_some_and(DeadSession::is_refused) {
        status = Status::BADSESSION;
        it.index = 1;
        out.rewind(first_result);
        out.words(&[SEQUENCE, status.0]);
    }

    out.set(start, status.0);
    out.set(results, it.index);
    if let Some(turn) = it.turn {
        turn.end(out, start_bytes);
    }
    Ok(())
}

impl<'a, H: Host> Compound<'a, H> {
    /// Carries out one operation, and writes its result.
    async fn next(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Status {
        let operation = args
            .u32()
            .and_then(|it| Status::OP_ILLEGAL.when(!(ACCESS..=RECLAIM_COMPLETE).contains(&it)).map(|()| it));
        let status_at = out.u32(operation.unwrap_or(Status::OP_ILLEGAL.0)).gap();
        let results: Mark = out.mark();
        let mut result = match operation.and_then(|it| self.check_order(it).map(|()| it)) {
            Ok(operation) => self.carry_out(operation, args, out).await,
            Err(status) => Err(status),
        };
        if matches!(result, Ok(()) | Err(Status::DENIED)) && self.request.is_some() {
            let fits_session = self.turn.as_ref().map_or(Ok(()), |turn| turn.check_reply(out.size()));
            let is_too_big = out.size() > self.caller.room + SLACK_BYTES;
            result = Status::REP_TOO_BIG.when(is_too_big).and(fits_session).and(result);
        }
        // Of the failures only that of a lock says more.
        if result.is_err_and(|status| status != Status::DENIED) {
            out.rewind(results);
            if operation == Ok(SETATTR) {
                out.bitmap(0);
            }
        }
        let status = result.err().unwrap_or(Status::OK);
        out.set(status_at, status.0);
        status
    }

    fn check_order(&self, operation: u32) -> Result<(), Status> {
        match (self.index, operation) {
            (0, SEQUENCE) => Ok(()),
            (0, BIND_CONN_TO_SESSION..=DESTROY_SESSION | DESTROY_CLIENTID) => {
                Status::NOT_ONLY_OP.when(self.count > 1)
            }
            (0, _) => Err(Status::OP_NOT_IN_SESSION),
            (_, SEQUENCE) => Err(Status::SEQUENCE_POS),
            (_, BIND_CONN_TO_SESSION) => Err(Status::NOT_ONLY_OP),
            _ if self.dead_session.is_some_and(|session| !session.admits(operation)) => Err(Status::DELAY),
            _ => Status::RETRY_UNCACHED_REP.when(self.replay.is_some()),
        }
    }

    async fn carry_out(
        &mut self,
        operation: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        match operation {
            SEQUENCE => self.sequence(args, out),
            EXCHANGE_ID => self.exchange_id(args, out),
            CREATE_SESSION => self.create_session(args, out),
            DESTROY_SESSION => self.destroy_session(args),
            DESTROY_CLIENTID => self.destroy_client(args),
            BIND_CONN_TO_SESSION => self.bind_connection(args, out),
            BACKCHANNEL_CTL => session::skip_callback(args),
            RECLAIM_COMPLETE => self.reclaim_complete(args),
            PUTFH | PUTPUBFH | PUTROOTFH | GETFH | SAVEFH | RESTOREFH => {
                self.move_about(operation, args, out)
            }
            LOOKUP => self.lookup(args).await,
            LOOKUPP => self.lookup_parent().await,
            SECINFO | SECINFO_NO_NAME => self.security(operation, args, out).await,
            ACCESS => self.access(args, out).await,
            GETATTR => self.get_attributes(args, out).await,
            VERIFY | NVERIFY => self.verify(operation, args).await,
            SETATTR => self.set_attributes(args, out).await,
            READDIR => self.list(args, out).await,
            READLINK => self.read_link(out).await,
            CREATE => self.create(args, out).await,
            LINK | REMOVE | RENAME => self.change_name(operation, args, out).await,
            OPEN => self.open(args, out).await,
            OPEN_DOWNGRADE => self.downgrade(args, out).await,
            CLOSE => self.close(args, out).await,
            READ => self.read(args, out).await,
            WRITE => self.write(args, out).await,
            COMMIT => self.commit(args, out),
            LOCK => self.lock(args, out).await,
            LOCKT => self.test_lock(args, out).await,
            LOCKU => self.unlock(args, out).await,
            TEST_STATEID => self.test_states(args, out),
            FREE_STATEID => self.free_state(args),
            _ => Err(Status::NOTSUPP),
        }
    }

    fn state(&self) -> RefMut<'a, State> {
        self.caller.server.state.borrow_mut()
    }

    /// The number of the session's client.
    fn client(&self) -> Result<u64, Status> {
        self.turn.as_ref().map(|turn| turn.client).ok_or(Status::OP_NOT_IN_SESSION)
    }

    fn place(&self) -> Result<Place, Status> {
        self.current.ok_or(Status::NOFILEHANDLE)
    }

    /// The current file, or this status at the top.
    fn file_or(&self, at_top: Status) -> Result<Handle, Status> {
        self.place()?.file.ok_or(at_top)
    }

    /// Keeps the current file's attributes for the operations that follow.
    fn note(&mut self, attr: Attr) {
        self.current = self.current.map(|place| Place { attr: Some(attr), ..place });
    }
}
