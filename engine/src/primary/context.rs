//! What a primary may use during one step, and what it asks of the core afterwards.

use super::BackgroundWork;
use crate::config::{NS_PER_MS, RECOVERY_BURST_MS, RECOVERY_COST_BYTES, RECOVERY_PASSES};
use crate::local_member::LocalMember;
use crate::msg::{PgUpdate, ToControl};
use crate::op::OpKind;
use crate::planted::Planted;
use crate::shared::Shared;
use crate::slab::Key;
use engine_store::{SliceStore, StoreError};
use reactor::{Env, Frame, IoBuf, Mono};
use wire::{BLOCK_BYTES, BlockCrcs, Header, InFlightBound, Status};

/// What the core has to do after a step.
#[derive(Clone, Copy, Default)]
pub(crate) struct StepOutcome {
    /// The primary has begun to serve: operations in the PG's queue may start.
    pub(crate) activated: bool,
    /// It wants another turn of the same job.
    pub(crate) again: bool,
}

/// A primary's way to everything outside itself.
pub(crate) struct PgContext<'a> {
    pub(super) env: &'a mut dyn Env,
    pub(super) shared: &'a mut Shared,
    pub(super) work: &'a mut BackgroundWork,
    /// The PG's latest record.
    pub(super) update: &'a PgUpdate,
    /// The primary's own copy, which outlives it.
    pub(super) local: &'a mut LocalMember,
    pub(super) planted: Planted,
    pub(crate) outcome: StepOutcome,
}

impl<'a> PgContext<'a> {
    #[inline(always)]
    pub(crate) fn new(
        env: &'a mut dyn Env,
        shared: &'a mut Shared,
        work: &'a mut BackgroundWork,
        update: &'a PgUpdate,
        local: &'a mut LocalMember,
    ) -> Self {
        let planted = shared.config.planted;
        Self { env, shared, work, update, local, planted, outcome: StepOutcome::default() }
    }

    pub(super) fn now(&self) -> Mono {
        self.env.now()
    }

    pub(super) fn lease_holds(&self) -> bool {
        self.shared.lease_holds(self.env)
    }

    /// `Ok`, or `lapsed` once the lease is over: the primary then no longer speaks for the PG.
    #[inline]
    pub(super) fn ok_under_lease(&self, lapsed: Status) -> Status {
        if self.lease_holds() { Status::Ok } else { lapsed }
    }

    /// The local store, if it takes operations.
    pub(super) fn store(&mut self) -> Result<&mut SliceStore, StoreError> {
        self.shared.store(self.local.at)
    }

    /// The local store, for lookups. It is gone when its slice has been given up.
    pub(super) fn store_ref(&self) -> Option<&SliceStore> {
        self.shared.store_ref(self.local.at)
    }

    #[inline]
    pub(super) fn answer(&mut self, op: Key, status: Status, data: Option<(IoBuf, BlockCrcs)>) {
        self.shared.answer(self.env, op, status, data);
    }

    #[inline]
    pub(super) fn send_peer(&mut self, peer: usize, frame: Frame) {
        self.shared.send_peer(self.env, peer, frame);
    }

    pub(super) fn send_peer_header(&mut self, peer: usize, header: Header) {
        self.send_peer(peer, Frame { header, crcs: BlockCrcs::default(), payload: None });
    }

    pub(super) fn send_control(&mut self, message: ToControl) {
        self.shared.send_control(message);
    }

    pub(super) fn wake_at(&mut self, at: Mono) {
        self.shared.wake_at(self.env, at);
    }

    pub(super) fn wake_in(&mut self, ms: u64) {
        self.shared.wake_in(self.env, ms);
    }

    /// States the bound of the local copy. That has to precede each change of it.
    #[inline]
    pub(super) fn set_in_flight_bound(&mut self, bound: InFlightBound) {
        self.local.in_flight_bound = Some(bound);
        self.shared.raise_in_flight(self.local.at, bound);
    }

    /// Whether the background may start another fetch or decision.
    pub(super) fn may_decide(&self) -> bool {
        self.work.may_decide(&self.shared.rounds)
    }

    /// An operation has ended. If it was the primary's own, it no longer counts against the core's bound.
    pub(super) fn release_background_slot(&mut self, kind: OpKind) {
        let rounds = &mut self.shared.rounds;
        match kind {
            OpKind::Purge => rounds.purges = rounds.purges.saturating_sub(1),
            OpKind::Decide => rounds.deciding = rounds.deciding.saturating_sub(1),
            OpKind::Read | OpKind::Write | OpKind::Zero | OpKind::Delete => {}
        }
    }

    /// Charges work on one object to the background's share.
    pub(super) fn charge(&mut self, bytes: u64) {
        self.shared.spend(self.local.at, self.env.now(), bytes);
    }

    /// Charges for sending the blocks of a mask to this many members in the background.
    pub(super) fn charge_recovery(&mut self, blocks: u32, members: u64) {
        let bytes = u64::from(blocks.count_ones()) * BLOCK_BYTES as u64;
        let earliest = Mono(self.now().0.saturating_sub(RECOVERY_BURST_MS * NS_PER_MS));
        self.shared.rounds.recovery_rate.spend(earliest, members * bytes);

        // Where it costs no credit, it still takes its place in a hard disk's piece.
        let is_free = self.shared.cluster_settings.prefers_recovery();
        self.charge(if is_free { 0 } else { RECOVERY_COST_BYTES + RECOVERY_PASSES * bytes });
    }

    /// Charges for reading the blocks of a mask, and for writing them once.
    pub(super) fn charge_copy(&mut self, blocks: u32) {
        let bytes = u64::from(blocks.count_ones()) * BLOCK_BYTES as u64;
        self.charge(RECOVERY_COST_BYTES + 2 * bytes);
    }
}
