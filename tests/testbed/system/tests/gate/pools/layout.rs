//! Racks, classes, weights and numbers of PGs, as an administrator types and sees them.

use serde_json::{Value, json};
use std::collections::BTreeSet;
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::restoring::{confirm, lose_metadata, revive, wait_for_catalogues};
use testbed_system::{TestCluster, pattern, use_one_disk, use_short_leases, wait_until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(cluster: &TestCluster, line: &str) -> Value {
    serde_json::from_str(&cluster.ok(&words(&format!("{line} --json")))).unwrap()
}

/// All that the commands of this file write.
fn records(cluster: &TestCluster) -> Vec<Value> {
    let all = ["/layout/", "/pools/", "/drain/"].map(|prefix| cluster.admin().range(prefix).unwrap());
    all.iter().flatten().map(|item| json!([item.key, item.value])).collect()
}

#[track_caller]
fn refuses(cluster: &TestCluster, cases: &[(&str, &str)]) {
    let before = records(cluster);
    for (line, why) in cases {
        assert_says(&cluster.fails(&words(line)), why);
        assert_eq!(records(cluster), before, "{line}");
    }
}

/// Each row's value of a key.
fn column(cluster: &TestCluster, line: &str, key: &str) -> Vec<Value> {
    run(cluster, line).as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

/// The disks that a pool lies on, or is moved from or to.
fn disks_under(cluster: &TestCluster, pool: &str) -> BTreeSet<String> {
    let state = admin_cluster::state::ClusterState::read(&mut cluster.admin()).unwrap();
    let (all, pool) =
        (state.view.topology(), state.view.pools().values().find(|own| own.name == pool).unwrap());
    let slices = state.view.pgs_of_pool(pool.id).flat_map(|(_, entry)| entry.record.slices());
    slices.map(|slice| all.spot(slice).unwrap().disk.to_string()).collect()
}

#[test]
fn racks_are_labelled_spread_over_maintained_and_named_when_they_die() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    run(&cluster, "node set 1 --rack null --room east");
    run(&cluster, "node set host2 --rack 04e278988710 --room east");
    let long = format!("node set 3 --rack {}", "x".repeat(64));
    refuses(
        &cluster,
        &[
            ("pool create p --failure-domain rack", "has 2 in 2 racks"),
            ("pool create p --per-domain 3", "must be from 1 to 2"),
            ("node set 3 --rack null --room west", "rack null would stand in two rooms"),
            ("node set 3 --rack a/b", "not a valid label"),
            ("node set 3 --rack a\tb", "not a valid label"),
            ("node set 3 --rack a\u{1b}b", "not a valid label"),
            (&long, "not a valid label"),
            ("node set 3 9 --rack r", "no node \"9\""),
            ("node drain --rack r", "there is 04e278988710, null"),
        ],
    );
    for changed in [true, false] {
        assert_eq!(run(&cluster, "node set 3 4 --rack r3 --room west --yes")["changed"], changed);
    }
    let racks: Vec<Value> =
        column(&cluster, "node ls", "location").iter().map(|own| own["rack"].clone()).collect();
    assert_eq!(racks, ["null", "04e278988710", "r3", "r3"]);
    assert_eq!(run(&cluster, "node tree")[0]["children"][1]["name"], "null");
    assert_says(&cluster.ok(&["node", "tree"]), "\n  rack 04e278988710 ");
    assert_says(&cluster.ok(&["log"]), "changed node 1 (host host1, rack null, room east)");

    let pool = run(&cluster, "pool create p --failure-domain rack --pgs 8 --yes");
    assert_eq!([&pool["failure_domain"], &pool["domain"]], ["host", "rack"]);
    cluster.settle();
    let data = pattern(1, 1 << 20);
    cluster.import("i", &data);
    assert_says(
        &cluster.ok(&words("explain pool p")),
        "1 rack may fail with I/O continuing, and 2 without loss",
    );
    refuses(
        &cluster,
        &[
            ("node set 1 --no-rack", "pool p would be left without room"),
            ("node set 1 --rack 04e278988710", "pool p would be left without room"),
            ("node drain --room east", "pool p would stop"),
        ],
    );
    assert_eq!(run(&cluster, "node drain --rack r3 --downtime 1h --wait 60")["changed"], true);
    assert_eq!(column(&cluster, "node ls", "primaries")[2..], [0, 0]);
    assert_eq!(run(&cluster, "node drain --rack r3")["changed"], false);
    refuses(&cluster, &[("node drain --rack null", "pool p would stop")]);
    for changed in [true, false] {
        assert_eq!(run(&cluster, "node undrain --rack r3")["changed"], changed);
    }

    let pool = run(&cluster, "pool set p --failure-domain room --per-domain 2");
    assert_eq!(
        [&pool["domain"], &pool["per_domain"], &pool["min_copies"]],
        [&json!("room"), &json!(2), &json!(2)]
    );
    run(&cluster, "pool set p --failure-domain rack");
    wait_until("a copy in each rack", || cluster.ok(&words("explain pool")).contains("1 rack may fail"));
    cluster.settle();
    (2..4).for_each(|index| cluster.fleet.kill(index).unwrap());
    wait_until("the rack to be named", || {
        cluster.ok(&["status"]).contains("room west is down, with nodes 3, 4")
    });
    assert_says(&cluster.ok(&words("explain pool")), "What to do:");
    wait_until("its metric", || cluster.metrics(0).contains("drystone_domains_down{level=\"room\"} 1"));
    assert!(cluster.export("i") == data);
}

#[test]
fn pools_follow_classes_and_weights_and_a_disk_is_drained() {
    use_one_disk("it adds a second disk to each node, and its capacities are those of such disks");
    let mut cluster = TestCluster::prepared(3);
    for index in 0..3 {
        let path = cluster.fleet.nodes[index].dir.join("second");
        cluster.fleet.add_disk(index, path).unwrap();
    }
    cluster.fleet.start_all().unwrap();
    wait_until("the disks' classes", || column(&cluster, "disk ls", "class") == ["ssd"; 6]);
    let disks: Vec<String> =
        column(&cluster, "disk ls", "disk").iter().map(|id| id.as_str().unwrap().into()).collect();
    let [fast, slow] = [0, 1].map(|first| BTreeSet::from_iter(disks.iter().skip(first).step_by(2).cloned()));
    let (all, one) = (disks.join(" "), &disks[1]);

    // The kernel has taken all SSDs for hard disks, and a pool lies on them.
    run(&cluster, &format!("disk set {all} --class hdd"));
    let pool = run(&cluster, "pool create wide --ec 4+2 --per-domain 2 --pgs 4");
    assert_eq!(
        [&pool["failure_domain"], &pool["domain"], &pool["min_copies"]],
        [&json!("disk"), &json!("host"), &json!(4)]
    );
    cluster.settle();
    assert_says(
        &cluster.ok(&words("explain pool")),
        "1 host may fail with I/O continuing, and 1 without loss",
    );
    refuses(
        &cluster,
        &[
            (&format!("disk set {one} --class ssd"), "naming all of its disks"),
            (&format!("disk drain {one}"), "pool wide would be left without room"),
            (&format!("disk set {one} --weight 0"), "drystone disk drain"),
            (&format!("disk set {one} --weight -1"), "is not a weight"),
            (&format!("disk set {one} --weight NaN"), "is not a weight"),
            (&format!("disk set {one} --weight 1e300"), "is not a weight"),
            (&format!("disk set {one} --class="), "not a valid class"),
            (&format!("disk set {one} --class any"), "cannot be the class"),
            ("pool create p --class tape", "the classes are: hdd"),
        ],
    );
    assert_says(&cluster.ok(&words(&format!("disk set {all} --class ssd --dry-run"))), "no data moves");
    run(&cluster, &format!("disk set {all} --class ssd"));
    assert_eq!(column(&cluster, "pool ls", "classes"), [json!(["ssd"])]);
    run(&cluster, "pool rm wide");

    run(&cluster, &format!("disk set {} --class hdd", Vec::from_iter(slow.clone()).join(" ")));
    assert_eq!(run(&cluster, "pool create p --pgs 16")["classes"], json!(["ssd"]));
    wait_until("the pool", || disks_under(&cluster, "p") == fast);
    let status = cluster.settle();
    assert_says(&status.notes.join("\n"), "no pool uses the disks of the class hdd");
    assert_says(&cluster.metrics(0), "drystone_slice_class{class=\"hdd\",paired=\"false\"");
    let data = pattern(2, 1 << 20);
    cluster.import("i", &data);
    let capacity = || column(&cluster, "pool ls", "capacity_bytes").pop().unwrap().as_u64().unwrap() >> 20;
    assert!((800..1024).contains(&capacity()), "{} MiB", capacity());

    assert_eq!(run(&cluster, "pool set p --class any")["classes"], json!(["hdd", "ssd"]));
    wait_until("the capacity to double", || capacity() > 1500);
    let path = format!("host1:{}", column(&cluster, "disk ls", "path")[1].as_str().unwrap());
    for changed in [true, false] {
        assert_eq!(run(&cluster, &format!("disk set {path} --weight 0.25"))["changed"], changed);
    }
    wait_until("the capacity to follow the weight", || capacity() < 1400);
    run(&cluster, &format!("disk drain {one} --wait 60"));
    assert!(!disks_under(&cluster, "p").contains(one));
    assert_says(&cluster.ok(&["status"]), "is drained; `drystone disk retire");
    assert_says(&cluster.ok(&["log"]), &format!("drained disk {one}"));
    run(&cluster, &format!("disk undrain {one}"));
    wait_until("copies to come back", || disks_under(&cluster, "p").contains(one));
    assert!(cluster.export("i") == data);
}

#[test]
fn too_few_pgs_are_a_warning_that_changes_nothing() {
    use_short_leases();
    let mut cluster = TestCluster::start(1);
    assert_eq!(run(&cluster, "pool create usual --copies 1")["pg_count"], 128);
    cluster.settle();
    wait_until("good health", || cluster.ok(&["status"]).contains("health ok"));
    run(&cluster, "pool create few --copies 1 --pgs 1");
    let warning = "costs 50% of its capacity; if the pool is to have more than one copy, set that first, which may be \
        enough; otherwise `drystone pool set few --pgs 64` splits them, which cannot be undone";
    wait_until("the warning", || run(&cluster, "status")["problems"].to_string().contains(warning));
    wait_until("its metric", || cluster.metrics(0).contains("drystone_pool_lacking_pgs{pool=\"few\"} 63"));
    cluster.fleet.stop(0).unwrap();
    cluster.start_node(0);
    assert_eq!(Vec::from_iter(cluster.settle().pools.iter().map(|pool| pool.pgs)), [128, 1]);
}

#[test]
fn the_plan_says_when_a_class_changes_how_disks_are_driven() {
    let cluster = TestCluster::start(1);
    wait_until("the disks' classes", || column(&cluster, "disk ls", "class") == ["ssd"; 2]);
    let set = format!("disk set {} --class", column(&cluster, "disk ls", "disk")[0].as_str().unwrap());
    let plan = |class: &str| run(&cluster, &format!("{set} {class} --dry-run"))["effects"].to_string();
    assert_says(&plan("hdd"), "1 disk is driven as a hard disk");
    assert!(!plan("nvme").contains("driven"));
    run(&cluster, &format!("{set} hdd"));
    assert_says(&plan("archive"), "1 disk is driven as flash");
}

#[test]
fn half_a_rack_gets_no_other_room_and_is_named_while_it_has_none() {
    let cluster = TestCluster::start(3);
    run(&cluster, "node set 1 2 3 --rack r");
    let note = "only a part of rack r stands in room east";
    assert_says(&cluster.ok(&words("node set 1 --room east --dry-run")), note);
    run(&cluster, "node set 1 --room east");
    refuses(&cluster, &[("node set 2 --room west", "rack r would stand in two rooms")]);
    let status = cluster.ok(&["status"]);
    assert!(status.contains(note) && status.contains("`drystone node set 2 3 --room east`"), "{status}");
    run(&cluster, "node set 2 3 --room east");
    assert!(!cluster.ok(&["status"]).contains(note));
    refuses(&cluster, &[("node set 2 --room west", "rack r would stand in two rooms")]);
}

#[test]
fn hosts_get_their_labels_when_they_are_set_up() {
    isolated(|| {
        let (mut first, second) = (Host::new(1), Host::new(2));
        first.refuses(&first.setup("create --disk a --rack a/b"), "not a valid label");
        let token = first.create("--voters 1 --disk a --rack r1 --room east");
        first.start();
        let location = |at: usize| first.json("node ls")[at]["location"].clone();
        assert_eq!(location(0), json!({"rack": "r1", "room": "east"}));

        second.refuses(&second.join(&token, "--disk a --rack r1 --room west"), "would stand in two rooms");
        assert!(!second.path("node.toml").exists());
        let join = |flags: &str| second.join(&token, &format!("--disk a {flags}"));
        assert_says(&second.ok(&join("--rack 04 --dry-run")), "it stands in rack 04");
        second.ok(&join("--rack 04"));
        // They are there before its node has ever run.
        assert_says(&first.ok("meta get /layout/nodes/0000000002"), "04");
        assert_says(&second.ok(&join("--rack r2")), "its labels stay as they are");
        let (line, mut second) = (join("--rack r2 --site s"), second);
        second.start();
        assert_eq!(location(1), json!({"rack": "04"}));
        for changed in [true, false] {
            assert_eq!(second.json(&line)["changed"], changed);
        }
        assert_eq!(location(1), json!({"rack": "r2", "site": "s"}));
    });
}

#[test]
fn a_drain_says_that_it_waits_for_restored_metadata_to_be_confirmed() {
    use_short_leases();
    use_one_disk("draining one disk and retiring another must leave too few hosts");
    let mut cluster = TestCluster::start(3);
    run(&cluster, "pool create p --copies 2 --pgs 8");
    cluster.settle();
    cluster.import("i", &pattern(3, 16 << 20));
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(&cluster, index));
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    wait_until("all to serve", || cluster.ok(&["status"]).contains("8 active+clean"));

    let disk = disks_under(&cluster, "p").pop_first().unwrap();
    run(&cluster, &format!("disk drain {disk}"));
    wait_until("the cause", || cluster.ok(&words("explain pg")).contains("no copy leaves its disk until"));
    assert_says(&cluster.ok(&["status"]), "is being drained");
    confirm(&cluster);
    wait_until("the drain", || cluster.ok(&["status"]).contains("is drained; "));

    let other = disks_under(&cluster, "p").pop_first().unwrap();
    run(&cluster, &format!("disk retire {other} --force"));
    assert_says(&cluster.ok(&words("explain pool")), "undrain a node or a disk");
}

#[test]
fn a_key_that_may_not_add_a_disk_does_not_write_it() {
    let mut cluster = TestCluster::prepared(1);
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let [key, new] = ["key", "new"].map(|name| cluster.dir.path().join(name).display().to_string());
    run(&cluster, &format!("--key-file {} key create m --role monitor --output {key}", secret.display()));
    let old = column(&cluster, &format!("--key-file {key} disk ls"), "disk").remove(0);
    for verb in ["add".to_owned(), format!("replace --force {}", old.as_str().unwrap())] {
        let line = format!("--key-file {key} disk {verb} {new} --node 1 --create 96M");
        assert_says(&cluster.fails(&words(&line)), "administrator's key");
        assert!(!std::path::Path::new(&new).exists(), "{line}");
    }
}
