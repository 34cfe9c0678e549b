//! Whether a node's disks are what the cluster remembers of them.
//!
//! A slice that the records call in sync is believed to hold every acknowledged write. That is wrong when
//! its disk is not the one that held them: an older copy of it (a snapshot brought back, a clone started
//! instead of the original), or a disk that had been replaced and comes back. So the cluster remembers, per
//! slice, the highest generation and commit that it has heard of (`SliceMark`), and a process registers with
//! slices that continue from there, or takes them out of every in-sync set in the same transaction (`OldCopies`): what they
//! lack is recovered like that of a disk which was away. Only where nobody else is in sync is such a disk refused, for a
//! person to decide; then it is merged with what other disks have (`director::salvage`). A coded PG that cannot spare the
//! disk keeps it in sync, and compares all objects; that needs another one in sync which has not gone back, to say what is newest.
//! The module `marks` records how far a slice has come. An older copy
//! stays one, however often it is opened (`engine::msg::generation`).
//!
//! Retired disks stay known for good. A copy that is younger than the last record is found when its PGs are compared.
//!
//! # Invariants
//!
//! - A recorded generation falls only together with the flag `gone_back`.
//! - Removing old copies never empties an in-sync set.

pub use crate::observe::slices::{Generations, SliceProgress};

use crate::config::{StartupCause, StartupProblem};
use crate::decide::director::put_record;
use crate::decide::director::salvage::salvage;
use crate::planted::{Bug, Planted};
use crate::records::{GuardedWrite, put};
use crate::view::{PgEntry, View};
use engine::msg::generation;
use meta::txn::disks::dead_host_advice;
use placement::{Disk, DiskFailure, DiskRecord, FailureReason, LogMark, PgRecord, SliceMark, key};
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::{Compare, Write};
use wire::{DiskUuid, Epoch, GroupId, NodeId, PgId, Revision, SessionId, SliceId};

/// Placement groups that disks leave with one transaction: some 300 bytes each, within what the metadata store takes at once.
const REMOVAL_PGS_MAX: usize = 400;
/// Bytes of PG records in such a transaction: records of coded pools are longer.
const REMOVAL_BYTES_MAX: usize = 160 << 10;

impl SliceProgress {
    /// Whether the slice continues from what an earlier process has recorded.
    fn check(&self, disk: DiskUuid, mark: &SliceMark) -> Result<(), DiskRefusal> {
        let slice = mark.slice;
        if generation::is_older(self.generation, mark.generation) {
            return Err(DiskRefusal::OldCopy { disk, slice, found: self.generation, known: mark.generation });
        }

        if let Some(LogMark { incarnation, commit }) = mark.log
            && self.cuts.is_some_and(|cuts| cuts.lacks(incarnation, commit))
        {
            return Err(DiskRefusal::LostCommit { disk, slice, commit });
        }
        Ok(())
    }
}

/// Why a disk must not serve.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum DiskRefusal {
    /// An administrator has taken it out for good.
    #[error("disk {disk} has been retired: prepare it again to reuse it (`disk prepare --overwrite`)")]
    Retired {
        /// The disk.
        disk: DiskUuid,
    },
    /// Another node has it.
    #[error("disk {disk} belongs to node {owner}: it must not be used by two nodes. {}", dead_host_advice(*owner))]
    OtherNode {
        /// The disk.
        disk: DiskUuid,
        /// Its node.
        owner: NodeId,
    },
    /// It belongs to other metadata.
    #[error("disk {disk} belongs to metadata group {theirs}, a cluster that was founded apart from this one")]
    OtherGroup {
        /// The disk.
        disk: DiskUuid,
        /// Its group.
        theirs: GroupId,
    },
    /// The cluster has seen a later state of it.
    #[error(
        "disk {disk} is an older copy of itself, and no other has everything that it held: slice {slice} comes with \
         generation {}, the cluster has seen {} (`drystone disk accept {disk} --dry-run` says what is lost if it is \
         merged with the other copies)",
        display_generation(*found), display_generation(*known)
    )]
    OldCopy {
        /// The disk.
        disk: DiskUuid,
        /// One of its slices.
        slice: SliceId,
        /// The generation on the disk.
        found: u64,
        /// The generation on record.
        known: u64,
    },
    /// The cluster has seen a later state of it, within one generation.
    #[error(
        "disk {disk} is an older copy of itself, and no other has everything that it held: slice {slice} has lost commit \
         {commit}, which the drive had reported as durable (`drystone disk accept {disk} --dry-run` says what is lost if it is \
         merged with the other copies)"
    )]
    LostCommit {
        /// The disk.
        disk: DiskUuid,
        /// One of its slices.
        slice: SliceId,
        /// The commit on record.
        commit: u64,
    },
    /// It was there, and the node was started without it.
    #[error("disk {disk} ({path}) is not there, or not in node.disks: it was when the node last ran")]
    Missing {
        /// The disk.
        disk: DiskUuid,
        /// Where it was.
        path: String,
    },
}

/// A generation for people: its count, and what tells it from a copy's.
fn display_generation(generation: u64) -> String {
    format!("{}-{:08x}", generation >> 32, generation as u32)
}

impl DiskRefusal {
    /// What the node publishes for the disk's slices. `problems` are those of its start.
    pub fn reason(&self, problems: &[StartupProblem]) -> FailureReason {
        let has_cause = |path, cause| {
            problems.iter().any(|problem| problem.cause == cause && problem.disk.as_ref() == Some(path))
        };
        let code = match self {
            Self::Retired { .. } => DiskFailure::Retired,
            Self::OldCopy { .. } | Self::LostCommit { .. } => DiskFailure::OldCopy,
            Self::Missing { path, .. } if has_cause(path, StartupCause::MissingSsd) => {
                DiskFailure::MissingSsd
            }
            Self::Missing { path, .. } if has_cause(path, StartupCause::HungDisk) => {
                return DiskFailure::Missing.with_text("it has hung since the node started");
            }
            Self::Missing { .. } => DiskFailure::Missing,
            Self::OtherNode { .. } | Self::OtherGroup { .. } => DiskFailure::Other,
        };
        code.with_text(self.to_string())
    }

    /// Whether the disk has gone back in time.
    pub fn is_old(&self) -> bool {
        matches!(self, Self::OldCopy { .. } | Self::LostCommit { .. })
    }

    /// Whether the disk belongs to another node or another cluster.
    pub fn is_foreign(&self) -> bool {
        matches!(self, Self::OtherNode { .. } | Self::OtherGroup { .. })
    }

    /// Whether the disk's slices stay in the map, as failed ones of this node.
    pub fn keeps_its_place(&self) -> bool {
        self.is_old() || matches!(self, Self::Missing { .. })
    }
}

/// Whether a disk of `node` may serve under `process`.
pub fn judge(
    node: NodeId,
    process: SessionId,
    disk: &Disk,
    generations: &Generations,
    known: Option<&DiskRecord>,
) -> Result<(), DiskRefusal> {
    let Some(known) = known else { return Ok(()) };
    let disk = disk.uuid;
    if known.retired.is_some() {
        return Err(DiskRefusal::Retired { disk });
    }
    if known.node != node {
        return Err(DiskRefusal::OtherNode { disk, owner: known.node });
    }

    if known.process == process {
        return Ok(());
    }

    for mark in &known.slices {
        if let Some(found) = generations.get(&mark.slice) {
            found.check(disk, mark)?;
        }
    }
    Ok(())
}

/// The PGs that count on disks which have gone back in time. Their records have to change before those disks serve.
#[derive(Default)]
pub struct OldCopies {
    /// This node's slices on such disks.
    slices: BTreeSet<SliceId>,
    /// The PGs whose records call one of `slices` in sync.
    records: BTreeMap<PgId, PgEntry>,
    /// The next records of the PGs that cannot do without `slices`, should a person accept the loss.
    salvaged: BTreeMap<PgId, PgRecord>,
    /// The coded PGs that have too few other members in sync.
    short: BTreeSet<PgId>,
    /// The slices of all disks that went back earlier and have not been recovered yet.
    gone_back: BTreeSet<SliceId>,
    /// The revision of the map that all this was taken from.
    seen: Revision,
    /// Set if a PG is short. It holds until another node's old disk is taken back, too.
    guard: Option<Compare>,
}

/// The PG records that no longer count on some disks, as many as fit into one transaction.
#[derive(Default)]
pub struct OldCopyRemoval {
    /// The records are still those that the new ones follow from.
    pub compares: Vec<Compare>,
    /// The new records.
    pub writes: Vec<Write>,
    /// No further record has to change.
    pub is_complete: bool,
}

impl OldCopies {
    /// Finds the PGs of these slices in a map whose revision is `seen`.
    pub fn find(view: &View, seen: Revision, slices: BTreeSet<SliceId>) -> Self {
        let pgs: BTreeSet<PgId> = slices.iter().flat_map(|slice| view.pgs_of_slice(*slice)).collect();
        let accepted = &slices_of_disks(view, |disk| disk.may_be_old) & &slices;
        let gone_back = slices_of_disks(view, |disk| disk.gone_back);

        let mut found = Self { slices, gone_back, seen, ..Self::default() };
        for pg in pgs {
            if let Some(entry) = view.pgs().get(&pg)
                && entry.record.in_sync.iter().any(|slice| found.slices.contains(slice))
            {
                found.add(view, pg, entry, &accepted);
            }
        }

        found.guard = (!found.short.is_empty()).then(|| view.guard());
        found
    }

    /// `accepted` are the slices whose loss a person has accepted.
    fn add(&mut self, view: &View, pg: PgId, entry: &PgEntry, accepted: &BTreeSet<SliceId>) {
        self.records.insert(pg, entry.clone());

        let record = &entry.record;
        let scheme = view.scheme(pg.pool);
        let is_other = |slice| !self.slices.contains(&slice) && !view.gone().has(slice);
        let is_short = scheme.code().is_some() && !scheme.suffice(record, is_other);
        if is_short {
            self.short.insert(pg);
        }

        let is_needed = is_short || record.in_sync.iter().all(|slice| self.slices.contains(slice));
        let is_accepted = record.in_sync.iter().any(|slice| accepted.contains(slice));
        if is_needed && let Some(new) = salvage(view, scheme, record, &self.slices, is_accepted) {
            let is_unchanged = new.in_sync == record.in_sync
                && new.merging == record.merging
                && new.whole_at == record.whole_at;
            let has_stopped =
                record.primary.is_none() && (!is_accepted || record.accepted_at == Some(record.epoch));
            let is_done = is_unchanged && (!is_short || has_stopped);
            if !is_done {
                self.salvaged.insert(pg, new);
            }
        }
    }

    /// Whether these are the PGs of just these slices, from a map that is not older than `revision`.
    pub fn covers(&self, slices: &BTreeSet<SliceId>, revision: Revision) -> bool {
        self.seen >= revision && self.slices == *slices
    }

    /// Whether others have everything that the records count on a disk for.
    pub fn may_leave(&self, disk: &Disk) -> bool {
        let has_witness = |pg: &PgId, record: &PgRecord| {
            let is_old = |slice: &SliceId| self.short.contains(pg) && self.gone_back.contains(slice);
            record.in_sync.iter().any(|slice| !self.slices.contains(slice) && !is_old(slice))
        };

        let on_disk = |slice: &SliceId| disk.slices.iter().any(|own| own.id == *slice);
        let mut dependent = self.records.iter().filter(|(_, entry)| entry.record.in_sync.iter().any(on_disk));
        dependent.all(|(pg, entry)| has_witness(pg, &entry.record))
    }

    /// What keeps two nodes from each taking the other's disk for the one that has not gone back.
    pub fn guard(&self) -> Option<GuardedWrite> {
        Some(GuardedWrite { compare: self.guard.clone()?, write: put(key::GUARD.to_owned(), &true) })
    }

    /// Plans the records that no longer count on these disks. Where nobody else is in sync, a person has accepted the loss.
    pub fn removal(&self, disks: &[&Disk], planted: Planted) -> OldCopyRemoval {
        let mut removal = OldCopyRemoval::default();
        let mut bytes = 0;
        for (pg, PgEntry { record, revision }) in &self.records {
            let Some(new) = self.record_without(disks, *pg, record, planted) else { continue };
            if removal.compares.len() == REMOVAL_PGS_MAX || bytes >= REMOVAL_BYTES_MAX {
                return removal;
            }

            let write = put_record(*pg, &new);
            if let Write::Put { value, .. } = &write {
                bytes += value.len();
            }
            removal.compares.push(Compare::ModRevision { key: key::pg(*pg), revision: *revision });
            removal.writes.push(write);
        }

        OldCopyRemoval { is_complete: true, ..removal }
    }

    /// `None` if the PG's record need not change.
    fn record_without(
        &self,
        disks: &[&Disk],
        pg: PgId,
        record: &PgRecord,
        planted: Planted,
    ) -> Option<PgRecord> {
        let leaves =
            |slice: &SliceId| disks.iter().any(|disk| disk.slices.iter().any(|own| own.id == *slice));
        if !record.in_sync.iter().any(leaves) {
            return None;
        }

        if self.short.contains(&pg) || record.in_sync.iter().all(leaves) {
            let mut salvaged = self.salvaged.get(&pg).cloned();
            if planted.has(Bug::AcceptedCopyWins) {
                salvaged = None;
            }
            return salvaged;
        }

        let mut new = PgRecord { epoch: Epoch(record.epoch.0 + 1), ..record.clone() };
        new.in_sync.retain(|slice| !leaves(slice));
        holds(!new.in_sync.is_empty());

        if new.primary.as_ref().is_some_and(leaves) {
            new.primary = None;
            new.primary_session = None;
        }
        Some(new.after(record))
    }
}

fn slices_of_disks(view: &View, is_chosen: fn(&&DiskRecord) -> bool) -> BTreeSet<SliceId> {
    view.disks().filter(is_chosen).flat_map(|disk| &disk.slices).map(|mark| mark.slice).collect()
}

/// The record of a disk that serves. A slice that did not open keeps its own generation.
pub fn record(
    node: NodeId,
    process: SessionId,
    disk: &Disk,
    generations: &Generations,
    known: Option<&DiskRecord>,
) -> DiskRecord {
    let remembered = |slice: SliceId| {
        let mut marks = known.into_iter().flat_map(|known| &known.slices);
        marks.find(|mark| mark.slice == slice).copied().unwrap_or(SliceMark {
            slice,
            generation: 0,
            log: None,
        })
    };
    let mut gone_back = known.is_some_and(|known| known.gone_back);
    // A process that registers again names the generations that it began with.
    let is_new = known.is_none_or(|known| known.process != process);

    let mut slices = Vec::new();
    for slice in &disk.slices {
        let before = remembered(slice.id);
        let mark = match generations.get(&slice.id) {
            // A slice that has gone back continues from where it is: its own digits tell it from the disk as it was.
            Some(found) if is_new && found.check(disk.uuid, &before).is_err() => {
                gone_back = true;
                SliceMark { generation: found.generation, log: found.log, ..before }
            }
            Some(found) => {
                // The generation of a new opening covers all earlier commits.
                let is_covered = is_new && found.cuts.is_some();
                let log = if is_covered { found.log } else { found.log.max(before.log) };
                SliceMark { generation: found.generation.max(before.generation), log, ..before }
            }
            None => before,
        };
        slices.push(mark);
    }

    // A person's consent lasts until the damaged slices have opened.
    let has_closed_slice = disk.slices.iter().any(|slice| !generations.contains_key(&slice.id));
    let may_be_old = has_closed_slice && known.is_some_and(|known| known.may_be_old);
    DiskRecord { node, process, slices, retired: None, gone_back, may_be_old }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::msg::Cuts;
    use placement::{Retired, Slice};

    const OWN: NodeId = NodeId(1);
    const NOW: SessionId = SessionId(20);
    const BEFORE: SessionId = SessionId(10);

    fn disk() -> Disk {
        let slices = (1..=2).map(|id| Slice { id: SliceId(id), core: 0, size_bytes: 1 });
        Disk { uuid: DiskUuid(7), path: "/dev/x".into(), slices: slices.collect() }
    }

    /// This many checkpoints, and the mark of an opening.
    fn generation(count: u64, mark: u64) -> u64 {
        count << 32 | mark << 16
    }

    fn progress(count: u64, mark: u64) -> SliceProgress {
        SliceProgress { generation: generation(count, mark), ..SliceProgress::default() }
    }

    fn known(process: SessionId, count: u64) -> DiskRecord {
        let generations = [(SliceId(1), progress(count, 1)), (SliceId(2), progress(5, 1))];
        record(OWN, process, &disk(), &generations.into(), None)
    }

    fn verdict(found: u64, known: &DiskRecord) -> Result<(), DiskRefusal> {
        let generations = [(SliceId(1), progress(found, 2)), (SliceId(2), progress(5, 1))];
        judge(OWN, NOW, &disk(), &generations.into(), Some(known))
    }

    #[test]
    fn a_slice_must_have_come_further_than_the_cluster_remembers() {
        assert_eq!(judge(OWN, NOW, &disk(), &Generations::new(), None), Ok(()));
        assert_eq!(verdict(9, &known(BEFORE, 8)), Ok(()));
        for found in [8, 3] {
            let refused = verdict(found, &known(BEFORE, 8));
            assert!(
                matches!(refused, Err(DiskRefusal::OldCopy { slice: SliceId(1), known, .. }) if known >> 32 == 8),
                "{refused:?}"
            );
        }
        // A process that registers once more comes with what it has recorded itself.
        assert_eq!(verdict(8, &known(NOW, 8)), Ok(()));
    }

    #[test]
    fn a_slice_must_have_the_commit_on_record() {
        let mut known = known(BEFORE, 8);
        known.slices[0].log = Some(LogMark { incarnation: 3, commit: 50 });

        for (cut, is_old) in [(49, true), (50, false)] {
            let cuts = Some(Cuts { incarnation: 4, cut, ..Cuts::default() });
            let found = [(SliceId(1), SliceProgress { cuts, ..progress(9, 2) })].into();
            assert_eq!(judge(OWN, NOW, &disk(), &found, Some(&known)).is_err_and(|why| why.is_old()), is_old);

            let claim = record(OWN, NOW, &disk(), &found, Some(&known));
            assert_eq!((claim.gone_back, claim.slices[0].log), (is_old, None));
        }
    }

    #[test]
    fn retired_disks_and_those_of_other_nodes_are_refused() {
        let mut gone = known(BEFORE, 1);
        gone.retired = Some(Retired::default());
        assert!(matches!(verdict(9, &gone), Err(DiskRefusal::Retired { .. })));
        let other = DiskRecord { node: NodeId(2), ..known(BEFORE, 1) };
        assert!(matches!(verdict(9, &other), Err(DiskRefusal::OtherNode { owner: NodeId(2), .. })));
    }

    /// `pgs` placement groups in sync here and on another node, and one in sync only here.
    fn counted_on(pgs: u32) -> OldCopies {
        let entry = |in_sync: &[u64]| {
            let in_sync = in_sync.iter().map(|id| SliceId(*id)).collect();
            PgEntry { record: PgRecord { in_sync, ..PgRecord::default() }, revision: Revision(1) }
        };
        let pg = |index| PgId { pool: wire::PoolId(1), index };
        let mut records: BTreeMap<PgId, PgEntry> =
            (1..=pgs).map(|index| (pg(index), entry(&[1, 9]))).collect();
        records.insert(pg(0), entry(&[1]));
        OldCopies {
            slices: [SliceId(1), SliceId(2)].into(),
            records,
            seen: Revision(1),
            ..OldCopies::default()
        }
    }

    #[test]
    fn an_old_copy_leaves_whoever_has_another_in_as_many_steps_as_it_takes() {
        let (few, many) = (counted_on(3), counted_on(1_000));
        assert!(!few.may_leave(&disk()), "nobody else has the last one");
        let OldCopyRemoval { compares, writes, is_complete: all } = few.removal(&[&disk()], Planted::none());
        assert_eq!(
            (compares.len(), writes.len(), all),
            (3, 3, true),
            "where nobody else is in sync it stays"
        );
        let OldCopyRemoval { compares, is_complete: all, .. } = many.removal(&[&disk()], Planted::none());
        assert_eq!((compares.len(), all), (REMOVAL_PGS_MAX, false));
    }

    #[test]
    fn a_slice_that_did_not_open_is_not_forgotten() {
        let opened = [(SliceId(2), progress(9, 3))];
        let again = record(OWN, NOW, &disk(), &opened.into(), Some(&known(BEFORE, 8)));
        let marks: Vec<u64> = again.slices.iter().map(|mark| mark.generation).collect();
        assert_eq!(marks, [generation(8, 1), generation(9, 3)]);
    }
}
