//! The description of a file system in the API and in `--json`, with the parts that a store shares.

use super::services::ServiceRecords;
use super::{MountCommands, reads_serving, strip_volume_prefix};
use crate::Error;
use crate::cluster::Cluster;
use crate::family::{ImageDetails, ParentSnapshot, ScheduleRule};
use crate::units::ByteSize;
use meta::problems::why_leaderless;
use meta::s3_endpoint::S3_ENDPOINT;
use meta::selection::ImageSet;
use meta::view::View;
use placement::files::{self, Export, ExportPath, FsOptions, Kind};
use placement::layers::{self, key_of};
use placement::tenants::{SUSPENDED, suspension_of, tenant_in};
use placement::{Image, ImageState, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use wire::ImageId;

/// The state of a file system or an S3 store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "VolumeState")]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// A service leads it, or will as soon as it is used.
    Served,
    /// No service leads it, so its clients wait.
    Unserved,
    /// It was stopped, and gets no leader until it is started.
    Stopped,
    /// A backup stream is being imported into it, or such an import was interrupted.
    Importing,
    /// It is the copy of a volume at another site, and is served only once it is promoted.
    Standby,
    /// A restore of the metadata could not bring it back.
    Damaged,
}

impl fmt::Display for VolumeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Served => "served",
            Self::Unserved => "unserved",
            Self::Stopped => "stopped",
            Self::Importing => "importing",
            Self::Standby => "standby",
            Self::Damaged => "damaged",
        })
    }
}

/// Where a file system or an S3 store is kept, and which service leads it.
#[derive(Serialize, JsonSchema)]
pub struct VolumeStatus {
    /// The ID of the image that holds the data.
    pub id: ImageId,
    /// The name of the pool that holds the data.
    pub pool_name: String,
    /// The name of the pool that holds the names. Null if they are with the data.
    pub names_pool_name: Option<String>,
    /// Whether clients are being served.
    pub state: VolumeState,
    /// Whether its tenant is suspended or removed. Whatever `state` is, only an administrator's commands can then use it.
    pub closed: bool,
    /// The host of the leading service. Null if there is no leader.
    pub leader: Option<String>,
    /// Why no service becomes the leader, and what to do about it. Null if nothing is in the way.
    pub unserved_because: Option<String>,
}

impl VolumeStatus {
    fn new(view: &View, image: &Image, pool_name: String, options: &FsOptions) -> Self {
        let leader = view.files.leaders.get(&image.id).map(|leader| leader.host.clone());
        let state = match image.state() {
            _ if image.standby => VolumeState::Standby,
            ImageState::Importing => VolumeState::Importing,
            ImageState::Damaged => VolumeState::Damaged,
            _ if options.stopped => VolumeState::Stopped,
            _ if leader.is_some() || view.is_idle(image.id) => VolumeState::Served,
            _ => VolumeState::Unserved,
        };
        let unserved_because = if state == VolumeState::Unserved {
            why_leaderless(view, image.id).map(|(reason, advice)| format!("{reason}; {advice}"))
        } else {
            None
        };

        let names_pool = image.names_pool.and_then(|pool| view.pools().get(&pool));
        let names_pool_name = names_pool.map(|pool| pool.name.clone());
        let closed = view.is_suspended(image.id);
        Self { id: image.id, pool_name, names_pool_name, state, closed, leader, unserved_because }
    }

    /// The state as its clients meet it, for a person to read.
    pub fn describe_state(&self) -> String {
        match self.state {
            VolumeState::Served | VolumeState::Unserved if self.closed => "closed".to_owned(),
            state if self.closed => format!("closed, {state}"),
            state => state.to_string(),
        }
    }
}

/// The attributes that file systems and S3 stores have in common with images.
#[derive(Serialize, JsonSchema)]
pub struct ImageAttributes {
    /// The time of creation, in milliseconds since 1970.
    pub created_ms: u64,
    /// The labels, by key.
    pub labels: BTreeMap<String, String>,
    /// The rules by which snapshots are taken. Empty if there is no schedule.
    pub schedule: Vec<ScheduleRule>,
    /// The number of snapshots, including hidden ones.
    pub snapshot_count: u32,
    /// The snapshot from which this was cloned. Null if it is not a clone.
    pub parent: Option<ParentSnapshot>,
}

/// A directory that has its own exports.
#[derive(Serialize, JsonSchema)]
pub struct DirectoryExports {
    /// Its path from the root of the file system.
    pub path: ExportPath,
    /// The networks that may mount the directory by NFS.
    pub exports: Vec<Export>,
    /// How to mount the directory. Null if no address is known.
    pub mount: Option<MountCommands>,
}

/// A file system with its state and settings. Every field is always present.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ShownFs")]
pub struct FsDetails {
    /// The file system's name, without the prefix `fs/`.
    pub name: String,
    #[serde(flatten)]
    pub status: VolumeStatus,
    /// The space that the files took a few seconds ago, in bytes. Null while there is no leader.
    pub used_bytes: Option<u64>,
    /// The number of files a few seconds ago. Null while there is no leader.
    pub files: Option<u64>,
    /// The limit on `used_bytes`. Null if there is none.
    pub quota_bytes: Option<u64>,
    /// The limit on `files`. Null if there is none.
    pub quota_files: Option<u64>,
    /// How long a silent client keeps the locks and open files that no other client wants, in seconds.
    pub keep_expired_s: u64,
    /// The networks that may mount the file system by NFS.
    pub exports: Vec<Export>,
    /// How to mount the file system by NFS. Null if it is not exported, or if no address is known.
    pub mount: Option<MountCommands>,
    /// The directories that are exported to their own networks.
    pub directories: Vec<DirectoryExports>,
    #[serde(flatten)]
    pub attributes: ImageAttributes,
}

impl FsDetails {
    pub fn read(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let details = ImageDetails::read(cluster, image)?;
        let metadata = VolumeMetadata::read_for(cluster, &details.image)?;
        Ok(Self::new(details, &metadata))
    }

    /// Reads all file systems outside the trash, sorted by name.
    pub fn read_all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        let images = read_volume_images(cluster, Kind::FileSystem)?;
        let metadata = VolumeMetadata::read_for_all(cluster)?;
        Ok(images.into_iter().map(|details| Self::new(details, &metadata)).collect())
    }

    /// The exports of the whole file system, and then those of its directories.
    pub fn all_exports(&self) -> impl Iterator<Item = (Option<&ExportPath>, &Export)> {
        let directories = self.directories.iter().map(|each| (&each.path, &each.exports[..]));
        files::flatten_exports(&self.exports, directories)
    }

    /// How to mount the whole file system, and then each exported directory.
    pub fn all_mounts(&self) -> impl Iterator<Item = &MountCommands> {
        self.mount.iter().chain(self.directories.iter().flat_map(|directory| &directory.mount))
    }

    /// How to mount an exported directory, or with `None` the whole file system.
    pub fn mount_of(&self, path: Option<&ExportPath>) -> Option<&MountCommands> {
        let Some(path) = path else { return self.mount.as_ref() };
        self.directories.iter().find(|directory| directory.path == *path)?.mount.as_ref()
    }

    pub(super) fn new(details: ImageDetails, metadata: &VolumeMetadata) -> Self {
        let ImageDetails { image, pool_name, labels, schedule, snapshot_count, parent, .. } = details;
        let view = &metadata.view;
        let name = strip_volume_prefix(&image.name);
        let options = metadata.options(image.id);
        let leader = view.files.leaders.get(&image.id);
        let mount = if options.exports.is_empty() { None } else { MountCommands::new(&view.files, name) };
        let directories = options.directories.iter().map(|directory| DirectoryExports {
            path: directory.path.clone(),
            exports: directory.exports.clone(),
            mount: MountCommands::new(&view.files, &format!("{name}{}", directory.path)),
        });

        Self {
            name: name.to_owned(),
            status: VolumeStatus::new(view, &image, pool_name, &options),
            used_bytes: leader.map(|leader| leader.used_bytes),
            files: leader.map(|leader| leader.files),
            quota_bytes: options.quota_bytes,
            quota_files: options.quota_files,
            keep_expired_s: options.keep_expired_s.unwrap_or(files::KEEP_EXPIRED_S),
            exports: options.exports,
            mount,
            directories: directories.collect(),
            attributes: ImageAttributes {
                created_ms: image.created_ms,
                labels,
                schedule,
                snapshot_count,
                parent,
            },
        }
    }
}

/// The options and leaders of volumes, and the services.
pub(super) struct VolumeMetadata {
    pub view: View,
    pub services: ServiceRecords,
}

impl VolumeMetadata {
    pub(super) fn read_for(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let mut prefixes = vec![key::image(image.id), key_of(layers::OPTIONS, image.id), key::hold(image.id)];
        prefixes.extend(tenant_in(&image.name).map(suspension_of));
        prefixes.extend([key::POOLS, files::SERVICES, files::ADDRESS, S3_ENDPOINT].map(str::to_owned));
        Self::read(cluster, &prefixes)
    }

    pub(super) fn read_for_all(cluster: &mut Cluster) -> Result<Self, Error> {
        let mut prefixes = reads_serving();
        prefixes.extend([key::POOLS, SUSPENDED].map(str::to_owned));
        prefixes.extend([key::IMAGES, layers::OPTIONS].map(|table| ImageSet::Volumes.in_table(table)));
        Self::read(cluster, &prefixes)
    }

    fn read(cluster: &mut Cluster, prefixes: &[String]) -> Result<Self, Error> {
        let keys = cluster.keys(prefixes)?;
        let view = keys.view()?;
        let services = view.files.records.clone();
        Ok(Self { view, services })
    }

    /// A volume without a record of options has the default ones.
    pub(super) fn options(&self, image: ImageId) -> FsOptions {
        self.view.layers.options.get(&image).map(|options| options.fs.clone()).unwrap_or_default()
    }
}

/// Reads the images of all volumes of one kind outside the trash, sorted by name.
pub(super) fn read_volume_images(cluster: &mut Cluster, kind: Kind) -> Result<Vec<ImageDetails>, Error> {
    let mut images = ImageDetails::read_matching(cluster, Some(ImageSet::Volumes), |image| {
        Kind::of(&image.name) == Some(kind)
    })?;
    images.sort_by(|left, right| left.image.name.cmp(&right.image.name));
    Ok(images)
}

pub fn describe_fs_quota(bytes: Option<u64>, files: Option<u64>) -> String {
    describe_quota(bytes, files, "files")
}

/// Describes a quota, such as `1GiB and 100 objects`. `unit` is the plural of what `count` counts.
pub fn describe_quota(bytes: Option<u64>, count: Option<u64>, unit: &str) -> String {
    match (bytes.map(ByteSize), count) {
        (Some(size), Some(count)) => format!("{size} and {count} {unit}"),
        (Some(size), None) => size.to_string(),
        (None, Some(count)) => format!("{count} {unit}"),
        (None, None) => "none".to_owned(),
    }
}

/// An export's network, with its directory if it has one.
pub fn describe_export((path, export): (Option<&ExportPath>, &Export)) -> String {
    match path {
        Some(path) => format!("{} for {path}", export.to),
        None => export.to.to_string(),
    }
}

/// An export's options, named like the flags of the command.
pub fn export_flags(export: &Export) -> Vec<&'static str> {
    let mut flags = vec![if export.read_only { "read-only" } else { "read-write" }];
    if export.no_root_squash {
        flags.push("no-root-squash");
    }
    if export.look_up_groups {
        flags.push("look-up-groups");
    }
    if export.any_port {
        flags.push("any-port");
    }
    if export.unstable_writes {
        flags.push("unstable-writes");
    }
    if export.delegations {
        flags.push("delegations");
    }
    if export.no_delegations {
        flags.push("no-delegations");
    }
    flags
}
