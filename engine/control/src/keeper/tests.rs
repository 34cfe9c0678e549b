//! The keeper without stores. Where a store takes the journal, the simulator's `ways_back` tests it.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::disk::{ANSWER_LIMIT_MS, RETRY_PAUSE_MS, REWRITE_PAUSE_MS};
use super::*;
use crate::restored::Backup;
use crate::restored::copies::{CopyPart, PartKind};
use crate::restored::packing::tests::{sample, with_images};
use placement::key;
use wire::Revision;
use wire::control::{Change, KeyValue};

const NODE: NodeId = NodeId(1);
const DISKS: [DiskUuid; 2] = [DiskUuid(1), DiskUuid(2)];

struct Rig {
    packer: StatePacker,
    keeper: CopyKeeper,
    status: ControlStatus,
    now: Mono,
    /// The disks that were given a catalogue, until a test takes them.
    writes: Vec<DiskUuid>,
    /// A request stays pending while it is here.
    requests: Vec<Arc<JournalRequest>>,
}

impl Rig {
    fn new(bounds: Thresholds) -> Self {
        Self {
            packer: StatePacker::new(NODE),
            keeper: CopyKeeper::new(NODE, bounds),
            status: ControlStatus::default(),
            now: Mono::default(),
            writes: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// Hands the keeper a base, and polls until it has given out the writes.
    fn keep(&mut self, backup: Backup, revision: Revision) {
        let disks = DISKS.map(|uuid| {
            serde_json::json!({"uuid": uuid, "slices": [{"id": uuid.0 as u64, "core": 0, "size_bytes": 1}]})
        });
        let own =
            serde_json::json!({"id": 1, "host": "a", "control": "127.0.0.1:1", "cores": [], "disks": disks});
        let keys = backup.keys.into_iter().chain([(key::node(NODE), own.to_string())]);
        let put = |(key, value)| Change::Put(KeyValue { key, value, mod_revision: revision, lease: None });

        self.packer.push(&CopyPart { kind: PartKind::NewBase, changes: keys.map(put).collect() }, 0);
        let end = CopyPart { kind: PartKind::BaseComplete(revision), changes: Vec::new() };
        self.keeper.on_state(self.packer.push(&end, 0).unwrap());
        self.poll_after(0);
        self.poll_after(0);
    }

    fn poll_after(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        for task in self.keeper.poll(self.now, &self.status, &|disk| Some(SliceId(disk.0 as u64))) {
            match task {
                KeeperTask::PackCatalogue(job) => self.keeper.on_catalogue_packed(job.run()),
                KeeperTask::WriteCatalogue { disk, .. } => self.writes.push(disk),
                KeeperTask::KeepJournal { request, .. } => self.requests.push(request),
            }
        }
    }

    fn end_write(&mut self, disk: DiskUuid) {
        self.keeper.on_catalogue_written(disk, WriteOutcome::Stored);
        self.poll_after(0);
    }
}

#[test]
fn a_hanging_disk_holds_up_the_confirmation_but_no_other_disk() {
    let [working, hanging] = DISKS;
    let mut rig = Rig::new(Thresholds::DEFAULT);
    rig.keep(sample(), Revision(5));
    rig.end_write(working);
    rig.keep(sample(), Revision(6));
    rig.end_write(working);
    assert_eq!(rig.writes, [working, hanging, working]);

    rig.end_write(hanging);
    assert_eq!(rig.status.get().kept, Revision(0), "the write that has ended was of an earlier state");
    rig.end_write(hanging);
    assert_eq!(rig.status.get().kept, Revision(6));
}

#[test]
fn a_disk_with_a_failed_slice_gets_nothing_and_is_not_awaited() {
    let mut rig = Rig::new(Thresholds::DEFAULT);
    rig.status.set(|status| status.failed_slices.push((SliceId(2), String::new())));
    rig.keep(sample(), Revision(5));
    rig.end_write(DISKS[0]);

    assert_eq!(rig.writes, [DISKS[0]]);
    assert_eq!(rig.requests.len(), 1);
    assert_eq!(rig.status.get().kept, Revision(5));
}

#[test]
fn a_failed_catalogue_is_written_again_after_growing_pauses() {
    let [working, failing] = DISKS;
    let mut rig = Rig::new(Thresholds::DEFAULT);
    rig.keep(sample(), Revision(5));
    rig.end_write(working);

    for pause_ms in [REWRITE_PAUSE_MS, 2 * REWRITE_PAUSE_MS] {
        rig.writes.clear();
        rig.keeper.on_catalogue_written(failing, WriteOutcome::Failed);
        rig.poll_after(pause_ms - 1);
        assert!(rig.writes.is_empty());
        assert_eq!(rig.status.get().kept, Revision(5));

        rig.poll_after(1);
        assert_eq!(rig.writes, [failing]);
    }

    rig.end_write(failing);
    rig.poll_after(Thresholds::DEFAULT.base_period_ms);
    assert_eq!(rig.writes, [failing]);
}

#[test]
fn a_dropped_request_is_made_again_after_a_pause() {
    let mut rig = Rig::new(Thresholds::DEFAULT);
    rig.keep(sample(), Revision(5));
    rig.requests.pop().unwrap();

    rig.poll_after(RETRY_PAUSE_MS - 1);
    assert_eq!(rig.requests.len(), 1);
    rig.poll_after(1);
    assert_eq!(rig.requests.len(), 2);
}

#[test]
fn the_gaps_of_the_catalogue_are_reported_while_no_disk_has_the_journal() {
    let mut rig = Rig::new(Thresholds::DEFAULT);
    rig.keep(with_images(25_000), Revision(5));
    assert_eq!(rig.status.get().copy_gaps, None, "the stores may still answer");

    rig.poll_after(ANSWER_LIMIT_MS);
    assert!(rig.status.get().copy_gaps.is_some_and(|gaps| gaps.images > 0));
    rig.keep(with_images(25), Revision(6));
    assert_eq!(rig.status.get().copy_gaps, None);
}

#[test]
fn a_journal_beyond_its_bound_counts_as_missing() {
    let mut rig =
        Rig::new(Thresholds { journal_bytes_max: 0, catalogue_bytes_max: 1_000, ..Thresholds::DEFAULT });
    rig.keep(with_images(100), Revision(5));

    assert!(rig.requests.is_empty());
    assert!(rig.status.get().copy_gaps.is_some());
}
