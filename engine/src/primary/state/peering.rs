//! How far a primary has come from its record to serving.
//!
//! ```text
//!            own changes durable,      all members        every member
//!            own slice counted         have promised      is compared
//!  Settling ───────────────► Activating ───────► Comparing ───────► Active
//!                               ▲                 │      ◄───────
//!                               └─────────────────┘   a member has restarted
//!                the next epoch, or dedup logs are needed
//! ```
//!
//! # Invariants
//!
//! - The phase changes only along these arrows.
//! - Only a primary that has served continues into the next epoch.
//! - `highest_epoch` never falls.

use crate::config::SUPERSEDED_TICKS_MAX;
use reactor::invariant::holds;
use wire::{Epoch, ObjectId};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum PgPhase {
    /// Earlier changes must be durable on the local slice before its contents count.
    #[default]
    Settling,
    /// Members are asked to promise the epoch.
    Activating,
    Comparing,
    Active,
}

#[derive(Default)]
pub(crate) struct Peering {
    phase: PgPhase,
    has_served: bool,
    /// A member has shown a newer epoch, so nothing more is started under this one.
    is_superseded: bool,
    superseded_ticks: u32,
    /// The highest epoch in any version on any member.
    highest_epoch: Epoch,
    /// The local objects that changed last, once a comparison has needed them.
    history: Option<Vec<ObjectId>>,
}

impl Peering {
    #[inline]
    pub(crate) fn phase(&self) -> PgPhase {
        self.phase
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.phase, PgPhase::Active)
    }

    /// Whether the primary has been active under this epoch, or under one that leads to it without a gap.
    pub(crate) fn has_served(&self) -> bool {
        self.has_served
    }

    #[inline]
    pub(crate) fn is_superseded(&self) -> bool {
        self.is_superseded
    }

    #[track_caller]
    fn transition(&mut self, from: PgPhase, to: PgPhase) {
        holds(self.phase == from);
        self.phase = to;
    }

    pub(crate) fn start_activating(&mut self) {
        self.transition(PgPhase::Settling, PgPhase::Activating);
    }

    pub(crate) fn activate_again(&mut self) {
        self.transition(PgPhase::Comparing, PgPhase::Activating);
    }

    pub(crate) fn start_comparing(&mut self) {
        self.transition(PgPhase::Activating, PgPhase::Comparing);
        self.history = None;
    }

    /// Stops serving for another comparison. Any earlier phase leads to one anyway.
    pub(crate) fn compare_again(&mut self) {
        if self.is_active() {
            self.phase = PgPhase::Comparing;
        }
    }

    pub(crate) fn become_active(&mut self) {
        self.transition(PgPhase::Comparing, PgPhase::Active);
        self.has_served = true;
        self.history = None;
    }

    pub(crate) fn enter_next_epoch(&mut self) {
        holds(self.has_served);
        self.phase = PgPhase::Activating;
        self.is_superseded = false;
    }

    pub(crate) fn history(&self) -> &[ObjectId] {
        self.history.as_deref().unwrap_or_default()
    }

    /// Loads the history once for all members, whose lookups keep positions in it.
    pub(crate) fn ensure_history(&mut self, load: impl FnOnce() -> Option<Vec<ObjectId>>) {
        if self.history.is_none() {
            self.history = load();
        }
    }

    pub(crate) fn highest_epoch(&self) -> Epoch {
        self.highest_epoch
    }

    pub(crate) fn observe_epoch(&mut self, epoch: Epoch) {
        self.highest_epoch = self.highest_epoch.max(epoch);
    }

    /// Whether another primary has already made versions with this epoch or a later one.
    pub(crate) fn is_epoch_used(&self, epoch: Epoch) -> bool {
        self.highest_epoch > epoch || (self.highest_epoch == epoch && !self.has_served)
    }

    pub(crate) fn supersede(&mut self) {
        if !self.is_superseded {
            self.is_superseded = true;
            self.superseded_ticks = 0;
        }
    }

    /// Counts a tick of waiting for the newer epoch's record. Returns true if that ends the wait.
    pub(crate) fn expire_supersession(&mut self) -> bool {
        if !self.is_superseded {
            return false;
        }

        self.superseded_ticks += 1;
        self.is_superseded = self.superseded_ticks < SUPERSEDED_TICKS_MAX;
        !self.is_superseded
    }
}
