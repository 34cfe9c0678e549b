//! The pages of the database that are lost. They are remembered, so that asking for one again does not stop the leader for a read.

use super::{DATABASE_TAG, Disk, address_of, is_blank};
use crate::{Completion, Fault, Io};
use placement::losses::{LEDGER_AT, LEDGER_BYTES, Ledger};
use std::collections::BTreeSet;
use wire::BLOCK_BYTES;

/// The most pages that are remembered, and the most chunks.
const REMEMBERED_MAX: usize = 1 << 16;
/// The most lost pages that are read again at once.
const RETRIES_MAX: usize = 16;
/// The tag of such a read is this plus the page's number, which has 32 bits.
const RETRY_TAG: u64 = DATABASE_TAG | 1 << 32;

#[derive(Default)]
pub(crate) struct KnownDamage {
    pages: BTreeSet<u64>,
    /// The chunks that cannot be read as a whole.
    chunks: BTreeSet<u64>,
    /// The lost pages that were asked for again since the last retry.
    wanted: BTreeSet<u64>,
    /// SQLite has found a page that was readable, but malformed.
    pub has_malformed_page: bool,
}

fn remember(numbers: &mut BTreeSet<u64>, number: u64) {
    if numbers.len() >= REMEMBERED_MAX {
        numbers.pop_first();
    }
    numbers.insert(number);
}

impl KnownDamage {
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty() && !self.has_malformed_page
    }

    pub(super) fn add_page(&mut self, page: u64) {
        remember(&mut self.pages, page);
    }

    pub(super) fn remove_page(&mut self, page: u64) {
        self.pages.remove(&page);
    }

    pub(super) fn add_chunk(&mut self, chunk: u64) {
        remember(&mut self.chunks, chunk);
    }

    pub(super) fn has_chunk(&self, chunk: u64) -> bool {
        self.chunks.contains(&chunk)
    }

    /// Fails if a page is known to be lost.
    pub(super) fn check(&mut self, page: u64) -> Result<(), Fault> {
        if !self.pages.contains(&page) {
            return Ok(());
        }

        if self.wanted.len() < RETRIES_MAX {
            self.wanted.insert(page);
        }
        Err(Fault::Damaged)
    }

    /// Consumes the completion of a retry, and returns any other.
    pub(super) fn absorb(&mut self, completion: Completion) -> Option<Completion> {
        let Some(page) = completion.tag.checked_sub(RETRY_TAG) else { return Some(completion) };
        if completion.result.is_ok_and(|bytes| !is_blank(&bytes)) {
            self.remove_page(page);
        }
        None
    }
}

impl Disk {
    /// Reads lost pages again without waiting, since a good copy may have come back with its disk.
    pub(crate) fn retry_lost_pages(&mut self) {
        for page in std::mem::take(&mut self.damage.wanted) {
            self.device.submit(Io::Read { address: address_of(page), len: BLOCK_BYTES }, RETRY_TAG + page);
        }
    }

    /// Whether a page of zeroes was written so. If an outage hides the answer, only this step fails, and no damage is remembered.
    pub(super) fn is_blank_by_right(&mut self, page: u64) -> Result<bool, Fault> {
        match self.suspects(address_of(page)) {
            Err(Fault::Failed) => Err(Fault::Damaged),
            is_suspect => Ok(is_suspect? == Some(false)),
        }
    }

    /// Whether a blank block may stand for one that was given up: see [`Device::suspects`](crate::Device::suspects).
    pub(crate) fn suspects(&mut self, address: u64) -> Result<Option<bool>, Fault> {
        let ledger = match self.submit_and_wait(vec![Io::Read { address: LEDGER_AT, len: LEDGER_BYTES }]) {
            Err(Fault::Damaged) => return Ok(Some(true)),
            result => result?,
        };
        self.device.suspects(Ledger::decode(&ledger), &(address..address + BLOCK_BYTES as u64))
    }
}
