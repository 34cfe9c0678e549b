//! Conversions between the types of the file system's protocol and those of FUSE.

use files_gateway::mount::{self, AccessMode};
use files_protocol::{Attr, ExtendedMode, FileKind, Handle, SetTime, Time};
use fuser::{Errno, FileAttr, FileType, INodeNo, Mode, OpenAccMode, OpenFlags, TimeOrNow};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The kernel's end of a lock that has no end.
pub const OFFSET_MAX: u64 = i64::MAX as u64;
/// The kernel adds this to the flags of an open for `execve`.
const FMODE_EXEC: i32 = 0x20;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;
/// The `st_blksize` of regular files. Writes of this size bypass the leader, and appends of this size are atomic.
const FILE_IO_BYTES: u32 = 512 << 10;
/// The `st_blksize` of all others. The C library allocates as much for each listing.
const DIRECTORY_IO_BYTES: u32 = 32 << 10;

/// Maps between FUSE's node ids and handles. A node id is the handle's number, XORed with a mask that gives the root the id 1.
/// The kernel wants that id for the mounted directory, so the two swap theirs.
#[derive(Clone, Copy)]
pub struct NodeIds {
    /// The root of the file system or snapshot.
    pub root: Handle,
    /// The directory that is mounted.
    pub top: Handle,
}

impl NodeIds {
    fn mask(self) -> u64 {
        self.root.file_id() ^ INodeNo::ROOT.0
    }

    fn swap_top(self, file_id: u64) -> u64 {
        match file_id {
            id if id == self.top.file_id() => self.root.file_id(),
            id if id == self.root.file_id() => self.top.file_id(),
            id => id,
        }
    }

    pub fn handle(self, node: INodeNo) -> Handle {
        Handle::from_file_id(self.root.image, self.swap_top(node.0 ^ self.mask()))
    }

    pub fn node(self, handle: Handle) -> INodeNo {
        INodeNo(self.swap_top(handle.file_id()) ^ self.mask())
    }

    pub fn stat(self, attr: &Attr) -> FileAttr {
        FileAttr {
            ino: self.node(attr.handle),
            size: attr.size,
            blocks: attr.used_bytes.div_ceil(SECTOR_BYTES),
            atime: system_time(attr.atime),
            mtime: system_time(attr.mtime),
            ctime: system_time(attr.ctime),
            crtime: UNIX_EPOCH,
            kind: file_type(attr.kind),
            perm: ExtendedMode(attr.mode).full() as u16,
            nlink: attr.links,
            uid: attr.uid,
            gid: attr.gid,
            rdev: encode_dev(attr.device),
            blksize: if attr.kind == FileKind::File { FILE_IO_BYTES } else { DIRECTORY_IO_BYTES },
            flags: 0,
        }
    }
}

/// Packs a major and a minor number like the kernel's `new_encode_dev`.
fn encode_dev((major, minor): (u32, u32)) -> u32 {
    (minor & 0xff) | ((major & 0xfff) << 8) | ((minor & !0xff) << 12)
}

/// Unpacks a major and a minor number like the kernel's `new_decode_dev`.
pub fn decode_dev(rdev: u32) -> (u32, u32) {
    let major = (rdev >> 8) & 0xfff;
    let minor = (rdev & 0xff) | ((rdev >> 12) & !0xff);
    (major, minor)
}

fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Socket => FileType::Socket,
        FileKind::Fifo => FileType::NamedPipe,
    }
}

/// The kind of file that `mknod` creates.
pub fn kind_of(kind: FileType) -> FileKind {
    match kind {
        FileType::BlockDevice => FileKind::BlockDevice,
        FileType::CharDevice => FileKind::CharDevice,
        FileType::Socket => FileKind::Socket,
        FileType::NamedPipe => FileKind::Fifo,
        FileType::RegularFile | FileType::Directory | FileType::Symlink => FileKind::File,
    }
}

pub fn creation_mode(mode: Mode, umask: Mode) -> ExtendedMode {
    ExtendedMode::with_umask(mode.bits().into(), umask.bits().into())
}

/// Whether writes with these flags are exempt from write-back. `O_SYNC` includes `O_DSYNC`.
pub fn is_sync(flags: OpenFlags) -> bool {
    flags.0 & (libc::O_DSYNC | libc::O_DIRECT) != 0
}

pub fn open_flags(flags: OpenFlags) -> mount::OpenFlags {
    let mode = match flags.acc_mode() {
        OpenAccMode::O_RDONLY => AccessMode::ReadOnly,
        OpenAccMode::O_WRONLY => AccessMode::WriteOnly,
        OpenAccMode::O_RDWR => AccessMode::ReadWrite,
    };
    mount::OpenFlags {
        mode,
        executes: flags.0 & FMODE_EXEC != 0,
        truncates: flags.0 & libc::O_TRUNC != 0,
        is_exclusive: flags.0 & libc::O_EXCL != 0,
        is_direct: flags.0 & libc::O_DIRECT != 0,
        is_sync: is_sync(flags),
    }
}

fn system_time(time: Time) -> SystemTime {
    let span = Duration::from_nanos(time.0.unsigned_abs());
    if time.0 < 0 { UNIX_EPOCH - span } else { UNIX_EPOCH + span }
}

/// A time that is out of range becomes the nearest one that can be stored.
pub fn from_time_or_now(time: TimeOrNow) -> SetTime {
    let TimeOrNow::SpecificTime(time) = time else { return SetTime::Now };

    let nanoseconds = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => saturating_nanos(after),
        Err(before) => -saturating_nanos(before.duration()),
    };
    SetTime::At(Time(nanoseconds))
}

fn saturating_nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

pub fn to_fuse_errno(errno: mount::Errno) -> Errno {
    Errno::from_i32(errno.raw_os_error())
}
