//! Copies of the durable metadata for whoever assembled the node: it keeps them outside the loops, on the node's disks and
//! in its directory, in case that all voters are lost.
//!
//! A copy is handed out a moment after something has changed that only the metadata knows, and once an hour for the rest.
//! It is gathered in bounded steps from one revision: keys are shared with the mirror until their text is copied.
//!
//! The images for which the disks have no room cause no copy, and are only in the hourly one.

use crate::mirror::Mirror;
use crate::view::{View, ViewChange};
use meta::rights::image_of_key;
use meta::selection::IMAGE_TABLES;
use placement::access::SECRETS;
use placement::key::IMAGE_NAMES;
use placement::layers::{SNAPSHOT_NAMES, key_of};
use placement::restored::CopyGaps;
use reactor::Mono;
use std::collections::BTreeSet;
use std::rc::Rc;
use wire::control::KeyValue;
use wire::{ImageId, PgId, Revision};

/// How long after a change a copy begins, in milliseconds: pools and images are made several at a time.
const SETTLE_MS: u64 = 1_000;
/// Least time between two copies, in milliseconds: it bounds what disks are written.
const PAUSE_MS: u64 = 2_000;
/// Longest time between two copies, in milliseconds.
const EVERY_MS: u64 = 3_600_000;
/// Bytes of keys and values copied in one step: some tens of microseconds.
const STEP_BYTES: usize = 256 << 10;

/// All durable keys as of one revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaCopy {
    /// The revision.
    pub revision: Revision,
    /// The keys, in order.
    pub items: Vec<KeyValue>,
}

/// A copy for the node's disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskCopy {
    pub keys: MetaCopy,
    /// How many of the newest images it lacks. If none, it is complete.
    pub left_out: u64,
}

struct Copying {
    left: std::vec::IntoIter<Rc<KeyValue>>,
    copy: DiskCopy,
}

#[derive(Default)]
pub struct MetaCopier {
    due: Option<Mono>,
    last: Option<Mono>,
    next_complete: Mono,
    /// The first image for which the disks have no room.
    end: Option<ImageId>,
    copying: Option<Copying>,
    /// The PGs whose records have absentees.
    with_absentees: BTreeSet<PgId>,
}

impl MetaCopier {
    /// Takes what the disks had no room for in the last copy.
    pub fn set_gaps(&mut self, gaps: Option<CopyGaps>) {
        self.end = gaps.and_then(|gaps| gaps.first_image);
    }

    /// Follows the change of a key.
    pub fn on_change(&mut self, view: &View, key: &str, change: ViewChange, now: Mono) {
        let is_left_out = self.end.is_some_and(|end| image_of_key(key).is_some_and(|image| image >= end));
        if !is_left_out {
            self.on_view_change(view, change, now);
        }
    }

    /// Schedules a copy. What follows from the disks themselves, and what changes all the time, waits for the hour.
    fn on_view_change(&mut self, view: &View, change: ViewChange, now: Mono) {
        let needs_copy = match change {
            ViewChange::Pool(_)
            | ViewChange::Layers
            | ViewChange::Lost(_)
            | ViewChange::Image(_)
            | ViewChange::Node(_)
            | ViewChange::Drain(_)
            | ViewChange::Layout
            | ViewChange::Settings
            | ViewChange::Access
            | ViewChange::Cluster
            | ViewChange::Restored => true,
            ViewChange::Disk(disk) => view.disk(disk).is_some_and(|(record, _)| record.retired.is_some()),
            ViewChange::Pg(pg) => self.track_absentees(view, pg),
            ViewChange::Live { .. }
            | ViewChange::Scrub(_)
            | ViewChange::Hold(_)
            | ViewChange::Generation { .. }
            | ViewChange::Other => false,
        };

        if needs_copy {
            let soon = now.plus_ms(SETTLE_MS);
            let at = self.last.map_or(soon, |last| soon.max(last.plus_ms(PAUSE_MS)));
            self.due = Some(self.due.map_or(at, |due| due.min(at)));
        }
    }

    /// Returns whether a PG has absentees, or had some before its last change.
    fn track_absentees(&mut self, view: &View, pg: PgId) -> bool {
        if view.pgs().get(&pg).is_none_or(|entry| entry.record.absentees.is_empty()) {
            return self.with_absentees.remove(&pg);
        }

        self.with_absentees.insert(pg);
        true
    }

    /// Copies for one step, and returns the copy when it is complete.
    pub fn pump(&mut self, mirror: &Mirror, view: &View, now: Mono) -> Option<DiskCopy> {
        let is_due = self.due.is_some_and(|due| now >= due);
        if self.copying.is_none() && is_due && mirror.is_ready() {
            self.start(mirror, view, now);
        }

        let copying = self.copying.as_mut()?;
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some(item) = copying.left.next() else { return self.copying.take().map(|done| done.copy) };
            bytes += item.key.len() + item.value.len();
            copying.copy.keys.items.push(KeyValue::clone(&item));
        }
        None
    }

    fn start(&mut self, mirror: &Mirror, view: &View, now: Mono) {
        let end = self.end.filter(|_| now < self.next_complete);
        if end.is_none() {
            self.next_complete = now.plus_ms(EVERY_MS);
        }
        self.due = Some(self.next_complete);
        self.last = Some(now);

        let is_kept = |item: &&Rc<KeyValue>| item.lease.is_none() && !item.key.starts_with(SECRETS);
        let left: Vec<_> = match end {
            Some(end) => before_image(mirror, end).filter(is_kept).cloned().collect(),
            None => mirror.range("/").filter(is_kept).cloned().collect(),
        };

        let keys = MetaCopy { revision: mirror.revision(), items: Vec::with_capacity(left.len()) };
        let left_out = end.map_or(0, |end| view.image_records().range(end..).count() as u64);
        self.copying = Some(Copying { left: left.into_iter(), copy: DiskCopy { keys, left_out } });
    }
}

/// All keys but those of the images from `end` on, which are skipped without being visited.
fn before_image(mirror: &Mirror, end: ImageId) -> impl Iterator<Item = &Rc<KeyValue>> {
    let mut tables = [&IMAGE_TABLES[..], &[SNAPSHOT_NAMES]].concat();
    tables.sort_unstable();

    let mut ranges = Vec::new();
    let mut from = "/".to_owned();
    for table in tables {
        // No digit comes after a colon.
        ranges.push((std::mem::replace(&mut from, format!("{table}:")), Some(key_of(table, end))));
    }
    ranges.push((from, None));

    let is_later_name = move |item: &KeyValue| {
        item.key.starts_with(IMAGE_NAMES) && item.value.parse().is_ok_and(|image: ImageId| image >= end)
    };
    ranges
        .into_iter()
        .flat_map(|(from, to)| mirror.between(from, to))
        .filter(move |item| !is_later_name(item))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use wire::PoolId;
    use wire::control::Change;

    fn item(key: &str, lease: Option<u64>, bytes: usize) -> Change {
        let value = "1".repeat(bytes);
        Change::Put(KeyValue { key: key.into(), value, mod_revision: Revision(4), lease })
    }

    #[test]
    fn a_copy_follows_when_an_absence_begins_or_ends() {
        let mut view = View::default();
        let mut copies = MetaCopier::default();
        let absent = r#"{"slice":2}"#;

        for (absentees, is_due) in [("", false), (absent, true), ("", true), ("", false)] {
            let key = placement::key::pg(PgId { pool: PoolId(1), index: 0 });
            let value =
                format!(r#"{{"epoch":1,"target":[],"acting":[],"in_sync":[1],"absentees":[{absentees}]}}"#);
            let change =
                view.apply(&Change::Put(KeyValue { key, value, mod_revision: Revision(4), lease: None }));
            copies.on_view_change(&view, change, Mono(0));
            assert_eq!(copies.due.take().is_some(), is_due);
        }
    }

    #[test]
    fn images_without_room_cause_no_copy_and_are_only_in_the_hourly_one() {
        let [kept, late] = [1, 2].map(|id| placement::key::image(ImageId(id)));
        let mut mirror = Mirror::default();
        mirror.apply(&[item(&kept, None, 1), item(&late, None, 1), item("/z", None, 1)]);
        mirror.finish(Revision(4));

        let view = View::default();
        let mut copies = MetaCopier::default();
        let at = |ms| Mono(0).plus_ms(ms);
        let copy_after = |copies: &mut MetaCopier, key: &str, ms: u64| {
            copies.on_change(&view, key, ViewChange::Layers, at(ms));
            copies.pump(&mirror, &view, at(ms + SETTLE_MS)).map(|copy| copy.keys.items.len())
        };

        assert_eq!(copy_after(&mut copies, &late, 0), Some(3));
        copies.set_gaps(Some(CopyGaps { records: 0, images: 1, first_image: Some(ImageId(2)) }));
        assert_eq!(copy_after(&mut copies, &late, 10_000), None);
        assert_eq!(copy_after(&mut copies, &kept, 20_000), Some(2));
        assert_eq!(copy_after(&mut copies, &late, EVERY_MS), Some(3));
    }

    #[test]
    fn a_copy_is_of_one_revision_and_has_no_leases_in_it() {
        let mut mirror = Mirror::default();
        let view = View::default();
        let mut copies = MetaCopier::default();
        let large = |key| item(key, None, STEP_BYTES);
        mirror.apply(&[large("/a"), large("/b"), item("/live/1", Some(9), 1)]);
        mirror.finish(Revision(4));
        let at = |ms| Mono(0).plus_ms(ms);
        copies.on_view_change(&view, ViewChange::Other, at(0));
        assert!(copies.pump(&mirror, &view, at(10_000)).is_none(), "nothing that counts has changed");
        copies.on_view_change(&view, ViewChange::Pool(PoolId(1)), at(0));
        assert!(copies.pump(&mirror, &view, at(SETTLE_MS - 1)).is_none());
        assert!(copies.pump(&mirror, &view, at(SETTLE_MS)).is_none(), "the first step");
        mirror.apply(&[Change::Delete { key: "/b".into() }]);
        mirror.finish(Revision(5));
        assert!(copies.pump(&mirror, &view, at(SETTLE_MS)).is_none());
        let copy = copies.pump(&mirror, &view, at(SETTLE_MS)).unwrap().keys;
        let keys: Vec<&str> = copy.items.iter().map(|item| item.key.as_str()).collect();
        assert_eq!((copy.revision, keys), (Revision(4), vec!["/a", "/b"]));
        // Further changes wait until the pause is over; without any there is a copy each hour.
        copies.on_view_change(&view, ViewChange::Pool(PoolId(1)), at(SETTLE_MS + 1));
        assert!(copies.pump(&mirror, &view, at(SETTLE_MS + PAUSE_MS - 1)).is_none());
        assert!(copies.copying.is_none());
        copies.pump(&mirror, &view, at(SETTLE_MS + PAUSE_MS));
        assert!(copies.copying.is_some());
    }
}
