//! How long this core has lately had to wait for a CPU, as its late timers show.
//!
//! The time of a device operation includes such waits. Without this allowance, overloaded CPUs would make sound disks suspect.

use crate::config::NS_PER_MS;
use crate::stalls::STALL_NS;
use std::ops::Range;

/// A shorter delay makes no disk look slow. A longer one is a single pause of the process, which `stalls` leaves out by itself.
const COUNTED_NS: Range<u64> = STALL_NS / 2..500 * NS_PER_MS;
/// The ticks for which a delay is remembered.
const REMEMBERED_TICKS: usize = 10;

/// The longest delay in each of the last ticks, the newest first.
#[derive(Default)]
pub(crate) struct LoopLag([u64; REMEMBERED_TICKS]);

impl LoopLag {
    pub(crate) fn record(&mut self, delay_ns: u64) {
        let [newest_ns, ..] = &mut self.0;
        if COUNTED_NS.contains(&delay_ns) {
            *newest_ns = delay_ns.max(*newest_ns);
        }
    }

    pub(crate) fn tick(&mut self) {
        let [.., oldest_ns] = &mut self.0;
        *oldest_ns = 0;
        self.0.rotate_right(1);
    }

    pub(crate) fn longest_ns(&self) -> u64 {
        self.0.into_iter().max().unwrap_or(0)
    }
}
