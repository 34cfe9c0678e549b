//! The directory that a file system is mounted on.

use crate::error::Error;
use files_protocol::{ClientId, IO_BYTES_MAX};
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use std::ffi::CString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::error::at;
use support_os::process::run_to_end;
use support_os::{host_name, procfs, random_bytes};

/// The kernel lists our mounts as `fuse.drystone`.
pub const SUBTYPE: &str = "drystone";
/// To read this attribute makes a mount's changes durable. Linux passes no `syncfs` on, and an `fsync` could wait for ever.
pub const XATTR_NAME_SYNC: &str = "system.drystone.sync";
const FUSE_DEVICE: &str = "/dev/fuse";
/// How long an unmount waits for the mount's process to let go of the file system.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnmountMode {
    /// Fails while programs use the mount.
    IfIdle,
    /// Programs that use the mount get errors.
    Force,
}

/// A directory that is ready to be mounted on.
pub struct MountPoint {
    pub(crate) path: PathBuf,
    /// Every mount on this directory has the same id until the host restarts, so that it ends the locks of one that has died.
    pub(crate) client_id: ClientId,
    /// While this lock is held, a mount on the same directory in another namespace gets another id.
    _lock: Option<OwnedFd>,
}

impl MountPoint {
    /// Checks that this host can mount the file system `name` on a directory. A mount there whose process has died is removed.
    pub fn claim(name: &str, dir: &Path) -> Result<Self, Error> {
        if !Path::new(FUSE_DEVICE).exists() {
            let why = format!(
                "there is no {FUSE_DEVICE}: run `modprobe fuse`, or give the device to the container"
            );
            return Err(Error::cannot_mount(name, why));
        }

        let path = resolve(dir).map_err(at("mount on", dir))?;
        if let Some(mounted) = mounted_on(&path)? {
            if !is_dead(&path) {
                let why = format!("{mounted} is mounted there already; `drystone fs unmount` ends that");
                return Err(Error::refused(format!("mount on {}", dir.display()), why));
            }
            umount(&path, UnmountMode::Force)?;
        }

        // A mount also works without the lock, but then another one may be using the stable id.
        let lock = try_lock(&path).ok();
        let client_id = match lock.as_ref().and_then(stable_client_id) {
            Some(id) => id,
            None => ClientId(u64::from_le_bytes(random_bytes()?)),
        };
        Ok(Self { path, client_id, _lock: lock })
    }

    /// Lets the page cache of this mount read in the largest requests. FUSE itself can only lower that, and only root may raise it.
    pub(crate) fn set_read_ahead(&self) -> io::Result<()> {
        // This must not ask the file system, which nobody serves yet.
        let stat = rustix::fs::statx(CWD, &self.path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        let setting = format!("/sys/class/bdi/{}:{}/read_ahead_kb", stat.stx_dev_major, stat.stx_dev_minor);
        std::fs::write(setting, (IO_BYTES_MAX >> 10).to_string())
    }
}

/// An id that depends only on the host, its boot and the directory. Returns `None` if one of them cannot be identified.
fn stable_client_id(dir: &OwnedFd) -> Option<ClientId> {
    let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    let stat = rustix::fs::fstat(dir).ok()?;

    let mut hasher = DefaultHasher::new();
    (host_name(), boot_id, stat.st_dev, stat.st_ino).hash(&mut hasher);
    Some(ClientId(hasher.finish()))
}

/// Unmounts a file system of ours. A dead mount is always forced.
pub fn unmount(dir: &Path, mut mode: UnmountMode) -> Result<(), Error> {
    let path = find_mount(dir)?;
    if mode == UnmountMode::IfIdle && is_dead(&path) {
        mode = UnmountMode::Force;
    }
    if mode == UnmountMode::IfIdle
        && rustix::fs::getxattr(&path, XATTR_NAME_SYNC, &mut [0_u8; 0]) == Err(Errno::TIMEDOUT)
    {
        let why =
            "its last changes are not durable, since no leader takes them; with --force they may be lost";
        return Err(Error::refused(format!("unmount {}", path.display()), why));
    }
    umount(&path, mode)?;

    // The mount's process holds the directory's lock until it has given up its lease.
    let deadline = Deadline::after(EXIT_TIMEOUT);
    while matches!(try_lock(&path), Err(Errno::WOULDBLOCK)) && !deadline.passed() {
        std::thread::park_timeout(EXIT_POLL);
    }
    Ok(())
}

/// The path of a mount that is to be ended. Refuses a directory on which nothing of ours is mounted.
pub fn find_mount(dir: &Path) -> Result<PathBuf, Error> {
    let path = resolve(dir).map_err(at("unmount", dir))?;
    if mounted_on(&path)?.is_none() {
        let why = "`drystone fs mount` has mounted nothing there";
        return Err(Error::refused(format!("unmount {}", dir.display()), why));
    }

    Ok(path)
}

/// The path as the kernel lists it. A file system that is mounted there is not asked: it may be dead, or have no leader.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    std::fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

/// The name of the file system, if the topmost mount on this directory is ours.
fn mounted_on(path: &Path) -> Result<Option<String>, Error> {
    let table_path = Path::new("/proc/self/mounts");
    let table = std::fs::read(table_path).map_err(at("read", table_path))?;

    for line in String::from_utf8_lossy(&table).lines().rev() {
        let fields: Vec<_> = line.split(' ').take(3).map(procfs::unescape).collect();
        let [source, target, fs_type] = fields.as_slice() else { continue };

        if *target == path.to_string_lossy() {
            let is_ours = fs_type.strip_prefix("fuse.") == Some(SUBTYPE);
            return Ok(if is_ours { Some(source.clone()) } else { None });
        }
    }
    Ok(None)
}

/// Whether a mount's process is gone. A living one refuses this attribute without asking its leader.
fn is_dead(path: &Path) -> bool {
    rustix::fs::getxattr(path, "system.drystone", &mut [0_u8; 0]) == Err(Errno::NOTCONN)
}

fn try_lock(path: &Path) -> Result<OwnedFd, Errno> {
    let dir = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive)?;
    Ok(dir)
}

/// Unmounts by the system call, or by `fusermount3` if this user may not make that call.
fn umount(path: &Path, mode: UnmountMode) -> Result<(), Error> {
    let with_context = at("unmount", path);
    let c_path = CString::new(path.as_os_str().as_bytes()).map_err(|error| with_context(error.into()))?;
    let flags = match mode {
        UnmountMode::IfIdle => libc::UMOUNT_NOFOLLOW,
        UnmountMode::Force => libc::UMOUNT_NOFOLLOW | libc::MNT_FORCE | libc::MNT_DETACH,
    };

    // SAFETY: the path ends with a zero byte, and outlives the call.
    if unsafe { libc::umount2(c_path.as_ptr(), flags) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            let flags = if mode == UnmountMode::Force { "-uz" } else { "-u" };
            run_to_end(Command::new("fusermount3").args([flags, "--"]).arg(path))?;
            Ok(())
        }
        io::ErrorKind::ResourceBusy => {
            let why = "programs use it (`fuser -vm DIR` lists them); with --force they get errors";
            Err(Error::refused(format!("unmount {}", path.display()), why))
        }
        _ => Err(with_context(error).into()),
    }
}
