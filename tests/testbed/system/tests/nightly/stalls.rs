//! Disks, addresses and peers that come late or answer nothing for a while.

use admin_reports::health::ClusterStatus;
use std::path::Path;
use testbed_system::disk_rig::{Load, Mount, need_mounts, wait_for_problem};
use testbed_system::{DISK_BYTES, TestCluster, temp_dir, use_one_disk, wait_until};

const IMAGE_BYTES: u64 = 32 << 20;

/// A cluster whose disks lie on file systems of their own that can be frozen, as a machine's backup does it. They are
/// bridged after two seconds.
fn on_frozen_ground(dir: &Path, nodes: u64, copies: u64) -> (TestCluster, Vec<Mount>) {
    use_one_disk("all that a node has must lie on the file system that is frozen");
    let mut cluster = TestCluster::prepared_with(nodes, &["--disk-timeout", "2"]);
    let mut grounds = Vec::new();
    for index in 0..nodes as usize {
        let (at, file) = (dir.join(format!("m{index}")), dir.join(format!("fs{index}")));
        let ground = Mount::ext4(&at, &file, 2 * DISK_BYTES);
        let disk = ground.at.join("disk");
        cluster.prepare_disk(&disk);
        cluster.swap_only_disk(index, disk);
        grounds.push(ground);
    }
    cluster.fleet.start_all().unwrap();
    cluster.ok(&["pool", "create", "p", "--copies", &copies.to_string(), "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    (cluster, grounds)
}

fn wait_well(cluster: &TestCluster) {
    wait_until("everything to be well", || {
        let status = ClusterStatus::read(&mut cluster.admin()).unwrap();
        status.is_clean() && status.problems.is_empty()
    });
}

#[test]
fn disks_that_are_frozen_one_after_the_other_are_bridged_and_taken_back() {
    need_mounts();
    let dir = temp_dir();
    let (mut cluster, mut grounds) = on_frozen_ground(dir.path(), 3, 3);
    let load = Load::start(&cluster);
    load.more(200);
    for ground in &mut grounds {
        ground.freeze();
        wait_for_problem(&cluster, &[ground.at.to_str().unwrap(), "disk hangs"]);
        load.more(200);
        ground.thaw();
        wait_well(&cluster);
    }
    load.finish(&cluster);
    cluster.fleet.stop_all().unwrap();
}

#[test]
fn all_disks_may_be_frozen_at_once() {
    need_mounts();
    let dir = temp_dir();
    let (mut cluster, mut grounds) = on_frozen_ground(dir.path(), 3, 3);
    let load = Load::start(&cluster);
    load.more(200);
    grounds.iter_mut().for_each(Mount::freeze);
    let status = wait_for_problem(&cluster, &["disk hangs"]);
    assert_eq!(status.nodes_up(), 3);
    grounds.iter_mut().for_each(Mount::thaw);
    wait_well(&cluster);
    load.more(200);
    load.finish(&cluster);
    cluster.fleet.stop_all().unwrap();
}

#[test]
fn the_only_copy_is_waited_for_and_named() {
    need_mounts();
    let dir = temp_dir();
    let (cluster, mut grounds) = on_frozen_ground(dir.path(), 1, 1);
    let load = Load::start(&cluster);
    load.more(100);
    grounds[0].freeze();
    let disk = cluster.only_disk(0).to_str().unwrap();
    wait_for_problem(&cluster, &[disk, "disk hangs", "nobody else has all that it holds"]);
    grounds[0].thaw();
    load.more(100);
    wait_well(&cluster);
    load.finish(&cluster);
}
