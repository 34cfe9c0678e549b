//! The custom resources of chart/crds, whose schemas validate them and fill in defaults.

use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, GroupVersionKind, Object, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};

pub const GROUP: &str = "drystone.io";
pub const VERSION: &str = "v1alpha1";
const FINALIZER: &str = "drystone.io/data";
const CONTROL_PORT: u16 = 7700;

pub type Cluster = Object<ClusterSpec, Value>;
pub type Node = Object<NodeSpec, Value>;
pub type Pool = Object<PoolSpec, Value>;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSpec {
    pub image: String,
    pub voters: u8,
    pub config: BTreeMap<String, Value>,
    pub resources: Value,
    pub tolerations: Vec<Value>,
    #[serde(default)]
    pub image_pull_secrets: Vec<Value>,
    /// Unset, a new cluster is closed, and one that exists stays as it is.
    pub closed: Option<bool>,
    /// It counts only when the cluster is founded.
    pub encrypt: Option<bool>,
    pub serve: Option<ServeSpec>,
}

/// The settings of `drystone serve`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServeSpec {
    pub address: Option<String>,
    pub stores: BTreeMap<String, StoreSpec>,
    pub s3_certificate_secret: Option<String>,
    pub s3_master_key_secret: Option<String>,
    pub console_certificate_secret: Option<String>,
    pub args: Vec<String>,
    pub resources: Value,
    pub capabilities: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct StoreSpec {
    pub pool: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeSpec {
    pub cluster: String,
    pub address: IpAddr,
    pub data_dir: String,
    pub disks: Vec<String>,
    pub claims: Vec<String>,
    pub config: BTreeMap<String, Value>,
    #[serde(default)]
    pub fast: Vec<Fast>,
    #[serde(default)]
    pub disk_settings: BTreeMap<String, DiskSettings>,
    /// With `false` its host runs no service although the cluster has some.
    pub serve: Option<bool>,
}

/// An SSD and the disks behind it.
#[derive(Clone, Debug, Deserialize, serde::Serialize)]
pub struct Fast {
    pub ssd: String,
    pub disks: Vec<String>,
    pub size: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct DiskSettings {
    pub class: Option<String>,
    pub weight: Option<f64>,
}

impl NodeSpec {
    pub fn control(&self) -> SocketAddr {
        SocketAddr::new(self.address, CONTROL_PORT)
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PoolSpec {
    pub cluster: String,
    pub copies: u8,
    pub code: Option<String>,
    pub min_copies: Option<u8>,
    pub failure_domain: String,
    pub per_domain: Option<u8>,
    #[serde(default)]
    pub classes: BTreeSet<String>,
    pub primary_class: Option<String>,
    pub pgs: Option<u32>,
}

pub fn is_deleted(object: &impl kube::Resource) -> bool {
    object.meta().deletion_timestamp.is_some()
}

/// A field of the status, or null.
pub fn noted<'a, S: Clone>(object: &'a Object<S, Value>, field: &str) -> &'a Value {
    object.status.as_ref().map_or(&Value::Null, |status| &status[field])
}

/// All resources of one kind in the namespace.
pub struct Kind<S: Clone>(Api<Object<S, Value>>);

impl<S: Clone + Debug + DeserializeOwned> Kind<S> {
    pub fn new(client: &Client, kind: &str) -> Self {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, VERSION, kind));
        Self(Api::default_namespaced_with(client.clone(), &resource))
    }

    pub async fn list(&self) -> kube::Result<Vec<Object<S, Value>>> {
        Ok(self.0.list(&Default::default()).await?.items)
    }

    /// Adds or removes the finalizer.
    pub async fn hold(&self, object: &Object<S, Value>, held: bool) -> kube::Result<()> {
        let mut all: Vec<&str> = object.finalizers().iter().map(String::as_str).collect();
        if all.contains(&FINALIZER) == held {
            return Ok(());
        }
        all.retain(|name| *name != FINALIZER);
        all.extend(held.then_some(FINALIZER));
        let patch = json!({"metadata": {"finalizers": all, "resourceVersion": object.resource_version()}});
        self.0.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    /// Writes a field of the status, unless somebody has changed the resource since it was read.
    pub async fn note(&self, object: &Object<S, Value>, field: &str, value: &str) -> kube::Result<()> {
        let metadata = json!({"resourceVersion": object.resource_version()});
        self.patch_status(object, json!({"metadata": metadata, "status": {field: value}})).await
    }

    /// Sets the condition `Ready`, which is true without an obstacle.
    pub async fn report(
        &self,
        object: &Object<S, Value>,
        obstacle: Option<&super::Error>,
    ) -> kube::Result<()> {
        let (old, status) = (&noted(object, "conditions")[0], obstacle.map_or("True", |_| "False"));
        let now = json!(format!("{:.0}", Timestamp::now()));
        let new = json!({
            "type": "Ready",
            "status": status,
            "reason": obstacle.map_or("Ready", super::Error::reason),
            "message": obstacle.map(ToString::to_string).unwrap_or_default().replace('\n', " "),
            "observedGeneration": object.metadata.generation,
            "lastTransitionTime": if old["status"] == status { &old["lastTransitionTime"] } else { &now },
        });
        if *old == new {
            return Ok(());
        }
        eprintln!("{}: {} {}", object.name_any(), new["reason"], new["message"]);
        self.patch_status(object, json!({"status": {"conditions": [new]}})).await
    }

    async fn patch_status(&self, object: &Object<S, Value>, patch: Value) -> kube::Result<()> {
        self.0.patch_status(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }
}
