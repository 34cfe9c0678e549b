//! A PG that has lost every complete copy continues with all that is left of it, once a person has accepted the loss.
//!
//! That happens when the complete copies were retired, or came back as older copies of themselves. No single one of the
//! others is known to be the best: one that missed writes may have been half recovered since, and one that was complete last
//! may have been put back. So one of them counts as in sync, the rest are `PgRecord::merging`, and the primary takes the
//! newest state of each object. The PG waits for each of them until it is up or a person retires its disk.
//!
//! A coded PG comes here with fewer than N positions in sync. They are filled up with the best that there are, if need be with
//! empty slices, and the primary takes of each object the newest version that N members have. Objects without one are reported
//! and wait; only a person's consent (`PgRecord::accepted_at`) gives them up. So a disk that went back needs no consent here.

use crate::pg::begin_hand_over;
use crate::view::View;
use placement::{PgRecord, Scheme};
use std::collections::BTreeSet;
use wire::{Epoch, SliceId};

/// Copies that are merged into the one in sync, at most; the most promising are taken. With a pool's copies they are as many
/// members as a primary can have.
const MERGING_MAX: usize = 8;

/// Whether a slice is up or may come back.
pub fn may_return(view: &View, slice: SliceId) -> bool {
    !view.gone().has(slice) && view.home(slice).is_some()
}

/// The record with which a PG continues; `None` while there are too few slices to continue with. `put_back` are slices that have gone
/// back in time and whose disks' records do not say so yet. `is_accepted`: a person has agreed to the loss.
pub fn salvage(
    view: &View,
    scheme: Scheme,
    old: &PgRecord,
    put_back: &BTreeSet<SliceId>,
    is_accepted: bool,
) -> Option<PgRecord> {
    let survivors = Survivors { view, scheme, old, put_back };
    let mut new = survivors.choose_members()?;

    if scheme.code().is_some() {
        // The former primary's process may live, and stays named. Only what is about to be given up waits for all suppliers.
        new.epoch = Epoch(old.epoch.0 + 2);
        if is_accepted {
            new.accepted_at = Some(new.epoch);
        } else {
            // What a person accepted earlier does not cover this loss.
            new.accepted_at = None;
            new.merging.retain(|slice| old.merging.contains(slice));
        }
    } else {
        new.epoch = Epoch(old.epoch.0 + 1);
        new.primary_session = None;
        new.acting.clone_from(&old.acting);
    }

    let whole_at = if survivors.know_deletions(&new.in_sync) { old.whole_at } else { None };

    // What the record says of its absentees held for the copies that are given up now.
    let is_history_lost = is_accepted || whole_at.is_none();
    Some(PgRecord { whole_at, ..new.after(old) }.without_absentees(|_| is_history_lost))
}

/// What is left of a PG's members.
struct Survivors<'a> {
    view: &'a View,
    scheme: Scheme,
    old: &'a PgRecord,
    put_back: &'a BTreeSet<SliceId>,
}

impl Survivors<'_> {
    fn has_gone_back(&self, slice: SliceId) -> bool {
        let mut marks = self.view.disks().filter(|disk| disk.gone_back).flat_map(|disk| &disk.slices);
        self.put_back.contains(&slice) || marks.any(|mark| mark.slice == slice)
    }

    /// An intact slice has all that was written before it left, so what it lacks from that time was deleted.
    fn is_intact(&self, slice: SliceId) -> bool {
        may_return(self.view, slice) && !self.has_gone_back(slice)
    }

    fn first_intact_lapsed(&self) -> Option<SliceId> {
        self.old.lapsed.iter().copied().find(|slice| self.is_intact(*slice))
    }

    /// The slices that the PG could continue with, the most promising first.
    fn candidates(&self) -> Vec<SliceId> {
        let old = self.old;
        let mut candidates: Vec<SliceId> = Vec::new();

        // Shards are no use alone, so those in sync stay, the ones that have not gone back first.
        if self.scheme.code().is_some() {
            candidates.extend(old.in_sync.iter().filter(|slice| self.is_intact(**slice)));
            candidates.extend(&old.in_sync);
        }
        candidates.extend(self.first_intact_lapsed());
        candidates.extend(old.in_sync.iter().chain(&old.lapsed).chain(&old.merging).chain(&old.acting));
        candidates.extend(old.target.iter().filter(|slice| self.view.up(**slice).is_some()));

        let mut seen = BTreeSet::new();
        candidates.retain(|slice| may_return(self.view, *slice) && seen.insert(*slice));
        candidates
    }

    /// The record with just enough candidates in sync, and the others to be merged. `None` if there are too few.
    fn choose_members(&self) -> Option<PgRecord> {
        let Self { scheme, old, .. } = *self;
        let mut in_sync = Vec::new();
        let mut merging = Vec::new();
        for slice in self.candidates() {
            let positions = scheme.count(old, in_sync.iter().copied());
            let adds_position = scheme.count(old, in_sync.iter().copied().chain([slice])) > positions;
            if adds_position && positions < scheme.needed() {
                in_sync.push(slice);
            } else {
                merging.push(slice);
            }
        }

        if scheme.count(old, in_sync.iter().copied()) < scheme.needed() {
            return None;
        }
        merging.truncate(MERGING_MAX);
        Some(PgRecord { in_sync, merging, ..begin_hand_over(old) })
    }

    /// Whether an old object that the new members in sync lack is known to have been deleted.
    fn know_deletions(&self, in_sync: &[SliceId]) -> bool {
        let old = self.old;
        if self.scheme.code().is_none() {
            return self.first_intact_lapsed().is_some();
        }

        // N members that lack an old object prove its deletion, as long as one of any N is intact.
        let were_complete =
            in_sync.iter().all(|slice| old.in_sync.contains(slice) || old.lapsed.contains(slice));
        let gone_back = old.in_sync.iter().chain(&old.lapsed).filter(|slice| self.has_gone_back(**slice));
        were_complete && gone_back.count() < self.scheme.needed()
    }
}

/// The record without copies that were to be merged and have been given up. Such a PG has stopped by then.
pub fn without_given_up(view: &View, old: &PgRecord) -> Option<PgRecord> {
    let stays = |slice: &SliceId| may_return(view, *slice);
    if old.primary.is_some() || old.merging.iter().all(stays) {
        return None;
    }

    let merging = old.merging.iter().copied().filter(stays).collect();
    Some(PgRecord { merging, ..old.clone() })
}
