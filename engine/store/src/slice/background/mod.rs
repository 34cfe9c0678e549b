//! Work that no mutation or read waits for: discards, the scrub of the slice's structures, and the copies of the cluster's metadata.
//!
//! # Invariants
//!
//! - Each task has at most one device operation in flight, and begins one only while the store serves.
//! - None changes an object. The store closes only when no write or discard of theirs is in flight.

mod discard;
pub(crate) mod journal;
mod scrub;
mod spare_catalog;

use reactor::Env;

use crate::slice::device::DeviceUse;
use crate::slice::store::SliceStore;
use discard::Discards;
use journal::JournalWriter;
use scrub::StructureScrub;
use spare_catalog::CatalogCopier;

#[derive(Default)]
pub(crate) struct Background {
    discards: Discards,
    structure_scrub: StructureScrub,
    catalog_copier: CatalogCopier,
    journal: JournalWriter,
}

impl Background {
    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.catalog_copier.tick();
    }

    /// Whether a task is at work that changes the device.
    pub(crate) fn has_changes_in_flight(&self) -> bool {
        self.catalog_copier.is_in_flight() || self.journal.is_in_flight() || !self.discards.is_idle()
    }

    /// Blocks that are free as soon as the drive has discarded them.
    #[inline]
    pub(crate) fn discarding_blocks(&self) -> u64 {
        self.discards.blocks()
    }

    /// The part of the device's use that does not count as load.
    pub(crate) fn own_use(&self) -> DeviceUse {
        self.catalog_copier.own_use()
    }
}

impl SliceStore {
    /// Continues with the tasks that wait for a `flush`.
    #[inline]
    pub(crate) fn step_background(&mut self, env: &mut dyn Env) {
        if self.background.journal.has_work() {
            self.step_journal(env);
        }

        if self.background.structure_scrub.is_due() {
            self.scrub_structure(env);
        }
    }
}
