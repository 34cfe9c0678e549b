//! What a node waits for before it takes part.

use crate::config::{Phase, Voter};
use crate::core::ControlCore;
use crate::drive::Meta;
use reactor::Mono;
use std::fmt::{self, Display, Formatter};

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Awaited {
    /// Its own cores: not all of them listen yet.
    #[default]
    Cores,
    /// Its slices: opening one takes as long as reading what is known of its objects.
    Slices {
        /// Those that are open or have failed.
        open: usize,
        /// All.
        all: usize,
    },
    /// Voters out of reach, while those in reach have no leader.
    Voters(Vec<Voter>),
    /// The metadata group: an election, or the answer to the registration.
    Metadata,
    /// Its metadata region, which cannot be written, while no other voter answers.
    Region(reactor::DiskError),
}

impl Display for Awaited {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cores => f.write_str("starting"),
            Self::Slices { open, all } => write!(f, "opening slices: {open} of {all} are open"),
            Self::Voters(voters) => {
                let voters: Vec<String> =
                    voters.iter().map(|voter| format!("{} at {}", voter.node, voter.addr)).collect();
                write!(f, "waiting for voters {}", voters.join(", "))
            }
            Self::Metadata => f.write_str("waiting for the metadata group"),
            Self::Region(error) => {
                write!(f, "waiting until the metadata region in data_dir can be written: {error}")
            }
        }
    }
}

impl ControlCore {
    /// Publishes what is awaited.
    pub(crate) fn tell_awaited(&self, now: Mono) {
        let awaited = self.awaited(now);
        self.config.status.set(|status| {
            if let (Phase::Starting(before), Some(awaited)) = (&mut status.phase, &awaited) {
                before.clone_from(awaited);
            }
            status.awaited = awaited;
            status.missing_disks =
                self.config.problems.iter().filter_map(|problem| problem.disk.clone()).collect();
        });
    }

    /// `None` while the node is registered and its lease holds.
    pub(crate) fn awaited(&self, now: Mono) -> Option<Awaited> {
        (!self.registrar.is_registered() || self.authority <= now).then(|| self.obstacle())
    }

    fn obstacle(&self) -> Awaited {
        if self.listening.len() < usize::from(self.config.data_cores) {
            return Awaited::Cores;
        }
        let slices = || self.config.disks.iter().flat_map(|disk| &disk.slices);
        let (all, open) = (slices().count(), slices().filter(|s| self.opened.contains_key(&s.id)).count());
        if open < all {
            return Awaited::Slices { open, all };
        }
        if let Meta::Voter(node) = &self.meta
            && let Some(error) = node.fault()
        {
            return Awaited::Region(error);
        }
        let voters: Vec<Voter> = match &self.meta {
            Meta::Voter(node) if node.leader().is_none() => {
                self.links.iter().filter(|link| !link.is_up()).map(|link| link.voter()).collect()
            }
            Meta::Remote(uplink) if !uplink.is_up() => self.config.voters.clone(),
            _ => Vec::new(),
        };
        if voters.is_empty() { Awaited::Metadata } else { Awaited::Voters(voters) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::NodeId;

    #[test]
    fn voters_are_named_with_their_addresses() {
        let voter = |id: u8| Voter { node: NodeId(id.into()), addr: ([10, 0, 0, id], 7700).into() };
        assert_eq!(
            Awaited::Voters(vec![voter(2), voter(3)]).to_string(),
            "waiting for voters 2 at 10.0.0.2:7700, 3 at 10.0.0.3:7700"
        );
    }
}
