//! What the specification demands of calls that need no device.

use crate::rig::*;

#[test]
fn bad_requests_get_the_specified_codes() {
    let rig = Rig::new();
    let id = &rig.create(blank("v", MIB));
    macro_rules! empty {
        ($($kind:ident)*) => { $(refused!(rig, InvalidArgument, $kind {});)* };
    }
    empty! {
        CreateVolumeRequest DeleteVolumeRequest ControllerPublishVolumeRequest ControllerUnpublishVolumeRequest
        ValidateVolumeCapabilitiesRequest CreateSnapshotRequest DeleteSnapshotRequest ControllerExpandVolumeRequest
        ControllerGetVolumeRequest ControllerModifyVolumeRequest CreateVolumeGroupSnapshotRequest GetVolumeGroupSnapshotRequest
        DeleteVolumeGroupSnapshotRequest NodeStageVolumeRequest NodeUnstageVolumeRequest NodePublishVolumeRequest
        NodeUnpublishVolumeRequest NodeGetVolumeStatsRequest NodeExpandVolumeRequest
    }
    let path = &rig.files.path("target");
    refused!(rig, InvalidArgument, CreateVolumeRequest { volume_capabilities: [], ..blank("w", MIB) });
    refused!(
        rig,
        InvalidArgument,
        ControllerPublishVolumeRequest { ..publication(id, "", SingleNodeWriter) }
    );
    refused!(rig, InvalidArgument, ControllerExpandVolumeRequest { volume_id: id });
    refused!(rig, InvalidArgument, CreateSnapshotRequest { name: "s" });
    refused!(rig, InvalidArgument, NodeStageVolumeRequest { volume_id: id, staging_target_path: path });
    refused!(rig, InvalidArgument, NodeUnstageVolumeRequest { staging_target_path: path });
    refused!(rig, InvalidArgument, NodeUnpublishVolumeRequest { volume_id: id, target_path: "relative" });
    for bad in [
        "",
        "pool=none",
        "pool=ssd iosp=5",
        "pool=ssd iops=-1",
        "pool=ssd burst=0",
        "pool=ssd bandwidth=99999999999Gi",
    ] {
        refused!(rig, InvalidArgument, CreateVolumeRequest { parameters: pairs(bad), ..blank("w", MIB) });
    }
    let confirmed = |how: VolumeCapability| {
        ok!(rig, ValidateVolumeCapabilitiesRequest { volume_id: id, volume_capabilities: [how] })
            .confirmed
            .is_some()
    };
    assert!(confirmed(block()));
    for bad in [
        access("ext4", MultiNodeMultiWriter),
        access("ntfs", SingleNodeWriter),
        access("block", Mode::Unknown),
    ] {
        assert!(!confirmed(bad.clone()));
        refused!(
            rig,
            InvalidArgument,
            CreateVolumeRequest { volume_capabilities: [block(), bad], ..blank("w", MIB) }
        );
    }
    for none in ["none", "--help", "a/b", "csi-v@none", &"x".repeat(2000)] {
        refused!(rig, NotFound, ControllerGetVolumeRequest { volume_id: none });
        refused!(rig, NotFound, ControllerModifyVolumeRequest { volume_id: none });
        refused!(
            rig,
            NotFound,
            ControllerExpandVolumeRequest { volume_id: none, capacity_range: range(MIB, 0) }
        );
        refused!(
            rig,
            NotFound,
            ControllerPublishVolumeRequest { ..publication(none, "node:a", SingleNodeWriter) }
        );
        refused!(rig, NotFound, ControllerPublishVolumeRequest { ..publication(id, none, SingleNodeWriter) });
        refused!(
            rig,
            NotFound,
            ValidateVolumeCapabilitiesRequest { volume_id: none, volume_capabilities: [block()] }
        );
        refused!(rig, NotFound, CreateSnapshotRequest { name: "s", source_volume_id: none });
        refused!(rig, NotFound, CreateVolumeRequest { ..cloned("w", MIB, none) });
        refused!(rig, NotFound, GetVolumeGroupSnapshotRequest { group_snapshot_id: none });
        refused!(rig, NotFound, NodeGetVolumeStatsRequest { volume_id: none, volume_path: "some/path" });
        refused!(rig, NotFound, NodeExpandVolumeRequest { volume_id: none, volume_path: path });
        ok!(rig, DeleteVolumeRequest { volume_id: none });
        ok!(rig, DeleteSnapshotRequest { snapshot_id: none });
        ok!(rig, DeleteVolumeGroupSnapshotRequest { group_snapshot_id: none });
        ok!(rig, ControllerUnpublishVolumeRequest { volume_id: none });
        ok!(rig, NodeUnpublishVolumeRequest { volume_id: none, target_path: path });
        ok!(rig, NodeUnstageVolumeRequest { volume_id: none, staging_target_path: path });
    }
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    rig.assert_nothing_is_left();
}

#[test]
fn volumes_take_any_name_and_size() {
    let rig = Rig::new();
    let long = "n".repeat(128);
    for (name, asked, given) in [
        ("pvc-0b9e6a4c-51c7-4d0e-9d55-3f2a7c1e8b10", MIB / 2, MIB / 2),
        (&long, 1_000_000, 1_000_448),
        ("-a/b@ ü", 0, 1 << 30),
        ("huge", 64 << 40, 64 << 40),
    ] {
        let volume = rig.call(blank(name, asked)).unwrap().volume.unwrap();
        assert_eq!((volume.capacity_bytes, &volume.volume_id), (given, &rig.create(blank(name, asked))));
        assert!(rig.snapshot(&volume.volume_id, name).len() <= 128);
        refused!(rig, AlreadyExists, CreateVolumeRequest { ..blank(name, 2 * given) });
    }
    for (code, bad) in
        [(InvalidArgument, range(-1, 0)), (OutOfRange, range(i64::MAX, 0)), (OutOfRange, range(MIB, 4096))]
    {
        refused!(rig, code, CreateVolumeRequest { capacity_range: bad, ..blank("w", 0) });
    }
    let id = &rig.create(blank("v", MIB));
    for asked in [4 * MIB, 4 * MIB, MIB] {
        assert_eq!(
            ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(asked, 0) })
                .capacity_bytes,
            4 * MIB
        );
    }
    rig.io(id, "write 3M 1M").unwrap();
}

#[test]
fn capabilities_topology_and_capacity_are_told() {
    let rig = Rig::new();
    assert_eq!(ok!(rig, GetPluginInfoRequest {}).name, "csi.drystone.io");
    assert_eq!(ok!(rig, GetPluginCapabilitiesRequest {}).capabilities.len(), 4);
    assert_eq!(ok!(rig, ControllerGetCapabilitiesRequest {}).capabilities.len(), 13);
    assert_eq!(ok!(rig, GroupControllerGetCapabilitiesRequest {}).capabilities.len(), 1);
    assert_eq!(ok!(rig, NodeGetCapabilitiesRequest {}).capabilities.len(), 5);
    let (here, away) = (
        ok!(rig, NodeGetInfoRequest {}).accessible_topology.unwrap(),
        Topology { segments: pairs("zone=x") },
    );
    let within = |place: &Topology| message!(TopologyRequirement { requisite: [place.clone()] });
    refused!(
        rig,
        ResourceExhausted,
        CreateVolumeRequest { accessibility_requirements: within(&away), ..blank("v", MIB) }
    );
    let free = |class: &str, place: &Topology| {
        ok!(rig, GetCapacityRequest { parameters: pairs(class), accessible_topology: place.clone() })
            .available_capacity
    };
    assert!((400 * MIB..512 * MIB).contains(&free("pool=ssd", &here)));
    assert_eq!(free("pool=ssd", &away), 0);
    // Or the scheduler would never let `CreateVolume` say that there is no such pool.
    assert!(
        ok!(rig, GetCapacityRequest { parameters: pairs("pool=none") }).maximum_volume_size >= Some(1 << 40)
    );
    let made = ok!(rig, CreateVolumeRequest { accessibility_requirements: within(&here), ..blank("v", MIB) });
    assert_eq!(made.volume.unwrap().accessible_topology, [here]);
}

#[test]
fn only_shared_volumes_are_published_twice() {
    let rig = Rig::new();
    let (id, own) = (&rig.create(blank("v", MIB)), &ok!(rig, NodeGetInfoRequest {}).node_id);
    let nodes = || ok!(rig, ListVolumesRequest {}).entries.remove(0).status.unwrap().published_node_ids;
    rig.call(publication(id, own, SingleNodeWriter)).unwrap();
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id, node_id: "node:b" });
    for mode in [SingleNodeWriter, MultiNodeMultiWriter] {
        refused!(
            rig,
            FailedPrecondition,
            ControllerPublishVolumeRequest { ..publication(id, "node:b", mode) }
        );
    }
    refused!(
        rig,
        AlreadyExists,
        ControllerPublishVolumeRequest { ..publication(id, own, SingleNodeReaderOnly) }
    );
    refused!(rig, FailedPrecondition, DeleteVolumeRequest { volume_id: id });
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id, node_id: own });
    for node in [own, "node:b", own] {
        rig.call(publication(id, node, MultiNodeMultiWriter)).unwrap();
    }
    assert_eq!(nodes(), [own, "node:b"]);
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id });
    assert!(nodes().is_empty());
}

#[test]
fn the_refusal_says_how_to_end_a_publication_that_kubernetes_has_forgotten() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let id = &rig.create(blank("v", MIB));
    rig.call(publication(id, "node:old", SingleNodeWriter)).unwrap();
    let refusal = rig.call(publication(id, "node:new", SingleNodeWriter)).unwrap_err();
    let hint = refusal.message().split('`').nth(1).unwrap();
    assert!(
        refused!(rig, FailedPrecondition, DeleteVolumeRequest { volume_id: id }).message().contains(hint)
    );
    rig.net.drystone(hint.strip_prefix("drystone ").unwrap());
    rig.call(publication(id, "node:new", SingleNodeWriter)).unwrap();
}

#[test]
fn a_snapshot_fits_a_claim_of_the_size_of_its_own() {
    let rig = Rig::with_disks(1, 512 * MIB);
    // 1G, as version 0.3.0 made it.
    rig.net.drystone("image create csi-old --pool=ssd --size=1000001536");
    for (name, claim) in [("old", 1_000_000_000), ("g", 1_000_000_000), ("m", 500_000_000), ("gi", 1 << 30)] {
        let volume = rig.call(blank(name, claim)).unwrap().volume.unwrap();
        let snapshot = ok!(rig, CreateSnapshotRequest { source_volume_id: &volume.volume_id, name: name });
        let snapshot = snapshot.snapshot.unwrap();
        // The provisioner refuses a claim below this size.
        assert_eq!(snapshot.size_bytes, claim);
        for (copy, source) in [("restored", &snapshot.snapshot_id), ("cloned", &volume.volume_id)] {
            let made = rig.call(cloned(&format!("{name}-{copy}"), claim, source)).unwrap().volume.unwrap();
            assert_eq!(made.capacity_bytes, volume.capacity_bytes);
        }
    }
}

#[test]
fn pages_hold_while_entries_go() {
    let rig = Rig::new();
    rig.net.drystone("image create foreign --pool=ssd --size=1M");
    rig.net.drystone("snap create foreign@gold");
    let [a, _, c] = ["a", "b", "c"].map(|name| rig.snapshot(&rig.create(blank(name, MIB)), name));
    let first = ok!(rig, ListVolumesRequest { max_entries: 2 });
    ok!(rig, DeleteVolumeRequest { volume_id: "csi-a" });
    let rest = ok!(rig, ListVolumesRequest { max_entries: 1, starting_token: first.next_token });
    let all: Vec<String> = [first.entries, rest.entries]
        .concat()
        .into_iter()
        .map(|entry| entry.volume.unwrap().volume_id)
        .collect();
    assert_eq!((all.join(" "), rest.next_token), ("csi-a csi-b csi-c".into(), String::new()));
    refused!(rig, Aborted, ListVolumesRequest { starting_token: "7" });
    let listed = |page: ListSnapshotsResponse| -> Vec<String> {
        page.entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id).collect()
    };
    let token = ok!(rig, ListSnapshotsRequest { max_entries: 2 }).next_token;
    assert_eq!(listed(ok!(rig, ListSnapshotsRequest { starting_token: token })), [c]);
    assert_eq!(listed(ok!(rig, ListSnapshotsRequest { source_volume_id: "csi-a" })), [a]);
    assert_eq!(listed(ok!(rig, ListSnapshotsRequest { snapshot_id: "foreign@gold" })), ["foreign@gold"]);
    assert_eq!(ok!(rig, ListSnapshotsRequest { snapshot_id: "none" }).entries, []);
}

#[test]
fn attributes_classes_set_limits() {
    let rig = Rig::new();
    let class = pairs("pool=ssd iops=100 burst=5 csi.storage.k8s.io/pvc/name=db");
    let id = &rig.create(CreateVolumeRequest {
        parameters: class,
        mutable_parameters: pairs("iops=2k"),
        ..blank("v", MIB)
    });
    let limits = || rig.net.drystone("image ls --label=csi.claim.name=db")[0]["limits"].take();
    assert_eq!(limits(), json!({"iops": 2000, "bytes_per_second": 0, "burst_s": 5}));
    ok!(
        rig,
        ControllerModifyVolumeRequest { volume_id: id, mutable_parameters: pairs("iops=0 bandwidth=50Mi") }
    );
    refused!(
        rig,
        InvalidArgument,
        ControllerModifyVolumeRequest { volume_id: id, mutable_parameters: pairs("iops=1 pool=ssd") }
    );
    assert_eq!(limits(), json!({"iops": 0, "bytes_per_second": 50 * MIB, "burst_s": 5}));
}

#[test]
fn snapshots_and_clones_outlive_their_sources() {
    let rig = Rig::new();
    let id = &rig.create(blank("v", MIB));
    rig.io(id, "write -P1 0 1M").unwrap();
    let snapshot = &rig.snapshot(id, "s");
    rig.io(id, "write -P2 0 1M").unwrap();
    let clone = &rig.create(cloned("clone", MIB, id));
    assert_eq!(rig.net.drystone("snap ls")[1]["hidden"], true);
    refused!(rig, AlreadyExists, CreateSnapshotRequest { name: "s", source_volume_id: clone });
    refused!(rig, AlreadyExists, CreateVolumeRequest { ..cloned("clone", MIB, snapshot) });
    refused!(
        rig,
        OutOfRange,
        CreateVolumeRequest { capacity_range: range(0, 4096), ..cloned("small", 0, snapshot) }
    );
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    assert_eq!(&rig.create(cloned("clone", MIB, id)), clone);
    rig.io(&rig.create(blank("v", MIB)), "read -P0 0 1M").unwrap();
    let restored = &rig.create(cloned("restored", 2 * MIB, snapshot));
    ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    refused!(rig, NotFound, CreateVolumeRequest { ..cloned("late", MIB, snapshot) });
    rig.io(restored, "read -P0 1M 1M").unwrap();
    for (byte, volume) in [id, restored, clone].into_iter().enumerate() {
        rig.io(volume, &format!("read -P{byte} 0 1M")).unwrap();
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    rig.assert_nothing_is_left();
}

#[test]
fn chains_of_clones_stay_short() {
    let rig = Rig::new();
    let first = rig.create(blank("v", MIB));
    rig.io(&first, "write -P1 0 64k").unwrap();
    let last = (0..32).fold(first, |source, number| rig.create(cloned(&format!("v{number}"), MIB, &source)));
    until(|| rig.net.drystone(&format!("image info {last}"))["ancestors"].as_u64().unwrap() < 8);
    rig.io(&last, "read -P1 0 64k").unwrap();
}

#[test]
fn groups_are_taken_and_deleted_whole() {
    let rig = Rig::new();
    let volumes = ["a", "b"].map(|name| rig.create(blank(name, MIB)));
    let of = |ids: &[&str]| {
        message!(CreateVolumeGroupSnapshotRequest {
            name: "g",
            source_volume_ids: Vec::from_iter(ids.iter().map(|id| id.to_string()))
        })
    };
    refused!(rig, NotFound, CreateVolumeGroupSnapshotRequest { ..of(&["csi-a", "none"]) });
    refused!(rig, InvalidArgument, CreateVolumeGroupSnapshotRequest { ..of(&["csi-a", "csi-a"]) });
    rig.io("csi-b", "write -P1 0 4k").unwrap();
    let group = rig.call(of(&["csi-b", "csi-a"])).unwrap().group_snapshot.unwrap();
    rig.io("csi-b", "write -P2 0 4k").unwrap();
    let (id, members) = (&group.group_snapshot_id, ids(&group));
    assert!(
        group
            .snapshots
            .iter()
            .all(|one| one.creation_time == group.creation_time && one.group_snapshot_id == *id)
    );
    refused!(rig, AlreadyExists, CreateVolumeGroupSnapshotRequest { ..of(&["csi-a"]) });
    refused!(rig, InvalidArgument, DeleteSnapshotRequest { snapshot_id: &members[0] });
    refused!(
        rig,
        InvalidArgument,
        DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id, snapshot_ids: &members[1..] }
    );
    let restored = rig.create(cloned("restored", MIB, &members[1]));
    rig.io(&restored, "read -P1 0 4k").unwrap();
    for volume in volumes.iter().chain([&restored]) {
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    assert_eq!(
        ok!(rig, GetVolumeGroupSnapshotRequest { group_snapshot_id: id }).group_snapshot.unwrap(),
        group
    );
    ok!(rig, DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id, snapshot_ids: members });
    rig.assert_nothing_is_left();
}

#[test]
fn an_encrypted_volume_has_room_for_its_header_and_mixes_with_no_plain_one() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let encrypted = |request| with("encrypted=true", request);
    let disk_bytes = || rig.net.drystone("image info csi-v --no-space")["disk_bytes"].take();
    let volume = rig.call(encrypted(blank("v", 500_000_000))).unwrap().volume.unwrap();
    let id = &volume.volume_id;
    assert_eq!((&**id, volume.capacity_bytes), ("luks/csi-v", 500_002_816));
    assert_eq!(disk_bytes(), volume.capacity_bytes + 2 * MIB);
    refused!(rig, AlreadyExists, CreateVolumeRequest { ..blank("v", 500_000_000) });
    refused!(rig, InvalidArgument, CreateVolumeRequest { ..with("encrypted=yes", blank("w", MIB)) });

    let snapshot = &rig.snapshot(id, "s");
    let grown = ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(1 << 30, 0) });
    assert_eq!((grown.capacity_bytes, disk_bytes()), (1 << 30, json!(1026 * MIB)));
    let plain = &rig.create(blank("plain", MIB));
    for request in [cloned("w", 0, id), cloned("w", 0, snapshot), encrypted(cloned("w", 0, plain))] {
        says(refused!(rig, InvalidArgument, CreateVolumeRequest { ..request }), "encrypted, or neither");
    }

    let stage = |id: &str, secrets: &str| {
        let request = message!(NodeStageVolumeRequest {
            volume_id: id,
            staging_target_path: rig.files.path("target"),
            volume_capability: block(),
            secrets: pairs(secrets)
        });
        refused!(rig, InvalidArgument, NodeStageVolumeRequest { ..request })
    };
    says(stage(id, "password=a"), "needs a node-stage Secret with the entry `passphrase`");
    says(stage(id, "passphrase="), "must have 1 to 4096 bytes");
    says(stage(plain, "passphrase=a"), "is not encrypted");

    ok!(rig, DeleteVolumeRequest { volume_id: id });
    let [listed] = &rig.snapshots(message!(ListSnapshotsRequest {}))[..] else { panic!("not one snapshot") };
    assert_eq!((&listed.snapshot_id, listed.size_bytes), (snapshot, 500_000_000));
    let restored = rig.call(encrypted(cloned("restored", 500_000_000, snapshot))).unwrap().volume.unwrap();
    assert_eq!(restored.capacity_bytes, volume.capacity_bytes);
    assert_eq!(rig.listed(0), [["csi-plain", "luks/csi-restored"]]);
}
