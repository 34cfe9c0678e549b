//! Images with their users, their space, their snapshots and their clones.

use crate::Error;
use crate::cluster::Cluster;
use crate::error::Silent;
use crate::family::{Family, ShownImage, ShownSnapshot};
use crate::units::Seconds;
use crate::usage::ImageSpace;
use crate::users::{self, Asked, Users};
use meta::txn::last_word;
use placement::files::Kind;
use placement::layers::{self, Snapshot};
use placement::{ImageState, ImageUser};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// How long the space of one image is counted, unless the caller says it.
pub const INFO_LIMIT: Seconds = Seconds(5);
/// Images in one tree of relatives.
const RELATIVES_MAX: usize = 1000;

/// An image with its users.
#[derive(Serialize, JsonSchema)]
pub struct ListedImage {
    /// What the metadata says of it.
    #[serde(flatten)]
    pub about: ShownImage,
    /// Who has it open.
    pub users: Vec<ImageUser>,
    /// Nodes whose clients are not among the users.
    pub nodes_not_asked: Vec<Silent>,
}

impl ListedImage {
    fn new(about: ShownImage, users: &Users) -> Self {
        Self {
            users: users.of(about.image.id).cloned().collect(),
            nodes_not_asked: users.silent.clone(),
            about,
        }
    }

    /// What is to be done about an import or a removal that nobody continues with.
    pub fn advice(&self) -> Option<String> {
        let name = &self.about.image.name;
        if !self.users.is_empty() || self.nodes_not_asked.iter().any(Silent::may_hide_users) {
            return None;
        }
        let rm = format!("`drystone image rm {}`", last_word(name));
        match self.about.image.state() {
            ImageState::Ready | ImageState::Trashed => None,
            ImageState::Damaged => Some(format!("{name} is damaged: see `drystone status`")),
            ImageState::Importing if self.about.receiving => Some(format!(
                "the import of {name} was cut off: repeat the import, send or move, or undo it with `drystone image import --abort {}`",
                last_word(name)
            )),
            ImageState::Importing => Some(format!(
                "the import of {name} was cut off: {rm} removes what it left, `drystone image import --again` does \
                 that and imports it again"
            )),
            ImageState::Removing => Some(format!("the removal of {name} was cut off: {rm} finishes it")),
        }
    }
}

/// Which images to list.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Wanted {
    /// Only those in this pool.
    pub pool: Option<String>,
    /// Only those with all of these labels, each as `KEY` or `KEY=VALUE`.
    pub label: Vec<String>,
    /// Also those in the trash.
    pub all: bool,
    /// Do not ask the nodes who has them open.
    pub no_users: bool,
}

/// The images that were wanted, and what was left out.
pub struct Found {
    /// By number.
    pub shown: Vec<ListedImage>,
    /// How many file systems and stores there are besides, if any.
    pub volumes: Vec<(Kind, usize)>,
    /// How many more are in the trash.
    pub trashed: usize,
    /// Nodes that have not named their users.
    pub silent: Vec<Silent>,
}

fn has(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|own| own == value),
        None => labels.contains_key(wanted),
    }
}

fn asked(no_users: bool) -> Asked {
    if no_users { Asked::Nobody } else { Asked::Live }
}

/// Lists disks: no file systems, and no stores.
pub fn list(cluster: &mut Cluster, wanted: &Wanted) -> Result<Found, Error> {
    let mut images = ShownImage::all(cluster)?;
    if let Some(name) = &wanted.pool {
        cluster.pool(name)?;
        images.retain(|about| about.pool_name == *name);
    }
    images.retain(|about| wanted.label.iter().all(|label| has(&about.labels, label)));
    let of_kind =
        |kind: &Kind| (*kind, images.extract_if(.., |it| Kind::of(&it.image.name) == Some(*kind)).count());
    let volumes = Vec::from_iter(Kind::ALL.iter().map(of_kind).filter(|(_, count)| *count > 0));
    let trashed =
        images.extract_if(.., |about| !wanted.all && about.image.state() == ImageState::Trashed).count();
    let users = users::ask(cluster, None, asked(wanted.no_users))?;
    let shown = images.into_iter().map(|about| ListedImage::new(about, &users)).collect();
    Ok(Found { shown, volumes, trashed, silent: users.silent })
}

/// An image or a snapshot with its space.
#[derive(Serialize, JsonSchema)]
pub struct ImageInfo {
    /// The image.
    #[serde(flatten)]
    pub shown: ListedImage,
    /// What it takes.
    pub space: Option<ImageSpace>,
    /// Why the space could not be counted.
    pub space_error: Option<String>,
    /// The one that was asked for.
    pub snapshot: Option<CountedSnapshot>,
    /// All, unless one was.
    pub snapshots: Vec<CountedSnapshot>,
    /// The record of the one that was asked for.
    #[serde(skip)]
    pub named: Option<Snapshot>,
}

/// A snapshot with its space.
#[derive(Serialize, JsonSchema)]
pub struct CountedSnapshot {
    /// The snapshot.
    #[serde(flatten)]
    pub about: ShownSnapshot,
    /// What neither the image nor another snapshot has.
    pub unique_bytes: Option<u64>,
    /// The same, or 0 while clones need it. A key that may not see every clone cannot tell.
    pub frees_bytes: Option<u64>,
}

/// Of `image` or `image@snapshot`. Its space is counted for at most `limit`, and not at all without one.
pub fn info(
    cluster: &mut Cluster,
    name: &str,
    limit: Option<Seconds>,
    no_users: bool,
) -> Result<ImageInfo, Error> {
    let (image, named) = cluster.resolve(name)?;
    let about = ShownImage::one(cluster, image.id)?;
    let all = if named.is_some() { Vec::new() } else { cluster.snapshots(image.id)? };
    let family = (named.is_some() || !all.is_empty()).then(|| Family::read(cluster)).transpose()?;
    let users = users::ask(cluster, Some(image.id), asked(no_users))?;
    let counted = limit.map(|limit| ImageSpace::count(cluster, &image, named.as_ref(), limit)).transpose();
    let (space, space_error) =
        counted.map_or_else(|error| (None, Some(error.to_string())), |space| (space, None));
    let sees_all_clones = cluster.sees_all_images()?;
    let count = |snapshot: &Snapshot| {
        let about = family.as_ref()?.show(snapshot);
        let unique_bytes = space.as_ref().map(|space| space.by_snapshot.get(&about.id).copied().unwrap_or(0));
        let frees_bytes = unique_bytes.and_then(|bytes| {
            if about.clones.is_empty() { sees_all_clones.then_some(bytes) } else { Some(0) }
        });
        Some(CountedSnapshot { about, unique_bytes, frees_bytes })
    };
    let (snapshot, snapshots) = (named.as_ref().and_then(count), all.iter().filter_map(count).collect());
    Ok(ImageInfo { shown: ListedImage::new(about, &users), space, space_error, snapshot, snapshots, named })
}

/// The snapshots of one image or of all, hidden ones too.
pub fn snapshots(cluster: &mut Cluster, image: Option<&str>) -> Result<Vec<ShownSnapshot>, Error> {
    let all: Vec<Snapshot> = match image.map(|name| cluster.image(name)).transpose()? {
        Some(image) => cluster.snapshots(image.id)?,
        None => cluster.list(layers::SNAPSHOTS)?,
    };
    let family = Family::read(cluster)?;
    Ok(all.iter().map(|snapshot| family.show(snapshot)).collect())
}

/// The clones of an image or a snapshot; with `descendants` theirs, too.
pub fn children(cluster: &mut Cluster, name: &str, descendants: bool) -> Result<Vec<ShownImage>, Error> {
    let (image, snapshot) = cluster.resolve(name)?;
    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    let children = BTreeSet::from_iter(Family::read(cluster)?.children(image.id, layer, descendants));
    Ok(ShownImage::all(cluster)?.into_iter().filter(|about| children.contains(&about.image.id)).collect())
}

/// An image with all that descends from it.
#[derive(Serialize, JsonSchema)]
pub struct Relative {
    /// Its name, or the last one that it had.
    name: String,
    id: ImageId,
    /// Null if it was removed, and only its clones keep it.
    state: Option<ImageState>,
    disk_bytes: Option<u64>,
    /// The oldest first.
    snapshots: Vec<Fork>,
}

/// A snapshot with its clones.
#[derive(Serialize, JsonSchema)]
struct Fork {
    #[serde(flatten)]
    about: ShownSnapshot,
    children: Vec<Relative>,
    /// Clones that the tree has no room for.
    more: usize,
}

/// The tree below an image.
pub fn relatives(cluster: &mut Cluster, name: &str) -> Result<Relative, Error> {
    let (id, family, mut room) = (cluster.image(name)?.id, Family::read(cluster)?, RELATIVES_MAX);
    relative(cluster, &family, id, &mut room)
}

fn relative(
    cluster: &mut Cluster,
    family: &Family,
    id: ImageId,
    room: &mut usize,
) -> Result<Relative, Error> {
    *room = room.saturating_sub(1);
    let mut snapshots = Vec::new();
    for snapshot in cluster.snapshots(id)? {
        let (clones, mut children) = (family.clones_of(&snapshot), Vec::new());
        for clone in clones {
            if *room > 0 {
                children.push(relative(cluster, family, *clone, room)?);
            }
        }
        snapshots.push(Fork { about: family.show(&snapshot), more: clones.len() - children.len(), children });
    }
    let image = family.images.get(&id);
    let (state, disk_bytes) = image.map(|image| (image.state(), image.disk_bytes())).unzip();
    Ok(Relative { name: family.name(id), id, state, disk_bytes, snapshots })
}
