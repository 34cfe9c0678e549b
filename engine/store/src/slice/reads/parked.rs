//! Reads that wait: for a commit, or for their object's page.
//!
//! Each hangs on what it waits for, so that an event costs what it sets going and not what continues waiting.

use std::collections::VecDeque;

use hashbrown::HashTable;
use reactor::Env;
use reactor::invariant::OrBug;

use crate::mix::mix;
use crate::slice::store::SliceStore;
use crate::types::{READS_MAX, StoreError};

/// What a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Awaited {
    /// This commit must be durable.
    Commit(u64),
    /// This page is being read.
    Page(u32),
}

/// A read that waits for a commit.
struct CommitWaiter {
    commit: u64,
    read: u32,
}

/// A page that is being read, with the first and the last read that wait for it.
struct PageLoad {
    page: u32,
    first: Option<u32>,
    last: Option<u32>,
}

/// The ids of waiting reads, by what they wait for.
#[derive(Default)]
pub(crate) struct Parked {
    commits: VecDeque<CommitWaiter>,
    /// The last commit that was durable when `commits` was gone through.
    durable: u64,
    pages: HashTable<PageLoad>,
    /// By read, the next one that waits for the same page.
    next: Vec<Option<u32>>,
}

impl Parked {
    pub(crate) fn is_loading(&self, page: u32) -> bool {
        self.pages.find(mix(page.into()), |load| load.page == page).is_some()
    }

    pub(crate) fn begin_loading(&mut self, page: u32) {
        let load = PageLoad { page, first: None, last: None };
        self.pages.insert_unique(mix(page.into()), load, |other| mix(other.page.into()));
    }

    /// Returns the first read that has waited for the page.
    fn end_loading(&mut self, page: u32) -> Option<u32> {
        let (load, _) =
            self.pages.find_entry(mix(page.into()), |load| load.page == page).ok().or_bug()?.remove();
        load.first
    }

    pub(crate) fn park(&mut self, read: u32, awaited: Awaited) {
        let page = match awaited {
            Awaited::Commit(commit) => return self.commits.push_back(CommitWaiter { commit, read }),
            Awaited::Page(page) => page,
        };

        let Some(load) = self.pages.find_mut(mix(page.into()), |load| load.page == page).or_bug() else {
            return;
        };

        self.next.resize(READS_MAX, None);
        match load.last.replace(read) {
            Some(last) => self.next[last as usize] = Some(read),
            None => load.first = Some(read),
        }
    }

    /// Unlinks a read that has waited for a page, and returns the next one.
    fn take_next(&mut self, read: u32) -> Option<u32> {
        self.next.get_mut(read as usize).or_bug()?.take()
    }

    /// How many waiters have to be gone through with `rotate`, now that this commit is durable.
    #[inline]
    fn advance(&mut self, durable: u64) -> usize {
        if self.durable == durable {
            return 0;
        }
        self.durable = durable;
        self.commits.len()
    }

    /// Takes the first waiter if its commit is durable, and else puts it last.
    fn rotate(&mut self) -> Option<u32> {
        let waiter = self.commits.pop_front()?;
        if waiter.commit <= self.durable {
            return Some(waiter.read);
        }
        self.commits.push_back(waiter);
        None
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl SliceStore {
    /// Resumes the reads whose commits have become durable.
    pub(crate) fn resume_parked(&mut self, env: &mut dyn Env) {
        // In a store that has failed no read waits any longer.
        let durable = if self.lifecycle.is_running() { self.log.durable() } else { u64::MAX };
        for _ in 0..self.reads.parked.advance(durable) {
            if let Some(id) = self.reads.parked.rotate() {
                self.advance_read(env, id);
            }
        }

        self.submit_parts(env);
    }

    /// Resumes the reads that have waited for a page, or fails them with it.
    pub(crate) fn resume_page(&mut self, env: &mut dyn Env, page: u32, result: Result<(), StoreError>) {
        let mut next = self.reads.parked.end_loading(page);
        while let Some(id) = next {
            next = self.reads.parked.take_next(id);
            match result {
                Ok(()) => self.advance_read(env, id),
                Err(error) => self.end_read(id, Err(error)),
            }
        }
    }

    /// The commit that has to be durable before these blocks of an object may be read. With `None` the read also returns the object's
    /// state, and so waits for every change of it.
    pub(crate) fn awaited_commit(&self, slot: u32, blocks: Option<u32>) -> Option<u64> {
        let heads = self.overlays.newest_first().into_iter().filter_map(|overlay| overlay.head(slot));
        heads
            .filter(|head| {
                head.commit() > self.log.durable() && blocks.is_none_or(|blocks| head.pending() & blocks != 0)
            })
            .map(|head| head.commit())
            .max()
    }
}
