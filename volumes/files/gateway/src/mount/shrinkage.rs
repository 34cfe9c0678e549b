//! Keeps a read through the page cache from returning zeroes while another host truncates the file.
//!
//! FUSE has no notification that lowers a size. The kernel pads a short read with zeroes and takes its end for the new size, but
//! only if no attributes, notification or other short read have *overtaken* it since it made the request. Otherwise it keeps the
//! old size, and the zeroes count as data. So when a read finds less than the kernel may expect, the file *settles*:
//!
//! - Attributes, notifications and the answers to changes are held back.
//! - The short reads take turns, the lowest first, each after a pause in which the kernel takes in what it was sent.
//! - A read-ahead is refused, since it dates from before the pause. No program sees that error: the kernel reads the page again.
//! - The pages of refused reads are dropped before attributes pass again, so that the next reader begins with a read-ahead, too.
//! - Any other read past the end that may have been overtaken is refused as well. If a program waits for it, that gets `EINTR`.

use super::env::{MountEnv, RunnableThread};
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

/// A reply takes effect only when its thread runs again. So a pause lasts at least this long, and until no reader waits for a CPU.
const PAUSE_MS: u64 = 30;
/// A thread that has had a CPU for this long during a pause has taken its reply, and is simply computing.
const COMPUTING_MS_MIN: u64 = 100;
/// Every pause ends this long after the last short read.
const SCHEDULING_WAIT_MS_MAX: u64 = 30_000;
/// Threads are looked at one by one, and one may wake another in between.
const IDLE_POLLS_MIN: u32 = 3;
const POLL_MS: u64 = 5;
/// How many of the threads that have last used a file are waited for.
const READERS_MAX: usize = 256;

/// A read of pages that is in flight.
pub struct PageRead {
    offset: u64,
    /// The file does not settle before this read is answered.
    is_guarded: Cell<bool>,
    may_be_overtaken: Cell<bool>,
}

impl PageRead {
    pub fn may_be_overtaken(&self) -> bool {
        self.may_be_overtaken.get()
    }
}

struct Pause {
    next_poll: Mono,
    idle_polls: u32,
    /// The CPU time of each thread when it was first seen runnable.
    first_cpu_ms: BTreeMap<u32, u64>,
}

impl Pause {
    fn awaits(&mut self, threads: &[RunnableThread]) -> bool {
        let mut is_any_waiting = false;
        for thread in threads {
            let first_cpu_ms = *self.first_cpu_ms.entry(thread.id).or_insert(thread.cpu_ms);
            is_any_waiting |= thread.cpu_ms < first_cpu_ms + COMPUTING_MS_MIN;
        }
        is_any_waiting
    }
}

#[derive(Default)]
pub struct Shrinkage {
    /// A size from before a truncation that the kernel may still have, or 0.
    pub former_size: Cell<u64>,
    /// How many refused reads have pages that are still to be dropped.
    pub refusals: Cell<u32>,
    /// Nothing has overtaken a read that arrives now and begins here or later, or else the kernel's size ends before it.
    trusted_from: Cell<Option<u64>>,
    reads: RefCell<Vec<Weak<PageRead>>>,
    readers: RefCell<Vec<u32>>,
    pause: RefCell<Option<Pause>>,
    last_short_read: Cell<Mono>,
}

impl Shrinkage {
    /// Notes a thread that asks for pages or attributes.
    pub fn note_reader(&self, thread: u32) {
        let mut readers = self.readers.borrow_mut();
        readers.retain(|reader| *reader != thread);
        readers.insert(0, thread);
        readers.truncate(READERS_MAX);
    }

    /// The read counts until the result is dropped. The kernel's size is at least `size_floor`.
    pub fn begin_read(&self, offset: u64, size_floor: u64, is_guarded: bool) -> Rc<PageRead> {
        let is_trusted = is_guarded && self.trusted_from.get().is_some_and(|first| first <= offset);
        // A reader can also ask for a page below which the kernel's size has just dropped. It gets none of that page.
        let is_within_size = offset < size_floor || self.refusals.get() > 0;
        let may_be_overtaken = Cell::new(is_within_size && !is_trusted);
        let read = Rc::new(PageRead { offset, is_guarded: is_guarded.into(), may_be_overtaken });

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

    /// Notes that the kernel takes the end of this read for the size. That overtakes only the reads before it, and none is in flight.
    pub fn note_short_reply(&self, read: &PageRead) {
        if read.may_be_overtaken() {
            return;
        }

        self.trusted_from.set(Some(read.offset));
        for later in self.reads.borrow().iter().filter_map(Weak::upgrade) {
            later.may_be_overtaken.set(false);
        }
    }

    pub fn last_short_read(&self) -> Mono {
        self.last_short_read.get()
    }

    fn has_read(&self, matches: impl Fn(&PageRead) -> bool) -> bool {
        self.reads.borrow().iter().filter_map(Weak::upgrade).any(|read| matches(&read))
    }

    fn begin_pause(&self, now: Mono) {
        let pause = Pause { next_poll: now.plus_ms(PAUSE_MS), idle_polls: 0, first_cpu_ms: BTreeMap::new() };
        self.pause.replace(Some(pause));
    }

    /// Returns whether a pause still lasts.
    fn poll_pause(&self, env: &impl MountEnv) -> bool {
        let mut slot = self.pause.borrow_mut();
        let Some(pause) = slot.as_mut() else { return false };
        let now = env.now();
        if now < pause.next_poll {
            return true;
        }

        let may_wait = now < self.last_short_read.get().plus_ms(SCHEDULING_WAIT_MS_MAX);
        let is_busy = may_wait && pause.awaits(&env.runnable_threads(&self.readers.borrow()));
        pause.idle_polls = if is_busy { 0 } else { pause.idle_polls + 1 };
        pause.next_poll = now.plus_ms(POLL_MS);

        if !may_wait || pause.idle_polls >= IDLE_POLLS_MIN {
            *slot = None;
        }
        slot.is_some()
    }

    pub fn is_settling(&self, env: &impl MountEnv) -> bool {
        self.has_read(|read| read.is_guarded.get()) || self.poll_pause(env)
    }

    /// Waits until the kernel may be sent something that overtakes reads.
    pub async fn wait_until_settled(&self, env: &impl MountEnv) {
        while self.is_settling(env) {
            env.sleep(POLL_MS).await;
        }

        self.trusted_from.set(None);
    }

    /// The same for attributes, which also let a reader continue.
    pub async fn wait_until_clean(&self, env: &impl MountEnv) {
        self.wait_until_settled(env).await;
        while self.refusals.get() > 0 {
            env.sleep(POLL_MS).await;
            self.wait_until_settled(env).await;
        }
    }

    /// Waits until a short read may be answered or refused. Nothing may be awaited between this and the reply.
    pub async fn wait_for_turn(&self, env: &impl MountEnv, read: &PageRead) {
        self.last_short_read.set(env.now());
        read.is_guarded.set(true);
        self.begin_pause(env.now());

        while self.has_read(|other| other.offset < read.offset) || self.poll_pause(env) {
            env.sleep(POLL_MS).await;
        }

        self.trusted_from.set(Some(0));
        self.begin_pause(env.now());
    }
}
