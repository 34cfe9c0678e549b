//! Snapshots and groups of them. They outlive their volume: its image stays, under another name, until the last one goes.

use super::proto::{self, group_controller_server::GroupController, *};
use super::request::{Parameters, required};
use super::{Driver, Reply, names, reply};
use crate::drystone::{Kind, Snapshot, except};
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};
use tonic::{Request, Result, Status};

/// Volumes that `drystone snap create` takes at once.
const GROUP_MAX: usize = 128;

impl Snapshot {
    pub(super) fn volume(&self) -> &str {
        names::former(&self.image).unwrap_or(&self.image)
    }

    pub(super) fn id(&self) -> String {
        format!("{}@{}", self.volume(), self.name)
    }

    /// What `drystone` calls it.
    pub(super) fn spec(&self) -> String {
        format!("{}@{}", self.image, self.name)
    }

    pub(super) fn is_own(&self) -> bool {
        self.name.starts_with(names::OWN) || self.name.starts_with(names::GROUP)
    }

    pub(super) fn message(&self) -> proto::Snapshot {
        proto::Snapshot {
            snapshot_id: self.id(),
            source_volume_id: self.volume().into(),
            size_bytes: super::request::claimed_bytes(self.disk_bytes),
            creation_time: Some((UNIX_EPOCH + Duration::from_millis(self.created_ms)).into()),
            ready_to_use: true,
            group_snapshot_id: if self.name.starts_with(names::GROUP) {
                self.name.clone()
            } else {
                String::new()
            },
        }
    }
}

fn volume_of(snapshot_id: &str) -> &str {
    snapshot_id.split_once('@').map_or("", |(volume, _)| volume)
}

impl Driver {
    pub async fn snapshots(&self, wanted: impl Fn(&Snapshot) -> bool) -> Result<Vec<Snapshot>> {
        let mut all: Vec<Snapshot> = self.drystone.ask(&["snap", "ls"]).await?;
        all.retain(|snapshot| !snapshot.hidden && names::is_volume(snapshot.volume()) && wanted(snapshot));
        Ok(all)
    }

    pub async fn snapshot(&self, id: &str) -> Result<Option<Snapshot>> {
        required("snapshot_id", id)?;
        Ok(self.snapshots(|snapshot| snapshot.id() == id).await?.pop())
    }

    /// Takes snapshots with one name, at one instant.
    pub async fn take(
        &self,
        name: &str,
        volumes: &[String],
        parameters: &Parameters,
    ) -> Result<Vec<Snapshot>> {
        if let Some(key) = parameters.keys().find(|key| !key.starts_with("csi.storage.k8s.io/")) {
            return Err(Status::invalid_argument(format!("snapshots have no parameter {key:?}")));
        }
        let wanted: BTreeSet<&str> =
            volumes.iter().map(|id| required("the source volume", id)).collect::<Result<_>>()?;
        if wanted.len() != volumes.len() || !(1..=GROUP_MAX).contains(&wanted.len()) {
            return Err(Status::invalid_argument(format!("a group has 1 to {GROUP_MAX} volumes, each once")));
        }
        let mut turns = Vec::new();
        for id in &wanted {
            turns.push(self.turns.wait(id).await);
            if names::share(id).is_some() {
                return Err(super::shares::no_snapshots());
            }
            if !names::is_volume(id) {
                return Err(Status::not_found(format!("there is no volume {id:?}")));
            }
        }
        let found = self.snapshots(|snapshot| snapshot.name == name).await?;
        let specs: Vec<String> = if found.is_empty() {
            wanted.iter().map(|id| format!("{id}@{name}")).collect()
        } else if wanted == found.iter().map(Snapshot::volume).collect() {
            found.iter().map(Snapshot::spec).collect()
        } else {
            return Err(Status::already_exists(format!("{name} was taken of other volumes")));
        };
        // Also when they exist: only the command's end says that all nodes know of them.
        except(Kind::Exists, self.drystone.run_with(&["snap", "create"], &specs).await)?;
        self.snapshots(|snapshot| snapshot.name == name).await
    }

    pub async fn discard(&self, id: &str) -> Result<()> {
        let _turn = self.turns.wait(volume_of(id)).await;
        if let Some(snapshot) = self.snapshot(id).await? {
            except(Kind::NotFound, self.drystone.run(&["snap", "rm", &snapshot.spec()]).await)?;
        }
        self.sweep(volume_of(id)).await
    }

    /// Removes the image of a deleted volume, unless it has snapshots of the driver's.
    pub async fn sweep(&self, volume: &str) -> Result<()> {
        for image in self.drystone.images().await? {
            let keeps = |snapshot: &Snapshot| snapshot.image == image.name && snapshot.is_own();
            if names::former(&image.name) == Some(volume) && self.snapshots(keeps).await?.is_empty() {
                except(Kind::NotFound, self.drystone.run(&["image", "rm", &image.name]).await)?;
            }
        }
        Ok(())
    }

    /// What is left of a group. The caller's list, if it gives one, must name all of that and nothing of another group.
    async fn members(&self, group: &str, listed: &[String]) -> Result<Vec<Snapshot>> {
        let is_group = required("group_snapshot_id", group)?.starts_with(names::GROUP);
        let found = self.snapshots(|snapshot| is_group && snapshot.name == group).await?;
        let agrees = found.iter().all(|snapshot| listed.contains(&snapshot.id()))
            && listed.iter().all(|id| id.ends_with(&format!("@{group}")));
        match agrees || listed.is_empty() || found.is_empty() {
            true => Ok(found),
            false => Err(Status::invalid_argument("snapshot_ids are not those of the group")),
        }
    }
}

fn group(members: &[Snapshot]) -> Result<VolumeGroupSnapshot> {
    let first =
        members.first().ok_or_else(|| Status::not_found("there is no such group snapshot"))?.message();
    let snapshots = members.iter().map(Snapshot::message).collect();
    Ok(VolumeGroupSnapshot {
        group_snapshot_id: first.group_snapshot_id,
        creation_time: first.creation_time,
        snapshots,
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
        reply(CreateVolumeGroupSnapshotResponse { group_snapshot: Some(group(&members)?) })
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Reply<DeleteVolumeGroupSnapshotResponse> {
        let DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids, .. } = request.get_ref();
        let left: Vec<String> =
            self.members(group_snapshot_id, snapshot_ids).await?.iter().map(Snapshot::id).collect();
        for id in &left {
            self.discard(id).await?;
        }
        // An earlier call may have been cut off between a snapshot and its image.
        for id in snapshot_ids {
            if !left.contains(id) {
                self.sweep(volume_of(id)).await?;
            }
        }
        reply(DeleteVolumeGroupSnapshotResponse {})
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Reply<GetVolumeGroupSnapshotResponse> {
        let members =
            self.members(&request.get_ref().group_snapshot_id, &request.get_ref().snapshot_ids).await?;
        reply(GetVolumeGroupSnapshotResponse { group_snapshot: Some(group(&members)?) })
    }
}
