//! One way to a good state of an object: for a contest's winner (`newest`), and for an own copy that has bad blocks.
//!
//! A `Fetch` holds its object from the first question on. What it finds goes out as a change of the primary's own
//! (`OpKind::Decide`), so that order, epochs and repetition are those of every change.
//!
//! Two disks that lose one block each mostly lose different ones. So where no copy is good as a whole, the object is put
//! together block by block, and most often nothing is lost. What is good nowhere is lost. The object must not stay with its
//! last copies for that, or one bad sector would keep a whole placement group without redundancy: members get the rest of
//! it, and in the place of a lost block one that fails its checksum (`LOST_BLOCK_CRC`), whoever reads it. Writing such a
//! block mends it.
//!
//! That is final for those members, and a device that reads nothing for a moment has lost nothing. So clients' changes go
//! on without them for `LOST_AFTER_MS`, and then the blocks are looked for once more. Members without which clients cannot
//! go on get the object at once, where the blocks fail their checksums and every disk could read them.
//!
//! The checksum of a bad block is still known, so a copy in another state of the object will do where the block is the same.
//! Writes that only wait for a member to be brought the object end there, with an unknown outcome, and their clients send
//! them again. A copy that is only away is waited for, as in any failover.
//!
//! *Limits:* like any change, a repair waits for a member that has just died until the record goes on without it. Slices that
//! are not in the record are not asked; what a returning one still has is found when the block is read next, unless the
//! object has changed meanwhile: then it gets the mark like the others. If the only good copy holds an unacknowledged write,
//! that write wins; sent again, it may take effect a second time.

use crate::config::{DECISION_RETRY_MS, LOST_AFTER_MS, LOST_LOOK_MS, RECOVERY_RETRY_MS};
use crate::core::{DataCore, ticket};
use crate::damage::Damage;
use crate::newest::Contest;
use crate::op::{Exclusive, Op, OpKind};
use crate::peer::request;
use crate::pg::{Link, Listing, Phase};
use crate::planted::Bug;
use crate::slab::Key;
use reactor::{Env, Frame, IoBuf};
use store::{ObjectData, Presence, StoreError};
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
}

/// A good state of an object on its way to the primary.
pub(crate) struct Fetch {
    pub(crate) pg: Key,
    obj: Key,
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
    /// Block by block.
    pub(crate) pieces: Option<Pieces>,
}

impl Fetch {
    /// What a contest's winner is fetched with: from one of its holders, as a whole.
    pub(crate) fn whole(
        pg: Key,
        obj: Key,
        object: ObjectId,
        version: Version,
        sources: Vec<Option<SliceId>>,
        holders: usize,
    ) -> Self {
        Self { pg, obj, object, version, sources, holders, asked: 0, away: false, pieces: None }
    }

    /// The own copy is in the state that is wanted: only what is bad in it is to be written.
    fn mends(&self) -> bool {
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
    mended: u32,
    /// Those that may turn up a moment later: some disk did not read them. The others fail their checksums everywhere.
    unread: u32,
    /// The checksum of the block that is being looked for, as it was here.
    own_crc: Option<u32>,
    /// Some are taken from copies in which they may be others, the oldest at this version.
    back_to: Option<Version>,
    data: Vec<u8>,
    crcs: BlockCrcs,
}

impl Pieces {
    /// Goes on to the next block. `None`: this one is good nowhere.
    fn keep(&mut self, found: Option<(&[u8], &[u32])>) {
        static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let (bytes, crcs) = match found {
            // Not there in an older state, and in the own one bad: only a whole object takes blocks away.
            Some(([], _)) if self.mended >> self.block & 1 == 1 => (&ZEROES[..], &[ZERO_BLOCK_CRC][..]),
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
        self.own_crc = None;
    }

    /// The blocks of `mask`, one behind the other.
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

impl DataCore {
    /// The own copy of an object has bad blocks. False when nothing can be done about that now.
    pub(crate) fn repair(&mut self, env: &mut dyn Env, obj_key: Key) -> bool {
        let Some(obj) = self.objs.get_mut(obj_key) else { return false };
        let (pg, object) = (obj.pg, obj.id);
        let serves = self.pgs.get(pg).and_then(|pg| pg.primary.as_deref()).is_some_and(|primary| {
            primary.phase == Phase::Active && !primary.superseded && !primary.awaits(object)
        });
        if !serves || obj.exclusive != Exclusive::Free {
            return false;
        }
        let mut fetch = Fetch::whole(pg, obj_key, object, Version::default(), Vec::new(), 0);
        fetch.pieces = Some(Pieces::default());
        obj.exclusive = Exclusive::Fetch(self.fetches.insert(fetch));
        self.begin_repair(env, obj_key);
        true
    }

    /// Looks for the blocks once no change of the object is in flight.
    pub(crate) fn begin_repair(&mut self, env: &mut dyn Env, obj_key: Key) {
        let Some(Exclusive::Fetch(key)) = self.objs.get(obj_key).map(|obj| obj.exclusive) else { return };
        if self.fetches.get(key).is_none_or(|fetch| !fetch.sources.is_empty()) {
            return;
        }
        self.give_back(env, obj_key);
        let Some(obj) = self.objs.get(obj_key).filter(|obj| obj.inflight.is_empty()) else { return };
        let Presence::Live(version) = obj.presence else { return self.end_fetch(env, key, 0) };
        let Some(primary) = self.pgs.get(obj.pg).and_then(|pg| pg.primary.as_deref()) else { return };
        let Some(fetch) = self.fetches.get_mut(key) else { return };
        let members = || primary.members.iter();
        let equal = members().filter(|member| !member.missing.contains_key(&obj.id));
        let others = members().filter(|member| member.missing.contains_key(&obj.id));
        fetch.version = version;
        fetch.holders = 1 + equal.clone().count();
        fetch.sources =
            [None].into_iter().chain(equal.chain(others).map(|member| Some(member.slice))).collect();
        self.ask_holder(env, key);
    }

    /// Changes in flight that only wait for members to get the object would wait for its repair, and the repair for them.
    /// So they end here, as in a failover: their clients send them again, and they are known or carried out anew.
    fn give_back(&mut self, env: &mut dyn Env, obj_key: Key) {
        let Some(obj) = self.objs.get(obj_key) else { return };
        let lacking = self.primary(obj.pg).map_or(0, |primary| primary.lacking(obj.id));
        let waiting = obj.inflight.iter(&self.ops).filter(|(_, op)| op.pending & !lacking == 0);
        let waiting: Vec<Key> = waiting.map(|(key, _)| key).collect();
        for key in waiting {
            self.answer(env, key, Status::Unknown, None);
            self.take_out(key);
        }
    }

    /// Asks the next holder for the object, or for the next block of it.
    pub(crate) fn ask_holder(&mut self, env: &mut dyn Env, key: Key) {
        loop {
            let Some(fetch) = self.fetches.get_mut(key) else { return };
            let Some(primary) = self.pgs.get(fetch.pg).and_then(|pg| pg.primary.as_deref()) else { return };
            let piece = fetch.pieces.as_ref().map(|pieces| 1 << pieces.block);
            let (pg, object) = (fetch.pg, fetch.object);
            let source = fetch.sources.get(fetch.asked).copied();
            // What a holder has is worth waiting for: it comes back, or the next record goes without it.
            if fetch.away && fetch.asked >= fetch.holders {
                return self.end_fetch(env, key, RECOVERY_RETRY_MS);
            }
            if let Some(source) = source.filter(|_| piece.is_some() || fetch.asked < fetch.holders) {
                let Some(slice) = source else {
                    let (at, ticket) = (primary.at, key.tagged(ticket::FETCH));
                    let blocks = piece.unwrap_or(0);
                    let read = self.store(at).and_then(|store| store.read_blocks(ticket, object, blocks));
                    return if read.is_err() {
                        self.cannot_ask(env, key)
                    };
                };
                let index = primary.member_index(slice);
                let is_there = |index: &usize| {
                    let member = primary.members.get(*index);
                    member.is_some_and(|member| member.link == Link::Up && member.listing == Listing::Done)
                };
                let Some(index) = index.filter(is_there) else {
                    (fetch.away, fetch.asked) = (true, fetch.asked + 1);
                    continue;
                };
                let question = self.question(pg, index, FrameKind::SubRead, key.tagged(request::FETCH));
                let Some((peer, mut header)) = question else { return };
                (header.object, header.block, header.blocks) =
                    (object, piece.unwrap_or(0), u16::from(piece.is_some()));
                return self.send_peer_header(env, peer, header);
            }
            fetch.asked = 0;
            match &mut fetch.pieces {
                None => fetch.pieces = Some(Pieces::default()),
                Some(pieces) => pieces.keep(None),
            }
            if fetch.pieces.as_ref().is_some_and(|pieces| pieces.block as usize >= OBJECT_BLOCKS) {
                return self.put_together(env, key);
            }
        }
    }

    /// Somebody cannot look now, which says nothing of what he has.
    fn cannot_ask(&mut self, env: &mut dyn Env, key: Key) {
        if let Some(fetch) = self.fetches.get_mut(key) {
            fetch.away = true;
        }
        self.end_fetch(env, key, RECOVERY_RETRY_MS);
    }

    /// A block was found: on to the next one.
    fn found(&mut self, env: &mut dyn Env, key: Key, bytes: &[u8], crcs: &[u32]) {
        let Some(fetch) = self.fetches.get_mut(key) else { return };
        let Some(pieces) = &mut fetch.pieces else { return };
        pieces.keep(Some((bytes, crcs)));
        fetch.asked = 0;
        if pieces.block as usize >= OBJECT_BLOCKS {
            return self.put_together(env, key);
        }
        self.ask_holder(env, key);
    }

    /// A member's answer.
    pub(crate) fn fetch_reply(&mut self, env: &mut dyn Env, key: Key, frame: Frame) {
        let header = frame.header;
        let Some(fetch) = self.fetches.get_mut(key) else { return };
        let (pg, mends) = (fetch.pg, fetch.mends());
        if !fetch.asks(header.slice) {
            return;
        }
        let Some(primary) = self.pgs.get_mut(pg).and_then(|pg| pg.primary.as_deref_mut()) else { return };
        let is_holder = fetch.asked < fetch.holders;
        let in_sync = primary.member(header.slice).is_some_and(|member| member.in_sync);
        // In another state of the object the block may still be the same: its checksum tells.
        let own_crc = fetch.pieces.as_ref().and_then(|pieces| pieces.own_crc);
        let equal = own_crc.is_some() && own_crc.as_ref() == frame.crcs.as_slice().first();
        let same = equal || is_holder && header.version == fetch.version;
        let will_do = same || in_sync && (mends || !is_holder);
        let blocks = header.block.count_ones() as usize;
        let bytes = frame.payload.as_ref().map_or(&[][..], IoBuf::as_slice);
        let is_whole = bytes.len() == blocks * BLOCK_BYTES && frame.crcs.matches(bytes);
        match header.status {
            Status::StaleEpoch if header.epoch > primary.epoch => self.supersede(pg, header.epoch),
            Status::Ok if will_do && is_whole => {
                let Some(pieces) = &mut fetch.pieces else {
                    let (crcs, payload) = (frame.crcs, frame.payload);
                    let state = State { blocks: header.block, sound: u32::MAX, crcs, payload, back_to: None };
                    return self.take_over(env, key, FLAG_RECOVERY, state);
                };
                if mends {
                    pieces.mended |= 1 << pieces.block;
                }
                if !same {
                    let oldest = pieces.back_to.map_or(header.version, |oldest| oldest.min(header.version));
                    pieces.back_to = Some(oldest);
                }
                self.found(env, key, bytes, frame.crcs.as_slice());
            }
            Status::Ok if is_whole && is_holder && !mends => self.has_lost_it(env, key, header.slice),
            Status::NotFound if is_holder && !mends => self.has_lost_it(env, key, header.slice),
            Status::Ok | Status::NotFound | Status::Corrupt | Status::Io => {
                if let (Status::Io, Some(pieces)) = (header.status, &mut fetch.pieces) {
                    pieces.unread |= 1 << pieces.block;
                }
                fetch.asked += 1;
                self.ask_holder(env, key);
            }
            _ => {
                if let Some(index) = primary.member_index(header.slice) {
                    self.resync_link(env, pg, index);
                }
                self.cannot_ask(env, key);
            }
        }
    }

    /// The own store has read a block, or could not.
    pub(crate) fn fetch_read_done(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(fetch) = self.fetches.get_mut(key) else { return };
        let (pg, object, mends) = (fetch.pg, fetch.object, fetch.mends());
        let Some(pieces) = &mut fetch.pieces else { return };
        match result {
            Ok(read) if matches!(read.presence, Presence::Live(_)) => {
                let bytes = read.data.as_ref().map_or(&[][..], IoBuf::as_slice);
                return self.found(env, key, bytes, read.crcs.as_slice());
            }
            Err(error) if error.is_bad_block() && mends => {
                let at = self.pgs.get(pg).and_then(|pg| Some(pg.primary.as_ref()?.at));
                let store = at.and_then(|at| self.slices.get(at)?.store.as_ref());
                // Asked for now, as the store may soon have it no longer in memory.
                let noted = store.and_then(|store| store.noted_crc(object, pieces.block as usize));
                pieces.own_crc = noted.filter(|crc| *crc != LOST_BLOCK_CRC);
                if noted.is_none() || error == StoreError::Io {
                    pieces.unread |= 1 << pieces.block;
                }
            }
            Err(error) if !error.is_bad_block() => return self.cannot_ask(env, key),
            _ => {}
        }
        fetch.asked += 1;
        self.ask_holder(env, key);
    }

    /// Every block is found or lost.
    fn put_together(&mut self, env: &mut dyn Env, key: Key) {
        let now = env.now();
        let Some(fetch) = self.fetches.get_mut(key) else { return };
        let (pg, obj, object) = (fetch.pg, fetch.obj, fetch.object);
        let (version, mends) = (fetch.version, fetch.mends());
        let Some(pieces) = fetch.pieces.take() else { return };
        let lost = pieces.lost;
        let mut is_settled = true;
        if lost != 0 {
            tracing::error!(%object, blocks = format!("{lost:#x}"), "no copy of these blocks is good");
            self.note_lost(now, pg, object, lost);
            // The mark might take the place of the last good block.
            let since = self.lost_since(pg, object).unwrap_or(now);
            is_settled = now.since(since) >= LOST_AFTER_MS * 1_000_000
                || lost & pieces.unread == 0 && self.is_needed_now(obj);
        }
        // What is bad only here comes first, and has not to wait.
        let is_lacked = || self.primary(pg).is_some_and(|primary| primary.lacking(object) != 0);
        let passes_on = mends && pieces.mended == 0 && lost != 0 && is_settled && is_lacked();
        let whole = passes_on || !mends && is_settled;
        if !whole && pieces.mended == 0 {
            if lost == 0 {
                self.forget_damage(pg, object);
            }
            return self.end_fetch(env, key, LOST_LOOK_MS);
        }
        let (blocks, sound, flags) = match whole {
            true => (pieces.written, !lost, FLAG_RECOVERY),
            false => (pieces.mended, pieces.mended, FLAG_RECOVERY | FLAG_PART),
        };
        let (bytes, crcs) = pieces.blocks(blocks);
        let payload = if bytes.is_empty() { Ok(None) } else { IoBuf::copy_of(&bytes).map(Some) };
        let Ok(payload) = payload else { return self.end_fetch(env, key, RECOVERY_RETRY_MS) };
        if passes_on {
            self.fetches.remove(key);
            let presence = Presence::Live(version);
            return self.pass_on(env, obj, ObjectData { presence, mask: blocks, data: payload, crcs });
        }
        self.take_over(env, key, flags, State { blocks, sound, crcs, payload, back_to: pieces.back_to });
    }

    /// Whether clients wait for members that lack an object, or for the primary to have it.
    fn is_needed_now(&self, obj: Key) -> bool {
        let Some(obj) = self.objs.get(obj) else { return false };
        let Some(primary) = self.primary(obj.pg) else { return false };
        let lacking = primary.lacking(obj.id);
        // Nobody can read or change what one in sync lacks.
        let all_wait = primary.awaits(obj.id) || primary.in_sync_of(lacking) != 0;
        let changes = || obj.waiting.iter(&self.ops).any(|(_, op)| op.kind != OpKind::Read);
        all_wait || changes() && !self.is_enough_without(obj.pg, obj.id, lacking)
    }

    /// What was found becomes everybody's.
    fn take_over(&mut self, env: &mut dyn Env, key: Key, flags: u8, state: State) {
        let Some(fetch) = self.fetches.get(key) else { return };
        let (obj, mends) = (fetch.obj, fetch.mends());
        let push = Header { flags, ..Header::new(FrameKind::SubPush, 0) };
        if !self.carry_out(env, obj, push, state) {
            return self.end_fetch(env, key, DECISION_RETRY_MS);
        }
        self.fetches.remove(key);
        let done = if mends { &self.metrics.repaired } else { &self.metrics.taken_over };
        done.add(1);
    }

    /// Makes what an object is to be a change of the primary's own. `header` says it as members are told.
    pub(crate) fn carry_out(
        &mut self,
        env: &mut dyn Env,
        obj_key: Key,
        mut header: Header,
        state: State,
    ) -> bool {
        let Some(obj) = self.objs.get(obj_key) else { return false };
        let (pg, object) = (obj.pg, obj.id);
        let Some(entry) = self.pgs.get(pg) else { return false };
        let Some(primary) = entry.primary.as_deref() else { return false };
        let (at, contest) = (primary.at, primary.contests.get(&object));
        (header.pg, header.object) = (entry.id, object);
        (header.block, header.blocks) = (state.blocks, state.blocks.count_ones() as u16);
        header.version.counter = contest.map_or(0, |contest| contest.counter);
        let memory = contest.and_then(Contest::memory).filter(|_| !self.bug(Bug::LeaveOriginsBehind));
        let before = self.remember_as(pg, at, object, memory, state.back_to);
        self.recognise_anew(pg, obj_key);
        let mut op = Op::own(OpKind::Decide, pg, obj_key, header, env.now());
        (op.mask, op.crcs, op.payload) = (state.sound, state.crcs, state.payload);
        let op = self.ops.insert(op);
        self.deciding += 1;
        self.start_change(env, op, obj_key);
        let started = self.ops.get(op).is_some();
        if started {
            if let Some(primary) = self.primary_mut(pg) {
                primary.contests.remove(&object);
            }
        } else {
            self.remember_as(pg, at, object, before, None);
            self.recognise_anew(pg, obj_key);
            self.pause_contests(env, pg, DECISION_RETRY_MS);
        }
        started
    }

    /// The object does not get here now: whoever cannot go on without it hears so, and it is tried again later.
    pub(crate) fn end_fetch(&mut self, env: &mut dyn Env, key: Key, retry_ms: u64) {
        let Some(fetch) = self.fetches.remove(key) else { return };
        let retry_at = env.now().plus_ms(retry_ms);
        let awaited = self.primary_mut(fetch.pg).is_some_and(|p| p.put_off(fetch.object, retry_at));
        if awaited && fetch.away {
            self.note_damage(fetch.pg, fetch.object, Damage::Unfound);
            self.pause_contests(env, fetch.pg, retry_ms);
        }
        let lacking = self.primary(fetch.pg).map_or(0, |primary| primary.lacking(fetch.object));
        self.pause_targets(env, fetch.pg, lacking);
        if let Some(obj) = self.objs.get_mut(fetch.obj) {
            obj.exclusive = Exclusive::Free;
        }
        self.turn_away(env, fetch.obj, Status::NotActive);
        self.drop_idle(fetch.obj);
        self.want_recovery(fetch.pg);
    }

    /// A member is reachable again: it is asked again what it was being asked.
    pub(crate) fn resend_fetches(&mut self, env: &mut dyn Env, pg: Key, index: usize) {
        let slice = self.primary(pg).and_then(|p| p.members.get(index)).map(|member| member.slice);
        let is_asked = |fetch: &Fetch| fetch.pg == pg && slice.is_some_and(|slice| fetch.asks(slice));
        let keys: Vec<Key> =
            self.fetches.iter().filter(|(_, fetch)| is_asked(fetch)).map(|(key, _)| key).collect();
        for key in keys {
            self.ask_holder(env, key);
        }
    }

    /// The PG's configuration changes: what was being fetched is fetched again under the next one, if at all.
    pub(crate) fn abandon_fetches(&mut self, pg: Key) {
        let keys: Vec<Key> =
            self.fetches.iter().filter(|(_, fetch)| fetch.pg == pg).map(|(key, _)| key).collect();
        for key in keys {
            if let Some(fetch) = self.fetches.remove(key)
                && let Some(obj) = self.objs.get_mut(fetch.obj)
            {
                obj.exclusive = Exclusive::Free;
            }
        }
    }
}
