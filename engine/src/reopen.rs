//! How slices that were given up come back while their process lives.
//!
//! A slice comes back when its disk only hung, or when nobody else has what it holds. It is reopened, as after a
//! restart, and three rules keep its former store from doing harm:
//!
//! - Nothing is opened before the device has ended everything it was given: a late write could land on newer data.
//! - The slice leads no placement group under an epoch in which it has failed: others may have taken over by then.
//! - Its peers take it for another process and compare it, as changes in flight may have been lost.
//!
//! Each failure doubles the pause before the next try, up to some four minutes.
//!
//! *Limits:* where there is room elsewhere, copies begin to move during a hang, and move back; a disk that hangs while its
//! superblock is read holds up the start of its node; a slice that others could replace, and that was given up for anything
//! but a hang, stays out until its process starts again.

use crate::core::{DataCore, Life};
use crate::disk_health::{Fault, Watch};
use crate::invariant::OrBug;
use crate::planted::Bug;
use reactor::Env;
use store::SliceStore;
use wire::{Epoch, Status};

/// Ticks before a slice is opened again, at most: it takes twice as many with each failure.
const AGAIN_TICKS_MAX: u32 = 256;
/// Ticks of service after which earlier failures are forgotten.
const CALM_TICKS: u32 = 600;

/// What a slice has failed for, and when it is tried again.
#[derive(Default)]
pub(crate) struct ReopenBackoff {
    fault: Option<Fault>,
    /// Failures since it last served for long.
    failures: u32,
    /// Ticks until it is tried.
    pause: u32,
    /// Ticks for which it has served.
    served: u32,
    /// A new store is being opened in place of the former one.
    is_opening: bool,
    /// Stores opened before the present one.
    lives: u64,
}

impl ReopenBackoff {
    pub(crate) fn failed(&mut self, fault: Fault) {
        self.pause = (1 << self.failures.min(31)).min(AGAIN_TICKS_MAX);
        self.failures += 1;
        (self.served, self.is_opening) = (0, false);
        self.fault = Some(fault);
    }

    /// The slice does not open; `is_disk`: because of its device. What lies on a disk is no better the next time.
    pub(crate) fn did_not_open(&mut self, is_disk: bool) {
        let before = self.fault.unwrap_or(Fault::Slice);
        self.failed(if is_disk { before } else { Fault::Refused });
    }

    pub(crate) fn serves(&mut self) {
        self.served = self.served.saturating_add(1);
        if self.served >= CALM_TICKS {
            self.failures = 0;
        }
    }

    /// One tick nearer; whether it is time.
    fn is_due(&mut self, is_spared: bool) -> bool {
        self.pause = self.pause.saturating_sub(1);
        let wanted = match self.fault {
            Some(Fault::Hang) => true,
            Some(Fault::Slice | Fault::Disk) => !is_spared,
            Some(Fault::Refused) | None => false,
        };
        wanted && self.pause == 0 && !self.is_opening
    }

    /// The new store has opened, or could not; whether there was one.
    pub(crate) fn ends(&mut self) -> bool {
        std::mem::take(&mut self.is_opening)
    }

    /// What peers take this slice's process for, with `process` being that of its core.
    pub(crate) fn process(&self, process: u64) -> u64 {
        process.wrapping_add(self.lives)
    }
}

impl DataCore {
    /// Reopens a slice that has failed, when it is time.
    pub(crate) fn open_again(&mut self, env: &mut dyn Env, at: usize) {
        let (is_spared, is_hasty) = (self.can_spare(at), self.shared.bug(Bug::ReopenTooSoon));
        let runs = self.shared.life == Life::Running;
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let is_quiet = slice.store.as_deref().is_none_or(SliceStore::is_quiet);
        if !slice.reopen.is_due(is_spared) || !runs || !is_quiet && !is_hasty {
            return;
        }
        tracing::info!(slice = %slice.id, disk = slice.disk().0, "a slice that had failed is opened again");
        slice.reopen.is_opening = true;
        slice.reopen.lives += 1;
        slice.open(env, &self.shared.config);
        let mut waiting = Vec::new();
        for (_, pg) in self.pgs.iter_mut() {
            for local in pg.locals.iter_mut().filter(|local| local.at == at) {
                waiting.extend(local.activating.take());
                // Its primaries ask for the promise again.
                local.activated = Epoch(0);
            }
        }
        for (conn, header) in waiting {
            self.shared.answer_status(env, conn, &header, Status::NotActive);
        }
    }

    /// A slice that had failed is open again.
    pub(crate) fn slice_is_back(&mut self, env: &mut dyn Env, at: usize) {
        if let Some(slice) = self.shared.slices.get_mut(at) {
            (slice.watch, slice.kept_despite, slice.failing) = (Watch::default(), None, false);
        }
        self.forget_lost_origins(at);
        // Placement groups may have left it meanwhile.
        self.look_for_orphans(env);
    }
}
