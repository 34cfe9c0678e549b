//! A node's accesses to its disks outside its loops. A process of its own makes them, `drystone disk note`: one that
//! waits for a drive that hangs cannot be ended, and as a thread it would keep the whole node with it.

use crate::disks::pairs::{self, Search};
use crate::{Error, disks};
pub use engine_store::DiskLabel;
use engine_store::DiskSuper;
use std::path::Path;
use std::process::Command;
use support_os::process::run_with_input;
use wire::{ClusterId, DiskUuid, GroupId, NodeId};

/// What is to be written.
#[derive(Clone, Copy)]
pub enum Note<'a> {
    /// Whose the disk is, unless it is somebody else's.
    Label(&'a DiskLabel, &'a Owner),
    /// A packed copy of the metadata, if the path still leads to this disk.
    Backup(DiskUuid, &'a [u8]),
}

/// Who writes a label. A path of a node's configuration may lead to a disk that the node has refused.
#[derive(Clone, Debug)]
pub struct Owner {
    /// Its cluster
    pub of_cluster: Option<ClusterId>,
    /// Its number
    pub of_node: Option<NodeId>,
    /// The groups whose disks its group has inherited
    pub succeeds: Vec<GroupId>,
}

impl Owner {
    /// Whether it may write on this disk for this group.
    pub fn owns(&self, group: GroupId, disk: &DiskSuper) -> bool {
        self.of_cluster.is_none_or(|cluster| cluster == disk.cluster)
            && self.of_node.zip(disk.node).is_none_or(|(own, theirs)| own == theirs)
            && disk
                .belongs
                .as_ref()
                .is_none_or(|theirs| theirs.group == group || self.succeeds.contains(&theirs.group))
    }
}

/// Has a process write it, and waits for its end.
pub fn write(disk: &Path, note: Note<'_>) -> Result<(), Error> {
    let mut command = Command::new(admin_cluster::THIS_PROGRAM);
    command.args(["disk", "note"]);
    let input = match note {
        Note::Label(belongs, owner) => {
            command.args(owner.of_cluster.map(|cluster| format!("--of-cluster={cluster}")));
            command.args(owner.of_node.map(|node| format!("--of-node={node}")));
            command.args(owner.succeeds.iter().map(|group| format!("--succeeds={group}")));
            command.args([
                "--group",
                &belongs.group.to_string(),
                "--revision",
                &belongs.revision.to_string(),
            ]);
            for (node, addr) in &belongs.voters {
                command.args(["--voter", &format!("{node}@{addr}")]);
            }
            &[]
        }
        Note::Backup(uuid, packed) => {
            command.args(["--backup-for", &uuid.to_string()]);
            packed
        }
    };
    Ok(run_with_input(command.arg("--").arg(disk), input).map(drop)?)
}

/// What that process does with a label.
pub fn label(disk: &Path, label: &DiskLabel, owner: &Owner) -> Result<(), Error> {
    if owner.owns(label.group, &disks::peek(disk)?) { disks::stamp(disk, label) } else { Ok(()) }
}

/// Has a process `probe` a disk, and waits for its end.
pub(crate) fn probe_in_child(disk: &Path) -> Result<(), Error> {
    run_with_input(
        Command::new(admin_cluster::THIS_PROGRAM).args(["disk", "note", "--probe", "--"]).arg(disk),
        &[],
    )?;
    Ok(())
}

/// Reads what a starting node is about to read of a disk and of the SSD in front of it. Nothing is locked or written.
pub fn probe(disk: &Path) -> Result<(), Error> {
    crate::parent::die_with_parent()?;

    // Opening a FIFO or a terminal would wait, too.
    if !disk.is_file() && crate::mapper::Block::at(disk).is_none() {
        return Err(reactor::backend::DiskOpenError::WrongKind(disk.into()).into());
    }

    let superblock = disks::peek(disk)?;
    if let Some(fast) = &superblock.fast {
        pairs::find(disk, fast, &[], Search::Everywhere)?;
    }

    let file = disks::open_as(disk, std::fs::OpenOptions::new().read(true))?;
    disks::twins::catalogs(&file, superblock.disk);
    disks::journal::FoundJournal::read(disk)?;
    Ok(())
}
