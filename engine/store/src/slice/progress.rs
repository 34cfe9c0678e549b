//! How far the opening of a slice has come, for `status` and for whoever waits for the node.

use crate::slice::store::SliceStore;

/// What the log counts for. The index, which is read after it, is most of the work.
const LOG_PERCENT: u64 = 10;
const INDEX_PERCENT: u64 = 89;

impl SliceStore {
    /// The part of the log and the index that has been read. It stays below 100, and is `None` unless the slice is being opened.
    pub fn opening_percent(&self) -> Option<u8> {
        let report = &self.lifecycle.opening()?.report;
        if report.pages > 0 {
            return Some(
                (LOG_PERCENT + part(INDEX_PERCENT, report.pages, self.pages.table().stored())) as u8,
            );
        }

        // The log may be a little longer than the superblock knows.
        let commits = self.superblock.current().durable() - self.superblock.current().checkpoint;
        Some(part(LOG_PERCENT, report.commits, commits) as u8)
    }
}

/// The share of `whole` for `done` of `all` steps.
fn part(whole: u64, done: u64, all: u64) -> u64 {
    whole * done.min(all) / all.max(1)
}
