//! The nodes as hosts of a `testbed_rig::lan`: links that can be cut, one direction of one pair of nodes at a time too, and slowed
//! down. Clients are at the switch.
//!
//! A direction is cut by giving the sender a false hardware address for the receiver: frames are sent and nobody
//! takes them, as with a broken switch, and neither side is told.

use crate::error::ChaosError;
use crate::isolate::Isolation;
use admin_cluster::Error;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use support_os::ports::free_ports;
use support_os::process::run_to_end;
use testbed_rig::lan::{LanHost, SWITCH, address};

/// A second network on the same links, which nodes can be told to replicate over. It is set aside for documentation.
pub const CLUSTER_NETWORK: &str = "198.51.100.0/24";
/// Control port of every node: nobody else uses a node's namespace.
pub const PORT: u16 = 7700;

/// How a slow link is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowBy {
    /// The kernel's emulator of networks.
    Netem,
    /// A token bucket so narrow that it queues and drops: kernels without netem.
    Bucket,
}

/// The way of a packet through a node's port of the bridge.
#[derive(Clone, Copy)]
pub enum Direction {
    FromNode,
    ToNode,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::FromNode, Self::ToNode];
}

/// The network of one cluster.
pub struct Net {
    /// There are none if the nodes share the loopback device.
    hosts: Vec<LanHost>,
    has_links: bool,
    /// Tells apart the links of clusters that follow each other: the kernel removes old ones in its own time.
    generation: u32,
}

fn cluster_address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, index as u8 + 1)
}

fn false_hardware(index: usize) -> String {
    format!("02:00:00:00:ff:{:02x}", index + 1)
}

impl Net {
    /// A network without nodes.
    pub fn new(isolation: &Isolation, generation: u32) -> Result<Self, ChaosError> {
        let has_links = matches!(isolation, Isolation::Own);
        if has_links {
            // A scenario that has failed may have left a node hidden from the clients.
            ip(&format!("neigh flush dev {SWITCH} nud all"))?;
        }
        Ok(Self { hosts: Vec::new(), has_links, generation })
    }

    /// Connects one more node; returns its control address.
    pub fn add(&mut self) -> Result<SocketAddr, ChaosError> {
        if !self.has_links {
            return Ok(free_ports(1)?.first().copied().ok_or(Error::NoCluster)?);
        }

        let index = self.hosts.len();
        let host = LanHost::plug_in(index, format!("c{}n{}", self.generation, index + 1))?;
        host.ip(&format!("address add {}/24 dev eth0", cluster_address(index)))?;
        self.hosts.push(host);
        Ok(SocketAddr::new(IpAddr::V4(address(index)), PORT))
    }

    /// Whether links can be cut.
    pub fn has_links(&self) -> bool {
        self.has_links
    }

    fn host(&self, index: usize) -> Result<&LanHost, ChaosError> {
        if !self.has_links {
            return Err(ChaosError::Impossible("nodes share the loopback device".into()));
        }
        self.hosts.get(index).ok_or_else(|| ChaosError::Impossible(format!("there is no node {}", index + 1)))
    }

    /// Runs something where a node is: processes started there see its network only.
    pub fn inside<T>(
        &self,
        index: usize,
        act: impl FnOnce() -> Result<T, ChaosError>,
    ) -> Result<T, ChaosError> {
        if self.has_links { self.host(index)?.namespace.inside(act)? } else { act() }
    }

    fn link(&self, index: usize) -> Result<&str, ChaosError> {
        Ok(&self.host(index)?.port)
    }

    /// Pulls a node's cable.
    pub fn cut(&self, index: usize) -> Result<(), ChaosError> {
        Ok(self.host(index)?.set_link("down")?)
    }

    /// Plugs it in again.
    pub fn join(&self, index: usize) -> Result<(), ChaosError> {
        Ok(self.host(index)?.set_link("up")?)
    }

    /// From now on nothing that `from` sends reaches `to`.
    pub fn lose(&self, from: usize, to: usize) -> Result<(), ChaosError> {
        let nobody = false_hardware(to);
        let entry = format!("neigh replace {} lladdr {nobody} nud permanent dev eth0", address(to));
        Ok(self.host(from)?.ip(&entry)?)
    }

    /// From now on it does again.
    pub fn deliver(&self, from: usize, to: usize) -> Result<(), ChaosError> {
        Ok(self.host(from)?.ip(&format!("neigh del {} dev eth0", address(to)))?)
    }

    /// From now on nothing that clients send reaches this node.
    pub fn hide_from_clients(&self, index: usize) -> Result<(), ChaosError> {
        self.link(index)?;
        ip(&format!(
            "neigh replace {} lladdr {} nud permanent dev {SWITCH}",
            address(index),
            false_hardware(index)
        ))
    }

    /// From now on it does again.
    pub fn show_to_clients(&self, index: usize) -> Result<(), ChaosError> {
        self.link(index)?;
        ip(&format!("neigh del {} dev {SWITCH}", address(index)))
    }

    /// From now on a node's port of the bridge silently drops the packets that match an expression of nftables.
    pub fn drop_packets(
        &self,
        index: usize,
        directions: &[Direction],
        packets: &str,
    ) -> Result<(), ChaosError> {
        let link = self.link(index)?;
        let mut commands = vec![format!("add table bridge {link}")];

        for direction in directions {
            let (hook, port) = match direction {
                Direction::FromNode => ("prerouting", "iifname"),
                Direction::ToNode => ("postrouting", "oifname"),
            };
            commands
                .push(format!("add chain bridge {link} {hook} {{ type filter hook {hook} priority 0; }}"));
            commands.push(format!("add rule bridge {link} {hook} {port} {link} {packets} drop"));
        }
        nft(&commands.join("; "))
    }

    /// Undoes `drop_packets`.
    pub fn pass_packets(&self, index: usize) -> Result<(), ChaosError> {
        nft(&format!("delete table bridge {}", self.link(index)?))
    }

    /// Makes a node's link slow and lossy in both directions, by what the kernel has.
    pub fn slow(&self, index: usize) -> Result<SlowBy, ChaosError> {
        let netem = |device: &str| tc(&format!("qdisc add dev {device} root netem delay 20ms 10ms loss 1%"));
        let bucket = |device: &str| {
            tc(&format!("qdisc add dev {device} root tbf rate 16mbit burst 16kb latency 40ms"))
        };
        let link = self.link(index)?.to_string();
        let by = if netem(&link).is_ok() { SlowBy::Netem } else { SlowBy::Bucket };
        match by {
            SlowBy::Netem => self.inside(index, || netem("eth0"))?,
            SlowBy::Bucket => {
                bucket(&link)?;
                self.inside(index, || bucket("eth0"))?;
            }
        }
        Ok(by)
    }

    /// Makes it as fast as it was.
    pub fn quicken(&self, index: usize) -> Result<(), ChaosError> {
        tc(&format!("qdisc del dev {} root", self.link(index)?))?;
        self.inside(index, || tc("qdisc del dev eth0 root"))
    }
}

fn ip(words: &str) -> Result<(), ChaosError> {
    run_to_end(Command::new("ip").args(words.split_whitespace()))?;
    Ok(())
}

fn nft(commands: &str) -> Result<(), ChaosError> {
    run_to_end(Command::new("nft").arg(commands))?;
    Ok(())
}

/// Runs `tc` with these words.
pub fn tc(words: &str) -> Result<(), ChaosError> {
    run_to_end(Command::new("tc").args(words.split_whitespace())).map(|_| ()).map_err(Into::into)
}
