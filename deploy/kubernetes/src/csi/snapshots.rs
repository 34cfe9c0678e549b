//! Snapshots and groups of them. They outlive their volume, whose image stays among the `deleted` until the last one goes.

use super::clusters::Cluster;
use super::ids::{self, SnapshotId, VolumeId};
use super::proto::{self, group_controller_server::GroupController, *};
use super::request::{Parameters, claimed_bytes, required};
use super::{Driver, Reply, deleted, names, reply};
use crate::drystone::{Kind, Snapshot, except};
use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Mutex;
use tonic::{Request, Result, Status};

/// Volumes that `drystone snap create` takes at once.
const GROUP_MAX: usize = 128;
/// How many names of snapshots a controller remembers for each cluster.
const RECENT_NAMES_MAX: usize = 1024;

impl Snapshot {
    pub(super) fn is_own(&self) -> bool {
        self.name.starts_with(names::OWN) || self.name.starts_with(names::GROUP)
    }
}

/// A snapshot that exists.
pub struct Taken {
    pub id: SnapshotId,
    /// What a volume that is restored from it holds. For a share it is the quota that the volume has, or 0.
    pub capacity_bytes: i64,
    record: Snapshot,
}

impl Taken {
    pub fn new(volume: VolumeId, record: Snapshot, quota_bytes: Option<i64>) -> Self {
        let capacity_bytes = match volume.share() {
            Some(_) => quota_bytes.unwrap_or(0),
            None => volume.capacity_bytes(record.disk_bytes),
        };
        Self { id: SnapshotId { volume, name: record.name.clone() }, capacity_bytes, record }
    }

    /// What `drystone` calls it.
    pub fn spec(&self) -> String {
        format!("{}@{}", self.record.image, self.record.name)
    }

    pub fn message(&self) -> proto::Snapshot {
        let SnapshotId { volume, name } = &self.id;
        let is_member = name.starts_with(names::GROUP);
        proto::Snapshot {
            snapshot_id: self.id.to_string(),
            source_volume_id: volume.to_string(),
            size_bytes: claimed_bytes(self.capacity_bytes),
            creation_time: Some((UNIX_EPOCH + Duration::from_millis(self.record.created_ms)).into()),
            ready_to_use: true,
            group_snapshot_id: if is_member { ids::in_cluster(&volume.cluster, name) } else { String::new() },
        }
    }
}

struct RecentName {
    name: String,
    volumes: Vec<VolumeId>,
}

/// The volumes of which snapshots were lately taken. It serves only to refuse a caller who gives one name to different volumes, or
/// leaves out a member of a group. Kubernetes does neither, and no data depends on it. Asking the cluster would list all snapshots.
#[derive(Default)]
pub struct RecentNames(Mutex<VecDeque<RecentName>>);

impl RecentNames {
    async fn volumes(&self, name: &str) -> Vec<VolumeId> {
        let recent = self.0.lock().await;
        recent.iter().find(|entry| entry.name == name).map(|entry| entry.volumes.clone()).unwrap_or_default()
    }

    async fn note(&self, name: &str, volumes: &[VolumeId]) {
        let mut recent = self.0.lock().await;
        recent.retain(|entry| entry.name != name);
        recent.truncate(RECENT_NAMES_MAX - 1);
        recent.push_front(RecentName { name: name.to_owned(), volumes: volumes.to_vec() });
    }
}

impl Cluster {
    /// Those that are not hidden, if there is such an image.
    pub async fn snapshots_of(&self, image: &str) -> Result<Option<Vec<Snapshot>>> {
        let all: Option<Vec<Snapshot>> =
            except(Kind::NotFound, self.drystone.ask(&["snap", "ls", image]).await)?;
        Ok(all.map(|all| all.into_iter().filter(|record| !record.hidden).collect()))
    }

    async fn describe(&self, volume: &VolumeId, record: Snapshot) -> Result<Taken> {
        let mut quota_bytes = None;
        if let Some(name) = record.image.strip_prefix(names::SHARE) {
            quota_bytes = self.find_share(name).await?.map(|share| share.disk_bytes);
        }
        Ok(Taken::new(volume.clone(), record, quota_bytes))
    }

    async fn find_among(&self, id: &SnapshotId, images: &[String]) -> Result<Option<Taken>> {
        for image in images {
            let records = self.snapshots_of(image).await?.unwrap_or_default();
            if let Some(record) = records.into_iter().find(|record| record.name == id.name) {
                return Ok(Some(self.describe(&id.volume, record).await?));
            }
        }
        Ok(None)
    }

    /// Looks in the order in which an image is renamed, so a deletion of the volume meanwhile hides nothing.
    pub async fn find_snapshot(&self, id: &SnapshotId) -> Result<Option<Taken>> {
        if !id.can_exist() {
            return Ok(None);
        }

        match self.find_among(id, &[id.volume.image.clone(), deleted::latest(&id.volume)]).await? {
            Some(taken) => Ok(Some(taken)),
            None => self.find_among(id, &self.earlier(&id.volume).await?).await,
        }
    }

    pub async fn snapshot(&self, id: &SnapshotId) -> Result<Taken> {
        let missing = || Status::not_found(format!("there is no snapshot {:?}", id.to_string()));
        self.find_snapshot(id).await?.ok_or_else(missing)
    }

    /// The driver's snapshots of all volumes that have had this identifier.
    pub async fn snapshots_of_volume(&self, id: &VolumeId) -> Result<Vec<Taken>> {
        if !id.can_exist() {
            return Ok(Vec::new());
        }

        let mut all = Vec::new();
        for image in [id.image.clone(), deleted::latest(id)].into_iter().chain(self.earlier(id).await?) {
            for record in self.snapshots_of(&image).await?.into_iter().flatten().filter(Snapshot::is_own) {
                all.push(self.describe(id, record).await?);
            }
        }
        Ok(all)
    }

    /// The snapshots with one name that these volumes have.
    async fn find_each(&self, name: &str, volumes: &[VolumeId]) -> Result<Vec<Taken>> {
        let mut found = Vec::new();
        for volume in volumes {
            found.extend(
                self.find_snapshot(&SnapshotId { volume: volume.clone(), name: name.to_owned() }).await?,
            );
        }
        Ok(found)
    }

    /// Whether a volume beside these is known to have a snapshot of this name.
    async fn has_others(&self, name: &str, volumes: &[VolumeId]) -> Result<bool> {
        let mut others = self.recent_snapshots.volumes(name).await;
        others.retain(|volume| !volumes.contains(volume));
        Ok(!self.find_each(name, &others).await?.is_empty())
    }

    /// Takes snapshots with one name, at one instant. The volumes are sorted, so that two calls cannot wait for each other's turns.
    async fn take(&self, name: &str, volumes: &[VolumeId]) -> Result<Vec<Taken>> {
        let mut turns = Vec::new();
        for id in volumes {
            turns.push(self.turns.wait(&id.image).await);
        }

        let of_others = || Status::already_exists(format!("{name} was taken of other volumes"));
        if self.has_others(name, volumes).await? {
            return Err(of_others());
        }

        // Also when they exist: only the command's end says that all nodes know of them.
        let specs: Vec<String> = volumes.iter().map(|id| format!("{}@{name}", id.image)).collect();
        let command: Vec<&str> =
            ["snap", "create"].into_iter().chain(specs.iter().map(String::as_str)).collect();
        let mut all = Vec::new();
        match self.drystone.ask::<Vec<Snapshot>>(&command).await {
            Ok(records) => {
                for (id, record) in volumes.iter().zip(records) {
                    all.push(self.describe(id, record).await?);
                }
            }
            // The call is repeated, perhaps after a volume was deleted.
            Err(failure) if matches!(failure.kind, Kind::Exists | Kind::NotFound) => {
                all = self.find_each(name, volumes).await?;
                if all.is_empty() {
                    return Err(failure.into());
                }
            }
            Err(failure) => return Err(failure.into()),
        }

        if all.len() != volumes.len() {
            return Err(of_others());
        }
        self.recent_snapshots.note(name, volumes).await;
        Ok(all)
    }

    pub async fn discard(&self, id: &SnapshotId) -> Result<()> {
        if !id.can_exist() {
            return Ok(());
        }

        let _turn = self.turns.wait(&id.volume.image).await;
        let Some(taken) = self.find_snapshot(id).await? else { return self.sweep_all(&id.volume).await };
        if except(Kind::NotFound, self.drystone.run_when_free(&["snap", "rm", &taken.spec()]).await)?
            .is_none()
        {
            return Err(Status::aborted("the snapshot or its volume was deleted meanwhile"));
        }

        // The volume may have been deleted while its snapshot was.
        let image = &taken.record.image;
        self.sweep(&if *image == id.volume.image { deleted::latest(&id.volume) } else { image.clone() }).await
    }
}

/// A group of snapshots, as a caller names it.
struct Group<'a> {
    cluster: &'a Cluster,
    name: String,
    /// The volumes of the members that the caller has listed.
    volumes: Vec<VolumeId>,
    has_strangers: bool,
}

impl Group<'_> {
    /// What is left of it. The caller's list, if it gives one, must name all of that and nothing of another group.
    async fn members(&self) -> Result<Vec<Taken>> {
        if !self.name.starts_with(names::GROUP) {
            return Ok(Vec::new());
        }

        let mut found = if self.volumes.is_empty() {
            self.cluster.all_snapshots().await?
        } else {
            self.cluster.find_each(&self.name, &self.volumes).await?
        };
        found.retain(|taken| taken.id.name == self.name);
        found.sort_by(|one, other| one.id.volume.image.cmp(&other.id.volume.image));

        let is_incomplete =
            !self.volumes.is_empty() && self.cluster.has_others(&self.name, &self.volumes).await?;
        if is_incomplete || self.has_strangers && !found.is_empty() {
            return Err(Status::invalid_argument("snapshot_ids are not those of the group"));
        }
        Ok(found)
    }
}

impl Driver {
    pub async fn take(&self, name: &str, volumes: &[String], parameters: &Parameters) -> Result<Vec<Taken>> {
        if let Some(key) = parameters.keys().find(|key| !key.starts_with("csi.storage.k8s.io/")) {
            return Err(Status::invalid_argument(format!("snapshots have no parameter {key:?}")));
        }

        let mut ids: Vec<VolumeId> = volumes.iter().map(|id| VolumeId::parse(id)).collect::<Result<_>>()?;
        let cluster = ids.first().and_then(|id| id.cluster.clone());
        if ids.iter().any(|id| id.cluster != cluster) {
            return Err(Status::invalid_argument("the volumes of a group must be in one cluster"));
        }

        ids.sort_by(|one, other| one.image.cmp(&other.image));
        ids.dedup_by(|one, other| one.image == other.image);
        if ids.len() != volumes.len() || !(1..=GROUP_MAX).contains(&ids.len()) {
            return Err(Status::invalid_argument(format!("a group has 1 to {GROUP_MAX} volumes, each once")));
        }
        if let Some(id) = ids.iter().find(|id| !id.can_exist()) {
            return Err(id.not_found());
        }
        self.clusters.get(&cluster)?.take(name, &ids).await
    }

    fn group(&self, id: &str, snapshot_ids: &[String]) -> Result<Group<'_>> {
        let (cluster, name) = ids::split_cluster(required("group_snapshot_id", id)?);
        let mut volumes = Vec::new();
        for text in snapshot_ids {
            let member = SnapshotId::parse(text)?;
            if member.can_exist() && member.name == name && member.volume.cluster == cluster {
                volumes.push(member.volume);
            }
        }

        let has_strangers = volumes.len() < snapshot_ids.len();
        Ok(Group { cluster: self.clusters.get(&cluster)?, name: name.to_owned(), volumes, has_strangers })
    }
}

fn message(members: &[Taken]) -> Result<VolumeGroupSnapshot> {
    let first =
        members.first().ok_or_else(|| Status::not_found("there is no such group snapshot"))?.message();
    Ok(VolumeGroupSnapshot {
        group_snapshot_id: first.group_snapshot_id,
        creation_time: first.creation_time,
        snapshots: members.iter().map(Taken::message).collect(),
        ready_to_use: true,
    })
}

#[tonic::async_trait]
impl GroupController for Driver {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Reply<GroupControllerGetCapabilitiesResponse> {
        use group_controller_service_capability::{Rpc, Type, rpc::Type::CreateDeleteGetVolumeGroupSnapshot};
        let only = Type::Rpc(Rpc { r#type: CreateDeleteGetVolumeGroupSnapshot.into() });
        reply(GroupControllerGetCapabilitiesResponse {
            capabilities: vec![GroupControllerServiceCapability { r#type: Some(only) }],
        })
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Reply<CreateVolumeGroupSnapshotResponse> {
        let request = request.get_ref();
        let name = names::derive(names::GROUP, required("name", &request.name)?);
        let members = self.take(&name, &request.source_volume_ids, &request.parameters).await?;
        reply(CreateVolumeGroupSnapshotResponse { group_snapshot: Some(message(&members)?) })
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Reply<DeleteVolumeGroupSnapshotResponse> {
        let DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids, .. } = request.get_ref();
        let group = self.group(group_snapshot_id, snapshot_ids)?;
        let members = group.members().await?;
        for member in &members {
            group.cluster.discard(&member.id).await?;
        }

        // An earlier call may have been cut off between a snapshot and its image.
        for volume in &group.volumes {
            if !members.iter().any(|member| member.id.volume == *volume) {
                group.cluster.sweep_all(volume).await?;
            }
        }
        reply(DeleteVolumeGroupSnapshotResponse {})
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Reply<GetVolumeGroupSnapshotResponse> {
        let GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids, .. } = request.get_ref();
        let members = self.group(group_snapshot_id, snapshot_ids)?.members().await?;
        reply(GetVolumeGroupSnapshotResponse { group_snapshot: Some(message(&members)?) })
    }
}
