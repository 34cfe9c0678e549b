//! Two drives forget their last writes at a power cut, and the third host boots late.

use super::damage::{assert_has, await_health, read_block};
use serde_json::{Value, json};
use testbed_system::put_back::{Part, back_up, cut_power, put_back};
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, pattern, wait_until};
use wire::OBJECT_BYTES;

/// More than can be in flight while one client writes at depth 1.
const REWRITES: usize = 4;

fn await_object_in(cluster: &TestCluster, kind: &str, offset: usize) {
    becomes(kind, &json!([{"offset": offset, "length": OBJECT_BYTES}]), || {
        let status = cluster.data("status");
        let problem =
            status["image_problems"].as_array().unwrap().iter().find(|problem| problem["kind"] == kind);
        problem.map_or(Value::Null, |problem| problem["ranges"].clone())
    });
}

#[test]
fn forgotten_writes_come_back_or_wait_for_a_decision_and_are_reported_through_a_restart() {
    let mut cluster = TestCluster::with_image(3, 2 * MIB as u64);
    let [old, forgotten, since] = [1, 2, 3].map(|seed| pattern(seed, BLOCK));
    cluster.write("i", 0, &old);
    cluster.write("i", MIB, &old);

    let backups = [0, 1].map(|node| back_up(&cluster, node, Part::Disk));
    for offset in [0, MIB].repeat(REWRITES) {
        cluster.write("i", offset, &forgotten);
    }
    cut_power(&mut cluster);
    for backup in &backups {
        put_back(&cluster, backup);
    }

    cluster.fleet.spawn(0).unwrap();
    cluster.fleet.spawn(1).unwrap();
    wait_until("the image to be served", || {
        cluster.command(&["image", "export", "i", "-"]).output().unwrap().status.success()
    });
    assert!(read_block(&cluster, "i", 0) == Ok(old));
    cluster.write("i", MIB, &since);

    cluster.start_node(2);
    await_object_in(&cluster, "writes_restored", 0);
    await_object_in(&cluster, "writes_in_conflict", MIB);
    assert!(read_block(&cluster, "i", 0) == Ok(forgotten.clone()));

    assert_has(&cluster.run("pg resolve --dry-run"), "--keep late");
    cut_power(&mut cluster);
    cluster.fleet.start_all().unwrap();
    assert!(read_block(&cluster, "i", MIB) == Ok(since));
    await_object_in(&cluster, "writes_restored", 0);
    await_object_in(&cluster, "writes_in_conflict", MIB);

    cluster.run("pg resolve --keep late --yes");
    await_health(&cluster, "ok");
    assert!(read_block(&cluster, "i", MIB) == Ok(forgotten));
    wait_until("the records to go", || cluster.admin().range(placement::late::LATE).unwrap().is_empty());
}
