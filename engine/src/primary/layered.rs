//! Client operations on an image with layers. To replication, recovery and scrub each layer's object is one like any other; only
//! here are they a stack.
//!
//! An operation first waits, as a reader, at every object of its stack whose state could still be undone. Then a change goes to the
//! highest object that no snapshot has, else to a new one in the head's layer. Whenever it has waited, all of that is decided again.

use super::{Context, Link, MemberState, Primary};
use crate::compaction::PAUSE_MAX_MS;
use crate::gather::Gathered;
use crate::layers::Layered;
use crate::msg::PgUpdate;
use crate::op::{Obj, Op, OpKind, Stage, range_mask};
use crate::planted::Bug;
use crate::sealed::Seal;
use crate::shared::Shared;
use crate::slab::Key;
use placement::layers::{Layers, Lineage};
use placement::tree::{flattened, sources};
use reactor::invariant::OrBug;
use wire::frame::{FLAG_BACKGROUND, FLAG_LAYERS, FLAG_OVER_PARENT, FLAG_RESENT};
use wire::layers::{Ended, Level, Referral};
use wire::{FrameKind, Header, Layer, OBJECT_BLOCKS, ObjectId, Status};

/// What an operation does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
    /// It waits for a snapshot or rollback to settle.
    Pause,
    /// It waits until this layer's object may be read.
    Await(Layer),
    Read,
    /// It changes the first layer. A write of less than a block is merged with the second.
    Change(Layer, Layer),
    /// It was made before, in this layer.
    Repeat(Layer),
    Refer(Referral),
    /// There is nothing to change.
    Done,
}

impl Primary {
    /// Takes an operation to its next step. It has just been the first in the waiting list of `from`, if of any.
    pub(super) fn route(&mut self, cx: &mut Context, key: Key, from: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        if op.kind == OpKind::Read && op.header.is_block_query() {
            op.mask = u32::MAX;
        }
        let route = self.route_of(cx, key);
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let (layer, source) = match route {
            Err(status) => return self.fail(cx, key, status),
            Ok(Route::Done) => return self.gathered(cx, key, Gathered::Answer(Status::Ok, None, None)),
            Ok(Route::Refer(referral)) => {
                return self.gathered(cx, key, Gathered::Answer(Status::Inherited, None, Some(referral)));
            }
            Ok(Route::Pause) => {
                (op.stage, op.obj) = (Stage::Waiting, Key::NONE);
                return self.paused.push(key);
            }
            Ok(Route::Read) => {
                return match cx.shared.gather(cx.env, key, self.is_coded()) {
                    Ok(None) => (),
                    Ok(Some(gathered)) => self.gathered(cx, key, gathered),
                    Err(status) => self.fail(cx, key, status),
                };
            }
            Ok(Route::Await(layer) | Route::Repeat(layer)) => (layer, layer),
            Ok(Route::Change(layer, source)) => (layer, source),
        };
        let (object, as_reader) = (op.object().in_layer(layer), route == Ok(Route::Await(layer)));
        (op.header.object, op.as_reader, op.done_before) =
            (object, as_reader, route == Ok(Route::Repeat(layer)));
        if op.kind == OpKind::Delete {
            (op.kind, op.header.block, op.header.blocks) = (OpKind::Zero, 0, OBJECT_BLOCKS as u16);
        }
        let merges = op.is_piece() && !op.done_before;
        let Some(obj) = self.make(cx, object) else { return self.fail(cx, key, Status::NotPrimary) };
        if as_reader || !self.may_start(cx, key, obj, obj == from) {
            self.wait(cx, key, obj, obj == from);
            self.start_repair(cx, obj, false);
        } else {
            if cx.shared.cluster_settings.layers.of(object.image).is_some_and(Layered::is_forked) {
                cx.shared.compactor.want(object.image.base(), cx.env.now().plus_ms(PAUSE_MAX_MS));
            }
            if merges { self.start_merge(cx, key, obj, source) } else { self.start_change(cx, key, obj) }
        }
        self.drop_idle(cx, obj);
    }

    pub(super) fn route_of(&self, cx: &Context, key: Key) -> Result<Route, Status> {
        let op = cx
            .shared
            .ops
            .get(key)
            .filter(|op| op.client.is_some() && self.serves())
            .ok_or(Status::NotActive)?;
        let (header, stack, settings) = (&op.header, op.object(), &cx.shared.cluster_settings);
        let Some(layered) = settings.layers.of(stack.image) else {
            let is_flat = header.flags & FLAG_BACKGROUND != 0
                && header.snapshot().is_none()
                && settings.images.size_of(stack.image) > 0;
            return if is_flat { Ok(Route::Done) } else { Err(settings.images.unknown(stack.image)) };
        };
        let view = layered.view(header.snapshot())?;
        let changes = op.kind != OpKind::Read;
        // An older client would take what a clone inherits for zeroes.
        let is_old =
            header.flags & FLAG_LAYERS == 0 && layered.record().is_some_and(|record| record.parent.is_some());
        if is_old || changes && header.snapshot().is_some() {
            return Err(Status::Invalid);
        }
        if header.snapshot().is_none() {
            if (if changes { layered.cut } else { layered.rolled_back }) > settings.layers.settled
                && !cx.bug(Bug::CutWithoutPause)
            {
                return Ok(Route::Pause);
            }
            if header.flags & FLAG_BACKGROUND != 0 {
                return self.route_flattening(cx, op, layered);
            }
        }
        if changes {
            return self.route_change(cx, op, layered, view);
        }
        let counts = |layer| {
            (view.has(layer) || header.since().is_some())
                && (layer == view.layer || !cx.bug(Bug::LowerLayersNotAwaited))
        };
        Ok(self.first_unsure(cx, op, counts).unwrap_or(Route::Read))
    }

    fn route_change(
        &self,
        cx: &Context,
        op: &Op,
        layered: &Layered,
        head: &Lineage,
    ) -> Result<Route, Status> {
        if let Some(status) = cx.shared.refusal(op) {
            return Err(status);
        }
        let (stack, flags, store) = (op.object(), op.header.flags, cx.store_ref().ok_or(Status::NotActive)?);
        let levels = || store.stack(stack.in_layer(head.layer));
        let inherits = layered.parent_at(stack).is_some();
        let top = levels().map(|level| level.layer).find(|layer| head.has(*layer));
        let frozen =
            if cx.bug(Bug::WriteIntoSnapshot) && !head.gaps.is_empty() { None } else { layered.frozen_top };
        let is_free = |layer: &Layer| Some(*layer) > frozen.max(inherits.then_some(Layer::BASE));
        let target = Some(top.unwrap_or(Layer::BASE)).filter(is_free).unwrap_or(head.layer);
        // A plain write needs nothing of its target but its place in the order.
        let is_blind =
            op.kind == OpKind::Write && !op.is_piece() && flags & (FLAG_RESENT | FLAG_OVER_PARENT) == 0;
        if let Some(route) = self.first_unsure(cx, op, |layer| !is_blind || layer != target) {
            return Ok(route);
        }
        if is_blind {
            return Ok(Route::Change(target, target));
        }
        if flags & FLAG_RESENT != 0
            && let Some(layer) = cx.local.dedup.layer_of(stack, op.header.origin())
            && (layer == target || !cx.bug(Bug::RepeatedAfterSnapshot))
        {
            return Ok(Route::Repeat(layer));
        }
        let own = flattened(head, levels(), op.mask);
        let referral = layered.referral(stack, op.mask & !own.present);
        let (is_inherited, over_parent) = (referral.blocks != 0, flags & FLAG_OVER_PARENT != 0);
        Ok(match op.kind {
            OpKind::Write if op.is_piece() && is_inherited => Route::Refer(referral),
            OpKind::Write if op.is_piece() => Route::Change(
                target,
                sources(head, levels(), op.mask).next().map_or(target, |level| level.layer),
            ),
            OpKind::Write if over_parent && !is_inherited && !cx.bug(Bug::CopyUpOverwrites) => {
                return Err(Status::Exists);
            }
            OpKind::Write => Route::Change(target, target),
            _ if own.data != 0 => Route::Change(target, target),
            _ if !is_inherited || cx.bug(Bug::DiscardShowsParent) => Route::Done,
            // A new object only for whiteouts that hide something: guests discard all their free space.
            _ if over_parent || top == Some(target) => Route::Change(target, target),
            _ => Route::Refer(referral),
        })
    }

    /// Flattening asks which blocks any view inherits, and writes them beneath all others, where no writer can be in its way.
    fn route_flattening(&self, cx: &Context, op: &Op, layered: &Layered) -> Result<Route, Status> {
        let stack = op.object();
        match op.kind {
            _ if layered.parent_at(stack).is_none() => Ok(Route::Done),
            OpKind::Write if !op.is_piece() => Ok(Route::Change(Layer::BASE, Layer::BASE)),
            OpKind::Read => {
                let levels: Vec<Level> =
                    cx.store_ref().ok_or(Status::NotActive)?.stack(stack.in_layer(Layer::MAX)).collect();
                let inherited = match cx.bug(Bug::FlattenForgetsSnapshots) {
                    false => layered.tree.walk(&levels, |_, _| {}),
                    true => !flattened(layered.view(None)?, levels, u32::MAX).present,
                };
                Ok(self
                    .first_unsure(cx, op, |_| true)
                    .unwrap_or(Route::Refer(layered.referral(stack, inherited))))
            }
            _ => Err(Status::Invalid),
        }
    }

    /// The wait for an object of an operation's stack that may not be read now, among the layers that count.
    fn first_unsure(&self, cx: &Context, op: &Op, counts: impl Fn(Layer) -> bool) -> Option<Route> {
        let is_unsure =
            |object: &ObjectId| self.awaits(*object) || self.in_sync_of(self.lacking(*object)) != 0;
        let is_busy = |obj: &&Obj| obj.hinders_reading(op.mask) && !cx.bug(Bug::ReadOverlappingInflight);
        let busy = self.entries_in_stack(cx, op.object()).filter(is_busy).map(|obj| obj.id);
        busy.chain(self.unequal_in_stack(op.object()).filter(is_unsure))
            .map(ObjectId::layer)
            .find(|layer| counts(*layer))
            .map(Route::Await)
    }

    /// The objects of a stack in which some member differs.
    pub(super) fn unequal_in_stack(&self, stack: ObjectId) -> impl Iterator<Item = ObjectId> {
        let missing = self
            .members
            .iter()
            .filter(|member| !member.missing.is_empty())
            .flat_map(move |member| member.missing.range(stack.stack()));
        self.divergences
            .range(stack.stack())
            .map(|(object, _)| *object)
            .chain(missing.map(|(object, _)| *object))
    }

    /// Whether the index may answer an image scan: what it says of a snapshot's blocks must not be undone by a failover.
    pub(crate) fn may_scan_image(&self, shared: &Shared, request: &Header) -> bool {
        let first = ObjectId { index: 0, ..request.object }.in_layer(Layer::BASE);
        let image = first..=ObjectId { index: u64::MAX, ..first }.in_layer(Layer::MAX);
        let is_older = |op: &Op| {
            op.is_in_flight()
                && op.arrived <= shared.cluster_settings.layers.seen_at
                && image.contains(&op.object())
        };
        let mut possible = self.members.iter().filter(|member| member.in_sync || member.vouched_for);
        let may_be_undone = request.snapshot().or(request.since()).is_some()
            && (possible.any(|member| member.missing.range(image.clone()).next().is_some())
                || !self.ops.select(&shared.ops, is_older).is_empty());
        // A shrink erases what the answer shows past the end, so a discard there must be final before it hides a block.
        let end = shared.cluster_settings.images.size_of(first.image).div_ceil(wire::OBJECT_BYTES as u64);
        let past_end = ObjectId { index: end, ..first }..=*image.end();
        let hides = |op: &Op| {
            matches!(op.kind, OpKind::Zero | OpKind::Delete)
                && op.is_in_flight()
                && past_end.contains(&op.object())
        };
        let may_be_undone = may_be_undone || end > 0 && !self.ops.select(&shared.ops, hides).is_empty();
        !self.awaits_any_of(&image) && (!may_be_undone || shared.bug(Bug::ScanShowsUnconfirmed))
    }

    /// Whether every copy has durably deleted what this one has of the layers that rollbacks have cut out of an image.
    pub(crate) fn speaks_for_gaps(&self, shared: &Shared, update: &PgUpdate, record: &Layers) -> bool {
        let is_in_gap = |op: &Op| {
            let object = op.object();
            op.is_in_flight() && object.image.base() == record.image && !record.head.has(object.layer())
        };
        self.serves()
            && self.is_whole(update)
            && self.awaited() == 0
            && self.ops.select(&shared.ops, is_in_gap).is_empty()
    }

    /// Ends an operation that has changed nothing.
    pub(super) fn gathered(&mut self, cx: &mut Context, key: Key, gathered: Gathered) {
        match gathered {
            Gathered::Answer(status, data, referral) => {
                cx.shared.refer(key, referral);
                self.answer_read(cx, key, status, data);
            }
            Gathered::Coded(id) => {
                for (ticket, object, block, length) in
                    cx.shared.gathers.get(id).map(|gather| gather.runs(id)).into_iter().flatten()
                {
                    self.read_newest(cx, ticket, object, range_mask(block, length));
                }
            }
            Gathered::Moved => self.route(cx, key, Key::NONE),
            Gathered::Failed(object, error) => {
                if let Some(op) = cx.shared.ops.get_mut(key) {
                    op.header.object = object;
                }
                self.blocks_read(cx, key, Err(error));
            }
        }
    }

    pub(super) fn resume(&mut self, cx: &mut Context) {
        std::mem::take(&mut self.paused).into_iter().for_each(|key| self.route(cx, key, Key::NONE));
    }

    /// Once per tick: seals members (`sealed`), and takes up the garbage that the last primary may have left.
    pub(super) fn tend_layers(&mut self, cx: &mut Context) {
        self.resume(cx);
        if !self.serves() || !cx.lease_holds() || self.awaited() > 0 {
            return;
        }
        let table = &cx.shared.cluster_settings.layers;
        if !std::mem::replace(&mut self.swept, true) {
            cx.shared.rounds.orphan_returned |= self.held(cx).is_some_and(|group| group.empty > 0);
            for record in table.records().filter(|record| record.pools().contains(self.id.pool)) {
                cx.shared.compactor.want(record.image, cx.env.now());
            }
        }
        let (settled, is_older) = (table.settled, |op: &Op| op.is_in_flight() && op.arrived <= table.seen_at);
        let may_be_undone = || {
            self.members.iter().any(|member| (member.in_sync || member.vouched_for) && !member.is_complete())
                || !self.ops.select(&cx.shared.ops, is_older).is_empty()
        };
        // Any member may be the next primary, and has to know the fence.
        let covers_images = self.members.iter().all(|member| member.knows_fence);
        let seq = self.seq;
        let is_due =
            |member: &MemberState| member.sealed != settled || covers_images && member.quiet_at != Some(seq);
        if !self.members.iter().any(is_due) || may_be_undone() {
            return;
        }
        if self.is_coded() {
            cx.local.seal = Seal::own(self.epoch, settled);
        }
        let in_flight = self.ops.select(&cx.shared.ops, Op::is_in_flight);
        let oldest = in_flight.into_iter().filter_map(|key| Some(cx.shared.ops.get(key)?.seq)).min();
        for index in 0..self.members.len() {
            if let Some((peer, mut header)) = self.question(index, FrameKind::SubSeal, 0)
                && let Some(member) = self
                    .members
                    .get_mut(index)
                    .filter(|member| member.in_sync && member.link == Link::Up && is_due(member))
            {
                member.sealed = settled;
                header = header
                    .with_sealed_revision(settled)
                    .with_sealed_process(member.process.unwrap_or_default());
                let ended = match oldest {
                    _ if !covers_images => None,
                    None => Some(Ended::All),
                    Some(oldest) => (oldest > member.sealed_at).then_some(Ended::Earlier),
                };
                if let Some(ended) = ended {
                    (member.sealed_at, member.quiet_at) = (seq, (ended == Ended::All).then_some(seq));
                }
                cx.send_peer_header(peer, header.with_ended(ended));
            }
        }
    }
}
