//! The state of a connection that uses RDMA, or is negotiating it.

use crate::link::{AckWatchdog, Link, StallDetector};
use crate::path::Path;
use crate::work_id::WorkOwner;
use reactor::{ConnId, Mono};
use std::net::{IpAddr, SocketAddr};

/// How far two sides have got (see `negotiate`). Until a side has switched it sends over TCP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NegotiationPhase {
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
pub(super) struct RdmaConn {
    pub(super) conn: ConnId,
    pub(super) owner: WorkOwner,
    /// Where we connected to; `None` when the peer connected.
    pub(super) to: Option<SocketAddr>,
    /// Where the peer connected from, when it did.
    pub(super) from: Option<IpAddr>,
    pub(super) phase: NegotiationPhase,
    /// Its device, as an index into `Cards`.
    pub(super) card: usize,
    /// `None` while a worker has the queue pair.
    pub(super) path: Option<Box<Path>>,
    /// The peer's last frame over TCP has come: what comes over RDMA may be delivered.
    pub(super) has_peer_switched: bool,
    /// To be closed when everything is sent.
    pub(super) is_draining: bool,
    /// It is listed for the next flush. Only `ConnTable` sets this.
    pub(super) is_dirty: bool,
    /// Something waits for its own work requests to complete. Only `ConnTable` sets this.
    pub(super) awaits_completions: bool,
    /// When the present phase ends by itself.
    pub(super) deadline: Option<Mono>,
    /// When the probe was sent; at the other side, when the offer came.
    pub(super) probed_at: Mono,
    pub(super) stall_detector: StallDetector,
    pub(super) watchdog: AckWatchdog,
    /// When its link last had something to do.
    pub(super) active_at: Mono,
}

impl RdmaConn {
    pub(super) fn is_outbound(&self) -> bool {
        self.to.is_some()
    }

    pub(super) fn has_switched(&self) -> bool {
        self.phase == NegotiationPhase::Switched
    }

    /// The request number of its `Link` frames, which tells the reply to this offer from that to an earlier one.
    pub(super) fn attempt(&self) -> u64 {
        self.owner.generation.into()
    }

    pub(super) fn link(&self) -> Option<&Link> {
        self.path.as_ref().map(|path| &path.link)
    }

    /// Whether answers come over RDMA, and only there. Before that one could come over TCP: the host program
    /// would have its memory back, and the peer could still have us write into it.
    pub(super) fn accepts_reply_buffers(&self) -> bool {
        self.has_switched() && self.has_peer_switched
    }

    pub(super) fn new(
        conn: ConnId,
        owner: WorkOwner,
        to: Option<SocketAddr>,
        phase: NegotiationPhase,
        now: Mono,
    ) -> Self {
        Self {
            conn,
            owner,
            to,
            from: None,
            phase,
            card: 0,
            path: None,
            has_peer_switched: false,
            is_draining: false,
            is_dirty: false,
            awaits_completions: false,
            deadline: None,
            probed_at: now,
            stall_detector: StallDetector::new(now),
            watchdog: AckWatchdog::default(),
            active_at: now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_expected_only_when_both_sides_have_switched() {
        let mut entry = RdmaConn::new(
            ConnId(1),
            WorkOwner { slot: 0, generation: 1 },
            None,
            NegotiationPhase::Switched,
            Mono(0),
        );
        assert!(!entry.accepts_reply_buffers(), "the answer may still come over TCP");
        entry.has_peer_switched = true;
        assert!(entry.accepts_reply_buffers());
        entry.phase = NegotiationPhase::Answered;
        assert!(!entry.accepts_reply_buffers());
    }
}
