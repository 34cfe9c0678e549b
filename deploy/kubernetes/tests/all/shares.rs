//! Volumes that are Drystone's file systems, as far as they need no NFS client in the kernel.

use crate::rig::*;

fn many() -> VolumeCapability {
    access("", MultiNodeMultiWriter)
}

fn claim(bytes: i64) -> CreateVolumeRequest {
    message!(CreateVolumeRequest {
        volume_capabilities: [many()],
        parameters: pairs("pool=ssd networks=10.0.0.0/24,10.0.1.7 csi.storage.k8s.io/pvc/name=web"),
        ..blank("v", bytes)
    })
}

fn on(id: &str, node: &str) -> ControllerPublishVolumeRequest {
    message!(ControllerPublishVolumeRequest { volume_id: id, node_id: node, volume_capability: many() })
}

/// No service here speaks NFS, so none takes the address.
fn set_address(rig: &Rig, last: u8) -> String {
    rig.net.drystone(&format!("fs address --yes {}.{last}/24", rig.net.0));
    format!("{}.{last}:2049", rig.net.0)
}

#[test]
fn a_claim_is_an_exported_file_system_that_is_published_grows_and_goes() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let _service = rig.service("serve --nfs=none --portmap=none");
    let server = set_address(&rig, 100);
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
    let server = set_address(&rig, 101);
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
    let says = |status: tonic::Status, words: &str| assert!(status.message().contains(words), "{status}");
    says(refused!(rig, FailedPrecondition, CreateVolumeRequest { ..claim(MIB) }), "service address");
    set_address(&rig, 100);
    for (bad, words) in [
        ("pool=ssd", "a class with networks"),
        ("pool=none networks=10.0.0.0/8", "no pool"),
        ("pool=ssd networks=10.0.0.0/33", "is not like"),
        ("pool=ssd networks=10.0.0.0/8 iops=5", "no parameter"),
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
    says(
        refused!(rig, InvalidArgument, CreateSnapshotRequest { name: "s", source_volume_id: id }),
        "no snapshots",
    );
    let (to_image, source) = (cloned("w", MIB, id), cloned("w", MIB, id).volume_content_source);
    says(refused!(rig, InvalidArgument, CreateVolumeRequest { ..to_image }), "no snapshots");
    says(
        refused!(rig, InvalidArgument, CreateVolumeRequest { volume_content_source: source, ..claim(MIB) }),
        "no snapshots",
    );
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

    rig.net.drystone("fs address --yes none");
    says(
        refused!(rig, FailedPrecondition, ControllerPublishVolumeRequest { ..on(id, "node:a") }),
        "service address",
    );
    ok!(rig, DeleteVolumeRequest { volume_id: id });
}
