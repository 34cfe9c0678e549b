//! Listing: where neither digests nor history say what a member lacks, the primary lists its own objects and
//! the member's, in the buckets that differ, and compares them one by one.

use super::peering::{is_in, presence_of};
use super::{Context, Link, Listing, Phase, Primary};
use crate::config::SCAN_SLOTS_PER_STEP;
use crate::peer::request;
use engine_store::{ListCursor, Presence};
use placement::pg_of;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{FrameKind, ListEntry};

impl Primary {
    /// Appends a page of the primary's own objects; where the next one begins.
    pub(super) fn own_page(
        &self,
        cx: &Context,
        cursor: u32,
        found: &mut Vec<engine_store::ListEntry>,
    ) -> Option<ListCursor> {
        let pg_count = cx.update.pool.pg_count;
        let filter =
            |object: &wire::ObjectId| object.pool == self.id.pool && pg_of(*object, pg_count) == self.id;
        cx.store_ref()?.list(ListCursor(cursor), SCAN_SLOTS_PER_STEP as u32, filter, found)
    }

    /// Lists a part of the own objects.
    fn scan_step(&mut self, cx: &mut Context, cursor: u32) {
        let mut found = std::mem::take(&mut cx.shared.list_scratch);
        found.clear();
        let next = self.own_page(cx, cursor, &mut found);
        let wanted = self.members.iter().fold(0, |mask, member| mask | member.mask);
        let listed = found.iter().map(|entry| entry.object);
        listed.filter(|object| is_in(*object, wanted)).for_each(|object| self.own.push(object));
        self.phase = next.map_or(Phase::Sorting, |next| Phase::Scanning { cursor: next.0 });
        cx.shared.rounds.scans.push_back(self.key);
        cx.shared.list_scratch = found;
    }

    /// Puts a part of the own objects in order, so that they are found.
    fn sort_step(&mut self, cx: &mut Context) {
        if self.own.sort_next() {
            cx.shared.rounds.scans.push_back(self.key);
        } else {
            self.scanned(cx);
        }
    }

    /// The own objects are known: starts listing every member that differs.
    fn scanned(&mut self, cx: &mut Context) {
        self.phase = Phase::Comparing;
        for index in 0..self.members.len() {
            if let Some(member) = self.members.get_mut(index).filter(|m| m.listing == Listing::Differs) {
                member.listing = Listing::Running { cursor: 0 };
                self.send_list(cx, index);
            }
        }
    }

    /// Asks a member for the next page.
    pub(super) fn send_list(&mut self, cx: &mut Context, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if let (Listing::Running { cursor }, Link::Up) = (member.listing, member.link) {
            let buckets = member.mask;
            self.ask_page(cx, index, request::LIST, cursor, buckets);
        }
    }

    /// Asks a member for a page of its objects in some digest buckets (0: all); the answer goes to whom `class`
    /// says.
    pub(super) fn ask_page(&mut self, cx: &mut Context, index: usize, class: u8, cursor: u32, buckets: u64) {
        let Some((peer, header)) = self.question(index, FrameKind::List, self.key.tagged(class)) else {
            return;
        };
        cx.send_peer_header(peer, header.with_cursor(cursor).with_buckets(buckets));
    }

    pub(super) fn list_reply(&mut self, cx: &mut Context, frame: &Frame) {
        let header = &frame.header;
        // `request` tells the PG, not the page: the reply names the page it answers.
        let Ok(cursor) = u32::try_from(header.answered_cursor()) else { return };
        let Some((index, bytes)) = self.expected(cx, frame, Listing::Running { cursor }) else { return };
        let Some(entries) = ListEntry::decode_all(bytes) else { return self.resync_link(cx, index) };
        for entry in entries {
            self.compare(cx, index, entry.object, presence_of(&entry));
            self.own.see(entry.object, index);
        }
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if let Some(cursor) = header.next_cursor() {
            member.listing = Listing::Running { cursor };
            self.send_list(cx, index);
        } else {
            member.listing = Listing::Sweeping { part: 0 };
            cx.shared.rounds.scans.push_back(self.key);
            cx.outcome.scans = true;
        }
    }

    /// Collects a part of what a member does not have at all.
    fn sweep_step(&mut self, cx: &mut Context) {
        let sweeping = self.members.iter().enumerate().find_map(|(index, member)| match member.listing {
            Listing::Sweeping { part } => Some((index, part, member.mask)),
            _ => None,
        });
        let Some((index, part, mask)) = sweeping else { return };
        let unseen = self.own.unseen(part, index).map(|unseen| unseen.filter(|object| is_in(*object, mask)));
        if let Some(unseen) = unseen.map(Vec::from_iter) {
            for object in unseen {
                self.compare(cx, index, object, Presence::Absent);
            }
            if let Some(member) = self.members.get_mut(index) {
                member.listing = Listing::Sweeping { part: part + 1 };
            }
        } else {
            self.check_explained(cx, index);
            self.compared(cx, index);
        }
        if self.phase == Phase::Comparing {
            cx.shared.rounds.scans.push_back(self.key);
        }
    }

    /// After everything has been compared, what is missing must account for all that the digests said.
    fn check_explained(&self, cx: &Context, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if member.unexplained() != 0 {
            tracing::error!(slice = %member.slice, "digests differ by more than the lists");
            cx.shared.metrics.digest_mismatches.add(1);
        }
    }

    pub(super) fn scan_turn(&mut self, cx: &mut Context) {
        match self.phase {
            Phase::Scanning { cursor } => self.scan_step(cx, cursor),
            Phase::Sorting => self.sort_step(cx),
            Phase::Comparing => self.sweep_step(cx),
            _ => {}
        }
    }
}
