//! `attach_devices`: images as disks of this very host, for its kernel and for its virtual machines, through memory that both sides share.
//!
//! `ublk` serves block devices of the kernel's ublk driver. `vhost` serves virtual machines over vhost-user-blk. Both give requests to
//! the client library without copying where they can; `memory` is what is shared.
//!
//! All disks share a few I/O threads, and so their connections: `io_thread` is the loop of one, `table` its disks, and `device` what
//! it needs of each. Whatever may block is left to a thread of the disk's own: `control`. `usage` is what the I/O threads have
//! counted, and `workers` how a busy one shares its work.
//!
//! This room may know `drystone` and what it is made of, and `attach_nbd`, whose client the devices use.
//! Start reading at `ublk`, or at `vhost`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod control;
mod device;
mod io_thread;
mod memory;
mod table;
pub mod ublk;
mod usage;
pub mod vhost;
mod workers;

pub use control::{CallError, HoldSharing, IoThreads, OpenImage};
pub use io_thread::{Commands, IoLoop};
pub use memory::Mapping;
pub use usage::{Meter, usages};

use drystone::IoError;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

/// The process at the other end of a socket; 0 when this PID namespace does not show it, which `rustix` cannot express.
pub fn peer_pid(stream: &UnixStream) -> i32 {
    let (mut peer, mut len) =
        (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    // SAFETY: a live structure of this length, which a failure leaves as it is.
    unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &mut len,
        )
    };
    peer.pid
}

/// An operation's error as the block layer knows it: negative.
fn errno_of(error: IoError) -> i32 {
    match error {
        IoError::TimedOut => -libc::ETIMEDOUT,
        _ => -libc::EIO,
    }
}
