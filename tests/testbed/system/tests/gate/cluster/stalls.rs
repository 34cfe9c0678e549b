//! Disks, addresses and peers that come late or answer nothing for a while.

use admin_reports::health::ClusterStatus;
use drystone::OpenMode;
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::disk_rig::wait_for_problem;
use testbed_system::{LIMIT, TestCluster, pattern, use_short_leases, wait_until};

#[test]
fn a_hang_up_does_not_end_a_node() {
    use_short_leases();
    let mut cluster = TestCluster::start(1);
    cluster.fleet.signal(0, Signal::HUP).unwrap();
    let log = cluster.fleet.nodes[0].dir.join("log");
    wait_until("the node to pass over it", || std::fs::read_to_string(&log).unwrap().contains("SIGHUP"));
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "1"]);
    cluster.fleet.stop(0).unwrap();
}

#[test]
fn systemd_hears_for_whom_a_node_waits_and_that_it_is_ready_when_it_serves() {
    let mut cluster = TestCluster::prepared(3);
    let socket = cluster.dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(LIMIT)).unwrap();
    let hear = || {
        let mut bytes = [0; 4096];
        let length = systemd.recv(&mut bytes).expect("the node says how far it is");
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    let wait_for = |news: &str| {
        for said in std::iter::repeat_with(hear).take_while(|said| said != news) {
            assert!(!said.contains("READY") || said.ends_with("serving"), "{said}");
        }
    };

    let mut command = cluster.fleet.command(&cluster.fleet.nodes[0]);
    command.env("NOTIFY_SOCKET", &socket).stdout(Stdio::null()).stderr(Stdio::null());
    let mut first = command.spawn().unwrap();
    let said = hear();
    assert!(said.starts_with("EXTEND_TIMEOUT_USEC=") && said.ends_with("disks: 0 of 2 are open"), "{said}");
    // Alone it is not a majority.
    let [second, third] = [1, 2].map(|index| cluster.fleet.nodes[index].control);
    wait_for(&format!(
        "EXTEND_TIMEOUT_USEC=120000000\nSTATUS=waiting for voters 2 at {second}, 3 at {third}"
    ));
    for index in [1, 2] {
        cluster.fleet.spawn(index).unwrap();
    }
    wait_for("READY=1\nSTATUS=serving");
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    wait_for("STOPPING=1\nSTATUS=stopping");
    assert!(wait_for_exit(&mut first, Deadline::after(LIMIT)).unwrap().unwrap().success());
}

#[test]
fn a_disk_that_comes_late_is_taken_whichever_of_the_configured_names_it_has() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(1);
    let dir = cluster.fleet.nodes[0].dir.clone();
    let [first, second] = [0, 1].map(|index| cluster.fleet.nodes[0].disks[index].clone());
    let third = dir.join("disk3");
    cluster.fleet.start_all().unwrap();
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", "32MiB"]);
    let data = pattern(1, 32 << 20);
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().write_at(0, &data).unwrap();
    cluster.fleet.stop(0).unwrap();

    // The drive that the kernel finds first has the name of the other now.
    std::fs::rename(&first, dir.join("away")).unwrap();
    std::fs::rename(&second, &first).unwrap();
    cluster.fleet.nodes[0].disks.push(third.clone());
    cluster.fleet.spawn(0).unwrap();
    cluster.fleet.wait_ready(0).unwrap();
    wait_for_problem(&cluster, &[second.to_str().unwrap(), "does not exist"]);
    std::fs::rename(dir.join("away"), &second).unwrap();
    wait_until("both disks to serve", || {
        let status = ClusterStatus::read(&mut cluster.admin()).unwrap();
        status.is_clean() && status.problems.iter().all(|problem| problem.contains("disk3"))
    });
    let mut read = vec![0; data.len()];
    cluster.client().open("i", OpenMode::ReadOnly).unwrap().read_at(0, &mut read).unwrap();
    assert!(read == data, "the bytes changed");

    std::fs::write(dir.join("foreign"), pattern(2, 2 << 20)).unwrap();
    std::fs::rename(dir.join("foreign"), &third).unwrap();
    let log = dir.join("log");
    wait_until("the foreign disk to be left alone", || {
        std::fs::read_to_string(&log).unwrap().contains("not Drystone's")
    });
    cluster.fleet.stop(0).unwrap();
}
