//! The background work of all primaries of a core. The tables are bounded per core; each primary adds and removes its entries
//! through `slab::Owned`.

use super::coded::RowRead;
use super::damage::DamageCount;
use super::fetch::Fetch;
use super::own_list::Discarded;
use super::recovery::Repair;
use super::scrub::Check;
use crate::config::{DECISIONS_PARALLEL, RECOVERY_PARALLEL, SCRUB_PARALLEL};
use crate::rounds::Rounds;
use crate::slab::Slab;

pub(crate) struct Work {
    pub(crate) repairs: Slab<Repair>,
    pub(crate) fetches: Slab<Fetch>,
    pub(crate) checks: Slab<Check>,
    pub(crate) rows: Slab<RowRead>,
    /// Stale maps of missing objects, freed in small steps.
    pub(crate) discarded: Discarded,
    pub(crate) damaged: DamageCount,
}

impl Work {
    pub(crate) fn new() -> Self {
        Self {
            repairs: Slab::with_capacity(RECOVERY_PARALLEL),
            fetches: Slab::with_capacity(DECISIONS_PARALLEL),
            checks: Slab::with_capacity(SCRUB_PARALLEL),
            rows: Slab::with_capacity(0),
            discarded: Discarded::default(),
            damaged: DamageCount::default(),
        }
    }

    /// Whether another divergence may be resolved in the background.
    pub(crate) fn may_decide(&self, rounds: &Rounds) -> bool {
        self.fetches.len() + rounds.deciding < DECISIONS_PARALLEL
    }
}
