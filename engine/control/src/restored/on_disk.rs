//! Which of the copies of the metadata on a node's disks count, and which of them a new catalogue replaces.

use super::{Backup, Journal, newest_of, unpack};
use engine_store::{CATALOG_OFFSETS, Catalog};
use std::cmp::Reverse;
use std::sync::Arc;
use wire::{ClusterId, DiskUuid};

/// What lies at the two `CATALOG_OFFSETS` of a disk, where it is whole.
pub struct CatalogueSlots(pub [Option<Catalog>; 2]);

impl CatalogueSlots {
    /// The newest catalogue that unpacks.
    pub fn newest(&self) -> Option<Backup> {
        let mut found = Vec::from_iter(self.0.iter().flatten());
        found.sort_by_key(|catalog| Reverse(catalog.number));
        found.iter().find_map(|catalog| unpack(&catalog.contents))
    }

    /// The offset and the bytes of the write that stores a packed catalogue, or `None` if that is too large. It replaces the older
    /// or damaged one, so a torn write leaves the newest.
    pub fn next_write(&self, disk: DiskUuid, packed: &[u8]) -> Option<(u64, Vec<u8>)> {
        let [first, second] = self.0.each_ref().map(|slot| slot.as_ref().map_or(0, |catalog| catalog.number));
        let offset = CATALOG_OFFSETS[usize::from(first > second)];

        let catalog = Catalog { number: first.max(second) + 1, disk, contents: packed.to_vec() };
        Some((offset, catalog.encode()?))
    }
}

/// The states of the newest journal of each metadata group. The others are not unpacked, as each takes seconds.
pub fn unpack_newest(journals: impl IntoIterator<Item = Journal>) -> Vec<Backup> {
    let mut newest: Vec<Arc<Journal>> = Vec::new();
    for journal in journals {
        journal.add_to(&mut newest);
    }
    newest.iter().filter_map(|journal| journal.catalogue()).collect()
}

/// The state that a rebuild takes from the disks of one node.
///
/// A catalogue with gaps gives way to a journal even if it is newer. Its node adds what it knows when it starts, as other nodes do.
pub fn state_to_rebuild(
    cluster: ClusterId,
    journals: Vec<Journal>,
    catalogues: Vec<Backup>,
) -> Option<Backup> {
    let is_own = |state: &Backup| state.cluster == cluster;
    let of_journals = newest_of(unpack_newest(journals).into_iter().filter(is_own));

    let catalogue = newest_of(catalogues.into_iter().filter(is_own));
    let catalogue = catalogue.filter(|catalogue| of_journals.is_none() || catalogue.gaps().is_none());
    newest_of(of_journals.into_iter().chain(catalogue))
}
