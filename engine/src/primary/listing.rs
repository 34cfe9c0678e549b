//! Listing: where neither digests nor histories say what a member lacks, both sides walk the PG in the order of its keys.
//!
//! The member lists a page from a key on, and the primary lists its own. The *window* ends where the shorter page does, so it takes
//! the same time and memory however large the PG is. A member that has a say in what is served is compared window after window
//! while the PG waits, here. All others take their windows in the background (`backfill`).

use super::peering::{ComparisonReply, is_in, presence_of};
use super::state::members::{Comparison, PagePosition};
use super::{MemberState, PgContext, Primary};
use engine_store::Presence;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{FrameKind, Header, ListEntry, ListOrder, ObjectId};

/// A range of keys that both sides have listed.
pub(super) struct Window {
    /// The objects that may differ, in order, with the member's states of them.
    pub(super) candidates: Vec<(ObjectId, Presence)>,
    /// Where the next window begins, unless this is the last.
    pub(super) next: Option<ObjectId>,
    /// The member holds objects from there on.
    pub(super) member_has_more: bool,
}

/// A page of one side.
struct Page {
    entries: Vec<(ObjectId, Presence)>,
    next: Option<ObjectId>,
}

impl Page {
    /// Returns `None` unless the entries are in order, and the next page lies beyond `from`.
    fn of_member(reply: &Header, payload: &[u8], from: ObjectId) -> Option<Self> {
        let entries = ListEntry::decode_all(payload)?.map(|entry| (entry.object, presence_of(&entry)));
        let page = Self { entries: entries.collect(), next: reply.next_cursor().map(|_| reply.object) };

        let is_ordered = page.entries.is_sorted_by(|(earlier, _), (later, _)| earlier < later);
        (is_ordered && page.next.is_none_or(|next| next > from)).then_some(page)
    }

    fn cut_at(&mut self, end: Option<ObjectId>) {
        if let Some(end) = end {
            self.entries.truncate(self.entries.partition_point(|(object, _)| *object < end));
        }
    }
}

/// Joins two pages of the same range. Objects with equal versions are left out, unless versions prove nothing.
fn join(own: &Page, theirs: &Page, trusts_versions: bool) -> Vec<(ObjectId, Presence)> {
    let mut candidates = Vec::new();
    let mut own = own.entries.iter().peekable();

    for entry @ (object, _) in &theirs.entries {
        while let Some((only_own, _)) = own.next_if(|(other, _)| other < object) {
            candidates.push((*only_own, Presence::Absent));
        }

        let is_equal = own.next_if(|(other, _)| other == object) == Some(entry);
        if !is_equal || !trusts_versions {
            candidates.push(*entry);
        }
    }

    candidates.extend(own.map(|(only_own, _)| (*only_own, Presence::Absent)));
    candidates
}

impl Primary {
    /// Puts a page of the PG's local objects into the core's `list_scratch`. Returns the key of the next page.
    pub(super) fn list_local_page(&self, cx: &mut PgContext, from: ObjectId) -> Option<ObjectId> {
        cx.shared.list_page(self.at, self.id, from)
    }

    /// The request for a page of a member's objects.
    pub(super) fn list_request(&self, member: &MemberState, class: u8, page: PagePosition) -> Header {
        let header = self.header_for(member, FrameKind::List, self.key.tagged(class));
        Header { object: page.from, ..header }.with_cursor(page.cursor).with_list_order(ListOrder::Keys)
    }

    /// Joins a member's page with the primary's own. Returns `None` if the page is unsound, or the local slice cannot be listed.
    pub(super) fn read_window(
        &self,
        cx: &mut PgContext,
        reply: &ComparisonReply,
        from: ObjectId,
        buckets: u64,
    ) -> Option<Window> {
        let member = self.members.get(reply.index).or_bug()?;
        let has_strays = cx.shared.has_strays(self.local_group(cx)?, self.shard);
        let trusts_versions = !has_strays && !member.is_untrusted(&cx.update.record);
        let mut theirs = Page::of_member(reply.header, reply.payload, from)?;

        let next = self.list_local_page(cx, from);
        let listed = cx.shared.list_scratch.iter().filter(|entry| is_in(entry.object, buckets));
        let entries = listed.map(|entry| (entry.object, entry.presence())).collect();
        let mut own = Page { entries, next };

        let next = own.next.into_iter().chain(theirs.next).min();
        let listed_by_member = theirs.entries.len();
        own.cut_at(next);
        theirs.cut_at(next);

        let member_has_more = theirs.next.is_some() || theirs.entries.len() < listed_by_member;
        Some(Window { candidates: join(&own, &theirs, trusts_versions), next, member_has_more })
    }

    /// Compares the next window of a member that the PG waits for.
    pub(super) fn compare_window(&mut self, cx: &mut PgContext, reply: &ComparisonReply, page: PagePosition) {
        let index = reply.index;
        let Some(window) = self.read_window(cx, reply, page.from, self.members[index].listed_buckets) else {
            return self.reset_link(cx, index);
        };

        for (object, theirs) in window.candidates {
            self.compare_object(cx, index, object, theirs);
        }

        if let Some(from) = window.next {
            let cursor = page.cursor.wrapping_add(1);
            self.members[index].comparison = Comparison::Listing(PagePosition { cursor, from });
            self.send_comparison_request(cx, index);
        } else {
            self.finish_listing(cx, index);
        }
    }

    pub(super) fn on_list_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        let Some(reply) = self.accept_comparison_reply(cx, frame) else { return };
        let member = &self.members[reply.index];

        match member.comparison {
            Comparison::Listing(page) => self.compare_window(cx, &reply, page),
            _ => self.compare_their_history(cx, &reply),
        }
    }

    fn finish_listing(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if member.unexplained_buckets() != 0 {
            tracing::error!(slice = %member.slice, "digests differ by more than the lists");
            cx.shared.metrics.digest_mismatches.add(1);
        }
        self.finish_comparison(cx, index);
    }
}
