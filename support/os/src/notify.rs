//! systemd's readiness protocol: datagrams to the socket that `NOTIFY_SOCKET` names.

#![allow(clippy::disallowed_methods, reason = "process start-up lies outside the seam")]

use crate::deadline::Deadline;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, sendmsg_addr};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// How the status of a node begins once it serves.
const SERVING: &str = "serving";
/// More time that a start asks for, in microseconds: longer than a drive spins up and the kernel tries to read it.
const EXTENSION_US: u64 = 120_000_000;
/// A shorter wait is usual, and not logged.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// Pause before a wait is logged again.
const LOG_AGAIN: Duration = Duration::from_secs(60);

/// Says how many disks are open, and that the start continues.
pub fn opening(open: usize, all: usize) {
    extend(&format!("opening disks: {open} of {all} are open"));
}

fn extend(status: &str) {
    say(&format!("EXTEND_TIMEOUT_USEC={EXTENSION_US}\nSTATUS={status}"));
}

/// Tells systemd and the log what a node waits for. It is ready when it serves, however long that takes.
#[derive(Default)]
pub struct Notifier {
    said: String,
    log_at: Option<Deadline>,
    logged: bool,
}

impl Notifier {
    /// The node does not serve, for this reason.
    pub fn waits(&mut self, status: String) {
        let is_due = self.log_at.get_or_insert_with(|| Deadline::after(LOG_AFTER)).passed();
        if is_due {
            tracing::warn!("this node is not ready: {status}");
            (self.log_at, self.logged) = (Some(Deadline::after(LOG_AGAIN)), true);
        }
        if is_due || self.said != status {
            extend(&status);
        }
        self.said = status;
    }

    /// The node serves, without these disks.
    pub fn serves(&mut self, missing: &[String]) {
        let status = serving(missing);
        if self.logged {
            tracing::warn!("the wait is over: {status}");
        }
        if self.said != status {
            say(&format!("READY=1\nSTATUS={status}"));
        }
        *self = Self { said: status, ..Self::default() };
    }
}

/// The status of a node that serves without these disks. systemd keeps only text.
fn serving(missing: &[String]) -> String {
    match missing {
        [] => SERVING.to_owned(),
        _ => format!("{SERVING}; waiting for disks {}", missing.join(", ").replace('\n', " ")),
    }
}

/// Whether the status of an active unit is such a one. Nodes of version 0.1.0 have no status.
pub fn is_serving(status: &str) -> bool {
    status.is_empty() || status.starts_with(SERVING)
}

/// Says that the node is stopping, when it is told to: it may have stopped before anybody looks at its phase.
pub fn stopping() {
    say("STOPPING=1\nSTATUS=stopping");
}

/// Failures are logged, never fatal: a node that serves must not end because nobody listens.
fn say(state: &str) {
    if let Err(error) = tell(state, &[]) {
        tracing::warn!("cannot notify systemd: {error}");
    }
}

/// Sends a message with at most one descriptor, if systemd listens.
pub fn tell(text: &str, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return Ok(()) };
    let to = match path.strip_prefix('@') {
        Some(name) => SocketAddrUnix::new_abstract_name(name.as_bytes())?,
        None => SocketAddrUnix::new(path)?,
    };
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut beside = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        beside.push(SendAncillaryMessage::ScmRights(files));
    }
    sendmsg_addr(
        UnixDatagram::unbound()?,
        &to,
        &[IoSlice::new(text.as_bytes())],
        &mut beside,
        SendFlags::empty(),
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_says_whether_the_node_serves() {
        assert!(is_serving(&serving(&[])) && is_serving(&serving(&["/dev/sdb".into()])) && is_serving(""));
        assert!(!is_serving("opening disks: 0 of 1 are open") && !is_serving("stopping"));
    }
}
