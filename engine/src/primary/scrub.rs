//! Scrub: the primary of a PG looks whether all copies of every object are there and equal, before a reader or
//! the loss of a disk finds out.
//!
//! A light run compares versions and which blocks are written, which is in memory; a deep one has every copy read,
//! piece by piece, and compared with its checksums, and its contents with the other copies (`vote`).
//! A `ScrubCheck` locks its object for one piece: changes wait, reads continue. A bad own copy and outvoted blocks are repaired (`fetch`).
//! A member's copy that is bad or in another state is made equal to the primary's. Shards differ by design, so their sums are checked
//! against the code (`coded::rewrite`).
//!
//! The control core says which PG is due (`ToData::Scrub`) and gets a report. A run ends with its epoch,
//! unreported: the control core asks the next primary.
//!
//! *Limits:* a deep check of an object holds up its writers for as long as the slowest copy takes to read 32 KiB; a run that
//! an epoch's end interrupts starts over.

use super::fetch::FetchPurpose;
use super::state::damage::Damage;
use super::state::members::PagePosition;
use super::state::scrubs::{MemberFinding, MemberPage, ScrubCheck, ScrubPiece, ScrubSource, ScrubUnit};
use super::{PgContext, Primary};
use crate::config::{PIECE_OBJECTS, SCRUB_PARALLEL, SCRUB_PARALLEL_BUSY, SCRUBS_QUEUED_MAX};
use crate::member_set::OWN;
use crate::msg::ToControl;
use crate::op::ObjectLock;
use crate::payload::bytes_of;
use crate::peer::request;
use crate::planted::Bug;
use crate::share::BackgroundTurn;
use crate::shared::Shared;
use crate::slab::Key;
use crate::ticket;
use crate::vote::{ContentVote, HASHES_SEED, block_hashes};
use engine_store::{ObjectData, Presence, StoreError};
use placement::ScrubDepth;
use reactor::Frame;
use reactor::invariant::OrBug;
use std::num::NonZeroU64;
use wire::shard::Shard;
use wire::{
    BLOCK_BYTES, FrameKind, Holds, ListEntry, OBJECT_BYTES, ObjectId, Status, VerifyEntry, block_crc,
};

/// What a check costs of the rate beside its reads: a message to each member.
const CHECK_COST_BYTES: u64 = BLOCK_BYTES as u64;
/// The pause after a piece that some copy was too busy to read.
const BUSY_PAUSE_MS: u64 = 10;
/// The seed that asks for no sums or hashes.
const NO_SEED: u64 = 0;

/// What a scrub compares of one copy.
#[derive(Default)]
pub(crate) struct CopySummary {
    pub(crate) entry: VerifyEntry,
    /// The sums of a shard's rows or the hashes of a copy's blocks, if it was read.
    pub(crate) sums: Vec<u8>,
}

fn digest_of_words(words: &[u32]) -> u32 {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    block_crc(&bytes)
}

impl Shared {
    /// Summarises a slice's copy of an object, from the index and from what was `read` of it. Members answer with this, too.
    pub(crate) fn summarise_copy(
        &self,
        at: usize,
        shard: Option<Shard>,
        object: ObjectId,
        read: Option<ObjectData>,
        seed: u64,
    ) -> CopySummary {
        let Some(store) = self.store_ref(at) else { return CopySummary::default() };
        let mut presence = self.comparable(at, shard, object);
        let mut digest = 0;
        let mut sums = Vec::new();

        if let Some(shard) = shard {
            let marks = store.shard_states(object).newest().stripe.marks.unwrap_or_default();
            digest = digest_of_words(&marks.to_words());
            if let Some(read) = read {
                sums = crate::shards::sums(shard, read, seed);
            }
        } else if let Some(read) = read {
            presence = read.presence;
            digest = digest_of_words(read.crcs.as_slice());
            if seed != NO_SEED
                && let Some(data) = &read.data
            {
                sums = block_hashes(data.as_slice());
            }
        }

        let holds = match presence {
            Presence::Absent => Holds::Nothing,
            Presence::Live(_) => Holds::Object,
            Presence::Tombstone(_) => Holds::Tombstone,
        };
        let version = presence.version().unwrap_or_default();
        CopySummary { entry: VerifyEntry { holds, version, mask: store.written_mask(object), digest }, sums }
    }
}

/// Runs.
impl Primary {
    /// Queues a scrub. If the core has too many, the control core asks again later.
    pub(super) fn request_scrub(&mut self, cx: &mut PgContext, depth: ScrubDepth) {
        let is_on_hard_disk = cx.shared.piece_left(self.at).is_some();
        let unit = if self.is_coded() || is_on_hard_disk { ScrubUnit::Object } else { ScrubUnit::Piece };

        if cx.shared.rounds.scrubbing.len() < SCRUBS_QUEUED_MAX
            && self.scrubs.request(self.id.pool, depth, unit)
        {
            cx.shared.rounds.scrubbing.push_back(self.key);
        }
    }

    /// Takes one step of the running scrub, and asks for another turn unless it has to wait.
    pub(super) fn on_scrub_turn(&mut self, cx: &mut PgContext) {
        if !self.may_scrub(cx) || !self.poll_scrub_budget(cx) {
            return;
        }
        let Some(run) = self.scrubs.running().or_bug() else { return };

        if let Some(piece) = run.pop_piece() {
            cx.outcome.again = self.start_check(cx, piece);
            return;
        }

        match run.source() {
            ScrubSource::Own { from } => self.queue_local_page(cx, from),
            ScrubSource::Member(page) => self.request_member_page(cx, page),
            ScrubSource::Exhausted if cx.work.checks.len() == 0 => self.finish_scrub(cx),
            ScrubSource::Awaited(_) | ScrubSource::Exhausted => return,
        }
        cx.outcome.again = true;
    }

    fn may_scrub(&self, cx: &PgContext) -> bool {
        // A copy that cannot be asked now would be passed over. Its member comes back, or the epoch ends.
        let all_follow = self.members.iter().all(|member| member.is_up() && member.desync().is_none());
        cx.shared.is_running() && self.serves() && all_follow && cx.lease_holds()
    }

    /// Whether the background's share and the scrub rate allow another check. If only time is lacking, it sets a timer.
    fn poll_scrub_budget(&self, cx: &mut PgContext) -> bool {
        let hard_disk_quota = cx.shared.piece_left(self.at);
        let checks_max = match hard_disk_quota {
            Some(0) => return false,
            Some(_) => PIECE_OBJECTS,
            None => match cx.shared.background_turn(cx.env) {
                BackgroundTurn::Alone => SCRUB_PARALLEL,
                BackgroundTurn::Beside => SCRUB_PARALLEL_BUSY,
                BackgroundTurn::Wait(_) => return false,
            },
        };
        if cx.work.checks.len() >= checks_max {
            return false;
        }

        // The rate does not pause between the reads that a hard disk is to get together.
        let may_pause = hard_disk_quota.is_none_or(|left| left == PIECE_OBJECTS);
        let due_at = cx.shared.rounds.scrub_rate.due_at();
        if may_pause && cx.now() < due_at {
            cx.wake_at(due_at);
            return false;
        }
        true
    }

    fn queue_local_page(&mut self, cx: &mut PgContext, from: ObjectId) {
        let next = self.list_local_page(cx, from).map(|from| PagePosition { cursor: 0, from });
        let Some(run) = self.scrubs.running().or_bug() else { return };
        run.add_page(cx.shared.list_scratch.iter().map(|entry| entry.object), next);
    }

    fn request_member_page(&mut self, cx: &mut PgContext, page: MemberPage) {
        let Some(run) = self.scrubs.running().or_bug() else { return };
        let Some(member) = self.members.get(page.member) else { return run.end_all_lists() };
        run.await_page(page);

        cx.send_peer_header(member.peer, self.list_request(member, request::SCRUB_LIST, page.position));
    }

    /// Queues those of a member's objects that the primary does not have.
    pub(super) fn on_scrub_list_reply(&mut self, cx: &mut PgContext, frame: &Frame) {
        // The reply is late if its run was abandoned, or the page was requested twice.
        let header = &frame.header;
        let Some(run) = self.scrubs.running() else { return };
        let ScrubSource::Awaited(page) = run.source() else { return };
        if self.members.index_of(header.slice) != Some(page.member)
            || header.answered_cursor() != u64::from(page.position.cursor)
        {
            return;
        }

        let payload = bytes_of(frame).filter(|_| header.status == Status::Ok);
        if let Some(entries) = payload.and_then(ListEntry::decode_all) {
            let is_absent = |object: &ObjectId| {
                cx.store_ref().is_some_and(|store| store.lookup(*object) == Presence::Absent)
            };
            let next = header.next_cursor().map(|cursor| PagePosition { cursor, from: header.object });
            return run.add_page(entries.map(|entry| entry.object).filter(is_absent), next);
        }

        // The page was refused, or damaged in transit. What only this member has is left for the next scrub.
        run.end_list();
        if self.shows_newer_epoch(header) {
            self.supersede(header.epoch);
        }
    }

    fn finish_scrub(&mut self, cx: &mut PgContext) {
        let Some(report) = self.scrubs.finish_run(self.id).or_bug() else { return };
        cx.shared.rounds.scrubbing.pop_front();
        cx.shared.metrics.scrubs.add(1);

        if report.depth == ScrubDepth::Deep {
            self.damage.record_deep_scrub(&mut cx.work.damaged, report.errors);
            self.schedule_report(cx);
        }
        cx.send_control(ToControl::Scrubbed(report));
    }

    pub(super) fn abandon_scrubs(&mut self, cx: &mut PgContext) {
        if !self.scrubs.is_empty() {
            cx.shared.rounds.scrubbing.retain(|pg| *pg != self.key);
        }
        for check in self.scrubs.abandon(&mut cx.work.checks) {
            cx.unlock(check.entry);
        }
    }
}

/// Checks.
impl Primary {
    /// Begins the check of a piece. Returns false if another job needs the object first; the piece is then queued again.
    fn start_check(&mut self, cx: &mut PgContext, piece: ScrubPiece) -> bool {
        let is_coded = self.is_coded();
        // Such an object has no version that its shards could be compared at.
        if is_coded && self.divergences.awaits(piece.object) {
            if let Some(run) = self.scrubs.running().or_bug() {
                run.count_uncheckable_object();
            }
            return true;
        }

        let Some(entry_key) = self.ensure_entry(cx, piece.object) else { return true };
        let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() else { return true };
        let Some(run) = self.scrubs.running().or_bug() else { return true };

        // A change in flight that a member lacks may need a recovery to end, and so the lock.
        let may_need_recovery = !entry.inflight.is_empty() && !self.members.lacking(piece.object).is_empty();
        if entry.is_locked() || may_need_recovery {
            run.requeue(piece);
            return false;
        }

        let seed = if is_coded { cx.env.random() } else { HASHES_SEED };
        let check = run.new_check(self.key, entry_key, piece, seed);
        let key = self.scrubs.insert_check(&mut cx.work.checks, check);
        entry.lock = ObjectLock::Scrub(key);

        self.poll_check(cx, key);
        true
    }

    /// A change of the object has ended. A check may have waited for that.
    pub(super) fn poll_draining_check(&mut self, cx: &mut PgContext, entry_key: Key) {
        if let ObjectLock::Scrub(key) = cx.lock_of(entry_key) {
            self.poll_check(cx, key);
        }
    }

    /// Asks all copies, once no change is in flight.
    fn poll_check(&mut self, cx: &mut PgContext, key: Key) {
        let Some(check) = cx.work.checks.get(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get(check.entry).or_bug() else { return };
        if check.has_asked() || !entry.inflight.is_empty() {
            return;
        }

        // A copy that is known to differ is left to recovery.
        let object = check.piece.object;
        let members = self
            .members
            .select(|member| member.is_peered() && member.desync().is_none() && !member.lacks(object));

        let mut copies = members;
        let mut read_bytes = 0;
        if check.is_deep() && matches!(entry.presence, Presence::Live(_)) {
            let Ok(bytes) = self.read_for_check(cx, key, object, check.blocks) else {
                return self.cancel_check(cx, key);
            };
            read_bytes = bytes;
            copies.insert(OWN);
        }
        Self::charge_check(cx, read_bytes);

        let indexed = cx.shared.summarise_copy(self.at, self.shard, object, None, NO_SEED);
        let Some(check) = cx.work.checks.get_mut(key).or_bug() else { return };
        check.mark_asked(copies, indexed.entry);
        for index in members.iter() {
            self.send_verify(cx, key, index);
        }

        if copies.is_empty() {
            self.finish_check(cx, key);
            // No answer will bring the loop back for a hard disk's next turn.
            if cx.shared.piece_left(self.at).is_some() {
                cx.wake_in(0);
            }
        }
    }

    /// Starts reading the local copy, and returns how many bytes that takes.
    fn read_for_check(
        &self,
        cx: &mut PgContext,
        key: Key,
        object: ObjectId,
        blocks: u32,
    ) -> Result<u64, StoreError> {
        let store = cx.shared.store(self.at)?;
        let written = store.written_mask(object);
        store.scrub(cx.env, key.tagged(ticket::SCRUB), object, blocks)?;

        let read = self.shard.map_or(written & blocks, |shard| shard.code().rows_of(written));
        Ok(u64::from(read.count_ones()) * BLOCK_BYTES as u64)
    }

    /// Charges a check to the background's share, and to the scrub rate.
    fn charge_check(cx: &mut PgContext, read_bytes: u64) {
        let cost = CHECK_COST_BYTES + read_bytes;
        cx.charge(cost);

        let rate = NonZeroU64::new(cx.shared.scrub_bytes_per_second());
        cx.shared.rounds.scrub_rate.set(rate);
        cx.shared.rounds.scrub_rate.spend(cx.env.now(), cost);
    }

    fn send_verify(&self, cx: &mut PgContext, key: Key, index: usize) {
        let Some(check) = cx.work.checks.get(key).or_bug() else { return };
        let Some(member) = self.members.get(index).or_bug() else { return };
        if !check.awaits(index) || !member.is_up() {
            return;
        }

        let mut header = self
            .header_for(member, FrameKind::SubVerify, key.tagged(request::VERIFY))
            .with_scrub_seed(check.seed)
            .with_deep_scrub(check.is_deep())
            .with_scrub_blocks(check.blocks);
        header.object = check.piece.object;
        cx.send_peer_header(member.peer, header);
    }

    /// Repeats the open requests to a member that has promised again.
    pub(super) fn resend_checks(&mut self, cx: &mut PgContext, index: usize) {
        for key in self.scrubs.check_keys(&cx.work.checks) {
            self.send_verify(cx, key, index);
        }
        if let Some(run) = self.scrubs.running() {
            run.retry_page(index);
        }
    }

    pub(super) fn on_check_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(check) = cx.work.checks.get_mut(key).or_bug() else { return };
        match result {
            Ok(read) => {
                let summary =
                    cx.shared.summarise_copy(self.at, self.shard, check.piece.object, Some(read), check.seed);
                check.record_copy(OWN, summary.entry, summary.sums);
            }
            Err(error) if error.is_bad_block() => check.record_bad_copy(OWN, error.status()),
            Err(_) => return self.cancel_check(cx, key),
        }

        if check.count_answer(OWN) {
            self.finish_check(cx, key);
        }
    }

    pub(super) fn on_verify_reply(&mut self, cx: &mut PgContext, key: Key, frame: &Frame) {
        let header = &frame.header;
        let Some(check) = cx.work.checks.get_mut(key).or_bug() else { return };
        // A request that was sent again may be answered twice.
        let Some(index) = self.members.index_of(header.slice).filter(|index| check.awaits(*index)) else {
            return;
        };

        match header.status {
            Status::Ok => {
                // A payload that was damaged in transit says nothing of the copy.
                if let Some((entry, sums)) =
                    bytes_of(frame).and_then(|bytes| bytes.split_at_checked(VerifyEntry::BYTES))
                    && let Some(entry) = VerifyEntry::decode(entry)
                {
                    check.record_copy(index, entry, sums.to_vec());
                }
            }
            Status::Corrupt | Status::Io => check.record_bad_copy(index, header.status),
            Status::Busy => check.mark_incomplete(),
            Status::StaleEpoch => return self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => return self.reactivate(cx, index),
            // A record without the member follows, and ends the scrub.
            Status::ShuttingDown => return,
            // The member has not judged its copy. The next scrub asks again.
            _ => {}
        }

        if check.count_answer(index) {
            self.finish_check(cx, key);
        }
    }

    /// All copies have answered. Those that are bad or differ are repaired or recovered.
    fn finish_check(&mut self, cx: &mut PgContext, key: Key) {
        let Some(check) = self.scrubs.remove_check(&mut cx.work.checks, key).or_bug() else { return };
        let object = check.piece.object;
        cx.unlock(check.entry);

        if check.is_incomplete() {
            self.retry_piece(cx, check.piece);
        } else if let Some(run) = self.scrubs.running().or_bug() {
            run.complete_piece(&check);
            cx.shared.metrics.scrubbed_objects.add(u64::from(check.piece.is_first()));
        }
        if check.is_deep() && check.own().is_ok() && !self.is_coded() {
            self.record_readable(cx, object, check.blocks);
        }

        let vote = self.compare_contents(&check);
        let errors = self.judge_copies(cx, &check) + vote.dissenters().count() as u64;
        if errors > 0 {
            cx.shared.metrics.scrub_errors.add(errors);
            self.record_damage(cx, object, Damage::Inconsistent);
            if let Some(run) = self.scrubs.running().or_bug() {
                run.count_bad_piece(object);
            }
        }

        let mut needs_repair = check.own().is_err() || vote.has_winners();
        if cx.planted.has(Bug::ScrubRepairsNothing) {
            needs_repair = false;
        }
        if needs_repair {
            self.start_block_search(cx, check.entry, FetchPurpose::Repair, vote);
        }

        self.schedule_recovery(cx);
        self.schedule_report(cx);
        self.start_waiters(cx, check.entry);
    }

    /// Has the copies that match their checksums vote on each block, and logs those that lose or tie.
    fn compare_contents(&self, check: &ScrubCheck) -> ContentVote {
        // An incomplete check is repeated, and its missing vote might change the outcome.
        let Some(own) = check.own().ok().filter(|_| !self.is_coded() && !check.is_incomplete()) else {
            return ContentVote::default();
        };
        let hashes = check.sums().map(|sums| (sums.member, sums.bytes.as_slice()));
        let vote = ContentVote::count(own.mask & check.blocks, hashes);

        let object = check.piece.object;
        for (member, mask) in vote.dissenters() {
            let slice = self.members.get(member).map_or(self.slice, |member| member.slice);
            for block in wire::layers::blocks(mask) {
                let offset = object.index * OBJECT_BYTES as u64 + (block * BLOCK_BYTES) as u64;
                if vote.has_winner_for(block) {
                    tracing::error!(%object, offset, %slice, "scrub: wrong block with a valid checksum");
                } else {
                    tracing::error!(%object, offset, %slice, "scrub: copies differ, and none has a majority");
                }
            }
        }
        vote
    }

    /// Logs what is wrong, and marks members' copies for recovery. Returns the number of errors.
    fn judge_copies(&mut self, cx: &mut PgContext, check: &ScrubCheck) -> u64 {
        let object = check.piece.object;
        let mut errors = 0;

        for &MemberFinding { member, finding } in check.members() {
            if let Err(status) = finding {
                let slice = self.members.get(member).map(|member| member.slice.0);
                tracing::error!(%object, member, slice, %status, "scrub: bad copy");
                errors += 1;

                // A shard with a bad block is still needed for its other rows.
                if !self.is_coded() {
                    self.mark_for_recovery(cx, member, object);
                }
            } else if let Ok(found) = finding
                && let Ok(own) = check.own()
                && own != found
            {
                tracing::error!(%object, member, ?own, ?found, "scrub: copies differ");
                errors += 1;
                self.mark_for_recovery(cx, member, object);
            }
        }

        if self.is_coded() {
            errors += self.judge_shards(cx, check);
        }
        if let Err(status) = check.own() {
            tracing::error!(%object, %status, "scrub: bad own copy");
            errors += 1;
        }
        errors
    }

    fn mark_for_recovery(&mut self, cx: &PgContext, index: usize, object: ObjectId) {
        if cx.planted.has(Bug::ScrubRepairsNothing) {
            return;
        }

        if let Some(member) = self.members.get_mut(index).or_bug() {
            member.mark_wholly_missing(object);
        }
    }

    /// Queues a piece again that some copy could not read. The run would else count as having seen it, for perhaps a week.
    fn retry_piece(&mut self, cx: &mut PgContext, piece: ScrubPiece) {
        let Some(run) = self.scrubs.running().or_bug() else { return };
        run.requeue(piece);
        cx.shared.rounds.scrub_rate.spend(cx.env.now().plus_ms(BUSY_PAUSE_MS), 0);
    }

    /// Ends a check without a result, because the local store is busy or closing.
    fn cancel_check(&mut self, cx: &mut PgContext, key: Key) {
        let Some(check) = self.scrubs.remove_check(&mut cx.work.checks, key).or_bug() else { return };
        self.retry_piece(cx, check.piece);
        cx.unlock(check.entry);
        self.start_waiters(cx, check.entry);
    }
}
