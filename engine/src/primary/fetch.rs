//! One way to a good state of an object: for a divergence's winner (`newest`), and for an own copy that has bad blocks.
//!
//! A `Fetch` locks its object from the first request on. What it finds goes out as a change of the primary's own
//! (`decision`), so that order, epochs and repetition are those of every change.
//!
//! Two disks that lose one block each mostly lose different ones. So where no copy is good as a whole, the object is put
//! together block by block, and most often nothing is lost. What is good nowhere is lost. The object must not stay with its
//! last copies for that, or one bad sector would keep a whole placement group without redundancy: members get the rest of
//! it, and in the place of a lost block one that fails its checksum (`LOST_BLOCK_CRC`), whoever reads it. Writing such a
//! block repairs it.
//!
//! That is final for those members, and a device that reads nothing for a moment has lost nothing. So clients' changes go
//! on without them for `LOST_AFTER_MS`, and then the blocks are looked for once more. Members without which clients cannot
//! continue get the object at once, where the blocks fail their checksums and every disk could read them.
//!
//! The checksum of a bad block is still known, so a copy in another state of the object will do where the block has that checksum,
//! unless a whole format of blocks shares it. Such a block is asked of all holders, which vote; a tie counts as lost.
//! Nothing else stands in for a block of a merged or late copy, since the members in sync lack acknowledged writes then.
//! Writes that only wait for a member to be brought the object end there, with an unknown outcome, and their clients send
//! them again. A copy that is only away is waited for, as in any failover. One that has left is asked when it returns (`former`).
//!
//! *Limits:* like any change, a repair waits for a member that has just died until the record continues without it. If the only
//! good copy holds an unacknowledged write, that write wins; sent again, it may take effect a second time.

use super::coded::{Rebuild, RewriteCause};
use super::decision::Decision;
use super::state::assembly::{AssembledBlocks, Assembly};
use super::state::damage::Damage;
use super::state::divergences::Divergence;
use super::state::recoveries::PushContent;
use super::{PgContext, Primary};
use crate::config::{DECISION_RETRY_MS, LOST_LOOK_MS, RECOVERY_RETRY_MS};
use crate::op::{ObjectEntry, ObjectLock, Op, OpKind};
use crate::peer::request;
use crate::slab::Key;
use crate::ticket;
use crate::vote::ContentVote;
use engine_store::{ObjectData, Presence, StoreError, has_shared_crc, plurality};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::crc::LOST_BLOCK_CRC;
use wire::{BLOCK_BYTES, FrameKind, Header, ObjectId, SliceId, Status, Version};

/// For `Primary::end_fetch`: the object may be tried again at once.
pub(super) const NO_PAUSE_MS: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FetchPurpose {
    /// The local copy is in the wanted state, and only its bad blocks are replaced.
    #[default]
    Repair,
    /// The local copy is read to see whether blocks on record as lost still are. No other copy is read, since each failed read would
    /// count against that disk, and nothing is changed.
    Recheck,
    /// The local copy is replaced by the winner of a divergence.
    Winner,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchSource {
    Local,
    Member(SliceId),
}

/// What becomes of an assembled object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AssemblyUse {
    /// The blocks that were bad on the primary, or outvoted anywhere, are written to all copies.
    Patch,
    /// It replaces all copies.
    Replace,
    /// It is pushed to the members that lack it, with marks for its lost blocks.
    Push,
}

/// A good state of an object on its way to the primary.
#[derive(Default)]
pub(crate) struct Fetch {
    pub(crate) pg: Key,
    pub(super) entry: Key,
    pub(crate) object: ObjectId,
    purpose: FetchPurpose,
    version: Version,
    /// The copies to ask, in order. It is empty while changes in flight drain.
    sources: Vec<FetchSource>,
    /// How many of the first sources have exactly `version`. Other members in sync differ only in changes that were never
    /// acknowledged, so their block will do where no holder has a good one.
    holder_count: usize,
    /// The index of the source that is being asked.
    current: usize,
    /// A source could not be asked, and may have what the others have lost.
    has_absent_source: bool,
    /// The winner comes from a merged or late copy, so another state of a block may lack an acknowledged write.
    needs_exact: bool,
    /// What a scrub has decided for blocks that differ between holders.
    vote: ContentVote,
    /// The holders' replies for the current block, if its checksum proves nothing and `vote` has not decided it.
    ballots: Vec<Frame>,
    /// Set while the object is fetched block by block.
    pub(crate) assembly: Option<Assembly>,
    /// Set in a coded pool, where the object is computed from shards and there are no sources.
    pub(super) rebuild: Option<Box<Rebuild>>,
}

impl Fetch {
    pub(super) fn of_shards(rebuild: Rebuild) -> Self {
        Self { rebuild: Some(Box::new(rebuild)), ..Self::default() }
    }

    /// Whether it waits for this member's reply.
    pub(crate) fn asks(&self, slice: SliceId) -> bool {
        self.sources.get(self.current) == Some(&FetchSource::Member(slice))
    }

    fn is_for_winner(&self) -> bool {
        self.purpose == FetchPurpose::Winner
    }

    fn asks_holder(&self) -> bool {
        self.current < self.holder_count
    }

    /// The source to ask, unless all have been tried. Only holders are asked for the whole object.
    fn current_source(&self) -> Option<FetchSource> {
        self.sources.get(self.current).copied().filter(|_| self.assembly.is_some() || self.asks_holder())
    }

    /// No source had what was asked for: goes from the whole object to single blocks, or gives the current block up.
    fn exhaust_sources(&mut self) {
        self.current = 0;
        match &mut self.assembly {
            None => self.assembly = Some(Assembly::default()),
            Some(assembly) => assembly.push_lost(),
        }
    }

    /// Whether a reply has exactly the wanted content. In another state of the object, the block's checksum may show that.
    fn is_exact(&self, reply: &Frame) -> bool {
        self.is_same_block(reply.payload.as_ref(), reply.crcs.as_slice())
            || (self.asks_holder() && reply.header.version == self.version)
    }

    fn is_same_block(&self, data: Option<&IoBuf>, crcs: &[u32]) -> bool {
        let expected_crc = self.assembly.as_ref().and_then(Assembly::expected_crc);
        expected_crc.is_some_and(|crc| crcs.first() == Some(&crc)) && !has_shared_crc(bytes_in(data))
    }

    /// Whether these contents of the current block have lost a scrub's vote.
    fn is_outvoted(&self, data: Option<&IoBuf>) -> bool {
        self.assembly.as_ref().is_some_and(|assembly| self.vote.rejects(assembly.current(), bytes_in(data)))
    }

    /// Whether a holder's reply has blocks that only the other holders can confirm.
    fn needs_vote(&self, reply: &Frame) -> bool {
        let is_decided =
            self.assembly.as_ref().is_some_and(|assembly| self.vote.has_winner_for(assembly.current()));
        self.holder_count > 1
            && !is_decided
            && self.asks_holder()
            && reply.header.version == self.version
            && bytes_in(reply.payload.as_ref()).chunks(BLOCK_BYTES).any(has_shared_crc)
    }

    /// Keeps a reply for the vote on its block. A whole object is asked for again, block by block.
    fn add_ballot(&mut self, reply: Frame) {
        if self.assembly.is_none() {
            return self.exhaust_sources();
        }
        self.ballots.push(reply);
        self.current += 1;
    }

    /// Ends the vote on the current block. Returns the winner, or `None` for a tie.
    fn close_vote(&mut self) -> Option<Frame> {
        let mut ballots = std::mem::take(&mut self.ballots);
        self.current = 0;

        let contents: Vec<&[u8]> = ballots.iter().map(|reply| bytes_in(reply.payload.as_ref())).collect();
        let winner = plurality(&contents)?;
        let at = contents.iter().position(|content| content == winner)?;
        Some(ballots.swap_remove(at))
    }

    /// Continues to the next source after a member's reply without usable data.
    fn skip_member(&mut self, reply: &Header) {
        let is_holder = self.asks_holder();
        if let Some(assembly) = &mut self.assembly {
            if reply.status == Status::Io {
                assembly.mark_unread();
            }
            if is_holder && assembly.expected_crc().is_none() {
                assembly.set_expected_crc(reply.noted_crc());
            }
        }
        self.current += 1;
    }
}

fn bytes_in(buffer: Option<&IoBuf>) -> &[u8] {
    buffer.map_or(&[], IoBuf::as_slice)
}

/// Whether a member's reply has arrived with all the blocks that it names.
fn is_intact(reply: &Frame) -> bool {
    let bytes = bytes_in(reply.payload.as_ref());
    bytes.len() == reply.header.returned_blocks().count_ones() as usize * BLOCK_BYTES
        && reply.crcs.matches(bytes)
}

impl Primary {
    /// Locks an object for a fetch, and returns the key of that.
    pub(super) fn insert_fetch(
        &mut self,
        cx: &mut PgContext,
        entry_key: Key,
        object: ObjectId,
        fetch: Fetch,
    ) -> Key {
        let key = self
            .fetches
            .insert(&mut cx.work.fetches, Fetch { pg: self.key, entry: entry_key, object, ..fetch });
        cx.set_lock(entry_key, ObjectLock::Fetch(key));
        key
    }

    /// Starts fetching the winner of a replicated object's divergence. Returns false if that fails at once.
    pub(super) fn fetch_winner(
        &mut self,
        cx: &mut PgContext,
        entry_key: Key,
        object: ObjectId,
        version: Version,
    ) -> bool {
        let Some(winner) = self.divergences.get(object).and_then(Divergence::winner).or_bug() else {
            return false;
        };
        let holders = winner.holders();
        let others = self.members.iter().filter(|member| member.in_sync && !holders.contains(&member.slice));

        let mut sources: Vec<FetchSource> = holders.iter().copied().map(FetchSource::Member).collect();
        sources.push(FetchSource::Local);
        sources.extend(others.map(|member| FetchSource::Member(member.slice)));

        let is_merged = holders.iter().any(|holder| cx.update.record.merging.contains(holder));
        let is_late = holders.iter().any(|holder| self.late.covers(*holder, version.epoch));

        let fetch = Fetch {
            purpose: FetchPurpose::Winner,
            needs_exact: is_merged || is_late,
            version,
            sources,
            holder_count: holders.len(),
            ..Fetch::default()
        };
        let key = self.insert_fetch(cx, entry_key, object, fetch);
        self.advance_fetch(cx, key);
        cx.work.fetches.get(key).is_some()
    }

    pub(super) fn may_repair(&self, entry: &ObjectEntry) -> bool {
        self.serves() && !self.divergences.awaits(entry.id) && !entry.is_locked()
    }

    /// Starts the repair of an object with bad blocks. Returns false if that is not possible now.
    pub(super) fn start_repair(&mut self, cx: &mut PgContext, entry_key: Key) -> bool {
        self.start_block_search(cx, entry_key, FetchPurpose::Repair, ContentVote::default())
    }

    /// Starts a repair or a recheck. The object must not have changed since the `vote`.
    pub(super) fn start_block_search(
        &mut self,
        cx: &mut PgContext,
        entry_key: Key,
        purpose: FetchPurpose,
        vote: ContentVote,
    ) -> bool {
        if self.is_coded() {
            return self.start_rewrite(cx, entry_key, RewriteCause::Repair);
        }

        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        if !self.may_repair(entry) {
            return false;
        }

        let fetch = Fetch { purpose, vote, assembly: Some(Assembly::default()), ..Fetch::default() };
        let key = self.insert_fetch(cx, entry_key, entry.id, fetch);
        self.poll_repair(cx, key);
        true
    }

    /// Begins to look for the blocks, once no change of the object is in flight.
    pub(super) fn poll_repair(&mut self, cx: &mut PgContext, key: Key) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let Fetch { entry: entry_key, object, .. } = *fetch;
        if !fetch.sources.is_empty() {
            return;
        }

        self.abort_changes_awaiting_recovery(cx, entry_key);
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        if !entry.inflight.is_empty() {
            return;
        }
        if self.is_coded() {
            return self.read_for_rewrite(cx, key, object);
        }

        // One of the changes may have deleted the object.
        let Presence::Live(version) = entry.presence else { return self.end_fetch(cx, key, NO_PAUSE_MS) };
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        fetch.version = version;
        fetch.sources = vec![FetchSource::Local];
        fetch.holder_count = 1;

        if fetch.purpose == FetchPurpose::Repair {
            let lacking = self.members.lacking(object);
            let sources = |set| self.members.among(set).map(|member| FetchSource::Member(member.slice));
            fetch.sources.extend(sources(!lacking));
            fetch.holder_count = fetch.sources.len();
            fetch.sources.extend(sources(lacking));
        }
        self.advance_fetch(cx, key);
    }

    /// Ends the changes that wait only for recovery, which waits for the repair, which would wait for them. As in a failover, their
    /// clients send them again.
    fn abort_changes_awaiting_recovery(&mut self, cx: &mut PgContext, entry_key: Key) {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return };
        let left_out = self.left_to_recovery(entry.id);
        let awaits_recovery = |op: &Op| (op.pending - left_out).is_empty() && !op.is_refused();

        for key in entry.inflight.select(&cx.shared.ops, awaits_recovery) {
            self.answer_change(cx, key, Status::Unknown);
            self.retire_change(cx, key);
        }
    }

    /// Asks the next source for the object or its current block, or ends the fetch.
    fn advance_fetch(&mut self, cx: &mut PgContext, key: Key) {
        while let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() {
            if fetch.assembly.as_ref().is_some_and(Assembly::is_complete) {
                return self.finish_assembly(cx, key);
            }
            // An absent source is worth waiting for: it comes back, or the next record continues without it.
            if fetch.has_absent_source && !fetch.asks_holder() {
                return self.end_fetch(cx, key, RECOVERY_RETRY_MS);
            }

            if !fetch.ballots.is_empty() && !fetch.asks_holder() {
                match fetch.close_vote() {
                    Some(winner) => return self.accept_fetched(cx, key, winner),
                    None => fetch.exhaust_sources(),
                }
                continue;
            }

            let object = fetch.object;
            let block = fetch.assembly.as_ref().map(Assembly::current_mask);
            match fetch.current_source() {
                None => fetch.exhaust_sources(),
                Some(FetchSource::Local) => {
                    let ticket = key.tagged(ticket::FETCH);
                    let block = block.or_bug().unwrap_or_default();
                    if cx.store().and_then(|store| store.read_blocks(ticket, object, block)).is_err() {
                        self.on_source_unavailable(cx, key);
                    }
                    return;
                }
                Some(FetchSource::Member(slice)) => {
                    if let Some(member) =
                        self.members.iter().find(|member| member.slice == slice && member.is_peered())
                    {
                        let header = self.header_for(member, FrameKind::SubRead, key.tagged(request::FETCH));
                        return cx.send_peer_header(
                            member.peer,
                            Header { object, ..header }.with_selected_blocks(block),
                        );
                    }
                    fetch.has_absent_source = true;
                    fetch.current += 1;
                }
            }
        }
    }

    /// A source cannot read now, which says nothing of what it has.
    fn on_source_unavailable(&mut self, cx: &mut PgContext, key: Key) {
        if let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() {
            fetch.has_absent_source = true;
        }
        self.end_fetch(cx, key, RECOVERY_RETRY_MS);
    }

    pub(super) fn on_fetch_reply(&mut self, cx: &mut PgContext, key: Key, frame: Frame) {
        let header = frame.header;
        // A request that was sent again may be answered twice.
        let Some(fetch) = cx.work.fetches.get_mut(key).filter(|fetch| fetch.asks(header.slice)) else {
            return;
        };
        let Some(index) = self.members.index_of(header.slice).or_bug() else { return };
        if self.shows_newer_epoch(&header) {
            return self.supersede(header.epoch);
        }

        let has_data =
            header.status == Status::Ok && is_intact(&frame) && !fetch.is_outvoted(frame.payload.as_ref());
        let held_winner = fetch.is_for_winner() && fetch.asks_holder();
        let may_stand_in = self.members[index].in_sync && !held_winner && !fetch.needs_exact;

        if has_data && fetch.needs_vote(&frame) {
            fetch.add_ballot(frame);
            self.advance_fetch(cx, key);
        } else if has_data && (fetch.is_exact(&frame) || may_stand_in) {
            self.accept_fetched(cx, key, frame);
        } else if held_winner && (has_data || header.status == Status::NotFound) {
            // The holder's disk has gone back since it was compared.
            self.divergences.remove_holder(fetch.object, header.slice);
            self.end_fetch(cx, key, NO_PAUSE_MS);
        } else if matches!(header.status, Status::Ok | Status::NotFound | Status::Corrupt | Status::Io) {
            fetch.skip_member(&header);
            self.advance_fetch(cx, key);
        } else {
            self.reset_link(cx, index);
            self.on_source_unavailable(cx, key);
        }
    }

    /// Takes the whole object, or the current block, from a member's reply.
    fn accept_fetched(&mut self, cx: &mut PgContext, key: Key, frame: Frame) {
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let is_exact = fetch.is_exact(&frame);
        let Frame { header, crcs, payload } = frame;

        let Some(assembly) = &mut fetch.assembly else {
            let presence = Presence::Live(header.version);
            let data = ObjectData { presence, mask: header.returned_blocks(), data: payload, crcs };
            return self.apply_fetched(cx, key, Decision::replace(data, 0));
        };

        if fetch.purpose == FetchPurpose::Repair {
            assembly.mark_repaired();
        }
        if !is_exact {
            assembly.mark_taken_from(header.version);
        }
        assembly.push_found(bytes_in(payload.as_ref()), crcs.as_slice());

        fetch.ballots.clear();
        fetch.current = 0;
        self.advance_fetch(cx, key);
    }

    /// The local store has read the current block, or could not.
    pub(super) fn on_fetch_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let is_holder = fetch.asks_holder();
        let is_outvoted = result.as_ref().is_ok_and(|read| fetch.is_outvoted(read.data.as_ref()));
        let is_outdated = fetch.needs_exact
            && result
                .as_ref()
                .is_ok_and(|read| !fetch.is_same_block(read.data.as_ref(), read.crcs.as_slice()));
        let Some(assembly) = fetch.assembly.as_mut().or_bug() else { return };

        match &result {
            Ok(_) if is_outvoted || is_outdated => fetch.current += 1,
            Ok(read) if matches!(read.presence, Presence::Live(_)) => {
                if fetch.vote.has_winner_for(assembly.current()) {
                    assembly.mark_repaired();
                }
                assembly.push_found(bytes_in(read.data.as_ref()), read.crcs.as_slice());
                fetch.current = 0;
            }
            Err(error) if !error.is_bad_block() => return self.on_source_unavailable(cx, key),
            Err(error) if is_holder => {
                // The checksum is taken now, since the store may soon evict it.
                let store = cx.shared.slices.get(self.at).and_then(|slice| slice.store.as_deref());
                let noted_crc = store.and_then(|store| store.noted_crc(fetch.object, assembly.current()));
                assembly.set_expected_crc(noted_crc.filter(|crc| *crc != LOST_BLOCK_CRC));

                if noted_crc.is_none() || *error == StoreError::Io {
                    assembly.mark_unread();
                }
                fetch.current += 1;
            }
            // The local copy is a loser, and cannot stand in for the winner's block.
            Ok(_) | Err(_) => fetch.current += 1,
        }
        self.advance_fetch(cx, key);
    }

    /// Every block is found or lost.
    fn finish_assembly(&mut self, cx: &mut PgContext, key: Key) {
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let Some(assembly) = fetch.assembly.take().or_bug() else { return };
        let Fetch { entry: entry_key, object, purpose, needs_exact, .. } = *fetch;
        let lost = assembly.lost();

        if purpose == FetchPurpose::Recheck {
            self.record_readable(cx, object, !lost);
            return self.end_fetch(cx, key, NO_PAUSE_MS);
        }

        // A mark might take the place of the last good block, so lost blocks are given up as late as possible.
        let mut gives_up_lost = false;
        if lost != 0 {
            self.record_loss(cx, object, lost);
            // Until such a winner is applied, clients cannot read its good blocks either.
            let withholds_good_blocks = needs_exact && assembly.written() != lost;
            gives_up_lost = withholds_good_blocks
                || self.damage.is_overdue(object, cx.now())
                || (assembly.is_loss_certain() && self.blocks_clients(cx, entry_key));
        }

        if purpose == FetchPurpose::Winner && (lost == 0 || gives_up_lost) {
            self.use_assembly(cx, key, &assembly, AssemblyUse::Replace);
        } else if assembly.repaired() != 0 {
            self.use_assembly(cx, key, &assembly, AssemblyUse::Patch);
        } else if gives_up_lost && !self.members.known_to_lack(object).is_empty() {
            self.use_assembly(cx, key, &assembly, AssemblyUse::Push);
        } else {
            if lost == 0 {
                self.clear_damage(cx, object);
            }
            self.end_fetch(cx, key, LOST_LOOK_MS);
        }
    }

    fn use_assembly(&mut self, cx: &mut PgContext, key: Key, assembly: &Assembly, usage: AssemblyUse) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let presence = Presence::Live(fetch.version);
        let mask = if usage == AssemblyUse::Patch { assembly.repaired() } else { assembly.written() };

        let AssembledBlocks { data, crcs } = assembly.extract(mask);
        let buffer = if data.is_empty() { Ok(None) } else { IoBuf::copy_of(&data).map(Some) };
        let Ok(data) = buffer else { return self.end_fetch(cx, key, RECOVERY_RETRY_MS) };
        let found = ObjectData { presence, mask, data, crcs };

        let decision = match usage {
            AssemblyUse::Patch => Decision::patch(found),
            AssemblyUse::Replace => Decision::replace(found, assembly.lost()),
            AssemblyUse::Push => return self.push_fetched(cx, key, presence, PushContent::Replica(found)),
        };
        self.apply_fetched(cx, key, Decision { back_to: assembly.oldest_source(), ..decision });
    }

    /// Whether clients cannot continue before the primary, or the members that lack it, have an object.
    pub(super) fn blocks_clients(&self, cx: &PgContext, entry_key: Key) -> bool {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        let has_waiting_change = entry.waiting.any(&cx.shared.ops, |op| op.kind != OpKind::Read);

        self.is_contested(entry.id)
            || (has_waiting_change
                && !self.has_enough_copies_without(cx, entry.id, self.members.known_to_lack(entry.id)))
    }

    /// Ends a fetch with a decision, which takes over the object's lock.
    pub(super) fn apply_fetched(&mut self, cx: &mut PgContext, key: Key, decision: Decision) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let is_winner =
            if self.is_coded() { self.divergences.awaits(fetch.object) } else { fetch.is_for_winner() };
        if !self.start_decision(cx, fetch.entry, decision) {
            return self.end_fetch(cx, key, DECISION_RETRY_MS);
        }

        self.fetches.discard(&mut cx.work.fetches, key);
        let counter = if is_winner { &cx.shared.metrics.taken_over } else { &cx.shared.metrics.repaired };
        counter.add(1);
    }

    /// Ends a fetch without a change. Waiters that need the object fail, and a winner is tried again after `pause_ms`.
    pub(super) fn end_fetch(&mut self, cx: &mut PgContext, key: Key, pause_ms: u64) {
        let Some(fetch) = self.fetches.remove(&mut cx.work.fetches, key).or_bug() else { return };
        let object = fetch.object;

        if self.divergences.awaits(object) {
            self.divergences.postpone(object, cx.now().plus_ms(pause_ms));
            if fetch.has_absent_source {
                self.record_damage(cx, object, Damage::Unfound);
                self.pause_divergences(cx, pause_ms);
            }
        }
        self.pause_recovery(cx, self.members.known_to_lack(object));

        cx.unlock(fetch.entry);
        self.fail_waiters(cx, fetch.entry, self.divergences.failure_status(object));
        self.drop_if_idle(cx, fetch.entry);
        self.schedule_recovery(cx);
    }

    /// Repeats the open requests to a member that has promised again.
    pub(super) fn resend_fetches(&mut self, cx: &mut PgContext, index: usize) {
        let Some(slice) = self.members.get(index).or_bug().map(|member| member.slice) else { return };
        for key in self.fetches.select(&cx.work.fetches, |fetch| fetch.asks(slice)) {
            self.advance_fetch(cx, key);
        }

        let awaits_member =
            |fetch: &Fetch| fetch.rebuild.as_ref().is_some_and(|rebuild| rebuild.waiting.contains(index));
        for key in self.fetches.select(&cx.work.fetches, awaits_member) {
            self.retry_rebuild(cx, key);
        }
    }

    pub(super) fn abandon_fetches(&mut self, cx: &mut PgContext) {
        for key in self.fetches.keys(&cx.work.fetches) {
            if let Some(fetch) = self.fetches.remove(&mut cx.work.fetches, key).or_bug() {
                cx.unlock(fetch.entry);
            }
        }
    }
}
