//! What nodes and services log of an outage.

use admin_cluster::cluster::Cluster;
use admin_reports::health::ClusterStatus;
use demo::fleet::FleetPlan;
use drystone::OpenMode;
use testbed_system::files::rig::Rig;
use testbed_system::{LIMIT, TestCluster, temp_dir, wait_until};

#[test]
fn a_survivor_logs_each_step_with_its_cause() {
    let dir = temp_dir();
    let plan = FleetPlan { log: String::new(), ..TestCluster::usual_plan(&dir, 3, &[]) };
    let mut cluster = TestCluster::planned(plan, dir);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(8 << 20);

    let leader = cluster.metadata_leader();
    let victim = leader as usize - 1;
    let name = format!("node {leader} on {:?}", cluster.fleet.nodes[victim].host);
    let log = cluster.fleet.nodes[(victim + 1) % 3].dir.join("log");

    // Each step is looked for behind the one before.
    let mut read_bytes = std::fs::read_to_string(&log).unwrap().len();
    let mut expect = |step: &str| {
        wait_until(step, || {
            let found = std::fs::read_to_string(&log).unwrap()[read_bytes..].find(step);
            read_bytes += found.unwrap_or(0);
            found.is_some()
        })
    };

    cluster.fleet.kill(victim).unwrap();
    expect("leads the metadata: ");
    expect(&format!("{name} is down: its lease has ended"));
    expect(&format!("new epochs, because node {leader} is down"));

    drop(cluster.client().open("i", OpenMode::Exclusive).unwrap());
    expect(r#"image "i" is taken by"#);

    cluster.start_node(victim);
    expect(&format!("{name} is up: it has been restarted"));
    expect(&format!("new epochs, because a member on node {leader} joins"));
    expect(&format!("members on node {leader} have been recovered"));
}

#[test]
fn a_service_logs_a_lost_quorum_once_and_a_wait_for_clean_pgs_outlasts_it() {
    let mut rig = Rig::small(1);
    let log = rig.cluster.dir.path().join("service0-1.log");
    let count = |line: &str| std::fs::read_to_string(&log).unwrap().matches(line).count();

    rig.cluster.fleet.kill(0).unwrap();
    let controls = rig.cluster.fleet.controls();
    let wait_for_clean_pgs = || {
        // Each request of this client fails long before the node is back.
        let options = client::Options { admin_timeout_ms: 200, ..Default::default() };
        let mut cluster = Cluster::with_options(&controls, options).unwrap();
        ClusterStatus::wait_for(&mut cluster, "clean PGs", LIMIT, ClusterStatus::is_clean).unwrap();
    };
    std::thread::scope(|scope| {
        scope.spawn(wait_for_clean_pgs);
        wait_until("the lease to lapse", || count("this service has lost its lease") > 0);
        rig.cluster.start_node(0);
    });

    wait_until("the lease to return", || count("this service has its lease again") > 0);
    // The supervisor and the gateway each have a client. That of the leader says nothing.
    assert!(count("this client has lost") <= 2, "{}", std::fs::read_to_string(&log).unwrap());
}
