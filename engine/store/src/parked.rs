//! Reads that wait: for a commit, or for their object's page.
//!
//! Each hangs on what it waits for, so that an event costs what it sets going and not what goes on waiting.

use std::collections::VecDeque;

use hashbrown::HashTable;
use reactor::Env;

use crate::index::mix;
use crate::read::Reads;
use crate::store::SliceStore;
use crate::types::StoreError;

/// What a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Awaited {
    /// This commit must be durable.
    Commit(u64),
    /// This page is being read.
    Page(u32),
}

/// They are in lists of their own, by what they wait for.
#[derive(Default)]
pub(crate) struct Parked {
    commits: VecDeque<(u64, u32)>,
    /// The last commit that was durable when they were looked at.
    durable: u64,
    pages: HashTable<Loading>,
}

/// A page that is being read.
struct Loading {
    page: u32,
    /// The first and the last read that wait for it. Each knows the next.
    line: Option<(u32, u32)>,
}

impl Parked {
    pub(crate) fn is_loading(&self, page: u32) -> bool {
        self.pages.find(mix(page.into()), |loading| loading.page == page).is_some()
    }

    pub(crate) fn begin_loading(&mut self, page: u32) {
        self.pages
            .insert_unique(mix(page.into()), Loading { page, line: None }, |other| mix(other.page.into()));
    }
}

impl Reads {
    pub(crate) fn park(&mut self, id: u32, awaited: Awaited) {
        match awaited {
            Awaited::Commit(number) => self.parked.commits.push_back((number, id)),
            Awaited::Page(page) => {
                let loading = self.parked.pages.find_mut(mix(page.into()), |loading| loading.page == page);
                let Some(Loading { line, .. }) = loading else { return };
                let before = line.map(|(_, last)| last);
                *line = Some((line.map_or(id, |(first, _)| first), id));
                self.set_next(id, None);
                if let Some(before) = before {
                    self.set_next(before, Some(id));
                }
            }
        }
    }

    /// They have ended, all of them.
    pub(crate) fn forget_parked(&mut self) {
        self.parked.commits.clear();
        self.parked.pages.clear();
    }
}

impl SliceStore {
    /// Tries those reads again that may go on now.
    pub(crate) fn resume_parked(&mut self, env: &mut dyn Env) {
        // Of a store that has failed none waits any longer.
        let durable = if self.is_running() { self.log.durable } else { u64::MAX };
        if self.reads.parked.durable != durable {
            self.reads.parked.durable = durable;
            for _ in 0..self.reads.parked.commits.len() {
                match self.reads.parked.commits.pop_front() {
                    Some((number, id)) if number <= durable => self.advance_read(env, id),
                    Some(waits) => self.reads.parked.commits.push_back(waits),
                    None => break,
                }
            }
        }
        self.submit_parts(env);
    }

    /// A page has been read, or could not be.
    pub(crate) fn resume_page(&mut self, env: &mut dyn Env, page: u32, error: Option<StoreError>) {
        let loading = self.reads.parked.pages.find_entry(mix(page.into()), |loading| loading.page == page);
        let mut next = loading.ok().and_then(|found| found.remove().0.line).map(|(first, _)| first);
        while let Some(id) = next {
            next = self.reads.next(id);
            if let Some(error) = error {
                self.reads.fail(id, error);
            }
            self.advance_read(env, id);
        }
    }

    /// The commit that has to be durable before these blocks of an object may be read, or, with all of its state, the
    /// whole object.
    pub(crate) fn awaited_commit(&self, slot: u32, whole: bool, mask: u32) -> Option<u64> {
        let heads = [&self.active, &self.frozen].into_iter().filter_map(|overlay| overlay.head(slot));
        let awaited = heads.filter(|h| h.commit > self.log.durable && (whole || h.pending & mask != 0));
        awaited.map(|head| head.commit).max()
    }
}
