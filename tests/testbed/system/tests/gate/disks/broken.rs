//! Disks that break under running nodes: their slices go, their nodes and all clients continue.

use reactor::backend::DiskFile;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_system::disk_rig::*;
use testbed_system::{DISK_BYTES, TestCluster, pattern, use_one_disk, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 32 << 20;
/// One of a disk's two slices may have nothing to do: then a probe finds what has become of it.
const PROBED: &[&str] = &["--disk-probe", "1"];

/// Three nodes with two disks each; the second disk of node 2 is at `disk`. A client is at work.
fn cluster_with(second: impl Fn(usize, &TestCluster) -> PathBuf, flags: &[&str]) -> TestCluster {
    use_one_disk("each node gets a second disk here, which can be broken and has two slices");
    let mut cluster = TestCluster::prepared(3);
    for index in 0..3 {
        let path = second(index, &cluster);
        cluster.prepare_disk(&path);
        cluster.fleet.nodes[index].disks.push(path);
    }
    cluster.fleet.add_flags(flags);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(IMAGE_BYTES);
    cluster
}

fn ordinary(index: usize, cluster: &TestCluster) -> PathBuf {
    cluster.fleet.nodes[index].dir.join("disk2")
}

/// The disk is named with its reason by `status`, `disk ls` and the metrics page; every copy is made again
/// elsewhere; the node lives and stops in order.
fn goes_out(mut cluster: TestCluster, load: Load, disk: &Path, reason: &str) -> TestCluster {
    let path = disk.to_str().unwrap();
    let status = wait_for_problem(&cluster, &[path, "node 2", "slices have failed", reason]);
    assert_eq!(status.nodes_up(), 3, "the node lives");
    load.more(200);
    wait_clean_elsewhere(&cluster, disk);
    load.more(200);
    load.finish(&cluster);
    let named = |line: &str| line.contains(path) && line.contains(reason);
    // A slice that fails in its node's first seconds is tried again, and is out for good only after that.
    testbed_system::wait_until("the metrics page and `disk ls` to name the disk", || {
        cluster.metrics(1).lines().any(|line| line.starts_with("drystone_slice_failed{") && named(line))
            && cluster.ok(&["disk", "ls"]).lines().any(|line| line.contains("FAILED") && named(line))
    });
    cluster.fleet.stop(1).unwrap();
    cluster
}

#[test]
fn a_disk_that_is_cut_short_goes_out_and_its_node_serves_from_the_other() {
    use_short_leases();
    let cluster = cluster_with(ordinary, PROBED);
    let load = Load::start(&cluster);
    load.more(300);
    let disk = cluster.fleet.nodes[1].disks[1].clone();

    // A write past its end makes a file whole again, with holes that are repaired. Only a read past the end shows the cut, and
    // clients read from primaries. So the file is kept short while scrubs read it.
    let file = OpenOptions::new().write(true).open(&disk).unwrap();
    testbed_system::wait_until("a read to find the cut", || {
        let mut scrub = cluster.command(&["pg", "scrub", "--deep", "--pool", "p"]).spawn().unwrap();
        testbed_system::wait_until("the scrub to end", || {
            file.set_len(1 << 20).unwrap();
            scrub.try_wait().unwrap().is_some()
        });
        scrub.wait().unwrap();
        cluster.ok(&["status"]).contains("slices have failed")
    });
    goes_out(cluster, load, &disk, "");
}

#[test]
fn a_disk_that_vanishes_goes_out_and_its_node_serves_from_the_other() {
    use_short_leases();
    need_mounts();
    let dir = testbed_system::temp_dir();
    let device = Loop::new(&dir.path().join("backing"), DISK_BYTES);
    let cluster =
        cluster_with(|index, c| if index == 1 { device.device.clone() } else { ordinary(index, c) }, PROBED);
    let load = Load::start(&cluster);
    load.more(300);
    device.shrink(1 << 20);
    // Likewise: a write past the end of a device finds no space, a read finds nothing.
    goes_out(cluster, load, &device.device, "");
}

#[test]
fn an_idle_disk_that_is_cut_short_is_noticed_although_nobody_uses_it() {
    let cluster = cluster_with(ordinary, &["--disk-probe", "1"]);
    let disk = cluster.fleet.nodes[1].disks[1].clone();
    OpenOptions::new().write(true).open(&disk).unwrap().set_len(1 << 20).unwrap();
    let path = disk.to_str().unwrap();
    let status = wait_for_problem(&cluster, &[path, "node 2", "slices have failed"]);
    assert_eq!(status.nodes_up(), 3, "the node lives");
    wait_clean_elsewhere(&cluster, &disk);
}

#[test]
fn an_idle_disk_that_is_zeroed_is_noticed_although_nobody_uses_it() {
    let cluster = cluster_with(ordinary, PROBED);
    let disk = cluster.fleet.nodes[1].disks[1].clone();
    let path = disk.to_str().unwrap();
    tool("fallocate", &["--punch-hole", "--length", &DISK_BYTES.to_string(), path]);

    wait_for_problem(&cluster, &[path, "node 2", "superblock"]);
    wait_clean_elsewhere(&cluster, &disk);
}

#[test]
fn a_disk_whose_file_system_is_full_goes_out_and_its_node_serves_from_the_other() {
    use_short_leases();
    need_mounts();
    let dir = testbed_system::temp_dir();
    // Far less than the disk claims to have.
    const SMALL_BYTES: usize = 4 << 20;
    let small = Mount::tmpfs(&dir.path().join("small"), SMALL_BYTES as u64);
    let cluster =
        cluster_with(|index, c| if index == 1 { small.at.join("disk2") } else { ordinary(index, c) }, &[]);
    let load = Load::start(&cluster);
    load.more(100);

    // The client alone may need a minute to fill it: it pauses, and placement may give this disk only an eighth of its writes.
    let filled = std::fs::write(small.at.join("filler"), vec![1; SMALL_BYTES]);
    assert_eq!(filled.unwrap_err().kind(), std::io::ErrorKind::StorageFull);

    let disk = small.at.join("disk2");
    let status =
        wait_for_problem(&cluster, &[disk.to_str().unwrap(), "is sound, but is out of service", "make room"]);
    assert_eq!(status.nodes_up(), 3, "the node lives");
    load.more(200);
    wait_clean_elsewhere(&cluster, &disk);
    load.finish(&cluster);
}

#[test]
fn a_node_that_restarts_on_a_full_file_system_serves_the_only_copies() {
    use_short_leases();
    use_one_disk("all data must lie on the full file system");
    need_mounts();
    const SMALL_BYTES: usize = 160 << 20;
    let dir = testbed_system::temp_dir();
    let small = Mount::tmpfs(&dir.path().join("small"), SMALL_BYTES as u64);
    let mut cluster = TestCluster::prepared(1);
    cluster.swap_only_disk(0, small.at.join("disk"));
    cluster.prepare_disk(&small.at.join("disk"));
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 8");
    let data = pattern(1, 4 << 20);
    cluster.import("i", &data);

    cluster.fleet.stop(0).unwrap();
    let filled = std::fs::write(small.at.join("filler"), vec![1; SMALL_BYTES]);
    assert_eq!(filled.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    cluster.start_node(0);

    wait_for_problem(&cluster, &["is sound, but takes no new data"]);
    assert!(cluster.export("i") == data);
}

#[test]
fn a_disk_that_hangs_goes_out_and_its_node_serves_from_the_other_and_stops_in_order() {
    use_short_leases();
    need_mounts();
    let dir = testbed_system::temp_dir();
    let mut under = Mount::ext4(&dir.path().join("mnt"), &dir.path().join("ext4"), 256 << 20);
    let device = Loop::new(&under.at.join("backing"), DISK_BYTES);
    let cluster = cluster_with(
        |index, c| if index == 1 { device.device.clone() } else { ordinary(index, c) },
        &["--disk-timeout", "2"],
    );
    let load = Load::start(&cluster);
    load.more(300);
    under.freeze();
    wait_for_problem(&cluster, &["slices have failed", "hangs"]);
    // As `disk note` may: whoever reads through the page cache now keeps the device's lock, and the node must not need that.
    let from = format!("if={}", device.device.display());
    let mut reader = Command::new("dd")
        .args([&from, "of=/dev/null", "skip=65536", "count=1", "status=none"])
        .spawn()
        .unwrap();
    let cluster = goes_out(cluster, load, &device.device, "hangs");
    under.thaw();
    reader.wait().unwrap();
    drop(cluster);
}

#[test]
fn a_node_starts_without_the_disk_that_is_no_longer_its_own_and_says_so() {
    use_short_leases();
    let mut cluster = cluster_with(ordinary, &[]);
    let load = Load::start(&cluster);
    load.more(100);
    cluster.fleet.stop(1).unwrap();
    // Somebody has put a disk of another cluster into the slot.
    let disk = cluster.fleet.nodes[1].disks[1].clone();
    let other = "00000000000000000000000000000abc";
    let path = disk.to_str().unwrap();
    cluster.ok(&["disk", "prepare", path, "--overwrite", "--slices", "2", "--cluster-id", other]);
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    wait_for_problem(&cluster, &["node 2", "belongs to cluster 00000000000000000000000000000abc"]);
    goes_out(cluster, load, &disk, "is not there");
}

#[test]
fn a_disk_that_is_still_locked_at_the_start_is_taken_when_it_is_released() {
    use_short_leases();
    let mut cluster = cluster_with(ordinary, &[]);
    cluster.fleet.stop(1).unwrap();
    let lock = DiskFile::open(&cluster.fleet.nodes[1].disks[0]).unwrap();
    cluster.start_node(1);
    wait_for_problem(&cluster, &["node 2", "in use by another process"]);

    drop(lock);
    wait_until("the disk to serve", || !cluster.ok(&["disk", "ls"]).contains("FAILED"));
    let status = cluster.settle();
    assert!(status.problems.is_empty(), "{:?}", status.problems);
}

#[test]
fn a_node_starts_and_stops_beside_a_hung_drive_and_takes_it_when_it_answers() {
    use_short_leases();
    use_one_disk("the drive that hangs is the node's second disk");
    need_mounts();
    let dir = testbed_system::temp_dir();
    let mut under = Mount::ext4(&dir.path().join("mnt"), &dir.path().join("ext4"), 256 << 20);
    let device = Loop::new(&under.at.join("backing"), DISK_BYTES);
    let path = device.device.to_str().unwrap();

    let mut cluster = TestCluster::prepared(1);
    cluster.fleet.add_disk(0, device.device.clone()).unwrap();
    cluster.fleet.start_all().unwrap();
    cluster.fleet.stop(0).unwrap();

    // A loop device works in order, so reads hang behind a write to the frozen file system. This one changes nothing.
    tool("blockdev", &["--flushbufs", path]);
    under.freeze();
    let mut writer = Command::new("dd")
        .args([format!("if={path}"), format!("of={path}")])
        .args(["bs=4096", "skip=4096", "seek=4096", "count=1", "iflag=direct", "oflag=direct", "status=none"])
        .spawn()
        .unwrap();
    let in_flight = Path::new("/sys/block").join(device.device.file_name().unwrap()).join("inflight");
    wait_until("the write to hang", || !std::fs::read_to_string(&in_flight).unwrap().ends_with(" 0\n"));

    cluster.fleet.add_flags(&["--disk-timeout", "3"]);
    cluster.fleet.start_all().unwrap();
    cluster.fleet.stop(0).unwrap();
    cluster.fleet.start_all().unwrap();
    wait_for_problem(&cluster, &[path, "the disk hangs"]);
    wait_for_problem(&cluster, &[path, "has hung since the node started"]);
    assert!(!cluster.ok(&["disk", "ls"]).contains("not there"));
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "4"]);
    cluster.settle();

    under.thaw();
    assert!(writer.wait().unwrap().success());
    wait_until("the disk to serve", || {
        let status = admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap();
        let is_named = status.problem_list.iter().any(|problem| problem.sentence.contains(path));
        !is_named && status.disks.iter().filter(|disk| disk.slices_failed == 0).count() == 2
    });
}
