//! The environment conformance suite on the production backend over RDMA, on the machine's own device: soft RoCE in
//! the guest. Without a device it fails.
#![cfg(feature = "rdma")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod encrypting;

use encrypting::Encrypting;
use net_rdma::{Device, DeviceOptions, RdmaTransport, Settings};
use reactor::backend::Transport;
use sim_conformance::{Disks, Host, Kind, Scenario, run};
use std::net::IpAddr;

/// Scenarios in which a raw connection plays a framed one. It cannot take part in a proof.
const RAW_PEERS: [&str; 3] = ["what is not a frame", "a peer of another version", "stops half-way"];
/// The scenario that takes an emulated processor up to a minute when it is encrypted.
const LONG_STREAM: &str = "frames arrive in order";

fn transport() -> Box<dyn Transport> {
    let disabled = Settings::default().or_environment().unwrap().disabled.unwrap_or_default();
    let device = Device::open(&DeviceOptions { disabled, ..DeviceOptions::default() }).unwrap().emulated();
    Box::new(RdmaTransport::over(net_tcp::TcpTransport::beneath(), device.into()))
}

fn encrypting_transport() -> Box<dyn Transport> {
    Box::new(Encrypting(transport()))
}

/// The wanted scenarios about the network, with each core's connections over the device.
fn check(host: Host, transport: fn() -> Box<dyn Transport>, wanted: fn(&Scenario) -> bool) {
    // Once for all tests.
    let _ = tracing_subscriber::fmt().with_test_writer().try_init();
    let address: IpAddr = Device::open(&DeviceOptions::default()).unwrap().gid().unwrap().gid.ip();
    let kind = Kind { host, backend: None, disks: Disks::Files("/dev/shm"), transport, address };
    let failed = run(kind, |scenario| scenario.name.starts_with("net") && wanted(scenario));
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
#[ignore = "needs an RDMA device: the guest runs it"]
fn launched_cores() {
    check(Host::Launched, transport, |_| true);
}

#[test]
#[ignore = "needs an RDMA device: the guest runs it"]
fn foreign_hosts() {
    check(Host::Foreign, transport, |_| true);
}

#[test]
#[ignore = "needs an RDMA device: the guest runs it"]
fn encrypted_connections() {
    check(Host::Launched, encrypting_transport, |scenario| {
        !RAW_PEERS.iter().chain([&LONG_STREAM]).any(|name| scenario.name.contains(name))
    });
}

#[test]
#[ignore = "needs an RDMA device: the guest runs it"]
fn encrypted_long_stream() {
    check(Host::Launched, encrypting_transport, |scenario| scenario.name.contains(LONG_STREAM));
}
