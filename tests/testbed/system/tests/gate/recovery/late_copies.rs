//! Two drives forget their last writes at a power cut, and the third host boots late.

use super::damage::{assert_has, await_health, read_block};
use node::metadata_backup::read_disk;
use placement::files::DATA_AT;
use placement::key;
use placement::late::{LATE, late_key};
use placement::losses::{VOLUME_LOSSES, VolumeLosses};
use serde_json::{Value, json};
use testbed_system::put_back::{Part, back_up, cut_power, put_back};
use testbed_system::restoring::{confirm, lose_metadata, revive};
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, pattern, use_one_disk, use_short_leases, wait_until};
use wire::control::Write;
use wire::{OBJECT_BYTES, PgId};

/// More than can be in flight while one client writes at depth 1.
const REWRITES: usize = 4;

fn await_object_in(cluster: &TestCluster, kind: &str, offset: usize) {
    becomes(kind, &json!([{"offset": offset, "length": OBJECT_BYTES}]), || {
        let status = cluster.data("status");
        let problem =
            status["problem_list"].as_array().unwrap().iter().find(|problem| problem["kind"] == kind);
        problem.map_or(Value::Null, |problem| problem["ranges"].clone())
    });
}

/// A cluster whose image `i` has `old` at the offsets 0 and `MIB`. Only the third node, which has not started yet, has `forgotten` there.
fn with_a_late_copy(old: &[u8], forgotten: &[u8]) -> TestCluster {
    use_short_leases();
    use_one_disk("a node forgets its writes when one file is put back");
    let mut cluster = TestCluster::with_image(3, 2 * MIB as u64);
    cluster.write("i", 0, old);
    cluster.write("i", MIB, old);

    let backups = [0, 1].map(|node| back_up(&cluster, node, Part::Disk));
    for offset in [0, MIB].repeat(REWRITES) {
        cluster.write("i", offset, forgotten);
    }
    cut_power(&mut cluster);
    for backup in &backups {
        put_back(&cluster, backup);
    }

    cluster.fleet.spawn(0).unwrap();
    cluster.fleet.spawn(1).unwrap();
    wait_until("the metadata to be served", || {
        cluster.command(&["image", "ls"]).output().unwrap().status.success()
    });
    assert!(read_block(&cluster, "i", 0).unwrap() == old);
    cluster
}

#[test]
fn the_late_state_changes_a_snapshot_and_leaves_the_writes_since_that_snapshot() {
    let [old, forgotten, since] = [1, 2, 3].map(|seed| pattern(seed, BLOCK));
    let mut cluster = with_a_late_copy(&old, &forgotten);
    cluster.run("snap create i@between");
    cluster.write("i", MIB, &since);

    cluster.start_node(2);
    wait_until("the conflict to be named", || cluster.run("tasks").contains("pg resolve"));
    cluster.run("pg resolve --keep late --yes");
    await_health(&cluster, "ok");

    assert!(read_block(&cluster, "i@between", MIB).unwrap() == forgotten);
    assert!(read_block(&cluster, "i", 0).unwrap() == forgotten);
    assert!(read_block(&cluster, "i", MIB).unwrap() == since);
}

#[test]
fn forgotten_writes_come_back_or_wait_for_a_decision_and_are_reported_through_a_restart_and_a_restore() {
    let [old, forgotten, since] = [1, 2, 3].map(|seed| pattern(seed, BLOCK));
    let mut cluster = with_a_late_copy(&old, &forgotten);
    cluster.write("i", MIB, &since);

    let older_metadata = cluster.dir.path().join("meta.json");
    let older_metadata = older_metadata.to_str().unwrap();
    cluster.ok(&["meta", "backup", older_metadata]);

    cluster.start_node(2);
    await_object_in(&cluster, "writes_restored", 0);
    await_object_in(&cluster, "writes_in_conflict", MIB);
    assert!(read_block(&cluster, "i", 0) == Ok(forgotten.clone()));

    for command in ["explain pg", "tasks"] {
        wait_until("the conflict to be named", || cluster.run(command).contains("pg resolve"));
    }
    assert_has(&cluster.run("pg resolve --dry-run"), "--keep late");
    assert_has(&cluster.data("pg resolve --keep late --dry-run").to_string(), "snapshots");
    assert_has(&cluster.fails(&["pool", "set", "p", "--copies", "2", "--yes"]), "pg resolve");

    cut_power(&mut cluster);
    cluster.fleet.start_all().unwrap();
    assert!(read_block(&cluster, "i", MIB) == Ok(since.clone()));
    await_object_in(&cluster, "writes_restored", 0);
    await_object_in(&cluster, "writes_in_conflict", MIB);

    wait_until("a catalogue to have the findings", || {
        let catalogue = read_disk(cluster.only_disk(0)).unwrap();
        catalogue.is_some_and(|catalogue| catalogue.below(LATE).any(|(_, copies)| copies.contains("index")))
    });
    cut_power(&mut cluster);
    for node in 0..3 {
        lose_metadata(&cluster, node);
    }
    revive(&cluster, 0, &["restore", older_metadata]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert!(read_block(&cluster, "i", MIB) == Ok(since));
    await_object_in(&cluster, "writes_in_conflict", MIB);

    cluster.run("pg resolve --keep late --yes");
    await_health(&cluster, "ok");
    assert!(read_block(&cluster, "i", MIB) == Ok(forgotten));
    wait_until("the records to go", || cluster.admin().range(LATE).unwrap().is_empty());
}

#[test]
fn a_volume_must_be_stopped_for_the_late_state_and_learns_of_data_that_is_given_up() {
    let cluster = TestCluster::start(1);
    cluster.run("pool create p --copies 1 --pgs 1");
    cluster.settle();
    cluster.run("fs create home --pool p");
    cluster.run("fs create other --pool p");

    // A primary that finds epochs skipped takes over the findings on record.
    let mut admin = cluster.admin();
    let home = admin.images().unwrap().into_iter().find(|image| image.name == "fs/home").unwrap();
    let pg = PgId { pool: home.pool, index: 0 };
    let mut record: Value = admin.value(&key::pg(pg)).unwrap().unwrap();
    record["epoch"] = json!(1000);
    let object = json!({"image": home.id, "layer": 0, "index": DATA_AT / OBJECT_BYTES as u64});
    let changes = [(late_key(pg), json!({"1": {"kept": {"objects": [object]}}})), (key::pg(pg), record)];
    let writes = changes.map(|(key, value)| Write::Put { key, value: value.to_string(), lease: None });
    admin.txn(Vec::new(), writes.into()).unwrap();

    let keep_late = ["pg", "resolve", "--keep", "late", "--yes"];
    assert_has(&cluster.fails(&keep_late), "drystone fs stop home");
    cluster.run("fs stop home");
    assert_has(&cluster.fails(&keep_late), "bring it back first");

    cluster.run("pg resolve --keep current --yes");
    let losses: VolumeLosses = admin.value(VOLUME_LOSSES).unwrap().unwrap();
    assert!(losses.verdicts.keys().eq([&home.id]));
    assert_eq!(losses.accepted[0].loss.data_of, [home.id].into());
}
