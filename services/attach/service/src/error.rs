//! What can go wrong with services and devices, and what helps.

use crate::device::{Device, User};
use crate::protocol::SocketError;
use admin_cluster::words::shell_word;
use admin_cluster::{Failure, Kind};
use client::AdminError;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Why a service or a device of this host failed.
#[derive(Debug, Error)]
pub enum Error {
    /// The cluster, a file or a program.
    #[error(transparent)]
    Admin(#[from] admin_cluster::Error),
    /// An image cannot be mapped or unmapped.
    #[error(transparent)]
    Map(#[from] MapError),
    /// A socket for vhost-user cannot be had or removed.
    #[error(transparent)]
    Socket(#[from] SocketError),
}

impl From<support_os::Error> for Error {
    fn from(error: support_os::Error) -> Self {
        admin_cluster::Error::from(error).into()
    }
}

impl Error {
    /// See [`admin_cluster::Error::Refused`].
    pub fn refused(what: impl Into<String>, why: impl Into<String>) -> Self {
        admin_cluster::Error::refused(what, why).into()
    }

    /// See [`admin_cluster::Error::Io`].
    pub fn io(what: impl Into<String>, source: std::io::Error) -> Self {
        admin_cluster::Error::io(what, source).into()
    }

    /// Whether an image could not be opened only because the cluster, or its pool, does not serve.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Admin(admin_cluster::Error::Admin { source, .. }) => {
                matches!(
                    source,
                    AdminError::Unreachable { .. } | AdminError::NoAnswer { .. } | AdminError::PoolNotServing
                )
            }
            // Services give their reasons only as text.
            Self::Map(MapError::Refused { why, .. }) => why.contains(&AdminError::PoolNotServing.to_string()),
            _ => false,
        }
    }

    /// Whether the cluster or the service has said that a device cannot have its image. Waiting for either of them would not help.
    pub(crate) fn is_refusal(&self) -> bool {
        let is_about_image = match self {
            Self::Admin(error) => matches!(error.kind(), Kind::NotFound | Kind::InUse | Kind::Denied),
            Self::Map(error) => {
                matches!(error, MapError::Refused { .. } | MapError::NameTaken(_) | MapError::Fenced(_))
            }
            Self::Socket(_) => false,
        };
        is_about_image && !self.is_outage()
    }
}

impl Failure for Error {
    fn kind(&self) -> Kind {
        match self {
            Self::Admin(error) => error.kind(),
            Self::Map(MapError::NotMapped(_)) => Kind::NotFound,
            Self::Map(MapError::InUse { .. } | MapError::MappedOtherwise { .. }) => Kind::InUse,
            Self::Map(_) => Kind::Failed,
            Self::Socket(problem) => problem.kind(),
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Admin(error) => error.hint(),
            Self::Map(problem) => problem.hint(),
            Self::Socket(problem) => problem.hint(),
        }
    }
}

/// Why an image cannot be mapped or unmapped.
#[derive(Debug, Error)]
pub enum MapError {
    /// Block devices are root's.
    #[error("cannot {0}: only root can")]
    NotRoot(&'static str),
    /// There is no NBD client in this kernel.
    #[error("this kernel has no NBD client: {said}")]
    NoModule {
        /// What `modprobe` said.
        said: String,
    },
    /// A kernel whose ublk driver is too old, or known to fail.
    #[error("this kernel's ublk driver is too old, or known to fail")]
    UnfitKernel,
    /// The ublk driver was asked for in a process that runs on epoll.
    #[error("ublk needs io_uring, which is forbidden or turned off here")]
    NoIoUring,
    /// The driver needs a program that is there all the time.
    #[error("`drystone map watch` does not run here, or cannot use the kernel's ublk driver")]
    NobodyServes,
    /// A kernel that cannot tell its devices apart.
    #[error("this kernel's NBD client is too old: Linux 5.14 or later is needed")]
    OldKernel,
    /// Nobody listens.
    #[error("`drystone attach` does not run here: cannot connect to {}: {source}", .socket.display())]
    NoService {
        /// Where it should.
        socket: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Somebody listens and gives no answer, or a strange one.
    #[error("no answer from the service at {}: {source}", .socket.display())]
    NoAnswer {
        /// Where.
        socket: PathBuf,
        /// What is wrong.
        source: io::Error,
    },
    /// The service does not give the image.
    #[error("cannot use image '{image}': {why}")]
    Refused {
        /// Its name.
        image: String,
        /// The service's words.
        why: String,
    },
    /// The kernel does not do what it is asked for.
    #[error("the kernel cannot {what}: {source}")]
    Kernel {
        /// What it was asked for.
        what: String,
        /// Its answer.
        source: io::Error,
    },
    /// The name of a device's image has gone to another one.
    #[error("the image of this device was renamed or removed, and another one has the name '{0}'")]
    NameTaken(String),
    /// The service does not have the image that the command has found.
    #[error(
        "cannot use image '{0}': this host's attach service belongs to another cluster, or its key does not see the image"
    )]
    OtherCluster(String),
    /// See `fence`.
    #[error(
        "the device of image '{0}' is fenced: another host has had the image since it was mapped, or the image was rolled \
         back, made smaller or imported into"
    )]
    Fenced(String),
    /// No such thing is mapped.
    #[error("'{0}' is not mapped on this host")]
    NotMapped(String),
    /// A device that belongs to somebody else.
    #[error("{0} is not a device of Drystone")]
    Foreign(String),
    /// It would be pulled away from under its users.
    #[error("'{image}' is in use: {device} is {}", meta::txn::first_of(.users, NAMED_MAX))]
    InUse {
        /// The image's name.
        image: String,
        /// Its device.
        device: Device,
        /// Who uses it.
        users: Vec<User>,
    },
    /// A name that makes no file name.
    #[error("the name '{0}' is too long for a path below /dev")]
    LongName(String),
    /// There is a file where the link should be.
    #[error("{} is in the way: it is not a link", .0.display())]
    InTheWay(PathBuf),
    /// The kernel's other driver.
    #[error("{0}")]
    Ublk(#[from] attach_devices::ublk::UblkError),
    /// An image that `drystone map watch` serves, or should.
    #[error("the image cannot be served: {0}")]
    Served(String),
    /// Their names do not fit into its record.
    #[error("the device of image '{0}' has too many owners")]
    TooManyOwners(String),
    /// One device cannot be both shared and exclusive, and one path cannot lead to two clusters.
    #[error("'{image}' is mapped on this host already, {how}")]
    MappedOtherwise {
        /// The image's name.
        image: String,
        /// What is different.
        how: &'static str,
    },
    /// The service that a device is to have for itself does not come.
    #[error("`drystone map watch` has not started an attach service for this device")]
    NoOwnService,
    /// There is one already.
    #[error("another `drystone map watch` runs on this host")]
    Watched,
}

/// Users named in one sentence; the others are counted.
const NAMED_MAX: usize = 4;

impl MapError {
    /// What the person can do about it.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NotRoot(_) => "run it with sudo".into(),
            Self::NoModule { .. } => {
                "`modprobe nbd` must work; some distributions have the module in a package of its own \
                 (linux-modules-extra, kernel-modules-extra)"
                    .into()
            }
            Self::OldKernel => {
                "`drystone attach show IMAGE` shows how QEMU and others use it without the kernel".into()
            }
            Self::UnfitKernel => "`--driver nbd` works with this kernel".into(),
            Self::NoIoUring => "`--driver nbd` works without it; `drystone doctor` tells how to allow it".into(),
            Self::NobodyServes => "systemctl start drystone-map; `modprobe ublk_drv` must work".into(),
            Self::NoService { .. } => match admin_cluster::standalone::start_command() {
                Some(command) => format!("`{command}` starts it; --socket names another place"),
                None => "start it: systemctl start drystone-attach (docs/use/attach.md); --socket names another place"
                    .into(),
            },
            Self::OtherCluster(_) => "`drystone map --own-service` uses this command's cluster and key".into(),
            Self::NoAnswer { .. } => "`drystone status` says whether the cluster serves".into(),
            Self::Refused { .. } => "`drystone image ls` shows the images, and who has them open".into(),
            Self::Kernel { .. } => "`dmesg` may say more".into(),
            Self::NameTaken(_) => {
                "give the image its name back, or unmap the device: see `drystone map ls`".into()
            }
            Self::Fenced(image) => {
                format!("unmount it, run `drystone unmap {}`, and map it again", shell_word(Path::new(image)))
            }
            Self::NotMapped(_) | Self::Foreign(_) => "`drystone map ls` shows what is".into(),
            Self::InUse { image, users, .. } => {
                let end = users.iter().find_map(User::how_to_end).unwrap_or_else(|| "end that first".into());
                let image = shell_word(Path::new(image));
                format!(
                    "{end}; `drystone unmap --force {image}` takes it away all the same, and its users get errors"
                )
            }
            Self::LongName(_) => "`drystone attach show` has ways that need no path".into(),
            Self::InTheWay(path) => {
                format!("look at it, and remove it if nobody needs it: rm {}", shell_word(path))
            }
            Self::Ublk(_) => "`drystone map --driver nbd` does without this driver".into(),
            Self::Served(_) => {
                "`journalctl -u drystone-map` may say more; --driver nbd does without it".into()
            }
            Self::TooManyOwners(_) | Self::MappedOtherwise { .. } => {
                "`drystone map ls` shows its owners, and `drystone unmap` gives it back".into()
            }
            Self::NoOwnService => "it has to run, and be as new as this program: systemctl restart drystone-map".into(),
            Self::Watched => {
                "one is enough: `systemctl status drystone-map`; --replace takes its place".into()
            }
        })
    }
}
