//! Metadata from a backup, and from the disks.

use std::os::unix::fs::{MetadataExt, chown};
use testbed_system::restoring::*;
use testbed_system::{TestCluster, use_short_leases};

#[test]
fn when_all_metadata_is_lost_the_disks_bring_it_back() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "three", "--copies", "3", "--pgs", "8"]);
    cluster.ok(&["pool", "create", "two", "--copies", "2", "--pgs", "8"]);
    cluster.settle();
    let mut contents = Contents::new();
    make(&cluster, &mut contents, "a", "three", 2 << 20);
    make(&cluster, &mut contents, "b", "two", 3 << 20);
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(&cluster, index));

    let said = revive(&cluster, 0, &["rebuild"]);
    assert!(said.contains("2 images: a, b") && said.contains("meta set-aside"), "{said}");
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    compare(&cluster, &contents);

    let caution = "nothing is erased until `drystone meta confirm`";
    assert!(cluster.ok(&["status"]).contains(caution));
    cluster.ok(&["meta", "confirm"]);
    assert!(!cluster.ok(&["status"]).contains(caution));
    make(&cluster, &mut contents, "c", "two", 1 << 20);
    compare(&cluster, &contents);
}

#[test]
fn a_region_that_root_rebuilds_belongs_to_the_user_of_the_node() {
    const USER: u32 = 4711;
    const GROUP: u32 = 4712;

    use_short_leases();
    let mut cluster = TestCluster::with_image(1, 1 << 20);
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    let dir = &cluster.fleet.nodes[0].dir;
    chown(dir, Some(USER), Some(GROUP)).expect("this test needs root");

    revive(&cluster, 0, &["rebuild"]);
    let region = dir.join("meta").metadata().unwrap();
    assert_eq!((region.uid(), region.gid()), (USER, GROUP));
}
