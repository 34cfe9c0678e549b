//! `serve`: the service behind `drystone serve`.
//!
//! The calling thread follows the metadata, and drives the crate `serve_election` (`supervisor`). Each file system or store that it leads has
//! a thread (`leader_thread`, `lead`), to which gateways connect (`front`). One more thread is the gateway for NFS (`nfs_server`, `nfs`), and
//! several are for S3 (`s3_server`, `s3_worker`). One answers the API (the crate `api`). `parts` keeps those three running.
//! `address` is the address that moves between services.

mod access_log;
mod address;
mod backups;
mod front;
mod lead;
mod leader_thread;
mod losses;
mod master_key;
mod metrics;
mod nfs;
mod nfs_server;
mod parts;
mod readings;
mod rechecks;
mod s3_meter;
mod s3_ports;
mod s3_routes;
mod s3_server;
mod s3_worker;
mod supervisor;

pub use s3_server::{BUFFER_BYTES as S3_BUFFER_BYTES, DEFAULT_WORKERS_MAX as S3_DEFAULT_WORKERS_MAX};

pub use nfs::LocalUsers;

use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use placement::files::Network;
use serve_election::Bounds;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use volume_client::ClientConfig;

const NFS_PORT: u16 = 2049;
const PMAP_PORT: u16 = 111;
/// The default of `Settings::migrate_after`, which is longer than a host takes to reboot.
const MIGRATE_AFTER: Duration = Duration::from_secs(10 * 60);

/// The configuration of a service. NFS, S3, the API and metrics each run only if they have an address.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address for NFS clients.
    pub nfs: Option<SocketAddr>,
    /// The address of the portmapper, which NFSv3 clients ask for the port of NFS.
    pub portmap: Option<SocketAddr>,
    /// Who on this host may connect to NFS.
    pub nfs_local_users: LocalUsers,
    /// The address for gateways. Each leader takes the next free port. The default is the address that routes to the cluster.
    pub listen: Option<SocketAddr>,
    /// The address for Prometheus.
    pub metrics: Option<SocketAddr>,
    /// The file with the token that requests for metrics need.
    pub metrics_token_file: Option<PathBuf>,
    /// The name under which the service is listed, if it is not the host's own.
    pub host: Option<String>,
    /// The address for S3 clients. Each store has its own port.
    pub s3: Option<IpAddr>,
    /// The certificate for S3, with its chain. Without one S3 has no TLS. It is read again when it changes.
    pub s3_cert: Option<PathBuf>,
    /// The certificate's private key.
    pub s3_key: Option<PathBuf>,
    /// The file with the master keys of server-side encryption. It is read again when it changes.
    pub s3_master_key: Option<PathBuf>,
    /// The file to which a line of JSON is appended for each S3 request.
    pub s3_access_log: Option<PathBuf>,
    /// The proxies that may name their clients to S3. An empty list says that there are none, and `None` says nothing.
    pub s3_trusted_proxies: Option<Vec<Network>>,
    /// The number of threads that serve S3. The default is one for each core, and at most 8.
    pub s3_threads: Option<usize>,
    /// The settings of the API and its page.
    pub api: Option<api::Settings>,
    /// How long no older service must have been seen before a volume is migrated to a newer format.
    pub migrate_after: Duration,
    /// How many idle leaders the service keeps. While it has fewer leaders, it also takes volumes that nobody uses.
    pub warm_leaders: usize,
    /// The time after its last use at which a leader counts as idle.
    pub idle_after: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        // The wildcard of IPv6 accepts both families.
        let has_ipv6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        let wildcard: IpAddr =
            if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };

        Self {
            nfs: Some(SocketAddr::new(wildcard, NFS_PORT)),
            portmap: Some(SocketAddr::new(wildcard, PMAP_PORT)),
            nfs_local_users: LocalUsers::All,
            listen: None,
            metrics: None,
            metrics_token_file: None,
            host: None,
            s3: Some(wildcard),
            s3_cert: None,
            s3_key: None,
            s3_master_key: None,
            s3_access_log: None,
            s3_trusted_proxies: None,
            s3_threads: None,
            api: None,
            migrate_after: MIGRATE_AFTER,
            warm_leaders: Bounds::DEFAULT.warm_max,
            idle_after: Duration::from_millis(Bounds::DEFAULT.idle_after_ms),
        }
    }
}

/// Refuses settings with which a part of the service could not start. Ports are not tried, because a running service may hold them.
pub fn check(settings: &Settings) -> Result<(), Error> {
    if let Some(api) = &settings.api {
        api.check()?;
        api.load_certificate()?;
    }
    s3_server::load_tls(settings)?;
    let master_keys = s3_crypto::MasterKeyFile::new(settings.s3_master_key.clone());
    master_keys.reload().map_err(|why| Error::refused("load the master key", why.to_string()))?;
    settings.metrics_token_file.as_deref().map(admin_cluster::scrape::read_token).transpose()?;

    let api = settings.api.as_ref().and_then(|api| api.listen);
    let addresses = [settings.nfs, settings.portmap, settings.listen, settings.metrics, api];
    for ip in addresses.into_iter().flatten().map(|address| address.ip()).chain(settings.s3) {
        UdpSocket::bind((ip, 0))
            .map_err(|error| Error::refused(format!("listen at {ip}"), error.to_string()))?;
    }
    Ok(())
}

/// Serves until the context stops it.
pub fn serve(contact: &Contact, settings: &Settings, context: &dyn Context) -> Result<(), Error> {
    // A host may mount its own service, whose allocations must then not wait for the writeback of that mount.
    if let Err(why) = support_os::process::become_io_flusher() {
        tracing::info!("{why}");
    }
    let mut setup = ClientConfig::new(contact.service_addresses()?, admin_cluster::files::SERVICE_PROGRAM);
    setup.key = contact.key.clone();
    if let Some(transport) = contact.transport {
        setup.transport = transport;
    }

    supervisor::run(setup, contact, settings, context)
}

fn client_error(error: impl ToString) -> Error {
    Error::Client(error.to_string())
}

/// Ignores poisoning, so that the supervisor outlives a thread that has panicked.
fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
