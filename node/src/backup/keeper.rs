//! What a running node keeps of the metadata outside the metadata region: the newest state on each of its disks, and a file a
//! day in its directory. All work is done beside the loops, in threads that do not wait for each other.
//!
//! The control core's parts become a journal, which every disk gets. A catalogue follows now and then in case the journal is damaged,
//! and for every change while no disk has the journal or `compat` asks for it.

use super::daily::{keep_daily, kept_in};
use super::disks::{PackedCatalogue, first_images, pack_catalogue};
use super::kept_disk::{DiskPlace, KeptDisk, StateNumber};
use crate::disks::OwnDisk;
use collections::SortedMap;
use engine::ToControl;
use engine_control::restored::{Journal, JournalBuilder};
use engine_control::{ControlStatus, CopyPart, PartKind};
use placement::{Node, key};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{Stopwatch, poll_until, wall_ms};
use support_os::process::spawn_or_log;
use wire::subscription::key_and_item;
use wire::{DiskUuid, NodeId, Revision, SliceId};

/// How long a catalogue may lag behind a journal. Packing a full one takes seconds.
const CATALOGUE_LAG: Duration = Duration::from_secs(600);
/// How long a node that stops waits for the writes of catalogues, and how often it looks.
const FINISH_LIMIT: Duration = Duration::from_secs(2);
const FINISH_POLL: Duration = Duration::from_millis(5);
/// What a catalogue gets at once all the same: a split waits for that, and a starting node reads it there.
const URGENT: [&str; 4] =
    [key::POOLS, placement::split::SPLITS, placement::access::ACCESS, placement::restored::RESTORED];

/// Where this process has opened its disks. The metadata cannot tell: until the node has opened its slices and registered, that has the
/// names of the boot before.
#[derive(Clone, Default)]
pub struct OpenedAt(Arc<Mutex<SortedMap<DiskUuid, DiskPlace>>>);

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

/// A state of the metadata.
struct State {
    number: StateNumber,
    /// The last state that a catalogue has to have at once.
    urgent: StateNumber,
    journal: Journal,
}

/// Makes states of the control core's parts.
struct Packer {
    /// The key of the node's record, which names its disks.
    own_key: String,
    builder: JournalBuilder,
    next: StateNumber,
    urgent: StateNumber,
}

impl Packer {
    fn push(&mut self, part: &CopyPart) -> Option<State> {
        let is_urgent =
            |key: &str| key == self.own_key || URGENT.iter().any(|prefix| key.starts_with(prefix));
        let has_urgent = match part.kind {
            PartKind::NewBase | PartKind::Base => false,
            PartKind::BaseComplete(_) => true,
            _ => part.changes.iter().any(|change| is_urgent(key_and_item(change).0)),
        };
        if has_urgent {
            self.urgent = self.next;
        }

        let journal = self.builder.push(part, wall_ms())?;
        let number = self.next;
        self.next.0 += 1;
        Some(State { number, urgent: self.urgent, journal })
    }
}

/// A state as a catalogue for the node's disks.
struct Catalogue {
    state: StateNumber,
    revision: Revision,
    packed: PackedCatalogue,
    /// Each with its slices.
    disks: Vec<(DiskUuid, Vec<SliceId>)>,
}

impl Catalogue {
    fn of(node: NodeId, state: &State) -> Option<Self> {
        let backup = first_images(&state.journal)?;
        let own: Node = backup.get(&key::node(node))?;
        let slices = |disk: &placement::Disk| disk.slices.iter().map(|slice| slice.id).collect();
        let disks = own.disks.iter().map(|disk| (disk.uuid, slices(disk))).collect();
        Some(Self { state: state.number, revision: backup.revision, packed: pack_catalogue(backup), disks })
    }
}

pub struct Keeper {
    node: NodeId,
    dir: PathBuf,
    opened: OpenedAt,
    packer: Arc<Mutex<Packer>>,
    packing: Option<JoinHandle<Option<State>>>,
    state: Option<Arc<State>>,
    /// Writes the daily file. A split waits for the copies on the disks, so those must not wait for the root disk.
    filing: Option<JoinHandle<()>>,
    cataloguing: Option<JoinHandle<Option<Catalogue>>>,
    /// The last state whose catalogue was begun, and when.
    catalogued: (StateNumber, Stopwatch),
    catalogue: Option<Catalogue>,
    /// Whether the catalogue is all that the disks have.
    lacks_journal: bool,
    disks: SortedMap<DiskUuid, KeptDisk>,
}

impl Keeper {
    /// For a node with this directory.
    pub fn new(node: NodeId, data_dir: &Path, opened: OpenedAt) -> Self {
        let first = StateNumber(1);
        let packer = Packer {
            own_key: key::node(node),
            builder: JournalBuilder::default(),
            next: first,
            urgent: first,
        };
        Self {
            node,
            dir: kept_in(data_dir),
            opened,
            packer: Arc::new(Mutex::new(packer)),
            packing: None,
            state: None,
            filing: None,
            cataloguing: None,
            catalogued: (StateNumber::default(), Stopwatch::start()),
            catalogue: None,
            lacks_journal: true,
            disks: SortedMap::new(),
        }
    }

    /// Takes what the control core has handed out, and continues with what is to be written. `post` sends to the control core.
    pub fn look(&mut self, status: &Arc<ControlStatus>, post: impl FnMut(ToControl)) {
        self.pack_parts(status);
        self.pack_catalogue();
        self.write_disks(status, post);
    }

    /// Gives the catalogues that are being written a moment: after the node's end, nothing may write its disks.
    pub fn finish(self) {
        poll_until(FINISH_LIMIT, FINISH_POLL, || !self.disks.values().any(KeptDisk::is_writing));
    }

    fn pack_parts(&mut self, status: &Arc<ControlStatus>) {
        if let Some(state) = result_of(&mut self.packing) {
            self.take_state(state);
        }
        if self.packing.is_some() || !status.has_copy_parts() {
            return;
        }

        let packer = self.packer.clone();
        let status = status.clone();
        self.packing = spawn_or_log("keep-metadata", move || {
            // After a panic a part is missing, and every later state would be wrong.
            let mut packer = packer.lock().ok()?;
            std::iter::from_fn(|| status.take_copy_part()).find_map(|part| packer.push(&part))
        });
    }

    fn take_state(&mut self, state: State) {
        let state = self.state.insert(Arc::new(state)).clone();
        if self.filing.as_ref().is_none_or(JoinHandle::is_finished) {
            let dir = self.dir.clone();
            self.filing = spawn_or_log("keep-daily", move || keep_daily(&dir, &state.journal));
        }
    }

    fn pack_catalogue(&mut self) {
        if let Some(catalogue) = result_of(&mut self.cataloguing) {
            self.catalogue = Some(catalogue);
        }

        let (last, since) = self.catalogued;
        let Some(state) = self.state.clone().filter(|state| state.number > last) else { return };
        let is_prompt = self.catalogue.as_ref().is_some_and(|catalogue| catalogue.packed.is_prompt);
        let is_due =
            self.lacks_journal || is_prompt || state.urgent > last || since.elapsed() >= CATALOGUE_LAG;
        if is_due && self.cataloguing.is_none() {
            self.catalogued = (state.number, Stopwatch::start());
            let node = self.node;
            self.cataloguing = spawn_or_log("keep-catalogue", move || {
                let catalogue = Catalogue::of(node, &state);
                // It was made through several copies of the first images' records.
                if catalogue.as_ref().is_some_and(|catalogue| !catalogue.packed.is_prompt) {
                    reactor::backend::release_free_memory();
                }
                catalogue
            });
        }
    }

    fn write_disks(&mut self, status: &ControlStatus, mut post: impl FnMut(ToControl)) {
        let Some((catalogue, state)) = self.catalogue.as_ref().zip(self.state.as_ref()) else { return };
        let failed: Vec<SliceId> = status.get().failed_slices.iter().map(|(slice, _)| *slice).collect();
        let PackedCatalogue { bytes, gaps, .. } = &catalogue.packed;

        let mut is_kept = true;
        let mut has_journal = false;
        let mut is_awaited = false;
        for (uuid, slices) in &catalogue.disks {
            let has_failed = slices.iter().any(|slice| failed.contains(slice));
            let Some(place) = self.opened.of(*uuid).filter(|_| !has_failed) else { continue };
            let disk = self.disks.entry(*uuid).or_default();
            is_kept &= disk.keep_catalogue(*uuid, &place, catalogue.state, bytes);

            if let Some(request) = disk.keep_journal(&place, state.number, state.journal.segments()) {
                post(request);
            }
            has_journal |= disk.has_journal();
            is_awaited |= disk.is_awaited();
        }

        if is_kept {
            status.kept_copy(catalogue.revision);
        }
        if has_journal || !is_awaited {
            self.lacks_journal = !has_journal;
            status.set_copy_gaps(gaps.filter(|_| self.lacks_journal));
        }
    }
}

/// What a thread has returned, once it has ended.
fn result_of<T>(thread: &mut Option<JoinHandle<Option<T>>>) -> Option<T> {
    thread.take_if(|thread| thread.is_finished())?.join().ok()?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Backup;
    use crate::backup::daily::files;
    use crate::backup::disks::tests::{sample, with_images};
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
        let state = [base, end].iter().find_map(|part| keeper.packer.lock().unwrap().push(part));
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

    #[test]
    fn the_gaps_of_the_catalogue_are_reported_while_no_disk_has_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let mut keeper = Keeper::new(NodeId(1), dir.path(), OpenedAt::default());
        let status = Arc::default();

        keep(&mut keeper, &status, with_images(25_000), Revision(5));
        assert!(status.get().copy_gaps.is_some_and(|gaps| gaps.images > 0));
        keep(&mut keeper, &status, with_images(25), Revision(6));
        assert_eq!(status.get().copy_gaps, None);
    }
}
