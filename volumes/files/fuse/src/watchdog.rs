//! Ends the requests to a mount whose process has died, and replaces the mount if that is wanted.
//!
//! That process runs its own command line once more as a watchdog, and keeps a pipe to it. A thread whose notification waits for a page
//! cannot be killed, and keeps the pipe and the FUSE connection open. The watchdog then aborts the connection. When the pipe closes,
//! it runs the command line until the dead mount is replaced or unmounted. The successor has a watchdog of its own.

use crate::background::{LOG, detach, log_to_journal};
use crate::callers;
use crate::error::Error;
use crate::mount_point::{MountPoint, find_mount, has_dead_mount};
use crate::submounts::{MOUNT_TABLE, SubmountClones};
use crate::syscalls::{self, in_private_namespace};
use files_protocol::Handle;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::retry_on_intr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::error::doing;
use support_os::paths::read_system_bytes;

/// This variable tells the processes with the same command line apart.
const ROLE: &str = "DRYSTONE_MOUNT_ROLE";
const WATCHDOG: &str = "watchdog";
const SUCCESSOR: &str = "successor";
/// This variable has the mount point as the kernel lists it.
const MOUNT_POINT: &str = "DRYSTONE_MOUNT_POINT";
/// This variable has the handle of the directory that is mounted.
const DIRECTORY: &str = "DRYSTONE_MOUNT_DIRECTORY";
/// This variable has the number of the FUSE connection.
const CONNECTION: &str = "DRYSTONE_MOUNT_CONNECTION";
const FUSE_CONTROL: &str = "/sys/fs/fuse/connections";
/// No event tells of a process of which one thread lives on.
const ZOMBIE_POLL: Duration = Duration::from_secs(1);
/// The pause before each attempt, which also slows down a mount that dies at once.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// The further pause after an attempt that has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Whether this process is to call [`watch`] in place of mounting.
pub fn is_watchdog() -> bool {
    std::env::var_os(ROLE).is_some_and(|role| role == WATCHDOG)
}

/// Whether a watchdog has started this process, which may then only replace a dead mount.
pub(crate) fn is_successor() -> bool {
    std::env::var_os(ROLE).is_some_and(|role| role == SUCCESSOR)
}

/// The directory that a successor's predecessor had mounted.
pub(crate) fn former_directory() -> Option<Handle> {
    let handle = std::env::var(DIRECTORY).ok().filter(|_| is_successor())?;
    serde_json::from_str(&handle).ok()
}

fn own_command(program: &Path, name: &str, role: &str) -> Command {
    let mut command = Command::new(program);
    command.arg0(name).args(std::env::args_os().skip(1)).env(ROLE, role);
    command
}

pub(crate) struct Watchdog(Child);

impl Watchdog {
    pub fn start(mount_point: &MountPoint, directory: Handle) -> Result<Self, Error> {
        let program = std::env::current_exe().map_err(doing("find this program"))?;
        let connection = mount_point.connection().map_err(doing("find the mount's connection"))?;

        let mut command = own_command(&program, "drystone-watchdog", WATCHDOG);
        command.env(MOUNT_POINT, &mount_point.path).env(CONNECTION, connection.to_string());
        command.env(DIRECTORY, serde_json::json!(directory).to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn().map_err(doing("start the mount's watchdog"))?))
    }

    pub fn dismiss(mut self) {
        // Both fail only if it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn has_closed(pipe: impl AsFd) -> io::Result<bool> {
    let mut events = [PollFd::new(&pipe, PollFlags::IN)];
    Ok(retry_on_intr(|| poll(&mut events, Some(&Timespec::default())))? > 0)
}

/// Fails all requests to the mount. Its owner may do that; only root can make up for a control file system that is not mounted.
fn abort_connection() -> io::Result<()> {
    let connection = std::env::var_os(CONNECTION).ok_or(io::ErrorKind::NotFound)?;
    let control = Path::new(FUSE_CONTROL);
    let abort = || std::fs::write(control.join(&connection).join("abort"), "1");

    abort().or_else(|_| {
        in_private_namespace(|| {
            syscalls::mount(control, c"fusectl", 0)?;
            abort()
        })
    })
}

/// Waits for one of the events, which include the closing of the pipe. Meanwhile it helps the mount's process to end once that is killed.
fn wait_for(events: &mut [PollFd<'_>]) -> io::Result<()> {
    let timeout = Timespec::try_from(ZOMBIE_POLL).map_err(io::Error::other)?;

    let mut was_zombie = false;
    while retry_on_intr(|| poll(events, Some(&timeout)))? == 0 {
        // A process that ends by itself would have closed its pipe by now, and its connection's number could be another mount's.
        if was_zombie {
            if let Err(error) = abort_connection() {
                tracing::warn!(target: LOG, "cannot end the requests to a killed mount: {error}");
            }
            retry_on_intr(|| poll(events, None))?;
            break;
        }
        was_zombie = callers::is_zombie(std::os::unix::process::parent_id());
    }
    Ok(())
}

/// Follows the mounts below `path` until the process that serves it has closed its pipe.
fn track_submounts(pipe: impl AsFd, path: &Path) -> io::Result<SubmountClones> {
    let changes = rustix::fs::open(MOUNT_TABLE, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut events = [PollFd::new(&pipe, PollFlags::IN), PollFd::new(&changes, PollFlags::PRI)];

    // A dying process may close its mount before its pipe, but loses this link before either. Asking the mount would keep it busy.
    let program_link = format!("/proc/{}/exe", std::os::unix::process::parent_id());
    let has_program = || std::fs::read_link(&program_link).is_ok();
    let is_visible = has_program();

    let mut clones = SubmountClones::default();
    loop {
        let table = read_system_bytes(MOUNT_TABLE)?;
        let table = String::from_utf8_lossy(&table);
        if has_closed(&pipe)? {
            clones.update_paths(&table, path);
            return Ok(clones);
        }

        if !is_visible || has_program() {
            clones.update(&table, path);
        }
        wait_for(&mut events)?;
    }
}

/// The watchdog of such a mount may yet bring this one back.
fn is_below_dead_mount(path: &Path) -> Result<bool, Error> {
    for ancestor in path.ancestors().skip(1) {
        if has_dead_mount(ancestor)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits for the death of the process that serves `dir`. With `restart`, it returns when the dead mount is replaced or gone.
pub fn watch(stdin: impl AsFd, dir: &Path, restart: bool, journal: bool) -> Result<(), Error> {
    if journal {
        // There is nowhere else to report a failure.
        let _ = log_to_journal();
    }
    if !restart {
        let mut events = [PollFd::new(&stdin, PollFlags::IN)];
        return Ok(wait_for(&mut events).map_err(doing("watch the mount's process"))?);
    }

    // After an upgrade, the kernel no longer knows this path.
    let program = std::env::current_exe().map_err(doing("find this program"))?;
    let path =
        std::env::var_os(MOUNT_POINT).map_or_else(|| find_mount(dir), |path| Ok(PathBuf::from(path)))?;
    let submounts = track_submounts(stdin, &path).map_err(doing("watch the mount's process"))?;

    loop {
        std::thread::park_timeout(RESTART_PAUSE);
        if is_below_dead_mount(&path)? {
            continue;
        }
        if !has_dead_mount(&path)? {
            return Ok(());
        }

        tracing::warn!(target: LOG, "the process of {} has died, and is restarted", path.display());
        let mut successor = own_command(&program, "drystone", SUCCESSOR);
        submounts.pass_to(&mut successor);
        match detach(successor) {
            Ok(_) => return Ok(()),
            Err(error) => tracing::warn!(target: LOG, "{error}"),
        }
        std::thread::park_timeout(FAILURE_PAUSE);
    }
}
