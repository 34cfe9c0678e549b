//! Who founds a metadata group, who joins one, and who waits.

use demo::fleet::{Fleet, FleetPlan};
use std::path::PathBuf;
use std::process::Command;
use support_os::ports::free_ports;
use testbed_system::{TestCluster, failure, pattern, temp_dir, use_short_leases, wait_until};

const IMAGE_BYTES: usize = 4 << 20;

/// What a node has said so far.
fn log(cluster: &TestCluster, index: usize) -> String {
    std::fs::read_to_string(cluster.fleet.nodes[index].dir.join("log")).unwrap()
}

fn region(cluster: &TestCluster, index: usize) -> PathBuf {
    cluster.fleet.nodes[index].dir.join("meta")
}

fn import(cluster: &TestCluster, name: &str, seed: u64) -> Vec<u8> {
    let content = pattern(seed, IMAGE_BYTES);
    let file = cluster.dir.path().join(name);
    std::fs::write(&file, &content).unwrap();
    cluster.ok(&["image", "import", file.to_str().unwrap(), name, "--pool", "p"]);
    content
}

fn export(cluster: &TestCluster, name: &str) -> Vec<u8> {
    let output = cluster.command(&["image", "export", name, "-"]).output().unwrap();
    assert!(output.status.success(), "{}", testbed_system::said(&output));
    output.stdout
}

/// The directory of the only voter is empty: its file system was not mounted.
#[test]
fn an_empty_directory_over_disks_in_use_founds_nothing() {
    use_short_leases();
    let mut cluster = TestCluster::start(1);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "8"]);
    let content = import(&cluster, "i", 1);
    cluster.fleet.kill(0).unwrap();
    let (meta, away) = (region(&cluster, 0), cluster.dir.path().join("away"));
    std::fs::rename(&meta, &away).unwrap();

    cluster.fleet.spawn(0).unwrap();
    wait_until("words about the disks", || log(&cluster, 0).contains("belong to metadata that is not here"));
    assert!(log(&cluster, 0).contains("drystone meta restore"), "{}", log(&cluster, 0));
    let said = cluster.fails(&["pool", "create", "q", "--copies", "1", "--pgs", "8"]);
    assert!(said.contains("no metadata"), "{said}");

    // The right directory is back.
    cluster.fleet.kill(0).unwrap();
    std::fs::rename(&away, &meta).unwrap();
    cluster.fleet.spawn(0).unwrap();
    cluster.fleet.wait_ready(0).unwrap();
    assert!(export(&cluster, "i") == content);
}

#[test]
fn a_node_reinstalled_serves_again_under_its_old_number() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
    cluster.settle();
    let content = import(&cluster, "i", 2);
    cluster.fleet.kill(1).unwrap();
    std::fs::remove_file(region(&cluster, 1)).unwrap();
    cluster.remove_disks(1);
    cluster.fleet.prepare_disk(1).unwrap();
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    cluster.settle();
    // It votes again: without it there is no majority.
    cluster.fleet.kill(0).unwrap();
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    assert!(export(&cluster, "i") == content);
}

/// Two clusters, each founded alone, with one `cluster.id`.
#[test]
fn two_clusters_with_one_identity_are_told_apart_by_clients_and_disks() {
    let dir = temp_dir();
    let plan = |name: &str| FleetPlan { dir: dir.path().join(name), ..TestCluster::usual_plan(&dir, 0, &[]) };
    let (mut one, mut other) = (Fleet::empty(plan("a")).unwrap(), Fleet::empty(plan("b")).unwrap());
    other.cluster = one.cluster;
    for fleet in [&mut one, &mut other] {
        std::fs::create_dir_all(fleet.next_dir()).unwrap();
        let disk = fleet.next_dir().join("disk");
        fleet.add(free_ports(1).unwrap()[0], disk, true).unwrap();
        fleet.start_all().unwrap();
    }
    let ask = |addresses: String| {
        let mut command = Command::new(testbed_system::binary());
        command.args(["image", "ls", "--cluster", &addresses]);
        command
    };
    let (a, b) = (one.cluster_flag(), other.cluster_flag());
    assert!(ask(a.clone()).status().unwrap().success() && ask(b.clone()).status().unwrap().success());
    for addresses in [format!("{a},{b}"), format!("{b},{a}")] {
        let said = failure(ask(addresses));
        assert!(said.contains("founded apart") && said.contains(&a) && said.contains(&b), "{said}");
    }
    let disk = other.nodes[0].disks[0].clone();
    let is_stamped = || node::disks::peek(&disk).unwrap().belongs.is_some();
    wait_until("the disk to know its metadata", is_stamped);
    other.kill(0).unwrap();
    let mut add = Command::new(testbed_system::binary());
    add.args(["disk", "add", "--node", "1", "--cluster", &a]).arg(&disk);
    assert!(failure(add).contains("founded apart"));
}
