//! Scrub: the primary of a PG looks whether all copies of every object are there and equal, before a reader or
//! the loss of a disk finds out.
//!
//! A light run compares versions and which blocks are written, which is in memory; a deep one has every copy read,
//! piece by piece, and compared with its checksums, and the checksums compared with each other. A `Check` holds its
//! object for one piece: changes wait, reads go on. What differs is given to recovery: a bad own copy is fetched from another member, any other is
//! made equal to the primary's. Shards differ by design: in place of checksums their sums are compared (`coded::rewrite`).
//!
//! The control core says which PG is due (`ToData::Scrub`) and hears how it went. A run ends with its epoch,
//! unreported: the control core asks the next primary.
//!
//! *Limits:* a deep check of an object holds up its writers for as long as the slowest copy takes to read 32 KiB; a run that
//! an epoch's end interrupts starts over; checkpoints and logs at rest are read when a slice opens, not by scrub.

use super::coded::OWN;
use super::damage::Damage;
use super::{Context, Link, Listing, MemberState, Primary, StateHash};
use crate::config::*;
use crate::msg::{ScrubReport, ToControl};
use crate::op::{Exclusive, LOCAL};
use crate::payload::bytes_of;
use crate::peer::request;
use crate::planted::Bug;
use crate::share::BackgroundTurn;
use crate::shared::{Shared, ShutdownStage};
use crate::slab::Key;
use crate::ticket;
use engine_store::{ObjectData, Presence, StoreError};
use placement::ScrubDepth;
use reactor::Frame;
use reactor::invariant::OrBug;
use std::collections::VecDeque;
use wire::shard::Shard;
use wire::{BLOCK_BYTES, FrameKind, Holds, ListEntry, ObjectId, Status, VerifyEntry, block_crc};

/// What a light check costs of the rate: a message to each member.
const LIGHT_COST_BYTES: u64 = BLOCK_BYTES as u64;

/// Pause after a piece that a copy had no room to read, in milliseconds: it comes again.
const AGAIN_MS: u64 = 10;

/// Where a run finds the objects to check next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    /// The primary's own, from this cursor on.
    Own(u32),
    /// A member's, from this cursor on: those that the primary lacks. The flag says that the page is asked for.
    Member(usize, u32, bool),
    /// All are checked, or being checked.
    End,
}

/// The scrub of one PG.
pub(super) struct Run {
    depth: ScrubDepth,
    /// Objects are read whole: a seek costs more than their bytes.
    whole: bool,
    source: Source,
    /// Found and not yet checked, and the first block of the piece that is next: at most what one page of a
    /// listing holds.
    queue: VecDeque<(ObjectId, u32)>,
    objects: u64,
    errors: u64,
    /// The last object with an error: its other pieces do not count again.
    bad: Option<ObjectId>,
}

/// The check of one object.
pub(crate) struct Check {
    pub(crate) pg: Key,
    obj: Key,
    pub(crate) object: ObjectId,
    depth: ScrubDepth,
    /// The piece's first block.
    from: u32,
    /// Asked; before, changes in flight must end.
    asked: bool,
    /// Who has not answered: member bits, `LOCAL`.
    waiting: u32,
    /// A member had no room to read its copy.
    unread: bool,
    own: Result<VerifyEntry, Bad>,
    members: Vec<(usize, Result<VerifyEntry, Bad>)>,
    /// In a coded pool: the seed of the weights, and the sums of those who have read their shards.
    seed: u64,
    sums: Vec<(usize, Vec<u8>)>,
}

/// A copy cannot be read, or is not what was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Bad(Status);

impl Shared {
    /// What a slice holds of an object, for comparing, with what was read of it. For a shard that was read also its sums.
    pub(crate) fn verified(
        &self,
        at: usize,
        shard: Option<Shard>,
        object: ObjectId,
        read: Option<ObjectData>,
        seed: u64,
    ) -> (VerifyEntry, Vec<u8>) {
        let Some(store) = self.store_ref(at) else { return Default::default() };
        let presence = match &read {
            Some(read) if shard.is_none() => read.presence,
            _ => self.comparable(at, shard, object),
        };
        let holds = match presence {
            Presence::Absent => Holds::Nothing,
            Presence::Live(_) => Holds::Object,
            Presence::Tombstone(_) => Holds::Tombstone,
        };
        let digest_of =
            |words: &[u32]| block_crc(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>());
        let (digest, sums) = match (shard, read) {
            (None, read) => (read.map_or(0, |read| digest_of(read.crcs.as_slice())), Vec::new()),
            (Some(shard), read) => {
                let marks = store.shard_states(object).newest().stripe.marks.unwrap_or_default();
                (
                    digest_of(&marks.to_words()),
                    read.map_or_else(Vec::new, |read| crate::shards::sums(shard, read, seed)),
                )
            }
        };
        let version = presence.version().unwrap_or_default();
        (VerifyEntry { holds, version, mask: store.written_mask(object), digest }, sums)
    }
}

/// A member whose copy counts, as far as is known: it follows, and recovery has nothing to do there.
fn is_comparable(member: &MemberState, object: ObjectId) -> bool {
    member.link == Link::Up
        && member.listing == Listing::Done
        && member.desynced.is_none()
        && !member.missing.contains_key(&object)
}

impl Primary {
    /// Blocks of the piece that begins with block `from`. A shard is one piece.
    fn piece(&self, from: u32) -> u32 {
        match (self.is_coded() || self.scrubs.front().is_some_and(|run| run.whole), from) {
            (true, 0) => u32::MAX,
            (true, _) => 0,
            (false, _) => (u32::MAX >> (32 - SCRUB_PIECE_BLOCKS)).checked_shl(from).unwrap_or(0),
        }
    }

    /// The control core wants a PG scrubbed.
    pub(super) fn scrub(&mut self, cx: &mut Context, depth: ScrubDepth) {
        let known = self.scrubs.iter().any(|run| run.depth == depth);
        if !known && cx.shared.rounds.scrubbing.len() < SCRUBS_QUEUED_MAX {
            let (source, queue) = (Source::Own(0), VecDeque::new());
            let whole = cx.shared.piece_left(self.at).is_some();
            self.scrubs.push_back(Run { depth, whole, source, queue, objects: 0, errors: 0, bad: None });
            cx.shared.rounds.scrubbing.push_back(self.key);
        }
    }

    /// One step of the first run, if the rate allows it.
    pub(super) fn scrub_turn(&mut self, cx: &mut Context) {
        // A copy that cannot be asked now would be passed over: its member comes back, or the epoch ends.
        let all_here = self.members.iter().all(|m| m.link == Link::Up && m.desynced.is_none());
        if cx.shared.life != ShutdownStage::Running || !self.serves() || !all_here || !cx.lease_holds() {
            return;
        }
        let piece_left = cx.shared.piece_left(self.at);
        let parallel = match piece_left {
            Some(0) => return,
            Some(_) => PIECE_OBJECTS,
            None => match cx.shared.background_turn(cx.env) {
                BackgroundTurn::Alone => SCRUB_PARALLEL,
                BackgroundTurn::Beside => SCRUB_PARALLEL_BUSY,
                BackgroundTurn::Wait(_) => return,
            },
        };
        if cx.work.checks.len() >= parallel {
            return;
        }
        // The rate pauses between pieces, not within one.
        if cx.now() < cx.shared.rounds.scrub_at && piece_left.is_none_or(|left| left == PIECE_OBJECTS) {
            return cx.wake_at(cx.shared.rounds.scrub_at);
        }
        let Some(run) = self.scrubs.front_mut() else { return };
        match (run.queue.pop_front(), run.source) {
            (Some((object, from)), _) => {
                if !self.start_check(cx, object, from)
                    && let Some(run) = self.scrubs.front_mut()
                {
                    // Recovery or a purge has it. Their end is an event; then it is asked for again.
                    return run.queue.push_back((object, from));
                }
            }
            (None, Source::Own(cursor)) => self.scrub_own_page(cx, cursor),
            (None, Source::Member(index, cursor, false)) => self.scrub_ask_page(cx, index, cursor),
            (None, Source::End) if cx.work.checks.len() == 0 => self.end_scrub(cx),
            (None, Source::Member(_, _, true) | Source::End) => return,
        }
        cx.outcome.again = true;
    }

    fn end_scrub(&mut self, cx: &mut Context) {
        let Some(run) = self.scrubs.pop_front().or_bug() else { return };
        cx.shared.rounds.scrubbing.pop_front();
        cx.shared.metrics.scrubs.add(1);
        let (depth, objects, errors) = (run.depth, run.objects, run.errors);
        if depth == ScrubDepth::Deep {
            self.damage.scrubbed(&mut cx.work.damaged, errors);
            self.report_later(cx);
        }
        cx.tell(ToControl::Scrubbed(ScrubReport { pg: self.id, depth, objects, errors }));
    }

    /// Queues a page of the primary's own objects.
    fn scrub_own_page(&mut self, cx: &mut Context, cursor: u32) {
        let mut found = std::mem::take(&mut cx.shared.list_scratch);
        found.clear();
        let next = self.own_page(cx, cursor, &mut found);
        if let Some(run) = self.scrubs.front_mut() {
            run.queue.extend(found.iter().map(|entry| (entry.object, 0)));
            run.source = next.map_or(Source::Member(0, 0, false), |next| Source::Own(next.0));
        }
        cx.shared.list_scratch = found;
    }

    /// Asks a member for a page of its objects, or goes on to the next member.
    fn scrub_ask_page(&mut self, cx: &mut Context, index: usize, cursor: u32) {
        let next = match self.members.get(index) {
            None => Source::End,
            Some(member) if member.link == Link::Up && member.listing == Listing::Done => {
                self.ask_page(cx, index, request::SCRUB_LIST, cursor, 0);
                Source::Member(index, cursor, true)
            }
            // What it lacks or has too much is found when it is listed.
            Some(_) => Source::Member(index + 1, 0, false),
        };
        if let Some(run) = self.scrubs.front_mut() {
            run.source = next;
        }
    }

    /// A page of a member's objects: those that the primary does not have are checked.
    pub(super) fn scrub_listed(&mut self, cx: &mut Context, frame: &Frame) {
        let header = &frame.header;
        let index = self.member_index(header.slice);
        let own_store = cx.store_ref();
        let Some(run) = self.scrubs.front_mut() else { return };
        let Source::Member(asked, cursor, true) = run.source else { return };
        if index != Some(asked) || header.answered_cursor() != u64::from(cursor) {
            return;
        }
        let bytes = bytes_of(frame).filter(|_| header.status == Status::Ok);
        let Some(entries) = bytes.and_then(ListEntry::decode_all) else {
            // Refused, or damaged on its way: what only this member has is for the next scrub to find.
            run.source = Source::Member(asked + 1, 0, false);
            if header.status == Status::StaleEpoch && header.epoch > self.epoch {
                self.supersede(header.epoch);
            }
            return;
        };
        for entry in entries {
            if own_store.is_some_and(|store| store.lookup(entry.object) == Presence::Absent) {
                run.queue.push_back((entry.object, 0));
            }
        }
        run.source = if let Some(next) = header.next_cursor() {
            Source::Member(asked, next, false)
        } else {
            Source::Member(asked + 1, 0, false)
        };
    }

    /// Begins the check of a piece of an object; false when recovery or a purge has it.
    fn start_check(&mut self, cx: &mut Context, object: ObjectId, from: u32) -> bool {
        let Some(depth) = self.scrubs.front().map(|run| run.depth) else { return true };
        // Its divergence says what is wrong with it.
        if self.is_coded() && self.awaits(object) {
            self.scrubs.front_mut().into_iter().for_each(|run| run.errors += 1);
            return true;
        }
        let lacked = self.lacking(object) != 0;
        let Some(obj_key) = self.make(cx, object) else { return true };
        let Some(obj) = cx.shared.objs.get_mut(obj_key).or_bug() else { return true };
        // A change in flight that a member lacks ends with a repair, which needs the object for itself.
        if obj.exclusive != Exclusive::Free || lacked && !obj.inflight.is_empty() {
            return false;
        }
        let (pg, asked, waiting, unread) = (self.key, false, 0, false);
        let (own, members) = (Ok(VerifyEntry::default()), Vec::new());
        let (seed, sums) = (if self.is_coded() { cx.env.random() } else { 0 }, Vec::new());
        let check =
            Check { pg, obj: obj_key, object, depth, from, asked, waiting, unread, own, members, seed, sums };
        let key = self.checks.insert(&mut cx.work.checks, check);
        obj.exclusive = Exclusive::Scrub(key);
        self.step_check(cx, key);
        true
    }

    /// A change of the object ended: a check may have waited for that.
    pub(super) fn check_after_change(&mut self, cx: &mut Context, obj: Key) {
        if let Some(Exclusive::Scrub(key)) = cx.shared.objs.get(obj).map(|obj| obj.exclusive) {
            self.step_check(cx, key);
        }
    }

    /// Asks for all copies once nothing is in flight.
    fn step_check(&mut self, cx: &mut Context, key: Key) {
        let Some(check) = cx.work.checks.get(key).or_bug() else { return };
        let Some(obj) = cx.shared.objs.get(check.obj).or_bug() else { return };
        if check.asked || !obj.inflight.is_empty() {
            return;
        }
        let (object, depth, presence) = (check.object, check.depth, obj.presence);
        let blocks = self.piece(check.from);
        let mut waiting = 0;
        for (index, member) in self.members.iter().enumerate() {
            if is_comparable(member, object) {
                waiting |= 1 << index;
            }
        }
        let written = cx.store_ref().map_or(0, |store| store.written_mask(object));
        let mut cost = LIGHT_COST_BYTES;
        if depth == ScrubDepth::Deep && matches!(presence, Presence::Live(_)) {
            let ticket = key.tagged(ticket::SCRUB);
            let read =
                cx.shared.store(cx.local.at).and_then(|store| store.scrub(cx.env, ticket, object, blocks));
            if read.is_err() {
                return self.drop_check(cx, key);
            }
            waiting |= LOCAL;
            let read = self.shard.map_or(written & blocks, |shard| shard.code().rows_of(written));
            cost += u64::from(read.count_ones()) * BLOCK_BYTES as u64;
        }
        cx.shared.spend(self.at, cx.env.now(), cost);
        let pause_ns = cost.saturating_mul(1_000_000_000) / cx.shared.scrub_bytes_per_second();
        cx.shared.rounds.scrub_at = cx.shared.rounds.scrub_at.max(cx.now()).plus_ns(pause_ns);
        let (known, _) = cx.shared.verified(self.at, self.shard, object, None, 0);
        if let Some(check) = cx.work.checks.get_mut(key) {
            check.asked = true;
            check.waiting = waiting;
            check.own = Ok(known);
        }
        for index in 0..self.members.len() {
            self.send_verify(cx, key, index);
        }
        if waiting == 0 {
            self.judge(cx, key);
            // No answer will bring the loop back for the next piece.
            if cx.shared.piece_left(self.at).is_some() {
                cx.wake_in(0);
            }
        }
    }

    fn send_verify(&mut self, cx: &mut Context, key: Key, index: usize) {
        let Some(check) = cx.work.checks.get(key).filter(|check| check.waiting >> index & 1 == 1) else {
            return;
        };
        let up = self.members.get(index).map(|m| m.link);
        let request = key.tagged(request::VERIFY);
        let question = self.question(index, FrameKind::SubVerify, request);
        let Some((peer, mut header)) = question.filter(|_| up == Some(Link::Up)) else { return };
        header.object = check.object;
        let header = header
            .with_scrub_seed(check.seed)
            .with_deep_scrub(check.depth == ScrubDepth::Deep)
            .with_scrub_blocks(self.piece(check.from));
        cx.send_peer_header(peer, header);
    }

    /// A member is reachable again: what a scrub wants of it goes out again.
    pub(super) fn resend_checks(&mut self, cx: &mut Context, index: usize) {
        for key in self.checks.keys(&cx.work.checks) {
            self.send_verify(cx, key, index);
        }
        if let Some(run) = self.scrubs.front_mut()
            && let Source::Member(asked, cursor, true) = run.source
            && asked == index
        {
            run.source = Source::Member(asked, cursor, false);
        }
    }

    /// The own store has read an object.
    pub(super) fn check_read_done(
        &mut self,
        cx: &mut Context,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(&Check { object, seed, .. }) = cx.work.checks.get(key) else { return };
        let result = result.map(|read| cx.shared.verified(self.at, self.shard, object, Some(read), seed));
        let Some(check) = cx.work.checks.get_mut(key).or_bug() else { return };
        check.own = match result {
            Ok((entry, sums)) => {
                check.sums.push((OWN, sums));
                Ok(entry)
            }
            Err(error) if error.is_bad_block() => Err(Bad(error.status())),
            Err(_) => return self.drop_check(cx, key),
        };
        check.waiting &= !LOCAL;
        if check.waiting == 0 {
            self.judge(cx, key);
        }
    }

    pub(super) fn verify_reply(&mut self, cx: &mut Context, key: Key, frame: &Frame) {
        let header = &frame.header;
        let Some(check) = cx.work.checks.get_mut(key) else { return };
        let Some(index) = self.member_index(header.slice) else { return };
        let bit = 1u32 << index;
        if check.waiting & bit == 0 {
            return;
        }
        match header.status {
            Status::Ok => {
                // One that is damaged or no entry says nothing of the copy.
                if let Some((entry, sums)) =
                    bytes_of(frame).and_then(|bytes| bytes.split_at_checked(VerifyEntry::BYTES))
                    && let Some(entry) = VerifyEntry::decode(entry)
                {
                    check.sums.extend(
                        (check.own.ok().is_none_or(|own| own == entry)).then(|| (index, sums.to_vec())),
                    );
                    check.members.push((index, Ok(entry)));
                }
            }
            status @ (Status::Corrupt | Status::Io) => check.members.push((index, Err(Bad(status)))),
            Status::StaleEpoch if header.epoch > self.epoch => return self.supersede(header.epoch),
            Status::StaleEpoch | Status::ShuttingDown => return,
            Status::NotActive | Status::NotPrimary | Status::NotFound => return self.reactivate(cx, index),
            Status::Busy => check.unread = true,
            // It does not judge its copy; the next scrub asks again.
            _ => {}
        }
        check.waiting &= !bit;
        if check.waiting == 0 {
            self.judge(cx, key);
        }
    }

    /// Everybody has answered: what is bad or different goes to recovery.
    fn judge(&mut self, cx: &mut Context, key: Key) {
        let Some(check) = self.checks.remove(&mut cx.work.checks, key).or_bug() else { return };
        let (obj, object) = (check.obj, check.object);
        if check.unread {
            self.queue_again(cx, &check);
        } else {
            self.count_object(cx, &check);
            self.queue_next_piece(&check);
        }
        self.set_exclusive(cx, obj, Exclusive::Free);
        if check.depth == ScrubDepth::Deep && check.own.is_ok() && !self.is_coded() {
            self.found_sound(cx, object, self.piece(check.from));
        }
        let mut wrong = 0;
        for (index, found) in &check.members {
            let same = match (&check.own, found) {
                (_, Err(Bad(status))) => {
                    let slice = self.members.get(*index).map(|member| member.slice.0);
                    tracing::error!(%object, member = index, slice, %status, "scrub: bad copy");
                    false
                }
                (Ok(own), Ok(found)) if own != found => {
                    tracing::error!(%object, member = index, ?own, ?found, "scrub: copies differ");
                    false
                }
                _ => true,
            };
            wrong += u64::from(!same);
            // A shard with a bad block is still needed for its other rows.
            if !same && (found.is_ok() || !self.is_coded()) {
                self.lacks(cx, *index, object);
            }
        }
        if self.is_coded() {
            let is_bad = check.own.is_err() || check.members.iter().any(|(_, found)| found.is_err());
            wrong += self.judge_shards(cx, object, is_bad, &check.sums);
        }
        if let Err(Bad(status)) = check.own {
            tracing::error!(%object, %status, "scrub: bad own copy");
            wrong += 1;
        }
        cx.shared.metrics.scrub_errors.add(wrong);
        if wrong > 0 {
            self.note_damage(cx, object, Damage::Inconsistent);
        }
        if let Some(run) = self.scrubs.front_mut()
            && wrong > 0
            && run.bad != Some(object)
        {
            run.errors += 1;
            run.bad = Some(object);
        }
        if check.own.is_err() && !cx.bug(Bug::ScrubRepairsNothing) {
            self.repair(cx, obj);
        }
        self.want_recovery(cx);
        self.report_later(cx);
        self.progress(cx, obj);
    }

    fn count_object(&mut self, cx: &mut Context, check: &Check) {
        if let Some(run) = self.scrubs.front_mut().filter(|_| check.from == 0) {
            run.objects += 1;
            cx.shared.metrics.scrubbed_objects.add(1);
        }
    }

    /// A piece that not every copy could read comes again: a run that passed it over would count as one that has seen
    /// it, and the next one may be a week away.
    fn queue_again(&mut self, cx: &mut Context, check: &Check) {
        if let Some(run) = self.scrubs.front_mut() {
            run.queue.push_back((check.object, check.from));
            cx.shared.rounds.scrub_at = cx.shared.rounds.scrub_at.max(cx.now().plus_ms(AGAIN_MS));
        }
    }

    /// After one piece of an object comes the next one with written blocks.
    fn queue_next_piece(&mut self, check: &Check) {
        let Ok(own) = check.own else { return };
        if check.depth == ScrubDepth::Light || own.holds != Holds::Object {
            return;
        }
        let mut from = check.from + SCRUB_PIECE_BLOCKS;
        while self.piece(from) != 0 && own.mask & self.piece(from) == 0 {
            from += SCRUB_PIECE_BLOCKS;
        }
        if self.piece(from) != 0
            && let Some(run) = self.scrubs.front_mut()
        {
            run.queue.push_front((check.object, from));
        }
    }

    /// A member's copy of an object is not the primary's.
    fn lacks(&mut self, cx: &mut Context, index: usize, object: ObjectId) {
        if cx.bug(Bug::ScrubRepairsNothing) {
            return;
        }
        if let Some(member) = self.members.get_mut(index)
            && member.listing == Listing::Done
        {
            member.missing.insert(object, StateHash::NOTHING);
        }
    }

    /// Gives a check up without a judgement: the own store has no room, or is on its way out, and the epoch with it.
    fn drop_check(&mut self, cx: &mut Context, key: Key) {
        let Some(check) = self.checks.remove(&mut cx.work.checks, key).or_bug() else { return };
        self.queue_again(cx, &check);
        self.set_exclusive(cx, check.obj, Exclusive::Free);
        self.progress(cx, check.obj);
    }

    /// The PG's configuration changes: its scrubs end.
    pub(super) fn abandon_scrubs(&mut self, cx: &mut Context) {
        if !std::mem::take(&mut self.scrubs).is_empty() {
            cx.shared.rounds.scrubbing.retain(|pg| *pg != self.key);
        }
        for key in self.checks.keys(&cx.work.checks) {
            if let Some(check) = self.checks.remove(&mut cx.work.checks, key) {
                self.set_exclusive(cx, check.obj, Exclusive::Free);
            }
        }
    }
}
