//! Listings of images with their users, their space, their snapshots and their clones.

use crate::usage::ImageSpace;
use admin_cluster::cluster::Cluster;
use admin_cluster::error::SilentNode;
use admin_cluster::family::{CloneDepth, CloneGraph, ImageDetails, SnapshotDetails};
use admin_cluster::units::Seconds;
use admin_cluster::users::{self, QueryScope, UserReport};
use admin_cluster::{Error, copies};
use meta::image_order::{FoundImages, ImageSearch, has_label};
use meta::selection::ImageSet;
use meta::txn::last_word;
use placement::files::Kind;
use placement::layers::{self, ImageOptions, Snapshot};
use placement::{Image, ImageState, ImageUser, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::slice;
use wire::{ImageId, PoolId};

/// The default timeout for counting the space of one image.
pub const DEFAULT_SPACE_TIMEOUT: Seconds = Seconds(5);
/// How many images one tree of clones lists.
const TREE_IMAGES_MAX: usize = 1000;
/// The fewest images that are read at once for a page, of which a filter may leave few.
const BATCH_IMAGES_MIN: u32 = 100;

/// An image with the clients that have it open.
#[derive(Serialize, JsonSchema)]
pub struct ListedImage {
    #[serde(flatten)]
    pub details: ImageDetails,
    /// The clients that have the image open.
    pub users: Vec<ImageUser>,
    /// The nodes that were not asked or did not answer. Their clients are missing from `users`.
    pub nodes_not_asked: Vec<SilentNode>,
}

impl ListedImage {
    fn new(details: ImageDetails, report: &UserReport) -> Self {
        let users = report.of(details.image.id).cloned().collect();
        Self { details, users, nodes_not_asked: report.silent.clone() }
    }

    /// Says what to do about an image that is damaged, or whose import or removal was abandoned.
    pub fn advice(&self) -> Option<String> {
        let may_be_in_use =
            !self.users.is_empty() || self.nodes_not_asked.iter().any(SilentNode::may_hide_users);
        if may_be_in_use {
            return None;
        }

        let name = &self.details.image.name;
        let argument = last_word(name);
        let remove = format!("`drystone image rm {argument}`");
        match self.details.image.state() {
            ImageState::Ready | ImageState::Trashed => None,
            ImageState::Damaged => Some(format!("{name} is damaged: see `drystone status`")),
            ImageState::Importing if self.details.image.standby => None,
            ImageState::Importing if self.details.receiving => Some(format!(
                "the import of {name} was cut off: repeat the import, send or move, or undo it with \
                 `drystone image import --cancel {argument}`"
            )),
            ImageState::Importing => Some(format!(
                "the import of {name} was cut off: {remove} removes what it left, \
                 `drystone image import --again` does that and imports it again"
            )),
            ImageState::Removing => Some(format!("the removal of {name} was cut off: {remove} finishes it")),
        }
    }
}

/// Selects the images to list.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImageFilter {
    /// List only the images in this pool.
    pub pool: Option<String>,
    /// List only the images whose names begin with this text.
    pub prefix: Option<String>,
    /// List only the images that have all of these labels, each given as `KEY` or `KEY=VALUE`.
    pub label: Vec<String>,
    /// Include the images in the trash.
    pub all: bool,
    /// Include the images of file systems and stores.
    pub volumes: bool,
    /// Do not ask the nodes who has the images open.
    pub no_users: bool,
}

/// The images that match a filter, and counts of those that were left out.
pub struct ImageListing {
    /// The images, sorted by ID.
    pub images: Vec<ListedImage>,
    /// How many volumes were left out, for each kind that has any.
    pub volumes: Vec<(Kind, usize)>,
    /// How many images were left out because they are in the trash.
    pub trashed: usize,
    /// The nodes that have not named their clients.
    pub silent: Vec<SilentNode>,
}

/// Lists the images that are disks. File systems and stores are only counted, unless the filter asks for them.
pub fn list(cluster: &mut Cluster, filter: &ImageFilter) -> Result<ImageListing, Error> {
    list_page(cluster, filter, None)
}

/// A part of the list of images.
#[derive(Clone, Copy, Debug)]
pub struct ImagePage {
    /// It has only images with higher IDs.
    pub after: ImageId,
    /// It has this many, unless it is the last.
    pub limit: u32,
}

impl ImageFilter {
    fn has_name_and_labels(&self, details: &ImageDetails) -> bool {
        self.prefix.as_ref().is_none_or(|prefix| details.image.name.starts_with(prefix))
            && self.label.iter().all(|selector| has_label(&details.labels, selector))
    }

    /// The images that may match, in the order of their numbers, if they can be found without reading all others.
    fn candidates(&self, cluster: &mut Cluster, pool: Option<PoolId>) -> Result<Option<Vec<ImageId>>, Error> {
        let mut candidates = if let Some(prefix) = &self.prefix {
            Some(cluster.list::<ImageId>(&key::image_name(prefix))?)
        } else if self.label.is_empty() {
            None
        } else {
            let found = cluster.value::<FoundImages>(&ImageSearch::by_labels(pool, &self.label).prefix())?;
            found.filter(|found| !found.has_more).map(|found| found.images)
        };

        if let Some(candidates) = &mut candidates {
            candidates.sort_unstable();
        }
        Ok(candidates)
    }

    fn query_users(&self, cluster: &mut Cluster) -> Result<UserReport, Error> {
        users::query(cluster, None, if self.no_users { QueryScope::NoNodes } else { QueryScope::LiveNodes })
    }

    /// Whether an image that matches is listed, and not only counted.
    fn lists(&self, image: &Image) -> bool {
        (self.volumes || Kind::of(&image.name).is_none())
            && (self.all || image.state() != ImageState::Trashed)
    }
}

/// Reads the matching images up to the page's last listed one.
fn read_page(
    cluster: &mut Cluster,
    filter: &ImageFilter,
    is_in_pool: impl Fn(&Image) -> bool,
    ImagePage { mut after, limit }: ImagePage,
) -> Result<Vec<ImageDetails>, Error> {
    let mut images = Vec::new();
    let mut missing = limit;
    loop {
        let set = ImageSet::Page(ImageId(after.0.saturating_add(1)), limit.max(BATCH_IMAGES_MIN));
        let batch = ImageDetails::read_matching(cluster, Some(set), |image| image.id > after)?;
        let Some(last) = batch.last() else { return Ok(images) };
        after = last.image.id;

        for details in batch.into_iter().filter(|it| is_in_pool(&it.image) && filter.has_name_and_labels(it))
        {
            missing = missing.saturating_sub(filter.lists(&details.image).into());
            images.push(details);
            if missing == 0 {
                return Ok(images);
            }
        }
    }
}

/// Like [`list`], for one page if that is given.
pub fn list_page(
    cluster: &mut Cluster,
    filter: &ImageFilter,
    page: Option<ImagePage>,
) -> Result<ImageListing, Error> {
    // An unknown pool is an error, not an empty list.
    let pool = filter.pool.as_ref().map(|name| cluster.pool(name)).transpose()?.map(|pool| pool.id);
    let is_in_pool = |image: &Image| pool.is_none_or(|pool| image.pool == pool);
    let mut images = match page {
        Some(page) => read_page(cluster, filter, is_in_pool, page)?,
        None => match filter.candidates(cluster, pool)? {
            Some(candidates) => ImageDetails::read_each(cluster, &candidates)?,
            None => ImageDetails::read_matching(cluster, pool.map(ImageSet::Pool), is_in_pool)?,
        },
    };
    images.retain(|details| is_in_pool(&details.image) && filter.has_name_and_labels(details));

    let mut volumes = Vec::new();
    for &kind in Kind::ALL.iter().filter(|_| !filter.volumes) {
        let count = images.extract_if(.., |details| Kind::of(&details.image.name) == Some(kind)).count();
        if count > 0 {
            volumes.push((kind, count));
        }
    }

    let mut trashed = 0;
    if !filter.all {
        trashed = images.extract_if(.., |details| details.image.state() == ImageState::Trashed).count();
    }

    let report = filter.query_users(cluster)?;
    let images = images.into_iter().map(|details| ListedImage::new(details, &report)).collect();
    Ok(ImageListing { images, volumes, trashed, silent: report.silent })
}

/// Has a node find a page of the images that match both the filter and the search. `None` if the node cannot.
pub fn search(
    cluster: &mut Cluster,
    filter: &ImageFilter,
    search: ImageSearch,
) -> Result<Option<(Vec<ListedImage>, FoundImages)>, Error> {
    if filter.prefix.is_some() || filter.volumes {
        return Ok(None);
    }

    let pool = filter.pool.as_ref().map(|name| cluster.pool(name)).transpose()?.map(|pool| pool.id);
    let search = ImageSearch { pool, labels: filter.label.clone(), with_trash: filter.all, ..search };
    let Some(found) = cluster.value::<FoundImages>(&search.prefix())? else { return Ok(None) };

    let images = ImageDetails::read_each(cluster, &found.images)?;
    let report = filter.query_users(cluster)?;
    Ok(Some((images.into_iter().map(|details| ListedImage::new(details, &report)).collect(), found)))
}

/// An image with its users, its snapshots and the space that they take.
#[derive(Serialize, JsonSchema)]
pub struct ImageInfo {
    #[serde(flatten)]
    pub listed: ListedImage,
    /// What the image is a copy of. Null unless `image send` has written it.
    pub copy_of: Option<CopySource>,
    /// The kinds of settings that it has from its source, and that `image apply-settings` would put into effect.
    pub dormant_settings: Vec<&'static str>,
    /// The space that the image and its snapshots take. Null if it was not counted.
    pub space: Option<ImageSpace>,
    /// Why the space could not be counted. Null unless that was tried and failed.
    pub space_error: Option<String>,
    /// The snapshot, if the request named one.
    pub snapshot: Option<CountedSnapshot>,
    /// All snapshots of the image. Empty if the request named one.
    pub snapshots: Vec<CountedSnapshot>,
    /// The record of the snapshot that the request named.
    #[serde(skip)]
    pub snapshot_record: Option<Snapshot>,
}

/// The image that `image send` has brought a copy from.
#[derive(Serialize, JsonSchema)]
pub struct CopySource {
    /// The ID of the source's cluster.
    pub cluster: String,
    /// The source's name at the last run. Null if that run did not record it.
    pub image: Option<String>,
    /// The snapshot that arrived last. Null if it was removed.
    pub snapshot: Option<String>,
    /// Whether the copy has been attached for writing or served since.
    pub was_used: bool,
}

impl CopySource {
    fn read(cluster: &mut Cluster, options: &ImageOptions) -> Result<Option<Self>, Error> {
        let Some(copy) = &options.copy_of else { return Ok(None) };
        let last = cluster.snapshot_at(options.image, copy.layer)?.filter(|snapshot| !snapshot.hidden);

        Ok(Some(Self {
            cluster: copy.source.split(':').next().unwrap_or_default().to_owned(),
            image: copy.source_name.clone(),
            snapshot: last.map(|snapshot| snapshot.name),
            was_used: !copies::is_unused_copy(cluster, options)?,
        }))
    }
}

impl ImageInfo {
    /// Reads `image` or `image@snapshot`. Without a `space_timeout` the space is not counted.
    pub fn read(
        cluster: &mut Cluster,
        spec: &str,
        space_timeout: Option<Seconds>,
        user_scope: QueryScope,
    ) -> Result<Self, Error> {
        let (image, named_snapshot) = cluster.resolve(spec)?;
        let details = ImageDetails::read(cluster, image.id)?;
        let snapshot_details = read_snapshot_details(cluster, &image, named_snapshot.as_ref())?;
        let report = users::query(cluster, Some(image.id), user_scope)?;

        // The rest of the reply is useful even if the space cannot be counted.
        let mut space = None;
        let mut space_error = None;
        if let Some(timeout) = space_timeout {
            match ImageSpace::count(cluster, &image, named_snapshot.as_ref(), timeout) {
                Ok(counted) => space = Some(counted),
                Err(error) => space_error = Some(error.to_string()),
            }
        }

        let mut snapshots = add_snapshot_space(cluster, snapshot_details, space.as_ref())?;
        let snapshot = if named_snapshot.is_some() { snapshots.pop() } else { None };
        let options = cluster.options(image.id)?;
        Ok(Self {
            listed: ListedImage::new(details, &report),
            copy_of: CopySource::read(cluster, &options)?,
            dormant_settings: options.dormant.as_deref().map(copies::names_in).unwrap_or_default(),
            space,
            space_error,
            snapshot,
            snapshots,
            snapshot_record: named_snapshot,
        })
    }
}

/// A snapshot with the space that it takes.
#[derive(Serialize, JsonSchema)]
pub struct CountedSnapshot {
    #[serde(flatten)]
    pub details: SnapshotDetails,
    /// The bytes that the snapshot shares neither with its image nor with another snapshot. Null if space was not counted.
    pub unique_bytes: Option<u64>,
    /// The bytes that removing the snapshot would free: `unique_bytes`, or 0 while clones need it. Null if space was not
    /// counted, or if there may be clones that the caller cannot see.
    pub frees_bytes: Option<u64>,
    #[serde(skip)]
    pub sees_all_clones: bool,
}

/// Describes the named snapshot, or else all snapshots of the image.
fn read_snapshot_details(
    cluster: &mut Cluster,
    image: &Image,
    named: Option<&Snapshot>,
) -> Result<Vec<SnapshotDetails>, Error> {
    if let Some(snapshot) = named {
        return with_clones(cluster, slice::from_ref(snapshot));
    }

    let records = cluster.snapshots(image.id)?;
    with_clones(cluster, &records)
}

fn with_clones(cluster: &mut Cluster, records: &[Snapshot]) -> Result<Vec<SnapshotDetails>, Error> {
    let graph = CloneGraph::read_for(cluster, records)?;
    Ok(records.iter().map(|snapshot| graph.snapshot_details(snapshot)).collect())
}

fn add_snapshot_space(
    cluster: &mut Cluster,
    snapshots: Vec<SnapshotDetails>,
    space: Option<&ImageSpace>,
) -> Result<Vec<CountedSnapshot>, Error> {
    let sees_all_clones = cluster.sees_all_images()?;

    let mut counted = Vec::new();
    for details in snapshots {
        let unique_bytes = space.map(|space| space.by_snapshot.get(&details.id).copied().unwrap_or(0));
        let frees_bytes = match unique_bytes {
            Some(_) if !details.clones.is_empty() => Some(0),
            Some(bytes) if sees_all_clones => Some(bytes),
            _ => None,
        };
        counted.push(CountedSnapshot { details, unique_bytes, frees_bytes, sees_all_clones });
    }
    Ok(counted)
}

/// Lists the snapshots of one image or of all, including hidden ones.
pub fn snapshots(cluster: &mut Cluster, image_name: Option<&str>) -> Result<Vec<SnapshotDetails>, Error> {
    let records = match image_name {
        Some(name) => {
            let image = cluster.image(name)?;
            cluster.snapshots(image.id)?
        }
        None => cluster.list(layers::SNAPSHOTS)?,
    };
    with_clones(cluster, &records)
}

/// Lists the clones of `image` or `image@snapshot`.
pub fn clones(cluster: &mut Cluster, spec: &str, depth: CloneDepth) -> Result<Vec<ImageDetails>, Error> {
    let (image, snapshot) = cluster.resolve(spec)?;
    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    let graph = CloneGraph::read_family(cluster, image.id)?;
    let clone_ids = BTreeSet::from_iter(graph.find_clones(image.id, layer, depth));

    ImageDetails::read_matching(cluster, Some(ImageSet::Family(image.id)), |found| {
        clone_ids.contains(&found.id)
    })
}

/// An image with its snapshots, and recursively their clones.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Relative")]
pub struct CloneTree {
    /// The image's name, or its last name if it was removed.
    name: String,
    /// The image's ID.
    id: ImageId,
    /// The image's state. Null if it was removed, and is kept only for its clones.
    state: Option<ImageState>,
    /// The image's length as a disk, in bytes. Null if it was removed.
    disk_bytes: Option<u64>,
    /// The image's snapshots, the oldest first.
    snapshots: Vec<SnapshotSubtree>,
}

/// A snapshot with its clones.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Fork")]
struct SnapshotSubtree {
    #[serde(flatten)]
    details: SnapshotDetails,
    /// The snapshot's direct clones.
    children: Vec<CloneTree>,
    /// The number of direct clones that are left out because the tree has reached its size limit.
    more: usize,
}

/// Reads the tree of snapshots and clones below an image.
pub fn clone_tree(cluster: &mut Cluster, name: &str) -> Result<CloneTree, Error> {
    let root = cluster.image(name)?.id;
    let graph = CloneGraph::read_family(cluster, root)?;

    let mut budget = TREE_IMAGES_MAX;
    read_subtree(cluster, &graph, root, &mut budget)
}

/// `budget` is the number of images that the whole tree may still take.
fn read_subtree(
    cluster: &mut Cluster,
    graph: &CloneGraph,
    id: ImageId,
    budget: &mut usize,
) -> Result<CloneTree, Error> {
    *budget = budget.saturating_sub(1);

    let mut snapshots = Vec::new();
    for snapshot in cluster.snapshots(id)? {
        let clones = graph.clones_of(&snapshot);
        let mut children = Vec::new();
        for &clone in clones {
            if *budget == 0 {
                break;
            }
            children.push(read_subtree(cluster, graph, clone, budget)?);
        }

        let more = clones.len() - children.len();
        snapshots.push(SnapshotSubtree { details: graph.snapshot_details(&snapshot), children, more });
    }

    let image = graph.images.get(&id);
    Ok(CloneTree {
        name: graph.name(id),
        id,
        state: image.map(Image::state),
        disk_bytes: image.map(Image::disk_bytes),
        snapshots,
    })
}
