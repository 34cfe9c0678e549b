//! What commands ask a running attach service: how it opens images, and for the vhost-user sockets of this host's images.
//!
//! A connection to the *control socket*, which lies beside the service's socket, carries one request and one reply, both in JSON.
//! Fields and variants may be added, but none may change: a command can be older or newer than the service.

use crate::Error;
use crate::service::{MACHINES, socket_of};
use crate::usage::is_stopped;
use admin::Kind;
use admin::standalone::start_attach;
use meta::txn::last_word;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::{Deadline, wait_for};
use support_os::paths::with_suffix;

/// How long the service may take to reply.
const REPLY_LIMIT: Duration = Duration::from_secs(30);
/// How long a socket is waited for while the cluster does not answer the service.
const CLUSTER_LIMIT: Duration = Duration::from_secs(10);
/// How far the service's view of the metadata, or of its list of images, may lag behind a command's.
pub(crate) const LAG_LIMIT: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(crate) enum Request {
    /// The reply is a [`Description`].
    Describe,
    /// The reply is a list of [`Socket`].
    List,
    /// Records the image if sockets are made on demand. The reply is the socket's path once it listens.
    Add {
        name: String,
    },
    Remove {
        name: String,
        dry_run: bool,
    },
}

/// How a service serves.
#[derive(Debug, Serialize, Deserialize)]
pub struct Description {
    /// It holds the images that it opens: it runs with neither `--shared` nor `--read-only`.
    pub is_exclusive: bool,
    /// The directory of its vhost-user sockets, if it can have any.
    pub vhost_user: Option<PathBuf>,
}

/// The vhost-user socket of an image or a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Socket {
    /// The name of the image or snapshot.
    pub image: String,
    /// Where it is.
    pub path: PathBuf,
    /// False while the image is recorded and the service has not found it in the cluster.
    pub listening: bool,
    /// A virtual machine is connected.
    pub used: bool,
    /// It exists because it was asked for, and can be removed.
    pub on_demand: bool,
}

/// Why a socket cannot be had or removed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SocketError {
    /// Nobody serves at this socket.
    #[error("no attach service listens at {}", .0.display())]
    NoService(PathBuf),
    /// The service has no control socket.
    #[error("the attach service is older than this command, and makes no vhost-user sockets on demand")]
    OlderService,
    /// A vhost-user disk always holds its image.
    #[error(
        "the service runs as `drystone attach --shared` or `drystone attach --read-only`, which serves no vhost-user"
    )]
    NotExclusive,
    /// The service runs with `--vhost-user`, so its configuration decides.
    #[error(
        "the service runs as `drystone attach --vhost-user`, so its configuration says which images have sockets"
    )]
    NotOnDemand,
    /// The file of `--vhost-user-images` lacks the image.
    #[error("'{image}' is not listed in {}, the attach service's list of images for vhost-user", list.display())]
    NotListed {
        /// The image's name.
        image: String,
        /// The file.
        list: PathBuf,
    },
    /// The service does not find the image.
    #[error("the attach service finds no image named '{0}'")]
    NoImage(String),
    /// It has no socket to remove.
    #[error("'{0}' has no vhost-user socket on this host")]
    NoSocket(String),
    /// The image exists, but this name cannot be served.
    #[error("'{0}' gets no vhost-user socket: only images that are ready and protected snapshots do")]
    NotServable(String),
    /// The service has not heard from the cluster since it was asked.
    #[error("'{0}' gets its vhost-user socket when the cluster answers the attach service")]
    Pending(String),
    /// A virtual machine would not find its disk again after a restart of the service.
    #[error("a program on this host uses '{0}'")]
    InUse(String),
    /// The service cannot record the image, or does not understand the request.
    #[error("{0}")]
    Failed(String),
}

impl SocketError {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::NoService(_) | Self::Pending(_) => Kind::Unreachable,
            Self::NoImage(_) | Self::NoSocket(_) => Kind::NotFound,
            Self::InUse(_) => Kind::InUse,
            Self::NotExclusive | Self::NotOnDemand | Self::NotListed { .. } | Self::NotServable(_) => {
                Kind::Invalid
            }
            Self::OlderService | Self::Failed(_) => Kind::Failed,
        }
    }

    pub(crate) fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoService(_) => format!("`{}` starts it", start_attach()),
            Self::OlderService => "`systemctl restart drystone-attach` starts the installed program".into(),
            Self::NoSocket(_) => "`drystone attach socket ls` lists the sockets".into(),
            Self::NotServable(name) if name.contains('@') => {
                format!("`drystone snap protect {}` protects the snapshot", last_word(name))
            }
            Self::NotServable(_) => "the service's log says if it could not create the socket".into(),
            Self::Pending(_) => "`drystone status` says whether the cluster serves".into(),
            Self::InUse(_) => "stop the virtual machine, or unplug its disk".into(),
            _ => return None,
        })
    }
}

/// The control socket of the service at a socket. Its path is no longer than that of the pages.
pub(crate) fn control_socket(socket: &Path) -> PathBuf {
    with_suffix(socket, ".ctl")
}

fn exchange(socket: &Path, request: &Request) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(control_socket(socket))?;
    stream.set_read_timeout(Some(REPLY_LIMIT))?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;

    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    if reply.is_empty() { Err(ErrorKind::ConnectionReset.into()) } else { Ok(reply) }
}

fn ask<T: DeserializeOwned>(socket: &Path, request: &Request) -> Result<T, Error> {
    let reply = exchange(socket, request).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused if !is_stopped(socket) => {
            SocketError::OlderService.into()
        }
        ErrorKind::NotFound
        | ErrorKind::ConnectionRefused
        | ErrorKind::ConnectionReset
        | ErrorKind::BrokenPipe => SocketError::NoService(socket.to_owned()).into(),
        _ => Error::io(format!("ask the attach service at {}", socket.display()), error),
    })?;

    let reply: Result<T, SocketError> = serde_json::from_slice(&reply).map_err(admin::Error::from)?;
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
    let request = Request::Add { name: name.to_owned() };
    let mut lag = None;

    wait_for(CLUSTER_LIMIT, LOOK, |is_late| {
        let reply = ask(socket, &request).or_else(|error| socket_of_older_service(socket, name, error));
        let Err(Error::Socket(error)) = &reply else { return Some(reply) };

        let may_pass = match error {
            SocketError::Pending(_) => true,
            SocketError::OlderService
            | SocketError::NotListed { .. }
            | SocketError::NoImage(_)
            | SocketError::NotServable(_) => !lag.get_or_insert_with(|| Deadline::after(LAG_LIMIT)).passed(),
            _ => false,
        };
        (is_late || !may_pass).then_some(reply)
    })
}

/// A service of an older release makes its sockets unasked if it runs with `--vhost-user`.
fn socket_of_older_service(socket: &Path, name: &str, error: Error) -> Result<PathBuf, Error> {
    let is_older = matches!(error, Error::Socket(SocketError::OlderService));
    let path = socket_of(Path::new(MACHINES), name);
    if is_older && socket == Path::new(crate::service::SOCKET) && path.exists() {
        Ok(path)
    } else {
        Err(error)
    }
}

/// Has the service remove the sockets of an image and of its snapshots, which were made on demand.
pub fn remove(socket: &Path, name: &str, dry_run: bool) -> Result<(), Error> {
    ask(socket, &Request::Remove { name: name.to_owned(), dry_run })
}
