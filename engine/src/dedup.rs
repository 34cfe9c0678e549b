//! Which clients' changes a copy has seen, so that one that is sent again does not take effect twice.
//!
//! Every member (the primary's own slice too) remembers the last changes of a PG that it has applied, in
//! memory, as (object, origin, version). What a member knows belongs to the history of its copy: whatever
//! undoes a change (a push, a recovery's deletion) brings the primary's knowledge of that object with it.
//! A member that has restarted is taught by its primary; a primary that has restarted asks its members.
//!
//! # Invariants
//!
//! - A log has at most `ORIGINS_PER_PG_MAX` entries, and forgets the oldest first.
//! - Every entry is of a change that the own copy has, unless the log `is_ahead`. It is pruned before the next promise.
//! - A complete log has every change of the own copy that was first sent after its `horizon`, unless the object was purged since.
//! - An announced entry counts only when the change that it was announced for is applied.

use crate::horizon::Horizon;
use crate::payload::bytes_of;
use engine_store::SliceStore;
use reactor::invariant::holds;
use reactor::{Frame, Mono, prefetch};
use std::collections::VecDeque;
use wire::frame::FLAG_RECOVERY;
use wire::{FrameKind, Header, ObjectId, OriginEntry, PoolId, Version};

/// Changes remembered per copy of a PG. A primary has at most `CLIENT_OPS_MAX` (as many) in flight when it
/// dies, so all of them are known to the next one; a change that is sent again later than this many others
/// of its PG is not recognised. Each takes 40 bytes, so a PG's memory is 80 KiB at most, and the list fits
/// one frame.
pub const ORIGINS_PER_PG_MAX: usize = crate::config::CLIENT_OPS_MAX;
/// The origin of a change that no client will send again.
const NO_ORIGIN: u64 = 0;

/// An entry that is sent ahead of the change which makes it true.
struct Announced {
    /// The version of that change.
    version: Version,
    entry: OriginEntry,
}

/// What one copy of a PG has seen.
#[derive(Default)]
pub(crate) struct DedupLog {
    /// Oldest first. Grows to its bound and then allocates no more.
    ring: VecDeque<OriginEntry>,
    /// What a push that is on its way will put in place of an object's entries, or joined writes will add.
    stash: Vec<Announced>,
    /// Every change of the copy's history is in `ring`, or was once: false after a restart, until taught.
    is_complete: bool,
    /// Taught while changes were in flight: entries beyond the own copy are of changes not yet applied.
    is_ahead: bool,
    pub(crate) horizon: Horizon<ORIGINS_PER_PG_MAX>,
}

impl std::fmt::Debug for DedupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Origins({}, complete: {})", self.ring.len(), self.is_complete)
    }
}

fn is_of(entry: &OriginEntry, object: ObjectId) -> bool {
    entry.image == object.image && entry.index == object.index
}

fn sort_key(entry: &OriginEntry) -> (u64, u64, u64) {
    (entry.origin, entry.image.0, entry.index)
}

impl DedupLog {
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Records that there is nothing more to learn.
    pub(crate) fn mark_complete(&mut self, now: Mono) {
        self.horizon.mark_gap(now);
        self.is_complete = true;
    }

    /// Records that the own copy may lack some of the changes.
    pub(crate) fn mark_ahead(&mut self) {
        self.is_ahead = true;
    }

    /// All entries, oldest first.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &OriginEntry> {
        self.ring.iter()
    }

    /// Prefetches both ends, which the next `record` touches.
    #[inline]
    pub(crate) fn prefetch(&self) {
        if let Some(oldest) = self.ring.front() {
            prefetch(oldest);
        }
        if let Some(newest) = self.ring.back() {
            prefetch(newest);
        }
    }

    /// Records a change that was applied.
    pub(crate) fn record(&mut self, object: ObjectId, origin: u64, version: Version) {
        if origin == NO_ORIGIN {
            return;
        }

        if self.ring.len() >= ORIGINS_PER_PG_MAX {
            self.ring.pop_front();
        }
        self.ring.push_back(OriginEntry { image: object.image, index: object.index, origin, version });
        self.horizon.count_entry();
    }

    /// Records a sub-operation that the store has accepted.
    pub(crate) fn note(&mut self, header: &Header, now: Mono) {
        if header.flags & FLAG_RECOVERY != 0 {
            // The primary may have forgotten some of the changes that this brings.
            self.horizon.mark_gap(now);
            self.adopt(header.object, header.version);
            return;
        }

        self.record(header.object, header.origin(), header.version);
        self.horizon.stamp_if_due(|| now);
        if !self.stash.is_empty() && header.kind == FrameKind::SubShard {
            self.unstash(header.object, header.version);
        }
    }

    /// Drops what is known of changes that have not reached the own copy. Nothing of it is in flight.
    pub(crate) fn prune(&mut self, pool: PoolId, store: Option<&SliceStore>) {
        if std::mem::take(&mut self.is_ahead) {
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
        let is_same_change = |entry: &&OriginEntry| {
            (entry.origin, entry.index, entry.image.base()) == (origin, object.index, object.image.base())
        };
        self.ring.iter().find(is_same_change).filter(|_| origin != NO_ORIGIN).map(|entry| entry.image.layer())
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
        self.stash.retain(|announced| !is_of(&announced.entry, object));
        let room = ORIGINS_PER_PG_MAX.saturating_sub(self.stash.len());
        self.stash.extend(
            entries.filter(|entry| is_of(entry, object)).take(room).map(|entry| Announced { version, entry }),
        );
    }

    /// The copy of `object` was made equal to the primary's, at `version`.
    fn adopt(&mut self, object: ObjectId, version: Version) {
        self.ring.retain(|entry| !is_of(entry, object));
        self.unstash(object, version);
    }

    /// Records what was announced for this version of an object, and drops what was announced for others.
    fn unstash(&mut self, object: ObjectId, version: Version) {
        let mut stash = std::mem::take(&mut self.stash);
        for Announced { version: announced_for, entry } in &stash {
            if *announced_for == version && is_of(entry, object) {
                self.record(object, entry.origin, entry.version);
            }
        }
        stash.retain(|announced| !is_of(&announced.entry, object));
        self.stash = stash;
    }

    /// The copy of `object` is about to become what these changes have made.
    pub(crate) fn take_over(&mut self, object: ObjectId, entries: &[OriginEntry]) {
        self.ring.retain(|entry| !is_of(entry, object));
        for entry in entries {
            self.record(object, entry.origin, entry.version);
        }
        self.is_ahead = true;
    }

    /// Forgets what was announced and never came: another primary speaks now.
    pub(crate) fn forget_expected(&mut self) {
        self.stash.clear();
    }

    /// Replaces the log with the primary's.
    pub(crate) fn replace(&mut self, entries: impl Iterator<Item = OriginEntry>, now: Mono) {
        self.ring.clear();
        self.ring.extend(entries.take(ORIGINS_PER_PG_MAX));
        self.mark_complete(now);
        self.is_ahead = true;
    }

    /// Adds, as older than everything known, what another copy of the same history knows. `have`: the own
    /// version of an object.
    pub(crate) fn learn(&mut self, entries: &[OriginEntry], have: impl Fn(&OriginEntry) -> Option<Version>) {
        let mut known: Vec<_> = self.ring.iter().map(sort_key).collect();
        known.sort_unstable();

        for entry in entries.iter().rev() {
            let is_applied = have(entry).is_some_and(|version| entry.version <= version);
            if self.ring.len() < ORIGINS_PER_PG_MAX
                && is_applied
                && known.binary_search(&sort_key(entry)).is_err()
            {
                self.ring.push_front(*entry);
            }
        }
        holds(self.ring.len() <= ORIGINS_PER_PG_MAX);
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
