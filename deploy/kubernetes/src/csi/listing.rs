//! Lists of all volumes and all snapshots, in pages. A token names the last entry, so pages hold while entries come and go.

use super::clusters::{Cluster, Clusters};
use super::ids::{self, ClusterName, VolumeId};
use super::proto::list_volumes_response::{Entry, VolumeStatus};
use super::proto::{self, ListSnapshotsResponse, ListVolumesResponse, list_snapshots_response};
use super::snapshots::Taken;
use super::{names, volumes};
use crate::drystone::{Image, Snapshot};
use std::collections::HashMap;
use tonic::{Result, Status};

/// Keeps an answer well below gRPC's 4 MiB, also for the health monitor, which follows tokens but names no limit.
const PAGE_ENTRIES_MAX: usize = 1000;
/// The fewest images that one command lists. Not all of them are volumes.
const BATCH_IMAGES_MIN: usize = 100;
/// How the token of a list of snapshots begins.
const AFTER: &str = "after:";

fn page_entries(max_entries: i32) -> Result<usize> {
    match usize::try_from(max_entries) {
        Err(_) => Err(Status::invalid_argument("max_entries is negative")),
        Ok(0) => Ok(PAGE_ENTRIES_MAX),
        Ok(count) => Ok(count.min(PAGE_ENTRIES_MAX)),
    }
}

fn bad_token() -> Status {
    Status::aborted("the starting token is not valid")
}

/// What one command lists.
#[derive(Clone, Copy, PartialEq, PartialOrd, Default)]
enum Part {
    #[default]
    Disks,
    Shares,
}

impl Part {
    const ALL: [Self; 2] = [Self::Disks, Self::Shares];

    fn name(self) -> &'static str {
        match self {
            Self::Disks => "disks",
            Self::Shares => "shares",
        }
    }
}

/// A place in the list of volumes, which is sorted by these fields.
#[derive(PartialEq, PartialOrd, Default)]
struct Position {
    cluster: ClusterName,
    part: Part,
    image_number: u64,
}

impl Position {
    fn parse(token: &str) -> Option<Self> {
        if token.is_empty() {
            return Some(Self::default());
        }

        let (cluster, rest) = ids::split_cluster(token);
        let (name, number) = rest.split_once(':')?;
        let part = Part::ALL.into_iter().find(|part| part.name() == name)?;
        Some(Self { cluster, part, image_number: number.parse().ok()? })
    }

    fn token(&self) -> String {
        ids::in_cluster(&self.cluster, &format!("{}:{}", self.part.name(), self.image_number))
    }
}

fn is_volume(image: &Image) -> bool {
    names::is_own(&image.name) || !image.nodes().is_empty()
}

impl Cluster {
    /// The volumes with higher numbers than `after`, in their order: at least `count`, unless there are no more.
    async fn volumes_after(&self, part: Part, mut after: u64, count: usize) -> Result<Vec<Image>> {
        if part == Part::Shares {
            let mut shares = self.shares().await?;
            shares.retain(|image| image.id > after && is_volume(image));
            shares.sort_by_key(|image| image.id);
            return Ok(shares);
        }

        let batch_images = count.max(BATCH_IMAGES_MIN);
        let limit = format!("--limit={batch_images}");
        let mut volumes = Vec::new();
        loop {
            let start = format!("--after={after}");
            let batch: Vec<Image> = self.drystone.ask(&["image", "ls", "--no-users", &limit, &start]).await?;
            let is_last = batch.len() < batch_images;
            after = batch.last().map_or(after, |image| image.id);

            volumes.extend(batch.into_iter().filter(is_volume));
            if is_last || volumes.len() >= count {
                return Ok(volumes);
            }
        }
    }

    /// The driver's snapshots of all volumes.
    pub async fn all_snapshots(&self) -> Result<Vec<Taken>> {
        let records: Vec<Snapshot> = self.drystone.ask(&["snap", "ls"]).await?;
        let mut images = self.drystone.images().await?;
        images.extend(self.shares().await?);
        let images: HashMap<&str, &Image> = images.iter().map(|image| (image.name.as_str(), image)).collect();

        let mut all = Vec::new();
        for record in records.into_iter().filter(|record| !record.hidden && record.is_own()) {
            let image = images.get(record.image.as_str());
            let volume = VolumeId {
                cluster: self.name.clone(),
                encrypted: image.is_some_and(|image| image.is_encrypted()),
                image: names::former(&record.image).unwrap_or_else(|| record.image.clone()),
            };
            if volume.can_exist() {
                all.push(Taken::new(volume, record, image.map(|image| image.disk_bytes)));
            }
        }
        Ok(all)
    }
}

impl Clusters {
    pub async fn page_of_volumes(&self, token: &str, max_entries: i32) -> Result<ListVolumesResponse> {
        let entries_max = page_entries(max_entries)?;
        let start = Position::parse(token).ok_or_else(bad_token)?;

        let mut entries = Vec::new();
        let mut last = Position::default();
        for cluster in self.all().filter(|cluster| cluster.name >= start.cluster) {
            let health = cluster.impatient().health().await?;
            let is_first = cluster.name == start.cluster;
            for part in Part::ALL.into_iter().filter(|part| !is_first || *part >= start.part) {
                let after = if is_first && part == start.part { start.image_number } else { 0 };

                // One more than fits shows that there is a next page.
                for image in cluster.volumes_after(part, after, entries_max - entries.len() + 1).await? {
                    if entries.len() == entries_max {
                        return Ok(ListVolumesResponse { entries, next_token: last.token() });
                    }

                    let id = VolumeId {
                        cluster: cluster.name.clone(),
                        encrypted: image.is_encrypted(),
                        image: image.name.clone(),
                    };
                    let status = VolumeStatus {
                        published_node_ids: image.nodes(),
                        volume_condition: Some(volumes::condition(&image, &health)),
                    };
                    entries.push(Entry { volume: Some(image.volume(&id)), status: Some(status) });
                    last = Position { cluster: id.cluster, part, image_number: image.id };
                }
            }
        }
        Ok(ListVolumesResponse { entries, next_token: String::new() })
    }
}

pub fn page_of_snapshots(all: &[Taken], token: &str, max_entries: i32) -> Result<ListSnapshotsResponse> {
    let entries_max = page_entries(max_entries)?;
    let after = if token.is_empty() { "" } else { token.strip_prefix(AFTER).ok_or_else(bad_token)? };

    let mut page: Vec<proto::Snapshot> = all.iter().map(Taken::message).collect();
    page.retain(|snapshot| snapshot.snapshot_id.as_str() > after);
    page.sort_by(|one, other| one.snapshot_id.cmp(&other.snapshot_id));

    let mut next_token = String::new();
    if page.len() > entries_max {
        page.truncate(entries_max);
        next_token = format!("{AFTER}{}", page[entries_max - 1].snapshot_id);
    }

    let entries =
        page.into_iter().map(|snapshot| list_snapshots_response::Entry { snapshot: Some(snapshot) });
    Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
}
