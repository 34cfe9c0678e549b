//! Metadata from a backup, and from the disks.

use engine_store::{CATALOG_GAP_BYTES, CATALOG_OFFSETS};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use testbed_system::restoring::*;
use testbed_system::{TestCluster, failure, wait_until};

/// Three nodes with a pool of three copies, one of two, and an image in each.
fn filled() -> (TestCluster, Contents) {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "three", "--copies", "3", "--pgs", "8"]);
    cluster.ok(&["pool", "create", "two", "--copies", "2", "--pgs", "8"]);
    cluster.settle();
    let mut contents = Contents::new();
    make(&cluster, &mut contents, "a", "three", 2 << 20);
    make(&cluster, &mut contents, "b", "two", 2 << 20);
    (cluster, contents)
}

fn backup(cluster: &TestCluster, name: &str) -> PathBuf {
    let file = cluster.dir.path().join(name);
    cluster.ok(&["meta", "backup", file.to_str().unwrap()]);
    file
}

/// Everything stops, and no metadata is left but on the disks.
fn lose_everything(cluster: &mut TestCluster) {
    cluster.fleet.stop_all().unwrap();
    (0..cluster.fleet.nodes.len()).for_each(|index| lose_metadata(cluster, index));
}

/// A disk remembers no names, as one that an older version has written.
fn forget_names(cluster: &TestCluster) {
    for path in cluster.fleet.nodes.iter().flat_map(|node| &node.disks) {
        lose_journal(path);
        let disk = OpenOptions::new().write(true).open(path).unwrap();
        CATALOG_OFFSETS.iter().for_each(|at| disk.write_all_at(&vec![0; CATALOG_GAP_BYTES], *at).unwrap());
    }
}

/// After a backup was made: images are made, removed and grown, and copies move.
fn go_on(cluster: &TestCluster, contents: &mut Contents) {
    make(cluster, contents, "c", "two", 2 << 20);
    make(cluster, contents, "gone", "three", 1 << 20);
    cluster.ok(&["image", "resize", "b", "--size", "4MiB"]);
    fill(cluster, contents, "b", 4 << 20);
    cluster.ok(&["image", "rm", "gone"]);
    contents.remove("gone");
    cluster.ok(&["node", "drain", "3", "--partial"]);
    wait_until("the copies of pool two to leave node 3", || {
        let slices = cluster.ok(&["--json", "meta", "get", "/nodes/0000000003"]);
        let ids: Vec<serde_json::Value> = serde_json::from_str(&slices).unwrap();
        let own: Vec<String> = ids[0]["value"]["disks"]
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|disk| disk["slices"].as_array().unwrap())
            .map(|slice| slice["id"].to_string())
            .collect();
        let records = cluster.ok(&["meta", "get", "/pg/0000000002/"]);
        !own.iter().any(|slice| records.contains(slice.as_str()))
    });
    fill(cluster, contents, "c", 2 << 20);
    cluster.ok(&["node", "undrain", "3"]);
    cluster.settle();
}

#[test]
fn an_old_backup_is_completed_by_what_the_disks_know() {
    let (mut cluster, mut contents) = filled();
    let old = backup(&cluster, "old.json");
    go_on(&cluster, &mut contents);
    wait_for_catalogues(&cluster);
    lose_everything(&mut cluster);
    revive(&cluster, 0, &["restore", old.to_str().unwrap()]);
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    compare(&cluster, &contents);
}

#[test]
fn of_two_backups_the_older_one_does_where_disks_know_no_names() {
    let (mut cluster, mut contents) = filled();
    let old = backup(&cluster, "old.json");
    go_on(&cluster, &mut contents);
    let new = backup(&cluster, "new.json");
    for (file, name) in [(old, "recovered"), (new, "c")] {
        lose_everything(&mut cluster);
        forget_names(&cluster);
        revive(&cluster, 0, &["restore", file.to_str().unwrap()]);
        cluster.fleet.start_all().unwrap();
        cluster.settle();
        let images = cluster.ok(&["image", "ls"]);
        let mut names = images.lines().filter_map(|line| line.split_whitespace().next());
        let Some(found) = names.find(|found| found.starts_with(name)).map(str::to_owned) else {
            panic!("no image is called {name}:\n{images}\n{}", cluster.ok(&["meta", "get", "/"]));
        };
        let mut now = contents.clone();
        let third = now.remove("c").unwrap();
        now.insert(found, third);
        compare(&cluster, &now);
    }
}

#[test]
fn a_missing_host_is_waited_for_until_a_person_gives_it_up() {
    let (mut cluster, contents) = filled();
    wait_for_catalogues(&cluster);
    lose_everything(&mut cluster);
    revive(&cluster, 0, &["rebuild"]);
    for index in 0..2 {
        cluster.fleet.spawn(index).unwrap();
    }
    for index in 0..2 {
        cluster.fleet.wait_ready(index).unwrap();
    }
    wait_until("only node 3 to be awaited", || {
        cluster.ok(&["status"]).contains("wait until nodes 3 (host3) have said what their disks hold")
    });
    // No record says yet that it has copies.
    let refused = cluster.fails(&["node", "rm", "3"]);
    assert!(
        refused.contains("may be the last copy") && !cluster.ok(&["status"]).contains("holds nothing"),
        "{refused}"
    );
    assert!(cluster.ok(&["explain", "image", "a"]).contains("NOT SERVING"));
    let refused = cluster.fails(&["meta", "confirm"]);
    assert!(refused.contains("nodes 3 (host3)") && refused.contains("--without-missing"), "{refused}");
    cluster.ok(&["meta", "confirm", "--without-missing"]);
    // Pool two wants both of its copies to serve.
    compare(
        &cluster,
        &contents.iter().filter(|(name, _)| *name == "a").map(|(n, c)| (n.clone(), *c)).collect(),
    );
    // It comes after all, and is filled from the others.
    cluster.fleet.spawn(2).unwrap();
    cluster.fleet.wait_ready(2).unwrap();
    cluster.settle();
    cluster.ok(&["meta", "confirm"]);
    compare(&cluster, &contents);
}

#[test]
fn emptied_disks_are_filled_from_the_others() {
    let (mut cluster, contents) = filled();
    wait_for_catalogues(&cluster);
    lose_everything(&mut cluster);
    cluster.remove_disks(1);
    cluster.fleet.prepare_disk(1).unwrap();
    let nothing = failure(offline(&cluster, 1, &["rebuild"]));
    assert!(nothing.contains("no disk of this node has a copy of it"), "{nothing}");
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    wait_until("only the old disks to be awaited", || {
        cluster.ok(&["status"]).contains("until nodes 2 (host2)")
    });
    cluster.ok(&["meta", "confirm", "--without-missing"]);
    compare(&cluster, &contents);
}

#[test]
fn files_that_are_no_whole_backup_of_this_cluster_are_refused() {
    let other = TestCluster::start(1);
    let theirs = backup(&other, "theirs.json");
    let mut cluster = TestCluster::start(1);
    let own = backup(&cluster, "own.json");
    let restore = |cluster: &TestCluster, file: &PathBuf| {
        failure(offline(cluster, 0, &["restore", file.to_str().unwrap(), "--yes"]))
    };
    assert!(restore(&cluster, &own).contains("in use"), "the node runs");
    cluster.fleet.stop_all().unwrap();
    let before = std::fs::read(cluster.fleet.nodes[0].dir.join("meta")).unwrap();
    assert!(restore(&cluster, &theirs).contains(&format!("it is of cluster {}", other.fleet.cluster)));
    let text = std::fs::read_to_string(&own).unwrap();
    for (part, why) in [(&text[..text.len() / 2], "cut off"), ("", "not a backup")] {
        std::fs::write(&own, part).unwrap();
        let said = restore(&cluster, &own);
        assert!(said.contains(why), "{said}");
    }
    assert!(std::fs::read(cluster.fleet.nodes[0].dir.join("meta")).unwrap() == before);
}

#[test]
fn two_hosts_that_both_start_afresh_are_brought_together_again() {
    let (mut cluster, contents) = filled();
    wait_for_catalogues(&cluster);
    lose_everything(&mut cluster);
    revive(&cluster, 0, &["rebuild"]);
    revive(&cluster, 1, &["rebuild"]);
    for index in 0..2 {
        cluster.fleet.spawn(index).unwrap();
        cluster.fleet.wait_ready(index).unwrap();
    }
    cluster.fleet.stop(1).unwrap();
    revive(&cluster, 1, &["set-aside"]);
    for index in 1..3 {
        cluster.fleet.spawn(index).unwrap();
    }
    for index in 1..3 {
        cluster.fleet.wait_ready(index).unwrap();
    }
    cluster.settle();
    compare(&cluster, &contents);
}

#[test]
fn a_late_host_that_knows_more_is_kept_and_a_second_rebuild_takes_its_state() {
    let (mut cluster, expected) = with_a_host_that_was_down();
    revive(&cluster, 0, &["rebuild"]);
    cluster.start_node(0);
    wait_until("nodes 2 and 3 to be awaited", || {
        run(&cluster, "status").contains("until nodes 2 (host2), 3 (host3) have")
    });
    run(&cluster, "meta confirm --without-missing");
    wait_until("the placement groups to begin", || {
        run(&cluster, "meta get /restored").contains("begin_above")
    });
    (1..3).for_each(|index| cluster.start_node(index));
    let late = "nodes 2 (host2), 3 (host3) came up after the cluster had continued without them";
    wait_until("the late nodes to be named", || run(&cluster, "status").contains(late));
    assert!(cluster.fails(&["meta", "confirm"]).contains(late));

    wait_for_catalogues_of(&cluster, 0..1);
    lose_everything(&mut cluster);
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert_images(&cluster, &expected);
}

#[test]
fn a_restore_on_top_of_an_unfinished_rebuild_still_takes_the_newest_state() {
    let (mut cluster, expected) = with_a_host_that_was_down();
    revive(&cluster, 0, &["rebuild"]);
    cluster.start_node(0);
    let file = backup(&cluster, "stale.json");
    cluster.fleet.stop(0).unwrap();
    revive(&cluster, 0, &["restore", file.to_str().unwrap()]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert!(run(&cluster, "status").contains("image removed is damaged"));
    run(&cluster, "image rm removed");
    assert_images(&cluster, &expected);
}
