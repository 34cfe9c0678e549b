//! A member's answer to a primary before 0.13.0, which cannot ask for objects in the order of their keys.

use crate::config::SCAN_SLOTS_PER_STEP;
use crate::core::DataCore;
use engine_store::ListCursor;
use placement::pg_of;
use wire::{Header, ObjectId};

impl DataCore {
    /// Lists a page of the slice's slots, and returns the next cursor.
    pub(super) fn list_slots(&mut self, at: usize, request: &Header) -> Option<u32> {
        let mut found = std::mem::take(&mut self.shared.list_scratch);
        found.clear();

        let update = self.pg_by_id(request.pg).and_then(|pg| pg.update.as_ref());
        let next = update.zip(self.shared.store_ref(at)).and_then(|(update, store)| {
            let is_in_pg = |object: &ObjectId| pg_of(*object, update.pool.pg_count) == request.pg;
            store.list(ListCursor(request.cursor()), SCAN_SLOTS_PER_STEP as u32, is_in_pg, &mut found)
        });

        self.shared.list_scratch = found;
        next.map(|ListCursor(cursor)| cursor)
    }
}
