//! The listening socket in systemd's file descriptor store, where it outlives a crash. Clients then wait in its queue for the next
//! process. Without it they are refused, and QEMU sleeps for a second or more before it tries again.

use rustix::io::{FdFlags, fcntl_setfd};
use std::os::fd::{AsFd, FromRawFd};
use std::os::unix::net::UnixListener;
use support_os::notify::sd_notify;

/// The number of the first descriptor that systemd passes.
const FIRST: i32 = 3;

/// The socket that the last process has left. Call it once.
pub fn take() -> Option<UnixListener> {
    let is = |name, value: u32| std::env::var(name).is_ok_and(|text| text.parse() == Ok(value));
    if !is("LISTEN_PID", std::process::id()) || !is("LISTEN_FDS", 1) {
        return None;
    }
    // SAFETY: by these variables the descriptor was passed to this very process, in which nothing else owns it.
    let listener = unsafe { UnixListener::from_raw_fd(FIRST) };
    fcntl_setfd(&listener, FdFlags::CLOEXEC).ok().map(|()| listener)
}

/// Has systemd keep this socket instead of the one that it has.
pub fn keep(listener: &UnixListener) {
    let kept = sd_notify("FDSTOREREMOVE=1\nFDNAME=nbd", &[])
        .and_then(|()| sd_notify("FDSTORE=1\nFDNAME=nbd", &[listener.as_fd()]));
    if let Err(error) = kept {
        tracing::warn!("systemd does not keep the socket through a crash: {error}");
    }
}
