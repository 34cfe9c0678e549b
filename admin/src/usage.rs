//! The space that images take, counted by the primaries when it is asked for.

mod image;

pub use image::ImageSpace;

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::family::Family;
use crate::units::Seconds;
use client::{ImageScan, IoError, OpenMode, ScanResult};
use meta::txn::some_of;
use placement::layers::{self, ALL_IMAGES, ImageOptions};
use placement::{Image, ImageState, Node, PgRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::layers::Question;
use wire::{ImageId, PoolId};

/// Asks scans until a deadline.
pub struct Counter {
    via: OpenImage,
    deadline: Deadline,
    limit: Seconds,
}

fn unknown(why: String) -> Error {
    Error::refused("count the space", why)
}

impl Counter {
    /// Refuses where the map shows that no answer will come. `knows` says whether a node can answer.
    pub fn start(
        cluster: &mut Cluster,
        via: &Image,
        pools: &BTreeSet<PoolId>,
        knows: impl Fn(&Node) -> bool,
        limit: Seconds,
    ) -> Result<Self, Error> {
        if let Some(old) = cluster.list::<Node>(key::NODES)?.iter().find(|node| !knows(node)) {
            return Err(unknown(format!("node {} has version {}", old.id, old.version)));
        }
        for pool in pools {
            if cluster
                .list::<PgRecord>(&key::pgs_of(*pool))?
                .iter()
                .any(|record| record.primary_session.is_none())
            {
                return Err(unknown("not all placement groups serve: see `drystone explain pg`".into()));
            }
        }
        let via = cluster.open_exactly(via, OpenMode::Maintenance)?;
        Ok(Self { via, deadline: Deadline::after(Duration::from_secs(limit.0)), limit })
    }

    /// One scan.
    pub fn ask(&self, cluster: &mut Cluster, scan: ImageScan) -> Result<ScanResult, Error> {
        match cluster.scan(self.via, scan, None, || self.deadline.passed()) {
            Err(Error::Scan(IoError::TimedOut)) => Err(unknown(format!("no answer within {}", self.limit))),
            answer => answer,
        }
    }
}

/// Why an image takes space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// It exists.
    Live,
    /// It is in the trash.
    Trashed,
    /// It was removed. Clones keep some of it, or it is still being erased.
    Removed,
}

/// What an image and its snapshots store. Copies are not counted.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Used {
    /// Its number.
    pub id: ImageId,
    /// Its name, or the last one that it had.
    pub name: String,
    /// Its pool.
    pub pool_name: String,
    /// Whether it exists.
    pub standing: Standing,
    /// In the trash: its former name.
    pub was: Option<String>,
    /// If it was removed: the images that keep it.
    pub kept_by: Vec<String>,
    /// Its size; of a file system or store its quota, else what it uses; 0 if it was removed.
    pub provisioned_bytes: u64,
    /// The next four together.
    pub used_bytes: u64,
    /// What no snapshot has.
    pub head_bytes: u64,
    /// What just one snapshot has.
    pub snapshot_bytes: u64,
    /// What a snapshot shares with the image or with another snapshot.
    pub shared_bytes: u64,
    /// What nobody reads any more.
    pub freeing_bytes: u64,
}

impl Used {
    /// What a person should know of it.
    pub fn note(&self) -> Option<String> {
        match self.standing {
            Standing::Live => None,
            Standing::Trashed => Some(format!("in the trash, was {}", self.was.as_deref().unwrap_or("?"))),
            Standing::Removed if self.kept_by.is_empty() => Some("removed, being erased".into()),
            Standing::Removed => Some(format!("removed, kept by {}", some_of(&self.kept_by))),
        }
    }
}

/// What an image of this size counts as. That of a file system or store is only a range of addresses.
fn provisioned(disk_bytes: u64, options: Option<&ImageOptions>, used_bytes: u64) -> u64 {
    let quota = options.and_then(|options| options.fs.quota_bytes);
    crate::units::disk_size(disk_bytes).map_or(quota.unwrap_or(used_bytes), |size| size.0)
}

/// Counts all images of these pools, with one scan of each pool. A key that sees only some counts those one by one.
pub fn count(cluster: &mut Cluster, pools: &BTreeSet<PoolId>, limit: Seconds) -> Result<Vec<Used>, Error> {
    let family = Family::read(cluster)?;
    let rights = cluster.rights()?;
    let Some(via) = family.images.values().next() else { return Ok(Vec::new()) };
    let options = cluster.list::<ImageOptions>(layers::OPTIONS)?.into_iter();
    let options: BTreeMap<ImageId, ImageOptions> = options.map(|options| (options.image, options)).collect();
    let (counter, mut all) =
        (Counter::start(cluster, via, pools, |node| node.is_at_least(0, 4), limit)?, Vec::new());
    for pool in cluster.pools()?.iter().filter(|pool| pools.contains(&pool.id)) {
        let mut scan =
            |image| counter.ask(cluster, ImageScan { pool: pool.id, image, question: Question::Space });
        let images = family.images.values().filter(|image| image.pool == pool.id).map(|image| image.id);
        let mut spaces = BTreeMap::new();
        if rights.sees_all_of(&pool.name) {
            spaces = scan(ALL_IMAGES)?.spaces();
            for image in images {
                spaces.entry(image).or_default();
            }
        } else {
            let layered = family.layers.values().filter(|of| of.pool == pool.id).map(|of| of.image);
            for image in images.chain(layered).collect::<BTreeSet<_>>() {
                spaces.insert(image, scan(image)?.space());
            }
        }
        all.extend(spaces.into_iter().map(|(id, space)| {
            let image = family.images.get(&id);
            let heirs = image.map_or_else(|| family.children(id, None, false), |_| Vec::new());
            Used {
                id,
                name: family.name(id),
                pool_name: pool.name.clone(),
                standing: match image.map(Image::state) {
                    None => Standing::Removed,
                    Some(ImageState::Trashed) => Standing::Trashed,
                    Some(_) => Standing::Live,
                },
                was: options.get(&id).and_then(|options| Some(options.trashed.as_ref()?.name.clone())),
                kept_by: family.names(&heirs),
                provisioned_bytes: image
                    .map_or(0, |image| provisioned(image.disk_bytes(), options.get(&id), space.used_bytes())),
                used_bytes: space.used_bytes(),
                head_bytes: space.head_bytes,
                snapshot_bytes: space.snapshot_bytes.values().sum(),
                shared_bytes: space.shared_bytes,
                freeing_bytes: space.garbage_bytes,
            }
        }));
    }
    Ok(all)
}

/// The same of the pool with this name, or of all pools.
pub fn count_in(cluster: &mut Cluster, pool: Option<&str>, limit: Seconds) -> Result<Vec<Used>, Error> {
    let pools = match pool {
        Some(name) => vec![cluster.pool(name)?],
        None => cluster.pools()?,
    };
    count(cluster, &pools.iter().map(|pool| pool.id).collect(), limit)
}
