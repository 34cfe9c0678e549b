//! The background work of all primaries of a core. The tables are bounded per core, and each primary adds and removes its entries
//! through `slab::Owned`.

use super::coded::RowRead;
use super::fetch::Fetch;
use super::state::damage::DamageCount;
use super::state::members::MissingObjects;
use super::state::recoveries::Recovery;
use super::state::scrubs::ScrubCheck;
use crate::config::{DECISIONS_PARALLEL, RECOVERY_PARALLEL, SCRUB_PARALLEL};
use crate::rounds::Rounds;
use crate::slab::Slab;

/// The entries of a map that are freed in one step, which takes some 0.2 ms.
const FREED_PER_STEP: usize = 4096;

pub(crate) struct BackgroundWork {
    pub(crate) recoveries: Slab<Recovery>,
    pub(crate) fetches: Slab<Fetch>,
    pub(crate) checks: Slab<ScrubCheck>,
    pub(crate) rows: Slab<RowRead>,
    pub(crate) discarded: DiscardedMaps,
    pub(crate) damaged: DamageCount,
}

impl BackgroundWork {
    pub(crate) fn new() -> Self {
        Self {
            recoveries: Slab::with_capacity(RECOVERY_PARALLEL),
            fetches: Slab::with_capacity(DECISIONS_PARALLEL),
            checks: Slab::with_capacity(SCRUB_PARALLEL),
            rows: Slab::with_capacity(0),
            discarded: DiscardedMaps::default(),
            damaged: DamageCount::default(),
        }
    }

    /// Whether another divergence may be resolved in the background.
    pub(crate) fn may_decide(&self, rounds: &Rounds) -> bool {
        self.fetches.len() + rounds.deciding < DECISIONS_PARALLEL
    }
}

/// Large maps that are no longer needed. They are freed in steps, since a million entries take 30 ms.
#[derive(Default)]
pub(crate) struct DiscardedMaps(Vec<MissingObjects>);

impl DiscardedMaps {
    pub(super) fn add(&mut self, map: MissingObjects) {
        if map.len() > FREED_PER_STEP {
            self.0.push(map);
        }
    }

    /// Takes one step. Returns whether more is left.
    pub(crate) fn free_some(&mut self) -> bool {
        if let Some(map) = self.0.last_mut() {
            for _ in 0..FREED_PER_STEP {
                if map.pop_first().is_none() {
                    self.0.pop();
                    break;
                }
            }
        }
        !self.0.is_empty()
    }
}
