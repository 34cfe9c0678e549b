//! Hosts that forbid io_uring.

use drystone::OpenMode;
use reactor::backend::Backend;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use testbed_system::{TestCluster, binary, pattern, use_short_leases, wait_until};

const BYTES: usize = 8 << 20;
const LOG_LINE: &str = "running on epoll instead of io_uring";

/// The program, to which the kernel refuses a ring.
fn without_io_uring(dir: &Path) -> PathBuf {
    let path = dir.join("drystone-refused");
    let refuse = "strace -D -f --seccomp-bpf -o /dev/null -e trace=io_uring_setup -e inject=io_uring_setup:error=EPERM";
    std::fs::write(&path, format!("#!/bin/sh\nexec {refuse} '{}' \"$@\"\n", binary().display())).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

fn log_of(cluster: &TestCluster, index: usize) -> String {
    std::fs::read_to_string(cluster.fleet.nodes[index].dir.join("log")).unwrap()
}

#[test]
fn a_node_that_is_refused_a_ring_serves_and_says_what_that_costs() {
    // The directory in memory may forbid running programs.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = without_io_uring(dir.path());
    let mut cluster = TestCluster::prepared_as(program.clone(), 1, &[]);
    cluster.fleet.nodes[0].backend = None;
    cluster.fleet.variables.push((Backend::VARIABLE, "auto".into()));
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 8");

    let data = pattern(1, BYTES);
    cluster.import("i", &data);
    let exported = cluster.command_of(&program, &["image", "export", "i", "-"]).output().unwrap();
    assert!(exported.stdout == data, "{}", testbed_system::said(&exported));

    assert_eq!(log_of(&cluster, 0).matches(LOG_LINE).count(), 1);
    wait_until("status has a note", || cluster.run("status").contains("node 1 runs without io_uring"));
    let doctor = cluster.command_of(&program, &["doctor"]).output().unwrap();
    let findings = String::from_utf8(doctor.stdout).unwrap();
    assert!(findings.contains("runs on epoll instead"), "{findings}");
}

#[test]
fn nodes_of_both_backends_form_one_cluster_and_open_each_others_disks() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(3);
    for (node, backend) in
        cluster.fleet.nodes.iter_mut().zip([Backend::Epoll, Backend::IoUring, Backend::IoUring])
    {
        node.backend = Some(backend);
    }
    cluster.fleet.start_all().unwrap();
    cluster.make_image(BYTES as u64);
    wait_until("status names the node", || cluster.run("status").contains("node 1 runs without io_uring"));
    assert!(!log_of(&cluster, 1).contains(LOG_LINE));

    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    for (index, backend) in [(0, Backend::IoUring), (1, Backend::Epoll)] {
        cluster.fleet.kill(index).unwrap();
        image.write_at(0, &pattern(index as u64, BYTES)).unwrap();

        cluster.fleet.nodes[index].backend = Some(backend);
        cluster.start_node(index);
        cluster.settle();
    }

    wait_until("the note follows", || cluster.run("status").contains("node 2 runs without io_uring"));
    cluster.fleet.kill(2).unwrap();
    assert!(cluster.export("i") == pattern(1, BYTES));
}
