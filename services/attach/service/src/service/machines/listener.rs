//! The socket of one image or snapshot.

use super::super::socket::Claimed;
use super::{Setup, socket_of};
use crate::Error;
use reactor::backend::open_files::report_if_exhausted;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// Takes a connection that waits. A lack of descriptors is reported, which also makes the thread pause.
pub fn accept(listener: &UnixListener) -> Option<UnixStream> {
    let (stream, _) = listener.accept().inspect_err(report_if_exhausted).ok()?;
    Some(stream)
}

pub struct ImageSocket {
    pub name: String,
    pub listener: UnixListener,
    _claimed: Claimed,
}

impl ImageSocket {
    /// Listens for this name, or logs why that is not possible.
    pub fn listen(dir: &Path, name: &str) -> Option<Self> {
        let claimed = Claimed::nonblocking(&socket_of(dir, name));
        let (listener, _claimed) = claimed
            .inspect_err(|error| {
                tracing::warn!(name, "virtual machines cannot use it by vhost-user: {error}")
            })
            .ok()?;
        Some(Self { name: name.to_owned(), listener, _claimed })
    }

    /// Closes the connection of a machine, if one waits. QEMU ends then, unless it runs already.
    pub fn refuse(&self, setup: &Setup, why: impl FnOnce() -> Error) {
        if let Some(stream) = accept(&self.listener) {
            setup.refusals.note(&self.name, net_tcp::peer_process(&stream), why().to_string());
        }
    }
}
