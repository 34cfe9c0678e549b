//! `drystone disk rescue`: opens the files for the crate `rescue`, and prints what it finds.

use super::Global;
use crate::output::{self, Table};
use admin::units::{ByteSize, disk_size};
use clap::Args;
use control::restored::newest_of;
use node::Error;
use node::backup::{Backup, read_disk};
use node::disks::pairs::{self, Search};
use node::disks::problem;
use placement::layers::{self, Layers, Snapshot};
use placement::{Image, Pool, key};
use reactor::backend::DiskOpenError;
use rescue::{Disk, Outcome, Records};
use rustix::fs::OFlags;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use store::Joined;

/// A disk that is locked for two seconds is in use.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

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

/// A disk that is open for reading only, and that no node can open meanwhile.
struct Locked(File);

impl store::ReadAt for Locked {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

/// The kernel holds the lock of a node that was killed for a moment longer.
#[allow(clippy::disallowed_methods, reason = "nothing tells when a lock is given up")]
fn lock(file: &File) -> std::io::Result<()> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            done => return done.map_err(std::io::Error::from),
        }
    }
    Err(ErrorKind::WouldBlock.into())
}

impl Locked {
    fn open(path: &Path) -> Result<(Self, u64), Error> {
        let failed = |error: std::io::Error| match error.kind() {
            ErrorKind::NotFound => DiskOpenError::Missing(path.into()).into(),
            ErrorKind::WouldBlock | ErrorKind::ResourceBusy => DiskOpenError::InUse(path.into()).into(),
            _ => problem(path, error),
        };
        let kind = std::fs::metadata(path).map_err(failed)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(DiskOpenError::WrongKind(path.into()).into());
        }
        let flags = if kind.is_block_device() { OFlags::EXCL } else { OFlags::empty() };
        let mut file =
            OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(path).map_err(failed)?;
        lock(&file).map_err(failed)?;
        let bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
        Ok((Self(file), bytes))
    }
}

/// A disk's name, contents and size. Its SSD needs no lock: only who has the disk uses its share. Without it the disk counts as
/// damaged.
fn open(path: &Path, ssds: &[PathBuf]) -> Result<(String, Joined<Locked>, u64), Error> {
    let (disk, bytes) = Locked::open(path)?;
    let pair = node::disks::peek(path).ok().and_then(|superblock| {
        let ssd = pairs::find(path, superblock.fast.as_ref()?, ssds, Search::Everywhere).ok()?;
        Some((OpenOptions::new().read(true).open(ssd).ok()?, superblock))
    });
    let device = match pair {
        Some((ssd, superblock)) => Joined::new(disk, Locked(ssd), superblock),
        None => Joined::alone(disk),
    };
    Ok((path.display().to_string(), device, bytes))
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
    let locked = paths.iter().map(|path| open(path, &ssds)).collect::<Result<Vec<_>, _>>()?;
    let disks: Vec<Disk<'_>> =
        locked.iter().map(|(name, device, bytes)| Disk { name, device, bytes: *bytes }).collect();
    let backups = args.disks.iter().filter_map(|path| read_disk(path).ok().flatten());
    let records = newest_of(backups).map(records_of).unwrap_or_default();
    let Some((image, to)) = args.image.as_ref().zip(args.to.as_ref()) else {
        return list(global, &disks, &records);
    };
    let outcome = export(&disks, &records, image, to)?;
    if global.json {
        output::json(&outcome)?;
    } else {
        print_notes(&outcome.notes)?;
        for range in &outcome.lost {
            output::line(&format!("lost: bytes {} to {}", range.start, range.end - 1))?;
        }
        let (size, to) = (ByteSize(outcome.size_bytes), to.display());
        output::line(&match outcome.lost_bytes {
            0 => format!("{image}: all {size} are in {to}"),
            lost => format!(
                "{image}: {} of {size} could not be brought back, and are zeroes in {to}",
                ByteSize(lost)
            ),
        })?;
    }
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
    if global.json {
        return Ok(output::json(&serde_json::json!({ "images": images, "notes": notes }))?);
    }
    let table = Table::of(&images)
        .with("IMAGE", |image| &image.name)
        .with(">NUMBER", |image| image.id)
        .with("POOL", |image| &image.pool)
        .with(">SIZE", |image| output::or_dash(disk_size(image.size_bytes)))
        .with("STATE", |image| match image.lost_bytes {
            0 => "whole".into(),
            lost => format!("lacks {}", ByteSize(lost)),
        });
    output::line(&table.text())?;
    print_notes(&notes)
}

fn print_notes(notes: &[String]) -> Result<(), Error> {
    Ok(notes.iter().try_for_each(|note| output::line(&format!("note: {note}")))?)
}
