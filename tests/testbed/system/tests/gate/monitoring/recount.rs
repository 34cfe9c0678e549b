//! Statistics against a recount. What a cluster says of its objects is kept by adding and subtracting; here the disks are
//! read and counted instead, after everything that could have confused the sums.

use drystone::OpenMode;
use placement::{NodeStats, key};
use serde_json::Value;
use std::collections::BTreeMap;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const OBJECT_BYTES: u64 = 128 << 10;
const IMAGE_BYTES: u64 = 32 << 20;
/// What the store writes between its last word and its end: a checkpoint and its log.
const CLOSING_BYTES: u64 = 1 << 20;

/// Per slice: objects, and bytes in use.
type Counts = BTreeMap<String, (u64, u64)>;

fn reported(cluster: &TestCluster) -> Counts {
    let stats: Vec<NodeStats> = cluster.admin().list(key::STATS).unwrap();
    let slices = stats.into_iter().flat_map(|node| node.slices);
    slices.map(|(slice, stat)| (slice, (stat.objects, stat.used_bytes))).collect()
}

/// Of disks that no node has open.
fn counted(cluster: &TestCluster) -> Counts {
    let mut all = Counts::new();
    for disk in cluster.fleet.nodes.iter().flat_map(|node| &node.disks) {
        let report: Value =
            serde_json::from_str(&cluster.ok(&["disk", "check", disk.to_str().unwrap(), "--json"])).unwrap();
        for slice in report["slices"].as_array().unwrap() {
            let number = |name: &str| slice[name].as_u64().unwrap();
            let objects = number("objects") - number("tombstones");
            all.insert(slice["slice"].to_string(), (objects, number("used_blocks") * 4096));
        }
    }
    all
}

/// An image whose first objects are written.
fn image(cluster: &TestCluster, name: &str, objects: u64) {
    cluster.ok(&["image", "create", name, "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    let image = cluster.client().open(name, OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(objects, (objects * OBJECT_BYTES) as usize)).unwrap();
}

/// Whether each slice reports the objects of the PGs that it has now. A node's total can be right while its report is old.
fn is_up_to_date(cluster: &TestCluster) -> bool {
    let state = admin_cluster::state::ClusterState::read(&mut cluster.admin()).unwrap();
    let mut due: BTreeMap<String, u64> = BTreeMap::new();
    for (pg, record) in state.pg_records() {
        let objects = state.reports.pg(pg, record).map_or(0, |stat| stat.objects);
        record.target.iter().for_each(|slice| *due.entry(slice.to_string()).or_default() += objects);
    }
    reported(cluster).iter().all(|(slice, (objects, _))| due.get(slice).unwrap_or(&0) == objects)
}

/// Waits until the cluster says that the pool has this many objects, with all their copies, and nothing else.
fn wait_for(cluster: &TestCluster, objects: u64) {
    let mut last = String::new();
    wait_until("the statistics to be right", || {
        let status = admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap();
        let copies: u64 = reported(cluster).values().map(|(objects, _)| objects).sum();
        let now = format!(
            "{}: {} objects, {} missing, {copies} copies",
            status.summary(),
            status.pgs.objects,
            status.pgs.missing
        );
        if now != last {
            println!("{now}; {objects} wanted");
            last = now;
        }
        status.is_clean()
            && status.pgs.objects == objects
            && status.pgs.missing == 0
            && copies == 3 * objects
            && is_up_to_date(cluster)
    });
}

#[test]
fn what_is_reported_is_what_is_there_after_removals_while_recovery_was_paused() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
    cluster.settle();
    image(&cluster, "removed", 100);
    image(&cluster, "kept", 60);
    wait_for(&cluster, 160);

    // A node misses a removal, a growth and a new image, and nothing is brought to it for now.
    cluster.ok(&["set", "norecover"]);
    cluster.fleet.kill(2).unwrap();
    cluster.ok(&["image", "rm", "removed"]);
    image(&cluster, "new", 40);
    let kept = cluster.client().open("kept", OpenMode::ReadWrite).unwrap();
    kept.write_at(60 * OBJECT_BYTES, &pattern(1, 10 * OBJECT_BYTES as usize)).unwrap();
    cluster.fleet.spawn(2).unwrap();
    cluster.fleet.wait_ready(2).unwrap();
    wait_until("copies to be missed", || {
        admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().pgs.missing > 0
    });
    // Recovery begins and is stopped again, copies come and go, and an image goes while it does.
    for command in ["unset", "set", "unset", "set"] {
        cluster.ok(&[command, "norecover"]);
    }
    cluster.ok(&["pool", "set", "p", "--copies", "2"]);
    cluster.ok(&["image", "rm", "new"]);
    cluster.ok(&["unset", "norecover"]);
    cluster.ok(&["set", "norebalance"]);
    cluster.ok(&["pool", "set", "p", "--copies", "3"]);
    cluster.ok(&["unset", "norebalance"]);
    wait_for(&cluster, 70);

    let reported = reported(&cluster);
    cluster.fleet.stop_all().unwrap();
    let counted = counted(&cluster);
    assert_eq!(reported.len(), 6);
    for (slice, (objects, used)) in &counted {
        let (said_objects, said_used) = reported[slice];
        println!("slice {slice}: {objects} objects, {used} bytes in use; said: {said_objects}, {said_used}");
        assert_eq!(said_objects, *objects, "slice {slice}");
        assert!(said_used.abs_diff(*used) <= CLOSING_BYTES, "slice {slice}: {said_used} said, {used} in use");
    }
    assert_eq!(counted.values().map(|(objects, _)| objects).sum::<u64>(), 3 * 70);
}
