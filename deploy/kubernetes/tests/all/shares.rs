//! Volumes that are Drystone's file systems, as far as they need no NFS client in the kernel.

use crate::rig::*;

fn many() -> VolumeCapability {
    access("", MultiNodeMultiWriter)
}

pub fn claim(bytes: i64) -> CreateVolumeRequest {
    message!(CreateVolumeRequest {
        volume_capabilities: [many()],
        parameters: pairs("pool=ssd networks=10.0.0.0/24,10.0.1.7 csi.storage.k8s.io/pvc/name=web"),
        ..blank("v", bytes)
    })
}

pub fn copy(name: &str, bytes: i64, source: &str) -> CreateVolumeRequest {
    message!(CreateVolumeRequest {
        name: name,
        volume_content_source: cloned(name, bytes, source).volume_content_source,
        ..claim(bytes)
    })
}

fn on(id: &str, node: &str) -> ControllerPublishVolumeRequest {
    message!(ControllerPublishVolumeRequest { volume_id: id, node_id: node, volume_capability: many() })
}

#[test]
fn a_claim_is_an_exported_file_system_that_is_published_grows_and_goes() {
    let rig = Rig::with_disks(1, 512 * MIB);
    // It speaks no NFS, so it does not take the address.
    let _service = rig.service("serve --nfs=none --portmap=none");
    let server = rig.set_address(100);
    let id = &rig.create(claim(8 * MIB));
    assert_eq!([id, &rig.create(claim(8 * MIB))], ["fs/csi-v"; 2]);
    refused!(rig, AlreadyExists, CreateVolumeRequest { ..claim(9 * MIB) });
    let info = || rig.net.drystone("fs info csi-v");
    until(|| info()["state"] == "served");
    let shown = info();
    assert_eq!((&shown["quota_bytes"], &shown["labels"]["csi.claim.name"]), (&json!(8 * MIB), &json!("web")));
    let exports = shown["exports"].as_array().unwrap();
    assert!(exports.len() == 2 && exports.iter().all(|it| it["no_root_squash"] == true), "{exports:?}");
    assert_eq!(exports[0]["to"], "10.0.0.0/24");

    for node in ["node:a", "node:b", "node:a"] {
        assert_eq!(rig.call(on(id, node)).unwrap().publish_context["server"], server);
    }
    let server = rig.set_address(101);
    assert_eq!(rig.call(on(id, "node:b")).unwrap().publish_context["server"], server);
    for bytes in [16 * MIB, MIB] {
        let grown =
            ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(bytes, 0) });
        assert_eq!((grown.capacity_bytes, grown.node_expansion_required), (16 * MIB, false));
    }
    assert_eq!(info()["quota_bytes"], 16 * MIB);
    let [listed] = &ok!(rig, ListVolumesRequest {}).entries[..] else { panic!("not one volume") };
    assert_eq!(listed.volume.as_ref().unwrap().capacity_bytes, 16 * MIB);
    assert_eq!(listed.status.as_ref().unwrap().published_node_ids, ["node:a", "node:b"]);

    refused!(rig, FailedPrecondition, DeleteVolumeRequest { volume_id: id });
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id });
    for _ in 0..2 {
        ok!(rig, DeleteVolumeRequest { volume_id: id });
    }
    assert_eq!(rig.net.drystone("fs ls"), json!([]));
    refused!(rig, NotFound, ControllerPublishVolumeRequest { ..on(id, "node:a") });
}

#[test]
fn what_a_file_system_cannot_be_is_refused_in_words() {
    let rig = Rig::with_disks(1, 512 * MIB);
    says(refused!(rig, FailedPrecondition, CreateVolumeRequest { ..claim(MIB) }), "service address");
    rig.set_address(100);
    for (bad, words) in [
        ("pool=ssd", "a class with networks"),
        ("pool=none networks=10.0.0.0/8", "no pool"),
        ("pool=ssd networks=10.0.0.0/33", "is not like"),
        ("pool=ssd networks=10.0.0.0/8 iops=5", "no parameter"),
        ("pool=ssd networks=10.0.0.0/8 encrypted=true", "no parameter"),
    ] {
        says(
            refused!(rig, InvalidArgument, CreateVolumeRequest { parameters: pairs(bad), ..claim(MIB) }),
            words,
        );
    }
    says(
        refused!(rig, InvalidArgument, CreateVolumeRequest { volume_capabilities: [block()], ..claim(MIB) }),
        "raw",
    );
    assert_eq!(rig.net.drystone("fs ls"), json!([]));

    let id = &rig.create(claim(MIB));
    for (how, is_right) in [(many(), true), (access("", MultiNodeReaderOnly), true), (block(), false)] {
        let checked =
            ok!(rig, ValidateVolumeCapabilitiesRequest { volume_id: id, volume_capabilities: [how] });
        assert_eq!(checked.confirmed.is_some(), is_right);
    }
    let disk = &rig.create(blank("disk", MIB));
    for request in [cloned("w", MIB, id), cloned("w", MIB, &rig.snapshot(id, "s")), copy("w", MIB, disk)] {
        says(
            refused!(rig, InvalidArgument, CreateVolumeRequest { ..request }),
            "shared file systems, or neither",
        );
    }
    refused!(
        rig,
        InvalidArgument,
        ControllerModifyVolumeRequest { volume_id: id, mutable_parameters: pairs("iops=5") }
    );

    let path = &rig.files.path("target");
    ok!(rig, NodeStageVolumeRequest { volume_id: id, staging_target_path: path, volume_capability: many() });
    let status = refused!(
        rig,
        InvalidArgument,
        NodePublishVolumeRequest { volume_id: id, target_path: path, volume_capability: many() }
    );
    says(status, "server");
    refused!(rig, NotFound, NodeGetVolumeStatsRequest { volume_id: id, volume_path: path });
    ok!(rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: path });
    ok!(rig, NodeUnstageVolumeRequest { volume_id: id, staging_target_path: path });

    rig.net.drystone("cluster service-address --yes none");
    says(
        refused!(rig, FailedPrecondition, ControllerPublishVolumeRequest { ..on(id, "node:a") }),
        "service address",
    );
    ok!(rig, DeleteVolumeRequest { volume_id: id });
}

/// What the copies hold is checked in `mounts`.
fn copies_come_and_go(rig: &Rig) {
    let id = &rig.create(claim(8 * MIB));
    let request = message!(CreateSnapshotRequest { name: "s", source_volume_id: id });
    let taken = rig.call(request.clone()).unwrap().snapshot.unwrap();
    let snapshot = &taken.snapshot_id;
    assert_eq!((&**snapshot, taken.size_bytes), ("fs/csi-v@csi-s", 8 * MIB));
    for request in
        [message!(ListSnapshotsRequest {}), message!(ListSnapshotsRequest { source_volume_id: id })]
    {
        assert_eq!(rig.snapshots(request), std::slice::from_ref(&taken));
    }

    ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(16 * MIB, 0) });
    let clone = &rig.create(copy("clone", 16 * MIB, id));
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    assert_eq!(rig.net.drystone("fs exports").to_string().matches("10.0.1.7").count(), 1, "only the clone");
    assert_eq!(rig.listed(0), [["fs/csi-clone"]]);
    assert_eq!(rig.call(request).unwrap().snapshot.unwrap().creation_time, taken.creation_time);
    assert_eq!(rig.snapshots(message!(ListSnapshotsRequest {}))[0].source_volume_id, *id);

    let restored = &rig.create(copy("restored", 8 * MIB, snapshot));
    ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    refused!(rig, NotFound, CreateVolumeRequest { ..copy("late", 8 * MIB, snapshot) });
    for (volume, bytes) in [(clone, 16 * MIB), (restored, 8 * MIB)] {
        let shown = rig.net.drystone(&format!("fs info {}", volume.trim_start_matches("fs/")));
        assert_eq!(shown["quota_bytes"], bytes);
        assert_eq!(shown["exports"][0]["to"], "10.0.0.0/24");
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    rig.assert_nothing_is_left();
}

#[test]
fn snapshots_and_clones_outlive_their_share_although_calls_are_cut_off() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let _service = rig.service("serve --nfs=none --portmap=none");
    rig.set_address(100);
    copies_come_and_go(&rig);

    rig.first_cut.set(Some(std::time::Duration::from_millis(10)));
    while rig.cuts.get() < 100 {
        copies_come_and_go(&rig);
    }
}

#[test]
fn a_group_has_shares_and_disks_and_chains_of_shares_stay_short() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let _service = rig.service("serve --nfs=none --portmap=none");
    rig.set_address(100);
    let volumes = [rig.create(blank("disk", MIB)), rig.create(claim(8 * MIB))];
    let group = ok!(rig, CreateVolumeGroupSnapshotRequest { name: "g", source_volume_ids: volumes.clone() });
    let sizes: Vec<i64> = group.group_snapshot.unwrap().snapshots.iter().map(|one| one.size_bytes).collect();
    assert_eq!(sizes, [MIB, 8 * MIB]);

    let mut last = volumes[1].clone();
    for number in 0..8 {
        last = rig.create(copy(&format!("v{number}"), 8 * MIB, &last));
    }
    until(|| rig.net.drystone(&format!("image info {last} --no-space"))["ancestors"] == 0);
}
