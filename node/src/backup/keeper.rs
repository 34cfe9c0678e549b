//! What a running node keeps of the metadata outside the metadata region: the newest state on each of its disks, and a file a
//! day in its directory. Written beside the loops, with a thread for each disk, because a drive may hang.

use super::Backup;
use crate::Error;
use crate::disks::OwnDisk;
use crate::note::{self, Note};
use admin::error::at;
use engine_control::{ControlStatus, DiskCopy};
use placement::restored::CopyGaps;
use placement::{Node, key};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread::JoinHandle;
use support_os::deadline::wall_ms;
use support_os::paths::write_durably;
use support_os::process::spawn_or_log;
use wire::{DiskUuid, NodeId, SliceId};

/// Age of the newest file when the next one is due.
const EVERY_MS: u64 = 24 * 3600 * 1000;

/// Where a node with this directory keeps its daily copies.
pub fn kept_in(data_dir: &Path) -> PathBuf {
    data_dir.join("backups")
}

/// Where this process has opened its disks. The metadata cannot tell: until the node has opened its slices and registered, that has the
/// names of the boot before.
#[derive(Clone, Default)]
pub struct OpenedAt(Arc<Mutex<BTreeMap<DiskUuid, PathBuf>>>);

impl OpenedAt {
    /// A disk has been opened.
    pub fn note(&self, disk: &OwnDisk) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(disk.superblock.disk, disk.file.path().into());
    }

    fn of(&self, disk: DiskUuid) -> Option<PathBuf> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&disk).cloned()
    }
}

/// A packed backup for the node's disks.
struct Packed {
    revision: wire::Revision,
    bytes: Vec<u8>,
    gaps: Option<CopyGaps>,
    /// Each with its slices.
    disks: Vec<(DiskUuid, Vec<SliceId>)>,
}

#[derive(Default)]
struct Disk {
    writing: Option<JoinHandle<()>>,
    /// The last of the packed backups that it was given.
    given: u64,
}

pub struct Keeper {
    node: NodeId,
    dir: PathBuf,
    opened: OpenedAt,
    packing: Option<JoinHandle<Option<Packed>>>,
    /// Writes the daily file. A split waits for the copies on the disks, so those must not wait for the root disk.
    filing: Option<JoinHandle<()>>,
    packed: Option<Arc<Packed>>,
    /// Backups packed so far.
    count: u64,
    /// The last of them that all disks in use have got.
    kept: u64,
    disks: BTreeMap<DiskUuid, Disk>,
}

impl Keeper {
    /// For a node with this directory.
    pub fn new(node: NodeId, data_dir: &Path, opened: OpenedAt) -> Self {
        let dir = kept_in(data_dir);
        Self {
            node,
            dir,
            opened,
            packing: None,
            filing: None,
            packed: None,
            count: 0,
            kept: 0,
            disks: BTreeMap::new(),
        }
    }

    fn start_packing(&mut self, copy: Arc<DiskCopy>) {
        let left_out = copy.left_out;
        let backup =
            Arc::new(LazyLock::new(move || Some(Backup { left_out, ..Backup::of(&copy.keys, wall_ms())? })));
        if left_out == 0 && self.filing.as_ref().is_none_or(JoinHandle::is_finished) {
            let dir = self.dir.clone();
            let backup = Arc::clone(&backup);
            self.filing = spawn_or_log("keep-daily", move || {
                if let Some(backup) = LazyLock::force(&backup) {
                    keep_daily(&dir, backup);
                }
            });
        }

        let node = self.node;
        self.packing =
            spawn_or_log("keep-metadata", move || pack_for_disks(node, LazyLock::force(&backup).as_ref()?));
    }

    /// Takes what the control core has handed out, and continues with what is to be written.
    pub fn look(&mut self, status: &ControlStatus) {
        if self.packing.as_ref().is_none_or(JoinHandle::is_finished) {
            if let Some(packed) = self.packing.take().and_then(|thread| thread.join().ok()).flatten() {
                self.count += 1;
                status.set_copy_gaps(packed.gaps);
                self.packed = Some(Arc::new(packed));
            }
            if let Some(copy) = status.take_copy() {
                self.start_packing(copy);
            }
        }
        let Some(packed) = &self.packed else { return };
        let is_due = |uuid| self.disks.get(uuid).is_none_or(|disk| disk.given != self.count);
        if self.kept == self.count && !packed.disks.iter().any(|(uuid, ..)| is_due(uuid)) {
            return;
        }
        let mut is_kept = true;
        let failed: Vec<SliceId> = status.get().failed_slices.iter().map(|(slice, _)| *slice).collect();
        for (uuid, slices) in &packed.disks {
            let Some(path) = self.opened.of(*uuid) else { continue };
            let disk = self.disks.entry(*uuid).or_default();
            let busy = disk.writing.as_ref().is_some_and(|thread| !thread.is_finished());
            let has_failed = slices.iter().any(|slice| failed.contains(slice));
            is_kept &= has_failed || !busy && disk.given == self.count;
            if busy || disk.given == self.count || has_failed {
                continue;
            }
            disk.given = self.count;
            let (uuid, packed) = (*uuid, packed.clone());
            disk.writing = spawn_or_log("keep-on-disk", move || {
                if let Err(error) = note::write(&path, Note::Backup(uuid, &packed.bytes)) {
                    tracing::warn!(%error, "a disk has no new copy of the metadata");
                }
            });
        }
        if is_kept {
            self.kept = self.count;
            status.kept_copy(packed.revision);
        }
    }
}

fn keep_daily(dir: &Path, backup: &Backup) {
    match keep_file(dir, backup) {
        Ok(Some(path)) => {
            tracing::info!(path = %path.display(), revision = %backup.revision, "today's copy of the metadata");
        }
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "no copy of the metadata could be kept"),
    }
}

fn pack_for_disks(node: NodeId, backup: &Backup) -> Option<Packed> {
    let own: Node = serde_json::from_str(backup.keys.get(&key::node(node))?).ok()?;
    let slices = |disk: &placement::Disk| disk.slices.iter().map(|slice| slice.id).collect();
    let disks = own.disks.iter().map(|disk| (disk.uuid, slices(disk))).collect();
    let (bytes, gaps) = super::disks::pack_with_gaps(backup);
    Some(Packed { revision: backup.revision, bytes, gaps, disks })
}

/// The files kept, the oldest first: their names say when each was made.
fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let made = |path: &Path| {
        path.file_name()?.to_str()?.strip_prefix("metadata-")?.strip_suffix(".json")?.parse().ok()
    };
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((made(&path)?, path))).collect();
    files.sort();
    files
}

/// Writes today's file, if there is none yet, and removes the oldest beyond the bound.
fn keep_file(dir: &Path, backup: &Backup) -> Result<Option<PathBuf>, Error> {
    let failed = at("keep a copy in", dir);
    let known = files(dir);
    // A date in the future is that of a wrong clock.
    let recent = |made: u64| made <= backup.at_ms && backup.at_ms - made < EVERY_MS;
    if known.iter().any(|(made, _)| recent(*made)) {
        return Ok(None);
    }
    std::fs::create_dir_all(dir).map_err(failed)?;
    let path = dir.join(format!("metadata-{}.json", backup.at_ms));
    write_private(&path, &backup.encode())?;
    for old in super::rotation::surplus(known, backup) {
        std::fs::remove_file(&old).map_err(failed)?;
        tracing::info!(target: engine_control::expiry::LOG, "removed {}: newer copies replace it", old.display());
    }
    Ok(Some(path))
}

/// Writes a file that only its owner can read, so that it is there whole or not at all.
pub fn write_private(path: &Path, text: &str) -> Result<(), Error> {
    Ok(write_durably(path, text.as_bytes(), 0o600, |_| Ok(())).map_err(at("write", path))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::disks::tests::sample;
    use crate::backup::rotation::FILES_KEPT;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;
    use support_os::deadline::poll_until;
    use wire::Revision;
    use wire::control::KeyValue;

    fn copy_at(revision: Revision) -> Arc<DiskCopy> {
        let own =
            serde_json::json!({"id": 1, "host": "a", "control": "127.0.0.1:1", "cores": [], "disks": []});
        let keys = sample().keys.into_iter().chain([(key::node(NodeId(1)), own.to_string())]);
        let items = keys.map(|(key, value)| KeyValue { key, value, mod_revision: revision, lease: None });
        Arc::new(DiskCopy {
            keys: engine_control::MetaCopy { revision, items: items.collect() },
            left_out: 0,
        })
    }

    #[test]
    fn copies_are_confirmed_while_the_daily_file_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let mut keeper = Keeper::new(NodeId(1), dir.path(), OpenedAt::default());
        let status = ControlStatus::default();

        // The rotation reads the older files, and a FIFO blocks it as a stalled disk would.
        let older = keeper.dir.join("metadata-1.json");
        std::fs::create_dir(&keeper.dir).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &older, rustix::fs::Mode::RWXU).unwrap();

        for revision in [Revision(5), Revision(6)] {
            keeper.start_packing(copy_at(revision));
            let is_kept = poll_until(Duration::from_secs(60), Duration::from_millis(1), || {
                keeper.look(&status);
                status.get().kept == revision
            });
            assert!(is_kept, "revision {revision} waits for the daily file");
        }

        let filing = keeper.filing.unwrap();
        assert!(!filing.is_finished());
        std::fs::write(&older, "").unwrap();
        filing.join().unwrap();
        assert_eq!(files(&keeper.dir).len(), 2);
    }

    #[test]
    fn there_is_one_file_a_day_and_two_weeks_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let kept = kept_in(dir.path());
        let at = |hours: u64| Backup { at_ms: hours * 3_600_000, ..sample() };
        let first = keep_file(&kept, &at(1_000)).unwrap().unwrap();
        assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Backup::decode(&std::fs::read_to_string(&first).unwrap()), Ok(at(1_000)));
        assert_eq!(keep_file(&kept, &at(1_023)).unwrap(), None);
        for day in 1..=FILES_KEPT as u64 {
            assert!(keep_file(&kept, &at(1_000 + 24 * day)).unwrap().is_some());
        }
        let names = files(&kept);
        assert_eq!((names.len(), names[0].0), (FILES_KEPT, 1_024 * 3_600_000));
    }
}
