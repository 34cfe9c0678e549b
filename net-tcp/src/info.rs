//! What the kernel knows of a TCP connection.

use reactor::backend::Delivery;
use std::os::fd::OwnedFd;

/// Bytes of Linux's `tcp_info` since 5.4; the C library's declaration ends earlier.
const BYTES: usize = 232;
// Offsets of its fields.
const RETRANSMITS: usize = 2;
const UNACKED: usize = 24;
const PMTU: usize = 60;
const RTT: usize = 68;
const BYTES_ACKED: usize = 120;
const NOTSENT_BYTES: usize = 144;
const BYTES_SENT: usize = 200;
const BYTES_RETRANS: usize = 208;
const SND_WND: usize = 228;

/// `TCP_INFO` at one moment.
pub(crate) struct Info([u8; BYTES]);

impl Info {
    /// Nothing for a socket that does not speak TCP.
    pub(crate) fn of(fd: &OwnedFd) -> Option<Self> {
        crate::socket::get(fd, libc::IPPROTO_TCP, libc::TCP_INFO).ok().map(Self)
    }

    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        self.0.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
    }

    fn word(&self, at: usize) -> u32 {
        u32::from_ne_bytes(self.field(at))
    }

    /// Nothing before the first acknowledgement.
    pub(crate) fn round_trip_us(&self) -> Option<u64> {
        Some(u64::from(self.word(RTT))).filter(|us| *us > 0)
    }

    /// Whether the kernel still holds bytes for the peer.
    pub(crate) fn has_backlog(&self) -> bool {
        self.word(UNACKED) > 0 || self.word(NOTSENT_BYTES) > 0
    }

    /// Whether they wait for the peer to read, not for the network. A window too small for a segment is as good as closed.
    pub(crate) fn waits_for_window(&self) -> bool {
        let window = self.word(SND_WND);
        let too_small = self.word(UNACKED) == 0 && window < self.word(PMTU);
        self.has_backlog() && (window == 0 || too_small)
    }

    /// From counters that outlast the connection's end.
    pub(crate) fn delivery(&self) -> Delivery {
        let [acked, sent, again] =
            [BYTES_ACKED, BYTES_SENT, BYTES_RETRANS].map(|at| u64::from_ne_bytes(self.field(at)));
        let [timeouts] = self.field(RETRANSMITS);
        Delivery { acked, in_flight: sent.saturating_sub(again + acked), timeouts, mtu: self.word(PMTU) }
    }
}
