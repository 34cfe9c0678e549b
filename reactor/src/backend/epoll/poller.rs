//! An epoll instance, and the events that it has reported.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

/// The events that one wait takes. Further ones stay in the kernel for the next.
const EVENTS_MAX: usize = 256;

pub(super) struct Poller {
    epoll: OwnedFd,
    /// Reported, and not yet taken.
    events: Vec<libc::epoll_event>,
    /// `epoll_pwait2` is available. Older kernels and seccomp profiles have only timeouts of whole milliseconds.
    has_exact_timeouts: bool,
}

fn check(returned: libc::c_long) -> io::Result<usize> {
    usize::try_from(returned).map_err(|_| io::Error::last_os_error())
}

impl Poller {
    pub(super) fn new() -> io::Result<Self> {
        // SAFETY: the call takes no pointer.
        let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) }.into())?;
        // SAFETY: `fd` is a fresh descriptor that nobody else owns.
        let epoll = unsafe { OwnedFd::from_raw_fd(fd as RawFd) };
        Ok(Self { epoll, events: Vec::with_capacity(EVENTS_MAX), has_exact_timeouts: true })
    }

    /// It is readable while `wait` would find an event.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    /// Sets the events that a descriptor is watched for.
    pub(super) fn watch(&self, fd: RawFd, events: u32) -> io::Result<()> {
        let control = |operation| {
            let mut event = libc::epoll_event { events, u64: fd as u64 };
            // SAFETY: the kernel reads the live event.
            check(unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, fd, &raw mut event) }.into())
        };

        // Only the kernel knows whether this number has been closed and used again.
        match control(libc::EPOLL_CTL_MOD) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => control(libc::EPOLL_CTL_ADD).map(drop),
            result => result.map(drop),
        }
    }

    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// A descriptor, and the events that it has.
    pub(super) fn next_event(&mut self) -> Option<(RawFd, u32)> {
        self.events.pop().map(|event| (event.u64 as RawFd, event.events))
    }

    /// Waits for events, unless some have not been taken yet. A signal ends the wait early.
    pub(super) fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        if self.has_events() {
            return Ok(());
        }

        let count = match self.call(timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            result => result?,
        };
        // SAFETY: the kernel has written this many events, within the capacity.
        unsafe { self.events.set_len(count) };

        // They are taken from the end, and the oldest is to come first.
        self.events.reverse();
        Ok(())
    }

    fn call(&mut self, timeout: Duration) -> io::Result<usize> {
        const NANOS_PER_MS: u128 = 1_000_000;
        let epoll = self.epoll.as_raw_fd();
        let events = self.events.as_mut_ptr();

        if self.has_exact_timeouts && !timeout.is_zero() {
            let time =
                libc::timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: timeout.subsec_nanos().into() };
            let no_mask = std::ptr::null::<libc::sigset_t>();
            // SAFETY: the vector has room for this many events, and the time outlives the call.
            let returned = unsafe {
                libc::syscall(
                    libc::SYS_epoll_pwait2,
                    epoll,
                    events,
                    EVENTS_MAX,
                    &raw const time,
                    no_mask,
                    0usize,
                )
            };
            match check(returned) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {
                    self.has_exact_timeouts = false;
                }
                result => return result,
            }
        }

        let milliseconds = i32::try_from(timeout.as_nanos().div_ceil(NANOS_PER_MS)).unwrap_or(i32::MAX);
        // SAFETY: the vector has room for this many events.
        check(unsafe { libc::epoll_wait(epoll, events, EVENTS_MAX as i32, milliseconds) }.into())
    }
}
