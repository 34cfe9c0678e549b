//! Status codes. NFSv3, MOUNT and NFSv4.1 have the same numbers for what they share.

use files_protocol::Error;

/// An `nfsstat3` (RFC 1813) or `nfsstat4` (RFC 8881, 7862 and 8276). The names are those of the RFCs without `NFS3ERR_` or `NFS4ERR_`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status(pub u32);

impl Status {
    pub const OK: Self = Self(0);
    pub const PERM: Self = Self(1);
    pub const NOENT: Self = Self(2);
    pub const IO: Self = Self(5);
    pub const NXIO: Self = Self(6);
    pub const ACCESS: Self = Self(13);
    pub const EXIST: Self = Self(17);
    pub const XDEV: Self = Self(18);
    pub const NOTDIR: Self = Self(20);
    pub const ISDIR: Self = Self(21);
    pub const INVAL: Self = Self(22);
    pub const FBIG: Self = Self(27);
    pub const NOSPC: Self = Self(28);
    pub const ROFS: Self = Self(30);
    pub const MLINK: Self = Self(31);
    pub const NAMETOOLONG: Self = Self(63);
    pub const NOTEMPTY: Self = Self(66);
    pub const DQUOT: Self = Self(69);
    pub const STALE: Self = Self(70);
    pub const BADHANDLE: Self = Self(10001);
    pub const NOT_SYNC: Self = Self(10002);
    pub const BAD_COOKIE: Self = Self(10003);
    pub const NOTSUPP: Self = Self(10004);
    pub const TOOSMALL: Self = Self(10005);
    pub const SERVERFAULT: Self = Self(10006);
    pub const BADTYPE: Self = Self(10007);
    pub const DELAY: Self = Self(10008);
    pub const SAME: Self = Self(10009);
    pub const DENIED: Self = Self(10010);
    pub const EXPIRED: Self = Self(10011);
    pub const LOCKED: Self = Self(10012);
    pub const GRACE: Self = Self(10013);
    pub const SHARE_DENIED: Self = Self(10015);
    pub const CLID_INUSE: Self = Self(10017);
    pub const NOFILEHANDLE: Self = Self(10020);
    pub const MINOR_VERS_MISMATCH: Self = Self(10021);
    pub const STALE_CLIENTID: Self = Self(10022);
    pub const OLD_STATEID: Self = Self(10024);
    pub const BAD_STATEID: Self = Self(10025);
    pub const NOT_SAME: Self = Self(10027);
    pub const SYMLINK: Self = Self(10029);
    pub const ATTRNOTSUPP: Self = Self(10032);
    pub const NO_GRACE: Self = Self(10033);
    pub const RECLAIM_BAD: Self = Self(10034);
    pub const BADXDR: Self = Self(10036);
    pub const LOCKS_HELD: Self = Self(10037);
    pub const OPENMODE: Self = Self(10038);
    pub const BADOWNER: Self = Self(10039);
    pub const BADNAME: Self = Self(10041);
    pub const OP_ILLEGAL: Self = Self(10044);
    pub const BADSESSION: Self = Self(10052);
    pub const BADSLOT: Self = Self(10053);
    pub const COMPLETE_ALREADY: Self = Self(10054);
    pub const SEQ_MISORDERED: Self = Self(10063);
    pub const SEQUENCE_POS: Self = Self(10064);
    pub const REQ_TOO_BIG: Self = Self(10065);
    pub const REP_TOO_BIG: Self = Self(10066);
    pub const REP_TOO_BIG_TO_CACHE: Self = Self(10067);
    pub const RETRY_UNCACHED_REP: Self = Self(10068);
    pub const TOO_MANY_OPS: Self = Self(10070);
    pub const OP_NOT_IN_SESSION: Self = Self(10071);
    pub const CLIENTID_BUSY: Self = Self(10074);
    pub const ENCR_ALG_UNSUPP: Self = Self(10079);
    pub const NOT_ONLY_OP: Self = Self(10081);
    pub const WRONG_TYPE: Self = Self(10083);
    pub const DELEG_REVOKED: Self = Self(10087);
    pub const UNION_NOTSUPP: Self = Self(10090);
    pub const NOXATTR: Self = Self(10095);
    pub const XATTR2BIG: Self = Self(10096);
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::NotPermitted => Self::PERM,
            Error::NotFound | Error::NoAttribute => Self::NOENT,
            Error::Io | Error::NotReserved => Self::IO,
            Error::Denied => Self::ACCESS,
            Error::Exists => Self::EXIST,
            Error::CrossDevice => Self::XDEV,
            Error::NotDirectory => Self::NOTDIR,
            Error::IsDirectory => Self::ISDIR,
            Error::Invalid => Self::INVAL,
            Error::TooLarge => Self::FBIG,
            Error::NoSpace => Self::NOSPC,
            Error::ReadOnly => Self::ROFS,
            Error::TooManyLinks => Self::MLINK,
            Error::NameTooLong => Self::NAMETOOLONG,
            Error::NotEmpty => Self::NOTEMPTY,
            Error::Quota => Self::DQUOT,
            Error::Stale => Self::STALE,
            Error::PastTheEnd => Self::NXIO,
            Error::TooMany | Error::Cancelled => Self::DELAY,
            Error::Changed => Self::NOT_SYNC,
            Error::Expired => Self::EXPIRED,
            Error::NotHeld => Self::RECLAIM_BAD,
            Error::Unsupported => Self::NOTSUPP,
        }
    }
}
