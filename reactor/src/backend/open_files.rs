//! The limit on open files, which all cores of a process share: raising it, counting against it, and reporting that it was met.
//!
//! Our own programs raise the soft limit when they start. The library is a guest in its process, whose owner may use `select`, which
//! cannot take descriptors from `FD_SETSIZE` on. So the library leaves the limit alone until half of the low numbers are in use. Then
//! it raises the limit and puts its further sockets above them.

use super::clock;
use crate::env::Mono;
use crate::limits::{CORE_CONNECTIONS_MAX, ClientPriority, Shortage};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// The limit is raised no further: some runtimes allow a billion, and child processes may loop over all numbers.
pub const WANTED_LIMIT: usize = 1 << 20;
/// How long a shortage counts after it was last met, in milliseconds. Whoever was refused tries again far sooner.
const SHORTAGE_MS: u64 = 10_000;

static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
/// Rings, disks, listeners and the like, as of `count_other_files`.
static OTHER_FILES: AtomicUsize = AtomicUsize::new(0);
/// The last shortage, and when it ends.
static SHORTAGE: Mutex<Option<(Shortage, Mono)>> = Mutex::new(None);
/// Until when the last `EMFILE` or `ENFILE` counts, as a `Mono`.
static EXHAUSTED_UNTIL: AtomicU64 = AtomicU64::new(0);

/// Counts one connection for as long as it lives.
pub struct ConnectionGuard(());

impl ConnectionGuard {
    pub fn acquire() -> Self {
        CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn limits() -> libc::rlimit {
    let mut limits = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: `limits` is valid to write to.
    unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limits) };
    limits
}

/// The soft limit. It is read each time, so that `prlimit` helps a running process.
pub fn limit() -> usize {
    limits().rlim_cur as usize
}

/// Raises the soft limit as far as the hard one allows. Returns whether it has grown.
pub fn raise_limit() -> bool {
    let before = limits();
    let raised = libc::rlimit { rlim_cur: before.rlim_max.min(WANTED_LIMIT as libc::rlim_t), ..before };

    // SAFETY: `raised` is valid to read from.
    raised.rlim_cur > before.rlim_cur
        && unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } == 0
}

/// Makes a socket with `open`, which fails with an errno, and raises the limit if that is near.
pub fn open_socket(open: impl Fn() -> Result<OwnedFd, i32>) -> Result<OwnedFd, i32> {
    let opened = match open() {
        Err(libc::EMFILE) => {
            // Another thread may have raised it just now, so the second try does not depend on the result.
            raise_limit();
            open()
        }
        opened => opened,
    };
    let socket = opened.inspect_err(|errno| report_errno(*errno))?;

    // The kernel gives out the lowest free number, so all below this one are in use.
    let number = socket.as_raw_fd() as usize;
    if number < limit().min(libc::FD_SETSIZE) / 2 {
        return Ok(socket);
    }
    raise_limit();
    if number >= libc::FD_SETSIZE {
        return Ok(socket);
    }

    // SAFETY: plain system call on a descriptor that `socket` owns.
    let moved = unsafe { libc::fcntl(socket.as_raw_fd(), libc::F_DUPFD_CLOEXEC, libc::FD_SETSIZE as i32) };
    if moved < 0 {
        return Ok(socket);
    }
    // SAFETY: `moved` is a fresh descriptor that nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(moved) })
}

/// Counts the open files that are not connections. The few that are opened later come out of the reserve.
pub fn count_other_files() -> io::Result<()> {
    let all = std::fs::read_dir("/proc/self/fd")?.count();
    OTHER_FILES.store(all.saturating_sub(CONNECTIONS.load(Ordering::Relaxed)), Ordering::Relaxed);
    Ok(())
}

/// See `Net::admit_client`.
pub(super) fn admit_client(priority: ClientPriority, core_connections: usize) -> bool {
    let limit = limit();
    let open_files = OTHER_FILES.load(Ordering::Relaxed) + CONNECTIONS.load(Ordering::Relaxed);

    let shortage = if open_files > priority.ceiling(limit) {
        Shortage::OpenFiles { limit }
    } else if core_connections > priority.ceiling(CORE_CONNECTIONS_MAX) {
        Shortage::Connections { limit: CORE_CONNECTIONS_MAX }
    } else {
        return true;
    };
    report(shortage);
    false
}

/// Reports why a system call has failed, if this process or its whole host is out of descriptors.
pub fn report_errno(errno: i32) {
    if matches!(errno, libc::EMFILE | libc::ENFILE) {
        EXHAUSTED_UNTIL.store(clock::mono().plus_ms(SHORTAGE_MS).0, Ordering::Relaxed);
    }
    // A higher limit of the process would not end the host's shortage.
    if errno == libc::EMFILE {
        report(Shortage::OpenFiles { limit: limit() });
    }
}

/// The same for a listener outside the cores.
pub fn report_if_exhausted(error: &io::Error) {
    if let Some(errno) = error.raw_os_error() {
        report_errno(errno);
    }
}

/// See `Net::lacks_descriptors`.
pub fn is_exhausted(now: Mono) -> bool {
    now.0 < EXHAUSTED_UNTIL.load(Ordering::Relaxed)
}

/// Records that a limit was met, and logs it once for as long as that continues.
pub fn report(shortage: Shortage) {
    let now = clock::mono();
    let entry = (shortage, now.plus_ms(SHORTAGE_MS));
    let earlier = SHORTAGE.lock().unwrap_or_else(PoisonError::into_inner).replace(entry);
    if earlier.is_some_and(|(_, until)| now < until) {
        return;
    }

    if tracing::level_filters::LevelFilter::current() >= tracing::Level::ERROR {
        tracing::error!("{shortage}");
    } else {
        // Inside fio or QEMU nobody subscribes to our log, and requests would wait without a word.
        let _ = writeln!(io::stderr(), "drystone: {shortage}");
    }
}

/// See `Net::shortage`.
pub(super) fn shortage(now: Mono) -> Option<Shortage> {
    let (shortage, until) = (*SHORTAGE.lock().unwrap_or_else(PoisonError::into_inner))?;
    (now < until).then_some(shortage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_core_refuses_clients_by_priority_and_says_so_for_a_while() {
        let ceiling = ClientPriority::Data.ceiling(CORE_CONNECTIONS_MAX);
        assert!(admit_client(ClientPriority::Data, ceiling));
        assert!(admit_client(ClientPriority::Control, ceiling + 1));
        assert!(!admit_client(ClientPriority::Administration, CORE_CONNECTIONS_MAX));

        let before = clock::mono();
        assert!(!admit_client(ClientPriority::Data, ceiling + 1));
        assert_eq!(shortage(before), Some(Shortage::Connections { limit: CORE_CONNECTIONS_MAX }));
        assert_eq!(shortage(clock::mono().plus_ms(SHORTAGE_MS)), None);
    }
}
