//! Processes that have no file descriptor left. Idle connections take them, as a lowered hard limit could not be raised again.

#![allow(clippy::disallowed_methods, reason = "these tests take descriptors, and measure CPU time")]

use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use support_os::procfs::cpu_time;
use testbed_system::hosts::{assert_says, run};
use testbed_system::nbd::{Attached, answer};
use testbed_system::{TestCluster, use_short_leases, wait_until};
use testbed_vhost_front::Front;

/// The descriptors that a process has for its peers once the idle connections have gone.
const SPARE_FILES: usize = 48;

fn open_files(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

/// Returns the new limit.
fn lower_limit(pid: u32) -> usize {
    let limit = 2 * open_files(pid) + SPARE_FILES;
    run(&format!("prlimit --pid {pid} --nofile={limit}"));
    limit
}

#[test]
fn nodes_without_descriptors_are_named_and_their_sound_peers_are_not_excluded() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    let mut admin = cluster.admin();
    let nodes: Vec<placement::Node> = admin.list(placement::key::NODES).unwrap();

    // On a tie the arbiter keeps the low numbers.
    let mut idle = Vec::new();
    for (index, node) in nodes.iter().enumerate().take(2) {
        let limit = lower_limit(cluster.fleet.pid(index).unwrap());
        idle.extend((0..2 * limit).map(|_| TcpStream::connect(node.cores[0]).unwrap()));
    }

    let mut problems = || admin_reports::health::ClusterStatus::read(&mut admin).unwrap().problems.join("\n");
    wait_until("the lack to be named", || problems().matches("has run out of file descriptors").count() == 2);

    // Its members have to connect to each other.
    let mut create = cluster.command(&["pool", "create", "p", "--copies", "3", "--pgs", "16"]);
    let created = create.env("DRYSTONE_CLUSTER", nodes[2].control.to_string()).output().unwrap();
    assert!(created.status.success(), "{}", testbed_system::said(&created));

    let mut said = String::new();
    wait_until("two nodes to be excluded", || {
        said = problems();
        said.matches("is excluded").count() == 2
    });
    assert_says(&said, "node 1 (host1) is excluded: it ran out of file descriptors");
    assert_says(&said, "node 2 (host2) is excluded: it ran out of file descriptors");
    assert!(said.contains("LimitNOFILE") && !said.contains("cables"), "{said}");

    drop(idle);
    wait_until("all to be well", || {
        said = problems();
        assert!(!said.contains("(host3) is excluded") && !said.contains("(host4) is excluded"), "{said}");
        said.is_empty()
    });
}

#[test]
fn an_attach_service_without_descriptors_rests_and_then_lets_the_waiting_machine_in() {
    const WATCHED: Duration = Duration::from_secs(1);

    let cluster = TestCluster::with_image(1, 1 << 20);
    let served = Attached::for_machines(&cluster);
    let socket = served.dir.path().join("i.sock");
    wait_until("the image's socket", || socket.exists());

    let pid = served.child.id();
    let limit = lower_limit(pid);
    let idle = Vec::from_iter((0..limit).map(|_| UnixStream::connect(&served.socket).unwrap()));
    wait_until("its descriptors to run out", || open_files(pid) >= limit);

    let waiting = UnixStream::connect(&socket).unwrap();
    let before = cpu_time(pid).unwrap().total();
    // This awaits nothing: it is the period over which the CPU time is measured.
    std::thread::sleep(WATCHED);
    let spent = cpu_time(pid).unwrap().total() - before;
    assert!(spent < WATCHED / 5, "it has spun for {spent:?}");

    drop((idle, waiting));
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    front.submit(0, 0, Some(7));
    front.kick().unwrap();
    answer(&mut front, &connection);
}
