//! Measures how long requests wait, by sampling.

use placement::stalls::STALL_MS;
use reactor::{LoopClock, Mono};
use std::collections::BTreeMap;

pub(crate) const SAMPLE_INTERVAL_MS: u64 = 1_000;
/// The most that one sample adds. While a program is stopped or does not poll, its answers may lie unread.
const STEP_MS_MAX: u64 = 3 * SAMPLE_INTERVAL_MS;
pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// Times the requests that appear in consecutive samples.
#[derive(Default)]
pub struct StallTimer {
    clock: LoopClock<STEP_MS_MAX>,
    /// By the number of the request.
    waited_ms: BTreeMap<u64, u64>,
}

impl StallTimer {
    /// Takes the requests that have been waiting since before the last sample, and forgets all others. It is called about once a second.
    pub fn sample(&mut self, now: Mono, requests: impl Iterator<Item = u64>) {
        let step_ms = self.clock.tick(now).ran_ms();

        let before = std::mem::take(&mut self.waited_ms);
        for request in requests {
            self.waited_ms.insert(request, before.get(&request).unwrap_or(&0) + step_ms);
        }
    }

    /// The stalled requests, each with the milliseconds that it has waited at least.
    pub fn stalled(&self) -> impl Iterator<Item = (u64, u64)> {
        let all = self.waited_ms.iter().map(|(request, waited_ms)| (*request, *waited_ms));
        all.filter(|(_, waited_ms)| *waited_ms >= STALL_MS)
    }

    pub(crate) fn last_sample(&self) -> Mono {
        self.clock.ticked_at()
    }
}
