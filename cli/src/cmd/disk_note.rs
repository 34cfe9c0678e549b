//! `drystone disk note`: what a running node writes on its disks outside its loops. A process of its own does it: one that
//! waits for a drive that hangs cannot be ended, and as a thread it would keep the whole node with it.

use crate::children::run_with_input;
use crate::config::Voter;
use crate::error::CliError;
use crate::{backup, disks};
use clap::Args;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use store::{Belonging, DiskSuper};
use wire::{ClusterId, DiskUuid, GroupId, NodeId, Revision};

/// This program, also when a newer one has taken its place since it was started.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// What is to be written.
#[derive(Clone, Copy)]
pub enum Note<'a> {
    /// Whose the disk is, unless it is somebody else's.
    Belonging(&'a Belonging, &'a Owner),
    /// A packed copy of the metadata, if the path still leads to this disk.
    Backup(DiskUuid, &'a [u8]),
}

/// Who writes a belonging. A path of a node's configuration may lead to a disk that the node has refused.
#[derive(Args, Clone, Debug)]
pub struct Owner {
    /// Its cluster
    #[arg(long)]
    pub of_cluster: Option<ClusterId>,
    /// Its number
    #[arg(long)]
    pub of_node: Option<NodeId>,
    /// The groups whose disks its group has inherited
    #[arg(long)]
    pub succeeds: Vec<GroupId>,
}

impl Owner {
    fn owns(&self, group: GroupId, disk: &DiskSuper) -> bool {
        self.of_cluster.is_none_or(|cluster| cluster == disk.cluster)
            && self.of_node.zip(disk.node).is_none_or(|(own, theirs)| own == theirs)
            && disk
                .belongs
                .as_ref()
                .is_none_or(|theirs| theirs.group == group || self.succeeds.contains(&theirs.group))
    }
}

/// The same as arguments. A backup comes on standard input.
#[derive(Args, Debug)]
pub struct NoteArgs {
    disk: PathBuf,
    #[arg(long, required_unless_present = "group")]
    backup_for: Option<DiskUuid>,
    #[arg(long, requires = "revision")]
    group: Option<GroupId>,
    #[arg(long)]
    revision: Option<Revision>,
    #[arg(long)]
    voter: Vec<Voter>,
    #[command(flatten)]
    owner: Owner,
}

/// Has a process write it, and waits for its end.
pub fn write(disk: &Path, note: Note<'_>) -> Result<(), CliError> {
    let mut command = Command::new(THIS_PROGRAM);
    command.args(["disk", "note"]);
    let input = match note {
        Note::Belonging(belongs, owner) => {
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
    run_with_input(command.arg("--").arg(disk), input).map(drop)
}

/// Runs the command.
pub fn run(args: &NoteArgs) -> Result<(), CliError> {
    if let (Some(group), Some(revision)) = (args.group, args.revision)
        && args.owner.owns(group, &disks::peek(&args.disk)?)
    {
        let voters = args.voter.iter().map(|voter| (voter.node, voter.address)).collect();
        disks::stamp(&args.disk, &Belonging { group, revision, voters })?;
    }
    if let Some(uuid) = args.backup_for {
        let mut packed = Vec::new();
        let read = std::io::stdin().lock().read_to_end(&mut packed);
        read.map_err(|source| CliError::Io { what: "read a backup".into(), source })?;
        backup::write_disk(&args.disk, uuid, &packed)?;
    }
    Ok(())
}
