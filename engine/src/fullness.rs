//! Which slices are full, without the wait for the metadata.
//!
//! A member that has to refuse a change leaves the in-sync set, so primaries must stop before one runs out of space. A node lists
//! its full slices in `/live/N`, but that takes a second or two, in which clients can write more than is left. So a core also
//! looks at its own slices after every batch, and a member's answer to each change says whether its slice is full.

use crate::shared::Shared;
use collections::SortedMap;
use placement::Settings;
use reactor::Mono;
use reactor::invariant::OrBug;
use wire::SliceId;

/// How long a slice counts as full after its last report, in milliseconds. By then the metadata lists it.
const VALID_MS: u64 = 3_000;

/// The slices that were full a moment ago, and until when that counts.
#[derive(Debug, Default)]
pub(crate) struct JustFull(SortedMap<SliceId, Mono>);

impl JustFull {
    /// Records the latest report of a slice. The clock is read only for a full one.
    #[inline]
    pub(crate) fn note(&mut self, slice: SliceId, is_full: bool, now: impl FnOnce() -> Mono) {
        if is_full {
            self.0.insert(slice, now().plus_ms(VALID_MS));
        } else if !self.0.is_empty() {
            self.0.remove(&slice);
        }
    }

    #[inline]
    pub(crate) fn has(&self, slice: SliceId) -> bool {
        !self.0.is_empty() && self.0.contains_key(&slice)
    }

    /// Forgets old reports. Called once per tick.
    pub(crate) fn expire(&mut self, now: Mono) {
        self.0.retain(|_, until| now < *until);
    }
}

impl Shared {
    /// Whether any of these slices is full.
    #[inline]
    pub(crate) fn is_any_full(&self, mut slices: impl Iterator<Item = SliceId>) -> bool {
        let listed = &self.cluster_settings.full;
        (!listed.is_empty() || !self.just_full.0.is_empty())
            && slices.any(|slice| listed.contains(&slice) || self.just_full.has(slice))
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
