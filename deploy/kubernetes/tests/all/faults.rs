//! Calls that are cut off or overlap, and a cluster that is away or full.

use crate::rig::*;
use std::time::Duration;

/// Every call of the controller that changes something.
pub fn life_cycle(rig: &Rig) {
    let id = &rig.create(CreateVolumeRequest { mutable_parameters: pairs("iops=900"), ..blank("v", MIB) });
    rig.call(publication(id, "node:a", SingleNodeWriter)).unwrap();
    rig.io(id, "write -P1 0 64k").unwrap();
    let (snapshot, clone) = (&rig.snapshot(id, "s"), &rig.create(cloned("clone", MIB, id)));
    let group = ok!(
        rig,
        CreateVolumeGroupSnapshotRequest { name: "g", source_volume_ids: [id.clone(), clone.clone()] }
    );
    let group = group.group_snapshot.unwrap();
    rig.io(id, "write -P2 0 64k").unwrap();
    ok!(rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(2 * MIB, 0) });
    ok!(rig, ControllerModifyVolumeRequest { volume_id: id, mutable_parameters: pairs("burst=2") });
    let image = rig.net.drystone("image info csi-v --no-space");
    assert_eq!(
        json!([image["disk_bytes"], image["limits"]["iops"], image["limits"]["burst_s"]]),
        json!([2 * MIB, 900, 2])
    );
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id });
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    for volume in [clone, &rig.create(cloned("restored", MIB, snapshot))] {
        rig.io(volume, "read -P1 0 64k").unwrap();
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    ok!(
        rig,
        DeleteVolumeGroupSnapshotRequest {
            snapshot_ids: ids(&group),
            group_snapshot_id: group.group_snapshot_id
        }
    );
    ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    rig.assert_nothing_is_left();
}

#[test]
fn every_call_is_cut_off_and_repeated() {
    let rig = Rig::new();
    rig.first_cut.set(Some(Duration::from_millis(10)));
    while rig.cuts.get() < 200 {
        life_cycle(&rig);
    }
}

#[test]
fn overlapping_calls_agree() {
    let rig = Rig::new();
    let (source, socket) = (&rig.create(blank("v", MIB)), &rig.files.path("csi.sock"));
    let claim = |node: &str| {
        let volume =
            send(socket, Duration::MAX, cloned("clone", MIB, source)).unwrap().unwrap().volume.unwrap();
        send(socket, Duration::MAX, publication(&volume.volume_id, node, SingleNodeWriter)).unwrap().is_ok()
    };
    let won = std::thread::scope(|scope| {
        ["node:a", "node:b", "node:c", "node:d"]
            .map(|node| scope.spawn(move || claim(node)))
            .map(|call| call.join().unwrap())
    });
    assert_eq!(won.iter().filter(|won| **won).count(), 1);
}

fn health(rig: &Rig, id: &str) -> VolumeCondition {
    ok!(rig, ControllerGetVolumeRequest { volume_id: id }).status.unwrap().volume_condition.unwrap()
}

#[test]
fn a_missing_cluster_is_never_taken_for_a_missing_volume() {
    let mut rig = Rig::new();
    let id = &rig.create(blank("v", MIB));
    assert!(!health(&rig, id).abnormal);
    rig.nodes.pop();
    until(|| health(&rig, id).abnormal);
    assert!(ok!(rig, GetCapacityRequest {}).available_capacity > 0);
    let clone = &rig.create(cloned("clone", MIB, id));
    rig.nodes.pop();
    refused!(rig, Unavailable, CreateVolumeRequest { ..blank("w", MIB) });
    rig.nodes.pop();
    refused!(rig, Unavailable, DeleteVolumeRequest { volume_id: id });
    assert_eq!(ok!(rig, ProbeRequest {}).ready, Some(true));
    rig.nodes = (1..=3).map(|number| rig.node(number)).collect();
    until(|| !health(&rig, id).abnormal);
    for volume in [id, clone, &rig.create(blank("w", MIB))] {
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
    }
    rig.assert_nothing_is_left();
}

#[test]
fn changes_wait_for_a_cluster_that_boots_and_reports_do_not() {
    let mut rig = Rig::new();
    rig.note_commands();
    rig.nodes.clear();
    refused!(rig, Unavailable, GetCapacityRequest {});
    let count = |rig: &Rig, start: &str| rig.commands().iter().filter(|line| line.starts_with(start)).count();
    assert!(count(&rig, "status") <= 2, "one is that of the driver's start");

    let socket = rig.files.path("csi.sock");
    let call = std::thread::spawn(move || send(&socket, Duration::MAX, blank("v", MIB)).unwrap());
    until(|| count(&rig, "image info") > 1 || call.is_finished());
    rig.nodes = (1..=3).map(|number| rig.node(number)).collect();
    call.join().unwrap().unwrap();
}

#[test]
fn a_full_pool_takes_no_volume_until_one_is_deleted() {
    let rig = Rig::with_disks(3, 64 * MIB);
    let id = &rig.create(blank("v", 100 * MIB));
    // A busy slice counts a few more blocks than it keeps, so the first refusal may leave a little room.
    until(|| {
        assert!(rig.io(id, "write 0 100M").unwrap_err().contains("No space"));
        health(&rig, id).message == "pool ssd is full"
    });
    assert_eq!(ok!(rig, GetCapacityRequest {}).maximum_volume_size, Some(0));
    refused!(rig, ResourceExhausted, CreateVolumeRequest { ..cloned("w", 0, id) });
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    rig.assert_nothing_is_left();
    until(|| rig.call(blank("w", MIB)).is_ok());
}

#[test]
fn a_refused_key_is_never_taken_for_a_missing_volume() {
    let files = Files::new();
    let (program, socket) = (files.path("drystone"), files.path("csi.sock"));
    let refusal = json!({"error": {"kind": "denied", "message": "no key"}});
    std::fs::write(files.path("script"), format!("#!/bin/sh\necho '{refusal}' >&2; exit 1\n")).unwrap();
    sh(&format!("install {} {program}", files.path("script")));
    let words = format!("csi --drystone={program} --socket={socket}");
    let _driver = files.start("driver", &mut Network::new().command(&own_program(), &words));
    until(|| listens(&socket));
    let status = send(&socket, Duration::MAX, message!(DeleteVolumeRequest { volume_id: "csi-v" }))
        .unwrap()
        .unwrap_err();
    assert_eq!((status.code(), status.message()), (PermissionDenied, "no key"));
}

#[test]
fn the_driver_ends_where_io_uring_is_demanded_and_forbidden() {
    let files = Files::new();
    let words = format!(
        "-E DRYSTONE_IO_BACKEND=io_uring -f -o /dev/null -e trace=io_uring_setup -e inject=io_uring_setup:error=EPERM {} csi --socket={}",
        own_program(),
        files.path("csi.sock")
    );
    let mut driver = files.start("driver", &mut Network::new().command("strace", &words));
    until(|| driver.0.try_wait().unwrap().is_some());
    assert!(!driver.0.wait().unwrap().success());
    assert!(std::fs::read_to_string(files.path("driver.log")).unwrap().contains("io_uring"));
}
