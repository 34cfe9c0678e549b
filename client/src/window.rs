//! How much of an image's large operations is in flight at once.
//!
//! Each 4 MiB of an image go to one primary, so a stream's operations fall unevenly on the nodes. Where all share one bottleneck, a
//! link or a processor, those in a short queue overtake those in a long one, which wait twice the median. It is no slower then to
//! keep only a few MiB in flight, and the rest waits here, in order.
//!
//! Where drives are the bottleneck, it takes many at once. So the window is tried wider now and then. If that is faster, or
//! if nothing ends for a moment, it is opened for a long time. Small operations never wait here.

use crate::index::PartIndex;
use crate::part::{IoKind, Part};
use reactor::Mono;
use std::collections::VecDeque;

/// A part of this many bytes is large.
const LARGE_BYTES: u32 = 64 << 10;
/// The narrow window, and the one that it is compared with.
const NARROW_BYTES: u64 = 3 << 20;
const WIDE_BYTES: u64 = 8 << 20;
/// A rate is measured over this many bytes that end while others wait: a *round*.
const ROUND_BYTES: u64 = 32 << 20;
/// The window is opened when two wide rounds are faster by this part than the two narrow ones before them. One slow round, such as
/// the first, must not decide.
const GAIN_SHARE: u64 = 8;
/// Narrow rounds between two trials: twice as many each time.
const NARROW_ROUNDS_MIN: u32 = 2;
const NARROW_ROUNDS_MAX: u32 = 32;
/// Wide rounds of one trial.
const WIDE_ROUNDS: u32 = 2;
/// Bytes for which it stays open. Finding out again costs them a hundredth or two.
const OPEN_BYTES: u64 = 16 << 30;
/// It is opened when nothing has ended for so long, in milliseconds: a node that hangs must not hold up the others.
const STALL_MS: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Width {
    /// For this many more rounds.
    Narrow(u32),
    /// The same, if it continues being faster.
    Wide(u32),
    /// For this many more bytes.
    Open(u64),
}

/// A part that waits for room.
#[derive(Debug)]
struct HeldPart {
    part: PartIndex,
    bytes: u32,
}

#[derive(Debug)]
pub(crate) struct Window {
    width: Width,
    narrow_rounds: u32,
    /// What the last two narrow rounds took.
    narrow_ns: [u64; 2],
    /// Bytes of the parts that it has let through and that have not ended.
    used: u64,
    held: VecDeque<HeldPart>,
    /// Since when parts wait without one having ended.
    since: Mono,
    round_bytes: u64,
    round_ns: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            width: Width::Narrow(NARROW_ROUNDS_MIN),
            narrow_rounds: NARROW_ROUNDS_MIN,
            narrow_ns: [0; 2],
            used: 0,
            held: VecDeque::new(),
            since: Mono(0),
            round_bytes: 0,
            round_ns: 0,
        }
    }
}

impl Window {
    /// Whether a part has yet to pass a window.
    #[inline]
    pub(crate) fn applies_to(part: &Part) -> bool {
        part.bytes >= LARGE_BYTES && !part.in_window && matches!(part.kind, IoKind::Read | IoKind::Write)
    }

    fn has_room(&self) -> bool {
        match self.width {
            Width::Narrow(_) => self.used < NARROW_BYTES,
            Width::Wide(_) => self.used < WIDE_BYTES,
            Width::Open(_) => true,
        }
    }

    /// Lets a part through, or holds it.
    pub(crate) fn enter(&mut self, now: Mono, part: PartIndex, bytes: u32) -> bool {
        if self.held.is_empty() {
            if self.has_room() {
                self.used += u64::from(bytes);
                return true;
            }
            self.since = now;
        }
        self.held.push_back(HeldPart { part, bytes });
        false
    }

    /// The next part that it held and lets through now.
    pub(crate) fn admit_next(&mut self) -> Option<PartIndex> {
        if !self.has_room() {
            return None;
        }
        let HeldPart { part, bytes } = self.held.pop_front()?;
        self.used += u64::from(bytes);
        Some(part)
    }

    /// A part that it has let through has ended.
    pub(crate) fn leave(&mut self, now: Mono, bytes: u64) {
        self.used -= bytes;
        if let Width::Open(left) = self.width {
            self.width = left.checked_sub(bytes).map_or(Width::Narrow(NARROW_ROUNDS_MIN), Width::Open);
            return;
        }
        if self.held.is_empty() {
            return;
        }

        self.round_ns += now.since(std::mem::replace(&mut self.since, now));
        self.round_bytes += bytes;
        if self.round_bytes >= ROUND_BYTES {
            self.end_round();
        }
    }

    /// Chooses the width of the next round.
    fn end_round(&mut self) {
        let took_ns = std::mem::take(&mut self.round_ns);
        self.round_bytes = 0;

        let [before, last] = self.narrow_ns;
        let has_gained = took_ns + took_ns / GAIN_SHARE < before.min(last);
        match self.width {
            Width::Narrow(rounds) => {
                self.narrow_ns = [last, took_ns];
                self.width = if rounds > 1 { Width::Narrow(rounds - 1) } else { Width::Wide(WIDE_ROUNDS) };
            }
            Width::Wide(_) if !has_gained => {
                self.narrow_rounds = (2 * self.narrow_rounds).min(NARROW_ROUNDS_MAX);
                self.width = Width::Narrow(self.narrow_rounds);
            }
            Width::Wide(1) => self.open(),
            Width::Wide(rounds) => self.width = Width::Wide(rounds - 1),
            Width::Open(_) => reactor::invariant::impossible(),
        }
    }

    /// Whether parts wait, and none has ended for a while.
    pub(crate) fn is_stalled(&self, now: Mono) -> bool {
        !self.held.is_empty() && now >= self.since.plus_ms(STALL_MS)
    }

    pub(crate) fn open(&mut self) {
        self.width = Width::Open(OPEN_BYTES);
        self.narrow_rounds = NARROW_ROUNDS_MIN;
        self.round_bytes = 0;
        self.round_ns = 0;
    }

    pub(crate) fn retain_held(&mut self, stays: impl Fn(&PartIndex) -> bool) {
        self.held.retain(|held| stays(&held.part));
    }

    /// Gives up the parts that wait, without letting them through.
    pub(crate) fn drain_held(&mut self) -> impl Iterator<Item = PartIndex> {
        self.held.drain(..).map(|held| held.part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: u32 = 128 << 10;

    /// Runs a stream of 16 MiB for 4 GiB on a cluster whose rate follows from the MiB in flight. Returns the part of that time in
    /// which more than the wide window was in flight, and the rate to that without a window.
    fn stream(rate: fn(f64) -> f64) -> (f64, f64) {
        let (mut window, mut now, mut open) = (Window::default(), Mono(0), 0);
        let parts = 32_768;
        for part in 0..parts {
            while window.used / u64::from(PART) + (window.held.len() as u64) < 128 {
                window.enter(now, part, PART);
            }
            open += u32::from(window.used > WIDE_BYTES);
            now = now.plus_ns((1e5 / rate(window.used as f64 / f64::from(1 << 20))) as u64);
            window.leave(now, PART.into());
            while window.admit_next().is_some() {}
        }
        (f64::from(open) / f64::from(parts), 1e5 * f64::from(parts) / now.0 as f64 / rate(16.0))
    }

    #[test]
    fn it_stays_narrow_behind_one_bottleneck_and_opens_for_drives() {
        assert_eq!(stream(|_| 1.0), (0.0, 1.0));
        for rate in [|mib: f64| mib, f64::sqrt] {
            let (open, share) = stream(rate);
            assert!(open > 0.95 && share > 0.91, "open for {open}, at {share} of the rate");
        }
    }
}
