//! What a node logs by default of another's death and return.

use demo::fleet::FleetPlan;
use drystone::OpenMode;
use testbed_system::{TestCluster, temp_dir, wait_until};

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
