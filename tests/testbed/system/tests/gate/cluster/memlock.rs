//! Hosts that let a process lock little memory.

use drystone::OpenMode;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_system::{TestCluster, binary, pattern, use_short_leases};

/// What a user may lock in most distributions, in all processes together. A node's buffers have 64 MiB.
const LIMIT_BYTES: u64 = 8 << 20;

/// The program under a limit that root has to keep, too.
fn limited(dir: &Path) -> PathBuf {
    let path = dir.join("drystone-limited");
    let drop_capability =
        if rustix::process::geteuid().is_root() { "setpriv --bounding-set=-ipc_lock" } else { "" };
    let program = binary().display().to_string();
    let script =
        format!("#!/bin/sh\nexec {drop_capability} prlimit --memlock={LIMIT_BYTES} '{program}' \"$@\"\n");
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[test]
fn three_nodes_of_a_user_who_may_lock_little_say_so_and_serve() {
    use_short_leases();
    // Where tests are built, programs may be run; of a directory in memory nobody knows.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut cluster = TestCluster::prepared_as(limited(dir.path()), 3, &[]);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(16 << 20);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    let (data, mut read) = (pattern(7, 8 << 20), vec![0; 8 << 20]);
    image.write_at(0, &data).unwrap();
    image.read_at(0, &mut read).unwrap();
    assert!(read == data);

    let logs: Vec<String> = cluster
        .fleet
        .nodes
        .iter()
        .map(|node| std::fs::read_to_string(node.dir.join("log")).unwrap())
        .collect();
    for log in &logs {
        assert!(log.contains("the memlock limit is too low to register buffers"), "{log}");
    }
    let registered = |index: usize| {
        let metrics = cluster.metrics(index);
        let lines = metrics.lines().filter(|line| line.starts_with("drystone_loop_buffer_registered_bytes{"));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>()
    };
    assert_eq!((0..3).map(registered).sum::<f64>(), 0.0);
    // A client of the same user finds room for its ring, too.
    let listed = Command::new(limited(dir.path()))
        .args(["image", "ls"])
        .env("DRYSTONE_CLUSTER", cluster.fleet.cluster_flag())
        .output();
    let listed = listed.unwrap();
    assert!(listed.status.success(), "{}", testbed_system::said(&listed));
    cluster.fleet.stop_all().unwrap();
}
