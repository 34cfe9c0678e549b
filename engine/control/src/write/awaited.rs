//! Finds out what a node waits for before it takes part.

use super::NodeState;
use crate::config::{Awaited, Phase};
use crate::route::MetaRoute;
use reactor::Mono;

impl NodeState {
    /// Publishes what the node waits for, and which disks it lacks.
    pub(crate) fn publish_awaited(&self, route: &MetaRoute, now: Mono) {
        let awaited = self.awaited(route, now);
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
    pub(crate) fn awaited(&self, route: &MetaRoute, now: Mono) -> Option<Awaited> {
        (!self.is_ready() || !self.has_lease(now)).then(|| self.obstacle(route))
    }

    /// The mean progress of the node's slices. The cores open all at once, so the number of open ones says little until the end.
    fn opening_percent(&self) -> u8 {
        let percent_of = |slice| {
            if !self.slices.is_opening(slice) {
                return 100;
            }
            self.stats.slice(slice).and_then(|stat| stat.opening_percent).unwrap_or(0)
        };

        let sum: usize = self.config.slices().map(|slice| usize::from(percent_of(slice.id))).sum();
        (sum / self.config.slices().count().max(1)) as u8
    }

    fn obstacle(&self, route: &MetaRoute) -> Awaited {
        if self.addresses.cores.len() < usize::from(self.config.data_cores) {
            return Awaited::Cores;
        }

        let all = self.config.slices().count();
        let open = self.config.slices().filter(|slice| !self.slices.is_opening(slice.id)).count();
        let awaits_claims = self.registrar.is_registered() && !self.is_ready();
        if open < all || awaits_claims {
            return Awaited::Slices { open, all, percent: self.opening_percent() };
        }
        route.obstacle(&self.config)
    }
}
