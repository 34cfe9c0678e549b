//! The control core: what it is made of, and which event goes where. An event only updates what it concerns. What follows from it is
//! planned once for each turn of the loop, in `drive`.

mod changes;
mod data_cores;
mod drive;
mod requests;
mod session;
mod stop;
mod store_output;
mod tick;

use crate::config::{ControlConfig, ControlError};
use crate::decide::laggards::Laggards;
use crate::decide::spindles::Spindles;
use crate::decide::suspects::Suspects;
use crate::identity::NodeIdentity;
use crate::observe::incoming::Incoming;
use crate::periods::{NEXT_STEP_NS, TICK_MS};
use crate::report::outages::OutageLog;
use crate::report::pages::{PageSources, Pages};
use crate::restored::copies::MetaCopier;
use crate::route::{MetaRoute, RouteInput};
use crate::server::PeerRequest;
use crate::view::View;
use crate::write::lease::Registrar;
use crate::write::{NodeState, Parts, StopStage};
use engine::{MeshMessage, ToControl};
use reactor::invariant::impossible;
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, LoopClock, Mono, Service, Token};
use requests::Requests;
use std::net::SocketAddr;
use wire::{NodeId, SessionId};

/// The control core's own timers and listeners carry this.
const OWN_TOKENS: u64 = 0xc0 << 56;
const TICK: Token = Token(OWN_TOKENS | 1);
const SOON: Token = Token(OWN_TOKENS | 2);
const CONTROL_LISTENER: Token = Token(OWN_TOKENS | 16);
const HTTP_LISTENER: Token = Token(OWN_TOKENS | 17);
/// The timer for the followers' batch of changes.
const BATCH: Token = Token(OWN_TOKENS | 18);

#[derive(Default)]
struct Timers {
    is_soon_armed: bool,
    is_batch_armed: bool,
    clock: LoopClock<TICK_MS>,
    ticks: u64,
}

/// The control core of a node. See the package.
pub struct ControlCore {
    node: NodeState,
    parts: Parts,
    /// The session that follows if the lease is lost.
    next_session: SessionId,

    route: MetaRoute,
    requests: Requests,
    incoming: Incoming,

    // Work that sends no requests of its own, and so is not a part.
    copies: MetaCopier,
    laggards: Laggards,
    suspects: Suspects,
    spindles: Spindles,

    pages: Pages,
    outages: OutageLog,
    timers: Timers,
}

impl ControlCore {
    /// A control core that starts when its reactor does.
    pub fn new(config: ControlConfig) -> Self {
        Self {
            parts: Parts::new(&config),
            next_session: SessionId(0),
            route: MetaRoute::default(),
            requests: Requests::default(),
            incoming: Incoming::default(),
            copies: MetaCopier::new(config.thresholds),
            laggards: Laggards::default(),
            suspects: Suspects::default(),
            spindles: Spindles::default(),
            pages: Pages::new(&config),
            outages: OutageLog::default(),
            timers: Timers::default(),
            node: NodeState::new(config),
        }
    }

    /// The parsed map as this node sees it.
    pub fn view(&self) -> &View {
        &self.node.view
    }

    /// Whether this node follows another voter although its own votes.
    pub fn is_on_detour(&self) -> bool {
        self.route.is_on_detour()
    }

    fn identity(&self, now: Mono) -> NodeIdentity {
        self.route.identity(self.node.facts(), self.node.server.keyring().own, now)
    }

    fn open(&mut self, env: &mut dyn Env) -> Result<(), ControlError> {
        let node = &mut self.node;
        if node.config.node.0 == 0 || node.config.voters.is_empty() {
            return Err(ControlError::Config("node 0 cannot exist, and there must be a voter"));
        }

        let listen = |env: &mut dyn Env, at, framing, token| {
            env.listen(at, framing, token)
                .map_err(|error| ControlError::Listen { at, why: error.to_string() })
        };
        let bound = listen(env, node.config.control_listen, Framing::Frames, CONTROL_LISTENER)?;
        node.addresses.control = Some(node.reachable(bound));
        let http = match node.config.http_listen {
            Some(at) => Some(listen(env, at, Framing::Raw, HTTP_LISTENER)?),
            None => None,
        };
        node.addresses.http = http.map(|bound| node.reachable(bound));

        node.config.status.set(|status| {
            status.control = node.addresses.control;
            status.http = http;
            status.session = Some(node.registrar.session());
        });
        self.route.open(env, node.facts())
    }

    fn on_accepted(&mut self, env: &mut dyn Env, conn: ConnId, token: Token, from: SocketAddr) {
        match token {
            CONTROL_LISTENER => self.node.server.accept(env, conn, from),
            HTTP_LISTENER => self.pages.http.accept(env, conn),
            _ => {
                impossible();
                env.close(conn, false);
            }
        }
    }

    fn on_connected(&mut self, env: &mut dyn Env, conn: ConnId) {
        let me = self.identity(env.now());
        self.node.probes.on_connected(env, &me, conn);
        self.route.on_connected(env, &me, conn);
    }

    fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        self.node.server.on_closed(conn, reason);
        self.node.probes.on_closed(env.now(), conn, reason);
        self.pages.http.closed(conn);
        self.route.on_closed(env, conn, reason);
    }

    fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let me = self.identity(env.now());
        let node = &mut self.node;
        if node.probes.on_frame(env, &me, conn, frame) {
            return;
        }

        match self.route.on_frame(env, &node.config, &me, conn, frame) {
            RouteInput::Handled => {}
            RouteInput::Reply(ticket, reply) => self.on_reply(env, ticket, reply),
            RouteInput::Foreign => {
                if let Some(request) = node.server.on_frame(env, &me, &node.mirror, &node.view, conn, frame) {
                    self.on_peer_request(env, request);
                }
            }
        }
    }

    fn on_peer_request(&mut self, env: &mut dyn Env, request: PeerRequest) {
        match request {
            PeerRequest::Meta { conn, ticket, request } => {
                self.serve(env, |server, context| server.on_request(context, conn, ticket, request));
            }
            PeerRequest::Raft { from, bytes } => self.route.on_raft_message(env, from, &bytes),
            PeerRequest::Refused(node) => self.on_unreachable(env, node),
        }
    }

    /// Somebody could not reach a node. The voter may elect sooner; nothing else follows from it.
    fn on_unreachable(&mut self, env: &mut dyn Env, node: NodeId) {
        self.parts.direction.director.on_unreachable(&self.node.view, node);
        if let Some(voter) = self.route.voter_mut() {
            voter.on_peer_gone(env, node);
        }
    }

    fn arm_timers(&mut self, env: &mut dyn Env, has_work: bool) {
        if has_work && !self.timers.is_soon_armed {
            self.timers.is_soon_armed = true;
            env.set_timer(env.now().plus_ns(NEXT_STEP_NS), SOON);
        }

        if let Some(due) = self.node.server.batch_due()
            && !self.timers.is_batch_armed
            && !self.finished()
        {
            self.timers.is_batch_armed = true;
            env.set_timer(due, BATCH);
        }
    }
}

/// A random session. 0 is reserved.
fn draw_session(env: &mut dyn Env) -> SessionId {
    SessionId(env.random().max(1))
}

impl Service for ControlCore {
    fn start(&mut self, env: &mut dyn Env) {
        let session = self.node.config.session.unwrap_or_else(|| draw_session(env));
        self.node.registrar = Registrar::new(&self.node.config, session);
        self.next_session = draw_session(env);
        self.timers.clock = LoopClock::new(env.now());
        self.parts.opening.start(env.now());
        env.set_timer(env.now().plus_ms(TICK_MS), TICK);

        self.pages.register_metrics(&self.node.config);
        self.parts.secrets.poll_file(env, &mut self.node, &mut self.route);
        if let Err(error) = self.open(env) {
            self.node.fail(error);
        }
        self.node.update_node_record();
        self.node.publish_awaited(&self.route, env.now());
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: TICK } => self.on_tick(env),
            Event::Timer { token: SOON } => self.timers.is_soon_armed = false,
            Event::Timer { token: BATCH } => self.timers.is_batch_armed = false,
            Event::Timer { .. } => impossible(),
            Event::DiskDone { token, result, op, .. } => {
                if let Some(member) = self.route.member_mut() {
                    member.on_disk(env, token, result, op);
                }
            }
            Event::Accepted { conn, token, from } => self.on_accepted(env, conn, token, from),
            Event::Connected { conn } => self.on_connected(env, conn),
            Event::Frame { conn, frame } => self.on_frame(env, conn, &frame),
            Event::Bytes { conn, bytes } => {
                let secret = self.parts.secrets.file().and_then(|file| file.held.last().copied());
                self.pages.http.set_secret(secret);
                self.pages.on_bytes(env, &self.node, &self.route, conn, bytes.as_slice())
            }
            Event::Closed { conn, reason } => self.on_closed(env, conn, reason),
            Event::Mesh { from, msg } => match ToControl::from_mesh(msg) {
                Ok(msg) => self.on_core(env, from, msg),
                Err(_) => tracing::error!(%from, "unknown mesh message"),
            },
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.parts.sums.is_scraped = self.pages.is_scraped();
        let has_work = self.drive(env);
        for line in self.outages.take_lines(env.now()) {
            line.write();
        }
        self.parts.sums.assess(env, &mut self.node, &self.route);

        let request_count = self.requests.len();
        let sources = PageSources { node: &self.node, route: &self.route, parts: &self.parts, request_count };
        self.pages.answer_scrapes(env, sources);

        self.arm_timers(env, has_work || self.parts.sums.health.is_busy());
    }

    fn finished(&self) -> bool {
        self.node.stop == StopStage::Done && !self.node.feed.has_work()
    }
}
