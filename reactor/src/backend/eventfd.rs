//! The kernel's event counters, by which one thread wakes another.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Creates an eventfd with an initial count and further `EFD_*` flags.
pub(super) fn create(count: u32, flags: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointer.
    let fd = unsafe { libc::eventfd(count, libc::EFD_CLOEXEC | flags) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: `fd` is a fresh descriptor that nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Makes an eventfd readable. This can neither fail nor block before 2^64 unread signals.
pub(super) fn signal(fd: &OwnedFd) {
    let one = 1u64.to_ne_bytes();
    // SAFETY: the kernel reads the array, which outlives the call.
    unsafe { libc::write(fd.as_raw_fd(), one.as_ptr().cast(), one.len()) };
}

/// Resets a non-blocking eventfd. The read fails only if the count is zero already.
pub(super) fn clear(fd: &OwnedFd) {
    let mut count = [0u8; size_of::<u64>()];
    // SAFETY: the kernel writes within the array, which outlives the call.
    unsafe { libc::read(fd.as_raw_fd(), count.as_mut_ptr().cast(), count.len()) };
}
