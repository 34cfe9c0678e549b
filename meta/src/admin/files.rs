//! File systems among images: their names and options, and the service address. An image never changes its kind.

use super::images::{change_options, options_of};
use super::{AdminError, Draft, Keys, check_name, image_of};
use placement::files::{
    self, EXPORTS_MAX, Export, FsOptions, Network, PREFIX, SINCE_VERSION, VOLUME_BYTES, is_volume,
};
use placement::{Image, Node, key};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use wire::control::MetaRequest;
use wire::{ImageId, NodeId};

/// What errors call one.
pub const NOUN: &str = "file system";
/// Longest name of a file system, in bytes: NFS shows it as a directory.
pub const NAME_BYTES_MAX: usize = 255;

/// Why something cannot be done with a file system.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FilesRefusal {
    /// Not a file system's name.
    #[error(
        "{0:?} is no valid name: a file system's has 1 to {NAME_BYTES_MAX} bytes, no '/', '@' or control characters, no spaces at \
         its ends, and is not '.' or '..'"
    )]
    Name(String),
    /// A node cannot keep volumes.
    #[error("node {0} has version {1}, which knows no file systems: upgrade or remove it first")]
    OldNode(NodeId, String),
    /// A file system would get this name of a disk.
    #[error("a file system cannot become the disk {0:?}: among images, its name begins with {PREFIX}")]
    BecomesDisk(String),
    /// A disk would get this name of a file system.
    #[error("a disk cannot become {0:?}: names that begin with {PREFIX} are those of file systems")]
    BecomesFileSystem(String),
    /// This image is no file system.
    #[error("image {0:?} is a disk, not a file system")]
    IsDisk(String),
    /// This one would be resized.
    #[error("{0} is a file system, and has no size: `drystone fs set` changes its quota")]
    HasNoSize(String),
    /// See [`EXPORTS_MAX`].
    #[error("a file system has at most {EXPORTS_MAX} exports: name larger networks")]
    TooManyExports,
}

/// Refuses what is no name of a disk or of a volume.
pub(super) fn check_image_name(name: &str) -> Result<(), AdminError> {
    match name.strip_prefix(PREFIX) {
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

/// Whether an image is a file system's. One in the trash needs its options for that.
pub fn is_file_system(keys: &Keys, image: &Image) -> Result<bool, AdminError> {
    Ok(is_volume(options_of(keys, image.id)?.trashed.as_ref().map_or(&image.name, |trashed| &trashed.name)))
}

/// Refuses a new volume that has another size than all, or that some node could not keep.
pub(super) fn check_new(keys: &Keys, name: &str, size_bytes: u64) -> Result<(), AdminError> {
    if size_bytes != VOLUME_BYTES {
        return Err(FilesRefusal::BecomesFileSystem(name.to_owned()).into());
    }
    let (major, minor) = SINCE_VERSION;
    let old = keys.all::<Node>(key::NODES)?.into_iter().find(|node| !node.is_at_least(major, minor));
    old.map_or(Ok(()), |node| Err(FilesRefusal::OldNode(node.id, node.version).into()))
}

/// Whether two networks have the same addresses.
pub fn is_same_network(one: Network, other: Network) -> bool {
    one == other || one.bits == other.bits && one.contains(other.address)
}

/// A change of a file system's options.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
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
}

impl FsChange {
    /// Changes the options.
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
        }
    }
}

/// Changes a file system's options. Reads `images::reads_options`.
pub fn change(keys: &Keys, id: ImageId, change: &FsChange) -> Result<(FsOptions, MetaRequest), AdminError> {
    let image = image_of(keys, id)?;
    if !is_file_system(keys, &image)? {
        return Err(FilesRefusal::IsDisk(image.name).into());
    }
    let (options, request) = change_options(keys, id, |options| change.apply(&mut options.fs))?;
    if options.fs.exports.len() > EXPORTS_MAX {
        return Err(FilesRefusal::TooManyExports.into());
    }
    // No options are left behind by a removal that comes in between.
    let mut draft = Draft::new(keys);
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
