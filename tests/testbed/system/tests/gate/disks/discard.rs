//! Space that nobody needs any more goes back to whoever the disks belong to.

use drystone::OpenMode;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use testbed_system::disk_rig::{Loop, may_mount, need_mounts};
use testbed_system::hosts::{Host, assert_says};
use testbed_system::{DISK_BYTES, TestCluster, pattern, temp_dir, use_one_disk, wait_until};

const IMAGE_BYTES: u64 = 192 << 20;

/// What a disk's slices may count as used for the minutes until tombstones are purged.
const LEFT_BYTES: u64 = 24 << 20;

const MIB: usize = 1 << 20;
/// A block of what was on a drive before.
const MARK: [u8; 4096] = [0x55; 4096];
const BLOCKS_PER_MIB: usize = MIB / MARK.len();
const PREPARE: &str = "disk prepare --cluster-id 5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";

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

fn mark(disk: &Path, mebibytes: Range<usize>) {
    let file = std::fs::OpenOptions::new().write(true).open(disk).unwrap();
    let marks = MARK.repeat(mebibytes.len() * BLOCKS_PER_MIB);
    file.write_all_at(&marks, (mebibytes.start * MIB) as u64).unwrap();
    file.sync_all().unwrap();
}

/// How many blocks still have their mark. A discard of a loop device punches a hole into its file.
fn marked(file: &Path, mebibytes: Range<usize>) -> usize {
    let file = std::fs::OpenOptions::new().read(true).open(file).unwrap();
    let mut bytes = vec![0; mebibytes.len() * MIB];
    file.read_exact_at(&mut bytes, (mebibytes.start * MIB) as u64).unwrap();
    bytes.chunks(MARK.len()).filter(|block| **block == MARK).count()
}

#[test]
fn disks_on_loop_devices_are_discarded_once_and_only_when_they_are_taken() {
    need_mounts();
    let host = Host::new(1);
    let drive = Loop::new(&host.path("drive"), 48 << 20);
    let prepare = format!("{PREPARE} {}", drive.device.display());
    mark(&drive.device, 0..48);

    host.refuses(&prepare, "unknown data");
    host.ok(&format!("{prepare} --overwrite --dry-run"));
    assert_eq!(marked(&drive.file, 0..48), 48 * BLOCKS_PER_MIB);

    host.ok(&format!("{prepare} --overwrite"));
    assert_eq!(marked(&drive.file, 0..48), 0);

    mark(&drive.device, 8..16);
    assert_says(&host.ok(&prepare), "nothing changed");
    assert_eq!(marked(&drive.file, 8..16), 8 * BLOCKS_PER_MIB);
}

#[test]
fn disks_on_loop_devices_discard_their_own_share_of_an_ssd_and_no_other() {
    need_mounts();
    let host = Host::new(1);
    let ssd = Loop::new(&host.path("ssd"), 50 << 20);
    let middle = Loop::new(&host.path("middle"), 96 << 20);
    let prepare = format!("{PREPARE} --fast {} --fast-size 16M", ssd.device.display());
    host.blank("first", 96);
    host.blank("last", 96);

    // An SSD that is new to the cluster is taken as a whole.
    mark(&ssd.device, 1..49);
    host.ok(&format!("{prepare} first"));
    assert_eq!(marked(&ssd.file, 1..49), 0);

    // The three shares fill the SSD, so the middle disk can only get its own again.
    host.ok(&format!("{prepare} {} last", middle.device.display()));
    mark(&ssd.device, 1..50);
    mark(&middle.device, 8..16);
    host.ok(&format!("{prepare} {} --overwrite", middle.device.display()));

    let left = [1..17, 17..33, 33..50].map(|part| marked(&ssd.file, part));
    assert_eq!(left, [16 * BLOCKS_PER_MIB, 0, 17 * BLOCKS_PER_MIB]);
    assert_eq!(marked(&middle.file, 8..16), 0);
}

#[test]
fn a_file_that_is_prepared_keeps_its_space() {
    let host = Host::new(1);
    host.ok(&format!("{PREPARE} file --create 48MiB --allocate"));
    assert!(taken(&host.path("file")) >= 48 << 20);
}
