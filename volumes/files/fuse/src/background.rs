//! A mount in a process of its own, and where its log goes.

use crate::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use support_os::error::doing;

/// This variable is set in the environment of a mount that outlives its parent.
const DETACHED: &str = "DRYSTONE_MOUNT_DETACHED";
const ANNOUNCEMENT_BYTES_MAX: u64 = 64 << 10;

/// The target of the lines that tell the journal when a mount begins and ends.
pub const LOG: &str = "drystone_mount";
const JOURNAL_SOCKET: &str = "/run/systemd/journal/stdout";
/// A stream's identifier, unit and priority, whether its lines have their own priorities, and three kinds of forwarding.
const JOURNAL_HEADER: &[u8] = b"drystone-mount\n\n6\n0\n0\n0\n0\n";

/// Whether [`detach`] has started this process.
pub fn is_detached() -> bool {
    std::env::var_os(DETACHED).is_some()
}

/// Runs a command that serves a [`Mount`](crate::Mount) in the background, and returns its announcement. If it fails before
/// that, it says why on this process's standard error, and the result is [`Error::Reported`].
pub fn detach(mut command: Command) -> Result<String, Error> {
    command.env(DETACHED, "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut child = command.spawn().map_err(doing("start the mount's process"))?;

    let mut announcement = String::new();
    if let Some(stdout) = child.stdout.take() {
        let mut reader = BufReader::new(stdout.take(ANNOUNCEMENT_BYTES_MAX));
        reader.read_line(&mut announcement).map_err(doing("hear the mount"))?;
    }
    if !announcement.is_empty() {
        return Ok(announcement.trim_end().to_owned());
    }

    let status = child.wait().map_err(doing("wait for the mount's process"))?;
    if status.code() == Some(libc::EXIT_FAILURE) {
        return Err(Error::Reported);
    }
    Err(Error::Os(support_os::Error::Program {
        program: "the mount's process".into(),
        why: format!("ended with {status}"),
    }))
}

/// Gives a detached mount a session of its own. This follows the mount: an automounter makes all but its own process group wait for that.
pub(crate) fn leave_session_if_detached() -> Result<(), Error> {
    if is_detached() {
        rustix::process::setsid().map_err(std::io::Error::from).map_err(doing("start a session"))?;
    }
    Ok(())
}

/// Makes a detached mount let go of its parent's terminal or pipes, since somebody may be waiting for them to close.
pub(crate) fn redirect_output_if_detached() -> Result<(), Error> {
    if !is_detached() {
        return Ok(());
    }

    let null = std::fs::File::options().write(true).open("/dev/null").map_err(doing("open /dev/null"))?;
    redirect(libc::STDOUT_FILENO, &null);
    redirect(libc::STDERR_FILENO, &null);
    Ok(())
}

/// Connects standard error to the journal, as systemd does for a service.
pub(crate) fn log_to_journal() -> std::io::Result<()> {
    let mut stream = UnixStream::connect(JOURNAL_SOCKET)?;
    stream.write_all(JOURNAL_HEADER)?;
    redirect(libc::STDERR_FILENO, &stream);
    Ok(())
}

fn redirect(output: RawFd, to: &impl AsRawFd) {
    // SAFETY: both descriptors are open, and the standard library takes its outputs for whatever they are at each write.
    unsafe { libc::dup2(to.as_raw_fd(), output) };
}
