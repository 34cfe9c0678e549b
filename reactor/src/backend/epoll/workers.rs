//! The threads that wait for a core's disks, with ordinary blocking calls.
//!
//! # Invariants
//!
//! - Each disk has threads of its own, so a drive that hangs holds up neither the loop nor another drive.
//! - While a job is queued and a further thread may run, one is on its way to the queue. That one rouses the next, so a batch that a
//!   single thread finishes at once costs a single wake-up.
//! - A disk's descriptor stays open for as long as its core, so its number identifies it.

use super::submission::{Outcome, Submission, Target};
use crate::backend::eventfd;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// The threads of one disk on one core, and so the most operations that the drive gets from that core at once.
const THREADS_MAX: usize = 16;
/// A thread makes system calls and little else.
const STACK_BYTES: usize = 128 << 10;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where all threads of a core leave their results.
struct Finished {
    outcomes: Mutex<Vec<Outcome>>,
    /// It is signalled for the first outcome in an empty list.
    eventfd: OwnedFd,
}

impl Finished {
    fn push(&self, outcome: Outcome) {
        let mut outcomes = lock(&self.outcomes);
        let was_empty = outcomes.is_empty();
        outcomes.push(outcome);
        drop(outcomes);

        if was_empty {
            eventfd::signal(&self.eventfd);
        }
    }
}

#[derive(Default)]
struct PoolState {
    jobs: VecDeque<Submission>,
    threads: Vec<JoinHandle<()>>,
    /// Threads that wait for `Pool::roused`.
    idle: usize,
    /// Threads that are in a call to the drive.
    busy: usize,
    /// A thread has been started or notified, and has not reached the queue yet.
    is_rousing: bool,
    is_closed: bool,
}

/// The threads of one disk.
struct Pool {
    disk: RawFd,
    state: Mutex<PoolState>,
    roused: Condvar,
    finished: Arc<Finished>,
}

impl Pool {
    /// Has a further thread go to the queue if it is needed. It unlocks the state first, which that thread wants.
    fn rouse(self: &Arc<Self>, mut state: MutexGuard<'_, PoolState>) {
        if state.jobs.is_empty() || state.is_rousing {
            return;
        }

        if state.idle > 0 {
            state.is_rousing = true;
            drop(state);
            self.roused.notify_one();
        } else if state.threads.len() < THREADS_MAX {
            self.add_thread(&mut state);
        }
    }

    #[allow(clippy::disallowed_methods, reason = "without io_uring, only threads can wait for a drive")]
    fn add_thread(self: &Arc<Self>, state: &mut PoolState) {
        let pool = self.clone();
        let builder = std::thread::Builder::new().name("disk".to_owned()).stack_size(STACK_BYTES);

        match builder.spawn(move || pool.work()) {
            Ok(thread) => {
                state.threads.push(thread);
                state.is_rousing = true;
            }
            // The core submits them again after a pause, until its timeout for the disk.
            Err(_) if state.threads.is_empty() => {
                state.jobs.drain(..).for_each(|job| self.finished.push(job.complete(-libc::EAGAIN)));
            }
            // The threads that exist will do the jobs.
            Err(_) => {}
        }
    }

    fn work(self: Arc<Self>) {
        leave_pinned_cpu();
        keep_only_descriptors([self.disk, self.finished.eventfd.as_raw_fd()]);

        let mut state = lock(&self.state);
        state.is_rousing = false;
        while !state.is_closed {
            let Some(job) = state.jobs.pop_front() else {
                state.idle += 1;
                state = self.roused.wait(state).unwrap_or_else(PoisonError::into_inner);
                state.idle -= 1;
                state.is_rousing = false;
                continue;
            };

            state.busy += 1;
            self.rouse(state);
            let outcome = job.run_blocking();

            // Whoever has the last outcome must find no thread busy.
            lock(&self.state).busy -= 1;
            self.finished.push(outcome);
            state = lock(&self.state);
        }
    }

    /// Ends the threads. It waits for them, as they keep the disk open, unless one is in a call that may never return.
    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let threads = std::mem::take(&mut state.threads);
        let may_hang = state.busy > 0;
        drop(state);

        self.roused.notify_all();
        if !may_hang {
            // A panic has been reported by the thread itself.
            threads.into_iter().for_each(|thread| drop(thread.join()));
        }
    }
}

/// A thread inherits its core's CPU, where the core may be polling. It takes those of the process instead.
fn leave_pinned_cpu() {
    const SET_BYTES: usize = size_of::<libc::cpu_set_t>();

    // SAFETY: cpu_set_t is plain data, and both calls get a live one with its size. If they fail, the thread stays where it is.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), SET_BYTES, &raw mut cpus) == 0 {
            libc::sched_setaffinity(0, SET_BYTES, &raw const cpus);
        }
    }
}

/// Gives the thread a table of descriptors of its own, with only these. A thread that waits for a hung drive outlives its process. With
/// the shared table it would keep the ports and all other disks from the next process.
fn keep_only_descriptors(mut kept: [RawFd; 2]) {
    let close = |first: RawFd, last: u32| {
        // SAFETY: only this thread's copies are closed, and it uses none of them. A kernel without the call changes nothing.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) };
    };

    kept.sort_unstable();
    let [low, high] = kept;
    close(high + 1, u32::MAX);
    for (first, end) in [(0, low), (low + 1, high)] {
        if first < end {
            close(first, end.unsigned_abs() - 1);
        }
    }
}

/// The threads of all disks of a core.
pub(super) struct Workers {
    pools: Vec<Arc<Pool>>,
    finished: Arc<Finished>,
}

impl Workers {
    pub(super) fn new() -> io::Result<Self> {
        let eventfd = eventfd::create(0, libc::EFD_NONBLOCK)?;
        Ok(Self { pools: Vec::new(), finished: Arc::new(Finished { outcomes: Mutex::default(), eventfd }) })
    }

    /// It is signalled when `take_finished` has something new. Nobody reads it, so it has to be watched for edges.
    pub(super) fn eventfd(&self) -> RawFd {
        self.finished.eventfd.as_raw_fd()
    }

    /// Hands jobs to their disks' threads.
    pub(super) fn start(&mut self, jobs: &[Submission]) {
        for batch in jobs.chunk_by(|one, next| one.fd == next.fd) {
            let pool = self.pool_of(batch[0].fd);
            let mut state = lock(&pool.state);
            state.jobs.extend(batch);
            pool.rouse(state);
        }
    }

    fn pool_of(&mut self, disk: RawFd) -> &Arc<Pool> {
        let index = self.pools.iter().position(|pool| pool.disk == disk).unwrap_or_else(|| {
            let finished = self.finished.clone();
            self.pools.push(Arc::new(Pool {
                disk,
                state: Mutex::default(),
                roused: Condvar::new(),
                finished,
            }));
            self.pools.len() - 1
        });
        &self.pools[index]
    }

    pub(super) fn take_finished(&self, out: &mut VecDeque<Outcome>) {
        out.extend(lock(&self.finished.outcomes).drain(..));
    }

    /// Cancels the jobs that no thread has begun.
    pub(super) fn cancel(&self, target: Target, out: &mut VecDeque<Outcome>) {
        for pool in &self.pools {
            lock(&pool.state).jobs.retain(|job| {
                let is_cancelled = target.matches(job);
                if is_cancelled {
                    out.push_back(job.complete(-libc::ECANCELED));
                }
                !is_cancelled
            });
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.pools.iter().for_each(|pool| pool.close());
    }
}
