//! Erasure-coded pools, as an administrator meets them.

use admin_reports::health::ClusterStatus;
use serde_json::Value;
use testbed_system::clients::{Clients, verify};
use testbed_system::nbd::{Attached, Raw};
use testbed_system::put_back::{self, Part, back_up, cut_power};
use testbed_system::restoring::*;
use testbed_system::{
    DISK_BYTES, LIMIT, TestCluster, pattern, said, use_one_disk, use_short_leases, wait_until,
};

const MIB: usize = 1 << 20;
const IMAGE_BYTES: u64 = 8 << 20;

fn json(cluster: &TestCluster, command: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{command} --json"))).unwrap()
}

fn refusal(cluster: &TestCluster, command: &str) -> String {
    cluster.fails(&command.split(' ').collect::<Vec<_>>())
}

/// Nodes of which only the first votes, and a clean pool `p` with this code.
fn coded(nodes: u64, code: &str) -> TestCluster {
    let mut cluster = TestCluster::prepared(nodes);
    cluster.fleet.nodes[1..].iter_mut().for_each(|node| node.voter = false);
    cluster.fleet.start_all().unwrap();
    run(&cluster, &format!("pool create p --ec {code} --pgs 4"));
    cluster.settle();
    cluster
}

fn wait_for(cluster: &TestCluster, what: &str, good: impl Fn(&ClusterStatus) -> bool) {
    ClusterStatus::wait_for(&mut cluster.admin(), what, LIMIT, good).unwrap();
}

fn disk_of(cluster: &TestCluster, node: u64) -> String {
    let disks = json(cluster, "disk ls");
    disks.as_array().unwrap().iter().find(|disk| disk["node"] == node).unwrap()["disk"]
        .as_str()
        .unwrap()
        .into()
}

#[test]
fn a_pool_is_created_as_people_type_it_or_refused_with_what_would_work() {
    use_one_disk("with six disks the advice for 4+2 is another");
    let cluster = TestCluster::start(3);
    let output = cluster.command(&["pool", "create", "p", "--ec", "2+1", "--pgs", "8"]).output().unwrap();
    let told = said(&output);
    for words in
        ["67% of the disks", "1 host may fail with writes continuing, and 1 without loss", "unprotected"]
    {
        assert!(told.contains(words), "{told}");
    }
    for (name, code) in ["a", "b", "c"].into_iter().zip(["2,1", "k=2 m=1", "2 + 1"]) {
        let pool = json(&cluster, &format!("pool create {name} --pgs 1 --ec {code}"));
        assert_eq!(
            (&pool["code"]["data"], &pool["copies"], &pool["min_copies"]),
            (&2.into(), &3.into(), &2.into())
        );
        run(&cluster, &format!("pool rm {name}"));
    }
    run(&cluster, "pool create three --pgs 8");
    for (command, words) in [
        (
            "pool create q --ec 4+2",
            "4+2 needs 6 different hosts with usable slices, and the cluster has 3: add hosts, or choose 2+1",
        ),
        ("pool create q --ec 2+0", "--copies 1"),
        ("pool create q --ec 9+1", "2 to 8 data shards"),
        ("pool create q --ec two", "write N+K"),
        ("pool create q erasure", "--ec 4+2"),
        ("pool create q --ec 2+1 --min-copies 1", "from 2 to 3 shards"),
        ("pool set p --min-copies 4", "from 2 to 3 shards"),
        ("pool set p --copies 2", "keeps 2+1 shards, and that cannot be changed"),
        ("pool set p --ec 2+2", "drystone image move"),
        ("pool set three --ec 2+1", "keeps 3 copies, and that cannot be changed"),
        ("node drain 1 --wait 5", "2+1 shards need 3 different hosts"),
    ] {
        let told = refusal(&cluster, command);
        assert!(told.contains(words), "{command}: {told}");
    }
    let both = cluster.command(&["pool", "create", "q", "--ec", "2+1", "--copies", "3"]).output().unwrap();
    assert!(said(&both).contains("cannot be used with"), "{}", said(&both));

    wait_for(&cluster, "two clean pools", |status| status.pools.len() == 2 && status.is_clean());
    assert!(refusal(&cluster, "pg accept 1.0 --accept-data-loss").contains("nothing has to be accepted"));
    assert!(refusal(&cluster, "pg accept 5.0 --accept-data-loss").contains("is replicated"));
    run(&cluster, "pool set p --ec 2+1 --deep-scrub 1");
    assert!(["pool ls", "status"].iter().all(|command| run(&cluster, command).contains("2+1")));
    assert!(run(&cluster, "pg ls --pool p").contains("2=host"));
    assert!(run(&cluster, "explain pg 1.0").contains("shard 2 (parity)"));
    let pools = json(&cluster, "pool ls");
    let fits = |at: usize| pools[at]["capacity_bytes"].as_f64().unwrap();
    // It is a little more, because twice as many stripes fall more evenly on these small slices.
    assert!((2.0..2.1).contains(&(fits(0) / fits(1))), "twice as much fits as with three copies: {pools}");
}

#[test]
fn two_plus_one_on_three_hosts_goes_on_when_one_is_killed() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    run(&cluster, "pool create p --ec 2+1 --pgs 4");
    cluster.settle();
    run(&cluster, &format!("image create i --pool p --size {IMAGE_BYTES}"));
    let clients = Clients::start(&cluster.fleet.controls(), 2, IMAGE_BYTES);
    clients.more(200);
    for index in [1, 0] {
        cluster.fleet.kill(index).unwrap();
        wait_for(&cluster, "service without it", |status| status.nodes_up() == 2 && status.is_active());
        clients.more(200);
        assert!(run(&cluster, "status").contains("4 PGs lack shards"));
        assert!(run(&cluster, "explain node 3").contains("below their minimum"));
        cluster.start_node(index);
        cluster.settle();
    }
    verify(&cluster, &clients.finish());
    assert!(run(&cluster, "pg scrub --deep --pool p").contains("all shards are there and consistent"));
}

#[test]
fn a_degraded_pool_says_why_compaction_waits_and_when_to_rescue() {
    use_short_leases();
    let mut cluster = coded(3, "2+1");
    cluster.import("i", &pattern(1, MIB));
    run(&cluster, "snap create i@s");
    cluster.write("i", 0, &[7; 4096]);
    cluster.fleet.stop(2).unwrap();
    wait_for(&cluster, "service without it", |status| status.nodes_up() == 2 && status.is_active());
    run(&cluster, "snap rm i@s");
    wait_until("the reason", || run(&cluster, "tasks").contains("no redundancy left"));
    assert!(!run(&cluster, "explain pg").contains("disk rescue"));

    cluster.fleet.stop(1).unwrap();
    for command in ["explain pg", "explain node 2"] {
        wait_until(command, || run(&cluster, command).contains("disk rescue"));
    }

    // The node is back, but its disks are not.
    cluster.remove_disks(1);
    cluster.start_node(1);
    for command in ["explain pg", "explain node 2"] {
        wait_until(command, || {
            run(&cluster, command)
                .split_once("disk replace")
                .is_some_and(|(before, _)| before.contains("disk rescue"))
        });
    }
}

#[test]
fn with_just_enough_shards_left_one_new_disk_brings_recovery_and_service() {
    use_short_leases();
    use_one_disk("it replaces all that a node has by one disk");
    let mut cluster = coded(4, "2+2");
    let bytes = pattern(1, 8 * MIB);
    cluster.import("i", &bytes);
    let failed = disk_of(&cluster, 3);
    (2..4).for_each(|index| cluster.fleet.kill(index).unwrap());
    wait_for(&cluster, "service to stop", |status| status.nodes_up() == 2 && status.pgs.active == 0);
    assert!(run(&cluster, "explain pg").contains("--min-copies 2"));
    let needed = refusal(&cluster, &format!("disk retire {} --force", disk_of(&cluster, 2)));
    assert!(needed.contains("too few other shards"), "{needed}");

    let new = cluster.dir.path().join("new");
    run(&cluster, &format!("disk replace {failed} {} --create {DISK_BYTES}", new.display()));
    cluster.swap_only_disk(2, new);
    cluster.start_node(2);
    wait_until("the new disk to be in sync", || {
        let is_in = |pg: &Value| pg["in_sync"].as_array().unwrap().len() == 3 && pg["stat"]["missing"] == 0;
        json(&cluster, "pg ls")
            .as_array()
            .unwrap()
            .iter()
            .all(|pg| is_in(pg) && pg["acting"].as_array().unwrap().len() == 3)
    });
    // Now only the new disk and one other are left.
    run(&cluster, "pool set p --min-copies 2");
    cluster.fleet.kill(1).unwrap();
    assert!(cluster.export("i") == bytes);
}

#[test]
fn a_drain_moves_shards_while_clients_work() {
    use_short_leases();
    let mut cluster = coded(4, "2+1");
    run(&cluster, &format!("image create i --pool p --size {IMAGE_BYTES}"));
    let clients = Clients::start(&cluster.fleet.controls(), 2, IMAGE_BYTES);
    clients.more(300);
    run(&cluster, &format!("node drain 4 --wait {}", LIMIT.as_secs()));
    cluster.fleet.kill(3).unwrap();
    cluster.settle();
    cluster.fleet.kill(2).unwrap();
    clients.more(100);
    verify(&cluster, &clients.finish());
}

#[test]
fn snapshots_clones_copies_and_streams_work_across_kinds_of_pools_and_stay_in_theirs() {
    let cluster = coded(3, "2+1");
    run(&cluster, "pool create three --pgs 4");
    cluster.settle();
    let (first, stream) = (pattern(1, 2 * MIB), cluster.dir.path().join("stream"));
    let changed =
        |bytes: &[u8], at: usize, seed| [&bytes[..at], &pattern(seed, 8192), &bytes[at + 8192..]].concat();
    cluster.import("a", &first);
    run(&cluster, "snap create a@one");
    write(&cluster, "a", 61_440, &pattern(2, 8192));
    assert!(cluster.export("a") == changed(&first, 61_440, 2) && cluster.export("a@one") == first);

    let output = cluster.command(&["image", "clone", "a@one", "hot", "--pool", "three"]).output().unwrap();
    assert!(said(&output).contains("stays in pool p, which keeps 2+1 shards"), "{}", said(&output));
    write(&cluster, "hot", 4096, &pattern(3, 8192));
    for command in [
        "snap create hot@one",
        "image clone hot@one cold --pool p",
        "image clone a@one clone",
        "image copy a@one copy",
        "image copy hot@one moved --pool p",
        "snap rollback a@one",
        &format!("image export a@one {} --stream", stream.display()),
        &format!("image import {} received --pool p", stream.display()),
    ] {
        run(&cluster, command);
    }
    write(&cluster, "cold", MIB, &pattern(4, 8192));
    run(&cluster, "image flatten cold");
    let hot = changed(&first, 4096, 3);
    let cold = changed(&hot, MIB, 4);
    for (name, bytes) in [
        ("a", &first),
        ("clone", &first),
        ("copy", &first),
        ("received", &first),
        ("moved", &hot),
        ("cold", &cold),
    ] {
        assert!(cluster.export(name) == *bytes, "{name}");
        assert_eq!(cluster.admin().image(name).unwrap().pool.0, 1, "{name}");
    }
    assert!(cluster.export("hot") == hot);
}

#[test]
fn data_is_counted_once_and_takes_what_the_code_says() {
    use_one_disk("each disk has its own copies of the metadata, and the bound leaves room for four");
    let cluster = coded(4, "3+1");
    cluster.import("i", &pattern(1, 8 * MIB));
    let data = 8 * MIB as u64;
    wait_for(&cluster, "the data to be counted", |status| {
        let on_disks: u64 = status.nodes.iter().map(|node| node.used_bytes).sum();
        status.pools[0].space.used_bytes == data && (data * 43 / 32..data * 3 / 2).contains(&on_disks)
    });
    assert_eq!(json(&cluster, "pool ls")[0]["usable_ratio"], 32.0 / 43.0);
    assert!(
        run(&cluster, "explain full").contains("pool p holds 8MiB, which takes at least 1.34 times"),
        "{}",
        run(&cluster, "explain full")
    );
}

#[test]
fn when_all_metadata_is_lost_the_shards_say_where_they_belong() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(4);
    cluster.fleet.nodes[3].voter = false;
    cluster.fleet.start_all().unwrap();
    // After a drain the shards lie elsewhere than a new placement would put them.
    run(&cluster, "node drain 4");
    run(&cluster, "pool create p --ec 2+1 --pgs 5");
    run(&cluster, "node undrain 4");
    cluster.settle();
    let mut contents = Contents::new();
    make(&cluster, &mut contents, "a", "p", 16 * MIB);
    wait_for_catalogues(&cluster);
    cluster.settle();
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(&cluster, index));

    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    compare(&cluster, &contents);
    confirm(&cluster);
    assert!(run(&cluster, "pg scrub --deep --pool p").contains("all shards are there and consistent"));
    cluster.fleet.kill(3).unwrap();
    compare(&cluster, &contents);
}

#[test]
fn what_a_rebuild_cannot_decode_is_reported_until_a_person_gives_it_up() {
    use_short_leases();
    let mut cluster = coded(3, "2+1");
    let bytes = pattern(1, MIB);
    cluster.import("i", &bytes);
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    // Two hosts come back with empty disks.
    for index in 1..3 {
        cluster.remove_disks(index);
        cluster.fleet.prepare_disk(index).unwrap();
    }
    cluster.fleet.start_all().unwrap();
    wait_until("the placement groups to begin", || {
        run(&cluster, "meta confirm --without-missing");
        run(&cluster, "pg ls").contains("active")
    });
    wait_for(&cluster, "the loss to be named", |status| {
        status.problems.iter().any(|said| said.contains("too few shards"))
    });
    let explained = run(&cluster, "explain pg");
    let accept = explained.split('`').find(|part| part.starts_with("drystone pg accept")).expect(&explained);
    let accept = accept.trim_start_matches("drystone ");
    assert!(
        refusal(&cluster, accept.trim_end_matches(" --accept-data-loss"))
            .contains("Images with parts there: i")
    );
    run(&cluster, accept);
    write(&cluster, "i", 0, &bytes);
    assert!(cluster.export("i") == bytes);
}

/// A 2+1 pool whose image was written twice, and of which the first `disks` are put back to the time between.
fn with_disks_put_back(disks: usize) -> TestCluster {
    let mut cluster = coded(3, "2+1");
    run(&cluster, &format!("image create i --pool p --size {}", put_back::IMAGE_BYTES));
    put_back::fill(&cluster, 1);
    cluster.fleet.stop_all().unwrap();
    let backups: Vec<_> = (0..disks).map(|node| back_up(&cluster, node, Part::Disk)).collect();
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    put_back::fill(&cluster, 2);
    // How far disks have come is recorded when a node stops, if the metadata is still there: so one at a time.
    for index in 0..3 {
        cluster.fleet.stop(index).unwrap();
        cluster.start_node(index);
        cluster.settle();
    }
    cut_power(&mut cluster);
    backups.iter().for_each(|backup| put_back::put_back(&cluster, backup));
    cluster.fleet.start_all().unwrap();
    cluster
}

#[test]
fn with_two_of_three_disks_put_back_the_image_opens_and_gives_no_old_data() {
    use_short_leases();
    use_one_disk("it puts a node's shards back by copying one file");
    let cluster = with_disks_put_back(2);
    wait_until("the cause to be named", || run(&cluster, "explain pg").contains("gone back in time"));
    let served = Attached::start(&cluster);
    let mut disk = Raw::connect(&served.socket, "i");
    for stripe in 0..put_back::IMAGE_BYTES >> 22 {
        assert_ne!(disk.read(stripe << 22, 128 << 10).map(|bytes| bytes.contains(&1)), Ok(true));
    }
}

#[test]
fn with_all_disks_put_back_one_is_refused_until_a_person_accepts_it() {
    use_short_leases();
    use_one_disk("it puts a node's shards back by copying one file");
    let cluster = with_disks_put_back(3);
    wait_until("a disk to be refused", || run(&cluster, "disk ls").contains("drystone disk accept"));
    wait_for(&cluster, "no service", |status| status.pgs.active == 0);
}

#[test]
fn the_two_disks_that_took_a_write_are_not_both_taken_back_as_older_copies() {
    use_short_leases();
    use_one_disk("it puts a node's shards back by copying one file");
    let mut cluster = coded(3, "2+1");
    run(&cluster, &format!("image create i --pool p --size {}", put_back::IMAGE_BYTES));
    put_back::fill(&cluster, 1);
    cluster.fleet.stop_all().unwrap();
    let backups = [0, 1].map(|node| back_up(&cluster, node, Part::Disk));
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    cluster.fleet.kill(2).unwrap();
    put_back::fill(&cluster, 2);
    // The voter stops last, so that both record how far their disks have come.
    [1, 0].into_iter().for_each(|index| cluster.fleet.stop(index).unwrap());
    backups.iter().for_each(|backup| put_back::put_back(&cluster, backup));
    cluster.fleet.start_all().unwrap();
    wait_until("a disk to be refused", || run(&cluster, "disk ls").contains("drystone disk accept"));
    wait_for(&cluster, "no service", |status| status.pgs.active == 0);
}

#[test]
fn a_node_that_cannot_be_spared_gets_one_hint_with_the_flag_that_it_takes() {
    use_short_leases();
    let mut cluster = coded(3, "2+1");
    (1..3).for_each(|index| cluster.fleet.kill(index).unwrap());
    wait_for(&cluster, "service to stop", |status| status.nodes_up() == 1 && status.pgs.active == 0);
    for node in [2, 3] {
        let hint = format!("`drystone node rm {node}");
        let is_needed = run(&cluster, "explain pg").contains(&format!("{hint} --accept-data-loss`"));
        assert_eq!(run(&cluster, "explain pg").matches(&hint).count(), 1);
        assert_eq!(run(&cluster, &format!("explain node {node}")).contains("--accept-data-loss"), is_needed);
    }
    assert!(run(&cluster, "explain pg").contains("--accept-data-loss"));
}

#[test]
fn a_disk_that_has_lost_its_whole_index_gets_its_shards_back_from_the_others() {
    use_short_leases();
    use_one_disk("it replaces all that a node has by one disk");
    let mut cluster = coded(3, "2+1");
    let bytes = pattern(1, 8 * MIB);
    cluster.import("i", &bytes);
    let disk = disk_of(&cluster, 3);
    let path = cluster.only_disk(2).to_owned();
    cluster.fleet.stop(2).unwrap();
    let mut content = std::fs::read(&path).unwrap();
    let is_index = |block: &&mut [u8]| matches!(&block[..4], b"DRYO" | b"DRYN" | b"DRYP");
    assert!(content.chunks_mut(4096).filter(is_index).map(|block| block.fill(0)).count() > 0);
    std::fs::write(&path, content).unwrap();
    assert!(refusal(&cluster, &format!("disk check {}", path.display())).contains("is damaged"));
    assert!(cluster.export("i") == bytes);

    let new = cluster.dir.path().join("new");
    run(&cluster, &format!("disk replace {disk} {} --create {DISK_BYTES}", new.display()));
    cluster.swap_only_disk(2, new);
    cluster.start_node(2);
    cluster.settle();
    cluster.fleet.kill(1).unwrap();
    assert!(cluster.export("i") == bytes);
}
