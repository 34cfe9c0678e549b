//! Devices that others on the worker use too, or that nobody uses, and those of a class with its own cluster.

use crate::devices::first_byte;
use crate::rig::*;
use crate::worker::Worker;

/// Whether another worker can take the image.
fn is_free(rig: &Rig, image: &str) -> bool {
    let (mut service, mut client) = rig.client(image, "");
    let written = output(client.args(["-c", "write -z 15M 4k"]));
    service.end(Signal::TERM);
    written.is_ok()
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn staged_volumes_stay_exclusive_and_an_abandoned_device_blocks_nothing() {
    let worker = Worker::new();
    let rig = &worker.rig;
    let ext4 = &access("ext4", SingleNodeWriter);
    let staged = [("mounted", "false", ext4), ("raw", "false", &block()), ("encrypted", "true", &block())];
    let staged = staged.map(|(name, is_encrypted, how)| {
        let id = rig.create(with(&format!("encrypted={is_encrypted}"), blank(name, 16 * MIB)));
        rig.call(worker.staging(&id, how)).unwrap();
        id
    });

    // The driver dies before it mounts, and the kubelet never comes back.
    let abandoned = &rig.create(blank("abandoned", 16 * MIB));
    rig.wrap("mount", "kill -KILL 0");
    rig.restart_driver();
    rig.call(worker.staging(abandoned, ext4)).unwrap_err();
    rig.restart_driver();
    until(|| worker.mapping(abandoned)["idle"] == true);

    for image in ["csi-mounted", "csi-raw", "csi-encrypted"] {
        assert!(worker.mapping(image)["idle"] == false && !is_free(rig, image), "{image}");
    }
    assert!(is_free(rig, abandoned));
    ok!(rig, DeleteVolumeRequest { volume_id: abandoned });
    until(|| !worker.is_mapped(abandoned));

    for id in &staged {
        worker.down(id);
    }
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn nobody_unmaps_the_device_of_another() {
    let worker = Worker::new();
    let rig = &worker.rig;
    let id = &rig.create(blank("v", MIB));
    let [staged, path] = &worker.paths(id);
    let unstage =
        || rig.call(message!(NodeUnstageVolumeRequest { volume_id: id, staging_target_path: staged }));

    let device = rig.net.drystone("map csi-v --owner=backup")["path"].as_str().unwrap().to_owned();
    unstage().unwrap();
    worker.up(id, &block());
    ok!(rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: path });
    unstage().unwrap();
    assert_eq!(worker.mapping(id)["owners"], json!(["backup"]));

    worker.up(id, &block());
    rig.net.drystone("unmap csi-v --owner=backup");
    sh(&format!("echo a | dd of={path} bs=4k conv=sync oflag=direct"));
    assert_eq!(first_byte(&device), "a");

    // Kubernetes must not take the volume for free while a program has it open.
    ok!(rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: path });
    let file = std::fs::File::open(&device).unwrap();
    assert_eq!(unstage().unwrap_err().code(), FailedPrecondition);
    drop(file);
    worker.down(id);
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn a_class_maps_from_its_own_cluster_with_a_key_that_is_rotated() {
    let worker = Worker::new();
    let rig = &worker.rig;
    let mut far = Rig::with_disks(1, 256 * MIB);
    far.close();
    let key = rig.files.path("far.key");
    far.net.drystone(&format!("key create kubernetes --role=admin --output={key}"));
    rig.add_cluster(&far);

    let id = &rig.create(with("cluster=far", blank("v", MIB)));
    let write = |path: &str, byte: char| {
        output(command("sh", "-c").arg(format!("echo {byte} | dd of={path} bs=4k conv=sync oflag=direct")))
    };
    let path = &worker.up(id, &block());
    write(path, 'a').unwrap();
    assert!(far.io("csi-v", "write 0 4k").is_err());
    worker.expand(id, 2 * MIB);

    // The default cluster's volume of that name is another.
    let near = &rig.create(blank("v", MIB));
    ok!(rig, NodeUnstageVolumeRequest { volume_id: near, staging_target_path: &worker.paths(near)[0] });

    far.net.drystone(&format!("key rotate kubernetes --output={key}"));
    let finish = "--json key rotate kubernetes --finish";
    until(|| output(&mut far.net.command(&drystone_program(), finish)).is_ok());
    write(path, 'b').unwrap();
    worker.down(id);

    worker.up(id, &access("block", MultiNodeMultiWriter));
    far.io("csi-v", "write -P99 0 4k").unwrap();
    assert_eq!(first_byte(path), "c");
    write(path, 'd').unwrap();
    worker.down(id);

    worker.up(id, &access("block", MultiNodeReaderOnly));
    assert!(write(path, 'e').is_err() && first_byte(path) == "d");
    worker.down(id);
    rig.io(near, "read -P0 0 4k").unwrap();
}
