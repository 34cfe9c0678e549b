//! What `TCP_INFO` would say of a simulated connection. It only reads.

use super::conn::split;
use super::impairment::{MTU, RTO_MIN_NS};
use crate::clock::US;
use crate::universe::Universe;
use reactor::{ConnId, Delivery};

impl Universe {
    pub(crate) fn net_delivery(&self, id: ConnId) -> Option<Delivery> {
        let (index, end) = split(id);
        let conn = self.net.conns.get(&index).filter(|conn| conn.connected && conn.is_open(end))?;
        let line = conn.dirs.get(end).filter(|line| line.half.is_none())?;
        let (from, to) = conn.hosts(end)?;

        let path = self.net.tcp_path(index, end);
        let is_answered = !path.back.is_cut() && !self.net.blocked(to, from);
        let is_open = is_answered && !path.out.is_cut() && !self.net.blocked(from, to);
        // The queue also holds what the kernel of a stopped process has accepted, until the process has read it.
        let is_buffered = is_open && self.hosts.get(to)?.powered && line.tcp.is_receiver_paused;

        let unacked = line.queue.iter().filter(|queued| !is_buffered || queued.due > self.now);
        let mut in_flight: u64 = unacked.clone().map(|queued| queued.bytes as u64).sum();
        let mut oldest = unacked.map(|queued| queued.due).next();
        if !is_answered {
            in_flight += line.unacked_bytes as u64;
            oldest = line.tcp.unanswered_since.or(oldest);
        }

        let waited = oldest.map_or(0, |since| self.now.saturating_sub(since));
        Some(Delivery {
            acked: line.tcp.sent_bytes.saturating_sub(in_flight),
            in_flight,
            timeouts: (waited / RTO_MIN_NS + 1).ilog2() as u8,
            mtu: MTU as u32,
            segments: line.tcp.segments + line.tcp.retransmitted,
            retransmitted: line.tcp.retransmitted,
            min_round_trip_us: (line.tcp.min_round_trip_ns? / US) as u32,
        })
    }
}
