//! Space that nobody needs any more goes back to whoever the disks belong to.

use drystone::OpenMode;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use testbed_system::disk_rig::{Loop, may_mount};
use testbed_system::{DISK_BYTES, TestCluster, pattern, temp_dir, use_one_disk, wait_until};

const IMAGE_BYTES: u64 = 192 << 20;

/// What a disk's slices may count as used for the minutes until tombstones are purged.
const LEFT_BYTES: u64 = 24 << 20;

/// What a file takes of its file system.
fn taken(file: &Path) -> u64 {
    std::fs::metadata(file).unwrap().blocks() * 512
}

/// One node whose disks are files: one by itself and, where that is allowed, one beneath a block device.
fn cluster_on(dir: &Path, flags: &[&str]) -> (TestCluster, Vec<PathBuf>, Option<Loop>) {
    use_one_disk("a block device of the same size joins it, and each must take its share of the image");
    let mut cluster = TestCluster::prepared(1);
    let mut files = vec![cluster.only_disk(0).to_owned()];
    let device = may_mount().then(|| Loop::new(&dir.join("backing"), DISK_BYTES));
    if let Some(device) = &device {
        cluster.prepare_disk(&device.device);
        cluster.fleet.nodes[0].disks.push(device.device.clone());
        files.push(device.file.clone());
    }
    cluster.fleet.add_flags(flags);
    cluster.fleet.start_all().unwrap();
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "8"]);
    cluster.settle();
    (cluster, files, device)
}

/// Writes an image and removes it. Returns what each file took in between.
fn write_and_remove(cluster: &TestCluster, files: &[PathBuf]) -> Vec<u64> {
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    for at in (0..IMAGE_BYTES).step_by(1 << 20) {
        image.write_at(at, &pattern(at + 1, 1 << 20)).unwrap();
    }
    drop(image);
    wait_until("the slices to say what they hold", || used(cluster) >= IMAGE_BYTES);
    let full = files.iter().map(|file| taken(file)).collect();
    cluster.ok(&["image", "rm", "i"]);
    full
}

fn discarded(cluster: &TestCluster) -> u64 {
    sum(cluster, "drystone_slice_discarded_bytes_total{")
}

fn used(cluster: &TestCluster) -> u64 {
    sum(cluster, "drystone_slice_used_bytes{")
}

/// A number of all slices together.
fn sum(cluster: &TestCluster, metric: &str) -> u64 {
    let page = cluster.metrics(0);
    let of_slices = page.lines().filter(|line| line.starts_with(metric));
    of_slices.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64).sum()
}

#[test]
fn what_an_image_held_goes_back_to_the_host() {
    let dir = temp_dir();
    let (cluster, files, _device) = cluster_on(dir.path(), &["--discard", "true"]);
    let full = write_and_remove(&cluster, &files);
    let share = IMAGE_BYTES / files.len() as u64;
    for (file, full) in files.iter().zip(full) {
        assert!(full > share / 2, "{} took only {full} bytes", file.display());
        // The rest follows with the tombstones: the log's blocks lie between those that are free.
        wait_until("the file to shrink", || taken(file) < full / 2);
    }
    wait_until("the node to say so", || discarded(&cluster) > IMAGE_BYTES);
}

#[test]
fn disks_are_told_nothing_unless_that_is_wanted() {
    let dir = temp_dir();
    let (cluster, files, _device) = cluster_on(dir.path(), &[]);
    let full = write_and_remove(&cluster, &files);
    // Slices say what they hold after they have told their disks.
    wait_until("the image to be gone", || used(&cluster) < LEFT_BYTES * files.len() as u64);
    assert!(files.iter().zip(full).all(|(file, full)| taken(file) >= full));
    assert_eq!(discarded(&cluster), 0);
}
