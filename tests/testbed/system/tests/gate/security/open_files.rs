//! A node whose clients would use up its open files.

use super::crowd::Crowd;
use super::tenants::Tenants;
use drystone::OpenMode;
use placement::{Node, key};
use reactor::session::Refusal;
use std::net::SocketAddr;
use testbed_system::hosts::{assert_says, run};
use testbed_system::{pattern, said, use_short_leases, wait_until};
use wire::Status;

const OPEN_FILES: usize = 256;

/// Connects until the node refuses.
fn fill(crowd: &mut Crowd, at: SocketAddr) {
    let refusal = (0..OPEN_FILES).find_map(|_| crowd.connect(at).err());
    assert_eq!(refusal, Some(Refusal::Refused(Status::Busy)));
}

#[test]
fn a_node_keeps_open_files_for_peers_and_administrators_and_names_its_limit() {
    use_short_leases();
    let mut tenants = Tenants::start(3, "--copies 3");
    tenants.ok("bob", "image create bob --size 64M");
    let node: Node = tenants.admin("root").list(key::NODES).unwrap().remove(0);
    run(&format!("prlimit --pid {} --nofile={OPEN_FILES}", tenants.cluster.fleet.pid(0).unwrap()));

    // Clients take what a peer has had, too.
    tenants.cluster.fleet.stop(1).unwrap();
    let mut anna = Crowd::of(&tenants, "anna", 0);
    fill(&mut anna, node.cores[0]);
    fill(&mut anna, node.control);
    tenants.cluster.start_node(1);
    tenants.ok("root", "status --wait-clean 60");

    let status = || {
        let mut command = tenants.command("root", "status --json");
        let output = command.env("DRYSTONE_CLUSTER", node.control.to_string()).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    wait_until("status to name the limit", || {
        fill(&mut anna, node.cores[0]);
        let status = status();
        status.contains("\"connection_limit\"") && status.contains("256 open files")
    });
    let log = std::fs::read_to_string(tenants.cluster.fleet.nodes[0].dir.join("log")).unwrap();
    assert_says(&log, "limit of 256 open files");

    drop(anna);
    tenants.open("bob", "bob", OpenMode::ReadWrite).write_at(0, &pattern(1, 4096)).unwrap();
    wait_until("the problem to end", || !status().contains("\"connection_limit\""));
}
