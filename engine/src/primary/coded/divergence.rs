//! Divergences of coded objects: any difference among the members in sync is one, since no member can serve alone.
//!
//! 1. All members say which two states they have. **The newest version that N of them have wins.** Only those in sync name a
//!    winner, but any may supply it. A deletion needs no shards, so one holder is enough for it.
//! 2. *Complete:* that very version is computed for those in sync that lack it. They keep its base beside it.
//! 3. *Stamp:* a change without data gives it a new version, above every loser. Only then do the object's clients go on.
//!
//! What is stable on one member has been on all, and clients may have seen it: nothing older wins. If too few have it, because disks
//! went back in time or were given up, the object is *damaged*. It waits for a member that has it, or for a person's word
//! (`PgRecord::accepted_at`); then what cannot be read of that version is marked as lost. Older data shards stand in for it only
//! under `Settings::accept_stale`.

use super::{OWN, shard_frame, store_shard};
use crate::config::{DECISION_RETRY_MS, LOST_LOOK_MS};
use crate::op::{Encoding, Exclusive, LOCAL};
use crate::payload::bytes_of;
use crate::peer::request;
use crate::planted::Bug;
use crate::primary::fetch::{Fetch, State};
use crate::primary::{Context, Link, Primary, StateHash};
use crate::shards::{states_from, states_of};
use crate::slab::Key;
use crate::stripe::Decoded;
use crate::ticket;
use engine_store::StoreError;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::layers::blocks;
use wire::shard::{Base, Shard, ShardNote, Stripe};
use wire::{Epoch, FrameKind, Header, ObjectId, OriginEntry, Status, Version};

/// What a member has of an object.
pub(super) struct Holding {
    /// Its bit.
    at: usize,
    shard: Shard,
    /// It is in sync, or is to be merged.
    competes: bool,
    stable: Stripe,
    newest: Stripe,
    origins: Vec<OriginEntry>,
}

impl Holding {
    fn has(&self, state: Stripe) -> bool {
        self.stable == state || self.newest == state
    }
}

/// How far a `Rebuild` is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Step {
    /// Changes in flight must end first.
    #[default]
    Draining,
    /// The object is read, to be written again (`rewrite`).
    Rewriting,
    /// It is read with a stale member's help, and these are left to try (`stale`).
    TryingStale { untried: u32 },
    /// Members say what they have.
    Asking,
    /// The winner is read.
    Reading,
    /// Those that lacked it take it.
    Completing,
    /// Older data shards of a damaged object are read.
    Salvaging,
}

/// What a `Fetch` has beyond the usual when its object is coded.
#[derive(Default)]
pub(crate) struct Rebuild {
    pub(super) step: Step,
    /// Members that have not answered.
    pub(crate) waiting: u32,
    pub(super) holdings: Vec<Holding>,
    pub(super) winner: Stripe,
    /// What was found before older shards were tried.
    pub(super) found: Decoded,
    /// The blocks that an older data shard may yet stand in for.
    pub(super) may_be_stale: u32,
    pub(super) is_needed: bool,
}

impl Rebuild {
    /// The bits of those that have a state, and how many positions that is.
    fn holders(&self, state: Stripe) -> (u32, u32) {
        let holders = self.holdings.iter().filter(|holding| holding.has(state));
        let (bits, positions) = holders.fold((0, 0u32), |(bits, all), holding| {
            (bits | 1 << holding.at, all | 1 << holding.shard.position().0)
        });
        (bits, positions.count_ones())
    }

    /// The newest state that is known to have been everywhere.
    fn floor(&self) -> Stripe {
        let stable = self.holdings.iter().filter(|holding| holding.competes).map(|holding| holding.stable);
        stable.max_by_key(|state| state.version).unwrap_or_default()
    }

    /// The winner, among the states below a version that could not be read.
    fn choose(&self, needed: u32, below: Option<Version>) -> Stripe {
        let floor = self.floor();
        let named = self.holdings.iter().filter(|holding| holding.competes).map(|holding| holding.newest);
        let open = named
            .filter(|state| state.version > floor.version && below.is_none_or(|below| state.version < below));
        let possible = open.filter(|state| state.marks.is_none() || self.holders(*state).1 >= needed);
        possible.max_by_key(|state| state.version).unwrap_or(floor)
    }

    /// Whether the floor is on a disk that went back to before a deletion whose tombstone is purged: enough others had it when the PG
    /// was last whole, and have nothing now, or still the tombstone. `members`: those that were in sync then.
    fn was_purged(&self, needed: u32, whole_at: Option<Epoch>, members: u32) -> bool {
        let floor = self.floor();
        let is_deleted = |state: Stripe| state.marks.is_none() && state.version > floor.version;
        let deleted = self.holdings.iter().filter(|holding| is_deleted(holding.newest));
        let without = deleted.fold(self.holders(Stripe::default()).0, |bits, holding| bits | 1 << holding.at);
        whole_at.is_some_and(|whole| floor.version.epoch < whole)
            && self.holders(floor).1 < needed
            && (without & members).count_ones() >= needed
    }

    /// Few shards can give a sparse object back. But if others in sync have nothing, they may have purged its tombstone.
    fn may_be_deleted(&self, state: Stripe) -> bool {
        let has_nothing = |holding: &Holding| holding.competes && holding.newest == Stripe::default();
        let is_rare = |holding: &Holding| self.holders(state).1 < holding.shard.code().data().into();
        self.holdings.iter().any(|holding| has_nothing(holding) && is_rare(holding))
    }

    /// What the winner's holders know of the changes that made it.
    fn memory(&self, keeps_losers: bool) -> Vec<OriginEntry> {
        let holders = self.holdings.iter().filter(|holding| keeps_losers || holding.has(self.winner));
        let known = holders.flat_map(|holding| &holding.origins).copied();
        let mut memory: Vec<_> =
            known.filter(|entry| keeps_losers || entry.version <= self.winner.version).collect();
        memory.sort_unstable_by_key(|entry| (entry.version, entry.origin));
        memory.dedup();
        memory
    }
}

impl Primary {
    pub(super) fn rebuild<'a>(cx: &'a mut Context, key: Key) -> Option<&'a mut Rebuild> {
        cx.work.fetches.get_mut(key)?.rebuild.as_deref_mut()
    }

    /// Gives an object to a `Rebuild`.
    pub(super) fn hold_for(&mut self, cx: &mut Context, obj: Key, rebuild: Rebuild) -> Key {
        let object = cx.shared.objs.get(obj).map(|obj| obj.id).unwrap_or_default();
        let mut fetch = Fetch::whole(self.key, obj, object, Version::default(), Vec::new(), 0);
        fetch.rebuild = Some(Box::new(rebuild));
        let key = self.fetches.insert(&mut cx.work.fetches, fetch);
        self.set_exclusive(cx, obj, Exclusive::Fetch(key));
        key
    }

    /// Asks all members what they have of a divergent object. False when one of them cannot be asked now.
    pub(crate) fn ask_states(&mut self, cx: &mut Context, obj: Key, object: ObjectId) -> bool {
        let (Some(store), Some(shard)) = (cx.store_ref(), self.shard) else { return false };
        if self.members.iter().any(|member| member.link != Link::Up) {
            return false;
        }
        let [stable, newest] = states_of(store, object, shard);
        let origins = cx.local.dedup.of(object).copied().collect();
        let holdings = vec![Holding { at: OWN, shard, competes: true, stable, newest, origins }];
        let rebuild =
            Rebuild { step: Step::Asking, waiting: self.all_members(), holdings, ..Rebuild::default() };
        let key = self.hold_for(cx, obj, rebuild);
        for index in 0..self.members.len() {
            if let Some((peer, header)) =
                self.question(index, FrameKind::SubStates, key.tagged(request::FETCH))
            {
                cx.send_peer_header(peer, Header { object, ..header });
            }
        }
        true
    }

    /// A member has said what it has, or has taken the winner.
    pub(crate) fn rebuild_reply(&mut self, cx: &mut Context, key: Key, frame: &Frame) {
        let header = &frame.header;
        let Some(at) = self.member_index(header.slice) else { return };
        let competes = self.in_sync_of(1 << at) != 0 || cx.update.record.merging.contains(&header.slice);
        let step = if header.kind == FrameKind::SubStatesReply { Step::Asking } else { Step::Completing };
        let rebuild =
            Self::rebuild(cx, key).filter(|rebuild| rebuild.step == step && rebuild.waiting >> at & 1 == 1);
        let (Some(rebuild), Some(shard)) = (rebuild, self.shard_of(at)) else { return };
        match (header.status, step, bytes_of(frame).and_then(states_from)) {
            (Status::Ok, Step::Asking, Some(([stable, newest], origins))) => {
                rebuild.holdings.push(Holding { at, shard, competes, stable, newest, origins });
                return self.answered(cx, key, at);
            }
            (Status::Ok, Step::Completing, _) => return self.answered(cx, key, at),
            (Status::StaleEpoch, ..) => self.supersede(header.epoch),
            (Status::NotActive | Status::NotPrimary | Status::NotFound, ..) => self.reactivate(cx, at),
            (Status::NoSpace | Status::Io, ..) => self.desync(cx, at, header.status == Status::Io),
            _ => {}
        }
        self.try_again(cx, key);
    }

    /// The own store has taken the winner that it was given first.
    pub(crate) fn completed(&mut self, cx: &mut Context) {
        if let Some(key) = self.completing.pop_front() {
            self.answered(cx, key, OWN);
        }
    }

    fn answered(&mut self, cx: &mut Context, key: Key, at: usize) {
        let Some(rebuild) = Self::rebuild(cx, key) else { return };
        rebuild.waiting &= !(1 << at);
        match (rebuild.waiting, rebuild.step) {
            (0, Step::Asking) => self.choose(cx, key, None),
            (0, _) => self.stamp(cx, key),
            _ => {}
        }
    }

    /// It begins again from the start, soon.
    pub(crate) fn try_again(&mut self, cx: &mut Context, key: Key) {
        self.end_fetch(cx, key, 0);
        self.pause_divergences(cx, DECISION_RETRY_MS);
    }

    fn choose(&mut self, cx: &mut Context, key: Key, below: Option<Version>) {
        let Some(object) = cx.work.fetches.get(key).or_bug().map(|fetch| fetch.object) else { return };
        let (in_sync, is_removed) =
            (LOCAL | self.in_sync_of(u32::MAX), cx.shared.is_of_removed_image(object));
        let needed = match cx.bug(Bug::RollBackUnlessAllHaveIt) {
            false => cx.update.pool.scheme().needed() as u32,
            true => self.count(cx, self.all_members()),
        };
        let (keeps_losers, is_hasty) = (cx.bug(Bug::OriginsSurviveUndo), cx.bug(Bug::StampBeforeCompleting));
        let (whole_at, lapsed) = (cx.update.record.whole_at, &cx.update.record.lapsed);
        let former = lapsed
            .iter()
            .filter_map(|slice| self.member_index(*slice))
            .fold(in_sync, |bits, at| bits | 1 << at);
        let Some(rebuild) = Self::rebuild(cx, key).or_bug() else { return };
        let winner = rebuild.choose(needed, below);
        let is_gone = is_removed || winner == rebuild.floor() && rebuild.was_purged(needed, whole_at, former);
        let winner = if is_gone { Stripe::default() } else { winner };
        (rebuild.winner, rebuild.step) = (winner, Step::Reading);
        let counter = rebuild
            .holdings
            .iter()
            .map(|holding| holding.newest.version.counter.max(holding.stable.version.counter));
        let (counter, memory, (holders, _)) =
            (counter.max(), rebuild.memory(keeps_losers), rebuild.holders(winner));
        self.name_winner(object, counter.unwrap_or(0), memory);
        if winner.marks.is_none() || in_sync & !holders == 0 || is_hasty && holders & LOCAL != 0 {
            return self.stamp(cx, key);
        }
        let found = Decoded { object, stripe: winner, wanted: u32::MAX, ..Decoded::default() };
        self.read_rows(cx, key.tagged(ticket::FETCH), found, !holders);
    }

    /// What could be read for a `Rebuild` is here.
    pub(super) fn rebuild_read(&mut self, cx: &mut Context, key: Key, found: Result<Decoded, StoreError>) {
        let Some(Fetch { rebuild: Some(rebuild), .. }) = cx.work.fetches.get_mut(key) else { return };
        match (rebuild.step, found) {
            (_, Err(_)) => self.try_again(cx, key),
            (Step::Rewriting, Ok(found)) => {
                let stale = self.lacking(found.object);
                self.try_stale(cx, key, found, stale);
            }
            (Step::TryingStale { untried }, Ok(guess)) => self.stale_read(cx, key, &guess, untried),
            (Step::Salvaging, Ok(found)) => {
                let blocks = found.wanted & found.blocks.mask();
                let Some(piece) = found.blocks.pack(cx.env, blocks) else { return self.try_again(cx, key) };
                rebuild.found.blocks.add(piece);
                self.salvage(cx, key);
            }
            (_, Ok(found)) if found.unfound() == 0 && !rebuild.may_be_deleted(found.stripe) => {
                self.complete(cx, key, &found)
            }
            (_, Ok(found)) if found.stripe != rebuild.floor() => {
                self.choose(cx, key, Some(found.stripe.version))
            }
            (_, Ok(found)) => self.found_damaged(cx, key, found),
        }
    }

    /// Gives the winner to those in sync that lack it.
    fn complete(&mut self, cx: &mut Context, key: Key, found: &Decoded) {
        let (in_sync, forgets_base) = (LOCAL | self.in_sync_of(u32::MAX), cx.bug(Bug::CompletingDropsBase));
        let (Some(own), Some(rebuild)) = (self.shard.or_bug(), Self::rebuild(cx, key).or_bug()) else {
            return;
        };
        let (object, winner) = (found.object, found.stripe);
        let bases =
            rebuild.holdings.iter().filter(|holding| holding.newest == winner && holding.stable != winner);
        let base = bases.map(|holding| holding.stable.version).max().filter(|_| !forgets_base);
        let targets = in_sync & !rebuild.holders(winner).0;
        (rebuild.step, rebuild.waiting) = (Step::Completing, targets);
        let pieces =
            found.blocks.cut(cx.env, cx.shared.coders.of(own.code()), [u32::MAX, found.marks().data], true);
        let Some(pieces) = pieces else { return self.try_again(cx, key) };
        self.remember_as(cx, object, self.memory_of(object), None);
        let base = Base::Keeps(base.unwrap_or(winner.version));
        let note = |shard: Shard| ShardNote {
            shard,
            base,
            marks: winner.marks,
            changed: u32::MAX,
            is_stable: false,
        };
        if targets & LOCAL != 0 {
            // Its end is told to the PG: that outlives this primary.
            let (ticket, of) = (self.key.tagged(ticket::COMPLETE), (object, winner.version));
            if cx
                .shared
                .store(self.at)
                .and_then(|store| store_shard(store, cx.env, ticket, of, note(own), &pieces))
                .is_err()
            {
                return self.try_again(cx, key);
            }
            cx.local.inflight += 1;
            self.completing.push_back(key);
            self.look_again(cx, object);
        }
        for index in blocks(targets & !LOCAL) {
            let question = self.question(index, FrameKind::SubShard, key.tagged(request::FETCH));
            if let Some(((peer, header), shard)) = question.zip(self.shard_of(index)) {
                let header = Header { flags: FLAG_RECOVERY, object, version: winner.version, ..header };
                self.send_object_origins(cx, index, object, winner.version);
                cx.send_peer(peer, shard_frame(header, note(shard), &pieces));
            }
        }
    }

    /// All members in sync have the winner.
    fn stamp(&mut self, cx: &mut Context, key: Key) {
        let is_hasty = cx.bug(Bug::StampBeforeCompleting);
        let Some(Fetch { object, rebuild: Some(rebuild), .. }) = cx.work.fetches.get(key).or_bug() else {
            return;
        };
        let (object, winner) = (*object, rebuild.winner);
        self.leave_out_others(object, if is_hasty { rebuild.holders(winner).0 } else { u32::MAX });
        self.forget_damage(cx, object);
        if cx.bug(Bug::UndoneWithoutStamp) && Self::stripe_of(cx, object) == winner {
            self.divergences.remove(&object);
            self.members.iter_mut().for_each(|member| _ = member.missing.insert(object, StateHash::NOTHING));
            return self.end_fetch(cx, key, 0);
        }
        let flags = if winner.marks.is_some() { FLAG_RECOVERY | FLAG_PART } else { FLAG_RECOVERY };
        let kind = if winner.marks.is_some() { FrameKind::SubPush } else { FrameKind::SubDelete };
        let state = State { coded: Some(Encoding::with(Some(winner), None)), ..State::default() };
        self.take_over_as(cx, key, Header { flags, ..Header::new(kind, 0) }, state);
    }

    /// Members that are not in sync get what is decided by recovery; these of the others get it as a change.
    fn leave_out_others(&mut self, object: ObjectId, bits: u32) {
        let in_sync = self.in_sync_of(bits);
        for (index, member) in self.members.iter_mut().enumerate() {
            match in_sync >> index & 1 {
                1 => member.missing.remove(&object),
                _ => member.missing.insert(object, StateHash::NOTHING),
            };
        }
    }

    /// The newest state that has been everywhere cannot be read as a whole.
    fn found_damaged(&mut self, cx: &mut Context, key: Key, found: Decoded) {
        let (object, needed) = (found.object, cx.update.pool.scheme().needed() as u32);
        let lost =
            if found.unfound() == 0 { found.marks().present() } else { found.unfound() | found.marks().lost };
        self.note_lost(cx, object, lost);
        let is_accepted =
            cx.update.record.accepted_at.is_some_and(|epoch| found.stripe.version.epoch < epoch);
        let accepts_stale = cx.shared.cluster_settings.settings.accept_stale;
        let (is_certain, has_waited) = (self.has_all_positions(cx), self.has_waited(cx, object));
        let Some(rebuild) = Self::rebuild(cx, key).or_bug() else { return };
        // With enough holders it is a matter of bad blocks, as in `rewrite`; then nothing older takes their place.
        let has_bad_blocks = rebuild.holders(found.stripe).1 >= needed;
        if is_accepted || has_bad_blocks && (has_waited || is_certain && !found.unread) {
            rebuild.step = Step::Salvaging;
            rebuild.found = found;
            rebuild.may_be_stale = if accepts_stale && !has_bad_blocks { u32::MAX } else { 0 };
            return self.salvage(cx, key);
        }
        self.mark_damaged(object, if is_certain { Status::Corrupt } else { Status::NotActive });
        self.end_fetch(cx, key, LOST_LOOK_MS);
    }

    /// Reads the next older data shard that has unfound blocks; after the last, the object goes on with what there is.
    fn salvage(&mut self, cx: &mut Context, key: Key) {
        let Some(rebuild) = Self::rebuild(cx, key).or_bug() else { return };
        let Rebuild { found, may_be_stale, holdings, .. } = rebuild;
        let offer = |holding: &Holding| {
            holding.shard.run()
                & holding.newest.marks.unwrap_or_default().data
                & found.unfound()
                & *may_be_stale
        };
        let offering = holdings.iter().filter(|holding| offer(holding) != 0 && !holding.has(found.stripe));
        let Some(holding) = offering.max_by_key(|holding| holding.newest.version) else {
            let found = std::mem::take(found);
            tracing::error!(object = %found.object, lost = format!("{:#x}", found.unfound()), "going on with what is left");
            self.leave_out_others(found.object, u32::MAX);
            return self.write_whole(cx, key, &found);
        };
        let older = Decoded {
            object: found.object,
            stripe: holding.newest,
            wanted: offer(holding),
            ..Decoded::default()
        };
        let others = !(1 << holding.at);
        *may_be_stale &= !older.wanted;
        self.read_rows(cx, key.tagged(ticket::FETCH), older, others);
    }
}
