//! The parts of the sidecars beside the controller. Claims and snapshots are those of the pod's own namespace.

use crate::csi::controller_client::ControllerClient;
use crate::csi::volume_capability::{AccessMode, AccessType, MountVolume, access_mode::Mode};
use crate::csi::volume_content_source::{SnapshotSource, Type as SourceType};
use crate::csi::*;
use crate::{DRIVER, Result};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch};
use kube::{Api, Client};
use serde_json::{Value, json};
use std::collections::HashMap;
use tonic::transport::Channel;

const FINALIZER: &str = "drystone.io/test";
/// On a VolumeSnapshot, in place of the VolumeSnapshotContent that the snapshot controller would make.
const HANDLE: &str = "drystone.io/snapshot-handle";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
const STAGE_SECRET_NAME: &str = "csi.storage.k8s.io/node-stage-secret-name";
const STAGE_SECRET_NAMESPACE: &str = "csi.storage.k8s.io/node-stage-secret-namespace";
const STORAGE: &str = "storage.k8s.io";

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn strings(map: &Value) -> HashMap<String, String> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

fn name(object: &Value) -> String {
    text(&object["metadata"]["name"])
}

fn is_deleted(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// The storage in a list of resources.
fn bytes(resources: &Value) -> Result<i64> {
    let quantity = text(&resources["storage"]);
    for (suffix, shift) in [("Mi", 20), ("Gi", 30)] {
        if let Some(number) = quantity.strip_suffix(suffix) {
            return Ok(number.parse::<i64>()? << shift);
        }
    }
    Ok(quantity.parse()?)
}

/// Of the spec of a claim or a volume.
fn capability(spec: &Value, fs_type: &Value) -> VolumeCapability {
    let is_shared = spec["accessModes"][0] == "ReadWriteMany";
    let mode = if is_shared { Mode::MultiNodeMultiWriter } else { Mode::SingleNodeMultiWriter };
    let mount = MountVolume { fs_type: text(fs_type), ..Default::default() };
    VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

/// The objects of one kind, as JSON.
struct Objects(Api<DynamicObject>);

impl Objects {
    async fn list(&self) -> Result<Vec<Value>> {
        Ok(self.0.list(&Default::default()).await?.iter().map(|object| json!(object)).collect())
    }

    async fn get(&self, name: &Value) -> Result<Value> {
        Ok(json!(self.0.get(&text(name)).await?))
    }

    async fn has(&self, name: &str) -> Result<bool> {
        Ok(self.0.get_opt(name).await?.is_some())
    }

    async fn create(&self, object: Value) -> Result {
        self.0.create(&Default::default(), &serde_json::from_value(object)?).await?;
        Ok(())
    }

    async fn patch(&self, object: &Value, patch: Value) -> Result {
        self.0.patch(&name(object), &Default::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    async fn patch_status(&self, object: &Value, status: Value) -> Result {
        self.0
            .patch_status(&name(object), &Default::default(), &Patch::Merge(json!({"status": status})))
            .await?;
        Ok(())
    }

    async fn set_finalizers(&self, object: &Value, finalizers: &[&str]) -> Result {
        self.patch(object, json!({"metadata": {"finalizers": finalizers}})).await
    }
}

pub struct Sidecar {
    driver: Channel,
    attachments: Objects,
    capacities: Objects,
    claims: Objects,
    classes: Objects,
    nodes: Objects,
    snapshots: Objects,
    volumes: Objects,
}

impl Sidecar {
    pub async fn new(driver: Channel) -> Result<Self> {
        let client = Client::try_default().await?;
        let resource = |group, kind| ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
        let global = |group, kind| Objects(Api::all_with(client.clone(), &resource(group, kind)));
        let local =
            |group, kind| Objects(Api::default_namespaced_with(client.clone(), &resource(group, kind)));
        Ok(Self {
            driver,
            attachments: global(STORAGE, "VolumeAttachment"),
            capacities: local(STORAGE, "CSIStorageCapacity"),
            claims: local("", "PersistentVolumeClaim"),
            classes: global(STORAGE, "StorageClass"),
            nodes: global(STORAGE, "CSINode"),
            snapshots: local("snapshot.storage.k8s.io", "VolumeSnapshot"),
            volumes: global("", "PersistentVolume"),
        })
    }

    fn driver(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.driver.clone())
    }

    pub async fn round(&self, role: &str) -> Result {
        match role {
            "provisioner" => {
                each(&self.classes, async |class| self.publish_capacity(class).await).await?;
                each(&self.claims, async |claim| self.provision(claim).await).await?;
                each(&self.volumes, async |volume| self.reclaim(volume).await).await
            }
            "attacher" => each(&self.attachments, async |attachment| self.attach(attachment).await).await,
            "resizer" => each(&self.claims, async |claim| self.resize(claim).await).await,
            "snapshotter" => each(&self.snapshots, async |snapshot| self.snapshot(snapshot).await).await,
            // Nothing waits for it, so nobody plays its part.
            "external-health-monitor-controller" => std::future::pending().await,
            _ => Err(format!("there is no role {role}").into()),
        }
    }

    /// Once for each class: the scheduler places no pod without it.
    async fn publish_capacity(&self, class: &Value) -> Result {
        if self.capacities.has(&name(class)).await? {
            return Ok(());
        }

        let segments = HashMap::from([(format!("{DRIVER}/reachable"), "true".to_owned())]);
        let request = GetCapacityRequest {
            parameters: strings(&class["parameters"]),
            accessible_topology: Some(Topology { segments: segments.clone() }),
            ..Default::default()
        };
        let capacity = self.driver().get_capacity(request).await?.into_inner().available_capacity;
        if capacity == 0 {
            return Err("it has no capacity yet".into());
        }

        let published = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity", "metadata": {"name": name(class)},
            "storageClassName": name(class), "capacity": capacity.to_string(), "nodeTopology": {"matchLabels": segments},
        });
        self.capacities.create(published).await
    }

    async fn provision(&self, claim: &Value) -> Result {
        let spec = &claim["spec"];
        let metadata = &claim["metadata"];
        let volume_name = format!("pvc-{}", text(&metadata["uid"]));
        let is_wanted = spec["volumeName"].is_null() && metadata["annotations"][SELECTED_NODE].is_string();
        if !is_wanted || is_deleted(claim) || self.volumes.has(&volume_name).await? {
            return Ok(());
        }

        let class = self.classes.get(&spec["storageClassName"]).await?;
        let fs_type = &class["parameters"][FS_TYPE];
        let mut parameters = strings(&class["parameters"]);
        parameters.remove(FS_TYPE);
        let secret_namespace = parameters.remove(STAGE_SECRET_NAMESPACE);
        let secret = parameters
            .remove(STAGE_SECRET_NAME)
            .map(|name| json!({"name": name, "namespace": secret_namespace}));
        parameters.insert("csi.storage.k8s.io/pvc/name".into(), name(claim));
        parameters.insert("csi.storage.k8s.io/pvc/namespace".into(), text(&metadata["namespace"]));

        let mut source = None;
        if spec["dataSource"]["kind"] == "VolumeSnapshot" {
            let snapshot = self.snapshots.get(&spec["dataSource"]["name"]).await?;
            let handle = snapshot["metadata"]["annotations"][HANDLE]
                .as_str()
                .ok_or("its snapshot is not taken yet")?;
            source = Some(SourceType::Snapshot(SnapshotSource { snapshot_id: handle.into() }));
        }

        let required_bytes = bytes(&spec["resources"]["requests"])?;
        let request = CreateVolumeRequest {
            name: volume_name.clone(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: vec![capability(spec, fs_type)],
            parameters,
            volume_content_source: source.map(|source| VolumeContentSource { r#type: Some(source) }),
            ..Default::default()
        };
        let volume = self.driver().create_volume(request).await?.into_inner().volume.ok_or("no volume")?;

        let spec = json!({
            "accessModes": spec["accessModes"], "capacity": {"storage": volume.capacity_bytes.to_string()},
            "storageClassName": name(&class), "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "mountOptions": class["mountOptions"],
            "claimRef": {"name": name(claim), "namespace": metadata["namespace"], "uid": metadata["uid"]},
            "csi": {
                "driver": DRIVER, "volumeHandle": volume.volume_id, "fsType": fs_type, "volumeAttributes": volume.volume_context,
                "nodeStageSecretRef": secret,
            },
        });
        let metadata =
            json!({"name": volume_name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}});
        self.volumes
            .create(
                json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}),
            )
            .await
    }

    async fn reclaim(&self, volume: &Value) -> Result {
        if volume["status"]["phase"] != "Released" || is_deleted(volume) {
            return Ok(());
        }

        let volume_id = text(&volume["spec"]["csi"]["volumeHandle"]);
        self.driver().delete_volume(DeleteVolumeRequest { volume_id, ..Default::default() }).await?;
        self.volumes.0.delete(&name(volume), &Default::default()).await?;
        Ok(())
    }

    async fn attach(&self, attachment: &Value) -> Result {
        if attachment["status"]["attached"] == true && !is_deleted(attachment) {
            return Ok(());
        }

        let volume = self.volumes.get(&attachment["spec"]["source"]["persistentVolumeName"]).await?;
        let source = &volume["spec"]["csi"];
        let volume_id = text(&source["volumeHandle"]);
        let node = self.nodes.get(&attachment["spec"]["nodeName"]).await?;
        let node_id =
            node["spec"]["drivers"][0]["nodeID"].as_str().ok_or("its node has no driver")?.to_owned();

        if is_deleted(attachment) {
            let request = ControllerUnpublishVolumeRequest { volume_id, node_id, ..Default::default() };
            self.driver().controller_unpublish_volume(request).await?;
            return self.attachments.set_finalizers(attachment, &[]).await;
        }

        self.attachments.set_finalizers(attachment, &[FINALIZER]).await?;
        let request = ControllerPublishVolumeRequest {
            volume_id,
            node_id,
            volume_capability: Some(capability(&volume["spec"], &source["fsType"])),
            volume_context: strings(&source["volumeAttributes"]),
            ..Default::default()
        };
        let context = self.driver().controller_publish_volume(request).await?.into_inner().publish_context;
        self.attachments
            .patch_status(attachment, json!({"attached": true, "attachmentMetadata": context}))
            .await
    }

    async fn resize(&self, claim: &Value) -> Result {
        let status = &claim["status"];
        let requests = &claim["spec"]["resources"]["requests"];
        let required_bytes = bytes(requests)?;
        if status["phase"] != "Bound"
            || status["allocatedResources"] == *requests
            || bytes(&status["capacity"])? >= required_bytes
        {
            return Ok(());
        }

        let volume = self.volumes.get(&claim["spec"]["volumeName"]).await?;
        let source = &volume["spec"]["csi"];
        let request = ControllerExpandVolumeRequest {
            volume_id: text(&source["volumeHandle"]),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: Some(capability(&volume["spec"], &source["fsType"])),
            ..Default::default()
        };
        let grown = self.driver().controller_expand_volume(request).await?.into_inner();
        let capacity = json!({"storage": grown.capacity_bytes.to_string()});
        self.volumes.patch(&volume, json!({"spec": {"capacity": capacity}})).await?;

        let mut status = json!({"allocatedResources": requests});
        if grown.node_expansion_required {
            status["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        } else {
            status["capacity"] = capacity;
        }
        self.claims.patch_status(claim, status).await
    }

    async fn snapshot(&self, snapshot: &Value) -> Result {
        let handle = &snapshot["metadata"]["annotations"][HANDLE];
        if is_deleted(snapshot) {
            let request = DeleteSnapshotRequest { snapshot_id: text(handle), ..Default::default() };
            self.driver().delete_snapshot(request).await?;
            return self.snapshots.set_finalizers(snapshot, &[]).await;
        }
        if handle.is_string() {
            return Ok(());
        }

        let claim = self.claims.get(&snapshot["spec"]["source"]["persistentVolumeClaimName"]).await?;
        let volume = self.volumes.get(&claim["spec"]["volumeName"]).await?;
        let request = CreateSnapshotRequest {
            source_volume_id: text(&volume["spec"]["csi"]["volumeHandle"]),
            name: format!("snapshot-{}", text(&snapshot["metadata"]["uid"])),
            ..Default::default()
        };
        let taken =
            self.driver().create_snapshot(request).await?.into_inner().snapshot.ok_or("no snapshot")?;
        let metadata = json!({"finalizers": [FINALIZER], "annotations": {HANDLE: taken.snapshot_id}});
        self.snapshots.patch(snapshot, json!({"metadata": metadata})).await
    }
}

/// Takes a step for each object. One that fails holds up no other, and is taken again in the next round.
async fn each(objects: &Objects, step: impl AsyncFn(&Value) -> Result) -> Result {
    for object in objects.list().await? {
        if let Err(error) = step(&object).await {
            eprintln!("{}: {error}", name(&object));
        }
    }
    Ok(())
}
