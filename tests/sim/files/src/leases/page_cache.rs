//! A model of what Linux caches of a FUSE file: its attributes and its pages.

use super::clock::Clock;
use files_gateway::mount::Notification;
use files_protocol::{Attr, Time};
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

pub const PAGE_BYTES: u64 = 16;
pub const ALL_PAGES: Range<u64> = 0..u64::MAX;

#[derive(Clone, PartialEq, Eq)]
pub enum Page {
    /// A read or a write-back is in flight.
    Locked,
    /// Whoever needs the page reads it alone, and gets the error of that.
    NotUptodate,
    Clean(Vec<u8>),
    Dirty(Vec<u8>),
}

#[derive(Default)]
pub struct CachedInode {
    pub size: Cell<u64>,
    mtime: Cell<Time>,
    pub attr_until: Cell<Mono>,
    /// A reply changes no attribute if this has risen since its request was made.
    pub attr_version: Cell<u64>,
    pub pages: RefCell<BTreeMap<u64, Page>>,
    /// The kernel makes one change at a time in a directory.
    pub is_changing: Cell<bool>,
    /// An invalidation waits for a dirty page.
    pub needs_write_back: Cell<bool>,
}

impl CachedInode {
    pub fn page(&self, index: u64) -> Option<Page> {
        self.pages.borrow().get(&index).cloned()
    }

    pub fn set_page(&self, index: u64, page: Page) {
        self.pages.borrow_mut().insert(index, page);
    }

    fn set_size(&self, size: u64) {
        self.attr_version.update(|version| version + 1);
        self.size.set(size);
    }

    pub fn invalidate_attr(&self) {
        self.note_written(0);
    }

    pub fn note_written(&self, end: u64) {
        self.set_size(self.size.get().max(end));
        self.attr_until.set(Mono(0));
    }

    pub async fn take_attr(&self, clock: &Clock, version: u64, attr: &Attr, until: Mono) {
        if version < self.attr_version.get() {
            return;
        }

        let has_changed = self.mtime.replace(attr.mtime) != attr.mtime || self.size.get() != attr.size;
        self.set_size(attr.size);
        self.attr_until.set(until);
        if has_changed {
            self.invalidate_pages(clock, ALL_PAGES).await;
        }
    }

    /// A short reply is padded with zeroes, and stands for the end of the file.
    pub fn end_read(&self, pages: Range<u64>, version: u64, reply: Option<&[u8]>) {
        let Some(bytes) = reply else {
            return pages.for_each(|index| self.set_page(index, Page::NotUptodate));
        };

        let end = pages.start * PAGE_BYTES + bytes.len() as u64;
        if end < self.size.get().min(pages.end * PAGE_BYTES) && version == self.attr_version.get() {
            self.set_size(end);
        }

        let mut padded = bytes.iter().copied().chain(std::iter::repeat(0));
        for index in pages {
            self.set_page(index, Page::Clean(padded.by_ref().take(PAGE_BYTES as usize).collect()));
        }
    }

    pub async fn invalidate_pages(&self, clock: &Clock, pages: Range<u64>) {
        let indexes = Vec::from_iter(self.pages.borrow().range(pages).map(|(index, _)| *index));
        for index in indexes {
            while let Some(page @ (Page::Locked | Page::Dirty(_))) = self.page(index) {
                self.needs_write_back.set(page != Page::Locked);
                clock.sleep(1).await;
            }
            self.pages.borrow_mut().remove(&index);
        }
    }

    pub async fn notify(&self, clock: &Clock, notification: Notification) {
        clock.preempt().await;
        self.invalidate_attr();
        clock.preempt_if_overloaded().await;

        let pages = match notification {
            Notification::InvalidateAll => ALL_PAGES,
            Notification::InvalidateRange { offset, len } => {
                offset / PAGE_BYTES..(offset + u64::from(len)).div_ceil(PAGE_BYTES)
            }
            Notification::Extend { last_offset, .. } => {
                self.note_written(last_offset + 1);
                last_offset / PAGE_BYTES..u64::MAX
            }
        };
        self.invalidate_pages(clock, pages).await;
    }
}
