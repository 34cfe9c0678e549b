//! Paths that half work: they lose packets, delay them, or drop the large ones.
//!
//! TCP repairs a loss as Linux does. Within a round trip if a later segment reveals it, and otherwise after the retransmission timeout,
//! which doubles each time. So a connection resumes late after an outage. A queue pair retries at a fixed interval, and then breaks.
//! Acknowledgements are cumulative, so only the loss of all of them counts. Congestion windows are not modelled.
//!
//! # Invariants
//!
//! - A path without an impairment draws no random number and schedules no event here.

use super::conn::{Dir, NetAction};
use super::{BROKEN_TIMEOUT, SimNet};
use crate::clock::{MS, Nanos, SEC};
use crate::universe::{Action, HostId, Universe};

/// The MTU of every interface.
pub(super) const MTU: usize = 9000;
/// The headers of IP and TCP.
const PACKET_HEADER_BYTES: usize = 52;
/// What Linux adds to the round trip for its first retransmission timeout.
pub(super) const RTO_MIN_NS: Nanos = 200 * MS;
/// What it adds for a retransmission that needs no timeout.
const FAST_RETRANSMIT_NS: Nanos = 2 * MS;
const SYN_RETRANSMIT_NS: Nanos = SEC;
const ALL_PPM: u32 = 1_000_000;

/// The traffic that an impairment applies to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fabric {
    /// Connections to a host's first address, also after they have switched to RDMA.
    Public,
    /// Likewise those to its address in the cluster network.
    Cluster,
    /// Only RDMA packets, in both networks.
    Rdma,
}

/// What is wrong with one direction of a path. The default is nothing.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Impairment {
    /// The chance that a packet is lost, in parts per million.
    pub loss_ppm: u32,
    /// How much later each packet arrives.
    pub delay_ns: Nanos,
    /// The longest further wait of a frame, which is drawn for each.
    pub jitter_ns: Nanos,
    /// How much longer each KiB takes. Every connection has this bandwidth to itself.
    pub kib_ns: Nanos,
    /// Larger packets vanish, and no ICMP message says so.
    pub mtu: Option<usize>,
}

impl Impairment {
    /// No packet passes.
    pub const CUT: Self = Self { loss_ppm: ALL_PPM, delay_ns: 0, jitter_ns: 0, kib_ns: 0, mtu: None };

    pub(super) fn is_cut(self) -> bool {
        self.loss_ppm >= ALL_PPM
    }
}

/// Both directions between two hosts, as a sender sees them.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Path {
    pub(super) out: Impairment,
    pub(super) back: Impairment,
}

impl Path {
    pub(super) fn is_cut(self) -> bool {
        self.out.is_cut() || self.back.is_cut()
    }

    pub(super) fn added_round_trip_ns(self) -> Nanos {
        self.out.delay_ns + self.back.delay_ns
    }
}

/// The repair of the frame at the head of a queue.
#[derive(Clone, Copy)]
struct Recovery {
    since: Nanos,
    lost_segments: u32,
    retry_at: Nanos,
    /// The timeouts that have been armed for it.
    timeouts: u32,
    is_first_retry: bool,
}

/// The sending side of a TCP connection.
#[derive(Default)]
pub(super) struct TcpSender {
    recovery: Option<Recovery>,
    /// Since when frames have arrived whose acknowledgements are lost.
    pub(super) unanswered_since: Option<Nanos>,
    /// The queue waits only for the receiver's process.
    pub(super) is_receiver_paused: bool,
    pub(super) sent_bytes: u64,
    /// Without retransmissions.
    pub(super) segments: u32,
    pub(super) retransmitted: u32,
    pub(super) min_round_trip_ns: Option<Nanos>,
}

impl TcpSender {
    pub(super) fn note_round_trip(&mut self, ns: Nanos) {
        self.min_round_trip_ns = Some(self.min_round_trip_ns.map_or(ns, |least| least.min(ns)));
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Counts a frame that was queued. It reveals a loss before it, which then needs no timeout: the time of that retry is returned.
    pub(super) fn note_sent(&mut self, bytes: usize, round_trip: Nanos, now: Nanos) -> Option<Nanos> {
        self.sent_bytes += bytes as u64;
        self.segments += segments_of(bytes);
        if self.min_round_trip_ns.is_some() {
            self.note_round_trip(round_trip);
        }

        let revealed_at = now + round_trip + FAST_RETRANSMIT_NS;
        let is_revealed =
            |recovery: &&mut Recovery| recovery.is_first_retry && revealed_at < recovery.retry_at;
        let recovery = self.recovery.as_mut().filter(is_revealed)?;
        recovery.retry_at = revealed_at;
        recovery.timeouts = 0;
        Some(revealed_at)
    }
}

pub(super) fn segments_of(bytes: usize) -> u32 {
    bytes.div_ceil(MTU - PACKET_HEADER_BYTES).max(1) as u32
}

impl SimNet {
    fn path_between(&self, fabric: Fabric, from: HostId, to: HostId) -> Path {
        let of = |from, to| self.impairments.get(&(fabric, from, to)).copied().unwrap_or_default();
        Path { out: of(from, to), back: of(to, from) }
    }

    /// The path of the TCP segments that this end sends.
    pub(super) fn tcp_path(&self, index: usize, end: usize) -> Path {
        if self.impairments.is_empty() {
            return Path::default();
        }
        let Some(conn) = self.conns.get(&index) else { return Path::default() };
        conn.hosts(end).map(|(from, to)| self.path_between(conn.fabric, from, to)).unwrap_or_default()
    }

    /// The path of its RDMA packets.
    pub(super) fn queue_pair_path(&self, index: usize, end: usize) -> Path {
        let hosts = self.conns.get(&index).and_then(|conn| conn.hosts(end));
        let own = hosts.map(|(from, to)| self.path_between(Fabric::Rdma, from, to));
        own.filter(|path| *path != Path::default()).unwrap_or_else(|| self.tcp_path(index, end))
    }

    pub(super) fn round_trip_ns(&self, path: Path) -> Nanos {
        2 * self.options.latency_ns + path.added_round_trip_ns()
    }

    /// Draws how many of these segments of a message are lost.
    fn lost_segments(&mut self, impairment: Impairment, message_bytes: usize, segments: u32) -> u32 {
        if impairment.mtu.is_some_and(|mtu| MTU.min(message_bytes + PACKET_HEADER_BYTES) > mtu) {
            return segments;
        }
        (0..segments).map(|_| u32::from(self.rng.chance(impairment.loss_ppm))).sum()
    }

    /// Draws whether any part of a message is lost.
    pub(super) fn loses(&mut self, impairment: Impairment, bytes: usize) -> bool {
        self.lost_segments(impairment, bytes, segments_of(bytes)) > 0
    }

    pub(super) fn line(&mut self, index: usize, end: usize) -> Option<&mut Dir> {
        self.conns.get_mut(&index)?.dirs.get_mut(end)
    }

    /// Sends the head of a queue, if that is due. Returns its recovery while it has not arrived.
    fn transmit(&mut self, index: usize, end: usize, path: Path, now: Nanos) -> Option<Recovery> {
        let round_trip = self.round_trip_ns(path);
        let line = self.line(index, end)?;
        let earlier = line.tcp.recovery.take();
        let bytes = line.queue.front()?.bytes;
        if earlier.is_some_and(|recovery| now < recovery.retry_at) {
            line.tcp.recovery = earlier;
            return earlier;
        }

        let segments = earlier.map_or(segments_of(bytes), |recovery| recovery.lost_segments);
        let is_alone = segments == 1 && line.queue.len() == 1;
        if earlier.is_some() {
            line.tcp.retransmitted += segments;
        }

        // After its first timeout, a sender without acknowledgements only repeats what has arrived already.
        let unanswered_since = line.tcp.unanswered_since.filter(|_| path.back.is_cut());
        let lost_segments = match unanswered_since {
            Some(since) if now >= since + RTO_MIN_NS => segments,
            _ => self.lost_segments(path.out, bytes, segments),
        };
        if lost_segments == 0 {
            return None;
        }

        let since = earlier.map(|recovery| recovery.since).or(unanswered_since).unwrap_or(now);
        let mut timeouts = earlier.map_or(0, |recovery| recovery.timeouts);
        let mut wait = round_trip + FAST_RETRANSMIT_NS;
        if earlier.is_some() || is_alone {
            wait = (round_trip + RTO_MIN_NS) << timeouts;
            timeouts += 1;
        }

        let recovery = Recovery {
            since,
            lost_segments,
            retry_at: now + wait,
            timeouts,
            is_first_retry: earlier.is_none(),
        };
        self.counters.lost += 1;
        self.line(index, end)?.tcp.recovery = Some(recovery);
        Some(recovery)
    }
}

impl Universe {
    /// Sets what is wrong on the way from one host to another.
    pub fn impair(&mut self, fabric: Fabric, from: HostId, to: HostId, impairment: Impairment) {
        if impairment == Impairment::default() {
            self.net.impairments.remove(&(fabric, from, to));
        } else {
            self.net.impairments.insert((fabric, from, to), impairment);
        }
    }

    /// Returns whether a connection request and its answer pass. Otherwise the request is repeated.
    pub(super) fn net_try_handshake(&mut self, index: usize, from: HostId, target: HostId) -> bool {
        let Some(conn) = self.net.conns.get(&index) else { return false };
        let is_wanted = conn.is_open(0);
        let path = self.net.path_between(conn.fabric, from, target);
        if !self.net.loses(path.out, 0) && !self.net.loses(path.back, 0) {
            return true;
        }

        if is_wanted {
            self.at(self.now + SYN_RETRANSMIT_NS, Action::Net(NetAction::Syn { conn: index, target }));
        }
        false
    }

    /// Returns whether the head of a queue arrives now. Otherwise it is retransmitted, or the sender gives up.
    pub(super) fn net_try_head(&mut self, index: usize, end: usize, path: Path) -> bool {
        let Some(recovery) = self.net.transmit(index, end, path, self.now) else { return true };

        let deadline = recovery.since + self.net.options.user_timeout_ns;
        if self.now >= deadline {
            self.net_break(index, end, BROKEN_TIMEOUT);
        } else {
            self.net_schedule(index, end, recovery.retry_at.min(deadline));
        }
        false
    }
}
