//! A PG that has lost every complete copy goes on with all that is left of it, once a person has accepted the loss.
//!
//! That happens when the complete copies were retired, or came back as older copies of themselves. No single one of the
//! others is known to be the best: one that missed writes may have been half recovered since, and one that was complete last
//! may have been put back. So one of them counts as in sync, the rest are `PgRecord::merging`, and the primary takes the
//! newest state of each object. The PG waits for each of them until it is up or a person retires its disk.

use crate::view::View;
use placement::PgRecord;
use std::collections::BTreeSet;
use wire::{Epoch, SliceId};

/// Copies that are merged into the one in sync, at most; the most promising are taken. With a pool's copies they are as many
/// members as a primary can have.
const MERGING_MAX: usize = 8;

/// Whether a slice is up or may come back.
pub fn may_return(view: &View, slice: SliceId) -> bool {
    !view.gone().has(slice) && view.home(slice).is_some()
}

/// The record with which a PG goes on; `None` while there is no slice to go on with. `put_back` are slices that have gone
/// back in time and whose disks' records do not say so yet.
pub fn salvage(view: &View, old: &PgRecord, put_back: &BTreeSet<SliceId>) -> Option<PgRecord> {
    let has_gone_back = |slice: &SliceId| {
        let mut marks = view.disks().filter(|disk| disk.gone_back).flat_map(|disk| &disk.slices);
        put_back.contains(slice) || marks.any(|mark| mark.slice == *slice)
    };
    // It has all that was written before it left, so what it lacks from that time was deleted.
    let intact = old.lapsed.iter().find(|slice| may_return(view, **slice) && !has_gone_back(slice));
    let former = old.in_sync.iter().chain(&old.lapsed).chain(&old.merging).chain(&old.acting);
    let targets = old.target.iter().filter(|slice| view.up(**slice).is_some());
    let mut seen = BTreeSet::new();
    let all = intact.into_iter().chain(former).chain(targets).copied();
    let mut left = all.filter(|slice| may_return(view, *slice) && seen.insert(*slice));
    let new = PgRecord {
        epoch: Epoch(old.epoch.0 + 1),
        primary: None,
        primary_session: None,
        in_sync: vec![left.next()?],
        merging: left.take(MERGING_MAX).collect(),
        ..old.clone()
    };
    Some(PgRecord { whole_at: intact.and(old.whole_at), ..new.after(old) })
}

/// The record without copies that were to be merged and have been given up. Such a PG has stopped by then.
pub(super) fn without_given_up(view: &View, old: &PgRecord) -> Option<PgRecord> {
    let stays = |slice: &SliceId| may_return(view, *slice);
    (old.primary.is_none() && !old.merging.iter().all(stays))
        .then(|| PgRecord { merging: old.merging.iter().copied().filter(stays).collect(), ..old.clone() })
}
