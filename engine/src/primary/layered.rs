//! Client operations on an image with layers. To replication, recovery and scrub each layer's object is one like any other; only
//! here are they a stack.
//!
//! An operation first waits, as a reader, at every object of its stack whose state could still be undone. Then a change goes to the
//! highest object that no snapshot has, else to a new one in the head's layer. Whenever it has waited, all of that is decided again.

use super::order::QueuePlace;
use super::state::recoveries::RecoveryPriority;
use super::{PgContext, Primary};
use crate::compaction::PAUSE_MAX_MS;
use crate::gather::{GatherFrom, Gathered};
use crate::layers::Layered;
use crate::op::{Op, OpKind, OpStage, range_mask};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use engine_store::SliceStore;
use placement::layers::Lineage;
use placement::tree::{flattened, sources};
use reactor::invariant::OrBug;
use wire::frame::{FLAG_BACKGROUND, FLAG_OVER_PARENT, FLAG_RESENT};
use wire::layers::{Level, Referral};
use wire::{Layer, OBJECT_BLOCKS, ObjectId, Status};

/// What an operation on a stack does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LayerRoute {
    /// It waits for a snapshot or rollback to settle.
    Pause,
    /// It waits until this layer's object may be read.
    Await(Layer),
    Read,
    /// It changes `target`. A write of less than a block is merged with the block in `source`.
    Change {
        target: Layer,
        source: Layer,
    },
    /// It was applied before, in this layer.
    Duplicate(Layer),
    /// Its client has to ask the image's parent.
    Refer(Referral),
    /// There is nothing to change.
    Done,
}

impl LayerRoute {
    /// A change that needs no other layer.
    pub(super) fn change(layer: Layer) -> Self {
        Self::Change { target: layer, source: layer }
    }
}

/// The stack of a change, as the image's head sees it.
struct HeadStack<'a> {
    op: &'a Op,
    layered: &'a Layered,
    head: &'a Lineage,
    store: &'a SliceStore,
}

impl HeadStack<'_> {
    /// The objects of the stack, from the top down.
    #[inline]
    fn levels(&self) -> impl Iterator<Item = Level> {
        self.store.stack(self.op.object().in_layer(self.head.layer))
    }

    #[inline]
    fn top(&self) -> Option<Layer> {
        self.levels().map(|level| level.layer).find(|layer| self.head.has(*layer))
    }

    /// The layer that the change goes to.
    #[inline]
    fn target(&self, cx: &PgContext) -> Layer {
        let mut frozen_top = self.layered.frozen_top;
        if cx.planted.has(Bug::WriteIntoSnapshot) && !self.head.gaps.is_empty() {
            frozen_top = None;
        }

        // A clone's base layer is reserved for flattening.
        if self.layered.parent_at(self.op.object()).is_some() {
            frozen_top = frozen_top.max(Some(Layer::BASE));
        }

        let top = self.top().unwrap_or(Layer::BASE);
        if Some(top) > frozen_top { top } else { self.head.layer }
    }

    /// Those of the change's blocks that the head inherits from its parent, given those that it has itself.
    fn inherited(&self, present: u32) -> Referral {
        self.layered.referral(self.op.object(), self.op.mask & !present)
    }

    fn route_write(&self, cx: &PgContext, target: Layer) -> Result<LayerRoute, Status> {
        let op = self.op;
        let inherited = self.inherited(flattened(self.head, self.levels(), op.mask).present);

        if op.is_piece() {
            if inherited.blocks != 0 {
                return Ok(LayerRoute::Refer(inherited));
            }
            let source =
                sources(self.head, self.levels(), op.mask).next().map_or(target, |level| level.layer);
            return Ok(LayerRoute::Change { target, source });
        }

        // A copy-up was merged with the parent's block, so it is stale once the clone has its own.
        let mut is_stale_copy_up = op.header.flags & FLAG_OVER_PARENT != 0 && inherited.blocks == 0;
        if cx.planted.has(Bug::CopyUpOverwrites) {
            is_stale_copy_up = false;
        }

        if is_stale_copy_up { Err(Status::Exists) } else { Ok(LayerRoute::change(target)) }
    }

    fn route_discard(&self, cx: &PgContext, target: Layer) -> LayerRoute {
        let own = flattened(self.head, self.levels(), self.op.mask);
        if own.data != 0 {
            return LayerRoute::change(target);
        }

        let inherited = self.inherited(own.present);
        if inherited.blocks == 0 {
            return LayerRoute::Done;
        }
        if cx.planted.has(Bug::DiscardShowsParent) {
            return LayerRoute::Done;
        }

        // Guests discard all their free space, so a new object is made only once the client has found data in the parent.
        if self.op.header.flags & FLAG_OVER_PARENT != 0 || self.top() == Some(target) {
            LayerRoute::change(target)
        } else {
            LayerRoute::Refer(inherited)
        }
    }
}

/// Whether an operation on the head waits for all primaries to learn of a rollback or, if it is a change, of a snapshot.
#[inline]
fn must_pause(cx: &PgContext, op: &Op, layered: &Layered) -> bool {
    if cx.planted.has(Bug::CutWithoutPause) {
        return false;
    }

    let awaited = if op.kind == OpKind::Read { layered.rolled_back } else { layered.cut };
    awaited > cx.shared.cluster_settings.layers.settled
}

impl Primary {
    /// Takes an operation to its next step. `waited_at` is the entry whose first waiter it has just been, or `Key::NONE`.
    pub(super) fn route(&mut self, cx: &mut PgContext, key: Key, waited_at: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        if op.kind == OpKind::Read && op.header.is_block_query() {
            op.mask = ALL_BLOCKS;
        }

        let route = match self.route_of(cx, key) {
            Ok(route) => route,
            Err(status) => return self.conclude(cx, key, status),
        };
        match route {
            LayerRoute::Done | LayerRoute::Refer(_) if self.defer_hole_erasure(cx, key) => {}
            LayerRoute::Done => self.on_gathered(cx, key, Gathered::Answer(Status::Ok, None, None)),
            LayerRoute::Refer(referral) => {
                self.on_gathered(cx, key, Gathered::Answer(Status::Inherited, None, Some(referral)));
            }
            LayerRoute::Pause => self.pause_op(cx, key),
            LayerRoute::Read => match cx.shared.gather(cx.env, key, self.gather_from()) {
                // The result comes as `PgEvent::Gathered`.
                Ok(None) => {}
                Ok(Some(gathered)) => self.on_gathered(cx, key, gathered),
                Err(status) => self.conclude(cx, key, status),
            },
            LayerRoute::Await(layer)
            | LayerRoute::Duplicate(layer)
            | LayerRoute::Change { target: layer, .. } => {
                self.enter_layer(cx, key, layer, route, waited_at);
            }
        }
    }

    /// Binds an operation to one object of its stack, where it starts or waits.
    #[inline]
    fn enter_layer(&mut self, cx: &mut PgContext, key: Key, layer: Layer, route: LayerRoute, waited_at: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let object = op.object().in_layer(layer);
        let as_reader = matches!(route, LayerRoute::Await(_));
        let is_piece = op.is_piece();
        op.header.object = object;
        op.as_reader = as_reader;
        op.is_duplicate = matches!(route, LayerRoute::Duplicate(_));

        // Deleting one layer's object would uncover those below it.
        if op.kind == OpKind::Delete {
            op.kind = OpKind::Zero;
            op.header.block = 0;
            op.header.blocks = OBJECT_BLOCKS as u16;
        }

        let Some(entry_key) = self.ensure_entry(cx, object) else {
            return self.conclude(cx, key, Status::NotPrimary);
        };
        let place = if entry_key == waited_at { QueuePlace::Front } else { QueuePlace::Back };
        if as_reader || !self.may_start(cx, key, entry_key, place) {
            Self::enqueue(cx, key, entry_key, place);
            self.start_recovery(cx, entry_key, RecoveryPriority::Foreground);
        } else {
            if cx.shared.cluster_settings.layers.of(object.image).is_some_and(Layered::is_forked) {
                cx.shared.compactor.want(object.image.base(), cx.env.now().plus_ms(PAUSE_MAX_MS));
            }
            match route {
                LayerRoute::Change { source, .. } if is_piece => self.start_merge(cx, key, entry_key, source),
                _ => self.start_change(cx, key, entry_key),
            }
        }
        self.drop_if_idle(cx, entry_key);
    }

    fn pause_op(&mut self, cx: &mut PgContext, key: Key) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        op.stage = OpStage::Waiting;
        op.entry = Key::NONE;
        self.paused.push(key);
    }

    pub(super) fn resume_paused_ops(&mut self, cx: &mut PgContext) {
        for key in std::mem::take(&mut self.paused) {
            self.route(cx, key, Key::NONE);
        }
    }

    /// Decides an operation's next step, or why it fails.
    pub(super) fn route_of(&self, cx: &PgContext, key: Key) -> Result<LayerRoute, Status> {
        let op = cx.shared.ops.get(key).or_bug().ok_or(Status::NotActive)?;
        if op.client.is_none() || !self.serves() {
            return Err(Status::NotActive);
        }

        let header = &op.header;
        let image = header.object.image;
        let settings = &cx.shared.cluster_settings;
        let is_on_head = header.snapshot().is_none();
        let is_flattening = is_on_head && header.flags & FLAG_BACKGROUND != 0;
        let is_change = op.kind != OpKind::Read;

        let Some(layered) = settings.layers.of(image) else {
            let is_flat_already = is_flattening && settings.images.size_of(image) > 0;
            return if is_flat_already { Ok(LayerRoute::Done) } else { Err(settings.images.unknown(image)) };
        };
        let view = layered.view(header.snapshot())?;

        if is_change && !is_on_head {
            return Err(Status::Invalid);
        }

        if is_on_head && must_pause(cx, op, layered) {
            Ok(LayerRoute::Pause)
        } else if is_flattening {
            self.route_flattening(cx, op, layered)
        } else if is_change {
            self.route_change(cx, op, layered, view)
        } else {
            Ok(self.route_read(cx, op, view))
        }
    }

    #[inline]
    fn route_read(&self, cx: &PgContext, op: &Op, view: &Lineage) -> LayerRoute {
        let is_read = |layer| view.has(layer) || op.header.since().is_some();

        let mut uncertain = self.first_uncertain_layer(cx, op, is_read);
        if cx.planted.has(Bug::LowerLayersNotAwaited) {
            uncertain = self.first_uncertain_layer(cx, op, |layer| is_read(layer) && layer == view.layer);
        }
        uncertain.map_or(LayerRoute::Read, LayerRoute::Await)
    }

    fn route_change(
        &self,
        cx: &PgContext,
        op: &Op,
        layered: &Layered,
        head: &Lineage,
    ) -> Result<LayerRoute, Status> {
        if let Some(status) = cx.shared.refusal(op) {
            return Err(status);
        }

        let stack = HeadStack { op, layered, head, store: cx.store_ref().ok_or(Status::NotActive)? };
        let target = stack.target(cx);

        // A blind write needs nothing of its target but a place in its order.
        let is_blind = op.kind == OpKind::Write
            && !op.is_piece()
            && op.header.flags & (FLAG_RESENT | FLAG_OVER_PARENT) == 0;
        if let Some(layer) = self.first_uncertain_layer(cx, op, |layer| !is_blind || layer != target) {
            return Ok(LayerRoute::Await(layer));
        }
        if is_blind {
            return Ok(LayerRoute::change(target));
        }

        if op.is_resent_change() {
            let mut applied_in = cx.local.dedup.layer_of(op.object(), op.header.origin());
            if cx.planted.has(Bug::RepeatedAfterSnapshot) {
                applied_in = applied_in.filter(|layer| *layer == target);
            }
            if let Some(layer) = applied_in {
                return Ok(LayerRoute::Duplicate(layer));
            }
        }

        if op.kind == OpKind::Write {
            stack.route_write(cx, target)
        } else {
            Ok(stack.route_discard(cx, target))
        }
    }

    /// Flattening asks which blocks any view inherits, and writes them beneath all others, where no writer can be in its way.
    fn route_flattening(&self, cx: &PgContext, op: &Op, layered: &Layered) -> Result<LayerRoute, Status> {
        let stack = op.object();
        if layered.parent_at(stack).is_none() {
            return Ok(LayerRoute::Done);
        }
        if op.kind == OpKind::Write && !op.is_piece() {
            return Ok(LayerRoute::change(Layer::BASE));
        }
        if op.kind != OpKind::Read {
            return Err(Status::Invalid);
        }

        let store = cx.store_ref().ok_or(Status::NotActive)?;
        let levels: Vec<Level> = store.stack(stack.in_layer(Layer::MAX)).collect();
        let mut inherited = layered.tree.walk(&levels, |_, _| {});
        if cx.planted.has(Bug::FlattenForgetsSnapshots) {
            inherited = !flattened(layered.view(None)?, levels, ALL_BLOCKS).present;
        }

        Ok(match self.first_uncertain_layer(cx, op, |_| true) {
            Some(layer) => LayerRoute::Await(layer),
            None => LayerRoute::Refer(layered.referral(stack, inherited)),
        })
    }

    /// Among the layers that matter to an operation, the first whose state a failover could still undo.
    fn first_uncertain_layer(
        &self,
        cx: &PgContext,
        op: &Op,
        matters: impl Fn(Layer) -> bool,
    ) -> Option<Layer> {
        let busy = cx.entries_in_stack(op.object()).filter(|entry| entry.hinders_reading(op.mask));
        let mut first_busy = busy.map(|entry| entry.id.layer()).find(|layer| matters(*layer));
        if cx.planted.has(Bug::ReadOverlappingInflight) {
            first_busy = None;
        }

        first_busy.or_else(|| {
            let contested = self.unequal_in_stack(op.object()).filter(|object| self.is_contested(*object));
            contested.map(ObjectId::layer).find(|layer| matters(*layer))
        })
    }

    /// Whether an object's winner is elsewhere, or a promotable member lacks it. Nobody can read it then.
    pub(super) fn is_contested(&self, object: ObjectId) -> bool {
        self.divergences.awaits(object) || self.members.any_promotable(self.members.lacking(object))
    }

    /// The objects of a stack in which some member differs.
    pub(super) fn unequal_in_stack(&self, stack: ObjectId) -> impl Iterator<Item = ObjectId> {
        let incomplete = self.members.iter().filter(|member| !member.missing.is_empty());
        let missing = incomplete.flat_map(move |member| member.missing.range(stack.stack()));
        self.divergences.objects_in(stack.stack()).chain(missing.map(|(object, _)| *object))
    }

    fn gather_from(&self) -> GatherFrom {
        if self.is_coded() { GatherFrom::Shards } else { GatherFrom::OwnCopy }
    }

    /// Continues an operation with the result of reading its stack.
    pub(super) fn on_gathered(&mut self, cx: &mut PgContext, key: Key, gathered: Gathered) {
        match gathered {
            Gathered::Answer(status, data, referral) => {
                cx.shared.refer(key, referral);
                self.answer_read(cx, key, status, data);
            }
            Gathered::Coded(gather_key) => {
                let Some(gather) = cx.shared.gathers.get(gather_key).or_bug() else { return };
                for (ticket, object, block, length) in gather.runs(gather_key) {
                    self.read_newest(cx, ticket, object, range_mask(block, length));
                }
            }
            Gathered::Moved => self.route(cx, key, Key::NONE),
            Gathered::Failed(object, error) => {
                let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
                op.header.object = object;
                self.on_read_error(cx, key, error);
            }
        }
    }
}
