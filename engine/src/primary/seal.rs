//! What a primary can vouch for as final, because no failover could undo it. Members' seals (`crate::sealed`), scans of images and
//! the end of rollbacks rest on that.

use super::{MemberState, NO_REPLY, PgContext, Primary};
use crate::msg::PgUpdate;
use crate::op::{Op, OpKind};
use crate::planted::Bug;
use crate::sealed::Seal;
use crate::shared::Shared;
use placement::layers::Layers;
use std::ops::RangeInclusive;
use wire::{FrameKind, Header, Layer, OBJECT_BYTES, ObjectId};

/// The objects of `any_object`'s image from an index on, in all layers.
fn objects_from(any_object: ObjectId, index: u64) -> RangeInclusive<ObjectId> {
    let first = ObjectId { index, ..any_object }.in_layer(Layer::BASE);
    let last = ObjectId { index: u64::MAX, ..any_object }.in_layer(Layer::MAX);
    first..=last
}

/// Whether a change arrived before the core saw the latest layers, and so may belong to a snapshot.
fn may_be_in_snapshot(shared: &Shared, op: &Op) -> bool {
    op.arrived <= shared.cluster_settings.layers.seen_at
}

impl Primary {
    pub(super) fn has_change_in_flight(&self, shared: &Shared, is_wanted: impl Fn(&Op) -> bool) -> bool {
        !self.ops.select(&shared.ops, |op| op.is_in_flight() && is_wanted(op)).is_empty()
    }

    /// Whether the local index may answer the scan of an image.
    pub(crate) fn may_scan_image(&self, shared: &Shared, request: &Header) -> bool {
        let image = objects_from(request.object, 0);
        let reads_snapshot = request.snapshot().or(request.since()).is_some();

        let mut may_be_undone = (reads_snapshot && self.has_uncertain_snapshot(shared, &image))
            || self.has_discard_past_end(shared, *image.start());
        if shared.config.planted.has(Bug::ScanShowsUnconfirmed) {
            may_be_undone = false;
        }

        !may_be_undone && !self.divergences.awaits_any_in(image)
    }

    /// The objects of an image, from this one's stack on, of which no version can be read. The local index may be wrong about them.
    pub(crate) fn undecodable_from(&self, from: ObjectId) -> impl Iterator<Item = ObjectId> {
        self.divergences.damaged_in(objects_from(from, from.index))
    }

    fn has_uncertain_snapshot(&self, shared: &Shared, image: &RangeInclusive<ObjectId>) -> bool {
        let lacks_some = |member: &MemberState| member.missing.range(image.clone()).next().is_some();
        self.members.any_promotable(self.members.select(lacks_some))
            || self.has_change_in_flight(shared, |op| {
                may_be_in_snapshot(shared, op) && image.contains(&op.object())
            })
    }

    /// A shrink erases what a scan shows past the end, so a discard there must be final before it hides a block.
    fn has_discard_past_end(&self, shared: &Shared, first: ObjectId) -> bool {
        let end = shared.cluster_settings.images.size_of(first.image).div_ceil(OBJECT_BYTES as u64);
        let past_end = objects_from(first, end);
        let hides_blocks =
            |op: &Op| matches!(op.kind, OpKind::Zero | OpKind::Delete) && past_end.contains(&op.object());

        end > 0 && self.has_change_in_flight(shared, hides_blocks)
    }

    /// Whether all copies equal the local one in the layers that rollbacks have cut out of an image.
    pub(crate) fn speaks_for_gaps(&self, shared: &Shared, update: &PgUpdate, record: &Layers) -> bool {
        let is_in_gap =
            |op: &Op| op.object().image.base() == record.image && !record.head.has(op.object().layer());
        self.serves()
            && self.is_whole(update)
            && !self.divergences.awaits_any()
            && !self.has_change_in_flight(shared, is_in_gap)
    }

    fn are_snapshots_final(&self, shared: &Shared) -> bool {
        self.members.iter().all(|member| !member.is_promotable() || member.is_complete())
            && !self.has_change_in_flight(shared, |op| may_be_in_snapshot(shared, op))
    }

    /// Seals the members in sync whose last seal is out of date.
    pub(super) fn send_seals(&mut self, cx: &mut PgContext) {
        let settled = cx.shared.cluster_settings.layers.settled;

        let outdated = self
            .members
            .select(|member| member.seals.revision() != settled || !member.seals.is_quiet_at(self.last_seq));
        if outdated.is_empty() || !self.are_snapshots_final(cx.shared) {
            return;
        }

        if self.is_coded() {
            cx.local.seal = Seal::own(self.epoch, settled);
        }

        let in_flight = self.ops.select(&cx.shared.ops, Op::is_in_flight);
        let oldest = in_flight.into_iter().filter_map(|key| cx.shared.ops.get(key)).map(|op| op.seq).min();

        let sealable = self.members.select(|member| member.in_sync && member.is_up());
        for index in (outdated & sealable).iter() {
            let member = &self.members[index];
            let ended = member.seals.ended(oldest);
            let header = self
                .header_for(member, FrameKind::SubSeal, NO_REPLY)
                .with_sealed_revision(settled)
                .with_sealed_process(member.process.unwrap_or_default())
                .with_ended(ended);

            cx.send_peer_header(member.peer, header);
            self.members[index].seals.record_seal(settled, ended, self.last_seq);
        }
    }
}
