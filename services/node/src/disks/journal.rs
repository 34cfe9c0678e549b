//! Reading a disk's journal of the metadata.

use super::pairs::{self, Search};
use super::{Device, open_as, peek, size_of};
use crate::Error;
use engine_control::restored::Journal;
use engine_store::{Joined, ReadAt};
use std::fs::OpenOptions;
use std::path::Path;

/// What can be read of a disk's journal.
#[derive(Default)]
pub struct FoundJournal {
    /// Up to its last state before any damage.
    pub journal: Option<Journal>,
    /// The disk has had a later state than that.
    pub is_damaged: bool,
}

impl FoundJournal {
    /// Reads it from a disk, with its SSD if it has one.
    pub fn on(device: &dyn ReadAt, disk_bytes: u64) -> Self {
        let stored = engine_store::check::journal(device, disk_bytes).unwrap_or_default();
        let journal = Journal::decode(&stored.bytes);
        Self { is_damaged: journal.as_ref().map_or(0, Journal::bytes) != stored.len, journal }
    }

    /// Reads it from a disk, whoever uses that. Without its SSD, a disk has none.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let open = |path: &Path| open_as(path, OpenOptions::new().read(true)).map(Device);
        let superblock = peek(path)?;
        let device =
            match superblock.fast.as_ref().map(|fast| pairs::find(path, fast, &[], Search::Everywhere)) {
                None => Joined::alone(open(path)?),
                Some(Ok(ssd)) => Joined::new(open(path)?, open(&ssd)?, superblock),
                Some(Err(_)) => return Ok(Self::default()),
            };
        Ok(Self::on(&device, size_of(path).unwrap_or_default()))
    }
}
