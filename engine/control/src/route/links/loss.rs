//! Whether this voter's own port loses packets, by the kernel's counters for its links to the other voters.
//!
//! All renewals pass through the leader's port, so its loss costs sound nodes their leases long before the probes have proved it.
//! This guess takes a second. It names nobody, and a wrong one costs only a hand-over.

use super::Link;
use reactor::{ConnId, Delivery, Env};
use std::collections::{BTreeMap, VecDeque};

/// The samples that count, one for each tick: three seconds.
const WINDOW_SAMPLES: usize = 60;
/// The retransmissions among them from which a link is lossy.
const RETRANSMITTED_MIN: u32 = 3;
/// They also have to be one segment in this many.
const RETRANSMITTED_PARTS: u32 = 33;
/// One lossy link does not tell which end is at fault.
const LOSSY_LINKS_MIN: usize = 2;

#[derive(Default)]
pub struct PortLoss {
    windows: BTreeMap<ConnId, VecDeque<Delivery>>,
}

fn is_lossy(window: &VecDeque<Delivery>) -> bool {
    let Some((first, last)) = window.front().zip(window.back()) else { return false };
    let retransmitted = last.retransmitted.saturating_sub(first.retransmitted);
    let segments = last.segments.wrapping_sub(first.segments);
    retransmitted >= RETRANSMITTED_MIN.max(segments / RETRANSMITTED_PARTS)
}

impl PortLoss {
    /// Takes the samples of a tick. Returns whether most links are lossy.
    pub fn sample(&mut self, env: &dyn Env, links: &[Link]) -> bool {
        let mut before = std::mem::take(&mut self.windows);
        for conn in links.iter().filter_map(Link::ready) {
            let mut window = before.remove(&conn).unwrap_or_default();
            if window.len() == WINDOW_SAMPLES {
                window.pop_front();
            }
            window.extend(env.delivery(conn));
            self.windows.insert(conn, window);
        }

        let lossy = self.windows.values().filter(|window| is_lossy(window)).count();
        lossy >= LOSSY_LINKS_MIN && 2 * lossy > self.windows.len()
    }
}
