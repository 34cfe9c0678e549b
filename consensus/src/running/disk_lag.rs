//! Whether this voter's disk keeps up with the group.
//!
//! A voter applies an entry only when it has stored it, so a stalled disk stops its replica while the others commit. The measure is
//! the time that the group needs for a commit: where all disks are slow, none lags.

use crate::bounds::{DISK_LAG_COMMITS, DISK_LAG_TICKS};

/// The longest recent commit loses one part in this many with each faster one.
const DECAY_PARTS: u64 = 16;

/// An entry that is waited for.
#[derive(Clone, Copy)]
struct AwaitedEntry {
    index: u64,
    ticks: u64,
}

/// Advances the wait for an entry, or starts one for `wanted`. Returns the length of a wait that has ended.
fn advance(wait: &mut Option<AwaitedEntry>, reached: u64, wanted: u64) -> Option<u64> {
    let ended = wait.take_if(|entry| entry.index.min(wanted) <= reached);
    if reached < wanted {
        wait.get_or_insert(AwaitedEntry { index: wanted, ticks: 0 }).ticks += 1;
    }
    ended.map(|entry| entry.ticks)
}

/// How far a log is.
pub struct LogProgress {
    pub last: u64,
    pub committed: u64,
    pub stored: u64,
}

#[derive(Default)]
pub struct DiskLag {
    /// The last entry that is known to be committed. This voter need not have it.
    committed: u64,
    uncommitted: Option<AwaitedEntry>,
    /// An entry that is committed, and not stored here.
    unstored: Option<AwaitedEntry>,
    /// The longest recent commit.
    commit_ticks: u64,
}

impl DiskLag {
    pub fn on_committed(&mut self, index: u64) {
        if index > self.committed {
            self.committed = index;
            self.commit_ticks -= self.commit_ticks.div_ceil(DECAY_PARTS);
        }
    }

    /// The time without a leader says nothing about disks.
    pub fn on_leadership_change(&mut self) {
        self.uncommitted = None;
    }

    pub fn tick(&mut self, log: LogProgress) {
        self.on_committed(log.committed);
        if let Some(ticks) = advance(&mut self.uncommitted, self.committed, log.last) {
            self.commit_ticks = self.commit_ticks.max(ticks);
        }
        advance(&mut self.unstored, log.stored, self.committed);
    }

    pub fn is_lagging(&self) -> bool {
        // When all disks have only just become slow, the commit in progress is the first to show it.
        let commit_ticks = self.commit_ticks.max(self.uncommitted.map_or(0, |entry| entry.ticks));
        self.unstored.is_some_and(|entry| entry.ticks >= DISK_LAG_TICKS + DISK_LAG_COMMITS * commit_ticks)
    }
}
