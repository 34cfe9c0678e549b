//! Spare copies of the vital pages, which most requests need. They are renewed after each checkpoint, so commits pay nothing.
//!
//! A manifest names the page and the checksum of each slot, and the salt of one log. While that log lasts, the database changes only
//! in pages that are read from the log. So the copies stay right whichever release leads, and count for nothing under another log.
//!
//! # Invariants
//!
//! - A copy goes only to a free slot, and enters the manifest only when it is durable.
//! - At most `SLOTS_MAX` pages are vital, so each finds a slot.

use super::log::{HEADER_SALT, field, writes_of};
use super::{Disk, OpenMode, SPARES_AT, address_of, is_blank, writes_of_blocks};
use crate::page::{BtreePage, FIRST_TRUNK_OFFSET, word_at};
use crate::{Fault, Io};
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{BLOCK_BYTES, OBJECT_BYTES, block_crc};

/// The most pages that have a copy. Those nearest to the roots come first.
const SLOTS_MAX: u16 = 8192;
/// The manifest has the object before the slots.
const SLOTS_AT: u64 = SPARES_AT + OBJECT_BYTES as u64;
/// Each block of the manifest stands alone: the salt, then entries, and zeroes after the last.
const SALT_BYTES: usize = HEADER_SALT.end - HEADER_SALT.start;
const ENTRY_BYTES: usize = 12;
const ENTRIES_PER_BLOCK: usize = (BLOCK_BYTES - SALT_BYTES) / ENTRY_BYTES;
const HAS_LINKS_FLAG: u32 = 1 << 16;

/// Which pages of a table or index are vital.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VitalPages {
    Root,
    /// Those on the way to the first row.
    FirstRow,
    All,
}

/// How the walk continues from a page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Tree(VitalPages),
    Overflow,
    Trunk,
}

/// Why the copies are renewed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    Takeover,
    /// The database has just got all pages of the log.
    Checkpoint,
    /// Any copy may be gone.
    Loss,
}

#[derive(Clone, Copy)]
struct Spare {
    slot: u16,
    checksum: u32,
    /// The page names other pages, so a walk that continues from it has to read it.
    has_links: bool,
}

/// The copies by the numbers of their pages, which count from 1.
#[derive(Default)]
pub(super) struct Spares(BTreeMap<u32, Spare>);

impl Spares {
    pub(super) fn remove(&mut self, number: u32) {
        self.0.remove(&number);
    }

    /// The last block is never full, which tells a reader to stop.
    pub(super) fn manifest_writes(&self, salt: &[u8]) -> Vec<Io> {
        let mut entries = self.0.iter();
        let mut bytes = Vec::new();
        for _ in 0..=self.0.len() / ENTRIES_PER_BLOCK {
            bytes.extend(salt);
            for (number, spare) in entries.by_ref().take(ENTRIES_PER_BLOCK) {
                let place = u32::from(spare.slot) | if spare.has_links { HAS_LINKS_FLAG } else { 0 };
                bytes.extend([*number, spare.checksum, place].map(u32::to_be_bytes).as_flattened());
            }
            bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        writes_of(SPARES_AT, &bytes)
    }
}

fn decode_entry(entry: &[u8]) -> Option<(u32, Spare)> {
    let number = word_at(entry, 0).filter(|number| *number != 0)?;
    let checksum = word_at(entry, 4)?;
    let place = word_at(entry, 8)?;
    Some((number, Spare { slot: place as u16, checksum, has_links: place & HAS_LINKS_FLAG != 0 }))
}

fn address_of_slot(slot: u16) -> u64 {
    SLOTS_AT + u64::from(slot) * BLOCK_BYTES as u64
}

/// The vital pages that one leads to.
fn links_of(number: u32, page: &[u8], role: Role) -> Vec<(u32, Role)> {
    let mut links = Vec::new();
    match (role, BtreePage::decode(number, page)) {
        (Role::Overflow, _) => links.extend(word_at(page, 0).map(|next| (next, role))),
        (Role::Tree(VitalPages::FirstRow), Some(node)) => {
            links.extend(node.children.first().map(|child| (*child, role)));
        }
        (Role::Tree(VitalPages::All), Some(node)) => {
            links.extend(node.children.iter().map(|child| (*child, role)));
            let overflows = node.cells.iter().filter_map(|cell| cell.payload.as_ref()?.overflow);
            links.extend(overflows.map(|first| (first, Role::Overflow)));
        }
        _ => {}
    }

    if number == 1 {
        links.extend(word_at(page, FIRST_TRUNK_OFFSET).map(|trunk| (trunk, Role::Trunk)));
    }
    links.retain(|(number, _)| *number != 0);
    links
}

impl Disk {
    /// Reads the manifest, once the log's header has been restored.
    pub(crate) fn load_spares(&mut self) -> Result<(), Fault> {
        for address in (SPARES_AT..SLOTS_AT).step_by(BLOCK_BYTES) {
            let block = self.read_if_intact(address, BLOCK_BYTES)?.unwrap_or_default();
            if !block.starts_with(self.log.salt()) {
                break;
            }

            let entries = field(&block, 0, SALT_BYTES..BLOCK_BYTES).chunks(ENTRY_BYTES);
            let entries = Vec::from_iter(entries.map_while(decode_entry));
            let is_last = entries.len() < ENTRIES_PER_BLOCK;
            self.spares.0.extend(entries);
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Returns the copy of a lost page. A leader also writes it back, which ends the damage.
    pub(super) fn restore_page(&mut self, number: u32) -> Result<Option<Vec<u8>>, Fault> {
        let Some(spare) = self.spares.0.get(&number).copied() else { return Ok(None) };
        let copy = self.read_if_intact(address_of_slot(spare.slot), BLOCK_BYTES)?;
        let Some(page) = copy.filter(|page| block_crc(page) == spare.checksum) else { return Ok(None) };

        let index = u64::from(number - 1);
        if let Some(cached) = self.chunks.page(index) {
            cached.copy_from_slice(&page);
        }
        self.try_write(writes_of(address_of(index), &page))?;
        Ok(Some(page))
    }

    /// The copies of all lost pages that have one, by the addresses of those pages.
    pub(super) fn restore_pages(&mut self) -> Result<BTreeMap<u64, Vec<u8>>, Fault> {
        let mut restored = BTreeMap::new();
        for number in Vec::from_iter(self.spares.0.keys().copied()) {
            let address = address_of(u64::from(number - 1));
            if self.read_if_intact(address, BLOCK_BYTES)?.is_none_or(|page| is_blank(&page)) {
                restored.extend(self.restore_page(number)?.map(|page| (address, page)));
            }
        }
        Ok(restored)
    }

    /// Copies the vital pages that have no copy yet, between transactions. `roots` has the first page of each tree.
    pub(crate) fn renew_spares(
        &mut self,
        roots: &[(u32, VitalPages)],
        renewal: Renewal,
    ) -> Result<(), Fault> {
        if self.mode != OpenMode::Live {
            return Ok(());
        }

        let mut pending = VecDeque::from_iter(roots.iter().map(|(root, pages)| (*root, Role::Tree(*pages))));
        let mut vital = BTreeSet::new();
        let mut missing = Vec::new();
        while vital.len() < SLOTS_MAX.into()
            && let Some((number, role)) = pending.pop_front()
        {
            if number == 0 || !vital.insert(number) {
                continue;
            }

            let spare = self.spares.0.get(&number).copied().filter(|_| renewal != Renewal::Loss);
            let logged = self.log.page(number).map(<[u8]>::to_vec);
            let is_in_database = logged.is_none() || renewal == Renewal::Checkpoint;
            let page = match logged {
                None if spare.is_none_or(|spare| spare.has_links && role != Role::Tree(VitalPages::Root)) => {
                    self.read_page_if_intact(number)?
                }
                logged => logged,
            };
            let Some(page) = page else { continue };

            pending.extend(links_of(number, &page, role));
            if spare.is_none() && is_in_database {
                // A later release may count more of a tree as vital.
                let widest = if let Role::Tree(_) = role { Role::Tree(VitalPages::All) } else { role };
                let has_links = !links_of(number, &page, widest).is_empty();
                self.spares.remove(number);
                missing.push((number, page, has_links));
            }
        }

        self.spares.0.retain(|number, _| vital.contains(number));
        if missing.is_empty() { Ok(()) } else { self.add_spares(missing) }
    }

    fn add_spares(&mut self, pages: Vec<(u32, Vec<u8>, bool)>) -> Result<(), Fault> {
        let taken = BTreeSet::from_iter(self.spares.0.values().map(|spare| spare.slot));
        let free = (0..SLOTS_MAX).filter(|slot| !taken.contains(slot));
        holds(taken.len() + pages.len() <= SLOTS_MAX.into());

        let mut added = Vec::new();
        let mut blocks = Vec::new();
        for ((number, page, has_links), slot) in pages.into_iter().zip(free) {
            added.push((number, Spare { slot, checksum: block_crc(&page), has_links }));
            blocks.push((address_of_slot(slot), page));
        }

        if self.try_write(writes_of_blocks(blocks))? {
            self.spares.0.extend(added);
            self.try_write(self.spares.manifest_writes(self.log.salt()))?;
        }
        Ok(())
    }
}
