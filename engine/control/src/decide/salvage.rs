//! Slices that do not open because their log, index or pair of devices is damaged (`store::salvage`).
//!
//! Such a slice may lack acknowledged writes, so it must not be the witness of any PG. It stays closed, and untouched, until each of
//! its PGs has another member in sync that is up. Then it leaves the in-sync sets like a disk that went back in time (`claims`).
//! Only when the records say so does its core drop what is damaged, so a crash at any point leaves nothing to remember. Where it is
//! the last in sync, a person decides (`drystone disk accept`).
//!
//! # Invariant
//!
//! A slice is salvaged only when the view shows its disk as gone back, and no PG record is left to change for it (also by
//! `untrusted`).

use super::claims::{OldCopies, OldCopyRemoval};
use super::{NodeFacts, untrusted};
use crate::records::{put, while_live};
use crate::view::View;
use engine::msg::DamagedPart;
use placement::{DiskRecord, PgRecord, key};
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, SliceId};

/// What a damaged slice needs next.
pub(crate) enum SalvageStep {
    /// Another member has to come up, or the map has to catch up.
    Wait,
    /// A person has to accept the loss.
    AwaitConsent,
    /// The records have to stop counting on the slice.
    Submit(MetaRequest),
    /// This core may drop what is damaged.
    Salvage(CoreId),
}

pub(crate) fn next_step(facts: NodeFacts<'_>, slice: SliceId, part: DamagedPart) -> SalvageStep {
    let NodeFacts { config, mirror, view, session, process, .. } = facts;
    let node = config.node;

    // The disk may have been retired and forgotten, or not be registered yet.
    let Some(mut disk) = config.disk_of(slice).cloned() else { return SalvageStep::Wait };
    let Some((known, revision)) = view.disk(disk.uuid) else { return SalvageStep::Wait };
    disk.slices.retain(|own| own.id == slice);

    // Once the map shows the slice as down under this process, it joins no further PG.
    let is_claimed = known.process == process && known.retired.is_none();
    let is_registered = view.live().get(&node).is_some_and(|live| live.session == session);
    if !is_claimed || !is_registered || view.up(slice).is_some() {
        return SalvageStep::Wait;
    }

    let old = OldCopies::find(view, mirror.revision(), BTreeSet::from([slice]));
    if !known.may_be_old {
        let records = || view.pgs_of_slice(slice).filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
        let is_merged = records().any(|record| is_merged(record, slice));
        if is_merged || view.holdings().are_hints() || !old.may_leave(&disk) {
            return SalvageStep::AwaitConsent;
        }

        let has_witness = |record: &PgRecord| record.in_sync.iter().any(|other| view.up(*other).is_some());
        if !records().all(has_witness) {
            return SalvageStep::Wait;
        }
    }

    let OldCopyRemoval { mut compares, mut writes, is_complete } = old.removal(&[&disk], config.planted);

    // The slice continues from whatever the salvage finds, which must not count as another rollback at its next start.
    let mut record = DiskRecord { gone_back: true, ..known.clone() };
    if is_complete && let Some(mark) = record.slices.iter_mut().find(|mark| mark.slice == slice) {
        mark.generation = 0;
        mark.log = None;
    }

    if writes.is_empty() && record == *known {
        let Some(own) = disk.slices.first().or_bug() else { return SalvageStep::Wait };
        return next_marking_step(view, slice, part).unwrap_or(SalvageStep::Salvage(CoreId(own.core)));
    }

    compares.push(while_live(node, session));
    compares.push(Compare::ModRevision { key: key::disk(disk.uuid), revision });
    writes.push(put(key::disk(disk.uuid), &record));
    if let Some(guard) = old.guard() {
        compares.push(guard.compare);
        writes.push(guard.write);
    }
    SalvageStep::Submit(MetaRequest::Txn { compares, writes })
}

/// Whether a PG is being put together from this slice and others, after an accepted loss. Its members in sync are then no witnesses:
/// they may have missed writes.
fn is_merged(record: &PgRecord, slice: SliceId) -> bool {
    let is_short = record.in_sync.len() < record.target.len();
    let follows_loss = is_short && record.accepted_at > record.whole_at;
    record.merging.contains(&slice) || follows_loss && record.in_sync.contains(&slice)
}

/// Lost index pages only cost objects. But moves may be among lost commits, and the old places of their blocks be in use again.
fn next_marking_step(view: &View, slice: SliceId, part: DamagedPart) -> Option<SalvageStep> {
    if part == DamagedPart::Index {
        return None;
    }
    if untrusted::is_still_acting(view, slice) {
        return Some(SalvageStep::Wait);
    }
    untrusted::plan_marks(view, slice).map(SalvageStep::Submit)
}
