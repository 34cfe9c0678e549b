//! `attach_devices`: images as disks of this very host, for its kernel and for its virtual machines, through memory that both sides share.
//!
//! `ublk` serves block devices of the kernel's ublk driver. `vhost` serves virtual machines over vhost-user-blk. Both give requests to
//! the client library without copying where they can, each device in a thread of its own; `memory` is what is shared.
//! `usage` is what those threads have counted, and `workers` how a busy one shares its work.
//!
//! This room may know `drystone` and what it is made of, and `attach` for the changes that wait while the pool is full.
//! Start reading at `ublk`, or at `vhost`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod memory;
pub mod ublk;
mod usage;
pub mod vhost;
mod workers;

pub use memory::Mapping;
pub use usage::{Meter, usages};
pub use workers::{Rings, Workers};

use drystone::{Client, CoreError, ImageHandle, IoDone, IoError};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long it is waited at a time for the last operations of a device.
const TURN: Duration = Duration::from_millis(50);
/// How often it is waited for them when this program ends, and for others to be able to use an image: some seconds.
const LAST_TURNS_MAX: u32 = 100;

/// Lets what is in flight complete. When the device has gone, its image is given back, however long that takes; else the
/// program ends, the next one gets what has no answer, and a cluster that does not answer is not waited for.
fn end(
    client: &mut Client,
    image: ImageHandle,
    gone: bool,
    mut done: impl FnMut(IoDone),
) -> Result<(), CoreError> {
    let mut turns = 0;
    while client.is_busy() && (gone || turns < LAST_TURNS_MAX) {
        client.poll(Some(TURN))?;
        while let Some(io) = client.next_io() {
            done(io);
        }
        turns += 1;
    }
    if gone {
        client.close(image);
        for _ in 0..LAST_TURNS_MAX {
            client.poll(Some(TURN))?;
            if !client.gives_back() {
                break;
            }
        }
    }
    Ok(())
}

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
