//! How connections that use RDMA end, and how a queue pair that breaks is reported.
//!
//! After the switch there is no way back to TCP, so a broken queue pair ends its connection. The side that
//! connected must know that it was the queue pair: it makes the next connection, and would at once try RDMA
//! again on a path that does not work. When only the other side has noticed, that side says so before it
//! closes.

use super::RdmaTransport;
use crate::link::{ACK_CHECK_MS, STALL_CHECK_MS, StallStatus};
use reactor::backend::TransportIo;
use reactor::invariant::OrBug;
use reactor::{CloseReason, ConnId, Event, Mono};
use std::collections::{BTreeMap, VecDeque};
use wire::frame::LINK_ABANDON;

/// How long a connection's end may wait for the peer to learn why, in milliseconds: nobody may use it
/// meanwhile.
const FAREWELL_MS: u64 = 1_000;
/// A link that has done nothing for this many milliseconds frees what its queues have grown to.
const IDLE_MS: u64 = 2_000;
/// The request number of a `Link` frame that belongs to no offer.
const NO_ATTEMPT: u64 = 0;

/// A connection that stays open until its peer has read of the break.
struct Farewell {
    conn: ConnId,
    deadline: Mono,
}

/// The connections that are ending.
#[derive(Default)]
pub(super) struct Endings {
    /// Those that we are closing, with the reason that the service gets in place of TCP's.
    reasons: BTreeMap<ConnId, CloseReason>,
    /// The oldest first.
    farewells: VecDeque<Farewell>,
    /// Those whose TCP connection has closed, and whose last completions have yet to be polled.
    unpublished: Vec<(ConnId, CloseReason)>,
}

impl Endings {
    pub(super) fn contains(&self, conn: ConnId) -> bool {
        self.reasons.contains_key(&conn)
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.farewells.front().map(|farewell| farewell.deadline)
    }

    pub(super) fn has_unpublished(&self) -> bool {
        !self.unpublished.is_empty()
    }
}

impl RdmaTransport {
    /// A broken queue pair ends a connection that has switched. Any other stays on TCP.
    pub(super) fn on_pair_broken(
        &mut self,
        io: &mut TransportIo<'_>,
        slot: u16,
        reason: CloseReason,
        why: &str,
    ) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        if entry.has_switched() {
            self.fail(io, slot, reason, why);
        } else {
            self.abandon(io, slot, why);
        }
    }

    /// Ends a connection, and reports that as a break.
    pub(super) fn fail(&mut self, io: &mut TransportIo<'_>, slot: u16, reason: CloseReason, why: &str) {
        let Some(entry) = self.remove(slot) else { return };
        let conn = entry.conn;
        // A break that the peer has reported already counts once.
        if self.endings.contains(conn) {
            return;
        }

        let pause_ms = entry.to.map(|to| self.peers.failed(to, io.now));
        let peer = entry.to.map(|to| to.to_string());
        tracing::warn!(peer, phase = ?entry.phase, why, tcp_for_ms = pause_ms, "an RDMA connection broke");
        self.record_break(io, conn, reason, why);

        // A peer that breaks the rules is not notified, and one that was only slow may use RDMA again at once.
        let is_path_broken = matches!(reason, CloseReason::Broken(errno) if errno != libc::EPROTO);
        let owes_farewell = is_path_broken && entry.has_switched() && !entry.is_outbound();
        if owes_farewell && self.tcp.send_step(io, conn, NO_ATTEMPT, LINK_ABANDON).is_ok() {
            self.endings.farewells.push_back(Farewell { conn, deadline: io.now.plus_ms(FAREWELL_MS) });
            self.tcp.close_after_flush(io, conn);
        } else {
            self.tcp.close(io, conn);
        }
    }

    fn record_break(&mut self, io: &TransportIo<'_>, conn: ConnId, reason: CloseReason, why: &str) {
        io.stats.rdma_breaks.add(1);
        io.stats.links.broke(conn, why);
        self.endings.reasons.insert(conn, reason);
    }

    /// Closes connections whose peer does not read its farewell: its host may be gone.
    pub(super) fn expire_farewells(&mut self, io: &mut TransportIo<'_>) {
        while self.endings.deadline().is_some_and(|deadline| deadline <= io.now)
            && let Some(farewell) = self.endings.farewells.pop_front()
        {
            self.tcp.close(io, farewell.conn);
        }
    }

    /// Takes the peer's report that its queue pair broke. The entry stays, so that what had come before is still delivered.
    pub(super) fn on_peer_broken(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        let conn = entry.conn;
        let why = "the peer's end broke";

        let pause_ms = entry.to.map(|to| self.peers.failed(to, io.now));
        let peer = entry.to.map(|to| to.to_string());
        tracing::warn!(peer, why, tcp_for_ms = pause_ms, "an RDMA connection broke");
        self.record_break(io, conn, CloseReason::Peer, why);
        self.tcp.close(io, conn);
    }

    /// Takes the end of the TCP connection. What has arrived over RDMA is delivered before that end, but only by `poll`: requests must
    /// not be judged by a time from before they were taken.
    pub(super) fn on_closed(&mut self, io: &mut TransportIo<'_>, conn: ConnId, reason: CloseReason) {
        let reason = self.endings.reasons.remove(&conn).unwrap_or(reason);
        if self.conns.contains(conn) {
            self.endings.unpublished.push((conn, reason));
        } else {
            io.events.push_back(Event::Closed { conn, reason });
        }
    }

    /// Reports the end of connections whose last messages have been delivered.
    pub(super) fn publish_closed(&mut self, io: &mut TransportIo<'_>) {
        while let Some((conn, reason)) = self.endings.unpublished.pop() {
            // If it has broken meanwhile, it has no entry, but a reason that nobody will ask for.
            if let Some(slot) = self.conns.slot_of(conn) {
                self.remove(slot);
            }
            self.endings.reasons.remove(&conn);
            io.events.push_back(Event::Closed { conn, reason });
        }
    }

    /// Closes a draining connection once the peer has everything.
    pub(super) fn finish_drain(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.conns.get(slot).or_bug() else { return };
        let conn = entry.conn;
        if entry.is_draining && entry.link().is_none_or(|link| link.is_drained()) {
            self.remove(slot);
            self.tcp.close_after_flush(io, conn);
        }
    }

    /// Ends connections of ours whose path is dead, lossy or late, so that the next ones use TCP. Accepted ones are left to their peers: a client that
    /// does not poll can run out of receives, and then acknowledges nothing either.
    pub(super) fn check_acknowledgements(&mut self, io: &mut TransportIo<'_>) {
        self.ack_check = None;
        for slot in self.conns.slots() {
            let Some(entry) = self.conns.get_mut(slot) else { continue };
            let Some(path) = &entry.path else { continue };
            if !entry.is_outbound() || !entry.has_switched() || path.shared.device.is_emulated() {
                continue;
            }

            let status = entry.watchdog.poll(&path.link);
            if let Some(to) = entry.to
                && entry.watchdog.has_just_stalled()
                && !path.shared.device.is_software()
                && self.peers.stalled(to.ip(), io.now)
            {
                self.fail(io, slot, CloseReason::Broken(libc::EIO), "acknowledgements are often late");
                continue;
            }

            match status {
                StallStatus::Idle => {}
                StallStatus::Waiting => self.ack_check = Some(io.now.plus_ms(ACK_CHECK_MS)),
                StallStatus::TimedOut => {
                    self.fail(io, slot, CloseReason::Broken(libc::EIO), "nothing is acknowledged")
                }
            }
        }
    }

    /// Ends connections whose peer owes something and does nothing. The loop turns for this as long as there
    /// are connections, and finds errors that have not woken it.
    pub(super) fn check_stalls(&mut self, io: &mut TransportIo<'_>) {
        self.stall_check = (!self.conns.is_empty()).then(|| io.now.plus_ms(STALL_CHECK_MS));
        for slot in self.conns.slots() {
            let Some(entry) = self.conns.get_mut(slot) else { continue };
            let Some(path) = &mut entry.path else { continue };
            if entry.active_at.plus_ms(IDLE_MS) <= io.now {
                path.link.shrink();
            }

            let stall = entry.stall_detector.poll(&path.link, io.now);
            if stall == StallStatus::TimedOut && entry.has_switched() {
                self.fail(io, slot, CloseReason::TimedOut, "the peer takes nothing any more");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::conn::NegotiationPhase;
    use crate::transport::scene::{CONN, TransportCall, scene};
    use wire::frame::LINK_SWITCH;

    #[test]
    fn the_side_that_connected_learns_of_a_break_before_the_end() {
        scene(NegotiationPhase::Switched, None, |rdma, io, did| {
            rdma.on_pair_broken(io, 0, CloseReason::Broken(libc::EIO), "retries exceeded");
            assert_eq!(
                did.take(),
                [TransportCall::Sent(LINK_ABANDON), TransportCall::Closed { after_flush: true }]
            );
            // Only for a moment: a peer that is gone takes nothing.
            let due = rdma.own_deadline().expect("somebody looks again");
            assert!(due <= io.now.plus_ms(FAREWELL_MS));
            io.now = due;
            rdma.expire_farewells(io);
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
        });
    }

    #[test]
    fn peers_that_break_the_rules_or_are_slow_and_those_we_connected_to_are_told_nothing() {
        let to = Some("10.0.0.1:7700".parse().unwrap());
        let broken = CloseReason::Broken;
        for (to, reason) in
            [(None, broken(libc::EPROTO)), (None, CloseReason::TimedOut), (to, broken(libc::EIO))]
        {
            scene(NegotiationPhase::Switched, to, move |rdma, io, did| {
                rdma.fail(io, 0, reason, "a test");
                assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
                assert_eq!(rdma.own_deadline(), None);
            });
        }
    }

    #[test]
    fn who_learns_of_a_break_goes_on_over_tcp() {
        let to = "10.0.0.1:7700".parse().unwrap();
        scene(NegotiationPhase::Switched, Some(to), move |rdma, io, did| {
            rdma.on_tcp_frame(io, CONN, crate::transport::scene::step(LINK_ABANDON));
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
            assert!(!rdma.peers.may_try(to, io.now), "the next connection would try the same path at once");
            assert_eq!(rdma.peers.failed(to, io.now), 4_000, "it counted once");
            // The queue pair's own error comes behind it, and a frame that nobody may send any more.
            rdma.on_tcp_frame(io, CONN, crate::transport::scene::answer(1));
            rdma.fail(io, 0, CloseReason::Broken(libc::EIO), "flushed");
            assert_eq!((did.take(), io.events.len()), (Vec::new(), 0));
            assert_eq!(rdma.peers.failed(to, io.now), 8_000);
            rdma.on_closed(io, CONN, CloseReason::Local);
            assert!(matches!(io.events.pop_front(), Some(Event::Closed { reason: CloseReason::Peer, .. })));
        });
    }

    #[test]
    fn an_end_that_crosses_an_offer_or_the_switch_is_told_to_both() {
        let to = "10.0.0.1:7700".parse().unwrap();
        scene(NegotiationPhase::Offered, Some(to), |rdma, io, did| {
            rdma.on_tcp_frame(io, CONN, crate::transport::scene::step(LINK_ABANDON));
            assert_eq!(did.take(), [TransportCall::Sent(LINK_ABANDON)]);
            // The peer had switched before it heard.
            rdma.on_tcp_frame(io, CONN, crate::transport::scene::step(LINK_SWITCH));
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: true }]);
        });
    }

    #[test]
    fn what_breaks_before_the_switch_leaves_the_connection_on_tcp() {
        for phase in [
            NegotiationPhase::Offered,
            NegotiationPhase::Connecting,
            NegotiationPhase::Probing,
            NegotiationPhase::Answered,
        ] {
            scene(phase, None, move |rdma, io, did| {
                rdma.on_pair_broken(io, 0, CloseReason::Broken(libc::EIO), "cannot be posted");
                assert_eq!(did.take(), [TransportCall::Sent(LINK_ABANDON)], "{phase:?}");
            });
        }
    }
}
