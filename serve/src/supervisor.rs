//! The thread that follows the metadata: it says that this service runs, starts and stops leaders, and takes the service address.
//!
//! Whatever has no holder is tried by all services, the least busy first. The metadata decides who gets it.

use crate::address::Address;
use crate::answering::Answering;
use crate::exporting::Exporting;
use crate::front::Admission;
use crate::leading::{Board, LEADS_MAX, Leading, Plan};
use crate::metrics::Shown;
use crate::readings::Readings;
use crate::{Settings, failed, locked};
use admin::Error;
use admin::cluster::Contact;
use admin::context::Context;
use admin::system::notify::{self, Notifier};
use client::{AdminDone, AdminError, AdminTicket};
use control::{Http, Wanted};
use files::Limits;
use gateway::{Setup, Station};
use meta::view::View;
use placement::files::{self as records, FsOptions, Kind, Network, Service, ServiceRecord};
use placement::{Image, ImageState, access, key, layers};
use reactor::{Event, Framing, Mono, Token};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use wire::access::Keyring;
use wire::control::{Compare, MetaRequest, Write};
use wire::subscription::key_and_item;
use wire::{ImageId, Revision, Status};

/// The lease of the service's records, and how often it is renewed, in milliseconds.
const LEASE_MS: u64 = 2_000;
const RENEW_MS: u64 = 300;
/// The time between two looks, unless the metadata changes.
const LOOK_MS: u64 = 100;
/// How long a service waits for each one that is less busy.
const RANK_MS: u64 = 200;
/// The pause after a failure to lead.
const AGAIN_MS: u64 = 2_000;
/// How often the pools' space is read.
const SPACE_MS: u64 = 3_000;
/// How often a service that leads nothing reads the date.
const DATE_MS: u64 = 60_000;
/// How often the certificate's files are read.
const RELOAD_MS: u64 = 2_000;
/// How long a service that stops waits for another to take its address.
const HAND_OVER_MS: u64 = 500;
/// How often a new holder announces the address.
const ANNOUNCEMENTS: u32 = 5;

struct Supervisor {
    station: Station,
    setup: Setup,
    listen: Option<SocketAddr>,
    view: View,
    /// The records of holds, services and the address, as text.
    records: BTreeMap<String, String>,
    has_heard: bool,
    own: Service,
    /// `None` while it may not lead.
    keyring: Option<Arc<Keyring>>,
    readings: Readings,
    exporting: Option<Exporting>,
    answering: Option<Answering>,
    api: Option<api::Server>,
    leading: BTreeMap<ImageId, Leading>,
    /// When each volume without a holder is tried.
    due: BTreeMap<ImageId, Mono>,
    renewals: BTreeMap<AdminTicket, Mono>,
    lease_until: Mono,
    renew_at: Mono,
    reload_at: Mono,
    /// The service address while this host has it, and how often it is still to be announced.
    address: Option<(Address, u32)>,
    claim_at: Mono,
    is_leaving: bool,
    http: Http,
}

pub(crate) fn run(
    setup: Setup,
    contact: &Contact,
    settings: &Settings,
    context: &dyn Context,
) -> Result<(), Error> {
    let stop = context.stop()?;
    let token = settings
        .metrics
        .and(settings.metrics_token_file.as_deref())
        .map(admin::scrape::read_token)
        .transpose()?;
    let mut station = Station::start(&setup).map_err(failed)?;
    if let Some(at) = settings.metrics {
        let bound = station.with(|_, env| env.listen(at, Framing::Raw, Token(0)));
        bound.map_err(|error| Error::refused(format!("listen at {at}"), error.to_string()))?;
    }
    let watched = [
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
    station.with(|client, env| client.watch(env, watched.map(str::to_owned).to_vec()));
    let answering = settings.s3.map(|ip| Answering::new(ip, settings)).transpose()?;
    let api = settings.api.as_ref().map(|api| api::Server::start(contact, api)).transpose()?.flatten();
    let exporting =
        settings.nfs.map(|at| Exporting::start(setup.clone(), at, settings.portmap)).transpose()?;
    let (host, version) =
        (settings.host.clone().unwrap_or_else(admin::system::host_name), env!("CARGO_PKG_VERSION").into());
    let own = Service {
        host,
        version,
        nfs: None,
        may_lead: false,
        failures: BTreeMap::new(),
        address_failure: None,
    };
    let (view, records, has_heard, keyring, leading, due, renewals) = Default::default();
    let (lease_until, renew_at, reload_at, address, claim_at, is_leaving) = Default::default();
    let (listen, readings, http) = (settings.listen, Readings::new(), Http::new(token));
    let mut supervisor = Supervisor {
        station,
        setup,
        listen,
        view,
        records,
        has_heard,
        own,
        keyring,
        readings,
        exporting,
        answering,
        api,
        leading,
        due,
        renewals,
        lease_until,
        renew_at,
        reload_at,
        address,
        claim_at,
        is_leaving,
        http,
    };
    Notifier::default().serves(&[]);
    let nfs =
        supervisor.exporting.as_ref().map(|it| format!(", and NFS at {}", it.address)).unwrap_or_default();
    let api =
        supervisor.api.as_ref().map(|it| format!("\nthe API is at {}; `drystone console` logs in", it.url()));
    let mut result = context.announce(&format!("serving file systems{nfs}{}", api.unwrap_or_default()));
    while result.is_ok()
        && !stop.asked()
        && !supervisor.exporting.as_ref().is_some_and(Exporting::has_ended)
        && !supervisor.answering.as_ref().is_some_and(Answering::has_ended)
        && !supervisor.api.as_ref().is_some_and(api::Server::has_ended)
    {
        result = supervisor.turn();
    }
    notify::stopping();
    result.and(supervisor.leave())
}

fn is_refusal(error: &AdminError) -> bool {
    error.denial().is_some()
        || matches!(error, AdminError::Refused { status: Status::OtherGroup | Status::WrongCluster, .. })
}

impl Supervisor {
    fn ask(&mut self, request: MetaRequest) -> AdminTicket {
        self.station.with(|client, env| client.meta(env, request))
    }

    fn session(&self) -> wire::SessionId {
        self.station.client().session()
    }

    fn turn(&mut self) -> Result<(), Error> {
        self.station.poll(Duration::from_millis(LOOK_MS)).map_err(failed)?;
        let now = self.station.mono();
        while let Some(done) = self.station.next_admin() {
            self.hear(done)?;
        }
        while let Some(event) = self.station.next_event() {
            self.show(event);
        }
        let is_due = now >= self.renew_at;
        if is_due {
            self.renew(now);
        }
        if self.has_heard {
            let stores = self.stores();
            self.answering.iter_mut().try_for_each(|it| it.follow(&stores, &self.setup))?;
            self.look_at_leaders(now)?;
            self.look_at_address(now, is_due);
        }
        Ok(())
    }

    fn hear(&mut self, done: AdminDone) -> Result<(), Error> {
        match done {
            AdminDone::Watch { changes, .. } => {
                for change in &changes {
                    self.view.apply(change);
                    let (name, item) = key_and_item(change);
                    let is_kept = [key::HOLDS, records::SERVICES, records::ADDRESS]
                        .iter()
                        .any(|it| name.starts_with(it));
                    match item.filter(|_| is_kept) {
                        Some(item) => self.records.insert(name.to_owned(), item.value.clone()),
                        None => self.records.remove(name),
                    };
                }
                self.has_heard = true;
                self.read_keyring();
            }
            AdminDone::Meta { ticket, result } => match (self.renewals.remove(&ticket), result) {
                (Some(asked), Ok(_)) => self.lease_until = self.lease_until.max(asked.plus_ms(LEASE_MS)),
                // For good: its key is gone, or the metadata was rebuilt. Only a new start can help.
                (Some(_), Err(source)) if is_refusal(&source) => {
                    return Err(Error::Admin { what: "stay in the cluster".to_owned(), source });
                }
                (None, Ok(reply)) => self.readings.hear(&mut self.station, ticket, reply),
                _ => {}
            },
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
        self.own.may_lead = may_lead;
    }

    /// The address of this host that routes to the cluster, in place of one that stands for all.
    fn reachable(&self, bound: Option<IpAddr>) -> Option<IpAddr> {
        bound.filter(|ip| !ip.is_unspecified()).or_else(|| {
            let to = self.station.client().connected_to()?;
            let any: IpAddr =
                if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            // Nothing is sent.
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect(to).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
        })
    }

    fn renew(&mut self, now: Mono) {
        self.renew_at = now.plus_ms(RENEW_MS);
        self.station.with(|_, env| self.http.on_tick(env));
        if self.is_leaving {
            return;
        }
        let (lease, name) = (self.session().0, records::service_key(self.session()));
        let ticket = self.ask(MetaRequest::LeaseKeep { lease, ttl_ms: LEASE_MS });
        self.renewals.insert(ticket, now);
        if !self.has_heard {
            return;
        }
        self.read_keyring();
        let bound = self.exporting.as_ref().map(|it| it.address);
        self.own.nfs = bound
            .and_then(|at| Some(SocketAddr::new(self.reachable(Some(at.ip()))?, at.port())))
            .or(self.own.nfs);
        let s3 = self.answering.as_ref().map(|it| it.record(self.reachable(Some(it.ip)))).unwrap_or_default();
        let value = serde_json::to_string(&ServiceRecord::new(self.own.clone(), s3)).unwrap_or_default();
        if now < self.lease_until && self.records.get(&name) != Some(&value) {
            self.ask(MetaRequest::Txn {
                compares: Vec::new(),
                writes: vec![Write::Put { key: name, value, lease: Some(lease) }],
            });
        }
        // A service has to know the date before it can take over a store.
        if !self.leading.is_empty() || self.own.may_lead && !self.stores().is_empty() {
            let is_urgent = !self.leading.is_empty() || self.readings.date.is_none();
            self.readings.refresh(&mut self.station, now, if is_urgent { SPACE_MS } else { DATE_MS });
        }
        if now >= self.reload_at {
            self.reload_at = now.plus_ms(RELOAD_MS);
            let s3 = self.answering.as_ref().and_then(|it| Some(("S3", it.tls.as_ref()?)));
            let api = self.api.as_ref().and_then(|it| Some(("the API", it.tls()?)));
            for (whose, tls) in s3.into_iter().chain(api) {
                match tls.reload() {
                    Ok(true) => tracing::info!("{whose} has a new certificate"),
                    Ok(false) => {}
                    Err(why) => {
                        self.reload_at = now.plus_ms(5 * RELOAD_MS);
                        tracing::warn!("{whose} keeps its certificate: {why}");
                    }
                }
            }
        }
    }

    fn volumes(&self) -> impl Iterator<Item = (&Image, Kind, FsOptions)> {
        let ready = self.view.image_records().values().filter(|it| it.state() == ImageState::Ready);
        ready.filter_map(|image| {
            let (kind, options) = (Kind::of(&image.name)?, self.view.layers().options.get(&image.id));
            Some((image, kind, options.map(|it| it.fs.clone()).unwrap_or_default()))
        })
    }

    fn stores(&self) -> BTreeMap<ImageId, FsOptions> {
        self.volumes()
            .filter(|(_, kind, _)| *kind == Kind::Store)
            .map(|(image, _, options)| (image.id, options))
            .collect()
    }

    fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.records.range(prefix.to_owned()..).take_while(move |(name, _)| name.starts_with(prefix))
    }

    fn services(&self) -> impl Iterator<Item = (&String, ServiceRecord)> {
        self.with_prefix(records::SERVICES)
            .filter_map(|(name, text)| Some((name, serde_json::from_str(text).ok()?)))
    }

    /// How many services should try to lead a volume before this one.
    fn rank(&self, image: ImageId, kind: Option<Kind>) -> u64 {
        let leaders =
            self.with_prefix(key::HOLDS).filter(|(name, _)| records::parse_leader_key(name).is_some());
        let hosts: Vec<String> = leaders
            .filter_map(|(_, text)| Some(serde_json::from_str::<records::Leader>(text).ok()?.host))
            .collect();
        let load = |name: &str, service: &Service| {
            let leads = hosts.iter().filter(|host| **host == service.host).count();
            (
                service.failures.contains_key(&image),
                leads,
                wire::block_crc(format!("{image}{name}").as_bytes()).swap_bytes(),
            )
        };
        let own = load(&records::service_key(self.session()), &self.own);
        let able = self
            .services()
            .filter(|(_, it)| it.service.may_lead && (it.s3.is_some() || kind != Some(Kind::Store)));
        able.filter(|(name, it)| load(name, &it.service) < own).count() as u64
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

    /// The volumes that this service would lead.
    fn wanted(&self) -> BTreeMap<ImageId, (Admission, Board)> {
        let one = |(image, kind, options): (&Image, Kind, FsOptions)| {
            let keyring = self.keyring.clone().filter(|_| !options.stopped && !self.is_leaving)?;
            let pool = self.view.pools().get(&image.pool)?.name.clone();
            let is_elsewhere = !self.leading.contains_key(&image.id)
                && self.records.contains_key(&key::holder_alive(image.id));
            let date = if kind == Kind::Store { Some(self.readings.date?) } else { None };
            let terms = s3_protocol::make!(s3::Terms {
                limits: if is_elsewhere { Limits::default() } else { self.limits(image, &options) },
                keep_deleted_ms: options
                    .keep_deleted_s
                    .unwrap_or(records::KEEP_DELETED_S)
                    .saturating_mul(1000),
                may_expire: date.is_some_and(|it| it.is_sure),
                running: date.and_then(|it| it.running),
            });
            let format = if kind == Kind::Store { s3::FORMAT } else { files::FORMAT };
            let board = Board { terms, format, date: date.map(|it| it.at), ..Board::default() };
            Some((image.id, (Admission { keyring, pool, image: image.name.clone() }, board)))
        };
        self.volumes().filter_map(one).collect()
    }

    fn look_at_leaders(&mut self, now: Mono) -> Result<(), Error> {
        let wanted = self.wanted();
        let ended = self.leading.iter().filter(|(_, it)| it.thread.is_finished()).map(|(image, _)| *image);
        for (image, it) in
            ended.collect::<Vec<_>>().into_iter().filter_map(|image| self.leading.remove_entry(&image))
        {
            let result = it.thread.join().unwrap_or_else(|_| Err("its thread has panicked".to_owned()));
            self.due.insert(image, now.plus_ms(if result.is_ok() { LOOK_MS } else { AGAIN_MS }));
            if let Err(why) = result
                && self.own.failures.insert(image, why.clone()).is_none_or(|before| before != why)
            {
                tracing::warn!("cannot lead {}: {why}", it.admission.image);
            }
        }
        for (image, it) in &mut self.leading {
            let Some((admission, said)) = wanted.get(image) else {
                it.stop.ask();
                continue;
            };
            let mut board = locked(&it.board);
            (board.terms, board.date, board.is_unpublished) =
                (said.terms, said.date, !self.records.contains_key(&records::leader_key(*image)));
            board.format = said.format;
            if *admission != it.admission {
                (it.admission, board.admission) = (admission.clone(), Some(admission.clone()));
            }
        }
        self.own.failures.retain(|image, _| {
            wanted.contains_key(image) && !self.records.contains_key(&records::leader_key(*image))
        });
        self.due.retain(|image, _| wanted.contains_key(image));
        for (image, (admission, board)) in wanted {
            if self.leading.contains_key(&image) || self.records.contains_key(&key::holder_alive(image)) {
                self.due.retain(|other, _| *other != image || self.own.failures.contains_key(&image));
                continue;
            }
            let first = self
                .due
                .get(&image)
                .copied()
                .unwrap_or_else(|| now.plus_ms(self.rank(image, Kind::of(&admission.image)) * RANK_MS));
            self.due.insert(image, first);
            let Some(ip) = self.reachable(self.listen.map(|at| at.ip())).filter(|_| now >= first) else {
                continue;
            };
            if self.leading.len() >= LEADS_MAX {
                self.own
                    .failures
                    .insert(image, format!("it leads {LEADS_MAX} file systems and stores already"));
                continue;
            }
            let (listen, kind) = ((self.listen.unwrap_or((ip, 0).into()), ip), Kind::of(&admission.image));
            let plan =
                Plan { setup: self.setup.clone(), image, admission, host: self.own.host.clone(), listen };
            let leading = match kind {
                Some(Kind::Store) => Leading::start::<s3::Leader>(
                    plan,
                    board,
                    self.answering.iter().flat_map(|it| it.nears.clone()).collect(),
                ),
                _ => Leading::start::<files::Leader>(
                    plan,
                    board,
                    self.exporting.iter().map(|it| it.near.clone()).collect(),
                ),
            };
            self.leading.insert(image, leading?);
        }
        Ok(())
    }

    fn look_at_address(&mut self, now: Mono, is_due: bool) {
        let wanted =
            self.records.get(records::ADDRESS).and_then(|text| serde_json::from_str::<Network>(text).ok());
        let wanted = wanted.filter(|_| self.exporting.is_some() || self.answering.is_some());
        let (session, holder) = (self.session(), self.records.get(records::ADDRESS_HOLDER));
        let value = serde_json::to_string(&session).unwrap_or_default();
        let (is_free, is_own) = (holder.is_none(), holder == Some(&value) && now < self.lease_until);
        if self.is_leaving
            || !is_due && is_own == self.address.is_some() && !(is_free && now >= self.claim_at)
        {
            return;
        }
        if let Some((old, _)) =
            self.address.take_if(|(old, _)| !is_own || wanted.is_none_or(|it| it.address != old.ip))
        {
            old.remove();
            tracing::info!("no longer at the service address {}", old.ip);
        }
        let (key, lease) = (records::ADDRESS_HOLDER.to_owned(), session.0);
        let result = match wanted {
            Some(wanted) if is_own => {
                self.keep_address(wanted).inspect_err(|_| self.claim_at = now.plus_ms(5 * AGAIN_MS))
            }
            Some(wanted) if is_free && now >= self.claim_at && now < self.lease_until => {
                self.claim_at = now.plus_ms(RENEW_MS);
                Address::place(wanted).map(|_| {
                    let compares = vec![Compare::ModRevision { key: key.clone(), revision: Revision(0) }];
                    self.ask(MetaRequest::Txn {
                        compares,
                        writes: vec![Write::Put { key, value, lease: Some(lease) }],
                    });
                })
            }
            Some(_) if is_free => return,
            _ => Ok(()),
        };
        if is_own && (wanted.is_none() || result.is_err()) {
            self.release_address();
        }
        self.own.address_failure = result.err().map(|error| error.to_string());
    }

    fn keep_address(&mut self, wanted: Network) -> std::io::Result<()> {
        let (address, left) =
            self.address.map_or_else(|| Address::place(wanted).map(|it| (it, ANNOUNCEMENTS)), Ok)?;
        address.keep()?;
        if self.address.replace((address, left.saturating_sub(1))).is_none() {
            tracing::info!("at the service address {}", address.ip);
        }
        if left > 0 { address.announce() } else { Ok(()) }
    }

    fn release_address(&mut self) {
        let (key, lease) = (records::ADDRESS_HOLDER.to_owned(), self.session().0);
        self.ask(MetaRequest::Txn {
            compares: vec![Compare::Bound { key: key.clone(), lease }],
            writes: vec![Write::Delete { key }],
        });
    }

    fn page(&self) -> Result<String, prometheus::Error> {
        let (counts, s3) = (self.exporting.as_ref().map(|it| locked(&it.counts)), self.answering.as_ref());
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
        self.station.with(|_, env| match (event, page) {
            (Event::Accepted { conn, .. }, _) => self.http.accept(env, conn),
            (Event::Closed { conn, .. }, _) => drop(self.http.closed(conn)),
            (Event::Bytes { conn, bytes }, Some(page)) => {
                match self.http.bytes(env, conn, bytes.as_slice()) {
                    Some(Wanted::Metrics) => match page {
                        Ok(page) => self.http.answer(
                            env,
                            conn,
                            200,
                            "text/plain; version=0.0.4; charset=utf-8",
                            &page,
                        ),
                        Err(why) => self.http.answer(env, conn, 500, "text/plain", &why.to_string()),
                    },
                    Some(Wanted::Health) => {
                        self.http.answer(env, conn, 200, "text/plain", wire::pages::HEALTHY.1)
                    }
                    Some(_) => self.http.answer(env, conn, 404, "text/plain", "nodes have this page\n"),
                    None => {}
                }
            }
            _ => {}
        });
    }

    /// Gives everything to the others. Clients' connections end when the address is elsewhere, so that they find it there.
    fn leave(mut self) -> Result<(), Error> {
        self.is_leaving = true;
        let api = self.api.take().map(api::Server::stop);
        let name = records::service_key(self.session());
        self.ask(MetaRequest::Txn {
            compares: Vec::new(),
            writes: vec![Write::Delete { key: name.clone() }],
        });
        self.release_address();
        self.leading.values().for_each(|it| it.stop.ask());
        let (own, end) = (serde_json::to_string(&self.session())?, self.station.mono().plus_ms(HAND_OVER_MS));
        while self.station.mono() < end {
            let has_heir = self
                .services()
                .any(|(_, it)| it.service.nfs.is_some() || it.s3.is_some_and(|s3| s3.address.is_some()));
            let is_taken = self.records.get(records::ADDRESS_HOLDER).is_some_and(|holder| *holder != own);
            if !self.records.contains_key(&name) && (self.address.is_none() || !has_heir || is_taken) {
                break;
            }
            self.turn()?;
        }
        let draining = self.answering.take().map(Answering::stop).unwrap_or_default();
        let result = self.exporting.take().map_or(Ok(()), Exporting::stop);
        self.address.iter().for_each(|(address, _)| address.remove());
        self.leading.into_values().for_each(|it| drop(it.thread.join()));
        let end_of = |thread: JoinHandle<_>| {
            thread.join().unwrap_or_else(|_| Err(failed("a thread of S3 or the API has panicked")))
        };
        draining.into_iter().chain(api).map(end_of).fold(result, Result::and)
    }
}
