//! The calls of the controller service.

use super::proto::{controller_server::Controller, *};
use super::request::{Access, Parameters, VOLUME_BYTES_MAX, limit_flags, page, required};
use super::{Driver, Reply, condition, names, reply, shares};
use crate::drystone::{self, Health, Image, PoolHealth};
use tonic::{Request, Status};

fn health_of(image: &Image, health: &Health) -> Option<VolumeCondition> {
    Some(condition(health.pool(&image.pool_name).ok().and_then(PoolHealth::problem)))
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeResponse> {
        reply(CreateVolumeResponse { volume: Some(self.create(request.get_ref()).await?) })
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Reply<DeleteVolumeResponse> {
        self.delete(&request.get_ref().volume_id).await?;
        reply(DeleteVolumeResponse {})
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Reply<ControllerPublishVolumeResponse> {
        let request = request.get_ref();
        let (id, node) = (&request.volume_id, required("node_id", &request.node_id)?);
        if let Some(name) = names::share(id) {
            shares::mount_flags(request.volume_capability.as_ref())?;
            let publish_context = [(shares::SERVER.into(), self.server(name).await?.to_string())].into();
            self.publish(id, node, shares::WORD, false).await?;
            return reply(ControllerPublishVolumeResponse { publish_context });
        }
        let access = Access::of(request.volume_capability.as_ref())?;
        self.publish(id, node, access.word(), access.one_node).await?;
        reply(ControllerPublishVolumeResponse::default())
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Reply<ControllerUnpublishVolumeResponse> {
        let request = request.get_ref();
        self.unpublish(&request.volume_id, &request.node_id).await?;
        reply(ControllerUnpublishVolumeResponse {})
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<ValidateVolumeCapabilitiesResponse> {
        let request = request.get_ref();
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities are missing"));
        }
        let pool = self.volume(&request.volume_id).await?.pool_name;
        let (class, attributes) = (&request.parameters, &request.mutable_parameters);
        let checked = match names::share(&request.volume_id) {
            Some(_) => shares::check(&request.volume_capabilities, class, attributes),
            None => Access::all(&request.volume_capabilities).and(limit_flags(class, attributes)).map(drop),
        };
        let message = match checked {
            Err(refusal) => refusal.message().into(),
            Ok(_) if request.parameters.get("pool").is_some_and(|wanted| *wanted != pool) => {
                format!("it is in pool {pool}")
            }
            Ok(_) => String::new(),
        };
        let confirmed = message.is_empty().then(|| validate_volume_capabilities_response::Confirmed {
            volume_context: request.volume_context.clone(),
            volume_capabilities: request.volume_capabilities.clone(),
            parameters: request.parameters.clone(),
            mutable_parameters: request.mutable_parameters.clone(),
        });
        reply(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> Reply<ListVolumesResponse> {
        let request = request.get_ref();
        use list_volumes_response::{Entry, VolumeStatus};
        let (mut images, health) = (self.volumes().await?, self.drystone.health().await?);
        let is_own = |id: &str| names::share(id).unwrap_or(id).starts_with(names::OWN);
        images.retain(|image| is_own(&image.name) || !image.nodes().is_empty());
        let (images, next_token) =
            page(images, |image| &image.name, &request.starting_token, request.max_entries)?;
        let entry = |image: &Image| Entry {
            volume: Some(image.volume()),
            status: Some(VolumeStatus {
                published_node_ids: image.nodes(),
                volume_condition: health_of(image, &health),
            }),
        };
        reply(ListVolumesResponse { entries: images.iter().map(entry).collect(), next_token })
    }

    async fn controller_get_volume(
        &self,
        request: Request<ControllerGetVolumeRequest>,
    ) -> Reply<ControllerGetVolumeResponse> {
        let image = self.volume(&request.get_ref().volume_id).await?;
        let status = controller_get_volume_response::VolumeStatus {
            published_node_ids: image.nodes(),
            volume_condition: health_of(&image, &self.drystone.health().await?),
        };
        reply(ControllerGetVolumeResponse { volume: Some(image.volume()), status: Some(status) })
    }

    async fn get_capacity(&self, request: Request<GetCapacityRequest>) -> Reply<GetCapacityResponse> {
        let request = request.get_ref();
        // The provisioner asks with an unknown access mode, so capabilities are not looked at.
        let reached = request.accessible_topology.as_ref().is_none_or(super::reaches);
        let is_meant = |pool: &PoolHealth| {
            reached && request.parameters.get("pool").is_none_or(|name| *name == pool.name)
        };
        let pools = self.drystone.health().await?.pools.into_iter().filter(is_meant);
        // A pool that does not exist gets room: only then is `CreateVolume` called, which names the mistake.
        let without_pool =
            if reached && request.parameters.contains_key("pool") { VOLUME_BYTES_MAX } else { 0 };
        let available_capacity = pools.map(|pool| pool.available_bytes).max().unwrap_or(without_pool);
        // Volumes are thin: the scheduler is to hold claims back only when nothing is left.
        let maximum_volume_size = Some(if available_capacity > 0 { VOLUME_BYTES_MAX } else { 0 });
        reply(GetCapacityResponse { available_capacity, maximum_volume_size, minimum_volume_size: None })
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Reply<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type, rpc::Type::*};
        let all = [
            CreateDeleteVolume,
            PublishUnpublishVolume,
            ListVolumes,
            GetCapacity,
            CreateDeleteSnapshot,
            ListSnapshots,
            CloneVolume,
            ExpandVolume,
            ListVolumesPublishedNodes,
            VolumeCondition,
            GetVolume,
            SingleNodeMultiWriter,
            ModifyVolume,
        ];
        let all = all
            .map(|rpc| ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: rpc.into() })) });
        reply(ControllerGetCapabilitiesResponse { capabilities: all.into() })
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Reply<CreateSnapshotResponse> {
        let request = request.get_ref();
        let name = names::derive(names::OWN, required("name", &request.name)?);
        let taken =
            self.take(&name, std::slice::from_ref(&request.source_volume_id), &request.parameters).await?;
        let taken = taken.first().ok_or_else(|| Status::aborted("the snapshot was removed meanwhile"))?;
        reply(CreateSnapshotResponse { snapshot: Some(taken.message()) })
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Reply<DeleteSnapshotResponse> {
        let id = &request.get_ref().snapshot_id;
        if id.contains(&format!("@{}", names::GROUP)) && self.snapshot(id).await?.is_some() {
            return Err(Status::invalid_argument("the snapshot is deleted with its group"));
        }
        self.discard(id).await?;
        reply(DeleteSnapshotResponse {})
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Reply<ListSnapshotsResponse> {
        let request = request.get_ref();
        let (id, volume) = (&request.snapshot_id, &request.source_volume_id);
        let is_meant = |found: &drystone::Snapshot| {
            (volume.is_empty() || found.volume() == volume)
                && if id.is_empty() { found.is_own() } else { found.id() == *id }
        };
        let all: Vec<Snapshot> =
            self.snapshots(is_meant).await?.iter().map(drystone::Snapshot::message).collect();
        let (all, next_token) =
            page(all, |found| &found.snapshot_id, &request.starting_token, request.max_entries)?;
        let entries =
            all.into_iter().map(|found| list_snapshots_response::Entry { snapshot: Some(found) }).collect();
        reply(ListSnapshotsResponse { entries, next_token })
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Reply<ControllerExpandVolumeResponse> {
        let request = request.get_ref();
        let range =
            request.capacity_range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let image = self.volume(&request.volume_id).await?;
        let capacity_bytes = range.fit(image.disk_bytes)?;
        let share = names::share(&image.name);
        if capacity_bytes > image.disk_bytes {
            let command = match share {
                Some(name) => ["fs", "set", name, "--quota"],
                None => ["image", "resize", &image.name, "--size"],
            };
            self.drystone.run_with(&command, &[capacity_bytes.to_string()]).await?;
        }
        reply(ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: share.is_none() })
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> Reply<ControllerModifyVolumeResponse> {
        let request = request.get_ref();
        let image = self.volume(&request.volume_id).await?;
        if names::share(&image.name).is_some() {
            return Err(Status::invalid_argument("file systems have no limits but their size"));
        }
        self.limit(&image.name, &limit_flags(&Parameters::new(), &request.mutable_parameters)?).await?;
        reply(ControllerModifyVolumeResponse {})
    }
}
