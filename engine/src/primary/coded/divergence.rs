//! Divergences of coded objects: any difference among the members in sync is one, since no member can serve alone.
//!
//! 1. All members say which two states they have. **The newest version that N of them have wins.** Only those in sync name a
//!    winner, but any may supply it. A deletion needs no shards, so one holder is enough for it.
//! 2. *Complete:* that very version is computed for those in sync that lack it. They keep its base beside it.
//! 3. *Stamp:* a change without data gives it a new version, above every loser. Only then do the object's clients continue.
//!
//! What is stable on one member has been on all, and clients may have seen it: nothing older wins. If too few have it, because disks
//! went back in time or were given up, the object is *damaged*. It waits for a member that has it, or for an operator's consent
//! (`PgRecord::accepted_at`); then what cannot be read of that version is marked as lost. Older data shards stand in for it only
//! under `Settings::accept_stale`.

use super::{shard_frame, store_shard};
use crate::config::{DECISION_RETRY_MS, LOST_LOOK_MS};
use crate::member_set::{MemberSet, OWN};
use crate::op::Encoding;
use crate::payload::bytes_of;
use crate::peer::request;
use crate::planted::Bug;
use crate::primary::decision::{Decision, DecisionKind};
use crate::primary::fetch::{Fetch, NO_PAUSE_MS};
use crate::primary::state::members::Desync;
use crate::primary::{MemberState, PgContext, Primary};
use crate::shards::{states_from, states_of};
use crate::slab::Key;
use crate::stripe::{ALL_BLOCKS, Decoded};
use crate::ticket;
use engine_store::StoreError;
use reactor::Frame;
use reactor::invariant::{OrBug, impossible};
use wire::frame::FLAG_RECOVERY;
use wire::shard::{Base, Shard, ShardNote, Stripe};
use wire::{Epoch, FrameKind, Header, InFlightBound, ObjectId, OriginEntry, Status, Version};

/// The two states that a member has of an object.
pub(super) struct ShardReport {
    /// The member's index, or `OWN`.
    member: usize,
    shard: Shard,
    /// The member may name the winner, because it is in sync, is to be merged, or restores forgotten writes.
    competes: bool,
    stable: Stripe,
    newest: Stripe,
    origins: Vec<OriginEntry>,
}

impl ShardReport {
    fn has(&self, state: Stripe) -> bool {
        self.stable == state || self.newest == state
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum RebuildPhase {
    /// Changes in flight must end first.
    #[default]
    Draining,
    /// The object is being read, to be written again (`rewrite`).
    Rewriting,
    /// The object is being read with a stale member's help (`stale`). `untried` has the remaining stale members.
    TryingStale { untried: MemberSet },
    /// The members are reporting their states.
    Querying,
    /// The winner is being read.
    Reading,
    /// The members that lacked the winner are storing it.
    Completing,
    /// Older data shards of a damaged object are being read.
    Salvaging,
}

/// The additional state of a `Fetch` whose object is coded.
#[derive(Default)]
pub(crate) struct Rebuild {
    pub(super) phase: RebuildPhase,
    /// The members that have not answered.
    pub(crate) waiting: MemberSet,
    pub(super) reports: Vec<ShardReport>,
    pub(super) winner: Stripe,
    /// What was found before older shards were tried.
    pub(super) found: Decoded,
    /// The blocks that an older data shard may yet stand in for.
    pub(super) may_be_stale: u32,
    /// A client's write has failed on this object, and cannot succeed before the rewrite.
    pub(super) blocks_write: bool,
}

impl Rebuild {
    fn competitors(&self) -> impl Iterator<Item = &ShardReport> {
        self.reports.iter().filter(|report| report.competes)
    }

    /// The members that have a state.
    fn holders(&self, state: Stripe) -> MemberSet {
        let mut members = MemberSet::EMPTY;
        for report in &self.reports {
            if report.has(state) {
                members.insert(report.member);
            }
        }
        members
    }

    /// The number of distinct shards of a state. Two members can hold the same position while it moves.
    fn shard_count(&self, state: Stripe) -> u32 {
        let mut positions = 0u32;
        for report in &self.reports {
            if report.has(state) {
                positions |= 1 << report.shard.position().0;
            }
        }
        positions.count_ones()
    }

    /// The newest state that is known to have been on all members.
    fn floor(&self) -> Stripe {
        let stable = self.competitors().map(|report| report.stable);
        stable.max_by_key(|state| state.version).unwrap_or_default()
    }

    /// The newest state with `needed` shards, or else the floor. `below` is an earlier choice that could not be read.
    fn newest_recoverable(&self, needed: u32, below: Option<Version>) -> Stripe {
        let floor = self.floor();
        self.competitors()
            .map(|report| report.newest)
            .filter(|state| state.version > floor.version && below.is_none_or(|below| state.version < below))
            .filter(|state| state.marks.is_none() || self.shard_count(*state) >= needed)
            .max_by_key(|state| state.version)
            .unwrap_or(floor)
    }

    fn highest_counter(&self) -> u64 {
        let states = self.reports.iter().flat_map(|report| [report.stable, report.newest]);
        states.map(|state| state.version.counter).max().unwrap_or(0)
    }

    /// Whether the floor is on a disk that went back to before a deletion whose tombstone is purged. In that case enough others had the
    /// object when the PG was last whole, and now have nothing, or still the tombstone. `members` were in sync at that time.
    fn was_purged(&self, needed: u32, whole_at: Option<Epoch>, members: MemberSet) -> bool {
        let floor = self.floor();

        let mut without_object = self.holders(Stripe::default());
        for report in &self.reports {
            if report.newest.marks.is_none() && report.newest.version > floor.version {
                without_object.insert(report.member);
            }
        }

        whole_at.is_some_and(|whole| floor.version.epoch < whole)
            && self.shard_count(floor) < needed
            && (without_object & members).len() >= needed
    }

    /// Fewer than N shards can restore a sparse object. But if other members in sync have nothing, they may have purged its tombstone.
    fn may_be_deleted(&self, state: Stripe) -> bool {
        self.competitors().any(|report| {
            report.newest == Stripe::default() && self.shard_count(state) < report.shard.code().data().into()
        })
    }

    /// The dedup entries of the changes that led to the winner.
    fn origins_of_winner(&self) -> Vec<OriginEntry> {
        let holders = self.reports.iter().filter(|report| report.has(self.winner));
        let origins = holders.flat_map(|report| &report.origins);
        sorted_origins(origins.filter(|entry| entry.version <= self.winner.version))
    }

    /// The stable version beneath the winner, if the winner is still tentative on some member.
    fn base_of(&self, winner: Stripe) -> Option<Version> {
        self.reports
            .iter()
            .filter(|report| report.newest == winner && report.stable != winner)
            .map(|report| report.stable.version)
            .max()
    }

    /// The unfound blocks for which a member's data shard may stand in.
    fn salvageable_from(&self, report: &ShardReport) -> u32 {
        let stored = report.shard.run() & report.newest.marks.unwrap_or_default().data;
        stored & self.found.unfound() & self.may_be_stale
    }
}

fn sorted_origins<'a>(entries: impl Iterator<Item = &'a OriginEntry>) -> Vec<OriginEntry> {
    let mut origins: Vec<_> = entries.copied().collect();
    origins.sort_unstable_by_key(|entry| (entry.version, entry.origin));
    origins.dedup();
    origins
}

impl Primary {
    pub(super) fn rebuild_mut<'a>(cx: &'a mut PgContext, key: Key) -> Option<&'a mut Rebuild> {
        cx.work.fetches.get_mut(key)?.rebuild.as_deref_mut()
    }

    /// Asks all members for their states of a divergent object. Returns false if one of them cannot be asked now.
    pub(crate) fn query_states(&mut self, cx: &mut PgContext, entry_key: Key, object: ObjectId) -> bool {
        let Some(store) = cx.store_ref() else { return false };
        let Some(shard) = self.shard.or_bug() else { return false };
        if !self.members.iter().all(MemberState::is_up) {
            return false;
        }

        let [stable, newest] = states_of(store, object, shard);
        let origins = cx.local.dedup.of(object).copied().collect();
        let own = ShardReport { member: OWN, shard, competes: true, stable, newest, origins };
        let rebuild = Rebuild {
            phase: RebuildPhase::Querying,
            waiting: self.members.all(),
            reports: vec![own],
            ..Rebuild::default()
        };
        let request =
            self.insert_fetch(cx, entry_key, object, Fetch::of_shards(rebuild)).tagged(request::FETCH);

        for member in self.members.iter() {
            let header = self.header_for(member, FrameKind::SubStates, request);
            cx.send_peer_header(member.peer, Header { object, ..header });
        }
        true
    }

    /// Handles the reply of a member that reports its states, or has stored the winner.
    pub(crate) fn on_rebuild_reply(&mut self, cx: &mut PgContext, key: Key, frame: &Frame) {
        let header = &frame.header;
        let Some(member) = self.members.index_of(header.slice) else { return };
        let Some(shard) = self.shard_of(member) else { return };
        let competes = self.members[member].is_promotable()
            || self.members[member].late.has_winners()
            || cx.update.record.merging.contains(&header.slice);

        let phase = match header.kind {
            FrameKind::SubStatesReply => RebuildPhase::Querying,
            _ => RebuildPhase::Completing,
        };
        let Some(rebuild) = Self::rebuild_mut(cx, key) else { return };
        if rebuild.phase != phase || !rebuild.waiting.contains(member) {
            return;
        }

        match header.status {
            Status::Ok if phase == RebuildPhase::Completing => return self.count_reply(cx, key, member),
            Status::Ok => {
                if let Some(([stable, newest], origins)) = bytes_of(frame).and_then(states_from) {
                    rebuild.reports.push(ShardReport { member, shard, competes, stable, newest, origins });
                    return self.count_reply(cx, key, member);
                }
            }
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, member),
            Status::NoSpace => self.desync(cx, member, Desync::Behind),
            Status::Io => self.desync(cx, member, Desync::Failed),
            // The member is busy or stopping, so the retry is all that it takes.
            _ => {}
        }
        self.retry_rebuild(cx, key);
    }

    /// The local store has made a winner durable. It completes them in the order in which it got them.
    pub(crate) fn on_winner_stored(&mut self, cx: &mut PgContext) {
        if let Some(key) = self.rebuilds.pop_stored() {
            self.count_reply(cx, key, OWN);
        }
    }

    /// Notes a member's answer, and starts the next phase after the last one.
    fn count_reply(&mut self, cx: &mut PgContext, key: Key, member: usize) {
        // The local store also completes the winners of rebuilds that were given up.
        let Some(rebuild) = Self::rebuild_mut(cx, key) else { return };
        rebuild.waiting.remove(member);
        if !rebuild.waiting.is_empty() {
            return;
        }

        if rebuild.phase == RebuildPhase::Querying {
            self.choose_winner(cx, key, None);
        } else {
            self.stamp(cx, key);
        }
    }

    /// Gives a rebuild up. It starts from the beginning after a short pause.
    pub(crate) fn retry_rebuild(&mut self, cx: &mut PgContext, key: Key) {
        self.end_fetch(cx, key, NO_PAUSE_MS);
        self.pause_divergences(cx, DECISION_RETRY_MS);
    }

    /// The members in sync, the primary included.
    fn in_sync_with_own(&self) -> MemberSet {
        MemberSet::LOCAL | self.members.promotable()
    }

    /// The members that were in sync when the PG was last whole.
    fn in_sync_when_whole(&self, cx: &PgContext) -> MemberSet {
        let mut members = self.in_sync_with_own();
        for slice in &cx.update.record.lapsed {
            if let Some(member) = self.members.index_of(*slice) {
                members.insert(member);
            }
        }
        members
    }

    /// Chooses the winner, and reads it if a member in sync lacks it. `below` is an earlier choice that could not be read.
    fn choose_winner(&mut self, cx: &mut PgContext, key: Key, below: Option<Version>) {
        let mut needed = cx.update.pool.scheme().needed() as u32;
        if cx.planted.has(Bug::RollBackUnlessAllHaveIt) {
            needed = self.copies_with(cx, self.members.all()) as u32;
        }
        let in_sync_when_whole = self.in_sync_when_whole(cx);

        let Some(fetch) = cx.work.fetches.get_mut(key).or_bug() else { return };
        let Some(rebuild) = fetch.rebuild.as_deref_mut().or_bug() else { return };
        let object = fetch.object;

        let mut winner = rebuild.newest_recoverable(needed, below);
        let was_purged = winner == rebuild.floor()
            && rebuild.was_purged(needed, cx.update.record.whole_at, in_sync_when_whole);
        if was_purged || cx.shared.is_of_removed_image(object) {
            winner = Stripe::default();
        }
        rebuild.winner = winner;
        rebuild.phase = RebuildPhase::Reading;

        let mut origins = rebuild.origins_of_winner();
        if cx.planted.has(Bug::OriginsSurviveUndo) {
            origins = sorted_origins(rebuild.reports.iter().flat_map(|report| &report.origins));
        }
        let holders = rebuild.holders(winner);
        let lacking = self.in_sync_with_own() - holders;
        self.divergences.record_coded_winner(object, rebuild.highest_counter(), origins);

        if winner.marks.is_none() || lacking.is_empty() {
            return self.stamp(cx, key);
        }
        if cx.planted.has(Bug::StampBeforeCompleting) && holders.contains(OWN) {
            return self.stamp(cx, key);
        }
        self.read_rows(cx, key.tagged(ticket::FETCH), Decoded::new(object, winner, ALL_BLOCKS), !holders);
    }

    /// Continues a rebuild with the blocks that could be read for it.
    pub(super) fn on_rebuild_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<Decoded, StoreError>,
    ) {
        // The reads of abandoned rebuilds are delivered, too.
        let Some(Fetch { rebuild: Some(rebuild), .. }) = cx.work.fetches.get_mut(key) else { return };
        let Ok(found) = result else { return self.retry_rebuild(cx, key) };

        match rebuild.phase {
            RebuildPhase::Rewriting => {
                let stale = self.members.lacking(found.object);
                self.try_stale(cx, key, found, stale);
            }
            RebuildPhase::TryingStale { untried } => self.on_stale_read(cx, key, &found, untried),
            RebuildPhase::Salvaging => {
                let salvaged = found.wanted & found.blocks.mask();
                let Some(piece) = found.blocks.pack(cx.env, salvaged) else {
                    return self.retry_rebuild(cx, key);
                };
                rebuild.found.blocks.add(piece);
                self.salvage(cx, key);
            }
            RebuildPhase::Draining | RebuildPhase::Querying | RebuildPhase::Completing => impossible(),
            RebuildPhase::Reading => {
                if found.unfound() == 0 && !rebuild.may_be_deleted(found.stripe) {
                    self.complete_winner(cx, key, &found);
                } else if found.stripe != rebuild.floor() && !found.is_disputed {
                    self.choose_winner(cx, key, Some(found.stripe.version));
                } else {
                    self.handle_damaged(cx, key, found);
                }
            }
        }
    }

    /// Sends the winner to the members in sync that lack it.
    fn complete_winner(&mut self, cx: &mut PgContext, key: Key, found: &Decoded) {
        let Some(own) = self.shard.or_bug() else { return };
        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        let object = found.object;
        let winner = found.stripe;

        let targets = self.in_sync_with_own() - rebuild.holders(winner);
        rebuild.phase = RebuildPhase::Completing;
        rebuild.waiting = targets;

        let mut base = rebuild.base_of(winner).unwrap_or(winner.version);
        if cx.planted.has(Bug::CompletingDropsBase) {
            base = winner.version;
        }
        let note = ShardNote {
            shard: own,
            base: Base::Keeps(base),
            marks: winner.marks,
            changed: ALL_BLOCKS,
            is_stable: false,
        };

        let Some(pieces) = found.encode_all(cx.env, cx.shared.coders.of(own.code())) else {
            return self.retry_rebuild(cx, key);
        };
        let origins = self.take_winner_origins(cx, object);
        Self::replace_origins(cx, object, origins, None);

        if targets.contains(OWN) {
            cx.set_in_flight_bound(InFlightBound::UNKNOWN);
            // The completion is addressed to the PG, which outlives this primary.
            let ticket = self.key.tagged(ticket::COMPLETE);
            let Ok(store) = cx.shared.store(self.at) else { return self.retry_rebuild(cx, key) };
            if store_shard(store, cx.env, ticket, object, winner.version, note, &pieces).is_err() {
                return self.retry_rebuild(cx, key);
            }

            cx.local.inflight += 1;
            self.rebuilds.push_storing(key);
            self.reload_presence(cx, object);
        }

        let request = key.tagged(request::FETCH);
        for index in (targets - MemberSet::LOCAL).iter() {
            let Some(member) = self.members.get(index).or_bug() else { continue };
            let Some(shard) = self.shard_of(index).or_bug() else { continue };

            let header = self.header_for(member, FrameKind::SubShard, request);
            let header = Header { flags: FLAG_RECOVERY, object, version: winner.version, ..header };
            self.send_object_origins(cx, member, object, winner.version);
            cx.send_peer(member.peer, shard_frame(header, ShardNote { shard, ..note }, &pieces));
        }
    }

    /// Gives the winner a version above every loser. All members in sync must have the winner by now.
    fn stamp(&mut self, cx: &mut PgContext, key: Key) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let Some(rebuild) = fetch.rebuild.as_deref().or_bug() else { return };
        let object = fetch.object;
        let winner = rebuild.winner;

        let mut recipients = MemberSet::EVERYONE;
        if cx.planted.has(Bug::StampBeforeCompleting) {
            recipients = rebuild.holders(winner);
        }
        self.set_recipients(object, recipients);
        self.clear_damage(cx, object);

        if cx.planted.has(Bug::UndoneWithoutStamp) && Self::stripe_of(cx, object) == winner {
            self.divergences.remove(object);
            for member in self.members.iter_mut() {
                member.mark_wholly_missing(object);
            }
            return self.end_fetch(cx, key, NO_PAUSE_MS);
        }

        let kind = if winner.marks.is_some() { DecisionKind::Patch } else { DecisionKind::Delete };
        self.apply_fetched(
            cx,
            key,
            Decision { coded: Some(Encoding::on_base(winner)), ..Decision::new(kind) },
        );
    }

    /// Lets these members get the decision as a change, if they are in sync. All others get it by recovery.
    fn set_recipients(&mut self, object: ObjectId, members: MemberSet) {
        let recipients = members & self.members.promotable();
        for (index, member) in self.members.iter_mut().enumerate() {
            if recipients.contains(index) {
                member.missing.remove(&object);
            } else if !member.is_uncompared(object) {
                member.mark_wholly_missing(object);
            }
        }
    }

    /// The floor cannot be read as a whole: salvages what is left if that is allowed, and else marks the object as damaged.
    fn handle_damaged(&mut self, cx: &mut PgContext, key: Key, found: Decoded) {
        let object = found.object;
        let lost = if found.unfound() == 0 { found.marks().present() } else { found.lost_or_unfound() };
        self.record_loss(cx, object, lost);

        let needed = cx.update.pool.scheme().needed() as u32;
        let is_accepted =
            cx.update.record.accepted_at.is_some_and(|epoch| found.stripe.version.epoch < epoch);
        let accepts_stale = cx.shared.cluster_settings.settings.accept_stale;
        let has_all_positions = self.has_all_positions(cx);
        let is_final = self.damage.is_overdue(object, cx.now()) || (has_all_positions && !found.had_io_error);

        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        // With enough holders the cause is bad blocks, as in `rewrite`, and nothing older may take their place.
        let has_bad_blocks = rebuild.shard_count(found.stripe) >= needed;
        if is_accepted || (has_bad_blocks && is_final) {
            rebuild.phase = RebuildPhase::Salvaging;
            rebuild.found = found;
            rebuild.may_be_stale = if accepts_stale && !has_bad_blocks { ALL_BLOCKS } else { 0 };
            return self.salvage(cx, key);
        }

        let status = if has_all_positions { Status::Corrupt } else { Status::NotActive };
        self.divergences.mark_damaged(object, status);
        self.end_fetch(cx, key, LOST_LOOK_MS);
    }

    /// Reads the next older data shard that has unfound blocks. After the last one, the object is written with what there is.
    fn salvage(&mut self, cx: &mut PgContext, key: Key) {
        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        let source = rebuild
            .reports
            .iter()
            .filter(|report| rebuild.salvageable_from(report) != 0 && !report.has(rebuild.found.stripe))
            .max_by_key(|report| report.newest.version);

        let Some(source) = source else {
            let found = std::mem::take(&mut rebuild.found);
            tracing::error!(object = %found.object, lost = format!("{:#x}", found.unfound()), "continuing with what is left");
            self.set_recipients(found.object, MemberSet::EVERYONE);
            return self.write_whole(cx, key, &found);
        };

        let older = Decoded::new(rebuild.found.object, source.newest, rebuild.salvageable_from(source));
        let other_members = !MemberSet::of(source.member);
        rebuild.may_be_stale &= !older.wanted;
        self.read_rows(cx, key.tagged(ticket::FETCH), older, other_members);
    }
}
