//! `drystone disk rescue`: gives the disks to the crate `rescue`, and prints what it finds.

use super::Global;
use crate::output::{Table, or_dash};
use admin::units::{ByteSize, disk_size};
use clap::Args;
use control::restored::newest_of;
use node::Error;
use node::backup::{Backup, read_disk};
use node::disks::{offline, pairs};
use placement::layers::{self, Layers, Snapshot};
use placement::{Image, Pool, key};
use rescue::{Disk, Outcome, Records};
use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A rescue.
#[derive(Args, Debug)]
pub struct RescueArgs {
    /// Block devices or files: all that are left of the cluster, with the SSDs in front of them
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
    /// The image or snapshot to bring back; its number where the disks know no names
    #[arg(long, value_name = "NAME[@SNAPSHOT]", requires = "to")]
    pub image: Option<String>,
    /// A new file for its bytes
    #[arg(long, value_name = "FILE", requires = "image")]
    pub to: Option<PathBuf>,
}

fn records_of(backup: Backup) -> Records {
    let disks = backup.below(key::DISKS).filter_map(|(name, _)| key::parse_disk(name).zip(backup.get(name)));
    let snapshots = backup.all::<Snapshot>(layers::SNAPSHOTS).into_iter();
    Records {
        pools: backup.all::<Pool>(key::POOLS).into_iter().map(|pool| (pool.id, pool)).collect(),
        images: backup.all::<Image>(key::IMAGES).into_iter().map(|image| (image.id, image)).collect(),
        layers: backup.all::<Layers>(layers::LAYERS).into_iter().map(|it| (it.image, it)).collect(),
        snapshots: snapshots.map(|it| ((it.image, it.lineage.layer), it)).collect(),
        disks: disks.collect(),
    }
}

/// Lists or exports; anything that is lost of an export is an error.
pub fn run(global: &Global, args: &RescueArgs) -> Result<(), Error> {
    let (ssds, paths): (Vec<_>, Vec<_>) =
        args.disks.iter().cloned().partition(|path| matches!(pairs::table(path), Ok(Some(_))));
    let open = |path: &PathBuf| Ok((path.display().to_string(), offline::open_to_read(path, &ssds)?));
    let locked = paths.iter().map(open).collect::<Result<Vec<_>, Error>>()?;
    let disks: Vec<Disk<'_>> =
        locked.iter().map(|(name, (device, bytes))| Disk { name, device, bytes: *bytes }).collect();
    let backups = args.disks.iter().filter_map(|path| read_disk(path).ok().flatten());
    let records = newest_of(backups).map(records_of).unwrap_or_default();
    let Some((image, to)) = args.image.as_ref().zip(args.to.as_ref()) else {
        return list(global, &disks, &records);
    };
    let outcome = export(&disks, &records, image, to)?;
    let (mut lines, size, to) = (noted(&outcome.notes), ByteSize(outcome.size_bytes), to.display());
    lines
        .extend(outcome.lost.iter().map(|range| format!("lost: bytes {} to {}", range.start, range.end - 1)));
    lines.push(match outcome.lost_bytes {
        0 => format!("{image}: all {size} are in {to}"),
        lost => {
            format!("{image}: {} of {size} could not be brought back, and are zeroes in {to}", ByteSize(lost))
        }
    });
    global.either(&outcome, &lines.join("\n"))?;
    if outcome.lost.is_empty() { Ok(()) } else { Err(Error::Admin(admin::Error::Reported)) }
}

fn refused(error: rescue::Error) -> Error {
    Error::refused("rescue", error.to_string())
}

fn export(disks: &[Disk<'_>], records: &Records, image: &str, to: &Path) -> Result<Outcome, Error> {
    let failed = |source| Error::io(format!("write {}", to.display()), source);
    // Never over anything: it may be one of the disks.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to).map_err(failed)?;
    let outcome = match rescue::export(disks, records, image, |offset, bytes| {
        file.write_all_at(bytes, offset)
    }) {
        Ok(outcome) => {
            file.set_len(outcome.size_bytes).and_then(|()| file.sync_all()).map(|()| outcome).map_err(failed)
        }
        Err(rescue::Error::Write(source)) => Err(failed(source)),
        Err(error) => Err(refused(error)),
    };
    outcome.inspect_err(|_| drop(std::fs::remove_file(to)))
}

fn list(global: &Global, disks: &[Disk<'_>], records: &Records) -> Result<(), Error> {
    let (images, notes) = rescue::list(disks, records).map_err(refused)?;
    let table = Table::of(&images)
        .with("IMAGE", |image| &image.name)
        .with(">NUMBER", |image| image.id)
        .with("POOL", |image| &image.pool)
        .with(">SIZE", |image| or_dash(disk_size(image.size_bytes)))
        .with("STATE", |image| match image.lost_bytes {
            0 => "whole".into(),
            lost => format!("lacks {}", ByteSize(lost)),
        });
    let text = [vec![table.text()], noted(&notes)].concat().join("\n");
    Ok(global.either(&serde_json::json!({ "images": images, "notes": notes }), &text)?)
}

fn noted(notes: &[String]) -> Vec<String> {
    notes.iter().map(|note| format!("note: {note}")).collect()
}
