//! A core with one connection whose RDMA has no device beneath: for tests of what is decided without one.

use super::RdmaTransport;
use super::conn::NegotiationPhase;
use reactor::backend::{CoreOptions, ForeignCore, Transport, TransportIo};
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, Full, IoBuf, Mono, NetError, Service, Token};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use wire::{BlockCrcs, FrameKind, Header};

/// The connection.
pub(super) const CONN: ConnId = ConnId(7);

/// What the transport beneath was asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TransportCall {
    /// To send this step of the negotiation.
    Sent(u16),
    /// To close the connection.
    Closed { after_flush: bool },
}

type Log = Rc<RefCell<Vec<TransportCall>>>;
type Play = Box<dyn FnOnce(&mut TransportIo<'_>)>;

struct Beneath(Log);

/// What a core has for a transport is only there while it calls one: the play is this one's.
struct Stage(Option<Play>);

struct Audience;

/// A frame of the negotiation.
pub(super) fn step(step: u16) -> Frame {
    frame(Header::new(FrameKind::Link, 0).with_step(step))
}

/// The answer to a request.
pub(super) fn answer(request: u64) -> Frame {
    frame(Header::new(FrameKind::WriteReply, request))
}

fn frame(header: Header) -> Frame {
    Frame { header, crcs: BlockCrcs::default(), payload: None }
}

/// Plays with the connection in this phase, in slot 0. `to` is where we connected to, if we did.
pub(super) fn scene(
    phase: NegotiationPhase,
    to: Option<SocketAddr>,
    play: impl FnOnce(&mut RdmaTransport, &mut TransportIo<'_>, &RefCell<Vec<TransportCall>>) + 'static,
) {
    let played = Rc::new(RefCell::new(false));
    let over = played.clone();
    let stage: Play = Box::new(move |io| {
        let log = Log::default();
        let mut rdma = RdmaTransport::over(Box::new(Beneath(log.clone())), crate::Devices::default());
        rdma.conns.insert(CONN, to, phase, io.now);
        let mut events = std::collections::VecDeque::new();
        let TransportIo { ring, arena, now, stats, .. } = io;
        play(&mut rdma, &mut TransportIo { ring, arena, events: &mut events, now: *now, stats }, &log);
        *over.borrow_mut() = true;
    });
    let options = CoreOptions { arena_bytes: 1 << 20, ..CoreOptions::default() };
    let mut core = ForeignCore::new(options, Box::new(Stage(Some(stage))), Audience).unwrap();
    core.with(|_, env| env.connect("10.0.0.1:1".parse().unwrap(), Framing::Frames));
    assert!(*played.borrow());
}

impl Service for Audience {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, _: &mut dyn Env, _: Event) {}
    fn flush(&mut self, _: &mut dyn Env) {}
}

macro_rules! silent {
    () => {
        fn listen(
            &mut self,
            _: &mut TransportIo<'_>,
            at: SocketAddr,
            _: Framing,
            _: Token,
        ) -> Result<SocketAddr, NetError> {
            Ok(at)
        }
        fn send_bytes(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: IoBuf) -> Result<(), Full> {
            Ok(())
        }
        fn expect(&mut self, _: ConnId, _: u64, _: IoBuf) {}
        fn completed(&mut self, _: &mut TransportIo<'_>, _: u64, _: i32, _: u32) {}
        fn prepare(&mut self, _: &mut TransportIo<'_>) {}
        fn deadline(&self) -> Option<Mono> {
            None
        }
    };
}

impl Transport for Stage {
    silent!();
    fn connect(&mut self, io: &mut TransportIo<'_>, _: SocketAddr, _: Framing) -> ConnId {
        if let Some(play) = self.0.take() {
            play(io);
        }
        io.events.push_back(Event::Closed { conn: CONN, reason: CloseReason::Local });
        CONN
    }
    fn send(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: Frame) -> Result<(), Full> {
        Ok(())
    }
    fn close(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: bool) {}
}

impl Transport for Beneath {
    silent!();
    fn connect(&mut self, _: &mut TransportIo<'_>, _: SocketAddr, _: Framing) -> ConnId {
        CONN
    }
    fn send(&mut self, _: &mut TransportIo<'_>, _: ConnId, frame: Frame) -> Result<(), Full> {
        self.0.borrow_mut().push(TransportCall::Sent(frame.header.step().unwrap()));
        Ok(())
    }
    fn close(&mut self, _: &mut TransportIo<'_>, _: ConnId, after_flush: bool) {
        self.0.borrow_mut().push(TransportCall::Closed { after_flush });
    }
}
