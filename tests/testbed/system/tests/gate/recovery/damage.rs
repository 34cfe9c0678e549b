//! Damage and stopped work stay in `status` until they are over.

use drystone::{IoError, OpenMode};
use serde_json::json;
use std::io::Write;
use std::process::Stdio;
use testbed_system::damage::places_of;
pub use testbed_system::damage::{await_problems, flip, problems_of_images};
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

pub fn read_block(cluster: &TestCluster, spec: &str, at: usize) -> Result<Vec<u8>, IoError> {
    let (client, mut block) = (cluster.client(), vec![0; BLOCK]);
    match client.open(spec, OpenMode::ReadOnly).unwrap().read_at(at as u64, &mut block) {
        Ok(()) => Ok(block),
        Err(error) if error.to_string().contains(&IoError::Corrupt.to_string()) => Err(IoError::Corrupt),
        Err(error) => panic!("{spec}: {error}"),
    }
}

pub fn await_health(cluster: &TestCluster, health: &str) {
    becomes("the health", &json!(health), || cluster.data("status")["health"].take());
}

pub fn assert_has(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in {text}");
}

fn await_metric(cluster: &TestCluster, node: usize, sample: &str) {
    wait_until(sample, || cluster.metrics(node).contains(sample));
}

#[test]
fn a_block_that_a_read_found_lost_is_named_with_its_readers_until_the_last_is_gone() {
    use_short_leases();
    let (mut cluster, data) = (TestCluster::with_image(1, 2 * MIB as u64), pattern(1, 2 * MIB));
    cluster.write("i", 0, &data);
    cluster.run("snap create i@s");
    cluster.run("image clone i@s c");
    // After a kill, a bad block in the last write would be taken for a write that was torn.
    cluster.fleet.stop(0).unwrap();
    flip(&cluster.fleet.nodes[0], &data[MIB..]);
    cluster.start_node(0);
    assert_eq!(read_block(&cluster, "i@s", MIB), Err(IoError::Corrupt));
    await_problems(&cluster, &[("lost_blocks", "i")]);

    cluster.fleet.kill(0).unwrap();
    cluster.start_node(0);
    cluster.settle();
    let status = cluster.run("status");
    for words in ["health ERROR", "at byte 1048576", "in the image", "i@s", "clone c", "+unfound"] {
        assert_has(&status, words);
    }
    assert_has(&cluster.metrics(0), r#"drystone_problem{kind="lost_blocks",severity="error",subject="i"} 1"#);
    assert_has(&cluster.run("explain image c"), "no copy is good");
    assert_has(&cluster.run("explain pg"), "`drystone image clone i@s NEW`");

    cluster.write("i", MIB, &pattern(2, BLOCK));
    wait_until("the image to be whole", || !cluster.run("status").contains("of the image again"));
    let left = await_problems(&cluster, &[("lost_blocks", "i")]);
    assert_eq!(json!([left[0]["snapshots"], left[0]["clones"]]), json!([["s"], ["c"]]));
    cluster.run("image rm c");
    cluster.run("snap rm i@s");
    await_health(&cluster, "ok");
    wait_until("the record to go", || cluster.admin().range(placement::trouble::LOST).unwrap().is_empty());
    await_metric(&cluster, 0, r#"drystone_problems{kind="lost_blocks"} 0"#);
}

#[test]
fn blocks_that_a_scrub_found_lost_outlast_their_primary_and_go_one_by_one() {
    use_short_leases();
    let (mut cluster, data) = (TestCluster::with_image(3, MIB as u64), pattern(1, MIB));
    cluster.write("i", 0, &data);
    cluster.import("j", &pattern(2, MIB));
    for node in &cluster.fleet.nodes {
        [&data[..], &data[BLOCK..], &data[MIB / 2..], &pattern(2, BLOCK)]
            .iter()
            .for_each(|block| flip(node, block));
    }
    cluster.run("pg scrub --pool p --deep");
    let await_count = |cluster: &TestCluster, count: usize| {
        wait_until("the count", || cluster.run("status").contains(&format!("image i has {count} block")));
    };
    await_count(&cluster, 3);
    assert_has(&cluster.run("status"), "at byte 0 to 8191, 524288");
    let ranges = json!([{"offset": 0, "length": 2 * BLOCK}, {"offset": MIB / 2, "length": BLOCK}]);
    assert_eq!(problems_of_images(&cluster)[0]["ranges"], ranges);
    await_problems(&cluster, &[("lost_blocks", "i"), ("lost_blocks", "j")]);

    // Each node hands its primaries over once.
    for node in 0..3 {
        cluster.fleet.stop(node).unwrap();
        cluster.start_node(node);
        cluster.settle();
    }
    assert_has(&cluster.run("status"), "image i has 3 blocks");
    cluster.write("i", 0, &pattern(3, BLOCK));
    await_count(&cluster, 2);
    cluster.run("image rm j");

    // A block that reads again, as after a cable was replaced, is not lost.
    cluster.fleet.stop_all().unwrap();
    testbed_system::damage::flip_back(&cluster, &data[MIB / 2..]);
    cluster.fleet.start_all().unwrap();
    await_count(&cluster, 1);
    cluster.write("i", BLOCK, &pattern(4, BLOCK));
    await_health(&cluster, "ok");
}

#[test]
fn the_cluster_finishes_a_shrink_that_was_cut_off_at_the_cost_of_what_is_stored() {
    // Object by object, this range would take hours.
    const SIZE: usize = 1 << 50;
    const END: usize = MIB + BLOCK;
    let cluster = TestCluster::with_image(1, SIZE as u64);
    let (inherited, own) = ([MIB, END, 1 << 40], [END + BLOCK, 1 << 33, SIZE - BLOCK]);
    inherited.iter().for_each(|at| cluster.write("i", *at, &pattern(1, BLOCK)));
    cluster.run("snap create i@s");
    cluster.run("image clone i@s c");
    own.iter().for_each(|at| cluster.write("c", *at, &pattern(2, BLOCK)));
    // All that a command has done when it is killed.
    cluster.begin_shrink("c", END as u64);
    cluster.run("snap schedule c --every 1h --keep 2");
    wait_until("a scheduled snapshot", || cluster.data("image info c --no-space")["snapshot_count"] == 1);

    cluster.run(&format!("image resize c --size {SIZE}"));
    cluster.run(&format!("image resize i --size {END} --shrink"));
    cluster.run(&format!("image resize i --size {SIZE}"));
    for (image, at) in inherited.iter().chain(&own).flat_map(|at| [("i", *at), ("c", *at)]) {
        let wanted = if at < END { pattern(1, BLOCK) } else { vec![0; BLOCK] };
        assert!(read_block(&cluster, image, at) == Ok(wanted), "{image} at {at}");
    }
    assert!(read_block(&cluster, "i@s", 1 << 40) == Ok(pattern(1, BLOCK)));
}

#[test]
fn an_import_that_was_cut_off_and_the_schedule_that_it_stops_are_named_through_a_restart() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, MIB as u64);
    let import = |name: &str| {
        let mut child = cluster
            .command(&["image", "import", "-", name, "--pool", "p"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.as_mut().unwrap().write_all(&pattern(1, 2 * MIB)).unwrap();
        wait_until("the import to begin", || cluster.admin().image(name).is_ok());
        child
    };
    let (mut slow, mut cut) = (import("slow"), import("cut"));
    cut.kill().unwrap();
    cut.wait().unwrap();
    await_problems(&cluster, &[("import_stalled", "cut")]);
    assert_has(&cluster.run("tasks"), "it was cut off: repeat it with --again");
    drop(slow.stdin.take());
    assert!(slow.wait().unwrap().success());

    // The image is made older, so that two periods have passed.
    let image = placement::Image { created_ms: 1, ..cluster.admin().image("cut").unwrap() };
    let (key, value) = (placement::key::image(image.id), serde_json::to_string(&image).unwrap());
    cluster.admin().txn(Vec::new(), vec![wire::control::Write::Put { key, value, lease: None }]).unwrap();
    cluster.run("snap schedule cut --hourly 2");
    cluster.fleet.stop(0).unwrap();
    cluster.start_node(0);
    await_problems(&cluster, &[("schedule_overdue", "cut"), ("import_stalled", "cut")]);
    await_health(&cluster, "warning");
    await_metric(&cluster, 0, r#"drystone_problems{kind="schedule_overdue"} 1"#);
    cluster.run("image rm cut");
    await_health(&cluster, "ok");
    wait_until("the record to go", || cluster.admin().range(placement::trouble::STALLED).unwrap().is_empty());
}

#[test]
fn a_host_that_may_have_a_lost_block_is_not_given_up_unasked_and_brings_it_back() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.run("pool create p --copies 3 --pgs 1");
    cluster.settle();
    let mut data = pattern(1, MIB);
    cluster.import("i", &data);
    cluster.fleet.stop(2).unwrap();
    data[BLOCK..2 * BLOCK].fill(7);
    cluster.write("i", BLOCK, &[7; BLOCK]);
    cluster.fleet.nodes[..2].iter().for_each(|node| flip(node, &data));

    assert_eq!(read_block(&cluster, "i", 0), Err(IoError::Corrupt));
    await_problems(&cluster, &[("lost_blocks", "i")]);
    assert_has(&cluster.run("status"), "first bring back");
    let disk = places_of(&cluster.fleet.nodes[2], &data)[0].disk.display().to_string();
    assert_has(&cluster.fails(&["disk", "retire", &disk]), "--accept-data-loss");

    cluster.start_node(2);
    await_problems(&cluster, &[]);
    cluster.assert_holds("i", &data);
}
