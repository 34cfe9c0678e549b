//! The directory that a file system is mounted on.

use admin::Error;
use admin::error::at;
use files_protocol::ClientId;
use rustix::fs::{FlockOperation, Mode, OFlags};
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
use support_os::process::run_to_end;
use support_os::{host_name, procfs, random_bytes};

/// The kernel lists our mounts as `fuse.drystone`.
pub const SUBTYPE: &str = "drystone";
/// How long an unmount waits for the mount's process to let go of the file system.
const END_LIMIT: Duration = Duration::from_secs(5);
const END_LOOK: Duration = Duration::from_millis(5);

/// A directory that is about to be mounted on.
pub struct Place {
    pub path: PathBuf,
    /// That of every mount on this directory until the host restarts, so that it ends the locks of one that has died.
    pub id: ClientId,
    /// While this is kept, a mount on the same directory in another namespace gets another id.
    _lock: Option<OwnedFd>,
}

impl Place {
    /// Removes a mount whose process has died.
    pub fn take(dir: &Path) -> Result<Self, Error> {
        let path = resolved(dir).map_err(at("mount on", dir))?;
        if let Some(name) = mounted_on(&path)? {
            if !is_dead(&path) {
                let why = format!("{name} is mounted there already; `drystone fs unmount` ends that");
                return Err(Error::refused(format!("mount on {}", dir.display()), why));
            }
            take_off(&path, true)?;
        }
        let lock = lock(&path).ok();
        let boot = std::fs::read("/proc/sys/kernel/random/boot_id").ok();
        let id = match lock.as_ref().and_then(|dir| rustix::fs::fstat(dir).ok()).zip(boot) {
            Some((dir, boot)) => {
                let mut hasher = DefaultHasher::new();
                (host_name(), boot, dir.st_dev, dir.st_ino).hash(&mut hasher);
                hasher.finish()
            }
            None => u64::from_le_bytes(random_bytes()?),
        };
        Ok(Self { path, id: ClientId(id), _lock: lock })
    }
}

/// Unmounts a file system of ours. With `force` it may be in use, and programs get errors then.
pub fn unmount(dir: &Path, force: bool) -> Result<(), Error> {
    let path = resolved(dir).map_err(at("unmount", dir))?;
    if mounted_on(&path)?.is_none() {
        let why = "`drystone fs mount` has mounted nothing there";
        return Err(Error::refused(format!("unmount {}", dir.display()), why));
    }
    take_off(&path, force || is_dead(&path))?;
    let deadline = Deadline::after(END_LIMIT);
    while matches!(lock(&path), Err(Errno::WOULDBLOCK)) && !deadline.passed() {
        std::thread::park_timeout(END_LOOK);
    }
    Ok(())
}

/// The path as the kernel lists it. A file system that is mounted there is not asked: it may be dead, or have no leader.
fn resolved(dir: &Path) -> io::Result<PathBuf> {
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    std::fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

/// The name of the file system, if the topmost mount on this directory is ours.
fn mounted_on(path: &Path) -> Result<Option<String>, Error> {
    let table = Path::new("/proc/self/mounts");
    let table = std::fs::read(table).map_err(at("read", table))?;
    Ok(String::from_utf8_lossy(&table)
        .lines()
        .rev()
        .find_map(|line| {
            let mut fields = line.split(' ').map(procfs::unescaped);
            let (name, dir, kind) = (fields.next()?, fields.next()?, fields.next()?);
            (dir == path.to_string_lossy())
                .then(|| (kind.strip_prefix("fuse.") == Some(SUBTYPE)).then_some(name))
        })
        .flatten())
}

/// A living mount refuses the question without asking its leader.
fn is_dead(path: &Path) -> bool {
    rustix::fs::getxattr(path, "system.drystone", &mut [0_u8; 0]) == Err(Errno::NOTCONN)
}

fn lock(path: &Path) -> Result<OwnedFd, Errno> {
    let dir = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive).map(|()| dir)
}

fn take_off(path: &Path, force: bool) -> Result<(), Error> {
    let failed = at("unmount", path);
    let text = CString::new(path.as_os_str().as_bytes()).map_err(|error| failed(error.into()))?;
    let flags = if force { libc::MNT_FORCE | libc::MNT_DETACH } else { 0 };
    // SAFETY: the path ends with a zero byte, and outlives the call.
    if unsafe { libc::umount2(text.as_ptr(), flags | libc::UMOUNT_NOFOLLOW) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.kind() == io::ErrorKind::PermissionDenied => {
            let flags = if force { "-uz" } else { "-u" };
            Ok(run_to_end(Command::new("fusermount3").args([flags, "--"]).arg(path)).map(drop)?)
        }
        error if error.kind() == io::ErrorKind::ResourceBusy => {
            let why = "programs use it (`fuser -vm DIR` lists them); with --force they get errors";
            Err(Error::refused(format!("unmount {}", path.display()), why))
        }
        error => Err(failed(error)),
    }
}
