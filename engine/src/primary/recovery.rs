//! Recovery of single objects: making members equal to the primary.
//!
//! A `Recovery` locks its object while it runs: changes that arrive wait, so that what is read here is what the
//! members then have. A client's operation that cannot continue without a member that lacks its object starts one
//! at once, ahead of the background's round. Where the own copy turns out to be bad, that is repaired first (`fetch`).
//!
//! A write to an object that a recovering member lacks does not wait for it: it goes to the others, if they are as many as
//! the pool's minimum and two at least, and recovery brings the member the object with the write in it; until then that
//! member cannot become primary. *Limits:* changes of an object wait while it is recovered; with fewer copies beside the
//! member, or without parity, a write brings the object first.

use super::fetch::FetchPurpose;
use super::state::members::Desync;
use super::state::recoveries::{
    PushContent, PushExtent, Recovery, RecoveryPriority, RecoveryStage, UnconfirmedRead,
};
use super::{PgContext, Primary};
use crate::config::RECOVERY_RETRY_MS;
use crate::member_set::MemberSet;
use crate::op::{ObjectEntry, ObjectLock};
use crate::peer::request;
use crate::planted::Bug;
use crate::rounds::Urgency;
use crate::slab::Key;
use crate::stripe::{Decoded, PackedBlocks};
use crate::ticket;
use crate::vote::{ConfirmationOutcome, ContentVote};
use engine_store::{ObjectData, Presence, StoreError};
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{Header, ObjectId, Status};

impl Primary {
    /// Starts making all copies of an object equal. Returns false if that is not needed, or not possible now.
    pub(super) fn start_recovery(
        &mut self,
        cx: &mut PgContext,
        entry_key: Key,
        priority: RecoveryPriority,
    ) -> bool {
        let Some(object) = cx.shared.entries.get(entry_key).or_bug().map(|entry| entry.id) else {
            return false;
        };
        if !self.serves() {
            return false;
        }
        let awaits_lookup = priority == RecoveryPriority::Foreground && self.compare_early(cx, object);

        let Some(entry) = cx.shared.entries.get(entry_key).filter(|entry| !entry.is_locked()) else {
            return false;
        };

        if self.needs_decision(cx, entry) {
            let has_slot = priority == RecoveryPriority::Foreground || cx.may_decide();
            return has_slot && self.resolve_divergence(cx, entry_key);
        }
        // One read then serves all members that turn out to lack the object.
        if awaits_lookup || self.recovery_targets(entry.id).is_empty() {
            return false;
        }

        let Some(key) = self.insert_recovery(cx, entry_key, priority) else { return false };
        self.poll_recovery(cx, key);
        true
    }

    /// Whether some member's state outranks the one that would be pushed. A change in flight outranks every loser by itself.
    fn needs_decision(&self, cx: &PgContext, entry: &ObjectEntry) -> bool {
        let mut needs_stamp = self.divergences.get(entry.id).is_some() && entry.inflight.is_empty();
        if cx.planted.has(Bug::UndoneWithoutStamp) {
            needs_stamp = false;
        }

        needs_stamp || self.divergences.awaits(entry.id)
    }

    /// Locks an object for its recovery on the members that lack it.
    fn insert_recovery(
        &mut self,
        cx: &mut PgContext,
        entry_key: Key,
        priority: RecoveryPriority,
    ) -> Option<Key> {
        let entry = cx.shared.entries.get_mut(entry_key).or_bug()?;
        let recovery = Recovery::new(entry_key, entry, self.recovery_targets(entry.id), priority);
        if recovery.is_background() {
            cx.shared.rounds.background_recoveries += 1;
        }

        let key = self.recoveries.insert(&mut cx.work.recoveries, recovery);
        entry.lock = ObjectLock::Recovery(key);
        Some(key)
    }

    /// Removes a recovery, and unlocks its object.
    fn remove_recovery(&mut self, cx: &mut PgContext, key: Key) -> Option<Recovery> {
        let recovery = self.recoveries.remove(&mut cx.work.recoveries, key).or_bug()?;
        if recovery.is_background() {
            cx.shared.rounds.background_recoveries = cx.shared.rounds.background_recoveries.saturating_sub(1);
        }

        cx.unlock(recovery.entry);
        Some(recovery)
    }

    /// Turns a fetch into the recovery of an object that cannot be read as a whole.
    pub(super) fn push_fetched(
        &mut self,
        cx: &mut PgContext,
        fetch_key: Key,
        presence: Presence,
        content: PushContent,
    ) {
        let Some(fetch) = cx.work.fetches.get(fetch_key).or_bug() else { return };
        let entry_key = fetch.entry;
        if self.recovery_targets(fetch.object).is_empty() {
            return self.end_fetch(cx, fetch_key, RECOVERY_RETRY_MS);
        }

        self.fetches.discard(&mut cx.work.fetches, fetch_key);
        if let Some(key) = self.insert_recovery(cx, entry_key, RecoveryPriority::Foreground) {
            self.start_pushes(cx, key, presence, content);
        }
    }

    /// Starts an object's recovery if a change in flight waits for it.
    pub(super) fn recover_for_inflight(&mut self, cx: &mut PgContext, entry_key: Key) {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        let left_out = self.left_to_recovery(entry.id);
        if entry.inflight.any(&cx.shared.ops, |op| op.pending.intersects(left_out)) {
            self.start_recovery(cx, entry_key, RecoveryPriority::Foreground);
        }
    }

    /// A change of the object has been confirmed or has ended. A recovery or repair may have waited for that.
    pub(super) fn poll_draining_job(&mut self, cx: &mut PgContext, entry_key: Key) {
        match cx.lock_of(entry_key) {
            ObjectLock::Recovery(key) => self.poll_recovery(cx, key),
            ObjectLock::Fetch(key) => self.poll_repair(cx, key),
            ObjectLock::Free | ObjectLock::OwnChange | ObjectLock::Merge | ObjectLock::Scrub(_) => {}
        }
    }

    /// Reads the object, once the changes in flight are on the copies that it is read from.
    pub(super) fn poll_recovery(&mut self, cx: &mut PgContext, key: Key) {
        // A recovery that was parked may have been abandoned since.
        let Some(recovery) = cx.work.recoveries.get(key) else { return };
        if recovery.stage() != RecoveryStage::Draining {
            return;
        }

        let Some(entry) = cx.shared.entries.get(recovery.entry).or_bug() else { return };
        let ObjectEntry { id: object, presence, .. } = *entry;
        let sources = if self.is_coded() { !self.left_to_recovery(object) } else { MemberSet::LOCAL };
        if entry.inflight.any(&cx.shared.ops, |op| op.pending.intersects(sources) || op.is_refused()) {
            return;
        }
        if !matches!(presence, Presence::Live(_)) {
            return self.start_pushes(cx, key, presence, PushContent::Nothing);
        }

        let targets = recovery.targets();
        let extent = self.plan_push(cx, object, targets);
        match self.read_for_push(cx, key.tagged(ticket::RECOVERY_READ), object, extent, targets) {
            Ok(()) => {
                if let Some(recovery) = cx.work.recoveries.get_mut(key).or_bug() {
                    recovery.start_reading(presence, extent);
                }
            }
            Err(StoreError::Busy) => cx.shared.rounds.parked_recoveries.push((self.key, key)),
            Err(error) => self.end_recovery(cx, key, error.status()),
        }
    }

    pub(super) fn on_recovery_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let read = match result {
            Ok(read) => read,
            Err(error) => return self.on_recovery_read_error(cx, key, error),
        };
        let Some(&Recovery { object, .. }) = cx.work.recoveries.get(key).or_bug() else { return };
        let Some(confirmation) = self.start_confirmation(cx, key.tagged(request::PUSH), object, &read) else {
            return self.start_pushes(cx, key, read.presence, PushContent::Replica(read));
        };

        if let Some(recovery) = cx.work.recoveries.get_mut(key).or_bug() {
            recovery.unconfirmed = Some(Box::new(UnconfirmedRead { read, confirmation }));
        }
    }

    /// A member has voted on what a recovery has read (`confirm`).
    pub(super) fn on_recovery_hashes(&mut self, cx: &mut PgContext, key: Key, reply: &Frame) {
        self.on_hashes_status(cx, &reply.header);

        let Some(recovery) = cx.work.recoveries.get_mut(key) else { return };
        let Some(unconfirmed) = &mut recovery.unconfirmed else { return };
        Self::count_hashes(&mut unconfirmed.confirmation, reply);
        let Some(outcome) = unconfirmed.confirmation.outcome() else { return };
        let Some(unconfirmed) = recovery.unconfirmed.take().or_bug() else { return };
        let UnconfirmedRead { read, confirmation } = *unconfirmed;

        self.report_dissent(cx, confirmation.object, &outcome);
        match outcome {
            ConfirmationOutcome::Confirmed => {
                self.start_pushes(cx, key, read.presence, PushContent::Replica(read))
            }
            ConfirmationOutcome::Outvoted(vote) => self.repair_before_recovery(cx, key, vote),
            ConfirmationOutcome::Tied(blocks) => self.push_without(cx, key, &read, blocks),
            ConfirmationOutcome::Incomplete => self.end_recovery(cx, key, Status::Busy),
        }
    }

    /// Pushes an object with the marks of lost blocks in the place of some.
    fn push_without(&mut self, cx: &mut PgContext, key: Key, read: &ObjectData, blocks: u32) {
        let Some(recovery) = cx.work.recoveries.get_mut(key).or_bug() else { return };

        // Stores take such marks only with a whole object.
        if recovery.extent() != PushExtent::Whole {
            for index in recovery.targets().iter() {
                self.members[index].mark_wholly_missing(recovery.object);
            }
            recovery.restart();
            return self.poll_recovery(cx, key);
        }

        let Some(PackedBlocks { mask, data, crcs }) = PackedBlocks::of(read).with_lost(cx.env, blocks) else {
            return self.end_recovery(cx, key, Status::Busy);
        };
        let presence = read.presence;
        self.start_pushes(cx, key, presence, PushContent::Replica(ObjectData { presence, mask, data, crcs }));
    }

    /// The blocks of a coded object have been read.
    pub(super) fn on_recovery_decoded(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<Decoded, StoreError>,
    ) {
        // The reads of abandoned recoveries are delivered, too.
        let Some(recovery) = cx.work.recoveries.get(key) else { return };
        let presence = recovery.presence();
        let extent = recovery.extent();
        let targets = recovery.targets();

        match result.and_then(|found| self.shards_for_push(cx, &found, extent, targets)) {
            Ok(shards) => self.start_pushes(cx, key, presence, shards),
            Err(error) => self.on_recovery_read_error(cx, key, error),
        }
    }

    fn on_recovery_read_error(&mut self, cx: &mut PgContext, key: Key, error: StoreError) {
        if error.is_bad_block() {
            self.repair_before_recovery(cx, key, ContentVote::default());
        } else {
            self.end_recovery(cx, key, error.status());
        }
    }

    fn repair_before_recovery(&mut self, cx: &mut PgContext, key: Key, vote: ContentVote) {
        let Some(recovery) = cx.work.recoveries.get(key).or_bug() else { return };
        let entry_key = recovery.entry;

        // In the background, repairs share their bound with divergences.
        if !recovery.is_background() || cx.may_decide() {
            self.remove_recovery(cx, key);
            self.start_block_search(cx, entry_key, FetchPurpose::Repair, vote);
        } else {
            self.end_recovery(cx, key, Status::Corrupt);
        }
    }

    pub(super) fn on_push_reply(&mut self, cx: &mut PgContext, key: Key, header: &Header) {
        let Some(recovery) = cx.work.recoveries.get_mut(key).or_bug() else { return };
        let Some(index) = self.members.index_of(header.slice) else { return };
        let member = &mut self.members[index];
        member.seals.record_push();

        // The push may have been sent twice, or the recovery has started over.
        if !recovery.is_sending_to(index) {
            return;
        }

        match header.status {
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, index),
            // A record without the member follows.
            Status::ShuttingDown => {}
            Status::OutOfSync if recovery.extent() != PushExtent::Whole => {
                // The member has another state of the object than when it was compared.
                member.mark_wholly_missing(recovery.object);
                recovery.restart();
                self.poll_recovery(cx, key);
            }
            status => {
                let was_last = recovery.remove_target(index);
                if status == Status::Ok {
                    self.on_push_stored(cx, key, index);
                } else {
                    self.on_push_refused(cx, key, index, status);
                }

                if was_last {
                    self.end_recovery(cx, key, status);
                }
            }
        }
    }

    fn on_push_stored(&mut self, cx: &mut PgContext, key: Key, index: usize) {
        let Some(recovery) = cx.work.recoveries.get(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get(recovery.entry).or_bug() else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.missing.remove(&recovery.object);
        cx.shared.metrics.recovered_objects.add(1);

        // The object was read with all changes in flight in it.
        for op_key in entry.inflight.select(&cx.shared.ops, |_| true) {
            self.confirm(cx, op_key, MemberSet::of(index));
        }

        self.update_fullness(cx, index, Status::Ok);
        self.send_dedup_logs(cx);
        self.publish_in_sync(cx);
    }

    fn on_push_refused(&mut self, cx: &mut PgContext, key: Key, index: usize, status: Status) {
        let Some(recovery) = cx.work.recoveries.get(key).or_bug() else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if status != Status::NoSpace || !member.is_too_full {
            tracing::warn!(object = %recovery.object, slice = %member.slice, %status, "member cannot take an object");
        }
        member.pause_recovery(cx.now().plus_ms(RECOVERY_RETRY_MS));

        match status {
            Status::Io => self.desync(cx, index, Desync::Failed),
            Status::NoSpace if member.is_promotable() => self.desync(cx, index, Desync::Behind),
            Status::NoSpace if !recovery.is_background() => {
                self.proceed_without_full(cx, recovery.entry, index)
            }
            // The object is still missing, and is tried again after the pause.
            _ => {}
        }
        self.update_fullness(cx, index, status);
    }

    /// Ends a recovery. After a failure, the waiters that needed it fail too.
    fn end_recovery(&mut self, cx: &mut PgContext, key: Key, status: Status) {
        let Some(recovery) = self.remove_recovery(cx, key) else { return };
        let Recovery { entry: entry_key, object, .. } = recovery;

        // A shard can be whole although other blocks of its object are lost.
        let is_still_damaged = recovery.has_lost_blocks() || (self.is_coded() && self.damage.is_lost(object));
        let is_background = recovery.is_background();
        let unanswered = recovery.targets();
        // The waiters may need its buffers.
        drop(recovery);

        if status == Status::Ok && !is_still_damaged {
            self.clear_damage(cx, object);
        } else if is_background {
            self.pause_recovery(cx, unanswered);
        }

        match status {
            // A nearly full member refuses only the background, so a change that waits gets an attempt of its own.
            Status::Ok | Status::NoSpace if is_background => self.recover_for_inflight(cx, entry_key),
            Status::Ok => {}
            Status::NoSpace => self.fail_waiters(cx, entry_key, Status::NoSpace),
            _ => self.fail_waiters(cx, entry_key, Status::NotActive),
        }
        self.start_waiters(cx, entry_key);

        self.schedule_recovery(cx);
        self.schedule_purge(cx);
        self.schedule_count_report(cx);
    }

    /// Lets the background leave these members alone for a while. What has failed may fail at once and every time, for instance
    /// while the local store closes, and the core's turn would then never end.
    pub(super) fn pause_recovery(&mut self, cx: &PgContext, members: MemberSet) {
        for index in members.iter() {
            if let Some(member) = self.members.get_mut(index).or_bug() {
                member.pause_recovery(cx.now().plus_ms(RECOVERY_RETRY_MS));
            }
        }
    }

    pub(super) fn abandon_recoveries(&mut self, cx: &mut PgContext) {
        for key in self.recoveries.keys(&cx.work.recoveries) {
            self.remove_recovery(cx, key);
        }
    }

    /// Starts the background's next recovery. On a hard disk it starts several neighbours, to be read together.
    pub(super) fn on_recovery_turn(&mut self, cx: &mut PgContext, urgency: Urgency) {
        if !self.recoveries.begin_turn(urgency) {
            return;
        }

        // If nothing can start now, the next tick schedules the PG again.
        for _ in 0..cx.shared.piece_left(self.at).unwrap_or(1) {
            let next = self.next_missing(cx);
            self.schedule_backfill(cx);
            let Some(object) = next else { return };
            let Some(entry_key) = self.ensure_entry(cx, object) else { return };
            if !self.start_recovery(cx, entry_key, RecoveryPriority::Background) {
                return self.drop_if_idle(cx, entry_key);
            }

            let written = cx.store_ref().map_or(0, |store| store.written_mask(object));
            let lacking = self.members.known_to_lack(object);
            let extent = self.plan_push(cx, object, lacking);
            let copies = if self.is_coded() { 1 } else { lacking.iter().count() };
            cx.charge_recovery(written & extent.blocks(), copies as u64);

            self.schedule_recovery(cx);
            self.drop_if_idle(cx, entry_key);
        }
    }

    /// The next object to recover, from the first member that has one due.
    fn next_missing(&mut self, cx: &PgContext) -> Option<ObjectId> {
        let now = cx.now();
        let is_coded = self.is_coded();

        // Blocks that are marked as lost do not turn up any more, so there is nothing to wait for.
        let is_marked =
            |object| is_coded && Self::stripe_of(cx, object).marks.is_some_and(|marks| marks.lost != 0);
        let is_due = |object: &ObjectId| !self.damage.is_postponed(*object, now) || is_marked(*object);
        self.members.iter_mut().find_map(|member| member.advance_recovery(now, is_due))
    }

    /// Runs once per tick, for the changes in flight that no further event would move on.
    pub(super) fn retry_stalled_changes(&mut self, cx: &mut PgContext) {
        // A busy store may have refused to undo these.
        for key in self.ops.select(&cx.shared.ops, |op| op.is_refused() && op.pending.is_empty()) {
            self.finish_change(cx, key);
        }

        // Their recovery may have failed, or may now need fewer copies to drain.
        let is_stalled = |entry: &ObjectEntry| {
            !entry.inflight.is_empty() && (entry.is_locked() || !self.members.lacking(entry.id).is_empty())
        };
        for entry_key in self.entries.select(&cx.shared.entries, is_stalled) {
            self.poll_draining_job(cx, entry_key);
            self.recover_for_inflight(cx, entry_key);
        }
    }
}
