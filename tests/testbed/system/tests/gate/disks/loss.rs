//! `disk retire --accept-data-loss`: what only that disk had is lost, and everything works all the same.

use drystone::{OpenMode, Options, blocking};
use placement::{Node, PG_STRIPE_OBJECTS, PgRecord, key};
use testbed_system::{LIMIT, TestCluster, pattern, use_one_disk, use_short_leases, wait_until};

/// So far apart that the blocks lie in different placement groups.
const STRIPE_BYTES: u64 = PG_STRIPE_OBJECTS * wire::OBJECT_BYTES as u64;
/// Enough for every placement group to have some.
const STRIPES: u64 = 64;

fn block(stripe: u64) -> Vec<u8> {
    pattern(stripe + 1, wire::BLOCK_BYTES)
}

/// The placement groups that are complete on a node's disk only.
fn only_on(cluster: &TestCluster, index: usize) -> Vec<String> {
    let mut admin = cluster.admin();
    let (node, _) = admin.get::<Node>(&key::node(cluster.fleet.nodes[index].id)).unwrap().unwrap();
    let own: Vec<_> = node.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.id).collect();
    let items = admin.range(key::PGS).unwrap();
    let records =
        items.iter().map(|item| (key::parse_pg(&item.key), admin_cluster::cluster::decode::<PgRecord>(item)));
    let only = records.filter(|(_, record)| record.as_ref().unwrap().in_sync.iter().all(|s| own.contains(s)));
    only.map(|(pg, _)| pg.unwrap().to_string()).collect()
}

#[test]
fn a_pool_of_one_copy_works_again_when_the_loss_of_a_disk_is_accepted() {
    use_short_leases();
    use_one_disk("it gives up all that a node has by retiring one disk");
    let mut cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "alone", "--copies", "1", "--pgs", "16"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "alone", "--size", &(STRIPES * STRIPE_BYTES).to_string()]);
    let options = Options { io_timeout_ms: Some(LIMIT.as_millis() as u64), ..Options::default() };
    let client = blocking::Cluster::connect(&cluster.fleet.controls(), options).unwrap();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    // The disk of a node that serves, then that of one that is dead.
    for (index, dies) in [(1, false), (2, true)] {
        (0..STRIPES).for_each(|stripe| image.write_at(stripe * STRIPE_BYTES, &block(stripe)).unwrap());
        let lost = only_on(&cluster, index);
        if dies {
            cluster.fleet.kill(index).unwrap();
        }
        let path = cluster.only_disk(index).to_str().unwrap().to_owned();
        assert!(cluster.fails(&["disk", "retire", &path, "--force"]).contains("no other complete copy"));
        let said = cluster.ok(&["disk", "retire", &path, "--force", "--accept-data-loss"]);
        assert!(!lost.is_empty() && lost.iter().all(|pg| said.contains(pg.as_str())), "{lost:?}: {said}");
        assert!(said.contains("Images with parts there: i."), "{said}");
        let (mut kept, mut zeroes) = (0, 0);
        for stripe in 0..STRIPES {
            let mut found = vec![1; wire::BLOCK_BYTES];
            image.read_at(stripe * STRIPE_BYTES, &mut found).unwrap();
            let is_zero = found.iter().all(|byte| *byte == 0);
            assert!(is_zero || found == block(stripe));
            *(if is_zero { &mut zeroes } else { &mut kept }) += 1;
        }
        assert!(kept > 0 && zeroes > 0, "{kept} kept, {zeroes} lost");
    }
    image.write_at(0, &block(7)).unwrap();
    drop(image);
    cluster.ok(&["image", "rm", "i"]);
    cluster.ok(&["pool", "rm", "alone"]);
    let total = || admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().pgs.total;
    wait_until("the pool to be gone", || total() == 0);
}
