//! How much may be done with an image: each operation has a time before which it does not start.

use placement::Limits;
use reactor::Mono;
use wire::BLOCK_BYTES;

const SECOND_NS: u64 = 1_000_000_000;

/// An image's limits, and up to when they are used up.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Throttle {
    limits: Limits,
    operations: Mono,
    bytes: Mono,
    /// The image's limits do not apply to this handle.
    is_lifted: bool,
}

/// Reserves the next `cost_ns` of a limit that is used up until `used`. Returns when the reservation begins.
fn reserve(used: &mut Mono, earliest: Mono, cost_ns: u128) -> Mono {
    let begin = (*used).max(earliest);
    *used = begin.plus_ns(u64::try_from(cost_ns).unwrap_or(u64::MAX));
    begin
}

impl Throttle {
    /// Sets the limits. Returns whether they have changed, which forgives what was done under the former ones.
    pub(crate) fn set(&mut self, limits: Limits) -> bool {
        let changed = self.limits != limits && !self.is_lifted;
        if changed {
            *self = Self { limits, ..Self::default() };
        }
        changed
    }

    /// Removes the limits, and ignores later ones.
    pub(crate) fn lift(&mut self) {
        *self = Self { is_lifted: true, ..Self::default() };
    }

    /// When an operation of this many bytes may start.
    pub(crate) fn admit(&mut self, now: Mono, bytes: u64) -> Mono {
        self.charge(now, 1, bytes)
    }

    /// When a discard or write-zeroes may start. It moves no data, but each of its parts costs the nodes as much as a small write.
    pub(crate) fn admit_discard(&mut self, now: Mono, parts: u64) -> Mono {
        self.charge(now, parts, parts * BLOCK_BYTES as u64)
    }

    #[inline]
    fn charge(&mut self, now: Mono, operations: u64, bytes: u64) -> Mono {
        let Limits { iops, bytes_per_second, burst_s } = self.limits;
        if iops == 0 && bytes_per_second == 0 {
            return now;
        }

        let earliest = Mono(now.0.saturating_sub(u64::from(burst_s.max(1)) * SECOND_NS));
        let mut start = now;
        if let Some(cost) = (operations * SECOND_NS).checked_div(iops) {
            start = start.max(reserve(&mut self.operations, earliest, u128::from(cost)));
        }
        let bytes_ns = u128::from(bytes) * u128::from(SECOND_NS);
        if let Some(cost) = bytes_ns.checked_div(u128::from(bytes_per_second)) {
            start = start.max(reserve(&mut self.bytes, earliest, cost));
        }
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many operations of 4 KiB start within some seconds when there is always one more.
    fn started(limits: Limits, seconds: u64) -> usize {
        let mut throttle = Throttle::default();
        throttle.set(limits);
        let from = Mono(1000 * SECOND_NS);
        (0..).take_while(|_| throttle.admit(from, 4096) < from.plus_ns(seconds * SECOND_NS)).count()
    }

    #[test]
    fn the_lower_limit_counts_and_a_burst_comes_once() {
        let limits = Limits { iops: 100, bytes_per_second: 0, burst_s: 0 };
        assert_eq!(started(limits, 10), 1100);
        assert_eq!(started(Limits { burst_s: 5, ..limits }, 10), 1500);
        assert_eq!(started(Limits { bytes_per_second: 40960, ..limits }, 10), 110);
        let mut throttle = Throttle::default();
        assert_eq!(throttle.admit(Mono(7), 1 << 30), Mono(7));
        throttle.set(Limits { iops: 1, ..limits });
        assert!((0..5).all(|_| throttle.admit(Mono(7), 1) < Mono(10 * SECOND_NS)));
        assert!(throttle.set(limits));
        assert_eq!(throttle.admit(Mono(7), 1), Mono(7), "nothing is left of the former limits");
    }
}
