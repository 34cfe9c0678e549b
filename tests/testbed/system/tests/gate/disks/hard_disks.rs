//! A real node whose disks are declared hard disks.

use placement::layout::disk_key;
use placement::{Disk, Node, key};
use testbed_system::{TestCluster, pattern, wait_until};
use wire::control::Write;

/// The values of a metric of the first node, one for each slice.
fn values(cluster: &TestCluster, name: &str) -> Vec<f64> {
    let page = cluster.metrics(0);
    let lines = page.lines().filter(|line| line.starts_with(&format!("drystone_{name}{{")));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}

fn declare(cluster: &TestCluster, class: &str) {
    let mut admin = cluster.admin();
    let nodes: Vec<Node> = admin.list(key::NODES).unwrap();
    let value = format!(r#"{{"class":"{class}"}}"#);
    let put = |disk: &Disk| Write::Put { key: disk_key(disk.uuid), value: value.clone(), lease: None };
    admin.txn(Vec::new(), nodes[0].disks.iter().map(put).collect()).unwrap();
    wait_until("the class counts", || {
        values(cluster, "slice_hard_disk").iter().all(|is| (*is == 1.0) == (class == "hdd"))
    });
}

#[test]
fn a_file_is_a_hard_disk_only_while_its_class_says_so() {
    let cluster = TestCluster::start(1);
    let at_first = values(&cluster, "slice_hard_disk");
    assert!(!at_first.is_empty() && at_first.iter().all(|is| *is == 0.0), "{at_first:?}");
    assert!(values(&cluster, "slice_front_size_bytes").iter().all(|bytes| *bytes == 0.0));
    declare(&cluster, "hdd");
    wait_until("the fronts to be reported", || {
        let [size, used] =
            ["size", "used"].map(|part| values(&cluster, &format!("slice_front_{part}_bytes")));
        !size.is_empty() && size.iter().zip(used).all(|(size, used)| *size > 8e6 && used < size / 2.0)
    });
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "4"]);
    cluster.settle();
    let data = pattern(3, 4 << 20);
    cluster.import("i", &data);
    cluster.ok(&["pg", "scrub", "--pool", "p", "--deep"]);
    assert!(values(&cluster, "slice_background_seconds_total").iter().sum::<f64>() > 0.0);
    declare(&cluster, "ssd");
    assert!(cluster.export("i") == data);
}
