//! Volumes whose names have a pool of their own. Most tests write to the image itself, across the border of names and data.

use super::commands::{column, json, refused, run, words};
use drystone::{KeySource, OpenMode, blocking};
use placement::files::DATA_AT;
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;
use testbed_system::damage::{await_problems, spoil};
use testbed_system::files::user::User;
use testbed_system::restoring::{confirm, lose_metadata, revive, wait_for_catalogues};
use testbed_system::s3::rig::S3Rig;
use testbed_system::trees::becomes;
use testbed_system::{TestCluster, pattern, said, use_one_disk, use_short_leases, wait_until};

/// What `write` puts below and above the border.
const NAMES: usize = 8192;
const DATA: usize = 20480;
const START: u64 = DATA_AT - NAMES as u64;
const POOLS: [&str; 2] = ["pool create p --copies 1 --pgs 4", "pool create ssd --copies 1 --pgs 3"];
const CREATE: &str = "fs create home --pool p --names-pool ssd";

fn two_pools() -> TestCluster {
    let cluster = TestCluster::start(1);
    run(&cluster, &POOLS.join("; "));
    cluster.settle();
    cluster
}

fn with_home() -> TestCluster {
    let cluster = two_pools();
    run(&cluster, CREATE);
    write(&cluster, "fs/home", 1);
    cluster
}

fn write(cluster: &TestCluster, image: &str, seed: u64) {
    testbed_system::restoring::write(cluster, image, START as usize, &pattern(seed, NAMES + DATA));
}

fn has(client: &blocking::Cluster, image: &str, seed: u64) -> bool {
    let mut read = vec![0; NAMES + DATA];
    client.open(image, OpenMode::ReadOnly).unwrap().read_at(START, &mut read).unwrap();
    read == pattern(seed, NAMES + DATA)
}

/// Waits until the primaries of the two pools report these bytes.
fn await_stored(cluster: &TestCluster, bytes: [usize; 2]) {
    becomes("the bytes of the pools", &json!(bytes), || {
        column(&json(cluster, "pool ls"), "used_bytes").into()
    });
}

fn names_pool_of(cluster: &TestCluster, name: &str) -> Value {
    json(cluster, &format!("fs info {name}"))["names_pool_name"].take()
}

#[test]
fn both_kinds_are_served_with_coded_data_and_replicated_names() {
    let cluster = TestCluster::start(3);
    run(
        &cluster,
        "pool create p --ec 2+1 --pgs 4; pool create ssd --copies 3 --pgs 3; pool create one --copies 1 --pgs 1",
    );
    let notes = |line: &str| said(&cluster.command(&words(line)).output().unwrap());
    assert!(notes("s3 create main --pool p --dry-run").contains("--names-pool=ssd"));
    assert!(!notes("fs create home --pool ssd --dry-run").contains("--names-pool"));
    refused(&cluster, "fs create home --pool p --names-pool one", "invalid", "no use without its names");
    refused(&cluster, "fs create home --pool p --names-pool none", "not_found", "none");

    run(&cluster, &format!("{CREATE}; s3 create main --pool p --names-pool ssd --port none"));
    let mut rig = S3Rig::on(cluster, 2, false);
    let user = User::keyless(&rig, "home");
    user.put("large", &pattern(1, 1 << 20)).unwrap();
    run(&rig.cluster, "s3 bucket create photos --owner owner; snap create fs/home@s; fs clone home@s twin");

    // The leaders follow a split of the names pool, and their successors find all that they wrote.
    run(&rig.cluster, "pool set ssd --pgs 6 --yes");
    user.remove("large").unwrap();
    user.put("small", b"later").unwrap();
    let leader = rig.leader_of("fs/home");
    rig.kill(leader);

    assert_eq!(user.get("small").unwrap(), b"later");
    assert!(User::keyless(&rig, "twin").get("large").unwrap() == pattern(1, 1 << 20));
    assert_eq!(rig.cluster.names("s3 bucket ls"), ["photos"]);
    for line in ["fs check home", "fs check twin", "s3 check main"] {
        assert_eq!(json(&rig.cluster, line)["problems"], json!([]), "{line}");
    }
    assert_eq!(rig.cluster.names("image du --pool ssd"), ["fs/home", "s3/main", "fs/twin"]);
}

#[test]
fn snapshots_clones_and_the_trash_cover_both_pools_and_leave_nothing() {
    let cluster = &with_home();
    await_stored(cluster, [DATA, NAMES]);
    assert_eq!(column(&json(cluster, "image du"), "used_bytes"), [NAMES + DATA]);
    assert!(run(cluster, "explain image fs/home").contains("of its names, in 3 PGs of pool ssd"));
    refused(cluster, "pool rm ssd --yes", "in_use", "fs/home");

    run(cluster, "snap create fs/home@s");
    write(cluster, "fs/home", 2);
    await_stored(cluster, [2 * DATA, 2 * NAMES]);
    run(cluster, "snap rollback fs/home@s; trash move fs/home; trash restore fs/home");
    await_stored(cluster, [DATA, NAMES]);

    run(cluster, "fs clone home@s twin; fs clone home@s joined --names-pool p; fs rm home");
    assert_eq!(
        [names_pool_of(cluster, "twin"), names_pool_of(cluster, "joined")],
        [json!("ssd"), Value::Null]
    );
    run(cluster, "image flatten fs/twin --wait");
    assert!(has(&cluster.client(), "fs/twin", 1) && has(&cluster.client(), "fs/joined", 1));

    run(cluster, "fs rm twin --force");
    assert!(cluster.fails(&words("pool rm ssd --yes")).contains("fs/joined"));
    run(cluster, "image flatten fs/joined --wait");
    await_stored(cluster, [DATA + NAMES, 0]);
    run(cluster, "pool rm ssd --yes");
    wait_until("the pool to be gone", || cluster.names("pool ls") == ["p"]);
    assert!(has(&cluster.client(), "fs/joined", 1));
}

#[test]
fn a_copy_or_move_whose_names_do_not_fit_is_refused_before_it_writes() {
    use_one_disk("each class is a whole node's disk, and the thresholds are set for that size");
    let cluster = TestCluster::start(3);
    let disks = || json(&cluster, "disk ls").as_array().unwrap().clone();
    wait_until("the disks' classes", || disks().iter().filter(|disk| disk["class"].is_string()).count() == 3);
    for (disk, class) in disks().iter().zip(["p", "ssd"]) {
        run(&cluster, &format!("disk set {} --class {class}", disk["disk"].as_str().unwrap()));
        run(&cluster, &format!("pool create {class} --copies 1 --pgs 2 --class {class}"));
    }
    cluster.settle();

    run(&cluster, &format!("{CREATE}; fs create plain --pool p; image create ssd/ballast --size 1G"));
    write(&cluster, "fs/home", 1);
    write(&cluster, "fs/plain", 1);
    run(&cluster, "set nearfull 1%; set backfillfull 1%");
    for stripe in 0..16 {
        testbed_system::restoring::write(&cluster, "ballast", stripe << 22, &pattern(1, 2 << 20));
    }
    wait_until("the names pool to take no more", || {
        json(&cluster, "image copy fs/plain fs/copy --pool ssd --dry-run")
            .to_string()
            .contains("pool ssd takes 0")
    });

    refused(&cluster, "image copy fs/home fs/copy", "full", "it needs 8KiB, and pool ssd takes 0");
    refused(&cluster, "image move fs/plain --names-pool ssd", "full", "it needs 8KiB, and pool ssd takes 0");
    run(&cluster, "image copy fs/home fs/copy --names-pool p");
}

#[test]
fn a_new_holder_fences_the_former_in_both_pools() {
    let cluster = with_home();
    let clients = [cluster.client(), cluster.client()];
    let former = clients[0].open("fs/home", OpenMode::Exclusive).unwrap();
    let _next = clients[1].open("fs/home", OpenMode::TakeOver).unwrap();

    assert!(former.write_at(START, &[7; 4096]).is_err() && former.write_at(DATA_AT, &[7; 4096]).is_err());
    assert!(has(&clients[1], "fs/home", 1));
}

#[test]
fn names_move_with_their_snapshots_and_backups_continue() {
    let cluster = &two_pools();
    run(cluster, "fs create home --pool p; image create i --pool p --size 1M");
    refused(cluster, "image move i --names-pool ssd", "invalid", "a disk has no names");
    write(cluster, "fs/home", 1);
    run(cluster, "snap create fs/home@s");
    write(cluster, "fs/home", 2);

    run(cluster, "fs stop home; image move fs/home --names-pool ssd");
    await_stored(cluster, [2 * DATA, 2 * NAMES]);
    assert!(run(cluster, "image move fs/home --names-pool ssd").contains("already"));

    let send =
        format!("image send fs/home --as fs/backup --names-pool ssd --to {}", cluster.fleet.cluster_flag());
    let stream = cluster.dir.path().join("stream").display().to_string();
    run(cluster, &format!("{send}; image export fs/home@s {stream} --stream"));
    run(cluster, &format!("image import {stream} fs/imported --pool ssd --names-pool p"));
    write(cluster, "fs/home", 3);
    run(cluster, "image move fs/home --names-pool p");
    assert!(json(cluster, &send)["transfers"][0]["base"].is_string());

    assert_eq!(column(&json(cluster, "fs ls"), "names_pool_name"), [json!("ssd"), Value::Null, json!("p")]);
    for (image, seed) in [("fs/home@s", 1), ("fs/imported", 1), ("fs/home", 3), ("fs/backup", 3)] {
        assert!(has(&cluster.client(), image, seed), "{image}");
    }
}

#[test]
fn a_scan_lists_the_blocks_of_every_group_of_both_pools() {
    const PLACES: u64 = 64;
    let cluster = &with_home();
    run(cluster, "snap create fs/home@before");
    let image = cluster.client().open("fs/home", OpenMode::ReadWrite).unwrap();
    for offset in (0..PLACES).flat_map(|place| [place << 22, DATA_AT + (place << 22)]) {
        image.write_at(offset, &[1; 4096]).unwrap();
    }

    assert_eq!(json(cluster, "image du")[0]["head_bytes"], 2 * PLACES * 4096);
    let sent =
        json(cluster, &format!("image send fs/home --as fs/backup --to {}", cluster.fleet.cluster_flag()));
    assert_eq!(sent["transfers"][0]["data_bytes"], (2 * PLACES - 1) * 4096 + (NAMES + DATA) as u64);
}

#[test]
fn a_key_reaches_the_names_of_its_volumes_and_nothing_else_in_their_pool() {
    let mut cluster = TestCluster::prepared(1);
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let root = |line: &str| run(&cluster, &format!("--key-file {} {line}", secret.display()));
    let file = |key: &str| cluster.dir.path().join(key);
    let by = |key: &str, line: &str| format!("--key-file {} {line}", file(key).display());
    for line in
        POOLS.into_iter().chain(["status --wait-clean 60", CREATE, "image create i --pool ssd --size 1M"])
    {
        root(line);
    }
    for (key, rights) in [
        ("owner", "--pool p"),
        ("reader", "--pool p --image fs/own --also-read fs/home"),
        ("stranger", "--pool ssd"),
    ] {
        root(&format!("key create {key} {rights} --output {}", file(key).display()));
    }
    let [owner, reader, stranger] = ["owner", "reader", "stranger"].map(|key| {
        blocking::Cluster::connect_with_key(
            &cluster.fleet.controls(),
            Default::default(),
            KeySource::file(file(key)),
        )
        .unwrap()
    });

    owner.open("fs/home", OpenMode::ReadWrite).unwrap().write_at(START, &pattern(1, NAMES + DATA)).unwrap();
    assert!(
        owner.open("i", OpenMode::ReadOnly).is_err() && stranger.open("fs/home", OpenMode::ReadOnly).is_err()
    );
    run(&cluster, &by("owner", "snap create fs/home@s"));
    run(&cluster, &by("owner", "fs clone home@s twin"));

    for line in [by("owner", "fs create new --pool p --names-pool ssd"), by("reader", "fs clone home@s own")]
    {
        assert!(cluster.fails(&words(&line)).contains("outside its pools"), "{line}");
    }
    run(&cluster, &by("reader", "fs clone home@s own --names-pool p"));
    assert!(has(&owner, "fs/twin", 1) && has(&reader, "fs/own", 1));
    // Seeing the names pool does not cost the key its default.
    run(&cluster, &by("owner", "image create disk --size 1M"));
}

#[test]
fn a_rebuild_finds_both_pools_and_a_loss_of_names_is_reported() {
    use_short_leases();
    let mut cluster = with_home();
    run(&cluster, "snap create fs/home@s; fs clone home@s twin --names-pool p");
    write(&cluster, "fs/home", 2);
    let before = json(&cluster, "fs ls");
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();

    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert_eq!(json(&cluster, "fs ls"), before);
    assert!(has(&cluster.client(), "fs/home", 2) && has(&cluster.client(), "fs/twin", 1));

    spoil(&cluster, &pattern(2, NAMES));
    assert!(
        cluster.client().open("fs/home", OpenMode::ReadOnly).unwrap().read_at(START, &mut [0; 4096]).is_err()
    );
    await_problems(&cluster, &[("lost_blocks", "fs/home")]);
}

#[test]
fn the_objects_tell_both_pools_where_no_record_is_left() {
    use_short_leases();
    let mut cluster = two_pools();
    let backup = cluster.dir.path().join("meta.json").display().to_string();
    run(&cluster, &format!("meta backup {backup}; {CREATE}"));
    write(&cluster, "fs/home", 1);
    cluster.fleet.stop_all().unwrap();

    lose_metadata(&cluster, 0);
    testbed_system::restoring::lose_catalogues(&cluster.fleet.nodes[0]);
    let rescued = cluster.dir.path().join("rescued");
    run(&cluster, &format!("disk rescue {} --image 1 --to {}", cluster.disk_paths(0), rescued.display()));
    let mut read = vec![0; NAMES + DATA];
    std::fs::OpenOptions::new().read(true).open(rescued).unwrap().read_exact_at(&mut read, START).unwrap();
    assert!(read == pattern(1, NAMES + DATA));

    revive(&cluster, 0, &["restore", &backup]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert!(has(&cluster.client(), "recovered-1", 1));
}

#[test]
fn a_metadata_backup_has_the_second_version_only_with_a_names_pool() {
    assert!(run(&two_pools(), "meta backup -").starts_with(r#"{"drystone":"metadata","version":1,"#));
    assert!(run(&with_home(), "meta backup -").starts_with(r#"{"drystone":"metadata","version":2,"#));
}
