//! One disk's share of the `keeper`'s work: its catalogue, written by a process of its own because a drive may hang, and its journal,
//! written by the store of its first slice.

use crate::note::{self, Note};
use engine::ToControl;
use engine_store::{JournalOutcome, JournalRequest};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::process::spawn_or_log;
use wire::{DiskUuid, SliceId};

/// A store that has not answered for so long counts as having no journal.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// The pause before a store is asked again that had no room, or did not run.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Where this process has opened a disk.
#[derive(Clone)]
pub(super) struct DiskPlace {
    pub path: PathBuf,
    pub first_slice: SliceId,
}

/// The states that a keeper has got are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct StateNumber(pub u64);

/// A request to a store.
struct Asked {
    state: StateNumber,
    request: Arc<JournalRequest>,
    since: Stopwatch,
}

impl Asked {
    fn is_pending(&self) -> bool {
        Arc::strong_count(&self.request) > 1 && self.request.outcome().is_none()
    }
}

#[derive(Default)]
pub(super) struct KeptDisk {
    writing: Option<JoinHandle<()>>,
    /// The state of the last catalogue that it was given.
    given: StateNumber,
    asked: Option<Asked>,
    /// Both as of the last `keep_journal`, so that an answer never falls between them.
    has_journal: bool,
    is_awaited: bool,
}

impl KeptDisk {
    /// Has the catalogue of this state written. Returns whether that is over, with or without success.
    pub fn keep_catalogue(
        &mut self,
        disk: DiskUuid,
        place: &DiskPlace,
        state: StateNumber,
        packed: &Arc<[u8]>,
    ) -> bool {
        self.writing.take_if(|thread| thread.is_finished());
        if self.writing.is_some() || self.given == state {
            return self.writing.is_none();
        }

        self.given = state;
        let path = place.path.clone();
        let packed = packed.clone();
        self.writing = spawn_or_log("keep-on-disk", move || {
            if let Err(error) = note::write(&path, Note::Backup(disk, &packed)) {
                tracing::warn!(%error, "a disk has no new copy of the metadata");
            }
        });
        false
    }

    pub fn is_writing(&self) -> bool {
        self.writing.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Returns the message that has the store keep the segments of this state, if one is due.
    pub fn keep_journal(
        &mut self,
        place: &DiskPlace,
        state: StateNumber,
        segments: &[Arc<[u8]>],
    ) -> Option<ToControl> {
        if let Some(asked) = &self.asked {
            if asked.is_pending() {
                self.is_awaited = asked.since.elapsed() < ANSWER_LIMIT;
                self.has_journal &= self.is_awaited;
                return None;
            }

            let is_stored = asked.request.outcome() == Some(JournalOutcome::Stored);
            self.is_awaited = false;
            self.has_journal = is_stored;
            let is_due = if is_stored { asked.state != state } else { asked.since.elapsed() >= RETRY_PAUSE };
            if !is_due {
                return None;
            }
        }

        let request = JournalRequest::new(segments.to_vec());
        self.asked = Some(Asked { state, request: request.clone(), since: Stopwatch::start() });
        self.is_awaited = true;
        Some(ToControl::KeepJournal { slice: place.first_slice, request })
    }

    /// Whether its store has taken the last journal that it has answered for.
    pub fn has_journal(&self) -> bool {
        self.has_journal
    }

    /// Whether its store is about to answer.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }
}
