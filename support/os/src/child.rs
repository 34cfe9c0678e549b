//! Child processes that do not outlive their parent.

use crate::deadline::Deadline;
use crate::process::wait_for_exit;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long the kernel may take to end a process that was killed.
const KILL_LIMIT: Duration = Duration::from_secs(30);

/// A process that is killed when this is dropped.
pub struct Child(pub std::process::Child);

impl Drop for Child {
    fn drop(&mut self) {
        let _ = kill(&mut self.0);
    }
}

/// Kills a process. One that waits for a drive that hangs does not end, and is left behind.
pub fn kill(child: &mut std::process::Child) -> std::io::Result<()> {
    if child.try_wait()?.is_some() {
        return Ok(());
    }
    child.kill()?;
    wait_for_exit(child, Deadline::after(KILL_LIMIT))?
        .map(drop)
        .ok_or_else(|| std::io::ErrorKind::TimedOut.into())
}

/// A command whose process the kernel kills when the spawning thread ends. It has its own process group, so that Ctrl-C reaches
/// only the parent, which stops its children in order.
pub fn command(program: &Path) -> Command {
    let parent = getpid();
    let tie_to_parent = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // A parent that died before that call has sent no signal.
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };

    let mut command = Command::new(program);
    command.process_group(0).stdin(Stdio::null());
    // SAFETY: between fork and exec the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(tie_to_parent) };
    command
}
