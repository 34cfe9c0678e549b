//! Members of releases before 0.13.0 list their objects in no order, so they cannot be compared behind a cursor.
//!
//! The PG waits for them. Their pages show all that they hold. Then the primary's own pages are looked up, which shows what they
//! lack altogether.

use super::peering::{ComparisonReply, is_in, presence_of};
use super::state::backfill::first_key;
use super::state::members::{Comparison, PagePosition};
use super::{PgContext, Primary};
use crate::config::LOOKUP_OBJECTS;
use reactor::invariant::OrBug;
use wire::{ListEntry, ObjectId};

impl Primary {
    pub(super) fn compare_unordered_page(
        &mut self,
        cx: &mut PgContext,
        reply: &ComparisonReply,
        page: PagePosition,
    ) {
        let index = reply.index;
        let Some(entries) = ListEntry::decode_all(reply.payload) else { return self.reset_link(cx, index) };
        for entry in entries {
            self.compare_object(cx, index, entry.object, presence_of(&entry));
        }

        if let Some(cursor) = reply.header.next_cursor() {
            self.members[index].comparison = Comparison::Listing(PagePosition { cursor, ..page });
            self.send_comparison_request(cx, index);
        } else {
            self.look_up_own_page(cx, index, 0, Some(first_key(self.id.pool)));
        }
    }

    /// Asks a member for the local objects from a key on, or ends its comparison if there are none.
    pub(super) fn look_up_own_page(
        &mut self,
        cx: &mut PgContext,
        index: usize,
        number: u32,
        from: Option<ObjectId>,
    ) {
        let Some(from) = from else { return self.finish_listing(cx, index) };
        if self.local_group(cx).is_none() {
            return self.reset_link(cx, index);
        }

        let after_page = self.list_local_page(cx, from);
        let page = &cx.shared.list_scratch;
        let Some(first) = page.first() else { return self.look_up_own_page(cx, index, number, after_page) };
        let next = page.get(LOOKUP_OBJECTS).map(|entry| entry.object).or(after_page);

        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let asked = page.iter().take(LOOKUP_OBJECTS).map(|entry| entry.object);
        // A lookup cannot be empty, and its reply is what brings the next step.
        member.lookups =
            asked.filter(|object| *object == first.object || is_in(*object, member.listed_buckets)).collect();
        member.comparison = Comparison::OwnLookup { number, next };
        self.send_comparison_request(cx, index);
    }
}
