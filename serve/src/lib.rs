//! `serve`: the service behind `drystone serve`.
//!
//! The calling thread follows the metadata, and decides what to lead (`supervisor`). Each file system that it leads has a thread
//! (`leading`), to which gateways connect (`front`). One more thread is the gateway for NFS (`exporting`, `nfs`). `address` is the
//! address that moves between services.

mod address;
mod exporting;
mod front;
mod leading;
mod metrics;
mod nfs;
mod supervisor;

use admin::Error;
use admin::cluster::Contact;
use admin::context::Context;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Where the service listens.
#[derive(Clone, Debug)]
#[non_exhaustive]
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
        }
    }
}

/// Serves until the context stops it.
pub fn serve(contact: &Contact, settings: &Settings, context: &dyn Context) -> Result<(), Error> {
    // A host may mount its own service.
    admin::system::process::become_io_flusher().unwrap_or_else(|why| tracing::info!("{why}"));
    let mut setup = gateway::Setup::new(contact.addresses()?, admin::files::SERVICE_PROGRAM);
    (setup.transport, setup.key) = (contact.transport.unwrap_or(setup.transport), contact.key.clone());
    supervisor::run(setup, settings, context)
}

fn failed(error: impl ToString) -> Error {
    Error::Client(error.to_string())
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
