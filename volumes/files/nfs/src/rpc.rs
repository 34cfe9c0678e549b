//! ONC RPC (RFC 5531): the headers of calls and replies.

use crate::Status;
use crate::record::{LAST_FRAGMENT, RECORD_MARK_BYTES};
use crate::xdr::{Mark, Reader, Writer};

// The numbers and versions of the programs.
pub const PORTMAP: u32 = 100_000;
pub const NFS: u32 = 100_003;
pub const MOUNT: u32 = 100_005;
pub(crate) const NFS_V3: u32 = 3;
pub(crate) const NFS_V4: u32 = 4;
pub(crate) const MOUNT_V3: u32 = 3;

/// The procedure of every program that does nothing.
pub(crate) const NULLPROC: u32 = 0;

const RPC_VERSION: u32 = 2;

// enum msg_type
const CALL: u32 = 0;
pub(crate) const REPLY: u32 = 1;

// enum reply_stat
const MSG_ACCEPTED: u32 = 0;
const MSG_DENIED: u32 = 1;

// enum accept_stat
const SUCCESS: u32 = 0;
const PROG_UNAVAIL: u32 = 1;
const PROG_MISMATCH: u32 = 2;
const PROC_UNAVAIL: u32 = 3;
const GARBAGE_ARGS: u32 = 4;

// enum reject_stat
const RPC_MISMATCH: u32 = 0;
const AUTH_ERROR: u32 = 1;

// enum auth_stat
const AUTH_BADCRED: u32 = 1;

// enum auth_flavor
pub(crate) const AUTH_NONE: u32 = 0;
pub(crate) const AUTH_SYS: u32 = 1;
pub(crate) const RPCSEC_GSS: u32 = 6;

/// An `opaque_auth` with an empty body.
const NULL_AUTH: [u32; 2] = [AUTH_NONE, 0];
const AUTH_BYTES_MAX: u32 = 400;
const MACHINE_NAME_BYTES_MAX: u32 = 255;
const GROUPS_MAX: u32 = 16;

pub(crate) const ROOT: u32 = 0;
/// The user and group of anonymous callers, and of a squashed root.
pub const NOBODY: u32 = 65_534;
/// `(uid_t) -1`, which is neither a user nor a group.
pub(crate) const NO_ID: u32 = u32::MAX;

/// The identity that a client claims for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl User {
    /// Reads an `authsys_parms`.
    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Status> {
        let _stamp = reader.u32()?;
        let _machine_name = reader.bytes_up_to(MACHINE_NAME_BYTES_MAX)?;
        let uid = reader.u32()?;
        let gid = reader.u32()?;

        let mut groups = Vec::new();
        for _ in 0..reader.up_to(GROUPS_MAX)? {
            groups.push(reader.u32()?);
        }
        Ok(Self { uid, gid, groups })
    }

    /// Writes an `authsys_parms`.
    fn write(&self, out: &mut Writer) {
        let stamp = 0;
        let machine_name = b"";
        out.u32(stamp).bytes(machine_name).u32(self.uid).u32(self.gid);
        out.u32(self.groups.len() as u32).words(&self.groups);
    }
}

/// Why a call is not executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RpcError {
    RpcMismatch,
    BadCredentials,
    ProgUnavail,
    ProgMismatch { low: u32, high: u32 },
    ProcUnavail,
    GarbageArgs,
}

/// The only statuses that reach the RPC layer are those of arguments that cannot be decoded.
impl From<Status> for RpcError {
    fn from(_: Status) -> Self {
        Self::GarbageArgs
    }
}

impl RpcError {
    /// Writes the `reply_body`.
    pub(crate) fn write(self, out: &mut Writer) {
        match self {
            Self::RpcMismatch => out.words(&[MSG_DENIED, RPC_MISMATCH, RPC_VERSION, RPC_VERSION]),
            Self::BadCredentials => out.words(&[MSG_DENIED, AUTH_ERROR, AUTH_BADCRED]),
            Self::ProgUnavail => write_accepted(out, PROG_UNAVAIL),
            Self::ProgMismatch { low, high } => write_accepted(out, PROG_MISMATCH).words(&[low, high]),
            Self::ProcUnavail => write_accepted(out, PROC_UNAVAIL),
            Self::GarbageArgs => write_accepted(out, GARBAGE_ARGS),
        };
    }
}

fn write_accepted(out: &mut Writer, accept_stat: u32) -> &mut Writer {
    out.u32(MSG_ACCEPTED).words(&NULL_AUTH).u32(accept_stat)
}

/// Writes the part of a `reply_body` that precedes the results.
pub(crate) fn write_success(out: &mut Writer) {
    write_accepted(out, SUCCESS);
}

/// Writes the array of the flavors that are accepted, the preferred one first.
pub(crate) fn write_auth_flavors(out: &mut Writer) {
    let flavors = [AUTH_SYS, AUTH_NONE];
    out.u32(flavors.len() as u32).words(&flavors);
}

#[derive(Debug)]
pub(crate) struct CallHeader {
    pub(crate) xid: u32,
    pub(crate) program: u32,
    pub(crate) version: u32,
    pub(crate) procedure: u32,
    /// The caller, or the error with which the call has to be denied.
    pub(crate) user: Result<User, RpcError>,
}

impl CallHeader {
    /// Fails if the message is not a call.
    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Status> {
        let xid = reader.u32()?;
        if reader.u32()? != CALL {
            return Err(Status::BADXDR);
        }

        let rpc_version = reader.u32()?;
        let program = reader.u32()?;
        let version = reader.u32()?;
        let procedure = reader.u32()?;
        let user = match rpc_version {
            RPC_VERSION => Self::read_user(reader).map_err(|_| RpcError::BadCredentials),
            _ => Err(RpcError::RpcMismatch),
        };
        Ok(Self { xid, program, version, procedure, user })
    }

    fn read_user(reader: &mut Reader) -> Result<User, Status> {
        let flavor = reader.up_to(AUTH_SYS)?;
        let body = reader.bytes_up_to(AUTH_BYTES_MAX)?;
        let _verifier_flavor = reader.u32()?;
        let _verifier_body = reader.bytes_up_to(AUTH_BYTES_MAX)?;

        match flavor {
            AUTH_NONE => Ok(User { uid: NOBODY, gid: NOBODY, groups: Vec::new() }),
            _ => User::read(&mut Reader(body)),
        }
    }
}

/// Fills in the record mark that was reserved at the start of a message, which makes the message a single fragment.
pub(crate) fn finish_record(out: &mut Writer, record_mark: Mark) {
    out.set(record_mark, LAST_FRAGMENT | (out.size() - RECORD_MARK_BYTES) as u32);
}

/// Encodes a call as a record.
pub fn call(
    xid: u32,
    [program, version, procedure]: [u32; 3],
    user: Option<&User>,
    write_arguments: impl FnOnce(&mut Writer),
) -> Vec<u8> {
    let mut out = Writer::new();
    let record_mark = out.reserve_word();
    out.words(&[xid, CALL, RPC_VERSION, program, version, procedure]);

    // The credentials are followed by an empty verifier.
    match user {
        None => out.words(&NULL_AUTH),
        Some(user) => out.u32(AUTH_SYS).length_prefixed(|body| user.write(body)),
    };
    out.words(&NULL_AUTH);

    write_arguments(&mut out);
    finish_record(&mut out, record_mark);
    out.to_vec()
}

/// Returns `None` if the message is not a reply.
pub(crate) fn reply_xid(message: &[u8]) -> Option<u32> {
    let mut reader = Reader(message);
    let xid = reader.u32().ok()?;
    (reader.u32() == Ok(REPLY)).then_some(xid)
}

/// The results in a reply. Returns `None` unless the reply is well-formed and says that the call `xid` was executed.
pub fn results(xid: u32, reply: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader(reply);
    for expected in [xid, REPLY, MSG_ACCEPTED] {
        if reader.u32() != Ok(expected) {
            return None;
        }
    }

    let _verifier_flavor = reader.u32().ok()?;
    let _verifier_body = reader.bytes().ok()?;
    if reader.u32() == Ok(SUCCESS) { Some(reader) } else { None }
}
