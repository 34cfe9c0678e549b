//! Volumes, which are file systems and S3 stores, as administration sees them: their state, who has them open, and how clients
//! reach them.

mod details;
mod mounting;
mod names;
mod ports;
mod readiness;
mod removal;
pub mod repairs;
mod services;
mod stores;

pub use crate::error::{SERVICE_PROGRAM, is_service};
pub use details::{
    DirectoryExports, FsDetails, ImageAttributes, VolumeState, VolumeStatus, describe_export,
    describe_fs_quota, describe_quota, export_flags,
};
pub use meta::mounts::MOUNT_PROGRAM;
pub use meta::names::{display_name, start_command};
pub use mounting::MountCommands;
pub use names::{check_disk, fs_image_name, strip_volume_prefix, volume_image_name};
pub use ports::ReservedPorts;
pub use ports::check_store_port;
pub use readiness::{advice_without_leader, wait_until_served};
pub use removal::{check_removable, wait_until_closed, with_volume_stopped};
pub(crate) use services::reads_serving;
pub use services::{FilesStatus, ServiceDetails, Services};
pub use stores::StoreDetails;
pub use stores::{HTTP_PORT, HTTPS_PORT, endpoints, shared_endpoints};

use crate::Error;
use crate::cluster::Cluster;
use meta::selection::ImageSet;
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, kind_of};
use meta::txn::{images, some_of};
use placement::files::{FsOptions, Kind};
use placement::{Image, ImageState, key};
use wire::ImageId;

impl Cluster {
    /// Looks up the image of a volume. The name may have the prefix of its kind or not.
    pub fn volume(&mut self, kind: Kind, name: &str) -> Result<Image, Error> {
        if name.contains('@') {
            let reason = "it names a snapshot: see `drystone snap --help`";
            return Err(Error::refused(format!("use '{name}' as a {}", kind.noun()), reason));
        }

        let name = volume_image_name(kind, name);
        let not_found = || Error::not_found(kind.noun(), strip_volume_prefix(&name));
        let id: ImageId = self.value(&key::image_name(&name))?.ok_or_else(not_found)?;
        self.value(&key::image(id))?.ok_or_else(not_found)
    }

    /// Looks up the image of a volume, and checks that the caller's key may change it.
    pub fn volume_to_change(&mut self, kind: Kind, name: &str) -> Result<Image, Error> {
        let image = self.volume(kind, name)?;
        self.check_right(Edit::Nothing { image: image.id })?;
        Ok(image)
    }

    /// Checks that the volume in `NAME[@SNAPSHOT]` exists, and returns the whole with the prefix of its kind.
    pub fn volume_spec(&mut self, kind: Kind, spec: &str) -> Result<String, Error> {
        let name = spec.split('@').next().unwrap_or(spec);
        self.volume(kind, name)?;
        Ok(volume_image_name(kind, spec))
    }

    /// Looks up the image of a file system, by `name` or `fs/name`.
    pub fn file_system(&mut self, name: &str) -> Result<Image, Error> {
        self.volume(Kind::FileSystem, name)
    }

    /// Looks up the image of a file system, and checks that the caller's key may change it.
    pub fn file_system_to_change(&mut self, name: &str) -> Result<Image, Error> {
        self.volume_to_change(Kind::FileSystem, name)
    }

    /// Returns the given name of a store, which defaults to that of the cluster's only store.
    pub fn store_name(&mut self, given: Option<&str>) -> Result<String, Error> {
        if let Some(name) = given {
            return Ok(name.to_owned());
        }

        let images: Vec<Image> = self.list(&ImageSet::Volumes.in_table(placement::key::IMAGES))?;
        let stores: Vec<&str> =
            images.iter().filter_map(|image| image.name.strip_prefix(Kind::Store.prefix())).collect();
        let reason = match stores[..] {
            [only] => return Ok(only.to_owned()),
            [] => "there is none: `drystone s3 create main` makes one".to_owned(),
            _ => format!("give --store: there are {}", some_of(&stores)),
        };
        Err(Error::refused("tell which store is meant", reason))
    }

    /// The kind of volume that an image holds, or `None` for a disk.
    pub fn kind_of(&mut self, image: &Image) -> Result<Option<Kind>, Error> {
        if image.state() != ImageState::Trashed {
            return Ok(Kind::of(&image.name));
        }

        // In the trash, the name that tells the kind is kept in the image's options.
        let keys = self.keys(&images::reads_options(image.id))?;
        Ok(kind_of(&keys, image)?)
    }

    pub fn change_file_system(&mut self, image: ImageId, change: FsChange) -> Result<FsOptions, Error> {
        self.edit(Edit::FileSystem { image, change })
    }
}
