//! A connection's way to RDMA.

use crate::link::{Link, StallDetector};
use crate::queue_pair::{Owner, QueuePair};
use reactor::{ConnId, Mono};
use std::mem::ManuallyDrop;
use std::net::{IpAddr, SocketAddr};

/// How far two sides have got (see `negotiate`). Until a side has switched it sends over TCP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// We have made an offer.
    Offered,
    /// Each side knows of the other's queue pair, and ours is being connected to it (`connects`).
    Connecting,
    /// The peer has accepted; a probe is in flight.
    Probing,
    /// We have accepted the peer's offer.
    Answered,
    /// We send over RDMA.
    Switched,
}

/// What a device works on.
pub(crate) trait Ends {
    /// Ends it. True when the device has let go of all memory that it was given with this.
    fn end(&mut self) -> bool;
}

/// The RDMA path of a connection.
pub(crate) struct Path<P: Ends = QueuePair, L = Link> {
    pub(crate) pair: P,
    /// It holds the memory that the device reads and writes.
    pub(crate) link: ManuallyDrop<L>,
}

impl<P: Ends, L> Path<P, L> {
    pub(crate) fn new(pair: P, link: L) -> Self {
        Self { pair, link: ManuallyDrop::new(link) }
    }
}

impl<P: Ends, L> Drop for Path<P, L> {
    fn drop(&mut self) {
        // Memory that a device may still write to is lost rather than given to somebody else.
        if self.pair.end() {
            // SAFETY: it is dropped here only, and nobody uses it behind this.
            unsafe { ManuallyDrop::drop(&mut self.link) }
        }
    }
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
    pub(crate) path: Option<Path>,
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
}

impl Entry {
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
            path: None,
            peer_switched: false,
            draining: false,
            dirty: false,
            waits: false,
            deadline: None,
            probed: now,
            stall_detector: StallDetector::new(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;

    struct Device {
        lets_go: bool,
    }

    impl Ends for Device {
        fn end(&mut self) -> bool {
            self.lets_go
        }
    }

    #[test]
    fn memory_comes_back_only_when_the_device_has_let_go_of_it() {
        for lets_go in [true, false] {
            let memory = Rc::new(());
            drop(Path::new(Device { lets_go }, memory.clone()));
            assert_eq!(Rc::strong_count(&memory) == 1, lets_go);
        }
    }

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
