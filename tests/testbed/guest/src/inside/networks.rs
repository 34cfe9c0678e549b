//! Hosts with several networks: which of them carries the data, by the counters of interfaces and RDMA devices.
//!
//! Soft RoCE listens only in the first network namespace, so both ends of a network are in that one. Routes make a connection to one
//! end's address leave from the other end, with that end's address. To the product it is then a connection between two hosts.

use super::cluster::{IMAGE, ROUND_TRIP_BYTES};
use super::fabric::{Fabric, PACKETS_MIN, SWITCHES, VERIFY};
use super::rdma::{self, MTU, Rxe};
use super::system::{module, tool, wait_until};
use super::{Context, compare, say};
use crate::error::{GuestError, demand};
use std::net::Ipv4Addr;
use std::path::Path;

/// The routing table with the routes across the networks.
const TABLE: u32 = 100;
/// The connections that three nodes have to each other, at least.
const NODE_CONNECTIONS: f64 = 6.0;
/// What an interface may send by itself, such as IPv6's search for routers.
const CHATTER_BYTES_MAX: u64 = 16 << 10;

fn ip(words: &str) -> Result<(), GuestError> {
    tool("ip", &words.split(' ').collect::<Vec<_>>()).map(drop)
}

/// While this lives, `TABLE` comes before the kernel's table of local addresses for the packets that this machine sends.
struct Detour;

impl Detour {
    fn begin() -> Result<Self, GuestError> {
        ip(&format!("rule add priority 1 iif lo lookup {TABLE}"))?;
        let detour = Self;
        ip("rule add priority 2 lookup local")?;
        ip("rule delete priority 0")?;
        Ok(detour)
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        for words in ["add priority 0 lookup local", "delete priority 1", "delete priority 2"] {
            let _ = ip(&format!("rule {words}"));
        }
    }
}

/// A link with an address at each end. It is removed when this is dropped.
struct Network {
    interfaces: [String; 2],
    addresses: [Ipv4Addr; 2],
}

impl Network {
    fn make(name: &str, subnet: u8) -> Result<Self, GuestError> {
        module("veth", &[])?;
        let network = Self {
            interfaces: [1, 2].map(|end| format!("{name}{end}")),
            addresses: [1, 2].map(|end| Ipv4Addr::new(198, 18, subnet, end)),
        };
        ip(&format!("link add {name}1 mtu {MTU} type veth peer name {name}2 mtu {MTU}"))?;

        for (interface, address) in network.ends() {
            ip(&format!("address add {address}/24 dev {interface}"))?;
            ip(&format!("link set {interface} up"))?;
            rdma::accept_own_packets(interface)?;
        }
        for ((interface, address), other) in network.ends().zip(network.addresses.iter().rev()) {
            ip(&format!("route add {other} dev {interface} src {address} table {TABLE}"))?;
        }
        Ok(network)
    }

    fn ends(&self) -> impl Iterator<Item = (&String, Ipv4Addr)> {
        self.interfaces.iter().zip(self.addresses)
    }

    /// Gives both ends RoCE. The devices are named after their interfaces.
    fn add_roce(&self) -> Result<Vec<Rxe>, GuestError> {
        self.ends()
            .map(|(interface, address)| rdma::make_device(interface, interface, address.into()))
            .collect()
    }

    /// The bytes that have crossed it, by TCP and by RoCE.
    fn bytes(&self) -> Result<u64, GuestError> {
        self.interfaces.iter().map(|interface| rdma::statistic(interface, "tx_bytes")).sum()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let [interface, _] = &self.interfaces;
        let _ = ip(&format!("link delete {interface}"));
    }
}

fn packets(devices: &[Rxe]) -> Result<u64, GuestError> {
    devices.iter().map(Rxe::received).sum()
}

/// Three nodes on the storage network take an image and give it back. With `uses_rdma`, that begins when they have switched to RDMA.
/// Returns how many of their connections have switched in all.
fn serve(context: &Context, storage: &Network, flags: &[&str], uses_rdma: bool) -> Result<f64, GuestError> {
    let (fabric, mut load) =
        Fabric::start_with_long_leases(context, 3, flags, &storage.addresses)?.loaded()?;
    if uses_rdma {
        wait_until("nodes to use RDMA", || Ok(fabric.sum(SWITCHES)? >= NODE_CONNECTIONS))?;
    }

    fabric.nodes.round_trip("large", Path::new("/dev/shm"))?;
    load.verify()?;
    let switches = fabric.sum(SWITCHES)?;
    fabric.end(&[])?;
    Ok(switches)
}

/// Many servers have RoCE on their onboard ports, which are the management network's.
pub fn rdma_stays_out_of_the_management_network(context: &Context) -> Result<(), GuestError> {
    let _detour = Detour::begin()?;
    let management = Network::make("manage", 1)?;
    let storage = Network::make("store", 2)?;
    let management_devices = management.add_roce()?;
    let management_is_idle = || {
        let strays = packets(&management_devices)?;
        let bytes = management.bytes()?;
        demand(strays == 0 && bytes <= CHATTER_BYTES_MAX, || {
            format!("the management network has carried {strays} packets of RoCE, and {bytes} bytes")
        })
    };

    let switches = serve(context, &storage, &[], false)?;
    let by_tcp = storage.bytes()?;
    management_is_idle()?;
    demand(switches == 0.0, || format!("{switches} connections have left TCP"))?;
    demand(by_tcp >= 2 * ROUND_TRIP_BYTES as u64, || {
        format!("the storage network has carried only {by_tcp} bytes")
    })?;

    let storage_devices = storage.add_roce()?;
    serve(context, &storage, &[], true)?;
    let by_roce = packets(&storage_devices)?;
    management_is_idle()?;
    demand(by_roce >= PACKETS_MIN, || {
        format!("the storage network has carried only {by_roce} packets of RoCE")
    })?;

    // The management network's devices would have worked, and their counters would have shown it.
    serve(context, &storage, &["--rdma-device", "manage1"], true)?;
    let named = packets(&management_devices)?;
    demand(named >= PACKETS_MIN, || format!("a named device has carried only {named} packets"))?;

    let figure = format!("figure storage network: {by_tcp} bytes by TCP, then {by_roce} packets of RoCE");
    say(&context.share, &format!("{figure}; a named device of the other network: {named} packets"))
}

/// Devices with addresses in networks where no node is, as virtual functions have them.
fn unrelated_devices(subnets: std::ops::Range<u8>) -> Result<Vec<Rxe>, GuestError> {
    module("dummy", &["numdummies=0"])?;
    let make = |subnet| {
        let name = format!("other{subnet}");
        let address = Ipv4Addr::new(198, 19, subnet, 1);
        ip(&format!("link add {name} up type dummy"))?;
        ip(&format!("address add {address}/24 dev {name}"))?;
        rdma::make_device(&name, &name, address.into())
    };
    subnets.map(make).collect()
}

pub fn a_client_finds_its_rdma_device_among_many(context: &Context) -> Result<(), GuestError> {
    const OPEN: u8 = net_rdma::sizing::DEVICES_MAX as u8;
    /// fio writes the image and reads it back, with a packet for each block at least.
    const IMAGE_BLOCKS: u64 = 512;

    // In whichever order the library lists them, others come first and fill all places.
    let _detour = Detour::begin()?;
    let earlier = unrelated_devices(0..OPEN)?;
    let storage = Network::make("store", 2)?;
    let devices = storage.add_roce()?;
    let later = unrelated_devices(OPEN..2 * OPEN)?;

    let [address, _] = storage.addresses;
    let fabric = Fabric::start_with_long_leases(context, 1, &[], &[address])?;
    fabric.nodes.make_image(IMAGE_BLOCKS * wire::BLOCK_BYTES as u64)?;
    wait_until("the client to use the storage network's device", || {
        compare::fio(context, &fabric.nodes, IMAGE, "randwrite", 4, &VERIFY.map(str::to_owned))?;
        Ok(packets(&devices)? >= 2 * IMAGE_BLOCKS)
    })?;

    let strays = packets(&earlier)? + packets(&later)?;
    demand(strays == 0, || format!("other devices have carried {strays} packets"))?;
    fabric.end(&devices)
}
