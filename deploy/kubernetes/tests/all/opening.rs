//! A node that takes long to open a disk. Opening ends with a write, so a frozen file system holds it up for as long as the test needs.

use crate::control_plane::{ControlPlane, READINESS_SINCE};
use crate::operator::{cluster, the_chart_installs};
use crate::rig::*;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

/// A loop device over a file system of its own.
struct SlowDisk {
    mount: String,
    device: String,
}

impl SlowDisk {
    fn new(files: &Files) -> Self {
        assert!(std::env::var_os("DRYSTONE_OWN_MOUNTS").is_some(), "this mounts: run `./test opening`");
        let image = files.disk("ext4", 256 * MIB);
        let mount = files.path("mount");

        sh(&format!(
            "mkfs.ext4 -q {image}; mount --mkdir -o loop {image} {mount}; truncate -s 128M {mount}/disk"
        ));
        let device = sh(&format!("losetup --find --show {mount}/disk"));
        Self { mount, device }
    }

    fn freeze(&self) -> Frozen<'_> {
        sh(&format!("fsfreeze --freeze {}", self.mount));
        Frozen(self)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        sh(&format!("losetup --detach {}; umount --lazy {}", self.device, self.mount));
    }
}

/// No process that uses the disk can end before this is dropped.
struct Frozen<'a>(&'a SlowDisk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        sh(&format!("fsfreeze --unfreeze {}", self.0.mount));
    }
}

fn patient_cluster(image: &str) -> Value {
    let mut cluster = cluster(image, json!(1));
    cluster["spec"]["config"]["disk_timeout"] = 600.into();
    cluster
}

fn make_unready_for(plane: &ControlPlane, minutes: i64) {
    let since =
        Timestamp::from_second((Timestamp::now() - SignedDuration::from_mins(minutes)).as_second()).unwrap();
    plane.kubectl(&format!("annotate --overwrite pod/main-h1 {READINESS_SINCE}={since}"));
    until(|| plane.pods("status.conditions[*].lastTransitionTime") == since.to_string());
}

#[test]
fn an_upgrade_waits_for_an_hour_while_a_node_opens_a_disk() {
    let plane = &ControlPlane::new();
    let slow = SlowDisk::new(&plane.files);
    the_chart_installs(plane);

    plane.with_kubelet(|| {
        let _operator = plane.operator();
        plane.add_host(1);
        plane.patch("dsnode/h1", json!({"disks": [plane.files.path("h1/disk"), &slow.device]})).unwrap();
        plane.apply(patient_cluster("v1")).unwrap();
        plane.settles();

        plane.kubectl("cordon h1");
        plane.kubectl("delete pod/main-h1");
        let frozen = slow.freeze();
        plane.kubectl("uncordon h1");
        plane.says("dsnode/h1", "is opening its disks");
        let opening_pod = plane.pods("metadata.uid");

        // Any other outdated pod would be replaced after two minutes.
        make_unready_for(plane, 50);
        plane.apply(patient_cluster("v2")).unwrap();
        plane.says("dscluster/main", "False");
        assert_eq!(plane.pods("metadata.uid"), opening_pod);
        assert_eq!(plane.pods("metadata.deletionTimestamp"), "");

        make_unready_for(plane, 70);
        until(|| !plane.pods("metadata.deletionTimestamp").is_empty());

        drop(frozen);
        until(|| plane.pods("spec.containers[0].image") == "v2");
        plane.settles();
    });
}
