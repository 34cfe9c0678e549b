//! Replaces a mount whose process has died.
//!
//! That process runs its own command line once more as a watchdog, and keeps a pipe to it. When the pipe closes,
//! the watchdog runs the command line until the dead mount is replaced or unmounted. The successor has a watchdog of its own.

use crate::background::{LOG, detach, log_to_journal};
use crate::error::Error;
use crate::mount_point::{find_mount, has_dead_mount};
use crate::submounts::{MOUNT_TABLE, SubmountClones};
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

/// This variable tells the processes with the same command line apart.
const ROLE: &str = "DRYSTONE_MOUNT_ROLE";
const WATCHDOG: &str = "watchdog";
const SUCCESSOR: &str = "successor";
/// This variable has the mount point as the kernel lists it.
const MOUNT_POINT: &str = "DRYSTONE_MOUNT_POINT";
/// This variable has the handle of the directory that is mounted.
const DIRECTORY: &str = "DRYSTONE_MOUNT_DIRECTORY";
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

/// The directory that a successor's predecessor had mounted. The watchdog of an older release does not name it.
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
    pub fn start(path: &Path, directory: Handle) -> Result<Self, Error> {
        let program = std::env::current_exe().map_err(doing("find this program"))?;
        let mut command = own_command(&program, "drystone-watchdog", WATCHDOG);
        command.env(MOUNT_POINT, path).env(DIRECTORY, serde_json::json!(directory).to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn().map_err(doing("start the mount's watchdog"))?))
    }

    pub fn dismiss(mut self) {
        // Both fail only if it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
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
        let table = std::fs::read(MOUNT_TABLE)?;
        let table = String::from_utf8_lossy(&table);
        let has_ended = retry_on_intr(|| poll(&mut events[..1], Some(&Timespec::default())))? > 0;
        if has_ended {
            clones.update_paths(&table, path);
            return Ok(clones);
        }

        if !is_visible || has_program() {
            clones.update(&table, path);
        }
        retry_on_intr(|| poll(&mut events, None))?;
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

/// Waits for the death of the process that serves `dir`, and returns when no dead mount is there any longer.
pub fn watch(stdin: impl AsFd, dir: &Path, journal: bool) -> Result<(), Error> {
    // After an upgrade, the kernel no longer knows this path.
    let program = std::env::current_exe().map_err(doing("find this program"))?;
    let path =
        std::env::var_os(MOUNT_POINT).map_or_else(|| find_mount(dir), |path| Ok(PathBuf::from(path)))?;
    let submounts = track_submounts(stdin, &path).map_err(doing("watch the mount's process"))?;
    if journal {
        // There is nowhere else to report a failure.
        let _ = log_to_journal();
    }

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
