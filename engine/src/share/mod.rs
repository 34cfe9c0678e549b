//! Background work beside clients: it takes what they leave of a core and its drives, and a share of the rest, in the loop's own order
//! of work.
//!
//! A core without clients gives the background everything. Beside clients it measures, in short windows:
//!
//! - **The core's busy time.** The background continues while the core is idle for a good part of its time.
//! - **The time that clients' operations take.** A drive serves many at once, so it is busy not when one is in flight, but when they
//!   begin to wait for each other. The background has more pieces in flight for as long as that costs the clients little.
//!
//! Where neither has room, the *floor* holds: every client operation that ends earns credit, and pieces spend it. So the background gets a
//! fixed part of a busy core's work, however fast the machine is.
//!
//! Pieces are small, since a piece is what an operation may have to wait for: a scrub reads 32 KiB of an object at once. Where clients
//! have nothing in flight for a good part of the time, pieces begin in those gaps.
//!
//! A hard disk serves one operation at a time, so its own time is what counts (`spindle`).

mod pace;
mod spindle;
#[cfg(test)]
mod tests;

pub use spindle::Spindle;
pub(crate) use spindle::{SpindleAccount, SpindleUser};

use crate::config::{
    BACKGROUND_CREDIT_MAX_BYTES, BACKGROUND_SHARE, CLIENT_IDLE_MS, CLIENT_OP_COST_BYTES, Fraction,
};
use pace::{ClientWindow, Pace};
use reactor::Mono;

/// The length of a window, in milliseconds: some time slices of the scheduler.
const WINDOW_MS: u64 = 10;
/// The background takes spare time until a core is this busy. Queues grow quickly beyond it.
const BUSY_PERCENT_MAX: u64 = 75;
/// The same for work that is in no hurry.
const UNHURRIED_BUSY_PERCENT_MAX: u64 = 25;
/// Spare time that can be saved up or owed, in nanoseconds.
const SPARE_NS_MAX: i64 = 10_000_000;

/// What the background may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BackgroundTurn {
    /// No client is being served: as much as its own bounds allow.
    Alone,
    /// The next piece, beside clients.
    Beside,
    /// Nothing before more client operations have ended, or this moment has come.
    Wait(Mono),
}

/// The account of one core.
#[derive(Default)]
pub(crate) struct BackgroundShare {
    /// In bytes; negative after a piece larger than what had been earned.
    credit: i64,
    /// When clients count as gone.
    idle_at: Mono,
    /// The same for the clients of other primaries, whose changes come to this core as a member.
    member_idle_at: Mono,

    /// Clients' operations in flight, and the changes of other primaries' clients.
    operations: usize,
    member_changes: usize,

    window_end: Mono,
    /// When the window began, and the core's busy time then. `None` if it began without clients.
    window_start: Option<(Mono, u64)>,
    clients: ClientWindow,
    /// The time by which the core has lately stayed below `BUSY_PERCENT_MAX`; negative if above.
    spare_ns: i64,
    /// When a window last had the core above `UNHURRIED_BUSY_PERCENT_MAX`.
    loaded_at: Mono,
    pace: Pace,
}

impl BackgroundShare {
    /// A client operation of this many bytes has ended.
    #[inline]
    pub(crate) fn earn(&mut self, arrived: Mono, now: Mono, bytes: u64) {
        let Fraction { part, whole } = BACKGROUND_SHARE;
        let earned = (CLIENT_OP_COST_BYTES + bytes) * part / whole;
        self.credit = self.credit.saturating_add_unsigned(earned).min(BACKGROUND_CREDIT_MAX_BYTES);
        self.idle_at = now.plus_ms(CLIENT_IDLE_MS);
        self.clients.add(now.since(arrived));
    }

    #[inline]
    pub(crate) fn set_operations(&mut self, operations: usize) {
        self.operations = operations;
    }

    #[inline]
    pub(crate) fn begin_member_change(&mut self) {
        self.member_changes += 1;
    }

    /// A change of another primary's client has ended. It earns nothing here, as its primary does.
    #[inline]
    pub(crate) fn end_member_change(&mut self, arrived: Mono, now: Mono) {
        self.member_changes = self.member_changes.saturating_sub(1);
        self.member_idle_at = now.plus_ms(CLIENT_IDLE_MS);
        self.clients.add(now.since(arrived));
    }

    pub(crate) fn has_member_changes(&self) -> bool {
        self.member_changes > 0
    }

    #[inline]
    pub(crate) fn is_window_over(&self, now: Mono) -> bool {
        now >= self.window_end
    }

    /// Begins the next window. The core's busy time is read only beside clients.
    pub(crate) fn close_window(&mut self, now: Mono, read_busy_ns: impl FnOnce() -> u64) {
        self.window_end = now.plus_ms(WINDOW_MS);
        let clients = std::mem::take(&mut self.clients);
        let start = self.window_start.take();
        if self.is_alone(now) {
            self.spare_ns = 0;
            return;
        }

        let busy_ns = read_busy_ns();
        self.window_start = Some((now, busy_ns));
        let Some((began, busy_before_ns)) = start else { return };

        let length_ns = now.since(began);
        let busy_ns = busy_ns.saturating_sub(busy_before_ns).min(length_ns);
        let spare_ns = (length_ns * BUSY_PERCENT_MAX / 100).cast_signed() - busy_ns.cast_signed();
        self.spare_ns = (self.spare_ns + spare_ns).clamp(-SPARE_NS_MAX, SPARE_NS_MAX);
        if busy_ns * 100 > length_ns * UNHURRIED_BUSY_PERCENT_MAX {
            self.loaded_at = now;
        }

        self.pace.record(clients, length_ns, now);
    }

    fn is_alone(&self, now: Mono) -> bool {
        now >= self.idle_at.max(self.member_idle_at)
    }

    /// Whether a piece may begin now without credit.
    fn has_room(&self) -> bool {
        let awaits_gap = self.pace.has_gaps() && self.operations + self.member_changes > 0;
        self.has_spare_time() && !awaits_gap
    }

    fn has_spare_time(&self) -> bool {
        self.spare_ns >= 0 && self.pace.pieces() > 0
    }

    /// The pieces that may be in flight beside clients. Behind a deep queue each takes long, so the floor needs several.
    pub(crate) fn pieces(&self) -> usize {
        let spare = if self.spare_ns >= 0 { self.pace.pieces() } else { 0 };
        spare.max(self.pace.floor_pieces())
    }

    pub(crate) fn turn(&self, now: Mono) -> BackgroundTurn {
        self.turn_if(self.has_room(), self.idle_at, now)
    }

    /// The same for work that is in no hurry. It takes spare time, and is alone, only after the core has been calm for this many
    /// milliseconds: a scan leaves each core idle while it reads from the others.
    pub(crate) fn turn_after(&self, now: Mono, ms: u64) -> BackgroundTurn {
        let is_calm = now >= self.loaded_at.plus_ms(ms);
        self.turn_if(self.has_room() && is_calm, self.idle_at.plus_ms(ms), now)
    }

    fn turn_if(&self, has_room: bool, idle_at: Mono, now: Mono) -> BackgroundTurn {
        if now >= idle_at.max(self.member_idle_at) {
            BackgroundTurn::Alone
        } else if now >= idle_at || self.credit > 0 || has_room {
            BackgroundTurn::Beside
        } else {
            BackgroundTurn::Wait(self.window_end.max(now.plus_ms(1)).min(idle_at))
        }
    }

    /// A piece of background work of this many bytes begins.
    pub(crate) fn spend(&mut self, now: Mono, bytes: u64) {
        if now >= self.idle_at {
            // Idle time earns no credit.
            self.credit = 0;
        } else if self.has_spare_time() {
            // Spare time stands in for the floor, and leaves no debt.
            self.credit = 0i64.saturating_sub_unsigned(bytes);
        } else {
            self.credit = self.credit.saturating_sub_unsigned(bytes);
        }
    }
}
