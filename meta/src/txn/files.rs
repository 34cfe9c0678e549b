//! File systems and stores among images: their names and options, and the service address. An image never changes its kind.

use super::images::{change_options, options_of};
use super::{AdminError, Keys, TxnBuilder, check_name, image_of, store_addresses, unconditional};
use crate::note::Note;
use placement::files::{
    self, AccessSource, EXPORTS_MAX, Export, ExportPath, ExportedDirectory, FsOptions, Kind, Network,
    PolicyDialect, STORE_PORT, VOLUME_BYTES, is_volume,
};
use placement::layers::ImageOptions;
use placement::{Image, key};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, NodeId};

/// What errors call a file system.
pub const NOUN: &str = Kind::FileSystem.noun();
/// What errors call a store.
pub const STORE_NOUN: &str = Kind::Store.noun();
/// Longest name of a file system, in bytes: NFS shows it as a directory.
pub const NAME_BYTES_MAX: usize = 255;
/// Host names of one store.
pub const DOMAINS_MAX: usize = 16;
/// The label of a volume that was running when a repair stopped it. Any start removes it.
pub const STOPPED_BY_REPAIR: &str = "drystone/stopped-by-repair";
/// What to do about damage in a backup.
pub const BACKUP_ADVICE: &str = "it is a backup, and a change would stop `drystone image send`: repair its source and send that again, or work on a clone";
/// Lower ports are an administrator's to give: the hosts' own programs expect them, and clients trust what answers there.
pub const USER_PORT_MIN: u16 = 1024;
/// Longest host name, in bytes.
pub const DOMAIN_BYTES_MAX: usize = 253;
/// The longest that a leader keeps deleted data.
const KEEP_DELETED_S_MAX: u64 = 24 * 60 * 60;

/// The kind and the own name of a volume, from the name of its image.
pub fn split_volume_name(image_name: &str) -> Option<(Kind, &str)> {
    let kind = Kind::of(image_name)?;
    Some((kind, image_name.strip_prefix(kind.prefix())?))
}

/// The kind that a volume's name says.
fn volume_kind(name: &str) -> Kind {
    Kind::of(name).unwrap_or(Kind::FileSystem)
}

/// Why something cannot be done with a file system or a store.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum FilesRefusal {
    #[error(
        "{0:?} is not a valid name: a file system's or a store's has 1 to {NAME_BYTES_MAX} bytes, no '/', '@' or control characters, no spaces at \
         its ends, and is not '.' or '..'"
    )]
    Name(String),
    /// A file system would get this name of a disk.
    #[error("a file system cannot become the disk {0:?}: among images, its name begins with fs/")]
    BecomesDisk(String),
    /// A disk would get this name of a volume.
    #[error("a disk cannot become {:?}: names that begin with {} are those of {}s", .0, volume_kind(.0).prefix(), volume_kind(.0).noun())]
    BecomesFileSystem(String),
    #[error("image {0:?} is a disk, not a file system")]
    IsDisk(String),
    /// This volume would be resized.
    #[error("{} is a {}, and has no size: `drystone {} set` changes its quota", .0, volume_kind(.0).noun(), volume_kind(.0).command())]
    HasNoSize(String),
    #[error("a file system has at most {EXPORTS_MAX} exports: name larger networks")]
    TooManyExports,
    #[error("{0} has the access keys of its past: `drystone s3 start` gives it today's")]
    HasFormerAccess(String),
    #[error("a store takes its access keys only from an older one")]
    YoungerOriginal,
    /// A volume of this kind would get a name of another.
    #[error("a {} cannot become {:?}: among images, its name begins with {}", .0.noun(), .1, .0.prefix())]
    ChangesKind(Kind, String),
    /// The change is one of this kind only.
    #[error("image {:?} is not a {}", .1, .0.noun())]
    IsOtherKind(Kind, String),
    #[error("port {0} is that of another store: `drystone s3 ls` shows the ports")]
    PortTaken(u16),
    #[error("no port from {STORE_PORT} on is free: give one with --port")]
    NoPort,
    #[error(
        "a store has at most {DOMAINS_MAX} domains, each a host name like s3.example.com, without a port or a '*'"
    )]
    Domains,
    #[error(
        "a store keeps the data of deleted objects for a day at most: versioning and snapshots keep it longer"
    )]
    KeptTooLong,
    #[error("a disk has no names: --names-pool is for file systems and stores")]
    HasNoNames,
    /// Only nodes of 0.14.0 send this. Drop in 0.16.0.
    #[error("node {0} is down: start it, or finish the upgrade, before you use the first names pool")]
    MayKnowNoNamesPools(NodeId),
    #[error(
        "all ports that tenants may have are taken or held back: `drystone s3 endpoint show` has their range"
    )]
    NoPortInRange,
    #[error("port {0} is the one that all stores share: choose another, or `--port none`")]
    PortShared(u16),
    #[error("domain {0} is another store's, or lies above or below one that is: a domain has one owner")]
    DomainTaken(String),
    #[error(
        "domain {0} includes the base domain of all stores: `drystone s3 info` shows this store's name below it"
    )]
    DomainShared(String),
    /// A service on these hosts has found the port in use.
    #[error("port {0} is in use by another program on {1}: choose another")]
    PortInUse(u16, String),
    /// The shared port would be this store's own.
    #[error("port {0} is that of store {1:?}: choose another, or move the store with `drystone s3 set`")]
    PortOfStore(u16, String),
    /// The base domain would lie in a domain of this store.
    #[error("domain {0} is that of store {1:?}: choose another, or take it away with `drystone s3 set`")]
    DomainOfStore(String, String),
}

/// Refuses what is not a name of a disk or of a volume.
pub(super) fn check_image_name(name: &str) -> Result<(), AdminError> {
    let Some((_, volume_name)) = split_volume_name(name) else { return check_name(name) };

    let is_directory_name = volume_name.len() <= NAME_BYTES_MAX && !matches!(volume_name, "." | "..");
    if !is_directory_name || check_name(volume_name).is_err() {
        return Err(FilesRefusal::Name(volume_name.to_owned()).into());
    }
    Ok(())
}

pub(super) fn check_disk_name(name: &str) -> Result<(), AdminError> {
    if is_volume(name) {
        return Err(FilesRefusal::BecomesFileSystem(name.to_owned()).into());
    }
    check_image_name(name)
}

pub(super) fn check_volume_name(name: &str) -> Result<(), AdminError> {
    if !is_volume(name) {
        return Err(FilesRefusal::BecomesDisk(name.to_owned()).into());
    }
    check_image_name(name)
}

/// Refuses a name that is not of this kind. `None` stands for a disk.
pub fn check_same_kind(kind: Option<Kind>, name: &str) -> Result<(), AdminError> {
    match kind {
        None => check_disk_name(name),
        Some(kind) if Kind::of(name) == Some(kind) => check_image_name(name),
        Some(Kind::FileSystem) if !is_volume(name) => Err(FilesRefusal::BecomesDisk(name.to_owned()).into()),
        Some(kind) => Err(FilesRefusal::ChangesKind(kind, name.to_owned()).into()),
    }
}

/// What an image holds; `None` for a disk. One in the trash needs its options for that.
pub fn kind_of(keys: &Keys, image: &Image) -> Result<Option<Kind>, AdminError> {
    match options_of(keys, image.id)?.trashed {
        Some(trashed) => Ok(Kind::of(&trashed.name)),
        None => Ok(Kind::of(&image.name)),
    }
}

/// Refuses a new volume whose size is not `VOLUME_BYTES`.
pub(super) fn check_new(name: &str, size_bytes: u64) -> Result<(), AdminError> {
    if size_bytes != VOLUME_BYTES {
        return Err(FilesRefusal::BecomesFileSystem(name.to_owned()).into());
    }
    Ok(())
}

/// Whether two networks have the same addresses.
pub fn is_same_network(one: Network, other: Network) -> bool {
    one == other || (one.bits == other.bits && one.contains(other.address))
}

/// A change of a volume's options.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FsChange {
    /// `None` leaves a limit as it is, and 0 removes it.
    Quota {
        /// The limit on file data.
        bytes: Option<u64>,
        /// The limit on the number of files and directories.
        files: Option<u64>,
    },
    /// Adds exports. Each replaces an earlier one for the same network.
    Export(Vec<Export>),
    /// Removes the exports for these networks.
    Unexport(Vec<Network>),
    /// Stops or starts the volume: see `FsOptions::stopped`.
    Stopped(bool),
    /// Changes the settings of a store. `None` leaves a setting as it is.
    Store {
        port: Option<Port>,
        /// Replaces all of the store's host names.
        domains: Option<Vec<String>>,
        /// See `FsOptions::keep_deleted_s`; 0 for the default.
        keep_deleted_s: Option<u64>,
    },
    /// Changes nothing: the audit log learns what the volume's leader has done.
    Note(Note),
    /// Adds exports of a directory, as `Export` does. A directory that is exported already keeps its key.
    ExportDirectory(ExportedDirectory),
    /// Removes a directory's exports for these networks.
    UnexportDirectory(ExportPath, Vec<Network>),
    /// Chooses how a store's policies are judged.
    PolicyDialect(PolicyDialect),
    /// Sets `FsOptions::keep_expired_s`.
    KeepExpired(u64),
    /// Sets `FsOptions::access_from`. With a source it also stops the store.
    AccessFrom(Option<AccessSource>),
}

/// The port that a store is to have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Port {
    /// It has no port of its own.
    None,
    /// The first that is free, from `STORE_PORT` on or in the range of tenants' ports.
    FirstFree,
    Number(std::num::NonZeroU16),
}

pub fn is_host_name(domain: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    domain.len() <= DOMAIN_BYTES_MAX
        && domain.split('.').all(is_label)
        && domain.parse::<std::net::IpAddr>().is_err()
}

fn add_exports(exports: &mut Vec<Export>, added: &[Export]) {
    for new in added {
        remove_exports(exports, &[new.to]);
        exports.push(*new);
    }
}

fn remove_exports(exports: &mut Vec<Export>, networks: &[Network]) {
    exports.retain(|old| !networks.iter().any(|to| is_same_network(old.to, *to)));
}

/// Changes the exports of a directory, and drops its record if none is left.
fn change_directory(options: &mut FsOptions, path: &ExportPath, change: impl FnOnce(&mut Vec<Export>)) {
    if let Some(directory) = options.directories.iter_mut().find(|directory| directory.path == *path) {
        change(&mut directory.exports);
    }
    options.directories.retain(|directory| !directory.exports.is_empty());
}

impl FsChange {
    /// Whether it sets a store's port or domains.
    pub fn changes_address(&self) -> bool {
        matches!(self, Self::Store { port, domains, .. } if port.is_some() || domains.is_some())
    }

    /// Refuses a change that is out of bounds, or is meant for another kind of volume.
    pub(super) fn check(&self, kind: Kind, image_name: &str) -> Result<(), FilesRefusal> {
        match self {
            Self::Export(_) | Self::ExportDirectory(_) if kind != Kind::FileSystem => {
                Err(FilesRefusal::IsOtherKind(Kind::FileSystem, image_name.to_owned()))
            }
            Self::KeepExpired(_) if kind != Kind::FileSystem => {
                Err(FilesRefusal::IsOtherKind(Kind::FileSystem, image_name.to_owned()))
            }
            Self::Store { .. } | Self::PolicyDialect(_) | Self::AccessFrom(_) if kind != Kind::Store => {
                Err(FilesRefusal::IsOtherKind(Kind::Store, image_name.to_owned()))
            }
            Self::Store { keep_deleted_s: Some(keep_s), .. } if *keep_s > KEEP_DELETED_S_MAX => {
                Err(FilesRefusal::KeptTooLong)
            }
            Self::Store { domains: Some(domains), .. } => {
                let are_valid =
                    domains.len() <= DOMAINS_MAX && domains.iter().all(|domain| is_host_name(domain));
                if are_valid { Ok(()) } else { Err(FilesRefusal::Domains) }
            }
            _ => Ok(()),
        }
    }

    /// Changes the options, except for the port, which depends on the other stores.
    pub fn apply(&self, options: &mut FsOptions) {
        let limit = |new: &Option<u64>, old: Option<u64>| new.or(old).filter(|limit| *limit > 0);
        match self {
            Self::Quota { bytes, files } => {
                options.quota_bytes = limit(bytes, options.quota_bytes);
                options.quota_files = limit(files, options.quota_files);
                options.quota_by_user = false;
            }
            Self::Export(exports) => add_exports(&mut options.exports, exports),
            Self::Unexport(networks) => remove_exports(&mut options.exports, networks),
            Self::ExportDirectory(new) => {
                if options.directories.iter().all(|old| old.path != new.path) {
                    options.directories.push(new.clone());
                }
                change_directory(options, &new.path, |exports| add_exports(exports, &new.exports));
            }
            Self::UnexportDirectory(path, networks) => {
                change_directory(options, path, |exports| remove_exports(exports, networks));
            }
            Self::Stopped(stopped) => {
                options.stopped = *stopped;
                options.stopped_by_user = false;
            }
            Self::PolicyDialect(dialect) => {
                options.policy_dialect =
                    Some(*dialect).filter(|dialect| *dialect != PolicyDialect::default());
            }
            Self::Store { port, domains, keep_deleted_s } => {
                options.unlisted &= port.is_none() && domains.is_none();
                if let Some(domains) = domains {
                    options.domains = domains.iter().map(|domain| domain.to_ascii_lowercase()).collect();
                }
                options.keep_deleted_s = limit(keep_deleted_s, options.keep_deleted_s);
            }
            Self::KeepExpired(seconds) => {
                options.keep_expired_s = Some(*seconds).filter(|seconds| *seconds != files::KEEP_EXPIRED_S);
            }
            Self::AccessFrom(source) => {
                options.stopped |= source.is_some();
                options.access_from.clone_from(source);
            }
            Self::Note(_) => {}
        }
    }
}

/// Whether `image send` has brought a volume, and it is not served.
pub fn is_backup(options: &ImageOptions) -> bool {
    options.fs.stopped && options.copy_of.is_some()
}

/// Changes a volume's options. Reads `images::reads_options`, and for a port or domains [`store_addresses::reads`].
pub fn change(
    keys: &Keys,
    id: ImageId,
    change: &FsChange,
    now_ms: u64,
) -> Result<(FsOptions, MetaRequest), AdminError> {
    let image = image_of(keys, id)?;
    let Some(kind) = kind_of(keys, &image)? else { return Err(FilesRefusal::IsDisk(image.name).into()) };
    change.check(kind, &image.name)?;

    if let FsChange::Note(note) = change {
        let request = unconditional(vec![Write::Delete { key: note.key(id) }]);
        return Ok((options_of(keys, id)?.fs, request));
    }

    let mut new_port = None;
    if let FsChange::Store { port: Some(wanted), .. } = change {
        new_port = Some(store_addresses::find_port(keys, &image, *wanted, now_ms)?);
    }

    let (options, request) = change_options(keys, id, |options| {
        change.apply(&mut options.fs);
        if matches!(change, FsChange::Stopped(false)) {
            options.labels.remove(STOPPED_BY_REPAIR);
        }
        if let Some(port) = new_port {
            options.fs.port = port;
        }
    })?;
    if options.fs.all_exports().count() > EXPORTS_MAX {
        return Err(FilesRefusal::TooManyExports.into());
    }
    match options.fs.access_from {
        Some(_) if !options.fs.stopped => return Err(FilesRefusal::HasFormerAccess(image.name).into()),
        Some(AccessSource::Store(other)) if other >= id => return Err(FilesRefusal::YoungerOriginal.into()),
        _ => {}
    }

    let mut txn = TxnBuilder::new(keys);
    if change.changes_address() {
        store_addresses::check_domains(keys, id, &options.fs.domains)?;
        store_addresses::guard(keys, &mut txn)?;
    }
    if options.fs.port != options_of(keys, id)?.fs.port {
        txn.include(store_addresses::release_port(keys, id, now_ms)?);
    }

    txn.include(request);
    // Otherwise a removal that comes in between would leave the options behind.
    txn.require_unchanged(key::image(id));
    Ok((options.fs, txn.finish()))
}

/// Sets or removes the service address. Reads `files::ADDRESS`.
pub fn set_address(keys: &Keys, address: Option<Network>) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    match address {
        Some(address) => txn.put(files::ADDRESS.to_owned(), &address)?,
        None => txn.delete(files::ADDRESS.to_owned()),
    }
    Ok(txn.finish())
}
