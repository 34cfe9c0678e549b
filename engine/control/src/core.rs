//! The control core: what it is made of, and which event goes where.

use crate::barrier::Barrier;
use crate::claims::Marks;
use crate::client_stalls::StallPublisher;
use crate::config::*;
use crate::copies::Copies;
use crate::damaged::DamagedSlices;
use crate::director::Director;
use crate::director::decide::PgRequest;
use crate::drive::{Incoming, Meta, Requester};
use crate::feed::Feed;
use crate::lease::Registrar;
use crate::links::{Link, Linked};
use crate::me::NodeIdentity;
use crate::metrics::ControlMetrics;
use crate::mirror::Mirror;
use crate::new_disks::NewDisks;
use crate::opening::OpeningDisks;
use crate::orphans;
use crate::own_group::OwnGroup;
use crate::pg_requests::PgRequests;
use crate::reconciler::Reconciler;
use crate::restored::Inventories;
use crate::scrubs::Scrubs;
use crate::secrets::Secrets;
use crate::server::{Asked, Server};
use crate::slow_disks::SlowDisks;
use crate::spindles::Spindles;
use crate::stats::Stats;
use crate::stop::Stop;
use crate::view::View;
use consensus::MetaNode;
use engine::msg::{Fault, Opened};
use engine::{MeshMessage, ToControl, ToData};
use reactor::session::Refusal;
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, Mono, Service, Token};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use support_metrics::http::Http;
use wire::access::Denial;
use wire::control::ControlMsg;
use wire::{CoreId, NodeId, Revision, SessionId, SliceId, Status};

/// Disk operations of the metadata voter carry this in their upper half.
pub(crate) const META_TOKENS: u64 = 0xc1 << 56;
const TICK: Token = Token(0xc0 << 56 | 1);
const SOON: Token = Token(0xc0 << 56 | 2);
const CONTROL_LISTENER: Token = Token(0xc0 << 56 | 16);
const HTTP_LISTENER: Token = Token(0xc0 << 56 | 17);
/// When work is left over, the next step comes after this: other events get their turn in between.
const SOON_NS: u64 = 300_000;

/// The control core of a node. See the package.
pub struct ControlCore {
    pub(crate) config: ControlConfig,
    pub(crate) meta: Meta,
    /// This node's part in the metadata group, while that is not its way to the store. See `voters`.
    pub(crate) spare: Option<Box<MetaNode>>,
    /// Revision of the voters that the uplink knows.
    pub(crate) voters_seen: Revision,
    /// It is time to look for others.
    pub(crate) voters_due: bool,
    pub(crate) belongs: OwnGroup,
    pub(crate) links: Vec<Link>,
    pub(crate) server: Server,
    pub(crate) secrets: Secrets,
    pub(crate) http: Http,
    /// The connections that wait for the metrics, each with its deadline.
    pub(crate) scrapes: BTreeMap<ConnId, Mono>,
    pub(crate) health: crate::health::HealthMonitor,
    pub(crate) mounts: crate::mounts::MountPublisher,
    pub(crate) mirror: Mirror,
    pub(crate) view: View,
    pub(crate) incoming: VecDeque<Incoming>,
    pub(crate) director: Director,
    pub(crate) reconciler: Reconciler,
    pub(crate) feed: Feed,
    pub(crate) barrier: Barrier,
    pub(crate) reporter: crate::splits::Reporter,
    pub(crate) pg_requests: PgRequests,
    pub(crate) stats: Stats,
    pub(crate) quotas: crate::quotas::Quotas,
    pub(crate) scrubs: Scrubs,
    pub(crate) slow_disks: SlowDisks,
    pub(crate) spindles: Spindles,
    pub(crate) stall_publisher: StallPublisher,
    pub(crate) registrar: Registrar,
    pub(crate) marks: Marks,
    pub(crate) damaged: DamagedSlices,
    pub(crate) new_disks: NewDisks,
    pub(crate) opening: OpeningDisks,
    pub(crate) inventories: Inventories,
    pub(crate) copies: Copies,
    pub(crate) authority: Mono,
    /// Drawn in advance, for the day the lease is lost.
    pub(crate) fresh: SessionId,
    pub(crate) tickets: BTreeMap<u64, Requester>,
    pub(crate) next_ticket: u64,
    pub(crate) stop: Stop,
    pub(crate) metrics: Option<ControlMetrics>,
    pub(crate) control_addr: Option<SocketAddr>,
    pub(crate) http_addr: Option<SocketAddr>,
    pub(crate) listening: BTreeMap<CoreId, SocketAddr>,
    /// The same in the cluster network.
    pub(crate) cluster_listening: BTreeMap<CoreId, SocketAddr>,
    pub(crate) opened: BTreeMap<SliceId, Result<Opened, String>>,
    soon: bool,
    last_tick: Mono,
    ticks: u64,
    pub(crate) lag_ns: u64,
}

impl ControlCore {
    /// A control core that starts when its reactor does.
    pub fn new(config: ControlConfig) -> Self {
        let session = config.session.unwrap_or_default();
        Self {
            feed: Feed::new(config.node, config.data_cores),
            barrier: Barrier::new(config.data_cores),
            reporter: Default::default(),
            director: Director::new(config.planted),
            reconciler: Reconciler::new(config.planted, config.meta),
            registrar: Registrar::new(session),
            marks: Marks::default(),
            damaged: DamagedSlices::default(),
            new_disks: NewDisks::default(),
            opening: OpeningDisks::default(),
            inventories: Inventories::default(),
            copies: Copies::default(),
            meta: Meta::None,
            spare: None,
            voters_seen: Revision(0),
            voters_due: false,
            belongs: OwnGroup::default(),
            links: Vec::new(),
            server: Server::default(),
            secrets: Secrets::default(),
            http: Http::new(config.metrics_token.clone()),
            scrapes: BTreeMap::new(),
            health: Default::default(),
            mounts: Default::default(),
            mirror: Mirror::default(),
            view: View::default(),
            incoming: VecDeque::new(),
            pg_requests: PgRequests::default(),
            stats: Stats::default(),
            quotas: Default::default(),
            scrubs: Scrubs::default(),
            slow_disks: SlowDisks::default(),
            spindles: Spindles::default(),
            stall_publisher: StallPublisher::default(),
            authority: Mono(0),
            fresh: SessionId(0),
            tickets: BTreeMap::new(),
            next_ticket: 1,
            stop: Stop::No,
            metrics: None,
            control_addr: None,
            http_addr: None,
            listening: BTreeMap::new(),
            cluster_listening: BTreeMap::new(),
            opened: BTreeMap::new(),
            soon: false,
            last_tick: Mono(0),
            ticks: 0,
            lag_ns: 0,
            config,
        }
    }

    /// The parsed map as this node sees it.
    pub fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn me(&self, now: Mono) -> NodeIdentity {
        NodeIdentity {
            cluster: self.config.cluster,
            node: self.config.node,
            session: self.registrar.session(),
            group: self.belongs.group.clone(),
            belongs: self.belongs_to(),
            key: self.server.gate.keyring.own,
            waits: self.belongs.waits_long(now),
            required_hello_bits: self.view.required_hello_bits(),
        }
    }

    pub(crate) fn fail(&mut self, error: ControlError) {
        tracing::error!(node = %self.config.node, %error, "the node cannot continue");
        self.config.status.set(|status| status.phase = Phase::Failed(error));
        self.feed.stop();
        self.stop = Stop::Done;
    }

    fn open(&mut self, env: &mut dyn Env) -> Result<(), ControlError> {
        if self.config.node.0 == 0 || self.config.voters.is_empty() {
            return Err(ControlError::Config("node 0 cannot exist, and there must be a voter"));
        }
        let listen = |env: &mut dyn Env, at, framing, token| {
            env.listen(at, framing, token)
                .map_err(|error| ControlError::Listen { at, why: error.to_string() })
        };
        let bound = listen(env, self.config.control_listen, Framing::Frames, CONTROL_LISTENER)?;
        self.control_addr = Some(self.reachable(bound));
        let http = match self.config.http_listen {
            Some(at) => Some(listen(env, at, Framing::Raw, HTTP_LISTENER)?),
            None => None,
        };
        self.http_addr = http.map(|bound| self.reachable(bound));
        let control = self.control_addr;
        let session = self.registrar.session();
        self.config.status.set(|status| {
            status.control = control;
            status.http = http;
            status.session = Some(session);
        });
        self.open_meta(env)
    }

    /// An address as others reach it.
    fn reachable(&self, bound: SocketAddr) -> SocketAddr {
        if bound.ip().is_unspecified() { SocketAddr::new(self.config.advertise, bound.port()) } else { bound }
    }

    fn on_tick(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let due = self.last_tick.plus_ms(TICK_MS);
        self.lag_ns = self.lag_ns.max(now.since(due));
        self.last_tick = now;
        self.ticks += 1;
        env.set_timer(now.plus_ms(TICK_MS), TICK);
        self.links.iter_mut().for_each(|link| link.on_tick(env));
        if let Meta::Remote(uplink) = &mut self.meta {
            uplink.on_tick(env);
            if self.server.feeds(uplink.peer()) {
                // Two that vote no more would hear of nothing but each other.
                uplink.give_up(env);
            }
        }
        if let Some(node) = self.member() {
            node.on_tick(env);
        }
        self.prune_links(env);
        self.tell_fault();
        self.defer_slow_disks(now);
        self.tell_awaited(now);
        self.director.on_tick(&self.view, now);
        self.server.on_tick(env);
        self.look_at_secrets(env);
        self.tell_denials(now);
        self.http.on_tick(env);
        self.stats.set_shortage(env.shortage());
        self.tell_free(env);
        if self.ticks.is_multiple_of(20) {
            self.pg_requests.retry();
            self.voters_due = true;
            self.say_waiting(now);
            self.tell_metadata_use();
        }
    }

    fn on_accepted(&mut self, env: &mut dyn Env, conn: ConnId, token: Token, from: SocketAddr) {
        match token {
            CONTROL_LISTENER => self.server.accept(env, conn, from),
            HTTP_LISTENER => self.http.accept(env, conn),
            _ => env.close(conn, false),
        }
    }

    fn on_connected(&mut self, env: &mut dyn Env, conn: ConnId) {
        let me = self.me(env.now());
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            link.connected(env, &me);
        } else if let Meta::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.connected(env, &me, conn);
        }
    }

    fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        self.server.closed(conn, reason);
        self.http.closed(conn);
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            let gone = link.closed(env, reason);
            let peer = link.peer();
            if gone && let Some(node) = self.member() {
                node.on_peer_gone(env, peer);
            }
        } else if let Meta::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.closed(env, conn, reason);
        }
    }

    fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let me = self.me(env.now());
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            match link.frame(env, &me, frame) {
                Linked::Refused(Refusal::Refused(Status::NoMetadata)) => {
                    // It has not found this node's secret among its own, and cannot tell yet whether it is a key.
                    let voter = link.peer();
                    self.denied_by(env.now(), voter, Denial::UnknownKey);
                }
                Linked::Refused(Refusal::Refused(status)) => {
                    tracing::error!(voter = %link.peer(), %status, "a voter refuses this node");
                }
                Linked::Refused(Refusal::Denied(why, _)) => {
                    let voter = link.peer();
                    self.denied_by(env.now(), voter, why);
                }
                Linked::Refused(Refusal::OtherCluster(theirs)) => {
                    tracing::error!(voter = %link.peer(), %theirs, "a voter belongs to another cluster");
                }
                Linked::Refused(Refusal::OtherGroup(theirs)) => {
                    let voter = link.peer();
                    self.other_group(env.now(), voter, theirs);
                }
                Linked::Message(ControlMsg::Raft { bytes }) => {
                    let from = link.peer();
                    if let Some(node) = self.member() {
                        node.on_message(env, from, &bytes);
                    }
                }
                _ => {}
            }
            return;
        }
        if let Meta::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.frame(env, &me, conn, frame);
            return;
        }
        match self.server.frame(env, &me, &self.mirror, &self.view, conn, frame) {
            Some(Asked::Meta { conn, ticket, request }) => {
                self.serve(env, |server, scene| server.request(scene, conn, ticket, request));
            }
            Some(Asked::Raft { from, bytes }) => {
                if let Some(node) = self.member() {
                    node.on_message(env, from, &bytes);
                }
            }
            Some(Asked::Refused(node)) => self.refused(env, node, false),
            None => {}
        }
    }

    /// Somebody could not reach a node. The voter may elect sooner; nothing else follows from it.
    fn refused(&mut self, env: &mut dyn Env, node: NodeId, own: bool) {
        self.director.refused(&self.view, node);
        match &mut self.meta {
            Meta::Voter(voter) => {
                voter.on_peer_gone(env, node);
                let leader = voter.leader();
                if own && let Some(link) = self.links.iter().find(|link| Some(link.peer()) == leader) {
                    link.send(env, &ControlMsg::Refused { node });
                }
            }
            Meta::Remote(uplink) if own => uplink.refused(env, node),
            _ => {}
        }
    }

    fn on_core(&mut self, env: &mut dyn Env, from: CoreId, msg: ToControl) {
        match msg {
            ToControl::Listening { addr, cluster_addr } => {
                let addr = self.reachable(addr);
                self.listening.insert(from, addr);
                if let Some(addr) = cluster_addr {
                    self.cluster_listening.insert(from, addr);
                }
                self.check_ready();
            }
            ToControl::ListenFailed { addr, error } => {
                self.fail(ControlError::Listen { at: addr, why: error });
            }
            ToControl::DiskOpened { ticket, result } => self.disk_opened(ticket, result),
            ToControl::DiskFailing { disk, why } => {
                let own = self.config.disks.iter().filter(|own| own.uuid == disk);
                own.flat_map(|own| &own.slices)
                    .for_each(|slice| self.stats.mark_failing(slice.id, why.clone()));
                self.registrar.news.failing = self.stats.failing();
            }
            ToControl::DiskGrown { disk, unused_bytes } => self.registrar.set_grown(disk, unused_bytes),
            ToControl::SliceOpened { slice, result } => {
                if self.new_disks.heard(slice, result.clone()) {
                    return;
                }
                if let Ok(opened) = &result {
                    self.marks.heard(slice, opened.generation);
                }
                self.damage_ended(slice);
                self.opened.insert(slice, result);
                self.tell_failed();
                self.check_ready();
            }
            ToControl::SliceDamaged { slice, part, why } => {
                if self.new_disks.heard(slice, Err(why.clone())) {
                    return;
                }
                self.slice_damaged(slice, part, env.now());
                self.slice_failed(slice, &why);
                self.check_ready();
            }
            ToControl::SliceFailed { slice, why, fault } => {
                if self.new_disks.heard(slice, Err(why.text.clone())) {
                    return;
                }
                self.damage_ended(slice);
                self.slice_failed(slice, &why.text);
                if matches!(fault, Fault::Disk | Fault::Hang) {
                    self.disk_failed(slice, &why, fault);
                }
                self.check_ready();
            }
            ToControl::PgReport(mut report) => {
                let session = self.registrar.session();
                self.pg_requests.reported(&self.view, session, from, &report);
                let entry = self.view.pgs().get(&report.pg);
                let home = entry.and_then(|e| e.record.primary).and_then(|slice| self.view.home(slice));
                if home.is_some_and(|home| home.node == self.config.node) {
                    self.mirror.accounts.count_pg(report.pg, report.images.take());
                    self.quotas.is_stale = true;
                    self.stats.report(report);
                }
            }
            ToControl::InSync { pg, epoch, slice } => {
                self.pg_requests.add(pg, epoch, slice, PgRequest::InSync)
            }
            ToControl::OutOfSync { pg, epoch, slice, failed } => {
                let request = if failed { PgRequest::Failed } else { PgRequest::OutOfSync };
                self.pg_requests.add(pg, epoch, slice, request);
            }
            ToControl::Unreachable { pg, epoch, slice } => {
                self.pg_requests.add(pg, epoch, slice, PgRequest::Unreachable);
            }
            ToControl::Behind { pg, epoch, slice } => {
                self.pg_requests.add(pg, epoch, slice, PgRequest::Behind)
            }
            ToControl::Renew { pg, epoch, slice, above } => {
                self.pg_requests.add(pg, epoch, slice, PgRequest::Renew { above });
            }
            ToControl::GivesAway { pg, epoch, slice } => {
                self.pg_requests.add(pg, epoch, slice, PgRequest::GivesAway)
            }
            ToControl::Denied(denials) => self.server.gate.denials.merge(denials),
            ToControl::PeerRefused { node } => self.refused(env, node, true),
            ToControl::SliceStat { slice, .. } if self.new_disks.is_strange(slice) => {}
            ToControl::SliceStat { slice, stat, generation } => {
                if let Some(why) = stat.state().failure() {
                    self.slice_failed(slice, why);
                }
                if !self.damaged.has(slice) {
                    self.marks.heard(slice, generation);
                }
                self.stats.slice(slice, stat);
                self.registrar.news.ssd_share_full = self.stats.ssd_share_full();
                self.registrar.news.failing = self.stats.failing();
                self.look_for_full();
            }
            ToControl::Scrubbed(report) => self.scrubs.reported(from, report),
            ToControl::Lost { pg, epoch, lost } => self.pg_requests.note_lost(pg, epoch, lost),
            ToControl::AskOrphanScope { slice, pool } => {
                let (node, session) = (self.config.node, self.registrar.session());
                let scope = orphans::orphan_scope(&self.view, node, session, slice, pool);
                self.feed.order(from, ToData::OrphanScope { slice, pool, scope });
            }
            ToControl::SliceInventory { slice, inventory } => self.inventories.counted(slice, inventory),
            ToControl::Seen(seen) => self.barrier.heard(from, seen),
            ToControl::RecordsSeen(revision) => self.feed.fence.heard(from, revision),
            ToControl::Load(load) => self.serve(env, |server, scene| server.load_taken(scene, from, &load)),
            ToControl::Stopped => self.core_stopped(env, from),
            ToControl::Stop => self.begin_stop(env),
        }
    }

    /// Which of this node's slices clients may put nothing more on.
    pub(crate) fn look_for_full(&mut self) {
        let before = self.view.live().get(&self.config.node).map(|live| live.full.as_slice());
        let percent = self.view.settings().full_percent;
        self.registrar.news.full = self.stats.full(percent, before.unwrap_or(&[]));
    }
}

impl Service for ControlCore {
    fn start(&mut self, env: &mut dyn Env) {
        let session = self.config.session.unwrap_or_else(|| SessionId(env.random().max(1)));
        self.registrar = Registrar::new(session);
        self.fresh = SessionId(env.random().max(1));
        self.next_ticket = 1;
        self.last_tick = env.now();
        self.opening = OpeningDisks::new(env.now());
        env.set_timer(env.now().plus_ms(TICK_MS), TICK);
        match ControlMetrics::new(&self.config.registry, &self.config.version) {
            Ok(metrics) => self.metrics = Some(metrics),
            Err(error) => tracing::error!(%error, "no metrics of the control core"),
        }
        self.look_at_secrets(env);
        if let Err(error) = self.open(env) {
            self.fail(error);
        }
        self.check_ready();
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: TICK } => self.on_tick(env),
            Event::Timer { token: SOON } => self.soon = false,
            Event::Timer { .. } => {}
            Event::DiskDone { token, result, op, .. } => {
                if let Some(node) = self.member() {
                    node.on_disk(env, token, result, op);
                }
            }
            Event::Accepted { conn, token, from } => self.on_accepted(env, conn, token, from),
            Event::Connected { conn } => self.on_connected(env, conn),
            Event::Frame { conn, frame } => self.on_frame(env, conn, &frame),
            Event::Bytes { conn, bytes } => self.on_bytes(env, conn, bytes.as_slice()),
            Event::Closed { conn, reason } => self.on_closed(env, conn, reason),
            Event::Mesh { from, msg } => match ToControl::from_mesh(msg) {
                Ok(msg) => self.on_core(env, from, msg),
                Err(_) => tracing::error!(%from, "unknown mesh message"),
            },
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        let more = self.drive(env);
        self.drive_scrapes(env);
        if (more || self.health.is_busy()) && !self.soon {
            self.soon = true;
            env.set_timer(env.now().plus_ns(SOON_NS), SOON);
        }
    }

    fn finished(&self) -> bool {
        matches!(self.stop, Stop::Done) && !self.feed.has_work()
    }
}
