//! Finds out what a node waits for before it takes part.

use crate::config::{Awaited, Phase, Voter};
use crate::core::ControlCore;
use crate::drive::MetaRoute;
use reactor::Mono;

impl ControlCore {
    /// Publishes what the node waits for, and which disks it lacks.
    pub(crate) fn publish_awaited(&self, now: Mono) {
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

    /// Whether the node is registered, and has no disk left to open.
    pub(crate) fn is_ready(&self) -> bool {
        self.registrar.is_registered() && self.registrar.registration.opening().is_empty()
    }

    /// `None` while the node is registered with all its disks, and its lease holds.
    pub(crate) fn awaited(&self, now: Mono) -> Option<Awaited> {
        (!self.is_ready() || self.authority_until <= now).then(|| self.obstacle())
    }

    /// The mean progress of the node's slices. The cores open all at once, so the number of open ones says little until the end.
    fn opening_percent(&self) -> u8 {
        let percent_of = |slice| {
            if self.opened.contains_key(&slice) {
                return 100;
            }
            self.stats.slice(slice).and_then(|stat| stat.opening_percent).unwrap_or(0)
        };

        let sum: usize = self.config.slices().map(|slice| usize::from(percent_of(slice.id))).sum();
        (sum / self.config.slices().count().max(1)) as u8
    }

    fn obstacle(&self) -> Awaited {
        if self.listening.len() < usize::from(self.config.data_cores) {
            return Awaited::Cores;
        }

        let all = self.config.slices().count();
        let open = self.config.slices().filter(|slice| self.opened.contains_key(&slice.id)).count();
        let awaits_claims = self.registrar.is_registered() && !self.is_ready();
        if open < all || awaits_claims {
            return Awaited::Slices { open, all, percent: self.opening_percent() };
        }
        if let MetaRoute::Voter(node) = &self.meta
            && let Some(error) = node.fault()
        {
            return Awaited::Region(error);
        }

        let voters: Vec<Voter> = match &self.meta {
            MetaRoute::Voter(node) if node.leader().is_none() => {
                self.links.iter().filter(|link| !link.is_up()).map(|link| link.voter()).collect()
            }
            MetaRoute::Remote(uplink) if !uplink.is_up() => self.config.voters.clone(),
            _ => Vec::new(),
        };
        if voters.is_empty() { Awaited::Metadata } else { Awaited::Voters(voters) }
    }
}
