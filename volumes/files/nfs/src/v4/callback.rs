//! A session's back channel, which carries CB_RECALL and CB_NOTIFY_LOCK. It uses one slot.

use super::lock_waiters::LockWaiter;
use super::stateid::{GrantId, StateId};
use super::version::MinorVersion;
use crate::handle::HandleFormat;
use crate::rpc::{self, AUTH_NONE, AUTH_SYS, RPCSEC_GSS, User};
use crate::xdr::{Reader, Writer};
use crate::{Peer, Status};
use files_protocol::Handle;
use std::rc::{Rc, Weak};

const CALLBACK_VERSION: u32 = 1;
const CB_COMPOUND: u32 = 1;
const OP_CB_RECALL: u32 = 4;
const OP_CB_SEQUENCE: u32 = 11;
const OP_CB_NOTIFY_LOCK: u32 = 13;

/// A back channel must allow this many operations and bytes in a call.
pub(super) const RECALL_OPERATIONS: u32 = 2;
pub(super) const RECALL_BYTES_MAX: u32 = 384;

const SEQ4_STATUS_CB_PATH_DOWN_SESSION: u32 = 0x200;
/// This flag of SEQUENCE obliges the client to replace its session.
pub(super) const SEQ4_STATUS_BACKCHANNEL_FAULT: u32 = 0x400;

/// A call to a client, as a record.
#[derive(Debug)]
pub struct Callback {
    pub peer: Rc<Peer>,
    pub record: Writer,
}

/// How a client wants to be called.
pub(super) struct CallbackParams {
    program: u32,
    /// `None` stands for `AUTH_NONE`.
    user: Option<User>,
}

impl CallbackParams {
    /// Takes the first flavor that is supported, if there is one.
    pub(super) fn read(args: &mut Reader<'_>) -> Result<Option<Self>, Status> {
        let program = args.u32()?;
        let mut chosen = None;
        for _ in 0..args.u32()? {
            let user = match args.u32()? {
                AUTH_NONE => None,
                AUTH_SYS => Some(User::read(args)?),
                RPCSEC_GSS => {
                    let _service = args.u32()?;
                    let _handle_from_server = args.bytes()?;
                    let _handle_from_client = args.bytes()?;
                    continue;
                }
                _ => return Err(Status::BADXDR),
            };
            chosen.get_or_insert(Self { program, user });
        }
        Ok(chosen)
    }
}

/// The arguments of CB_RECALL.
pub(super) struct RecallArgs {
    pub(super) stateid: StateId,
    pub(super) file: Handle,
    pub(super) format: HandleFormat,
}

#[derive(Clone, Copy)]
struct CallInFlight {
    xid: u32,
    /// This is `None` unless the call is a recall.
    delegation: Option<GrantId>,
}

pub(super) struct BackChannel {
    pub(super) params: CallbackParams,
    minor: MinorVersion,
    /// The connection that was bound last.
    peer: Option<Weak<Peer>>,
    /// The sequence number of the call in flight, or else of the next one.
    sequence: u32,
    in_flight: Option<CallInFlight>,
    is_faulty: bool,
}

/// The status of CB_SEQUENCE, and that of the whole call.
fn read_statuses(mut results: Reader<'_>) -> Result<(Status, Status), Status> {
    let status = Status(results.u32()?);
    let _tag = results.bytes()?;
    let _count = results.u32()?;
    let _opcode = results.u32()?;
    Ok((Status(results.u32()?), status))
}

impl BackChannel {
    pub(super) fn new(params: CallbackParams, minor: MinorVersion) -> Self {
        Self { params, minor, peer: None, sequence: 1, in_flight: None, is_faulty: false }
    }

    /// Returns the delegation whose recall has to be sent again, if one was in flight.
    pub(super) fn bind(&mut self, peer: &Rc<Peer>) -> Option<GrantId> {
        self.peer = Some(Rc::downgrade(peer));
        self.abandon_call()
    }

    pub(super) fn abandon_call(&mut self) -> Option<GrantId> {
        self.in_flight.take()?.delegation
    }

    fn connection(&self) -> Option<Rc<Peer>> {
        self.peer.as_ref()?.upgrade()
    }

    pub(super) fn is_up(&self) -> bool {
        !self.is_faulty && self.connection().is_some()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_up() && self.in_flight.is_none()
    }

    /// The flags of SEQUENCE that make the client repair the channel.
    pub(super) fn status_flags(&self) -> u32 {
        match &self.peer {
            _ if self.is_faulty => SEQ4_STATUS_BACKCHANNEL_FAULT,
            Some(peer) if peer.strong_count() == 0 => SEQ4_STATUS_CB_PATH_DOWN_SESSION,
            _ => 0,
        }
    }

    pub(super) fn start_recall(&mut self, session: &[u8], xid: u32, args: &RecallArgs) -> Option<Callback> {
        self.start_call(session, CallInFlight { xid, delegation: Some(args.stateid.other) }, |out| {
            out.u32(OP_CB_RECALL).u32(args.stateid.seqid).raw(&args.stateid.other);
            out.bool(false); // truncate
            out.file_handle(args.file, args.format);
        })
    }

    pub(super) fn start_notification(
        &mut self,
        session: &[u8],
        xid: u32,
        waiter: &LockWaiter,
    ) -> Option<Callback> {
        self.start_call(session, CallInFlight { xid, delegation: None }, |out| {
            out.u32(OP_CB_NOTIFY_LOCK).file_handle(waiter.file, waiter.format);
            out.u64(waiter.clientid).bytes(&waiter.lock.owner);
        })
    }

    fn start_call(
        &mut self,
        session: &[u8],
        call: CallInFlight,
        write_operation: impl Fn(&mut Writer),
    ) -> Option<Callback> {
        let peer = self.connection()?;
        self.in_flight = Some(call);

        let procedure = [self.params.program, CALLBACK_VERSION, CB_COMPOUND];
        let mut record = Writer::new();
        record.raw(&rpc::call(call.xid, procedure, self.params.user.as_ref(), |out| {
            let callback_ident = 0;
            out.bytes(b"").words(&[self.minor as u32, callback_ident, RECALL_OPERATIONS]);

            let slot = 0;
            out.u32(OP_CB_SEQUENCE).raw(session).words(&[self.sequence, slot, slot]);
            out.bool(false); // csa_cachethis
            out.u32(0); // csa_referring_call_lists

            write_operation(out);
        }));
        Some(Callback { peer, record })
    }

    /// If this is the reply to the call in flight, returns its delegation, and whether the client has accepted the call.
    pub(super) fn finish_call(
        &mut self,
        peer: &Rc<Peer>,
        xid: u32,
        reply: &[u8],
    ) -> Option<(Option<GrantId>, bool)> {
        let is_bound = self.peer.as_ref()?.as_ptr() == Rc::as_ptr(peer);
        let call = self.in_flight.take_if(|call| is_bound && call.xid == xid)?;

        let statuses = rpc::results(xid, reply).and_then(|results| read_statuses(results).ok());
        match statuses {
            Some((Status::OK | Status::RETRY_UNCACHED_REP, _)) => {
                self.sequence = self.sequence.wrapping_add(1)
            }
            Some((Status::DELAY, _)) => {}
            _ => self.is_faulty = true,
        }
        Some((call.delegation, statuses == Some((Status::OK, Status::OK))))
    }
}
