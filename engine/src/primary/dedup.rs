//! The primary's use of the dedup log (`crate::dedup`): it recognises changes that are sent again, completes its log from those of
//! the members, and completes theirs.

use super::state::members::DedupSync;
use super::{MemberState, NO_REPLY, PgContext, Primary};
use crate::config::NS_PER_S;
use crate::config::TOMBSTONES_S;
use crate::dedup::{DedupLog, entries_of};
use crate::op::Op;
use crate::payload::attach;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use engine_store::Presence;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::frame::FLAG_RECOVERY;
use wire::resend::{Coverage, UNRECOGNISED};
use wire::{FrameKind, Header, ObjectId, OriginEntry, Status, Version};

/// Whether entries of one object have all versions with counters from `first` to `last`.
fn has_counters<'a>(entries: impl Iterator<Item = &'a OriginEntry>, first: u64, last: u64) -> bool {
    let next = entries.fold(first, |next, entry| next + u64::from(entry.version.counter == next));
    next > last
}

impl Primary {
    /// Sets `Op::is_duplicate` for a change that was sent again, and returns it.
    pub(super) fn detect_duplicate(cx: &mut PgContext, key: Key) -> bool {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };

        op.is_duplicate = cx.local.dedup.layer_of(op.object(), op.header.origin()).is_some();
        if cx.planted.has(Bug::ForgetOrigins) {
            op.is_duplicate = false;
        }
        op.is_duplicate
    }

    /// Answers that the log does not have a change, and for which first attempts this proves that they were not applied.
    #[cold]
    pub(super) fn answer_inquiry(&mut self, cx: &mut PgContext, key: Key, presence: Presence) {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let now = cx.env.now();

        // The entries of a purged object may have been pruned.
        let within_ns = now.since(cx.local.dedup.horizon.time(now)).min(u64::from(TOMBSTONES_S) * NS_PER_S);
        let mut coverage = Coverage { after_epoch: self.epoch, within_ns };

        // In a stack, the first attempt may have gone to another object.
        if cx.shared.cluster_settings.is_plain(&op.header) {
            if let Some(version) = presence.version() {
                coverage.after_epoch = version.epoch;
            }

            // If the log has the object's whole life, any other change was made before a tombstone that has been purged.
            if has_counters(cx.local.dedup.of(op.object()), 1, presence.version().unwrap_or_default().counter)
            {
                coverage.within_ns = within_ns.max(u64::from(cx.shared.config.tombstones_s) * NS_PER_S);
            }
        }

        op.version = coverage.encode();
        let status = if cx.lease_holds() { UNRECOGNISED } else { Status::NotActive };
        self.conclude(cx, key, status);
    }

    /// The entries that come with an object's winner, if it has one. Marks a gap unless they explain how it is ahead of the own copy.
    pub(super) fn take_winner_origins(
        &self,
        cx: &mut PgContext,
        object: ObjectId,
    ) -> Option<Vec<OriginEntry>> {
        let origins = self.divergences.origins_of(object)?;
        let winner = self.divergences.winner_of(object)?.presence().version().unwrap_or_default();
        let own = cx.store_ref().and_then(|store| store.lookup(object).version()).unwrap_or_default();

        if winner > own && !has_counters(origins.iter(), winner.counter.min(own.counter + 1), winner.counter)
        {
            cx.local.dedup.horizon.mark_gap(cx.env.now());
        }
        Some(origins)
    }

    /// Looks an object's waiters up again, since its new state may have made or undone their first attempts.
    pub(super) fn redetect_duplicates(cx: &mut PgContext, entry_key: Key) {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        for key in entry.waiting.select(&cx.shared.ops, Op::is_resent_change) {
            Self::detect_duplicate(cx, key);
        }
    }

    /// Makes the log fit an object's next state: `origins` replace its entries, and those after `back_to` are dropped.
    /// Returns the previous entries, unless neither is given.
    pub(super) fn replace_origins(
        cx: &mut PgContext,
        object: ObjectId,
        origins: Option<Vec<OriginEntry>>,
        back_to: Option<Version>,
    ) -> Option<Vec<OriginEntry>> {
        if origins.is_none() && back_to.is_none() {
            return None;
        }

        let previous: Vec<OriginEntry> = cx.local.dedup.of(object).copied().collect();
        let mut entries = origins.unwrap_or_else(|| previous.clone());
        if let Some(version) = back_to {
            entries.retain(|entry| entry.version <= version);
        }

        cx.local.dedup.take_over(object, &entries);
        Some(previous)
    }

    /// Takes the dedup log that comes with a member's promise.
    pub(super) fn receive_dedup_log(&mut self, cx: &mut PgContext, index: usize, frame: &Frame) {
        let is_coded = self.is_coded();
        let Some(member) = self.members.get_mut(index).or_bug() else { return };

        let is_complete = frame.header.has_all_origins();
        member.dedup = if is_complete { DedupSync::Complete } else { DedupSync::Incomplete };
        if member.supplies_origins && !is_complete && self.divergences.awaits_any() {
            cx.shared.metrics.memory_lost_in_part.add(1);
            cx.local.dedup.horizon.mark_gap(cx.env.now());
        }

        // The payload may have been damaged in transit.
        let Some(entries) = entries_of(frame) else { return };
        if member.supplies_origins {
            self.divergences.record_origins(self.id.pool, member.slice, &entries);
        }
        if cx.local.dedup.is_complete() || !member.in_sync {
            return;
        }

        // Replicas in sync share an object's history up to the local version. In a coded pool the local version may have undone
        // the member's, which only the comparison shows.
        if is_coded {
            member.origins = entries;
        } else {
            self.merge_origins(cx, &entries, |_| true);
        }
    }

    fn merge_origins(
        &self,
        cx: &mut PgContext,
        entries: &[OriginEntry],
        shares_history: impl Fn(ObjectId) -> bool,
    ) {
        cx.local.dedup.learn(entries, |entry| {
            let object = ObjectId { pool: self.id.pool, image: entry.image, index: entry.index };
            cx.shared.store_ref(self.at)?.lookup(object).version().filter(|_| shares_history(object))
        });
    }

    /// Declares the log complete when the primary begins to serve: what no member has supplied by now, nobody knows.
    pub(super) fn complete_dedup_log(&mut self, cx: &mut PgContext) {
        if cx.local.dedup.is_complete() {
            return;
        }
        cx.local.dedup.mark_complete(cx.env.now());

        for member in self.members.iter() {
            self.merge_origins(cx, &member.origins, |object| !member.lacks(object));
        }
        for member in self.members.iter_mut() {
            member.origins = Vec::new();
        }

        let knew_all = |member: &MemberState| {
            member.in_sync && member.dedup == DedupSync::Complete && member.missing.is_empty()
        };
        if !self.members.iter().any(knew_all) {
            cx.shared.metrics.memory_lost.add(1);
            if self.local_group(cx).is_some_and(|group| group.objects > 0) {
                tracing::info!(pg = %self.id, "changes made before now are not recognised if they are sent again");
            }
        }
    }

    /// Sends the log to the members that lack nothing else.
    pub(super) fn send_dedup_logs(&mut self, cx: &mut PgContext) {
        if !self.peering.is_active() {
            return;
        }

        let is_due = |member: &MemberState| {
            member.dedup == DedupSync::Incomplete && member.is_up() && member.is_level()
        };
        for index in self.members.select(is_due).iter() {
            let member = &self.members[index];
            let header = self.header_for(member, FrameKind::SubOrigins, self.key.tagged(request::ORIGINS));

            // Without memory for the frame, the next tick tries again.
            if let Some(frame) = attach(header, &DedupLog::encode(cx.local.dedup.entries())) {
                cx.send_peer(member.peer, frame);
                self.members[index].dedup = DedupSync::Sent;
            }
        }
    }

    pub(super) fn on_origins_reply(&mut self, cx: &mut PgContext, header: &Header) {
        if self.shows_newer_epoch(header) {
            return self.supersede(header.epoch);
        }

        // The reply is late if its sender has left, or has promised again since.
        let Some(index) = self.members.index_of(header.slice) else { return };
        let member = &mut self.members[index];
        if member.dedup != DedupSync::Sent {
            return;
        }

        if header.status == Status::Ok && header.epoch == self.epoch {
            member.dedup = DedupSync::Complete;
            self.publish_in_sync(cx);
        } else {
            member.dedup = DedupSync::Incomplete;
        }
    }

    /// Sends an object's entries ahead of a frame that replaces the member's state of it.
    pub(super) fn send_object_origins(
        &self,
        cx: &mut PgContext,
        member: &MemberState,
        object: ObjectId,
        version: Version,
    ) {
        let bytes = DedupLog::encode(cx.local.dedup.of(object));
        if bytes.is_empty() {
            return;
        }

        let header = self.header_for(member, FrameKind::SubOrigins, NO_REPLY);
        // Without memory for the frame, the member's log lacks these entries, but has no wrong ones.
        if let Some(frame) = attach(Header { flags: FLAG_RECOVERY, object, version, ..header }, &bytes) {
            cx.send_peer(member.peer, frame);
        }
    }
}
