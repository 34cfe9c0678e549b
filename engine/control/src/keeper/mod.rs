//! The *keeper* decides what a node's disks get of the metadata, and when. A rebuild needs the newest state, but writing all of it for
//! each change would cost a large cluster most of a CPU.
//!
//! So every disk gets every state as a journal, which its store extends by the changed keys. A catalogue is the second copy, and is
//! written whole. It follows at once where no disk has the journal, where a change is urgent, or where that is cheap
//! (`prompt_catalogue`), and otherwise after `Thresholds::catalogue_lag_ms`.
//!
//! It names no clock, thread or file. A node carries its tasks out on threads, and the simulator in virtual time.
//!
//! # Invariants
//!
//! - A disk has at most one write of a catalogue and one request for a journal in flight, and no disk waits for another.
//! - A revision is reported as kept only when the write of its catalogue has ended on every disk that works.

mod disk;
mod prompt_catalogue;
mod states;
#[cfg(test)]
mod tests;

pub use disk::WriteOutcome;
pub use states::{CatalogueJob, JournaledState, NodeCatalogue, StatePacker};

use crate::config::ControlStatus;
use crate::thresholds::Thresholds;
use disk::{JournalStatus, KeptDisk};
use engine_store::JournalRequest;
use reactor::Mono;
use states::StateNumber;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::{DiskUuid, NodeId, SliceId};

/// What a `CopyKeeper` wants done.
pub enum KeeperTask {
    /// Run the job, and pass its result to `on_catalogue_packed`.
    PackCatalogue(CatalogueJob),
    /// Write a catalogue as `CatalogueSlots::next_write` says, and then call `on_catalogue_written`.
    WriteCatalogue {
        /// The disk that gets it.
        disk: DiskUuid,
        /// Its contents.
        packed: Arc<[u8]>,
    },
    /// Send `ToControl::KeepJournal`. A request that does not arrive is made again.
    KeepJournal {
        /// The first slice of a disk.
        slice: SliceId,
        /// The journal, and the place for the store's answer.
        request: Arc<JournalRequest>,
    },
}

/// The keeper of one process of a node.
pub struct CopyKeeper {
    node: NodeId,
    thresholds: Thresholds,
    state: Option<Arc<JournaledState>>,
    is_packing: bool,
    /// The last state that was given to a `CatalogueJob`, and when.
    catalogued: StateNumber,
    catalogued_at: Mono,
    catalogue: Option<NodeCatalogue>,
    /// Whether the catalogue is the only current copy on the node's disks.
    lacks_journal: bool,
    disks: BTreeMap<DiskUuid, KeptDisk>,
}

impl CopyKeeper {
    /// It assumes nothing of what the disks have.
    pub fn new(node: NodeId, thresholds: Thresholds) -> Self {
        Self {
            node,
            thresholds,
            state: None,
            is_packing: false,
            catalogued: StateNumber::default(),
            catalogued_at: Mono::default(),
            catalogue: None,
            lacks_journal: true,
            disks: BTreeMap::new(),
        }
    }

    /// Takes the next state from the `StatePacker`.
    pub fn on_state(&mut self, state: Arc<JournaledState>) {
        self.state = Some(state);
    }

    /// Ends `KeeperTask::PackCatalogue`.
    pub fn on_catalogue_packed(&mut self, catalogue: Option<NodeCatalogue>) {
        self.is_packing = false;
        if catalogue.is_some() {
            self.catalogue = catalogue;
        }
    }

    /// Ends `KeeperTask::WriteCatalogue`. A write that has failed is repeated, but holds up no split meanwhile.
    pub fn on_catalogue_written(&mut self, disk: DiskUuid, outcome: WriteOutcome) {
        if let Some(disk) = self.disks.get_mut(&disk) {
            disk.end_catalogue(outcome);
        }
    }

    /// Returns the tasks that are due, and tells `status` what the disks have. `first_slice` knows the disks that the process has opened.
    pub fn poll(
        &mut self,
        now: Mono,
        status: &ControlStatus,
        first_slice: &dyn Fn(DiskUuid) -> Option<SliceId>,
    ) -> Vec<KeeperTask> {
        let mut tasks = Vec::from_iter(self.begin_packing(now).map(KeeperTask::PackCatalogue));
        let Some((catalogue, state)) = self.catalogue.as_ref().zip(self.state.as_ref()) else { return tasks };
        let failed = Vec::from_iter(status.lock().failed_slices.iter().map(|(slice, _)| *slice));
        let journal_fits = state.journal.bytes() <= self.thresholds.journal_bytes_max;

        let mut is_kept = true;
        let mut has_journal = false;
        let mut is_awaited = false;
        for record in &catalogue.disks {
            let has_failed = record.slices.iter().any(|slice| failed.contains(&slice.id));
            let Some(slice) = first_slice(record.uuid).filter(|_| !has_failed) else { continue };
            let disk = self.disks.entry(record.uuid).or_default();

            if disk.begin_catalogue(catalogue.state, now) {
                tasks.push(KeeperTask::WriteCatalogue {
                    disk: record.uuid,
                    packed: catalogue.packed.bytes.clone(),
                });
            }
            is_kept &= disk.has_ended(catalogue.state);

            if !journal_fits {
                disk.give_up_journal();
            } else if let Some(request) = disk.request_journal(state, now) {
                tasks.push(KeeperTask::KeepJournal { slice, request });
            }
            has_journal |= disk.journal() == JournalStatus::Stored;
            is_awaited |= disk.journal() == JournalStatus::Awaited;
        }

        if is_kept {
            status.kept_copy(catalogue.revision);
        }
        // Gaps are not reported while a store may be about to take the journal, or each start would raise a warning.
        if has_journal || !is_awaited {
            self.lacks_journal = !has_journal;
            status.set_copy_gaps(catalogue.packed.gaps.filter(|_| self.lacks_journal));
        }
        tasks
    }

    fn begin_packing(&mut self, now: Mono) -> Option<CatalogueJob> {
        let state = self.state.as_ref().filter(|state| state.number > self.catalogued && !self.is_packing)?;
        let is_prompt = self
            .catalogue
            .as_ref()
            .is_some_and(|last| prompt_catalogue::is_prompt(&last.packed, &self.thresholds));
        let is_urgent = state.urgent > self.catalogued;
        let is_overdue = now >= self.catalogued_at.plus_ms(self.thresholds.catalogue_lag_ms);
        if !(self.lacks_journal || is_prompt || is_urgent || is_overdue) {
            return None;
        }

        self.is_packing = true;
        self.catalogued = state.number;
        self.catalogued_at = now;
        Some(CatalogueJob {
            node: self.node,
            state: state.clone(),
            bytes_max: self.thresholds.catalogue_bytes_max,
        })
    }
}
