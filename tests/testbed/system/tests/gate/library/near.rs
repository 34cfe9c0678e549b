//! Reads stay on the client's host.

use admin_cluster::scrape::data_core_sum;
use drystone::OpenMode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use testbed_system::nbd::{Attached, Raw, serving};
use testbed_system::restoring::run;
use testbed_system::{TestCluster, pattern, temp_dir, use_short_leases, wait_until};

const OBJECTS: u64 = 64;
/// Each in a stripe of its own: the host is then a member of some of their PGs, and not the primary of all.
const APART: u64 = 4 << 20;

#[test]
fn with_three_hosts_a_holder_reads_on_its_own_and_goes_on_without_it() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(3);
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    cluster.fleet.nodes[0].host = machine.trim().to_owned();
    cluster.fleet.start_all().unwrap();
    cluster.make_image(OBJECTS * APART);
    let client = cluster.client();
    let image = client.open("i", OpenMode::Exclusive).unwrap();
    let rounds = AtomicU64::new(0);
    let write_and_read = || {
        let (round, mut read) = (rounds.load(Relaxed), [0; 4096]);
        for object in 0..OBJECTS {
            let block = pattern(round * OBJECTS + object + 1, 4096);
            image.write_at(object * APART, &block).unwrap();
            image.read_at(object * APART, &mut read).unwrap();
            assert!(read[..] == block[..], "object {object} in round {round}");
        }
        rounds.fetch_add(1, Relaxed);
    };
    let sum = |node, family| data_core_sum(&cluster.metrics(node), family) as u64;
    let reads = || [0, 1, 2].map(|node| sum(node, "drystone_slice_reads_total"));
    // Members are sealed within a second, and a busy machine may move primaries meanwhile.
    wait_until("five rounds are read on the host alone, in part from members", || {
        let ([here, second, third], near) = (reads(), sum(0, "drystone_near_reads_total"));
        (0..5).for_each(|_| write_and_read());
        reads() == [here + 5 * OBJECTS, second, third] && sum(0, "drystone_near_reads_total") > near
    });

    let is_killed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let begun = rounds.load(Relaxed);
        scope.spawn(|| {
            while !is_killed.load(Relaxed) {
                write_and_read();
            }
        });
        wait_until("there is load", || rounds.load(Relaxed) > begun);
        let killed = cluster.fleet.kill(0);
        is_killed.store(true, Relaxed);
        killed.unwrap();
    });
    write_and_read();
}

#[test]
fn the_service_reads_on_the_host_that_it_is_told() {
    let (cluster, dir) = (TestCluster::with_image(3, 64 << 20), temp_dir());
    let socket = dir.path().join("nbd.sock");
    let mut command = cluster.command(&["attach", "--socket", socket.to_str().unwrap()]);
    let child = serving(command.env("DRYSTONE_READ_HOST", &cluster.fleet.nodes[2].host));
    let service = Attached { dir, socket, child };
    let mut disk = Raw::connect(&service.socket, "i");
    wait_until("a member on that host answers", || {
        (0..16).for_each(|stripe| assert_eq!(disk.read(stripe << 22, 512), Ok(vec![0; 512])));
        data_core_sum(&cluster.metrics(2), "drystone_near_reads_total") > 0.0
    });
}

#[test]
fn neither_images_nor_snapshots_are_read_from_a_local_copy_of_a_slower_class() {
    let mut cluster = TestCluster::prepared(3);
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    cluster.fleet.nodes[0].host = machine.trim().to_owned();
    cluster.fleet.start_all().unwrap();
    let set_class = |index: usize, class: &str| {
        let node = &cluster.fleet.nodes[index];
        let disks = Vec::from_iter(node.disks.iter().map(|disk| format!("{}:{}", node.host, disk.display())));
        run(&cluster, &format!("disk set {} --class {class}", disks.join(" ")));
    };
    for (index, class) in ["hdd", "ssd", "hdd"].into_iter().enumerate() {
        set_class(index, class);
    }
    run(&cluster, "pool create p --class ssd,hdd --primary-class ssd --pgs 8");
    cluster.settle();
    run(&cluster, &format!("image create i --pool p --size {}", OBJECTS * APART));
    run(&cluster, "snap create i@s");

    let client = cluster.client();
    let images = ["i", "i@s"].map(|name| client.open(name, OpenMode::ReadOnly).unwrap());
    let read_all = || {
        for image in &images {
            (0..OBJECTS).for_each(|object| image.read_at(object * APART, &mut [0; 4096]).unwrap());
        }
    };
    let count = |node, what| data_core_sum(&cluster.metrics(node), &format!("drystone_{what}_total")) as u64;
    read_all();
    for what in ["near_reads", "snapshot_copy_reads", "copy_reads_refused"] {
        assert_eq!([count(0, what), count(2, what)], [0, 0], "{what}");
    }

    set_class(0, "ssd");
    wait_until("the local copy answers once it is as fast", || {
        read_all();
        count(0, "near_reads") > 0 && count(0, "snapshot_copy_reads") > 0
    });
}
