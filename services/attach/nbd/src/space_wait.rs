//! Changes that found the pool full, on a disk whose user would take that for an I/O error. They wait here and are tried again.
//!
//! `OnNoSpace::Wait` does not do for disks. It keeps each waiting write in the client library, where it takes the room of reads
//! and of other images, is sent ten times a second, and cannot be given up when the disk's user goes away.

use client::ImageUsage;
use std::collections::VecDeque;

/// Between two rounds of tries, in nanoseconds.
const PAUSE_NS: u64 = 100_000_000;
/// After a round without a refusal, the next one has this many times the tries. After a refusal it has one.
const GROWTH: usize = 8;

/// The waiting changes of one disk, oldest first. Their number is bounded by the requests that the disk takes at a time.
pub struct SpaceWait<T> {
    changes: VecDeque<T>,
    /// Since when changes have been waiting, until a round finds none left.
    since_ns: Option<u64>,
    next_round_ns: u64,
    /// Tries of this round: in all, and left.
    tries: usize,
    tries_left: usize,
    /// A change was refused during this round.
    refused: bool,
}

impl<T> Default for SpaceWait<T> {
    fn default() -> Self {
        let changes = VecDeque::new();
        Self { changes, since_ns: None, next_round_ns: 0, tries: 0, tries_left: 0, refused: false }
    }
}

impl<T> SpaceWait<T> {
    /// Takes a change that was refused, for the first time or again.
    pub fn add(&mut self, change: T) {
        self.changes.push_back(change);
        self.refused = true;
    }

    /// Whether `due` has to be called from time to time.
    pub fn is_active(&self) -> bool {
        self.refused || self.since_ns.is_some()
    }

    /// The next change that is to be tried now.
    pub fn due(&mut self, now_ns: u64) -> Option<T> {
        if self.since_ns.is_none() {
            (self.since_ns, self.next_round_ns) = (self.refused.then_some(now_ns), now_ns + PAUSE_NS);
        } else if now_ns >= self.next_round_ns {
            let tries = if self.refused { 1 } else { self.tries.max(1) * GROWTH };
            self.since_ns = self.since_ns.filter(|_| !self.changes.is_empty());
            self.tries = tries.min(self.changes.len());
            (self.tries_left, self.refused, self.next_round_ns) = (self.tries, false, now_ns + PAUSE_NS);
        }
        self.tries_left = self.tries_left.checked_sub(1)?;
        self.changes.pop_front()
    }

    /// Stops waiting, and returns the changes.
    pub fn give_up(&mut self) -> VecDeque<T> {
        std::mem::take(self).changes
    }

    /// Passes on how many changes wait and for how many milliseconds, including the one that `due` has just returned.
    pub fn report(&self, now_ns: u64, note: impl FnOnce(u32, u64)) {
        if let Some(since_ns) = self.since_ns {
            note(self.changes.len() as u32 + 1, now_ns.saturating_sub(since_ns) / 1_000_000);
        }
    }

    /// What waits now.
    pub fn waiting(&self) -> Waiting {
        Waiting { count: self.changes.len() as u32, since_ns: self.since_ns }
    }
}

/// How many changes of a disk wait, and since when.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    count: u32,
    since_ns: Option<u64>,
}

impl Waiting {
    /// Counts the waiting changes among the image's operations in flight.
    pub fn show_in(&self, usage: &mut ImageUsage) {
        usage.under_way += self.count;
        let waited_ns = self.since_ns.map_or(0, |since_ns| usage.at_ns.saturating_sub(since_ns));
        usage.oldest_ns = usage.oldest_ns.max(waited_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pool_gets_one_try_a_round_and_a_pool_with_room_soon_gets_all() {
        let mut wait = SpaceWait::default();
        (0..100).for_each(|change| wait.add(change));
        let mut tried = Vec::new();
        for round in 0..10 {
            let due: Vec<u32> = std::iter::from_fn(|| wait.due(round * PAUSE_NS)).collect();
            tried.push(due.len());
            due.into_iter().filter(|_| round < 4).for_each(|change| wait.add(change));
        }
        assert_eq!(tried, [0, 1, 1, 1, 1, 8, 64, 27, 0, 0]);
        assert!(!wait.is_active());
    }
}
