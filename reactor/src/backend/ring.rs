//! One core's io_uring, or what stands in for it (`epoll`).
//!
//! io_uring is set up with SINGLE_ISSUER and DEFER_TASKRUN where the kernel has them: completions are then made when
//! this thread enters the kernel and asks for them, in one batch, instead of interrupting it one by one.
//! TASKRUN_FLAG tells without a system call whether entering would bring any.
//!
//! # Invariants
//!
//! - A submission is never dropped or overtaken: once one has not fitted the queue, later ones follow it into the backlog.
//! - `outstanding` counts the submissions whose last completion has not been reaped. At zero the kernel uses none of their memory,
//!   except that it may still read that of zero-copy sends.

#![allow(clippy::disallowed_types, reason = "the production backend owns the ring")]

use super::choice::{Backend, try_io_uring};
use super::epoll::EpollRing;
use super::error::CoreError;
use super::stats::CoreStats;
use crate::buf::Arena;
use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, squeue};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Arc, Once};
use std::time::Duration;

/// The completion queue is this many times the submission queue: bounds of disk operations and
/// connections together stay below it in ordinary use (and the kernel keeps what does not fit).
const CQ_FACTOR: u32 = 8;
/// Longest sleep when a completion more is waited for because of a send that should have brought it. Above a
/// timer tick, so that it costs no timer of its own; reached only when a short send met a full socket.
const INLINE_WAIT: Duration = Duration::from_millis(5);
/// How long to wait, in all, for outstanding operations when a ring is closed.
const DRAIN_MS: u64 = 5_000;
/// The longest single sleep during that wait.
const DRAIN_STEP: Duration = Duration::from_millis(10);
/// The kernel registers no buffer that is larger.
const REGISTER_BYTES_MAX: usize = 1 << 30;

const CLASS_SHIFT: u32 = 56;
const DATA_MASK: u64 = (1 << CLASS_SHIFT) - 1;

/// Whose submission it is: the top byte of the user data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// Nobody waits for it.
    None = 0,
    /// The disks.
    Disk = 1,
    /// The transport.
    Net = 2,
    /// The mesh's eventfd.
    Wake = 3,
    /// The transport's zero-copy sends.
    ZeroCopy = 4,
}

impl Class {
    #[inline]
    fn user_data(self, data: u64) -> u64 {
        (self as u64) << CLASS_SHIFT | data & DATA_MASK
    }

    #[inline]
    fn from_user_data(user_data: u64) -> Self {
        match user_data >> CLASS_SHIFT {
            1 => Self::Disk,
            2 => Self::Net,
            3 => Self::Wake,
            4 => Self::ZeroCopy,
            _ => Self::None,
        }
    }
}

/// The part of the arena that the kernel knows as a fixed buffer.
#[derive(Clone, Copy)]
struct RegisteredMemory {
    address: usize,
    bytes: usize,
}

/// A completion, copied out of the ring.
#[derive(Clone, Copy)]
pub(crate) struct Completion {
    pub(crate) class: Class,
    pub(crate) data: u64,
    pub(crate) result: i32,
    pub(crate) flags: u32,
}

/// What a ring is for.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct RingKind {
    /// The core may be polled from different threads (one after the other).
    pub(crate) movable: bool,
    /// Its completions raise no interrupt: each `enter` looks for them. For reads and writes of descriptors with
    /// O_DIRECT, on devices with queues to poll, and for nothing else.
    pub(crate) polled: bool,
    /// Without a demand here or in the environment, it is io_uring unless the kernel refuses that.
    pub(crate) backend: Option<Backend>,
}

/// Who carries out the submissions.
#[allow(clippy::large_enum_variant, reason = "there is one for a core, and the larger is the one in use")]
enum Driver {
    IoUring(IoUring),
    Epoll(Box<EpollRing>),
}

fn set_up_io_uring(entries: u32, kind: RingKind) -> io::Result<IoUring> {
    let common = || {
        let mut builder = IoUring::builder();
        builder.setup_clamp().setup_submit_all().setup_cqsize(entries * CQ_FACTOR);
        if kind.polled {
            builder.setup_iopoll();
        }
        builder
    };
    let cooperative = || common().setup_coop_taskrun().setup_taskrun_flag().build(entries);
    if kind.movable {
        return cooperative();
    }

    let deferred = common().setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().build(entries);
    deferred.or_else(|error| {
        cooperative()
            .inspect(|_| tracing::warn!(%error, "kernel refuses a deferred ring; using a cooperative one"))
    })
}

/// Says once that this process does without io_uring.
fn announce_epoll() {
    static ANNOUNCED: Once = Once::new();
    ANNOUNCED.call_once(|| {
        tracing::info!(
            target: crate::BACKEND_LOG,
            "running on epoll instead of io_uring: {}. `drystone doctor` tells why, and how to allow io_uring",
            Backend::EPOLL_COST
        );
    });
}

/// One core's submission and completion queues.
pub struct Ring {
    driver: Driver,
    stats: Arc<CoreStats>,
    /// Submissions that did not fit; they go first next time.
    backlog: VecDeque<squeue::Entry>,
    /// Submissions without their (last) completion.
    outstanding: usize,
    registered: Option<RegisteredMemory>,
    /// Files are named by their index, not by a descriptor.
    knows_files: bool,
    /// Queued submissions that complete while they are submitted, as a rule.
    inline: u32,
    /// A receive is queued for bytes that are in its socket already.
    ready: bool,
}

impl Ring {
    pub(crate) fn new(entries: u32, kind: RingKind, stats: Arc<CoreStats>) -> Result<Self, CoreError> {
        let demanded = if kind.backend.is_some() { kind.backend } else { Backend::demanded()? };
        let driver =
            match try_io_uring(demanded, || set_up_io_uring(entries, kind).map_err(CoreError::RingSetup))? {
                Some(io) => Driver::IoUring(io),
                None if kind.polled => return Err(CoreError::RingSetup(io::ErrorKind::Unsupported.into())),
                None => {
                    announce_epoll();
                    stats.uses_epoll.set(1);
                    Driver::Epoll(Box::new(EpollRing::new().map_err(CoreError::RingSetup)?))
                }
            };

        Ok(Self {
            driver,
            stats,
            backlog: VecDeque::new(),
            outstanding: 0,
            registered: None,
            knows_files: false,
            inline: 0,
            ready: false,
        })
    }

    /// The kernel's ring, with which things can be registered.
    fn io_uring(&self) -> Option<&IoUring> {
        match &self.driver {
            Driver::IoUring(io) => Some(io),
            Driver::Epoll(_) => None,
        }
    }

    /// Registers the arena's start, at most `max` bytes. Buffers are handed out from the start first, so a part serves
    /// most operations. What the limit on locked memory refuses is not tried again smaller: all processes of a user share
    /// the limit, and one that finds nothing left of it cannot even make a ring.
    pub(crate) fn register_arena(&mut self, arena: &Arena, max: usize) {
        let Some(io) = self.io_uring() else { return };
        let (base, len) = arena.region();
        let want = len.min(max).min(REGISTER_BYTES_MAX);
        let iovec = libc::iovec { iov_base: base.cast(), iov_len: want };
        // SAFETY: the region belongs to the arena, which the core drops after the ring.
        match unsafe { io.submitter().register_buffers(&[iovec]) } {
            Ok(()) => self.registered = Some(RegisteredMemory { address: base.addr(), bytes: want }),
            Err(error) => tracing::warn!(
                %error,
                asked_bytes = want,
                "limit on locked memory (ulimit -l) keeps the buffers unregistered; they work, each operation \
                 costs a little more"
            ),
        }

        let registered = self.registered.map_or(0, |memory| memory.bytes);
        self.stats.arena_registered_bytes.set(registered as u64);
    }

    /// Lets go of the registered files at once, instead of when the kernel gets to destroying the ring.
    pub(crate) fn unregister_files(&mut self) {
        // Fails when none are registered: nothing to let go of then.
        let _ = self.io_uring().map(|io| io.submitter().unregister_files());
    }

    /// Makes the kernel know files by their index; where it refuses, their descriptors have to do.
    pub(crate) fn register_files(&mut self, files: &[RawFd]) {
        let Some(io) = self.io_uring().filter(|_| !files.is_empty()) else { return };
        match io.submitter().register_files(files) {
            Ok(()) => self.knows_files = true,
            Err(error) => {
                tracing::warn!(%error, "kernel refuses registered files; using plain descriptors");
            }
        }
    }

    /// Whether files are named by their index in what was registered.
    pub(crate) fn knows_files(&self) -> bool {
        self.knows_files
    }

    /// Submissions without their (last) completion.
    pub(crate) fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Makes `waitable(fd)` readable whenever there is something to reap. `fd` is an eventfd.
    pub(crate) fn register_eventfd(&mut self, fd: RawFd) -> io::Result<()> {
        match &self.driver {
            Driver::IoUring(io) => io.submitter().register_eventfd(fd),
            Driver::Epoll(epoll) => epoll.include(fd),
        }
    }

    /// The descriptor that is readable while the registered eventfd is, or there is something to reap. epoll cannot signal an eventfd,
    /// so there it is epoll's own.
    pub(crate) fn waitable<'a>(&'a self, eventfd: BorrowedFd<'a>) -> BorrowedFd<'a> {
        match &self.driver {
            Driver::IoUring(_) => eventfd,
            Driver::Epoll(epoll) => epoll.descriptor(),
        }
    }

    /// Whether `len` bytes at `ptr` lie in the registered part of the arena.
    pub(crate) fn is_registered(&self, ptr: *const u8, len: usize) -> bool {
        self.registered.is_some_and(|RegisteredMemory { address, bytes }| {
            ptr.addr().checked_sub(address).is_some_and(|at| at <= bytes && len <= bytes - at)
        })
    }

    /// Queues a submission of the transport; `data` (56 bits) comes back with its completion.
    ///
    /// # Safety
    /// Everything the entry points to must stay valid, and untouched where the kernel writes, until the
    /// completion has come back.
    pub unsafe fn push_net(&mut self, entry: squeue::Entry, data: u64) {
        // SAFETY: passed on to the caller.
        unsafe { self.push(entry, Class::Net, data) }
    }

    /// As `push_net`, for a short send, which completes while it is submitted unless the socket is full. The
    /// next sleep therefore waits for one completion more, or it would end at once and bring no news; and
    /// because the socket may be full, it is short.
    ///
    /// # Safety
    /// As `push_net`.
    pub unsafe fn push_net_inline(&mut self, entry: squeue::Entry, data: u64) {
        self.inline += 1;
        // SAFETY: passed on to the caller.
        unsafe { self.push(entry, Class::Net, data) }
    }

    /// As `push_net`, for a zero-copy send. The ring does not wait for its notification when it is closed, as that depends on the peer.
    ///
    /// # Safety
    /// As `push_net`. The bytes to send must also stay unchanged until the notification has come, even if the ring has gone by then.
    pub unsafe fn push_net_zero_copy(&mut self, entry: squeue::Entry, data: u64) {
        // SAFETY: passed on to the caller.
        unsafe { self.push(entry, Class::ZeroCopy, data) }
    }

    /// Says that a receive is queued for bytes that are in its socket already: they can join the present batch.
    pub fn note_ready(&mut self) {
        self.ready = true;
    }

    /// Whether entering the kernel would bring completions without waiting.
    pub(crate) fn has_ready(&mut self) -> bool {
        self.ready || self.has_deferred()
    }

    /// Queues the cancellation of a submission pushed with `push_net` under `data`.
    pub fn cancel_net(&mut self, data: u64) {
        let target = Class::Net.user_data(data);
        let entry = io_uring::opcode::AsyncCancel::new(target).build();
        // SAFETY: a cancellation points to no memory.
        unsafe { self.push(entry, Class::None, 0) }
    }

    /// Queues a submission.
    ///
    /// # Safety
    /// As `push_net`.
    pub(crate) unsafe fn push(&mut self, entry: squeue::Entry, class: Class, data: u64) {
        let entry = entry.user_data(class.user_data(data));
        self.outstanding += 1;
        let io = match &mut self.driver {
            Driver::IoUring(io) => io,
            // SAFETY: validity is the caller's promise.
            Driver::Epoll(epoll) => return unsafe { epoll.push(entry, class == Class::Disk) },
        };

        // SAFETY: as above.
        if self.backlog.is_empty() && unsafe { io.submission().push(&entry) }.is_ok() {
            return;
        }

        let is_first_left_over = self.backlog.is_empty();
        self.backlog.push_back(entry);
        if is_first_left_over {
            // Makes room. An error shows again at the next `enter`, which reports it.
            let _ = self.submit();
            self.take_backlog();
        }
    }

    fn take_backlog(&mut self) {
        let Driver::IoUring(io) = &mut self.driver else { return };
        while let Some(entry) = self.backlog.front() {
            // SAFETY: validity was promised when the entry was queued and lasts until its completion.
            if unsafe { io.submission().push(entry) }.is_err() {
                return;
            }
            self.backlog.pop_front();
        }
    }

    /// Submissions waiting for `enter`.
    pub(crate) fn queued(&mut self) -> usize {
        match &mut self.driver {
            Driver::IoUring(io) => io.submission().len() + self.backlog.len(),
            Driver::Epoll(epoll) => epoll.queued(),
        }
    }

    /// Whether completions can be reaped now.
    pub(crate) fn has_completions(&mut self) -> bool {
        match &mut self.driver {
            Driver::IoUring(io) => !io.completion().is_empty(),
            Driver::Epoll(epoll) => epoll.has_completions(),
        }
    }

    /// Whether entering the kernel would make completions that are only waiting for that.
    pub(crate) fn has_deferred(&mut self) -> bool {
        match &mut self.driver {
            Driver::IoUring(io) => {
                let queue = io.submission();
                queue.taskrun() || queue.cq_overflow()
            }
            Driver::Epoll(epoll) => epoll.has_events(),
        }
    }

    /// Like `enter`, without waiting.
    #[inline]
    pub(crate) fn submit(&mut self) -> Result<(), CoreError> {
        self.enter(0, None)
    }

    /// Submits what is queued, makes deferred completions, and waits for `want` completions, at most for
    /// `timeout`. With io_uring, that is one system call.
    pub(crate) fn enter(&mut self, want: u32, timeout: Option<Duration>) -> Result<(), CoreError> {
        if !self.backlog.is_empty() {
            self.take_backlog();
        }
        self.stats.enters.add(1);
        self.ready = false;

        let inline = std::mem::take(&mut self.inline);
        let timeout = timeout.map(|timeout| if inline > 0 { timeout.min(INLINE_WAIT) } else { timeout });
        let io = match &mut self.driver {
            Driver::IoUring(io) => io,
            Driver::Epoll(epoll) => {
                let entered = epoll.enter((want + inline) as usize, timeout.unwrap_or_default());
                return entered.map_err(CoreError::RingEnter);
            }
        };

        let queued = io.submission().len() as u32;
        let submitter = io.submitter();
        let entered = match timeout {
            // SAFETY: no argument is passed; the flags ask for nothing but completions.
            None => unsafe {
                submitter.enter::<libc::sigset_t>(queued, want, EnterFlags::GETEVENTS.bits(), None)
            },
            Some(timeout) => {
                let ts = Timespec::from(timeout);
                let args = SubmitArgs::new().timespec(&ts);
                let want = want + inline;
                let flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
                // SAFETY: `args` and the timespec it points to outlive the call; EXT_ARG says what it is.
                unsafe { submitter.enter(queued, want, flags.bits(), Some(&args)) }
            }
        };

        let Err(error) = entered else { return Ok(()) };
        match error.raw_os_error() {
            // Time is up, a signal came, or the kernel wants completions reaped first.
            Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY) => Ok(()),
            _ => Err(CoreError::RingEnter(error)),
        }
    }

    /// Moves up to `max` completions into `out`.
    pub(crate) fn reap(&mut self, out: &mut Vec<Completion>, max: usize) {
        let mut take = |user_data: u64, result: i32, flags: u32| {
            let class = Class::from_user_data(user_data);
            let has_ended = match class {
                Class::ZeroCopy => !cqueue::notif(flags),
                _ => !cqueue::more(flags),
            };
            if has_ended {
                self.outstanding = self.outstanding.saturating_sub(1);
            }
            out.push(Completion { class, data: user_data & DATA_MASK, result, flags });
        };

        match &mut self.driver {
            Driver::IoUring(io) => {
                for entry in io.completion().take(max) {
                    take(entry.user_data(), entry.result(), entry.flags());
                }
            }
            Driver::Epoll(epoll) => {
                for outcome in std::iter::from_fn(|| epoll.reap()).take(max) {
                    take(outcome.user_data, outcome.result, outcome.flags);
                }
            }
        }
    }

    /// Cancels everything and waits until the kernel has let go of all memory. False when it has not
    /// after `DRAIN_MS`: the memory must then never be freed.
    pub(crate) fn drain(&mut self) -> bool {
        let cancel = io_uring::opcode::AsyncCancel2::new(io_uring::types::CancelBuilder::any()).build();
        // SAFETY: a cancellation points to no memory.
        unsafe { self.push(cancel, Class::None, 0) };

        let until = super::clock::mono().plus_ms(DRAIN_MS);
        let mut reaped = Vec::new();
        while self.outstanding > 0 {
            if self.enter(1, Some(DRAIN_STEP)).is_err() {
                return false;
            }
            self.reap(&mut reaped, usize::MAX);
            reaped.clear();
            if super::clock::mono() > until {
                return false;
            }
        }

        self.unregister_files();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives up CAP_IPC_LOCK for this thread alone: the kernel then counts what its rings lock.
    fn be_limited() {
        const VERSION_3: u32 = 0x2008_0522;
        const IPC_LOCK: u32 = 14;
        let header = [VERSION_3, 0];
        // Effective, permitted, inheritable, for capabilities 0 to 31 and then for 32 to 63.
        let mut sets = [0u32; 6];
        // SAFETY: both arrays have the sizes that version 3 of the call takes, and live until it returns.
        unsafe {
            assert_eq!(libc::syscall(libc::SYS_capget, header.as_ptr(), sets.as_mut_ptr()), 0);
            sets[0] &= !(1 << IPC_LOCK);
            assert_eq!(libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()), 0);
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "capabilities are a thread's")]
    fn buffers_beyond_the_limit_on_locked_memory_stay_unregistered_and_leave_room_for_other_rings() {
        const LIMIT_BYTES: u64 = 8 << 20;
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: reads into, and sets from, a live value. Lowered at most, which threads with the capability ignore.
        unsafe {
            assert_eq!(libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit), 0);
            limit.rlim_cur = limit.rlim_cur.min(LIMIT_BYTES);
            assert_eq!(libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit), 0);
        }
        let limited = std::thread::spawn(|| {
            be_limited();
            let (stats, kind) = (Arc::<CoreStats>::default(), RingKind::default());
            let arena = Arena::new(4 * LIMIT_BYTES as usize).unwrap();
            let mut ring = Ring::new(64, kind, stats.clone()).unwrap();
            ring.register_arena(&arena, usize::MAX);
            assert_eq!(stats.arena_registered_bytes.get(), 0);
            assert!(!ring.is_registered(arena.region().0, 1));
            Ring::new(64, kind, stats).unwrap();
        });
        limited.join().unwrap();
    }
}
