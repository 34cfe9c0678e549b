//! Listing: where neither digests nor history say what a member lacks, the primary lists its own objects and
//! the member's, in the buckets that differ, and compares them one by one.

use super::peering::{ComparisonReply, is_in, presence_of};
use super::state::members::Comparison;
use super::{PgContext, PgPhase, Primary};
use crate::config::SCAN_SLOTS_PER_STEP;
use engine_store::{ListCursor, Presence};
use placement::pg_of;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{ListEntry, ObjectId};

impl Primary {
    /// Puts a page of the PG's local objects into the core's `list_scratch`. Returns the cursor of the next page.
    pub(super) fn list_local_page(&self, cx: &mut PgContext, cursor: u32) -> Option<u32> {
        let pg_count = cx.update.pool.pg_count;
        let is_in_pg = |object: &ObjectId| object.pool == self.id.pool && pg_of(*object, pg_count) == self.id;

        let mut page = std::mem::take(&mut cx.shared.list_scratch);
        page.clear();
        let next = cx.store_ref().and_then(|store| {
            store.list(ListCursor(cursor), SCAN_SLOTS_PER_STEP as u32, is_in_pg, &mut page)
        });
        cx.shared.list_scratch = page;

        next.map(|ListCursor(cursor)| cursor)
    }

    pub(super) fn start_scan(&mut self, cx: &mut PgContext) {
        let objects = self.local_group(cx).map_or(0, |group| group.objects + group.tombstones.len() as u64);
        self.peering.start_scanning(objects);
        self.schedule_scan(cx);
        cx.outcome.scans = true;
    }

    fn schedule_scan(&self, cx: &mut PgContext) {
        cx.shared.rounds.scans.push_back(self.key);
    }

    pub(super) fn on_scan_turn(&mut self, cx: &mut PgContext) {
        match self.peering.phase() {
            PgPhase::Scanning { cursor } => self.scan_page(cx, cursor),
            PgPhase::Sorting => self.sort_part(cx),
            PgPhase::Comparing => self.sweep_next_member(cx),
            // The turn was scheduled for a comparison that has ended since.
            PgPhase::Settling | PgPhase::Activating | PgPhase::Active => {}
        }
    }

    fn scan_page(&mut self, cx: &mut PgContext, cursor: u32) {
        let buckets = self.members.iter().fold(0, |buckets, member| buckets | member.listed_buckets);
        let next = self.list_local_page(cx, cursor);

        let page = cx.shared.list_scratch.iter().map(|entry| entry.object);
        self.peering.add_scanned(page.filter(|object| is_in(*object, buckets)), next);
        self.schedule_scan(cx);
    }

    /// Sorts a part of the local list. After the last one, the members are asked for their lists.
    fn sort_part(&mut self, cx: &mut PgContext) {
        self.peering.sort_next();
        if self.peering.phase() == PgPhase::Sorting {
            return self.schedule_scan(cx);
        }

        for index in self.members.select(|member| member.comparison == Comparison::NeedsListing).iter() {
            self.members[index].comparison = Comparison::Listing { cursor: 0 };
            self.send_comparison_request(cx, index);
        }
    }

    pub(super) fn on_list_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        // A larger cursor answers no request.
        let Ok(cursor) = u32::try_from(frame.header.answered_cursor()) else { return };
        let Some(ComparisonReply { index, payload }) =
            self.accept_comparison_reply(cx, frame, Comparison::Listing { cursor })
        else {
            return;
        };
        let Some(entries) = ListEntry::decode_all(payload) else { return self.reset_link(cx, index) };

        for entry in entries {
            self.compare_object(cx, index, entry.object, presence_of(&entry));
            self.peering.own_list_mut().mark_seen(entry.object, index);
        }

        if let Some(cursor) = frame.header.next_cursor() {
            self.members[index].comparison = Comparison::Listing { cursor };
            self.send_comparison_request(cx, index);
        } else {
            self.members[index].comparison = Comparison::Sweeping { part: 0 };
            self.schedule_scan(cx);
            cx.outcome.scans = true;
        }
    }

    fn sweep_next_member(&mut self, cx: &mut PgContext) {
        for index in 0..self.members.len() {
            if let Comparison::Sweeping { part } = self.members[index].comparison {
                return self.sweep_part(cx, index, part);
            }
        }
    }

    /// Finds the objects in one part of the local list that a member does not have at all.
    fn sweep_part(&mut self, cx: &mut PgContext, index: usize, part: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let buckets = member.listed_buckets;

        if let Some(unseen) = self.peering.own_list_mut().unseen(part, index) {
            member.comparison = Comparison::Sweeping { part: part + 1 };
            for object in unseen.into_iter().filter(|object| is_in(*object, buckets)) {
                self.compare_object(cx, index, object, Presence::Absent);
            }
        } else {
            if member.unexplained_buckets() != 0 {
                tracing::error!(slice = %member.slice, "digests differ by more than the lists");
                cx.shared.metrics.digest_mismatches.add(1);
            }
            self.finish_comparison(cx, index);
        }

        if self.peering.phase() == PgPhase::Comparing {
            self.schedule_scan(cx);
        }
    }
}
