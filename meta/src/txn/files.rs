//! File systems and stores among images: their names and options, and the service address. An image never changes its kind.

use super::images::{change_options, options_of};
use super::{AdminError, Draft, Keys, check_name, image_of};
use crate::note::Note;
use placement::files::{
    self, EXPORTS_MAX, Export, FsOptions, Kind, Network, STORE_PORT, VOLUME_BYTES, is_volume,
};
use placement::layers::{self, ImageOptions};
use placement::{Image, Node, key};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, NodeId};

/// What errors call one.
pub const NOUN: &str = Kind::FileSystem.noun();
/// And a store.
pub const STORE_NOUN: &str = Kind::Store.noun();
/// Longest name of a file system, in bytes: NFS shows it as a directory.
pub const NAME_BYTES_MAX: usize = 255;
/// Host names of one store.
pub const DOMAINS_MAX: usize = 16;
/// Longest of them, in bytes.
const DOMAIN_BYTES_MAX: usize = 253;
/// The longest that a leader keeps deleted data.
const KEEP_DELETED_S_MAX: u64 = 24 * 60 * 60;

/// The kind and the own name of a volume, from the name of its image.
pub fn split(image_name: &str) -> Option<(Kind, &str)> {
    Kind::of(image_name).and_then(|kind| Some((kind, image_name.strip_prefix(kind.prefix())?)))
}

/// The kind that a volume's name says.
fn said_by(name: &str) -> Kind {
    Kind::of(name).unwrap_or(Kind::FileSystem)
}

/// Why something cannot be done with a file system or a store.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum FilesRefusal {
    /// Not a file system's name.
    #[error(
        "{0:?} is no valid name: a file system's or a store's has 1 to {NAME_BYTES_MAX} bytes, no '/', '@' or control characters, no spaces at \
         its ends, and is not '.' or '..'"
    )]
    Name(String),
    /// A node cannot keep volumes.
    #[error("node {0} has version {1}, which knows no file systems: upgrade or remove it first")]
    OldNode(NodeId, String),
    /// A file system would get this name of a disk.
    #[error("a file system cannot become the disk {0:?}: among images, its name begins with fs/")]
    BecomesDisk(String),
    /// A disk would get this name of a volume.
    #[error("a disk cannot become {:?}: names that begin with {} are those of {}s", .0, said_by(.0).prefix(), said_by(.0).noun())]
    BecomesFileSystem(String),
    /// This image is no file system.
    #[error("image {0:?} is a disk, not a file system")]
    IsDisk(String),
    /// This one would be resized.
    #[error("{} is a {}, and has no size: `drystone {} set` changes its quota", .0, said_by(.0).noun(), said_by(.0).command())]
    HasNoSize(String),
    /// See [`EXPORTS_MAX`].
    #[error("a file system has at most {EXPORTS_MAX} exports: name larger networks")]
    TooManyExports,
    /// A node's release is older than stores.
    #[error("node {0} has version {1}, which knows no stores: upgrade or remove it first")]
    KnowsNoStores(NodeId, String),
    /// A volume of this kind would get a name of another.
    #[error("a {} cannot become {:?}: among images, its name begins with {}", .0.noun(), .1, .0.prefix())]
    ChangesKind(Kind, String),
    /// The change is one of this kind only.
    #[error("image {:?} is no {}", .1, .0.noun())]
    IsOtherKind(Kind, String),
    /// See the message.
    #[error("port {0} is that of another store: `drystone s3 ls` shows the ports")]
    PortTaken(u16),
    /// See the message.
    #[error("no port from {STORE_PORT} on is free: give one with --port")]
    NoPort,
    /// See the message.
    #[error(
        "a store has at most {DOMAINS_MAX} domains, each a host name like s3.example.com, without a port or a '*'"
    )]
    Domains,
    /// See the message.
    #[error(
        "a store keeps the data of deleted objects for a day at most: versioning and snapshots keep it longer"
    )]
    KeptTooLong,
}

/// Refuses what is no name of a disk or of a volume.
pub(super) fn check_image_name(name: &str) -> Result<(), AdminError> {
    match split(name).map(|(_, own)| own) {
        Some(own) if check_name(own).is_err() || own.len() > NAME_BYTES_MAX || matches!(own, "." | "..") => {
            Err(FilesRefusal::Name(own.to_owned()).into())
        }
        Some(_) => Ok(()),
        None => check_name(name),
    }
}

/// Refuses a name that is not of this kind.
pub fn check_kind(of_volume: bool, name: &str) -> Result<(), AdminError> {
    match (of_volume, is_volume(name)) {
        (true, false) => Err(FilesRefusal::BecomesDisk(name.to_owned()).into()),
        (false, true) => Err(FilesRefusal::BecomesFileSystem(name.to_owned()).into()),
        _ => check_image_name(name),
    }
}

/// Refuses a name that is not of this very kind. `None` is a disk's.
pub fn check_same_kind(kind: Option<Kind>, name: &str) -> Result<(), AdminError> {
    match kind {
        Some(Kind::FileSystem) if !is_volume(name) => check_kind(true, name),
        Some(kind) if Kind::of(name) != Some(kind) => {
            Err(FilesRefusal::ChangesKind(kind, name.to_owned()).into())
        }
        _ => check_kind(kind.is_some(), name),
    }
}

/// What an image holds; `None` for a disk. One in the trash needs its options for that.
pub fn kind_of(keys: &Keys, image: &Image) -> Result<Option<Kind>, AdminError> {
    Ok(Kind::of(options_of(keys, image.id)?.trashed.as_ref().map_or(&image.name, |trashed| &trashed.name)))
}

/// Refuses a new volume that has another size than all, or that some node could not keep.
pub(super) fn check_new(keys: &Keys, name: &str, size_bytes: u64) -> Result<(), AdminError> {
    if size_bytes != VOLUME_BYTES {
        return Err(FilesRefusal::BecomesFileSystem(name.to_owned()).into());
    }
    let (major, minor) = said_by(name).since_version();
    let refusal =
        if said_by(name) == Kind::Store { FilesRefusal::KnowsNoStores } else { FilesRefusal::OldNode };
    let old = keys.all::<Node>(key::NODES)?.into_iter().find(|node| !node.is_at_least(major, minor));
    old.map_or(Ok(()), |node| Err(refusal(node.id, node.version).into()))
}

/// Whether two networks have the same addresses.
pub fn is_same_network(one: Network, other: Network) -> bool {
    one == other || one.bits == other.bits && one.contains(other.address)
}

/// A change of a volume's options.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FsChange {
    /// `None` leaves a limit as it is, and 0 removes it.
    Quota {
        /// Of file data.
        bytes: Option<u64>,
        /// Of files and directories.
        files: Option<u64>,
    },
    /// Each takes the place of one for the same network.
    Export(Vec<Export>),
    /// Those for these networks end.
    Unexport(Vec<Network>),
    /// See `FsOptions::stopped`.
    Stopped(bool),
    /// Of a store. `None` leaves each as it is.
    Store {
        /// Where it is answered.
        port: Option<Port>,
        /// All its host names.
        domains: Option<Vec<String>>,
        /// See `FsOptions::keep_deleted_s`; 0 for the default.
        keep_deleted_s: Option<u64>,
    },
    /// Changes nothing: the audit log learns what the volume's leader has done.
    Note(Note),
}

/// The port that a store is to have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Port {
    /// No service answers for it.
    None,
    /// The first from `STORE_PORT` on that no other store has.
    FirstFree,
    /// This one.
    Number(std::num::NonZeroU16),
}

/// What it takes to give a store a port. The first key vouches for the others.
pub fn reads_ports() -> Vec<String> {
    [key::NEXT_ID, layers::OPTIONS].map(str::to_owned).to_vec()
}

/// The port that a store would get. Those of stores in the trash are free.
pub(super) fn find_port(keys: &Keys, store: ImageId, wanted: Port) -> Result<Option<u16>, AdminError> {
    let mut others = keys.all::<ImageOptions>(layers::OPTIONS)?;
    others.retain(|other| other.image != store && other.trashed.is_none());
    let taken = std::collections::BTreeSet::from_iter(others.iter().filter_map(|other| other.fs.port));
    Ok(match wanted {
        Port::None => None,
        Port::FirstFree => {
            Some((STORE_PORT..=u16::MAX).find(|port| !taken.contains(port)).ok_or(FilesRefusal::NoPort)?)
        }
        Port::Number(port) if taken.contains(&port.get()) => {
            return Err(FilesRefusal::PortTaken(port.get()).into());
        }
        Port::Number(port) => Some(port.get()),
    })
}

/// Lets only one of two transactions that give out ports succeed. Restricted keys may write no other key that all share.
pub(super) fn guard_ports(keys: &Keys, draft: &mut Draft<'_>) -> Result<(), AdminError> {
    draft.put(key::NEXT_ID.to_owned(), &keys.get::<placement::NextId>(key::NEXT_ID)?.unwrap_or_default())
}

/// Refuses what are no host names of a store.
fn check_domains(domains: &[String]) -> Result<(), AdminError> {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_name = |domain: &String| {
        domain.len() <= DOMAIN_BYTES_MAX
            && domain.split('.').all(is_label)
            && domain.parse::<std::net::IpAddr>().is_err()
    };
    if domains.len() <= DOMAINS_MAX && domains.iter().all(is_name) {
        Ok(())
    } else {
        Err(FilesRefusal::Domains.into())
    }
}

impl FsChange {
    /// Changes the options, but for the port: that depends on the other stores.
    pub fn apply(&self, options: &mut FsOptions) {
        let limit = |new: &Option<u64>, old: Option<u64>| new.or(old).filter(|limit| *limit > 0);
        match self {
            Self::Quota { bytes, files } => {
                options.quota_bytes = limit(bytes, options.quota_bytes);
                options.quota_files = limit(files, options.quota_files);
            }
            Self::Export(exports) => {
                for new in exports {
                    options.exports.retain(|old| !is_same_network(old.to, new.to));
                    options.exports.push(*new);
                }
            }
            Self::Unexport(networks) => {
                options.exports.retain(|old| !networks.iter().any(|to| is_same_network(old.to, *to)));
            }
            Self::Stopped(stopped) => options.stopped = *stopped,
            Self::Store { domains, keep_deleted_s, .. } => {
                if let Some(domains) = domains {
                    options.domains = domains.iter().map(|domain| domain.to_ascii_lowercase()).collect();
                }
                options.keep_deleted_s = limit(keep_deleted_s, options.keep_deleted_s);
            }
            Self::Note(_) => {}
        }
    }
}

/// Changes a volume's options. Reads `images::reads_options`, and for a port [`reads_ports`].
pub fn change(keys: &Keys, id: ImageId, change: &FsChange) -> Result<(FsOptions, MetaRequest), AdminError> {
    let image = image_of(keys, id)?;
    let Some(kind) = kind_of(keys, &image)? else { return Err(FilesRefusal::IsDisk(image.name).into()) };
    let (mut draft, mut port) = (Draft::new(keys), None);
    match change {
        FsChange::Note(note) => {
            let writes = vec![Write::Delete { key: note.key(id) }];
            return Ok((options_of(keys, id)?.fs, MetaRequest::Txn { compares: Vec::new(), writes }));
        }
        FsChange::Export(_) if kind != Kind::FileSystem => {
            return Err(FilesRefusal::IsOtherKind(Kind::FileSystem, image.name).into());
        }
        FsChange::Store { .. } if kind != Kind::Store => {
            return Err(FilesRefusal::IsOtherKind(Kind::Store, image.name).into());
        }
        FsChange::Store { keep_deleted_s: Some(keep_s), .. } if *keep_s > KEEP_DELETED_S_MAX => {
            return Err(FilesRefusal::KeptTooLong.into());
        }
        FsChange::Store { port: wanted, domains, .. } => {
            check_domains(domains.as_deref().unwrap_or_default())?;
            if let Some(wanted) = wanted {
                port = Some(find_port(keys, id, *wanted)?);
                guard_ports(keys, &mut draft)?;
            }
        }
        _ => {}
    }
    let (options, request) = change_options(keys, id, |options| {
        change.apply(&mut options.fs);
        options.fs.port = port.unwrap_or(options.fs.port);
    })?;
    if options.fs.exports.len() > EXPORTS_MAX {
        return Err(FilesRefusal::TooManyExports.into());
    }
    // No options are left behind by a removal that comes in between.
    draft.include(request);
    draft.rely_on(key::image(id));
    Ok((options.fs, draft.finish()))
}

/// Sets or removes the service address. Reads `files::ADDRESS`.
pub fn set_address(keys: &Keys, address: Option<Network>) -> Result<MetaRequest, AdminError> {
    let mut draft = Draft::new(keys);
    match address {
        Some(address) => draft.put(files::ADDRESS.to_owned(), &address)?,
        None => draft.delete(files::ADDRESS.to_owned()),
    }
    Ok(draft.finish())
}
