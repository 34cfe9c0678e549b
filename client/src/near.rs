//! Reads go to the copy on the client's own host, which answers if it can be sure (`engine::sealed`).
//!
//! A part asks a copy once, and then the primary. After a refusal the image's reads in that PG go to the primary for a while.

use crate::order::FIBONACCI_FACTOR;
use crate::part::Part;
use reactor::Mono;
use wire::{Header, SessionId, SliceId};

/// How long a copy is left alone that could not answer, in milliseconds: it hears from its primary once in that time.
pub(crate) const PAUSE_MS: u64 = 1_000;
/// Pauses that are kept. Images and PGs that fall on the same one pause together.
const PAUSES: usize = 1024;
/// Changes that the client may begin while a read is on its way. With more the copy refuses it.
const ORIGINS_AHEAD: u64 = 1 << 20;

/// Until when copies are not asked, by image and PG.
pub(crate) struct CopyPauses {
    until: Box<[Mono; PAUSES]>,
}

impl CopyPauses {
    pub(crate) fn new() -> Self {
        Self { until: Box::new([Mono(0); PAUSES]) }
    }

    fn slot_of(part: &Part) -> usize {
        let image = part.object.image.0.wrapping_mul(FIBONACCI_FACTOR) >> u32::BITS;
        (image as usize + part.pg.index as usize) % PAUSES
    }

    /// Uses up a part's one try at a copy. Returns whether that may be made now.
    #[inline]
    pub(crate) fn take_try(&self, now: Mono, part: &mut Part) -> bool {
        std::mem::take(&mut part.may_ask_copy) && now >= self.until[Self::slot_of(part)]
    }

    /// A copy could not answer this part.
    pub(crate) fn pause(&mut self, part: &Part, until: Mono) {
        self.until[Self::slot_of(part)] = until;
    }
}

/// The origins of the changes that a client's reads vouch for. Those since the last one that failed have ended, or do not overlap.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnChanges {
    /// The highest origin of a change that ended with an error, and may still be in flight.
    last_failed: u64,
    last_origin: u64,
}

impl OwnChanges {
    /// The changes of all clients, for a planted bug.
    pub(crate) const ALL: Self = Self { last_failed: 0, last_origin: u64::MAX };

    /// Origins count up from the session. That is drawn at random, so those of two clients lie far apart.
    pub(crate) fn new(session: SessionId) -> Self {
        Self { last_failed: session.0, last_origin: session.0 }
    }

    /// The origin of a new part. It is never 0, which is the origin of no change.
    #[inline]
    pub(crate) fn next_origin(&mut self) -> u64 {
        self.last_origin = self.last_origin.wrapping_add(1).max(1);
        self.last_origin
    }

    pub(crate) fn note_failed(&mut self, origin: u64) {
        self.last_failed = self.last_failed.max(origin);
    }

    /// Addresses a read to a copy, and vouches for these changes.
    pub(crate) fn read_from_copy(self, read: Header, slice: SliceId) -> Header {
        let last = self.last_origin.saturating_add(ORIGINS_AHEAD);
        Header { slice, ..read.with_own_changes(self.last_failed, last) }
    }
}
