//! Nodes that are drained or stopped cleanly while clients work: no error, and how long they wait.

use drystone::OpenMode;
use serde_json::Value;
use testbed_system::clients::{Clients, verify};
use testbed_system::{LIMIT, TestCluster, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 32 << 20;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// A node's line of `node ls`.
fn node(cluster: &TestCluster, id: u64) -> Value {
    let all = json(&cluster.ok(&["node", "ls", "--json"]));
    all.as_array().unwrap().iter().find(|node| node["id"] == id).unwrap().clone()
}

/// Five nodes and three copies: everything that a node has fits elsewhere.
fn five_nodes() -> TestCluster {
    let cluster = TestCluster::start(5);
    cluster.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "16"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    cluster
}

#[test]
fn a_clean_stop_costs_no_client_an_error_and_any_node_can_be_stopped() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let clients = Clients::start(&cluster.fleet.controls(), 3, IMAGE_BYTES);
    clients.more(300);
    // One of them leads the metadata group.
    for index in 0..3 {
        let quiet = clients.slowest();
        cluster.fleet.stop(index).unwrap();
        clients.more(300);
        println!(
            "node {index} stopped: the longest operation took {:?}, before {quiet:?}",
            clients.slowest()
        );
        cluster.fleet.spawn(index).unwrap();
        cluster.fleet.wait_ready(index).unwrap();
        cluster.settle();
    }
    verify(&cluster, &clients.finish());
}

#[test]
fn a_whole_cluster_stops_cleanly_at_once_and_comes_back() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let clients = Clients::start(&cluster.fleet.controls(), 1, IMAGE_BYTES);
    clients.more(100);
    let written = clients.finish();
    cluster.fleet.stop_all().unwrap();
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    verify(&cluster, &written);
}

#[test]
fn a_node_in_maintenance_keeps_its_copies_gives_its_primaries_away_and_gets_them_back() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let clients = Clients::start(&cluster.fleet.controls(), 3, IMAGE_BYTES);
    clients.more(300);
    assert!(node(&cluster, 2)["primaries"].as_u64().unwrap() > 0);
    let quiet = clients.slowest();
    cluster.ok(&["node", "drain", "2", "--primaries-only", "--wait", &LIMIT.as_secs().to_string()]);
    clients.more(100);
    println!("drained of primaries: the longest operation took {:?}, before {quiet:?}", clients.slowest());
    let drained = node(&cluster, 2);
    assert_eq!((&drained["primaries"], &drained["copies"]), (&0.into(), &8.into()), "{drained}");
    assert_eq!(drained["drain"]["scope"], "primaries");
    assert_eq!(json(&cluster.ok(&["meta", "get", "/drain/", "--json"]))[0]["value"]["scope"], "primaries");
    let status = cluster.ok(&["status"]);
    assert!(status.contains("node 2 (host2) is drained of its primaries"), "{status}");

    cluster.fleet.stop(1).unwrap();
    clients.more(300);
    println!("drained and stopped: the longest operation took {:?}", clients.slowest());
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    cluster.settle();
    clients.more(300);
    assert_eq!(node(&cluster, 2)["primaries"], 0, "taken back before the end of the drain");
    cluster.ok(&["node", "undrain", "2"]);
    wait_until("its primaries to be back", || node(&cluster, 2)["primaries"].as_u64().unwrap() > 0);
    verify(&cluster, &clients.finish());
}

#[test]
fn a_drained_node_ends_up_with_nothing_and_can_be_switched_off_and_forgotten() {
    use_short_leases();
    let mut cluster = five_nodes();
    let clients = Clients::start(&cluster.fleet.controls(), 3, IMAGE_BYTES);
    clients.more(300);
    let quiet = clients.slowest();
    cluster.ok(&["node", "drain", "3", "--wait", &LIMIT.as_secs().to_string()]);
    println!("drained: the longest operation took {:?}, before {quiet:?}", clients.slowest());
    let drained = node(&cluster, 3);
    assert_eq!(drained["voter"], false);
    assert_eq!((&drained["primaries"], &drained["copies"]), (&0.into(), &0.into()), "{drained}");
    // What its slices held is erased: the space is there for others.
    let held = |metrics: &str| -> f64 {
        let slices = metrics.lines().filter(|line| line.starts_with("drystone_slice_objects{"));
        slices.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    };
    // Told once per second: all of this may have taken less.
    wait_until("a metric to tell what slices hold", || held(&cluster.metrics(0)) > 0.0);
    wait_until("its slices to be empty", || held(&cluster.metrics(2)) == 0.0);
    assert!(cluster.fails(&["node", "rm", "3"]).contains("node 3 is up"));

    // Its process may die as it likes: nothing waits for it. Before that, all primaries are where placement wants them:
    // until then records change by themselves.
    let records = |cluster: &TestCluster| json(&cluster.ok(&["meta", "get", "/pg/", "--json"]));
    let rests = |record: &Value| record["value"]["primary"] == record["value"]["target"][0];
    wait_until("primaries to be in their places", || records(&cluster).as_array().unwrap().iter().all(rests));
    let before = records(&cluster);
    cluster.fleet.kill(2).unwrap();
    wait_until("it to be seen dead", || node(&cluster, 3)["up"] == false);
    clients.more(300);
    println!("drained and killed: the longest operation took {:?}", clients.slowest());
    assert_eq!(before, records(&cluster), "a record has changed");
    cluster.ok(&["node", "rm", "3"]);
    assert!(!cluster.ok(&["node", "ls"]).contains("host3"));
    assert_eq!(json(&cluster.ok(&["meta", "get", "/drain/", "--json"])), Value::Array(vec![]));
    verify(&cluster, &clients.finish());
    cluster.settle();
}

#[test]
fn a_drain_that_has_no_room_is_refused_and_leaves_no_mark() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let limit = LIMIT.as_secs().to_string();
    let said = cluster.fails(&["node", "drain", "1", "--wait", &limit]);
    assert!(said.contains("pool p keeps its copies there: 3 copies need 3 different hosts"), "{said}");
    assert!(cluster.fails(&["node", "drain", "1"]).contains("--partial moves what fits"));
    assert_eq!(node(&cluster, 1)["drain"], Value::Null);
    cluster.ok(&["node", "drain", "1", "--partial"]);
    assert_eq!(node(&cluster, 1)["drain"]["scope"], "primaries");
    // Beside a pool that can leave the node, whoever waits is told of the one that cannot.
    cluster.ok(&["pool", "create", "q", "--copies", "1", "--pgs", "8"]);
    cluster.ok(&["node", "drain", "1", "--partial"]);
    assert!(
        cluster.fails(&["node", "drain", "1", "--wait", &limit]).contains("pool p keeps its copies there")
    );
    cluster.settle();
    let said = cluster.fails(&["node", "drain", "77"]);
    assert!(said.contains("there is no node \"77\"; there is 1, 2, 3"), "{said}");
}

#[test]
fn nothing_is_called_drained_while_it_has_copies() {
    let cluster = five_nodes();
    cluster.run("set norebalance");

    // A PG without objects moves even so. This image has some in each.
    cluster.run("image create wide --pool p --size 1G");
    let image = cluster.client().open("wide", OpenMode::ReadWrite).unwrap();
    for offset in (0..1 << 30).step_by(4 << 20) {
        image.write_at(offset, &[1; 4096]).unwrap();
    }
    drop(image);

    let disk = || {
        let disks = cluster.data("disk ls");
        disks.as_array().unwrap().iter().find(|disk| disk["node"] == 4).unwrap().clone()
    };
    cluster.run(&format!("disk drain {} --yes", disk()["disk"].as_str().unwrap()));
    cluster.run("node drain 5 --yes");

    let status = cluster.run("status");
    assert!(status.contains("(host5) is being drained") && status.contains("up, draining"), "{status}");
    assert!(cluster.data("status")["disks"].as_array().unwrap().iter().any(|disk| disk["draining"] == true));
    assert!(!cluster.run("explain node 5").contains("can be stopped now"));
    assert!(node(&cluster, 5)["draining"] == true && disk()["draining"] == true);

    cluster.run("unset norebalance");
    wait_until("both drains to end", || {
        node(&cluster, 5)["draining"] == false && disk()["draining"] == false
    });
    assert_eq!(node(&cluster, 5)["copies"], 0);
    assert!(cluster.run("status").contains("(host5) is drained"));
}

#[test]
fn a_host_that_cannot_be_emptied_is_never_called_drained_of_its_copies() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    cluster.run("pool create q --copies 1 --pgs 8");
    cluster.run("node drain 1 --partial --yes");
    wait_until("all that can move to have moved", || {
        let node = node(&cluster, 1);
        node["copies"] == 8 && node["primaries"] == 0
    });

    assert_eq!(node(&cluster, 1)["drain"]["scope"], "everything");
    assert_eq!(node(&cluster, 1)["draining"], true);
    let tasks = cluster.run("tasks");
    assert!(tasks.contains("8 copies to go") && !tasks.contains("done"), "{tasks}");
    let status = cluster.run("status");
    assert!(status.contains("(host1) is being drained") && !status.contains("is drained"), "{status}");
}
