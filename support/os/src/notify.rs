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
/// The extension of systemd's start timeout. It is longer than a drive takes to spin up and the kernel tries to read it.
const EXTENSION_US: u64 = 120_000_000;
/// A shorter wait is usual, and not logged.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// Pause before a wait is logged again.
const LOG_AGAIN: Duration = Duration::from_secs(60);

/// Says how many disks are open, and that the start continues.
pub fn report_opening(open: usize, all: usize) {
    extend_timeout(&format!("opening disks: {open} of {all} are open"));
}

fn extend_timeout(status: &str) {
    notify_or_log(&format!("EXTEND_TIMEOUT_USEC={EXTENSION_US}\nSTATUS={status}"));
}

/// Tells systemd and the log what a node waits for. It is ready when it serves, however long that takes.
#[derive(Default)]
pub struct Notifier {
    last_status: String,
    log_at: Option<Deadline>,
    logged: bool,
}

impl Notifier {
    /// Reports that the node does not serve yet, and why.
    pub fn report_waiting(&mut self, status: String) {
        let is_due = self.log_at.get_or_insert_with(|| Deadline::after(LOG_AFTER)).passed();
        if is_due {
            tracing::warn!("this node is not ready: {status}");
            self.log_at = Some(Deadline::after(LOG_AGAIN));
            self.logged = true;
        }

        if is_due || self.last_status != status {
            extend_timeout(&status);
        }
        self.last_status = status;
    }

    /// Reports that the node serves, and which disks are still missing.
    pub fn report_serving(&mut self, missing: &[String]) {
        let status = serving_status(missing);
        if self.logged {
            tracing::warn!("the wait is over: {status}");
        }

        if self.last_status != status {
            notify_or_log(&format!("READY=1\nSTATUS={status}"));
        }
        *self = Self { last_status: status, ..Self::default() };
    }
}

/// The status of a node that serves without these disks. systemd keeps only text.
fn serving_status(missing: &[String]) -> String {
    match missing {
        [] => SERVING.to_owned(),
        _ => format!("{SERVING}; waiting for disks {}", missing.join(", ").replace('\n', " ")),
    }
}

/// Whether the status of an active unit says that its node serves.
pub fn is_serving(status: &str) -> bool {
    status.starts_with(SERVING)
}

/// Says that the node is stopping, when it is told to: it may have stopped before anybody looks at its phase.
pub fn report_stopping() {
    notify_or_log("STOPPING=1\nSTATUS=stopping");
}

/// Failures are logged, never fatal: a node that serves must not end because nobody listens.
fn notify_or_log(state: &str) {
    if let Err(error) = sd_notify(state, &[]) {
        tracing::warn!("cannot notify systemd: {error}");
    }
}

/// Sends a message with at most one descriptor, if systemd listens.
pub fn sd_notify(text: &str, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match path.strip_prefix('@') {
        Some(name) => SocketAddrUnix::new_abstract_name(name.as_bytes())?,
        None => SocketAddrUnix::new(path)?,
    };

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(files));
    }

    let socket = UnixDatagram::unbound()?;
    sendmsg_addr(socket, &address, &[IoSlice::new(text.as_bytes())], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_says_whether_the_node_serves() {
        assert!(is_serving(&serving_status(&[])) && is_serving(&serving_status(&["/dev/sdb".into()])));
        assert!(!is_serving("opening disks: 0 of 1 are open") && !is_serving("stopping"));
        assert!(!is_serving(""));
    }
}
