//! Storage classes that name their own cluster and key, as far as that needs no device.

use crate::rig::*;
use std::time::Duration;

#[test]
fn every_call_finds_the_cluster_and_key_of_its_volume() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let mut far = Rig::with_disks(1, 256 * MIB);
    far.close();
    rig.add_cluster(&far);
    let there = |request| with("cluster=far", request);

    refused!(rig, PermissionDenied, CreateVolumeRequest { ..there(blank("v", MIB)) });
    far.net.drystone(&format!("key create kubernetes --role=admin --output={}", rig.files.path("far.key")));
    let id = &rig.create(there(blank("v", MIB)));
    let near = &rig.create(blank("v", MIB));
    assert_eq!([id, near], ["far:/csi-v", "csi-v"]);

    let capacity = |class| ok!(rig, GetCapacityRequest { parameters: pairs(class) }).available_capacity;
    assert!((1..256 * MIB).contains(&capacity("pool=ssd cluster=far")) && capacity("pool=ssd") > 256 * MIB);

    rig.call(publication(id, "node:a", SingleNodeWriter)).unwrap();
    ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(2 * MIB, 0) });
    ok!(rig, ControllerModifyVolumeRequest { volume_id: id, mutable_parameters: pairs("iops=900") });
    assert_eq!(far.net.drystone("image info csi-v --no-space")["limits"]["iops"], 900);
    for (volume, bytes, nodes) in [(id, 2 * MIB, 1), (near, MIB, 0)] {
        let found = ok!(rig, ControllerGetVolumeRequest { volume_id: volume });
        assert_eq!(found.volume.unwrap().capacity_bytes, bytes);
        assert_eq!(found.status.unwrap().published_node_ids.len(), nodes);
    }

    far.io("csi-v", "write -P1 0 4k").unwrap();
    let snapshot = &rig.snapshot(id, "s");
    let restored = &rig.create(there(cloned("restored", 2 * MIB, snapshot)));
    far.io("csi-restored", "read -P1 0 4k").unwrap();
    says(
        refused!(rig, InvalidArgument, CreateVolumeRequest { ..cloned("w", 0, snapshot) }),
        "different clusters",
    );
    assert_eq!(rig.listed(1), [["csi-v"], ["far:/csi-v"], ["far:/csi-restored"]]);
    assert_eq!(rig.snapshots(message!(ListSnapshotsRequest {}))[0].snapshot_id, "far:/csi-v@csi-s");

    let group_of = |volumes: [&String; 2]| {
        message!(CreateVolumeGroupSnapshotRequest {
            name: "g",
            source_volume_ids: volumes.map(String::clone)
        })
    };
    refused!(rig, InvalidArgument, CreateVolumeGroupSnapshotRequest { ..group_of([restored, near]) });
    let group = rig.call(group_of([restored, id])).unwrap().group_snapshot.unwrap();
    ok!(rig, DeleteVolumeGroupSnapshotRequest { group_snapshot_id: group.group_snapshot_id });

    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id });
    for volume in [id, restored] {
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    far.assert_nothing_is_left();
    assert_eq!(rig.listed(0), [["csi-v"]]);
}

#[test]
fn an_unknown_cluster_is_never_taken_for_a_missing_volume() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let id = "gone:/csi-v";
    says(refused!(rig, FailedPrecondition, DeleteVolumeRequest { volume_id: id }), "no cluster \"gone\"");
    refused!(rig, FailedPrecondition, DeleteSnapshotRequest { snapshot_id: "gone:/csi-v@csi-s" });
    refused!(rig, FailedPrecondition, ControllerUnpublishVolumeRequest { volume_id: id });
    refused!(rig, InvalidArgument, CreateVolumeRequest { ..with("cluster=gone", blank("v", MIB)) });
    assert!(
        ok!(rig, GetCapacityRequest { parameters: pairs("pool=ssd cluster=gone") }).available_capacity > 0
    );
    ok!(rig, NodeUnstageVolumeRequest { volume_id: id, staging_target_path: rig.files.path("target") });

    // An image's name may have a colon.
    rig.net.drystone("image create gone:v --pool=ssd --size=1M");
    ok!(rig, ControllerGetVolumeRequest { volume_id: "gone:v" });
}

#[test]
fn a_silent_cluster_holds_up_no_other() {
    let rig = Rig::with_disks(1, 512 * MIB);
    // Its commands last until the test ends.
    let script = r#"case $DRYSTONE_CLUSTER in silent) echo "$*" >>"$files/commands"; exec sleep infinity ;; esac
        exec "$real" "$@""#;
    rig.wrap("drystone", script);
    rig.driver_flags.replace("--named-cluster=far=silent".into());
    rig.restart_driver();

    let calls = Vec::from_iter((0..16).map(|number| {
        let socket = rig.files.path("csi.sock");
        let request = with("cluster=far", blank(&format!("v{number}"), MIB));
        std::thread::spawn(move || send(&socket, Duration::MAX, request))
    }));
    until(|| rig.commands().len() == 8);
    rig.create(blank("v", MIB));
    assert!(calls.iter().all(|call| !call.is_finished()) && rig.commands().len() == 8);
}
