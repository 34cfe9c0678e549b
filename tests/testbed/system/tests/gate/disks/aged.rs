//! An image that was overwritten at random, and a node's budget of memory.

use admin_cluster::scrape::data_core_sum;
use drystone::OpenMode;
use serde_json::Value;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const BLOCKS: usize = 1024;

#[test]
fn a_scan_brings_order_back_without_the_other_copies_and_across_a_crash() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, BLOCKS as u64 * 4096);
    let (client, bytes) = (cluster.client(), pattern(1, BLOCKS * 4096));
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    // Neighbours in the image are written far apart.
    for block in (0..BLOCKS).map(|i| i * 389 % BLOCKS) {
        image.write_at(block as u64 * 4096, &bytes[block * 4096..][..4096]).unwrap();
    }
    let sum = |cluster: &TestCluster, name: &str| -> f64 {
        (0..3)
            .map(|node| data_core_sum(&cluster.metrics(node), &format!("drystone_slice_{name}_total")))
            .sum()
    };
    let mut scans = 0;
    let mut pieces_of_a_scan = || {
        let before = sum(&cluster, "sequential_read_pieces");
        assert!(cluster.export("i") == bytes);
        scans += 1;
        wait_until("it is counted", || {
            sum(&cluster, "sequential_read_bytes") >= (scans * bytes.len()) as f64
        });
        (sum(&cluster, "sequential_read_pieces") - before) as usize
    };
    assert_eq!(pieces_of_a_scan(), BLOCKS);
    wait_until("a scan finds every object in one piece", || pieces_of_a_scan() == BLOCKS / 32);

    (0..3).for_each(|node| cluster.fleet.kill(node).unwrap());
    let pieces = cluster.fleet.nodes.iter().flat_map(|node| &node.disks).flat_map(|disk| {
        let checked = cluster.ok(&["disk", "check", "--data", "--json", disk.to_str().unwrap()]);
        let slices = serde_json::from_str::<Value>(&checked).unwrap()["slices"].as_array().unwrap().clone();
        slices.into_iter().filter_map(|slice| slice["pieces_per_mib"].as_u64())
    });
    let mut pieces: Vec<u64> = pieces.collect();
    pieces.sort_unstable();
    assert_eq!((pieces.first(), pieces.last()), (Some(&8), Some(&256)));
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    assert!(cluster.export("i") == bytes);
}

#[test]
fn a_budget_too_small_is_refused_and_one_larger_than_the_host_is_cut() {
    let cluster = TestCluster::prepared_with(1, &["--memory", "1000TiB"]);
    let node = "node --id 1 --voter 1@127.0.0.1:0 --cluster-id 0123456789abcdef0123456789abcdef --memory 5MiB --data-dir";
    let dir = cluster.fleet.nodes[0].dir.to_str().unwrap();
    let said = cluster.fails(&node.split(' ').chain([dir]).collect::<Vec<_>>());
    assert!(said.contains("node.memory is 5MiB, and a node needs at least 16MiB"), "{said}");

    let mut cluster = cluster;
    cluster.fleet.start_all().unwrap();
    let host = reactor::backend::available_memory("/".as_ref()).unwrap();
    wait_until("status has the budget", || {
        let status: Value = serde_json::from_str(&cluster.ok(&["status", "--json"])).unwrap();
        status["nodes"][0]["memory"]["budget_bytes"]
            .as_u64()
            .is_some_and(|budget| budget > host / 2 && budget < host)
    });
}
