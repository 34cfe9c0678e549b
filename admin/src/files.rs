//! File systems and stores as administration sees them: how they are, who has them open, and how clients reach them.

mod mounting;
mod ports;
mod problems;
mod services;
mod stores;

pub use crate::error::{SERVICE_PROGRAM, is_service};
pub use mounting::MountLines;
pub use ports::ReservedPorts;
pub(crate) use ports::check_store_port;
pub(crate) use problems::{ServiceFindings, waiting_mounts};
pub use services::{FilesStatus, Services, ShownService};
pub use stores::ShownStore;
pub(crate) use stores::endpoints;

use crate::Error;
use crate::cluster::Cluster;
use crate::family::{Period, ShownImage, ShownParent};
use crate::units::ByteSize;
use crate::users::{self, Asked};
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, kind_of, split};
use meta::txn::{images, last_word, some_of};
use meta::view::View;
use placement::files::{self, Export, FsOptions, Kind, is_volume};
use placement::layers::{self, key_of};
use placement::{Image, ImageState, ImageUser, key};
use schemars::JsonSchema;
use serde::Serialize;
use services::{Records, records};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::ImageId;

/// What a FUSE mount tells the nodes that it is.
pub const MOUNT_PROGRAM: &str = "drystone fs mount";
/// How long services may take to close a file system. One that has died is forgotten sooner.
const CLOSE_LIMIT: Duration = Duration::from_secs(30);

/// `file system home` for the image `fs/home`, `store main` for `s3/main`, and `image vm1` for a disk.
pub fn called(image_name: &str) -> String {
    split(image_name)
        .map_or_else(|| format!("image {image_name}"), |(kind, own)| format!("{} {own}", kind.noun()))
}

/// A volume's name, from its own or from that of its image.
pub fn own_name(name: &str) -> &str {
    split(name).map_or(name, |(_, own)| own)
}

/// The reverse. A snapshot's name may follow.
pub fn volume_name(kind: Kind, name: &str) -> String {
    kind.image_name(name.strip_prefix(kind.prefix()).unwrap_or(name))
}

/// The same of a file system.
pub fn image_name(name: &str) -> String {
    volume_name(Kind::FileSystem, name)
}

/// The command that has the services open a volume again.
pub fn start_command(image_name: &str) -> String {
    let (kind, own) = split(image_name).unwrap_or((Kind::FileSystem, image_name));
    format!("`drystone {} start {}`", kind.command(), last_word(own))
}

/// The prefixes that say who serves file systems.
pub(crate) fn reads_serving() -> Vec<String> {
    [key::HOLDS, files::SERVICES, files::ADDRESS].map(str::to_owned).to_vec()
}

/// A file system's quota in words.
pub fn quota_in_words(bytes: Option<u64>, files: Option<u64>) -> String {
    limits_in_words(bytes, files, "files")
}

/// The same of any `things`.
pub fn limits_in_words(bytes: Option<u64>, count: Option<u64>, things: &str) -> String {
    let limits =
        [bytes.map(|bytes| ByteSize(bytes).to_string()), count.map(|count| format!("{count} {things}"))];
    limits.into_iter().flatten().reduce(|one, other| format!("{one} and {other}")).unwrap_or("none".into())
}

/// What an export allows, by the flags that say so.
pub fn export_flags(export: &Export) -> Vec<&'static str> {
    let flags = [
        (if export.read_only { "read-only" } else { "read-write" }, true),
        ("no-root-squash", export.no_root_squash),
        ("look-up-groups", export.look_up_groups),
        ("any-port", export.any_port),
    ];
    flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
}

/// How a file system is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "VolumeState")]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It has a leader.
    Served,
    /// It has none: its clients wait.
    Unserved,
    /// It is to have none.
    Stopped,
    /// A stream is being applied to it, or was cut off.
    Importing,
    /// A restore could not bring it back.
    Damaged,
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Where a volume of either kind is, and who leads it.
#[derive(Serialize, JsonSchema)]
pub struct Status {
    /// The number of its image.
    pub id: ImageId,
    /// Its pool.
    pub pool_name: String,
    /// See there.
    pub state: State,
    /// The host of its leader.
    pub leader: Option<String>,
    /// Why it gets none, and what to do.
    pub unserved_because: Option<String>,
}

/// What a volume of either kind has like any image.
#[derive(Serialize, JsonSchema)]
pub struct OfImage {
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its schedule.
    pub schedule: Vec<Period>,
    /// Hidden ones count.
    pub snapshot_count: u32,
    /// Of a clone.
    pub parent: Option<ShownParent>,
}

/// A file system with all that the metadata says of it. Programs rely on these fields: none is ever left out.
#[derive(Serialize, JsonSchema)]
pub struct ShownFs {
    /// Without `fs/`.
    pub name: String,
    /// How it is.
    #[serde(flatten)]
    pub status: Status,
    /// What its files took a few seconds ago. Only a leader knows.
    pub used_bytes: Option<u64>,
    /// How many there were.
    pub files: Option<u64>,
    /// The limit on the first.
    pub quota_bytes: Option<u64>,
    /// The limit on the second.
    pub quota_files: Option<u64>,
    /// Who may mount it by NFS.
    pub exports: Vec<Export>,
    /// How they do it, if it is exported and some address is known.
    pub mount: Option<MountLines>,
    /// What it has like any image.
    #[serde(flatten)]
    pub of_image: OfImage,
}

fn read_one<T>(
    cluster: &mut Cluster,
    image: ImageId,
    show: fn(ShownImage, &View, &Records) -> T,
) -> Result<T, Error> {
    let about = ShownImage::one(cluster, image)?;
    let own = [key::image(image), key_of(layers::OPTIONS, image), files::leader_key(image)];
    let reads = [own, [key::POOLS, files::SERVICES, files::ADDRESS].map(str::to_owned)].concat();
    let keys = cluster.keys(&reads)?;
    let view = keys.view()?;
    Ok(show(about, &view, &records(&keys, &view.files)))
}

fn read_all<T>(
    cluster: &mut Cluster,
    kind: Kind,
    show: fn(ShownImage, &View, &Records) -> T,
) -> Result<Vec<T>, Error> {
    let mut images = ShownImage::all(cluster)?;
    images.retain(|about| Kind::of(&about.image.name) == Some(kind));
    images.sort_by(|one, other| one.image.name.cmp(&other.image.name));
    let reads = [key::POOLS, key::IMAGES, layers::OPTIONS].map(str::to_owned).to_vec();
    let keys = cluster.keys(&[reads_serving(), reads].concat())?;
    let view = keys.view()?;
    let records = records(&keys, &view.files);
    Ok(images.into_iter().map(|about| show(about, &view, &records)).collect())
}

impl ShownFs {
    /// Of one file system.
    pub fn one(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        read_one(cluster, image, |about, view, _| Self::new(about, view))
    }

    /// Of all outside the trash, by name.
    pub fn all(cluster: &mut Cluster) -> Result<Vec<Self>, Error> {
        read_all(cluster, Kind::FileSystem, |about, view, _| Self::new(about, view))
    }

    fn new(about: ShownImage, view: &View) -> Self {
        let ShownImage { image, pool_name, labels, schedule, snapshot_count, parent, .. } = about;
        let FsOptions { quota_bytes, quota_files, exports, stopped, .. } =
            view.layers.options.get(&image.id).map(|options| options.fs.clone()).unwrap_or_default();
        let (leader, name) = (view.files.leaders.get(&image.id), own_name(&image.name));
        let state = match image.state() {
            ImageState::Importing => State::Importing,
            ImageState::Damaged => State::Damaged,
            _ if stopped => State::Stopped,
            _ if leader.is_some() => State::Served,
            _ => State::Unserved,
        };
        let why = meta::problems::why_unled(view, image.id).filter(|_| state == State::Unserved);
        let unserved_because = why.map(|(why, advice)| format!("{why}; {advice}"));
        let host = leader.map(|leader| leader.host.clone());
        Self {
            name: name.to_owned(),
            status: Status { id: image.id, pool_name, state, leader: host, unserved_because },
            used_bytes: leader.map(|leader| leader.used_bytes),
            files: leader.map(|leader| leader.files),
            quota_bytes,
            quota_files,
            mount: MountLines::new(&view.files, name).filter(|_| !exports.is_empty()),
            exports,
            of_image: OfImage { created_ms: image.created_ms, labels, schedule, snapshot_count, parent },
        }
    }
}

impl Cluster {
    /// The image of a volume, by its own name or that of the image.
    pub fn volume(&mut self, kind: Kind, name: &str) -> Result<Image, Error> {
        if name.contains('@') {
            let why = format!("it names a snapshot: see `drystone {} snap --help`", kind.command());
            return Err(Error::refused(format!("use '{name}' as a {}", kind.noun()), why));
        }
        let name = volume_name(kind, name);
        let id = self.value::<ImageId>(&key::image_name(&name))?;
        let image = id.map(|id| self.value(&key::image(id))).transpose()?.flatten();
        image.ok_or_else(|| Error::not_found(kind.noun(), own_name(&name)))
    }

    /// The same of one that the key may change.
    pub fn volume_to_change(&mut self, kind: Kind, name: &str) -> Result<Image, Error> {
        let image = self.volume(kind, name)?;
        self.check_right(Edit::Nothing { image: image.id }).map(|()| image)
    }

    /// `NAME[@SNAPSHOT]` of a volume that exists, as images are named.
    pub fn volume_spec(&mut self, kind: Kind, spec: &str) -> Result<String, Error> {
        self.volume(kind, spec.split('@').next().unwrap_or(spec)).map(|_| volume_name(kind, spec))
    }

    /// The image of a file system, by `name` or `fs/name`.
    pub fn file_system(&mut self, name: &str) -> Result<Image, Error> {
        self.volume(Kind::FileSystem, name)
    }

    /// The same of one that the key may change.
    pub fn file_system_to_change(&mut self, name: &str) -> Result<Image, Error> {
        self.volume_to_change(Kind::FileSystem, name)
    }

    /// What an image holds, also in the trash. `None`: it is a disk.
    pub fn kind_of(&mut self, image: &Image) -> Result<Option<Kind>, Error> {
        match image.state() {
            ImageState::Trashed => Ok(kind_of(&self.keys(&images::reads_options(image.id))?, image)?),
            _ => Ok(Kind::of(&image.name)),
        }
    }

    pub(crate) fn change_file_system(
        &mut self,
        image: ImageId,
        change: FsChange,
    ) -> Result<FsOptions, Error> {
        self.edit(Edit::FileSystem { image, change })
    }
}

/// Refuses to use a volume as a disk. `what` is tried with it: `map`, `attach`.
pub fn check_disk(image_name: &str, what: &str) -> Result<(), Error> {
    let why = match split(image_name).map(|(kind, own)| (kind, last_word(own))) {
        None => return Ok(()),
        Some((Kind::Store, word)) => {
            format!("it is a store, not a disk: `drystone s3 info {word}` shows its endpoint")
        }
        Some((_, word)) => {
            format!("it is a file system, not a disk: `drystone fs mount {word} /mnt` mounts it")
        }
    };
    Err(Error::refused(format!("{what} {image_name}"), why))
}

/// What a plan warns of before a store, or its newer part, is destroyed.
pub(crate) const OVERRIDES_LOCK: &str =
    "object lock does not hold against this: locked objects are destroyed, too";

/// Waits until no service has a stopped volume open, and returns the other users.
pub(crate) fn wait_until_closed(cluster: &mut Cluster, image: &Image) -> Result<Vec<ImageUser>, Error> {
    cluster.wait_until(CLOSE_LIMIT, |cluster, is_late| {
        let is_led = !cluster.range(&key::holder_alive(image.id))?.is_empty();
        let found = users::ask(cluster, Some(image.id), Asked::Live)?;
        let (services, others): (Vec<ImageUser>, _) = found.of(image.id).cloned().partition(is_service);
        match (is_led || !services.is_empty(), is_late) {
            (false, _) => Ok(Some(others)),
            (true, false) => Ok(None),
            (true, true) => {
                let names = some_of(&Vec::from_iter(services.iter().map(users::in_short)));
                Err(Error::timed_out(
                    format!(
                        "services to close {} ({names}; end the process of one that hangs)",
                        called(&image.name)
                    ),
                    CLOSE_LIMIT,
                ))
            }
        }
    })
}

/// Refuses to take an image away from its users. Services are none: `without_services` sends them away.
pub(crate) fn check_removable(cluster: &mut Cluster, image: &Image, what: &str) -> Result<(), Error> {
    let Some((_, own)) = split(&image.name) else { return users::check_unused(cluster, image, what) };
    let networks = Vec::from_iter(cluster.options(image.id)?.fs.exports.iter().map(|export| export.to));
    if !networks.is_empty() {
        let why = format!(
            "it is exported to {}, where it may be mounted: run `drystone fs unexport --all {}` first, or give --force",
            some_of(&networks),
            last_word(own)
        );
        return Err(Error::refused(what, why));
    }
    users::check_users(cluster, image, what, |user| !is_service(user))
}

/// Takes an image away. A volume is stopped meanwhile, unless by `force`, and is not left so.
pub(crate) fn without_services<T>(
    cluster: &mut Cluster,
    image: &Image,
    (what, force): (&str, bool),
    take: impl FnOnce(&mut Cluster) -> Result<T, Error>,
) -> Result<T, Error> {
    if force || !is_volume(&image.name) {
        return take(cluster);
    }
    let was_stopped = cluster.options(image.id)?.fs.stopped;
    if !was_stopped {
        cluster.change_file_system(image.id, FsChange::Stopped(true))?;
    }
    let taken = wait_until_closed(cluster, image)
        .and_then(|_| users::check_unused(cluster, image, what))
        .and_then(|()| take(cluster));
    if !was_stopped && cluster.value::<Image>(&key::image(image.id))?.is_some() {
        cluster.change_file_system(image.id, FsChange::Stopped(false))?;
    }
    taken
}
