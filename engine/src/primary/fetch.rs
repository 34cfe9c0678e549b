//! One way to a good state of an object: for a divergence's winner (`newest`), and for an own copy that has bad blocks.
//!
//! A `Fetch` holds its object from the first question on. What it finds goes out as a change of the primary's own
//! (`OpKind::Decide`), so that order, epochs and repetition are those of every change.
//!
//! Two disks that lose one block each mostly lose different ones. So where no copy is good as a whole, the object is put
//! together block by block, and most often nothing is lost. What is good nowhere is lost. The object must not stay with its
//! last copies for that, or one bad sector would keep a whole placement group without redundancy: members get the rest of
//! it, and in the place of a lost block one that fails its checksum (`LOST_BLOCK_CRC`), whoever reads it. Writing such a
//! block repairs it.
//!
//! That is final for those members, and a device that reads nothing for a moment has lost nothing. So clients' changes go
//! on without them for `LOST_AFTER_MS`, and then the blocks are looked for once more. Members without which clients cannot
//! go on get the object at once, where the blocks fail their checksums and every disk could read them.
//!
//! The checksum of a bad block is still known, so a copy in another state of the object will do where the block is the same.
//! Writes that only wait for a member to be brought the object end there, with an unknown outcome, and their clients send
//! them again. A copy that is only away is waited for, as in any failover. One that has left is asked when it returns (`former`).
//!
//! *Limits:* like any change, a repair waits for a member that has just died until the record goes on without it. If the only
//! good copy holds an unacknowledged write, that write wins; sent again, it may take effect a second time.

use super::coded::{Rebuild, RewriteCause};
use super::damage::Damage;
use super::newest::Divergence;
use super::{Context, Link, Listing, Primary};
use crate::config::{DECISION_RETRY_MS, LOST_LOOK_MS, RECOVERY_RETRY_MS};
use crate::op::{Encoding, Exclusive, Op, OpKind};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ZEROES;
use crate::ticket;
use engine_store::{ObjectData, Presence, StoreError};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, OBJECT_BLOCKS, ObjectId, SliceId, Status, Version};

/// What an object becomes by a change of the primary's own.
#[derive(Default)]
pub(crate) struct State {
    /// Blocks that are written, as a mask.
    pub(crate) blocks: u32,
    /// Blocks that are sound after it, or others than before.
    pub(crate) sound: u32,
    pub(crate) crcs: BlockCrcs,
    pub(crate) payload: Option<IoBuf>,
    /// Changes behind this version may be gone: they are carried out when they are sent again.
    pub(crate) back_to: Option<Version>,
    /// In a coded pool: its base, and the blocks that its parity needs.
    pub(crate) coded: Option<Box<Encoding>>,
}

/// A good state of an object on its way to the primary.
#[derive(Default)]
pub(crate) struct Fetch {
    pub(crate) pg: Key,
    pub(crate) obj: Key,
    pub(crate) object: ObjectId,
    version: Version,
    /// Copies that have blocks of it, `None` is the own one. The first `holders` are in its very state. What others that are
    /// in sync differ in was never acknowledged, so that where a block is good on no holder, theirs will do.
    /// Empty while changes of the object are in flight.
    sources: Vec<Option<SliceId>>,
    holders: usize,
    /// The one that is being asked, by its place in `sources`.
    asked: usize,
    /// One that could not be asked may have what the others have lost.
    away: bool,
    /// It only checks whether blocks that an earlier primary has recorded as lost still are. It reads no other copy, since
    /// each failed read would count against that disk, and it changes nothing.
    is_recheck: bool,
    /// Block by block.
    pub(crate) pieces: Option<Pieces>,
    /// A coded object has no good copy to fetch, and is put together from shards.
    pub(crate) rebuild: Option<Box<Rebuild>>,
}

impl Fetch {
    /// What a divergence's winner is fetched with: from one of its holders, as a whole.
    pub(crate) fn whole(
        pg: Key,
        obj: Key,
        object: ObjectId,
        version: Version,
        sources: Vec<Option<SliceId>>,
        holders: usize,
    ) -> Self {
        Self { pg, obj, object, version, sources, holders, ..Self::default() }
    }

    /// The own copy is in the state that is wanted: only what is bad in it is to be written.
    fn is_repair(&self) -> bool {
        self.sources.first().is_none_or(Option::is_none)
    }

    /// Whether this member is being asked.
    pub(crate) fn asks(&self, slice: SliceId) -> bool {
        self.sources.get(self.asked) == Some(&Some(slice))
    }
}

/// What has been found of an object.
#[derive(Default)]
pub(crate) struct Pieces {
    /// The block that is being looked for.
    pub(crate) block: u32,
    /// Those found, and those lost.
    written: u32,
    lost: u32,
    /// Those that were not good here.
    repaired: u32,
    /// Those that may turn up a moment later: some disk did not read them. The others fail their checksums everywhere.
    unread: u32,
    /// The checksum of the block that is being looked for, as it was here or on another holder.
    noted_crc: Option<u32>,
    /// Some are taken from copies in which they may be others, the oldest at this version.
    back_to: Option<Version>,
    data: Vec<u8>,
    crcs: BlockCrcs,
}

impl Pieces {
    /// Goes on to the next block. `None`: this one is good nowhere.
    fn keep(&mut self, found: Option<(&[u8], &[u32])>) {
        let (bytes, crcs) = match found {
            // Not there in an older state, and in the own one bad: only a whole object takes blocks away.
            Some(([], _)) if self.repaired >> self.block & 1 == 1 => (&ZEROES[..], &[ZERO_BLOCK_CRC][..]),
            Some(found) => found,
            None => (&ZEROES[..], &[LOST_BLOCK_CRC][..]),
        };
        if !bytes.is_empty() {
            self.written |= 1 << self.block;
            self.data.extend_from_slice(bytes);
            crcs.iter().for_each(|crc| self.crcs.push(*crc));
        }
        if found.is_none() {
            self.lost |= 1 << self.block;
        }
        self.block += 1;
        self.noted_crc = None;
    }

    /// The blocks of `mask`, back to back.
    fn blocks(&self, mask: u32) -> (Vec<u8>, BlockCrcs) {
        let (mut data, mut crcs) = (Vec::new(), BlockCrcs::default());
        let numbers = (0..OBJECT_BLOCKS).filter(|block| self.written >> block & 1 == 1);
        let found = self.data.chunks_exact(BLOCK_BYTES).zip(self.crcs.as_slice());
        for (_, (bytes, crc)) in numbers.zip(found).filter(|(block, _)| mask >> block & 1 == 1) {
            data.extend_from_slice(bytes);
            crcs.push(*crc);
        }
        (data, crcs)
    }
}

impl Primary {
    /// The own copy of an object has bad blocks. False when nothing can be done about that now.
    pub(super) fn repair(&mut self, cx: &mut Context, obj_key: Key) -> bool {
        self.read_by_blocks(cx, obj_key, false)
    }

    /// Starts a repair, or only a `Fetch::is_recheck`.
    pub(super) fn read_by_blocks(&mut self, cx: &mut Context, obj_key: Key, is_recheck: bool) -> bool {
        if self.is_coded() {
            return self.rewrite(cx, obj_key, RewriteCause::Repair);
        }
        let Some(obj) = cx.shared.objs.get_mut(obj_key).or_bug() else { return false };
        let object = obj.id;
        if !self.serves() || self.awaits(object) || obj.exclusive != Exclusive::Free {
            return false;
        }
        let mut fetch = Fetch::whole(self.key, obj_key, object, Version::default(), Vec::new(), 0);
        (fetch.pieces, fetch.is_recheck) = (Some(Pieces::default()), is_recheck);
        obj.exclusive = Exclusive::Fetch(self.fetches.insert(&mut cx.work.fetches, fetch));
        self.begin_repair(cx, obj_key);
        true
    }

    /// Looks for the blocks once no change of the object is in flight.
    pub(super) fn begin_repair(&mut self, cx: &mut Context, obj_key: Key) {
        let Some(Exclusive::Fetch(key)) = cx.shared.objs.get(obj_key).map(|obj| obj.exclusive) else {
            return;
        };
        if cx.work.fetches.get(key).is_none_or(|fetch| !fetch.sources.is_empty()) {
            return;
        }
        self.give_back(cx, obj_key);
        let Some(obj) = cx.shared.objs.get(obj_key).filter(|obj| obj.inflight.is_empty()) else { return };
        if self.is_coded() {
            return self.begin_rewrite(cx, key, obj.id);
        }
        let Presence::Live(version) = obj.presence else { return self.end_fetch(cx, key, 0) };
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let is_recheck = fetch.is_recheck;
        let members = || self.members.iter().filter(move |_| !is_recheck);
        let equal = members().filter(|member| !member.missing.contains_key(&obj.id));
        let others = members().filter(|member| member.missing.contains_key(&obj.id));
        fetch.version = version;
        fetch.holders = 1 + equal.clone().count();
        fetch.sources =
            [None].into_iter().chain(equal.chain(others).map(|member| Some(member.slice))).collect();
        self.ask_holder(cx, key);
    }

    /// Changes in flight that only wait for members to get the object would wait for its repair, and the repair for them.
    /// So they end here, as in a failover: their clients send them again, and they are known or carried out once more.
    fn give_back(&mut self, cx: &mut Context, obj_key: Key) {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return };
        let lacking = self.recovery_brings(obj.id);
        let waiting = obj
            .inflight
            .iter(&cx.shared.ops)
            .filter(|(_, op)| op.pending & !lacking == 0 && !op.is_refused());
        let waiting: Vec<Key> = waiting.map(|(key, _)| key).collect();
        for key in waiting {
            self.answer_change(cx, key, Status::Unknown);
            self.take_out(cx, key);
        }
    }

    /// Asks the next holder for the object, or for the next block of it.
    pub(super) fn ask_holder(&mut self, cx: &mut Context, key: Key) {
        loop {
            let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
            let piece = fetch.pieces.as_ref().map(|pieces| 1 << pieces.block);
            let object = fetch.object;
            let source = fetch.sources.get(fetch.asked).copied();
            // What a holder has is worth waiting for: it comes back, or the next record goes without it.
            if fetch.away && fetch.asked >= fetch.holders {
                return self.end_fetch(cx, key, RECOVERY_RETRY_MS);
            }
            if let Some(source) = source.filter(|_| piece.is_some() || fetch.asked < fetch.holders) {
                let Some(slice) = source else {
                    let ticket = key.tagged(ticket::FETCH);
                    let blocks = piece.unwrap_or(0);
                    let read = cx.store().and_then(|store| store.read_blocks(ticket, object, blocks));
                    return if read.is_err() {
                        self.cannot_ask(cx, key)
                    };
                };
                let index = self.member_index(slice);
                let is_there = |index: &usize| {
                    let member = self.members.get(*index);
                    member.is_some_and(|member| member.link == Link::Up && member.listing == Listing::Done)
                };
                let Some(index) = index.filter(is_there) else {
                    (fetch.away, fetch.asked) = (true, fetch.asked + 1);
                    continue;
                };
                let question = self.question(index, FrameKind::SubRead, key.tagged(request::FETCH));
                let Some((peer, mut header)) = question else { return };
                header.object = object;
                return cx.send_peer_header(peer, header.with_selected_blocks(piece));
            }
            fetch.asked = 0;
            match &mut fetch.pieces {
                None => fetch.pieces = Some(Pieces::default()),
                Some(pieces) => pieces.keep(None),
            }
            if fetch.pieces.as_ref().is_some_and(|pieces| pieces.block as usize >= OBJECT_BLOCKS) {
                return self.put_together(cx, key);
            }
        }
    }

    /// Somebody cannot look now, which says nothing of what he has.
    fn cannot_ask(&mut self, cx: &mut Context, key: Key) {
        if let Some(fetch) = cx.work.fetches.get_mut(key) {
            fetch.away = true;
        }
        self.end_fetch(cx, key, RECOVERY_RETRY_MS);
    }

    /// A block was found: on to the next one.
    fn found(&mut self, cx: &mut Context, key: Key, bytes: &[u8], crcs: &[u32]) {
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let Some(pieces) = fetch.pieces.as_mut().or_bug() else { return };
        pieces.keep(Some((bytes, crcs)));
        fetch.asked = 0;
        if pieces.block as usize >= OBJECT_BLOCKS {
            return self.put_together(cx, key);
        }
        self.ask_holder(cx, key);
    }

    /// A member's answer.
    pub(super) fn fetch_reply(&mut self, cx: &mut Context, key: Key, frame: Frame) {
        let header = frame.header;
        let Some(fetch) = cx.work.fetches.get_mut(key) else { return };
        let is_repair = fetch.is_repair();
        if !fetch.asks(header.slice) {
            return;
        }
        let is_holder = fetch.asked < fetch.holders;
        let in_sync = self.member(header.slice).is_some_and(|member| member.in_sync);
        // In another state of the object the block may still be the same: its checksum tells.
        let noted_crc = fetch.pieces.as_ref().and_then(|pieces| pieces.noted_crc);
        let equal = noted_crc.is_some() && noted_crc.as_ref() == frame.crcs.as_slice().first();
        let same = equal || is_holder && header.version == fetch.version;
        let will_do = same || in_sync && (is_repair || !is_holder);
        let blocks = header.returned_blocks().count_ones() as usize;
        let bytes = frame.payload.as_ref().map_or(&[][..], IoBuf::as_slice);
        let is_whole = bytes.len() == blocks * BLOCK_BYTES && frame.crcs.matches(bytes);
        match header.status {
            Status::StaleEpoch if header.epoch > self.epoch => self.supersede(header.epoch),
            Status::Ok if will_do && is_whole => {
                let Some(pieces) = &mut fetch.pieces else {
                    let (crcs, payload) = (frame.crcs, frame.payload);
                    let state = State {
                        blocks: header.returned_blocks(),
                        sound: u32::MAX,
                        crcs,
                        payload,
                        ..State::default()
                    };
                    return self.take_over(cx, key, FLAG_RECOVERY, state);
                };
                if is_repair {
                    pieces.repaired |= 1 << pieces.block;
                }
                if !same {
                    let oldest = pieces.back_to.map_or(header.version, |oldest| oldest.min(header.version));
                    pieces.back_to = Some(oldest);
                }
                self.found(cx, key, bytes, frame.crcs.as_slice());
            }
            Status::Ok if is_whole && is_holder && !is_repair => self.has_lost_it(cx, key, header.slice),
            Status::NotFound if is_holder && !is_repair => self.has_lost_it(cx, key, header.slice),
            Status::Ok | Status::NotFound | Status::Corrupt | Status::Io => {
                if let Some(pieces) = &mut fetch.pieces {
                    pieces.unread |= u32::from(header.status == Status::Io) << pieces.block;
                    pieces.noted_crc = noted_crc.or(header.noted_crc().filter(|_| is_holder));
                }
                fetch.asked += 1;
                self.ask_holder(cx, key);
            }
            _ => {
                if let Some(index) = self.member_index(header.slice) {
                    self.resync_link(cx, index);
                }
                self.cannot_ask(cx, key);
            }
        }
    }

    /// The own store has read a block, or could not.
    pub(super) fn fetch_read_done(
        &mut self,
        cx: &mut Context,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(fetch) = cx.work.fetches.get_mut(key) else { return };
        let (object, is_repair) = (fetch.object, fetch.is_repair());
        let Some(pieces) = &mut fetch.pieces else { return };
        match result {
            Ok(read) if matches!(read.presence, Presence::Live(_)) => {
                let bytes = read.data.as_ref().map_or(&[][..], IoBuf::as_slice);
                return self.found(cx, key, bytes, read.crcs.as_slice());
            }
            Err(error) if error.is_bad_block() && is_repair => {
                let store = cx.shared.slices.get(self.at).and_then(|slice| slice.store.as_deref());
                // Asked for now, as the store may soon have it no longer in memory.
                let noted = store.and_then(|store| store.noted_crc(object, pieces.block as usize));
                pieces.noted_crc = noted.filter(|crc| *crc != LOST_BLOCK_CRC);
                if noted.is_none() || error == StoreError::Io {
                    pieces.unread |= 1 << pieces.block;
                }
            }
            Err(error) if !error.is_bad_block() => return self.cannot_ask(cx, key),
            _ => {}
        }
        fetch.asked += 1;
        self.ask_holder(cx, key);
    }

    /// Every block is found or lost.
    fn put_together(&mut self, cx: &mut Context, key: Key) {
        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let (obj, object) = (fetch.obj, fetch.object);
        let (version, is_repair) = (fetch.version, fetch.is_repair());
        let Some(pieces) = fetch.pieces.take().or_bug() else { return };
        let lost = pieces.lost;
        if fetch.is_recheck {
            self.found_sound(cx, object, !lost);
            return self.end_fetch(cx, key, 0);
        }
        let mut is_settled = true;
        if lost != 0 {
            self.note_lost(cx, object, lost);
            // The mark might take the place of the last good block.
            is_settled =
                self.has_waited(cx, object) || lost & pieces.unread == 0 && self.is_needed_now(cx, obj);
        }
        // What is bad only here comes first, and has not to wait.
        let is_lacked = || self.lacking(object) != 0;
        let passes_on = is_repair && pieces.repaired == 0 && lost != 0 && is_settled && is_lacked();
        let whole = passes_on || !is_repair && is_settled;
        if !whole && pieces.repaired == 0 {
            if lost == 0 {
                self.forget_damage(cx, object);
            }
            return self.end_fetch(cx, key, LOST_LOOK_MS);
        }
        let (blocks, sound, flags) = match whole {
            true => (pieces.written, !lost, FLAG_RECOVERY),
            false => (pieces.repaired, pieces.repaired, FLAG_RECOVERY | FLAG_PART),
        };
        let (bytes, crcs) = pieces.blocks(blocks);
        let payload = if bytes.is_empty() { Ok(None) } else { IoBuf::copy_of(&bytes).map(Some) };
        let Ok(payload) = payload else { return self.end_fetch(cx, key, RECOVERY_RETRY_MS) };
        if passes_on {
            self.fetches.discard(&mut cx.work.fetches, key);
            let presence = Presence::Live(version);
            return self.pass_on(cx, obj, ObjectData { presence, mask: blocks, data: payload, crcs });
        }
        self.take_over(
            cx,
            key,
            flags,
            State { blocks, sound, crcs, payload, back_to: pieces.back_to, coded: None },
        );
    }

    /// Whether clients wait for members that lack an object, or for the primary to have it.
    pub(super) fn is_needed_now(&self, cx: &Context, obj: Key) -> bool {
        let Some(obj) = cx.shared.objs.get(obj).or_bug() else { return false };
        let lacking = self.lacking(obj.id);
        // Nobody can read or change what one in sync lacks.
        let all_wait = self.awaits(obj.id) || self.in_sync_of(lacking) != 0;
        let changes = || obj.waiting.iter(&cx.shared.ops).any(|(_, op)| op.kind != OpKind::Read);
        all_wait || changes() && !self.is_enough_without(cx, obj.id, lacking)
    }

    /// What was found becomes everybody's.
    pub(super) fn take_over(&mut self, cx: &mut Context, key: Key, flags: u8, state: State) {
        self.take_over_as(cx, key, Header { flags, ..Header::new(FrameKind::SubPush, 0) }, state);
    }

    /// The same with any kind of change.
    pub(super) fn take_over_as(&mut self, cx: &mut Context, key: Key, push: Header, state: State) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let (obj, is_repair) =
            (fetch.obj, fetch.is_repair() && !(self.is_coded() && self.awaits(fetch.object)));
        if !self.carry_out(cx, obj, push, state) {
            return self.end_fetch(cx, key, DECISION_RETRY_MS);
        }
        self.fetches.discard(&mut cx.work.fetches, key);
        let done = if is_repair { &cx.shared.metrics.repaired } else { &cx.shared.metrics.taken_over };
        done.add(1);
    }

    /// Makes what an object is to be a change of the primary's own. `header` says it as members are told.
    pub(super) fn carry_out(
        &mut self,
        cx: &mut Context,
        obj_key: Key,
        mut header: Header,
        state: State,
    ) -> bool {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return false };
        let object = obj.id;
        let divergence = self.divergences.get(&object);
        (header.pg, header.object) = (self.id, object);
        header = header.with_block_mask(state.blocks);
        header.version.counter = divergence.map_or(0, |divergence| divergence.counter);
        let memory = divergence.and_then(Divergence::memory).filter(|_| !cx.bug(Bug::LeaveOriginsBehind));
        let before = self.remember_as(cx, object, memory, state.back_to);
        self.recognise_again(cx, obj_key);
        let mut op = Op::own(OpKind::Decide, self.key, obj_key, header, cx.now());
        (op.mask, op.crcs, op.payload, op.coded) = (state.sound, state.crcs, state.payload, state.coded);
        let op = self.ops.insert(&mut cx.shared.ops, op);
        cx.shared.rounds.deciding += 1;
        self.start_change(cx, op, obj_key);
        let started = cx.shared.ops.get(op).is_some();
        if started {
            self.divergences.remove(&object);
            cx.shared.rounds.orphan_returned |= cx.shared.is_of_removed_image(object);
        } else {
            self.remember_as(cx, object, before, None);
            self.recognise_again(cx, obj_key);
            self.pause_divergences(cx, DECISION_RETRY_MS);
        }
        started
    }

    /// The object does not get here now: whoever cannot go on without it hears so, and it is tried again later.
    pub(super) fn end_fetch(&mut self, cx: &mut Context, key: Key, retry_ms: u64) {
        let Some(fetch) = self.fetches.remove(&mut cx.work.fetches, key).or_bug() else { return };
        let retry_at = cx.now().plus_ms(retry_ms);
        let awaited = self.put_off(fetch.object, retry_at);
        if awaited && fetch.away {
            self.note_damage(cx, fetch.object, Damage::Unfound);
            self.pause_divergences(cx, retry_ms);
        }
        let lacking = self.lacking(fetch.object);
        self.pause_targets(cx, lacking);
        self.set_exclusive(cx, fetch.obj, Exclusive::Free);
        self.turn_away(cx, fetch.obj, self.excuse(fetch.object));
        self.drop_idle(cx, fetch.obj);
        self.want_recovery(cx);
    }

    /// A member is reachable again: it is asked again what it was being asked.
    pub(super) fn resend_fetches(&mut self, cx: &mut Context, index: usize) {
        let Some(slice) = self.members.get(index).or_bug().map(|member| member.slice) else { return };
        for key in self.fetches.select(&cx.work.fetches, |fetch| fetch.asks(slice)) {
            self.ask_holder(cx, key);
        }
        let waits =
            |fetch: &Fetch| fetch.rebuild.as_ref().is_some_and(|rebuild| rebuild.waiting >> index & 1 == 1);
        for key in self.fetches.select(&cx.work.fetches, waits) {
            self.retry_rebuild(cx, key);
        }
    }

    /// The PG's configuration changes: what was being fetched is fetched again under the next one, if at all.
    pub(super) fn abandon_fetches(&mut self, cx: &mut Context) {
        for key in self.fetches.keys(&cx.work.fetches) {
            if let Some(fetch) = self.fetches.remove(&mut cx.work.fetches, key) {
                self.set_exclusive(cx, fetch.obj, Exclusive::Free);
            }
        }
    }
}
