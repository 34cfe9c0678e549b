//! Pools whose placement groups are split, on real nodes.

use serde_json::Value;
use std::process::Stdio;
use testbed_system::clients::{Clients, verify};
use testbed_system::restoring::*;
use testbed_system::{TestCluster, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 64 << 20;

/// A number of pool `p`.
fn number(cluster: &TestCluster, field: &str) -> u64 {
    let pools: Vec<Value> = serde_json::from_str(&run(cluster, "pool ls --json")).unwrap();
    pools.iter().find(|pool| pool["name"] == "p").unwrap()[field].as_u64().unwrap()
}

#[test]
fn a_pool_grows_from_three_hosts_to_nine_under_load() {
    let mut cluster = TestCluster::with_three_voters(9);
    let voters = cluster.fleet.controls()[..3].to_vec();
    (0..3).for_each(|index| cluster.fleet.spawn(index).unwrap());
    (0..3).for_each(|index| _ = cluster.fleet.wait_ready(index).unwrap());
    run(&cluster, "pool create p --copies 3 --pgs 2");
    cluster.settle();
    run(&cluster, &format!("image create i --pool p --size {IMAGE_BYTES}"));
    let clients = Clients::start(&voters, 3, IMAGE_BYTES);
    clients.slow_down(2);
    clients.more(300);
    run(&cluster, "snap create i@before");
    run(&cluster, "image clone i@before clone");
    let frozen = cluster.export("i@before");
    let small = number(&cluster, "capacity_bytes");

    (3..9).for_each(|index| cluster.start_node(index));
    cluster.settle();
    let stuck = number(&cluster, "capacity_bytes");
    assert!(stuck < small * 5 / 4, "two PGs use six slices at most: {small} became {stuck}");
    let output = cluster.command(&["pool", "set", "p", "--pgs", "96", "--dry-run"]).output().unwrap();
    let plan = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(plan.contains("pause for about") && plan.contains("its capacity is about"), "{plan}");
    assert_eq!(number(&cluster, "pg_count"), 2);

    let quiet = clients.slowest();
    assert!(run(&cluster, "pool set p --pgs 96 --yes").contains("pool p has 96 placement groups"));
    clients.more(100);
    println!("{plan}the longest operation took {:?} in the split, and {quiet:?} before", clients.slowest());
    wait_until("the capacity to follow the hosts", || number(&cluster, "capacity_bytes") > small * 5 / 2);
    cluster.settle();
    println!(
        "capacity: {small}, with nine hosts {stuck}, after the split {}",
        number(&cluster, "capacity_bytes")
    );
    verify(&cluster, &clients.finish());
    assert!(cluster.export("i@before") == frozen && cluster.export("clone") == frozen);
}

#[test]
fn a_split_waits_for_missing_copies_can_be_called_off_and_outlives_its_command() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    for (pgs, hint) in
        [("4", "can only rise"), ("20", "choose 16 or 24"), ("9", "choose 16"), ("1024", "at most 512")]
    {
        let refused = cluster.fails(&["pool", "set", "p", "--pgs", pgs, "--yes"]);
        assert!(refused.contains(hint), "{refused}");
    }
    assert!(
        cluster.fails(&["pool", "set", "p", "--pgs", "16", "--copies", "2", "--yes"]).contains("by itself")
    );

    cluster.fleet.stop(2).unwrap();
    let named = "to have all their copies";
    run(&cluster, "pool set p --pgs 16 --no-wait --yes");
    wait_until("the degraded PGs to be named", || run(&cluster, "tasks").contains(named));
    assert!(run(&cluster, "explain pg").contains(named));
    assert!(
        String::from_utf8(cluster.command(&["status"]).output().unwrap().stdout).unwrap().contains(named)
    );
    assert!(cluster.fails(&["pool", "set", "p", "--pgs", "32", "--yes"]).contains("call it off"));
    assert!(run(&cluster, "pool set p --pgs 8 --yes").contains("keeps its 8"));
    assert!(!run(&cluster, "tasks").contains("split"));

    let mut command = cluster.command(&["pool", "set", "p", "--pgs", "32", "--yes"]);
    let mut command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the degraded PGs to be named again", || run(&cluster, "tasks").contains(named));
    command.kill().unwrap();
    command.wait().unwrap();
    assert_eq!(number(&cluster, "pg_count"), 8);
    cluster.start_node(2);
    wait_until("the split to end", || !run(&cluster, "tasks").contains("split"));
    assert_eq!(cluster.settle().pgs.total, 32);
    let log = run(&cluster, "log --json");
    assert!(log.contains("asked_split") && log.contains("cancelled_split"), "{log}");
}

#[test]
fn a_file_from_before_a_split_restores_the_new_count() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    run(&cluster, "pool create p --ec 2+1 --pgs 1");
    cluster.settle();
    let mut contents = Contents::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        make(&cluster, &mut contents, name, "p", 1 << 20);
    }
    let file = cluster.dir.path().join("before.json");
    cluster.ok(&["meta", "backup", file.to_str().unwrap()]);
    run(&cluster, "pool set p --pgs 16 --yes");
    wait_until("the children to move", || !run(&cluster, "tasks").contains("recovery"));
    cluster.settle();
    fill(&cluster, &mut contents, "a", 1 << 20);
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(&cluster, index));

    revive(&cluster, 0, &["restore", file.to_str().unwrap()]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert_eq!(cluster.settle().pgs.total, 16);
    compare(&cluster, &contents);
}

#[test]
fn more_pgs_than_the_metadata_holds_are_refused_before_anything_changes() {
    let mut cluster = TestCluster::prepared(1);
    let (control, disk) =
        (support_os::ports::free_ports(1).unwrap()[0], cluster.fleet.next_dir().join("disk"));
    cluster.fleet.add(control, disk, false).unwrap();
    cluster.fleet.start_all().unwrap();
    run(&cluster, "pool create p --copies 1 --pgs 256");
    // The second node does not vote, and has to ask.
    for contact in cluster.fleet.controls() {
        let refused =
            |line: &str| cluster.fails(&Vec::from_iter(format!("--cluster {contact} {line}").split(' ')));
        for line in ["pool create q --copies 1 --pgs 131072", "pool set p --pgs 16384 --yes --no-wait"] {
            let said = refused(line);
            assert!(said.contains("of the metadata, which has") && said.contains("Give --pgs 6"), "{said}");
        }
    }
    assert_eq!((cluster.names("pool ls"), number(&cluster, "pg_count")), (vec!["p".to_owned()], 256));
    assert!(!run(&cluster, "tasks").contains("split"));
}
