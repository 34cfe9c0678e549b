//! A connection's way to RDMA.

use crate::link::{AckWatchdog, Link, StallDetector};
use crate::path::Path;
use crate::work_id::Owner;
use reactor::{ConnId, Mono};
use std::net::{IpAddr, SocketAddr};

/// How far two sides have got (see `negotiate`). Until a side has switched it sends over TCP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// Our queue pair is being created (`workers`).
    Creating,
    /// We have made an offer.
    Offered,
    /// Each side knows of the other's queue pair, and ours is being connected to it.
    Connecting,
    /// The peer has accepted; a probe is in flight.
    Probing,
    /// We have accepted the peer's offer.
    Answered,
    /// We send over RDMA.
    Switched,
}

/// A connection that uses RDMA or is about to.
pub(crate) struct Entry {
    pub(crate) conn: ConnId,
    pub(crate) owner: Owner,
    /// Where we connected to; `None` when the peer connected.
    pub(crate) to: Option<SocketAddr>,
    /// Where the peer connected from, when it did.
    pub(crate) from: Option<IpAddr>,
    pub(crate) phase: Phase,
    /// Its device, as an index into `Cards`.
    pub(crate) card: usize,
    /// `None` while a worker has the queue pair.
    pub(crate) path: Option<Box<Path>>,
    /// The peer's last frame over TCP has come: what comes over RDMA may be delivered.
    pub(crate) peer_switched: bool,
    /// To be closed when everything is sent.
    pub(crate) draining: bool,
    /// In the transport's list of connections with something to do.
    pub(crate) dirty: bool,
    /// Something waits for what our own work requests come to (see `RdmaTransport::arm`).
    pub(crate) waits: bool,
    /// When the present phase ends by itself.
    pub(crate) deadline: Option<Mono>,
    /// When the probe was sent; at the other side, when the offer came.
    pub(crate) probed: Mono,
    /// With a peer that owes something.
    pub(crate) stall_detector: StallDetector,
    pub(crate) watchdog: AckWatchdog,
    /// When its link last had something to do.
    pub(crate) active: Mono,
}

impl Entry {
    pub(crate) fn link(&self) -> Option<&Link> {
        self.path.as_ref().map(|path| &path.link)
    }

    /// Whether answers come over RDMA, and only there. Before that one could come over TCP: the host program
    /// would have its memory back, and the peer could still have us write into it.
    pub(crate) fn expects(&self) -> bool {
        self.phase == Phase::Switched && self.peer_switched
    }

    pub(crate) fn new(conn: ConnId, owner: Owner, to: Option<SocketAddr>, phase: Phase, now: Mono) -> Self {
        Self {
            conn,
            owner,
            to,
            from: None,
            phase,
            card: 0,
            path: None,
            peer_switched: false,
            draining: false,
            dirty: false,
            waits: false,
            deadline: None,
            probed: now,
            stall_detector: StallDetector::new(now),
            watchdog: AckWatchdog::default(),
            active: now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_expected_only_when_both_sides_have_switched() {
        let mut entry =
            Entry::new(ConnId(1), Owner { slot: 0, generation: 1 }, None, Phase::Switched, Mono(0));
        assert!(!entry.expects(), "the answer may still come over TCP");
        entry.peer_switched = true;
        assert!(entry.expects());
        entry.phase = Phase::Answered;
        assert!(!entry.expects());
    }
}
