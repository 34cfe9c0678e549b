//! Which slices are full, without the wait for the metadata.
//!
//! A member that has to refuse a change leaves the in-sync set, so primaries must stop before one runs out of space. A node lists
//! its full slices in `/live/N`, but that takes a second or two, in which clients can write more than is left. So a core also
//! looks at its own slices after every batch, and a member's answer to each change says whether its slice is full.
//!
//! While the cluster lacks hardware, a slice may be full of copies that healing has made. The director then evicts those, so a change
//! is asked to try again for a while before it is refused.

use crate::shared::Shared;
use placement::{EVICTION_GRACE_MS, Settings};
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::{BTreeMap, BTreeSet};
use wire::SliceId;

/// How long a slice counts as full after its last report, in milliseconds. By then the metadata lists it.
const VALID_MS: u64 = 3_000;

/// What the metadata says of full slices, and of the ways to make room on them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FullSlices {
    pub slices: BTreeSet<SliceId>,
    /// The cluster lacks hardware, so the director may make room on them.
    pub may_evict: bool,
    /// The slices that are not expected back. Their copies are made again, which may need the room that compaction frees.
    pub written_off: BTreeSet<SliceId>,
}

/// What a core has seen itself.
#[derive(Debug, Default)]
pub(crate) struct JustFull {
    /// The slices that were full a moment ago, and until when that counts.
    reported: BTreeMap<SliceId, Mono>,
    /// Since which tick each slice has been reported or listed.
    since: BTreeMap<SliceId, Mono>,
}

impl JustFull {
    /// Records the latest report of a slice. The clock is read only for a full one.
    #[inline]
    pub(crate) fn note(&mut self, slice: SliceId, is_full: bool, now: impl FnOnce() -> Mono) {
        if is_full {
            self.reported.insert(slice, now().plus_ms(VALID_MS));
        } else if !self.reported.is_empty() {
            self.reported.remove(&slice);
        }
    }

    #[inline]
    pub(crate) fn has(&self, slice: SliceId) -> bool {
        !self.reported.is_empty() && self.reported.contains_key(&slice)
    }

    /// Forgets old reports. Called once per tick.
    pub(crate) fn expire(&mut self, listed: &FullSlices, now: Mono) {
        self.reported.retain(|_, until| now < *until);

        self.since.retain(|slice, _| listed.slices.contains(slice) || self.reported.contains_key(slice));
        for slice in listed.slices.iter().chain(self.reported.keys()) {
            self.since.entry(*slice).or_insert(now);
        }
    }
}

impl Shared {
    /// Whether any of these slices is full.
    #[inline]
    pub(crate) fn is_any_full(&self, mut slices: impl Iterator<Item = SliceId>) -> bool {
        let listed = &self.cluster_settings.full.slices;
        (!listed.is_empty() || !self.just_full.reported.is_empty())
            && slices.any(|slice| listed.contains(&slice) || self.just_full.has(slice))
    }

    /// Whether those of these slices that are full may be about to get room.
    pub(crate) fn awaits_eviction(&self, slices: impl Iterator<Item = SliceId>, now: Mono) -> bool {
        let mut full_since = slices.filter_map(|slice| self.just_full.since.get(&slice));
        self.cluster_settings.full.may_evict && full_since.all(|since| now < since.plus_ms(EVICTION_GRACE_MS))
    }

    /// Records whether a slice of this core is full now.
    #[inline]
    pub(crate) fn update_fullness(&mut self, at: usize, now: impl FnOnce() -> Mono) {
        let Some(slice) = self.slices.get(at).or_bug() else { return };
        let Some(store) = slice.store.as_deref() else { return };

        let (used_bytes, _) = store.space();
        let percent = self.cluster_settings.settings.full_percent;
        self.just_full.note(slice.id, Settings::reaches(used_bytes, store.usable_bytes(), percent), now);
    }
}
