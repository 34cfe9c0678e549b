//! The S3 part of a service: the stores that it answers for, their ports, and the workers that serve those.

use crate::leader_thread::LocalGateway;
use crate::parts::PartThread;
use crate::s3_meter::Meter;
use crate::s3_ports::{NewListener, PortRules, Ports};
use crate::s3_routes::{PortTarget, RouteTable, Shutdown, StoreContext};
use crate::s3_worker::{PortContext, S3Worker, WorkerCommand, WorkerHandle, total_connections};
use crate::{Settings, access_log, client_error};
use admin_cluster::Error;
use admin_cluster::files::strip_volume_prefix;
use meta::problems::why_leaderless;
use meta::s3_endpoint::{Claimant, DomainOwners, EndpointSettings};
use meta::services::{LISTED_MASTER_KEYS_MAX, S3Ports};
use meta::view::View;
use placement::files::{Kind, PolicyDialect, S3Service};
use placement::{Image, ImageState};
use rustix::process::{Resource, getrlimit};
use s3_crypto::MasterKeyFile;
use s3_gateway::StoreProtocol;
use s3_http::{EndpointConfig, SpaceLimit, StoreCondition, TrustedProxies};
use s3_protocol::KeyId;
use serve_election::is_pool_full;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use support_http::{ConnectionTable, Tls};
use tokio::sync::watch;
use volume_client::ClientConfig;
use wire::ImageId;

/// The memory for objects' data, for all workers together.
pub const BUFFER_BYTES: usize = 384 << 20;
pub const DEFAULT_WORKERS_MAX: usize = 8;
const WORKERS_MAX: usize = 64;
/// How many connections to one store may have a request in flight, if the process has enough file descriptors.
const REQUESTS_MAX: usize = 10_000;
/// For this many file descriptors that S3 takes, it leaves one to the rest of the service: nodes, leaders, NFS and the API.
const DESCRIPTORS_PER_RESERVED: usize = 3;
/// The kernel lowers it to `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = REQUESTS_MAX as i32;

/// What the metadata says of how a store is reached.
#[derive(Clone, PartialEq, Eq)]
struct StoreSpec {
    name: String,
    port: Option<u16>,
    domains: Vec<String>,
    policy_dialect: PolicyDialect,
}

/// All that the routes and ports follow from.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct ServedStores {
    endpoint: EndpointSettings,
    /// The stores that can be reached on some port.
    stores: BTreeMap<ImageId, StoreSpec>,
}

impl ServedStores {
    /// A stopped store is among them, so that its clients wait, and so is a closed one, so that its clients are told.
    pub(crate) fn of(view: &View) -> Self {
        let endpoint = view.files.s3_endpoint.clone();

        let mut stores = BTreeMap::new();
        for (image, options) in view.volumes(Kind::Store) {
            if image.state() == ImageState::Ready && endpoint.port_of(&options).is_some() {
                let spec = StoreSpec {
                    name: strip_volume_prefix(&image.name).to_owned(),
                    port: options.port,
                    domains: options.domains,
                    policy_dialect: options.policy_dialect.unwrap_or_default(),
                };
                stores.insert(image.id, spec);
            }
        }
        Self { endpoint, stores }
    }

    fn ports(&self) -> BTreeMap<PortTarget, u16> {
        let own =
            self.stores.iter().filter_map(|(image, spec)| Some((PortTarget::Store(*image), spec.port?)));
        own.chain(self.endpoint.port.map(|port| (PortTarget::Shared, port))).collect()
    }

    fn domain_owners(&self) -> DomainOwners {
        let stores = self.stores.iter();
        let claimants =
            stores.map(|(image, spec)| Claimant { store: *image, name: &spec.name, domains: &spec.domains });
        DomainOwners::new(&self.endpoint, claimants)
    }
}

/// Dropping it ends the tasks that follow the store.
struct ServedStore {
    context: Arc<StoreContext>,
    _shutdown: watch::Sender<()>,
}

pub(crate) struct S3Server {
    pub ip: IpAddr,
    pub config: EndpointConfig,
    access_log_path: Option<PathBuf>,
    access_log_thread: Option<PartThread>,
    /// The gateway of each worker.
    pub gateways: Vec<LocalGateway<StoreProtocol>>,
    served: ServedStores,
    stores: BTreeMap<ImageId, ServedStore>,
    ports: Ports,
    /// The service has lost its lease.
    is_cut_off: Arc<AtomicBool>,
    /// The connections of all ports, from the first port on.
    table: Option<ConnectionTable>,
    worker_count: usize,
    workers: Vec<WorkerHandle>,
    threads: Vec<PartThread>,
}

pub(crate) fn load_tls(settings: &Settings) -> Result<Option<Tls>, Error> {
    let loaded = match (&settings.s3_cert, &settings.s3_key) {
        (None, None) => Ok(None),
        (Some(cert), Some(key)) => Tls::load(cert, key).map(Some).map_err(|why| why.to_string()),
        _ => Err("it needs both a certificate and its key".to_owned()),
    };
    loaded.map_err(|why| Error::refused("answer S3 with TLS", why))
}

/// Sizes the table by the process's limit on open files, and warns if that is too low.
fn new_connection_table() -> ConnectionTable {
    let wanted = ConnectionTable::descriptors_for(REQUESTS_MAX);
    let needed = wanted + wanted.div_ceil(DESCRIPTORS_PER_RESERVED);
    let limit = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize);
    if limit >= needed {
        return ConnectionTable::new(REQUESTS_MAX);
    }

    let reserved = limit.div_ceil(DESCRIPTORS_PER_RESERVED + 1);
    let requests_max = ConnectionTable::requests_for(limit - reserved);
    tracing::warn!(
        "S3 serves {requests_max} connections at once instead of {REQUESTS_MAX}, because this process may open only {limit} files: \
         raise the hard limit to {needed} (LimitNOFILE= in a unit, or `ulimit -n`)"
    );
    ConnectionTable::new(requests_max)
}

impl S3Server {
    /// The workers start only with the first port.
    pub(crate) fn new(ip: IpAddr, settings: &Settings) -> Result<Self, Error> {
        let tls = load_tls(settings)?;
        let (access_log, access_log_thread) =
            settings.s3_access_log.as_deref().map(access_log::start).transpose()?.unzip();
        let master_keys = MasterKeyFile::new(settings.s3_master_key.clone());
        // Objects that are not encrypted are served without it, and `check_files` reports the error.
        let _ = master_keys.reload();

        let trusted_proxies =
            settings.s3_trusted_proxies.as_deref().map(|networks| TrustedProxies(networks.into()));

        // Where the number of cores is unknown, one worker is safe.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let worker_count = settings.s3_threads.unwrap_or(cores.min(DEFAULT_WORKERS_MAX));

        Ok(Self {
            ip,
            config: EndpointConfig {
                tls,
                master_keys,
                access_log,
                trusted_proxies,
                policy_dialect: Default::default(),
                condition: Default::default(),
            },
            access_log_path: settings.s3_access_log.clone(),
            access_log_thread,
            gateways: Vec::new(),
            served: ServedStores::default(),
            stores: BTreeMap::new(),
            ports: Ports::new(ip, LISTEN_BACKLOG),
            is_cut_off: Arc::default(),
            table: None,
            worker_count: worker_count.clamp(1, WORKERS_MAX),
            workers: Vec::new(),
            threads: Vec::new(),
        })
    }

    /// Reads the master keys again, and says what is wrong with them or with the access log. S3 continues in either case.
    pub(crate) fn check_files(&self) -> Result<(), String> {
        let mut failures = Vec::from_iter(
            self.config.master_keys.reload().err().map(|why| format!("cannot load its master key: {why}")),
        );

        let keys = self.config.master_keys.keys();
        failures.extend(
            self.stores.values().find_map(|store| store.context.needed_master_key.check(&keys).err()),
        );

        if let Some(path) = &self.access_log_path
            && let Err(why) = access_log::open(path)
        {
            failures.push(format!("cannot write the access log {}: {why}", path.display()));
        }

        if failures.is_empty() { Ok(()) } else { Err(failures.join("; it ")) }
    }

    /// The master keys for the service's record.
    pub(crate) fn master_key_ids(&self) -> Option<Vec<String>> {
        let keys = self.config.master_keys.keys();
        let is_listable = keys.ids().count() <= LISTED_MASTER_KEYS_MAX;
        is_listable.then(|| keys.ids().map(|id| id.to_string()).collect())
    }

    /// Tells the endpoints what the metadata says of their stores.
    pub(crate) fn update_conditions(&self, view: &View) {
        let keys = self.config.master_keys.keys();

        for (store, ServedStore { context, .. }) in &self.stores {
            // If no gateway has the key, they all continue serving the objects that need none.
            let is_elsewhere = |id: &KeyId| {
                let gateways = view.files.records.values().filter(|record| record.serves_store(*store));
                gateways.filter_map(|record| record.master_keys()).any(|ids| ids.contains(&id.to_string()))
            };

            let is_stopped = view.layers().options.get(store).is_some_and(|options| options.fs.stopped);
            context.config.condition.set(StoreCondition {
                space_limit: view.image_records().get(store).and_then(|image| space_limit_met(view, image)),
                missing_master_key: context.needed_master_key.missing_in(&keys).filter(is_elsewhere),
                is_down: is_stopped || why_leaderless(view, *store).is_some(),
            });
        }
    }

    fn start_worker(&mut self, setup: ClientConfig) -> Result<(), Error> {
        let (worker, handle) = S3Worker::new(self.config.tls.clone(), self.is_cut_off.clone());
        self.workers.push(handle);

        let buffer_bytes = BUFFER_BYTES / self.worker_count;
        let (ready_sender, ready) = mpsc::channel();
        let thread =
            support_os::process::spawn_thread("s3", move || worker.run(&setup, buffer_bytes, &ready_sender))?;
        self.threads.push(thread);

        let gateway = ready.recv().map_err(|_| client_error("its thread has ended"))?;
        self.gateways.push(gateway);
        Ok(())
    }

    pub(crate) fn set_cut_off(&self, is_cut_off: bool) {
        self.is_cut_off.store(is_cut_off, Relaxed);
    }

    /// Changes the routes and the ports, so that exactly these stores are served.
    pub(crate) fn reconcile(
        &mut self,
        served: ServedStores,
        rules: &PortRules,
        meter: &mut Meter,
        setup: &ClientConfig,
    ) -> Result<(), Error> {
        let ports = served.ports();
        while !ports.is_empty() && self.threads.len() < self.worker_count {
            self.start_worker(setup.clone())?;
        }

        // A worker has the routes before it gets the first connection of a new port.
        if served != self.served {
            self.served = served;
            self.update_routes(meter);
        }

        for NewListener { target, listener, shutdown } in self.ports.reconcile(&ports, rules) {
            let Some(acceptor) = self.workers.first() else { break };
            acceptor.send(WorkerCommand::Accept {
                port: PortContext { target, shutdown },
                listener,
                table: self.table.get_or_insert_with(new_connection_table).clone(),
                workers: self.workers.clone(),
            });
        }
        Ok(())
    }

    fn update_routes(&mut self, meter: &mut Meter) {
        let mut earlier = std::mem::take(&mut self.stores);
        for (&image, spec) in &self.served.stores {
            let mut domains = spec.domains.clone();
            domains.extend(self.served.endpoint.host_of(image, &spec.name));

            let unchanged = earlier.remove(&image).filter(|ServedStore { context, .. }| {
                context.domains == domains && context.config.policy_dialect == spec.policy_dialect
            });
            let store =
                unchanged.unwrap_or_else(|| self.new_store(image, domains, spec.policy_dialect, meter));
            self.stores.insert(image, store);
        }

        let stores = self.stores.iter().map(|(image, store)| (*image, store.context.clone())).collect();
        let table = Arc::new(RouteTable { stores, owners: self.served.domain_owners() });
        for worker in &self.workers {
            worker.send(WorkerCommand::Route(table.clone()));
        }
    }

    fn new_store(
        &self,
        image: ImageId,
        domains: Vec<String>,
        policy_dialect: PolicyDialect,
        meter: &mut Meter,
    ) -> ServedStore {
        let (sender, shutdown) = Shutdown::new();
        let context = Arc::new(StoreContext {
            image,
            domains,
            config: EndpointConfig { policy_dialect, condition: Default::default(), ..self.config.clone() },
            needed_master_key: Default::default(),
            doubtful_policies: Default::default(),
            counts: meter.counters(image),
            shutdown,
        });

        if let Some(worker) = self.workers.first() {
            worker.send(WorkerCommand::Follow(context.clone()));
        }
        ServedStore { context, _shutdown: sender }
    }

    /// The S3 part of the service's record. `address` is where clients reach the service.
    pub(crate) fn record(&self, address: Option<IpAddr>) -> S3Service {
        let mut record = S3Service { address, is_tls: self.config.tls.is_some(), ..S3Service::default() };
        for (target, _) in self.ports.open() {
            if let PortTarget::Store(store) = target {
                record.stores.push(store);
            }
        }

        for (target, failure) in &self.ports.failures {
            if let PortTarget::Store(store) = target {
                record.failures.insert(*store, failure.text.clone());
                record.failure_codes.insert(*store, failure.code);
            }
        }
        record
    }

    /// The ports for the service's record.
    pub(crate) fn port_details(&self) -> S3Ports {
        let own = self.ports.open().filter(|(target, _)| *target != PortTarget::Shared);
        let failure = self.ports.failures.get(&PortTarget::Shared);
        S3Ports {
            own: own.map(|(_, number)| number).collect(),
            shared: self.served.endpoint.port,
            shared_failure: failure.map(|failure| failure.text.clone()),
            is_shared_in_use: failure.is_some_and(|failure| failure.code.is_in_use),
        }
    }

    /// For each store, a bucket whose policy may take a proxy's address for the client's.
    pub(crate) fn source_ip_buckets(&self) -> BTreeMap<ImageId, String> {
        let stores = self.stores.iter();
        stores
            .filter_map(|(image, store)| Some((*image, store.context.doubtful_policies.source_ip.first()?)))
            .collect()
    }

    /// For each store, a bucket whose policy repeats a key.
    pub(crate) fn repeated_key_buckets(&self) -> BTreeMap<ImageId, String> {
        let stores = self.stores.iter();
        stores
            .filter_map(|(image, store)| {
                Some((*image, store.context.doubtful_policies.repeated_key.first()?))
            })
            .collect()
    }

    pub(crate) fn connections(&self) -> usize {
        total_connections(&self.workers)
    }

    pub(crate) fn stats_by_store(&self) -> impl Iterator<Item = (ImageId, s3_http::EndpointStats)> {
        self.stores.iter().map(|(image, store)| (*image, store.context.counts.snapshot()))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.threads.iter().any(PartThread::is_finished)
    }

    /// Closes the ports. The threads end when the requests in flight have.
    pub(crate) fn stop(mut self) -> Vec<PartThread> {
        self.ports.close_all();
        for worker in &self.workers {
            worker.send(WorkerCommand::Stop);
        }
        self.threads.extend(self.access_log_thread);
        self.threads
    }
}

/// The limit that keeps a store from taking more data, if there is one.
fn space_limit_met(view: &View, image: &Image) -> Option<SpaceLimit> {
    let full = view.full();
    if is_pool_full(view, image.pool, &full) {
        Some(SpaceLimit::Pool)
    } else if image.names_pool.is_some_and(|pool| is_pool_full(view, pool, &full)) {
        Some(SpaceLimit::NamesPool)
    } else {
        view.files.is_over_quota(image.id).then_some(SpaceLimit::Quota)
    }
}
