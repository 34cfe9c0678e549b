//! Takes this node's damaged slices through the steps that `decide::salvage` names.
//!
//! # Invariant
//!
//! No step is planned while a transaction of the last one is in flight.

use super::{Answer, NodeState, Part, Turn};
use crate::decide::salvage::{self, SalvageStep};
use crate::decide::untrusted;
use crate::periods::POLL_MS;
use crate::units::MS_PER_S;
use crate::view::View;
use engine::ToData;
use engine::msg::DamagedPart;
use reactor::invariant::OrBug;
use reactor::{Mono, Retry};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::MetaRequest;
use wire::{PgId, SliceId};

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
    slices: BTreeMap<SliceId, DamagedSlice>,
    /// Copies that are marked as `untrusted`. A deep scrub follows their recovery, which checks them without relying on that mark.
    unscrubbed: BTreeSet<(PgId, SliceId)>,
    retry: Retry,
}

impl DamagedSlices {
    pub(crate) fn has(&self, slice: SliceId) -> bool {
        self.slices.contains_key(&slice)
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

    pub(crate) fn mark(&mut self, node: &mut NodeState, slice: SliceId, part: DamagedPart, now: Mono) {
        let first = DamagedSlice { part, since: now, is_ordered: false, keeps_place: true };
        self.slices.entry(slice).or_insert(first).is_ordered = false;
        node.slices.forget_progress(slice);
        node.registrar.set_salvaging(self.keeping_places());
    }

    /// The slice has opened, or has failed for another reason.
    pub(crate) fn clear(&mut self, node: &mut NodeState, slice: SliceId) {
        self.slices.remove(&slice);
        node.registrar.set_salvaging(self.keeping_places());
    }

    fn advance(&mut self, node: &mut NodeState, slice: SliceId, now: Mono) -> Option<MetaRequest> {
        let damaged = self.slices.get_mut(&slice).or_bug()?;
        if damaged.is_ordered {
            return None;
        }

        match salvage::next_step(node.facts(), slice, damaged.part) {
            SalvageStep::Wait => {
                let out_after_ms = node.view.settings().out_after_s.saturating_mul(MS_PER_S);
                damaged.keeps_place &= now < damaged.since.plus_ms(out_after_ms);
            }
            SalvageStep::AwaitConsent => damaged.keeps_place = false,
            SalvageStep::Submit(request) => return Some(request),
            SalvageStep::Salvage(core) => {
                damaged.is_ordered = true;
                let marked =
                    node.view.pgs().iter().filter(|(_, entry)| entry.record.untrusted.contains(&slice));
                self.unscrubbed.extend(marked.map(|(pg, _)| (*pg, slice)));
                node.feed.send(core, ToData::Salvage { slice });
            }
        }
        None
    }
}

impl Part for DamagedSlices {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        if !self.retry.is_due(turn.now) {
            return;
        }
        self.retry.schedule(turn.now.plus_ms(POLL_MS));

        let mut requests = Vec::from_iter(self.plan_scrub(&node.view));
        for slice in Vec::from_iter(self.slices.keys().copied()) {
            requests.extend(self.advance(node, slice, turn.now));
        }
        node.registrar.set_salvaging(self.keeping_places());

        for request in requests {
            self.retry.started();
            turn.submit(request);
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}
