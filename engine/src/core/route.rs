//! From the core to its primaries: whose a reply or a completion is, and what follows from a step.
//!
//! Request numbers and store tickets carry a class and a `Key`. A key that no longer resolves is merely late: its primary has
//! stepped down, or has given that work up. Changes in the own store are the exception, as their entries stay until they end.

use super::DataCore;
use crate::member_set::MemberSet;
use crate::op::{Op, OpStage};
use crate::peer::request;
use crate::primary::{PgContext, PgEvent, PgPhase, Primary, StepOutcome};
use crate::slab::Key;
use crate::slices::SliceLife;
use crate::ticket;
use engine_store::{ObjectData, ReadData, StoreError, StoreEvent};
use reactor::invariant::{OrBug, impossible};
use reactor::{Env, Frame};
use wire::{FrameKind, ObjectId};

/// The object that a read is for, and its PG.
#[derive(Clone, Copy)]
pub(super) struct ReadTarget {
    pub(super) pg: Key,
    pub(super) object: ObjectId,
}

impl DataCore {
    /// The primary of a PG, for the data path: its events have no `StepOutcome`. All others go through `step`.
    #[inline(always)]
    pub(crate) fn enter<'a>(
        &'a mut self,
        env: &'a mut dyn Env,
        pg: Key,
    ) -> Option<(&'a mut Primary, PgContext<'a>)> {
        self.pgs.get_mut(pg)?.enter(env, &mut self.shared, &mut self.work)
    }

    /// Gives an event to the primary of a PG, if that is here. Returns whether it wants another turn.
    pub(crate) fn step(&mut self, env: &mut dyn Env, pg: Key, event: PgEvent) -> bool {
        let Some((primary, mut cx)) = self.enter(env, pg) else { return false };
        primary.step(event, &mut cx);

        let StepOutcome { activated, again } = cx.outcome;
        if activated {
            self.recheck_queue(env, pg);
        }
        again
    }

    /// The PGs of the wanted primaries.
    pub(crate) fn primaries(&self, wanted: impl Fn(&Primary) -> bool) -> Vec<Key> {
        self.pgs.select(|pg| pg.primary.as_deref().is_some_and(&wanted))
    }

    pub(crate) fn step_all(
        &mut self,
        env: &mut dyn Env,
        wanted: impl Fn(&Primary) -> bool,
        event: impl Fn() -> PgEvent<'static>,
    ) {
        for pg in self.primaries(wanted) {
            self.step(env, pg, event());
        }
    }

    pub(crate) fn route_reply(&mut self, env: &mut dyn Env, at: usize, frame: Frame) {
        let (class, key) = Key::untag(frame.header.request);
        let owner = |class: u8| self.read_target(class, key).map_or(Key::NONE, |target| target.pg);
        let (pg, event) = match (frame.header.kind, class) {
            (
                FrameKind::SubWriteReply
                | FrameKind::SubZeroReply
                | FrameKind::SubDeleteReply
                | FrameKind::SubPushReply
                | FrameKind::SubShardReply
                | FrameKind::SubPurgeReply,
                request::OP,
            ) => {
                if let Some(op) = self.shared.ops.get(key)
                    && let Some((primary, mut cx)) = self.enter(env, op.pg)
                {
                    primary.step(PgEvent::ChangeReply(key, &frame.header), &mut cx);
                }
                return;
            }
            (FrameKind::ActivateReply, request::ACTIVATE) => (key, PgEvent::ActivateReply(&frame)),
            (FrameKind::SubOriginsReply, request::ORIGINS) => (key, PgEvent::OriginsReply(&frame.header)),
            (FrameKind::SubDigestsReply, request::LIST) => (key, PgEvent::DigestsReply(&frame)),
            (FrameKind::SubLookupReply, request::LIST) => (key, PgEvent::LookupReply(&frame)),
            (FrameKind::ListReply, request::LIST) => (key, PgEvent::ListReply(&frame)),
            (
                FrameKind::ListReply | FrameKind::SubLookupReply | FrameKind::SubDigestsReply,
                request::BACKFILL,
            ) => (key, PgEvent::BackfillReply(&frame)),
            (FrameKind::ListReply, request::SCRUB_LIST) => (key, PgEvent::ScrubListReply(&frame)),
            (FrameKind::SubVerifyReply, request::PUSH) => {
                (owner(ticket::RECOVERY_READ), PgEvent::RecoveryHashes(key, &frame))
            }
            (FrameKind::SubVerifyReply, request::COMPACT) => {
                (owner(ticket::COMPACT), PgEvent::CompactionHashes(key, &frame))
            }
            (FrameKind::SubVerifyReply, request::VERIFY) => {
                (owner(ticket::SCRUB), PgEvent::VerifyReply(key, &frame))
            }
            (
                FrameKind::SubPushReply
                | FrameKind::SubShardReply
                | FrameKind::SubDeleteReply
                | FrameKind::SubPurgeReply,
                request::PUSH,
            ) => (owner(ticket::RECOVERY_READ), PgEvent::PushReply(key, &frame.header)),
            (FrameKind::SubReadReply, request::FETCH) => {
                (owner(ticket::FETCH), PgEvent::FetchReply(key, frame))
            }
            (FrameKind::SubStatesReply | FrameKind::SubShardReply, request::FETCH) => {
                (owner(ticket::FETCH), PgEvent::RebuildReply(key, &frame))
            }
            (FrameKind::SubReadReply, request::ROWS) => (owner(ticket::ROWS), PgEvent::RowsReply(key, frame)),
            // Origins that go ahead of a change are answered only when refused, and then so is the change.
            (FrameKind::Pong | FrameKind::Hello | FrameKind::SubOriginsReply, _) => return,
            _ => return self.shared.on_unsolicited(env, at, &frame.header),
        };
        self.step(env, pg, event);
    }

    pub(crate) fn on_store_event(&mut self, env: &mut dyn Env, at: usize, event: StoreEvent) {
        match event {
            StoreEvent::Done { ticket, result } => self.route_change(env, at, ticket, result),
            StoreEvent::Read { ticket, result } => self.route_read(env, at, ticket, result),
            StoreEvent::Object { ticket, result } => self.route_object(env, at, ticket, result),
            StoreEvent::Opened(result) => self.on_slice_opened(env, at, result),
            StoreEvent::BadBlock { object, error } => {
                tracing::warn!(%object, %error, "a block that was to be moved is bad");
                self.on_read_error(env, at, error, None);
            }
            StoreEvent::Closed(_) => {
                if let Some(slice) = self.shared.slices.get_mut(at).or_bug() {
                    slice.life = SliceLife::Closed;
                }
            }
        }
    }

    /// A store has finished a change.
    #[inline(always)]
    fn route_change(&mut self, env: &mut dyn Env, at: usize, ticket: u64, result: Result<(), StoreError>) {
        let (class, key) = Key::untag(ticket);
        if let Err(error) = result {
            self.on_store_error(env, at, error);
        }

        match class {
            ticket::OP => self.on_own_change_done(env, key, result),
            ticket::SUB => self.on_sub_change_done(env, key, result),
            ticket::COMPLETE => {
                // A store that fails takes its primary with it.
                if result.is_ok() {
                    self.step(env, key, PgEvent::WinnerStored);
                }
                self.on_change_ended(env, key, at);
            }
            ticket::ERASE => self.on_erased(result),
            ticket::NONE => {}
            _ => impossible(),
        }
    }

    /// A store has read a range for a client.
    #[inline(always)]
    fn route_read(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        ticket: u64,
        result: Result<ReadData, StoreError>,
    ) {
        let (class, key) = Key::untag(ticket);
        // Its errors are counted when its runs are read one by one.
        if class == ticket::STACK {
            return self.stack_read(env, key, result);
        }

        if let Err(error) = &result {
            self.on_read_error(env, at, *error, self.read_target(class, key));
        }
        if class >= ticket::GATHER {
            return self.run_read(env, class, key, result);
        }

        // The operation is gone if its PG was lost meanwhile. Its client has been answered then.
        let Some(op) = self.shared.ops.get(key) else { return };
        if op.on_copy {
            self.on_copy_read(env, key, result);
        } else if let Some((primary, mut cx)) = self.enter(env, op.pg) {
            primary.step(PgEvent::Read(key, result), &mut cx);
        }
    }

    /// A store has read blocks of an object, with its version.
    fn route_object(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        ticket: u64,
        result: Result<ObjectData, StoreError>,
    ) {
        let (class, key) = Key::untag(ticket);
        if let Err(error) = &result {
            self.on_read_error(env, at, *error, self.read_target(class, key));
        }

        let event = match class {
            ticket::RECOVERY_READ => PgEvent::RecoveryRead(key, result),
            ticket::SCRUB => PgEvent::CheckRead(key, result),
            ticket::FETCH => PgEvent::FetchRead(key, result),
            ticket::ROWS => PgEvent::RowsRead(key, result),
            ticket::COMPACT => return self.shared.compaction_read(env, key, result),
            ticket::SUB => return self.on_sub_read_done(env, key, result),
            ticket::NONE => return,
            _ => return impossible(),
        };
        if let Some(target) = self.read_target(class, key) {
            self.step(env, target.pg, event);
        }
    }

    /// The own store has made a change durable, or failed to.
    fn on_own_change_done(&mut self, env: &mut dyn Env, key: Key, result: Result<(), StoreError>) {
        let Some(op) = self.shared.ops.get(key).or_bug() else { return };
        let Op { pg, stage, at, .. } = *op;
        let object = op.object();
        if let Some(slice) = self.shared.slices.get(at) {
            slice.metrics.change_latency.record(env.now().since(op.arrived));
        }

        if stage == OpStage::Orphan {
            self.shared.ops.remove(key);
            return self.on_change_ended(env, pg, at);
        }
        match result {
            Ok(()) => {
                if let Some((primary, mut cx)) = self.enter(env, pg) {
                    primary.step(PgEvent::Stored(key), &mut cx);
                }
                self.on_change_ended(env, pg, at);
            }
            // The store stops with its first failed write; the slice is being given up (`on_slice_failed`),
            // and what became of this change is for the next primary to say.
            Err(error) => {
                tracing::error!(%object, %error, "own store could not keep a change");
                if let Some(op) = self.shared.ops.get_mut(key) {
                    op.pending -= MemberSet::LOCAL;
                }
                self.on_change_ended(env, pg, at);
                self.give_away(env, pg);
            }
        }
    }

    /// What a ticket reads, unless its owner has gone.
    fn read_target(&self, class: u8, key: Key) -> Option<ReadTarget> {
        let (pg, object) = match class {
            ticket::OP => self.shared.ops.get(key).map(|op| (op.pg, op.object())),
            ticket::RECOVERY_READ => {
                self.work.recoveries.get(key).map(|recovery| (recovery.pg, recovery.object))
            }
            ticket::FETCH => self.work.fetches.get(key).map(|fetch| (fetch.pg, fetch.object)),
            ticket::ROWS => self.work.rows.get(key).map(|rows| (rows.pg, rows.found.object)),
            ticket::SCRUB => self.work.checks.get(key).map(|check| (check.pg, check.piece.object)),
            ticket::COMPACT => self.shared.compactor.jobs.get(key).map(|job| (job.pg, job.object)),
            ticket::GATHER.. => self.shared.gathers.get(key).map(|gather| (gather.pg, gather.object(class))),
            ticket::SUB => self.subs.get(key).map(|sub| (sub.pg, sub.header.object)),
            _ => None,
        }?;
        Some(ReadTarget { pg, object })
    }

    /// A slice has finished a change of a PG. Promises and a new primary wait for the last one.
    pub(crate) fn on_change_ended(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let Some(local) = pg.local_at(at).or_bug() else { return };
        local.inflight = local.inflight.saturating_sub(1);
        if local.inflight > 0 {
            return;
        }

        let is_activating = local.activating.is_some();
        let is_settling =
            pg.primary.as_ref().is_some_and(|primary| primary.peering.phase() == PgPhase::Settling);
        if is_activating {
            self.poll_activation(env, key, at);
        }
        if is_settling {
            self.step(env, key, PgEvent::Settled);
        }
    }
}
