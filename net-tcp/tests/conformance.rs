//! The environment conformance suite on the production backend over TCP.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use reactor::backend::Backend;
use sim_conformance::{Disks, Host, Kind, LoopDevice, Scenario, run};
use std::net::{IpAddr, Ipv4Addr};

/// Runs the scenarios on the backend that this host has, which is io_uring where that is allowed, and on epoll.
fn check(host: Host, disks: Disks, wanted: impl Fn(&Scenario) -> bool) {
    let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
    for backend in [None, Some(Backend::Epoll)] {
        let failed =
            run(Kind { host, backend, disks, transport: net_tcp::TcpTransport::boxed, address }, &wanted);
        assert!(failed.is_empty(), "{backend:?}: {failed:#?}");
    }
}

fn is_disk(scenario: &Scenario) -> bool {
    scenario.name.starts_with("disk")
}

#[test]
fn launched_cores_with_files_on_tmpfs() {
    check(Host::Launched, Disks::Files("/dev/shm"), |_| true);
}

#[test]
fn disks_on_a_file_system() {
    check(Host::Launched, Disks::Files("/tmp"), is_disk);
}

#[test]
fn disks_on_loop_devices() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = dir.path().join("probe");
    std::fs::write(&path, vec![0; 1 << 20]).unwrap();
    assert!(LoopDevice::over(&path).is_some(), "this test needs root and loop devices");
    check(Host::Launched, Disks::Loop, is_disk);
}

#[test]
fn foreign_hosts() {
    check(Host::Foreign, Disks::Files("/dev/shm"), |scenario| {
        !scenario.name.contains("the mesh keeps order")
    });
}

#[test]
fn zero_copy_sends() {
    let transport = || {
        net_tcp::TcpTransport::boxed_with(net_tcp::ZeroCopy { pinned_bytes_max: 1 << 20, is_forced: true })
    };
    let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let kind =
        Kind { host: Host::Launched, backend: None, disks: Disks::Files("/dev/shm"), transport, address };
    let failed = run(kind, |scenario| !is_disk(scenario));
    assert!(failed.is_empty(), "{failed:#?}");
}
