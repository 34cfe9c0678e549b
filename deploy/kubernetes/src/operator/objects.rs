//! What the operator makes: a pod for each node, and a disruption budget, a join token and keys for each cluster.

use super::resources::{Cluster, GROUP, Node, VERSION, noted};
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub const CLUSTER_LABEL: &str = "drystone.io/cluster";
/// On the pod that makes a cluster's keys.
pub const KEYS_LABEL: &str = "drystone.io/keys";
/// The operator's own, as the chart names it.
const ACCOUNT: &str = "drystone-operator";
/// On a pod: the `inputs` that it was made from.
pub const INPUTS: &str = "drystone.io/inputs";
/// On the token: when it was issued, in seconds since 1970.
pub const ISSUED: &str = "drystone.io/issued";
/// On the token: whether the cluster had a secret then. One from before opens nothing.
pub const SECURED: &str = "drystone.io/secured";
const METRICS_PORT: u16 = 7780;
/// Taints that say nothing about a storage node's health. They would stop several nodes at once, whatever the budget says.
const TOLERATED: [&str; 5] = ["not-ready", "unreachable", "disk-pressure", "memory-pressure", "pid-pressure"];

pub fn pod_name(node: &Node) -> String {
    format!("{}-{}", node.spec.cluster, node.name_any())
}

pub fn maker_name(node: &Node) -> String {
    format!("{}.keys", pod_name(node))
}

pub fn token_name(cluster: &Cluster) -> String {
    format!("{}-join", cluster.name_any())
}

pub fn keys_name(cluster: &Cluster) -> String {
    format!("{}-keys", cluster.name_any())
}

fn metadata(cluster: &Cluster, name: String, annotations: Value) -> Value {
    let owner = json!({
        "apiVersion": format!("{GROUP}/{VERSION}"), "kind": "Cluster", "name": cluster.name_any(), "uid": cluster.uid(),
        "controller": true,
    });
    json!({"name": name, "labels": {CLUSTER_LABEL: cluster.name_any()}, "annotations": annotations, "ownerReferences": [owner]})
}

/// Everything whose change restarts a node. Neither new peers nor a new operator do.
pub fn inputs(Cluster { spec: all, .. }: &Cluster, Node { spec: own, .. }: &Node) -> String {
    let mut inputs =
        json!([all.image, all.config, all.resources, all.tolerations, own.config, own.disks, own.claims]);
    // Only where there are any: the pods of an older operator have the same inputs.
    inputs.as_array_mut().into_iter().for_each(|inputs| inputs.extend(all.image_pull_secrets.clone()));
    inputs
        .as_array_mut()
        .into_iter()
        .for_each(|inputs| inputs.extend(own.fast.iter().map(|fast| json!(fast))));
    inputs.to_string()
}

/// The runtimes' default profiles forbid io_uring.
fn unprivileged() -> Value {
    json!({"capabilities": {"drop": ["ALL"]}, "allowPrivilegeEscalation": false, "seccompProfile": {"type": "Unconfined"}})
}

pub fn pod(cluster: &Cluster, node: &Node, contacts: &str) -> Value {
    let (own, host) = (&node.spec, node.name_any());
    let config = format!("--config={}/node.toml", own.data_dir);
    // Once the cluster exists nobody creates it: a founder that lost its files would begin a second one.
    let mut setup: Vec<String> = match noted(cluster, "id").is_null() && *noted(cluster, "founder") == host {
        true => vec!["cluster".into(), "create".into(), format!("--voters={}", cluster.spec.voters)],
        false => vec!["cluster".into(), "join".into(), contacts.into()],
    };
    setup.extend((cluster.spec.closed && setup[1] == "create").then(|| "--closed".into()));
    setup.extend(["--no-start".into(), config.clone(), format!("--data-dir={}", own.data_dir)]);
    setup.extend([format!("--host={host}"), format!("--address={}", own.address)]);
    // Pods share their processors, so nothing is pinned unless asked for. JSON's plain values are TOML's, too.
    let mut keys = cluster.spec.config.clone();
    keys.extend(own.config.clone());
    keys.entry("cpus".into()).or_insert(json!([]));
    setup.extend(keys.iter().map(|(key, value)| format!("--set={key} = {value}")));
    setup.extend(own.disks.iter().map(|disk| format!("--disk={disk}")));

    let mut volumes =
        vec![json!({"name": "data", "hostPath": {"path": own.data_dir, "type": "DirectoryOrCreate"}})];
    let (mut mounts, mut devices) = (vec![json!({"name": "data", "mountPath": own.data_dir})], Vec::new());
    for (number, claim) in own.claims.iter().enumerate() {
        let (name, path) = (format!("disk{number}"), format!("/disks/{claim}"));
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
        devices.push(json!({"name": name, "devicePath": path}));
        setup.push(format!("--disk={path}"));
    }
    let behind = own.fast.iter().flat_map(|fast| fast.disks.iter().chain([&fast.ssd]));
    let security = if own
        .disks
        .iter()
        .chain(behind)
        .any(|disk| !std::path::Path::new(disk).starts_with(&own.data_dir))
    {
        volumes.push(json!({"name": "dev", "hostPath": {"path": "/dev"}}));
        mounts.push(json!({"name": "dev", "mountPath": "/dev"}));
        json!({"privileged": true})
    } else {
        unprivileged()
    };
    let container = |name: &str, args: Value| {
        json!({
            "name": name, "image": cluster.spec.image, "command": ["drystone"], "args": args, "securityContext": security,
            "volumeMounts": mounts, "volumeDevices": devices, "resources": cluster.spec.resources,
            "terminationMessagePolicy": "FallbackToLogsOnError",
        })
    };
    let (mut setup, mut serve) =
        (container("setup", json!(setup)), container("node", json!(["node", config])));
    let token = json!({"name": token_name(cluster), "key": "token", "optional": true});
    setup["env"] = json!([{"name": "DRYSTONE_TOKEN", "valueFrom": {"secretKeyRef": token}}]);
    serve["env"] = json!([{"name": "DRYSTONE_CONFIG", "value": format!("{}/node.toml", own.data_dir)}]);
    serve["ports"] = json!([{"name": "metrics", "containerPort": METRICS_PORT}]);
    serve["readinessProbe"] =
        json!({"tcpSocket": {"host": own.address, "port": METRICS_PORT}, "periodSeconds": 2});
    // The host is a node by then, so these found nothing. They only prepare disks and name them in its configuration.
    let pairs = own.fast.iter().enumerate().map(|(number, fast)| {
        let mut args = ["cluster", "join", contacts, "--no-start", &config].map(String::from).to_vec();
        args.push(format!("--fast={}", fast.ssd));
        args.extend(fast.size.iter().map(|size| format!("--fast-size={size}")));
        args.extend(fast.disks.iter().map(|disk| format!("--disk={disk}")));
        container(&format!("fast{number}"), json!(args))
    });
    let setup: Vec<Value> = [setup].into_iter().chain(pairs).collect();
    // Through the scheduler, so that an evicted pod stays away from its cordoned host.
    let place = json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [host]}]}]});
    let always =
        TOLERATED.map(|taint| json!({"key": format!("node.kubernetes.io/{taint}"), "operator": "Exists"}));
    let tolerations = [&cluster.spec.tolerations[..], &always].concat();
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": metadata(cluster, pod_name(node), json!({INPUTS: inputs(cluster, node)})),
        "spec": {
            "hostNetwork": true, "automountServiceAccountToken": false, "enableServiceLinks": false,
            "priorityClassName": "system-node-critical", "tolerations": tolerations,
            "imagePullSecrets": cluster.spec.image_pull_secrets,
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": place}},
            "initContainers": setup, "containers": [serve], "volumes": volumes,
        },
    })
}

pub fn budget(cluster: &Cluster, needed: usize) -> Value {
    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata(cluster, cluster.name_any(), json!({})),
        "spec": {
            "minAvailable": needed, "selector": {"matchLabels": {CLUSTER_LABEL: cluster.name_any()}},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    })
}

pub fn token(cluster: &Cluster, token: &Value, now_s: i64, secured: bool) -> Value {
    let metadata = metadata(
        cluster,
        token_name(cluster),
        json!({ISSUED: now_s.to_string(), SECURED: secured.to_string()}),
    );
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"token": token}})
}

/// It has no owner: running pods keep their keys when the Cluster is deleted and applied again.
pub fn keys(name: &str, keys: &BTreeMap<String, String>) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": keys})
}

/// The pod that makes those keys with the secret of this node.
pub fn maker(cluster: &Cluster, node: &Node, contacts: &str) -> Value {
    let mut metadata = metadata(cluster, maker_name(node), json!({}));
    // With the nodes' label it would count for their budget.
    metadata["labels"] = json!({KEYS_LABEL: cluster.name_any()});
    let dir = &node.spec.data_dir;
    let container = json!({
        "name": "keys", "image": cluster.spec.image, "command": ["drystone-kube"],
        "args": ["keys", format!("--secret={}", keys_name(cluster)), format!("--cluster={contacts}")],
        "env": [{"name": "DRYSTONE_KEY_FILE", "value": format!("{dir}/secret")}],
        "volumeMounts": [{"name": "data", "mountPath": dir, "readOnly": true}],
        "securityContext": unprivileged(), "terminationMessagePolicy": "FallbackToLogsOnError",
    });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": metadata,
        "spec": {
            "nodeName": node.name_any(), "restartPolicy": "Never", "serviceAccountName": ACCOUNT, "enableServiceLinks": false,
            "tolerations": [{"operator": "Exists"}], "imagePullSecrets": cluster.spec.image_pull_secrets,
            "containers": [container], "volumes": [{"name": "data", "hostPath": {"path": dir}}],
        },
    })
}
