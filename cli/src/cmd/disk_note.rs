//! `drystone disk note`: the process that writes on a disk for a running node (`node::note`).

use clap::Args;
use node::config::Voter;
use node::note::Owner;
use node::{Error, backup, disks};
use std::io::Read;
use std::path::PathBuf;
use store::DiskLabel;
use wire::{ClusterId, DiskUuid, GroupId, NodeId, Revision};

/// What is to be written. A backup comes on standard input.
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
    /// Its cluster
    #[arg(long)]
    of_cluster: Option<ClusterId>,
    /// Its number
    #[arg(long)]
    of_node: Option<NodeId>,
    /// The groups whose disks its group has inherited
    #[arg(long)]
    succeeds: Vec<GroupId>,
}

/// Runs the command.
pub fn run(args: &NoteArgs) -> Result<(), Error> {
    let owner = Owner { of_cluster: args.of_cluster, of_node: args.of_node, succeeds: args.succeeds.clone() };
    if let (Some(group), Some(revision)) = (args.group, args.revision)
        && owner.owns(group, &disks::peek(&args.disk)?)
    {
        let voters = args.voter.iter().map(|voter| (voter.node, voter.address)).collect();
        disks::stamp(&args.disk, &DiskLabel { group, revision, voters })?;
    }
    if let Some(uuid) = args.backup_for {
        let mut packed = Vec::new();
        let read = std::io::stdin().lock().read_to_end(&mut packed);
        read.map_err(|source| Error::io("read a backup", source))?;
        backup::write_disk(&args.disk, uuid, &packed)?;
    }
    Ok(())
}
