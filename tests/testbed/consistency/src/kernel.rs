//! The system calls that the standard library lacks. All unsafe code of the checker is here.

#![allow(clippy::disallowed_types, reason = "io_uring is used as an application would use it")]

use io_uring::{IoUring, opcode, squeue, types};
use rustix::fs::{MemfdFlags, memfd_create};
use std::cell::RefCell;
use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::FileExt;
use std::ptr::null_mut;

/// Many signals arrive during a failover, and some during ordinary requests.
const SIGNAL_INTERVAL_NS: i64 = 40_000_000;
/// The offset that makes io_uring use the file's position.
const AT_POSITION: u64 = u64::MAX;

thread_local! {
    static RING: RefCell<Option<IoUring>> = const { RefCell::new(None) };
}

fn check(result: impl TryInto<usize>) -> Result<usize> {
    result.try_into().map_err(|_| Error::last_os_error())
}

/// Repeats a call after `EINTR`, as the runtimes of Python and Go do. So `EINTR` must mean that nothing was changed.
pub fn retry<T, E: Into<Error>>(mut call: impl FnMut() -> std::result::Result<T, E>) -> Result<T> {
    loop {
        match call().map_err(Into::into) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Gives this thread a descriptor table of its own. It then owns its POSIX locks as a process does, and a service that is started
/// meanwhile inherits no file of a mount.
pub fn unshare_descriptors() -> Result<()> {
    // SAFETY: the checker's threads pass no descriptors to each other.
    check(unsafe { libc::unshare(libc::CLONE_FILES) }).map(drop)
}

/// NFS reports failed writes here, which dropping the file would hide.
pub fn close(file: File) -> Result<()> {
    // SAFETY: the descriptor has no other owner.
    check(unsafe { libc::close(file.into_raw_fd()) }).map(drop)
}

/// Locks or unlocks a whole file. `command` is one of those that take a `struct flock`.
pub fn fcntl_lock(file: &File, command: i32, kind: i32) -> Result<()> {
    let range =
        libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: the kernel only reads `range`, during the call.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const range) }).map(drop)
}

/// While it lives, its thread gets a handled signal again and again, as under a profiler.
pub struct SignalTimer(libc::timer_t);

impl SignalTimer {
    pub fn start() -> Result<Self> {
        extern "C" fn ignore(_: i32) {}

        let interval = libc::timespec { tv_sec: 0, tv_nsec: SIGNAL_INTERVAL_NS };
        let times = libc::itimerspec { it_interval: interval, it_value: interval };

        // SAFETY: zeroes are valid for both C structs, all pointers are to locals, and the handler does nothing.
        unsafe {
            // Without `SA_RESTART`, so that the program sees each `EINTR`.
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = ignore as *const () as usize;
            check(libc::sigaction(libc::SIGALRM, &action, null_mut()))?;

            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = libc::SIGALRM;
            event.sigev_notify_thread_id = libc::gettid();
            let mut id = null_mut();
            check(libc::timer_create(libc::CLOCK_MONOTONIC, &mut event, &mut id))?;

            let timer = Self(id);
            check(libc::timer_settime(id, 0, &times, null_mut()))?;
            Ok(timer)
        }
    }
}

impl Drop for SignalTimer {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is deleted only here.
        unsafe { libc::timer_delete(self.0) };
    }
}

/// Runs one request on this thread's ring.
///
/// # Safety
/// The entry's buffer must be valid until this returns.
unsafe fn submit(entry: &squeue::Entry) -> Result<usize> {
    let mut ring = RING.take().map_or_else(|| IoUring::new(1), Ok)?;
    // SAFETY: the caller keeps the buffer, and a submitted request is waited for below.
    unsafe { ring.submission().push(entry) }.map_err(Error::other)?;

    let result = loop {
        retry(|| ring.submit_and_wait(1))?;
        if let Some(completion) = ring.completion().next() {
            break completion.result();
        }
    };

    RING.set(Some(ring));

    // The kernel cancels a request, before it begins, if signals keep it from starting a worker thread.
    if result == -libc::ECANCELED {
        return Err(ErrorKind::Interrupted.into());
    }
    usize::try_from(result).map_err(|_| Error::from_raw_os_error(-result))
}

pub fn ring_read(file: &File, buffer: &mut [u8], offset: u64) -> Result<usize> {
    let read = opcode::Read::new(types::Fd(file.as_raw_fd()), buffer.as_mut_ptr(), buffer.len() as u32);
    // SAFETY: `buffer` is borrowed for the whole call.
    unsafe { submit(&read.offset(offset).build()) }
}

/// Without an offset, it writes where `write` would.
pub fn ring_write(file: &File, bytes: &[u8], offset: Option<u64>) -> Result<usize> {
    let write = opcode::Write::new(types::Fd(file.as_raw_fd()), bytes.as_ptr(), bytes.len() as u32);
    // SAFETY: `bytes` is borrowed for the whole call.
    unsafe { submit(&write.offset(offset.unwrap_or(AT_POSITION)).build()) }
}

fn memory_file() -> Result<File> {
    Ok(memfd_create("consistency", MemfdFlags::CLOEXEC)?.into())
}

pub fn sendfile_read(file: &File, buffer: &mut [u8], mut offset: u64) -> Result<usize> {
    let sink = memory_file()?;
    let len = rustix::fs::sendfile(&sink, file, Some(&mut offset), buffer.len())?;
    sink.read_exact_at(&mut buffer[..len], 0)?;
    Ok(len)
}

/// A shared mapping of a file's beginning. Only system calls touch it, so a page that cannot be read gives `EFAULT` and not `SIGBUS`.
struct Mapping {
    start: *mut libc::c_void,
    len: usize,
}

impl Mapping {
    fn new(file: &File, len: usize, protection: i32) -> Result<Self> {
        // SAFETY: the kernel chooses a free address.
        let start = unsafe { libc::mmap(null_mut(), len, protection, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED { Err(Error::last_os_error()) } else { Ok(Self { start, len }) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and nothing refers to it.
        unsafe { libc::munmap(self.start, self.len) };
    }
}

pub fn mapped_read(file: &File, buffer: &mut [u8], offset: u64) -> Result<usize> {
    let len = buffer.len().min(file.metadata()?.len().saturating_sub(offset) as usize);
    if len == 0 {
        return Ok(0);
    }

    let mapping = Mapping::new(file, offset as usize + len, libc::PROT_READ)?;
    let sink = memory_file()?;
    // SAFETY: the range ends with the mapping.
    let len = check(unsafe { libc::write(sink.as_raw_fd(), mapping.start.byte_add(offset as usize), len) })?;
    sink.read_exact_at(&mut buffer[..len], 0)?;
    Ok(len)
}

/// Extends the file if it is too short.
pub fn mapped_write(file: &File, bytes: &[u8], offset: u64) -> Result<usize> {
    let end = offset + bytes.len() as u64;
    if file.metadata()?.len() < end {
        file.set_len(end)?;
    }

    let source = memory_file()?;
    source.write_all_at(bytes, 0)?;

    let mapping = Mapping::new(file, end as usize, libc::PROT_READ | libc::PROT_WRITE)?;
    // SAFETY: both ranges end with the mapping.
    unsafe {
        let len =
            check(libc::read(source.as_raw_fd(), mapping.start.byte_add(offset as usize), bytes.len()))?;
        check(libc::msync(mapping.start, mapping.len, libc::MS_SYNC))?;
        Ok(len)
    }
}
