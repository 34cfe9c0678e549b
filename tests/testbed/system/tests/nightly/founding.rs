//! Who founds a metadata group, who joins one, and who waits: what takes longer.

use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::ports::free_ports;
use testbed_system::{TestCluster, wait_until};

fn log(cluster: &TestCluster, index: usize) -> String {
    std::fs::read_to_string(cluster.fleet.nodes[index].dir.join("log")).unwrap_or_default()
}

fn region(cluster: &TestCluster, index: usize) -> PathBuf {
    cluster.fleet.nodes[index].dir.join("meta")
}

fn copy(from: &Path, to: &Path) {
    std::fs::copy(from, to).unwrap();
}

fn kill(cluster: &mut TestCluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.fleet.kill(*node).unwrap());
}

fn start(cluster: &mut TestCluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.fleet.spawn(*node).unwrap());
}

fn ready(cluster: &mut TestCluster, nodes: &[usize]) {
    for node in nodes {
        cluster.fleet.wait_ready(*node).unwrap();
    }
}

/// The metadata group as the cluster names it.
fn group(cluster: &TestCluster) -> String {
    cluster.ok(&["meta", "get", "/group"])
}

/// Three nodes with a note in their metadata and data on their disks.
fn three() -> TestCluster {
    let cluster = TestCluster::with_image(3, 8 << 20);
    let file = cluster.dir.path().join("content");
    std::fs::write(&file, testbed_system::pattern(3, 4 << 20)).unwrap();
    cluster.ok(&["image", "import", file.to_str().unwrap(), "full", "--pool", "p"]);
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    cluster
}

#[test]
fn all_directories_emptied_found_nothing() {
    let mut cluster = three();
    kill(&mut cluster, &[0, 1, 2]);
    (0..3).for_each(|node| std::fs::remove_file(region(&cluster, node)).unwrap());
    start(&mut cluster, &[0, 1, 2]);
    for node in 0..3 {
        wait_until("words about the disks", || log(&cluster, node).contains("metadata that is not here"));
    }
    assert!(cluster.fails(&["pool", "create", "q", "--pgs", "8"]).contains("no metadata"));
}

#[test]
fn one_or_two_emptied_directories_are_filled_by_who_has_the_metadata() {
    let mut cluster = three();
    let before = group(&cluster);
    for emptied in [0, 1, 2] {
        kill(&mut cluster, &[0, 1, 2]);
        std::fs::remove_file(region(&cluster, emptied)).unwrap();
        start(&mut cluster, &[0, 1, 2]);
        ready(&mut cluster, &[0, 1, 2]);
        assert_eq!(group(&cluster), before);
        cluster.ok(&["meta", "get", "/notes/a", "--exact"]);
    }
    // Of two that are gone at once a majority is lost: that is for a person.
    kill(&mut cluster, &[0, 1, 2]);
    (0..2).for_each(|node| std::fs::remove_file(region(&cluster, node)).unwrap());
    start(&mut cluster, &[0, 1, 2]);
    wait_until("words about the disks", || log(&cluster, 0).contains("metadata that is not here"));
    assert!(!cluster.command(&["meta", "put", "/notes/a", "2"]).output().unwrap().status.success());
}

/// A cluster that began with one voter and has three: after a power cut the first comes back blank, and before the others.
#[test]
fn the_first_voter_of_a_grown_cluster_waits_for_the_others() {
    let mut cluster = TestCluster::prepared(1);
    for _ in 0..2 {
        let disk = cluster.fleet.next_dir().join("disk");
        cluster.fleet.add(free_ports(1).unwrap()[0], disk, false).unwrap();
    }
    cluster.fleet.start_all().unwrap();
    cluster.ok(&["meta", "voters", "add", "2", "3"]);
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    let before = group(&cluster);
    for disk in &cluster.fleet.nodes[0].disks {
        let remembers =
            || node::disks::peek(disk).unwrap().belongs.is_some_and(|known| known.voters.len() == 3);
        wait_until("the disk to know three voters", remembers);
    }
    kill(&mut cluster, &[0, 1, 2]);
    std::fs::remove_file(region(&cluster, 0)).unwrap();
    start(&mut cluster, &[0]);
    wait_until("words about the disks", || log(&cluster, 0).contains("metadata that is not here"));
    start(&mut cluster, &[1, 2]);
    ready(&mut cluster, &[0, 1, 2]);
    assert_eq!(group(&cluster), before);
    kill(&mut cluster, &[1]);
    cluster.ok(&["meta", "put", "/notes/a", "2"]);
}

#[test]
fn founding_that_is_cut_off_ends_as_one_group_or_none() {
    for round in 0..12u64 {
        let mut cluster = TestCluster::prepared(3);
        start(&mut cluster, &[0, 1, 2]);
        // Somewhere between the first word and the last.
        std::thread::park_timeout(Duration::from_millis(round * 60));
        let dies: Vec<usize> =
            (0..3).filter(|node| round % 4 == 3 || round % 4 == *node).map(|node| node as usize).collect();
        kill(&mut cluster, &dies);
        start(&mut cluster, &dies);
        ready(&mut cluster, &[0, 1, 2]);
        let before = group(&cluster);
        kill(&mut cluster, &[0, 1, 2]);
        start(&mut cluster, &[0, 1, 2]);
        ready(&mut cluster, &[0, 1, 2]);
        assert_eq!(group(&cluster), before, "round {round}");
    }
}

/// Node 1 was away while something was confirmed, node 3 is reinstalled; these two start first.
#[test]
fn a_majority_that_knows_nothing_waits_for_who_knows() {
    let mut cluster = three();
    kill(&mut cluster, &[0]);
    cluster.ok(&["image", "create", "y", "--pool", "p", "--size", "1MiB"]);
    kill(&mut cluster, &[1, 2]);
    std::fs::remove_file(region(&cluster, 2)).unwrap();
    cluster.remove_disks(2);
    cluster.fleet.prepare_disk(2).unwrap();
    start(&mut cluster, &[0, 2]);
    // Longer than voters wait for each other.
    std::thread::park_timeout(Duration::from_secs(13));
    assert!(!cluster.command(&["meta", "put", "/notes/a", "2"]).output().unwrap().status.success());
    start(&mut cluster, &[1]);
    ready(&mut cluster, &[0, 1, 2]);
    assert!(cluster.ok(&["image", "ls"]).contains('y'));
    cluster.settle();
}

#[test]
fn a_region_put_back_while_the_others_work_is_filled_by_itself() {
    let mut cluster = three();
    let old = cluster.dir.path().join("old");
    copy(&region(&cluster, 2), &old);
    for i in 0..20 {
        cluster.ok(&["meta", "put", &format!("/notes/{i}"), "1"]);
    }
    kill(&mut cluster, &[2]);
    copy(&old, &region(&cluster, 2));
    start(&mut cluster, &[2]);
    ready(&mut cluster, &[2]);
    cluster.settle();
    kill(&mut cluster, &[0]);
    cluster.ok(&["meta", "get", "/notes/19", "--exact"]);
}

/// In a power cut of everything one region goes back; with one that was away it is a majority of older states.
#[test]
fn the_newest_metadata_leads_after_a_common_start() {
    let mut cluster = three();
    let old = cluster.dir.path().join("old");
    copy(&region(&cluster, 2), &old);
    kill(&mut cluster, &[0]);
    cluster.ok(&["meta", "put", "/notes/b", "1"]);
    kill(&mut cluster, &[1, 2]);
    copy(&old, &region(&cluster, 2));
    start(&mut cluster, &[0, 2]);
    std::thread::park_timeout(Duration::from_secs(4));
    start(&mut cluster, &[1]);
    ready(&mut cluster, &[0, 1, 2]);
    cluster.ok(&["meta", "get", "/notes/b", "--exact"]);
}

#[test]
fn directories_swapped_between_hosts_are_named_and_harmless() {
    let mut cluster = three();
    kill(&mut cluster, &[1, 2]);
    let swap = |cluster: &TestCluster| {
        let (a, b, between) = (region(cluster, 1), region(cluster, 2), cluster.dir.path().join("between"));
        std::fs::rename(&a, &between).unwrap();
        std::fs::rename(&b, &a).unwrap();
        std::fs::rename(&between, &b).unwrap();
    };
    swap(&cluster);
    let (code, said) = cluster.fleet.run_expecting_failure(1).unwrap();
    assert!(code != 0 && said.contains("belongs to node 3"), "{said}");
    swap(&cluster);
    start(&mut cluster, &[1, 2]);
    ready(&mut cluster, &[1, 2]);
    cluster.settle();
}

#[test]
fn a_person_founds_a_cluster_without_a_voter_that_will_not_come() {
    let mut cluster = TestCluster::prepared(3);
    start(&mut cluster, &[0, 1]);
    wait_until("words about the missing voter", || log(&cluster, 0).contains("drystone meta found"));
    kill(&mut cluster, &[0]);
    let node = &cluster.fleet.nodes[0];
    let mut args =
        vec!["meta".to_owned(), "found".into(), "--cluster-id".into(), cluster.fleet.cluster.to_string()];
    for voter in &cluster.fleet.nodes {
        args.extend(["--voter".into(), format!("{}@{}", voter.id, voter.control)]);
    }
    args.extend(["--id".into(), "1".into(), "--meta-bytes".into(), "16MiB".into()]);
    args.extend(["--data-dir".into(), node.dir.display().to_string()]);
    for disk in &node.disks {
        args.extend(["--disk".into(), disk.display().to_string()]);
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    assert!(cluster.fails(&args).contains("nothing was changed"));
    cluster.ok(&[args.as_slice(), &["--yes"]].concat());
    start(&mut cluster, &[0]);
    ready(&mut cluster, &[0, 1]);
    cluster.ok(&["meta", "put", "/notes/a", "1"]);
    // The third one comes after all.
    start(&mut cluster, &[2]);
    ready(&mut cluster, &[2]);
    let votes = |cluster: &TestCluster| {
        cluster.admin().voters().is_ok_and(|now| now.settled && now.members.len() == 3)
    };
    wait_until("three voters", || votes(&cluster));
    assert!(cluster.fails(&args).contains("belongs to metadata group"));
}
