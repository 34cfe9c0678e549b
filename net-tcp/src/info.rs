//! What the kernel knows of a TCP connection.

use crate::socket::{self, SharedSocket};
use reactor::Delivery;
use reactor::backend::LinkSocket;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use wire::layout::Field;

/// The size of Linux's `tcp_info` since 5.4. The C library's declaration ends earlier.
const TCP_INFO_BYTES: usize = 232;
// Its fields are in the host's byte order, so they are read as bytes.
const RETRANSMITS: Field<u8> = Field::at(2);
const UNACKED: Field<[u8; 4]> = Field::at(24);
const PMTU: Field<[u8; 4]> = Field::at(60);
const RTT: Field<[u8; 4]> = Field::at(68);
const TOTAL_RETRANS: Field<[u8; 4]> = Field::at(100);
const BYTES_ACKED: Field<[u8; 8]> = Field::at(120);
const NOTSENT_BYTES: Field<[u8; 4]> = Field::at(144);
const MIN_RTT: Field<[u8; 4]> = Field::at(148);
const DATA_SEGS_OUT: Field<[u8; 4]> = Field::at(156);
const BYTES_SENT: Field<[u8; 8]> = Field::at(200);
const BYTES_RETRANS: Field<[u8; 8]> = Field::at(208);
const DSACK_DUPS: Field<[u8; 4]> = Field::at(216);
const SND_WND: Field<[u8; 4]> = Field::at(228);

/// `TCP_INFO` at one moment.
pub(crate) struct TcpInfo([u8; TCP_INFO_BYTES]);

impl TcpInfo {
    /// `None` for a socket that does not speak TCP.
    pub(crate) fn of(fd: &impl AsRawFd) -> Option<Self> {
        socket::get(fd, libc::IPPROTO_TCP, libc::TCP_INFO).ok().map(Self)
    }

    fn get_u32(&self, field: Field<[u8; 4]>) -> u32 {
        u32::from_ne_bytes(field.get(&self.0))
    }

    fn get_u64(&self, field: Field<[u8; 8]>) -> u64 {
        u64::from_ne_bytes(field.get(&self.0))
    }

    /// `None` before the first acknowledgement.
    pub(crate) fn round_trip_us(&self) -> Option<u64> {
        Some(u64::from(self.get_u32(RTT))).filter(|us| *us > 0)
    }

    /// Whether the kernel still holds bytes for the peer.
    pub(crate) fn has_backlog(&self) -> bool {
        self.get_u32(UNACKED) > 0 || self.get_u32(NOTSENT_BYTES) > 0
    }

    /// Whether the backlog waits for the peer to read, not for the network. A window too small for a segment is as good as closed.
    pub(crate) fn waits_for_window(&self) -> bool {
        let window = self.get_u32(SND_WND);
        let is_too_small = self.get_u32(UNACKED) == 0 && window < self.get_u32(PMTU);
        self.has_backlog() && (window == 0 || is_too_small)
    }

    /// Except for the unsent bytes, it uses counters that outlast the connection's end.
    pub(crate) fn delivery(&self) -> Delivery {
        let acked = self.get_u64(BYTES_ACKED);
        let on_the_way = self.get_u64(BYTES_SENT).saturating_sub(self.get_u64(BYTES_RETRANS) + acked);
        let in_flight = on_the_way + u64::from(self.get_u32(NOTSENT_BYTES));
        Delivery {
            acked,
            in_flight,
            timeouts: RETRANSMITS.get(&self.0),
            mtu: self.get_u32(PMTU),
            segments: self.get_u32(DATA_SEGS_OUT),
            retransmitted: self.get_u32(TOTAL_RETRANS).saturating_sub(self.get_u32(DSACK_DUPS)),
            min_round_trip_us: Some(self.get_u32(MIN_RTT)).filter(|us| *us != u32::MAX).unwrap_or(0),
        }
    }
}

impl LinkSocket for SharedSocket {
    fn round_trip_us(&self) -> Option<u64> {
        TcpInfo::of(&self.0)?.round_trip_us()
    }

    fn delivery(&self) -> Option<Delivery> {
        Some(TcpInfo::of(&self.0)?.delivery())
    }

    fn local(&self) -> Option<SocketAddr> {
        socket::local_address(&self.0).ok()
    }
}
