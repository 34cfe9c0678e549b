//! The file system's terms in the kernel's, and back.

use files_protocol::{Attr, Error, Handle, Kind, Time, When};
use fuser::{Errno, FileAttr, FileType, INodeNo, TimeOrNow};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What programs are advised to write at once. Each write waits for the cluster.
const ADVISED_BYTES: u32 = 128 << 10;

/// The kernel's numbers of files. They are the handles' numbers, counted from the mount's root, which must be 1.
#[derive(Clone, Copy)]
pub struct Nodes {
    pub root: Handle,
}

impl Nodes {
    fn shift(self) -> u64 {
        self.root.number() ^ INodeNo::ROOT.0
    }

    pub fn handle(self, node: INodeNo) -> Handle {
        Handle::of_number(self.root.image, node.0 ^ self.shift())
    }

    pub fn node(self, at: Handle) -> INodeNo {
        INodeNo(at.number() ^ self.shift())
    }

    pub fn stat(self, attr: &Attr) -> FileAttr {
        let (major, minor) = attr.device;
        FileAttr {
            ino: self.node(attr.handle),
            size: attr.size,
            blocks: attr.used_bytes.div_ceil(512),
            atime: system_time(attr.atime),
            mtime: system_time(attr.mtime),
            ctime: system_time(attr.ctime),
            crtime: UNIX_EPOCH,
            kind: file_type(attr.kind),
            perm: (attr.mode & 0o7777) as u16,
            nlink: attr.links,
            uid: attr.uid,
            gid: attr.gid,
            rdev: (minor & 0xff) | (major & 0xfff) << 8 | (minor & !0xff) << 12,
            blksize: ADVISED_BYTES,
            flags: 0,
        }
    }
}

/// Major and minor number of a device.
pub fn device(rdev: u32) -> (u32, u32) {
    (rdev >> 8 & 0xfff, (rdev & 0xff) | (rdev >> 12 & !0xff))
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::BlockDevice => FileType::BlockDevice,
        Kind::CharDevice => FileType::CharDevice,
        Kind::Symlink => FileType::Symlink,
        Kind::Socket => FileType::Socket,
        Kind::Fifo => FileType::NamedPipe,
    }
}

/// What `mknod` makes.
pub fn kind_of(mode: u32) -> Kind {
    match mode & libc::S_IFMT {
        libc::S_IFBLK => Kind::BlockDevice,
        libc::S_IFCHR => Kind::CharDevice,
        libc::S_IFSOCK => Kind::Socket,
        libc::S_IFIFO => Kind::Fifo,
        _ => Kind::File,
    }
}

fn system_time(time: Time) -> SystemTime {
    let span = Duration::from_nanos(time.0.unsigned_abs());
    if time.0 < 0 { UNIX_EPOCH - span } else { UNIX_EPOCH + span }
}

/// The nearest that can be kept.
pub fn when(time: TimeOrNow) -> When {
    let TimeOrNow::SpecificTime(time) = time else { return When::Now };
    let ns = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    When::At(Time(time.duration_since(UNIX_EPOCH).map_or_else(|before| -ns(before.duration()), ns)))
}

pub fn errno(error: Error) -> Errno {
    match error {
        Error::NotPermitted => Errno::EPERM,
        Error::NotFound => Errno::ENOENT,
        Error::Denied => Errno::EACCES,
        Error::Exists => Errno::EEXIST,
        Error::CrossDevice => Errno::EXDEV,
        Error::NotDirectory => Errno::ENOTDIR,
        Error::IsDirectory => Errno::EISDIR,
        Error::Invalid => Errno::EINVAL,
        Error::TooLarge => Errno::EFBIG,
        Error::NoSpace => Errno::ENOSPC,
        Error::ReadOnly => Errno::EROFS,
        Error::TooManyLinks => Errno::EMLINK,
        Error::NameTooLong => Errno::ENAMETOOLONG,
        Error::NotEmpty => Errno::ENOTEMPTY,
        Error::Quota => Errno::EDQUOT,
        Error::Stale => Errno::ESTALE,
        Error::NoAttribute => Errno::ENODATA,
        Error::PastTheEnd => Errno::ENXIO,
        Error::TooMany => Errno::ENFILE,
        Error::Unsupported => Errno::EOPNOTSUPP,
        _ => Errno::EIO,
    }
}
