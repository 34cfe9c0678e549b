//! How connections that use RDMA end, and how a queue pair that breaks is told of.
//!
//! After the switch there is no way back to TCP, so a broken queue pair ends its connection. The side that
//! connected must know that it was the queue pair: it makes the next connection, and would at once try RDMA
//! again on a path that does not work. When only the other side has noticed, that side says so before it
//! closes.

use crate::entry::Phase;
use crate::link::{ACK_CHECK_MS, STALL_CHECK_MS, Stall};
use crate::transport::RdmaTransport;
use reactor::backend::TransportIo;
use reactor::{CloseReason, ConnId, Event};
use wire::frame::LINK_ABANDON;
use wire::{FrameKind, Header};

/// How long a connection's end may wait for the peer to learn why, in milliseconds: nobody may use it
/// meanwhile.
const FAREWELL_MS: u64 = 1_000;
/// A link that has done nothing for this many milliseconds frees what its queues have grown to.
const IDLE_MS: u64 = 2_000;

impl RdmaTransport {
    /// A queue pair does not work. Before its connection has switched that changes nothing: it stays on TCP.
    pub(crate) fn broke(&mut self, io: &mut TransportIo<'_>, slot: u16, reason: CloseReason, why: &str) {
        match self.has_switched(slot) {
            true => self.fail(io, slot, reason, why),
            false => self.give_up(io, slot, why),
        }
    }

    /// Ends a connection for a reason of ours, visibly.
    pub(crate) fn fail(&mut self, io: &mut TransportIo<'_>, slot: u16, reason: CloseReason, why: &str) {
        let Some(entry) = self.remove(slot) else { return };
        // The peer has told of it already: one break counts once.
        if self.ending.contains_key(&entry.conn) {
            return;
        }
        let pause_ms = entry.to.map(|to| self.peers.failed(to, io.now));
        let (peer, phase) = (entry.to.map(|to| to.to_string()), entry.phase);
        io.stats.rdma_breaks.add(1);
        tracing::warn!(peer, ?phase, why, tcp_for_ms = pause_ms, "an RDMA connection broke");
        io.stats.links.broke(entry.conn, why);
        self.ending.insert(entry.conn, reason);
        // A peer that breaks the rules is told nothing, and one that was only slow may use RDMA again at once.
        let is_break =
            phase == Phase::Switched && matches!(reason, CloseReason::Broken(errno) if errno != libc::EPROTO);
        let told = is_break && entry.to.is_none() && self.tell_break(io, entry.conn);
        self.beneath(io, |beneath, io| beneath.close(io, entry.conn, told));
    }

    /// Tells the side that connected that it was the queue pair. False when it cannot be told.
    fn tell_break(&mut self, io: &mut TransportIo<'_>, conn: ConnId) -> bool {
        let header = Header::new(FrameKind::Link, 0).with_step(LINK_ABANDON);
        let told = self.tell(io, conn, header, None);
        if told {
            self.farewells.push_back((io.now.plus_ms(FAREWELL_MS), conn));
        }
        told
    }

    /// Closes connections whose peer does not take what it is told: its host may be gone.
    pub(crate) fn end_farewells(&mut self, io: &mut TransportIo<'_>) {
        while let Some((_, conn)) = self.farewells.front().copied().filter(|(due, _)| *due <= io.now) {
            self.farewells.pop_front();
            self.beneath(io, |beneath, io| beneath.close(io, conn, false));
        }
    }

    /// The peer says that its queue pair broke. What had come from it before is still taken, as with any end
    /// (`closed`).
    pub(crate) fn broke_there(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some((conn, to)) = self.at(slot).map(|entry| (entry.conn, entry.to)) else { return };
        let why = "the peer's end broke";
        let pause_ms = to.map(|to| self.peers.failed(to, io.now));
        io.stats.rdma_breaks.add(1);
        tracing::warn!(
            peer = to.map(|to| to.to_string()),
            why,
            tcp_for_ms = pause_ms,
            "an RDMA connection broke"
        );
        io.stats.links.broke(conn, why);
        self.ending.insert(conn, CloseReason::Peer);
        self.beneath(io, |beneath, io| beneath.close(io, conn, false));
    }

    /// The connection beneath is no more. What has arrived over RDMA before the end comes before it, but is
    /// only taken by `poll`: requests must not be judged by a time from before they were taken.
    pub(crate) fn closed(&mut self, io: &mut TransportIo<'_>, conn: ConnId, reason: CloseReason) {
        self.outgoing.remove(&conn);
        let reason = self.ending.remove(&conn).unwrap_or(reason);
        if self.slots.contains_key(&conn) {
            self.closed.push((conn, reason));
        } else {
            io.events.push_back(Event::Closed { conn, reason });
        }
    }

    /// Tells the end of connections whose last messages have been taken.
    pub(crate) fn tell_closed(&mut self, io: &mut TransportIo<'_>) {
        while let Some((conn, reason)) = self.closed.pop() {
            if let Some(slot) = self.slots.get(&conn).copied() {
                self.remove(slot);
            }
            // It may have broken meanwhile: nobody else will ask for that reason.
            self.ending.remove(&conn);
            io.events.push_back(Event::Closed { conn, reason });
        }
    }

    /// Closes a connection that is to be closed and has sent everything.
    pub(crate) fn finish_drain(&mut self, io: &mut TransportIo<'_>, slot: u16) {
        let Some(entry) = self.at(slot).filter(|entry| entry.draining && entry.phase == Phase::Switched)
        else {
            return;
        };
        if entry.path.as_ref().is_none_or(|path| path.link.is_drained())
            && let Some(entry) = self.remove(slot)
        {
            self.beneath(io, |beneath, io| beneath.close(io, entry.conn, true));
        }
    }

    /// Ends connections of ours whose path is dead, so that the next ones use TCP. Accepted ones are left to their peers: a client that
    /// does not poll can run out of receives, and then acknowledges nothing either.
    pub(crate) fn check_acknowledgements(&mut self, io: &mut TransportIo<'_>) {
        self.ack_check = None;
        for slot in 0..self.entries.len() as u16 {
            let Some(entry) = self.at(slot) else { continue };
            let Some(path) = &entry.path else { continue };
            if entry.to.is_none() || entry.phase != Phase::Switched || path.shared.device.is_emulated() {
                continue;
            }

            match entry.watchdog.look(&path.link) {
                Stall::Nothing => {}
                Stall::Waiting => self.ack_check = Some(io.now.plus_ms(ACK_CHECK_MS)),
                Stall::Over => self.fail(io, slot, CloseReason::Broken(libc::EIO), "nothing is acknowledged"),
            }
        }
    }

    /// Ends connections whose peer owes something and does nothing. The loop turns for this as long as there
    /// are connections, and finds errors that have not woken it.
    pub(crate) fn check_stalls(&mut self, io: &mut TransportIo<'_>) {
        self.stall_check = self.has_paths().then(|| io.now.plus_ms(STALL_CHECK_MS));
        for slot in 0..self.entries.len() as u16 {
            let Some(entry) = self.at(slot) else { continue };
            let Some(path) = &mut entry.path else { continue };
            if entry.active.plus_ms(IDLE_MS) <= io.now {
                path.link.shrink();
            }

            let stall = entry.stall_detector.look(&path.link, io.now);
            if stall == Stall::Over && entry.phase == Phase::Switched {
                self.fail(io, slot, CloseReason::TimedOut, "the peer takes nothing any more");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::{CONN, TransportCall, scene};
    use wire::frame::LINK_SWITCH;

    #[test]
    fn the_side_that_connected_learns_of_a_break_before_the_end() {
        scene(Phase::Switched, None, |rdma, io, did| {
            rdma.broke(io, 0, CloseReason::Broken(libc::EIO), "retries exceeded");
            assert_eq!(
                did.take(),
                [TransportCall::Told(LINK_ABANDON), TransportCall::Closed { after_flush: true }]
            );
            // Only for a moment: a peer that is gone takes nothing.
            let due = rdma.deadline_here().expect("somebody looks again");
            assert!(due <= io.now.plus_ms(FAREWELL_MS));
            io.now = due;
            rdma.end_farewells(io);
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
            scene(Phase::Switched, to, move |rdma, io, did| {
                rdma.fail(io, 0, reason, "a test");
                assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
                assert_eq!(rdma.deadline_here(), None);
            });
        }
    }

    #[test]
    fn who_learns_of_a_break_goes_on_over_tcp() {
        let to = "10.0.0.1:7700".parse().unwrap();
        scene(Phase::Switched, Some(to), move |rdma, io, did| {
            rdma.frame_beneath(io, CONN, crate::scene::step(LINK_ABANDON));
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: false }]);
            assert!(!rdma.peers.may_try(to, io.now), "the next connection would try the same path at once");
            assert_eq!(rdma.peers.failed(to, io.now), 4_000, "it counted once");
            // The queue pair's own error comes behind it, and a frame that nobody may send any more.
            rdma.frame_beneath(io, CONN, crate::scene::answer(1));
            rdma.fail(io, 0, CloseReason::Broken(libc::EIO), "flushed");
            assert_eq!((did.take(), io.events.len()), (Vec::new(), 0));
            assert_eq!(rdma.peers.failed(to, io.now), 8_000);
            rdma.closed(io, CONN, CloseReason::Local);
            assert!(matches!(io.events.pop_front(), Some(Event::Closed { reason: CloseReason::Peer, .. })));
        });
    }

    #[test]
    fn an_end_that_crosses_an_offer_or_the_switch_is_told_to_both() {
        let to = "10.0.0.1:7700".parse().unwrap();
        scene(Phase::Offered, Some(to), |rdma, io, did| {
            rdma.frame_beneath(io, CONN, crate::scene::step(LINK_ABANDON));
            assert_eq!(did.take(), [TransportCall::Told(LINK_ABANDON)]);
            // The peer had switched before it heard.
            rdma.frame_beneath(io, CONN, crate::scene::step(LINK_SWITCH));
            assert_eq!(did.take(), [TransportCall::Closed { after_flush: true }]);
        });
    }

    #[test]
    fn what_breaks_before_the_switch_leaves_the_connection_on_tcp() {
        for phase in [Phase::Offered, Phase::Connecting, Phase::Probing, Phase::Answered] {
            scene(phase, None, move |rdma, io, did| {
                rdma.broke(io, 0, CloseReason::Broken(libc::EIO), "cannot be posted");
                assert_eq!(did.take(), [TransportCall::Told(LINK_ABANDON)], "{phase:?}");
            });
        }
    }
}
