//! Has the node's disks, directory and configuration remember whose they are, whenever that changes. A drive may hang, so each has a thread
//! of its own.

use super::memo::Memo;
use crate::Error;
use crate::config::edit::{self, Document};
use crate::config::{self, NodeConfig};
use crate::note::{self, Note, Owner};
use engine_control::{Phase, StatusInner, Voter};
use engine_store::DiskLabel;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use support_os::process::spawn_or_log;
use wire::{ClusterId, GroupId, NodeId, Revision};

/// What the control core says of the node's metadata.
type MetadataPosition = (GroupId, Revision, Vec<Voter>);

#[derive(Clone)]
enum StampTarget {
    Disk(PathBuf),
    Directory(Memo),
    Config(PathBuf),
}

struct Stamp {
    place: StampTarget,
    /// What was written last.
    written: Option<MetadataPosition>,
    writing: Option<JoinHandle<()>>,
}

/// Writes it on disks.
pub struct Stamper {
    stamps: Vec<Stamp>,
    cluster: ClusterId,
    node: NodeId,
}

impl Stamper {
    /// For the disks and the directory of this configuration.
    pub fn new(config: &NodeConfig) -> Self {
        let places = config
            .disks
            .iter()
            .cloned()
            .map(StampTarget::Disk)
            .chain([StampTarget::Directory(Memo::of(config))]);
        let places = places.chain(config.file.clone().map(StampTarget::Config));
        let stamps = places.map(|place| Stamp { place, written: None, writing: None }).collect();
        Self { stamps, cluster: config.cluster, node: config.id }
    }

    /// Looks at what is said now.
    pub fn look(&mut self, status: &StatusInner) {
        let Some(now) = &status.label else { return };
        let owner = || Owner {
            of_cluster: Some(self.cluster),
            of_node: Some(self.node),
            succeeds: status.succeeds.clone(),
        };
        // Not even the name of a missing disk is looked up: its file system may hang.
        let is_absent =
            |path: &Path| status.missing_disks.contains(&path.display().to_string()) || !path.exists();
        for stamp in &mut self.stamps {
            let busy = stamp.writing.as_ref().is_some_and(|thread| !thread.is_finished());
            // One that comes late is written on then.
            if !busy
                && stamp.written.as_ref() != Some(now)
                && !matches!(&stamp.place, StampTarget::Disk(path) if is_absent(path))
                && (status.phase == Phase::Registered || !matches!(stamp.place, StampTarget::Config(_)))
            {
                stamp.written = Some(now.clone());
                stamp.writing = write(stamp.place.clone(), owner(), now.clone());
            }
        }
    }
}

fn write(
    place: StampTarget,
    owner: Owner,
    (group, revision, voters): MetadataPosition,
) -> Option<JoinHandle<()>> {
    let voters = voters.into_iter().map(|voter| (voter.node, voter.addr)).collect();
    let belongs = DiskLabel { group, revision, voters };
    spawn_or_log("stamp", move || match place {
        StampTarget::Directory(memo) => memo.write(belongs),
        StampTarget::Config(path) => {
            if Document::read(&path).is_ok_and(|document| document.follows_voters())
                && let Err(error) = edit::change(&path, |document| name_voters(document, &belongs))
            {
                tracing::warn!(%error, "the configuration does not name the present voters");
            }
        }
        StampTarget::Disk(path) => {
            if let Err(error) = note::write(&path, Note::Label(&belongs, &owner)) {
                tracing::warn!(%error, "a disk does not remember where its metadata is");
            }
        }
    })
}

/// Addresses in the file stay: after a move they are newer than the metadata's. A list of several never becomes one of a single
/// voter, who would found a cluster alone if it lost its state.
fn name_voters(document: &mut Document, now: &DiskLabel) -> Result<(), Error> {
    let named = document.values()?.cluster.voters.unwrap_or_default();
    let voter = |&(node, address)| {
        named.iter().find(|voter| voter.node == node).cloned().unwrap_or(config::Voter { node, address })
    };
    let voters: Vec<config::Voter> = now.voters.iter().map(voter).collect();
    let mut changed = document.clone();
    changed.set_voters(&voters);
    // Midway through a change their number may be even.
    if voters != named && (voters.len() > 1 || named.len() == 1) && changed.values()?.resolve().is_ok() {
        *document = changed;
    }
    Ok(())
}
