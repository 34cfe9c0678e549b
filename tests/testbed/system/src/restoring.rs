//! Clusters that lose their metadata, and what was on them.

use crate::{LIMIT, TestCluster, failure, pattern, said, wait_until};
use demo::fleet::FleetNode;
use drystone::OpenMode;
use engine_control::Thresholds;
use engine_store::superblock::FIRST_SLICE_BYTES;
use engine_store::{CATALOG_OFFSETS, JournalMaps, SliceSuper};
use node::metadata_backup::{Backup, pack, read_catalogue, read_disk};
use placement::losses::{VOLUME_LOSSES, VolumeLosses};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::BLOCK_BYTES;

/// Images with the seed of their bytes and their size.
pub type Contents = BTreeMap<String, (u64, usize)>;

/// Makes an image and fills it.
pub fn make(cluster: &TestCluster, contents: &mut Contents, name: &str, pool: &str, bytes: usize) {
    cluster.ok(&["image", "create", name, "--pool", pool, "--size", &bytes.to_string()]);
    fill(cluster, contents, name, bytes);
}

/// Writes an image again, all of it.
pub fn fill(cluster: &TestCluster, contents: &mut Contents, name: &str, bytes: usize) {
    let seed = contents.values().map(|(seed, _)| *seed).max().unwrap_or(0) + 1;
    let image = cluster.client().open(name, OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(seed, bytes)).unwrap();
    contents.insert(name.to_owned(), (seed, bytes));
}

/// Every byte is what was written.
pub fn compare(cluster: &TestCluster, contents: &Contents) {
    let client = cluster.client();
    for (name, (seed, bytes)) in contents {
        let image = client.open(name, OpenMode::ReadOnly).unwrap();
        let mut read = vec![0; *bytes];
        image.read_at(0, &mut read).unwrap();
        assert!(read == pattern(*seed, *bytes), "image {name} does not read as written");
    }
}

/// What was in a node's directory is gone, but for the disks that the fleet keeps there.
pub fn lose_metadata(cluster: &TestCluster, index: usize) {
    let dir = &cluster.fleet.nodes[index].dir;
    std::fs::remove_file(dir.join("meta")).unwrap();
    // Not there yet when the node ran for a moment only.
    let _ = std::fs::remove_dir_all(dir.join("backups"));
}

/// `drystone meta COMMAND…` for a node that is stopped.
pub fn offline(cluster: &TestCluster, index: usize, command: &[&str]) -> Command {
    let node = &cluster.fleet.nodes[index];
    let mut all = cluster.command(&["meta"]);
    all.args(command).args([
        "--cluster-id",
        &cluster.fleet.cluster.to_string(),
        "--id",
        &node.id.to_string(),
    ]);
    for voter in cluster.fleet.nodes.iter().filter(|node| node.voter) {
        all.args(["--voter", &format!("{}@{}", voter.id, voter.control)]);
    }
    all.arg("--data-dir").arg(&node.dir);
    for disk in &node.disks {
        all.arg("--disk").arg(disk);
    }
    all.args(["--meta-bytes", cluster.fleet.flag("--meta-bytes").unwrap_or("16MiB")]);
    all
}

/// Runs such a command, first without `--yes`: then it says what it would do, and changes nothing.
pub fn revive(cluster: &TestCluster, index: usize, command: &[&str]) -> String {
    let region = cluster.fleet.nodes[index].dir.join("meta");
    let before = region.exists().then(|| std::fs::read(&region).unwrap());
    let refused = failure(offline(cluster, index, command));
    assert!(refused.contains("nothing was changed") && refused.contains("--yes"), "{refused}");
    assert!(region.exists().then(|| std::fs::read(&region).unwrap()) == before, "{command:?} without --yes");
    let output = offline(cluster, index, &[command, &["--yes"]].concat()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command whose arguments have no spaces.
pub fn run(cluster: &TestCluster, command: &str) -> String {
    cluster.ok(&command.split(' ').collect::<Vec<_>>())
}

/// Writes into an image, and waits until the image is no longer in use.
pub fn write(cluster: &TestCluster, name: &str, offset: usize, bytes: &[u8]) {
    cluster.client().open(name, OpenMode::ReadWrite).unwrap().write_at(offset as u64, bytes).unwrap();
    wait_until("the writer to be gone", || {
        !cluster.ok(&["image", "info", name, "--no-space"]).contains("\nopen ")
    });
}

/// Waits until every disk knows all pools, images and snapshots as they are.
pub fn wait_for_catalogues(cluster: &TestCluster) {
    wait_for_catalogues_of(cluster, 0..cluster.fleet.nodes.len());
}

/// Waits until the disks of these nodes know all pools, images, snapshots and losses as they are.
pub fn wait_for_catalogues_of(cluster: &TestCluster, nodes: Range<usize>) {
    wait_until("the disks to know the present state", || {
        let state = |backup: Backup| (backup.age().own.digest, backup.get::<VolumeLosses>(VOLUME_LOSSES));
        let now = state(Backup::decode(&cluster.ok(&["meta", "backup", "-"])).unwrap());
        let knows = |backup: Backup| state(backup) == now;
        // The journal is written first. A catalogue that follows every change has to have the state too.
        let is_settled = |catalogue: Backup| knows(catalogue.clone()) || may_lag(&catalogue);
        cluster.fleet.nodes[nodes.clone()].iter().flat_map(|node| &node.disks).all(|disk| {
            read_disk(disk).unwrap().is_some_and(knows)
                && read_catalogue(disk).unwrap().is_some_and(is_settled)
        })
    });
}

fn may_lag(catalogue: &Backup) -> bool {
    catalogue.gaps().is_some() || pack(catalogue).len() > Thresholds::DEFAULT.prompt_catalogue_bytes_max
}

/// Confirms restored metadata as soon as that is possible.
pub fn confirm(cluster: &TestCluster) {
    confirm_within(cluster, LIMIT);
}

/// The same with a limit of its own. A failure shows the last refusal.
pub fn confirm_within(cluster: &TestCluster, limit: Duration) {
    const PAUSE: Duration = Duration::from_millis(100);

    let deadline = Deadline::after(limit);
    loop {
        let output = cluster.command(&["meta", "confirm"]).output().unwrap();
        if output.status.success() {
            return;
        }

        assert!(!deadline.passed(), "gave up waiting for `meta confirm`: {}", said(&output));
        std::thread::park_timeout(PAUSE);
    }
}

/// Three stopped nodes without metadata, and the bytes of all their images. The first has missed a rollback, a shrink, a clone, a
/// rename, a removal, and an image's return from the trash.
pub fn with_a_host_that_was_down() -> (TestCluster, BTreeMap<&'static str, Vec<u8>>) {
    const MIB: usize = 1 << 20;
    let mut cluster = TestCluster::start(3);
    run(&cluster, "pool create p --copies 3 --pgs 4");
    cluster.settle();
    for (seed, name) in (1..).zip(["a", "trashed", "shrunk", "removed"]) {
        cluster.import(name, &pattern(seed, MIB));
    }
    run(&cluster, "snap create a@one");
    write(&cluster, "a", 0, &pattern(5, MIB / 2));
    run(&cluster, "snap create a@two");
    run(&cluster, "trash move trashed");
    wait_for_catalogues_of(&cluster, 0..3);
    cluster.fleet.stop(0).unwrap();

    for command in [
        "trash restore trashed",
        "snap rollback a@one",
        "image clone a@one clone",
        "image resize shrunk --size 256KiB --shrink",
        "image rename shrunk small",
        "image rm removed",
    ] {
        run(&cluster, command);
    }
    write(&cluster, "a", 3 * MIB / 4, &pattern(6, MIB / 4));
    write(&cluster, "clone", 0, &pattern(7, MIB / 4));
    let expected = ["a", "clone", "small", "trashed"].map(|name| (name, cluster.export(name))).into();
    wait_for_catalogues_of(&cluster, 1..3);
    for index in 1..3 {
        cluster.fleet.stop(index).unwrap();
    }
    (0..3).for_each(|index| lose_metadata(&cluster, index));
    (cluster, expected)
}

/// There are just these images, with just these bytes.
pub fn assert_images(cluster: &TestCluster, expected: &BTreeMap<&str, Vec<u8>>) {
    let listed: Vec<serde_json::Value> =
        serde_json::from_str(&run(cluster, "image ls --all --json")).unwrap();
    let names: BTreeSet<&str> = listed.iter().map(|image| image["name"].as_str().unwrap()).collect();
    assert_eq!(names, expected.keys().copied().collect());
    for (name, bytes) in expected {
        assert!(cluster.export(name) == *bytes, "image {name} has other contents or another size");
    }
}

/// Has a stopped node's disk forget its journal, as a release before 0.12.0 does when it opens the disk.
pub fn lose_journal(disk: &std::path::Path) {
    let file = std::fs::File::options().read(true).write(true).open(disk).unwrap();
    let mut copies = [[0; BLOCK_BYTES]; 2];
    file.read_exact_at(copies.as_flattened_mut(), FIRST_SLICE_BYTES).unwrap();

    let mut superblock = SliceSuper::choose(&copies[0], &copies[1]).unwrap();
    superblock.journal = JournalMaps::default();
    let spare = Some(superblock.spare).filter(|block| *block != 0);
    for place in [0, 1].into_iter().chain(spare) {
        let mut block = [0; BLOCK_BYTES];
        superblock.encode_copy(place, &mut block);
        file.write_all_at(&block, FIRST_SLICE_BYTES + place * BLOCK_BYTES as u64).unwrap();
    }
}

/// Destroys every copy of the metadata on the disks of a stopped node.
pub fn lose_catalogues(node: &FleetNode) {
    for disk in &node.disks {
        lose_catalogues_of(disk);
    }
}

/// A disk has the journal, two catalogues, and their spare.
fn lose_catalogues_of(disk: &std::path::Path) {
    lose_journal(disk);

    let file = std::fs::File::options().read(true).write(true).open(disk).unwrap();
    let mut copies = [[0; BLOCK_BYTES]; 2];
    file.read_exact_at(copies.as_flattened_mut(), FIRST_SLICE_BYTES).unwrap();

    let spare = SliceSuper::choose(&copies[0], &copies[1]).unwrap().spare_catalog.iter();
    for offset in spare.map(|block| FIRST_SLICE_BYTES + block * BLOCK_BYTES as u64).chain(CATALOG_OFFSETS) {
        file.write_all_at(&[0; BLOCK_BYTES], offset).unwrap();
    }
}
