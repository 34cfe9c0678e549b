//! Everything that can happen to a primary, and where it goes.

use super::{MemberState, PgContext, Primary};
use crate::gather::Gathered;
use crate::rounds::Urgency;
use crate::slab::Key;
use engine_store::{ObjectData, ReadData, StoreError};
use placement::ScrubDepth;
use reactor::Frame;
use wire::{Header, ObjectId, SliceId, Status};

/// One event. A key names the operation or job that it concerns.
pub(crate) enum PgEvent<'a> {
    /// A client's operation belongs to the primary from now on.
    Admitted(Key),
    /// The local store has made a change durable.
    Stored(Key),
    /// The local store has made the winner of a coded object's divergence durable.
    WinnerStored,

    // The local store has read something.
    Read(Key, Result<ReadData, StoreError>),
    Gathered(Key, Gathered),
    RecoveryRead(Key, Result<ObjectData, StoreError>),
    FetchRead(Key, Result<ObjectData, StoreError>),
    CheckRead(Key, Result<ObjectData, StoreError>),
    RowsRead(Key, Result<ObjectData, StoreError>),
    /// A read of shards has all that can be had.
    RowsFound(Key),

    // A member has answered.
    ChangeReply(Key, &'a Header),
    PushReply(Key, &'a Header),
    FetchReply(Key, Frame),
    RowsReply(Key, Frame),
    RebuildReply(Key, &'a Frame),
    RecoveryHashes(Key, &'a Frame),
    CompactionHashes(Key, &'a Frame),
    VerifyReply(Key, &'a Frame),
    ActivateReply(&'a Frame),
    OriginsReply(&'a Header),
    DigestsReply(&'a Frame),
    LookupReply(&'a Frame),
    ListReply(&'a Frame),
    BackfillReply(&'a Frame),
    ScrubListReply(&'a Frame),

    /// The record that has made it primary.
    FirstEpoch,
    /// Another record of its epoch.
    SameEpoch,
    /// The record of the very next epoch, with these members.
    NextEpoch(Vec<MemberState>),
    /// The local slice has finished earlier changes, or has counted what it holds.
    Settled,
    /// It gives the PG away; `StepDown` follows.
    GiveAway,
    /// Its last event. Operations that have changed nothing get this answer.
    StepDown(Status),

    /// The connection to this peer is up.
    PeerUp(usize),
    PeerDown(usize),
    /// Members that did not activate are asked again.
    RetryLinks,
    /// Once per tick: requests to the control core that are still open are sent again.
    Repeat,
    /// Once per tick: work that has paused continues.
    Tick,

    /// The control core wants the PG scrubbed.
    Scrub(ScrubDepth),
    /// An object of a removed image lies on this slice.
    Orphan(SliceId, ObjectId),
    /// A revision of the layers has settled, so paused operations may continue.
    Resume,
    /// The turn of a job of compaction.
    Compact(Key),
    /// A turn that it has asked for (`Rounds`).
    Turn(PgJob),
}

/// Work that the PGs of a core do in turn.
pub(crate) enum PgJob {
    Backfill,
    Divergence,
    Recovery(Urgency),
    /// A recovery that a busy store made wait.
    Retry(Key),
    Purge,
    Scrub,
    Report,
    /// Of the blocks that count for quotas.
    Count,
}

impl Primary {
    /// Handles one event. It is inlined, so that on the data path only the call of the handler remains.
    #[inline(always)]
    pub(crate) fn step(&mut self, event: PgEvent, cx: &mut PgContext) {
        match event {
            PgEvent::Admitted(op) => self.on_admitted(cx, op),
            PgEvent::Stored(op) => self.on_stored(cx, op),
            PgEvent::WinnerStored => self.on_winner_stored(cx),

            PgEvent::Read(op, result) => self.on_read(cx, op, result),
            PgEvent::Gathered(op, gathered) => self.on_gathered(cx, op, gathered),
            PgEvent::RecoveryRead(key, result) => self.on_recovery_read(cx, key, result),
            PgEvent::FetchRead(key, result) => self.on_fetch_read(cx, key, result),
            PgEvent::CheckRead(key, result) => self.on_check_read(cx, key, result),
            PgEvent::RowsRead(key, result) => self.on_rows_read(cx, key, result),
            PgEvent::RowsFound(key) => self.deliver_rows(cx, key),

            PgEvent::ChangeReply(op, header) => self.on_change_reply(cx, op, header),
            PgEvent::PushReply(key, header) => self.on_push_reply(cx, key, header),
            PgEvent::FetchReply(key, frame) => self.on_fetch_reply(cx, key, frame),
            PgEvent::RowsReply(key, frame) => self.on_rows_reply(cx, key, frame),
            PgEvent::RebuildReply(key, frame) => self.on_rebuild_reply(cx, key, frame),
            PgEvent::RecoveryHashes(key, frame) => self.on_recovery_hashes(cx, key, frame),
            PgEvent::CompactionHashes(key, frame) => self.on_compaction_hashes(cx, key, frame),
            PgEvent::VerifyReply(key, frame) => self.on_verify_reply(cx, key, frame),
            PgEvent::ActivateReply(frame) => self.on_activate_reply(cx, frame),
            PgEvent::OriginsReply(header) => self.on_origins_reply(cx, header),
            PgEvent::DigestsReply(frame) => self.on_digests_reply(cx, frame),
            PgEvent::LookupReply(frame) => self.on_lookup_reply(cx, frame),
            PgEvent::ListReply(frame) => self.on_list_reply(cx, frame),
            PgEvent::BackfillReply(frame) => self.on_backfill_reply(cx, frame),
            PgEvent::ScrubListReply(frame) => self.on_scrub_list_reply(cx, frame),

            PgEvent::FirstEpoch => self.on_first_epoch(cx),
            PgEvent::SameEpoch => self.on_same_epoch(cx),
            PgEvent::NextEpoch(members) => self.on_next_epoch(cx, members),
            PgEvent::Settled => self.advance_peering(cx),
            PgEvent::GiveAway => self.publish_stopping(cx),
            PgEvent::StepDown(status) => self.step_down(cx, status),

            PgEvent::PeerUp(peer) => self.on_peer_up(cx, peer),
            PgEvent::PeerDown(peer) => self.on_peer_down(cx, peer),
            PgEvent::RetryLinks => self.activate_members(cx),
            PgEvent::Repeat => self.republish(cx),
            PgEvent::Tick => self.on_tick(cx),

            PgEvent::Scrub(depth) => self.request_scrub(cx, depth),
            PgEvent::Orphan(slice, object) => self.delete_orphan(cx, slice, object),
            PgEvent::Resume => self.resume_paused_ops(cx),
            PgEvent::Compact(job) => self.on_compaction_turn(cx, job),
            PgEvent::Turn(PgJob::Backfill) => self.on_backfill_turn(cx),
            PgEvent::Turn(PgJob::Divergence) => self.on_divergence_turn(cx),
            PgEvent::Turn(PgJob::Recovery(urgency)) => self.on_recovery_turn(cx, urgency),
            PgEvent::Turn(PgJob::Retry(recovery)) => self.poll_recovery(cx, recovery),
            PgEvent::Turn(PgJob::Purge) => self.on_purge_turn(cx),
            PgEvent::Turn(PgJob::Scrub) => self.on_scrub_turn(cx),
            PgEvent::Turn(PgJob::Report) => self.on_report_turn(cx),
            PgEvent::Turn(PgJob::Count) => self.on_count_turn(cx),
        }
    }

    fn on_tick(&mut self, cx: &mut PgContext) {
        if reactor::invariant::IS_TESTED {
            self.check_invariants(cx);
        }
        self.expire_supersession(cx);

        // Pauses may have ended, and links may have come back.
        self.schedule_divergences(cx);
        self.schedule_recovery(cx);
        self.age_tombstones(cx);
        self.schedule_purge(cx);
        self.retry_stalled_changes(cx);
        self.resume_paused_ops(cx);

        if self.serves() && cx.lease_holds() && !self.divergences.awaits_any() {
            self.lower_in_flight_bound(cx);
            self.resume_compaction(cx);
            self.send_seals(cx);
        }
    }
}
