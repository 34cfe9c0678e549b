//! The chart and the operator. A control plane is slow to start, so one test takes a cluster through its life, step by step.

use crate::control_plane::ControlPlane;
use crate::rig::*;

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "drystone.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

pub fn cluster(image: &str, cores: Value) -> Value {
    resource(
        "Cluster",
        "main",
        json!({
            "image": image, "closed": false, "config": {"cores": cores, "spin_us": 0, "transport": "tcp"},
            "imagePullSecrets": [{"name": "registry"}],
        }),
    )
}

impl ControlPlane {
    /// With no more rights than the chart gives it.
    pub fn operator(&self) -> Process {
        let config = self.kubeconfig("operator", &self.kubectl("create token drystone-operator"));
        self.files.start(
            "operator",
            self.command(&own_program(), "operator --interval=1").env("KUBECONFIG", config),
        )
    }

    pub fn add_host(&self, number: u8) {
        let (name, room) = (format!("h{number}"), json!({"cpu": "1", "memory": "512Mi", "pods": "9"}));
        let taints = json!({"taints": [{"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"}]});
        self.apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": taints, "status": {"capacity": room}})).unwrap();
        let (address, disk) =
            (format!("{}.{number}", self.net.0), self.files.disk(&format!("{name}/disk"), 128 * MIB));
        let spec = json!({"cluster": "main", "address": address, "dataDir": self.files.path(&name), "disks": [disk]});
        self.apply(resource("Node", &name, spec)).unwrap();
    }

    /// Waits until the condition of a resource, as it is now, has these words.
    #[track_caller]
    pub fn says(&self, what: &str, words: &str) {
        until(|| {
            let object: Value = serde_json::from_str(&self.kubectl(&format!("get {what} -ojson"))).unwrap();
            let condition = &object["status"]["conditions"][0];
            condition["observedGeneration"] == object["metadata"]["generation"]
                && condition.to_string().contains(words)
        });
    }

    #[track_caller]
    pub fn settles(&self) {
        self.says("dscluster/main", "True");
    }

    pub fn pods(&self, field: &str) -> String {
        self.kubectl(&format!("get pods -ojsonpath={{.items[*].{field}}}"))
    }

    pub fn patch(&self, what: &str, spec: Value) -> Result<String, String> {
        self.run("kubectl", &format!("patch {what} --type=merge -p {}", json!({"spec": spec})))
    }

    fn hosts_up(&self) -> Vec<Value> {
        let nodes = self.net.drystone("node ls");
        nodes
            .as_array()
            .unwrap()
            .iter()
            .filter(|node| node["up"] == true)
            .map(|node| node["host"].clone())
            .collect()
    }
}

pub fn the_chart_installs(plane: &ControlPlane) {
    assert!(plane.run("helm", "install drystone chart --dry-run=server").unwrap_err().contains("set "));
    let values = format!(
        "image=drystone,sidecars.repository=sidecars,cluster={{{}.1}},operator=true,attributesClasses.slow.iops=2000000",
        plane.net.0
    );
    plane.run("helm", &format!("install drystone chart --create-namespace --set {values}")).unwrap();
    assert_eq!(
        plane.kubectl("get vac/slow -ojsonpath={.parameters}"),
        r#"{"bandwidth":"0","burst":"1","iops":"2000000"}"#
    );
    let attach = || {
        plane.kubectl("get ds/drystone-attach -ojsonpath={.spec.updateStrategy.type}:{.spec.template.spec.containers[*].name}")
    };
    assert_eq!(attach(), "OnDelete:exclusive map read-only shared");
    plane.run("helm", "upgrade drystone chart --reuse-values --set node.hostServices=true").unwrap();
    assert_eq!(attach(), "OnDelete:read-only shared");
    plane.run("helm", "upgrade drystone chart --reuse-values --set node.seLinuxMount=true").unwrap();
    assert_eq!(plane.kubectl("get csidriver -ojsonpath={.items[0].spec.seLinuxMount}"), "true");
    plane.kubectl("apply --dry-run=server -f storage.example.yaml");
    for (kind, spec, word) in [
        ("Cluster", json!({"image": "x", "voters": 2}), "voters"),
        ("Node", json!({"cluster": "main", "address": "host"}), "IP address"),
        ("Pool", json!({"cluster": "main", "minCopies": 4}), "exceeds"),
    ] {
        assert!(plane.apply(resource(kind, "bad", spec)).unwrap_err().contains(word));
    }
}

fn three_hosts_become_one_cluster(plane: &ControlPlane) {
    plane.apply(resource("Pool", "ssd", json!({"cluster": "main", "pgs": 4}))).unwrap();
    (1..=3).for_each(|number| plane.add_host(number));
    plane.apply(cluster("v1", json!(1))).unwrap();
    for _ in 0..6 {
        let _killed = plane.operator();
        std::thread::sleep(std::time::Duration::from_millis(fastrand::u64(..1500)));
    }
    let _operator = plane.operator();
    plane.says("dspool/ssd", "True");
    until(|| plane.net.drystone("status")["voters"] == json!([1, 2, 3]));
    plane.settles();
    assert_eq!(plane.pods("spec.imagePullSecrets[*].name"), "registry registry registry");
    // The API server gives a pod 300 seconds on an unreachable host, unless it tolerates that itself.
    assert_eq!(plane.pods("spec.tolerations[*].tolerationSeconds"), "");
}

fn drains_take_turns(plane: &ControlPlane) {
    plane.kubectl("drain h1 --timeout=3m");
    plane.says("dscluster/main", "[database]");
    let (file, pod) = (plane.files.path("eviction"), "/api/v1/namespaces/drystone/pods/main-h2");
    std::fs::write(
        &file,
        r#"{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "main-h2"}}"#,
    )
    .unwrap();
    let refusal = || plane.run("kubectl", &format!("create --raw={pod}/eviction -f {file}")).unwrap_err();
    assert!(refusal().contains("disruption budget"));
    // Its pod is back and ready, but lacks what was written meanwhile.
    plane.net.drystone("set norecover");
    plane.net.drystone("image import Cargo.lock meanwhile --pool=ssd");
    plane.kubectl("uncordon h1");
    plane.says("dsnode/h1", "True");
    until(|| plane.kubectl("get pdb/main -ojsonpath={.status.currentHealthy}") == "3");
    assert!(refusal().contains("disruption budget"));
    plane.net.drystone("unset norecover");
    for host in ["h2", "h3"] {
        plane.kubectl(&format!("drain {host} --timeout=3m"));
        until(|| plane.hosts_up().len() == 2 && plane.net.drystone("status")["pgs"]["active"] == 4);
        plane.kubectl(&format!("uncordon {host}"));
    }
}

fn a_bad_upgrade_stops_at_the_first_node(plane: &ControlPlane) {
    plane.apply(cluster("v2", json!("many"))).unwrap();
    until(|| plane.kubectl("get dsnode").contains("cores"));
    plane.says("dscluster/main", "is down");
    assert_eq!(plane.pods("spec.containers[0].image").matches("v1").count(), 2);
    plane.apply(cluster("v3", json!(1))).unwrap();
    until(|| {
        assert!(plane.hosts_up().len() >= 2);
        plane.pods("spec.containers[0].image") == "v3 v3 v3"
    });
    plane.settles();
}

fn a_host_leaves_once_another_has_its_copies(plane: &ControlPlane) {
    let before = plane.pods("metadata.uid");
    plane.kubectl("delete dsnode/h1 --wait=false");
    plane.says("dsnode/h1", "cannot drain");
    plane.add_host(4);
    until(|| !plane.kubectl("get dsnode -oname").contains("h1"));
    plane.settles();
    assert_eq!(plane.net.drystone("status")["voters"], json!([2, 3, 4]));
    assert!(
        plane.pods("metadata.uid").starts_with(before.split_once(' ').unwrap().1),
        "the others were restarted"
    );
}

fn disks_and_pools_change(plane: &ControlPlane) {
    let disks = [plane.files.path("h4/disk"), plane.files.disk("h4/second", 128 * MIB)];
    plane.patch("dsnode/h4", json!({"disks": disks})).unwrap();
    until(|| plane.net.drystone("status")["disks"].to_string().contains("second"));
    assert!(plane.patch("dspool/ssd", json!({"pgs": 1})).unwrap_err().contains("cannot be made smaller"));
    let (hdd, ssd) = (plane.files.disk("h4/hdd", 128 * MIB), plane.files.disk("h4/ssd", 32 * MIB));
    let settings = json!({&hdd: {"class": "null", "weight": 0.5}});
    plane
        .patch("dsnode/h4", json!({"fast": [{"ssd": ssd, "disks": [hdd]}], "diskSettings": settings}))
        .unwrap();
    let is_set = |disk: &serde_json::Value| {
        disk["class"] == "null" && disk["weight"] == 0.5 && disk["behind"].is_string()
    };
    until(|| plane.net.drystone("disk ls").as_array().unwrap().iter().any(is_set));
    plane.patch("dspool/ssd", json!({"copies": 2})).unwrap();
    until(|| plane.net.drystone("pool ls")[0]["copies"] == 2);
    // No such host exists, so the pod is only validated.
    let spec = json!({"cluster": "main", "address": format!("{}.9", plane.net.0), "claims": ["nvme"]});
    plane.apply(resource("Node", "h9", spec)).unwrap();
    until(|| plane.pods("spec.containers[0].volumeDevices[*].devicePath") == "/disks/nvme");
    assert_eq!(plane.pods("spec.containers[0].securityContext.privileged"), "");
    plane.says("dsnode/h9", "Unschedulable");
    let waits = json!({"name": "setup", "state": {"waiting": {"reason": "ImagePullBackOff"}}});
    let status = json!({"status": {"initContainerStatuses": [waits]}});
    plane.kubectl(&format!("patch pod/main-h9 --subresource=status --type=merge -p {status}"));
    plane.says("dsnode/h9", "ImagePullBackOff");
    plane.kubectl("delete dsnode/h9 --timeout=3m");
}

/// The first Node is the one that would found a new cluster.
fn a_cluster_is_applied_again_without_its_first_host(plane: &ControlPlane) {
    let id = plane.net.drystone("status")["cluster"].clone();
    let apply_again_after = |change: &dyn Fn()| {
        plane.kubectl("delete dscluster/main");
        until(|| plane.pods("metadata.name").is_empty());
        change();
        plane.apply(cluster("v3", json!(1))).unwrap();
        until(|| !plane.kubectl("get dscluster/main -ojsonpath={.status.id}").is_empty());
        assert_eq!(plane.kubectl("get dscluster/main -ojsonpath={.status.id}"), id);
        assert_eq!(plane.kubectl("get dscluster/main -ojsonpath={.status.founder}"), "");
    };

    apply_again_after(&|| drop(plane.kubectl("cordon h2")));
    plane.kubectl("uncordon h2");
    plane.settles();

    // A blank host whose Node comes first in the list.
    apply_again_after(&|| {
        std::fs::remove_dir_all(plane.files.path("h1")).unwrap();
        plane.add_host(1);
    });
    plane.settles();
    assert_eq!(plane.hosts_up().len(), 4);
}

fn deleting_resources_loses_no_data(plane: &ControlPlane) {
    plane.kubectl("delete dscluster/main");
    until(|| plane.pods("metadata.name").is_empty());
    plane.apply(cluster("v3", json!(1))).unwrap();
    plane.settles();
    plane.kubectl("delete dspool/ssd --wait=false");
    plane.says("dspool/ssd", "still holds");
    for image in ["database", "meanwhile"] {
        plane.net.drystone(&format!("image export {image} {}", plane.files.path(image)));
        assert!(
            std::fs::read(plane.files.path(image)).unwrap().starts_with(include_bytes!("../../Cargo.lock"))
        );
        plane.net.drystone(&format!("image rm {image}"));
    }
    until(|| plane.kubectl("get dspool -oname").is_empty() && plane.net.drystone("pool ls") == json!([]));
    plane.kubectl("delete dscluster,dsnode --all --timeout=3m");
}

#[test]
fn a_closed_cluster_takes_hosts_and_outlives_its_resource_and_its_keys() {
    let plane = &ControlPlane::new();
    the_chart_installs(plane);
    let mut closed = cluster("v1", json!(1));
    closed["spec"].as_object_mut().unwrap().remove("closed");
    let with = |entry: &str, words: &str| {
        let file = plane.files.path(entry);
        let key = plane.kubectl(&format!("get secret/main-keys -ojsonpath={{.data.{entry}}}"));
        std::fs::write(&file, sh(&format!("echo {key} | base64 -d"))).unwrap();
        output(
            plane.net.command(&drystone_program(), &format!("--json {words}")).env("DRYSTONE_KEY_FILE", file),
        )
    };
    plane.with_kubelet(|| {
        let _operator = plane.operator();
        (1..=2).for_each(|number| plane.add_host(number));
        plane.apply(closed.clone()).unwrap();
        plane.settles();
        let keyless =
            output(plane.net.command(&drystone_program(), "--json status").env("DRYSTONE_KEY_FILE", "none"));
        assert!(keyless.unwrap_err().contains("denied"));
        plane.add_host(3);
        plane.says("dsnode/h3", "True");
        plane.apply(resource("Pool", "ssd", json!({"cluster": "main", "pgs": 4}))).unwrap();
        plane.says("dspool/ssd", "True");
        with("controller", "image create v --pool=ssd --size=1MiB").unwrap();
        assert!(with("worker", "cluster token").unwrap_err().contains("denied"));

        plane.kubectl("delete dscluster/main");
        until(|| plane.pods("metadata.name").is_empty());
        plane.apply(closed.clone()).unwrap();
        plane.settles();
        with("worker", "image label v a=b").unwrap();

        plane.kubectl("delete secret/main-keys");
        until(|| {
            plane
                .run("kubectl", "get secret/main-keys -ojson")
                .is_ok_and(|found| found.contains("\"worker\""))
        });
        plane.settles();
        with("worker", "image label v a=c").unwrap();
        until(|| plane.pods("metadata.name") == "main-h1 main-h2 main-h3");
    });
}

#[test]
fn a_cluster_lives_its_life() {
    let plane = &ControlPlane::new();
    the_chart_installs(plane);
    plane.with_kubelet(|| {
        three_hosts_become_one_cluster(plane);
        let _operator = plane.operator();
        plane.net.drystone("image import Cargo.lock database --pool=ssd");
        drains_take_turns(plane);
        a_bad_upgrade_stops_at_the_first_node(plane);
        a_host_leaves_once_another_has_its_copies(plane);
        disks_and_pools_change(plane);
        a_cluster_is_applied_again_without_its_first_host(plane);
        deleting_resources_loses_no_data(plane);
    });
}
