//! How well the clients of a volume reach a service, by their own reports and by the verdict on its host.
//!
//! Clients can only probe a host while it leads, so a move to a host of which nothing is known is a trial. It is undone if it costs a
//! client that was served before.
//!
//! Invariant: a leader gives way only to a service of strictly lower [`Cost`], so it does not go back and forth while the reports stay.

use crate::Record;
use crate::peers::Peers;
use meta::client_misses::Complainant;
use std::collections::BTreeSet;
use wire::ImageId;

/// The fields are compared from top to bottom.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Cost {
    has_lost_clients: bool,
    is_excluded: bool,
    complainants: usize,
}

pub(crate) struct Standing {
    pub cost: Cost,
    complainants: BTreeSet<Complainant>,
}

impl Standing {
    pub(crate) fn of(service: &Record, volume: ImageId, peers: &Peers) -> Self {
        let mut complainants = BTreeSet::new();
        let mut has_lost_clients = false;
        for entry in peers.misses_of(volume, &service.service.host) {
            complainants.insert(Complainant::of(&entry.reporter));
            has_lost_clients |= entry.miss.is_after_move;
        }

        let cost =
            Cost { has_lost_clients, is_excluded: service.is_excluded(), complainants: complainants.len() };
        Self { cost, complainants }
    }

    /// Fewer complainants alone are no reason to move, if one of them is served now.
    pub(crate) fn gives_way_to(&self, rival: &Self) -> bool {
        let has_graver_fault = rival.cost < Cost { complainants: 0, ..self.cost };
        has_graver_fault || (rival.cost < self.cost && rival.complainants.is_subset(&self.complainants))
    }
}
