//! How slices that were given up come back while their process lives.
//!
//! A slice comes back when its disk only hung or lacked space, or when nobody else has what it holds. It is reopened, as after a
//! restart, and three rules keep its former store from doing harm:
//!
//! - Nothing is opened before the device has ended everything it was given: a late write could land on newer data.
//! - The slice leads no placement group under an epoch in which it has failed: others may have taken over by then.
//! - Its peers take it for another process and compare it, as changes in flight may have been lost.
//!
//! Each failure doubles the pause before the next try, up to some four minutes, or 16 seconds for a lack of space.
//!
//! *Limits:* where there is room elsewhere, copies begin to move during a hang, and move back; a disk that hangs while its
//! superblock is read holds up the start of its node; a slice that others could replace, and that was given up for anything
//! but a hang, a lack of space or damage, stays out until its process starts again.

use crate::config::TICK_MS;
use crate::disk_health::Fault;
use engine_store::OpenError;
use reactor::{Backoff, DiskError};

/// The pause before a slice is opened again. It is counted in ticks, so it stands still with the process.
const PAUSE: Backoff = Backoff { min_ms: TICK_MS, max_ms: 256 * TICK_MS };
/// Whoever has made room expects the disk back soon, however long it was full.
const PAUSE_FOR_SPACE: Backoff = Backoff { min_ms: TICK_MS, max_ms: 16 * TICK_MS };
/// Ticks of service after which earlier failures are forgotten.
const CALM_TICKS: u32 = 600;
/// Ticks of service after which a slice that has come back knows how the other members of its PGs fare.
const SETTLED_TICKS: u32 = 10;

/// How a slice is opened again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReopenMode {
    Intact,
    /// Without the damaged parts of its log or index.
    Salvage,
}

/// What a slice has failed for, and when it is tried again.
#[derive(Default)]
pub(crate) struct ReopenBackoff {
    fault: Option<Fault>,
    /// Failures since it last served for long.
    failures: u32,
    /// Ticks until it is tried.
    pause: u64,
    /// Ticks for which it has served.
    served: u32,
    /// A new store is being opened in place of the former one.
    is_opening: bool,
    /// Its log or index is damaged.
    is_damaged: bool,
    /// The control core lets the next opening drop what is damaged.
    salvages: bool,
    /// Stores opened before the present one.
    lives: u64,
}

impl ReopenBackoff {
    pub(crate) fn on_failure(&mut self, fault: Fault) {
        let backoff = if fault == Fault::NoSpace { PAUSE_FOR_SPACE } else { PAUSE };
        self.pause = backoff.pause_ms(self.failures) / TICK_MS;
        self.failures += 1;
        self.served = 0;
        self.is_opening = false;
        self.fault = Some(fault);
        self.is_damaged = false;
        self.salvages = false;
    }

    /// Only an error of the device is worth another try: what is stored will be no better the next time.
    pub(crate) fn on_open_error(&mut self, error: &OpenError) {
        let fault = match error {
            OpenError::Disk(DiskError::NoSpace) => Fault::NoSpace,
            OpenError::Disk(_) => self.fault.unwrap_or(Fault::Slice),
            _ => Fault::Refused,
        };
        self.on_failure(fault);
    }

    pub(crate) fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Lets the next opening salvage the slice, if it is damaged. Returns whether it is.
    pub(crate) fn allow_salvage(&mut self) -> bool {
        self.salvages |= self.is_damaged;
        self.is_damaged
    }

    /// Counts a tick in which the slice has served.
    pub(crate) fn tick_serving(&mut self) {
        self.served = self.served.saturating_add(1);
        if self.served >= CALM_TICKS {
            self.failures = 0;
        }
    }

    /// Whether it has not just come back.
    pub(crate) fn has_settled(&self) -> bool {
        self.failures == 0 || self.served >= SETTLED_TICKS
    }

    pub(crate) fn lacked_space(&self) -> bool {
        self.fault == Some(Fault::NoSpace)
    }

    /// Counts a tick of the pause.
    pub(crate) fn tick_failed(&mut self) {
        self.pause = self.pause.saturating_sub(1);
    }

    /// Whether the slice is to be opened now. `can_be_spared`: its PGs do without it.
    pub(crate) fn is_due(&self, can_be_spared: bool) -> bool {
        let is_wanted = match self.fault {
            Some(Fault::Hang) => true,
            Some(Fault::Slice | Fault::Disk | Fault::NoSpace) => !can_be_spared,
            Some(Fault::Refused) | None => false,
        };
        !self.is_opening && (self.salvages || is_wanted && self.pause == 0)
    }

    pub(crate) fn begin_opening(&mut self) -> ReopenMode {
        self.is_opening = true;
        self.is_damaged = false;
        self.lives += 1;
        if std::mem::take(&mut self.salvages) { ReopenMode::Salvage } else { ReopenMode::Intact }
    }

    /// Records that a store has opened or failed to. Returns whether it was to replace a former one.
    pub(crate) fn end_opening(&mut self) -> bool {
        std::mem::take(&mut self.is_opening)
    }

    /// What peers take this slice's process for, with `process` being that of its core.
    pub(crate) fn process(&self, process: u64) -> u64 {
        process.wrapping_add(self.lives)
    }
}
