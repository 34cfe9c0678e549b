//! ONC RPC (RFC 5531): the beginnings of calls and of replies.

use crate::Status;
use crate::record::LAST;
use crate::xdr::{Mark, Reader, Writer};

/// The program that says where the others are.
pub const PORTMAP: u32 = 100_000;
/// NFS itself.
pub const NFS: u32 = 100_003;
/// The program that gives NFSv3 clients their first handle.
pub const MOUNT: u32 = 100_005;
/// The user and group of those who name none, and of a squashed root.
pub const NOBODY: u32 = 65_534;

pub(crate) const AUTH_NONE: u32 = 0;
pub(crate) const AUTH_SYS: u32 = 1;
const AUTH_BYTES_MAX: u32 = 400;
const GROUPS_MAX: u32 = 16;

/// Who a client says that the caller is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl User {
    /// The body of AUTH_SYS.
    pub(crate) fn read(from: &mut Reader) -> Result<Self, Status> {
        let (_stamp, _host) = (from.u32()?, from.bytes_up_to(255)?);
        let (uid, gid) = (from.u32()?, from.u32()?);
        let groups = (0..from.up_to(GROUPS_MAX)?).map(|_| from.u32()).collect::<Result<_, _>>()?;
        Ok(Self { uid, gid, groups })
    }
}

/// Why a call is not carried out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    RpcVersion,
    Credentials,
    Program,
    /// With the lowest and the highest that there are.
    Version(u32, u32),
    Procedure,
    Arguments,
}

impl From<Status> for Refusal {
    fn from(_: Status) -> Self {
        Self::Arguments
    }
}

impl Refusal {
    /// What follows the number of the call and the word for "reply".
    pub(crate) fn write(self, out: &mut Writer) {
        match self {
            Self::RpcVersion => out.words(&[1, 0, 2, 2]),
            Self::Credentials => out.words(&[1, 1, 1]),
            Self::Program => out.words(&[0, 0, 0, 1]),
            Self::Version(lowest, highest) => out.words(&[0, 0, 0, 2, lowest, highest]),
            Self::Procedure => out.words(&[0, 0, 0, 3]),
            Self::Arguments => out.words(&[0, 0, 0, 4]),
        };
    }
}

/// What stands between the word for "reply" and the results.
pub(crate) const ACCEPTED: [u32; 4] = [0; 4];

/// A call whose beginning has been read.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) xid: u32,
    pub(crate) program: u32,
    pub(crate) version: u32,
    pub(crate) procedure: u32,
    pub(crate) user: Result<User, Refusal>,
}

impl Head {
    /// Fails if the message is no call.
    pub(crate) fn read(from: &mut Reader) -> Result<Self, Status> {
        let (xid, _is_call, rpc_version) = (from.u32()?, from.up_to(0)?, from.u32()?);
        let (program, version, procedure) = (from.u32()?, from.u32()?, from.u32()?);
        let user = match rpc_version {
            2 => Self::read_user(from).map_err(|_| Refusal::Credentials),
            _ => Err(Refusal::RpcVersion),
        };
        Ok(Self { xid, program, version, procedure, user })
    }

    fn read_user(from: &mut Reader) -> Result<User, Status> {
        let (flavor, body) = (from.up_to(AUTH_SYS)?, from.bytes_up_to(AUTH_BYTES_MAX)?);
        let _verifier = (from.u32()?, from.bytes_up_to(AUTH_BYTES_MAX)?);
        match flavor {
            AUTH_NONE => Ok(User { uid: NOBODY, gid: NOBODY, groups: Vec::new() }),
            _ => User::read(&mut Reader(body)),
        }
    }
}

/// Makes a message one record; it began with this gap.
pub(crate) fn seal(out: &mut Writer, start: Mark) {
    out.set(start, LAST | (out.size() - 4) as u32);
}

/// A call as a record. `to` is program, version and procedure.
pub fn call(xid: u32, to: [u32; 3], user: Option<&User>, arguments: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut out = Writer::new();
    let start = out.gap();
    out.words(&[xid, 0, 2]).words(&to);
    match user {
        None => out.words(&[AUTH_NONE, 0]),
        Some(User { uid, gid, groups }) => {
            let count = groups.len() as u32;
            out.words(&[AUTH_SYS, 20 + 4 * count, 0, 0, *uid, *gid, count]).words(groups)
        }
    };
    arguments(out.words(&[AUTH_NONE, 0]));
    seal(&mut out, start);
    out.to_vec()
}

/// The results in the reply to a call, if that was carried out.
pub fn results(xid: u32, reply: &[u8]) -> Option<Reader<'_>> {
    let mut from = Reader(reply);
    let is_accepted = [xid, 1, 0].into_iter().all(|word| from.u32() == Ok(word));
    let _verifier = (from.u32().ok()?, from.bytes().ok()?);
    (is_accepted && from.u32() == Ok(0)).then_some(from)
}
