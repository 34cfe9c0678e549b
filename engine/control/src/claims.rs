//! Whether a node's disks are what the cluster remembers of them.
//!
//! A slice that the records call in sync is believed to hold every acknowledged write. That is wrong when
//! its disk is not the one that held them: an older copy of it (a snapshot brought back, a clone started
//! instead of the original), or a disk that had been replaced and comes back. So the cluster remembers, per
//! slice, the highest generation that it has heard of (`Opened::generation`), and a process registers with
//! slices that continue from there, or takes them out of every in-sync set in the same transaction (`OldCopies`): what they
//! lack is recovered like that of a disk which was away. Only where nobody else is in sync is such a disk refused, for a
//! person to decide; then it is merged with what other disks have (`director::salvage`). A coded PG that cannot spare the
//! disk keeps it in sync, and compares all objects; that needs another one in sync which has not gone back, to say what is newest.
//! How far a slice has come is recorded about once a minute and at a clean stop (`Marks`). An older copy
//! stays one, however often it is opened (`engine::msg::generation`).
//!
//! Retired disks stay known for good. A copy that is younger than the last record is found when its PGs are compared.

use crate::config::ControlConfig;
use crate::config::Problem;
use crate::director::put_record;
use crate::director::salvage::salvage;
use crate::planted::{Bug, Planted};
use crate::view::{PgEntry, View};
use engine::msg::generation;
use meta::txn::disks::dead_host_advice;
use placement::{Disk, DiskFailure, DiskRecord, FailureReason, PgRecord, SliceMark, key, legacy};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, Epoch, GroupId, NodeId, PgId, Revision, SessionId, SliceId};

/// Time between two records of generations, in milliseconds. A copy that a disk is exchanged for goes
/// unnoticed only when it is younger than this.
pub const MARK_MS: u64 = 60_000;
/// Time between two polls while there is nothing to record, in milliseconds.
const LOOK_MS: u64 = 250;
/// Disks in one transaction: some kilobytes each where there are many slices.
const DISKS_PER_TXN: usize = 16;
/// Placement groups that disks leave with one transaction: some 300 bytes each, within what the metadata store takes at once.
const LEAVES_MAX: usize = 400;
/// The same in bytes: records of coded pools are longer.
const LEAVES_BYTES_MAX: usize = 160 << 10;

/// Generations of this node's slices, as their stores say.
pub type Generations = BTreeMap<SliceId, u64>;

/// Why a disk must not serve.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Refusal {
    /// An administrator has taken it out for good.
    #[error("disk {disk} {}: prepare it again to reuse it (`disk prepare --force`)", legacy::RETIRED)]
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
        "disk {disk} {}, and no other has everything that it held: slice {slice} comes with \
         generation {}, the cluster has seen {} (`drystone disk accept {disk} --dry-run` says what is lost if it is \
         merged with the other copies)",
        legacy::OLD_COPY, shown(*found), shown(*known)
    )]
    OldCopy {
        /// The disk.
        disk: DiskUuid,
        /// One of its slices.
        slice: SliceId,
        /// As found.
        found: u64,
        /// As remembered.
        known: u64,
    },
    /// It was there, and the node was started without it.
    #[error("disk {disk} ({path}) {}: it was when the node last ran", legacy::MISSING)]
    Missing {
        /// The disk.
        disk: DiskUuid,
        /// Where it was.
        path: String,
    },
}

/// A generation for people: its count, and what tells it from a copy's.
fn shown(generation: u64) -> String {
    format!("{}-{:08x}", generation >> 32, generation as u32)
}

impl Refusal {
    /// What the node publishes for the disk's slices. `problems` are those of its start.
    pub fn reason(&self, problems: &[Problem]) -> FailureReason {
        let lacks_ssd =
            |path| problems.iter().any(|problem| problem.lacks_ssd && problem.disk.as_ref() == Some(path));
        let code = match self {
            Self::Retired { .. } => DiskFailure::Retired,
            Self::OldCopy { .. } => DiskFailure::OldCopy,
            Self::Missing { path, .. } if lacks_ssd(path) => DiskFailure::MissingSsd,
            Self::Missing { .. } => DiskFailure::Missing,
            Self::OtherNode { .. } | Self::OtherGroup { .. } => DiskFailure::Other,
        };
        code.with_text(self.to_string())
    }

    /// Whether the disk has gone back in time.
    pub fn is_old(&self) -> bool {
        matches!(self, Self::OldCopy { .. })
    }

    /// Whether the disk's slices stay in the map, as failed ones of this node.
    pub fn keeps_its_place(&self) -> bool {
        matches!(self, Self::OldCopy { .. } | Self::Missing { .. })
    }
}

/// Whether a disk of `node` may serve under `process`.
pub fn judge(
    node: NodeId,
    process: SessionId,
    disk: &Disk,
    generations: &Generations,
    known: Option<&DiskRecord>,
) -> Result<(), Refusal> {
    let Some(known) = known else { return Ok(()) };
    let disk = disk.uuid;
    if known.retired.is_some() {
        return Err(Refusal::Retired { disk });
    }
    if known.node != node {
        return Err(Refusal::OtherNode { disk, owner: known.node });
    }
    if known.process == process {
        return Ok(());
    }
    let old = known.slices.iter().find_map(|mark| {
        let found = *generations.get(&mark.slice)?;
        generation::is_older(found, mark.generation).then_some((mark.slice, found, mark.generation))
    });
    match old {
        Some((slice, found, known)) => Err(Refusal::OldCopy { disk, slice, found, known }),
        None => Ok(()),
    }
}

/// What stands in the way of taking disks back that have gone back in time: the PGs that count on them.
#[derive(Default)]
pub struct OldCopies {
    /// Slices of this node on such disks.
    slices: BTreeSet<SliceId>,
    /// PGs whose records call some of them in sync,
    records: BTreeMap<PgId, PgEntry>,
    /// the next records of those that have nobody else in sync, should a person accept that,
    salvaged: BTreeMap<PgId, PgRecord>,
    /// the coded ones that have too few others in sync,
    short: BTreeSet<PgId>,
    /// the slices of disks that went back earlier and have not been recovered from that,
    gone_back: BTreeSet<SliceId>,
    /// as the map says at this revision.
    seen: Revision,
    /// Where a PG is short: holds until another node's disk is taken back, too.
    guard: Option<Compare>,
}

impl OldCopies {
    /// Looks the PGs up in the map.
    pub fn look(&mut self, view: &View, seen: Revision, slices: BTreeSet<SliceId>) {
        let counts = |pg: &PgId| {
            let entry = view.pgs().get(pg)?;
            let in_sync = entry.record.in_sync.iter().any(|slice| slices.contains(slice));
            in_sync.then(|| (*pg, entry.clone()))
        };
        let pgs: BTreeSet<PgId> = slices.iter().flat_map(|slice| view.pgs_of_slice(*slice)).collect();
        self.records = pgs.iter().filter_map(counts).collect();
        let is_short = |(pg, entry): &(&PgId, &PgEntry)| {
            let (scheme, is_other) =
                (view.scheme(pg.pool), |slice| !slices.contains(&slice) && !view.gone().has(slice));
            scheme.code().is_some() && !scheme.suffice(&entry.record, is_other)
        };
        self.short = self.records.iter().filter(is_short).map(|(pg, _)| *pg).collect();
        let slices_of = |is: fn(&&DiskRecord) -> bool| {
            view.disks().filter(is).flat_map(|disk| &disk.slices).map(|mark| mark.slice)
        };
        let accepted: BTreeSet<SliceId> =
            slices_of(|disk| disk.may_be_old).filter(|s| slices.contains(s)).collect();
        self.gone_back = slices_of(|disk| disk.gone_back).collect();
        self.guard = (!self.short.is_empty()).then(|| view.guard());
        let salvaged = |(pg, PgEntry { record, .. }): (&PgId, &PgEntry)| {
            let is_short = self.short.contains(pg);
            let is_alone = is_short || record.in_sync.iter().all(|slice| slices.contains(slice));
            let is_accepted = record.in_sync.iter().any(|slice| accepted.contains(slice));
            let new =
                is_alone.then(|| salvage(view, view.scheme(pg.pool), record, &slices, is_accepted))??;
            let has_stopped =
                record.primary.is_none() && (!is_accepted || record.accepted_at == Some(record.epoch));
            let is_done = (&new.in_sync, &new.merging, new.whole_at)
                == (&record.in_sync, &record.merging, record.whole_at)
                && (!is_short || has_stopped);
            (!is_done).then_some((*pg, new))
        };
        self.salvaged = self.records.iter().filter_map(salvaged).collect();
        (self.slices, self.seen) = (slices, seen);
    }

    /// Whether the PGs of just these slices are known, from a map that is not older than this.
    pub fn knows(&self, slices: &BTreeSet<SliceId>, revision: Revision) -> bool {
        self.seen >= revision && self.slices == *slices
    }

    /// Whether others have everything that the records count on a disk for.
    pub fn may_leave(&self, disk: &Disk) -> bool {
        let is_left = |pg: &PgId, record: &PgRecord| {
            let is_old = |slice: &SliceId| self.short.contains(pg) && self.gone_back.contains(slice);
            record.in_sync.iter().any(|slice| !self.slices.contains(slice) && !is_old(slice))
        };
        let on_disk = |slice: &SliceId| disk.slices.iter().any(|own| own.id == *slice);
        let mut counted = self.records.iter().filter(|(_, entry)| entry.record.in_sync.iter().any(on_disk));
        counted.all(|(pg, entry)| is_left(pg, &entry.record))
    }

    /// What keeps two nodes from each taking the other's disk for the one that has not gone back.
    pub fn guard(&self) -> Option<(Compare, Write)> {
        let write = || Write::Put { key: key::GUARD.to_owned(), value: true.to_string(), lease: None };
        self.guard.clone().map(|compare| (compare, write()))
    }

    /// The records that do not count on these disks any more, and whether that is all of them. Where nobody else is in sync
    /// a person has accepted the loss.
    pub fn leave(&self, disks: &[&Disk], planted: Planted) -> (Vec<Compare>, Vec<Write>, bool) {
        let (mut compares, mut writes, mut bytes) = (Vec::new(), Vec::new(), 0);
        let leaves =
            |slice: &SliceId| disks.iter().any(|disk| disk.slices.iter().any(|own| own.id == *slice));
        for (pg, PgEntry { record, revision }) in &self.records {
            let is_short = self.short.contains(pg) && record.in_sync.iter().any(leaves);
            let new = if is_short || record.in_sync.iter().all(leaves) {
                self.salvaged.get(pg).filter(|_| !planted.has(Bug::AcceptedCopyWins)).cloned()
            } else {
                record.in_sync.iter().any(leaves).then(|| {
                    let mut new = PgRecord { epoch: Epoch(record.epoch.0 + 1), ..record.clone() };
                    new.in_sync.retain(|slice| !leaves(slice));
                    if new.primary.as_ref().is_some_and(leaves) {
                        (new.primary, new.primary_session) = (None, None);
                    }
                    new.after(record)
                })
            };
            let Some(new) = new else { continue };
            if compares.len() == LEAVES_MAX || bytes >= LEAVES_BYTES_MAX {
                return (compares, writes, false);
            }
            compares.push(Compare::ModRevision { key: key::pg(*pg), revision: *revision });
            writes.extend(put_record(*pg, &new));
            if let Some(Write::Put { value, .. }) = writes.last() {
                bytes += value.len();
            }
        }
        (compares, writes, true)
    }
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
        let marks = known.into_iter().flat_map(|known| &known.slices);
        marks.filter(|mark| mark.slice == slice).map(|mark| mark.generation).max().unwrap_or(0)
    };
    let mut gone_back = known.is_some_and(|known| known.gone_back);
    // A process that registers again names the generations that it began with.
    let is_new = known.is_none_or(|known| known.process != process);
    let slices = disk.slices.iter().map(|slice| {
        let (found, before) = (generations.get(&slice.id).copied(), remembered(slice.id));
        // One that has gone back continues from where it is: its own digits tell it from the disk as it was.
        let is_old = is_new && found.is_some_and(|found| generation::is_older(found, before));
        gone_back |= is_old;
        let generation = if is_old { found } else { found.max(Some(before)) };
        SliceMark { slice: slice.id, generation: generation.unwrap_or(0) }
    });
    let slices = slices.collect();
    // A person's consent lasts until the damaged slices have opened.
    let has_closed_slice = disk.slices.iter().any(|slice| !generations.contains_key(&slice.id));
    let may_be_old = has_closed_slice && known.is_some_and(|known| known.may_be_old);
    DiskRecord { node, process, slices, retired: None, gone_back, may_be_old }
}

/// Whether a PG that remembers a copy on this disk has not recovered from its loss yet.
fn is_recovering(view: &View, disk: &Disk) -> bool {
    let on_disk = |slice: &SliceId| disk.slices.iter().any(|own| own.id == *slice);
    view.pgs().values().any(|PgEntry { record, .. }| {
        // A shard stays in sync where too few others are. The next disk that comes back must not take it for a good one.
        let is_short = record.whole_at.is_some() || record.in_sync.len() < record.target.len();
        record.lapsed.iter().chain(&record.merging).any(on_disk)
            || (!record.merging.is_empty() || !record.positions.is_empty() && is_short)
                && record.in_sync.iter().any(on_disk)
    })
}

/// The write of a disk's record. Serialising numbers and lists cannot fail.
pub fn put(disk: DiskUuid, record: &DiskRecord) -> Option<Write> {
    Some(Write::Put { key: key::disk(disk), value: serde_json::to_string(record).ok()?, lease: None })
}

/// Records of generations while the node runs.
#[derive(Default)]
pub struct Marks {
    generations: Generations,
    next: Mono,
    in_flight: bool,
}

impl Marks {
    /// A slice has opened or written a checkpoint.
    pub fn heard(&mut self, slice: SliceId, generation: u64) {
        let known = self.generations.entry(slice).or_default();
        *known = generation.max(*known);
    }

    /// A slice is damaged, so its superblock does not say how far it has come.
    pub fn forget(&mut self, slice: SliceId) {
        self.generations.remove(&slice);
    }

    /// What was heard.
    pub fn generations(&self) -> &Generations {
        &self.generations
    }

    /// The write that is due: `session` is the running one, `process` the first of this process.
    pub fn plan(
        &mut self,
        config: &ControlConfig,
        view: &View,
        session: SessionId,
        process: SessionId,
        now: Mono,
    ) -> Option<MetaRequest> {
        if now < self.next || self.in_flight {
            return None;
        }
        self.next = now.plus_ms(LOOK_MS);
        let request = self.write(config, view, session, process)?;
        self.next = now.plus_ms(MARK_MS);
        self.in_flight = true;
        Some(request)
    }

    /// What has risen since the records in the view; `None` when nothing has.
    pub fn write(
        &self,
        config: &ControlConfig,
        view: &View,
        session: SessionId,
        process: SessionId,
    ) -> Option<MetaRequest> {
        // Of an earlier session that was held up on its way it must not undo what a later one wrote.
        let live = Compare::Bound { key: key::live(config.node), lease: session.0 };
        let (mut compares, mut writes) = (vec![live], Vec::new());
        for disk in &config.disks {
            let Some((known, revision)) = view.disk(disk.uuid) else { continue };
            let ours = known.process == process && known.retired.is_none();
            let mut new = record(config.node, process, disk, &self.generations, Some(known));
            new.gone_back = new.gone_back && is_recovering(view, disk);
            if !ours || new == *known || writes.len() >= DISKS_PER_TXN {
                continue;
            }
            compares.push(Compare::ModRevision { key: key::disk(disk.uuid), revision });
            writes.push(put(disk.uuid, &new)?);
        }
        (!writes.is_empty()).then_some(MetaRequest::Txn { compares, writes })
    }

    /// The answer; one that failed is tried again with the next.
    pub fn on_reply(&mut self) {
        self.in_flight = false;
    }
}

/// What the metadata store has answered about disks, with the revisions to compare against.
pub type Answers = BTreeMap<DiskUuid, (Option<DiskRecord>, Revision)>;

#[cfg(test)]
mod tests {
    use super::*;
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

    fn known(process: SessionId, count: u64) -> DiskRecord {
        let generations = [(SliceId(1), generation(count, 1)), (SliceId(2), generation(5, 1))];
        record(OWN, process, &disk(), &generations.into(), None)
    }

    fn verdict(found: u64, known: &DiskRecord) -> Result<(), Refusal> {
        let generations = [(SliceId(1), generation(found, 2)), (SliceId(2), generation(5, 1))];
        judge(OWN, NOW, &disk(), &generations.into(), Some(known))
    }

    #[test]
    fn a_slice_must_have_come_further_than_the_cluster_remembers() {
        assert_eq!(judge(OWN, NOW, &disk(), &Generations::new(), None), Ok(()));
        assert_eq!(verdict(9, &known(BEFORE, 8)), Ok(()));
        for found in [8, 3] {
            let refused = verdict(found, &known(BEFORE, 8));
            assert!(
                matches!(refused, Err(Refusal::OldCopy { slice: SliceId(1), known, .. }) if known >> 32 == 8),
                "{refused:?}"
            );
        }
        // A process that registers once more comes with what it has recorded itself.
        assert_eq!(verdict(8, &known(NOW, 8)), Ok(()));
    }

    #[test]
    fn retired_disks_and_those_of_other_nodes_are_refused() {
        let mut gone = known(BEFORE, 1);
        gone.retired = Some(Retired::default());
        assert!(matches!(verdict(9, &gone), Err(Refusal::Retired { .. })));
        let other = DiskRecord { node: NodeId(2), ..known(BEFORE, 1) };
        assert!(matches!(verdict(9, &other), Err(Refusal::OtherNode { owner: NodeId(2), .. })));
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
        let (compares, writes, all) = few.leave(&[&disk()], Planted::none());
        assert_eq!(
            (compares.len(), writes.len(), all),
            (3, 3, true),
            "where nobody else is in sync it stays"
        );
        let (compares, _, all) = many.leave(&[&disk()], Planted::none());
        assert_eq!((compares.len(), all), (LEAVES_MAX, false));
    }

    #[test]
    fn a_slice_that_did_not_open_is_not_forgotten() {
        let opened = [(SliceId(2), generation(9, 3))];
        let again = record(OWN, NOW, &disk(), &opened.into(), Some(&known(BEFORE, 8)));
        let marks: Vec<u64> = again.slices.iter().map(|mark| mark.generation).collect();
        assert_eq!(marks, [generation(8, 1), generation(9, 3)]);
    }
}
