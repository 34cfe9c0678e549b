//! What commands ask a running attach service: how it opens images, and for the vhost-user sockets of this host's images.

pub use crate::protocol::{Description, Refusal, Socket, SocketError};

use crate::Error;
use crate::protocol::{LAG_LIMIT, Request, control_socket};
use crate::usage::is_stopped;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::{Deadline, wait_for};
use support_os::paths::bytes_of;

/// How long the service may take to reply.
const REPLY_LIMIT: Duration = Duration::from_secs(30);
/// The longest reply lists the sockets of all images.
const REPLY_BYTES_MAX: u64 = 256 << 20;
/// How long a socket is waited for while the cluster does not answer the service.
const CLUSTER_LIMIT: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(20);

fn exchange(socket: &Path, request: &Request) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(control_socket(socket))?;
    stream.set_read_timeout(Some(REPLY_LIMIT))?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;

    let reply = bytes_of(stream, REPLY_BYTES_MAX)?;
    if reply.is_empty() { Err(ErrorKind::ConnectionReset.into()) } else { Ok(reply) }
}

fn ask<T: DeserializeOwned>(socket: &Path, request: &Request) -> Result<T, Error> {
    let no_service = || Error::from(SocketError::NoService(socket.to_owned()));
    let reply = exchange(socket, request).map_err(|error| match error.kind() {
        // A service also runs without its control socket, if it could not create it.
        ErrorKind::NotFound | ErrorKind::ConnectionRefused if is_stopped(socket) => no_service(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => no_service(),
        _ => Error::io(format!("ask the attach service at {}", socket.display()), error),
    })?;

    let reply: Result<T, SocketError> = serde_json::from_slice(&reply).map_err(admin_cluster::Error::from)?;
    Ok(reply?)
}

/// Asks the service at a socket how it serves.
pub fn describe(socket: &Path) -> Result<Description, Error> {
    ask(socket, &Request::Describe)
}

/// The vhost-user sockets of the service at a socket, by name.
pub fn list(socket: &Path) -> Result<Vec<Socket>, Error> {
    ask(socket, &Request::List)
}

/// Has the service make the vhost-user socket of an image or a protected snapshot, and returns its path when it listens.
pub fn add(socket: &Path, name: &str) -> Result<PathBuf, Error> {
    await_socket(socket, &Request::Add { name: name.to_owned(), check: false })
}

/// As [`add`], and then fails with [`SocketError::Refused`] if a machine that starts now would be refused.
pub fn add_checked(socket: &Path, name: &str) -> Result<PathBuf, Error> {
    await_socket(socket, &Request::Add { name: name.to_owned(), check: true })
}

/// The last machine that was refused at a name's socket, unless one has been served there since.
pub fn last_refusal(socket: &Path, name: &str) -> Result<Option<Refusal>, Error> {
    ask(socket, &Request::LastRefusal { name: name.to_owned() })
}

fn await_socket(socket: &Path, request: &Request) -> Result<PathBuf, Error> {
    let mut lag = None;

    wait_for(CLUSTER_LIMIT, LOOK, |is_late| {
        let reply = ask::<PathBuf>(socket, request);
        let Err(Error::Socket(error)) = &reply else { return Some(reply) };

        let may_pass = match error {
            SocketError::Pending(_) => true,
            SocketError::NotListed { .. } | SocketError::NoImage(_) | SocketError::NotServable(_) => {
                !lag.get_or_insert_with(|| Deadline::after(LAG_LIMIT)).passed()
            }
            _ => false,
        };
        (is_late || !may_pass).then_some(reply)
    })
}

/// Has the service remove the sockets of an image and of its snapshots, which were made on demand.
pub fn remove(socket: &Path, name: &str, dry_run: bool) -> Result<(), Error> {
    ask(socket, &Request::Remove { name: name.to_owned(), dry_run })
}
