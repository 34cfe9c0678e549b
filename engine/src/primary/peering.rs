//! Comparing: what does every member hold that the primary does not, and the other way round?
//!
//! An object in which a member differs is pushed, deleted or purged, once the primary has the newest state
//! of each object itself (`newest`).
//!
//! Three ways, from cheap to expensive, so that a short outage costs what changed in it and not what is stored:
//! 1. Digests (`engine_store::Group`): equal ones end it.
//! 2. Histories: the objects that changed last on the primary, the latest first, are looked up on the member. Then the member
//!    tells its own. Each difference found is taken out of the digests; when nothing is left in them, everything is found.
//! 3. Lists of the buckets that still differ (`listing`).
//!
//! The PG waits for the first two, which are bounded. It waits for lists only if the member has a say in what is served. Such a member
//! differs by what was in flight, which the histories name, unless its disk has gone back in time. Any other is left to `backfill`.
//!
//! A history is a hint and the digests are the proof: no bound, lost memory or bug of the history can hide a difference,
//! and a disk that went back in time shows as soon as it is compared.
//!
//! *Limits:* equal sums of different contents have one chance in 2^64; digests and history are kept in memory: 0.5 KiB per copy
//! of a PG and at most 0.5 MiB per slice.

use super::state::backfill::first_key;
use super::state::members::{Comparison, Desync, HISTORY_CURSOR, PagePosition};
use super::{MemberLink, MemberState, PgContext, PgPhase, Primary};
use crate::config::{LOOKUP_OBJECTS, RECONNECT_MAX_MS};
use crate::member_set::MemberSet;
use crate::op::Op;
use crate::payload::{attach, bytes_of};
use crate::peer::request;
use crate::planted::Bug;
use engine_store::{DIGEST_BUCKETS, Digests, Presence, bucket_of};
use reactor::Frame;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::{FrameKind, Header, ListEntry, ListOrder, LookupEntry, ObjectId, Status};

const DIGEST_BYTES: usize = size_of::<u64>();
pub(super) const ALL_BUCKETS: u64 = u64::MAX;

/// A reply that a member's comparison was waiting for.
pub(super) struct ComparisonReply<'a> {
    pub(super) index: usize,
    pub(super) header: &'a Header,
    pub(super) payload: &'a [u8],
}

pub(super) fn presence_of(entry: &ListEntry) -> Presence {
    if entry.tombstone { Presence::Tombstone(entry.version) } else { Presence::Live(entry.version) }
}

/// Whether an object lies in a mask of digest buckets.
pub(crate) fn is_in(object: ObjectId, buckets: u64) -> bool {
    buckets & (1 << bucket_of(object)) != 0
}

/// The mask of the buckets whose digests differ.
pub(super) fn differing_buckets(own: &Digests, theirs: &Digests) -> u64 {
    let differing = (0..DIGEST_BUCKETS).filter(|bucket| own[*bucket] != theirs[*bucket]);
    differing.fold(0, |mask, bucket| mask | (1 << bucket))
}

/// The payload of `SubLookup`.
pub(super) fn encode_lookup(objects: &[ObjectId]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(objects.len() * LookupEntry::BYTES);
    for object in objects {
        LookupEntry { image: object.image, index: object.index }.encode(&mut bytes);
    }
    bytes
}

/// What a `SubLookupReply` says. The objects that it leaves out are absent.
pub(super) fn found_by_lookup(payload: &[u8]) -> Option<BTreeMap<ObjectId, Presence>> {
    Some(ListEntry::decode_all(payload)?.map(|entry| (entry.object, presence_of(&entry))).collect())
}

/// The payload of `SubDigestsReply`.
pub fn encode(digests: &Digests) -> Vec<u8> {
    digests.iter().flat_map(|digest| digest.to_le_bytes()).collect()
}

/// Returns `None` unless there is exactly one digest for each bucket.
pub fn decode(bytes: &[u8]) -> Option<Digests> {
    let (words, rest) = bytes.as_chunks::<DIGEST_BYTES>();
    let words: &[[u8; DIGEST_BYTES]; DIGEST_BUCKETS] = words.try_into().ok()?;
    rest.is_empty().then(|| words.map(u64::from_le_bytes))
}

impl Primary {
    /// Starts the comparisons that have not begun.
    pub(super) fn compare_members(&mut self, cx: &mut PgContext) {
        let unstarted = self.members.select(|member| member.comparison == Comparison::Needed);
        for index in unstarted.iter() {
            cx.work.discarded.add(self.members[index].start_comparison());
        }

        for index in unstarted.iter() {
            if cx.planted.has(Bug::SkipListOnFreshPrimary) {
                self.finish_comparison(cx, index);
                continue;
            }
            self.send_comparison_request(cx, index);
        }
    }

    /// Sends the request that a member's comparison waits for. If its link is down, its next promise leads here again.
    pub(super) fn send_comparison_request(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if !member.is_up() {
            return;
        }

        let request = self.key.tagged(request::LIST);
        let frame = match member.comparison {
            Comparison::Digests => attach(self.header_for(member, FrameKind::SubDigests, request), &[]),
            Comparison::Lookup { next } => {
                let header = self.header_for(member, FrameKind::SubLookup, request).with_cursor(next as u32);
                attach(header, &encode_lookup(&member.lookups))
            }
            Comparison::History => {
                let header = self.header_for(member, FrameKind::List, request).with_cursor(HISTORY_CURSOR);
                let header = header.with_list_order(ListOrder::History);
                attach(header.with_buckets(member.unexplained_buckets()), &[])
            }
            Comparison::Listing(page) => attach(
                self.list_request(member, request::LIST, page).with_buckets(member.listed_buckets),
                &[],
            ),
            Comparison::Needed | Comparison::Done => return,
        };

        match frame {
            Some(frame) => cx.send_peer(member.peer, frame),
            None => self.reset_link(cx, index),
        }
    }

    /// Returns the good reply that a member's comparison waits for.
    pub(super) fn accept_comparison_reply<'a>(
        &mut self,
        cx: &mut PgContext,
        frame: &'a Frame,
    ) -> Option<ComparisonReply<'a>> {
        let is_comparing = self.peering.phase() == PgPhase::Comparing;
        self.accept_reply(cx, frame, |member| is_comparing && member.comparison.awaits(&frame.header))
    }

    /// Returns a good reply from a member that is awaited. Late and failed replies end here.
    pub(super) fn accept_reply<'a>(
        &mut self,
        cx: &mut PgContext,
        frame: &'a Frame,
        is_awaited: impl Fn(&MemberState) -> bool,
    ) -> Option<ComparisonReply<'a>> {
        let header = &frame.header;
        let index = self.members.index_of(header.slice)?;
        if self.shows_newer_epoch(header) {
            self.supersede(header.epoch);
            return None;
        }

        if header.epoch != self.epoch || !is_awaited(&self.members[index]) {
            return None;
        }

        let Some(payload) = bytes_of(frame).filter(|_| header.status == Status::Ok) else {
            tracing::warn!(pg = %header.pg, slice = %header.slice, status = %header.status, "comparing failed");
            self.reset_link(cx, index);
            return None;
        };
        Some(ComparisonReply { index, header, payload })
    }

    pub(super) fn on_digests_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        let Some(ComparisonReply { index, payload, .. }) = self.accept_comparison_reply(cx, frame) else {
            return;
        };
        let Some(theirs) = decode(payload) else { return self.reset_link(cx, index) };
        // The local slice may be closing, or counting again for a split. A new epoch follows both.
        let Some(group) = self.local_group(cx) else { return };

        self.members[index].late.restart(frame.header.in_flight());
        self.members[index].is_empty_copy = theirs.iter().all(|digest| *digest == 0);
        // Even a member with equal digests may know an epoch that the metadata has forgotten.
        self.peering.observe_epoch(frame.header.stamped_epoch());

        // Digests do not show that a shard belongs to another position, nor what a salvage has left in doubt.
        let is_untrusted = self.members[index].is_untrusted(&cx.update.record);
        if is_untrusted || frame.header.has_strays() || cx.shared.has_strays(group, self.shard) {
            return self.request_listing(cx, index, ALL_BUCKETS);
        }

        self.members[index].compare_digests(&group.digests, &theirs);
        if group.digests == theirs {
            cx.shared.metrics.compared_by_digest.add(1);
            self.finish_comparison(cx, index);
        } else if self.members[index].is_empty_copy {
            // Its list costs less than the lookups.
            self.list_unexplained(cx, index);
        } else {
            self.peering
                .ensure_history(|| cx.store_ref().map(|store| store.history(self.id.pool, self.id.index)));
            self.look_up_history(cx, index, 0);
        }
    }

    /// Asks a member for the objects of the history, from `next` on, whose buckets still differ.
    fn look_up_history(&mut self, cx: &mut PgContext, index: usize, mut next: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let unexplained = member.unexplained_buckets();

        member.lookups.clear();
        while let Some(object) = self.peering.history().get(next)
            && member.lookups.len() < LOOKUP_OBJECTS
        {
            if is_in(*object, unexplained) {
                member.lookups.push(*object);
            }
            next += 1;
        }

        member.comparison =
            if member.lookups.is_empty() { Comparison::History } else { Comparison::Lookup { next } };
        self.send_comparison_request(cx, index);
    }

    pub(super) fn on_lookup_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        let Some(ComparisonReply { index, payload, .. }) = self.accept_comparison_reply(cx, frame) else {
            return;
        };
        let Some(found) = found_by_lookup(payload) else { return self.reset_link(cx, index) };

        for object in std::mem::take(&mut self.members[index].lookups) {
            let theirs = found.get(&object).copied().unwrap_or(Presence::Absent);
            self.compare_object(cx, index, object, theirs);
        }

        let member = &self.members[index];
        match member.comparison {
            Comparison::Lookup { next } if member.unexplained_buckets() != 0 => {
                self.look_up_history(cx, index, next);
            }
            _ => self.finish_by_history(cx, index),
        }
    }

    /// Compares the objects that changed last on a member. They include those that were in flight and never reached the primary.
    pub(super) fn compare_their_history(&mut self, cx: &mut PgContext, reply: &ComparisonReply) {
        let index = reply.index;
        let Some(entries) = ListEntry::decode_all(reply.payload) else { return self.reset_link(cx, index) };
        for entry in entries {
            self.compare_object(cx, index, entry.object, presence_of(&entry));
        }

        if self.members[index].unexplained_buckets() == 0 {
            self.finish_by_history(cx, index);
        } else {
            self.list_unexplained(cx, index);
        }
    }

    fn finish_by_history(&mut self, cx: &mut PgContext, index: usize) {
        cx.shared.metrics.compared_by_history.add(1);
        self.finish_comparison(cx, index);
    }

    fn list_unexplained(&mut self, cx: &mut PgContext, index: usize) {
        if cx.planted.has(Bug::TrustHistory) {
            return self.finish_comparison(cx, index);
        }

        let Some(member) = self.members.get(index).or_bug() else { return };
        self.request_listing(cx, index, member.unexplained_buckets());
    }

    fn request_listing(&mut self, cx: &mut PgContext, index: usize, buckets: u64) {
        cx.shared.metrics.compared_by_list.add(1);

        let Some(member) = self.members.get(index).or_bug() else { return };
        if self.can_serve_without(cx, member) {
            return self.start_backfill(cx, index);
        }

        let member = &mut self.members[index];
        member.comparison = Comparison::Listing(PagePosition { cursor: 0, from: first_key(self.id.pool) });
        member.listed_buckets = buckets;
        member.lookups = Vec::new();
        self.send_comparison_request(cx, index);
    }

    pub(super) fn finish_comparison(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.finish_comparison();
        if !member.missing.is_empty() {
            tracing::info!(slice = %member.slice, missing = member.missing.len(), "member has to be recovered");
        }

        // Only a primary that has served knows which changes were in flight, and so which ones the member had confirmed.
        let has_served = self.peering.has_served();
        let has_gone_back = member.is_promotable() && has_served && member.lacks_confirmed;
        member.lagged_at_start = member.is_promotable() && !has_served && member.lags;

        self.settle_pending_changes(cx, index);
        if has_gone_back {
            self.desync(cx, index, Desync::Behind);
        }
        self.advance_peering(cx);
    }

    /// Decides which changes in flight continue waiting for a member that has just been compared.
    fn settle_pending_changes(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let is_needed = |op: &Op| member.is_promotable() && member.lacks(op.object());

        // Recovery cannot compute a shard before enough members have the version, so a coded change is itself sent again.
        let is_resent = |op: &Op| is_needed(op) && op.coded.is_some();
        // Any other waits for recovery, unless it is the primary's own: that has no answer, and locks recovery out.
        let keeps_waiting = |op: &Op| is_resent(op) || (is_needed(op) && !op.kind.is_own());

        let to_resend = self.ops.select(&cx.shared.ops, |op| op.pending.contains(index) && is_resent(op));
        let to_confirm =
            self.ops.select(&cx.shared.ops, |op| op.pending.contains(index) && !keeps_waiting(op));

        for op in to_resend.iter().filter_map(|key| cx.shared.ops.get(*key)) {
            member.missing.remove(&op.object());
        }
        for key in to_resend {
            self.send_change(cx, key, index);
        }
        for key in to_confirm {
            self.confirm(cx, key, MemberSet::of(index));
        }
    }

    /// Starts over with a member after a pause: it has to promise again, and a comparison that awaits its reply begins anew.
    pub(super) fn reset_link(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.link = MemberLink::Down;
        if !member.is_compared() {
            member.comparison = Comparison::Needed;
        }
        cx.wake_in(RECONNECT_MAX_MS);
    }
}
