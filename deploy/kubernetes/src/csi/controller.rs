//! The calls of the controller service.

use super::clusters::Cluster;
use super::ids::{SnapshotId, VolumeId};
use super::proto::{controller_server::Controller, *};
use super::request::{
    Access, CLUSTER, POOL, Parameters, VOLUME_BYTES_MAX, is_encrypted, limit_flags, required,
};
use super::snapshots::Taken;
use super::{Driver, Reply, listing, names, reply, shares, volumes};
use crate::drystone::PoolHealth;
use tonic::{Request, Result, Status};

impl Driver {
    fn locate(&self, volume_id: &str) -> Result<(&Cluster, VolumeId)> {
        let id = VolumeId::parse(volume_id)?;
        Ok((self.clusters.get(&id.cluster)?, id))
    }

    fn cluster_of(&self, class: &Parameters) -> Result<&Cluster> {
        self.clusters.get(&class.get(CLUSTER).cloned())
    }

    async fn snapshots_for(&self, request: &ListSnapshotsRequest) -> Result<Vec<Taken>> {
        let ListSnapshotsRequest { snapshot_id, source_volume_id, .. } = request;
        if !snapshot_id.is_empty() {
            let id = SnapshotId::parse(snapshot_id)?;
            if !source_volume_id.is_empty() && *source_volume_id != id.volume.to_string() {
                return Ok(Vec::new());
            }
            return Ok(Vec::from_iter(self.clusters.get(&id.volume.cluster)?.find_snapshot(&id).await?));
        }

        if !source_volume_id.is_empty() {
            let (cluster, id) = self.locate(source_volume_id)?;
            return cluster.snapshots_of_volume(&id).await;
        }

        let mut all = Vec::new();
        for cluster in self.clusters.all() {
            all.extend(cluster.all_snapshots().await?);
        }
        Ok(all)
    }
}

/// Why a volume is not what a request describes, if so.
fn mismatch(id: &VolumeId, pool: &str, request: &ValidateVolumeCapabilitiesRequest) -> Option<String> {
    let class = &request.parameters;
    let attributes = &request.mutable_parameters;
    let checked = match id.share() {
        Some(_) => shares::check(&request.volume_capabilities, class, attributes),
        None => Access::all(&request.volume_capabilities).and(limit_flags(class, attributes)).map(drop),
    };

    match checked.and(is_encrypted(class)) {
        Err(refusal) => Some(refusal.message().into()),
        Ok(true) if !id.encrypted => Some("it is not encrypted".into()),
        Ok(_) if class.get(POOL).is_some_and(|wanted| wanted != pool) => {
            Some(format!("it is in pool {pool}"))
        }
        Ok(_) if class.get(CLUSTER).is_some_and(|wanted| Some(wanted) != id.cluster.as_ref()) => {
            Some("it is in another cluster".into())
        }
        Ok(_) => None,
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeResponse> {
        let request = request.get_ref();
        let cluster = self
            .cluster_of(&request.parameters)
            .map_err(|unknown| Status::invalid_argument(unknown.message()))?;
        reply(CreateVolumeResponse { volume: Some(cluster.create(request).await?) })
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Reply<DeleteVolumeResponse> {
        let (cluster, id) = self.locate(&request.get_ref().volume_id)?;
        cluster.delete(&id).await?;
        reply(DeleteVolumeResponse {})
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Reply<ControllerPublishVolumeResponse> {
        let request = request.get_ref();
        let node = required("node_id", &request.node_id)?;
        let (cluster, id) = self.locate(&request.volume_id)?;
        if let Some(name) = id.share() {
            shares::mount_flags(request.volume_capability.as_ref())?;
            let publish_context = [(shares::SERVER.into(), cluster.server(name).await?.to_string())].into();
            cluster.publish(&id, node, shares::WORD, false).await?;
            return reply(ControllerPublishVolumeResponse { publish_context });
        }
        let access = Access::of(request.volume_capability.as_ref())?;
        cluster.publish(&id, node, access.word(), access.one_node).await?;
        reply(ControllerPublishVolumeResponse::default())
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Reply<ControllerUnpublishVolumeResponse> {
        let request = request.get_ref();
        let (cluster, id) = self.locate(&request.volume_id)?;
        cluster.unpublish(&id, &request.node_id).await?;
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

        let (cluster, id) = self.locate(&request.volume_id)?;
        let message = mismatch(&id, &cluster.volume(&id).await?.pool_name, request).unwrap_or_default();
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
        reply(self.clusters.page_of_volumes(&request.starting_token, request.max_entries).await?)
    }

    async fn controller_get_volume(
        &self,
        request: Request<ControllerGetVolumeRequest>,
    ) -> Reply<ControllerGetVolumeResponse> {
        let (cluster, id) = self.locate(&request.get_ref().volume_id)?;
        let health = cluster.impatient().health().await?;
        let image = cluster.volume(&id).await?;

        let status = controller_get_volume_response::VolumeStatus {
            published_node_ids: image.nodes(),
            volume_condition: Some(volumes::condition(&image, &health)),
        };
        reply(ControllerGetVolumeResponse { volume: Some(image.volume(&id)), status: Some(status) })
    }

    async fn get_capacity(&self, request: Request<GetCapacityRequest>) -> Reply<GetCapacityResponse> {
        let request = request.get_ref();
        // The provisioner asks with an unknown access mode, so capabilities are not looked at.
        let reached = request.accessible_topology.as_ref().is_none_or(super::reaches);
        let is_meant =
            |pool: &PoolHealth| reached && request.parameters.get(POOL).is_none_or(|name| *name == pool.name);
        let pools = match self.cluster_of(&request.parameters) {
            Ok(cluster) => cluster.impatient().health().await?.pools,
            Err(_) => Vec::new(),
        };
        let pools = pools.into_iter().filter(is_meant);

        // A pool or cluster that does not exist gets room: only then is `CreateVolume` called, which names the mistake.
        let without_pool =
            if reached && request.parameters.contains_key(POOL) { VOLUME_BYTES_MAX } else { 0 };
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
        let id = SnapshotId::parse(&request.get_ref().snapshot_id)?;
        let cluster = self.clusters.get(&id.volume.cluster)?;
        if id.name.starts_with(names::GROUP) && cluster.find_snapshot(&id).await?.is_some() {
            return Err(Status::invalid_argument("the snapshot is deleted with its group"));
        }

        cluster.discard(&id).await?;
        reply(DeleteSnapshotResponse {})
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Reply<ListSnapshotsResponse> {
        let request = request.get_ref();
        let all = self.snapshots_for(request).await?;
        reply(listing::page_of_snapshots(&all, &request.starting_token, request.max_entries)?)
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Reply<ControllerExpandVolumeResponse> {
        let request = request.get_ref();
        let range =
            request.capacity_range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let (cluster, id) = self.locate(&request.volume_id)?;
        let capacity_bytes = cluster.expand(&id, range).await?;
        reply(ControllerExpandVolumeResponse {
            capacity_bytes,
            node_expansion_required: id.share().is_none(),
        })
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> Reply<ControllerModifyVolumeResponse> {
        let request = request.get_ref();
        let (cluster, id) = self.locate(&request.volume_id)?;
        cluster.volume(&id).await?;
        if id.share().is_some() {
            return Err(Status::invalid_argument("file systems have no limits but their size"));
        }
        cluster.limit(&id, &limit_flags(&Parameters::new(), &request.mutable_parameters)?).await?;
        reply(ControllerModifyVolumeResponse {})
    }
}
