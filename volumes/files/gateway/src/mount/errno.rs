//! The errors that a mount gives to its kernel.

use files_protocol::Error;
pub use rustix::io::Errno;

pub type KernelResult<T> = Result<T, Errno>;

pub fn errno(error: Error) -> Errno {
    match error {
        Error::NotPermitted => Errno::PERM,
        Error::NotFound => Errno::NOENT,
        Error::Denied => Errno::ACCESS,
        Error::Exists => Errno::EXIST,
        Error::CrossDevice => Errno::XDEV,
        Error::NotDirectory => Errno::NOTDIR,
        Error::IsDirectory => Errno::ISDIR,
        Error::Invalid => Errno::INVAL,
        Error::TooLarge => Errno::FBIG,
        Error::NoSpace => Errno::NOSPC,
        Error::ReadOnly => Errno::ROFS,
        Error::TooManyLinks => Errno::MLINK,
        Error::NameTooLong => Errno::NAMETOOLONG,
        Error::NotEmpty => Errno::NOTEMPTY,
        Error::Quota => Errno::DQUOT,
        Error::Stale => Errno::STALE,
        Error::NoAttribute => Errno::NODATA,
        Error::PastTheEnd => Errno::NXIO,
        Error::TooMany => Errno::NFILE,
        Error::Unsupported => Errno::OPNOTSUPP,
        _ => Errno::IO,
    }
}
