//! Disks that are gone for good, and the PGs that lose their last complete copy with them.
//!
//! While one complete copy lies on a disk that may come back, its PG waits for it, for ever if need be. Only when all of
//! them were on retired disks, and an administrator has accepted that loss, it continues with what others have of it
//! (`salvage`). In a coded pool, N shards in sync at different positions stand for that one copy.

use super::View;
use placement::{DiskRecord, PgRecord, Scheme};
use std::collections::BTreeSet;
use wire::SliceId;

/// The slices of all disks that were retired. They stay that for good, so an old map errs on the safe side.
#[derive(Clone, Debug, Default)]
pub struct RetiredSlices {
    retired: BTreeSet<SliceId>,
    /// The retired slices whose disk was given up with everything that it held alone.
    given_up: BTreeSet<SliceId>,
}

impl RetiredSlices {
    /// A copy of the retired slices that the map knows of.
    pub fn of(view: &View) -> Self {
        view.gone().clone()
    }

    /// Adds a disk's slices if the disk is retired.
    pub fn add_disk(&mut self, disk: &DiskRecord) {
        let Some(retired) = &disk.retired else { return };
        let slices = || disk.slices.iter().map(|mark| mark.slice);
        self.retired.extend(slices());
        if retired.loss_accepted {
            self.given_up.extend(slices());
        }
    }

    /// Whether a slice's disk has been retired.
    pub fn has(&self, slice: SliceId) -> bool {
        self.retired.contains(&slice)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = SliceId> {
        self.retired.iter().copied()
    }

    /// Whether no complete copy of a PG can come back.
    pub fn has_all_of(&self, scheme: Scheme, record: &PgRecord) -> bool {
        !record.in_sync.is_empty() && !scheme.suffice(record, |slice| !self.has(slice))
    }

    /// Whether a new record would leave a PG with retired copies only. It must not be written: the disk was retired because
    /// another one had everything, and serves only until its node hears of that.
    pub fn strands(&self, scheme: Scheme, old: &PgRecord, new: &PgRecord) -> bool {
        self.has_all_of(scheme, new) && !self.has_all_of(scheme, old)
    }

    /// Whether no complete copy can come back, and an administrator has said that the PG is to continue without them.
    pub fn may_go_on_without(&self, scheme: Scheme, record: &PgRecord) -> bool {
        self.has_all_of(scheme, record) && record.in_sync.iter().any(|slice| self.given_up.contains(slice))
    }
}
