//! The faults of a scene: what is hit, and how.

use super::scene::{Activity, DISTANT, LEADER, Layout, Machine, Network, Room, Scene, VOTERS};
use sim_env::clock::{MS, Nanos};
use sim_env::net::Impairment;
use std::fmt;

/// The links among five nodes.
const LINKS: [[usize; 2]; 10] =
    [[0, 1], [0, 2], [0, 3], [0, 4], [1, 2], [1, 3], [1, 4], [2, 3], [2, 4], [3, 4]];
const LOSS_PPM: u32 = 100_000;
const DELAY_NS: Nanos = 25 * MS;
const SMALL_MTU: usize = 1500;

/// A class of targets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// The host of a node.
    Node,
    /// The link between two nodes.
    Link,
    /// A hypervisor, or its link to one node.
    Client,
    /// Several links.
    Network,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Target {
    Host(Machine),
    Link(Machine, Machine),
    /// One bit for each of `LINKS`.
    Links(u16),
    /// The link between the two rooms. Both still reach the witness.
    Rooms,
    Everybody,
}

fn links_in(set: u16) -> impl Iterator<Item = [Machine; 2]> {
    let chosen = LINKS.into_iter().enumerate().filter(move |(bit, _)| set & (1 << bit) != 0);
    chosen.map(|(_, link)| link.map(Machine::Node))
}

impl Target {
    pub(super) fn role(self) -> Role {
        match self {
            Self::Host(Machine::Client(_)) | Self::Link(Machine::Client(_), _) => Role::Client,
            Self::Host(_) => Role::Node,
            Self::Link(..) => Role::Link,
            Self::Links(_) | Self::Rooms | Self::Everybody => Role::Network,
        }
    }

    /// Whether this way leads out of the host, the first end of a link, or the first room.
    fn is_outbound(self, scene: Scene, from: Machine, to: Machine) -> bool {
        match self {
            _ if from == to => false,
            Self::Host(host) => from == host,
            Self::Link(first, second) => from == first && to == second,
            Self::Links(set) => links_in(set).any(|link| link == [from, to]),
            Self::Rooms => scene.room_of(from) == Some(Room::A) && scene.room_of(to) == Some(Room::B),
            Self::Everybody => true,
        }
    }

    /// Whether it lies between two machines.
    pub(super) fn separates(self, scene: Scene, one: Machine, other: Machine) -> bool {
        self.is_outbound(scene, one, other) || self.is_outbound(scene, other, one)
    }

    /// One host and one link for each role or pair of roles.
    fn all_in(scene: Scene) -> Vec<Self> {
        let mut nodes = vec![LEADER, 1, VOTERS];
        let mut links = vec![[LEADER, 1], [LEADER, VOTERS], [1, 2], [1, VOTERS], [VOTERS, VOTERS + 1]];
        if let Some(witness) = scene.witness().filter(|witness| *witness != LEADER) {
            nodes.push(witness);
            links.extend([[LEADER, witness], [witness, VOTERS]]);
        }
        if scene.activity == Activity::Recovery {
            nodes.push(scene.nodes() - 1);
        }
        nodes.retain(|node| *node < scene.nodes());
        links.retain(|[_, second]| *second < scene.nodes());

        let nodes = nodes.into_iter().map(Machine::Node);
        let mut targets = Vec::from_iter(nodes.clone().map(Self::Host));
        targets.extend(
            links.into_iter().map(|[one, other]| Self::Link(Machine::Node(one), Machine::Node(other))),
        );
        if scene.layout != Layout::Converged && scene.network != Network::Cluster {
            targets.push(Self::Host(Machine::Client(0)));
            targets.extend(nodes.map(|node| Self::Link(Machine::Client(0), node)));
        }
        if matches!(scene.layout, Layout::Rooms { .. }) {
            targets.push(Self::Rooms);
        }
        targets
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Host(host) => write!(f, "host-{host}"),
            Self::Link(first, second) => write!(f, "link-{first}{second}"),
            Self::Links(set) => {
                f.write_str("links")?;
                links_in(set).try_for_each(|[first, second]| write!(f, "-{first}{second}"))
            }
            Self::Rooms => f.write_str("rooms"),
            Self::Everybody => f.write_str("everybody"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultKind {
    Cut,
    CutOutbound,
    CutInbound,
    /// Large packets vanish.
    Mtu,
    Lossy,
    Late,
    /// It is cut for a part of each period.
    Flapping,
    /// The process is stopped, and its kernel continues.
    Paused,
    /// The disk with the node's metadata stalls.
    RootDisk,
    /// The CPUs are overloaded.
    Busy,
}

impl FaultKind {
    const OF_LINKS: [Self; 7] =
        [Self::Cut, Self::CutOutbound, Self::CutInbound, Self::Mtu, Self::Lossy, Self::Late, Self::Flapping];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cut => "cut",
            Self::CutOutbound => "cut-out",
            Self::CutInbound => "cut-in",
            Self::Mtu => "mtu",
            Self::Lossy => "lossy",
            Self::Late => "late",
            Self::Flapping => "flapping",
            Self::Paused => "paused",
            Self::RootDisk => "root-disk",
            Self::Busy => "busy",
        }
    }

    /// Whether everything arrives in the end.
    pub(super) fn only_slows(self) -> bool {
        matches!(self, Self::Lossy | Self::Late | Self::Flapping | Self::Busy)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) target: Target,
    pub(super) kind: FaultKind,
}

impl Fault {
    pub(super) fn all_in(scene: Scene) -> Vec<Self> {
        if scene.layout == Layout::Wide {
            let sets = 1..1 << LINKS.len();
            return sets.map(|set| Self { target: Target::Links(set), kind: FaultKind::Cut }).collect();
        }
        if scene.layout == Layout::Distant {
            let targets = [Target::Host(DISTANT), Target::Link(Machine::Client(0), DISTANT)];
            let faults_of = |target| FaultKind::OF_LINKS.map(|kind| Self { target, kind });
            return targets.into_iter().flat_map(faults_of).collect();
        }

        let mut faults = Vec::new();
        for target in Target::all_in(scene) {
            faults.extend(FaultKind::OF_LINKS.map(|kind| Self { target, kind }));
            if matches!(target, Target::Host(_)) && matches!(scene.network, Network::Tcp | Network::Rdma) {
                faults.push(Self { target, kind: FaultKind::Paused });
            }
            if target.role() == Role::Node && scene.network == Network::Tcp {
                faults.push(Self { target, kind: FaultKind::RootDisk });
            }
        }

        if scene.activity == Activity::Steady {
            let target = Target::Everybody;
            faults.extend([FaultKind::Lossy, FaultKind::Late].map(|kind| Self { target, kind }));
            if scene.layout == Layout::Copies && matches!(scene.network, Network::Tcp | Network::Rdma) {
                faults.push(Self { target, kind: FaultKind::Busy });
            }
        }
        faults
    }

    /// What it does to the way from one machine to another.
    pub(super) fn impairment(self, scene: Scene, from: Machine, to: Machine) -> Impairment {
        let none = Impairment::default();
        match self.kind {
            _ if !self.target.separates(scene, from, to) => none,
            FaultKind::Cut | FaultKind::Flapping => Impairment::CUT,
            FaultKind::CutOutbound if self.target.is_outbound(scene, from, to) => Impairment::CUT,
            FaultKind::CutInbound if self.target.is_outbound(scene, to, from) => Impairment::CUT,
            FaultKind::Mtu => Impairment { mtu: Some(SMALL_MTU), ..none },
            FaultKind::Lossy => Impairment { loss_ppm: LOSS_PPM, ..none },
            FaultKind::Late => Impairment { delay_ns: DELAY_NS, ..none },
            _ => none,
        }
    }
}
