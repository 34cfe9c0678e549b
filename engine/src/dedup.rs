//! Which clients' changes a copy has seen, so that one that is sent again does not take effect twice.
//!
//! Every member (the primary's own slice too) remembers the last changes of a PG that it has applied, in
//! memory, as (object, origin, version). What a member knows belongs to the history of its copy: whatever
//! undoes a change (a push, a recovery's deletion) brings the primary's knowledge of that object with it.
//! A member that has restarted is taught by its primary; a primary that has restarted asks its members.

use crate::payload::bytes_of;
use engine_store::SliceStore;
use reactor::Frame;
use std::collections::VecDeque;
use wire::frame::FLAG_RECOVERY;
use wire::{FrameKind, Header, ObjectId, OriginEntry, PoolId, Version};

/// Changes remembered per copy of a PG. A primary has at most `CLIENT_OPS_MAX` (as many) in flight when it
/// dies, so all of them are known to the next one; a change that is sent again later than this many others
/// of its PG is not recognised. Each takes 40 bytes, so a PG's memory is 80 KiB at most, and the list fits
/// one frame.
pub const ORIGINS_PER_PG_MAX: usize = crate::config::CLIENT_OPS_MAX;

/// What one copy of a PG has seen.
#[derive(Default)]
pub(crate) struct DedupLog {
    /// Oldest first. Grows to its bound and then allocates no more.
    pub(crate) ring: VecDeque<OriginEntry>,
    /// What a push that is on its way will put in place of an object's entries, or joined writes will add, with their version.
    stash: Vec<(Version, OriginEntry)>,
    /// Every change of the copy's history is in `ring`, or was once: false after a restart, until taught.
    pub(crate) complete: bool,
    /// Taught while changes were in flight: entries beyond the own copy are of changes not yet applied.
    pub(crate) ahead: bool,
}

impl std::fmt::Debug for DedupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Origins({}, complete: {})", self.ring.len(), self.complete)
    }
}

fn is_of(entry: &OriginEntry, object: ObjectId) -> bool {
    entry.image == object.image && entry.index == object.index
}

fn order(entry: &OriginEntry) -> (u64, u64, u64) {
    (entry.origin, entry.image.0, entry.index)
}

impl DedupLog {
    /// A change was applied.
    pub(crate) fn record(&mut self, object: ObjectId, origin: u64, version: Version) {
        if origin == 0 {
            return;
        }
        if self.ring.len() >= ORIGINS_PER_PG_MAX {
            self.ring.pop_front();
        }
        self.ring.push_back(OriginEntry { image: object.image, index: object.index, origin, version });
    }

    /// A sub-operation was taken.
    pub(crate) fn note(&mut self, header: &Header) {
        if header.flags & FLAG_RECOVERY != 0 {
            self.adopt(header.object, header.version);
            return;
        }
        self.record(header.object, header.origin(), header.version);
        if !self.stash.is_empty() && header.kind == FrameKind::SubShard {
            self.unstash(header.object, header.version);
        }
    }

    /// Drops what is known of changes that have not reached the own copy. Nothing of it is in flight.
    pub(crate) fn prune(&mut self, pool: PoolId, store: Option<&SliceStore>) {
        if std::mem::take(&mut self.ahead) {
            self.ring.retain(|entry| {
                let object = ObjectId { pool, image: entry.image, index: entry.index };
                store
                    .and_then(|store| store.lookup(object).version())
                    .is_some_and(|have| entry.version <= have)
            });
        }
    }

    /// The layer of an object's stack in which a change was made, if it was.
    pub(crate) fn layer_of(&self, object: ObjectId, origin: u64) -> Option<wire::Layer> {
        let is_it = |entry: &&OriginEntry| {
            (entry.origin, entry.index, entry.image.base()) == (origin, object.index, object.image.base())
        };
        self.ring.iter().find(is_it).filter(|_| origin != 0).map(|entry| entry.image.layer())
    }

    /// The log of a PG that takes these objects in a split.
    pub(crate) fn part(&self, takes: impl Fn(wire::ImageId, u64) -> bool) -> Self {
        let ring = self.ring.iter().filter(|entry| takes(entry.image, entry.index)).copied().collect();
        Self { ring, stash: Vec::new(), ..*self }
    }

    /// What is known of one object.
    pub(crate) fn of(&self, object: ObjectId) -> impl Iterator<Item = &OriginEntry> {
        self.ring.iter().filter(move |entry| is_of(entry, object))
    }

    /// A push of `object` as `version` will come with this knowledge.
    pub(crate) fn expect(
        &mut self,
        object: ObjectId,
        version: Version,
        entries: impl Iterator<Item = OriginEntry>,
    ) {
        self.stash.retain(|(_, entry)| !is_of(entry, object));
        let room = ORIGINS_PER_PG_MAX.saturating_sub(self.stash.len());
        self.stash
            .extend(entries.filter(|entry| is_of(entry, object)).take(room).map(|entry| (version, entry)));
    }

    /// The copy of `object` was made equal to the primary's, at `version`.
    pub(crate) fn adopt(&mut self, object: ObjectId, version: Version) {
        self.ring.retain(|entry| !is_of(entry, object));
        self.unstash(object, version);
    }

    /// What was announced for this version has come.
    fn unstash(&mut self, object: ObjectId, version: Version) {
        let mut stash = std::mem::take(&mut self.stash);
        for (_, entry) in stash.iter().filter(|(of, entry)| *of == version && is_of(entry, object)) {
            self.record(object, entry.origin, entry.version);
        }
        stash.retain(|(_, entry)| !is_of(entry, object));
        self.stash = stash;
    }

    /// The copy of `object` is about to become what these changes have made.
    pub(crate) fn take_over(&mut self, object: ObjectId, entries: &[OriginEntry]) {
        self.ring.retain(|entry| !is_of(entry, object));
        entries.iter().for_each(|entry| self.record(object, entry.origin, entry.version));
        self.ahead = true;
    }

    /// Forgets what was announced and never came: another primary speaks now.
    pub(crate) fn forget_expected(&mut self) {
        self.stash.clear();
    }

    /// All that the primary knows, in place of what was known here.
    pub(crate) fn replace(&mut self, entries: impl Iterator<Item = OriginEntry>) {
        self.ring.clear();
        self.ring.extend(entries.take(ORIGINS_PER_PG_MAX));
        self.complete = true;
        self.ahead = true;
    }

    /// Adds, as older than everything known, what another copy of the same history knows. `have`: the own
    /// version of an object.
    pub(crate) fn learn(&mut self, entries: &[OriginEntry], have: impl Fn(&OriginEntry) -> Option<Version>) {
        let mut known: Vec<_> = self.ring.iter().map(order).collect();
        known.sort_unstable();
        for entry in entries.iter().rev() {
            let mine = have(entry).is_some_and(|version| entry.version <= version);
            if self.ring.len() < ORIGINS_PER_PG_MAX && mine && known.binary_search(&order(entry)).is_err() {
                self.ring.push_front(*entry);
            }
        }
    }

    pub(crate) fn encode<'a>(entries: impl Iterator<Item = &'a OriginEntry>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for entry in entries {
            entry.encode(&mut bytes);
        }
        bytes
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.ring.len()
    }
}

/// The entries of a frame; `None` when they are damaged.
pub(crate) fn entries_of(frame: &Frame) -> Option<Vec<OriginEntry>> {
    let entries = OriginEntry::decode_all(bytes_of(frame)?)?;
    Some(entries.take(ORIGINS_PER_PG_MAX).collect())
}
