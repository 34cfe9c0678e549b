//! What the operator makes: a pod for each node and service, and disruption budgets, a join token and keys for each cluster.

use super::resources::{Cluster, GROUP, Node, ServeSpec, VERSION, noted};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub const CLUSTER_LABEL: &str = "drystone.io/cluster";
/// On the pod that makes a cluster's keys.
pub const KEYS_LABEL: &str = "drystone.io/keys";
/// On the pods of `drystone serve`.
pub const SERVICES_LABEL: &str = "drystone.io/services";
/// The operator's own, as the chart names it.
const ACCOUNT: &str = "drystone-operator";
/// On a pod: the `inputs` that it was made from.
pub const INPUTS: &str = "drystone.io/inputs";
/// On the token: when it was issued, in seconds since 1970.
pub const ISSUED: &str = "drystone.io/issued";
/// On the token: whether the cluster had a secret then. One from before opens nothing.
pub const SECURED: &str = "drystone.io/secured";
const METRICS_PORT: u16 = 7780;
const SERVICE_METRICS_PORT: u16 = 7782;
const CONSOLE_PORT: u16 = 7790;
/// A node's `/healthz` answers 200 also after it has lost the quorum, and says so only in a second line. The probe must work with
/// the image of any release, so it is a script for bash.
const NODE_PROBE: &str = r#"exec 3<>"/dev/tcp/$0/$1" && printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3 &&
last=$(tail -n1 <&3) && echo "$last" && [ "$last" = ok ]"#;
/// Taints that say nothing about a storage node's health. They would stop several nodes at once, whatever the budget says.
const TOLERATED: [&str; 5] = ["not-ready", "unreachable", "disk-pressure", "memory-pressure", "pid-pressure"];

pub fn pod_name(node: &Node) -> String {
    format!("{}-{}", node.spec.cluster, node.name_any())
}

pub fn maker_name(node: &Node) -> String {
    format!("{}.keys", pod_name(node))
}

pub fn service_name(node: &Node) -> String {
    format!("{}.serve", pod_name(node))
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
    // Only where there are any: running pods carry this text, and any other would restart every node.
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

/// The path of a claim's device in a node's pod.
fn claim_path(claim: &str) -> String {
    format!("/disks/{claim}")
}

/// Whether a Node names a disk that its pod was not given.
pub fn lacks_disk(pod: &Pod, node: &Node) -> bool {
    let setups = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let args = setups.flat_map(|setup| setup.args.iter().flatten());
    let given: Vec<&str> = args.filter_map(|arg| arg.strip_prefix("--disk=")).collect();

    let behind = node.spec.fast.iter().flat_map(|fast| &fast.disks);
    let claimed = node.spec.claims.iter().map(|claim| claim_path(claim));
    node.spec.disks.iter().chain(behind).cloned().chain(claimed).any(|disk| !given.contains(&disk.as_str()))
}

/// The spec of a pod in the network of a node's host, without containers and volumes.
fn on_host(cluster: &Cluster, node: &Node) -> Value {
    // Through the scheduler, so that an evicted pod stays away from its cordoned host.
    let by_name = json!({"key": "metadata.name", "operator": "In", "values": [node.name_any()]});
    let place = json!({"nodeSelectorTerms": [{"matchFields": [by_name]}]});
    let always =
        TOLERATED.map(|taint| json!({"key": format!("node.kubernetes.io/{taint}"), "operator": "Exists"}));
    let tolerations = [&cluster.spec.tolerations[..], &always].concat();
    json!({
        "hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet",
        "automountServiceAccountToken": false, "enableServiceLinks": false,
        "priorityClassName": "system-node-critical", "tolerations": tolerations,
        "imagePullSecrets": cluster.spec.image_pull_secrets,
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": place}},
    })
}

pub fn pod(cluster: &Cluster, node: &Node, contacts: &str) -> Value {
    let (own, host) = (&node.spec, node.name_any());
    let config = format!("--config={}/node.toml", own.data_dir);
    // Once the cluster exists nobody creates it: a founder that lost its files would begin a second one.
    let mut setup: Vec<String> = match noted(cluster, "id").is_null() && *noted(cluster, "founder") == host {
        true => vec!["cluster".into(), "create".into(), format!("--voters={}", cluster.spec.voters)],
        false => vec!["cluster".into(), "join".into(), contacts.into()],
    };
    if setup[1] == "create" {
        let is_open = cluster.spec.closed == Some(false);
        setup.push(if is_open { "--open" } else { "--closed" }.into());
        setup.extend((!is_open && cluster.spec.encrypt == Some(false)).then(|| "--encrypt=off".into()));
    }
    if noted(cluster, "id").is_null() && setup[1] == "join" {
        // The founding reads the error's code.
        setup.push("--json".into());
    }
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
        let (name, path) = (format!("disk{number}"), claim_path(claim));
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
    // Whoever reads the pod's log could fetch the cluster's secret with a token.
    let hides_token = json!({"name": "DRYSTONE_NO_TOKEN", "value": "true"});
    setup["env"] = json!([{"name": "DRYSTONE_TOKEN", "valueFrom": {"secretKeyRef": token}}, hides_token]);
    let mut variables =
        vec![json!({"name": "DRYSTONE_CONFIG", "value": format!("{}/node.toml", own.data_dir)})];
    // A node finds a limit in its cgroup. Without one it would budget half of the host's memory, whatever it has requested.
    if cluster.spec.resources["limits"]["memory"].is_null() {
        let request = json!({"resourceFieldRef": {"resource": "requests.memory"}});
        variables.push(json!({"name": "DRYSTONE_MEMORY_REQUEST", "valueFrom": request}));
    }
    serve["env"] = json!(variables);
    serve["ports"] = json!([{"name": "metrics", "containerPort": METRICS_PORT}]);
    let probe = json!(["bash", "-c", NODE_PROBE, own.address, METRICS_PORT.to_string()]);
    serve["readinessProbe"] = json!({"exec": {"command": probe}, "periodSeconds": 5, "timeoutSeconds": 5});
    // The host is a node by then, so these found nothing. They only prepare disks and name them in its configuration.
    let pairs = own.fast.iter().enumerate().map(|(number, fast)| {
        let mut args = ["cluster", "join", contacts, "--no-start", &config].map(String::from).to_vec();
        args.push(format!("--fast={}", fast.ssd));
        args.extend(fast.size.iter().map(|size| format!("--fast-size={size}")));
        args.extend(fast.disks.iter().map(|disk| format!("--disk={disk}")));
        container(&format!("fast{number}"), json!(args))
    });
    let setup: Vec<Value> = [setup].into_iter().chain(pairs).collect();

    let mut spec = on_host(cluster, node);
    spec["initContainers"] = json!(setup);
    spec["containers"] = json!([serve]);
    spec["volumes"] = json!(volumes);
    let metadata = metadata(cluster, pod_name(node), json!({INPUTS: inputs(cluster, node)}));
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

/// Everything whose change restarts a service.
pub fn service_inputs(Cluster { spec: all, .. }: &Cluster, serve: &ServeSpec) -> String {
    let secrets =
        [&serve.s3_certificate_secret, &serve.s3_master_key_secret, &serve.console_certificate_secret];
    let of_cluster = json!([all.image, all.tolerations, all.image_pull_secrets]);
    json!([of_cluster, secrets, serve.args, serve.resources, serve.capabilities]).to_string()
}

/// A Secret that the services read.
pub struct ServiceSecret<'a> {
    volume: &'static str,
    pub secret: &'a str,
    /// Settings of `drystone serve`, each with the entry that is its file.
    pub files: &'static [(&'static str, &'static str)],
}

pub fn service_secrets(serve: &ServeSpec) -> impl Iterator<Item = ServiceSecret<'_>> {
    let all: [(_, _, &[_]); 3] = [
        ("s3", &serve.s3_certificate_secret, &[("S3_CERT", "tls.crt"), ("S3_KEY", "tls.key")]),
        ("master-key", &serve.s3_master_key_secret, &[("S3_MASTER_KEY", "key")]),
        ("console", &serve.console_certificate_secret, &[("API_CERT", "tls.crt"), ("API_KEY", "tls.key")]),
    ];
    all.into_iter()
        .filter_map(|(volume, secret, files)| Some(ServiceSecret { volume, secret: secret.as_ref()?, files }))
}

/// The pod of `drystone serve` on a node's host.
pub fn service(cluster: &Cluster, serve: &ServeSpec, node: &Node) -> Value {
    let data_dir = &node.spec.data_dir;
    let mut volumes = vec![json!({"name": "data", "hostPath": {"path": data_dir}})];
    let mut mounts = vec![json!({"name": "data", "mountPath": data_dir, "readOnly": true})];
    // The node's configuration leads to today's voters and to the cluster's secret. All settings are variables, so that a flag in
    // `args` can override each.
    let mut variables = vec![json!({"name": "DRYSTONE_CONFIG", "value": format!("{data_dir}/node.toml")})];

    for ServiceSecret { volume: name, secret, files } in service_secrets(serve) {
        let dir = format!("/run/secrets/drystone/{name}");
        volumes.push(json!({"name": name, "secret": {"secretName": secret, "defaultMode": 0o400}}));
        mounts.push(json!({"name": name, "mountPath": dir, "readOnly": true}));
        for (setting, entry) in files {
            let variable = format!("DRYSTONE_SERVE_{setting}");
            variables.push(json!({"name": variable, "value": format!("{dir}/{entry}")}));
        }
    }

    // Without a certificate the console stays on loopback.
    if serve.console_certificate_secret.is_some() {
        let any = if node.spec.address.is_ipv4() { "0.0.0.0" } else { "[::]" };
        variables.push(json!({"name": "DRYSTONE_SERVE_API", "value": format!("{any}:{CONSOLE_PORT}")}));
    }

    let metrics = SocketAddr::new(node.spec.address, SERVICE_METRICS_PORT);
    let own_args =
        ["serve".to_owned(), format!("--host={}", node.name_any()), format!("--metrics={metrics}")];
    let args = [&own_args[..], &serve.args].concat();
    let mut security = unprivileged();
    security["capabilities"]["add"] = json!(serve.capabilities);
    let probe = json!({"host": metrics.ip(), "port": metrics.port(), "path": "/healthz"});

    let mut spec = on_host(cluster, node);
    spec["volumes"] = json!(volumes);
    spec["containers"] = json!([{
        "name": "serve", "image": cluster.spec.image, "command": ["drystone"], "args": args, "env": variables,
        "securityContext": security, "volumeMounts": mounts, "resources": serve.resources,
        "ports": [{"name": "metrics", "containerPort": SERVICE_METRICS_PORT}],
        "readinessProbe": {"httpGet": probe, "periodSeconds": 5, "timeoutSeconds": 5},
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }]);

    let mut metadata = metadata(cluster, service_name(node), json!({INPUTS: service_inputs(cluster, serve)}));
    // With the nodes' label it would count for their budget.
    metadata["labels"] = json!({SERVICES_LABEL: cluster.name_any()});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

fn disruption_budget(cluster: &Cluster, name: String, label: &str, needed: usize) -> Value {
    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata(cluster, name, json!({})),
        "spec": {
            "minAvailable": needed, "selector": {"matchLabels": {label: cluster.name_any()}},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    })
}

pub fn budget(cluster: &Cluster, needed: usize) -> Value {
    disruption_budget(cluster, cluster.name_any(), CLUSTER_LABEL, needed)
}

/// Of several services one stays. If more had to, two drains could each hold the budget that the other waits for.
pub fn service_budget(cluster: &Cluster, services: usize) -> Value {
    let name = format!("{}.serve", cluster.name_any());
    disruption_budget(cluster, name, SERVICES_LABEL, usize::from(services > 1))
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
