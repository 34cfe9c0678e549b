//! Replaces a mount whose process has died.
//!
//! That process runs its own command line once more as a watchdog, and keeps a pipe to it. When the pipe closes,
//! the watchdog runs the command line until the dead mount is replaced or unmounted. The successor has a watchdog of its own.

use crate::background::{LOG, detach, log_to_journal};
use crate::error::Error;
use crate::mount_point::{find_mount, has_dead_mount};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::error::doing;

/// This variable tells the processes with the same command line apart.
const ROLE: &str = "DRYSTONE_MOUNT_ROLE";
const WATCHDOG: &str = "watchdog";
const SUCCESSOR: &str = "successor";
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

fn own_command(program: &Path, name: &str, role: &str) -> Command {
    let mut command = Command::new(program);
    command.arg0(name).args(std::env::args_os().skip(1)).env(ROLE, role);
    command
}

pub(crate) struct Watchdog(Child);

impl Watchdog {
    pub fn start() -> Result<Self, Error> {
        let program = std::env::current_exe().map_err(doing("find this program"))?;
        let mut command = own_command(&program, "drystone-watchdog", WATCHDOG);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn().map_err(doing("start the mount's watchdog"))?))
    }

    pub fn dismiss(mut self) {
        // Both fail only if it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for the death of the process that serves `dir`, and returns when no dead mount is there any longer.
pub fn watch(mut stdin: impl Read, dir: &Path, journal: bool) -> Result<(), Error> {
    // After an upgrade, the kernel no longer knows this path.
    let program = std::env::current_exe().map_err(doing("find this program"))?;
    stdin.read_to_end(&mut Vec::new()).map_err(doing("watch the mount's process"))?;
    if journal {
        // There is nowhere else to report a failure.
        let _ = log_to_journal();
    }

    let path = find_mount(dir)?;
    loop {
        std::thread::park_timeout(RESTART_PAUSE);
        if !has_dead_mount(&path)? {
            return Ok(());
        }

        tracing::warn!(target: LOG, "the process of {} has died, and is restarted", path.display());
        match detach(own_command(&program, "drystone", SUCCESSOR)) {
            Ok(_) => return Ok(()),
            Err(error) => tracing::warn!(target: LOG, "{error}"),
        }
        std::thread::park_timeout(FAILURE_PAUSE);
    }
}
