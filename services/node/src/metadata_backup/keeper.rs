//! Carries out the tasks of the `CopyKeeper`, which decides what the disks get of the metadata, and keeps a file a day in the node's
//! directory. All work is done beside the loops, in threads that do not wait for each other.

use super::daily::{keep_daily, kept_in};
use crate::disks::OwnDisk;
use crate::note::{self, Note};
use engine::ToControl;
use engine_control::ControlStatus;
use engine_control::Thresholds;
use engine_control::keeper::{
    CatalogueJob, CopyKeeper, JournaledState, KeeperTask, NodeCatalogue, StatePacker, WriteOutcome,
};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{mono, poll_until, wall_ms};
use support_os::process::spawn_or_log;
use wire::{DiskUuid, NodeId, SliceId};

/// How long a node that stops waits for the writes of catalogues, and how often it looks.
const FINISH_LIMIT: Duration = Duration::from_secs(2);
const FINISH_POLL: Duration = Duration::from_millis(5);
/// A catalogue is made through several copies of its records. Above this size, their memory is worth returning to the system.
const RELEASE_MEMORY_BYTES: usize = 64 << 10;

#[derive(Clone)]
struct DiskPlace {
    path: PathBuf,
    first_slice: SliceId,
}

/// Where this process has opened its disks. The metadata cannot tell: until the node has opened its slices and registered, that has the
/// names of the boot before.
#[derive(Clone, Default)]
pub struct OpenedAt(Arc<Mutex<BTreeMap<DiskUuid, DiskPlace>>>);

impl OpenedAt {
    /// A disk has been opened.
    pub fn note(&self, disk: &OwnDisk) {
        let Some(first) = disk.superblock.slices.first() else { return };
        let place = DiskPlace { path: disk.file.path().into(), first_slice: first.slice };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(disk.superblock.disk, place);
    }

    fn of(&self, disk: DiskUuid) -> Option<DiskPlace> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&disk).cloned()
    }
}

pub struct Keeper {
    dir: PathBuf,
    opened: OpenedAt,
    core: CopyKeeper,
    packer: Arc<Mutex<StatePacker>>,
    packing: Option<JoinHandle<Option<Arc<JournaledState>>>>,
    /// Writes the daily file. A split waits for the copies on the disks, so those must not wait for the root disk.
    filing: Option<JoinHandle<()>>,
    cataloguing: Option<JoinHandle<Option<NodeCatalogue>>>,
    /// Each waits for a process that writes a catalogue, because a drive may hang.
    writing: Vec<(DiskUuid, JoinHandle<WriteOutcome>)>,
}

impl Keeper {
    /// For a node with this directory.
    pub fn new(node: NodeId, data_dir: &Path, opened: OpenedAt) -> Self {
        Self {
            dir: kept_in(data_dir),
            opened,
            core: CopyKeeper::new(node, Thresholds::DEFAULT),
            packer: Arc::new(Mutex::new(StatePacker::new(node))),
            packing: None,
            filing: None,
            cataloguing: None,
            writing: Vec::new(),
        }
    }

    /// Takes what the control core has handed out, and continues with what is to be written. `post` sends to the control core.
    pub fn look(&mut self, status: &Arc<ControlStatus>, mut post: impl FnMut(ToControl)) {
        self.join_finished();
        self.pack_parts(status);

        let first_slice = |disk| self.opened.of(disk).map(|place| place.first_slice);
        for task in self.core.poll(mono(), status, &first_slice) {
            match task {
                KeeperTask::PackCatalogue(job) => self.pack_catalogue(job),
                KeeperTask::WriteCatalogue { disk, packed } => self.write_catalogue(disk, packed),
                KeeperTask::KeepJournal { slice, request } => post(ToControl::KeepJournal { slice, request }),
            }
        }
    }

    /// Gives the catalogues that are being written a moment: after the node's end, nothing may write its disks.
    pub fn finish(self) {
        poll_until(FINISH_LIMIT, FINISH_POLL, || self.writing.iter().all(|(_, thread)| thread.is_finished()));
    }

    fn join_finished(&mut self) {
        if let Some(thread) = self.packing.take_if(|thread| thread.is_finished())
            && let Ok(Some(state)) = thread.join()
        {
            self.take_state(state);
        }

        if let Some(thread) = self.cataloguing.take_if(|thread| thread.is_finished()) {
            self.core.on_catalogue_packed(thread.join().ok().flatten());
        }

        for (disk, thread) in self.writing.extract_if(.., |(_, thread)| thread.is_finished()) {
            self.core.on_catalogue_written(disk, thread.join().unwrap_or(WriteOutcome::Failed));
        }
    }

    fn pack_parts(&mut self, status: &Arc<ControlStatus>) {
        if self.packing.is_some() || !status.has_copy_parts() {
            return;
        }

        let packer = self.packer.clone();
        let status = status.clone();
        self.packing = spawn_or_log("keep-metadata", move || {
            // After a panic a part is missing, and every later state would be wrong.
            packer.lock().ok()?.pack_waiting(&status, wall_ms())
        });
    }

    fn take_state(&mut self, state: Arc<JournaledState>) {
        self.core.on_state(state.clone());

        if self.filing.as_ref().is_none_or(JoinHandle::is_finished) {
            let dir = self.dir.clone();
            self.filing = spawn_or_log("keep-daily", move || keep_daily(&dir, &state.journal));
        }
    }

    fn pack_catalogue(&mut self, job: CatalogueJob) {
        self.cataloguing = spawn_or_log("keep-catalogue", move || {
            let catalogue = job.run()?;
            if catalogue.bytes() > RELEASE_MEMORY_BYTES {
                reactor::backend::release_free_memory();
            }
            Some(catalogue)
        });

        if self.cataloguing.is_none() {
            self.core.on_catalogue_packed(None);
        }
    }

    fn write_catalogue(&mut self, disk: DiskUuid, packed: Arc<[u8]>) {
        let thread = self.opened.of(disk).and_then(|place| {
            spawn_or_log("keep-on-disk", move || {
                match note::write(&place.path, Note::Backup(disk, &packed)) {
                    Ok(()) => WriteOutcome::Stored,
                    Err(error) => {
                        tracing::warn!(%error, "a disk has no new copy of the metadata");
                        WriteOutcome::Failed
                    }
                }
            })
        });

        match thread {
            Some(thread) => self.writing.push((disk, thread)),
            None => self.core.on_catalogue_written(disk, WriteOutcome::Failed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_backup::Backup;
    use crate::metadata_backup::daily::files;
    use crate::metadata_backup::daily::tests::sample;
    use engine_control::{CopyPart, PartKind};
    use placement::key;
    use wire::Revision;
    use wire::control::{Change, KeyValue};

    /// Hands the keeper a base, and waits until it has confirmed that.
    fn keep(keeper: &mut Keeper, status: &Arc<ControlStatus>, backup: Backup, revision: Revision) {
        let disks =
            [serde_json::json!({"uuid": DiskUuid(1), "slices": [{"id": 1, "core": 0, "size_bytes": 1}]})];
        let own =
            serde_json::json!({"id": 1, "host": "a", "control": "127.0.0.1:1", "cores": [], "disks": disks});
        let keys = backup.keys.into_iter().chain([(key::node(NodeId(1)), own.to_string())]);
        let put = |(key, value)| Change::Put(KeyValue { key, value, mod_revision: revision, lease: None });

        let base = CopyPart { kind: PartKind::NewBase, changes: keys.map(put).collect() };
        let end = CopyPart { kind: PartKind::BaseComplete(revision), changes: Vec::new() };
        let state = [base, end].iter().find_map(|part| keeper.packer.lock().unwrap().push(part, wall_ms()));
        keeper.take_state(state.unwrap());

        let is_kept = poll_until(Duration::from_secs(60), Duration::from_millis(1), || {
            keeper.look(status, drop);
            status.get().kept == revision
        });
        assert!(is_kept, "revision {revision} is not confirmed");
    }

    #[test]
    fn copies_are_confirmed_while_the_daily_file_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let mut keeper = Keeper::new(NodeId(1), dir.path(), OpenedAt::default());
        let status = Arc::default();

        // The rotation reads the older files, and a FIFO blocks it as a stalled disk would.
        let older = keeper.dir.join("metadata-1.json");
        std::fs::create_dir(&keeper.dir).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &older, rustix::fs::Mode::RWXU).unwrap();

        for revision in [Revision(5), Revision(6)] {
            keep(&mut keeper, &status, sample(), revision);
        }

        let filing = keeper.filing.unwrap();
        assert!(!filing.is_finished());
        std::fs::write(&older, "").unwrap();
        filing.join().unwrap();
        assert_eq!(files(&keeper.dir).len(), 2);
    }
}
