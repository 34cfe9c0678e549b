//! The steps that compact one stack (`placement::tree::Compaction`), as changes of the primary's own.
//!
//! No view can tell any of them, and each begins when all promotable members have the one before, so a failover at any point is harmless.
//! Nothing is locked: a client's change in between makes the stack be planned again.
//!
//! A step that frees blocks never waits for a member that is being recovered, because that member may be waiting for the room.

use super::decision::{Decision, DecisionKind};
use super::fetch::FetchPurpose;
use super::{PgContext, Primary};
use crate::compaction::{CompactionJob, CompactionStage, PAUSE_MAX_MS};
use crate::config::RECOVERY_COST_BYTES;
use crate::gather::stamp_of;
use crate::op::{Encoding, ObjectLock, OpKind};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::ticket;
use crate::vote::{Confirmation, ConfirmationOutcome};
use engine_store::{ObjectData, SliceStore, StoreError};
use placement::tree::{Compaction, needless_whiteouts};
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::layers::Level;
use wire::{BLOCK_BYTES, ImageId, Layer, ObjectId, SliceId};

/// How long a job waits for a stack that clients keep busy.
const TIMEOUT_MS: u64 = 200;
/// How long it waits for the hashes of other copies. Requests that a connection has lost are not repeated.
const CONFIRMATION_TIMEOUT_MS: u64 = 10_000;

/// Why a stack is left for another pass.
#[derive(Debug)]
enum CompactionObstacle {
    /// The job, the image's record or the store is gone.
    Gone,
    StackChanged,
    SliceFull,
    /// Blocks move only between objects that all members have.
    MemberBehind,
    /// A new version would be on N shards only, and one more failure would lose data that an absent member still protects.
    NoSpareShard,
    Unreadable,
    /// The other copies have not confirmed the blocks that are to move.
    Unconfirmed,
    ChangeRefused,
}

type CompactionResult<T> = Result<T, CompactionObstacle>;

/// A job's stack, as it is at the start of a turn.
struct CompactedStack {
    job: Key,
    /// The object that the job has read last, or any of the stack.
    object: ObjectId,
    levels: Vec<Level>,
}

/// The blocks that a step changes in one object.
struct ChangedBlocks {
    object: ObjectId,
    mask: u32,
}

fn local_store<'a>(cx: &'a PgContext) -> CompactionResult<&'a SliceStore> {
    cx.store_ref().ok_or(CompactionObstacle::Gone)
}

fn job_mut<'a>(cx: &'a mut PgContext, key: Key) -> CompactionResult<&'a mut CompactionJob> {
    cx.shared.compactor.jobs.get_mut(key).or_bug().ok_or(CompactionObstacle::Gone)
}

impl CompactedStack {
    fn stamp(&self, cx: &PgContext) -> CompactionResult<u64> {
        Ok(stamp_of(local_store(cx)?, self.object, self.levels.iter().map(|level| level.layer)))
    }

    /// The next step, or `None` if the stack is compact.
    fn plan(&self, cx: &PgContext, progress: &CompactionStage) -> CompactionResult<Option<Compaction>> {
        let layered = cx.shared.cluster_settings.layers.of(self.object.image);
        let layered = layered.filter(|layered| layered.record().is_some()).ok_or(CompactionObstacle::Gone)?;

        let mut has_changed = match progress {
            CompactionStage::Read(stamp, _)
            | CompactionStage::Confirming(stamp, ..)
            | CompactionStage::Copied(stamp) => *stamp != self.stamp(cx)?,
            _ => false,
        };
        if cx.planted.has(Bug::MoveIgnoresWrites) {
            has_changed = false;
        }
        if has_changed {
            return Err(CompactionObstacle::StackChanged);
        }

        if matches!(progress, CompactionStage::Copied(_)) {
            return Ok(Some(Compaction::Delete(self.object.layer())));
        }

        let mut inherits = layered.may_inherit_at(self.object);
        if cx.planted.has(Bug::WhiteoutsOfCloneDropped) {
            inherits = false;
        }
        Ok(layered.tree.compaction(&self.levels, inherits))
    }

    /// `None` for a deletion, which needs no parity.
    fn changed_by(&self, store: &SliceStore, step: Compaction) -> Option<ChangedBlocks> {
        match step {
            Compaction::Trim(layer, blocks) => {
                let object = self.object.in_layer(layer);
                Some(ChangedBlocks { object, mask: blocks & store.data_mask(object) })
            }
            Compaction::Move { from, to } => {
                let mask = store.written_mask(self.object.in_layer(from));
                Some(ChangedBlocks { object: self.object.in_layer(to), mask })
            }
            Compaction::Delete(_) => None,
        }
    }
}

/// Whether an object of the head has no data, and its whiteouts hide nothing.
fn is_needless(cx: &PgContext, object: ObjectId) -> bool {
    let Some(layered) = cx.shared.cluster_settings.layers.of(object.image) else { return false };
    let Ok(head) = layered.view(None) else { return false };
    let Some(store) = cx.store_ref() else { return false };

    let mut stack = store.stack(object);
    let Some(top) = stack.next() else { return false };
    top.data == 0 && needless_whiteouts(head, top, stack, layered.may_inherit_at(object)) == top.present
}

impl Primary {
    /// Asks once for passes over the garbage that the previous primary may have left in this PG.
    pub(super) fn resume_compaction(&mut self, cx: &mut PgContext) {
        if self.has_resumed_compaction {
            return;
        }
        let Some((store, group)) = cx.store_ref().zip(self.local_group(cx)) else { return };
        self.has_resumed_compaction = true;

        let has_empty_objects = group.empty > 0;
        let has_stacks = |image: &ImageId| {
            cx.shared.cluster_settings.layers.of(*image).is_some_and(|layered| layered.record().is_some())
                && store.next_stack(ObjectId { pool: self.id.pool, image: *image, index: 0 }).is_some()
        };
        let images = Vec::from_iter(group.images.iter().map(|(image, _)| *image).filter(has_stacks));

        cx.shared.rounds.orphan_returned |= has_empty_objects;
        for image in images {
            cx.shared.compactor.want_in(self.id, image, cx.env.now());
        }
    }

    /// Asks for a pass if a discard has made an object needless. Unlike in the base layer, the discard cannot delete it: what it
    /// hides depends on other objects, which may be changing.
    pub(super) fn compact_if_empty(cx: &mut PgContext, object: ObjectId) {
        if cx.planted.has(Bug::EmptyObjectsStay) {
            return;
        }

        if is_needless(cx, object) {
            cx.shared.compactor.want(object.image.base(), cx.env.now().plus_ms(PAUSE_MAX_MS));
        }
    }

    /// Takes a job as far as it goes now, and asks for another turn unless it is over.
    pub(super) fn on_compaction_turn(&mut self, cx: &mut PgContext, key: Key) {
        let Some(job) = cx.shared.compactor.jobs.get(key).or_bug() else { return };
        let object = job.object;
        if !self.serves() || !cx.lease_holds() || self.is_stack_disputed(object) {
            return;
        }

        let is_step_in_flight = cx.entries_in_stack(object).any(|entry| entry.lock == ObjectLock::OwnChange);
        if is_step_in_flight || matches!(job.progress, CompactionStage::Reading(_)) {
            cx.outcome.again = true;
            return;
        }

        if let CompactionStage::Confirming(_, _, confirmation) = &job.progress
            && confirmation.outcome().is_none()
        {
            cx.outcome.again = cx.now() < job.since.plus_ms(CONFIRMATION_TIMEOUT_MS);
            return;
        }

        let layers = &cx.shared.cluster_settings.layers;
        let is_unsettled = layers.of(object.image).is_some_and(|layered| layered.changed > layers.settled);
        if is_unsettled || cx.entries_in_stack(object).next().is_some() {
            let deadline = job.since.plus_ms(TIMEOUT_MS);
            cx.outcome.again = cx.now() < deadline;
            return cx.wake_at(deadline);
        }

        let progress = self.advance_compaction(cx, key, object).unwrap_or_else(|obstacle| {
            tracing::trace!(%object, ?obstacle, "a stack is left for the next pass of compaction");
            CompactionStage::Left
        });
        cx.outcome.again = !matches!(progress, CompactionStage::Done | CompactionStage::Left);

        let Some(job) = cx.shared.compactor.jobs.get_mut(key).or_bug() else { return };
        job.progress = progress;
        job.since = cx.env.now();
    }

    /// Whether a stack has an object whose state is not agreed on. One that recovery merely has to bring is.
    fn is_stack_disputed(&self, stack: ObjectId) -> bool {
        self.unequal_in_stack(stack).any(|object| {
            self.divergences.get(object).is_some()
                || self.is_contested(object)
                || !self.keepers(object).is_empty()
        })
    }

    /// Whether a coded object would be left without a shard to spare, which it has now.
    fn takes_spare_shard(&self, cx: &PgContext, step: Compaction, object: ObjectId) -> bool {
        let is_enough = |members| self.copies_with(cx, members) > cx.update.pool.scheme().needed();
        if matches!(step, Compaction::Move { .. }) || cx.planted.has(Bug::FreeingAwaitsRecovery) {
            return !is_enough(self.members.promotable());
        }

        // In a full pool nothing else helps the clients, whose own changes go without the absent member, too.
        if is_enough(!self.members.lacking(object)) || cx.shared.is_any_full(self.slices()) {
            return false;
        }

        // A member that is known to lack the object protects nothing, and one that has been given up is not expected back. The target
        // keeps such a one for as long as its successor waits for room.
        let record = &cx.update.record;
        let written_off = &cx.shared.cluster_settings.full.written_off;
        let is_awaited = |slice: &SliceId| {
            record.target.contains(slice) && !record.acting.contains(slice) && !written_off.contains(slice)
        };
        record.lapsed.iter().any(is_awaited) || !self.members.uncompared(object).is_empty()
    }

    fn advance_compaction(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        object: ObjectId,
    ) -> CompactionResult<CompactionStage> {
        let progress = std::mem::take(&mut job_mut(cx, key)?.progress);
        let store = local_store(cx)?;
        let stack =
            CompactedStack { job: key, object, levels: store.stack(object.in_layer(Layer::MAX)).collect() };
        let Some(step) = stack.plan(cx, &progress)? else { return Ok(CompactionStage::Done) };

        if let Compaction::Move { from, to } = step {
            if self.unequal_in_stack(object).next().is_some() {
                return Err(CompactionObstacle::MemberBehind);
            }

            let moving = store.data_mask(object.in_layer(from));
            if self.is_full_for(cx, OpKind::Write, object.in_layer(to), moving) {
                return Err(CompactionObstacle::SliceFull);
            }
        }

        let mut coded = None;
        if self.is_coded()
            && let Some(changed) = stack.changed_by(store, step)
        {
            if self.takes_spare_shard(cx, step, changed.object) {
                return Err(CompactionObstacle::NoSpareShard);
            }

            // The blocks for the new parity are read first, since a decision starts at once or not at all.
            let needed = self.untouched_blocks(cx, changed.object, changed.mask);
            if needed != 0 && !matches!(progress, CompactionStage::Read(_, Err(_))) {
                coded = self.poll_untouched(cx, key, changed.object, needed)?;
                if coded.is_none() {
                    return stack.stamp(cx).map(CompactionStage::Reading);
                }
            }
        }

        self.run_compaction_step(cx, &stack, step, progress, coded)
    }

    /// Returns the untouched blocks if the job has them at the object's present version, and else starts reading them.
    fn poll_untouched(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        object: ObjectId,
        needed: u32,
    ) -> CompactionResult<Option<Box<Encoding>>> {
        let stripe = Self::stripe_of(cx, object);
        let job = job_mut(cx, key)?;
        if job
            .untouched
            .as_ref()
            .is_some_and(|read| read.object == object && read.stripe == stripe && read.wanted == needed)
        {
            return Ok(Some(Encoding::with_untouched(job.untouched.clone())));
        }

        job.object = object;
        self.read_newest(cx, key.tagged(ticket::COMPACT_UNTOUCHED), object, needed);
        Ok(None)
    }

    fn run_compaction_step(
        &mut self,
        cx: &mut PgContext,
        stack: &CompactedStack,
        step: Compaction,
        progress: CompactionStage,
        coded: Option<Box<Encoding>>,
    ) -> CompactionResult<CompactionStage> {
        let object = stack.object;
        match step {
            Compaction::Delete(layer) => {
                self.start_compaction_change(cx, object.in_layer(layer), Decision::delete())?;
                Ok(CompactionStage::Planning)
            }
            Compaction::Trim(layer, blocks) => {
                let trim = Decision { blocks, sound: blocks, coded, ..Decision::new(DecisionKind::Trim) };
                self.start_compaction_change(cx, object.in_layer(layer), trim)?;
                Ok(CompactionStage::Planning)
            }
            Compaction::Move { from, to } => match progress {
                CompactionStage::Read(_, Err(error)) => {
                    self.on_move_unreadable(cx, object, error);
                    Err(CompactionObstacle::Unreadable)
                }
                CompactionStage::Read(stamp, Ok(read)) if from == object.layer() => {
                    match self.start_confirmation(cx, stack.job.tagged(request::COMPACT), object, &read) {
                        Some(confirmation) => Ok(CompactionStage::Confirming(stamp, read, confirmation)),
                        None => self.copy_to_layer(cx, stack, to, read, coded),
                    }
                }
                CompactionStage::Confirming(_, read, confirmation) if from == object.layer() => {
                    self.require_confirmed(cx, &confirmation)?;
                    self.copy_to_layer(cx, stack, to, read, coded)
                }
                _ => {
                    self.read_for_move(cx, stack.job, object.in_layer(from))?;
                    stack.stamp(cx).map(CompactionStage::Reading)
                }
            },
        }
    }

    fn copy_to_layer(
        &mut self,
        cx: &mut PgContext,
        stack: &CompactedStack,
        layer: Layer,
        read: ObjectData,
        coded: Option<Box<Encoding>>,
    ) -> CompactionResult<CompactionStage> {
        let bytes = u64::from(read.mask.count_ones()) * BLOCK_BYTES as u64;
        let copy = Decision { coded, ..Decision::patch(read) };
        self.start_compaction_change(cx, stack.object.in_layer(layer), copy)?;

        cx.shared.metrics.compacted_bytes.add(bytes);
        stack.stamp(cx).map(CompactionStage::Copied)
    }

    /// A member has voted on blocks that are to move (`confirm`).
    pub(super) fn on_compaction_hashes(&mut self, cx: &mut PgContext, key: Key, reply: &Frame) {
        self.on_hashes_status(cx, &reply.header);

        if let Some(job) = cx.shared.compactor.jobs.get_mut(key)
            && let CompactionStage::Confirming(_, _, confirmation) = &mut job.progress
        {
            Self::count_hashes(confirmation, reply);
            cx.shared.wake_in(cx.env, 0);
        }
    }

    /// Fails unless the local blocks have won, and starts the repair of those that have lost.
    fn require_confirmed(&mut self, cx: &mut PgContext, confirmation: &Confirmation) -> CompactionResult<()> {
        let outcome = confirmation.outcome().or_bug().ok_or(CompactionObstacle::Unconfirmed)?;
        self.report_dissent(cx, confirmation.object, &outcome);

        match outcome {
            ConfirmationOutcome::Confirmed => return Ok(()),
            ConfirmationOutcome::Outvoted(vote) => {
                if let Some(entry_key) = self.ensure_entry(cx, confirmation.object) {
                    self.start_block_search(cx, entry_key, FetchPurpose::Repair, vote);
                    self.drop_if_idle(cx, entry_key);
                }
            }
            ConfirmationOutcome::Tied(_) | ConfirmationOutcome::Incomplete => {}
        }
        Err(CompactionObstacle::Unconfirmed)
    }

    fn read_for_move(&mut self, cx: &mut PgContext, key: Key, source: ObjectId) -> CompactionResult<()> {
        let data_blocks = local_store(cx)?.data_mask(source);
        if self.damage.is_found_lost(source) {
            return Err(CompactionObstacle::Unreadable);
        }

        let ticket = key.tagged(ticket::COMPACT);
        if self.is_coded() {
            self.read_newest(cx, ticket, source, ALL_BLOCKS);
        } else if cx.store().and_then(|store| store.read_object(ticket, source)).is_err() {
            return Err(CompactionObstacle::Unreadable);
        }

        job_mut(cx, key)?.object = source;
        cx.charge_copy(data_blocks);
        Ok(())
    }

    fn on_move_unreadable(&mut self, cx: &mut PgContext, object: ObjectId, error: StoreError) {
        if let Some(entry_key) = self.ensure_entry(cx, object) {
            if error.is_bad_block() {
                self.start_repair(cx, entry_key);
            }
            self.drop_if_idle(cx, entry_key);
        }
    }

    fn start_compaction_change(
        &mut self,
        cx: &mut PgContext,
        object: ObjectId,
        decision: Decision,
    ) -> CompactionResult<()> {
        let entry_key = self.ensure_entry(cx, object).ok_or(CompactionObstacle::Gone)?;
        let has_started = self.start_decision(cx, entry_key, decision);
        self.drop_if_idle(cx, entry_key);

        cx.charge(RECOVERY_COST_BYTES);
        if has_started { Ok(()) } else { Err(CompactionObstacle::ChangeRefused) }
    }
}
