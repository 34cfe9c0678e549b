//! Backfill: a member that differs by more than the histories explain catches up while the PG serves.
//!
//! Nothing that is served depends on a member that is out of sync, so the PG need not know what it has. For every object that is
//! not *compared* yet the member counts as absent: it gets no change of it, and is asked for it only as a last resort. Two passes
//! walk the PG in windows (`listing`), within the background's share:
//!
//! 1. The *survey* changes nothing. It looks for proof that the member has writes which the others have forgotten, since recovery
//!    would destroy that proof. If there is some, the next epoch compares the member before it serves, and `late` decides.
//! 2. The *copy* moves each window's differences into `missing`, and takes the next window when recovery has nearly used them up.
//!    Objects below its cursor are compared, and get changes like those of any member.
//!
//! At the end the digests have to agree. Only then can the member join the in-sync set, and tombstones be purged.
//!
//! A change that has too few copies, or no parity, without the member has its object looked up out of turn, and recovered first. If the member's
//! state of it may be a forgotten write, it is treated as kept (`late`) until the survey ends, which then does not wait for its share.
//!
//! *Limits:* a new primary begins with the survey again. Objects that cannot be recovered stay in `missing` beside the next
//! windows, and so do all differences of a member that is too full.

use super::listing::Window;
use super::peering::{ComparisonReply, decode, encode_lookup, found_by_lookup};
use super::state::backfill::{Backfill, BackfillStage};
use super::state::late::{Suspect, surplus};
use super::state::members::{Desync, PagePosition};
use super::{MemberState, PgContext, Primary};
use crate::config::WINDOW_COST_BYTES;
use crate::member_set::MemberSet;
use crate::msg::ToControl;
use crate::payload::attach;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use engine_store::Presence;
use reactor::Frame;
use reactor::invariant::{OrBug, impossible};
use wire::{FrameKind, ObjectId};

impl Primary {
    /// Whether the PG can serve without knowing what a member has.
    pub(super) fn can_serve_without(&self, cx: &PgContext, member: &MemberState) -> bool {
        let has_finding = self.late.copies().get(&member.slice).is_some_and(|copy| copy.epochs.is_some());
        let may_be_late_copy = has_finding || member.is_suspected || member.late.has_winners();

        let mut competes = member.is_promotable() || cx.update.record.merging.contains(&member.slice);
        if cx.planted.has(Bug::InSyncCatchesUpLater) {
            competes = false;
        }
        !competes && !may_be_late_copy
    }

    /// Continues without a member whose slice is still counting what it holds. Its promise has it compared.
    pub(super) fn pass_over_counting(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        if member.is_counting() || !self.can_serve_without(cx, member) {
            return;
        }

        if member.is_compared() {
            self.compare_restarted(cx, index);
        }
        self.replace_comparison(cx, index, Backfill::counting(self.id.pool));
        self.finish_comparison(cx, index);
    }

    /// Ends the comparison of a member with its digests alone.
    pub(super) fn start_backfill(&mut self, cx: &mut PgContext, index: usize) {
        let Some(group) = self.local_group(cx) else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let is_empty = member.is_empty_copy;
        let mut backfill = Backfill::surveying(self.id.pool, &group.digests, member.take_digests());

        // Until the survey has found how far the member is ahead, its own bound has to stay true.
        let mut distance = member.late.bound().changes();
        if is_empty || cx.planted.has(Bug::BackfillWithoutSurvey) {
            backfill.start_copying(&group.digests);
            backfill.differences = group.objects + group.tombstones.len() as u64;
            distance = 0;
        }

        tracing::info!(pg = %self.id, slice = %member.slice, is_empty, "member catches up in the background");
        self.replace_comparison(cx, index, backfill);
        self.members[index].add_distance(distance);
        self.finish_comparison(cx, index);
    }

    /// Forgets what the histories have shown of a member, since the passes find it again.
    fn replace_comparison(&mut self, cx: &mut PgContext, index: usize, backfill: Backfill) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        cx.work.discarded.add(member.start_comparison());
        member.late.restart(member.late.bound());
        member.backfill = Some(Box::new(backfill));

        self.divergences.remove_departed(|object| !self.members.known_to_lack(object).is_empty());
    }

    /// Joins the round of backfills if a member is ready for its next window.
    pub(super) fn schedule_backfill(&mut self, cx: &mut PgContext) {
        if !self.is_backfill_scheduled && !self.members_due_for_window(cx).is_empty() {
            self.is_backfill_scheduled = true;
            cx.shared.rounds.backfilling.push_back(self.key);
        }
    }

    fn members_due_for_window(&self, cx: &PgContext) -> MemberSet {
        let low_water = cx.shared.config.window_objects / 2;
        let is_due = |member: &MemberState| {
            let Some(backfill) = member.backfill.as_deref() else { return false };
            // Deletions, which would make room, reach a member only for objects that are compared.
            let needs_room = member.is_too_full && backfill.member_has_more;

            let has_work = match backfill.stage() {
                BackfillStage::Counting | BackfillStage::Suspected => false,
                BackfillStage::Surveying => true,
                BackfillStage::Copying => {
                    member.missing.len() <= low_water || backfill.has_tried_all || needs_room
                }
                BackfillStage::Verifying => member.missing.is_empty(),
            };
            has_work && !backfill.awaits_window() && member.is_up() && member.desync().is_none()
        };

        if self.serves() { self.members.select(is_due) } else { MemberSet::EMPTY }
    }

    pub(super) fn on_backfill_turn(&mut self, cx: &mut PgContext) {
        self.is_backfill_scheduled = false;
        for index in self.members_due_for_window(cx).iter() {
            cx.shared.share.spend(cx.env.now(), WINDOW_COST_BYTES);
            self.request_window(cx, index);
        }
    }

    /// Asks a member for its next window, or for its digests after the last one.
    fn request_window(&mut self, cx: &mut PgContext, index: usize) {
        let Some(group) = self.local_group(cx) else { return };
        let Some(backfill) = self.members[index].backfill.as_deref_mut().or_bug() else { return };
        let page = PagePosition { cursor: backfill.await_window(), from: backfill.cursor() };
        let buckets = backfill.buckets();

        let header = if backfill.stage() == BackfillStage::Verifying {
            // Every change so far has been sent ahead of this request, so the member must have just these.
            backfill.expect_digests(&group.digests);
            let request = self.key.tagged(request::BACKFILL);
            self.header_for(&self.members[index], FrameKind::SubDigests, request).with_cursor(page.cursor)
        } else {
            self.list_request(&self.members[index], request::BACKFILL, page).with_buckets(buckets)
        };
        cx.send_peer_header(self.members[index].peer, header);
    }

    /// Has an object compared out of turn if a change of it cannot do without the members that may lack it. Returns whether
    /// a lookup is open.
    pub(super) fn compare_early(&mut self, cx: &mut PgContext, object: ObjectId) -> bool {
        let uncompared = self.members.uncompared(object) - self.keepers(object);
        if uncompared.is_empty() {
            return false;
        }

        let is_awaited = self
            .entry(cx, object)
            .is_some_and(|entry| entry.inflight.any(&cx.shared.ops, |op| op.pending.intersects(uncompared)));
        if !is_awaited && self.has_enough_copies_without(cx, object, self.members.lacking(object)) {
            return false;
        }

        for index in uncompared.iter() {
            if let Some(backfill) = self.members[index].backfill.as_deref_mut().or_bug() {
                backfill.want(object);
            }
            self.send_early_lookup(cx, index);
        }
        true
    }

    fn send_early_lookup(&mut self, cx: &mut PgContext, index: usize) {
        let Some(member) = self.members.get(index).or_bug().filter(|member| member.is_up()) else { return };
        let header = self.header_for(member, FrameKind::SubLookup, self.key.tagged(request::BACKFILL));
        let peer = member.peer;

        let backfill = self.members[index].backfill.as_deref_mut();
        let Some((number, objects)) = backfill.and_then(Backfill::await_lookup) else { return };
        match attach(header.with_cursor(number), &encode_lookup(objects)) {
            Some(frame) => cx.send_peer(peer, frame),
            None => self.reset_link(cx, index),
        }
    }

    /// Repeats the open requests to a member that has promised again.
    pub(super) fn resend_backfill(&mut self, cx: &mut PgContext, index: usize) {
        if let Some(backfill) = self.members[index].backfill.as_deref_mut() {
            backfill.forget_requests();
            self.send_early_lookup(cx, index);
            self.schedule_backfill(cx);
        }
    }

    /// Takes a window, a lookup or the digests.
    ///
    /// A member answers in the order of its frames. So what it says of an object is still true unless the object has been compared
    /// since: only then is anything sent to it, and the object stays compared until the member has confirmed that.
    pub(super) fn on_backfill_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        let is_backfilling = |member: &MemberState| member.backfill.is_some() && member.is_up();
        let Some(reply) = self.accept_reply(cx, frame, is_backfilling) else { return };
        let index = reply.index;

        let member = &self.members[index];
        let waiting = self.entries.select(&cx.shared.entries, |entry| member.is_uncompared(entry.id));

        let outcome = match frame.header.kind {
            FrameKind::SubLookupReply => self.on_early_lookup(cx, &reply),
            FrameKind::SubDigestsReply => self.on_final_digests(cx, &reply),
            _ => self.on_window(cx, &reply),
        };
        if outcome.is_none() {
            return self.reset_link(cx, index);
        }

        self.divergences.remove_deleted();
        for entry_key in waiting {
            self.resume_compared(cx, index, entry_key);
        }
        self.send_early_lookup(cx, index);
        self.schedule_recovery(cx);
        self.schedule_count_report(cx);
    }

    /// Returns `None` if the reply cannot be used, as do the handlers of the other two kinds.
    fn on_window(&mut self, cx: &mut PgContext, reply: &ComparisonReply) -> Option<()> {
        let index = reply.index;
        let backfill = self.members[index].backfill.as_deref_mut().or_bug()?;
        if !backfill.accept_window(reply.header.answered_cursor()) {
            return Some(());
        }
        let from = backfill.cursor();
        let buckets = backfill.buckets();
        let stage = backfill.stage();

        let mut window = self.read_window(cx, reply, from, buckets)?;
        let member = &self.members[index];
        window.candidates.retain(|(object, _)| member.is_uncompared(*object));

        match stage {
            BackfillStage::Surveying => self.survey_window(cx, index, &window),
            BackfillStage::Copying => self.copy_window(cx, index, &window),
            BackfillStage::Counting | BackfillStage::Suspected | BackfillStage::Verifying => {
                impossible();
                None
            }
        }
    }

    fn survey_window(&mut self, cx: &mut PgContext, index: usize, window: &Window) -> Option<()> {
        let mut distance = 0u64;
        for &(object, theirs) in &window.candidates {
            let own = cx.shared.comparable(self.at, self.shard, object);
            distance = distance.saturating_add(self.distance_ahead(cx, index, own, theirs));

            // Only these can prove anything, and they are few. The other suspects may be all that has changed.
            if surplus(theirs, own) > 0 && self.is_suspect(cx, index, object, own, theirs) {
                self.members[index].late.add_suspect(Suspect { object, theirs }, own);
            }
        }

        let backfill = self.members[index].backfill.as_deref_mut().or_bug()?;
        backfill.distance = backfill.distance.saturating_add(distance);
        backfill.differences += window.candidates.len() as u64;

        let Some(next) = window.next else { return self.finish_survey(cx, index) };
        backfill.advance(next);
        if backfill.has_suspects() {
            self.request_window(cx, index);
        }
        Some(())
    }

    fn finish_survey(&mut self, cx: &mut PgContext, index: usize) -> Option<()> {
        let is_suspected = self.forgotten_writes(cx, index).is_some();
        let group = self.local_group(cx)?;
        let member = &mut self.members[index];
        let backfill = member.backfill.as_deref_mut().or_bug()?;

        if is_suspected {
            backfill.suspect();
            member.is_suspected = true;
            self.request_judgement(cx);
            return Some(());
        }

        backfill.start_copying(&group.digests);
        member.distance = u32::try_from(backfill.distance).unwrap_or(u32::MAX);
        member.late.keep_suspects(None);
        if self.serves() {
            self.publish_absentees(cx);
        }
        Some(())
    }

    /// Asks for a new epoch if a member is to be judged. That also ends what is on its way to the member.
    pub(super) fn request_judgement(&self, cx: &mut PgContext) {
        if self.members.iter().any(|member| member.backfill_stage() == Some(BackfillStage::Suspected)) {
            let epoch = self.epoch;
            cx.send_control(ToControl::Renew { pg: self.id, epoch, slice: self.slice, above: epoch });
        }
    }

    fn copy_window(&mut self, cx: &PgContext, index: usize, window: &Window) -> Option<()> {
        for &(object, theirs) in &window.candidates {
            let own = cx.shared.comparable(self.at, self.shard, object);
            self.record_difference(cx, index, object, own, theirs);
        }

        let backfill = self.members[index].backfill.as_deref_mut().or_bug()?;
        backfill.differences = backfill.differences.saturating_sub(window.candidates.len() as u64);
        backfill.member_has_more = window.member_has_more;

        match window.next {
            Some(next) => backfill.advance(next),
            None => backfill.start_verifying(),
        }
        if cx.planted.has(Bug::JoinBeforeCursorEnds) {
            self.members[index].backfill = None;
        }
        Some(())
    }

    fn on_early_lookup(&mut self, cx: &PgContext, reply: &ComparisonReply) -> Option<()> {
        let index = reply.index;
        let found = found_by_lookup(reply.payload)?;
        let mut backfill = self.members[index].backfill.take().or_bug()?;

        let member = &self.members[index];
        backfill
            .evict_idle(|object| member.missing.contains_key(&object) || self.entry(cx, object).is_some());

        for object in backfill.accept_lookup(reply.header.answered_cursor()).unwrap_or_default() {
            if !backfill.is_uncompared(object) || backfill.awaits_judgement(object) {
                continue;
            }

            let own = cx.shared.comparable(self.at, self.shard, object);
            let theirs = found.get(&object).copied().unwrap_or(Presence::Absent);
            let mut is_suspect = !backfill.is_judged() && self.is_suspect(cx, index, object, own, theirs);
            if cx.planted.has(Bug::SuspectOverwritten) {
                is_suspect = false;
            }

            if is_suspect {
                backfill.add_suspect(object);
            } else {
                let ahead = self.distance_ahead(cx, index, own, theirs);
                backfill.distance = backfill.distance.saturating_add(ahead);
                backfill.add_compared(object);
                self.record_difference(cx, index, object, own, theirs);
            }
        }

        self.members[index].backfill = Some(backfill);
        Some(())
    }

    /// Lets the operations on an object continue that was not compared on a member before its last reply.
    fn resume_compared(&mut self, cx: &mut PgContext, index: usize, entry_key: Key) {
        // Starting the operations of another object of its stack may have dropped the entry.
        let Some(entry) = cx.shared.entries.get(entry_key) else { return };
        let object = entry.id;
        let this = MemberSet::of(index);
        let lacking = self.members.lacking(object);

        // The member had these changes when it promised, or is not needed for them after all.
        let is_excused = self.keepers(object).contains(index);
        let settled = entry.inflight.select(&cx.shared.ops, |op| {
            let left_out = lacking - (op.pending - this);
            !lacking.contains(index) || (is_excused && self.has_enough_copies_without(cx, object, left_out))
        });
        for key in settled {
            if cx.shared.ops.get(key).is_some() {
                self.confirm(cx, key, this);
            }
        }

        if cx.shared.entries.get(entry_key).is_some() {
            self.recover_for_inflight(cx, entry_key);
            self.start_waiters(cx, entry_key);
        }
    }

    fn on_final_digests(&mut self, cx: &mut PgContext, reply: &ComparisonReply) -> Option<()> {
        let index = reply.index;
        let member = &mut self.members[index];
        let backfill = member.backfill.as_deref_mut().or_bug()?;
        let theirs = decode(reply.payload)?;
        if !backfill.accept_window(reply.header.answered_cursor()) {
            return Some(());
        }

        if backfill.are_expected(&theirs) {
            member.backfill = None;
            self.send_dedup_logs(cx);
            self.publish_in_sync(cx);
            self.schedule_report(cx);
        } else if member.desync().is_none() {
            tracing::error!(pg = %self.id, slice = %member.slice, "digests differ after a backfill, which starts over");
            cx.shared.metrics.digest_mismatches.add(1);
            self.desync(cx, index, Desync::Behind);
        }
        Some(())
    }
}
