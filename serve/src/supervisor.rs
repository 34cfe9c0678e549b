//! The thread that follows the metadata. It tells the state machine of `election` what happens, and carries out its decisions.

use crate::address::ServiceAddress;
use crate::answering::Answering;
use crate::front::Admission;
use crate::leading::{Board, Leading, Plan};
use crate::metrics::Shown;
use crate::parts::Parts;
use crate::readings::Readings;
use crate::{Settings, failed, locked};
use admin::Error;
use admin::cluster::Contact;
use admin::context::Context;
use admin::files::ReservedPorts;
use client::{AdminDone, AdminError, AdminTicket};
use files::Limits;
use files_gateway::{EventLoop, Setup};
use meta::view::View;
use placement::files::{self as records, FsOptions, Kind, Network, Service};
use placement::{Image, ImageState, access, key, layers};
use reactor::backend::available_memory;
use reactor::{Event, Mono, Planted};
use serve_election::{Details, Election, Formats, Host, RENEW_MS, Record, STEP_MS, Ticket, Volume, Volumes};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use support_metrics::http::Wanted;
use support_os::notify::{self, Notifier};
use wire::access::Keyring;
use wire::control::MetaRequest;
use wire::subscription::key_and_item;
use wire::{ImageId, Status};

/// How often the pools' space is read, in milliseconds.
const SPACE_MS: u64 = 3_000;
/// How often a service that leads nothing reads the date.
const DATE_MS: u64 = 60_000;
/// The caches of all leaders together get this part of the memory. A node on the same host counts on half of it.
const CACHE_SHARE: u64 = 8;

const WATCHED: [&str; 12] = [
    key::IMAGES,
    key::HOLDS,
    key::POOLS,
    key::PGS,
    key::NODES,
    key::LIVE,
    key::SETTINGS,
    layers::OPTIONS,
    access::ACCESS,
    access::KEYS,
    records::SERVICES,
    records::ADDRESS,
];

struct Supervisor {
    station: EventLoop,
    setup: Setup,
    host: String,
    listen: Option<SocketAddr>,
    /// The address of this host that has last routed to the cluster.
    routed_ip: Option<IpAddr>,
    view: View,
    has_heard: bool,
    /// `None` while it may not lead.
    keyring: Option<Arc<Keyring>>,
    readings: Readings,
    parts: Parts,
    leading: BTreeMap<ImageId, Leading>,
    cache_budget_bytes: u64,
    address: ServiceAddress,
    /// The renewals of the lease that are in flight. The client ends each request after a while.
    renewals: BTreeSet<AdminTicket>,
    refresh_at: Mono,
}

pub(crate) fn run(
    setup: Setup,
    contact: &Contact,
    settings: &Settings,
    context: &dyn Context,
) -> Result<(), Error> {
    let stop = context.stop()?;
    let mut parts = Parts::new(contact, settings)?;
    let mut station = EventLoop::start(&setup).map_err(failed)?;
    station.with(|client, env| client.watch(env, WATCHED.map(str::to_owned).to_vec()));
    parts.maintain(&mut station, &setup, &View::default());

    Notifier::default().serves(&[]);
    let mut result = context.announce(&greeting(&parts));

    let migrate_after_ms = settings.migrate_after.as_millis() as u64;
    let mut election = Election::new(station.client().session(), migrate_after_ms, Planted::none());
    let mut supervisor = Supervisor {
        station,
        setup,
        host: settings.host.clone().unwrap_or_else(support_os::host_name),
        listen: settings.listen,
        routed_ip: None,
        view: View::default(),
        has_heard: false,
        keyring: None,
        readings: Readings::new(),
        parts,
        leading: BTreeMap::new(),
        cache_budget_bytes: available_memory(Path::new("/")).unwrap_or(u64::MAX) / CACHE_SHARE,
        address: ServiceAddress::default(),
        renewals: BTreeSet::new(),
        refresh_at: Mono(0),
    };
    while result.is_ok() && !stop.asked() {
        result = supervisor.turn(&mut election);
    }

    notify::stopping();
    result.and(supervisor.leave(&mut election))
}

fn greeting(parts: &Parts) -> String {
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
fn source_for(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

fn is_refusal(error: &AdminError) -> bool {
    error.denial().is_some()
        || matches!(error, AdminError::Refused { status: Status::OtherGroup | Status::WrongCluster, .. })
}

impl Supervisor {
    fn turn(&mut self, election: &mut Election) -> Result<(), Error> {
        self.poll(election)?;
        self.refresh();
        self.parts.maintain(&mut self.station, &self.setup, &self.view);

        let volumes = self.volumes();
        self.follow_stores(&volumes);

        // Starting a part takes time, and the lease must be judged by the time after that.
        let now = self.station.mono();
        self.reap_leaders(now, election);
        election.step(now, self.has_heard.then(|| self.record()), &volumes, self);
        self.update_leaders(election);
        Ok(())
    }

    fn poll(&mut self, election: &mut Election) -> Result<(), Error> {
        self.station.poll(Duration::from_millis(STEP_MS)).map_err(failed)?;
        while let Some(done) = self.station.next_admin() {
            self.hear(done, election)?;
        }
        while let Some(event) = self.station.next_event() {
            self.show(event);
        }
        Ok(())
    }

    fn hear(&mut self, done: AdminDone, election: &mut Election) -> Result<(), Error> {
        match done {
            AdminDone::Watch { changes, .. } => {
                for change in &changes {
                    self.view.apply(change);
                    let (name, item) = key_and_item(change);
                    election.on_change(name, item);
                }
                if !self.has_heard {
                    // The first record needs the address that routes to the cluster.
                    self.refresh_at = Mono(0);
                }
                self.has_heard = true;
                self.read_keyring();
            }
            AdminDone::Meta { ticket, result } => {
                let is_renewal = self.renewals.remove(&ticket);
                match result {
                    Ok(reply) => {
                        election.on_reply(self.station.mono(), Ticket(ticket.0), &reply);
                        self.readings.hear(&mut self.station, ticket, reply);
                    }
                    // For good: its key is gone, or the metadata was rebuilt. Only a new start can help.
                    Err(source) if is_renewal && is_refusal(&source) => {
                        return Err(Error::Admin { what: "stay in the cluster".to_owned(), source });
                    }
                    Err(_) => {}
                }
            }
            AdminDone::Opened { .. } => {}
        }
        Ok(())
    }

    /// In a cluster with keys a leader needs the cluster's secret, to check who calls with it.
    fn read_keyring(&mut self) {
        let secrets =
            self.station.client().cluster().and_then(|cluster| self.setup.key.node_secrets(cluster));
        let mut keyring = Keyring::of(secrets.as_ref());
        if secrets.is_some() {
            keyring.accepted = self.view.access.secrets().chain(keyring.accepted).collect();
            keyring.policy = self.view.access.policy.map_or(keyring.policy, |(policy, _)| policy);
            keyring.is_complete = true;
        }
        let may_lead =
            secrets.is_some() || self.view.access.policy.is_none() && !self.station.client().is_restricted();
        if self.keyring.as_deref() != may_lead.then_some(&keyring) {
            self.keyring = may_lead.then(|| Arc::new(keyring));
        }
    }

    /// Reads what no watch tells.
    fn refresh(&mut self) {
        let now = self.station.mono();
        if now < self.refresh_at {
            return;
        }
        self.refresh_at = now.plus_ms(RENEW_MS);

        if let Some(http) = &mut self.parts.metrics.running {
            self.station.with(|_, env| http.on_tick(env));
        }
        if !self.has_heard {
            return;
        }
        self.read_keyring();
        self.routed_ip = self.station.client().connected_to().and_then(source_for).or(self.routed_ip);

        // A service has to know the date before it can take over a store.
        let may_lead_store = self.keyring.is_some() && self.view.volumes(Kind::Store).next().is_some();
        if !self.leading.is_empty() || may_lead_store {
            let is_urgent = !self.leading.is_empty() || self.readings.date.is_none();
            self.readings.refresh(&mut self.station, now, if is_urgent { SPACE_MS } else { DATE_MS });
        }
    }

    /// The address of this host that routes to the cluster, in place of one that stands for all.
    fn reachable(&self, bound: Option<IpAddr>) -> Option<IpAddr> {
        bound.filter(|ip| !ip.is_unspecified()).or(self.routed_ip)
    }

    /// What this service knows of itself. The election adds its own failures.
    fn record(&self) -> Record {
        let nfs = self.parts.nfs.running.as_ref().map(|it| it.address);
        let s3 = self.parts.s3.running.as_ref();
        let service = Service {
            host: self.host.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            nfs: nfs.and_then(|at| Some(SocketAddr::new(self.reachable(Some(at.ip()))?, at.port()))),
            may_lead: self.keyring.is_some(),
            failures: BTreeMap::new(),
            address_failure: None,
        };
        let details = Details {
            formats: Formats { files: files::FORMAT, s3: s3::FORMAT },
            nfs_bound: nfs.map(|at| at.ip()),
            s3_bound: s3.map(|it| it.ip),
            candidate_for: None,
            ports: self.parts.ports(),
            part_failures: self.parts.failures(),
            clock_waits: self.clock_waits(),
        };
        let s3 = s3.map(|it| it.record(self.reachable(Some(it.ip)))).unwrap_or_default();
        Record { service, s3: Some(s3), details: Some(details) }
    }

    fn clock_waits(&self) -> BTreeMap<ImageId, String> {
        let mut waits = BTreeMap::new();
        for (image, leader) in &self.leading {
            let board = locked(&leader.board);
            let is_store = Kind::of(&leader.admission.image) == Some(Kind::Store);
            if is_store && board.figures.is_some() && !board.terms.may_expire {
                waits.insert(*image, "the wall clock differs from the cluster's date".to_owned());
            }
        }
        waits
    }

    fn options(&self, image: ImageId) -> FsOptions {
        self.view.layers().options.get(&image).map(|it| it.fs.clone()).unwrap_or_default()
    }

    fn volumes(&self) -> Volumes {
        let is_able = self.keyring.is_some() && self.routed_ip.is_some();
        let ready = self.view.image_records().values().filter(|it| it.state() == ImageState::Ready);
        let volume = |image: &Image| {
            let kind = Kind::of(&image.name)?;
            let has_date = kind != Kind::Store || self.readings.date.is_some();
            let can_lead = is_able && has_date && self.view.pools().contains_key(&image.pool);
            Some((image.id, Volume { kind, options: self.options(image.id), can_lead }))
        };
        ready.filter_map(volume).collect()
    }

    fn follow_stores(&mut self, volumes: &Volumes) {
        let stores = volumes.iter().filter(|(_, volume)| volume.kind == Kind::Store);
        let stores = stores.map(|(image, volume)| (*image, volume.options.clone())).collect();
        let reserved = ReservedPorts::new(self.view.nodes().values(), self.parts.ports());
        self.parts.follow_stores(&stores, &reserved, &self.setup);
    }

    fn limits(&self, image: &Image, options: &FsOptions) -> Limits {
        let (full, pool) = (self.view.full(), self.view.pools().get(&image.pool));
        let mut pgs = self.view.pgs_of_pool(image.pool);
        let is_pool_full =
            !full.is_empty() && pgs.any(|(_, pg)| pg.record.acting.iter().any(|slice| full.contains(slice)));
        let slices = self.readings.reports.0.values().flat_map(|stats| &stats.slices);
        let slices = slices.filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)));
        let pool_free_bytes = pool.and_then(|pool| meta::space::available(&self.view, pool, slices));
        Limits { bytes: options.quota_bytes, files: options.quota_files, pool_free_bytes, is_pool_full }
    }

    /// What the leader of a volume has to know. The board allows no migration until `update_leaders` has seen it.
    fn leader_config(&self, volume: ImageId) -> Option<(Admission, Board)> {
        let image = self.view.image_records().get(&volume)?;
        let pool = self.view.pools().get(&image.pool)?.name.clone();
        let admission = Admission { keyring: self.keyring.clone()?, pool, image: image.name.clone() };

        let options = self.options(volume);
        let date = if Kind::of(&image.name)? == Kind::Store { Some(self.readings.date?) } else { None };
        let terms = s3_protocol::make!(s3::StoreConfig {
            limits: self.limits(image, &options),
            keep_deleted_ms: options.keep_deleted_s.unwrap_or(records::KEEP_DELETED_S).saturating_mul(1000),
            may_expire: date.is_some_and(|it| it.is_sure),
            running: date.and_then(|it| it.running),
        });
        let cache_bytes = self.cache_budget_bytes / self.leading.len().max(1) as u64;
        Some((admission, Board { terms, cache_bytes, date: date.map(|it| it.at), ..Board::default() }))
    }

    fn reap_leaders(&mut self, now: Mono, election: &mut Election) {
        for (image, leader) in std::mem::take(&mut self.leading) {
            if !leader.thread.is_finished() {
                self.leading.insert(image, leader);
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
        let configs = Vec::from_iter(self.leading.keys().map(|image| self.leader_config(*image)));
        for ((image, leader), config) in self.leading.iter_mut().zip(configs) {
            let Some((admission, latest)) = config else { continue };
            let mut board = locked(&leader.board);
            board.terms = latest.terms;
            board.date = latest.date;
            board.cache_bytes = latest.cache_bytes;
            board.format = election.format(*image);
            board.is_unpublished = !election.has_leader(*image);

            if admission != leader.admission {
                board.admission = Some(admission.clone());
                leader.admission = admission;
            }
        }
    }

    fn page(&self) -> Result<String, prometheus::Error> {
        let counts = self.parts.nfs.running.as_ref().map(|it| locked(&it.counts));
        let s3 = self.parts.s3.running.as_ref();
        let name = |image| self.view.image_records().get(&image).map(|it| admin::files::own_name(&it.name));
        let of = |kind| {
            let own = self.leading.iter().filter(|(_, it)| Kind::of(&it.admission.image) == Some(kind));
            own.filter_map(|(image, it)| name(*image).zip(locked(&it.board).figures)).collect()
        };
        let shown = Shown {
            file_systems: of(Kind::FileSystem),
            stores: of(Kind::Store),
            ports: s3
                .into_iter()
                .flat_map(Answering::figures)
                .filter_map(|(image, it)| Some((name(image)?, it)))
                .collect(),
            nfs: counts.as_deref(),
            s3_connections: s3.map(|it| it.connections() as u64),
            certificate_expires_s: s3.and_then(|it| it.tls.as_ref()?.expires_s()),
        };
        shown.page()
    }

    fn show(&mut self, event: Event) {
        let page = matches!(event, Event::Bytes { .. }).then(|| self.page());
        let Some(http) = &mut self.parts.metrics.running else { return };
        self.station.with(|_, env| match (event, page) {
            (Event::Accepted { conn, .. }, _) => http.accept(env, conn),
            (Event::Closed { conn, .. }, _) => drop(http.closed(conn)),
            (Event::Bytes { conn, bytes }, Some(page)) => match http.bytes(env, conn, bytes.as_slice()) {
                Some(Wanted::Metrics) => match page {
                    Ok(page) => {
                        http.answer(env, conn, 200, "text/plain; version=0.0.4; charset=utf-8", &page)
                    }
                    Err(why) => http.answer(env, conn, 500, "text/plain", &why.to_string()),
                },
                Some(Wanted::Health) => http.answer(env, conn, 200, "text/plain", wire::pages::HEALTHY.1),
                Some(_) => http.answer(env, conn, 404, "text/plain", "nodes have this page\n"),
                None => {}
            },
            _ => {}
        });
    }

    /// Gives everything to the others. Clients' connections end when the address is elsewhere, so that they find it there.
    fn leave(mut self, election: &mut Election) -> Result<(), Error> {
        self.parts.close_api();
        election.leave(self.station.mono(), &mut self);
        while !election.has_left(self.station.mono()) {
            self.poll(election)?;
        }

        let result = self.parts.close_gateways();
        self.address.remove();
        for leader in self.leading.into_values() {
            drop(leader.thread.join());
        }
        result.and(self.parts.drain())
    }
}

impl Host for Supervisor {
    fn send(&mut self, request: MetaRequest) -> Ticket {
        let is_renewal = matches!(request, MetaRequest::LeaseKeep { .. });
        let ticket = self.station.with(|client, env| client.meta(env, request));
        if is_renewal {
            self.renewals.insert(ticket);
        }
        Ticket(ticket.0)
    }

    fn start_leader(&mut self, image: ImageId) -> Result<(), String> {
        let (admission, board) = self.leader_config(image).ok_or("its records are incomplete")?;
        let ip = self.reachable(self.listen.map(|at| at.ip())).ok_or("no address routes to the cluster")?;
        // The reactor would listen at an address that this host does not have, and no gateway could reach the leader.
        UdpSocket::bind((ip, 0)).map_err(|error| format!("cannot listen at {ip}: {error}"))?;

        let kind = Kind::of(&admission.image);
        let listen = (self.listen.unwrap_or((ip, 0).into()), ip);
        let plan = Plan { setup: self.setup.clone(), image, admission, host: self.host.clone(), listen };

        // A gateway that starts later reaches this leader over the network, as those of other hosts do.
        let started = if kind == Some(Kind::Store) {
            let nears = self.parts.s3.running.iter().flat_map(|it| it.nears.clone());
            Leading::start::<s3::Leader>(plan, board, nears.collect())
        } else {
            let nears = self.parts.nfs.running.iter().map(|it| it.near.clone());
            Leading::start::<files::Leader>(plan, board, nears.collect())
        };
        self.leading.insert(image, started.map_err(|error| error.to_string())?);
        Ok(())
    }

    fn stop_leader(&mut self, image: ImageId) {
        if let Some(leader) = self.leading.get(&image) {
            leader.stop.ask();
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
