//! Connections from a socket that somebody else has opened, and peers that send more than is taken.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use net_tcp::TcpTransport;
use reactor::backend::{CoreOptions, ForeignCore};
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, IoBuf, Protection, Service, Token};
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, HEADER_BYTES, Header, HeaderError};

const LISTENER: Token = Token(7);
/// More than any socket's buffer holds.
const FLOOD: usize = 8 << 20;

/// Keeps what comes.
#[derive(Default)]
struct Keeper {
    from: Option<SocketAddr>,
    conn: Option<ConnId>,
    kept: Vec<IoBuf>,
    /// A connection of frames.
    node: Option<ConnId>,
    pings: usize,
    closed: Option<CloseReason>,
}

impl Service for Keeper {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, _: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, token: LISTENER, from } => {
                (self.conn, self.from) = (Some(conn), Some(from));
            }
            Event::Bytes { bytes, .. } => self.kept.push(bytes),
            Event::Accepted { conn, .. } => self.node = Some(conn),
            Event::Frame { frame, .. } if frame.header.kind == FrameKind::Ping => self.pings += 1,
            Event::Closed { conn, reason } if Some(conn) == self.node => self.closed = Some(reason),
            other => panic!("{other:?}"),
        }
    }
    fn flush(&mut self, _: &mut dyn Env) {}
}

/// A core that has adopted a unix socket, and a connection to it.
fn connected() -> (ForeignCore<Keeper>, UnixStream) {
    let mut core =
        ForeignCore::new(CoreOptions::default(), TcpTransport::boxed(), Keeper::default()).unwrap();
    let peer = connect(&mut core, Framing::Raw, LISTENER);
    (core, peer)
}

fn connect(core: &mut ForeignCore<Keeper>, framing: Framing, token: Token) -> UnixStream {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    core.adopt_listener(UnixListener::bind(&path).unwrap().into(), framing, token).unwrap();
    let peer = UnixStream::connect(&path).unwrap();
    while core.poll(Some(Duration::from_secs(1))).unwrap() == 0 {}
    peer
}

#[test]
fn a_unix_socket_is_listened_at_and_spoken_over() {
    let (mut core, mut peer) = connected();
    assert_eq!(core.service().from, Some("0.0.0.0:0".parse().unwrap()));
    peer.write_all(b"hello").unwrap();
    while core.service().kept.is_empty() {
        core.poll(Some(Duration::from_secs(1))).unwrap();
    }
    assert_eq!(core.service().kept[0].as_slice(), b"hello");
    core.with(|keeper, env| {
        let conn = keeper.conn.unwrap();
        env.send_bytes(conn, IoBuf::copy_of(b"good day").unwrap()).unwrap();
        env.close(conn, true);
    });
    peer.set_nonblocking(true).unwrap();
    let mut answer = Vec::new();
    // Up to the end, which is sent when all else is.
    while let Err(error) = peer.read_to_end(&mut answer) {
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        core.poll(Some(Duration::from_millis(1))).unwrap();
    }
    assert_eq!(answer, b"good day");
}

#[test]
fn a_peer_waits_while_what_it_sent_is_kept_and_nothing_is_lost() {
    let (mut core, mut peer) = connected();
    peer.set_nonblocking(true).unwrap();
    let data: Vec<u8> = (0..FLOOD / 4).flat_map(|n| (n as u32).to_be_bytes()).collect();
    let (mut sent, mut turns) = (0, 0);
    // Nobody gives up anything: it has to end.
    while turns < 50 {
        match peer.write(&data[sent..]) {
            Ok(bytes) => (sent, turns) = (sent + bytes, 0),
            Err(error) if error.kind() == ErrorKind::WouldBlock => turns += 1,
            Err(error) => panic!("{error}"),
        }
        core.poll(Some(Duration::from_millis(1))).unwrap();
    }
    assert!(core.service().kept.len() == 1 && sent < FLOOD, "{} buffers", core.service().kept.len());
    let mut got = Vec::new();
    while got.len() < FLOOD {
        core.with(|keeper, _| keeper.kept.drain(..).for_each(|buf| got.extend_from_slice(buf.as_slice())));
        if sent < FLOOD {
            sent += peer.write(&data[sent..]).unwrap_or(0);
        }
        core.poll(Some(Duration::from_millis(1))).unwrap();
    }
    assert!(got == data, "the bytes are not those sent");
}

#[test]
fn frames_wait_one_turn_behind_raw_replies_and_never_two() {
    let (mut core, _client) = connected();
    let mut node = connect(&mut core, Framing::Frames, Token(8));
    node.set_nonblocking(true).unwrap();
    for (replies, frames) in [(false, 1), (true, 0), (true, 2), (true, 0), (false, 2)] {
        core.with(|keeper, env| {
            let frame =
                Frame { header: Header::new(FrameKind::Ping, 1), crcs: BlockCrcs::default(), payload: None };
            env.send(keeper.node.unwrap(), frame).unwrap();
            if replies {
                env.send_bytes(keeper.conn.unwrap(), IoBuf::copy_of(b"reply").unwrap()).unwrap();
            }
        });
        core.poll(Some(Duration::ZERO)).unwrap();
        assert_eq!(node.read(&mut [0; 1024]).unwrap_or(0), frames * HEADER_BYTES);
        assert!(
            frames > 0 || core.next_due() == Some(Duration::ZERO),
            "the loop may sleep while frames wait"
        );
    }
}

#[test]
fn a_large_frame_is_refused_even_if_it_began_before_a_proof_was_demanded() {
    let (mut core, _client) = connected();
    let mut node = connect(&mut core, Framing::Frames, Token(8));

    // The ping shows when the header behind it has been read.
    let mut bytes = Vec::new();
    let mut crcs = BlockCrcs::default();
    Header::new(FrameKind::Ping, 1).append_to(&crcs, &mut bytes);
    crcs.push(0);
    let write = Header { blocks: 1, payload_len: BLOCK_BYTES as u32, ..Header::new(FrameKind::Write, 2) };
    write.append_to(&crcs, &mut bytes);
    node.write_all(&bytes).unwrap();
    while core.service().pings == 0 {
        core.poll(Some(Duration::from_secs(1))).unwrap();
    }

    core.with(|keeper, env| env.protect(keeper.node.unwrap(), Protection::Pending));
    drop(node);
    while core.service().closed.is_none() {
        core.poll(Some(Duration::from_secs(1))).unwrap();
    }
    let reason = core.service().closed;
    assert!(matches!(reason, Some(CloseReason::Protocol(HeaderError::Oversized { .. }))), "{reason:?}");
}

#[test]
fn a_unix_socket_takes_a_large_reply_before_its_peer_reads() {
    // More than the kernel's default buffer, and less than twice that, which its default limit allows.
    const REPLY_BYTES: usize = 320 << 10;
    let (mut core, mut peer) = connected();
    core.with(|keeper, env| env.send_bytes(keeper.conn.unwrap(), IoBuf::heap(REPLY_BYTES).unwrap()).unwrap());
    core.poll(Some(Duration::ZERO)).unwrap();

    drop(core);
    assert_eq!(peer.read_to_end(&mut Vec::new()).unwrap(), REPLY_BYTES);
}
