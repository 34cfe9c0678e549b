//! What stands in for io_uring where the kernel refuses it. It takes the same submissions and gives the same completions, so nothing
//! above `ring` exists twice.
//!
//! A submission for a socket is attempted without blocking, and again whenever epoll reports the socket ready. One for a disk goes to
//! that disk's threads (`workers`). A long send may complete in parts, which the transport has to expect from io_uring, too.
//!
//! # Invariants
//!
//! - Each submission gets exactly one outcome, and nothing touches its memory afterwards.
//! - A descriptor with waiting submissions is armed for all their events, or has an event that has not been taken.
//! - Descriptors are armed for one event at a time, since they are closed and passed on without notice. An event is therefore only a
//!   reason for an attempt.

mod poller;
mod submission;
mod workers;

use self::poller::Poller;
use self::submission::{Outcome, Submission, Target};
use self::workers::Workers;
use hashbrown::HashMap;
use io_uring::squeue;
use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::time::Duration;

/// Events that epoll reports without being asked, and that end every wait.
const FAILURES: u32 = (libc::EPOLLERR | libc::EPOLLHUP) as u32;

/// One core's submissions and completions, without io_uring.
pub(super) struct EpollRing {
    poller: Poller,
    workers: Workers,
    /// Submissions that `enter` has not seen yet.
    queued: Vec<Submission>,
    queued_for_disks: Vec<Submission>,
    /// An entry stays when its list is empty, for the next wait. The limit on open files bounds their number.
    waiting: HashMap<RawFd, Vec<Submission>, BuildHasherDefault<DefaultHasher>>,
    completed: VecDeque<Outcome>,
}

impl EpollRing {
    pub(super) fn new() -> io::Result<Self> {
        let poller = Poller::new()?;
        let workers = Workers::new()?;
        poller.watch(workers.eventfd(), (libc::EPOLLIN | libc::EPOLLET) as u32)?;

        Ok(Self {
            poller,
            workers,
            queued: Vec::new(),
            queued_for_disks: Vec::new(),
            waiting: HashMap::default(),
            completed: VecDeque::new(),
        })
    }

    /// It is readable when `enter` would make completions, or when a descriptor that was given to `include` is.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.poller.descriptor()
    }

    /// Makes `descriptor` readable while `fd` is.
    pub(super) fn include(&self, fd: RawFd) -> io::Result<()> {
        self.poller.watch(fd, libc::EPOLLIN as u32)
    }

    /// # Safety
    /// Everything that the entry points to stays valid until its outcome has been reaped.
    pub(super) unsafe fn push(&mut self, entry: squeue::Entry, is_for_disk: bool) {
        let queue = if is_for_disk { &mut self.queued_for_disks } else { &mut self.queued };
        queue.push(Submission::of(entry));
    }

    pub(super) fn queued(&self) -> usize {
        self.queued.len() + self.queued_for_disks.len()
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.completed.is_empty()
    }

    /// Whether `enter` would probably make completions. Unlike io_uring's answer, this one takes a system call.
    pub(super) fn has_events(&mut self) -> bool {
        // `enter` meets an error again, and reports it.
        self.poller.wait(Duration::ZERO).is_err() || self.poller.has_events()
    }

    /// Starts what is queued, and continues with what is ready. With fewer than `want` completions it waits once, for at most `timeout`.
    pub(super) fn enter(&mut self, want: usize, timeout: Duration) -> io::Result<()> {
        self.start_queued();

        let has_enough = self.completed.len() >= want;
        self.poller.wait(if has_enough { Duration::ZERO } else { timeout })?;

        while let Some((fd, events)) = self.poller.next_event() {
            if fd == self.workers.eventfd() {
                self.workers.take_finished(&mut self.completed);
            } else {
                self.resume(fd, events);
            }
        }
        Ok(())
    }

    pub(super) fn reap(&mut self) -> Option<Outcome> {
        self.completed.pop_front()
    }

    fn start_queued(&mut self) {
        self.workers.start(&self.queued_for_disks);
        self.queued_for_disks.clear();

        let mut queued = std::mem::take(&mut self.queued);
        for submission in queued.drain(..) {
            self.start(submission);
        }
        self.queued = queued;
    }

    fn start(&mut self, submission: Submission) {
        if let Some(target) = submission.cancels() {
            self.cancel(target);
            return self.completed.push_back(submission.complete(0));
        }

        if !submission.waits_first()
            && let Some(outcome) = submission.attempt()
        {
            return self.completed.push_back(outcome);
        }

        let waiting = self.waiting.entry(submission.fd).or_default();
        waiting.push(submission);
        arm(&self.poller, waiting, &mut self.completed);
    }

    /// Attempts the submissions that wait for these events.
    fn resume(&mut self, fd: RawFd, events: u32) {
        let Some(waiting) = self.waiting.get_mut(&fd) else { return };

        waiting.retain(|submission| {
            let is_ready = events & (submission.interest() | FAILURES) != 0;
            let outcome = if is_ready { submission.attempt() } else { None };
            self.completed.extend(outcome);
            outcome.is_none()
        });
        arm(&self.poller, waiting, &mut self.completed);
    }

    fn cancel(&mut self, target: Target) {
        for waiting in self.waiting.values_mut() {
            let cancelled = waiting.extract_if(.., |submission| target.matches(submission));
            self.completed.extend(cancelled.map(|submission| submission.complete(-libc::ECANCELED)));
        }
        self.workers.cancel(target, &mut self.completed);
    }
}

/// Asks for the next event that the submissions of one descriptor wait for. They fail if the kernel refuses that.
fn arm(poller: &Poller, waiting: &mut Vec<Submission>, completed: &mut VecDeque<Outcome>) {
    let Some(first) = waiting.first() else { return };
    let events = waiting.iter().fold(libc::EPOLLONESHOT as u32, |events, one| events | one.interest());

    if let Err(error) = poller.watch(first.fd, events) {
        let result = -error.raw_os_error().unwrap_or(libc::EIO);
        completed.extend(waiting.drain(..).map(|submission| submission.complete(result)));
    }
}
