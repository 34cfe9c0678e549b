//! The directory that a file system is mounted on.

use crate::error::Error;
use crate::submounts::Submount;
use crate::syscalls::{self, in_private_namespace};
use files_protocol::{ClientId, IO_BYTES_MAX};
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::error::at;
use support_os::paths::read_system_bytes;
use support_os::process::run_to_end;
use support_os::{host_name, procfs, random_bytes};

/// The kernel lists our mounts as `fuse.drystone`.
pub const SUBTYPE: &str = "drystone";
/// To read this attribute makes a mount's changes durable. Linux passes no `syncfs` on, and an `fsync` could wait for ever.
pub const XATTR_NAME_SYNC: &str = "system.drystone.sync";
/// This attribute has the mount's caching option.
pub const XATTR_NAME_CACHING: &str = "system.drystone.caching";
const CACHING_BYTES_MAX: usize = 32;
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

/// What `mount -o remount` can change.
#[derive(Clone, Copy, Debug)]
pub struct MountFlags {
    pub read_only: bool,
    pub no_exec: bool,
}

/// A mount of ours in the kernel's table.
struct TableEntry {
    source: String,
    flags: MountFlags,
}

/// A directory that is ready to be mounted on.
///
/// A dead mount there stays until its successor is attached, so that no program reaches the directory below.
pub struct MountPoint {
    pub(crate) path: PathBuf,
    /// The flags of the dead mount that is to be replaced.
    pub(crate) dead: Option<MountFlags>,
    /// While this lock is held, a mount on the same directory in another namespace gets another id.
    lock: Option<OwnedFd>,
}

impl MountPoint {
    /// Checks that this host can mount the file system `name` on a directory.
    pub fn claim(name: &str, dir: &Path) -> Result<Self, Error> {
        if !Path::new(FUSE_DEVICE).exists() {
            let why = format!(
                "there is no {FUSE_DEVICE}: run `modprobe fuse`, or give the device to the container"
            );
            return Err(Error::cannot_mount(name, why));
        }

        let path = resolve(dir).map_err(at("mount on", dir))?;
        let mounted = mounted_on(&path)?;
        if let Some(TableEntry { source, .. }) = &mounted
            && !is_dead(&path)
        {
            let why = format!("{source} is mounted there already; `drystone fs unmount` ends that");
            return Err(Error::refused(format!("mount on {}", dir.display()), why));
        }
        Ok(Self { path, dead: mounted.map(|entry| entry.flags), lock: None })
    }

    /// Locks the directory. Every mount on it gets the same id until the host restarts, so that it ends the locks of one that has died.
    pub(crate) fn take_client_id(&mut self) -> Result<ClientId, Error> {
        if self.dead.is_some() {
            require_dead_mount(&self.path)?;
            match in_private_namespace(|| lock_below_dead_mounts(&self.path)) {
                Ok(lock) => self.lock = lock,
                // `fusermount3`, which other users than root depend on, cannot mount on a dead mount.
                Err(_) => {
                    remove_dead_mounts(&self.path)?;
                    self.dead = None;
                }
            }
        }
        if self.dead.is_none() {
            self.lock = try_lock(&self.path).ok();
        }

        // A mount also works without the lock, but then another one may be using the stable id.
        match self.lock.as_ref().and_then(stable_client_id) {
            Some(id) => Ok(id),
            None => Ok(ClientId(u64::from_le_bytes(random_bytes()?))),
        }
    }

    /// Calls `mount`, which mounts on the path. If a dead mount is there, the new one has yet to be attached.
    pub(crate) fn mount<T: Send>(
        &self,
        mount: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<(T, Option<Replacement>), Error> {
        let path = &self.path;
        if self.dead.is_none() {
            return Ok((mount().map_err(at("mount on", path))?, None));
        }

        let mount_aside = || {
            // `mount` opens the directory first.
            syscalls::mount(path, c"tmpfs", 0)?;
            Ok((mount()?, syscalls::clone_mount(path, 0)?))
        };
        let (session, mount) = in_private_namespace(mount_aside).map_err(at("mount on", path))?;
        Ok((session, Some(Replacement { mount, path: path.clone() })))
    }

    /// Removes the dead mounts that an unmount has uncovered.
    pub(crate) fn clean_up(&self) {
        if self.dead.is_some()
            && let Err(error) = remove_dead_mounts(&self.path)
        {
            tracing::warn!("{error}");
        }
    }

    /// The number of this mount's FUSE connection. It is the minor number of its device, whose major number is 0.
    pub(crate) fn connection(&self) -> io::Result<u32> {
        // This must not ask the file system, which nobody serves yet.
        let stat = rustix::fs::statx(CWD, &self.path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        Ok(stat.stx_dev_minor)
    }

    /// Lets the page cache of this mount read in the largest requests. FUSE itself can only lower that, and only root may raise it.
    pub(crate) fn set_read_ahead(&self) -> io::Result<()> {
        let setting = format!("/sys/class/bdi/0:{}/read_ahead_kb", self.connection()?);
        std::fs::write(setting, (IO_BYTES_MAX >> 10).to_string())
    }
}

/// A mount that is to take the place of a dead one, and is attached nowhere yet. Dropping it ends its connection, so that its session
/// does not unmount the path.
pub(crate) struct Replacement {
    mount: OwnedFd,
    path: PathBuf,
}

impl Replacement {
    /// Attaches it together with its submounts, so that no program reaches the directories below those either. Another thread must be
    /// serving it.
    pub(crate) fn attach(self, submounts: Vec<Submount>) -> Result<(), Error> {
        let Self { mount, path } = &self;
        let assemble = || {
            syscalls::move_mount(mount, path, 0)?;
            for submount in submounts {
                submount.attach_or_warn();
            }

            // Otherwise the unmount of the originals would propagate to their clones.
            syscalls::mount(path, c"", libc::MS_REC | libc::MS_PRIVATE)?;
            syscalls::clone_mount(path, libc::AT_RECURSIVE)
        };
        let tree = in_private_namespace(assemble).map_err(at("mount on", path))?;

        require_dead_mount(path)?;
        let attached = match syscalls::move_mount(&tree, path, libc::MOVE_MOUNT_BENEATH) {
            Ok(()) => syscalls::umount(path, libc::MNT_DETACH),
            // Before Linux 6.5 the new mount can only go on top, and the dead one stays until `clean_up`.
            Err(_) => syscalls::move_mount(&tree, path, 0),
        };
        Ok(attached.map_err(at("mount on", path))?)
    }
}

pub(crate) fn require_dead_mount(path: &Path) -> Result<(), Error> {
    if has_dead_mount(path)? {
        return Ok(());
    }
    let why = "it has been unmounted or replaced meanwhile";
    Err(Error::refused(format!("replace the dead mount on {}", path.display()), why))
}

/// This unmounts, and so belongs into a private namespace.
fn lock_below_dead_mounts(path: &Path) -> io::Result<Option<OwnedFd>> {
    while has_dead_mount(path).map_err(|error| io::Error::other(error.to_string()))? {
        syscalls::umount(path, libc::MNT_DETACH)?;
    }

    // Any other way to open an automount point would trigger it.
    let below = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let is_automount = rustix::fs::fstatfs(below)?.f_type == libc::AUTOFS_SUPER_MAGIC;
    Ok(if is_automount { None } else { try_lock(path).ok() })
}

pub(crate) fn has_dead_mount(path: &Path) -> Result<bool, Error> {
    Ok(mounted_on(path)?.is_some() && is_dead(path))
}

fn remove_dead_mounts(path: &Path) -> Result<(), Error> {
    while has_dead_mount(path)? {
        umount(path, UnmountMode::Force)?;
    }
    Ok(())
}

/// An id that depends only on the host, its boot and the directory. Returns `None` if one of them cannot be identified.
fn stable_client_id(dir: &OwnedFd) -> Option<ClientId> {
    let boot_id = read_system_bytes("/proc/sys/kernel/random/boot_id").ok()?;
    let stat = rustix::fs::fstat(dir).ok()?;

    let mut hasher = DefaultHasher::new();
    (host_name(), boot_id, stat.st_dev, stat.st_ino).hash(&mut hasher);
    Some(ClientId(hasher.finish()))
}

/// Unmounts a file system of ours. A dead mount is always forced.
pub fn unmount(dir: &Path, mode: UnmountMode) -> Result<(), Error> {
    let path = find_mount(dir)?;
    if mode == UnmountMode::IfIdle && is_dead(&path) {
        return remove_dead_mounts(&path);
    }
    if mode == UnmountMode::IfIdle && !try_sync(&path) {
        let why =
            "its last changes are not durable, since no leader takes them; with --force they may be lost";
        return Err(Error::refused(format!("unmount {}", path.display()), why));
    }
    umount(&path, mode)?;

    // The mount's process holds the directory's lock until it has given up its lease.
    let deadline = Deadline::after(EXIT_TIMEOUT);
    while matches!(try_lock(&path), Err(Errno::WOULDBLOCK | Errno::NOTCONN)) && !deadline.passed() {
        std::thread::park_timeout(EXIT_POLL);
    }
    remove_dead_mounts(&path)
}

/// Changes the flags of a mount. `caching` is the option that the caller expects it to have.
pub fn remount(dir: &Path, flags: MountFlags, caching: Option<&str>) -> Result<(), Error> {
    let refuse = |why: &str| Err(Error::refused(format!("remount {}", dir.display()), why));
    let path = resolve(dir).map_err(at("remount", dir))?;
    let Some(entry) = mounted_on(&path)? else {
        return refuse("no file system of Drystone is mounted there");
    };

    if is_dead(&path) {
        return refuse("its process has ended: mount it again");
    }
    if !flags.read_only && entry.source.split(":/").next().is_some_and(|volume| volume.contains('@')) {
        return refuse("a snapshot can only be read");
    }
    if caching.is_some_and(|wanted| !has_caching(&path, wanted)) {
        return refuse("its caching cannot be changed: unmount it, and mount it again");
    }

    let mut bits = libc::MS_REMOUNT | libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOATIME;
    if flags.read_only {
        bits |= libc::MS_RDONLY;
    }
    if flags.no_exec {
        bits |= libc::MS_NOEXEC;
    }
    match syscalls::mount(&path, c"", bits) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            refuse("programs have files open for writing (`fuser -vm DIR` lists them)")
        }
        Err(error) => Err(at("remount", dir)(error).into()),
        Ok(()) if flags.read_only && !try_sync(&path) => {
            refuse("it is read-only now, but its last changes are not durable, since no leader takes them")
        }
        Ok(()) => Ok(()),
    }
}

fn has_caching(path: &Path, wanted: &str) -> bool {
    let mut buffer = [0_u8; CACHING_BYTES_MAX];
    let len = rustix::fs::getxattr(path, XATTR_NAME_CACHING, &mut buffer).unwrap_or(0);
    let present = &buffer[..len];
    present == wanted.as_bytes() || (wanted == "sync" && present == b"nocache")
}

/// Returns false if no leader takes the mount's last changes.
fn try_sync(path: &Path) -> bool {
    rustix::fs::getxattr(path, XATTR_NAME_SYNC, &mut [0_u8; 0]) != Err(Errno::TIMEDOUT)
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

/// The topmost mount on this directory, if it is ours.
fn mounted_on(path: &Path) -> Result<Option<TableEntry>, Error> {
    let table_path = Path::new("/proc/thread-self/mounts");
    let table = read_system_bytes(table_path).map_err(at("read", table_path))?;

    for line in String::from_utf8_lossy(&table).lines().rev() {
        let fields: Vec<_> = line.split(' ').take(4).map(procfs::unescape).collect();
        let [source, target, fs_type, options] = fields.as_slice() else { continue };

        if *target == path.to_string_lossy() {
            let is_ours = fs_type.strip_prefix("fuse.") == Some(SUBTYPE);
            let has = |wanted| options.split(',').any(|option| option == wanted);
            let flags = MountFlags { read_only: has("ro"), no_exec: has("noexec") };
            return Ok(is_ours.then(|| TableEntry { source: source.clone(), flags }));
        }
    }
    Ok(None)
}

/// Whether a mount's process is gone. A living one refuses this attribute without asking its leader.
fn is_dead(path: &Path) -> bool {
    matches!(
        rustix::fs::getxattr(path, "system.drystone", &mut [0_u8; 0]),
        Err(Errno::NOTCONN | Errno::CONNABORTED)
    )
}

fn try_lock(path: &Path) -> Result<OwnedFd, Errno> {
    let dir = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive)?;
    Ok(dir)
}

/// Unmounts by the system call, or by `fusermount3` if this user may not make that call.
fn umount(path: &Path, mode: UnmountMode) -> Result<(), Error> {
    let flags = match mode {
        UnmountMode::IfIdle => 0,
        UnmountMode::Force => libc::MNT_FORCE | libc::MNT_DETACH,
    };
    let Err(error) = syscalls::umount(path, flags) else { return Ok(()) };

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
        _ => Err(at("unmount", path)(error).into()),
    }
}
