//! A peer of the negotiation for RDMA that does not keep to it, over a plain TCP connection.

use crate::error::{GuestError, demand};
use net_rdma::{Gid, Offer};
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{Hello, Role};
use wire::frame::{LINK_OFFER, LINK_SWITCH};
use wire::{BlockCrcs, FrameKind, HEADER_BYTES, Header, SessionId, Status, block_crc};

/// An offer that is well made, from an address that nobody has.
fn offer() -> Offer {
    let nobody =
        "198.18.0.99".parse().map_or(Ipv6Addr::UNSPECIFIED, |v4: std::net::Ipv4Addr| v4.to_ipv6_mapped());
    Offer { mtu: 3, reads: 16, receives: 64, qpn: 4711, psn: 1, gid: Gid(nobody.octets()), traffic_class: 0 }
}

pub fn from_nowhere() -> Vec<u8> {
    offer().encode().to_vec()
}

pub fn with_mtu(mtu: u8) -> Vec<u8> {
    Offer { mtu, ..offer() }.encode().to_vec()
}

/// A frame with this payload, as it is on the wire.
pub fn encoded(mut header: Header, payload: &[u8]) -> (Vec<u8>, BlockCrcs) {
    header.payload_len = payload.len() as u32;
    let mut crcs = BlockCrcs::default();
    if !payload.is_empty() {
        crcs.push(block_crc(payload));
    }
    let mut bytes = Vec::new();
    header.encode_into(&crcs, &mut bytes);
    (bytes, crcs)
}

/// A connection on which anything can be said.
pub struct UnknownPeer(TcpStream);

/// A frame that has come.
pub struct Answer {
    pub header: Header,
    pub crcs: BlockCrcs,
    pub payload: Vec<u8>,
}

impl UnknownPeer {
    #[allow(clippy::disallowed_methods, reason = "an unknown peer's connection, not one of Net")]
    pub fn connect(to: SocketAddr) -> Result<Self, GuestError> {
        let stream = TcpStream::connect(to).map_err(GuestError::io(format!("connect to {to}")))?;
        stream.set_read_timeout(Some(super::system::LIMIT)).map_err(GuestError::io("set a limit"))?;
        Ok(Self(stream))
    }

    /// The same from one of this machine's other addresses.
    pub fn connect_from(from: IpAddr, to: SocketAddr) -> Result<Self, GuestError> {
        use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
        let failed = |error: rustix::io::Errno| GuestError::io(format!("connect to {to}"))(error.into());
        let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = socket(family, SocketType::STREAM, None).map_err(failed)?;
        bind(&socket, &SocketAddr::new(from, 0)).map_err(failed)?;
        connect(&socket, &to).map_err(failed)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(super::system::LIMIT)).map_err(GuestError::io("set a limit"))?;
        Ok(Self(stream))
    }

    pub fn send(&mut self, header: Header, payload: &[u8]) -> Result<(), GuestError> {
        let (mut bytes, _) = encoded(header, payload);
        bytes.extend_from_slice(payload);
        self.0.write_all(&bytes).map_err(GuestError::io("send a frame"))
    }

    /// A step of the negotiation.
    pub fn link(&mut self, step: u16, payload: &[u8]) -> Result<(), GuestError> {
        self.send(Header { blocks: step, ..Header::new(FrameKind::Link, 1) }, payload)
    }

    /// The next frame; `None` at the end of the connection.
    pub fn next(&mut self) -> Result<Option<Answer>, GuestError> {
        let mut bytes = vec![0; HEADER_BYTES];
        if self.0.read_exact(&mut bytes).is_err() {
            return Ok(None);
        }
        let refused = |error: wire::HeaderError| GuestError::Malformed {
            what: "a frame".into(),
            why: error.to_string(),
        };
        let lengths = Header::peek(&bytes).map_err(refused)?;
        bytes.resize(lengths.total(), 0);
        let rest = bytes.get_mut(HEADER_BYTES..).unwrap_or(&mut []);
        self.0.read_exact(rest).map_err(GuestError::io("receive a frame"))?;
        let (header, crcs) = Header::decode(&bytes).map_err(refused)?;
        let payload = bytes.split_off(lengths.total() - header.payload_len as usize);
        Ok(Some(Answer { header, crcs, payload }))
    }

    /// Whether something has come.
    pub fn has_news(&self) -> Result<bool, GuestError> {
        let failed = || GuestError::io("look for an answer");
        self.0.set_nonblocking(true).map_err(failed())?;
        let seen = self.0.peek(&mut [0]);
        self.0.set_nonblocking(false).map_err(failed())?;
        match seen {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(failed()(error)),
        }
    }

    /// Whether the other side ends the connection within this time; it may say why first.
    pub fn ends_within(&mut self, time: Duration) -> Result<bool, GuestError> {
        let deadline = Deadline::after(time);
        while !deadline.passed() {
            let left = deadline.remaining().max(Duration::from_millis(1));
            self.0.set_read_timeout(Some(left)).map_err(GuestError::io("set a limit"))?;
            match self.0.read(&mut [0; 256]) {
                Ok(0) => return Ok(true),
                Ok(_) => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
                Err(_) => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// What an offer with this payload is answered; `None` when the connection ends.
pub fn answer_to(core: SocketAddr, payload: &[u8]) -> Result<Option<Status>, GuestError> {
    let mut unknown_peer = UnknownPeer::connect(core)?;
    unknown_peer.link(LINK_OFFER, payload)?;
    let answer = unknown_peer.next()?.filter(|answer| answer.header.kind == FrameKind::LinkReply);
    Ok(answer.map(|answer| answer.header.status))
}

/// What a client says first.
pub fn hello(session: SessionId) -> Vec<u8> {
    Hello { cluster: None, role: Role::Client, session, incarnation: 1, refused: 0 }.encode()
}

/// Others that are served between an offer from nowhere and its answer.
pub fn served_beside_one_from_nowhere(core: SocketAddr) -> Result<u64, GuestError> {
    let mut unknown_peer = UnknownPeer::connect(core)?;
    unknown_peer.link(LINK_OFFER, &from_nowhere())?;
    let mut served = 0;
    while !unknown_peer.has_news()? {
        let mut other = UnknownPeer::connect(core)?;
        other.send(Header::hello(1), &hello(SessionId(0x0bad_1000 + served)))?;
        let answer = other.next()?.is_some_and(|answer| answer.header.kind == FrameKind::Hello);
        demand(answer, || "a client is not answered".into())?;
        served += 1;
    }
    Ok(served)
}

/// Makes an offer from nowhere and continues as if all were well.
pub fn switch_without_probe(core: SocketAddr) -> Result<(), GuestError> {
    let mut unknown_peer = UnknownPeer::connect(core)?;
    unknown_peer.link(LINK_OFFER, &from_nowhere())?;
    unknown_peer.next()?;
    unknown_peer.link(LINK_SWITCH, &[])?;
    // Its own switch, or the end: either is fine.
    unknown_peer.next().map(|_| ())
}

/// Switches without ever having offered. True when the connection was ended.
pub fn switch_without_offer(core: SocketAddr) -> Result<bool, GuestError> {
    let mut unknown_peer = UnknownPeer::connect(core)?;
    unknown_peer.link(LINK_SWITCH, &[])?;
    Ok(unknown_peer.next()?.is_none())
}
