//! The clusters of the sweep. In each the first node leads the metadata, and the next two vote as well.

use crate::options::Options;
use sim_env::clock::{MS, Nanos, US};
use sim_env::disk::DiskProfile;
use sim_env::net::{Fabric, NetOptions};
use std::fmt;
use wire::shard::Code;

pub(super) const LEADER: usize = 0;
pub(super) const VOTERS: usize = 3;
pub(super) const PGS: u32 = 8;
/// Enough for one object in each PG.
pub(super) const IMAGE_OBJECTS: u64 = 4096;
/// The node that is far from all other machines in `Layout::Distant`, and the delay in each direction.
pub(super) const DISTANT: Machine = Machine::Node(4);
const DISTANCE_NS: Nanos = 15 * MS;

/// A computer with a switch port of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Machine {
    Node(usize),
    /// A hypervisor that is not a node.
    Client(usize),
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(index) => write!(f, "{}", index + 1),
            Self::Client(index) => write!(f, "{}", char::from(b'a' + *index as u8)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Room {
    A,
    B,
    Witness,
}

/// The hosts and their pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Layout {
    /// Three copies on five hosts.
    Copies,
    /// 2+1 on five hosts.
    Coded,
    /// 3+2 on five hosts, of which any three can serve.
    Wide,
    /// Like `Copies`, with a guest and two data cores on each node.
    Converged,
    /// Like `Copies`, with one host far away by design, and no label that says so.
    Distant,
    /// Two copies on two hosts, and this witness.
    Pair { witness: usize },
    /// Four copies in two rooms of two hosts and a hypervisor, and this witness.
    Rooms { witness: usize },
}

/// What the cluster does when the fault begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Activity {
    Steady,
    /// Snapshots are taken, also during the fault.
    Snapshots,
    /// The last node has just come back, and lacks writes.
    Recovery,
}

/// The cluster's networks, and the one that has the fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Network {
    Tcp,
    /// The nodes have a network of their own, which fails.
    Cluster,
    /// They have one, and the other fails.
    Public,
    /// Data goes over RDMA, and fails together with TCP.
    Rdma,
    /// Only RDMA fails.
    RdmaOnly,
}

impl Network {
    pub(super) fn faulty_fabric(self) -> Fabric {
        match self {
            Self::Tcp | Self::Public | Self::Rdma => Fabric::Public,
            Self::Cluster => Fabric::Cluster,
            Self::RdmaOnly => Fabric::Rdma,
        }
    }
}

/// A cluster at work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scene {
    pub(super) layout: Layout,
    pub(super) activity: Activity,
    pub(super) network: Network,
}

pub(super) fn all() -> Vec<Scene> {
    let plain = |layout| Scene { layout, activity: Activity::Steady, network: Network::Tcp };
    let mut scenes = Vec::from([Layout::Wide, Layout::Copies, Layout::Coded, Layout::Converged].map(plain));
    for witness in [VOTERS - 1, LEADER] {
        scenes.push(plain(Layout::Pair { witness }));
        scenes.push(plain(Layout::Rooms { witness }));
    }

    for layout in [Layout::Copies, Layout::Coded] {
        scenes.extend(
            [Activity::Snapshots, Activity::Recovery].map(|activity| Scene { activity, ..plain(layout) }),
        );
        scenes
            .extend([Network::Cluster, Network::RdmaOnly].map(|network| Scene { network, ..plain(layout) }));
    }
    scenes.extend([Network::Public, Network::Rdma].map(|network| Scene { network, ..plain(Layout::Copies) }));
    scenes.push(plain(Layout::Distant));
    scenes
}

impl Scene {
    pub(super) fn nodes(self) -> usize {
        if matches!(self.layout, Layout::Pair { .. }) { VOTERS } else { 5 }
    }

    pub(super) fn guests(self) -> usize {
        match self.layout {
            Layout::Converged => self.nodes(),
            Layout::Wide => 1,
            _ => 2,
        }
    }

    pub(super) fn machine_of(self, guest: usize) -> Machine {
        if self.layout == Layout::Converged { Machine::Node(guest) } else { Machine::Client(guest) }
    }

    pub(super) fn witness(self) -> Option<usize> {
        match self.layout {
            Layout::Pair { witness } | Layout::Rooms { witness } => Some(witness),
            _ => None,
        }
    }

    pub(super) fn room_of(self, machine: Machine) -> Option<Room> {
        let Layout::Rooms { witness } = self.layout else { return None };
        Some(match machine {
            Machine::Node(node) if node == witness => Room::Witness,
            Machine::Node(1 | 4) | Machine::Client(1) => Room::B,
            _ => Room::A,
        })
    }

    /// The delay that a way has without any fault.
    pub(super) fn distance_ns(self, from: Machine, to: Machine) -> Nanos {
        let is_far = self.layout == Layout::Distant && (from == DISTANT) != (to == DISTANT);
        if is_far { DISTANCE_NS } else { 0 }
    }

    pub(super) fn options(self) -> Options {
        let (copies, min_copies, code) = match self.layout {
            Layout::Copies | Layout::Converged | Layout::Distant => (3, 2, None),
            Layout::Coded => (3, 2, Code::new(2, 1).ok()),
            Layout::Wide => (5, 3, Code::new(3, 2).ok()),
            Layout::Pair { .. } => (2, 1, None),
            Layout::Rooms { .. } => (4, 2, None),
        };
        let is_converged = self.layout == Layout::Converged;
        let cores = if is_converged { 2 } else { 1 };
        let has_rdma = matches!(self.network, Network::Rdma | Network::RdmaOnly);
        let quiet = Options::draw_trips(1);

        Options {
            trips: false,
            nodes: self.nodes(),
            voters: VOTERS,
            witness: self.witness(),
            cluster_network: matches!(self.network, Network::Cluster | Network::Public),
            cores,
            slices: cores.into(),
            copies,
            min_copies,
            code,
            pg_count: PGS,
            clients: self.guests(),
            images: self.guests(),
            image_bytes: IMAGE_OBJECTS * wire::OBJECT_BYTES as u64,
            near: is_converged,
            net: NetOptions { rdma_ppm: if has_rdma { 1_000_000 } else { 0 }, ..NetOptions::default() },
            disk: DiskProfile { read_ns: 70 * US, write_ns: 20 * US, ..quiet.disk },
            discard_bytes: 0,
            drift_ppm: 200,
            ..quiet
        }
    }
}

impl fmt::Display for Scene {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layout = match self.layout {
            Layout::Copies => "copies",
            Layout::Coded => "coded",
            Layout::Wide => "wide",
            Layout::Converged => "converged",
            Layout::Distant => "distant",
            Layout::Pair { witness: LEADER } => "pair-led",
            Layout::Pair { .. } => "pair",
            Layout::Rooms { witness: LEADER } => "rooms-led",
            Layout::Rooms { .. } => "rooms",
        };
        let activity = match self.activity {
            Activity::Steady => "steady",
            Activity::Snapshots => "snapshots",
            Activity::Recovery => "recovery",
        };
        let network = match self.network {
            Network::Tcp => "tcp",
            Network::Cluster => "cluster",
            Network::Public => "public",
            Network::Rdma => "rdma",
            Network::RdmaOnly => "rdma-only",
        };
        write!(f, "{layout}/{activity}/{network}")
    }
}
