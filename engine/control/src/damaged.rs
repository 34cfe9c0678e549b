//! Slices that do not open because their log or index is damaged (`store::salvage`).
//!
//! Such a slice may lack acknowledged writes, so it must not be the witness of any PG. It stays closed, and untouched, until each of
//! its PGs has another member in sync that is up. Then it leaves the in-sync sets like a disk that went back in time (`claims`).
//! Only when the records say so does its core drop what is damaged, so a crash at any point leaves nothing to remember. Where it is
//! the last in sync, a person decides (`drystone disk accept`).

use crate::claims::{self, OldCopies};
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::txn::put;
use engine::ToData;
use engine::msg::DamagedPart;
use placement::{Disk, DiskRecord, PgRecord, ScrubDepth, ScrubRecord, key};
use reactor::{Env, Mono};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PgId, SliceId};

/// Time between two looks at the map, in milliseconds.
const LOOK_MS: u64 = 200;

struct Damaged {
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
    slices: BTreeMap<SliceId, Damaged>,
    /// Copies on slices whose log was cut. Moves may be among the lost commits, and change no version: only a deep scrub finds the
    /// blocks whose old places were used again.
    unscrubbed: BTreeSet<(PgId, SliceId)>,
    next_look: Mono,
    pub(crate) in_flight: usize,
}

impl DamagedSlices {
    pub(crate) fn has(&self, slice: SliceId) -> bool {
        self.slices.contains_key(&slice)
    }
}

/// What a damaged slice needs next.
enum SalvageStep {
    /// Another member that is up, or a newer map.
    Time,
    Consent,
    Change(MetaRequest),
    Salvage(CoreId),
}

/// Whether a PG is being put together from this slice and others, after an accepted loss. Its members in sync are then no witnesses:
/// they may have missed writes.
fn is_merged(record: &PgRecord, slice: SliceId) -> bool {
    let is_short = record.in_sync.len() < record.target.len();
    let follows_loss = is_short && record.accepted_at > record.whole_at;
    record.merging.contains(&slice) || follows_loss && record.in_sync.contains(&slice)
}

impl ControlCore {
    pub(crate) fn slice_damaged(&mut self, slice: SliceId, part: DamagedPart, now: Mono) {
        let first = Damaged { part, since: now, is_ordered: false, keeps_place: true };
        self.damaged.slices.entry(slice).or_insert(first).is_ordered = false;
        self.marks.forget(slice);
        self.keep_places();
    }

    /// The slice has opened, or has failed for another reason.
    pub(crate) fn damage_ended(&mut self, slice: SliceId) {
        self.damaged.slices.remove(&slice);
        self.keep_places();
    }

    fn keep_places(&mut self) {
        let kept = self.damaged.slices.iter().filter(|(_, damaged)| damaged.keeps_place);
        self.registrar.salvaging = kept.map(|(slice, _)| *slice).collect();
    }

    pub(crate) fn plan_salvages(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.damaged.next_look || self.damaged.in_flight > 0 {
            return;
        }
        self.damaged.next_look = now.plus_ms(LOOK_MS);

        let mut requests = Vec::from_iter(self.next_scrub());
        let out_after_ms = self.view.settings().out_after_s.saturating_mul(1000);
        for slice in Vec::from_iter(self.damaged.slices.keys().copied()) {
            let need = self.need_of(slice).unwrap_or(SalvageStep::Time);
            let Some(damaged) = self.damaged.slices.get_mut(&slice).filter(|damaged| !damaged.is_ordered)
            else {
                continue;
            };
            match need {
                SalvageStep::Time => damaged.keeps_place &= now < damaged.since.plus_ms(out_after_ms),
                SalvageStep::Consent => damaged.keeps_place = false,
                SalvageStep::Change(request) => requests.push(request),
                SalvageStep::Salvage(core) => {
                    damaged.is_ordered = true;
                    if damaged.part == DamagedPart::Log {
                        self.damaged.unscrubbed.extend(self.view.pgs_of_slice(slice).map(|pg| (pg, slice)));
                    }
                    self.feed.order(core, ToData::Salvage { slice });
                }
            }
        }

        self.keep_places();
        for request in requests {
            self.damaged.in_flight += 1;
            self.ask(env, Requester::Salvage, request);
        }
    }

    /// `None` until the map shows the slice as down under this process. From then on it joins no PG.
    fn need_of(&self, slice: SliceId) -> Option<SalvageStep> {
        let view = &self.view;
        let session = self.registrar.session();
        let mut disk: Disk =
            self.config.disks.iter().find(|disk| disk.slices.iter().any(|own| own.id == slice))?.clone();
        disk.slices.retain(|own| own.id == slice);
        let (known, revision) = view.disk(disk.uuid)?;
        let is_claimed = known.process == self.registrar.process() && known.retired.is_none();
        if !is_claimed || view.live().get(&self.config.node)?.session != session || view.up(slice).is_some() {
            return None;
        }

        let mut old = OldCopies::default();
        old.look(view, self.mirror.revision(), BTreeSet::from([slice]));
        if !known.may_be_old {
            let records = || view.pgs_of_slice(slice).filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
            let is_merged = records().any(|record| is_merged(record, slice));
            if is_merged || view.holdings().are_hints() || !old.may_leave(&disk) {
                return Some(SalvageStep::Consent);
            }

            let has_witness =
                |record: &PgRecord| record.in_sync.iter().any(|other| view.up(*other).is_some());
            if !records().all(has_witness) {
                return Some(SalvageStep::Time);
            }
        }

        let (mut compares, mut writes, _) = old.leave(&[&disk], self.config.planted);
        if writes.is_empty() && known.gone_back {
            return Some(SalvageStep::Salvage(CoreId(disk.slices.first()?.core)));
        }

        compares.push(Compare::Bound { key: key::live(self.config.node), lease: session.0 });
        compares.push(Compare::ModRevision { key: key::disk(disk.uuid), revision });
        writes.push(claims::put(disk.uuid, &DiskRecord { gone_back: true, ..known.clone() })?);
        if let Some((compare, write)) = old.guard() {
            compares.push(compare);
            writes.push(write);
        }
        Some(SalvageStep::Change(MetaRequest::Txn { compares, writes }))
    }

    /// Asks for the deep scrub of a copy that is in sync again.
    fn next_scrub(&mut self) -> Option<MetaRequest> {
        let view = &self.view;
        let record_of = |pg: &PgId| view.pgs().get(pg).map(|entry| &entry.record);
        self.damaged
            .unscrubbed
            .retain(|(pg, slice)| record_of(pg).is_some_and(|record| record.names(*slice)));

        let is_back = |(pg, slice): &&(PgId, SliceId)| {
            view.up(*slice).is_some() && record_of(pg).is_some_and(|record| record.in_sync.contains(slice))
        };
        let copy @ (pg, _) = *self.damaged.unscrubbed.iter().find(is_back)?;
        self.damaged.unscrubbed.remove(&copy);

        let wanted = ScrubRecord { wanted: Some(ScrubDepth::Deep), ..view.scrub(pg).0 };
        let writes = vec![put(key::scrub(pg), &wanted).ok()?];
        Some(MetaRequest::Txn { compares: vec![Compare::Exists { key: key::pg(pg) }], writes })
    }
}
