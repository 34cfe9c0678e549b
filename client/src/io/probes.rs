//! Discards and block status of empty ranges cost one request for each stripe, instead of one for each object.
//!
//! The parts of one operation that lie in one stripe wait for a *probe*: a further part, which sends a `wire::stripe_query`. A part
//! whose object is vacant, in the image and in every ancestor that reaches it, is then done without a request. All others are sent as
//! usual, and so are all parts after a refusal.
//!
//! # Invariants
//!
//! - A part waits for a probe only if nothing blocked it when the probe was made. So the answer is later than all that precedes it.
//! - It keeps its place in the order meanwhile, and has never been sent.
//! - A probe changes nothing and conflicts with nothing. No part waits for it when it ends.

use super::Io;
use super::referrals::reframe;
use super::step::NextStep;
use crate::bounds::PROBES_MAX;
use crate::index::{OpIndex, PartIndex};
use crate::parent_read::{Leg, ParentRead};
use crate::part::{IoKind, Part, PartState, Piece};
use crate::slab::Slab;
use placement::PG_STRIPE_OBJECTS;
use reactor::Frame;
use reactor::invariant::OrBug;
use std::collections::{BTreeMap, VecDeque};
use wire::layers::Referral;
use wire::stripe_query::FLAG_STRIPE_QUERY;
use wire::{Header, Layer, OBJECT_BLOCKS, Status};

/// The fewest parts for which a probe can save a request.
const WAITERS_MIN: usize = 2;

/// Makes the stripe query of the present leg from the frame that the probe would send as a part.
#[cold]
pub(super) fn reframe_probe(frame: &mut Frame, probe: &Part, parent_read: &ParentRead) {
    reframe(frame, probe, parent_read);
    frame.header.flags |= FLAG_STRIPE_QUERY;
    frame.header.blocks = 0;
}

/// Makes the parts ready that still wait for a probe.
#[cold]
pub(super) fn release_waiters(
    probes: &mut BTreeMap<PartIndex, Vec<PartIndex>>,
    probe: PartIndex,
    parts: &mut Slab<Part>,
    ready: &mut VecDeque<PartIndex>,
) {
    for index in probes.remove(&probe).unwrap_or_default() {
        // A cancellation may have ended the part, and another may have its index.
        if let Some(part) = parts.get_mut(index).filter(|part| part.state == PartState::Probed { probe }) {
            part.state = PartState::Ready;
            ready.push_back(index);
        }
    }
}

impl Io {
    /// Puts probes in the place of the ready parts of an operation that has just been accepted.
    #[inline(never)]
    pub(super) fn start_probes(&mut self, op: OpIndex) {
        let Some(state) = self.ops.get(op).or_bug() else { return };
        let Some(image) = self.images.get(state.image).or_bug() else { return };
        let kind = if state.kind == IoKind::Zero { IoKind::ProbeZero } else { IoKind::ProbeWritten };
        let snapshot = image.snapshot;

        // A volume discards only what it has written. A truncation, and a successor's first change, have effects in holes too.
        let is_exempt = image.is_volume || image.truncation.is_some() || image.fence.is_successor();
        if is_exempt || (state.parts_left as usize) < WAITERS_MIN {
            return;
        }

        // The parts that nothing blocks are the last in the queue, in the order of their objects.
        let is_own = |index: &&PartIndex| self.parts.get(**index).is_some_and(|part| part.op == op);
        let own_count = self.ready.iter().rev().take_while(is_own).count();
        let own = self.ready.split_off(self.ready.len() - own_count);

        let mut by_stripe: BTreeMap<u64, Vec<PartIndex>> = BTreeMap::new();
        for index in own {
            let Some(part) = self.parts.get(index).or_bug() else { continue };
            // A fraction of a block is zeroed by a write.
            if part.is_fraction() {
                self.ready.push_back(index);
            } else {
                by_stripe.entry(part.object.index / PG_STRIPE_OBJECTS).or_default().push(index);
            }
        }

        for waiters in by_stripe.into_values() {
            if waiters.len() >= WAITERS_MIN && self.probes.len() < PROBES_MAX && self.parts.room() > 0 {
                self.add_probe(kind, snapshot, waiters);
            } else {
                self.ready.extend(waiters);
            }
        }
    }

    fn add_probe(&mut self, kind: IoKind, snapshot: Option<Layer>, waiters: Vec<PartIndex>) {
        let Some(first) = waiters.first().and_then(|index| self.parts.get(*index)).or_bug() else { return };
        let piece = Piece::of_blocks(first.object.index, 0, OBJECT_BLOCKS as u8);

        // Without blocks it is in nobody's way, and only a primary can answer it.
        let mut part = Part {
            mask: 0,
            may_ask_copy: false,
            ..Part::new(first.op, kind, first.object, first.pg, piece, 0)
        };
        part.start_parent_read(snapshot);
        self.add_part(part);
        let Some(&probe) = self.ready.back().or_bug() else { return };

        for index in &waiters {
            if let Some(part) = self.parts.get_mut(*index).or_bug() {
                part.state = PartState::Probed { probe };
            }
        }
        self.probes.insert(probe, waiters);
    }

    /// Ends or releases a probe's waiters. Those that an ancestor has to decide stay, and the probe continues to it.
    #[inline(never)]
    pub(super) fn apply_probe_reply(&mut self, probe: PartIndex, reply: &Header) -> NextStep {
        let (vacant, referral) = match reply.status {
            _ if !self.is_answer_to_probe(probe, reply) => (0, Referral::default()),
            Status::Ok => (reply.vacant_objects(), Referral::default()),
            Status::Inherited => (reply.vacant_objects(), reply.referral()),
            _ => (0, Referral::default()),
        };

        let mut inheriting = Vec::new();
        for index in self.probes.remove(&probe).or_bug().unwrap_or_default() {
            let waiter = self.parts.get(index).filter(|part| part.state == PartState::Probed { probe });
            let Some(bit) = waiter.map(|part| 1 << (part.object.index % PG_STRIPE_OBJECTS)) else { continue };

            if vacant & bit == 0 {
                self.make_ready(index);
            } else if referral.blocks & bit != 0 {
                inheriting.push(index);
            } else {
                self.finish_vacant(index);
            }
        }
        if inheriting.is_empty() {
            return NextStep::Done;
        }

        self.probes.insert(probe, inheriting);
        let parent_read = self.parts.get_mut(probe).and_then(|part| part.parent_read.as_mut());
        if let Some(parent_read) = parent_read.or_bug().filter(|parent_read| !parent_read.is_too_deep()) {
            parent_read.go_to(referral.parent);
            return NextStep::Continue;
        }

        release_waiters(&mut self.probes, probe, &mut self.parts, &mut self.ready);
        NextStep::Done
    }

    /// Whether a reply names the object of a probe's present leg.
    fn is_answer_to_probe(&self, probe: PartIndex, reply: &Header) -> bool {
        let Some(part) = self.parts.get(probe).or_bug() else { return false };
        match part.parent_read.as_ref().map(ParentRead::leg) {
            Some(Leg::Snapshot(object)) => reply.object == object.in_layer(Layer::BASE),
            _ => reply.object == part.object,
        }
    }

    fn finish_vacant(&mut self, index: PartIndex) {
        if self.parts.get(index).is_some_and(|part| part.kind == IoKind::Written) {
            self.deliver_mask(index, 0);
        }
        self.finish(index, Ok(()));
    }
}
