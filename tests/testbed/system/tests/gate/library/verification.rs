//! Bad blocks under large reads, which a client on the node's host verifies alone.

use admin_cluster::scrape::data_core_sum;
use drystone::OpenMode;
use testbed_system::damage::{flip, spoil};
use testbed_system::{TestCluster, pattern, wait_until};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

const UNVERIFIED: &str = "drystone_client_verified_reads_total";
const CORRUPT: &str = "drystone_slice_corrupt_reads_total";

fn count(cluster: &TestCluster, node: usize, family: &str) -> u64 {
    data_core_sum(&cluster.metrics(node), family) as u64
}

/// Reads with a new client, which has seen no mismatch yet.
fn read(cluster: &TestCluster, name: &str, into: &mut [u8]) -> Result<(), drystone::blocking::Error> {
    cluster.client().open(name, OpenMode::ReadOnly).unwrap().read_at(0, into)
}

#[test]
fn a_bad_block_is_counted_served_from_another_copy_and_repaired() {
    let cluster = TestCluster::with_image(3, 4 << 20);
    let data = pattern(1, OBJECT_BYTES);
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().write_at(0, &data).unwrap();
    let read_right = || {
        let mut found = vec![0; OBJECT_BYTES];
        read(&cluster, "i", &mut found).unwrap();
        assert!(found == data);
    };

    // All nodes are on this host, so the primary answers.
    read_right();
    let primary = (0..3).find(|node| count(&cluster, *node, UNVERIFIED) > 0).expect("an unverified read");

    // The second round reads through the layers of an image with a snapshot.
    for round in 1..=2 {
        flip(&cluster.fleet.nodes[primary], &data[round * BLOCK_BYTES..]);
        let before = count(&cluster, primary, CORRUPT);
        read_right();
        let after = count(&cluster, primary, CORRUPT);
        assert!(after > before, "round {round}: the node has not counted the bad block");

        let unverified = count(&cluster, primary, UNVERIFIED);
        read_right();
        assert!(count(&cluster, primary, UNVERIFIED) > unverified);
        assert_eq!(count(&cluster, primary, CORRUPT), after, "round {round}: the block is still bad");
        cluster.ok(&["snap", "create", &format!("i@{round}")]);
    }
}

#[test]
fn a_block_without_a_good_copy_fails_the_read_and_does_not_stay_in_its_buffer() {
    let cluster = TestCluster::with_image(1, 4 << 20);
    let data = pattern(2, OBJECT_BYTES);
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().write_at(0, &data).unwrap();
    spoil(&cluster, &data);

    let mut found = vec![1; OBJECT_BYTES];
    assert!(read(&cluster, "i", &mut found).is_err());
    assert!(found[1..BLOCK_BYTES] != data[1..BLOCK_BYTES]);
    assert!(count(&cluster, 0, UNVERIFIED) > 0);
    wait_until("the node counts it", || count(&cluster, 0, CORRUPT) > 0);
}
