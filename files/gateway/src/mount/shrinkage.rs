//! Keeps a read through the page cache from returning zeroes while another host truncates the file.
//!
//! FUSE has no notification that lowers a size. The kernel pads a short read with zeroes and takes its end for the new size, but
//! only if no attributes, notification or other short read have reached the inode since it made the request. Otherwise it keeps the
//! old size, and the zeroes count as data. So when a read finds less than the kernel may expect, the file *settles*:
//!
//! - Attributes, notifications and the answers to writes are held back.
//! - The short reads are answered one at a time, the lowest first, each after a pause in which the kernel takes in what it was sent.
//! - A read-ahead is refused, since it dates from before the pause. No program sees that error: the kernel reads the page again.

use super::env::MountEnv;
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

/// A reply takes effect only when its thread runs again. So a pause lasts at least this long, and until no reader waits for a CPU.
const PAUSE_MS: u64 = 30;
/// How often a short read polls threads that stay runnable. They may simply be computing. That takes 2 s, and longer on an
/// overloaded host, where the mount waits for a CPU as they do.
const POLLS_MAX: u32 = 400;
/// A pause that nobody polls ends this long after its short read.
const SCHEDULING_WAIT_MS_MAX: u64 = 30_000;
/// Threads are looked at one by one, and one may wake another in between.
const IDLE_POLLS_MIN: u32 = 3;
const POLL_MS: u64 = 5;
/// How many of the threads that have last used a file are waited for.
const READERS_MAX: usize = 32;

/// A read of pages that is in flight.
pub struct PageRead {
    offset: u64,
    /// The file does not settle before this read is answered.
    is_guarded: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Pause {
    next_poll: Mono,
    idle_polls: u32,
}

#[derive(Default)]
pub struct Shrinkage {
    /// A size from before a truncation that the kernel may still have, or 0.
    pub former_size: Cell<u64>,
    reads: RefCell<Vec<Weak<PageRead>>>,
    readers: RefCell<Vec<u32>>,
    pause: Cell<Option<Pause>>,
    last_short_read: Cell<Mono>,
    polls_left: Cell<u32>,
}

impl Shrinkage {
    /// Notes a thread that asks for pages or attributes.
    pub fn note_reader(&self, thread: u32) {
        let mut readers = self.readers.borrow_mut();
        readers.retain(|reader| *reader != thread);
        readers.insert(0, thread);
        readers.truncate(READERS_MAX);
    }

    /// The read counts until the result is dropped.
    pub fn begin_read(&self, offset: u64, is_guarded: bool) -> Rc<PageRead> {
        let read = Rc::new(PageRead { offset, is_guarded: is_guarded.into() });
        let mut reads = self.reads.borrow_mut();
        reads.retain(|read| read.strong_count() > 0);
        reads.push(Rc::downgrade(&read));
        read
    }

    /// This precedes the reply. The thread of a guarded read may be on its way to the new end, page by page.
    pub fn end_read(&self, read: &PageRead, now: Mono) {
        if read.is_guarded.get() {
            self.begin_pause(now);
        }
    }

    fn has_read(&self, matches: impl Fn(&PageRead) -> bool) -> bool {
        self.reads.borrow().iter().filter_map(Weak::upgrade).any(|read| matches(&read))
    }

    fn begin_pause(&self, now: Mono) {
        self.pause.set(Some(Pause { next_poll: now.plus_ms(PAUSE_MS), idle_polls: 0 }));
    }

    /// Returns whether a pause still lasts.
    fn poll_pause(&self, env: &impl MountEnv) -> bool {
        let Some(pause) = self.pause.get() else { return false };
        let now = env.now();
        if now < pause.next_poll {
            return true;
        }

        self.polls_left.update(|polls| polls.saturating_sub(1));
        let is_recent = now < self.last_short_read.get().plus_ms(SCHEDULING_WAIT_MS_MAX);

        let may_wait = is_recent && self.polls_left.get() > 0;
        let is_busy = may_wait && env.is_any_runnable(&self.readers.borrow());
        let idle_polls = if is_busy { 0 } else { pause.idle_polls + 1 };

        let lasts = may_wait && idle_polls < IDLE_POLLS_MIN;
        self.pause.set(lasts.then_some(Pause { next_poll: now.plus_ms(POLL_MS), idle_polls }));
        lasts
    }

    pub fn is_settling(&self, env: &impl MountEnv) -> bool {
        self.has_read(|read| read.is_guarded.get()) || self.poll_pause(env)
    }

    pub async fn wait_until_settled(&self, env: &impl MountEnv) {
        while self.is_settling(env) {
            env.sleep(POLL_MS).await;
        }
    }

    /// Waits until a short read may be answered or refused. Nothing may be awaited between this and the reply.
    pub async fn wait_for_turn(&self, env: &impl MountEnv, read: &PageRead) {
        self.last_short_read.set(env.now());
        self.polls_left.set(POLLS_MAX);
        read.is_guarded.set(true);
        self.begin_pause(env.now());

        while self.has_read(|other| other.offset < read.offset) || self.poll_pause(env) {
            env.sleep(POLL_MS).await;
        }
        self.begin_pause(env.now());
    }
}
