//! Comparing: what does every member hold that the primary does not, and the other way round?
//!
//! Whatever a member has not as the primary has it is pushed, deleted or purged, once the primary has the newest state
//! of each object itself (`newest`).
//!
//! Three ways, from cheap to dear, so that a short outage costs what changed in it and not what is stored:
//! 1. Digests (`engine_store::Group`): equal ones end it.
//! 2. The primary's history: objects that changed last, the latest first, are looked up on the member. Each
//!    difference found is taken out of the digests; when nothing is left in them, everything is found.
//! 3. Lists of the buckets that still differ (`listing`).
//!
//! The history is a hint and the digests are the proof: no bound, lost memory or bug of the history can hide a difference,
//! and a disk that went back in time shows as soon as it is compared.
//!
//! *Limits:* equal sums of different contents have one chance in 2^64; lists read a slice's whole index per PG; digests and
//! history are kept in memory: 0.5 KiB per copy of a PG and at most 0.5 MiB per slice. The primary's own list is kept in
//! parts of some 1000 objects, so that with a million objects no step of comparing them takes longer than 3 ms
//! (`a_million_objects_are_compared_in_short_steps`).

use super::own_list::OwnList;
use super::{Context, Link, Listing, MemberState, Phase, Primary, StateHash};
use crate::config::LOOKUP_OBJECTS;
use crate::op::Op;
use crate::payload::{attach, bytes_of};
use crate::peer::request;
use crate::planted::Bug;
use engine_store::{DIGEST_BUCKETS, Digests, Presence, bucket_of, digest_of};
use reactor::Frame;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::{FrameKind, ListEntry, LookupEntry, ObjectId, Status};

/// What an entry of a list says.
pub(crate) fn presence_of(entry: &ListEntry) -> Presence {
    if entry.tombstone { Presence::Tombstone(entry.version) } else { Presence::Live(entry.version) }
}

/// Whether an object lies in one of these digest buckets.
pub(crate) fn is_in(object: ObjectId, buckets: u64) -> bool {
    buckets >> bucket_of(object) & 1 == 1
}

/// The payload of `SubDigestsReply`.
pub fn encode(digests: &Digests) -> Vec<u8> {
    digests.iter().flat_map(|digest| digest.to_le_bytes()).collect()
}

/// `None` when it is not exactly one digest per bucket.
pub fn decode(bytes: &[u8]) -> Option<Digests> {
    let (words, rest) = bytes.as_chunks::<8>();
    let words: &[[u8; 8]; DIGEST_BUCKETS] = words.try_into().ok()?;
    rest.is_empty().then(|| words.map(u64::from_le_bytes))
}

impl MemberState {
    /// An object on both sides; a difference goes from the digests into `missing`.
    pub(crate) fn compare(&mut self, object: ObjectId, own: Presence, theirs: Presence, in_flight: u64) {
        let held = digest_of(object, theirs);
        let changes = |presence: Presence| presence.version().map_or(0, |version| version.counter);
        if own != theirs && changes(own).saturating_sub(changes(theirs)) > in_flight {
            self.lost = true;
        }
        if own != theirs
            && self.missing.insert(object, StateHash(held)).is_none()
            && let Some(digest) = self.diff.get_mut(bucket_of(object))
        {
            *digest ^= digest_of(object, own) ^ held;
        }
    }

    /// Buckets whose digests differ by more than what is known to be missing.
    pub(crate) fn unexplained(&self) -> u64 {
        let differs = self.diff.iter().enumerate().filter(|(_, digest)| **digest != 0);
        differs.fold(0, |mask, (bucket, _)| mask | 1 << bucket)
    }
}

impl Primary {
    /// Moves the comparison forward: members not asked yet are asked for their digests; once all others are
    /// done or known to differ, the own objects are listed for those that differ.
    pub(super) fn compare_members(&mut self, cx: &mut Context) {
        let believe = cx.bug(Bug::SkipListOnFreshPrimary);
        let objects = self.held(cx).map_or(0, |group| group.objects + group.tombstones.len() as u64);
        let mut start = Vec::new();
        for (index, member) in self.members.iter_mut().enumerate() {
            if member.listing == Listing::Needed {
                cx.work.discarded.add(std::mem::take(&mut member.missing));
                (member.listing, member.lost, member.lags) = (Listing::Digests, false, false);
                member.diff.clear();
                start.push(index);
            }
        }
        let settled = |member: &MemberState| matches!(member.listing, Listing::Done | Listing::Differs);
        if self.members.iter().all(settled) {
            self.own = OwnList::for_objects(objects);
            self.phase = Phase::Scanning { cursor: 0 };
            cx.shared.rounds.scans.push_back(self.key);
            cx.outcome.scans = true;
            return;
        }
        for index in start {
            if believe {
                self.compared(cx, index);
            } else {
                self.ask_again(cx, index);
            }
        }
    }

    /// Asks a member what it is being asked for, the first time or after its connection came back.
    pub(super) fn ask_again(&mut self, cx: &mut Context, index: usize) {
        let Some(member) = self.members.get(index).filter(|member| member.link == Link::Up) else { return };
        match member.listing {
            Listing::Digests => self.ask_member(cx, index, FrameKind::SubDigests, 0, &[]),
            Listing::Looking { from } => {
                let mut bytes = Vec::with_capacity(member.asked.len() * LookupEntry::BYTES);
                for object in &member.asked {
                    LookupEntry { image: object.image, index: object.index }.encode(&mut bytes);
                }
                self.ask_member(cx, index, FrameKind::SubLookup, from as u32, &bytes);
            }
            Listing::Running { .. } => self.send_list(cx, index),
            Listing::Needed | Listing::Differs | Listing::Sweeping { .. } | Listing::Done => {}
        }
    }

    fn ask_member(&mut self, cx: &mut Context, index: usize, kind: FrameKind, number: u32, bytes: &[u8]) {
        let request = self.key.tagged(request::LIST);
        let Some((peer, header)) = self.question(index, kind, request) else { return };
        match attach(header.with_cursor(number), bytes) {
            Some(frame) => cx.send_peer(peer, frame),
            None => self.resync_link(cx, index),
        }
    }

    /// A reply that answers what this primary asks of that member now: the member's number, and the payload. Any
    /// other is seen to here.
    pub(super) fn expected<'a>(
        &mut self,
        cx: &mut Context,
        frame: &'a Frame,
        asked: Listing,
    ) -> Option<(usize, &'a [u8])> {
        let header = &frame.header;
        let index = self.member_index(header.slice)?;
        let listing = self.members.get(index)?.listing;
        if header.status == Status::StaleEpoch && header.epoch > self.epoch {
            self.supersede(header.epoch);
            return None;
        }
        if header.epoch != self.epoch || self.phase != Phase::Comparing || listing != asked {
            return None;
        }
        let Some(bytes) = bytes_of(frame).filter(|_| header.status == Status::Ok) else {
            tracing::warn!(pg = %header.pg, slice = %header.slice, status = %header.status, "comparing failed");
            self.resync_link(cx, index);
            return None;
        };
        Some((index, bytes))
    }

    /// A member's digests.
    pub(super) fn digests_reply(&mut self, cx: &mut Context, frame: &Frame) {
        let Some((index, bytes)) = self.expected(cx, frame, Listing::Digests) else { return };
        let Some(theirs) = decode(bytes) else { return self.resync_link(cx, index) };
        let Some(own) = self.held(cx).map(|group| group.digests) else { return };
        // Equal digests say nothing of epochs that the metadata has forgotten.
        self.stamped = self.stamped.max(frame.header.stamped_epoch());
        let is_blind = frame.header.has_strays()
            || self.held(cx).is_some_and(|group| cx.shared.has_strays(group, self.shard));
        if is_blind {
            return self.list_buckets(cx, index, u64::MAX);
        }
        // A member without any object: the history would name them all one by one.
        let empty = theirs.iter().all(|digest| *digest == 0);
        if own != theirs && !empty && self.hints.is_none() {
            self.hints = cx.store_ref().map(|store| store.history(self.id.pool, self.id.index));
        }
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.diff = own.iter().zip(&theirs).map(|(own, theirs)| own ^ theirs).collect();
        if own == theirs {
            cx.shared.metrics.compared_by_digest.add(1);
            self.compared(cx, index);
        } else if empty {
            self.differs(cx, index);
        } else {
            self.look_up(cx, index, 0);
        }
    }

    /// Asks a member for the next objects of the history in buckets that differ, from hint `from` on.
    fn look_up(&mut self, cx: &mut Context, index: usize, from: usize) {
        let hints = self.hints.as_deref().unwrap_or(&[]);
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let unexplained = member.unexplained();
        member.asked.clear();
        let mut at = from;
        while let Some(object) = hints.get(at)
            && member.asked.len() < LOOKUP_OBJECTS
        {
            if is_in(*object, unexplained) {
                member.asked.push(*object);
            }
            at += 1;
        }
        if !member.asked.is_empty() {
            member.listing = Listing::Looking { from: at };
            return self.ask_again(cx, index);
        }
        self.differs(cx, index);
    }

    /// The history does not explain all of a member's difference: the buckets with the rest of it are listed.
    fn differs(&mut self, cx: &mut Context, index: usize) {
        if cx.bug(Bug::TrustHistory) {
            return self.compared(cx, index);
        }
        let buckets = self.members.get(index).map_or(0, MemberState::unexplained);
        self.list_buckets(cx, index, buckets);
    }

    fn list_buckets(&mut self, cx: &mut Context, index: usize, buckets: u64) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.asked = Vec::new();
        member.mask = buckets;
        member.listing = Listing::Differs;
        cx.shared.metrics.compared_by_list.add(1);
        self.advance(cx);
    }

    /// What a member holds of the objects that it was asked for.
    pub(super) fn lookup_reply(&mut self, cx: &mut Context, frame: &Frame) {
        let from = frame.header.answered_cursor() as usize;
        let Some((index, bytes)) = self.expected(cx, frame, Listing::Looking { from }) else { return };
        let Some(entries) = ListEntry::decode_all(bytes) else { return self.resync_link(cx, index) };
        let theirs: BTreeMap<ObjectId, Presence> =
            entries.map(|entry| (entry.object, presence_of(&entry))).collect();
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        for object in std::mem::take(&mut member.asked) {
            let theirs = theirs.get(&object).copied().unwrap_or(Presence::Absent);
            self.compare(cx, index, object, theirs);
        }
        let Some(member) = self.members.get(index).or_bug() else { return };
        if member.unexplained() == 0 {
            cx.shared.metrics.compared_by_history.add(1);
            self.compared(cx, index);
        } else {
            self.look_up(cx, index, from);
        }
    }

    /// A member is compared: its changes in flight are now either confirmed by it or missing.
    pub(super) fn compared(&mut self, cx: &mut Context, index: usize) {
        let bit = 1u32 << index;
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.listing = Listing::Done;
        (member.diff, member.asked) = Default::default();
        if !member.missing.is_empty() {
            tracing::info!(slice = %member.slice, missing = member.missing.len(), "member has to be recovered");
        }
        // One that was vouched for may be a possible primary by now, whether or not the record says so here.
        let in_sync = member.in_sync || member.vouched_for;
        // Beside a primary that has served, it is no copy to rely on until it is recovered.
        let lost = in_sync && self.served && member.lost;
        member.behind = in_sync && !self.served && member.lags;
        // Lacking it and yet a possible primary: the answer must wait until recovery has brought it. An own change has
        // no answer, and recovery could not bring anything before it ends.
        let settled = |op: &Op| !in_sync || op.kind.is_own() || !member.missing.contains_key(&op.object());
        // A shard cannot be computed before enough members have it: the change itself is sent again.
        let is_due = |op: &Op| in_sync && op.coded.is_some() && member.missing.contains_key(&op.object());
        let done = self.ops.select(&cx.shared.ops, |op| op.pending & bit != 0 && settled(op) && !is_due(op));
        let due = self.ops.select(&cx.shared.ops, |op| op.pending & bit != 0 && is_due(op));
        due.iter()
            .filter_map(|at| cx.shared.ops.get(*at))
            .for_each(|op| _ = member.missing.remove(&op.object()));
        due.into_iter().for_each(|at| self.send_change(cx, at, index));
        for at in done {
            self.bits_done(cx, at, bit);
        }
        if lost {
            self.desync(cx, index, false);
        }
        self.advance(cx);
    }

    /// Starts over with a member: activate, and list if it was being listed.
    pub(super) fn resync_link(&mut self, cx: &mut Context, index: usize) {
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.link = Link::Down;
        if matches!(member.listing, Listing::Digests | Listing::Looking { .. } | Listing::Running { .. }) {
            member.listing = Listing::Needed;
        }
        cx.wake_in(crate::config::RECONNECT_MAX_MS);
    }
}
