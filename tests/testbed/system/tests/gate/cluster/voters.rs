//! The nodes that keep the metadata are changed while the cluster serves.

use support_os::ports::free_ports;
use testbed_system::disk_rig::Load;
use testbed_system::{TestCluster, use_short_leases, wait_until};
use wire::control::{VoterRole, Write};

const IMAGE_BYTES: u64 = 32 << 20;

/// Three voters and a fourth node that is none, with an image of three copies.
fn four() -> TestCluster {
    let mut cluster = TestCluster::prepared(3);
    let disk = cluster.fleet.next_dir().join("disk");
    cluster.fleet.add(free_ports(1).unwrap()[0], disk, false).unwrap();
    cluster.fleet.start_all().unwrap();
    cluster.make_image(IMAGE_BYTES);
    cluster
}

fn voters(cluster: &TestCluster) -> Vec<u64> {
    let now = cluster.admin().voters().unwrap();
    now.members.iter().filter(|m| m.role != VoterRole::Learner).map(|member| member.node.0).collect()
}

#[test]
fn a_lost_voter_is_replaced_and_then_another_one_may_be_lost() {
    use_short_leases();
    let mut cluster = four();
    let load = Load::start(&cluster);
    load.more(50);
    for (args, says) in
        [(["3", "3"], "votes already"), (["9", "4"], "not a voter"), (["3", "9"], "does not know node 9")]
    {
        let said = cluster.fails(&["meta", "voters", "replace", args[0], args[1]]);
        assert!(said.contains(says) && said.contains("cannot replace voter"), "{said}");
    }
    assert!(cluster.fails(&["meta", "voters", "add", "4"]).contains("1, 3, 5 or 7"));
    assert!(cluster.fails(&["meta", "voters", "cancel"]).contains("no change is in progress"));

    cluster.fleet.kill(2).unwrap();
    load.more(50);
    let said = cluster.ok(&["meta", "voters", "replace", "3", "4"]);
    assert!(said.contains("nodes 1, 2, 4 keep the metadata"), "{said}");
    assert!(cluster.ok(&["meta", "voters", "replace", "3", "4"]).contains("nothing to do"));
    let table = cluster.ok(&["meta", "voters", "ls"]);
    assert!(table.contains(&cluster.fleet.nodes[3].control.to_string()), "{table}");
    assert!(table.contains("leader") && !table.contains("learner"), "{table}");
    let json: serde_json::Value =
        serde_json::from_str(&cluster.ok(&["meta", "voters", "ls", "--json"])).unwrap();
    assert_eq!((json["members"].as_array().unwrap().len(), json["settled"].as_bool()), (3, Some(true)));
    assert!(cluster.ok(&["meta", "get", "/meta/voters"]).contains("\"node\":4"));
    // Copies come back onto three nodes, so that the data, too, can do without one more.
    cluster.ok(&["node", "rm", "3"]);
    cluster.settle();

    cluster.fleet.kill(1).unwrap();
    load.more(50);
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    cluster.ok(&["image", "create", "j", "--pool", "p", "--size", "1M"]);
    // The two that are left come back as what they are, whatever their command lines say.
    for node in [0, 3] {
        cluster.fleet.kill(node).unwrap();
        cluster.fleet.spawn(node).unwrap();
        cluster.fleet.wait_ready(node).unwrap();
    }
    assert_eq!(voters(&cluster), [1, 2, 4]);
    load.more(50);
    load.finish(&cluster);
    assert!(cluster.ok(&["meta", "get", "/notes/a"]).contains('1'));
}

#[test]
fn a_living_voter_that_is_replaced_goes_on_as_an_ordinary_node() {
    use_short_leases();
    let mut cluster = four();
    let load = Load::start(&cluster);
    load.more(50);
    let leader = cluster.admin().voters().unwrap();
    let leader = leader.members.iter().find(|m| m.role == VoterRole::Leader).unwrap().node;
    cluster.ok(&["meta", "voters", "replace", &leader.to_string(), "4"]);
    assert!(!voters(&cluster).contains(&leader.0));
    load.more(50);
    let up = |cluster: &TestCluster| {
        admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().nodes_up()
    };
    wait_until("four nodes", || up(&cluster) == 4);
    let index = leader.0 as usize - 1;
    // It takes part under its old command line, and can be taken back.
    cluster.fleet.stop(index).unwrap();
    cluster.fleet.spawn(index).unwrap();
    cluster.fleet.wait_ready(index).unwrap();
    assert!(!voters(&cluster).contains(&leader.0));
    cluster.settle();
    cluster.ok(&["meta", "voters", "replace", "4", &leader.to_string()]);
    assert_eq!(voters(&cluster), [1, 2, 3]);
    load.more(50);
    load.finish(&cluster);
}

#[test]
fn a_cluster_grows_from_one_voter_to_three_and_back() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(1);
    for _ in 0..2 {
        let disk = cluster.fleet.next_dir().join("disk");
        cluster.fleet.add(free_ports(1).unwrap()[0], disk, false).unwrap();
    }
    cluster.fleet.start_all().unwrap();
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    cluster.ok(&["meta", "voters", "add", "2", "3"]);
    assert_eq!(voters(&cluster), [1, 2, 3]);
    cluster.fleet.kill(0).unwrap();
    cluster.ok(&["meta", "put", "/notes/a", "2"]);
    cluster.fleet.spawn(0).unwrap();
    cluster.fleet.wait_ready(0).unwrap();
    cluster.ok(&["meta", "voters", "rm", "1", "3"]);
    assert_eq!(voters(&cluster), [2]);
    cluster.fleet.kill(0).unwrap();
    cluster.fleet.kill(2).unwrap();
    cluster.ok(&["meta", "put", "/notes/a", "3"]);
}

#[test]
fn a_leader_admits_only_what_the_smallest_region_holds() {
    const SMALL_BYTES: usize = 4 << 20;
    const VALUE_BYTES: usize = 100_000;

    use_short_leases();
    let mut cluster = TestCluster::prepared(3);
    std::fs::write(cluster.fleet.nodes[2].dir.join("meta"), vec![0; SMALL_BYTES]).unwrap();
    cluster.fleet.start_all().unwrap();

    let mut admin = cluster.admin();
    let mut put = |key: &str| {
        let put = Write::Put { key: key.to_owned(), value: "1".repeat(VALUE_BYTES), lease: None };
        admin.txn(Vec::new(), vec![put])
    };
    let used_ratio = |node| {
        let page = cluster.metrics(node);
        page.lines()
            .find_map(|line| line.strip_prefix("drystone_meta_used_ratio ")?.parse::<f64>().ok())
            .unwrap()
    };

    put("/filler/first").unwrap();
    wait_until("all voters to go by the smallest region", || (0..3).all(|node| used_ratio(node) > 0.1));
    let admitted = (0..20).take_while(|number| put(&format!("/filler/{number}")).is_ok()).count();
    assert_eq!(admitted, 5);

    // The small voter compacts its log several times, and is then needed for a majority.
    (0..30).for_each(|_| drop(put("/filler/first").unwrap()));
    cluster.fleet.kill(0).unwrap();
    wait_until("a change without the first voter", || put("/filler/first").is_ok());
    assert!(put("/filler/last").is_err());
}
