//! What primaries on this node want in their PGs' records: members that are in sync again or no longer,
//! and consent to a hand-over. Each becomes a transaction that compares the record's revision; when the
//! record has changed meanwhile the request is looked at again, and forgotten when it no longer applies.
//!
//! Lost blocks and late copies are recorded here too. Their primary repeats them until it sees them on record, so nothing is tried again.
//!
//! # Invariants
//!
//! - A PG is in at most one transaction of `in_flight`, and in `busy` exactly as long.
//! - Batch numbers are never used again, also under a later session.

use super::{Answer, NodeState, Part, Tag, Turn};
use crate::config::{PG_REQUEST_TXNS_MAX, PG_REQUESTS_MAX, PG_REQUESTS_PER_TXN};
use crate::decide::director::pg_record::{PgRequest, finish_hand_over, fulfil};
use crate::decide::director::{PlannedTxn, put_record};
use crate::records::put;
use placement::late::{LateCopies, late_key};
use reactor::invariant::{OrBug, holds};

use crate::view::{PgEntry, View};
use engine::msg::PgReport;
use placement::trouble::{LostBlocks, lost_key};
use placement::{PgRecord, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, MetaReply, MetaRequest, Write};
use wire::{CoreId, Epoch, PgId, Revision, SessionId, SliceId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct MemberRequest {
    epoch: Epoch,
    request: PgRequest,
}

impl MemberRequest {
    /// The later epoch wins. Within one epoch a complaint outweighs `InSync`, and that makes an absentee's update needless.
    fn outweighs(self, new: Self) -> bool {
        let weight = |request| match request {
            PgRequest::Absentee(_) => 0,
            PgRequest::InSync => 1,
            _ => 2,
        };
        (self.epoch, weight(self.request)) > (new.epoch, weight(new.request))
    }
}

#[derive(Default)]
pub struct PgRequests {
    members: BTreeMap<(PgId, SliceId), MemberRequest>,
    /// Epochs under which our core has said that it is not (or no longer) primary.
    consents: BTreeMap<PgId, Epoch>,
    due: BTreeSet<PgId>,
    /// PGs whose request is on its way, with the revision it was computed from.
    busy: BTreeMap<PgId, Revision>,
    in_flight: BTreeMap<u64, Vec<PgId>>,
    next_batch: u64,
    /// Lost blocks that are to be recorded, and the epoch of the primary that has named them.
    lost: BTreeMap<PgId, (Epoch, LostBlocks)>,
    /// The same for late copies.
    late: BTreeMap<PgId, (Epoch, LateCopies)>,
    /// The transaction that records either: one at a time, so that they keep their order.
    finding_batch: Option<u64>,
}

impl PgRequests {
    /// Takes a primary's request about a member. It is dropped if too many wait, as the primary repeats it.
    pub fn add(&mut self, pg: PgId, epoch: Epoch, slice: SliceId, request: PgRequest) {
        let new = MemberRequest { epoch, request };
        let is_outweighed = self.members.get(&(pg, slice)).is_some_and(|old| old.outweighs(new));
        if self.members.len() < PG_REQUESTS_MAX && !is_outweighed {
            self.members.insert((pg, slice), new);
            self.due.insert(pg);
        }
    }

    /// A primary's core names all lost blocks of its PG.
    pub fn note_lost(&mut self, pg: PgId, epoch: Epoch, lost: LostBlocks) {
        self.lost.insert(pg, (epoch, lost));
    }

    /// A primary's core names all late copies of its PG.
    pub fn note_late(&mut self, pg: PgId, epoch: Epoch, copies: LateCopies) {
        self.late.insert(pg, (epoch, copies));
    }

    /// Like `plan_lost`. A person's decision changes the epoch, so no earlier message overwrites it.
    fn plan_late(&mut self, view: &View) -> Option<PlannedTxn> {
        while self.finding_batch.is_none() {
            let (pg, (epoch, copies)) = self.late.pop_first()?;
            if let Some(entry) = view.pgs().get(&pg).filter(|entry| entry.record.epoch == epoch) {
                let key = late_key(pg);
                let write = if copies.is_empty() { Write::Delete { key } } else { put(key, &copies) };
                return Some(self.begin_finding(pg, entry, vec![write]));
            }
        }
        None
    }

    fn begin_finding(&mut self, pg: PgId, entry: &PgEntry, writes: Vec<Write>) -> PlannedTxn {
        self.next_batch += 1;
        self.finding_batch = Some(self.next_batch);

        let compares = vec![Compare::ModRevision { key: key::pg(pg), revision: entry.revision }];
        PlannedTxn { batch: self.next_batch, request: MetaRequest::Txn { compares, writes } }
    }

    /// The transaction holds only while the PG's record does, so the next primary begins with all that this one has recorded.
    fn plan_lost(&mut self, view: &View) -> Option<PlannedTxn> {
        while self.finding_batch.is_none() {
            let (pg, (epoch, lost)) = self.lost.pop_first()?;
            let Some(entry) = view.pgs().get(&pg).filter(|entry| entry.record.epoch == epoch) else {
                continue;
            };

            let has_lost_blocks = lost != LostBlocks::default();
            let key = lost_key(pg);
            let mut writes = vec![if has_lost_blocks { put(key, &lost) } else { Write::Delete { key } }];
            let record = entry.record.clone().with_former(has_lost_blocks);
            if record.former != entry.record.former {
                writes.push(put_record(pg, &record));
            }

            return Some(self.begin_finding(pg, entry, writes));
        }
        None
    }

    /// A core has reported a PG: it acts under no earlier epoch any more. From the core of the former
    /// primary, and under a record without a primary, that is its consent.
    pub fn on_report(&mut self, view: &View, own: SessionId, from: CoreId, report: &PgReport) {
        // The PG may have been removed since the report.
        let Some(PgEntry { record, .. }) = view.pgs().get(&report.pg) else { return };
        let awaits_consent = record.primary.is_none() && record.primary_session == Some(own);
        let former = record.acting.first().and_then(|slice| view.home(*slice));
        let is_former = former
            .is_some_and(|home| CoreId(home.core) == from && view.node_of_session(own) == Some(home.node));
        if awaits_consent && is_former && report.epoch >= record.epoch {
            self.consents.insert(report.pg, report.epoch);
            self.due.insert(report.pg);
        }
    }

    pub fn on_pg_change(&mut self, pg: PgId) {
        if self.consents.contains_key(&pg) || self.pg_requests_of(pg).next().is_some() {
            self.due.insert(pg);
        }
    }

    /// The session is over, and with it all its requests.
    pub fn clear(&mut self) {
        *self = Self { next_batch: self.next_batch, ..Self::default() };
    }

    fn pg_requests_of(&self, pg: PgId) -> impl Iterator<Item = (SliceId, MemberRequest)> + '_ {
        let range = (pg, SliceId(0))..=(pg, SliceId(u64::MAX));
        self.members.range(range).map(|((_, slice), member)| (*slice, *member))
    }

    /// Whether `plan` would find something now.
    pub fn has_work(&self) -> bool {
        !self.due.is_empty() && self.in_flight.len() < PG_REQUEST_TXNS_MAX
    }

    fn plan_batch(&mut self, view: &View, own: SessionId) -> Option<PlannedTxn> {
        let mut pgs = Vec::new();
        let mut compares = Vec::new();
        let mut writes = Vec::new();
        while pgs.len() < PG_REQUESTS_PER_TXN
            && let Some(pg) = self.due.pop_first()
        {
            // A busy PG is due again after its reply.
            if !self.busy.contains_key(&pg)
                && let Some((record, revision)) = self.next_record(view, own, pg)
            {
                compares.push(Compare::ModRevision { key: key::pg(pg), revision });
                writes.push(put_record(pg, &record));
                pgs.push(pg);
                self.busy.insert(pg, revision);
            }
        }

        if pgs.is_empty() {
            return None;
        }

        compares.push(view.guard());
        self.next_batch += 1;
        self.in_flight.insert(self.next_batch, pgs);
        Some(PlannedTxn { batch: self.next_batch, request: MetaRequest::Txn { compares, writes } })
    }

    /// The record that fulfils the PG's first request that still applies; others are forgotten.
    fn next_record(&mut self, view: &View, own: SessionId, pg: PgId) -> Option<(PgRecord, Revision)> {
        let Some((entry, pool)) = view.pgs().get(&pg).zip(view.pools().get(&pg.pool)) else {
            self.forget(pg);
            return None;
        };
        if let Some(epoch) = self.consents.get(&pg) {
            let PgRecord { primary, primary_session, epoch: asked, .. } = &entry.record;
            let applies = primary.is_none() && *primary_session == Some(own) && asked <= epoch;

            match finish_hand_over(view, entry, pool, own).filter(|_| applies) {
                Some(record) => return Some((record, entry.revision)),
                // Nobody can take over yet.
                None if applies => {}
                None => {
                    self.consents.remove(&pg);
                }
            }
        }

        let pg_requests: Vec<(SliceId, MemberRequest)> = self.pg_requests_of(pg).collect();
        let mut found = None;
        for (slice, member) in pg_requests {
            let next = fulfil(entry, pool, own, member.epoch, slice, member.request)
                .filter(|next| !view.gone().strands(pool.scheme(), &entry.record, next));
            match next {
                Some(record) if found.is_none() => found = Some((record, entry.revision)),
                Some(_) => {}
                // A request of an epoch that the view has not reached yet stays.
                None if member.epoch > entry.record.epoch => {}
                None => {
                    self.members.remove(&(pg, slice));
                }
            }
        }
        found
    }

    fn forget(&mut self, pg: PgId) {
        let slices: Vec<SliceId> = self.pg_requests_of(pg).map(|(slice, _)| slice).collect();
        for slice in slices {
            self.members.remove(&(pg, slice));
        }
        self.consents.remove(&pg);
    }

    /// Makes all requests due that are not in flight.
    pub fn retry(&mut self) {
        let busy = &self.busy;
        let pgs = self.members.keys().map(|(pg, _)| *pg).chain(self.consents.keys().copied());
        let idle: Vec<PgId> = pgs.filter(|pg| !busy.contains_key(pg)).collect();
        self.due.extend(idle);
    }
}

impl Part for PgRequests {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let view = &node.view;
        if let Some(txn) = self.plan_late(view).or_else(|| self.plan_lost(view)) {
            turn.submit_tagged(Tag(txn.batch), txn.request);
        }

        while self.in_flight.len() < PG_REQUEST_TXNS_MAX
            && let Some(txn) = self.plan_batch(view, node.registrar.session())
        {
            turn.submit_tagged(Tag(txn.batch), txn.request);
        }
    }

    /// Conflicts and failures are tried again: at once where the record is another one by
    /// now, else when it changes or at the next `retry`.
    fn on_reply(&mut self, node: &mut NodeState, answer: &Answer) {
        let Tag(batch) = answer.tag;
        self.finding_batch.take_if(|own| *own == batch);
        // The batch may be one of lost blocks, or of an earlier session.
        let Some(pgs) = self.in_flight.remove(&batch) else { return };
        for (at, pg) in (0..).zip(pgs) {
            // The comparison that failed is that of another PG, or the guard.
            let other_conflict = matches!(answer.reply, MetaReply::CompareFailed { index } if index != at);
            let used = self.busy.remove(&pg).or_bug();
            let changed = node.view.pgs().get(&pg).map(|entry| entry.revision) != used;
            if changed || other_conflict {
                self.due.insert(pg);
            }
        }
        holds(self.busy.is_empty() == self.in_flight.is_empty());
    }
}
