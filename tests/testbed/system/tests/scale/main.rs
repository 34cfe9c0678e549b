//! What a large cluster costs, with real processes: `make bench OF=scale`. Bytes are those of the whole loopback interface, so the machine has
//! to be quiet.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod api;
mod backups;
mod console;
mod images;
mod keys;
mod nodes;
mod rebuild;
mod volumes;

use demo::fleet::{Fleet, FleetPlan};
use std::time::Duration;
use support_os::procfs::loopback_bytes;
use testbed_system::{TestCluster, binary, temp_dir};

const MB: f64 = 1e6;
/// Ends a hang. The time that restored metadata needs depends on the machine, so it is only reported.
const CONFIRM_LIMIT: Duration = Duration::from_secs(300);

fn variable<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str) -> Option<T> {
    std::env::var(format!("DRYSTONE_SCALE_{name}")).ok().map(|text| text.parse().unwrap())
}

/// Nodes that are not started yet, of which up to three vote.
fn prepare(nodes: usize, disk_bytes: u64, meta_bytes: &str) -> TestCluster {
    static CHOICE: std::sync::Once = std::sync::Once::new();
    CHOICE.call_once(|| variable("PROGRAM").into_iter().for_each(testbed_system::choose_binary));

    let dir = temp_dir();
    let voters = nodes.min(3);
    let flags = format!("--cores 1 --cpus none --spin-us 0 --buffer-bytes 16MiB --meta-bytes {meta_bytes}");
    let mut fleet = Fleet::prepare(FleetPlan {
        binary: binary(),
        dir: dir.path().to_path_buf(),
        nodes: voters as u64,
        // Many nodes share this machine, so each has one core with one slice.
        disks: 1,
        disk_bytes,
        slices: 1,
        flags: flags.split(' ').map(str::to_owned).collect(),
        log: "info".into(),
    })
    .unwrap();

    for control in support_os::ports::free_ports(nodes - voters).unwrap() {
        let disk = fleet.next_dir().join("disk");
        fleet.add(control, disk, false).unwrap();
    }
    TestCluster { fleet, dir }
}

fn bytes_during(work: impl FnOnce()) -> f64 {
    let before = loopback_bytes().unwrap();
    work();
    (loopback_bytes().unwrap() - before) as f64
}

fn report(what: &str, value: f64, unit: &str) {
    println!("{value:>10.2} {unit:<4} {what}");
}
