//! File systems.

use crate::rig::*;
use crate::worker::Worker;
use std::time::Duration;

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn file_systems_grow_are_cloned_and_survive_restarts() {
    let mut worker = Worker::new();
    for (kind, bytes) in [("ext4", 16 * MIB), ("xfs", 300 * MIB)] {
        let how = &access(kind, SingleNodeMultiWriter);
        let id = &worker
            .rig
            .create(CreateVolumeRequest { volume_capabilities: vec![how.clone()], ..blank(kind, MIB) });
        let path = worker.up(id, how);
        worker.rig.restart_driver();
        worker.restart_services();
        assert_eq!(worker.up(id, how), path);
        sh(&format!("echo before >{path}/file; sync {path}/file"));
        let snapshot = &worker.rig.snapshot(id, kind);
        sh(&format!("echo after >{path}/file"));
        worker.expand(id, 2 * bytes);
        let found = worker.statistics(id);
        assert!(
            found.usage[0].total > bytes
                && found.usage[1].used > 0
                && !found.volume_condition.unwrap().abnormal
        );

        for (name, mode) in [("larger", SingleNodeWriter), ("reader", MultiNodeReaderOnly)] {
            let clone = &worker.rig.create(cloned(&format!("{kind}-{name}"), 2 * bytes, snapshot));
            let file = worker.up(clone, &access(kind, mode)) + "/file";
            assert_eq!(std::fs::read_to_string(&file).unwrap(), "before\n");
            assert_eq!(std::fs::write(&file, "other").is_ok(), name == "larger");
            assert_eq!(worker.statistics(clone).usage[0].total > bytes, name == "larger");
            worker.down(clone);
        }
        assert_eq!(sh(&format!("cat {path}/file")), "after");

        worker.down(id);
    }
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn cut_off_calls_format_once_and_only_what_is_blank() {
    let worker = Worker::new();
    let (rig, how) = (&worker.rig, &access("ext4", SingleNodeSingleWriter));
    let id = "csi-v";
    rig.net.drystone("image import /etc/os-release csi-v --pool=ssd --size=16M");
    refused!(rig, FailedPrecondition, NodePublishVolumeRequest { ..worker.publishing(id, how) });

    refused!(rig, FailedPrecondition, NodeStageVolumeRequest { ..worker.staging(id, how) });
    assert!(!worker.is_mapped(id));
    // The same bytes as the remains of a killed mkfs.
    rig.net.drystone("image label csi-v csi.formatting=ext4");
    rig.first_cut.set(Some(Duration::from_millis(700)));
    let path = worker.up(id, how);
    sh(&format!("echo kept >{path}/file"));
    worker.expand(id, 32 * MIB);
    worker.down(id);
    rig.first_cut.set(None);
    refused!(
        rig,
        FailedPrecondition,
        NodeStageVolumeRequest { ..worker.staging(id, &access("xfs", SingleNodeWriter)) }
    );

    rig.call(worker.staging(id, how)).unwrap();
    ok!(rig, NodePublishVolumeRequest { readonly: true, ..worker.publishing(id, how) });
    assert_eq!(sh(&format!("cat {path}/file; ! touch {path}/file")), "kept");
    refused!(rig, AlreadyExists, NodePublishVolumeRequest { ..worker.publishing(id, how) });
    refused!(
        rig,
        FailedPrecondition,
        NodePublishVolumeRequest { target_path: path + "2", ..worker.publishing(id, how) }
    );
    refused!(rig, FailedPrecondition, DeleteVolumeRequest { volume_id: id });
    worker.down(id);
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn huge_volumes_are_staged_by_impatient_callers() {
    let worker = Worker::new();
    let bytes = 64 << 40;
    for kind in ["xfs", "ext4"] {
        let (rig, how) = (&worker.rig, &access(kind, SingleNodeWriter));
        let id = &rig.create(blank(kind, bytes));
        let is_mounted = || sh("cat /proc/mounts").contains(id);
        while rig.call_within(Duration::from_secs(2), worker.staging(id, how)).is_none() && !is_mounted() {}
        let file = worker.up(id, how) + "/file";
        sh(&format!("echo kept >{file}; sync {file}"));
        assert!(worker.statistics(id).usage[0].total > bytes / 10 * 9);
        // To the file system this is a crash.
        rig.net.drystone(&format!("unmap --force {id}"));
        assert!(worker.statistics(id).volume_condition.unwrap().abnormal);
        worker.down(id);
        worker.up(id, how);
        assert_eq!(sh(&format!("cat {file}")), "kept");
        worker.down(id);
    }
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn pods_share_a_file_system_through_restarts_of_the_driver_and_the_service() {
    let worker = Worker::new();
    let (rig, how) = (&worker.rig, &access("", MultiNodeMultiWriter));
    let serve = || rig.service("serve --portmap=none");
    let service = serve();
    rig.set_address(100);
    let shared = |request| CreateVolumeRequest {
        volume_capabilities: vec![how.clone()],
        ..with("networks=127.0.0.0/8", request)
    };
    let id = &rig.create(shared(blank("v", 8 * MIB)));
    until(|| rig.net.drystone("fs info csi-v")["state"] == "served");
    let context = ok!(
        rig,
        ControllerPublishVolumeRequest { volume_id: id, node_id: "node:a", volume_capability: how.clone() }
    )
    .publish_context;
    let (writer, reader) = (&worker.paths(id)[1], &rig.files.path("reader"));
    let publish = |path: &str, readonly: bool| {
        let request = worker.publishing(id, how);
        ok!(
            rig,
            NodePublishVolumeRequest {
                target_path: path,
                readonly: readonly,
                publish_context: context.clone(),
                ..request
            }
        );
    };
    rig.call(worker.staging(id, how)).unwrap();
    publish(writer, false);
    publish(reader, true);
    let mut file = std::fs::File::create(format!("{writer}/file")).unwrap();
    file.lock().unwrap();

    rig.restart_driver();
    drop(service);
    let _service = serve();
    publish(writer, false);
    std::io::Write::write_all(&mut file, b"kept").and_then(|()| file.sync_all()).unwrap();
    assert_eq!(
        sh(&format!("cat {reader}/file; ! touch {reader}/new && ! flock -ns {reader}/file true")),
        "kept"
    );
    assert_eq!(worker.statistics(id).usage[0].total, 8 * MIB);

    drop(file);
    ok!(rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: reader });
    worker.down(id);
    assert!(!sh("cat /proc/mounts").contains("csi-v"));

    // Its copies hold what it held, also when it is gone.
    publish(writer, false);
    let snapshot = &rig.snapshot(id, "s");
    assert_eq!(sh(&format!("echo later >{writer}/file; cat {writer}/.snapshots/csi-s/file")), "kept");
    let clone = rig.create(shared(cloned("clone", 8 * MIB, id)));
    ok!(rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: writer });
    ok!(rig, ControllerUnpublishVolumeRequest { volume_id: id });
    ok!(rig, DeleteVolumeRequest { volume_id: id });
    let restored = rig.create(shared(cloned("restored", 16 * MIB, snapshot)));
    for (copy, text, bytes) in [(&clone, "later", 8 * MIB), (&restored, "kept", 16 * MIB)] {
        rig.call(worker.staging(copy, how)).unwrap();
        ok!(
            rig,
            NodePublishVolumeRequest { publish_context: context.clone(), ..worker.publishing(copy, how) }
        );
        let path = &worker.paths(copy)[1];
        assert_eq!(sh(&format!("cat {path}/file; echo own >{path}/file")), text);
        assert_eq!(worker.statistics(copy).usage[0].total, bytes);
        worker.down(copy);
    }

    // The service closes a snapshot a while after its last reader.
    until(|| rig.call(message!(DeleteSnapshotRequest { snapshot_id: snapshot })).is_ok());
    assert_eq!(rig.net.drystone("fs ls").as_array().unwrap().len(), 2);
}
