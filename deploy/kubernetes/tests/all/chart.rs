//! What the chart renders.

use crate::rig::*;

const REQUIRED: &str = "--set image=v1,cluster={x},sidecars.repository=x";

/// The object of this name that `helm template` makes with these flags.
fn rendered(flags: &str, name: &str) -> Value {
    let printed = sh(&format!(
        "export KUBECONFIG=/dev/null; helm template chart {REQUIRED} {flags} | kubectl annotate --local -f - -ojson seen=yes"
    ));
    let mut objects = serde_json::Deserializer::from_str(&printed).into_iter::<Value>().map(Result::unwrap);
    objects.find(|object| object["metadata"]["name"] == name && !is_of_rights(object)).unwrap()
}

/// These have the names of their workloads.
fn is_of_rights(object: &Value) -> bool {
    object["kind"].as_str().is_some_and(|kind| kind == "ServiceAccount" || kind.contains("Role"))
}

fn pod(flags: &str, name: &str) -> Value {
    rendered(flags, name)["spec"]["template"]["spec"].take()
}

fn named<'a>(list: &'a Value, name: &Value) -> &'a Value {
    list.as_array().unwrap().iter().find(|entry| entry["name"] == *name).unwrap()
}

/// Whether the CSI driver of a worker has the host's folder at the same path.
fn driver_shares(flags: &str, path: &str) -> bool {
    let pod = pod(flags, "drystone-node");
    let mut mounts = named(&pod["containers"], &json!("driver"))["volumeMounts"].as_array().unwrap().iter();
    mounts.any(|mount| {
        mount["mountPath"] == path && named(&pod["volumes"], &mount["name"])["hostPath"]["path"] == path
    })
}

#[test]
fn the_host_learns_which_mounts_need_the_network() {
    assert!(driver_shares("", "/run/mount"));
}

#[test]
fn selinux_mounts_are_promised_only_where_mount_can_make_them() {
    for (flags, on) in [("", false), ("--set node.seLinuxMount=true", true)] {
        assert_eq!(rendered(flags, "csi.drystone.io")["spec"]["seLinuxMount"], on);
        assert_eq!((driver_shares(flags, "/etc/selinux"), driver_shares(flags, "/sys")), (on, on));
    }
}

#[test]
fn one_value_keeps_the_workers_from_mapping_by_ublk() {
    let setting = json!({"name": "DRYSTONE_MAP_DRIVER", "value": "nbd"});
    for (flags, on) in [("", false), ("--set node.ublk=null", false), ("--set node.ublk=false", true)] {
        let pod = pod(flags, "drystone-node");
        let variables = named(&pod["containers"], &json!("driver"))["env"].as_array().unwrap();
        assert_eq!(variables.contains(&setting), on);
    }
}

#[test]
fn an_upgrade_can_leave_the_attach_pods_alone() {
    let upgrade = "--set image=v2,node.attachImage=v1";
    assert_eq!(pod(upgrade, "drystone-attach"), pod("", "drystone-attach"));
    assert_eq!(pod(upgrade, "drystone-node")["containers"][0]["image"], "v2");
}

#[test]
fn values_that_are_unset_give_attach_pods_no_ports_and_devices_no_time_limit() {
    let unset = "--set node.metricsPorts=null,node.reconnectTimeout=null";
    assert!(pod("", "drystone-attach").to_string().contains("--metrics="));
    assert!(!pod(unset, "drystone-attach").to_string().contains("--metrics="));

    let setting = json!({"name": "DRYSTONE_MAP_RECONNECT_TIMEOUT", "value": "none"});
    for (name, container) in [("drystone-node", "driver"), ("drystone-attach", "map")] {
        let pod = pod(unset, name);
        assert!(named(&pod["containers"], &json!(container))["env"].as_array().unwrap().contains(&setting));
    }
}

#[test]
fn the_containers_that_carry_io_get_a_share_of_the_processors() {
    let cpu = |flags| {
        named(&pod(flags, "drystone-attach")["containers"], &json!("exclusive"))["resources"]["requests"]["cpu"].clone()
    };
    assert_eq!(cpu(""), "500m");
    assert_eq!(cpu("--set resources.exclusive.requests.cpu=1500m"), "1500m");
    // As after `helm upgrade --reuse-values` from a chart without these values.
    assert_eq!(cpu("--set resources=null"), "10m");
}

#[test]
fn group_snapshots_name_the_release_that_they_need() {
    let with = |version: &str| {
        let words = format!(
            "template chart {REQUIRED},groupSnapshots=true -a groupsnapshot.storage.k8s.io/{version}"
        );
        output(command("helm", &words).env("KUBECONFIG", "/dev/null"))
    };
    assert!(with("v1beta2").unwrap_err().contains("8.6 or later"));
    assert!(with("v1").unwrap().contains("VolumeGroupSnapshotClass"));
}

#[test]
fn each_pod_gets_its_own_key_and_no_sidecar_gets_one() {
    for (name, entry) in [("controller", "controller"), ("node", "worker"), ("attach", "worker")] {
        let name = &format!("drystone-{name}");
        assert!(!pod("", name).to_string().contains("/etc/drystone"));
        let pod = pod("--set keySecret=main-keys", name);
        assert_eq!(
            named(&pod["volumes"], &json!("key"))["secret"],
            json!({"secretName": "main-keys", "optional": true, "items": [{"key": entry, "path": "client.key"}]})
        );
        let mount = json!({"name": "key", "mountPath": "/etc/drystone", "readOnly": true});
        for container in pod["containers"].as_array().unwrap() {
            assert_eq!(
                container["volumeMounts"].as_array().unwrap().contains(&mount),
                container["image"] == "v1"
            );
        }
    }
}

fn refusal(flags: &str) -> String {
    output(command("helm", &format!("template chart {REQUIRED} {flags}")).env("KUBECONFIG", "/dev/null"))
        .unwrap_err()
}

#[test]
fn a_class_names_its_cluster_whose_keys_only_the_drivers_get() {
    let flags = "--set 'clusters.far.addresses={a,b},clusters.far.keySecret=far-keys,clusters.open.addresses={c}' \
                 --set storageClasses.away.pool=hdd,storageClasses.away.cluster=far";
    assert_eq!(rendered(flags, "away")["parameters"]["cluster"], "far");
    assert_eq!(pod(flags, "drystone-attach"), pod("", "drystone-attach"));

    for (name, entry) in [("drystone-controller", "controller"), ("drystone-node", "worker")] {
        let pod = pod(flags, name);
        let driver = named(&pod["containers"], &json!("driver"));
        let named_clusters = [json!("--named-cluster=far=a,b"), json!("--named-cluster=open=c")];
        assert!(driver["command"].as_array().unwrap().ends_with(&named_clusters));

        let volume = json!("named-keys");
        assert_eq!(named(&driver["volumeMounts"], &volume)["mountPath"], "/etc/drystone-clusters");
        assert_eq!(pod["containers"].to_string().matches("named-keys").count(), 1);
        assert_eq!(
            named(&pod["volumes"], &volume)["projected"]["sources"],
            json!([{"secret": {"name": "far-keys", "optional": true, "items": [{"key": entry, "path": "far.key"}]}}])
        );
    }

    assert!(refusal("--set storageClasses.drystone.cluster=far").contains("is not in clusters"));
    assert!(refusal("--set clusters.Far.addresses={a}").contains("small letters"));
    assert!(refusal("--set clusters.far.keySecret=a").contains("needs addresses"));
}

#[test]
fn a_class_with_a_passphrase_encrypts() {
    let class = rendered("-n storage --set storageClasses.drystone.passphraseSecret.name=luks", "drystone");
    let expected = json!({
        "pool": "ssd", "encrypted": "true", "csi.storage.k8s.io/fstype": "ext4",
        "csi.storage.k8s.io/node-stage-secret-name": "luks", "csi.storage.k8s.io/node-stage-secret-namespace": "storage",
    });
    assert_eq!(class["parameters"], expected);

    assert!(refusal("--set storageClasses.drystone.encrypted=true").contains("passphraseSecret"));
    let shared =
        "--set storageClasses.drystone.passphraseSecret.name=luks,storageClasses.drystone.networks={a}";
    assert!(refusal(shared).contains("cannot be encrypted"));
}

#[test]
fn the_attacher_lists_volumes_in_pages() {
    let pod = pod("", "drystone-controller");
    let args = named(&pod["containers"], &json!("attacher"))["args"].as_array().unwrap();
    assert!(args.contains(&json!("--max-entries=500")));
}

#[test]
fn the_shared_service_applies_writes_at_most_once() {
    let pod = pod("--set node.metricsPorts=null", "drystone-attach");
    let words = named(&pod["containers"], &json!("shared"))["command"].as_array().unwrap();
    let words: Vec<&str> = words.iter().map(|word| word.as_str().unwrap()).collect();
    assert_eq!(words.join(" "), "drystone attach --shared --socket=/run/drystone/shared.sock --at-most-once");
}
