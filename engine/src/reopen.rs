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
//! but a hang or damage, stays out until its process starts again.

use crate::disk_health::Fault;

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
    pub(crate) is_opening: bool,
    /// Its log or index is damaged, and whether the control core lets the next opening drop that.
    pub(crate) is_damaged: bool,
    pub(crate) salvages: bool,
    /// Stores opened before the present one.
    pub(crate) lives: u64,
}

impl ReopenBackoff {
    pub(crate) fn failed(&mut self, fault: Fault) {
        self.pause = (1 << self.failures.min(31)).min(AGAIN_TICKS_MAX);
        self.failures += 1;
        (self.served, self.is_opening) = (0, false);
        self.fault = Some(fault);
        self.is_damaged = false;
        self.salvages = false;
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
    pub(crate) fn is_due(&mut self, is_spared: bool) -> bool {
        self.pause = self.pause.saturating_sub(1);
        let wanted = match self.fault {
            Some(Fault::Hang) => true,
            Some(Fault::Slice | Fault::Disk) => !is_spared,
            Some(Fault::Refused) | None => false,
        };
        (wanted && self.pause == 0 || self.salvages) && !self.is_opening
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
