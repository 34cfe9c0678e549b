//! What a primary may use during one step, and what it asks of the core afterwards.

use super::Work;
use crate::local_member::LocalMember;
use crate::msg::{PgUpdate, ToControl};
use crate::planted::Bug;
use crate::shared::Shared;
use crate::slab::Key;
use engine_store::{SliceStore, StoreError};
use reactor::{Env, Frame, IoBuf, Mono};
use wire::{BlockCrcs, Header, Status};

/// What the core has to do after a step.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outcome {
    /// The primary has begun to serve: operations in the PG's queue may start.
    pub(crate) activated: bool,
    /// It has joined the round of scans, which need not wait for the end of the batch.
    pub(crate) scans: bool,
    /// It is cut off from its members and gives the PG away.
    pub(crate) cut_off: bool,
    /// It wants another turn of the same job.
    pub(crate) again: bool,
}

/// A primary's way to everything outside itself.
pub(crate) struct Context<'a> {
    pub(super) env: &'a mut dyn Env,
    pub(super) shared: &'a mut Shared,
    pub(super) work: &'a mut Work,
    /// The PG's latest record.
    pub(super) update: &'a PgUpdate,
    /// The primary's own copy, which outlives it.
    pub(super) local: &'a mut LocalMember,
    pub(crate) outcome: Outcome,
}

impl<'a> Context<'a> {
    #[inline(always)]
    pub(crate) fn new(
        env: &'a mut dyn Env,
        shared: &'a mut Shared,
        work: &'a mut Work,
        update: &'a PgUpdate,
        local: &'a mut LocalMember,
    ) -> Self {
        Self { env, shared, work, update, local, outcome: Outcome::default() }
    }

    pub(super) fn may_decide(&self) -> bool {
        self.work.may_decide(&self.shared.rounds)
    }

    pub(super) fn now(&self) -> Mono {
        self.env.now()
    }

    pub(super) fn bug(&self, bug: Bug) -> bool {
        self.shared.bug(bug)
    }

    pub(super) fn lease_holds(&self) -> bool {
        self.shared.lease_holds(self.env)
    }

    /// The own store, for an operation.
    pub(super) fn store(&mut self) -> Result<&mut SliceStore, StoreError> {
        self.shared.store(self.local.at)
    }

    /// The same for looking things up only.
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

    pub(super) fn tell(&mut self, msg: ToControl) {
        self.shared.send_control(msg);
    }

    pub(super) fn wake_at(&mut self, at: Mono) {
        self.shared.wake_at(self.env, at);
    }

    pub(super) fn wake_in(&mut self, ms: u64) {
        self.shared.wake_in(self.env, ms);
    }
}
