//! What the cache remembers of the files that it does not have, so that an answer which is still on its way revives none of them.

use files_protocol::{Attr, Inode, Time};
use std::collections::BTreeMap;

/// Beyond this they are all dropped, and with them the grants that are on their way.
const TOMBSTONES_MAX: usize = 4096;

#[derive(Default)]
struct Tombstone {
    /// The grants of calls that left before this epoch may have ended.
    epoch: u64,
    /// The newest that was seen.
    ctime: Option<Time>,
}

#[derive(Default)]
pub(super) struct Tombstones {
    /// This rises whenever leases end.
    epoch: u64,
    /// No call that left before this epoch brings a grant.
    cleared_at: u64,
    files: BTreeMap<Inode, Tombstone>,
}

impl Tombstones {
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn end_all_leases(&mut self) {
        self.epoch += 1;
        self.cleared_at = self.epoch;
        self.files.clear();
    }

    pub(super) fn end_lease(&mut self, inode: Inode) {
        self.epoch += 1;
        self.entry(inode).epoch = self.epoch;
    }

    /// Notes attributes that the cache does not keep.
    pub(super) fn note_version(&mut self, attr: &Attr) {
        let tombstone = self.entry(attr.handle.inode);
        tombstone.ctime = tombstone.ctime.max(Some(attr.ctime));
    }

    /// Whether attributes with a grant are current, if their call has left in this epoch.
    pub(super) fn admit(&self, attr: &Attr, epoch: u64) -> bool {
        let is_later =
            |tombstone: &Tombstone| tombstone.epoch <= epoch && tombstone.ctime <= Some(attr.ctime);
        self.cleared_at <= epoch && self.files.get(&attr.handle.inode).is_none_or(is_later)
    }

    fn entry(&mut self, inode: Inode) -> &mut Tombstone {
        if self.files.len() >= TOMBSTONES_MAX {
            self.end_all_leases();
        }
        self.files.entry(inode).or_default()
    }
}
