//! Images are read straight from disks, without a cluster. The crate `rescue` does that; this gives it the disks and the records.

use crate::Error;
use crate::backup::{Backup, read_disk};
use crate::disks::{offline, pairs};
use engine_control::restored::newest_of;
use engine_rescue::{Disk, Entry, Outcome, Records};
use placement::layers::{self, Layers, Snapshot};
use placement::{Image, Pool, key};
use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The images on these disks, and notes on the disks. The SSDs in front of them are among the paths.
pub fn list(paths: &[PathBuf]) -> Result<(Vec<Entry>, Vec<String>), Error> {
    with_disks(paths, |disks, records| engine_rescue::list(disks, records).map_err(refused))
}

/// Writes an image or a snapshot to a new file, which is removed if that fails. What is lost of it is no failure.
pub fn export(paths: &[PathBuf], image: &str, to: &Path) -> Result<Outcome, Error> {
    let failed = |source| Error::io(format!("write {}", to.display()), source);
    with_disks(paths, |disks, records| {
        // Never over anything: it may be one of the disks.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to).map_err(failed)?;
        let finish = |size_bytes| file.set_len(size_bytes).and_then(|()| file.sync_all()).map_err(failed);
        let write = |offset, bytes: &[u8]| file.write_all_at(bytes, offset);
        let outcome = match engine_rescue::export(disks, records, image, write) {
            Ok(outcome) => finish(outcome.size_bytes).map(|()| outcome),
            Err(engine_rescue::Error::Write(source)) => Err(failed(source)),
            Err(error) => Err(refused(error)),
        };
        outcome.inspect_err(|_| drop(std::fs::remove_file(to)))
    })
}

/// Does work on the disks while they are locked, with the newest metadata that any of them has.
fn with_disks<T>(
    paths: &[PathBuf],
    work: impl FnOnce(&[Disk<'_>], &Records) -> Result<T, Error>,
) -> Result<T, Error> {
    let (ssds, others): (Vec<_>, Vec<_>) =
        paths.iter().cloned().partition(|path| matches!(pairs::table(path), Ok(Some(_))));
    let open = |path: &PathBuf| Ok((path.display().to_string(), offline::open_to_read(path, &ssds)?));
    let locked = others.iter().map(open).collect::<Result<Vec<_>, Error>>()?;
    let disks: Vec<Disk<'_>> =
        locked.iter().map(|(name, (device, bytes))| Disk { name, device, bytes: *bytes }).collect();
    let backups = paths.iter().filter_map(|path| read_disk(path).ok().flatten());
    work(&disks, &newest_of(backups).map(records_of).unwrap_or_default())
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

fn refused(error: engine_rescue::Error) -> Error {
    Error::refused("rescue", error.to_string())
}
