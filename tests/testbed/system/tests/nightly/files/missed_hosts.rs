//! The clients' host misses one host of a cluster in which nothing else is wrong.

use crate::network::Network;
use admin_cluster::cluster::Cluster;
use meta::problems::ProblemKind;
use rustix::process::Signal;
use std::io::Write;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::disk_rig::log_file;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::{in_network, isolated, run};
use testbed_system::nbd::{Raw, serving};
use testbed_system::stalled::{wait_for_log, wait_for_no_reports, wait_for_problem};

const NAMED_WITHIN: Duration = Duration::from_secs(30);
const NBD_WRITE: u16 = 1;

/// Frames for that address go to nobody, and neither side is told.
fn miss(address: &str) {
    run(&format!("ip neigh replace {address} lladdr 02:00:00:00:ff:ff nud permanent dev switch"));
}

/// Administration from a host that reaches everything.
fn on_first_host(work: impl FnOnce(&mut Cluster) + Send) {
    in_network(0, || work(&mut Cluster::at(&["192.0.2.1:7700".parse().unwrap()]).unwrap()));
}

fn assert_named(kind: ProblemKind, words: &[&str]) {
    let deadline = Deadline::after(NAMED_WITHIN);
    on_first_host(|admin| {
        let problem = wait_for_problem(admin, kind, words);
        assert_eq!(problem.subject.name, drystone::this_program().host);
    });
    assert!(!deadline.passed());
}

#[test]
fn a_hypervisor_that_misses_one_node_is_served_and_named_until_it_is_killed() {
    isolated(|| {
        let network = Network::start();
        let host = &network.hosts[0];
        host.ok("image create vm1 --size 1G");
        let socket = host.path("nbd.sock");
        let log = host.path("attach.log");
        let mut attach = serving(host.command("attach --socket").arg(&socket).stderr(log_file(&log)));
        let mut disk = Raw::connect(&socket, "vm1");

        miss(&network.hosts[2].address);
        for index in 0..64 {
            disk.send(NBD_WRITE, index << 23, 512).unwrap();
            disk.stream.write_all(&[1; 512]).unwrap();
            assert_eq!(disk.reply(), 0);
        }
        assert_named(ProblemKind::ClientLinkFaulty, &["192.0.2.254", "node 3", "passes no packets"]);
        wait_for_log(&log, "the link to node 3 passes no packets");
        assert!(host.ok("explain node 3").contains("passes no packets"));

        attach.kill().unwrap();
        attach.wait().unwrap();
        on_first_host(wait_for_no_reports);
    });
}

#[test]
fn a_leader_that_its_mount_misses_moves() {
    isolated(|| {
        let network = Network::start();
        let mount = network.mount();
        let first = network.leader();
        std::fs::write(mount.at("old"), "kept").unwrap();

        miss(&network.hosts[first].address);
        run(&format!("timeout -s KILL 30 cp {} {}", mount.at("old").display(), mount.at("new").display()));
        assert_eq!(std::fs::read(mount.at("new")).unwrap(), b"kept");

        run(&format!("ip neigh del {} dev switch", network.hosts[first].address));
        assert_ne!(network.leader(), first);
    });
}

#[test]
fn a_mount_that_misses_the_only_service_is_named_until_it_reaches_it() {
    isolated(|| {
        let mut network = Network::start();
        network.end_service(0, Signal::TERM);
        network.end_service(1, Signal::TERM);
        let leader = &network.hosts[network.leader()];
        let log = leader.path("mount.log");
        let mut command = leader.command("");
        command.stderr(log_file(&log));
        let mount = Mounted::by(command, "home", leader.path("mnt"), &[]);

        miss(&leader.address);
        let mut touch = Command::new("touch").arg(mount.at("new")).spawn().unwrap();
        assert_named(
            ProblemKind::RequestsStalled,
            &["192.0.2.254", "fs/home", &format!("leader on {}", leader.name), "cannot reach"],
        );
        wait_for_log(&log, "which the client cannot reach");

        run(&format!("ip neigh del {} dev switch", leader.address));
        assert!(touch.wait().unwrap().success());
        wait_for_log(&log, "no request is stalled any more");
        on_first_host(wait_for_no_reports);
    });
}
