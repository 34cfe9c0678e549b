//! Many clients' connections to one core, made by a single thread with the real transport.

use super::hostile::rdma_error;
use super::offers::hello;
use super::system::LIMIT;
use crate::error::{GuestError, demand};
use net_rdma::{Device, DeviceOptions, Disabled, RdmaTransport};
use net_tcp::TcpTransport;
use reactor::backend::{CoreOptions, CoreStats, ForeignCore};
use reactor::{ConnId, Env, Event, Frame, Framing, IoBuf, Service};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{BlockCrcs, FrameKind, Header, SessionId};

/// Connections that are made at once.
const AT_ONCE: usize = 50;
const FIRST_SESSION: u64 = 0xc0_0000_0000;
const POLL: Duration = Duration::from_millis(20);

/// Greets on each connection, and counts what happens.
#[derive(Default)]
struct Clients {
    greeted: Vec<ConnId>,
    pongs: usize,
    failure: Option<String>,
}

impl Clients {
    fn send(&mut self, env: &mut dyn Env, conn: ConnId, kind: FrameKind, payload: &IoBuf) {
        let bare = if kind == FrameKind::Hello { Header::hello(1) } else { Header::new(kind, 1) };
        let header = Header { payload_len: payload.len() as u32, ..bare };
        let frame = Frame { header, crcs: BlockCrcs::of(payload.as_slice()), payload: Some(payload.clone()) };
        if env.send(conn, frame).is_err() {
            self.failure = Some("its queue is full".into());
        }
    }
}

impl Service for Clients {
    fn start(&mut self, _: &mut dyn Env) {}

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Connected { conn } => match IoBuf::copy_of(&hello(SessionId(FIRST_SESSION + conn.0))) {
                Ok(hello) => self.send(env, conn, FrameKind::Hello, &hello),
                Err(error) => self.failure = Some(error.to_string()),
            },
            Event::Frame { conn, frame } if frame.header.kind == FrameKind::Hello => self.greeted.push(conn),
            Event::Frame { frame, .. } if frame.header.kind == FrameKind::Pong => self.pongs += 1,
            Event::Closed { reason, .. } => self.failure = Some(format!("it has ended: {reason:?}")),
            _ => {}
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

fn failed(error: impl std::fmt::Display) -> GuestError {
    GuestError::Demand(format!("a connection of the crowd: {error}"))
}

/// The connections. The end of any is an error.
pub struct Crowd {
    core: ForeignCore<Clients>,
    stats: Arc<CoreStats>,
}

impl Crowd {
    /// Without connections. It takes no memory windows, of which the nodes on the same device need many.
    pub fn new() -> Result<Self, GuestError> {
        let files = rustix::process::Rlimit { current: Some(1 << 16), maximum: Some(1 << 16) };
        rustix::process::setrlimit(rustix::process::Resource::Nofile, files).map_err(failed)?;

        let disabled = Disabled { windows: true, ..Disabled::default() };
        let device =
            Device::open(&DeviceOptions { disabled, ..DeviceOptions::default() }).map_err(rdma_error)?;
        let transport = RdmaTransport::over(TcpTransport::beneath(), device.emulated().into());

        let options = CoreOptions { registered_bytes_max: 0, spin: Duration::ZERO, ..CoreOptions::default() };
        let stats = options.stats.clone();
        let core = ForeignCore::new(options, Box::new(transport), Clients::default()).map_err(failed)?;
        Ok(Self { core, stats })
    }

    fn len(&self) -> usize {
        self.core.service().greeted.len()
    }

    /// Connects until it has this many connections, all by RDMA.
    pub fn grow(&mut self, to: SocketAddr, count: usize) -> Result<(), GuestError> {
        while self.len() < count {
            let next = count.min(self.len() + AT_ONCE);
            for _ in self.len()..next {
                self.core.with(|_, env| env.connect(to, Framing::Frames));
            }
            let has_switched =
                |crowd: &Self| crowd.len() == next && crowd.stats.rdma_switches.get() == next as u64;
            self.poll_until(&format!("{next} connections by RDMA"), has_switched)?;
        }
        Ok(())
    }

    /// Sends `depth` pings with this many bytes on each connection, `width` connections at once, and waits for all answers.
    pub fn ping(&mut self, width: usize, depth: usize, bytes: usize) -> Result<(), GuestError> {
        let payload = self.core.with(|_, env| env.arena().alloc(bytes)).map_err(failed)?;
        for conns in self.core.service().greeted.clone().chunks(width) {
            self.core.with(|clients, env| {
                clients.pongs = 0;
                for conn in conns.repeat(depth) {
                    clients.send(env, conn, FrameKind::Ping, &payload);
                }
            });
            self.poll_until("answers to all pings", |crowd| {
                crowd.core.service().pongs == conns.len() * depth
            })?;
        }
        Ok(())
    }

    fn poll_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), GuestError> {
        let deadline = Deadline::after(LIMIT);
        while !holds(self) {
            demand(!deadline.passed(), || format!("waited in vain for {what}"))?;
            self.core.poll(Some(POLL)).map_err(failed)?;
            if let Some(failure) = &self.core.service().failure {
                return Err(failed(failure));
            }
        }
        while self.core.poll(None).map_err(failed)? > 0 {}
        Ok(())
    }
}
