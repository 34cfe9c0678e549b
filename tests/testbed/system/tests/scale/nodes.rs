//! Twelve and forty nodes.

use crate::{MB, bytes_during, prepare, report};
use admin_reports::health::ClusterStatus;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use testbed_system::{TestCluster, pattern};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

const DISK_BYTES: u64 = 256 << 20;
const START_LIMIT: Duration = Duration::from_secs(300);
const WRITING: Duration = Duration::from_secs(10);
/// Each write takes a new block, and so changes a node's statistics.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
const STATUS_PAUSE: Duration = Duration::from_millis(500);
const COPIES: usize = 3;

struct Figures {
    start_s: f64,
    start_bytes: f64,
    /// Of each node, in a second, without the data that is written.
    traffic_bytes: f64,
}

fn wait_until_clean(cluster: &TestCluster) {
    let deadline = Deadline::after(START_LIMIT);
    while !ClusterStatus::read(&mut cluster.admin()).is_ok_and(|status| status.is_clean()) {
        assert!(!deadline.passed(), "the cluster does not become clean");
        std::thread::park_timeout(STATUS_PAUSE);
    }
}

fn measure(nodes: usize, pgs: u32) -> Figures {
    let mut cluster = prepare(nodes, DISK_BYTES, "64MiB");
    cluster.fleet.start_all().unwrap();
    cluster.run(&format!("pool create p --copies {COPIES} --pgs {pgs}"));
    wait_until_clean(&cluster);
    cluster.run("image create i --pool p --size 100G");

    for node in 0..nodes {
        cluster.fleet.kill(node).unwrap();
    }
    let watch = Stopwatch::start();
    let start_bytes = bytes_during(|| {
        cluster.fleet.start_all().unwrap();
        wait_until_clean(&cluster);
    });
    let start_s = watch.elapsed().as_secs_f64();

    let status_bytes = [(); 3].map(|()| bytes_during(|| drop(cluster.run("status"))));
    report(
        "status, with all other traffic meanwhile",
        status_bytes.into_iter().fold(f64::MAX, f64::min) / MB,
        "MB",
    );

    let client = cluster.client();
    let image = client.open("i", drystone::OpenMode::Exclusive).unwrap();
    let mut payload_bytes = 0;
    let all_bytes = bytes_during(|| {
        let end = Deadline::after(WRITING);
        for object in (0..).step_by(257).take_while(|_| !end.passed()) {
            let data = pattern(object, BLOCK_BYTES);
            image.write_at(object * OBJECT_BYTES as u64, &data).unwrap();
            payload_bytes += COPIES * data.len();
            std::thread::park_timeout(WRITE_PAUSE);
        }
    });

    let traffic_bytes = (all_bytes - payload_bytes as f64) / nodes as f64 / WRITING.as_secs_f64();
    report(&format!("{nodes} nodes start"), start_s, "s");
    report("on the wire meanwhile", start_bytes / MB, "MB");
    report("a node's traffic under writes", traffic_bytes / 1e3, "KB/s");
    Figures { start_s, start_bytes, traffic_bytes }
}

#[test]
fn forty_nodes_after_a_power_cut_and_under_writes() {
    let few = measure(12, 1_024);
    let many = measure(40, 4_096);

    report("time of the start, to that of 12 nodes", many.start_s / few.start_s, "x");
    report("its bytes, to those of 12 nodes", many.start_bytes / few.start_bytes, "x");
    let traffic_ratio = many.traffic_bytes / few.traffic_bytes;
    report("a node's traffic, to that among 12 nodes", traffic_ratio, "x");
    assert!(traffic_ratio < 1.3);
    assert!(many.start_bytes < 200.0 * MB);
}
