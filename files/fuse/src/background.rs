//! A mount in a process of its own.

use admin::Error;
use admin::error::doing;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// In the environment of a mount that outlives whoever has started it.
const DETACHED: &str = "DRYSTONE_MOUNT_DETACHED";
/// Longest announcement.
const SAID_BYTES_MAX: u64 = 64 << 10;

/// Runs a command that calls [`mount`](crate::mount) in a session of its own, and returns its announcement. If it fails before
/// that, it says why on this process's standard error, and the result is [`Error::Reported`]. What it logs later is dropped.
pub fn detach(mut command: Command) -> Result<String, Error> {
    command.env(DETACHED, "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    // SAFETY: `setsid` is one system call, which may be made between fork and exec.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
    let mut child = command.spawn().map_err(doing("start the mount's process"))?;
    let mut said = String::new();
    if let Some(output) = child.stdout.take() {
        BufReader::new(output.take(SAID_BYTES_MAX)).read_line(&mut said).map_err(doing("hear the mount"))?;
    }
    if !said.is_empty() {
        return Ok(said.trim_end().to_owned());
    }
    let status = child.wait().map_err(doing("wait for the mount's process"))?;
    Err(match status.code() {
        Some(1) => Error::Reported,
        _ => Error::Program { program: "the mount's process".into(), why: format!("ended with {status}") },
    })
}

/// In a detached mount: lets go of the terminal or the pipes of whoever has started it, who may be waiting for their end.
pub(crate) fn fall_silent() -> Result<(), Error> {
    const OUTPUTS: [RawFd; 2] = [libc::STDOUT_FILENO, libc::STDERR_FILENO];
    if std::env::var_os(DETACHED).is_some() {
        let null = std::fs::File::options().write(true).open("/dev/null").map_err(doing("open /dev/null"))?;
        for output in OUTPUTS {
            // SAFETY: both are open, and the standard library takes its outputs for whatever they are at each write.
            unsafe { libc::dup2(null.as_raw_fd(), output) };
        }
    }
    Ok(())
}
