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

/// A reply takes effect only when its thread runs again.
const PAUSE_MS: u64 = 50;
const POLL_MS: u64 = 5;

/// A read of pages that is in flight.
pub struct PageRead {
    offset: u64,
    is_short: Cell<bool>,
}

#[derive(Default)]
pub struct Shrinkage {
    /// A size from before a truncation that the kernel may still have, or 0.
    pub former_size: Cell<u64>,
    reads: RefCell<Vec<Weak<PageRead>>>,
    paused_until: Cell<Mono>,
}

impl Shrinkage {
    /// The read counts until the result is dropped.
    pub fn begin_read(&self, offset: u64) -> Rc<PageRead> {
        let read = Rc::new(PageRead { offset, is_short: Cell::new(false) });
        let mut reads = self.reads.borrow_mut();
        reads.retain(|read| read.strong_count() > 0);
        reads.push(Rc::downgrade(&read));
        read
    }

    fn has_read(&self, matches: impl Fn(&PageRead) -> bool) -> bool {
        self.reads.borrow().iter().filter_map(Weak::upgrade).any(|read| matches(&read))
    }

    pub fn is_settling(&self, now: Mono) -> bool {
        now < self.paused_until.get() || self.has_read(|read| read.is_short.get())
    }

    pub async fn wait_until_settled(&self, env: &impl MountEnv) {
        while self.is_settling(env.now()) {
            env.sleep(POLL_MS).await;
        }
    }

    pub fn pause(&self, now: Mono) {
        self.paused_until.set(now.plus_ms(PAUSE_MS));
    }

    /// Waits until a short read may be answered or refused. Nothing may be awaited between this and the reply.
    pub async fn wait_for_turn(&self, env: &impl MountEnv, read: &PageRead) {
        read.is_short.set(true);
        self.pause(env.now());

        while env.now() < self.paused_until.get() || self.has_read(|other| other.offset < read.offset) {
            env.sleep(POLL_MS).await;
        }
        self.pause(env.now());
    }
}
