//! Nodes and clients of 0.5.0, the last release without classes, racks, weights, splits and pairs.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use testbed_system::hosts::assert_says;
use testbed_system::nbd::{Attached, Raw, serving};
use testbed_system::{TestCluster, binary, pattern, said, sparse_file, temp_dir, wait_until};

const MIB: usize = 1 << 20;
/// Enough for objects in many placement groups.
const IMAGE_MIB: usize = 64;

fn old() -> PathBuf {
    PathBuf::from(std::env::var_os("OLD_PROGRAMS_0_5").unwrap()).join("drystone")
}

fn old_command(cluster: &TestCluster, line: &str) -> Command {
    let mut command = Command::new(old());
    command.args(line.split(' ')).env("DRYSTONE_CLUSTER", cluster.fleet.cluster_flag());
    command
}

fn by_old(cluster: &TestCluster, line: &str) -> Output {
    old_command(cluster, line).output().unwrap()
}

fn old_service(cluster: &TestCluster) -> (Attached, Raw) {
    let dir = temp_dir();
    let socket = dir.path().join("nbd.sock");
    let child = serving(old_command(cluster, "attach --socket").arg(&socket));
    let disk = Raw::connect(&socket, "i");
    (Attached { dir, socket, child }, disk)
}

/// Reads all of the image, and writes a block into each MiB.
fn compare_and_write(disk: &mut Raw, expected: &mut [u8], seed: u64) {
    for (at, part) in (0..).step_by(MIB).zip(expected.chunks_mut(MIB)) {
        assert!(disk.read(at, MIB as u32).unwrap() == part, "at byte {at}");
        part[..4096].copy_from_slice(&pattern(seed + at, 4096));
        disk.write(at, &part[..4096]).unwrap();
    }
}

#[test]
#[ignore = "needs the program of 0.5.0 in OLD_PROGRAMS_0_5: `make upgrade-test` builds it and runs this"]
fn a_split_waits_for_an_old_client_and_names_it_and_afterwards_it_reads_right() {
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 2 --pgs 2");
    cluster.settle();
    let mut expected = pattern(1, IMAGE_MIB * MIB);
    cluster.import("i", &expected);
    let (mut service, mut disk) = old_service(&cluster);
    compare_and_write(&mut disk, &mut expected, 2);

    let named = format!("(process {}) on", service.child.id());
    cluster.run("pool set p --pgs 32 --no-wait --yes");
    wait_until("the client to be named", || cluster.run("tasks").contains(&named));
    compare_and_write(&mut disk, &mut expected, 3);
    let tasks = cluster.run("tasks");
    println!("{tasks}");
    assert!(tasks.contains(&named) && tasks.contains("with image i"), "{tasks}");
    assert_eq!(cluster.data("pool ls")[0]["pg_count"], 2);

    drop(disk);
    service.end();
    wait_until("the new number", || cluster.data("pool ls")[0]["pg_count"] == 32);
    // Once while the children move, and once afterwards.
    let (mut service, mut disk) = old_service(&cluster);
    compare_and_write(&mut disk, &mut expected, 4);
    wait_until("the split to end", || !cluster.run("tasks").contains("split"));
    assert_eq!(cluster.settle().pgs.total, 32);
    compare_and_write(&mut disk, &mut expected, 5);
    drop(disk);
    service.end();
    assert!(cluster.export("i") == expected && by_old(&cluster, "image export i -").stdout == expected);
    let counted: serde_json::Value =
        serde_json::from_slice(&by_old(&cluster, "image du --json").stdout).unwrap();
    assert_eq!(counted[0]["used_bytes"], expected.len());
}

pub fn install(program: &Path, at: &Path) {
    let _ = std::fs::remove_file(at);
    std::os::unix::fs::symlink(program, at).unwrap();
}

fn blank(dir: &Path, name: &str) -> String {
    sparse_file(&dir.join(name), 96 << 20);
    dir.join(name).display().to_string()
}

#[test]
#[ignore = "needs the program of 0.5.0 in OLD_PROGRAMS_0_5: `make upgrade-test` builds it and runs this"]
fn one_old_node_prevents_classes_racks_weights_splits_and_pairs() {
    let dir = temp_dir();
    let installed = dir.path().join("drystone");
    install(&old(), &installed);
    let mut cluster = TestCluster::prepared_as(installed.clone(), 3, &[]);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(MIB as u64);
    cluster.import("golden", &pattern(1, MIB));
    assert!(by_old(&cluster, "pool create usual").status.success());
    let counts = |cluster: &TestCluster| Vec::from_iter(cluster.settle().pools.iter().map(|pool| pool.pgs));
    let before = counts(&cluster);
    install(&binary(), &installed);
    let disk = cluster.data("disk ls")[0]["disk"].as_str().unwrap().to_owned();
    let [hard, ssd] = ["hard", "ssd"].map(|name| blank(dir.path(), name));
    let pair = format!("disk add {hard} --node 1 --fast {ssd} --fast-size 16M --yes");
    let lines = [
        "node set 1 --rack r --yes",
        &format!("disk set {disk} --weight 2 --yes"),
        "pool create q --copies 1 --class ssd",
        "pool create q --per-domain 2",
        "pool set p --primary-class ssd --yes",
        "pool set p --pgs 16 --yes",
    ];
    for index in 0..3 {
        let why = format!("node {} has version 0.5.0", index + 1);
        lines.iter().for_each(|line| cluster.refuses(line, "old_node", &why));
        for change in [format!("disk set {disk} --class hdd --yes"), format!("disk drain {disk} --yes")] {
            cluster.refuses(&change, "old_node", &why);
        }
        cluster.refuses(&pair, "invalid", "first upgrade");
        assert!(std::fs::read(&ssd).unwrap().iter().all(|byte| *byte == 0));
        cluster.fleet.stop(index).unwrap();
        cluster.start_node(index);
        assert_eq!(counts(&cluster), before, "the larger default splits nothing");
    }
    for line in [lines[0], lines[1], lines[2], lines[4], lines[5], &pair] {
        cluster.run(line);
    }
    assert!(cluster.export("golden") == pattern(1, MIB));
}

#[test]
#[ignore = "needs the program of 0.5.0 in OLD_PROGRAMS_0_5: `make upgrade-test` builds it and runs this"]
fn an_old_node_refuses_a_pair_and_leaves_it_as_it_is() {
    let mut cluster = TestCluster::prepared_as(old(), 1, &[]);
    let [hard, ssd] = ["hard", "ssd"].map(|name| blank(cluster.dir.path(), name));
    let id = cluster.fleet.cluster;
    cluster.run(&format!("disk prepare {hard} --fast {ssd} --fast-size 16M --cluster-id {id}"));
    let contents = || [&hard, &ssd].map(|path| std::fs::read(path).unwrap());
    let before = contents();
    cluster.fleet.nodes[0].disk = hard.clone().into();
    let (code, log) = cluster.fleet.run_expecting_failure(0).unwrap();
    println!("{log}");
    assert_eq!(code, 1);
    assert_says(&log, "feature");
    for line in [
        format!("disk check {hard} --repair"),
        format!("disk prepare {hard} --cluster-id {id}"),
        format!("disk prepare {ssd} --cluster-id {id}"),
    ] {
        let output = by_old(&cluster, &line);
        println!("{}", said(&output));
        assert!(!output.status.success(), "{line}");
    }
    assert!(contents() == before);
}
