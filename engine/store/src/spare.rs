//! The *spare*: a third copy of a slice's superblock, more than 1 MiB from the two that share the slice's first flash page.
//!
//! Earlier releases have given out every other block, so no fixed one is free on all disks. The spare takes the first free one of some
//! fixed *places*, and the superblock names it. Only if both other copies are lost are the places searched.
//!
//! The other places may hold clients' data, which may look like a spare but cannot have the slice's log key. So where two keys are found,
//! neither is believed.
//!
//! This has no I/O: the store and the offline check both feed it blocks.

use std::iter::{Peekable, StepBy, Take};
use std::ops::Range;

use wire::SliceId;

use crate::layout::TWIN_GAP_BLOCKS;
use crate::superblock::SliceSuper;

/// The place that a new slice takes: the last block of its second MiB.
pub(crate) const FIRST_PLACE: u64 = 2 * TWIN_GAP_BLOCKS - 1;
/// A slice that is 95 % full at random has none of them free with a chance of two in a million. It tries again at each checkpoint.
const PLACES: usize = 256;
/// With this many unreadable places, the device is what has failed.
const UNREADABLE_MAX: u32 = 32;

type Places = Take<StepBy<Range<u64>>>;

/// The places in a slice that has this many blocks on its first device.
pub(crate) fn places(blocks: u64) -> Places {
    let stride = blocks.saturating_sub(FIRST_PLACE) as usize / PLACES;
    (FIRST_PLACE..blocks).step_by(stride.max(1)).take(PLACES)
}

pub(crate) struct SpareSearch {
    slice: SliceId,
    places: Peekable<Places>,
    newest: Option<SliceSuper>,
    is_ambiguous: bool,
    unreadable: u32,
}

impl SpareSearch {
    /// `blocks` is as for `places`.
    pub(crate) fn new(slice: SliceId, blocks: u64) -> Self {
        Self { slice, places: places(blocks).peekable(), newest: None, is_ambiguous: false, unreadable: 0 }
    }

    /// The block that `take` expects; `None` when the search is over.
    pub(crate) fn wanted(&mut self) -> Option<u64> {
        self.places.peek().copied().filter(|_| self.unreadable < UNREADABLE_MAX)
    }

    /// Takes the wanted block, which is empty if it cannot be read.
    pub(crate) fn take(&mut self, bytes: &[u8]) {
        let place = self.places.next();
        self.unreadable += u32::from(bytes.is_empty());

        let Ok(found) = SliceSuper::decode_spare(bytes) else { return };
        if found.slice != self.slice || found.spare() != place {
            return;
        }

        // An earlier release forgets the spare, and may leave it behind.
        let newest = self.newest.get_or_insert(found);
        self.is_ambiguous |= found.log_key != newest.log_key;
        if found.number > newest.number {
            *newest = found;
        }
    }

    pub(crate) fn result(&self) -> Option<SliceSuper> {
        self.newest.filter(|_| !self.is_ambiguous && self.unreadable < UNREADABLE_MAX)
    }
}
