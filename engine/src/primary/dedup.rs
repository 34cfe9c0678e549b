//! The primary's use of the dedup log (`crate::dedup`): recognising changes sent again, learning from members and teaching
//! them.

use super::{Context, DedupSync, Link, Listing, MemberState, Phase, Primary};
use crate::dedup::{DedupLog, entries_of};
use crate::op::{Op, OpKind};
use crate::payload::attach;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::frame::{FLAG_RECOVERY, FLAG_RESENT};
use wire::{FrameKind, Header, ObjectId, OriginEntry, Status, Version};

impl Primary {
    /// The own copy of an object is about to become what the changes of `memory` have made, or those known here, without
    /// what came behind `back_to`. Returns what was known before.
    pub(super) fn remember_as(
        &mut self,
        cx: &mut Context,
        object: ObjectId,
        memory: Option<Vec<OriginEntry>>,
        back_to: Option<Version>,
    ) -> Option<Vec<OriginEntry>> {
        if memory.is_none() && back_to.is_none() {
            return None;
        }
        let dedup = &mut cx.local.dedup;
        let before: Vec<OriginEntry> = dedup.of(object).copied().collect();
        let mut entries = memory.unwrap_or_else(|| before.clone());
        entries.retain(|entry| back_to.is_none_or(|version| entry.version <= version));
        dedup.take_over(object, &entries);
        Some(before)
    }

    /// Whether the own copy has seen this change.
    pub(super) fn was_done(&self, cx: &Context, object: ObjectId, origin: u64) -> bool {
        cx.local.dedup.layer_of(object, origin).is_some() && !cx.bug(Bug::ForgetOrigins)
    }

    /// An object's own copy is in another state: changes sent again that wait may have been undone by that, or made.
    pub(super) fn recognise_again(&mut self, cx: &mut Context, obj: Key) {
        let Some(obj) = cx.shared.objs.get(obj).or_bug() else { return };
        let is_resent = |op: &Op| op.header.flags & FLAG_RESENT != 0 && op.kind != OpKind::Read;
        let waiting = obj.waiting.iter(&cx.shared.ops).filter(|(_, op)| is_resent(op));
        let found: Vec<(Key, bool)> =
            waiting.map(|(key, op)| (key, self.was_done(cx, op.object(), op.header.origin()))).collect();
        for (key, done_before) in found {
            if let Some(op) = cx.shared.ops.get_mut(key) {
                op.done_before = done_before;
            }
        }
    }

    /// A member has promised: what does it know?
    pub(super) fn hear_origins(&mut self, cx: &mut Context, index: usize, frame: &Frame) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.taught = if frame.header.has_all_origins() { DedupSync::Yes } else { DedupSync::No };
        let (in_sync, recalled) = (member.in_sync, member.recalled);
        if recalled && member.taught == DedupSync::No && self.awaited() > 0 {
            cx.shared.metrics.memory_lost_in_part.add(1);
        }
        let Some(entries) = entries_of(frame) else { return };
        if recalled {
            self.remember(index, &entries);
        }
        if cx.local.dedup.is_complete() || !in_sync {
            return;
        }
        // Both are in sync: up to the own version of an object, their histories are one. Not so in a coded pool, where the own
        // version may have undone the member's.
        match self.members.get_mut(index).filter(|_| self.shard.is_some()) {
            Some(member) => member.origins = entries,
            None => self.learn(cx, &entries, |_| true),
        }
    }

    fn learn(&self, cx: &mut Context, entries: &[OriginEntry], counts: impl Fn(&ObjectId) -> bool) {
        cx.local.dedup.learn(entries, |entry| {
            let object = ObjectId { pool: self.id.pool, image: entry.image, index: entry.index };
            cx.shared.store_ref(self.at)?.lookup(object).version().filter(|_| counts(&object))
        });
    }

    /// Members are compared and the primary begins to serve: what nobody has told it by now, nobody knows.
    pub(super) fn settle_origins(&mut self, cx: &mut Context) {
        if cx.local.dedup.mark_complete() {
            return;
        }
        for member in &self.members {
            self.learn(cx, &member.origins, |object| !member.missing.contains_key(object));
        }
        self.members.iter_mut().for_each(|member| member.origins = Vec::new());
        let objects = self.held(cx).map_or(0, |group| group.objects);
        let told = |m: &MemberState| m.in_sync && m.taught == DedupSync::Yes && m.missing.is_empty();
        if !self.members.iter().any(told) {
            cx.shared.metrics.memory_lost.add(1);
            if objects > 0 {
                tracing::info!(pg = %self.id, "changes made before now are not recognised if they are sent again");
            }
        }
    }

    /// Teaches those members that lack nothing but the memory.
    pub(super) fn teach_members(&mut self, cx: &mut Context) {
        if self.phase != Phase::Active {
            return;
        }
        for index in 0..self.members.len() {
            let is_due = |m: &MemberState| {
                m.taught == DedupSync::No
                    && m.link == Link::Up
                    && m.listing == Listing::Done
                    && m.missing.is_empty()
            };
            // Without memory for the frame, housekeeping comes back to it.
            if self.members.get(index).is_some_and(is_due)
                && let Some((peer, header)) =
                    self.question(index, FrameKind::SubOrigins, self.key.tagged(request::ORIGINS))
                && let Some(frame) = attach(header, &DedupLog::encode(cx.local.dedup.entries()))
            {
                self.set_taught(header.slice, DedupSync::Sent);
                cx.send_peer(peer, frame);
            }
        }
    }

    fn set_taught(&mut self, slice: wire::SliceId, taught: DedupSync) {
        if let Some(member) = self.members.iter_mut().find(|member| member.slice == slice) {
            member.taught = taught;
        }
    }

    /// A member has been taught, or could not be.
    pub(super) fn origins_reply(&mut self, cx: &mut Context, header: &Header) {
        let sent = self.member(header.slice).is_some_and(|member| member.taught == DedupSync::Sent);
        match header.status {
            Status::StaleEpoch if header.epoch > self.epoch => self.supersede(header.epoch),
            Status::Ok if sent && header.epoch == self.epoch => {
                self.set_taught(header.slice, DedupSync::Yes);
                self.check_in_sync(cx);
            }
            _ if sent => self.set_taught(header.slice, DedupSync::No),
            _ => {}
        }
    }

    /// Sends ahead what is known of an object that a member is about to be made equal in.
    pub(super) fn send_object_origins(
        &mut self,
        cx: &mut Context,
        index: usize,
        object: ObjectId,
        version: Version,
    ) {
        let bytes = DedupLog::encode(cx.local.dedup.of(object));
        if bytes.is_empty() {
            return;
        }
        let Some((peer, header)) = self.question(index, FrameKind::SubOrigins, 0) else { return };
        let header = Header { flags: FLAG_RECOVERY, object, version, ..header };
        // Without memory for it the member knows nothing of the object, which is less and not wrong.
        if let Some(frame) = attach(header, &bytes) {
            cx.send_peer(peer, frame);
        }
    }
}
