//! A core that often waits for a host's RDMA acknowledgements uses TCP for a while. The rule and its numbers are those of `net-rdma`.

use super::SimNet;
use crate::clock::{MS, Nanos, SEC};
use crate::universe::{CoreIdx, HostId};

/// A wait that is surely noticed.
pub(super) const ACK_STALL_NS: Nanos = 40 * MS;
const STALLS_MAX: u32 = 4;
/// Stalls within this time count once.
const SAME_STALL_NS: Nanos = 500 * MS;
const STALLS_FORGOTTEN_NS: Nanos = 15 * SEC;
/// The transport doubles it each time.
const AVOIDANCE_NS: Nanos = 60 * SEC;

#[derive(Default)]
pub(super) struct AckStalls {
    count: u32,
    last: Nanos,
    avoided_until: Nanos,
}

impl SimNet {
    fn initiator_and_peer(&self, index: usize) -> Option<(CoreIdx, HostId)> {
        let conn = self.conns.get(&index)?;
        Some((conn.core_of(0)?, conn.end(1)?.host))
    }

    pub(super) fn avoids_rdma(&self, index: usize, now: Nanos) -> bool {
        let stalls = self.initiator_and_peer(index).and_then(|key| self.ack_stalls.get(&key));
        stalls.is_some_and(|stalls| now < stalls.avoided_until)
    }

    /// The connecting end has had to wait for an acknowledgement.
    pub(super) fn note_ack_stall(&mut self, index: usize, now: Nanos) {
        let Some(key) = self.initiator_and_peer(index) else { return };
        let stalls = self.ack_stalls.entry(key).or_default();
        if now < stalls.avoided_until || now < stalls.last + SAME_STALL_NS {
            return;
        }

        stalls.count = if now < stalls.last + STALLS_FORGOTTEN_NS { stalls.count + 1 } else { 1 };
        stalls.last = now;
        if stalls.count >= STALLS_MAX {
            stalls.avoided_until = now + AVOIDANCE_NS;
        }
    }
}
