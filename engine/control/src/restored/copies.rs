//! Copies of the durable metadata for whoever assembled the node: it keeps them outside the loops, on the node's disks and
//! in its directory, in case that all voters are lost. What no restore takes of PGs and scrubs is left out.
//!
//! The copy is a stream of parts: a *base* with all keys, and then the keys that have changed. These are handed out a moment after
//! something has changed that only the metadata knows. A new base follows once an hour, and when the changes have outgrown the last.
//!
//! A base is read in bounded steps while the metadata continues changing, and the changes since its start make it that of one revision.
//! Meanwhile the former base continues getting its changes.
//!
//! # Invariant
//!
//! While there is a base, or one is being read, each key that differs from what was handed out is in `changed`.

use crate::observe::mirror::Mirror;
use crate::thresholds::Thresholds;
use crate::view::{View, ViewChange};
use placement::access::SECRETS;
use placement::key::{PGS, SCRUBS};
use reactor::Mono;
use std::collections::BTreeSet;
use wire::control::{Change, KeyValue};
use wire::{PgId, Revision};

/// How long after a change a copy begins, in milliseconds: pools and images are made several at a time.
const SETTLE_MS: u64 = 1_000;
/// Least time between two copies, in milliseconds: it bounds what disks are written.
const PAUSE_MS: u64 = 2_000;
/// Parts that wait to be taken.
pub(crate) const PARTS_WAITING_MAX: usize = 16;

/// All durable keys as of one revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaCopy {
    /// The revision.
    pub revision: Revision,
    /// The keys, in order.
    pub items: Vec<KeyValue>,
}

/// What the keys of a `CopyPart` belong to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartKind {
    /// The first keys of a new base. One that was not completed is given up.
    NewBase,
    /// Further keys of the new base.
    Base,
    /// Changes, to the present copy and to the new base alike.
    Changes,
    /// The same, and with them the present copy is that of this revision.
    Complete(Revision),
    /// Changes with which the new base is the copy of this revision. It replaces the present one.
    BaseComplete(Revision),
}

impl PartKind {
    /// The revision that the part completes.
    pub fn revision(self) -> Option<Revision> {
        match self {
            Self::Complete(revision) | Self::BaseComplete(revision) => Some(revision),
            Self::NewBase | Self::Base | Self::Changes => None,
        }
    }
}

/// What one step has copied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyPart {
    /// What it belongs to.
    pub kind: PartKind,
    /// Its keys.
    pub changes: Vec<Change>,
}

/// How far a new base has come.
enum Scan {
    Due,
    /// The key to continue with.
    From(String),
    /// Only the changes since its start are missing.
    Done,
}

#[derive(Default)]
pub struct MetaCopier {
    thresholds: Thresholds,
    due: Option<Mono>,
    last: Option<Mono>,
    next_base: Mono,
    /// Whether the receiver has a copy that `changed` leads on from.
    has_base: bool,
    scan: Option<Scan>,
    changed: BTreeSet<String>,
    /// The size of the last base, and of the changes since.
    base_bytes: usize,
    change_bytes: usize,
    /// The PGs whose records have absentees.
    with_absentees: BTreeSet<PgId>,
}

impl MetaCopier {
    pub fn new(thresholds: Thresholds) -> Self {
        Self { thresholds, ..Self::default() }
    }

    /// Follows the change of a key.
    pub fn on_change(&mut self, view: &View, key: &str, change: ViewChange, now: Mono) {
        if (self.has_base || self.scan.is_some()) && !self.changed.contains(key) {
            self.changed.insert(key.to_owned());
        }
        if self.changed.len() > self.thresholds.changed_keys_max {
            self.forget_base();
            self.schedule(now);
        }

        self.on_view_change(view, change, now);
    }

    fn forget_base(&mut self) {
        self.has_base = false;
        self.scan = None;
        self.changed.clear();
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
            self.schedule(now);
        }
    }

    fn schedule(&mut self, now: Mono) {
        let soon = now.plus_ms(SETTLE_MS);
        let at = self.last.map_or(soon, |last| soon.max(last.plus_ms(PAUSE_MS)));
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Returns whether a PG has absentees, or had some before its last change.
    fn track_absentees(&mut self, view: &View, pg: PgId) -> bool {
        if view.pgs().get(&pg).is_none_or(|entry| entry.record.absentees.is_empty()) {
            return self.with_absentees.remove(&pg);
        }

        self.with_absentees.insert(pg);
        true
    }

    fn is_due(&self, now: Mono) -> bool {
        self.due.is_some_and(|due| now >= due)
    }

    /// Whether `pump` may have a part.
    pub fn has_work(&self, now: Mono) -> bool {
        self.scan.is_some() || self.is_due(now)
    }

    /// Copies for one step.
    pub fn pump(&mut self, mirror: &Mirror, now: Mono) -> Option<CopyPart> {
        if !mirror.is_ready() || !self.has_work(now) {
            return None;
        }

        let needs_base = !self.has_base || now >= self.next_base || self.change_bytes > self.base_bytes;
        if needs_base && self.scan.is_none() {
            self.begin_base(now);
        }

        if self.has_base && self.is_due(now) {
            return Some(self.take_changes(mirror, now, PartKind::Complete(mirror.revision())));
        }
        Some(match self.scan.as_ref()? {
            Scan::Due => self.scan_from(mirror, String::new(), PartKind::NewBase),
            Scan::From(key) => self.scan_from(mirror, key.clone(), PartKind::Base),
            Scan::Done => self.take_changes(mirror, now, PartKind::BaseComplete(mirror.revision())),
        })
    }

    fn begin_base(&mut self, now: Mono) {
        // A base of one step is there as soon as the changes would be.
        if self.base_bytes <= self.thresholds.step_bytes {
            self.forget_base();
        }

        self.scan = Some(Scan::Due);
        self.next_base = now.plus_ms(self.thresholds.base_period_ms);
        self.base_bytes = 0;
        self.change_bytes = 0;
    }

    fn scan_from(&mut self, mirror: &Mirror, from: String, kind: PartKind) -> CopyPart {
        let mut items = mirror.between(from, None);
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes < self.thresholds.step_bytes
            && let Some(item) = items.next()
        {
            bytes += item.key.len() + item.value.len();
            changes.extend(is_copied(item).then(|| Change::Put(KeyValue::clone(item))));
        }

        self.base_bytes += bytes;
        self.scan = Some(items.next().map_or(Scan::Done, |next| Scan::From(next.key.clone())));
        CopyPart { kind, changes }
    }

    /// Takes changed keys. The part is of the kind `last` if none is left.
    fn take_changes(&mut self, mirror: &Mirror, now: Mono, last: PartKind) -> CopyPart {
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes < self.thresholds.step_bytes
            && let Some(key) = self.changed.pop_first()
        {
            let item = mirror.get(&key).filter(|item| is_copied(item));
            bytes += key.len() + item.map_or(0, |item| item.value.len());
            changes.push(item.map_or(Change::Delete { key }, |item| Change::Put(item.clone())));
        }

        self.change_bytes += bytes.max(self.thresholds.part_bytes_min);
        if !self.changed.is_empty() {
            return CopyPart { kind: PartKind::Changes, changes };
        }

        if let PartKind::BaseComplete(_) = last {
            self.scan = None;
            self.has_base = true;
        }
        self.due = Some(self.next_base);
        self.last = Some(now);
        CopyPart { kind: last, changes }
    }
}

/// No restore takes the records of PGs and of their scrubs. It only looks for absentees in them.
fn is_copied(item: &KeyValue) -> bool {
    let is_needless =
        item.key.starts_with(SCRUBS) || item.key.starts_with(PGS) && !item.value.contains("absentees");
    item.lease.is_none() && !item.key.starts_with(SECRETS) && !is_needless
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::restored::{Journal, JournalBuilder};
    use std::collections::BTreeMap;
    use wire::{BLOCK_BYTES, PoolId};

    const STEP_BYTES: usize = Thresholds::DEFAULT.step_bytes;
    const EVERY_MS: u64 = Thresholds::DEFAULT.base_period_ms;
    const CHANGED_MAX: usize = Thresholds::DEFAULT.changed_keys_max;

    /// A copier, and the journals that its parts make.
    #[derive(Default)]
    struct Rig {
        mirror: Mirror,
        copies: MetaCopier,
        builder: JournalBuilder,
        now: Mono,
        kinds: Vec<PartKind>,
    }

    impl Rig {
        /// With a base of several steps.
        fn new() -> Self {
            let mut rig = Self::default();
            rig.set("/cluster", Some(r#"{"created_ms":5,"id":"00000000000000000000000000000007"}"#.into()));
            (0..40).for_each(|number| rig.set(&format!("/k/{number}"), Some("1".repeat(STEP_BYTES / 8))));
            rig
        }

        fn apply(&mut self, key: &str, change: Change, seen: ViewChange) {
            self.mirror.apply(&[change]);
            self.mirror.finish(Revision(self.mirror.revision().0 + 1));
            self.copies.on_change(&View::default(), key, seen, self.now);
        }

        fn set(&mut self, key: &str, value: Option<String>) {
            let put = |value| KeyValue { key: key.into(), value, mod_revision: Revision(1), lease: None };
            let change = value.map(put).map_or(Change::Delete { key: key.into() }, Change::Put);
            self.apply(key, change, ViewChange::Layers);
        }

        /// One step, after this time. A journal that it completes must be the mirror's state.
        fn step(&mut self, after_ms: u64) -> Option<Journal> {
            self.now = self.now.plus_ms(after_ms);
            let part = self.copies.pump(&self.mirror, self.now)?;
            self.kinds.push(part.kind);
            let journal = self.builder.push(&part, 7)?;

            let durable = self.mirror.range("/").filter(|item| item.lease.is_none());
            let expected = BTreeMap::from_iter(durable.map(|item| (item.key.clone(), item.value.clone())));
            let found = journal.unpack(|_| true).unwrap();
            assert!(found.keys == expected && found.revision == self.mirror.revision(), "{:?}", self.kinds);
            Some(journal)
        }

        fn next_journal(&mut self) -> Journal {
            (0..100).find_map(|_| self.step(PAUSE_MS)).unwrap()
        }

        fn bases(&self) -> usize {
            self.kinds.iter().filter(|kind| matches!(kind, PartKind::BaseComplete(_))).count()
        }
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
    fn a_change_adds_one_block_after_the_pause_and_leases_are_left_out() {
        let mut rig = Rig::new();
        let base = rig.next_journal();

        let leased =
            KeyValue { key: "/k/3".into(), value: "1".into(), mod_revision: Revision(1), lease: Some(9) };
        rig.apply("/k/3", Change::Put(leased), ViewChange::Other);
        assert!(!rig.copies.has_work(rig.now.plus_ms(EVERY_MS / 2)), "nothing that counts has changed");

        rig.set("/k/4", None);
        assert!(rig.step(PAUSE_MS - 1).is_none());
        let next = rig.step(1).unwrap();
        assert!(next.segments().starts_with(base.segments()));
        assert_eq!(next.bytes(), base.bytes() + BLOCK_BYTES);

        rig.step(EVERY_MS);
        rig.next_journal();
        assert_eq!(rig.bases(), 2);
    }

    #[test]
    fn every_copy_is_of_one_revision_while_keys_change_between_the_steps() {
        let mut rig = Rig::new();
        for round in 0..400_usize {
            for key in [round * 7 % 41, round * 13 % 43] {
                let value = (round % 9 + 1).to_string().repeat(STEP_BYTES / 8);
                rig.set(&format!("/k/{key}"), (round % 5 != 0).then_some(value));
            }
            rig.step(PAUSE_MS / 5 + 1);
        }

        let is_amid_a_base = |kinds: &[PartKind]| matches!(kinds, [PartKind::Complete(_), PartKind::Base]);
        assert!(rig.bases() > 3 && rig.kinds.windows(2).any(is_amid_a_base), "{:?}", rig.kinds);
        assert!(rig.kinds.contains(&PartKind::Changes));
    }

    #[test]
    fn too_many_changes_are_forgotten_for_a_new_base() {
        let mut rig = Rig::new();
        rig.next_journal();

        rig.set("/k/1", None);
        for number in 0..=CHANGED_MAX {
            rig.copies.on_change(&View::default(), &format!("/gone/{number}"), ViewChange::Other, rig.now);
        }
        assert!(rig.copies.changed.is_empty());
        rig.next_journal();
        assert_eq!(rig.bases(), 2);
    }

    #[test]
    fn a_damaged_journal_gives_the_last_state_before_the_damage() {
        let mut rig = Rig::new();
        let mut states = vec![rig.next_journal()];
        for key in ["/k/1", "/k/2", "/k/3"] {
            rig.set(key, None);
            states.push(rig.next_journal());
        }

        let bytes = states[3].segments().concat();
        assert_eq!(Journal::decode(&bytes).as_ref(), states.last());
        let mut start = 0;
        for segment in states[3].segments() {
            let expected = states.iter().rfind(|state| state.bytes() <= start);
            let mut damaged = bytes.clone();
            damaged[start + 64] ^= 1;
            assert_eq!(Journal::decode(&damaged).as_ref(), expected);

            let skipped = [&bytes[..start], &bytes[start + segment.len()..]].concat();
            assert_eq!(Journal::decode(&skipped).as_ref(), expected);
            start += segment.len();
        }
    }
}
