//! Has the node's disks and its directory remember whose they are, whenever that changes. A drive may hang, so each has a thread
//! of its own.

use super::memo::Memo;
use crate::cmd::disk_note::{self, Note};
use control::Voter;
use std::path::PathBuf;
use std::thread::JoinHandle;
use store::Belonging;
use wire::{GroupId, Revision};

/// What the control core says of the node's metadata.
type Said = (GroupId, Revision, Vec<Voter>);

#[derive(Clone)]
enum Place {
    Disk(PathBuf),
    Directory(Memo),
}

struct Stamp {
    place: Place,
    /// What was written last.
    written: Option<Said>,
    writing: Option<JoinHandle<()>>,
}

/// Writes it on disks.
pub struct Stamper(Vec<Stamp>);

impl Stamper {
    /// For a node with these disks.
    pub fn new(disks: Vec<PathBuf>, memo: Memo) -> Self {
        let places = disks.into_iter().map(Place::Disk).chain([Place::Directory(memo)]);
        Self(places.map(|place| Stamp { place, written: None, writing: None }).collect())
    }

    /// Looks at what is said now.
    pub fn look(&mut self, now: Option<&Said>) {
        let Some(now) = now else { return };
        for stamp in &mut self.0 {
            let busy = stamp.writing.as_ref().is_some_and(|thread| !thread.is_finished());
            // One that comes late is written on then.
            if !busy
                && stamp.written.as_ref() != Some(now)
                && !matches!(&stamp.place, Place::Disk(path) if !path.exists())
            {
                stamp.written = Some(now.clone());
                stamp.writing = write(stamp.place.clone(), now.clone());
            }
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
fn write(place: Place, (group, revision, voters): Said) -> Option<JoinHandle<()>> {
    let voters = voters.into_iter().map(|voter| (voter.node, voter.addr)).collect();
    let belongs = Belonging { group, revision, voters };
    let thread = std::thread::Builder::new().name("stamp".into()).spawn(move || match place {
        Place::Directory(memo) => memo.write(belongs),
        Place::Disk(path) => {
            if let Err(error) = disk_note::write(&path, Note::Belonging(&belongs)) {
                tracing::warn!(%error, "a disk does not remember where its metadata is");
            }
        }
    });
    thread.inspect_err(|error| tracing::error!(%error, "no thread to write on a disk whose it is")).ok()
}
