//! Everything that can happen to a primary, and where it goes.

use super::{Context, MemberState, Primary};
use crate::gather::Gathered;
use crate::rounds::Urgency;
use crate::slab::Key;
use engine_store::{ObjectData, ReadData, StoreError};
use placement::ScrubDepth;
use reactor::Frame;
use wire::{Header, ObjectId, SliceId, Status};

/// One event. A key names the operation, repair, fetch or check that it concerns.
pub(crate) enum PgEvent<'a> {
    /// A client's operation may start, and belongs to the primary from now on.
    Admitted(Key),
    /// The own store has made a change durable.
    Stored(Key),

    // The own store has read something.
    Read(Key, Result<ReadData, StoreError>),
    Gathered(Key, Gathered),
    RepairRead(Key, Result<ObjectData, StoreError>),
    FetchRead(Key, Result<ObjectData, StoreError>),
    CheckRead(Key, Result<ObjectData, StoreError>),
    RowsRead(Key, Result<ObjectData, StoreError>),
    /// All that can be had of some blocks of a coded object is here.
    RowsFound(Key),
    /// The own store has taken the winner of a coded object's divergence.
    Completed,

    // A member has answered.
    ChangeReply(Key, &'a Header),
    PushReply(Key, &'a Header),
    FetchReply(Key, Frame),
    RowsReply(Key, Frame),
    RebuildReply(Key, &'a Frame),
    VerifyReply(Key, &'a Frame),
    ActivateReply(&'a Frame),
    OriginsReply(&'a Header),
    DigestsReply(&'a Frame),
    LookupReply(&'a Frame),
    ListReply(&'a Frame),
    ScrubListReply(&'a Frame),

    /// The record that has made it primary.
    FirstEpoch,
    /// Another record of its epoch.
    SameEpoch,
    /// The record of the very next epoch, with these members.
    NextEpoch(Vec<MemberState>),
    /// The own slice has finished earlier changes, or has counted what it holds.
    Settled,
    /// It gives the PG away; `StepDown` follows.
    GiveAway,
    /// Its last event. Operations that have changed nothing get this answer.
    StepDown(Status),

    /// The connection to this peer is up.
    PeerUp(usize),
    PeerDown(usize),
    /// Some peer has been silent for too long.
    PeerSilent,
    /// Meanwhile another one has been heard, for the first time since the last look.
    PeerHeard,
    /// A peer is within reach again.
    PeerBack,
    /// Members that did not activate are asked again.
    RetryLinks,
    /// Once per tick: what waits for the control core is said again.
    Repeat,
    /// Once per tick: what has paused goes on.
    Tick,

    /// The control core wants the PG scrubbed.
    Scrub(ScrubDepth),
    /// An object of a removed image lies on this slice.
    Orphan(SliceId, ObjectId),
    /// A revision has settled: what was paused may go on.
    Resume,
    /// The turn of a `compaction::CompactionJob`.
    Compact(Key),
    /// A turn that it has asked for (`Rounds`).
    Turn(Job),
}

/// Work that the PGs of a core do in turn.
pub(crate) enum Job {
    Scan,
    Divergence,
    Recovery(Urgency),
    /// A repair that a full store made wait.
    Retry(Key),
    Purge,
    Scrub,
    Report,
}

impl Primary {
    /// Handles one event. Inlined, so that on the data path only the call of its handler remains.
    #[inline(always)]
    pub(crate) fn step(&mut self, event: PgEvent, cx: &mut Context) {
        match event {
            PgEvent::Admitted(op) => self.begin(cx, op),
            PgEvent::Stored(op) => self.stored(cx, op),
            PgEvent::Read(op, result) => self.read_done(cx, op, result),
            PgEvent::Gathered(op, gathered) => self.gathered(cx, op, gathered),
            PgEvent::Resume => self.resume(cx),
            PgEvent::Compact(job) => self.compact(cx, job),
            PgEvent::RepairRead(key, result) => self.repair_read_done(cx, key, result),
            PgEvent::FetchRead(key, result) => self.fetch_read_done(cx, key, result),
            PgEvent::CheckRead(key, result) => self.check_read_done(cx, key, result),
            PgEvent::RowsRead(key, result) => self.rows_read(cx, key, result),
            PgEvent::RowsReply(key, frame) => self.rows_reply(cx, key, frame),
            PgEvent::RowsFound(key) => self.deliver_rows(cx, key),
            PgEvent::RebuildReply(key, frame) => self.rebuild_reply(cx, key, frame),
            PgEvent::Completed => self.on_winner_stored(cx),
            PgEvent::ChangeReply(op, header) => self.sub_reply(cx, op, header),
            PgEvent::PushReply(key, header) => self.push_reply(cx, key, header),
            PgEvent::FetchReply(key, frame) => self.fetch_reply(cx, key, frame),
            PgEvent::VerifyReply(key, frame) => self.verify_reply(cx, key, frame),
            PgEvent::ActivateReply(frame) => self.activate_reply(cx, frame),
            PgEvent::OriginsReply(header) => self.origins_reply(cx, header),
            PgEvent::DigestsReply(frame) => self.digests_reply(cx, frame),
            PgEvent::LookupReply(frame) => self.lookup_reply(cx, frame),
            PgEvent::ListReply(frame) => self.list_reply(cx, frame),
            PgEvent::ScrubListReply(frame) => self.scrub_listed(cx, frame),
            PgEvent::FirstEpoch => {
                self.adopt_losses(cx);
                self.advance(cx);
                self.report_later(cx);
            }
            PgEvent::SameEpoch => self.refresh(cx),
            PgEvent::NextEpoch(members) => self.contiguous(cx, members),
            PgEvent::Settled => self.advance(cx),
            PgEvent::GiveAway => self.report_stopping(cx),
            PgEvent::StepDown(status) => self.resign(cx, status),
            PgEvent::PeerUp(peer) => self.peer_up(cx, peer),
            PgEvent::PeerDown(peer) => self.peer_down(cx, peer),
            PgEvent::PeerSilent => self.go_on_without(cx),
            PgEvent::PeerHeard => self.leave_out(cx),
            PgEvent::PeerBack => self.cut_off_ticks = 0,
            PgEvent::RetryLinks => self.activate_members(cx),
            PgEvent::Repeat => self.repeat(cx),
            PgEvent::Tick => {
                self.outwait_epoch(cx);
                self.resume_recovery(cx);
                self.tend_layers(cx);
            }
            PgEvent::Scrub(depth) => self.scrub(cx, depth),
            PgEvent::Orphan(slice, object) => self.delete_orphan(cx, slice, object),
            PgEvent::Turn(Job::Scan) => self.scan_turn(cx),
            PgEvent::Turn(Job::Divergence) => self.divergence_turn(cx),
            PgEvent::Turn(Job::Recovery(urgency)) => self.recovery_turn(cx, urgency),
            PgEvent::Turn(Job::Retry(repair)) => self.step_repair(cx, repair),
            PgEvent::Turn(Job::Purge) => self.purge_turn(cx),
            PgEvent::Turn(Job::Scrub) => self.scrub_turn(cx),
            PgEvent::Turn(Job::Report) => self.report_turn(cx),
        }
    }
}
