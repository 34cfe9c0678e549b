//! Snapshots, clones, labels and the trash, through the commands.

use drystone::OpenMode;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use testbed_system::hosts::assert_says;
use testbed_system::restoring::{lose_metadata, revive, wait_for_catalogues};
use testbed_system::trees::{BLOCK, MIB, becomes, grow_and_fell};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

/// Image `i` holds pattern 2, and `i@s` pattern 1.
fn with_snapshot(nodes: u64) -> TestCluster {
    let cluster = TestCluster::with_image(nodes, MIB as u64);
    cluster.write("i", 0, &pattern(1, MIB));
    cluster.run("snap create i@s");
    cluster.write("i", 0, &pattern(2, MIB));
    cluster
}

#[test]
fn a_random_tree_has_the_contents_and_space_of_its_model_and_leaves_nothing() {
    use_short_leases();
    grow_and_fell(1, 1, 20, 12);
}

#[test]
fn bad_input_is_refused_with_its_reason_and_changes_nothing() {
    let cluster = with_snapshot(1);
    for line in ["image clone i@s c", "snap create i@a", "snap protect i@s"] {
        cluster.run(line);
    }
    let (before, user) = (cluster.records(), format!("process {}", std::process::id()));
    let long = "x".repeat(9000);
    for (line, kind, words) in [
        ("snap create i", "invalid", "IMAGE@SNAPSHOT"),
        ("snap create i@", "invalid", "not a valid name"),
        ("snap create i@a@b", "invalid", "not a valid name"),
        ("snap create i@a/b", "invalid", "not a valid name"),
        (&format!("snap create i@{long}"), "invalid", "255 bytes"),
        ("snap create c@new i@s", "exists", "i@s"),
        ("snap create c@new none@s", "not_found", "none"),
        ("snap create c@one c@two", "invalid", "each once"),
        ("snap rm i@a i@none", "not_found", "drystone snap ls"),
        ("snap rm i@a i@s", "protected", "i@s"),
        ("snap purge i", "protected", "i@s"),
        ("snap schedule i --hourly 50000", "invalid", "fewer than"),
        ("image rm i --dry-run", "protected", "i@s"),
        ("image rm i@a", "invalid", "snapshot"),
        ("trash move i", "protected", "i@s"),
        ("trash rm c", "not_found", "drystone trash ls"),
        ("image clone i@s i", "exists", "exists already"),
        ("image clone i d", "invalid", "IMAGE@SNAPSHOT"),
        ("image clone i@s d@e", "invalid", "not a valid name"),
        ("image clone i@s d --size 4Ki", "invalid", "at least as large"),
        ("image clone i@s d --pool none", "not_found", "drystone pool ls"),
        ("image clone i@s d --label =v", "invalid", "labels"),
        (&format!("image create d -p p -s 1G --label k={long}"), "invalid", "labels"),
        ("image cp c i", "exists", "exists already"),
        (&format!("image mv c {long}"), "invalid", "not a valid name"),
        ("image mv c i", "exists", "exists already"),
        ("image mv c trash/9", "invalid", "not a valid name"),
        ("image resize c --size 4K", "invalid", "cuts data off"),
    ] {
        cluster.refuses(line, kind, words);
    }
    for line in ["snap rollback i@s", "snap rm i@a", "image rm c"] {
        assert_says(&cluster.run(&format!("{line} --dry-run")), "nothing was changed");
    }
    let _open = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    for line in ["snap rollback i@s", "image mv i j", "trash move i"] {
        cluster.refuses(line, "in_use", &user);
    }
    assert_eq!(cluster.records(), before);
    cluster.assert_holds("i", &pattern(2, MIB));
    cluster.run("snap unprotect i@s");
    assert_eq!(cluster.data("snap purge i")["hidden"][0]["clones"], json!(["c"]));
}

#[test]
fn a_scan_of_nested_clones_moves_each_block_once() {
    testbed_system::hosts::isolated(|| {
        const BYTES: usize = 8 * MIB;
        let cluster = TestCluster::with_image(1, BYTES as u64);
        let client = cluster.client();
        let mut expected = pattern(1, BYTES);
        client.open("i", OpenMode::ReadWrite).unwrap().write_at(0, &expected).unwrap();

        for (parent, name, stride) in [("i", "c", 7), ("c", "d", 11)] {
            cluster.run(&format!("snap create {parent}@s"));
            cluster.run(&format!("image clone {parent}@s {name}"));
            let image = client.open(name, OpenMode::ReadWrite).unwrap();
            for (number, block) in expected.chunks_mut(BLOCK).enumerate().step_by(stride) {
                block.fill(if number % 5 == 0 { 0 } else { (number + stride) as u8 });
                image.write_at((number * BLOCK) as u64, block).unwrap();
            }

            let before = support_os::procfs::loopback_bytes().unwrap();
            let mut found = vec![1; BYTES];
            image.read_at(0, &mut found).unwrap();
            let sent = support_os::procfs::loopback_bytes().unwrap() - before;
            assert!(found == expected, "{name}");
            assert!(sent < BYTES as u64 * 12 / 10, "{name}: {sent} bytes");
        }
    });
}

#[test]
fn a_removed_parent_stays_hidden_until_its_clone_in_another_pool_is_flattened() {
    let cluster = with_snapshot(1);
    cluster.run("pool create q --copies 1 --pgs 4");
    assert_eq!(cluster.data("image clone i@s c --pool q --size 2Mi")["pool_name"], "q");
    assert_says(&cluster.run("image rm i"), "i@s stays hidden until its clones are flattened or removed: c");
    assert_eq!(
        cluster.data("image ls")[0]["parent"],
        json!({"image": "i", "image_id": 1, "name": "s", "id": 0, "hidden": true, "unreadable": false})
    );
    cluster.run("trash move c");
    cluster.refuses("pool rm p", "in_use", "trash/2");
    let tree = cluster.run("snap ls");
    for words in ["removed\n└─ i@s", "hidden\n   └─ trash/2", "in the trash, was c"] {
        assert_says(&tree, words);
    }
    assert_eq!(cluster.data("image flatten trash/2 --wait")["ancestors"], 0);
    becomes("the snapshots", &json!([]), || cluster.data("snap ls"));
    cluster.run("pool rm p");
    cluster.run("trash restore c");
    cluster.assert_holds("c", &[pattern(1, MIB), vec![0; MIB]].concat());
}

#[test]
fn copies_are_independent_and_skip_what_was_never_written() {
    let cluster = with_snapshot(1);
    cluster.run("image cp i@s old");
    cluster.run("image cp i new");
    cluster.run("image resize i --size 1P");
    cluster.write("i", 1 << 49, &pattern(3, BLOCK));
    cluster.run("image cp i vast");
    for rest in ["i small", "i small --dry-run", "i@s small --dry-run"] {
        cluster.refuses(&format!("image cp {rest} --size 4K"), "invalid", "at least as large");
    }
    wait_until("the copies' snapshots to go", || cluster.names("snap ls") == ["s"]);
    assert_eq!(cluster.data("snap rollback i@s")["size_bytes"], MIB);
    assert_eq!(cluster.data("image rm i")["hidden"], json!([]));
    cluster.assert_holds("old", &pattern(1, MIB));
    cluster.assert_holds("new", &pattern(2, MIB));
    assert_eq!(cluster.data("image info vast")["space"]["used_bytes"], MIB + BLOCK);
}

#[test]
fn labels_and_snapshots_follow_an_image_through_renaming_and_the_trash() {
    let cluster = with_snapshot(1);
    cluster.run("image create a -p p -s 10Gi --label owner=anna --label tier=gold");
    cluster.run("image clone i@s b --label owner=bo");
    assert_eq!(cluster.names("image ls --label owner"), ["a", "b"]);
    assert_eq!(cluster.names("image ls --label owner=bo --no-users"), ["b"]);
    assert_eq!(cluster.names("image ls --prefix b --label owner"), ["b"]);
    assert!(cluster.names("image ls --prefix a --label owner=bo").is_empty());
    assert_eq!(cluster.names("image ls --prefix a --limit 5"), ["a"]);
    assert_eq!(cluster.data("image label a url=x=y --remove tier"), json!({"owner": "anna", "url": "x=y"}));
    assert_eq!(cluster.names("snap create a@one b@two"), ["one", "two"]);
    for line in ["trash mv a", "image mv b a", "trash mv a --expires 1d", "trash mv i --expires 1s"] {
        cluster.run(line);
    }
    assert!(cluster.names("image ls").is_empty());
    cluster.refuses("trash restore a", "invalid", "trash/2 (a), trash/3 (a)");
    wait_until("the parent to expire", || cluster.names("trash ls") == ["trash/2", "trash/3"]);
    assert_says(&cluster.run("trash purge"), "1 image removed; 1 not expired");
    assert_eq!(cluster.data("trash restore a back")["labels"], json!({"owner": "bo"}));
    cluster.assert_holds("back@two", &pattern(1, MIB));
    cluster.run("trash mv back");
    assert_says(&cluster.run("trash rm back --dry-run"), "its name was back");
    cluster.run("trash rm back");
    wait_until("all records to go", || cluster.records().is_empty());
}

#[test]
fn a_schedule_keeps_its_newest_snapshots() {
    let cluster = with_snapshot(1);
    cluster.run("snap schedule i --every 1s --keep 1");
    cluster.run("snap schedule i --weekly 1");
    assert_eq!(
        cluster.data("snap schedule i"),
        json!([{"period_s": 1, "keep": 1}, {"period_s": 604_800, "keep": 1}])
    );
    let mut seen = std::collections::BTreeSet::new();
    wait_until("the weekly snapshot, and another one to be replaced", || {
        let now = cluster.names("snap ls i");
        seen.extend(now.clone());
        seen.len() > now.len() && now[0] == "s" && now.iter().any(|name| name.starts_with("weekly-"))
    });
    assert_eq!(cluster.data("snap schedule i --off"), json!([]));
}

#[test]
fn a_trim_reaches_the_disk_file_when_the_last_snapshot_goes() {
    const BYTES: usize = 96 * MIB;
    use_short_leases();
    let mut cluster = TestCluster::prepared_with(1, &["--discard", "true"]);
    cluster.start_node(0);
    cluster.run("pool create p --copies 1 --pgs 8");
    cluster.import("i", &pattern(1, BYTES));
    cluster.run("snap create i@s");
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().discard(0, BYTES as u64).unwrap();
    assert_eq!(cluster.data("image info i@s")["snapshot"]["frees_bytes"], BYTES);
    let disks = cluster.fleet.nodes[0].disks.clone();
    let taken = || disks.iter().map(|disk| disk.metadata().unwrap().blocks() as usize * 512).sum::<usize>();
    assert!(taken() >= BYTES);
    cluster.run("snap rm i@s");
    wait_until("the file to shrink", || taken() < BYTES / 2);
    cluster.assert_stored(0);
}

#[test]
fn a_pool_that_is_down_holds_up_neither_info_nor_the_flattening_of_others() {
    use_short_leases();
    let mut cluster = with_snapshot(3);
    cluster.run("pool create q --copies 3 --min-copies 3 --pgs 4");
    cluster.settle();
    cluster.fleet.stop(2).unwrap();
    cluster.run("image cp i@s stuck --pool q --no-wait");
    cluster.run("image cp i@s free");
    assert_says(&cluster.run("tasks"), "0% of 1MiB");
    let info = cluster.data("image info stuck");
    assert_eq!((&info["space"], &info["ancestors"]), (&Value::Null, &json!(1)));
    assert_says(&info["space_error"].to_string(), "not all placement groups serve");

    cluster.start_node(2);
    cluster.run("image flatten stuck --wait");
    cluster.assert_holds("stuck", &pattern(1, MIB));
}

#[test]
fn a_rebuild_brings_layers_back() {
    use_short_leases();
    let mut cluster = with_snapshot(1);
    for line in [
        "snap create i@t",
        "image clone i@s c --label k=v",
        "image clone i@t d",
        "snap create c@a",
        "trash mv d",
    ] {
        cluster.run(line);
    }
    cluster.write("c", 0, &pattern(3, MIB));
    for line in ["snap create c@b", "snap rollback c@a", "image rm i", "image create last -p p -s 1M"] {
        cluster.run(line);
    }
    let listings =
        |cluster: &TestCluster| ["snap ls", "image ls --all --no-users"].map(|line| cluster.data(line));
    let before = listings(&cluster);
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    lose_metadata(&cluster, 0);
    assert_says(&revive(&cluster, 0, &["rebuild"]), "4 snapshots");
    cluster.start_node(0);
    cluster.settle();
    cluster.refuses("snap create c@early", "busy", "meta confirm");
    cluster.run("meta confirm");
    assert_eq!(listings(&cluster), before);
    cluster.run("trash restore d");
    cluster.run("snap create c@late");
    for (spec, seed) in [("c", 1), ("c@a", 1), ("c@b", 3), ("c@late", 1), ("d", 2)] {
        cluster.assert_holds(spec, &pattern(seed, MIB));
    }
    cluster.assert_stored(3 * MIB);
}

#[test]
fn completion_and_man_pages_know_the_commands() {
    let cluster = TestCluster::prepared(1);
    let script = r#"source <("$0" completion bash); COMP_WORDS=(drystone snap ro) COMP_CWORD=2; _drystone drystone ro snap; echo $COMPREPLY"#;
    let output = std::process::Command::new("bash")
        .args(["-c", script])
        .arg(testbed_system::binary())
        .output()
        .unwrap();
    assert_eq!(output.stdout, b"rollback\n");
    cluster.run(&format!("man {}", cluster.dir.path().display()));
    assert_says(
        &std::fs::read_to_string(cluster.dir.path().join("drystone-snap-schedule.1")).unwrap(),
        "hourly",
    );
}
