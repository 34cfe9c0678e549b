//! `meta rebuild` and `meta restore` take the newest state, and report what is gone.

use super::damage::read_block;
use drystone::{IoError, OpenMode, blocking};
use testbed_system::nbd::{Attached, Raw, spawn};
use testbed_system::restoring::*;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const MIB: usize = 1 << 20;

#[test]
fn a_rebuild_on_a_host_that_was_down_takes_what_the_others_know() {
    use_short_leases();
    let (mut cluster, expected) = with_a_host_that_was_down();
    let said = revive(&cluster, 0, &["rebuild"]);
    assert!(said.contains("removed") && !said.contains("clone"), "host 1 knows the old state: {said}");
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    let status = cluster.ok(&["status"]);
    assert!(!status.contains("disks of node 1") && !status.contains("WARNING"), "{status}");
    confirm(&cluster);
    assert_images(&cluster, &expected);
    assert!(cluster.ok(&["trash", "ls", "--json"]).trim() == "[]");
}

#[test]
fn clients_of_the_former_metadata_fail_or_end_instead_of_waiting() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, MIB as u64);
    let mut attached = Attached::start(&cluster);
    let mut disk = Raw::connect(&attached.socket, "i");
    disk.write(0, &pattern(1, 4096)).unwrap();
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadOnly).unwrap();

    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    disk.send(0, 0, 4096).unwrap();
    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();

    wait_until("the service to end", || attached.child.try_wait().unwrap().is_some());
    assert!(!attached.child.wait().unwrap().success());

    let refused = image.read_at(0, &mut [0; 4096]).unwrap_err();
    assert!(matches!(refused, blocking::Error::Io(IoError::Refused(wire::Status::OtherGroup))), "{refused}");
    let refused = client.open("i", OpenMode::ReadOnly).err().unwrap().to_string();
    assert!(refused.contains("rebuilt or restored"), "{refused}");

    attached.child = spawn(&cluster, &attached.socket, &[]);
    let mut disk = Raw::connect(&attached.socket, "i");
    assert_eq!(disk.read(0, 4096), Ok(pattern(1, 4096)));
    disk.write(0, &pattern(2, 4096)).unwrap();
}

#[test]
fn an_only_voter_with_an_older_region_waits_for_a_rebuild() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, MIB as u64);
    cluster.fleet.stop_all().unwrap();
    let dir = cluster.fleet.nodes[0].dir.clone();
    let older = std::fs::read(dir.join("meta")).unwrap();

    cluster.fleet.start_all().unwrap();
    cluster.import("later", &pattern(1, MIB));
    wait_for_catalogues_of(&cluster, 0..1);
    cluster.fleet.stop_all().unwrap();
    std::fs::write(dir.join("meta"), older).unwrap();

    cluster.fleet.spawn(0).unwrap();
    wait_until("the node to ask for a rebuild", || {
        std::fs::read_to_string(dir.join("log")).unwrap().contains("drystone meta rebuild")
    });
    cluster.fleet.stop(0).unwrap();

    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert!(cluster.export("later") == pattern(1, MIB));
}

#[test]
fn what_was_erased_since_the_backup_is_damaged_until_it_is_removed() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, MIB as u64);
    cluster.import("a", &pattern(1, MIB));
    cluster.import("gold", &pattern(2, MIB));
    for command in [
        "snap create a@mon",
        "image clone a@mon lost",
        "snap create gold@s",
        "image clone gold@s kept --size 4MiB",
    ] {
        run(&cluster, command);
    }
    // A shrink leaves whiteouts past the clone's end.
    write(&cluster, "kept", MIB, &pattern(3, 3 * MIB));
    run(&cluster, "image resize kept --size 2MiB --shrink --force");
    let kept = cluster.export("kept");
    write(&cluster, "i", 0, &pattern(4, MIB));
    let file = cluster.dir.path().join("meta.json");
    cluster.ok(&["meta", "backup", file.to_str().unwrap()]);
    for command in ["image rm lost", "image rm a", "image rm gold", "meta del /images/00000000000000000001"] {
        run(&cluster, command);
    }
    wait_for_catalogues_of(&cluster, 0..1);
    cluster.fleet.stop_all().unwrap();

    let said = revive(&cluster, 0, &["restore", file.to_str().unwrap()]);
    assert!(said.contains("damaged, and cannot be read: a, gold, lost ("), "{said}");
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    cluster.fleet.stop_all().unwrap();
    cluster.fleet.start_all().unwrap();
    cluster.settle();

    assert!(cluster.export("kept") == kept, "a clone of a removed parent is whole, and keeps its size");
    assert!(cluster.export("i") == pattern(4, MIB), "an image whose record was deleted by hand is whole");
    let status = cluster.ok(&["status"]);
    for name in ["image a is damaged", "a@mon", "image gold is damaged", "image lost is damaged"] {
        assert!(status.contains(name), "{name}: {status}");
    }
    assert!(!status.contains("health ok") && !status.contains("put it back"), "{status}");
    assert!(cluster.metrics(0).contains(r#"drystone_problems{kind="unreadable"} 3"#));
    for command in [
        "image export a -",
        "image export a@mon -",
        "image export a@mon - --stream",
        "image export lost -",
        "image clone a@mon other",
        "image resize a --size 8MiB",
        "snap create a@tue",
        "snap rollback a@mon",
        "snap diff a@mon",
    ] {
        let said = cluster.fails(&command.split(' ').collect::<Vec<_>>());
        assert!(said.contains("is damaged"), "{command}: {said}");
    }
    let client = cluster.client();
    for mode in
        [OpenMode::ReadOnly, OpenMode::ReadWrite, OpenMode::Import, OpenMode::Maintenance, OpenMode::Removal]
    {
        assert!(
            client.open("a", mode).err().is_some_and(|error| error.to_string().contains("is damaged")),
            "{mode:?}"
        );
    }

    for name in ["a", "gold", "lost"] {
        cluster.ok(&["image", "rm", name]);
    }
    wait_until("good health", || cluster.ok(&["status"]).contains("health ok"));
    assert!(cluster.export("kept") == kept);
}

#[test]
fn a_copy_that_was_being_filled_before_a_rebuild_has_not_gone_back_in_time() {
    const IMAGE_BYTES: usize = 96 * MIB;
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.run("pool create p --copies 2 --pgs 1");
    cluster.settle();
    cluster.import("i", &pattern(1, IMAGE_BYTES));

    cluster.run("set recovery_rate 1MiB");
    cluster.run("pool set p --copies 3 --yes");
    wait_until("the third copy to be begun", || {
        cluster.data("status")["recovery"]["objects_per_minute"].as_u64() > Some(0)
    });
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();

    (0..3).for_each(|index| lose_metadata(&cluster, index));
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();

    // I/O waits for every disk's report. Until then, a newer catalogue could bring the rate back.
    read_block(&cluster, "i", 0).unwrap();
    cluster.run("unset recovery_rate");
    cluster.settle();

    for (index, node) in cluster.fleet.nodes.iter().enumerate() {
        let log = std::fs::read_to_string(node.dir.join("log")).unwrap();
        assert!(!log.contains("back in time"), "{log}");

        let metrics = cluster.metrics(index);
        let mut counts = metrics.lines().filter(|line| line.starts_with("drystone_gone_back_total"));
        assert!(counts.all(|line| line.ends_with(" 0")), "node {index} blames a disk");
    }
    assert!(cluster.export("i") == pattern(1, IMAGE_BYTES));
}
