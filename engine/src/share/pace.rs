//! How many pieces of background work a core has in flight beside clients, going by what that costs them.
//!
//! Nobody knows how many operations a drive serves at once. So each *round* begins with the fewest pieces, takes the time of the clients'
//! operations then as its baseline, and doubles the pieces until that time has grown by more than is tolerated. Rounds are short, since
//! the clients' own load changes the baseline.

use crate::config::RECOVERY_PARALLEL;
use reactor::Mono;

/// The length of a round, in milliseconds.
const ROUND_MS: u64 = 1_000;
/// The operations of which a mean is taken.
const SAMPLE_OPERATIONS_MIN: u64 = 8;
/// From this many operations in flight on average, clients are taken to work at full speed: what they lose in time they lose in rate.
const DEEP_QUEUE: u64 = 8;
/// By how much the clients' time may grow, in percent: while they have few operations in flight, and with a deep queue.
const SHALLOW_TOLERANCE_PERCENT: u64 = 25;
const DEEP_TOLERANCE_PERCENT: u64 = 10;
/// The floor may have one more piece in flight for this many of the clients' operations.
const OPERATIONS_PER_FLOOR_PIECE: u64 = 16;
/// Clients leave gaps while the time of their operations adds up to less than this percentage of all time.
const GAPLESS_PERCENT: u64 = 75;
/// The pieces in flight while they do. The next operation may have to wait for them all.
const GAP_PIECES_MAX: usize = 2;

/// The operations of clients that have ended in some time.
#[derive(Clone, Copy, Default)]
pub(super) struct ClientWindow {
    operations: u64,
    total_ns: u64,
}

impl ClientWindow {
    #[inline]
    pub(super) fn add(&mut self, took_ns: u64) {
        self.operations = self.operations.wrapping_add(1);
        self.total_ns = self.total_ns.wrapping_add(took_ns);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Baseline,
    Rising {
        baseline_ns: u64,
    },
    /// The next step has cost too much.
    Settled,
}

#[derive(Default)]
pub(super) struct Pace {
    stage: Stage,
    round_end: Mono,
    /// The pieces above the fewest.
    raised_pieces: usize,
    /// How many operations clients have had in flight, on average.
    depth: u64,
    /// They have had none for a good part of the time.
    has_gaps: bool,
    /// The windows since the last step, and their length.
    sample: ClientWindow,
    sample_ns: u64,
}

impl Pace {
    /// The pieces that the drives have room for. With none, the background has only its floor.
    pub(super) fn pieces(&self) -> usize {
        let fewest = usize::from(self.depth < DEEP_QUEUE);
        self.raised_pieces.max(fewest)
    }

    pub(super) fn has_gaps(&self) -> bool {
        self.has_gaps
    }

    pub(super) fn floor_pieces(&self) -> usize {
        (1 + (self.depth / OPERATIONS_PER_FLOOR_PIECE) as usize).min(RECOVERY_PARALLEL)
    }

    /// Takes a window that has ended.
    pub(super) fn record(&mut self, window: ClientWindow, length_ns: u64, now: Mono) {
        self.sample.operations += window.operations;
        self.sample.total_ns = self.sample.total_ns.saturating_add(window.total_ns);
        self.sample_ns += length_ns;
        if self.sample.operations < SAMPLE_OPERATIONS_MIN {
            return;
        }

        let ClientWindow { operations, total_ns } = std::mem::take(&mut self.sample);
        let sample_ns = std::mem::take(&mut self.sample_ns).max(1);
        self.depth = total_ns / sample_ns;
        self.has_gaps = total_ns < sample_ns * GAPLESS_PERCENT / 100;
        self.step(total_ns / operations, now);
    }

    fn step(&mut self, mean_ns: u64, now: Mono) {
        let tolerance_percent =
            if self.depth < DEEP_QUEUE { SHALLOW_TOLERANCE_PERCENT } else { DEEP_TOLERANCE_PERCENT };

        match self.stage {
            Stage::Baseline => {
                self.round_end = now.plus_ms(ROUND_MS);
                self.stage = Stage::Rising { baseline_ns: mean_ns };
                self.raise();
            }
            _ if now >= self.round_end => {
                self.stage = Stage::Baseline;
                self.raised_pieces = 0;
            }
            Stage::Rising { baseline_ns }
                if mean_ns <= baseline_ns + baseline_ns * tolerance_percent / 100 =>
            {
                self.raise()
            }
            Stage::Rising { .. } => {
                self.stage = Stage::Settled;
                self.raised_pieces /= 2;
            }
            Stage::Settled => {}
        }
    }

    fn raise(&mut self) {
        let most = if self.has_gaps { GAP_PIECES_MAX } else { RECOVERY_PARALLEL };
        self.raised_pieces = (2 * self.pieces()).clamp(1, most);
    }
}
