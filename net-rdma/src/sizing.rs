//! The bounds of RDMA on one core or client thread, and what it takes of memory.

use crate::link::HEAD_BYTES;
pub use crate::link::WINDOWS;
use crate::link::{RECEIVES, SENDS_RESERVED};
use wire::BLOCK_BYTES;

/// Connections, and so queue pairs, on one device. Further ones use TCP.
pub const CONNECTIONS_MAX: usize = reactor::CORE_CONNECTIONS_MAX;
/// Devices that are kept open, to choose from by a connection's address.
pub const DEVICES_MAX: usize = 8;
/// Those that are opened before any connection is known. The other places are left for the devices that connections turn out to need.
pub(crate) const EARLY_DEVICES_MAX: usize = DEVICES_MAX - ACTIVE_DEVICES_MAX;
/// Devices that carry connections: one for clients and one for the nodes' own network. Together they hold under 7/16 of a node's
/// buffers, so that writes, which are admitted up to a half, always find room.
pub const ACTIVE_DEVICES_MAX: usize = 2;
/// Descriptors: two for each open device, a completion channel for each active one, and the workers' eventfd.
pub const DESCRIPTORS_MAX: usize = 2 * DEVICES_MAX + ACTIVE_DEVICES_MAX + 1;
/// Heap of an idle plain connection at most, with its TCP socket's state. It holds none of the buffers. An encrypted one also keeps
/// the memory of its TCP records.
pub const IDLE_CONNECTION_BYTES: usize = 16 << 10;
/// An estimate of the send queue that the driver pins for a queue pair.
pub const QUEUE_PAIR_BYTES: usize = 64 << 10;

/// With fewer buffers than this a thread uses TCP.
pub(crate) const BUFFER_BYTES_MIN: usize = 1 << 20;
/// Receives of each connection on a device without shared receive queues.
pub(crate) const PRIVATE_RECEIVES: u16 = 16;
/// One of this many parts of the buffers goes to a shared receive queue, or to all private ones.
const SHARED_FRACTION: usize = 16;
const PRIVATE_FRACTION: usize = 8;
/// More messages than a core handles in a millisecond.
const SHARED_RECEIVES_MAX: usize = 2048;
/// Entries of a completion queue, where the device allows as many, and the usual size of one.
const COMPLETIONS_MAX: usize = 6 * CONNECTIONS_MAX;
const COMPLETION_BYTES: usize = 64;
/// At least one of this many parts of the completion queue is left for busy connections to borrow.
const SPARE_FRACTION: usize = 4;

/// Receives in the shared queue of one device.
pub fn shared_receives(buffer_bytes: usize) -> usize {
    (buffer_bytes / SHARED_FRACTION / BLOCK_BYTES).clamp(RECEIVES.into(), SHARED_RECEIVES_MAX)
}

/// Connections that the buffers allow on a device without shared receive queues.
pub fn connections_without_srq(buffer_bytes: usize) -> usize {
    buffer_bytes / PRIVATE_FRACTION / (usize::from(PRIVATE_RECEIVES) * (BLOCK_BYTES + HEAD_BYTES))
}

/// Memory that is pinned for one device.
pub fn pinned_bytes(buffer_bytes: usize, connections: usize) -> usize {
    buffer_bytes + COMPLETIONS_MAX.next_power_of_two() * COMPLETION_BYTES + connections * QUEUE_PAIR_BYTES
}

/// How a device's completion queue is divided. It must never overflow, and a queue pair that breaks completes every request that it has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompletionBudget {
    pub(crate) completions: usize,
    /// Zero without a shared receive queue.
    pub(crate) shared_receives: u16,
    pub(crate) connections: usize,
    /// Work requests beyond the `SENDS_RESERVED` of each connection.
    pub(crate) spare_sends: usize,
}

impl CompletionBudget {
    /// For a device with these limits on a completion queue and on a shared receive queue.
    pub(crate) fn new(buffer_bytes: usize, completions_max: usize, shared_receives_max: usize) -> Self {
        let completions = COMPLETIONS_MAX.min(completions_max);
        let assigned = completions - completions / SPARE_FRACTION;
        let shared = shared_receives(buffer_bytes).min(shared_receives_max).min(assigned);

        let private_receives = if shared == 0 { PRIVATE_RECEIVES } else { 0 };
        let each = SENDS_RESERVED + usize::from(private_receives);
        let wanted = if shared == 0 { connections_without_srq(buffer_bytes) } else { CONNECTIONS_MAX };
        let connections = wanted.min((assigned - shared) / each);
        let spare_sends = completions - shared - connections * each;
        Self { completions, shared_receives: shared as u16, connections, spare_sends }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::{ReceiveBuffer, SENDS, Staging};

    #[test]
    fn connections_do_not_depend_on_the_buffers_where_receives_are_shared() {
        for buffer_bytes in [BUFFER_BYTES_MIN, 32 << 20, 64 << 30] {
            let budget = CompletionBudget::new(buffer_bytes, 1 << 22, 1 << 15);
            assert_eq!(budget.connections, CONNECTIONS_MAX);
            assert!(budget.spare_sends > 64 * usize::from(SENDS));
        }
        assert_eq!(CompletionBudget::new(64 << 20, 1 << 20, 0).connections, 120);
    }

    #[test]
    fn all_devices_together_leave_room_for_writes() {
        for (buffer_bytes, srq) in [(8 << 20, 0), (8 << 20, 1 << 15), (64 << 20, 0), (64 << 20, 1 << 15)] {
            let arena = reactor::Arena::new(buffer_bytes).unwrap();
            let budget = CompletionBudget::new(buffer_bytes, 1 << 20, srq);
            let private = if srq == 0 { budget.connections as u16 * PRIVATE_RECEIVES } else { 0 };
            let _staging = Staging::new(&arena).unwrap();
            let _receives = ReceiveBuffer::allocate(&arena, budget.shared_receives + private).unwrap();
            assert!(ACTIVE_DEVICES_MAX * arena.usage().0 < buffer_bytes * 7 / 16, "{buffer_bytes} {srq}");
        }
    }
}
