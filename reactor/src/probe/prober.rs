//! Probes one address over a TCP connection of its own, on which nothing queues behind data.
//!
//! A connection that sticks is replaced at once. The next has another source port, so a bond or ECMP may give it another link, and
//! it does not wait for TCP's back-off after a repair.
//!
//! # Invariants
//!
//! - At most one probe is unanswered, and the first of each connection has full size. A greeting ends no fault, as it is small.
//! - Timeouts run on a `LoopClock`: whoever was paused blames nobody.

use super::black_holes::BlackHoles;
use super::quality::{DelayMeter, LossMeter};
use crate::env::NS_PER_MS;
use crate::session::{Identity, Link, LinkStage};
use crate::{CloseReason, ConnId, Delivery, Env, Frame, LoopClock, Mono, frames};
use std::collections::VecDeque;
use std::net::SocketAddr;
use wire::{FrameKind, Header, NodeId, Status};

/// The most that one poll advances the clock. Owners poll at least this often.
const POLL_MAX_MS: u64 = 100;
/// The interval of probes.
const PROBE_MS: u64 = 250;
/// The same after a loss, until it is known whether the path is lossy.
const FAST_PROBE_MS: u64 = 100;
/// How long bytes may be unacknowledged: the kernel has repeated them by then.
const STUCK_MS: u64 = 400;
/// How long a connection may take to be established: four are tried before a path is silent.
const CONNECT_MS: u64 = 200;
/// The same once it is silent, and the pause after a refusal.
const RETRY_MS: u64 = 1_000;
/// The wait after which a path is silent: longer than the lease of a dead node.
const SILENT_MS: u64 = 1_100;
/// The same if the peer's kernel acknowledges everything: longer than an overloaded host keeps a thread waiting.
const UNRESPONSIVE_MS: u64 = 3_000;
/// The round trips of a new connection: TCP's, the proof, the hello, and two for a probe of full size.
const OPENING_ROUND_TRIPS: u64 = 5;
/// A path flaps while it has come back this often within `FLAPPING_MS`.
const FLAPPING_OUTAGES: usize = 3;
const FLAPPING_MS: u64 = 30_000;
const NS_PER_US: u64 = 1_000;

/// What is wrong with a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathFault {
    /// Nothing passes in at least one direction. TCP cannot tell in which.
    Silent,
    /// The peer's kernel acknowledges, and its core does not answer.
    Unresponsive,
    /// Only small packets reach the peer.
    LargePacketsLost {
        /// This side's MTU.
        mtu: u32,
    },
    /// It keeps failing and coming back.
    Flapping,
    /// Packets are lost.
    Lossy {
        /// Their share.
        per_mille: u16,
    },
    /// All packets are late.
    Late {
        /// The lowest round-trip time.
        round_trip_us: u32,
    },
}

/// What the owner knows at a poll.
#[derive(Clone, Copy, Debug)]
pub struct ProbeOptions {
    /// The interval of probes is this many times the usual one while nothing is suspicious.
    pub stretch: u32,
    /// One probe in this many has full size while nothing is suspicious.
    pub full_size_every: u32,
    /// This side's own traffic may saturate its link.
    pub is_loaded: bool,
}

/// The time from a probe, or an attempt to connect, until the next answer.
#[derive(Clone, Copy, Default, Debug)]
struct AnswerWait {
    since_ms: u64,
    /// The last connection failed for lack of acknowledgements.
    is_unacknowledged: bool,
    /// Not even a connection could be established.
    is_outage: bool,
}

/// Probes one network path. The owner passes on the events of the connection that it `owns`.
#[derive(Debug)]
pub struct PathProber {
    node: Option<NodeId>,
    addr: SocketAddr,
    link: Link,
    connected_at: Mono,
    is_refused: bool,

    clock: LoopClock<POLL_MAX_MS>,
    /// When the last attempt to connect, greeting or probe began.
    step_ms: u64,
    wait: Option<AnswerWait>,
    /// Probes sent on this connection.
    probes: u32,
    probed_at: Mono,
    answered_at: Option<Mono>,
    /// How long the last probes took, the newest first.
    answers_ns: [u64; 3],

    is_loaded: bool,
    is_peer_loaded: bool,
    loss: LossMeter,
    /// The loss on the way back, if the peer reports it.
    reverse_loss: LossMeter,
    delay: DelayMeter,
    holes: BlackHoles,
    /// When the last outages ended, at most `FLAPPING_OUTAGES`.
    outages_ms: VecDeque<u64>,
}

impl PathProber {
    /// A prober that connects at its first poll.
    pub fn new(node: impl Into<Option<NodeId>>, addr: SocketAddr) -> Self {
        Self {
            node: node.into(),
            addr,
            link: Link::default(),
            connected_at: Mono(0),
            is_refused: false,
            clock: LoopClock::default(),
            step_ms: 0,
            wait: None,
            probes: 0,
            probed_at: Mono(0),
            answered_at: None,
            answers_ns: [0; 3],
            is_loaded: false,
            is_peer_loaded: false,
            loss: LossMeter::default(),
            reverse_loss: LossMeter::default(),
            delay: DelayMeter::default(),
            holes: BlackHoles::default(),
            outages_ms: VecDeque::new(),
        }
    }

    /// The address that is probed.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Whether the events of this connection are for it.
    pub fn owns(&self, conn: ConnId) -> bool {
        self.link.conn() == Some(conn)
    }

    /// Whether the last connection was refused, which says nothing against the path.
    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Whether a connection has been lost for lack of acknowledgements, and no probe answered since.
    pub fn is_overdue(&self) -> bool {
        self.wait.is_some_and(|wait| wait.is_unacknowledged)
    }

    /// When a probe was last answered.
    pub fn answered_at(&self) -> Option<Mono> {
        self.answered_at
    }

    /// The shortest time that the last few probes took.
    pub fn round_trip_ns(&self) -> u64 {
        self.answers_ns.into_iter().min().unwrap_or_default()
    }

    /// The time that the last probe took.
    pub fn last_answer_ns(&self) -> u64 {
        let [last_ns, ..] = self.answers_ns;
        last_ns
    }

    /// The gravest fault that the path has now.
    pub fn fault(&self) -> Option<PathFault> {
        if let Some(stall) = self.holes.confirmed(self.clock.ticked_at()).next() {
            return Some(PathFault::LargePacketsLost { mtu: stall.mtu });
        }

        match self.wait {
            Some(wait) if wait.is_unacknowledged && self.has_waited(SILENT_MS) => Some(PathFault::Silent),
            Some(_) if self.has_waited(UNRESPONSIVE_MS) => Some(PathFault::Unresponsive),
            _ => self.degradation(),
        }
    }

    /// The fault that the path has when it does carry frames.
    fn degradation(&self) -> Option<PathFault> {
        let recent = self.outages_ms.iter().filter(|ended_ms| self.clock.now_ms() - **ended_ms < FLAPPING_MS);
        if recent.count() >= FLAPPING_OUTAGES {
            return Some(PathFault::Flapping);
        }

        let lossy = self
            .loss
            .per_mille()
            .or(self.reverse_loss.per_mille())
            .map(|per_mille| PathFault::Lossy { per_mille });
        lossy.or(self.delay.round_trip_us().map(|round_trip_us| PathFault::Late { round_trip_us }))
    }

    fn has_waited(&self, timeout_ms: u64) -> bool {
        self.wait.is_some_and(|wait| self.has_passed(wait.since_ms, timeout_ms, OPENING_ROUND_TRIPS))
    }

    /// Timeouts grow with the round-trip time, so that a late path is not taken for a silent one.
    fn has_passed(&self, since_ms: u64, timeout_ms: u64, round_trips: u64) -> bool {
        let round_trip_ms = (self.round_trip_ns() / NS_PER_MS).min(STUCK_MS);
        self.clock.now_ms() - since_ms >= timeout_ms + round_trips * round_trip_ms
    }

    /// Either end has come back, so the silence until now proves nothing.
    pub fn restart_wait(&mut self, env: &mut dyn Env) {
        self.is_refused = false;
        if let Some(wait) = &mut self.wait {
            wait.since_ms = self.clock.now_ms();
        }
        if matches!(self.link.stage(), LinkStage::Down { .. } | LinkStage::Connecting(_)) {
            self.close(env);
        }
    }

    /// Sends a probe of full size now, unless one is awaited.
    pub fn expedite(&mut self, env: &mut dyn Env) {
        if self.wait.is_none() {
            self.send_probe(env, 1);
        }
    }

    /// Closes the connection, whose remaining events are not its own. The next poll opens another.
    pub fn close(&mut self, env: &mut dyn Env) {
        self.link.close(env);
        self.link.release(env);
    }

    /// Connects, probes or gives a connection up, as is due.
    pub fn poll(&mut self, env: &mut dyn Env, options: ProbeOptions) {
        let now = env.now();
        self.clock.tick(now);
        self.is_loaded = options.is_loaded;

        match self.link.stage() {
            LinkStage::Connecting(_) => self.expire_connecting(env),
            LinkStage::Greeting(conn) | LinkStage::Up(conn) if self.wait.is_some() => {
                self.expire_answer(env, conn)
            }
            LinkStage::Up(_) if self.delay.needs_new_connection() => self.close(env),
            LinkStage::Up(_) => {
                let idle_ms = self.clock.now_ms() - self.step_ms;
                let is_suspicious = self.loss.is_suspicious() || self.reverse_loss.is_suspicious();
                if is_suspicious && idle_ms >= FAST_PROBE_MS {
                    self.send_probe(env, 1);
                } else if idle_ms >= PROBE_MS * u64::from(options.stretch) {
                    self.send_probe(env, options.full_size_every);
                }
            }
            LinkStage::Down { .. } | LinkStage::Greeting(_) | LinkStage::Closing(_) => {}
        }

        if matches!(self.link.stage(), LinkStage::Down { retry_at } if retry_at <= now) {
            self.is_refused = false;
            self.link.connect(env, self.addr);
            self.begin_step();
        }
    }

    fn begin_step(&mut self) {
        self.step_ms = self.clock.now_ms();
        self.wait.get_or_insert(AnswerWait { since_ms: self.clock.now_ms(), ..AnswerWait::default() });
    }

    fn expire_connecting(&mut self, env: &mut dyn Env) {
        let timeout_ms = if self.has_waited(UNRESPONSIVE_MS) { RETRY_MS } else { CONNECT_MS };
        if self.has_passed(self.step_ms, timeout_ms, 1) {
            self.note_outage();
            self.close(env);
        }
    }

    fn note_outage(&mut self) {
        self.holes.clear(self.addr.ip());
        if let Some(wait) = &mut self.wait {
            // One lost packet of a handshake is not an outage.
            wait.is_outage |= wait.is_unacknowledged;
            wait.is_unacknowledged = true;
        }
    }

    fn expire_answer(&mut self, env: &mut dyn Env, conn: ConnId) {
        if !self.has_passed(self.step_ms, STUCK_MS, 2) {
            return;
        }
        let sent = env.delivery(conn);
        let timeout_ms = match sent {
            // A peer that is merely slow would take longer still to greet a new connection.
            Some(sent) if sent.in_flight == 0 => UNRESPONSIVE_MS,
            // The bytes wait in this host, for a route or in a queue.
            Some(sent) if sent.timeouts == 0 => SILENT_MS,
            _ => STUCK_MS,
        };
        if !self.has_passed(self.step_ms, timeout_ms, 2) {
            return;
        }

        if let Some(sent) = sent {
            self.holes.ended(self.addr, true, self.connected_at, env.now(), sent);
            // An outage counts as one loss, however many connections it costs.
            if self.wait.is_some_and(|wait| !wait.is_unacknowledged) {
                self.loss.sample(sent, self.is_loaded || self.is_peer_loaded);
            }
        }
        if let Some(wait) = &mut self.wait {
            wait.is_unacknowledged = sent.is_none_or(|sent| sent.in_flight > 0);
        }
        self.close(env);
    }

    fn send_probe(&mut self, env: &mut dyn Env, full_size_every: u32) {
        let Some(conn) = self.link.ready() else { return };
        // The last probe is judged only now, when the kernel knows which retransmissions were needless.
        if self.probes > 0
            && let Some(sent) = env.delivery(conn)
        {
            let is_loaded = self.is_loaded || self.is_peer_loaded;
            self.loss.sample(sent, is_loaded);
            self.delay.sample(self.last_answer_ns() / NS_PER_US, sent, is_loaded);
        }

        let header = Header::new(FrameKind::Ping, 0);
        let is_full_size = self.probes.is_multiple_of(full_size_every);
        let frame = if is_full_size { frames::padded(header) } else { frames::bare(header) };
        self.probes = self.probes.wrapping_add(1);
        self.probed_at = env.now();
        self.begin_step();

        if env.send(conn, frame).is_err() {
            self.close(env);
        }
    }

    /// Takes `Event::Connected`. The session of `me` must have no other connection to this address, as the peer would close that.
    pub fn on_connected(&mut self, env: &mut dyn Env, me: &Identity) {
        self.connected_at = env.now();
        self.probes = 0;
        self.loss.on_connected();
        self.reverse_loss.on_connected();
        self.delay.on_connected();
        self.begin_step();

        // The time serves as the incarnation, since it also rises from one prober to the next.
        self.link.connected(env, me, self.connected_at.0);
    }

    /// Takes `Event::Frame`.
    pub fn on_frame(&mut self, env: &mut dyn Env, me: &Identity, frame: &Frame) {
        if self.link.ready().is_some() && frame.header.kind == FrameKind::Pong {
            return self.on_answer(env.now(), &frame.header);
        }

        match self.link.answered(env, me, self.node, frame) {
            Some(Ok(_)) => self.send_probe(env, 1),
            Some(Err(_)) => self.on_refused(env.now()),
            None => {}
        }
    }

    fn on_answer(&mut self, now: Mono, pong: &Header) {
        let Some(wait) = self.wait.take() else { return };
        if wait.is_outage && self.answered_at.is_some() {
            self.outages_ms.push_front(self.clock.now_ms());
            self.outages_ms.truncate(FLAPPING_OUTAGES);
        }

        let [last_ns, earlier_ns, _] = self.answers_ns;
        self.answers_ns = [now.since(self.probed_at), last_ns, earlier_ns];
        self.answered_at = Some(now);
        self.is_peer_loaded = pong.status == Status::Busy;
        if pong.segments_sent() > 0 {
            let sent = Delivery {
                segments: pong.segments_sent(),
                retransmitted: pong.segments_retransmitted(),
                ..Delivery::default()
            };
            self.reverse_loss.sample(sent, self.is_loaded || self.is_peer_loaded);
        }
        self.holes.clear(self.addr.ip());
    }

    fn on_refused(&mut self, now: Mono) {
        *self = Self { is_refused: true, ..Self::new(self.node, self.addr) };
        self.link.closed(now.plus_ms(RETRY_MS));
    }

    /// Takes `Event::Closed`.
    pub fn on_closed(&mut self, now: Mono, reason: CloseReason) {
        // A lack of descriptors is this side's trouble.
        if matches!(reason, CloseReason::Refused | CloseReason::Broken(libc::EMFILE | libc::ENFILE)) {
            return self.on_refused(now);
        }

        match self.link.stage() {
            LinkStage::Connecting(_) => self.note_outage(),
            // The peer is stopping, or has no room for another connection.
            LinkStage::Greeting(_) if reason != CloseReason::TimedOut => return self.on_refused(now),
            _ => {}
        }
        self.link.closed(now.plus_ms(CONNECT_MS));
    }
}
