//! `drystone disk`: disks before and beside a running node. (Those of a running cluster: `disk_change`.)

use super::Global;
use super::disk_change::{self, AcceptArgs, AddArgs, ReplaceArgs, RetireArgs};
use super::disk_fast::{FastArgs, SsdView};
use super::disk_note::{self, NoteArgs};
use super::disk_rescue::{self, RescueArgs};
use crate::cmd::disk_check;
use crate::output::{self, Table};
use admin::disk_status;
use admin::operations::repair::AcceptDisk;
use admin::system::signatures::{Signature, listed};
use admin::units::ByteSize;
use admin::words::shell_word;
use clap::{Args, Subcommand};
use node::Error;
use node::config::{self, ConfigFile};
use node::disks::pairs::{self, Pairing, Search};
use node::disks::{self, Existing, Prepared};
use node::drives::{NewDisk, NewFile};
use node::error::DiskProblem;
use reactor::backend::{Device, DiskFile};
use serde::Serialize;
use std::path::{Path, PathBuf};
use store::DiskSuper;
use wire::{ClusterId, DiskUuid, NodeId, SliceId};

/// What to do with disks.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Prepare a disk or file for a cluster: divide it into slices
    ///
    /// Preparing a disk again changes nothing. A disk that holds anything else is refused without --force: one with a known
    /// signature (file system, volume, RAID member, partition table), or any byte that is not zero in its first or last
    /// MiB. --force erases those before it begins.
    #[command(after_help = "Examples:
  drystone disk prepare /dev/disk/by-id/nvme-SERIAL --slices 8
  drystone disk prepare /srv/disk1 --create 100G --cluster-id 9f1c0a3e5b7d42689f1c0a3e5b7d4268
  drystone disk prepare /srv/disk1 --create 100G --allocate
  drystone disk prepare /dev/sdb /dev/sdc --fast /dev/nvme0n1
  drystone disk prepare /dev/sdb --force              destroys what is on it

The cluster's identity comes from --cluster-id, else from --config, else from /etc/drystone/node.toml.")]
    Prepare(PrepareArgs),
    /// Show what is on a disk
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
    /// Read an image straight from disks, without a cluster; or list the images on them
    ///
    /// The disks are only read, and no node may have them open. What cannot be brought back is named byte by byte, and the
    /// exit code is 1. docs/rescue.md says more.
    #[command(after_help = "Examples:
  drystone disk rescue /dev/sdb /dev/sdc /dev/sdd   what is there, and whether it is whole
  drystone disk rescue /dev/sdb /dev/sdc /dev/sdd --image vm1 --to vm1.raw")]
    Rescue(RescueArgs),
    /// List the disks of the cluster: where they are, what state they are in
    #[command(visible_alias = "list")]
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
    Retire {
        /// The disk that goes
        #[command(flatten)]
        old: RetireArgs,
        /// Keep its class and weight for the disk that `disk replace` brings later
        #[arg(long)]
        for_replacement: bool,
    },
    /// Retire a disk and prepare another one in its place; to be run on the disk's host
    ///
    /// The node takes the new disk while it runs, and the disk is filled from the other copies. A node that is not
    /// up takes it when it starts.
    #[command(after_help = "Examples:
  drystone disk replace /dev/sdb /dev/sdc --node 3 --config /etc/drystone/node.toml
  drystone disk replace /dev/sdb /dev/sdb --node 3  the new disk sits in the old one's slot")]
    Replace(ReplaceArgs),
    /// Let an older copy of a disk serve, merged with the other copies; writes that none of them has are lost
    ///
    /// A disk that comes back older than it was is recovered from the others. Where none of these is complete, it is
    /// refused, since the disk as it was may still be found. Once it is accepted, the newest state of each object wins
    /// among all copies. Copies that are out of reach are waited for.
    #[command(after_help = "Examples:
  drystone disk accept 5d0c… --dry-run              which disks have copies, and what would be lost
  drystone disk accept 5d0c…                        by its identity, which `disk ls` shows with the reason")]
    Accept(AcceptArgs),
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
    /// Slices per disk: a power of two, at least the cores that the host may ever give the disk [default: 8, fewer below 2GiB; 1 for a hard disk]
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
    #[arg(long)]
    pub force: bool,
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

/// A check.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// A block device or file
    pub disk: PathBuf,
    /// The SSD in front of it, where that is not found
    #[arg(long, value_name = "SSD")]
    pub fast: Option<PathBuf>,
    /// Read all data too and verify its checksums
    #[arg(long)]
    pub data: bool,
    /// Repair what is safe to repair: a damaged copy of a superblock from the good one
    #[arg(long)]
    pub repair: bool,
}

/// Runs the command.
pub fn run(global: &Global, command: DiskCommand) -> Result<(), Error> {
    match command {
        DiskCommand::Prepare(args) => prepare(global, &args),
        DiskCommand::Info { disks } => info(global, &disks),
        DiskCommand::Check(args) => disk_check::run(global, &args),
        DiskCommand::Rescue(args) => disk_rescue::run(global, &args),
        DiskCommand::Ls => disk_change::list(global),
        DiskCommand::Add(args) => disk_change::add(global, args),
        DiskCommand::Retire { old, for_replacement } => {
            disk_change::retire(global, old, None, for_replacement)
        }
        DiskCommand::Replace(ReplaceArgs { old, new, slices, file, fast, overwrite, config }) => {
            disk_change::retire(
                global,
                old,
                Some(NewDisk {
                    disk: new,
                    slices,
                    file: file.into(),
                    fast: fast.options(),
                    overwrite,
                    config,
                }),
                true,
            )
        }
        DiskCommand::Accept(AcceptArgs { disk, node, consent }) => {
            Ok(global.asking(consent).perform(&mut global.connect()?, AcceptDisk { disk, node })?)
        }
        DiskCommand::Layout(command) => Ok(super::layout::run(global, command)?),
        DiskCommand::Note(args) => disk_note::run(&args),
    }
}

#[derive(Serialize)]
struct DiskView<'a> {
    path: &'a Path,
    disk: DiskUuid,
    cluster: ClusterId,
    node: Option<NodeId>,
    size_bytes: u64,
    /// What it has gained since it was prepared.
    unused_bytes: u64,
    slices: Vec<SliceView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fast: Option<FastView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    /// What the kernel says of a block device.
    #[serde(skip_serializing_if = "Option::is_none")]
    device: Option<DeviceView>,
    /// What others have left beside the slices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    leftovers: Vec<Signature>,
}

/// The SSD in front of a disk.
#[derive(Serialize)]
struct FastView {
    ssd: DiskUuid,
    /// Where it is, if it was found.
    path: Option<PathBuf>,
    offset: u64,
    size_bytes: u64,
}

#[derive(Serialize)]
struct DeviceView {
    logical_block_bytes: u32,
    physical_block_bytes: u32,
    atomic_write_bytes: u32,
    volatile_cache: bool,
    fua: bool,
    discard_max_bytes: u64,
    discard_granularity_bytes: u32,
    polls: bool,
}

impl From<Device> for DeviceView {
    fn from(device: Device) -> Self {
        Self {
            logical_block_bytes: device.logical_block_bytes,
            physical_block_bytes: device.physical_block_bytes,
            atomic_write_bytes: device.atomic_write_bytes,
            volatile_cache: device.volatile_cache,
            fua: device.fua,
            discard_max_bytes: device.discard_max_bytes,
            discard_granularity_bytes: device.discard_granularity_bytes,
            polls: device.polls,
        }
    }
}

impl DeviceView {
    /// For a person.
    fn sentence(&self) -> String {
        let cache = match (self.volatile_cache, self.fua) {
            (false, _) => "writes are durable when they complete",
            (true, true) => "volatile cache, durable writes one by one (FUA)",
            (true, false) => "volatile cache, durable writes by flushing",
        };
        let atomic = match self.atomic_write_bytes {
            0 => "nothing said of atomic writes".to_owned(),
            bytes => format!("atomic writes up to {}", ByteSize(u64::from(bytes))),
        };
        let discard = if self.discard_max_bytes > 0 { "discards" } else { "does not discard" };
        let polls = if self.polls { "has poll queues" } else { "no poll queues" };
        let (logical, physical) = (self.logical_block_bytes, self.physical_block_bytes);
        format!("sectors of {logical} bytes ({physical} physical); {cache}; {atomic}; {discard}; {polls}")
    }
}

#[derive(Serialize)]
struct SliceView {
    slice: SliceId,
    offset: u64,
    size_bytes: u64,
}

impl<'a> DiskView<'a> {
    fn of(path: &'a Path, superblock: &DiskSuper, changed: Option<bool>) -> Self {
        let slices = superblock.slices.iter();
        Self {
            path,
            disk: superblock.disk,
            cluster: superblock.cluster,
            node: superblock.node,
            size_bytes: superblock.disk_bytes,
            unused_bytes: disk_status::unused_bytes(superblock.disk_bytes, disks::size_of(path).unwrap_or(0)),
            slices: slices
                .map(|entry| SliceView { slice: entry.slice, offset: entry.offset, size_bytes: entry.len })
                .collect(),
            fast: superblock.fast.as_ref().map(|fast| FastView {
                ssd: fast.ssd,
                path: pairs::find(path, fast, &[], Search::Everywhere).ok(),
                offset: fast.share.offset,
                size_bytes: fast.share.len,
            }),
            changed,
            device: None,
            leftovers: Vec::new(),
        }
    }

    fn text(&self) -> String {
        let Self { path, disk, cluster, node, unused_bytes, .. } = *self;
        let (owner, size) =
            (node.map_or("none yet".to_string(), |node| node.to_string()), ByteSize(self.size_bytes));
        let mut lines = vec![format!(
            "{}\n  disk     {disk}\n  cluster  {cluster}\n  node     {owner}\n  size     {size}",
            path.display()
        )];
        lines.extend(
            (unused_bytes > 0)
                .then(|| format!("  note     it {}", disk_status::grown(unused_bytes, path, node))),
        );
        lines.extend(self.fast.iter().map(|FastView { ssd, path, size_bytes, .. }| {
            let place =
                path.as_ref().map_or("which is missing".into(), |path| format!("at {}", path.display()));
            format!("  fast     {} of SSD {ssd}, {place}", ByteSize(*size_bytes))
        }));
        lines.extend(self.device.iter().map(|device| format!("  device   {}", device.sentence())));
        if !self.leftovers.is_empty() {
            let (left, word) = (listed(&self.leftovers), shell_word(path));
            lines.push(format!(
                "  warning  left of an earlier use, and others may take the disk for theirs: {left}\n           \
                 with its node stopped: drystone disk check --repair {word}"
));
        }
        let table = Table::of(&self.slices)
            .with("  SLICE", |one| format!("  {}", one.slice))
            .with(">OFFSET", |one| one.offset)
            .with(">SIZE", |one| ByteSize(one.size_bytes));
        format!("{}\n{}", lines.join("\n"), table.text())
    }
}

/// The cluster that disks are prepared for.
fn cluster_of(args: &PrepareArgs) -> Result<ClusterId, Error> {
    if let Some(id) = args.cluster_id {
        return Ok(id);
    }
    let path = config::find(args.config.as_deref()).ok_or_else(|| {
        Error::refused(
            "prepare a disk",
            format!(
                "for which cluster? Give --cluster-id or --config, or write {}",
                config::default_path().display()
            ),
        )
    })?;
    ConfigFile::read(&path)?.cluster.id.ok_or_else(|| {
        config::ConfigError::Missing { key: "cluster.id", meaning: format!("look into {}", path.display()) }
            .into()
    })
}

fn prepare(global: &Global, args: &PrepareArgs) -> Result<(), Error> {
    let cluster = cluster_of(args)?;
    let existing = if args.force { Existing::Overwrite } else { Existing::Keep };
    let (mut done, fast) = (Vec::new(), args.fast.clone().options());
    for path in &args.disks {
        NewFile::from(args.file).make(path)?;
        // Without the flag a prepared disk is right with the slices that it has.
        let bytes = disks::size_of(path);
        let has = || {
            bytes
                .filter(|_| !args.force)
                .and_then(|_| disks::peek(path).ok())
                .map(|found| found.slices.len() as u32)
        };
        let is_hard_disk = disks::is_hard_disk(path, fast.is_some());
        let slices = disks::slices_for(args.slices.or_else(has), bytes.unwrap_or(0), is_hard_disk);
        let prepared = match &fast {
            Some(fast) => Pairing::new(path, fast, (cluster, None), slices, existing)?.prepare()?,
            None => disks::prepare(path, cluster, None, slices, existing)?,
        };
        let (superblock, fresh) = match prepared {
            Prepared::Fresh(superblock) => (superblock, true),
            Prepared::Already(superblock) => (superblock, false),
        };
        if !global.json {
            let what = if fresh { "prepared" } else { "was prepared already, nothing changed" };
            let (count, disk) = (superblock.slices.len(), superblock.disk);
            let behind = superblock.fast.as_ref().map_or(String::new(), |fast| {
                format!(", behind {} of {}", ByteSize(fast.share.len), fast.path)
            });
            output::line(&format!("{}: {what}: disk {disk}, {count} slices{behind}", path.display()))?;
        }
        done.push(DiskView::of(path, &superblock, Some(fresh)));
    }
    if global.json {
        output::json(&done)?;
    }
    Ok(())
}

fn info(global: &Global, paths: &[PathBuf]) -> Result<(), Error> {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum View<'a> {
        Disk(Box<DiskView<'a>>),
        Ssd(SsdView<'a>),
    }
    let mut found = Vec::new();
    for path in paths {
        let device = DiskFile::device_at(path)?.map(DeviceView::from);
        found.push(match disks::peek(path) {
            Err(Error::Disk { problem: DiskProblem::IsSsd(table), .. }) => {
                View::Ssd(SsdView::of(path, &table))
            }
            superblock => {
                let superblock = superblock?;
                let leftovers = disks::leftovers(path, &superblock)?;
                View::Disk(DiskView { device, leftovers, ..DiskView::of(path, &superblock, None) }.into())
            }
        });
    }
    let text = |view: &View<'_>| match view {
        View::Disk(disk) => disk.text(),
        View::Ssd(ssd) => ssd.text(),
    };
    Ok(global.either(&found, &found.iter().map(text).collect::<Vec<_>>().join("\n"))?)
}
