//! Child processes that do not outlive their parent.

use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// A process that is killed when this is dropped.
pub struct Child(pub std::process::Child);

impl Drop for Child {
    fn drop(&mut self) {
        let _ = crate::fleet::end(&mut self.0);
    }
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
