//! Backups and exports that meet lost blocks.

use crate::recovery::damage::read_block;
use drystone::IoError;
use serde_json::{Value, json};
use testbed_system::damage::{await_problems, spoil};
use testbed_system::sending::{Pair, script, snapshots, words};
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern, said, use_short_leases};

fn ranges(all: &[(usize, usize)]) -> Value {
    all.iter().map(|(offset, length)| json!({ "offset": offset, "length": length })).collect()
}

#[track_caller]
fn assert_newest_is_whole(pair: &Pair) {
    let newest = snapshots(&pair.there, "i").pop().unwrap();
    assert!(pair.there.export(&format!("i@{newest}")) == pair.here.export("i"));
}

#[test]
fn a_send_repairs_what_the_target_knows_to_be_lost_and_what_verify_finds() {
    use_short_leases();
    let mut pair = Pair::new(2 * MIB as u64);
    let data = pattern(9, 2 * MIB);
    pair.here.write("i", 0, &data);
    pair.heal("");

    spoil(&pair.there, &data[MIB..]);
    assert_eq!(read_block(&pair.there, "i", MIB), Err(IoError::Corrupt));
    await_problems(&pair.there, &[("lost_blocks", "i")]);
    assert_eq!(pair.run("--keep 2").unwrap()["repaired"], ranges(&[(MIB, BLOCK)]));
    assert_newest_is_whole(&pair);
    assert_eq!(snapshots(&pair.there, "i").len(), 2);
    assert_eq!(pair.heal("--keep 2")["repaired"], json!([]));
    await_problems(&pair.there, &[]);

    // Nobody has read this block, and the target has the snapshot already.
    let send = format!("image send i@named --to {}", pair.there.fleet.cluster_flag());
    script(&pair.here, &format!("snap create i@named; {send}"));
    let backups = snapshots(&pair.there, "i");
    spoil(&pair.there, &data[BLOCK..]);
    assert_eq!(pair.here.data(&format!("{send} --verify"))["repaired"], ranges(&[(BLOCK, BLOCK)]));
    assert_eq!(snapshots(&pair.there, "i"), backups);
    assert_newest_is_whole(&pair);
}

#[test]
fn the_last_whole_backup_stays_although_no_scrub_has_found_the_damage_in_later_ones() {
    use_short_leases();
    let mut pair = Pair::new(MIB as u64);
    pair.work(0, MIB as u64);
    pair.heal("");
    let whole = pair.here.export("i");
    let first = snapshots(&pair.there, "i").remove(0);

    let blocks = pattern(9, 2 * BLOCK);
    pair.here.write("i", 0, &blocks);
    pair.heal("");
    spoil(&pair.there, &blocks);
    spoil(&pair.there, &blocks[BLOCK..]);
    spoil(&pair.here, &blocks);
    for _ in 0..2 {
        assert_eq!(pair.run("--keep 1").unwrap_err()["kind"], "failed");
        assert!(pair.there.export(&format!("i@{first}")) == whole);
    }

    pair.work(0, BLOCK as u64);
    assert_eq!(pair.heal("--keep 1")["repaired"], ranges(&[(BLOCK, BLOCK)]));
    assert_eq!(snapshots(&pair.there, "i").len(), 1);
}

#[test]
fn the_copy_of_a_clone_does_not_inherit_a_block_that_its_parents_copy_has_lost() {
    use_short_leases();
    let mut pair = Pair::new(MIB as u64);
    let data = pattern(9, MIB);
    pair.here.write("i", 0, &data);
    let send_parent = format!("image send gold@v1 --to {}", pair.there.fleet.cluster_flag());
    script(
        &pair.here,
        &format!("image rename i gold; snap create gold@v1; image clone gold@v1 i; {send_parent}"),
    );

    spoil(&pair.there, &data[BLOCK..]);
    assert_eq!(read_block(&pair.there, "gold", BLOCK), Err(IoError::Corrupt));
    await_problems(&pair.there, &[("lost_blocks", "gold")]);
    let report = pair.heal("");
    assert_eq!(report["transfers"][0]["base"], "gold@v1");
    assert_eq!(report["repaired"], ranges(&[(BLOCK, BLOCK)]));
}

#[test]
fn a_restore_replaces_lost_blocks_and_builds_on_nothing_after_an_accepted_loss() {
    use_short_leases();
    let mut pair = Pair::new(MIB as u64);
    let data = pattern(9, MIB);
    pair.here.write("i", 0, &data);
    pair.heal("");
    let backup = snapshots(&pair.there, "i").remove(0);
    let restore = format!("image send i@{backup} --restore --to {}", pair.here.fleet.cluster_flag());

    spoil(&pair.here, &data[BLOCK..]);
    assert_eq!(read_block(&pair.here, "i", BLOCK), Err(IoError::Corrupt));
    await_problems(&pair.here, &[("lost_blocks", "i")]);
    assert_eq!(pair.there.data(&restore)["repaired"], ranges(&[(BLOCK, BLOCK)]));
    assert!(pair.here.export("i") == data);

    pair.here.run(&format!("meta put {} 1", meta::txn::disks::LOSSES));
    assert_eq!(pair.there.data(&restore)["transfers"][0]["data_bytes"], MIB);
    assert!(pair.here.export("i") == data);
}

#[test]
fn an_export_skips_exactly_the_lost_blocks_and_lists_them() {
    use_short_leases();
    let cluster = &TestCluster::with_image(1, 3 * MIB as u64);
    let mut data = pattern(1, 3 * MIB);
    cluster.write("i", 0, &data);
    script(cluster, "snap create i@s; image clone i@s c; snap create i@t");
    let lost = [(0, BLOCK), (2 * BLOCK, BLOCK), (MIB - BLOCK, 2 * BLOCK), (3 * MIB - BLOCK, BLOCK)];
    for at in lost.iter().flat_map(|(offset, length)| (*offset..offset + length).step_by(BLOCK)) {
        spoil(cluster, &data[at..]);
        data[at..at + BLOCK].fill(0);
    }

    let file = cluster.dir.path().join("saved").display().to_string();
    cluster.refuses(&format!("image export i {file}"), "failed", "--skip-lost");
    assert_eq!(cluster.data(&format!("image export i {file} --skip-lost"))["lost"], ranges(&lost));
    assert!(std::fs::read(&file).unwrap() == data);

    let piped = cluster.command(&words("--json image export c - --skip-lost --depth 1")).output().unwrap();
    let reply: Value = said(&piped).lines().last().unwrap().parse().unwrap();
    assert_eq!(reply["lost"], ranges(&lost));
    assert!(piped.status.success() && piped.stdout == data);

    // What a stream has saved does not pass for the snapshot.
    assert_eq!(
        cluster.data(&format!("image export i@s {file} --stream --skip-lost --overwrite"))["lost"],
        ranges(&lost)
    );
    script(
        cluster,
        &format!("image import {file} saved --pool p; image export i@t {file} --since s --overwrite"),
    );
    assert!(cluster.export("saved") == data);
    cluster.refuses(&format!("image import {file} saved"), "invalid", "another chain");
}
