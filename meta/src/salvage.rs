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
    let has_gone_back = |slice: &SliceId| {
        let mut marks = view.disks().filter(|disk| disk.gone_back).flat_map(|disk| &disk.slices);
        put_back.contains(slice) || marks.any(|mark| mark.slice == *slice)
    };
    // It has all that was written before it left, so what it lacks from that time was deleted.
    let is_intact = |slice: &&SliceId| may_return(view, **slice) && !has_gone_back(slice);
    let intact = old.lapsed.iter().find(is_intact);
    // Shards are no use alone, so those in sync stay, the ones that have not gone back first.
    let kept = old.in_sync.iter().filter(is_intact).chain(&old.in_sync).filter(|_| scheme.code().is_some());
    let former = old.in_sync.iter().chain(&old.lapsed).chain(&old.merging).chain(&old.acting);
    let targets = old.target.iter().filter(|slice| view.up(**slice).is_some());
    let mut seen = BTreeSet::new();
    let all = kept.chain(intact).chain(former).chain(targets).copied();
    let (mut in_sync, mut rest) = (Vec::new(), Vec::new());
    for slice in all.filter(|slice| may_return(view, *slice) && seen.insert(*slice)) {
        let before = scheme.count(old, in_sync.iter().copied());
        let adds = scheme.count(old, in_sync.iter().copied().chain([slice])) > before;
        if adds && before < scheme.needed() { &mut in_sync } else { &mut rest }.push(slice);
    }
    if scheme.count(old, in_sync.iter().copied()) < scheme.needed() {
        return None;
    }
    rest.truncate(MERGING_MAX);
    let mut new = PgRecord { in_sync, merging: rest, ..begin_hand_over(old) };
    let knows_deletions = if scheme.code().is_some() {
        // The former primary's process may live, and stays named. Only what is about to be given up waits for all suppliers.
        new.epoch = Epoch(old.epoch.0 + 2);
        // What a person accepted earlier does not cover this loss.
        new.accepted_at = is_accepted.then_some(new.epoch);
        if !is_accepted {
            new.merging.retain(|slice| old.merging.contains(slice));
        }
        let was_complete = |slice: &SliceId| old.in_sync.contains(slice) || old.lapsed.contains(slice);
        // N members that lack an old object prove its deletion, as long as one of any N is intact.
        let gone_back = old.in_sync.iter().chain(&old.lapsed).filter(|slice| has_gone_back(slice));
        new.in_sync.iter().all(was_complete) && gone_back.count() < scheme.needed()
    } else {
        (new.epoch, new.primary_session, new.acting) = (Epoch(old.epoch.0 + 1), None, old.acting.clone());
        intact.is_some()
    };
    Some(PgRecord { whole_at: old.whole_at.filter(|_| knows_deletions), ..new.after(old) })
}

/// The record without copies that were to be merged and have been given up. Such a PG has stopped by then.
pub fn without_given_up(view: &View, old: &PgRecord) -> Option<PgRecord> {
    let stays = |slice: &SliceId| may_return(view, *slice);
    (old.primary.is_none() && !old.merging.iter().all(stays))
        .then(|| PgRecord { merging: old.merging.iter().copied().filter(stays).collect(), ..old.clone() })
}
