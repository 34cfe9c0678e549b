//! The messages between commands and a running attach service.
//!
//! A connection to the *control socket*, which lies beside the service's socket, carries one request and one reply, both in JSON.
//! Fields and variants may be added, but none may change: a command can be older or newer than the service.

use admin_cluster::Kind;
use admin_cluster::standalone::start_attach;
use meta::txn::last_word;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::paths::with_suffix;

/// How far the service's view of the metadata, or of its list of images, may lag behind a command's.
pub(crate) const LAG_LIMIT: Duration = Duration::from_secs(2);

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
        /// Then fail if a machine that starts now would be refused.
        #[serde(default)]
        check: bool,
    },
    /// The reply is a [`Refusal`], or null.
    LastRefusal {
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

/// A machine that was refused at a socket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// Its process, if the service can see it.
    pub process: Option<u32>,
    /// The reason.
    pub why: String,
    /// When it last tried, in milliseconds since 1970.
    pub at_ms: u64,
}

/// Why a socket cannot be had or removed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SocketError {
    /// Nobody serves at this socket.
    #[error("no attach service listens at {}", .0.display())]
    NoService(PathBuf),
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
    /// The socket listens, but a machine that starts now would be refused there.
    #[error("{why}")]
    Refused {
        /// What kind of reason it is.
        kind: Kind,
        /// The reason.
        why: String,
        /// What helps.
        hint: Option<String>,
    },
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
            Self::Refused { kind, .. } => *kind,
            Self::NotExclusive | Self::NotOnDemand | Self::NotListed { .. } | Self::NotServable(_) => {
                Kind::Invalid
            }
            Self::Failed(_) => Kind::Failed,
        }
    }

    pub(crate) fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoService(_) => format!("`{}` starts it", start_attach()),
            Self::NoSocket(_) => "`drystone attach socket ls` lists the sockets".into(),
            Self::NotServable(name) if name.contains('@') => {
                format!("`drystone snap protect {}` protects the snapshot", last_word(name))
            }
            Self::NotServable(_) => "the service's log says if it could not create the socket".into(),
            Self::Pending(_) => "`drystone status` says whether the cluster serves".into(),
            Self::InUse(_) => "stop the virtual machine, or unplug its disk".into(),
            Self::Refused { hint, .. } => return hint.clone(),
            _ => return None,
        })
    }
}

/// The control socket of the service at a socket. Its path is no longer than that of the pages.
pub(crate) fn control_socket(socket: &Path) -> PathBuf {
    with_suffix(socket, ".ctl")
}
