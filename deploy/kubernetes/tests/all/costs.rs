//! A call costs its own volume, and a page of a list its own entries.

use crate::rig::*;
use crate::{faults, shares};

/// The commands that read all images, file systems or snapshots.
fn full_listings(rig: &Rig) -> Vec<String> {
    let is_full = |line: &String| match line.strip_prefix("image ls") {
        Some(flags) => !flags.contains("--limit=") && !flags.contains("--prefix="),
        None => line == "snap ls" || line == "fs ls",
    };
    rig.commands().into_iter().filter(is_full).collect()
}

#[test]
fn no_call_about_a_volume_or_a_snapshot_lists_the_others() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let _service = rig.service("serve --nfs=none --portmap=none");
    rig.set_address(100);
    rig.note_commands();
    faults::life_cycle(&rig);

    let share = &rig.create(shares::claim(MIB));
    let snapshot = &rig.snapshot(share, "t");
    ok!(rig, ControllerGetVolumeRequest { volume_id: share });
    ok!(rig, DeleteVolumeRequest { volume_id: share });
    assert_eq!(rig.snapshots(message!(ListSnapshotsRequest { snapshot_id: snapshot })).len(), 1);
    rig.create(shares::copy("restored", MIB, snapshot));
    ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    assert!(!rig.commands().iter().any(|line| line.starts_with("image ls")), "{:?}", rig.commands());

    // Only what is gone is looked for among the deleted volumes.
    for volume in ["csi-v", share] {
        ok!(rig, DeleteVolumeRequest { volume_id: volume });
        ok!(rig, DeleteSnapshotRequest { snapshot_id: format!("{volume}@csi-s") });
    }
    assert_eq!(full_listings(&rig), [""; 0]);
}

#[test]
fn snapshots_of_earlier_volumes_with_one_name_are_found() {
    let rig = Rig::with_disks(1, 512 * MIB);
    let mut snapshots = Vec::new();
    for byte in 1..=3 {
        let id = &rig.create(blank("v", MIB));
        rig.io(id, &format!("write -P{byte} 0 4k")).unwrap();
        snapshots.push(rig.snapshot(id, &format!("s{byte}")));
        if byte == 1 {
            // As release 0.13.0 deleted it.
            rig.net.drystone("image rename csi-v csideleted-1-csi-v");
        } else {
            ok!(rig, DeleteVolumeRequest { volume_id: id });
        }
    }
    assert_eq!(rig.snapshots(message!(ListSnapshotsRequest { source_volume_id: "csi-v" })).len(), 3);

    for (byte, snapshot) in (1..).zip(&snapshots) {
        let restored = &rig.create(cloned("restored", MIB, snapshot));
        rig.io(restored, &format!("read -P{byte} 0 4k")).unwrap();
        ok!(rig, DeleteVolumeRequest { volume_id: restored });
        ok!(rig, DeleteSnapshotRequest { snapshot_id: snapshot });
    }
    rig.assert_nothing_is_left();
}

#[test]
fn pages_of_volumes_skip_other_images_and_go_on_with_the_shares() {
    let rig = Rig::with_disks(1, 512 * MIB);
    rig.set_address(100);
    rig.create(shares::claim(MIB));
    rig.create(blank("a", MIB));
    for number in 0..120 {
        rig.net.drystone(&format!("image create foreign{number} --pool=ssd --size=1M"));
    }
    rig.create(blank("b", MIB));
    rig.create(blank("c", MIB));
    rig.create(message!(CreateVolumeRequest { name: "w", ..shares::claim(MIB) }));

    rig.note_commands();
    let all = ["csi-a", "csi-b", "csi-c", "fs/csi-v", "fs/csi-w"];
    for max_entries in 1..=6 {
        assert_eq!(rig.listed(max_entries), Vec::from_iter(all.chunks(max_entries as usize)));
    }
    assert!(full_listings(&rig).iter().all(|line| line == "fs ls"));
    refused!(rig, InvalidArgument, ListVolumesRequest { max_entries: -1 });
}
