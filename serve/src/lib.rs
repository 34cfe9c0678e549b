//! `serve`: the service behind `drystone serve`.
//!
//! The calling thread follows the metadata, and drives the crate `election` (`supervisor`). Each file system or store that it leads has
//! a thread (`leading`, `lead`), to which gateways connect (`front`). One more thread is the gateway for NFS (`exporting`, `nfs`), and
//! several are for S3 (`answering`). One answers the API (the crate `api`). `parts` keeps those three running.
//! `address` is the address that moves between services.

mod address;
mod answering;
mod exporting;
mod front;
mod lead;
mod leading;
mod metrics;
mod nfs;
mod parts;
mod readings;
mod supervisor;

use admin::Error;
use admin::cluster::Contact;
use admin::context::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Longer than a host takes to reboot.
const MIGRATE_AFTER: Duration = Duration::from_secs(10 * 60);

/// Where the service listens.
#[derive(Clone, Debug)]
pub struct Settings {
    /// For NFS clients.
    pub nfs: Option<SocketAddr>,
    /// For NFSv3 clients that ask for that port.
    pub portmap: Option<SocketAddr>,
    /// For gateways; each file system that it leads takes the next free port. By default the address that routes to the cluster.
    pub listen: Option<SocketAddr>,
    /// For Prometheus.
    pub metrics: Option<SocketAddr>,
    /// The file with the token that requests to that address need.
    pub metrics_token_file: Option<PathBuf>,
    /// What this host is called.
    pub host: Option<String>,
    /// For S3 clients, at the port of each store.
    pub s3: Option<IpAddr>,
    /// The certificate for them, with its chain. Without one S3 has no TLS. It is read again when it changes.
    pub s3_cert: Option<PathBuf>,
    /// Its private key.
    pub s3_key: Option<PathBuf>,
    /// The threads that answer them. By default one for each core, and at most 8.
    pub s3_threads: Option<usize>,
    /// For the API and its page.
    pub api: Option<api::Settings>,
    /// How long no older service must have been seen before a volume is migrated to a newer format.
    pub migrate_after: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let has_v6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        let all = |port| {
            Some(SocketAddr::new(
                if has_v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() },
                port,
            ))
        };
        Self {
            nfs: all(2049),
            portmap: all(111),
            listen: None,
            metrics: None,
            metrics_token_file: None,
            host: None,
            s3: all(0).map(|at| at.ip()),
            s3_cert: None,
            s3_key: None,
            s3_threads: None,
            api: None,
            migrate_after: MIGRATE_AFTER,
        }
    }
}

/// Serves until the context stops it.
pub fn serve(contact: &Contact, settings: &Settings, context: &dyn Context) -> Result<(), Error> {
    // A host may mount its own service.
    support_os::process::become_io_flusher().unwrap_or_else(|why| tracing::info!("{why}"));
    // The usual soft limit is lower than the connections that clients may have.
    let most = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    let mut setup = files_gateway::Setup::new(contact.addresses()?, admin::files::SERVICE_PROGRAM);
    (setup.transport, setup.key) = (contact.transport.unwrap_or(setup.transport), contact.key.clone());
    supervisor::run(setup, contact, settings, context)
}

fn failed(error: impl ToString) -> Error {
    Error::Client(error.to_string())
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
