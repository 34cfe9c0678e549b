//! Soft-RoCE devices for tests of RDMA, on one end of a pair of virtual interfaces or on both.

use super::system::{module, text, tool, wait_until};
use crate::error::{GuestError, demand};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// The kernel's RDMA devices.
const DEVICES: &str = "/sys/class/infiniband";
/// The device's name, its interface, and its address: from a range for documentation and tests.
const NAME: &str = "rxe0";
const INTERFACE: &str = "rdma-a";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// The same of the other end.
const OTHER_NAME: &str = "rxe1";
const OTHER_END: &str = "rdma-b";
const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// Both ends.
pub const INTERFACES: [&str; 2] = [INTERFACE, OTHER_END];
/// The address of a link that has none of IPv4: from the range for documentation.
const ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
/// Jumbo frames, as networks for RoCE have them: a block of 4 KiB and its head are then two packets.
pub const MTU: &str = "9000";
/// What the kernel calls a GID that travels in UDP.
const ROCE_V2: &str = "RoCE v2";
/// What a device counts when a message finds no receive: that it has said so, and that it was told so.
const NOT_READY: [&str; 2] = ["send_rnr_err", "rcvd_rnr_err"];

/// An RDMA device, removed with its interface when dropped. Whatever has it open has to be gone by then: the kernel
/// waits for that, and a client in this very process lets go only while somebody uses it.
pub struct Rxe {
    /// Its name.
    pub name: String,
    interface: String,
    /// Index of its GID of RoCE v2 for that address.
    pub gid_index: u32,
}

/// A soft-RoCE device on an interface of its own.
pub fn make() -> Result<Rxe, GuestError> {
    make_interfaces(ADDRESS.into())?;
    make_device(NAME, INTERFACE, ADDRESS.into())
}

/// The same on an interface that has no address of IPv4.
pub fn make_v6() -> Result<Rxe, GuestError> {
    make_interfaces(ADDRESS_V6.into())?;
    make_device(NAME, INTERFACE, ADDRESS_V6.into())
}

/// Devices on both ends, and their addresses. What one sends to the other is packets between the interfaces; a device by
/// itself keeps to itself what is for it. Both are in the namespace of all: this kernel's soft RoCE knows no other.
pub fn make_both() -> Result<([Rxe; 2], [Ipv4Addr; 2]), GuestError> {
    make_interfaces(ADDRESS.into())?;
    tool("ip", &["address", "add", &format!("{OTHER_ADDRESS}/24"), "dev", OTHER_END])?;
    INTERFACES.into_iter().try_for_each(accept_own_packets)?;
    let devices = [
        make_device(NAME, INTERFACE, ADDRESS.into())?,
        make_device(OTHER_NAME, OTHER_END, OTHER_ADDRESS.into())?,
    ];
    Ok((devices, [ADDRESS, OTHER_ADDRESS]))
}

/// Lets an interface take packets that come from an address of this machine.
pub fn accept_own_packets(interface: &str) -> Result<(), GuestError> {
    for (name, value) in [("accept_local", "1"), ("rp_filter", "0")] {
        for interface in ["all", interface] {
            let path = format!("/proc/sys/net/ipv4/conf/{interface}/{name}");
            std::fs::write(&path, value).map_err(GuestError::io(format!("write {path}")))?;
        }
    }
    Ok(())
}

/// Packets that have left the interface of `make` so far.
pub fn packets_sent() -> Result<u64, GuestError> {
    statistic(INTERFACE, "tx_packets")
}

/// One of an interface's counters.
pub fn statistic(interface: &str, name: &str) -> Result<u64, GuestError> {
    let path = format!("/sys/class/net/{interface}/statistics/{name}");
    text(&path)?.parse().map_err(|_| GuestError::Malformed { what: path, why: "no number".into() })
}

fn make_interfaces(address: IpAddr) -> Result<(), GuestError> {
    module("veth", &[])?;
    let pair = ["link", "add", INTERFACE, "mtu", MTU, "type", "veth", "peer", "name", OTHER_END, "mtu", MTU];
    tool("ip", &pair)?;
    match address {
        IpAddr::V4(address) => tool("ip", &["address", "add", &format!("{address}/24"), "dev", INTERFACE])?,
        // Used at once, without asking whether others have it.
        IpAddr::V6(address) => {
            tool("ip", &["address", "add", &format!("{address}/64"), "dev", INTERFACE, "nodad"])?
        }
    };
    for end in [INTERFACE, OTHER_END] {
        tool("ip", &["link", "set", end, "up"])?;
    }
    Ok(())
}

/// A soft-RoCE device on an interface that is up and has this address.
pub fn make_device(name: &str, interface: &str, address: IpAddr) -> Result<Rxe, GuestError> {
    for driver in ["rdma_rxe", "ib_uverbs", "rdma_ucm"] {
        module(driver, &[])?;
    }
    tool("rdma", &["link", "add", name, "type", "rxe", "netdev", interface])?;
    // Dropped from here on if anything below fails.
    let mut device = Rxe { name: name.into(), interface: interface.into(), gid_index: 0 };
    let port = Path::new(DEVICES).join(name).join("ports/1");
    wait_until("the RDMA port to be active", || Ok(text(port.join("state"))?.ends_with("ACTIVE")))?;
    wait_until("a GID of RoCE v2 for the interface's address", || {
        Ok(v2_gid(&port, address).map(|index| device.gid_index = index).is_some())
    })?;
    for node in ["/dev/infiniband/uverbs0", "/dev/infiniband/rdma_cm"] {
        let node = PathBuf::from(node);
        wait_until(&format!("{}", node.display()), || Ok(node.exists()))?;
    }
    Ok(device)
}

impl Rxe {
    /// Takes its interface down, or up again.
    pub fn set(&self, state: &str) -> Result<(), GuestError> {
        tool("ip", &["link", "set", &self.interface, state]).map(|_| ())
    }

    /// Changes the largest frame of its interface.
    pub fn set_mtu(&self, bytes: u32) -> Result<(), GuestError> {
        tool("ip", &["link", "set", &self.interface, "mtu", &bytes.to_string()]).map(|_| ())
    }

    fn counter(&self, name: &str) -> Result<u64, GuestError> {
        let path = Path::new(DEVICES).join(&self.name).join("ports/1/hw_counters").join(name);
        text(path)?.parse().map_err(|_| GuestError::Malformed { what: name.into(), why: "no number".into() })
    }

    /// How often a message has found no receive.
    pub fn not_ready(&self) -> Result<u64, GuestError> {
        NOT_READY.iter().map(|name| self.counter(name)).sum()
    }

    /// Packets that it has received, also from itself.
    pub fn received(&self) -> Result<u64, GuestError> {
        self.counter("rcvd_pkts")
    }

    /// It has received at least this many packets. Connections fall back to TCP, where a test would pass just as well.
    pub fn has_carried(&self, packets_min: u64) -> Result<(), GuestError> {
        let packets = self.received()?;
        demand(packets >= packets_min, || format!("{}: only {packets} packets went over RDMA", self.name))
    }

    /// Every message has found a receive: the credits of a few peers are fewer than the shared receives.
    pub fn was_always_ready(&self) -> Result<(), GuestError> {
        let count = self.not_ready()?;
        demand(count == 0, || format!("{}: {count} times a receiver was not ready", self.name))
    }
}

/// What a process has of the kernel's RDMA devices.
#[cfg(feature = "rdma")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held {
    /// Queue pairs.
    pub pairs: usize,
    /// Registered memory.
    pub regions: usize,
}

#[cfg(feature = "rdma")]
impl Held {
    /// By the kernel's list, which names the thread that made a thing.
    pub fn by(process: u32) -> Result<Self, GuestError> {
        let tasks = format!("/proc/{process}/task");
        let entries = std::fs::read_dir(&tasks).map_err(GuestError::io(format!("list {tasks}")))?;
        let threads: Vec<String> =
            entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        let count = |what: &str| -> Result<usize, GuestError> {
            let all = tool("rdma", &["resource", "show", what])?;
            let of = |line: &&str| {
                let mut words = line.split_whitespace().skip_while(|word| *word != "pid");
                words.nth(1).is_some_and(|pid| threads.iter().any(|thread| thread == pid))
            };
            Ok(all.lines().filter(of).count())
        };
        Ok(Self { pairs: count("qp")?, regions: count("mr")? })
    }
}

impl Drop for Rxe {
    fn drop(&mut self) {
        let _ = tool("rdma", &["link", "delete", &self.name]);
        let _ = tool("ip", &["link", "delete", &self.interface]);
    }
}

/// The index of the port's GID of RoCE v2 that stands for an address.
fn v2_gid(port: &Path, address: IpAddr) -> Option<u32> {
    let wanted = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let entries = std::fs::read_dir(port.join("gids")).ok()?;
    let mut indices: Vec<u32> = entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok()).collect();
    indices.sort_unstable();
    indices.into_iter().find(|index| {
        let gid = text(port.join(format!("gids/{index}")));
        let kind = text(port.join(format!("gid_attrs/types/{index}")));
        gid.is_ok_and(|gid| gid.parse() == Ok(wanted)) && kind.is_ok_and(|kind| kind == ROCE_V2)
    })
}
