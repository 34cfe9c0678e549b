//! The S3 part of a service: a port for each store, and the workers that serve those ports.

use crate::leader_thread::LocalGateway;
use crate::parts::PartThread;
use crate::s3_worker::{PortContext, S3Worker, WorkerCommand, WorkerHandle, total_connections};
use crate::{Settings, access_log, client_error, space};
use admin::Error;
use admin::files::ReservedPorts;
use collections::SortedMap;
use meta::services::LISTED_MASTER_KEYS_MAX;
use meta::view::View;
use placement::compat;
use placement::files::{FsOptions, ListenFailure, S3Service};
use rustix::process::{Resource, getrlimit};
use s3_crypto::MasterKeyFile;
use s3_gateway::StoreProtocol;
use s3_http::{EndpointConfig, StoreCondition, TrustedProxies};
use s3_protocol::KeyId;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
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

/// Dropping it ends the accept loop, and asks the port's connections to close.
struct StorePort {
    number: u16,
    listener: TcpListener,
    context: Arc<PortContext>,
    _shutdown: watch::Sender<()>,
}

pub(crate) struct S3Server {
    pub ip: IpAddr,
    pub config: EndpointConfig,
    access_log_path: Option<PathBuf>,
    access_log_thread: Option<PartThread>,
    /// The gateway of each worker.
    pub gateways: Vec<LocalGateway<StoreProtocol>>,
    /// Why a store's port is not open.
    failures: SortedMap<ImageId, String>,
    failure_codes: SortedMap<ImageId, ListenFailure>,
    ports: SortedMap<ImageId, StorePort>,
    /// The connections of all ports, from the first port on.
    table: Option<ConnectionTable>,
    worker_count: usize,
    workers: Vec<WorkerHandle>,
    threads: Vec<PartThread>,
}

fn load_tls(settings: &Settings) -> Result<Option<Tls>, String> {
    match (&settings.s3_cert, &settings.s3_key) {
        (None, None) => Ok(None),
        (Some(cert), Some(key)) => Tls::load(cert, key).map(Some).map_err(|why| why.to_string()),
        _ => Err("it needs both a certificate and its key".to_owned()),
    }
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
    /// The workers start only with the first store.
    pub(crate) fn new(ip: IpAddr, settings: &Settings) -> Result<Self, Error> {
        let tls = load_tls(settings).map_err(|why| Error::refused("answer S3 with TLS", why))?;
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
            failures: SortedMap::new(),
            failure_codes: SortedMap::new(),
            ports: SortedMap::new(),
            table: None,
            worker_count: worker_count.clamp(1, WORKERS_MAX),
            workers: Vec::new(),
            threads: Vec::new(),
        })
    }

    /// Reads the master keys again, and says what is wrong with them or with the access log. S3 goes on in either case.
    pub(crate) fn check_files(&self) -> Result<(), String> {
        let mut failures = Vec::from_iter(
            self.config.master_keys.reload().err().map(|why| format!("cannot load its master key: {why}")),
        );

        let keys = self.config.master_keys.keys();
        failures
            .extend(self.ports.values().find_map(|port| port.context.needed_master_key.check(&keys).err()));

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

        for (store, port) in &self.ports {
            // If no gateway has the key, they all go on serving the objects that need none.
            let is_elsewhere = |id: &KeyId| {
                let gateways = view.files.records.values().filter(|record| record.serves_store(*store));
                gateways.filter_map(|record| record.master_keys()).any(|ids| ids.contains(&id.to_string()))
            };

            port.context.config.condition.set(StoreCondition {
                space_limit: view.image_records().get(store).and_then(|image| space::limit_met(view, image)),
                missing_master_key: port.context.needed_master_key.missing_in(&keys).filter(is_elsewhere),
            });
        }
    }

    fn start_worker(&mut self, setup: ClientConfig) -> Result<(), Error> {
        let (worker, handle) = S3Worker::new();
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

    /// Opens and closes ports, so that exactly these stores are served. A stopped store keeps its port, so that its clients wait.
    pub(crate) fn reconcile(
        &mut self,
        stores: &SortedMap<ImageId, FsOptions>,
        reserved: &ReservedPorts,
        setup: &ClientConfig,
    ) -> Result<(), Error> {
        while !stores.is_empty() && self.threads.len() < self.worker_count {
            self.start_worker(setup.clone())?;
        }

        self.ports
            .retain(|image, port| stores.get(image).is_some_and(|options| options.port == Some(port.number)));

        let previous_failures = std::mem::take(&mut self.failures);
        self.failure_codes.clear();
        for (&image, options) in stores {
            let Some(number) = options.port else { continue };

            if let Err(why) = self.reconcile_port(image, number, options, reserved) {
                let is_in_use = why.kind() == std::io::ErrorKind::AddrInUse;
                self.failure_codes.insert(image, ListenFailure { port: number, is_in_use });

                let failure = format!("{}{}: {why}", compat::CANNOT_LISTEN, SocketAddr::new(self.ip, number));
                if previous_failures.get(&image) != Some(&failure) {
                    tracing::warn!("S3: {failure}");
                }
                self.failures.insert(image, failure);
            }
        }
        Ok(())
    }

    fn reconcile_port(
        &mut self,
        image: ImageId,
        number: u16,
        options: &FsOptions,
        reserved: &ReservedPorts,
    ) -> std::io::Result<()> {
        if let Some(why) = reserved.conflict(number) {
            self.ports.remove(&image);
            return Err(std::io::Error::other(why));
        }

        let is_current = |port: &StorePort| {
            port.context.domains == options.domains
                && port.context.config.policy_dialect == options.policy_dialect.unwrap_or_default()
        };
        if self.ports.get(&image).is_some_and(is_current) {
            return Ok(());
        }
        self.open_port(image, number, options)
    }

    #[allow(clippy::disallowed_methods, reason = "these connections are Tokio's")]
    fn open_port(&mut self, image: ImageId, number: u16, options: &FsOptions) -> std::io::Result<()> {
        // When only the domains or the dialect change, the socket and the counters are kept.
        let counts = match self.ports.get(&image) {
            Some(previous) => previous.context.counts.clone(),
            None => Arc::default(),
        };
        let listener = match self.ports.remove(&image) {
            Some(previous) => previous.listener,
            None => TcpListener::bind((self.ip, number))?,
        };
        net_tcp::prepare_for_failover(&listener);
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        listener.set_nonblocking(true)?;

        let (shutdown_sender, shutdown) = watch::channel(());
        let context = Arc::new(PortContext {
            image,
            domains: options.domains.clone(),
            config: EndpointConfig {
                policy_dialect: options.policy_dialect.unwrap_or_default(),
                condition: Default::default(),
                ..self.config.clone()
            },
            needed_master_key: Default::default(),
            source_ip_buckets: Default::default(),
            counts,
            shutdown,
        });
        if let Some(acceptor) = self.workers.first() {
            acceptor.send(WorkerCommand::Accept {
                port: context.clone(),
                listener: listener.try_clone()?,
                table: self.table.get_or_insert_with(new_connection_table).clone(),
                workers: self.workers.clone(),
            });
        }

        self.ports.insert(image, StorePort { number, listener, context, _shutdown: shutdown_sender });
        Ok(())
    }

    /// The S3 part of the service's record. `address` is where clients reach the service.
    pub(crate) fn record(&self, address: Option<IpAddr>) -> S3Service {
        S3Service {
            address,
            is_tls: self.config.tls.is_some(),
            stores: self.ports.keys().copied().collect(),
            failures: self.failures.clone(),
            failure_codes: self.failure_codes.clone(),
        }
    }

    /// For each store, a bucket whose policy may take a proxy's address for the client's.
    pub(crate) fn source_ip_buckets(&self) -> SortedMap<ImageId, String> {
        let ports = self.ports.iter();
        ports.filter_map(|(image, port)| Some((*image, port.context.source_ip_buckets.first()?))).collect()
    }

    pub(crate) fn connections(&self) -> usize {
        total_connections(&self.workers)
    }

    pub(crate) fn stats_by_store(&self) -> impl Iterator<Item = (ImageId, s3_http::EndpointStats)> {
        self.ports.iter().map(|(image, port)| (*image, port.context.counts.snapshot()))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.threads.iter().any(PartThread::is_finished)
    }

    /// Closes the ports. The threads end when the requests in flight have.
    pub(crate) fn stop(mut self) -> Vec<PartThread> {
        self.ports.clear();
        for worker in &self.workers {
            worker.send(WorkerCommand::Stop);
        }
        self.threads.extend(self.access_log_thread);
        self.threads
    }
}
