//! Slices that do not open because their log, index or pair of devices is damaged (`store::salvage`).
//!
//! Such a slice may lack acknowledged writes, so it must not be the witness of any PG. It stays closed, and untouched, until each of
//! its PGs has another member in sync that is up. Then it leaves the in-sync sets like a disk that went back in time (`claims`).
//! Only when the records say so does its core drop what is damaged, so a crash at any point leaves nothing to remember. Where it is
//! the last in sync, a person decides (`drystone disk accept`).
//!
//! # Invariants
//!
//! - A slice is salvaged only when the view shows its disk as gone back, and no PG record is left to change for it (also
//!   by `untrusted`).
//! - No step is planned while a transaction of the last one is in flight.

use crate::claims::{OldCopies, OldCopyRemoval};
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::records::{put, while_live};
use crate::units::MS_PER_S;
use crate::untrusted;
use crate::view::View;
use reactor::invariant::OrBug;

use collections::{SortedMap, SortedSet};
use engine::ToData;
use engine::msg::DamagedPart;
use placement::{DiskRecord, PgRecord, key};
use reactor::{Env, Mono, Retry};
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PgId, SliceId};

/// Time between two checks of the map, in milliseconds.
const POLL_MS: u64 = 200;

struct DamagedSlice {
    part: DamagedPart,
    since: Mono,
    /// Its core has been told to salvage it.
    is_ordered: bool,
    /// It is expected back soon, so its copies do not move.
    keeps_place: bool,
}

/// This node's damaged slices.
#[derive(Default)]
pub(crate) struct DamagedSlices {
    slices: SortedMap<SliceId, DamagedSlice>,
    /// Copies that are marked as `untrusted`. Releases before 0.10.0 drop that mark, so a deep scrub follows their recovery.
    unscrubbed: SortedSet<(PgId, SliceId)>,
    retry: Retry,
}

/// What a damaged slice needs next.
enum SalvageStep {
    /// Another member has to come up, or the map has to catch up.
    Wait,
    /// A person has to accept the loss.
    AwaitConsent,
    /// The records have to stop counting on the slice.
    Submit(MetaRequest),
    /// This core may drop what is damaged.
    Salvage(CoreId),
}

impl DamagedSlices {
    pub(crate) fn has(&self, slice: SliceId) -> bool {
        self.slices.contains_key(&slice)
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }

    fn keeping_places(&self) -> Vec<SliceId> {
        self.slices.iter().filter(|(_, damaged)| damaged.keeps_place).map(|(slice, _)| *slice).collect()
    }

    /// Requests the deep scrub of one copy that is in sync again.
    fn plan_scrub(&mut self, view: &View) -> Option<MetaRequest> {
        let record_of = |pg: &PgId| view.pgs().get(pg).map(|entry| &entry.record);
        self.unscrubbed.retain(|(pg, slice)| record_of(pg).is_some_and(|record| record.names(*slice)));

        let is_back = |(pg, slice): &&(PgId, SliceId)| {
            view.up(*slice).is_some() && record_of(pg).is_some_and(|record| record.in_sync.contains(slice))
        };
        let (pg, slice) = *self.unscrubbed.iter().find(is_back)?;
        self.unscrubbed.remove(&(pg, slice));

        let scrub = untrusted::request_deep_scrub(view, pg);
        Some(MetaRequest::Txn { compares: vec![scrub.compare], writes: vec![scrub.write] })
    }
}

/// Whether a PG is being put together from this slice and others, after an accepted loss. Its members in sync are then no witnesses:
/// they may have missed writes.
fn is_merged(record: &PgRecord, slice: SliceId) -> bool {
    let is_short = record.in_sync.len() < record.target.len();
    let follows_loss = is_short && record.accepted_at > record.whole_at;
    record.merging.contains(&slice) || follows_loss && record.in_sync.contains(&slice)
}

impl ControlCore {
    pub(crate) fn mark_damaged(&mut self, slice: SliceId, part: DamagedPart, now: Mono) {
        let first = DamagedSlice { part, since: now, is_ordered: false, keeps_place: true };
        self.damaged.slices.entry(slice).or_insert(first).is_ordered = false;
        self.marks.forget(slice);
        self.registrar.set_salvaging(self.damaged.keeping_places());
    }

    /// The slice has opened, or has failed for another reason.
    pub(crate) fn clear_damage(&mut self, slice: SliceId) {
        self.damaged.slices.remove(&slice);
        self.registrar.set_salvaging(self.damaged.keeping_places());
    }

    pub(crate) fn plan_salvages(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if !self.damaged.retry.is_due(now) {
            return;
        }
        self.damaged.retry.schedule(now.plus_ms(POLL_MS));

        let mut requests = Vec::from_iter(self.damaged.plan_scrub(&self.view));
        for slice in Vec::from_iter(self.damaged.slices.keys().copied()) {
            requests.extend(self.advance_salvage(slice, now));
        }
        self.registrar.set_salvaging(self.damaged.keeping_places());

        for request in requests {
            self.damaged.retry.started();
            self.submit(env, Requester::Salvage, request);
        }
    }

    fn advance_salvage(&mut self, slice: SliceId, now: Mono) -> Option<MetaRequest> {
        let step = self.next_salvage_step(slice);
        let damaged = self.damaged.slices.get_mut(&slice).or_bug()?;
        if damaged.is_ordered {
            return None;
        }

        match step {
            SalvageStep::Wait => {
                let out_after_ms = self.view.settings().out_after_s.saturating_mul(MS_PER_S);
                damaged.keeps_place &= now < damaged.since.plus_ms(out_after_ms);
            }
            SalvageStep::AwaitConsent => damaged.keeps_place = false,
            SalvageStep::Submit(request) => return Some(request),
            SalvageStep::Salvage(core) => {
                damaged.is_ordered = true;
                let marked =
                    self.view.pgs().iter().filter(|(_, entry)| entry.record.untrusted.contains(&slice));
                self.damaged.unscrubbed.extend(marked.map(|(pg, _)| (*pg, slice)));
                self.feed.send(core, ToData::Salvage { slice });
            }
        }
        None
    }

    /// Lost index pages only cost objects. But moves may be among lost commits, and the old places of their blocks be in use again.
    fn next_marking_step(&self, slice: SliceId) -> Option<SalvageStep> {
        if self.damaged.slices.get(&slice).or_bug()?.part == DamagedPart::Index {
            return None;
        }
        if untrusted::is_still_acting(&self.view, slice) {
            return Some(SalvageStep::Wait);
        }
        untrusted::plan_marks(&self.view, slice).map(SalvageStep::Submit)
    }

    fn next_salvage_step(&self, slice: SliceId) -> SalvageStep {
        let view = &self.view;
        let node = self.config.node;
        let session = self.registrar.session();

        // The disk may have been retired and forgotten, or not be registered yet.
        let Some(mut disk) = self.config.disk_of(slice).cloned() else { return SalvageStep::Wait };
        let Some((known, revision)) = view.disk(disk.uuid) else { return SalvageStep::Wait };
        disk.slices.retain(|own| own.id == slice);

        // Once the map shows the slice as down under this process, it joins no further PG.
        let is_claimed = known.process == self.registrar.process() && known.retired.is_none();
        let is_registered = view.live().get(&node).is_some_and(|live| live.session == session);
        if !is_claimed || !is_registered || view.up(slice).is_some() {
            return SalvageStep::Wait;
        }

        let old = OldCopies::find(view, self.mirror.revision(), SortedSet::from([slice]));
        if !known.may_be_old {
            let records = || view.pgs_of_slice(slice).filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
            let is_merged = records().any(|record| is_merged(record, slice));
            if is_merged || view.holdings().are_hints() || !old.may_leave(&disk) {
                return SalvageStep::AwaitConsent;
            }

            let has_witness =
                |record: &PgRecord| record.in_sync.iter().any(|other| view.up(*other).is_some());
            if !records().all(has_witness) {
                return SalvageStep::Wait;
            }
        }

        let OldCopyRemoval { mut compares, mut writes, is_complete } =
            old.removal(&[&disk], self.config.planted);

        // The slice goes on from whatever the salvage finds, which must not count as another rollback at its next start.
        let mut record = DiskRecord { gone_back: true, ..known.clone() };
        if is_complete && let Some(mark) = record.slices.iter_mut().find(|mark| mark.slice == slice) {
            mark.generation = 0;
            mark.log = None;
        }

        if writes.is_empty() && record == *known {
            let Some(own) = disk.slices.first().or_bug() else { return SalvageStep::Wait };
            return self.next_marking_step(slice).unwrap_or(SalvageStep::Salvage(CoreId(own.core)));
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
}
