//! A transport that encrypts every framed connection of the one inside it, since the suite's services have no session layer.
//!
//! The two sides exchange the last frames of a proof, and have fixed keys for TCP. `Event::Connected` waits until that is done.

use reactor::backend::{Polled, Transport, TransportIo};
use reactor::frames::attach;
use reactor::session::{Cipher, Ciphers};
use reactor::{ConnId, Event, Frame, Framing, Full, IoBuf, Mono, NetError, Protection, Token};
use std::collections::VecDeque;
use std::net::SocketAddr;
use wire::frame::PROOF_HELLO;
use wire::{FrameKind, Header};

const CALLER_KEY: [u8; 32] = [1; 32];
const LISTENER_KEY: [u8; 32] = [2; 32];

pub struct Encrypting(pub Box<dyn Transport>);

fn encrypted(send: &[u8; 32], receive: &[u8; 32]) -> Protection {
    let send = Cipher::new(send).unwrap();
    let receive = Cipher::new(receive).unwrap();
    Protection::Encrypted(Box::new(Ciphers { send, receive }))
}

impl Encrypting {
    /// Calls the transport inside, and takes the steps of the proof that its events ask for.
    fn call<R>(
        &mut self,
        io: &mut TransportIo<'_>,
        call: impl FnOnce(&mut dyn Transport, &mut TransportIo<'_>) -> R,
    ) -> R {
        let TransportIo { ring, arena, events, now, stats } = io;
        let mut inner = TransportIo { ring, arena, events: &mut VecDeque::new(), now: *now, stats };
        let result = call(self.0.as_mut(), &mut inner);

        while let Some(event) = inner.events.pop_front() {
            events.extend(self.on_event(&mut inner, event));
        }
        result
    }

    /// Returns what the service is told.
    fn on_event(&mut self, io: &mut TransportIo<'_>, event: Event) -> Option<Event> {
        let is_framed = |conn| io.stats.links.peer(conn).is_some();
        match event {
            Event::Accepted { conn, .. } if is_framed(conn) => {
                self.0.protect(io, conn, Protection::Pending);
                Some(event)
            }
            Event::Connected { conn } if is_framed(conn) => {
                self.0.protect(io, conn, Protection::Pending);
                self.end_proof(io, conn, FrameKind::Proof);
                None
            }
            Event::Frame { conn, frame } if frame.header.kind == FrameKind::Proof => {
                self.end_proof(io, conn, FrameKind::ProofReply);
                self.0.protect(io, conn, encrypted(&LISTENER_KEY, &CALLER_KEY));
                None
            }
            Event::Frame { conn, frame } if frame.header.kind == FrameKind::ProofReply => {
                self.0.protect(io, conn, encrypted(&CALLER_KEY, &LISTENER_KEY));
                Some(Event::Connected { conn })
            }
            other => Some(other),
        }
    }

    fn end_proof(&mut self, io: &mut TransportIo<'_>, conn: ConnId, kind: FrameKind) {
        let frame = attach(Header::new(kind, 0).with_step(PROOF_HELLO), b"hello").unwrap();
        self.0.send(io, conn, frame).unwrap();
    }
}

impl Transport for Encrypting {
    fn listen(
        &mut self,
        io: &mut TransportIo<'_>,
        at: SocketAddr,
        framing: Framing,
        token: Token,
    ) -> Result<SocketAddr, NetError> {
        self.call(io, |inner, io| inner.listen(io, at, framing, token))
    }

    fn connect(&mut self, io: &mut TransportIo<'_>, to: SocketAddr, framing: Framing) -> ConnId {
        self.call(io, |inner, io| inner.connect(io, to, framing))
    }

    fn send(&mut self, io: &mut TransportIo<'_>, conn: ConnId, frame: Frame) -> Result<(), Full> {
        self.call(io, |inner, io| inner.send(io, conn, frame))
    }

    fn send_bytes(&mut self, io: &mut TransportIo<'_>, conn: ConnId, bytes: IoBuf) -> Result<(), Full> {
        self.call(io, |inner, io| inner.send_bytes(io, conn, bytes))
    }

    fn close(&mut self, io: &mut TransportIo<'_>, conn: ConnId, after_flush: bool) {
        self.call(io, |inner, io| inner.close(io, conn, after_flush));
    }

    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf) {
        self.0.expect(conn, request, into);
    }

    fn completed(&mut self, io: &mut TransportIo<'_>, data: u64, result: i32, flags: u32) {
        self.call(io, |inner, io| inner.completed(io, data, result, flags));
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        self.call(io, |inner, io| inner.prepare(io));
    }

    fn deadline(&self) -> Option<Mono> {
        self.0.deadline()
    }

    fn poll(&mut self, io: &mut TransportIo<'_>) -> Polled {
        self.call(io, |inner, io| inner.poll(io))
    }

    fn arm(&mut self, io: &mut TransportIo<'_>) -> Polled {
        self.call(io, |inner, io| inner.arm(io))
    }
}
