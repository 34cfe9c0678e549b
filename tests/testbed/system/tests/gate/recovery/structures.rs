//! Bad blocks in a slice's log and index. `sim --sweep` tries each single one; here are real processes, and what people are told.

use crate::recovery::damage::assert_has;
use placement::{Live, Node, key};
use std::os::unix::fs::FileExt;
use testbed_system::disk_rig::wait_for_problem;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern, use_one_disk, use_short_leases, wait_until};
use wire::NodeId;

/// A pool of one PG with the image `i`, and what that holds.
fn with_data(nodes: u64, scheme: &str) -> (TestCluster, Vec<u8>) {
    let cluster = TestCluster::start(nodes);
    cluster.run(&format!("pool create p {scheme} --pgs 1"));
    cluster.settle();
    let data = pattern(1, 6 * MIB);
    cluster.import("i", &data);
    (cluster, data)
}

/// Damages blocks of the first node that begin with `magic`, counted from the highest number down.
fn spoil(
    cluster: &TestCluster,
    magic: &[u8],
    which: impl std::slice::SliceIndex<[(u64, u64)], Output = [(u64, u64)]>,
) {
    let file = std::fs::File::options().read(true).write(true).open(cluster.only_disk(0)).unwrap();
    let mut found = Vec::new();
    let mut from = 0;
    while let Ok(at) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(from)) {
        let mut head = [0; 24];
        file.read_exact_at(&mut head, at).unwrap();
        if head.starts_with(magic) {
            found.push((u64::from_le_bytes(head[16..].try_into().unwrap()), at));
        }
        from = at + BLOCK as u64;
    }

    found.sort_by(|one, other| other.cmp(one));
    found[which].iter().for_each(|(_, at)| file.write_all_at(b"decayed", at + 200).unwrap());
}

/// Damages two pages, and the parity that would restore them.
fn lose_two_pages(cluster: &TestCluster) {
    spoil(cluster, b"DRYO", 1..3);
    spoil(cluster, b"DRYP", ..);
}

/// The third node has missed writes, the second is down, and the first has lost two of its commits.
fn with_gap_and_no_witness(scheme: &str) -> (TestCluster, Vec<u8>) {
    let (mut cluster, mut data) = with_data(3, scheme);
    cluster.fleet.stop(2).unwrap();
    for at in (0..10).map(|nth| nth * MIB / 2) {
        data[at..at + BLOCK].fill(7);
        cluster.write("i", at, &[7; BLOCK]);
    }
    cluster.fleet.kill(0).unwrap();
    cluster.fleet.kill(1).unwrap();
    spoil(&cluster, b"DRYC", 4..6);
    cluster.fails(&["disk", "check", cluster.only_disk(0).to_str().unwrap()]);

    cluster.fleet.spawn(2).unwrap();
    cluster.start_node(0);
    let status = wait_for_problem(&cluster, &["its log is damaged"]);
    assert_eq!(status.pgs.active, 0);
    (cluster, data)
}

#[test]
fn a_shard_that_only_stands_in_for_a_lost_one_is_no_witness() {
    use_short_leases();
    use_one_disk("it finds a node's newest commits or pages in one file");
    let (cluster, _) = with_gap_and_no_witness("--ec 2+1");
    wait_for_problem(&cluster, &["node 2", "is down"]);
    assert_has(&cluster.run("node rm 2 --accept-data-loss --dry-run"), "disk accept");
    cluster.run("node rm 2 --accept-data-loss");

    // A slice that is going to be salvaged counts as being opened.
    wait_until("the slice to wait for a person", || {
        let live = cluster.admin().value::<Live>(&key::live(NodeId(1))).unwrap();
        live.is_some_and(|live| live.opening.is_empty() && !live.failed.is_empty())
    });
    assert_eq!(wait_for_problem(&cluster, &["its log is damaged"]).pgs.active, 0);
}

#[test]
fn a_slice_that_has_lost_commits_waits_for_the_other_witness() {
    use_short_leases();
    use_one_disk("it finds a node's newest commits or pages in one file");
    let (mut cluster, data) = with_gap_and_no_witness("--copies 3");
    assert_has(&cluster.run("explain pg"), "is damaged");
    let accept = format!("disk accept {} --dry-run", cluster.only_disk(0).display());
    wait_until("the plan to name the absent copy", || cluster.run(&accept).contains("down or damaged"));

    cluster.fleet.wait_ready(2).unwrap();
    cluster.start_node(1);
    await_repair(&cluster);
    wait_until("the deep scrub of what was cut", || total(&cluster, "drystone_scrubbed_objects_total") > 0.0);
    cluster.assert_holds("i", &data);
}

#[test]
fn only_the_objects_of_bad_pages_are_recovered() {
    use_short_leases();
    use_one_disk("it finds a node's newest commits or pages in one file");
    let (mut cluster, data) = with_data(3, "--copies 3");
    let disks =
        |cluster: &TestCluster| cluster.admin().value::<Node>(&key::node(NodeId(1))).unwrap().unwrap().disks;
    let before = disks(&cluster);
    cluster.fleet.stop(0).unwrap();
    lose_two_pages(&cluster);
    cluster.start_node(0);

    wait_until("recovery", || total(&cluster, "drystone_recovered_objects_total") > 0.0);
    await_repair(&cluster);
    assert_eq!(total(&cluster, "drystone_recovered_objects_total"), 24.0);
    assert_eq!(disks(&cluster), before, "another size would move copies");
    cluster.assert_holds("i", &data);
}

#[test]
fn a_sole_copy_with_a_bad_page_loses_nothing() {
    use_short_leases();
    use_one_disk("it finds a node's newest commits or pages in one file");
    let (mut cluster, data) = with_data(1, "--copies 1");
    cluster.fleet.stop(0).unwrap();
    spoil(&cluster, b"DRYO", 1..2);
    cluster.fails(&["disk", "check", cluster.only_disk(0).to_str().unwrap()]);

    cluster.start_node(0);
    await_repair(&cluster);
    cluster.assert_holds("i", &data);
}

#[test]
fn a_sole_copy_with_two_bad_pages_waits_for_a_person_through_restarts() {
    use_short_leases();
    use_one_disk("it finds a node's newest commits or pages in one file");
    let (mut cluster, data) = with_data(1, "--copies 1");
    for is_first in [true, false] {
        cluster.fleet.stop(0).unwrap();
        if is_first {
            lose_two_pages(&cluster);
        }
        cluster.start_node(0);
        wait_for_problem(&cluster, &["its index is damaged", "drystone disk accept"]);
    }

    let status = cluster.run("status");
    let hint = status.split('`').find_map(|part| part.strip_prefix("drystone disk accept")).unwrap();
    assert_has(&cluster.run(&format!("disk accept{hint}")), "as zeroes");
    cluster.run(&format!("disk accept{}", hint.replace("--dry-run", "--yes")));
    cluster.settle();

    let left = cluster.export("i");
    let objects = left.chunks(wire::OBJECT_BYTES).zip(data.chunks(wire::OBJECT_BYTES));
    assert_eq!(objects.filter(|(is, was)| is != was).count(), 24);
}

/// Waits until nothing is left to say but the advice to split the pool.
fn await_repair(cluster: &TestCluster) {
    wait_until("the repair", || cluster.settle().problems.iter().all(|problem| problem.contains("--pgs")));
}

/// The sum of a counter over all nodes.
fn total(cluster: &TestCluster, name: &str) -> f64 {
    let pages: String = (0..cluster.fleet.nodes.len()).map(|node| cluster.metrics(node)).collect();
    let samples = pages.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}
