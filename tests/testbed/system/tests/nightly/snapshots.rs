//! Snapshots and clones in numbers, under load and through failures.

use demo::fio::{FioJob, Target};
use drystone::OpenMode;
use serde_json::json;
use std::collections::BTreeSet;
use std::process::Stdio;
use support_os::deadline::Deadline;
use testbed_system::clients::{Clients, verify};
use testbed_system::hosts::assert_says;
use testbed_system::restoring::{lose_metadata, revive, wait_for_catalogues};
use testbed_system::trees::{BLOCK, MIB, becomes, grow_and_fell};
use testbed_system::{LIMIT, TestCluster, binary, pattern, said, wait_until};

#[test]
fn random_trees_removed_in_random_order_leave_disks_and_metadata_as_before() {
    (2..5).for_each(|seed| grow_and_fell(3, seed, 48, 12));
}

#[test]
fn ten_thousand_snapshots_lose_every_second_one_and_outlive_a_rebuild() {
    const COUNT: usize = 10_000;
    const BLOCKS: usize = MIB / BLOCK;
    let mut cluster = TestCluster::start(1);
    cluster.run("pool create p --copies 1 --pgs 8");
    let (mut admin, client) = (cluster.admin(), cluster.client());
    let id = admin.create_image("i", "p", MIB as u64).unwrap().id;
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    // Two snapshots in a row differ in the same block: the first alone has its version.
    let place = |step: usize| step / 2 % BLOCKS * BLOCK;
    for step in 0..COUNT {
        image.write_at(place(step) as u64, &pattern(step as u64, BLOCK)).unwrap();
        admin.take_snapshots(&[(id, &format!("{step:05}"))]).unwrap();
    }
    let check = |cluster: &TestCluster, first: usize, stride: usize| {
        let (client, mut expected, mut read) = (cluster.client(), vec![0; MIB], vec![0; MIB]);
        for step in 0..COUNT {
            expected[place(step)..][..BLOCK].copy_from_slice(&pattern(step as u64, BLOCK));
            if step % stride == first {
                client
                    .open(&format!("i@{step:05}"), OpenMode::ReadOnly)
                    .unwrap()
                    .read_at(0, &mut read)
                    .unwrap();
                assert!(read == expected, "snapshot {step}");
            }
        }
    };
    check(&cluster, 0, 7);
    assert_eq!(cluster.run("snap ls i").lines().count(), 2 + COUNT);
    assert_eq!(cluster.data("image info i")["space"]["snapshot_bytes"], COUNT / 2 * BLOCK);
    cluster
        .run(&(0..COUNT).step_by(2).fold("snap rm".to_owned(), |line, step| line + &format!(" i@{step:05}")));
    wait_until("their records to go", || admin.layers(id).unwrap().unwrap().snapshots as usize == COUNT / 2);
    cluster.run("image create last -p p -s 1M");
    wait_for_catalogues(&cluster);
    drop((image, client, admin));
    cluster.assert_stored(COUNT / 2 * BLOCK);
    lose_metadata(&cluster, 0);
    assert_says(&revive(&cluster, 0, &["rebuild"]), "5000 snapshots");
    cluster.start_node(0);
    check(&cluster, 1, 2);
}

#[test]
fn scheduled_snapshots_go_unnoticed_by_fio() {
    let cluster = TestCluster::with_image(3, 16 << 20);
    let engine = binary().with_file_name("libdrystone_fio.so");
    let target = Target::Image { engine, cluster: cluster.fleet.cluster_flag(), image: "i".into() };
    let extra =
        ["--verify=crc32c", "--verify_fatal=1", "--verify_backlog=512", "--time_based", "--runtime=12"];
    let job = FioJob {
        name: "verify".into(),
        rw: "randwrite",
        bs: "4k",
        depth: 16,
        extra: extra.map(String::from).to_vec(),
    };
    let mut run = job.spawn(&target, cluster.dir.path()).unwrap();
    wait_until("fio to write", || cluster.data("image info i")["space"]["used_bytes"].as_u64() > Some(0));
    cluster.run("snap schedule i --every 1s --keep 2");
    run.wait_until(Deadline::after(LIMIT)).unwrap().unwrap();
    let left = cluster.data("snap ls i");
    assert!(left[0]["id"].as_u64() > Some(0), "the first has been replaced: {left}");
}

#[test]
fn a_lost_record_of_layers_is_an_error_also_after_a_restart() {
    let mut cluster = TestCluster::with_image(1, 1 << 20);
    cluster.run("snap create i@s");
    cluster.run("image clone i@s c");
    cluster.write("c", 0, &pattern(3, MIB));
    let key = placement::layers::key_of(placement::layers::LAYERS, cluster.admin().image("c").unwrap().id);
    let (record, _) = cluster.admin().get::<serde_json::Value>(&key).unwrap().unwrap();
    cluster.run(&format!("meta del {key}"));
    for _ in 0..2 {
        wait_until("health to say so", || {
            admin_reports::health::ClusterStatus::read(&mut cluster.admin())
                .is_ok_and(|status| status.problems.concat().contains("image c cannot be read"))
        });
        cluster.fleet.stop(0).unwrap();
        cluster.start_node(0);
    }
    cluster.run(&format!("meta put {key} {record}"));
    cluster.assert_holds("c", &pattern(3, MIB));
}

#[test]
fn a_clone_made_while_a_copy_recovers_reads_the_same_without_each_node() {
    let mut cluster = TestCluster::with_image(3, 16 << 20);
    cluster.write("i", 0, &pattern(1, 16 * MIB));
    cluster.run("set norecover");
    cluster.fleet.kill(2).unwrap();
    let mut bytes = pattern(2, 16 * MIB);
    cluster.write("i", 0, &bytes);
    cluster.run("snap create i@s");
    cluster.write("i", 0, &pattern(3, 8 * MIB));
    cluster.start_node(2);
    wait_until("copies to be missed", || cluster.data("status")["pgs"]["missing"] != 0);
    cluster.run("image clone i@s c");
    // Each client chooses other copies.
    (0..6).for_each(|_| cluster.assert_holds("c", &bytes));
    cluster.run("unset norecover");
    bytes[512..MIB].fill(7);
    cluster.write("c", 512, &bytes[512..MIB]);
    for index in 0..3 {
        cluster.settle();
        cluster.fleet.stop(index).unwrap();
        cluster.assert_holds("c", &bytes);
        cluster.start_node(index);
    }
}

#[test]
fn the_last_of_32_nested_clones_is_flattened_under_writers_through_a_kill() {
    const STEP: usize = 6 * MIB;
    let mut cluster = TestCluster::with_image(3, 33 * STEP as u64);
    let mut bytes = vec![0; 33 * STEP];
    for depth in 0..32 {
        let own = &mut bytes[depth * STEP..][..STEP + 3 * BLOCK];
        own.copy_from_slice(&pattern(depth as u64, own.len()));
        cluster.write("i", depth * STEP, own);
        for line in ["snap create i@s", "image clone i@s next", "image rm i", "image mv next i"] {
            cluster.run(line);
        }
    }
    assert_eq!(cluster.data("image info i")["ancestors"], 32);
    cluster.run("snap create i@deep");
    let clients = Clients::start(&cluster.fleet.controls(), 2, bytes.len() as u64);
    clients.slow_down(2);
    cluster.run("image flatten i");
    let mut admin = cluster.admin();
    wait_until("some progress", || admin.list::<u64>(placement::layers::FLATTENING).unwrap() != [0]);
    let log = |cluster: &TestCluster, index: usize| {
        std::fs::read_to_string(cluster.fleet.nodes[index].dir.join("log")).unwrap()
    };
    let worker = (0..3).find(|index| log(&cluster, *index).contains("done_bytes=0")).unwrap();
    cluster.fleet.kill(worker).unwrap();
    cluster.start_node(worker);
    clients.more(500);
    // Beside clients the rest would get only the background's share.
    let written = clients.finish();
    becomes("the ancestors", &json!(["deep"]), || json!(cluster.names("snap ls")));
    let resumes = |line: &str| line.contains("done_bytes=") && !line.contains("done_bytes=0");
    assert!(
        (0..3).any(|index| log(&cluster, index).lines().any(resumes)),
        "nobody continued from the middle"
    );
    verify(&cluster, &written);
    cluster.assert_holds("i@deep", &bytes);
}

#[test]
fn a_platform_clones_many_at_once_and_tells_a_full_cluster_from_a_dead_one() {
    let mut cluster = TestCluster::with_image(1, 32 << 20);
    cluster.write("i", 0, &pattern(1, 32 * MIB));
    cluster.run("snap create i@s");
    let names: BTreeSet<String> = (0..64).map(|count| format!("c{count}")).collect();
    let start = |name: &String| {
        cluster
            .command(&["image", "clone", "i@s", name, "--label", "k=v"])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    for child in names.iter().map(start).collect::<Vec<_>>() {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    }
    assert_eq!(BTreeSet::from_iter(cluster.names("image ls --label k")), names);

    for threshold in ["nearfull", "backfillfull", "full"] {
        cluster.run(&format!("set {threshold} 1%"));
    }
    wait_until("the pool to be full", || cluster.admin().is_full(wire::PoolId(1)).unwrap());
    cluster.refuses("image flatten c0 --wait", "full", "pool p is full");
    cluster.refuses(&format!("image import {} more --pool p", binary().display()), "full", "no space");
    cluster.run("unset full");
    cluster.run("unset backfillfull");
    becomes("the ancestors", &json!(0), || cluster.data("image info c0 --no-space")["ancestors"].take());
    cluster.assert_holds("c0", &pattern(1, 32 * MIB));
    cluster.fleet.stop_all().unwrap();
    cluster.refuses("snap ls", "unreachable", "no node");
}
