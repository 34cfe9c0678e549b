//! The disks of a rescue, and the newest metadata that any of them has.

use crate::Error;
use crate::disks::{Device, offline, pairs};
use crate::metadata_backup::{Backup, FoundJournal, read_catalogue, unpack, unpack_newest};
use engine_control::restored::newest_of;
use engine_rescue::{Disk, Records};
use engine_store::Joined;
use engine_store::check::spare_catalog;
use placement::layers::{self, Layers, Snapshot};
use placement::losses::KnownLosses;
use placement::{Image, Pool, key};
use std::path::PathBuf;

struct LockedDisk {
    name: String,
    device: Joined<Device>,
    bytes: u64,
}

/// No node can open the disks until this is dropped.
pub struct LockedDisks {
    disks: Vec<LockedDisk>,
    pub records: Records,
    /// `None` without a catalogue.
    pub losses: Option<KnownLosses>,
}

impl LockedDisks {
    pub fn open(paths: &[PathBuf]) -> Result<Self, Error> {
        let (ssds, others): (Vec<_>, Vec<_>) = paths.iter().cloned().partition(|path| {
            matches!(pairs::table(path), Ok(Some(_))) || pairs::ssd_without_table(path).is_some()
        });

        let mut disks = Vec::new();
        for path in others {
            let (device, bytes) = offline::open_to_read(&path, &ssds)?;
            disks.push(LockedDisk { name: path.display().to_string(), device, bytes });
        }

        let journals = disks.iter().filter_map(|disk| FoundJournal::on(&disk.device, disk.bytes).journal);
        let backups = paths.iter().filter_map(|path| read_catalogue(path).ok().flatten());
        let spares =
            disks.iter().filter_map(|disk| unpack(&spare_catalog(&disk.device, disk.bytes)?.contents));
        let newest = newest_of(unpack_newest(journals).into_iter().chain(backups).chain(spares));
        let losses = newest.as_ref().map(|backup| KnownLosses::read(|key| backup.keys.get(key)));
        Ok(Self { disks, losses, records: newest.map(records_of).unwrap_or_default() })
    }

    pub fn all(&self) -> Vec<Disk<'_>> {
        self.disks
            .iter()
            .map(|LockedDisk { name, device, bytes }| Disk { name, device, bytes: *bytes })
            .collect()
    }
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

pub fn refused(error: engine_rescue::Error) -> Error {
    Error::refused("rescue", error.to_string())
}
