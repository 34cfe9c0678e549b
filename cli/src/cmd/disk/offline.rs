//! `drystone disk info`, `check`, `rescue` and `note`: what is read or written on a disk itself, without a cluster.

use crate::cmd::{Global, Table, or_dash};
use admin_cluster::disk_status;
use admin_cluster::units::{ByteSize, disk_size};
use admin_cluster::words::shell_word;
use clap::Args;
use node::config::Voter;
use node::disks::info::{DeviceView, DiskView, FastView, SsdView, View};
use node::disks::offline::{self, Checked, severity};
use node::note::{self, DiskLabel, Owner};
use node::{Error, metadata_backup, rescue};
use std::path::{Path, PathBuf};
use support_os::signatures::describe_signatures;
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, GroupId, NodeId, Revision};

/// `disk info`.
pub fn info(global: &Global, paths: &[PathBuf]) -> Result<(), Error> {
    let found = paths.iter().map(|path| View::read(path)).collect::<Result<Vec<_>, _>>()?;
    let text = |view: &View<'_>| match view {
        View::Disk(disk) => disk_text(disk),
        View::Ssd(ssd) => ssd_text(ssd),
    };
    Ok(global.either(&found, &found.iter().map(text).collect::<Vec<_>>().join("\n"))?)
}

fn disk_text(view: &DiskView<'_>) -> String {
    let DiskView { path, disk, cluster, node, unused_bytes, .. } = *view;
    let owner = node.map_or("none yet".to_string(), |node| node.to_string());
    let size = ByteSize(view.size_bytes);
    let mut lines = vec![format!(
        "{}\n  disk     {disk}\n  cluster  {cluster}\n  node     {owner}\n  size     {size}",
        path.display()
    )];
    if unused_bytes > 0 {
        lines.push(format!("  note     it {}", disk_status::describe_growth(unused_bytes, path, node)));
    }

    lines.extend(view.fast.iter().map(|FastView { ssd, path, size_bytes, .. }| {
        let place = path.as_ref().map_or("which is missing".into(), |path| format!("at {}", path.display()));
        format!("  fast     {} of SSD {ssd}, {place}", ByteSize(*size_bytes))
    }));
    lines.extend(view.device.iter().map(|device| format!("  device   {}", device_text(device))));
    if !view.leftovers.is_empty() {
        let left = describe_signatures(&view.leftovers);
        let word = shell_word(path);
        lines.push(format!(
            "  warning  left of an earlier use, and others may take the disk for theirs: {left}\n           \
                 with its node stopped: drystone disk check --repair {word}"
        ));
    }

    let table = Table::of(&view.slices)
        .with("  SLICE", |one| format!("  {}", one.slice))
        .with(">OFFSET", |one| one.offset)
        .with(">SIZE", |one| ByteSize(one.size_bytes));
    format!("{}\n{}", lines.join("\n"), table.text())
}

fn device_text(DeviceView(device): &DeviceView) -> String {
    let cache = match (device.volatile_cache, device.fua) {
        (false, _) => "writes are durable when they complete",
        (true, true) => "volatile cache, durable writes one by one (FUA)",
        (true, false) => "volatile cache, durable writes by flushing",
    };

    let atomic = match device.atomic_write_bytes {
        0 => "nothing said of atomic writes".to_owned(),
        bytes => format!("atomic writes up to {}", ByteSize(u64::from(bytes))),
    };

    let discard = if device.discard_max_bytes > 0 { "discards" } else { "does not discard" };
    let polls = if device.polls { "has poll queues" } else { "no poll queues" };
    let logical = device.logical_block_bytes;
    let physical = device.physical_block_bytes;
    format!("sectors of {logical} bytes ({physical} physical); {cache}; {atomic}; {discard}; {polls}")
}

fn ssd_text(view: &SsdView<'_>) -> String {
    let SsdView { path, ssd, cluster, .. } = *view;
    let path = path.display();
    let size = ByteSize(view.size_bytes);
    let free = ByteSize(view.free_bytes);

    let table = Table::of(&view.shares)
        .with("  SHARE OF DISK", |one| format!("  {}", one.disk))
        .with(">OFFSET", |one| one.offset)
        .with(">SIZE", |one| ByteSize(one.size_bytes));
    format!(
        "{path}\n  ssd      {ssd}\n  cluster  {cluster}\n  size     {size}\n  free     {free}\n{}",
        table.text()
    )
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
    /// Repair what is safe to repair: a damaged copy of a superblock from the good one, and a commit from the next
    #[arg(long)]
    pub repair: bool,
    /// Say what --repair would do, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// `disk check`.
pub fn check(global: &Global, args: &CheckArgs) -> Result<(), Error> {
    let checked = offline::check(&args.disk, &args.fast, args.data, args.repair && !args.dry_run)?;
    global.either(&checked.summary(), &check_text(args, &checked))?;
    checked.verdict()
}

fn check_text(args: &CheckArgs, Checked { report, repaired, leftovers, .. }: &Checked<'_>) -> String {
    let mut lines = Vec::new();
    if let Some(disk) = &report.disk {
        lines.push(format!("{}: disk {} of cluster {}", args.disk.display(), disk.disk, disk.cluster));
        let size = |blocks: u64| ByteSize(blocks.saturating_mul(BLOCK_BYTES as u64));

        let table = Table::of(&report.slices)
            .with("SLICE", |slice| slice.slice)
            .with(">OBJECTS", |slice| slice.objects)
            .with(">TOMBSTONES", |slice| slice.tombstones)
            .with(">DATA", |slice| size(slice.data_blocks))
            .with(">USED", |slice| size(slice.used_blocks))
            .with(">FREE", |slice| size(slice.free_blocks))
            .with(">COMMITS", |slice| slice.commits)
            .with(">VERIFIED", |slice| size(slice.verified_blocks))
            .with(">PIECES/MIB", |slice| or_dash(slice.pieces_per_mib()));
        lines.push(table.text());
    }

    lines.extend(report.findings.iter().map(|finding| format!("{}: {finding}", severity(finding))));
    lines.extend(report.repairs.iter().take(*repaired).map(|repair| format!("repaired: {}", repair.what)));
    if args.dry_run {
        lines.extend(report.repairs.iter().map(|repair| format!("would repair: {}", repair.what)));
    }
    if report.findings.is_empty() {
        lines.push("nothing wrong".to_owned());
    }

    let done = if args.repair && !args.dry_run {
        "erased"
    } else {
        "note: left of an earlier use, --repair erases it"
    };

    lines.extend(leftovers.iter().map(|signature| format!("{done}: {signature}")));
    lines.join("\n")
}

/// A rescue.
#[derive(Args, Debug)]
pub struct RescueArgs {
    /// Block devices or files: all that are left of the cluster, with the SSDs in front of them
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
    /// The image or snapshot to bring back; its number where the disks know no names
    #[arg(long, value_name = "NAME[@SNAPSHOT]", requires = "to")]
    pub image: Option<String>,
    /// A new file for its bytes, or an empty directory for the files of fs/NAME or the objects of s3/NAME
    #[arg(long, value_name = "PATH", requires = "image")]
    pub to: Option<PathBuf>,
    /// The file with the master key of a store's encrypted objects; further lines may have the keys of clients
    #[arg(long, value_name = "FILE", requires = "image")]
    pub master_key: Option<PathBuf>,
}

/// `disk rescue` lists or exports; anything that is lost of an export is an error.
pub fn rescue(global: &Global, args: &RescueArgs) -> Result<(), Error> {
    let Some((image, to)) = args.image.as_ref().zip(args.to.as_ref()) else {
        return list_rescuable(global, &args.disks);
    };
    if to.is_dir() {
        return rescue_tree(global, args, image, to);
    }
    if placement::files::is_volume(image) && !global.json {
        cli_output::aside(
            "note: this writes the raw image; for its files or objects, give an empty directory to --to",
        );
    }

    let outcome = rescue::export(&args.disks, image, to)?;
    let mut lines = noted(&outcome.notes);
    let size = ByteSize(outcome.size_bytes);
    let to = to.display();
    lines
        .extend(outcome.lost.iter().map(|range| format!("lost: bytes {} to {}", range.start, range.end - 1)));
    lines.push(match outcome.lost_bytes {
        0 => format!("{image}: all {size} are in {to}"),
        lost => {
            format!("{image}: {} of {size} could not be brought back, and are zeroes in {to}", ByteSize(lost))
        }
    });

    global.either(&outcome, &lines.join("\n"))?;
    if outcome.lost.is_empty() { Ok(()) } else { Err(Error::Admin(admin_cluster::Error::Reported)) }
}

fn rescue_tree(global: &Global, args: &RescueArgs, image: &str, to: &Path) -> Result<(), Error> {
    let outcome = rescue::extract(&args.disks, image, to, args.master_key.as_deref())?;
    let mut lines = noted(&outcome.notes);
    lines.extend(outcome.damaged_names.iter().map(|name| format!("damaged: {name}")));
    let whole = meta::txn::counted(outcome.whole, "whole file is", "whole files are");
    lines.push(format!("{image}: {whole} in {}", to.display()));

    let exceptions = [
        (outcome.damaged, "damaged"),
        (outcome.renamed, "renamed"),
        (outcome.noncurrent, "noncurrent"),
        (outcome.skipped, "skipped as a device or socket"),
    ];
    for (count, what) in exceptions {
        if count > 0 {
            lines.push(format!("  {count} {what}"));
        }
    }
    lines.push(format!("the manifest is {}", outcome.manifest.display()));

    global.either(&outcome, &lines.join("\n"))?;
    if outcome.is_complete() { Ok(()) } else { Err(Error::Admin(admin_cluster::Error::Reported)) }
}

fn list_rescuable(global: &Global, disks: &[PathBuf]) -> Result<(), Error> {
    let (images, notes) = rescue::list(disks)?;
    let table = Table::of(&images)
        .with("IMAGE", |image| &image.name)
        .with(">NUMBER", |image| image.id)
        .with("POOL", |image| &image.pool)
        .with(">SIZE", |image| or_dash(disk_size(image.size_bytes)))
        .with("STATE", |image| match image.lost_bytes {
            0 => "whole".into(),
            _ if disk_size(image.size_bytes).is_none() => "may lack parts".into(),
            lost => format!("lacks {}", ByteSize(lost)),
        });
    let text = [vec![table.text()], noted(&notes)].concat().join("\n");
    Ok(global.either(&serde_json::json!({ "images": images, "notes": notes }), &text)?)
}

fn noted(notes: &[String]) -> Vec<String> {
    notes.iter().map(|note| format!("note: {note}")).collect()
}

/// What is to be written. A backup comes on standard input.
#[derive(Args, Debug)]
pub struct NoteArgs {
    disk: PathBuf,
    /// Only read the disk, to see whether it answers
    #[arg(long, conflicts_with_all = ["group", "backup_for"])]
    probe: bool,
    #[arg(long, required_unless_present_any = ["group", "probe"])]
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

/// `disk note`, the process that reads or writes a disk for a node.
pub fn note(args: &NoteArgs) -> Result<(), Error> {
    if args.probe {
        return note::probe(&args.disk);
    }

    let owner = Owner { of_cluster: args.of_cluster, of_node: args.of_node, succeeds: args.succeeds.clone() };
    if let (Some(group), Some(revision)) = (args.group, args.revision) {
        let voters = args.voter.iter().map(|voter| (voter.node, voter.address)).collect();
        note::label(&args.disk, &DiskLabel { group, revision, voters }, &owner)?;
    }
    if let Some(uuid) = args.backup_for {
        let packed = support_os::paths::bytes_of(std::io::stdin().lock(), metadata_backup::BYTES_MAX);
        let packed = packed.map_err(|source| Error::io("read a backup", source))?;
        metadata_backup::write_disk(&args.disk, uuid, &packed)?;
    }
    Ok(())
}
