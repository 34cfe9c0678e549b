//! `drystone disk`. `change` has the disks of a running cluster, and `offline` those that are looked at by themselves.

mod change;
mod offline;

use super::{Global, output};
use crate::consent::WithConsent;
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use admin_operations::disk::Retire;
use admin_operations::repair::AcceptDisk;
use change::{AddArgs, ReplaceArgs};
use clap::{Args, Subcommand};
use meta::txn::counted;
use node::Error;
use node::disks::Prepared;
use node::disks::info::DiskView;
use node::disks::pairs::FastOptions;
use node::drives::{self, NewDisk, NewFile};
use offline::{CheckArgs, NoteArgs, RescueArgs};
use std::path::PathBuf;
use wire::ClusterId;

/// What to do with disks.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Prepare a disk or file for a cluster: divide it into slices
    ///
    /// Preparing a disk again changes nothing. A disk that holds anything else is refused without --overwrite: one with a known
    /// signature (file system, volume, RAID member, partition table), or any byte that is not zero in its first or last
    /// MiB. --overwrite erases those before it begins. A drive's space is discarded; a file keeps its space.
    #[command(after_help = "Examples:
  drystone disk prepare /dev/disk/by-id/nvme-SERIAL
  drystone disk prepare /srv/disk1 --create 100G --cluster-id 9f1c0a3e5b7d42689f1c0a3e5b7d4268
  drystone disk prepare /srv/disk1 --create 100G --allocate
  drystone disk prepare /dev/sdb /dev/sdc --fast /dev/nvme0n1
  drystone disk prepare /dev/sdb --overwrite          destroys what is on it

The cluster's identity comes from --cluster-id, else from --config, else from /etc/drystone/node.toml.")]
    Prepare(PrepareArgs),
    /// Show what is on a disk
    #[command(after_help = "Example:
  drystone disk info /dev/nvme0n1")]
    Info {
        /// Block devices or files
        #[arg(required = true)]
        disks: Vec<PathBuf>,
    },
    /// Read a whole disk, explain what is wrong with it, and repair what is safe to repair
    ///
    /// The node that uses the disk must be stopped. Without --repair nothing is written.
    #[command(after_help = "Examples:
  drystone disk check /dev/nvme0n1
  drystone disk check /dev/nvme0n1 --data           also verify every block's checksum")]
    Check(CheckArgs),
    /// Read an image, a file system or a store straight from disks, without a cluster; or list the images on them
    ///
    /// The disks are only read, and no node may have them open. What cannot be brought back is named byte by byte, and the
    /// exit code is 1. docs/operate/rescue.md says more.
    #[command(after_help = "Examples:
  drystone disk rescue /dev/sdb /dev/sdc /dev/sdd   what is there, and whether it is whole
  drystone disk rescue /dev/sdb /dev/sdc /dev/sdd --image vm1 --to vm1.raw
  drystone disk rescue /dev/sdb /dev/sdc /dev/sdd --image fs/home --to /mnt/empty")]
    Rescue(RescueArgs),
    /// List the disks of the cluster: where they are, what state they are in
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone disk ls")]
    Ls,
    /// Have a running node take a further disk; to be run on the node's host
    ///
    /// A blank disk is prepared first. The node opens it while it serves, and the disk is filled with its share.
    #[command(after_help = "Examples:
  drystone disk add /dev/disk/by-id/nvme-SERIAL     for the node of /etc/drystone/node.toml
  drystone disk add /srv/disk2 --create 100G --node 3")]
    Add(AddArgs),
    /// Take a disk out of the cluster for good; it is refused should it come back
    ///
    /// Its placement groups continue with other copies, which are made on other disks. A disk whose slices all
    /// serve is refused without --force.
    #[command(after_help = "Examples:
  drystone disk retire 5d0c…                        a disk that has failed, by its identity
  drystone disk retire /dev/sdb --node 3            the same by its path")]
    Retire(WithConsent<Retire>),
    /// Retire a disk and prepare another one in its place; to be run on the disk's host
    ///
    /// The node takes the new disk while it runs, and the disk is filled from the other copies. A node that is not
    /// up takes it when it starts.
    #[command(after_help = "Examples:
  drystone disk replace /dev/sdb /dev/sdc --node 3 --config /etc/drystone/node.toml
  drystone disk replace /dev/sdb /dev/sdb --node 3  the new disk sits in the old one's slot")]
    Replace(ReplaceArgs),
    /// Let an older or damaged copy of a disk serve, merged with the other copies; writes that none of them has are lost
    ///
    /// A disk that comes back older than it was is recovered from the others. Where none of these is complete, it is
    /// refused, since the disk as it was may still be found. Once it is accepted, the newest state of each object wins
    /// among all copies. Copies that are out of reach are waited for. The same holds for a disk whose log or index is damaged.
    #[command(after_help = "Examples:
  drystone disk accept 5d0c… --dry-run              which disks have copies, and what would be lost
  drystone disk accept 5d0c…                        by its identity, which `disk ls` shows with the reason")]
    Accept(WithConsent<AcceptDisk>),
    /// Classes and weights
    #[command(flatten)]
    Layout(super::layout::DiskLayout),
    /// Write on a disk what its node says: for nodes, not for people
    #[command(hide = true)]
    Note(NoteArgs),
}

/// A preparation.
#[derive(Args, Debug)]
pub struct PrepareArgs {
    /// Block devices or files
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
    /// Slices per disk: a power of two, at least the cores that the host may ever give the disk [default: 8, or 2 on a host with six or more SSDs; fewer below 2GiB; 1 for a hard disk]
    #[arg(long)]
    pub slices: Option<u32>,
    /// The cluster's identity
    #[arg(long, value_name = "HEX")]
    pub cluster_id: Option<ClusterId>,
    /// The node's configuration file
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The file, if it is one and not there yet
    #[command(flatten)]
    pub file: FileArgs,
    /// The SSD in front of it
    #[command(flatten)]
    pub fast: FastArgs,
    /// Destroy whatever is on the disk, and on an SSD that is new to the cluster
    #[arg(long = "overwrite")]
    pub force: bool,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl PrepareArgs {
    fn new_disk(&self, disk: PathBuf) -> NewDisk {
        NewDisk {
            disk,
            slices: self.slices,
            file: self.file.into(),
            fast: self.fast.clone().options(),
            overwrite: self.force,
            config: self.config.clone(),
        }
    }
}

/// A file that is to be a disk.
#[derive(Args, Clone, Copy, Debug)]
pub struct FileArgs {
    /// Make the file, this large and sparse, if it does not exist
    #[arg(long, value_name = "SIZE")]
    pub create: Option<ByteSize>,
    /// Take all the file's space when it is made; otherwise it is taken as data comes, and writes fail when the file
    /// system is full
    #[arg(long, requires = "create")]
    pub allocate: bool,
}

impl From<FileArgs> for NewFile {
    fn from(FileArgs { create, allocate }: FileArgs) -> Self {
        Self { create, allocate }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: DiskCommand) -> Result<(), Error> {
    match command {
        DiskCommand::Prepare(args) => prepare(global, &args),
        DiskCommand::Info { disks } => offline::info(global, &disks),
        DiskCommand::Check(args) => offline::check(global, &args),
        DiskCommand::Rescue(args) => offline::rescue(global, &args),
        DiskCommand::Ls => change::list(global),
        DiskCommand::Add(args) => change::add(global, args),
        DiskCommand::Retire(old) => change::retire(global, old),
        DiskCommand::Replace(args) => change::replace(global, args),
        DiskCommand::Accept(change) => Ok(global.change(&mut global.connect()?, change)?),
        DiskCommand::Layout(command) => Ok(super::layout::run(global, command)?),
        DiskCommand::Note(args) => offline::note(&args),
    }
}

fn prepare(global: &Global, args: &PrepareArgs) -> Result<(), Error> {
    let cluster = args.cluster_id.map_or_else(|| drives::cluster_of(args.config.as_deref()), Ok)?;
    if args.dry_run {
        let mut effects = Vec::new();

        for path in &args.disks {
            effects.extend(args.new_disk(path.clone()).plan_prepare(cluster, &args.disks)?);
        }

        let what = format!("prepare {} for cluster {cluster}", counted(args.disks.len(), "disk", "disks"));
        return Ok(global.show_plan(&Plan::with(what, effects))?);
    }

    let mut done = Vec::new();
    for path in &args.disks {
        let (superblock, fresh) = match args.new_disk(path.clone()).prepare(cluster, &args.disks)? {
            Prepared::Fresh(superblock) => (superblock, true),
            Prepared::Already(superblock) => (superblock, false),
        };
        if !global.json {
            let what = if fresh { "prepared" } else { "was prepared already, nothing changed" };
            let count = superblock.slices.len();
            let disk = superblock.disk;
            let behind = superblock.fast.as_ref().map_or(String::new(), |fast| {
                format!(", behind {} of {}", ByteSize(fast.share.len), fast.path)
            });
            output::line(&format!(
                "{}: {what}: disk {disk}, {}{behind}",
                path.display(),
                counted(count, "slice", "slices")
            ))?;
        }
        done.push(DiskView::of(path, &superblock, Some(fresh)));
    }

    if global.json {
        output::json(&done)?;
    }
    Ok(())
}

/// The SSD in front of a new disk.
#[derive(Args, Clone, Debug)]
pub struct FastArgs {
    /// An SSD to put in front of each new disk, for its log, index and new writes. Several disks can share one
    #[arg(long, value_name = "SSD")]
    fast: Option<PathBuf>,
    /// Each disk's share of that SSD [default: 0.3 % of the disk, and 8GiB for writes]
    #[arg(long, value_name = "SIZE", requires = "fast")]
    fast_size: Option<ByteSize>,
    /// Make room in the share for the index of coded pools with this many data shards
    #[arg(long, value_name = "N", requires = "fast", conflicts_with = "fast_size", value_parser = clap::value_parser!(u8).range(1..=15))]
    fast_shards: Option<u8>,
}

impl FastArgs {
    /// What was asked for, if anything.
    pub fn options(self) -> Option<FastOptions> {
        Some(FastOptions { ssd: self.fast?, size: self.fast_size, shards: self.fast_shards.unwrap_or(1) })
    }
}
