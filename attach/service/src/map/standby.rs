//! Keeps an NBD device waiting through an outage of the cluster in which it has lost its connection.
//!
//! The kernel fails the requests of a device that has had no connection for its reconnect timeout. That limit is meant for a service
//! that is gone. A service that runs cannot open the image while the cluster is away, so the device gets a *standby connection*
//! meanwhile, which answers nothing. The kernel sends the requests again on the next connection, as it does after a crash.

use super::export::Export;
use super::kernel::Kernel;
use crate::Error;
use crate::device::{Backend, Device};
use crate::error::MapError;
use client::AdminError;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use support_os::process::spawn_thread;

/// Our end of a standby connection. Dropping it ends the connection, and the kernel then reports a dead link.
pub struct Standby(Arc<UnixStream>);

impl Standby {
    /// The kernel takes it only if the device's own connection has ended.
    pub fn connect(kernel: &mut Kernel, device: Device, backend: &Backend) -> Result<Self, Error> {
        let (export, ours) = Export::local(device)?;
        let standby = Self(Arc::new(ours));

        // Requests must be read: a send that blocks in the kernel would hold up `unmap --force`.
        let requests = standby.0.clone();
        spawn_thread("standby", move || drop(io::copy(&mut &*requests, &mut io::sink())))?;

        kernel.reconnect(device, &export, backend)?;
        tracing::info!(%device, "it waits for the cluster");
        Ok(standby)
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Whether an image could not be opened only because the cluster, or its pool, does not serve.
pub fn is_outage(error: &Error) -> bool {
    match error {
        Error::Admin(admin::Error::Admin { source, .. }) => {
            matches!(source, AdminError::Unreachable { .. } | AdminError::NoAnswer { .. })
        }
        // NBD carries the service's reason only as text.
        Error::Map(MapError::Refused { why, .. }) => why.contains(&AdminError::POOL_NOT_SERVING.to_string()),
        _ => false,
    }
}
