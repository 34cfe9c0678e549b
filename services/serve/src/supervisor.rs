//! The thread that follows the metadata. It tells the state machine of `serve_election` what happens, and carries out its decisions.

use crate::address::ServiceAddress;
use crate::backups::BackupJobs;
use crate::front::Admission;
use crate::leader_thread::{LeaderOptions, LeaderThread, SharedState};
use crate::metrics::{MetricsSnapshot, VolumeStats};
use crate::parts::Parts;
use crate::readings::ClusterReadings;
use crate::rechecks::Rechecks;
use crate::s3_meter::Meter;
use crate::s3_ports::PortRules;
use crate::{Settings, client_error, locked, master_key};
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use admin_cluster::files::ReservedPorts;
use client::{AdminDone, AdminError, AdminTicket};
use meta::view::{View, ViewChange};
use placement::files::{self as records, FsOptions, Kind, Network, S3Service, Service};
use placement::{Image, ImageState, access, key, layers};
use reactor::backend::available_memory;
use reactor::{ConnId, Env, Event, Mono, OUTAGE_LOG, Planted};
use serve_election::{
    Activity, Bounds, Election, Formats, FullSlices, Host, RENEW_MS, Record, STEP_MS, ServiceDetails, Ticket,
    Volume, Volumes,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use support_metrics::http::{Http, Page};
use support_os::Stop;
use support_os::notify::{self, Notifier};
use volume::Limits;
use volume_client::{ClientConfig, EventLoop};
use wire::access::Keyring;
use wire::control::{Change, MetaReply, MetaRequest};
use wire::subscription::key_and_item;
use wire::{ImageId, Status};

/// How long the start waits for the cluster. A boot must continue without one.
const REGISTRATION_MS: u64 = 3_000;
/// How long a stop waits for unstable NFS writes and delegations.
const NFS_DRAIN_MS: u64 = 2_000;
/// How often the pools' space is read, in milliseconds.
const SPACE_POLL_MS: u64 = 3_000;
/// How often a service that leads nothing reads the date.
const DATE_POLL_MS: u64 = 60_000;
/// The caches of all leaders together get the memory divided by this. A node on the same host counts on half of the memory.
const CACHE_DIVISOR: u64 = 8;

// Every service has to learn a store's master key before a leader that nobody uses can retire.
const _: () = assert!(Bounds::DEFAULT.unused_idle_after_ms > master_key::ASK_INTERVAL.as_millis() as u64);

const HTTP_OK: u16 = 200;
const HTTP_NOT_FOUND: u16 = 404;
const HTTP_INTERNAL_SERVER_ERROR: u16 = 500;
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

const WATCHED_PREFIXES: [&str; 24] = [
    wire::subscription::ASK_NO_DISKS,
    meta::backup::BACKUPS,
    meta::mounts::MOUNTS,
    meta::wanted::WANTED,
    placement::connectivity::NETWORK_VERDICT,
    placement::stalls::CLIENT_STALLS,
    key::IMAGES,
    key::HOLDS,
    key::POOLS,
    key::PGS,
    key::NODES,
    key::LIVE,
    placement::quotas::OVER_QUOTA,
    key::SETTINGS,
    layers::OPTIONS,
    access::ACCESS,
    access::KEYS,
    placement::tenants::SUSPENDED,
    placement::tenants::TENANTS,
    meta::s3_endpoint::S3_ENDPOINT,
    records::SERVICES,
    records::ADDRESS,
    placement::losses::VOLUME_LOSSES,
    placement::trouble::LOST,
];

struct LeaderInputs {
    admission: Admission,
    shared: SharedState,
}

struct Supervisor {
    event_loop: EventLoop,
    setup: ClientConfig,
    host: String,
    listen: Option<SocketAddr>,
    /// The address of this host that has last routed to the cluster.
    routed_ip: Option<IpAddr>,
    view: View,
    /// The watch has delivered its first changes.
    has_metadata: bool,
    /// `None` while this service may not lead.
    keyring: Option<Arc<Keyring>>,
    /// The keyring before the keys of the metadata were added to it.
    own_keyring: Option<Keyring>,
    are_keys_stale: bool,
    readings: ClusterReadings,
    full_slices: FullSlices,
    parts: Parts,
    leaders: BTreeMap<ImageId, LeaderThread>,
    rechecks: Rechecks,
    backups: BackupJobs,
    meter: Meter,
    cache_budget_bytes: u64,
    address: ServiceAddress,
    /// The renewals of the lease that are in flight. The client ends each request after a while.
    renewals: BTreeSet<AdminTicket>,
    refresh_at: Mono,
}

pub(crate) fn run(
    setup: ClientConfig,
    contact: &Contact,
    settings: &Settings,
    context: &dyn Context,
) -> Result<(), Error> {
    let stop = context.stop()?;
    let mut parts = Parts::new(contact, settings)?;
    let mut event_loop = EventLoop::start(&setup).map_err(client_error)?;
    event_loop.with(|client, env| client.watch(env, WATCHED_PREFIXES.map(str::to_owned).to_vec()));
    parts.maintain(&mut event_loop, &setup, &View::default());

    let migrate_after_ms = settings.migrate_after.as_millis() as u64;
    let bounds = Bounds {
        warm_max: settings.warm_leaders,
        idle_after_ms: settings.idle_after.as_millis() as u64,
        ..Bounds::DEFAULT
    };
    let mut election =
        Election::new(event_loop.client().session(), migrate_after_ms, bounds, Planted::none());

    // Where the size of the memory is unknown, it sets no bound.
    let memory_bytes = available_memory(Path::new("/")).unwrap_or(u64::MAX);
    let mut supervisor = Supervisor {
        meter: Meter::new(contact, event_loop.client().session()),
        event_loop,
        setup,
        host: settings.host.clone().unwrap_or_else(support_os::host_name),
        listen: settings.listen,
        routed_ip: None,
        view: View::default(),
        has_metadata: false,
        keyring: None,
        own_keyring: None,
        are_keys_stale: true,
        readings: ClusterReadings::new(),
        full_slices: FullSlices::default(),
        parts,
        leaders: BTreeMap::new(),
        rechecks: Rechecks::new(contact),
        backups: BackupJobs::new(contact),
        cache_budget_bytes: memory_bytes / CACHE_DIVISOR,
        address: ServiceAddress::default(),
        renewals: BTreeSet::new(),
        refresh_at: Mono(0),
    };

    let mut result = supervisor.register(&mut election, &stop).and_then(|()| {
        Notifier::default().report_serving(&[]);
        context.announce(&startup_message(&supervisor.parts))
    });
    while result.is_ok() && !stop.is_requested() {
        result = supervisor.turn(&mut election);
    }

    notify::report_stopping();
    let handover = supervisor.leave(&mut election);
    result.and(handover)
}

fn startup_message(parts: &Parts) -> String {
    let mut text = "serving file systems".to_owned();
    if let Some(nfs) = &parts.nfs.running {
        text += &format!(", and NFS at {}", nfs.address);
    }
    if let Some(api) = &parts.api.running {
        text += &format!("\nthe API is at {}; `drystone console` logs in", api.url());
    }
    text
}

/// The address of this host that routes to another. Nothing is sent.
fn source_address_for(destination: SocketAddr) -> std::io::Result<IpAddr> {
    let wildcard: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };

    let socket = UdpSocket::bind((wildcard, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

fn answer_metrics_request(
    http: &mut Http,
    env: &mut dyn Env,
    conn: ConnId,
    bytes: &[u8],
    page: Result<String, prometheus::Error>,
) {
    let Some(wanted) = http.bytes(env, conn, bytes) else { return };

    match (wanted, page) {
        (Page::Metrics | Page::SummedMetrics, Ok(page)) => {
            http.answer(env, conn, HTTP_OK, PROMETHEUS_TEXT, &page)
        }
        (Page::Metrics | Page::SummedMetrics, Err(why)) => {
            http.answer(env, conn, HTTP_INTERNAL_SERVER_ERROR, "text/plain", &why.to_string())
        }
        (Page::Health, _) => http.answer(env, conn, HTTP_OK, "text/plain", wire::pages::HEALTHY.1),
        _ => http.answer(env, conn, HTTP_NOT_FOUND, "text/plain", "nodes have this page\n"),
    }
}

/// Whether the service's key is gone, or the metadata was rebuilt. Only a restart can help then.
fn is_permanent_rejection(error: &AdminError) -> bool {
    error.denial().is_some()
        || matches!(error, AdminError::Refused { status: Status::OtherGroup | Status::WrongCluster, .. })
}

impl Supervisor {
    /// Runs until the cluster lists this service, so that a command which follows its start finds it.
    fn register(&mut self, election: &mut Election, stop: &Stop) -> Result<(), Error> {
        let session = self.event_loop.client().session().to_string();
        let deadline = self.event_loop.mono().plus_ms(REGISTRATION_MS);

        while !self.view.files.services.contains_key(&session)
            && self.event_loop.mono() < deadline
            && !stop.is_requested()
        {
            self.turn(election)?;
        }
        Ok(())
    }

    fn turn(&mut self, election: &mut Election) -> Result<(), Error> {
        self.poll(election)?;
        self.refresh();
        self.parts.maintain(&mut self.event_loop, &self.setup, &self.view);

        let now = self.event_loop.mono();
        self.full_slices.follow(self.view.full(), self.view.lacks_hardware(), now);
        let volumes = self.volumes(now);
        self.reconcile_stores(now);

        // Starting a part takes time, and the lease must be judged by the time after that.
        let now = self.event_loop.mono();
        self.reap_leaders(now, election);

        let record = if self.has_metadata { Some(self.record()) } else { None };
        let date_ms = self.readings.date.map(|date| date.at(now));
        election.step(now, date_ms, record, &volumes, self);
        self.update_leaders(election);
        self.address.track_connections(&mut self.event_loop);

        let led = self
            .leaders
            .iter()
            .filter_map(|(image, leader)| Some((*image, locked(&leader.shared).stats?.commits)));
        self.rechecks.step(&self.view, led, now);
        if let Some(date_ms) = date_ms.filter(|_| !self.event_loop.client().is_restricted()) {
            self.backups.step(&self.view, date_ms, now);
        }
        Ok(())
    }

    fn poll(&mut self, election: &mut Election) -> Result<(), Error> {
        self.event_loop.poll(Duration::from_millis(STEP_MS)).map_err(client_error)?;

        while let Some(done) = self.event_loop.next_admin() {
            match done {
                AdminDone::Watch { changes, .. } => self.on_changes(&changes, election),
                AdminDone::Meta { ticket, result } => self.on_reply(ticket, result, election)?,
                AdminDone::Opened { .. } => {}
            }
        }

        while let Some(event) = self.event_loop.next_event() {
            self.on_metrics_event(event);
        }
        Ok(())
    }

    fn on_changes(&mut self, changes: &[Change], election: &mut Election) {
        let leader_count = self.view.files.leaders.len();
        for change in changes {
            self.are_keys_stale |= matches!(self.view.apply(change), ViewChange::Access);
            let (name, item) = key_and_item(change);
            election.on_change(name, item);
        }

        if !self.has_metadata {
            self.has_metadata = true;
            // The first record needs the address that routes to the cluster.
            self.refresh_at = Mono(0);
        }
        // An endpoint sheds requests for as long as it takes its store for leaderless.
        if self.view.files.leaders.len() > leader_count {
            self.refresh_at = Mono(0);
        }
        self.update_keyring();
    }

    fn on_reply(
        &mut self,
        ticket: AdminTicket,
        result: Result<MetaReply, AdminError>,
        election: &mut Election,
    ) -> Result<(), Error> {
        self.address.on_reply(self.event_loop.mono(), Ticket(ticket.0), result.as_ref().ok());

        let is_renewal = self.renewals.remove(&ticket);
        match result {
            Ok(reply) if self.readings.is_usage_request(ticket) => {
                self.readings.on_usage(&mut self.event_loop, reply, &self.view, self.leaders.keys().copied());
                Ok(())
            }
            Ok(reply) => {
                election.on_reply(self.event_loop.mono(), Ticket(ticket.0), &reply);
                self.readings.on_reply(&mut self.event_loop, ticket, reply);
                Ok(())
            }
            Err(source) if is_renewal && is_permanent_rejection(&source) => {
                Err(Error::Admin { what: "stay in the cluster".to_owned(), source })
            }
            // The election and the readings repeat their requests periodically.
            Err(_) => Ok(()),
        }
    }

    fn update_keyring(&mut self) {
        let own = self.load_own_keyring();
        if !std::mem::take(&mut self.are_keys_stale) && own == self.own_keyring {
            return;
        }
        self.own_keyring.clone_from(&own);

        let keyring = own.map(|own| if own.is_open() { own } else { self.with_keys(own) });
        if self.keyring.as_deref() != keyring.as_ref() {
            self.keyring = keyring.map(Arc::new);
        }
    }

    /// Returns `None` if this service may not lead. In a cluster with keys a leader needs the cluster's secret to authenticate callers.
    fn load_own_keyring(&self) -> Option<Keyring> {
        let client = self.event_loop.client();
        let secrets = client.cluster().and_then(|cluster| self.setup.key.node_secrets(cluster));

        let is_keyless_cluster = self.view.access.policy.is_none() && !client.is_restricted();
        (secrets.is_some() || is_keyless_cluster).then(|| Keyring::of(secrets.as_ref()))
    }

    fn with_keys(&self, mut keyring: Keyring) -> Keyring {
        keyring.accepted = self.view.access.secrets().chain(keyring.accepted).collect();
        if let Some((policy, _)) = self.view.access.policy {
            keyring.policy = policy;
        }
        keyring.is_complete = true;
        keyring
    }

    /// Polls what no watch reports.
    fn refresh(&mut self) {
        let now = self.event_loop.mono();
        if now < self.refresh_at {
            return;
        }
        self.refresh_at = now.plus_ms(RENEW_MS);

        self.with_metrics_server(|http, env| http.on_tick(env));
        if !self.has_metadata {
            return;
        }
        self.update_keyring();

        let has_network_fault = !self.view.connectivity.verdict().excluded.is_empty()
            || self
                .view
                .troubles()
                .client_misses()
                .any(|entry| Some(entry.reporter.address) == self.routed_ip);
        self.event_loop.with(|client, _| client.set_checks_isolation(has_network_fault));

        // While there is no route, the last address stays.
        if let Some(node) = self.event_loop.client().connected_to()
            && let Ok(ip) = source_address_for(node)
        {
            self.routed_ip = Some(ip);
        }

        if let Some(s3) = &self.parts.s3.running {
            s3.update_conditions(&self.view);
        }
        self.meter.step(&self.view, self.event_loop.client().is_restricted(), now);

        // A service has to know the date before it can take over a store.
        let may_lead_store = self.keyring.is_some() && self.view.volumes(Kind::Store).next().is_some();
        let has_backup_work = !self.view.backups.jobs.is_empty() || self.view.backups.is_promoting;
        if !self.leaders.is_empty() || may_lead_store || has_backup_work {
            let is_urgent = !self.leaders.is_empty() || self.readings.date.is_none();
            let interval_ms = if is_urgent { SPACE_POLL_MS } else { DATE_POLL_MS };
            self.readings.refresh(&mut self.event_loop, now, interval_ms);
        }
    }

    /// The address that others are told for a socket. A wildcard is replaced by the address that routes to the cluster.
    fn advertised_ip(&self, bound: IpAddr) -> Option<IpAddr> {
        if bound.is_unspecified() { self.routed_ip } else { Some(bound) }
    }

    fn advertised_address(&self, bound: SocketAddr) -> Option<SocketAddr> {
        let ip = self.advertised_ip(bound.ip())?;
        Some(SocketAddr::new(ip, bound.port()))
    }

    /// What this service knows of itself. The election adds its own failures.
    fn record(&self) -> Record {
        let nfs = self.parts.nfs.running.as_ref();
        let s3 = self.parts.s3.running.as_ref();

        let service = Service {
            host: self.host.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            nfs: nfs.and_then(|server| self.advertised_address(server.address)),
            may_lead: self.keyring.is_some(),
            failures: BTreeMap::new(),
            address_failure: None,
        };
        let details = ServiceDetails {
            formats: Formats { files: files::FORMAT, s3: s3::FORMAT },
            nfs_bound: nfs.map(|server| server.address.ip()),
            s3_bound: s3.map(|server| server.ip),
            candidate_for: None,
            ports: self.parts.ports(),
            part_failures: self
                .parts
                .failures()
                .chain(self.rechecks.failure())
                .chain(self.meter.failure())
                .collect(),
            clock_waits: self.clock_waits(),
            repeated_key_buckets: s3.map(|server| server.repeated_key_buckets()).unwrap_or_default(),
            source_ip_buckets: s3.map(|server| server.source_ip_buckets()).unwrap_or_default(),
            is_excluded: self.is_excluded(),
            leads_on_demand: false,
            master_keys: s3.and_then(|server| server.master_key_ids()),
            s3_ports: s3.map(|server| server.port_details()),
        };

        // A record without this part would say that the service's release cannot lead stores.
        let s3 = match s3 {
            Some(server) => server.record(self.advertised_ip(server.ip)),
            None => S3Service::default(),
        };
        Record { service, s3: Some(s3), details }
    }

    /// A service on a host without a node learns by its own probes that it is on the wrong side of a fault.
    fn is_excluded(&self) -> bool {
        let excluded = self.view.connectivity.verdict().excluded.keys();
        let mut nodes = excluded.filter_map(|node| self.view.nodes().get(node));
        nodes.any(|node| node.host == self.host || Some(node.control.ip()) == self.routed_ip)
            || self.event_loop.client().isolation().is_some()
    }

    /// The stores in which nothing expires at present, each with the reason.
    fn clock_waits(&self) -> BTreeMap<ImageId, String> {
        let mut waits = BTreeMap::new();
        for (image, leader) in &self.leaders {
            let shared = locked(&leader.shared);
            let is_store = Kind::of(&leader.admission.image) == Some(Kind::Store);
            if is_store && shared.stats.is_some() && !shared.config.may_expire {
                waits.insert(*image, "the wall clock differs from the cluster's date".to_owned());
            }
        }
        waits
    }

    fn options(&self, image: ImageId) -> FsOptions {
        match self.view.layers().options.get(&image) {
            Some(options) => options.fs.clone(),
            None => FsOptions::default(),
        }
    }

    fn volumes(&self, now: Mono) -> Volumes {
        let can_accept_gateways = self.keyring.is_some() && self.routed_ip.is_some();

        let mut volumes = Volumes::new();
        for image in self.view.volume_images().iter().filter_map(|id| self.view.image_records().get(id)) {
            let Some(kind) = Kind::of(&image.name) else { continue };
            if image.state() != ImageState::Ready {
                continue;
            }

            let lacks_date = kind == Kind::Store && self.readings.date.is_none();
            let can_lead = can_accept_gateways && !lacks_date && self.view.pools().contains_key(&image.pool);
            let mut options = self.options(image.id);
            if kind == Kind::Store {
                options.port = self.view.files.s3_endpoint.port_of(&options);
            }

            let volume = Volume {
                kind,
                options,
                can_lead,
                is_needed: self.view.is_needed(image.id),
                work_due_ms: self.view.files.work_due_ms.get(&image.id).copied(),
                activity: self.activity(image.id, now),
            };
            volumes.insert(image.id, volume);
        }
        volumes
    }

    fn activity(&self, volume: ImageId, now: Mono) -> Option<Activity> {
        let shared = locked(&self.leaders.get(&volume)?.shared);

        // A check that is still to come needs the leader.
        let used_at = if self.rechecks.is_pending(volume) { now } else { shared.used_at };
        shared.stats.is_some().then_some(Activity { used_at, has_had_client: shared.uses > 0 })
    }

    fn reconcile_stores(&mut self, now: Mono) {
        let address = self.parts.s3.running.as_ref().and_then(|server| self.advertised_ip(server.ip));
        let own_session = self.event_loop.client().session().to_string();
        let mut others = self.view.files.s3.iter().filter(|(session, _)| **session != own_session);

        let rules = PortRules {
            reserved: ReservedPorts::new(self.view.nodes().values(), self.parts.ports()),
            has_sibling: address.is_some() && others.any(|(_, s3)| s3.address == address),
            now,
        };
        self.parts.reconcile_stores(&self.view, &rules, &mut self.meter, &self.setup);
    }

    fn limits(&self, image: &Image, options: &FsOptions) -> Limits {
        let quota_left = self.readings.quota_left.get(&image.id).copied();
        self.full_slices.limits(&self.view, &self.readings.reports, image, options, quota_left)
    }

    /// What the leader of a volume has to know. It allows no migration beyond the baseline until `update_leaders` has set the format.
    fn leader_inputs(&self, volume: ImageId) -> Option<LeaderInputs> {
        let image = self.view.image_records().get(&volume)?;
        let pool = self.view.pools().get(&image.pool)?.name.clone();
        let admission = Admission {
            keyring: self.keyring.clone()?,
            pool,
            image: image.name.clone(),
            is_suspended: self.view.is_suspended(volume),
        };

        let options = self.options(volume);
        let date = if Kind::of(&image.name)? == Kind::Store { Some(self.readings.date?) } else { None };
        let config = s3::StoreConfig {
            limits: self.limits(image, &options),
            keep_deleted_ms: options.keep_deleted_s.unwrap_or(records::KEEP_DELETED_S).saturating_mul(1000),
            may_expire: date.is_some_and(|date| date.matches_host_clock),
            running: date.and_then(|date| date.running),
            planted: Planted::none(),
        };

        let file_system = files::FileSystemConfig {
            keep_expired_s: options.keep_expired_s,
            is_closed: admission.is_suspended,
            ..files::FileSystemConfig::default()
        };
        let shared = SharedState {
            config,
            file_system,
            cache_bytes: self.cache_budget_bytes / self.leaders.len().max(1) as u64,
            date: date.map(|date| (date.read_at, date.date_ms)),
            ..SharedState::default()
        };
        Some(LeaderInputs { admission, shared })
    }

    fn reap_leaders(&mut self, now: Mono, election: &mut Election) {
        for (image, leader) in std::mem::take(&mut self.leaders) {
            if !leader.thread.is_finished() {
                self.leaders.insert(image, leader);
                continue;
            }

            let result = leader.thread.join().unwrap_or_else(|_| Err("its thread has panicked".to_owned()));
            if let Err(why) = &result
                && election.failure(image) != Some(why)
            {
                tracing::warn!("cannot lead {}: {why}", leader.admission.image);
            }
            election.on_leader_ended(now, image, result);
        }
    }

    fn update_leaders(&mut self, election: &Election) {
        let images: Vec<ImageId> = self.leaders.keys().copied().collect();
        for image in &images {
            let Some(LeaderInputs { admission, shared: latest }) = self.leader_inputs(*image) else {
                continue;
            };
            let Some(leader) = self.leaders.get_mut(image) else { continue };

            let mut shared = locked(&leader.shared);
            shared.config = latest.config;
            shared.date = latest.date;
            shared.cache_bytes = latest.cache_bytes;
            shared.format = election.format(*image);
            shared.file_system = latest.file_system;
            shared.file_system.flush_request = self.view.files.flush_request(*image).0;

            let published_flush = self.view.files.flushes.get(image).map(|progress| progress.flushed.0);
            let lacks_flush = published_flush < shared.stats.and_then(|stats| stats.flushed);
            shared.is_unpublished = !election.has_leader(*image) || lacks_flush;

            if admission != leader.admission {
                shared.admission = Some(admission.clone());
                leader.admission = admission;
            }
        }
    }

    fn volume_name(&self, image: ImageId) -> Option<&str> {
        let record = self.view.image_records().get(&image)?;
        Some(admin_cluster::files::strip_volume_prefix(&record.name))
    }

    fn collect_metrics(&self) -> MetricsSnapshot<'_> {
        let mut metrics = MetricsSnapshot::default();

        for (image, leader) in &self.leaders {
            let Some(name) = self.volume_name(*image) else { continue };
            let Some(stats) = locked(&leader.shared).stats else { continue };

            if Kind::of(&leader.admission.image) == Some(Kind::Store) {
                metrics.stores.push(VolumeStats { name, stats });
            } else {
                metrics.file_systems.push(VolumeStats { name, stats });
            }
        }

        if let Some(nfs) = &self.parts.nfs.running {
            metrics.nfs = Some(*locked(&nfs.stats));
        }

        if let Some(s3) = &self.parts.s3.running {
            for (image, stats) in s3.stats_by_store() {
                if let Some(name) = self.volume_name(image) {
                    metrics.ports.push(VolumeStats { name, stats });
                }
            }
            metrics.s3_connections = Some(s3.connections() as u64);
            metrics.certificate_expires_s = s3.config.tls.as_ref().and_then(|tls| tls.expires_s());
        }
        metrics
    }

    fn with_metrics_server(&mut self, call: impl FnOnce(&mut Http, &mut dyn Env)) {
        if let Some(http) = &mut self.parts.metrics.running {
            self.event_loop.with(|_, env| call(http, env));
        }
    }

    /// The port for metrics is the only one that this thread listens at.
    fn on_metrics_event(&mut self, event: Event) {
        match event {
            Event::Accepted { conn, .. } => self.with_metrics_server(|http, env| http.accept(env, conn)),
            Event::Closed { conn, .. } => self.with_metrics_server(|http, _| {
                http.closed(conn);
            }),
            Event::Bytes { conn, bytes } => {
                let page = self.collect_metrics().encode();
                let key = self.parts.key(self.event_loop.client().cluster());
                self.with_metrics_server(|http, env| {
                    http.set_secret(key.map(|key| key.secret()));
                    answer_metrics_request(http, env, conn, bytes.as_slice(), page)
                });
            }
            _ => {}
        }
    }

    /// Gives everything to the others. Clients' connections end when the address is elsewhere, so that they find it there.
    fn leave(mut self, election: &mut Election) -> Result<(), Error> {
        self.parts.close_api();
        self.rechecks.cancel();
        self.backups.cancel();

        // This needs the leaders and the address.
        let deadline = self.event_loop.mono().plus_ms(NFS_DRAIN_MS);
        while !self.parts.drain_nfs() && self.event_loop.mono() < deadline {
            self.poll(election)?;
        }

        election.leave(self.event_loop.mono(), &mut self);
        while !election.has_left(self.event_loop.mono()) {
            self.poll(election)?;
        }

        let closed = self.parts.close_gateways();
        self.address.remove();

        for leader in self.leaders.into_values() {
            // Another service takes over however this leader has ended.
            let _ = leader.thread.join();
        }

        let drained = self.parts.drain();
        self.meter.finish(&self.view);
        closed.and(drained)
    }
}

impl Host for Supervisor {
    fn send(&mut self, request: MetaRequest) -> Ticket {
        let is_renewal = matches!(request, MetaRequest::LeaseKeep { .. });
        let ticket = self.event_loop.with(|client, env| client.meta(env, request));
        if is_renewal {
            self.renewals.insert(ticket);
        }
        Ticket(ticket.0)
    }

    fn start_leader(&mut self, image: ImageId) -> Result<(), String> {
        let LeaderInputs { admission, shared } =
            self.leader_inputs(image).ok_or("its records are incomplete")?;

        let ip = match self.listen {
            Some(address) => self.advertised_ip(address.ip()),
            None => self.routed_ip,
        };
        let ip = ip.ok_or("no address routes to the cluster")?;

        // The reactor would listen at an address that this host does not have, and no gateway could reach the leader.
        UdpSocket::bind((ip, 0)).map_err(|error| format!("cannot listen at {ip}: {error}"))?;

        let kind = Kind::of(&admission.image);
        let listen = (self.listen.unwrap_or((ip, 0).into()), ip);
        let plan =
            LeaderOptions { setup: self.setup.clone(), image, admission, host: self.host.clone(), listen };

        // A gateway that starts later reaches this leader over the network, as those of other hosts do.
        let started = if kind == Some(Kind::Store) {
            let gateways = self.parts.s3.running.iter().flat_map(|server| server.gateways.clone());
            LeaderThread::start::<s3::Leader>(plan, shared, gateways.collect())
        } else {
            let gateways = self.parts.nfs.running.iter().map(|server| server.gateway.clone());
            LeaderThread::start::<files::Leader>(plan, shared, gateways.collect())
        };
        self.leaders.insert(image, started.map_err(|error| error.to_string())?);
        Ok(())
    }

    fn stop_leader(&mut self, image: ImageId) {
        if let Some(leader) = self.leaders.get(&image) {
            leader.stop.request();
        }
    }

    fn note_handover(&mut self, image: ImageId, rival: &str) {
        let name = meta::problems::name_of(&self.view, image);
        tracing::warn!("giving up {name}: this host has faulty links, and {rival} may be reached better");
    }

    fn note_retirement(&mut self, image: ImageId) {
        let name = meta::problems::name_of(&self.view, image);
        tracing::info!("giving up {name}: it is idle, and the cache of leaders has no room for it");
    }

    fn note_lease(&mut self, is_valid: bool) {
        if let Some(s3) = &self.parts.s3.running {
            s3.set_cut_off(!is_valid);
        }

        if is_valid {
            tracing::info!(target: OUTAGE_LOG, "this service has its lease again");
        } else {
            tracing::warn!(target: OUTAGE_LOG, "this service has lost its lease: the metadata has not renewed it in time");
        }
    }

    fn select_link(&mut self, address: Network) -> Result<(), String> {
        self.address.select_link(address).map_err(|error| error.to_string())
    }

    fn send_probe(&mut self) -> Result<(), String> {
        self.address.send_probe().map_err(|error| error.to_string())
    }

    fn finish_probes(&mut self) -> Result<(), String> {
        self.address.finish_probes().map_err(|error| error.to_string())
    }

    fn add_address(&mut self) -> Result<(), String> {
        self.address.add().map_err(|error| error.to_string())
    }

    fn announce_address(&mut self) -> Result<(), String> {
        self.address.announce().map_err(|error| error.to_string())
    }

    fn remove_address(&mut self) {
        self.address.remove();
    }
}
