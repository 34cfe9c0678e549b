//! Where scans continue. A request has 32 bits for its cursor, which is too few for an object's id, so the cursor is a number that stands
//! for one. A cursor stays valid while its page may be asked for again: until the next one has been used.
//!
//! *Limit:* a scan fails if it pauses while `CURSORS_MAX` others begin on the same core and do not end.
//!
//! # Invariants
//!
//! - A cursor holds only for the PG, epoch and image that it was issued for. Any other is refused, never interpreted.

use std::collections::{BTreeMap, VecDeque};
use wire::{Epoch, Header, ImageId, ObjectId, PgId};

/// Cursors of one core: about 2 MiB. A scan of a PG has two, and an abandoned one leaves them until newer ones evict them.
const CURSORS_MAX: usize = 16_384;
/// Cursors of last pages that are kept in case the reply was lost.
const ENDED_MAX: usize = 2_048;
/// The cursor of a first page.
pub(crate) const FIRST_PAGE: u32 = 0;

/// What a cursor stands for.
#[derive(Clone, Copy)]
pub(crate) struct ScanPosition {
    pg: PgId,
    pub(crate) epoch: Epoch,
    image: ImageId,
    pub(crate) next: ObjectId,
    /// The cursor of the page before.
    previous: u32,
}

#[derive(Default)]
pub(crate) struct ScanCursors {
    positions: BTreeMap<u32, ScanPosition>,
    /// The cursors of last pages, the oldest first.
    ended: VecDeque<u32>,
    last_issued: u32,
}

impl ScanCursors {
    /// Each process begins elsewhere, so that it does not know the cursors of the one before.
    pub(crate) fn starting_at(last_issued: u32) -> Self {
        Self { last_issued, ..Self::default() }
    }

    /// The position of a request's cursor, unless that is unknown or of another PG or image.
    pub(crate) fn resume(&mut self, request: &Header) -> Option<ScanPosition> {
        let position = *self.positions.get(&request.cursor())?;
        if position.pg != request.pg || position.image != request.object.image {
            return None;
        }

        self.positions.remove(&position.previous);
        Some(position)
    }

    /// The cursor of the page after the requested one.
    pub(crate) fn issue(&mut self, request: &Header, next: ObjectId) -> u32 {
        let cursor = self.last_issued.checked_add(1).unwrap_or(FIRST_PAGE + 1);
        self.last_issued = cursor;

        // Numbers wrap around, so the oldest is the next one above the newest.
        if self.positions.len() >= CURSORS_MAX
            && let Some((&oldest, _)) = self.positions.range(cursor..).chain(&self.positions).next()
        {
            self.positions.remove(&oldest);
        }

        let Header { pg, epoch, object, .. } = *request;
        self.positions.insert(
            cursor,
            ScanPosition { pg, epoch, image: object.image, next, previous: request.cursor() },
        );
        cursor
    }

    /// The requested page was the last one.
    pub(crate) fn end(&mut self, request: &Header) {
        if request.cursor() == FIRST_PAGE {
            return;
        }

        self.ended.push_back(request.cursor());
        if self.ended.len() > ENDED_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.positions.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::FrameKind;

    fn request(cursor: u32) -> Header {
        Header::new(FrameKind::List, 0).with_cursor(cursor)
    }

    #[test]
    fn a_paused_scan_outlasts_any_number_of_scans_that_end() {
        let mut cursors = ScanCursors::starting_at(u32::MAX - 100);
        let paused = cursors.issue(&request(FIRST_PAGE), ObjectId { index: 7, ..ObjectId::default() });
        for _ in 0..CURSORS_MAX {
            let mut cursor = FIRST_PAGE;
            for _ in 0..3 {
                cursor = cursors.issue(&request(cursor), ObjectId::default());
                assert!(cursors.resume(&request(cursor)).is_some());
            }
            cursors.end(&request(cursor));
            assert!(cursors.resume(&request(cursor)).is_some(), "the last reply may have been lost");
        }
        assert_eq!(cursors.resume(&request(paused)).map(|position| position.next.index), Some(7));
    }

    #[test]
    fn abandoned_cursors_are_evicted_oldest_first() {
        let mut cursors = ScanCursors::starting_at(u32::MAX - 100);
        let issued = Vec::from_iter(
            (0..CURSORS_MAX + 200).map(|_| cursors.issue(&request(FIRST_PAGE), ObjectId::default())),
        );
        for (age, cursor) in issued.into_iter().enumerate() {
            assert_eq!(cursors.resume(&request(cursor)).is_some(), age >= 200);
        }
    }
}
