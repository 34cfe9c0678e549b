//! Reads and writes the copies of the metadata on a node's disks.

use super::{Backup, FoundJournal, unpack_newest};
use crate::Error;
use crate::disks::{open_as, peek, problem};
use engine_control::ControlStatus;
use engine_control::restored::{CatalogueSlots, newest_of};
use rustix::fs::OFlags;
use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use wire::DiskUuid;

fn slots(path: &Path, disk: DiskUuid) -> Result<CatalogueSlots, Error> {
    let file = open_as(path, OpenOptions::new().read(true))?;
    Ok(CatalogueSlots(crate::disks::twins::catalogs(&file, disk)))
}

/// The newest state on a disk, whoever uses it.
pub fn read(path: &Path) -> Result<Option<Backup>, Error> {
    let of_journal = unpack_newest(FoundJournal::read(path)?.journal);
    Ok(newest_of(of_journal.into_iter().chain(read_catalogue(path)?)))
}

/// The same without its journal.
pub fn read_catalogue(path: &Path) -> Result<Option<Backup>, Error> {
    Ok(slots(path, peek(path)?.disk)?.newest())
}

/// Hands a disk's newest backup to the control core, which needs it if the metadata was restored.
pub fn offer(path: &Path, status: &ControlStatus) {
    let offered = read_catalogue(path).and_then(|catalogue| {
        catalogue.into_iter().for_each(|backup| status.offer_catalogue(backup));
        FoundJournal::read(path)?.journal.into_iter().for_each(|journal| status.offer_journal(journal));
        Ok(())
    });
    if let Err(error) = offered {
        tracing::warn!(%error, "a disk's copy of the metadata cannot be read");
    }
}

/// Puts a packed backup on a disk, in place of the older of the two there. The disk must still be the one that is meant: the
/// path may lead to another by now. This runs in a process of its own, which must not outlive its node.
pub fn write(path: &Path, disk: DiskUuid, packed: &[u8]) -> Result<(), Error> {
    crate::parent::die_with_parent()?;
    if peek(path)?.disk != disk {
        return Ok(());
    }

    let Some((offset, bytes)) = slots(path, disk)?.next_write(disk, packed) else { return Ok(()) };

    // Durable by itself: flushing everything would wait for what others write.
    let durable = OFlags::DSYNC.bits() as i32;
    let file = open_as(path, OpenOptions::new().write(true).custom_flags(durable))?;
    file.write_all_at(&bytes, offset).map_err(|error| problem(path, error))
}
