//! `disk accept` gives up only what no disk within reach has; a full root disk costs a vote and no data; grown disks are named.

use admin_reports::health::{ClusterStatus, Health};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{File, OpenOptions};
use std::path::PathBuf;
use std::process::Command;
use support_os::process::run_to_end;
use testbed_system::disk_rig::Mount;
use testbed_system::put_back::{IMAGE_BYTES, Part, back_up, fill, others, put_back};
use testbed_system::{LIMIT, TestCluster, failure, pattern, use_one_disk, use_short_leases, wait_until};

fn status_when(cluster: &TestCluster, what: &str, holds: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
    let mut found = None;
    wait_until(what, || {
        found = ClusterStatus::wait_for(&mut cluster.admin(), what, LIMIT, &holds).ok();
        found.is_some()
    });
    found.unwrap()
}

/// Waits for a problem with these words.
fn problem(cluster: &TestCluster, words: &str) -> String {
    let find =
        |status: &ClusterStatus| status.problems.iter().find(|problem| problem.contains(words)).cloned();
    find(&status_when(cluster, words, |status| find(status).is_some())).unwrap()
}

/// The arguments of the first command that a text names.
fn hinted(text: &str) -> Vec<&str> {
    text.split("`drystone ").nth(1).unwrap().split('`').next().unwrap().split(' ').collect()
}

#[test]
fn an_accepted_older_copy_waits_for_the_newer_one_and_does_not_win_over_it() {
    use_short_leases();
    use_one_disk("it puts a node's data back by copying one file");
    let mut cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "2", "--min-copies", "1", "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    fill(&cluster, 1);
    let backup = back_up(&cluster, 0, Part::Disk);
    fill(&cluster, 2);
    cluster.ok(&["snap", "create", "i@s"]);
    cluster.settle();
    let is_alone = |record: &placement::PgRecord| record.primary.is_some() && record.in_sync.len() == 1;
    let alone = |cluster: &TestCluster| {
        let keys = cluster.admin().keys(&[placement::key::PGS.to_owned()]).unwrap();
        keys.all(placement::key::PGS).unwrap().iter().any(is_alone)
    };
    cluster.fleet.stop(1).unwrap();
    wait_until("the others to continue", || alone(&cluster));
    cluster.fleet.stop(0).unwrap();
    put_back(&cluster, &backup);
    cluster.start_node(0);

    let advice = problem(&cluster, "drystone disk accept");
    let (dry_run, good) = (hinted(&advice), cluster.only_disk(1).display().to_string());
    let plan = cluster.ok(&dry_run);
    assert!(plan.contains(&format!(" for disk {good} ")), "{plan}");
    let instead = cluster.ok(&["disk", "retire", dry_run[2], "--accept-data-loss", "--dry-run"]);
    assert!(instead.contains("may still have more than the others") && instead.contains(&good), "{instead}");
    cluster.ok(&dry_run[..3]);
    cluster.fleet.stop(0).unwrap();
    cluster.start_node(0);
    let waits = problem(&cluster, &format!(" for disk {good} "));
    assert!(cluster.fails(&hinted(&waits)).contains("--accept-data-loss"));
    assert!(cluster.fails(&["node", "rm", "2"]).contains("--accept-data-loss"));

    cluster.start_node(1);
    status_when(&cluster, "health", |status| status.is_clean() && status.health == Health::Ok);
    assert_eq!(others(&cluster, 2), 0);
    assert!(cluster.export("i@s").iter().all(|byte| *byte == 2));
}

/// The file system of the first node's directory, with its log.
struct Root(Mount);

impl Root {
    fn of(cluster: &mut TestCluster) -> Self {
        let mount = Mount::tmpfs(&cluster.dir.path().join("root"), 24 << 20);
        cluster.fleet.nodes[0].dir.clone_from(&mount.at);
        Self(mount)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.at.join(name)
    }

    fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.file("filler")).unwrap();
        std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    }

    fn free(&self) {
        std::fs::remove_file(self.file("filler")).unwrap();
    }

    /// Gives back the space of the metadata log past its first MiB, as if the file system could set none aside.
    fn take_back_reserve(&self) {
        let region = OpenOptions::new().write(true).open(self.file("meta")).unwrap();
        fallocate(&region, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 9 << 20, 7 << 20).unwrap();
    }
}

fn cannot_vote(cluster: &TestCluster) -> bool {
    cluster.metrics(0).contains("drystone_cannot_vote 1")
}

fn put(cluster: &TestCluster, key: &str, value: &str) -> bool {
    cluster.command(&["meta", "put", key, value]).output().unwrap().status.success()
}

/// Writes metadata until the first node cannot. Returns the keys that were confirmed.
fn write_until_stalled(cluster: &TestCluster) -> Vec<String> {
    let (value, mut confirmed) = (format!("\"{}\"", "x".repeat(100_000)), Vec::new());
    wait_until("the region to fail", || {
        let key = format!("/x/{:02}", confirmed.len());
        confirmed.extend(put(cluster, &key, &value).then_some(key));
        cannot_vote(cluster)
    });
    confirmed
}

#[test]
fn a_voter_with_a_full_root_disk_serves_its_disks_and_votes_again_when_there_is_room() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(3);
    let root = Root::of(&mut cluster);
    cluster.fleet.start_all().unwrap();
    // Nothing can be written without the first node's disk.
    cluster.ok(&["pool", "create", "p", "--copies", "3", "--min-copies", "3", "--pgs", "4"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    root.take_back_reserve();
    root.fill();
    write_until_stalled(&cluster);
    let said = problem(&cluster, "node 1 (host1) serves its disks but cannot vote");
    assert!(said.contains("no space left") && said.contains("0 more voters may fail"), "{said}");
    fill(&cluster, 1);

    cluster.fleet.kill(0).unwrap();
    cluster.start_node(0);
    problem(&cluster, "no space for the 16MiB of the metadata region");
    wait_until("the region to fail again", || cannot_vote(&cluster));
    assert_eq!(others(&cluster, 1), 0);

    root.free();
    wait_until("it to vote", || !cannot_vote(&cluster));
    cluster.fleet.kill(1).unwrap();
    wait_until("a majority with its vote", || put(&cluster, "/y", "1"));
    cluster.start_node(1);

    // Not even the region's file can be made.
    cluster.fleet.kill(0).unwrap();
    std::fs::rename(root.file("meta"), root.file("other")).unwrap();
    let inodes = rustix::fs::statvfs(&root.0.at).map(|fs| fs.f_files - fs.f_ffree).unwrap();
    run_to_end(Command::new("mount").args(["-o", &format!("remount,nr_inodes={inodes}")]).arg(&root.0.at))
        .unwrap();
    cluster.start_node(0);
    problem(&cluster, "cannot vote, it runs without its metadata region, until it is restarted");
    assert_eq!(others(&cluster, 1), 0);
    cluster.fleet.kill(0).unwrap();
}

#[test]
fn the_only_voter_refuses_its_start_or_changes_without_room_and_loses_nothing() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(1);
    let root = Root::of(&mut cluster);
    root.fill();
    let said = failure(cluster.fleet.command(&cluster.fleet.nodes[0]));
    assert!(said.contains("no space for the 16MiB of the metadata region"), "{said}");
    root.free();
    cluster.start_node(0);
    root.take_back_reserve();
    root.fill();
    let confirmed = write_until_stalled(&cluster);
    root.free();
    wait_until("changes to be taken", || put(&cluster, "/y", "1"));
    let kept: Vec<String> = cluster.admin().range("/x/").unwrap().into_iter().map(|item| item.key).collect();
    assert!(!confirmed.is_empty() && kept.starts_with(&confirmed), "{kept:?} of {confirmed:?}");
    cluster.fleet.kill(0).unwrap();
}

#[test]
fn a_disk_that_has_grown_is_named_and_the_advice_puts_its_space_to_use() {
    use_short_leases();
    use_one_disk("its sizes are those of a node's only disk");
    let mut cluster = TestCluster::start(3);
    cluster.make_image(IMAGE_BYTES);
    let data = pattern(1, 1 << 20);
    cluster.import("kept", &data);
    let disk = cluster.only_disk(0).to_owned();
    OpenOptions::new().write(true).open(&disk).unwrap().set_len(3 << 30).unwrap();
    let is_grown = |note: &&String| note.contains("has grown, and 2GiB of it are unused");
    let status = status_when(&cluster, "a note", |status| status.notes.iter().any(|note| is_grown(&note)));
    assert!(cluster.ok(&["disk", "ls"]).contains("ok, has grown: 2GiB unused"));
    assert!(is_grown(&&cluster.ok(&["disk", "info", disk.to_str().unwrap()])));

    cluster.fleet.stop(0).unwrap();
    cluster.ok(&hinted(status.notes.iter().find(is_grown).unwrap()));
    cluster.start_node(0);
    let status = status_when(&cluster, "health", |status| status.is_clean() && status.health == Health::Ok);
    assert!(status.nodes[0].size_bytes > 2 << 30 && status.disks.iter().all(|disk| disk.unused_bytes == 0));
    assert_eq!(cluster.export("kept"), data);
}
