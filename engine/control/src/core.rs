//! The control core: what it is made of, and which event goes where. An event only updates the part that it concerns. What
//! follows from it is planned once for each turn of the loop, in `drive`.

use crate::arbiter::Arbiter;
use crate::barrier::Barrier;
use crate::client_stalls::StallPublisher;
use crate::config::*;
use crate::copies::MetaCopier;
use crate::damaged::DamagedSlices;
use crate::detour::Detour;
use crate::director::Director;
use crate::director::decide::PgRequest;
use crate::drive::{MetaRoute, Requester};
use crate::feed::Feed;
use crate::health::HealthMonitor;
use crate::identity::NodeIdentity;
use crate::incoming::Incoming;
use crate::laggards::Laggards;
use crate::lease::Registrar;
use crate::links::{Link, LinkEvent, PortLoss};
use crate::marks::GenerationMarks;
use crate::metrics::ControlMetrics;
use crate::mirror::Mirror;
use crate::mounts::MountPublisher;
use crate::new_disks::NewDisks;
use crate::opening::OpeningDisks;
use crate::orphans;
use crate::own_group::OwnGroup;
use crate::pg_requests::PgRequests;
use crate::probes::Probes;
use crate::quotas::Quotas;
use crate::reconciler::Reconciler;
use crate::resignation::Resignation;
use crate::restored::Inventories;
use crate::scrubs::Scrubs;
use crate::secrets::Secrets;
use crate::server::{PeerRequest, Server};
use crate::skips::SkipRecorder;
use crate::spindles::Spindles;
use crate::splits::SplitReporter;
use crate::staleness::Staleness;
use crate::stats::Stats;
use crate::stop::StopStage;
use crate::sums::SumsClient;
use crate::suspects::Suspects;
use crate::view::View;
use collections::SortedMap;
use consensus::{DiskPace, MetaNode};
use engine::msg::{Opened, PgReport};
use engine::{MeshMessage, ToControl, ToData};
use reactor::invariant::impossible;
use reactor::session::Refusal;
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, Mono, Service, Token};
use std::net::SocketAddr;
use support_metrics::http::Http;
use wire::access::Denial;
use wire::control::ControlMsg;
use wire::{CoreId, NodeId, PgId, Revision, SessionId, SliceId, Status};

/// Disk operations of the metadata voter carry this in their upper half.
pub(crate) const META_TOKENS: u64 = 0xc1 << 56;
/// The control core's own timers and listeners carry this.
const OWN_TOKENS: u64 = 0xc0 << 56;
const TICK: Token = Token(OWN_TOKENS | 1);
const SOON: Token = Token(OWN_TOKENS | 2);
const CONTROL_LISTENER: Token = Token(OWN_TOKENS | 16);
const HTTP_LISTENER: Token = Token(OWN_TOKENS | 17);
/// The timer for the followers' batch of changes.
const BATCH: Token = Token(OWN_TOKENS | 18);
/// When work is left over, the next step comes after this: other events get their turn in between.
const SOON_NS: u64 = 300_000;
/// What need not be prompt is done once in this many ticks.
const SLOW_TICKS: u64 = 20;

/// The control core of a node. See the package.
pub struct ControlCore {
    pub(crate) config: ControlConfig,
    pub(crate) stop: StopStage,

    // The route to the metadata store.
    pub(crate) meta: MetaRoute,
    /// This node's member of the metadata group, while that is not its route to the store. See `voters`.
    pub(crate) spare: Option<Box<MetaNode>>,
    /// The revision of the voters that the uplink knows.
    pub(crate) voters_seen: Revision,
    /// The uplink's list of voters has to be refreshed, whatever that revision is.
    pub(crate) voters_due: bool,
    pub(crate) own_group: OwnGroup,
    pub(crate) links: Vec<Link>,
    pub(crate) detour: Detour,
    pub(crate) staleness: Staleness,
    /// The requests in flight.
    pub(crate) tickets: SortedMap<u64, Requester>,
    pub(crate) next_ticket: u64,

    // The node's copy of the metadata.
    pub(crate) incoming: Incoming,
    pub(crate) mirror: Mirror,
    pub(crate) view: View,
    pub(crate) copies: MetaCopier,
    /// The voter waits until `StatusInner::diverged` is saved.
    pub(crate) is_saving_diverged: bool,
    pub(crate) skips: SkipRecorder,

    // The registration.
    pub(crate) registrar: Registrar,
    /// Until when the data cores may serve.
    pub(crate) authority_until: Mono,
    /// The session that follows if the lease is lost.
    pub(crate) next_session: SessionId,
    pub(crate) control_addr: Option<SocketAddr>,
    pub(crate) http_addr: Option<SocketAddr>,
    /// The addresses of the data cores.
    pub(crate) listening: SortedMap<CoreId, SocketAddr>,
    /// Their addresses in the cluster network.
    pub(crate) cluster_listening: SortedMap<CoreId, SocketAddr>,

    // The disks.
    /// The slices that are open or have failed. The others are being opened.
    pub(crate) opened: SortedMap<SliceId, Result<Opened, String>>,
    pub(crate) marks: GenerationMarks,
    pub(crate) damaged: DamagedSlices,
    pub(crate) new_disks: NewDisks,
    pub(crate) opening: OpeningDisks,
    pub(crate) inventories: Inventories,
    pub(crate) suspects: Suspects,
    pub(crate) spindles: Spindles,

    // The data cores.
    pub(crate) feed: Feed,
    pub(crate) barrier: Barrier,
    pub(crate) pg_requests: PgRequests,
    pub(crate) stats: Stats,
    pub(crate) quotas: Quotas,
    pub(crate) scrubs: Scrubs,

    // Clients and other nodes.
    pub(crate) server: Server,
    pub(crate) probes: Probes,
    pub(crate) secrets: Secrets,
    pub(crate) mounts: MountPublisher,
    pub(crate) stall_publisher: StallPublisher,
    pub(crate) split_reporter: SplitReporter,

    // The leader's work.
    pub(crate) director: Director,
    pub(crate) arbiter: Arbiter,
    pub(crate) reconciler: Reconciler,
    pub(crate) laggards: Laggards,
    resignation: Resignation,
    port_loss: PortLoss,

    // The HTTP pages.
    pub(crate) http: Http,
    /// The connections that wait for the metrics.
    pub(crate) scrapes: SortedMap<ConnId, crate::pages::Scrape>,
    pub(crate) health: HealthMonitor,
    pub(crate) sums: SumsClient,
    pub(crate) metrics: Option<ControlMetrics>,

    // The loop.
    is_soon_armed: bool,
    is_batch_armed: bool,
    last_tick: Mono,
    ticks: u64,
    /// The greatest lateness of a tick since the last scrape.
    pub(crate) lag_ns: u64,
}

impl ControlCore {
    /// A control core that starts when its reactor does.
    pub fn new(config: ControlConfig) -> Self {
        let session = config.session.unwrap_or_default();
        Self {
            feed: Feed::new(config.node, config.data_cores),
            barrier: Barrier::new(config.data_cores),
            split_reporter: SplitReporter::default(),
            director: Director::new(config.planted),
            arbiter: Arbiter::default(),
            reconciler: Reconciler::new(config.planted, config.meta),
            registrar: Registrar::new(&config, session),
            marks: GenerationMarks::default(),
            damaged: DamagedSlices::default(),
            new_disks: NewDisks::default(),
            opening: OpeningDisks::default(),
            inventories: Inventories::default(),
            copies: MetaCopier::default(),
            is_saving_diverged: false,
            skips: SkipRecorder::default(),
            meta: MetaRoute::None,
            spare: None,
            voters_seen: Revision(0),
            voters_due: false,
            own_group: OwnGroup::default(),
            links: Vec::new(),
            detour: Detour::default(),
            staleness: Staleness::default(),
            laggards: Laggards::default(),
            resignation: Resignation::default(),
            port_loss: PortLoss::default(),
            server: Server::default(),
            probes: Probes::default(),
            secrets: Secrets::default(),
            http: Http::new(config.metrics_token.clone()),
            scrapes: SortedMap::new(),
            health: HealthMonitor::default(),
            sums: SumsClient::default(),
            mounts: MountPublisher::default(),
            mirror: Mirror::default(),
            view: View::default(),
            incoming: Incoming::default(),
            pg_requests: PgRequests::default(),
            stats: Stats::default(),
            quotas: Quotas::default(),
            scrubs: Scrubs::default(),
            suspects: Suspects::default(),
            spindles: Spindles::default(),
            stall_publisher: StallPublisher::default(),
            authority_until: Mono(0),
            next_session: SessionId(0),
            tickets: SortedMap::new(),
            next_ticket: 1,
            stop: StopStage::Running,
            metrics: None,
            control_addr: None,
            http_addr: None,
            listening: SortedMap::new(),
            cluster_listening: SortedMap::new(),
            opened: SortedMap::new(),
            is_soon_armed: false,
            is_batch_armed: false,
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

    /// Whether this node follows another voter although its own votes.
    pub fn is_on_detour(&self) -> bool {
        self.detour.is_active()
    }

    pub(crate) fn identity(&self, now: Mono) -> NodeIdentity {
        NodeIdentity {
            cluster: self.config.cluster,
            node: self.config.node,
            session: self.registrar.session(),
            group: self.own_group.record().cloned(),
            group_id: self.own_group.id(&self.config),
            key: self.server.keyring().own,
            lacks_metadata: self.own_group.has_waited_long(now) || self.staleness.is_stale(),
            required_hello_bits: self.view.required_hello_bits(),
        }
    }

    pub(crate) fn fail(&mut self, error: ControlError) {
        tracing::error!(node = %self.config.node, %error, "the node cannot continue");
        self.config.status.set(|status| status.phase = Phase::Failed(error));
        self.feed.stop();
        self.stop = StopStage::Done;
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

        self.tick_meta_route(env);
        self.tick_staleness(env);
        self.tick_leadership(env);
        self.poll_diverged(env);
        self.publish_voting_fault();
        self.defer_slow_disks(now);
        self.publish_awaited(now);
        self.director.on_tick(&self.view, now);
        self.arbiter.on_tick(due, now);

        self.server.on_tick(env);
        self.poll_secrets_file(env);
        self.report_denials(now);
        self.http.on_tick(env);
        self.tick_probes(env);

        self.tick_pg_reports(env);
        self.stats.set_shortage(env.shortage());
        self.update_may_found(env);

        if self.ticks.is_multiple_of(SLOW_TICKS) {
            self.stats.sample_recovery(env.now());
            self.feed.set_recovery_rate(crate::recovery::rate_per_core(&self.view));
            self.pg_requests.retry();
            self.voters_due = true;
            self.log_missing_metadata(now);
            self.follow_member_regions();
            self.publish_metadata_use();

            let gaps = self.config.status.lock().copy_gaps;
            self.stats.set_copy_gaps(gaps);
        }
    }

    fn tick_meta_route(&mut self, env: &mut dyn Env) {
        for link in &mut self.links {
            link.on_tick(env);
        }

        if let MetaRoute::Remote(uplink) = &mut self.meta {
            uplink.on_tick(env);
            // Two former voters that followed each other would never get another change.
            if self.server.is_followed_by(uplink.peer()) {
                uplink.try_next_voter(env);
            }
        }

        if let Some(node) = self.meta_node_mut() {
            node.on_tick(env);
        }
        self.tick_detour(env);
        self.prune_links(env);
    }

    fn tick_detour(&mut self, env: &mut dyn Env) {
        let is_route_late = matches!(&self.meta, MetaRoute::Remote(uplink) if uplink.is_late(env.now()));
        self.detour.on_tick(env, self.spare.as_deref_mut(), is_route_late);

        self.hedge_own_voter(env);
        if let MetaRoute::Voter(own) = &self.meta {
            self.detour.probe_faster_voters(env, own, &self.links);
        }
    }

    fn tick_probes(&mut self, env: &mut dyn Env) {
        let node = self.config.node;
        self.probes.on_tick(env, &self.view, node, &mut self.feed);

        if self.registrar.is_registered() && env.now() < self.authority_until && self.incoming.is_empty() {
            self.probes.act_without_verdict(env, &self.view, node, &mut self.pg_requests, &mut self.feed);
        }
    }

    fn tick_staleness(&mut self, env: &mut dyn Env) {
        let is_current = match &self.meta {
            MetaRoute::Voter(node) => !self.detour.is_outrun(node),
            MetaRoute::Remote(uplink) => uplink.is_current(env.now()),
            MetaRoute::None => true,
        };
        if is_current {
            self.staleness.on_progress();
        }

        self.staleness.on_tick();
        if self.staleness.is_stale() {
            self.server.evict_subscribers(env);
        }
    }

    fn tick_leadership(&mut self, env: &dyn Env) {
        let own = match &mut self.meta {
            MetaRoute::Voter(node) => Some(node),
            _ => self.spare.as_mut(),
        };
        let Some(own) = own else { return };
        if self.port_loss.sample(env, &self.links) && own.is_serving() {
            self.resignation.on_loss(env.now());
        }
        self.resignation.on_tick(&self.view, self.config.node, own, env.now());

        // The clients of a voter whose process is gone should not wait for the election and then for a whole lease.
        for link in self.links.iter().filter(|link| link.is_refused()) {
            if let Some(live) = self.view.live().get(&link.peer()) {
                own.backdate_lease(live.session.0);
            }
        }

        // While the leader waits for its own disk, it cannot see who has caught up.
        if own.disk_pace() == DiskPace::Lagging {
            own.suspend_renewals(Default::default());
        } else if self.director.is_leading() && self.mirror.is_ready() {
            own.suspend_renewals(self.laggards.on_tick(&self.view));
        }
    }

    fn on_accepted(&mut self, env: &mut dyn Env, conn: ConnId, token: Token, from: SocketAddr) {
        match token {
            CONTROL_LISTENER => self.server.accept(env, conn, from),
            HTTP_LISTENER => self.http.accept(env, conn),
            _ => {
                impossible();
                env.close(conn, false);
            }
        }
    }

    fn on_connected(&mut self, env: &mut dyn Env, conn: ConnId) {
        let me = self.identity(env.now());
        self.probes.on_connected(env, &me, conn);
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            link.on_connected(env, &me);
        } else if let MetaRoute::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.on_connected(env, &me, conn);
        }
    }

    fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        self.server.on_closed(conn, reason);
        self.probes.on_closed(env.now(), conn, reason);
        self.http.closed(conn);
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            let is_gone = link.on_closed(env, reason);
            let peer = link.peer();
            if is_gone && let Some(node) = self.meta_node_mut() {
                node.on_peer_gone(env, peer);
            }
        } else if let MetaRoute::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.on_closed(env, conn, reason);
        }
    }

    fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let me = self.identity(env.now());
        if self.probes.on_frame(env, &me, conn, frame) {
            return;
        }

        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            let voter = link.peer();
            match link.on_frame(env, &me, frame) {
                LinkEvent::Refused(refusal) => self.log_refusal(env.now(), voter, refusal),
                LinkEvent::Message(ControlMsg::Raft { bytes }) => self.on_raft_message(env, voter, &bytes),
                LinkEvent::Message(ControlMsg::MetaReply { ticket, reply }) => {
                    if self.detour.on_hedged_reply(voter, ticket, &reply) {
                        self.on_reply(env, ticket, reply);
                    }
                }
                // Raft and the detour repeat what they could not send.
                LinkEvent::Message(_) | LinkEvent::Up | LinkEvent::Nothing => {}
            }
        } else if let MetaRoute::Remote(uplink) = &mut self.meta
            && uplink.owns(conn)
        {
            uplink.on_frame(env, &me, conn, frame);
        } else if let Some(request) = self.server.on_frame(env, &me, &self.mirror, &self.view, conn, frame) {
            self.on_peer_request(env, request);
        }
    }

    fn log_refusal(&mut self, now: Mono, voter: NodeId, refusal: Refusal) {
        match refusal {
            // The voter has not found this node's secret among its own, and cannot tell yet whether it is a key.
            Refusal::Refused(Status::NoMetadata) => {
                self.secrets.log_denied_by(now, voter, Denial::UnknownKey)
            }
            Refusal::Refused(status) => tracing::error!(%voter, %status, "a voter refuses this node"),
            Refusal::Denied(why, _) => self.secrets.log_denied_by(now, voter, why),
            Refusal::OtherCluster(theirs) => {
                tracing::error!(%voter, %theirs, "a voter belongs to another cluster")
            }
            Refusal::OtherGroup(theirs) => self.own_group.log_foreign_voter(&self.config, now, voter, theirs),
            // The link has logged what else a person can fix.
            _ => {}
        }
    }

    fn on_peer_request(&mut self, env: &mut dyn Env, request: PeerRequest) {
        match request {
            PeerRequest::Meta { conn, ticket, request } => {
                self.serve(env, |server, context| server.on_request(context, conn, ticket, request));
            }
            PeerRequest::Raft { from, bytes } => self.on_raft_message(env, from, &bytes),
            PeerRequest::Refused(node) => self.on_unreachable(env, node),
        }
    }

    fn on_raft_message(&mut self, env: &mut dyn Env, from: NodeId, bytes: &[u8]) {
        if let Some(node) = self.meta_node_mut() {
            node.on_message(env, from, bytes);
        }
    }

    /// Somebody could not reach a node. The voter may elect sooner; nothing else follows from it.
    fn on_unreachable(&mut self, env: &mut dyn Env, node: NodeId) {
        self.director.on_unreachable(&self.view, node);
        if let MetaRoute::Voter(voter) = &mut self.meta {
            voter.on_peer_gone(env, node);
        }
    }

    /// Passes on that a data core could not reach a node. It is only a hint, and may be lost.
    fn report_unreachable(&self, env: &mut dyn Env, node: NodeId) {
        match &self.meta {
            MetaRoute::Voter(voter) => {
                if let Some(link) = self.links.iter().find(|link| Some(link.peer()) == voter.leader()) {
                    link.send(env, &ControlMsg::Refused { node });
                }
            }
            MetaRoute::Remote(uplink) => uplink.report_unreachable(env, node),
            MetaRoute::None => {}
        }
    }

    fn on_core(&mut self, env: &mut dyn Env, from: CoreId, msg: ToControl) {
        let requests = &mut self.pg_requests;
        match msg {
            ToControl::Listening { addr, cluster_addr } => self.on_listening(from, addr, cluster_addr),
            ToControl::ListenFailed { addr, error } => {
                self.fail(ControlError::Listen { at: addr, why: error })
            }
            ToControl::Stop => self.begin_stop(env),
            ToControl::Stopped => self.on_core_stopped(env, from),

            ToControl::DiskOpened { ticket, result } => {
                self.new_disks.on_disk_opened(&mut self.feed, ticket, result)
            }
            ToControl::KeepJournal { slice, request } => {
                if let Some(own) = self.config.slices().find(|own| own.id == slice) {
                    self.feed.send(CoreId(own.core), ToData::KeepJournal { slice, request });
                }
            }
            ToControl::DiskFailing { disk, why } => self.on_disk_failing(disk, &why),
            ToControl::Stalled { slice, report } => self.on_stalls(slice, report),
            ToControl::DriveHealth { disk, health } => self.stats.set_drive_health(disk, health),
            ToControl::DiskTruncated { disk } => self.on_disk_truncated(disk),
            ToControl::DiskGrown { disk, unused_bytes } => self.registrar.set_grown(disk, unused_bytes),

            ToControl::SliceOpened { slice, result } => self.on_slice_opened(slice, result),
            ToControl::SliceDamaged { slice, part, why } => {
                self.on_slice_damaged(slice, part, why, env.now())
            }
            ToControl::SliceFailed { slice, why, fault } => self.on_slice_failed(slice, why, fault),
            ToControl::Committed { slice, log } => self.on_committed(slice, log),
            ToControl::SliceStat { slice, stat, generation } => self.on_slice_stat(slice, stat, generation),
            ToControl::SliceInventory { slice, inventory } => self.inventories.on_counted(slice, inventory),
            ToControl::SplitsPrepared(counts) => self.split_reporter.on_prepared(from, &counts),
            ToControl::AskOrphanScope { slice, pool } => {
                let session = self.registrar.session();
                let scope = orphans::orphan_scope(&self.view, self.config.node, session, slice, pool);
                self.feed.send(from, ToData::OrphanScope { slice, pool, scope });
            }

            ToControl::PgReport(report) => self.on_pg_report(from, report),
            ToControl::InSync { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::InSync),
            ToControl::OutOfSync { pg, epoch, slice, failed } => {
                let request = if failed { PgRequest::Failed } else { PgRequest::OutOfSync };
                requests.add(pg, epoch, slice, request);
            }
            ToControl::Behind { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::Behind),
            ToControl::Renew { pg, epoch, slice, above } => {
                requests.add(pg, epoch, slice, PgRequest::Renew { above })
            }
            ToControl::GivesAway { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::GivesAway),
            ToControl::Absentee { pg, epoch, slice, update } => {
                requests.add(pg, epoch, slice, PgRequest::Absentee(update))
            }
            ToControl::Late { pg, epoch, copies } => requests.note_late(pg, epoch, copies),
            ToControl::Lost { pg, epoch, lost } => requests.note_lost(pg, epoch, lost),
            ToControl::Scrubbed(report) => self.scrubs.on_report(from, report),

            ToControl::Seen(seen) => self.barrier.on_report(from, seen),
            ToControl::Forgotten(report) => self.skips.on_report(report),
            ToControl::RecordsSeen(revision) => self.feed.fence.on_answer(from, revision),
            ToControl::Load(load) => self.serve(env, |server, context| server.on_load(context, from, &load)),
            ToControl::Links(links) => self.probes.on_core_links(&self.view, &mut self.feed, from, links),
            ToControl::Denied(denials) => self.server.denials_mut().merge(denials),
            ToControl::PeerRefused { node } => {
                self.on_unreachable(env, node);
                self.report_unreachable(env, node);
            }
        }
    }

    fn on_listening(&mut self, core: CoreId, addr: SocketAddr, cluster_addr: Option<SocketAddr>) {
        self.listening.insert(core, self.reachable(addr));
        if let Some(addr) = cluster_addr {
            self.cluster_listening.insert(core, addr);
        }
        self.update_node_record();
    }

    fn on_pg_report(&mut self, from: CoreId, mut report: PgReport) {
        self.pg_requests.on_report(&self.view, self.registrar.session(), from, &report);

        if self.hosts_primary_of(report.pg) {
            self.mirror.accounts.count_pg(report.pg, report.images.take());
            self.quotas.invalidate();
            self.stats.update_pg(report);
        }
    }

    pub(crate) fn hosts_primary_of(&self, pg: PgId) -> bool {
        let primary = self.view.pgs().get(&pg).and_then(|entry| entry.record.primary);
        let home = primary.and_then(|slice| self.view.home(slice));
        home.is_some_and(|home| home.node == self.config.node)
    }
}

/// A random session. 0 is reserved.
pub(crate) fn draw_session(env: &mut dyn Env) -> SessionId {
    SessionId(env.random().max(1))
}

impl Service for ControlCore {
    fn start(&mut self, env: &mut dyn Env) {
        let session = self.config.session.unwrap_or_else(|| draw_session(env));
        self.registrar = Registrar::new(&self.config, session);
        self.next_session = draw_session(env);
        self.next_ticket = 1;
        self.last_tick = env.now();
        self.opening = OpeningDisks::new(env.now());
        env.set_timer(env.now().plus_ms(TICK_MS), TICK);

        match ControlMetrics::new(&self.config.registry, &self.config.version) {
            Ok(metrics) => self.metrics = Some(metrics),
            Err(error) => tracing::error!(%error, "no metrics of the control core"),
        }

        self.poll_secrets_file(env);
        if let Err(error) = self.open(env) {
            self.fail(error);
        }
        self.update_node_record();
        self.publish_awaited(env.now());
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: TICK } => self.on_tick(env),
            Event::Timer { token: SOON } => self.is_soon_armed = false,
            Event::Timer { token: BATCH } => self.is_batch_armed = false,
            Event::Timer { .. } => impossible(),
            Event::DiskDone { token, result, op, .. } => {
                if let Some(node) = self.meta_node_mut() {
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
        let has_work = self.drive(env);
        self.drive_health(env);
        self.drive_scrapes(env);
        if (has_work || self.health.is_busy()) && !self.is_soon_armed {
            self.is_soon_armed = true;
            env.set_timer(env.now().plus_ns(SOON_NS), SOON);
        }
        if let Some(due) = self.server.batch_due().filter(|_| !self.is_batch_armed && !self.finished()) {
            self.is_batch_armed = true;
            env.set_timer(due, BATCH);
        }
    }

    fn finished(&self) -> bool {
        matches!(self.stop, StopStage::Done) && !self.feed.has_work()
    }
}
