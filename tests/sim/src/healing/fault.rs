//! The faults of a scene: what is hit, how, and what dies afterwards.

use super::scene::Scene;
use std::fmt;

/// A class of parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// One disk.
    Disk,
    /// A host with all its disks.
    Host,
}

/// Hosts and disks are counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Part {
    pub(super) host: usize,
    /// `None` for the whole host.
    pub(super) disk: Option<usize>,
}

impl Part {
    pub(super) fn role(self) -> Role {
        if self.disk.is_some() { Role::Disk } else { Role::Host }
    }

    /// One host of each shape, and one disk of each size in it.
    pub(super) fn all_in(scene: Scene) -> Vec<Self> {
        let hosts = scene.hardware.hosts;
        let mut parts = Vec::new();
        for (host, disks) in hosts.iter().enumerate().filter(|(host, disks)| !hosts[..*host].contains(disks))
        {
            let distinct = (0..disks.len()).filter(|disk| !disks[..*disk].contains(&disks[*disk]));
            parts.extend(distinct.map(|disk| Self { host, disk: Some(disk) }));
            parts.push(Self { host, disk: None });
        }
        parts
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.disk {
            Some(disk) => write!(f, "disk-{}{}", self.host + 1, char::from(b'a' + disk as u8)),
            None => write!(f, "host-{}", self.host + 1),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultKind {
    Dead,
    /// A disk crawls, or a host runs only for moments.
    Slow,
    /// A disk is suspect for its read errors.
    Worn,
    /// A host's link loses a few of its packets.
    Lossy,
    Drained,
    /// It dies, and gets an empty successor.
    Replaced,
}

impl FaultKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Slow => "slow",
            Self::Worn => "worn",
            Self::Lossy => "lossy",
            Self::Drained => "drained",
            Self::Replaced => "replaced",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) part: Part,
    pub(super) kind: FaultKind,
    /// It dies at the end, on the next host.
    pub(super) second: Part,
}

impl Fault {
    pub(super) fn all_in(scene: Scene) -> Vec<Self> {
        use FaultKind::{Dead, Drained, Lossy, Replaced, Slow, Worn};

        let mut faults = Vec::new();
        for part in Part::all_in(scene) {
            let ailment = if part.role() == Role::Disk { Worn } else { Lossy };
            let host = (part.host + 1) % scene.hardware.hosts.len();
            for kind in [Dead, Slow, ailment, Drained, Replaced] {
                faults.extend([Some(0), None].map(|disk| Self { part, kind, second: Part { host, disk } }));
            }
        }
        faults
    }
}
