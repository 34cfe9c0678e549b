//! The newest state wins.
//!
//! No copy knows what was acknowledged. But whatever was is on every member in sync, except on a disk that has gone back
//! in time: the newest state among these members is the acknowledged one, or one made of it. So a primary that begins to
//! serve compares itself with them, and each object of which somebody has a newer state is *divergent*. Its winner is
//! fetched (`fetch`) and goes to all members as a change of the primary's own (`OpKind::Decide`), with a higher version than any that
//! was met: a member that forgets it later does not win with what it had. Until then the object's clients wait; all other
//! objects are served.
//!
//! Members out of sync do not compete: clients may have seen that what they hold was not made. To decide against them is
//! a change all the same, made when recovery comes to the object. They do compete where every complete copy was lost
//! (`PgRecord::merging`), except with objects that are known to have been deleted (`PgRecord::whole_at`).
//!
//! What the winner's copy knows of changes sent again comes with it. *Epochs never repeat*, also when the metadata went back:
//! a primary that meets a version with its own epoch, or a later one, asks for an epoch above it before it serves. A copy
//! that lacks more than what can have been in flight does not lead, or leaves the in-sync set, until it is recovered. After a
//! start of everything a placement group waits ten seconds for copies in sync that are late. *Limits:* if all copies went
//! back, the newest of what is left wins, or, where the cluster remembers that the disks had come further, the last one waits
//! for a person (`drystone disk accept`); a good copy that starts later than that finds the group gone on without it, and is
//! made equal to the others.

use super::fetch::{Fetch, State};
use super::{Context, Link, MemberState, Phase, Primary};
use crate::config::{BEHIND_OBJECTS_MAX, EPOCHS_SKIPPED};
use crate::msg::ToControl;
use crate::op::Exclusive;
use crate::planted::{Bug, Planted};
use crate::slab::Key;
use engine_store::Presence;
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::{Epoch, FrameKind, Header, ObjectId, OriginEntry, SliceId, Status, Version};

/// Whether one state of an object is newer than another. The epoch counts first: a dead primary may have counted further
/// than its successor has acknowledged.
fn is_newer(one: Presence, other: Presence) -> bool {
    let age = |presence: Presence| {
        let Version { epoch, counter } = presence.version().unwrap_or_default();
        (epoch, counter, matches!(presence, Presence::Live(_)))
    };
    age(one) > age(other)
}

/// An object of which a member has a newer state than the primary.
#[derive(Debug, Default)]
pub(crate) struct Divergence {
    /// The newest state of the members in sync; `None`: the primary's own.
    winner: Option<Winner>,
    /// The highest counter met in a version.
    pub(crate) counter: u64,
    /// Somebody has more of it than a tombstone.
    exists: bool,
    /// Not tried again before then.
    retry_at: Mono,
    /// No version of a coded object can be read: what its clients hear.
    damaged: Option<Status>,
}

#[derive(Debug)]
struct Winner {
    presence: Presence,
    holders: Vec<SliceId>,
    /// What the first holder knows of its changes.
    memory: Vec<OriginEntry>,
}

impl Divergence {
    /// What is known of the changes that made the winner.
    pub(crate) fn memory(&self) -> Option<Vec<OriginEntry>> {
        self.winner.as_ref().map(|winner| winner.memory.clone())
    }

    /// There are other members now: it may be tried at once.
    pub(crate) fn hurry(&mut self) {
        if self.damaged.is_some() {
            self.retry_at = Mono::default();
        }
    }
}

impl Primary {
    /// What a member has of an object beside the primary's own.
    pub(crate) fn compare(&mut self, cx: &Context, index: usize, object: ObjectId, theirs: Presence) {
        let own = cx.shared.comparable(self.at, self.shard, object);
        let (served, is_coded) = (self.served, self.is_coded());
        let in_flight = match self.changes_in_flight(cx, object) {
            // Whether the member has the base of such a change, or of the winner, shows when it is sent.
            in_flight if is_coded && (in_flight > 0 || self.awaits(object)) => u64::MAX,
            in_flight => in_flight,
        };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.compare(object, own, theirs, in_flight);
        member.lags |= is_newer(own, theirs);
        let version = theirs.version().unwrap_or_default();
        self.stamped = self.stamped.max(version.epoch);
        let record = &cx.update.record;
        let is_merged = record.merging.contains(&member.slice);
        let lags = is_coded
            && !served
            && own != theirs
            && (member.in_sync || is_merged)
            && !cx.bug(Bug::NoDivergenceWhenNewest);
        if !is_newer(theirs, own) && !lags {
            return;
        }
        let divergence = self.divergences.entry(object).or_default();
        divergence.exists |= [own, theirs].iter().any(|presence| matches!(presence, Presence::Live(_)));
        divergence.counter = divergence.counter.max(version.counter);
        let was_purged =
            own == Presence::Absent && record.whole_at.is_some_and(|whole| version.epoch < whole);
        let competes = member.in_sync || is_merged && !was_purged;
        if served || !competes && !cx.bug(Bug::OutOfSyncCompetes) {
            return;
        }
        match &mut divergence.winner {
            // Who wins is asked later (`coded::divergence`).
            winner if is_coded => {
                *winner = Some(Winner { presence: theirs, holders: Vec::new(), memory: Vec::new() })
            }
            Some(winner) if winner.presence == theirs => {
                if !winner.holders.contains(&member.slice) {
                    winner.holders.push(member.slice);
                }
            }
            Some(winner) if !is_newer(theirs, winner.presence) => {}
            winner => {
                *winner = Some(Winner { presence: theirs, holders: vec![member.slice], memory: Vec::new() });
            }
        }
    }

    /// Whether an object's winner has yet to get here: nobody may read or change it.
    pub(crate) fn awaits(&self, object: ObjectId) -> bool {
        !self.divergences.is_empty() && self.divergences.get(&object).is_some_and(|c| c.winner.is_some())
    }

    /// Whether the index may be wrong about some of these objects. What is damaged does not keep the others from being scanned.
    pub(crate) fn awaits_any_of(&self, objects: &RangeInclusive<ObjectId>) -> bool {
        self.divergences
            .range(objects.clone())
            .any(|(_, divergence)| divergence.winner.is_some() && divergence.damaged.is_none())
    }

    /// The winner of a coded object's divergence is known, with the highest counter that was met.
    pub(super) fn name_winner(&mut self, object: ObjectId, counter: u64, memory: Vec<OriginEntry>) {
        if let Some(divergence) = self.divergences.get_mut(&object) {
            divergence.counter = divergence.counter.max(counter);
            divergence.winner.iter_mut().for_each(|winner| winner.memory.clone_from(&memory));
        }
    }

    pub(super) fn memory_of(&self, object: ObjectId) -> Option<Vec<OriginEntry>> {
        self.divergences.get(&object).and_then(Divergence::memory)
    }

    pub(super) fn mark_damaged(&mut self, object: ObjectId, status: Status) {
        self.divergences.entry(object).and_modify(|divergence| divergence.damaged = Some(status));
    }

    pub(super) fn is_damaged(&self, object: ObjectId) -> bool {
        self.divergences.get(&object).is_some_and(|divergence| divergence.damaged.is_some())
    }

    pub(super) fn has_damaged(&self) -> bool {
        self.divergences.values().any(|divergence| divergence.damaged.is_some())
    }

    /// What those hear who cannot go on without an object that does not get here now.
    pub(super) fn excuse(&self, object: ObjectId) -> Status {
        self.divergences.get(&object).and_then(|divergence| divergence.damaged).unwrap_or(Status::NotActive)
    }

    /// Whether it has to be decided first which state of an object members get.
    pub(crate) fn is_divergent(&self, object: ObjectId, planted: Planted) -> bool {
        let divergence = self.divergences.get(&object);
        divergence
            .is_some_and(|divergence| divergence.winner.is_some() || !planted.has(Bug::UndoneWithoutStamp))
    }

    /// An object's winner is not tried before then. False when there is none.
    pub(crate) fn put_off(&mut self, object: ObjectId, until: Mono) -> bool {
        let divergence = self.divergences.get_mut(&object).filter(|divergence| divergence.winner.is_some());
        divergence.map(|divergence| divergence.retry_at = until).is_some()
    }

    fn winner_from(&mut self, slice: SliceId, object: ObjectId) -> Option<&mut Winner> {
        let winner = self.divergences.get_mut(&object)?.winner.as_mut()?;
        (winner.holders.first() == Some(&slice)).then_some(winner)
    }

    pub(crate) fn awaited(&self) -> usize {
        self.divergences.values().filter(|divergence| divergence.winner.is_some()).count()
    }

    /// All members are compared. Whether something else has to come before the primary serves.
    pub(super) fn has_to_wait(&mut self, cx: &mut Context) -> bool {
        // An object that is gone everywhere: recovery sees to its tombstones.
        self.divergences.retain(|_, divergence| divergence.exists);
        self.wants_epoch(cx) || self.recall(cx) || self.steps_aside(cx)
    }

    /// Versions must not fall, and one must not name two contents. With an epoch that was used before (the metadata has gone
    /// back) they would.
    fn wants_epoch(&mut self, cx: &mut Context) -> bool {
        let reuses = cx.bug(Bug::ReuseEpochs);
        let (pg, epoch, slice, stamped) = (self.id, self.epoch, self.slice, self.stamped);
        let is_used = stamped > epoch || stamped == epoch && !self.served;
        if !is_used || reuses {
            return false;
        }
        tracing::warn!(%pg, %epoch, %stamped, "disks know later epochs than the metadata: going on behind them");
        cx.tell(ToControl::Renew { pg, epoch, slice, above: Epoch(stamped.0 + EPOCHS_SKIPPED) });
        true
    }

    /// Asks those who hold winners which changes they know: with a state comes the memory of what made it.
    fn recall(&mut self, cx: &mut Context) -> bool {
        let winners = self.divergences.values().filter_map(|divergence| divergence.winner.as_ref());
        let holders: BTreeSet<SliceId> =
            winners.filter_map(|winner| winner.holders.first().copied()).collect();
        let mut asked = false;
        for member in &mut self.members {
            if holders.contains(&member.slice) && !member.recalled {
                (member.recalled, member.link, asked) = (true, Link::Down, true);
            }
        }
        if asked {
            self.phase = Phase::Activating;
            self.activate_members(cx);
        }
        asked
    }

    /// A member that was asked has said which changes it knows.
    pub(super) fn remember(&mut self, index: usize, entries: &[OriginEntry]) {
        let pool = self.id.pool;
        let Some(member) = self.members.get(index).filter(|member| member.recalled) else { return };
        let slice = member.slice;
        let object = |entry: &OriginEntry| ObjectId { pool, image: entry.image, index: entry.index };
        // It may have said so before.
        for entry in entries {
            if let Some(winner) = self.winner_from(slice, object(entry)) {
                winner.memory.clear();
            }
        }
        for entry in entries {
            if let Some(winner) = self.winner_from(slice, object(entry)) {
                winner.memory.push(*entry);
            }
        }
    }

    /// A primary that lacks more than what can have been in flight when the last one died has gone back in time. If some
    /// member has all that it has, that one leads, and this one is recovered like any other: were the others to fail while
    /// it still takes over what they have, nobody would know that it lacks something.
    fn steps_aside(&mut self, cx: &mut Context) -> bool {
        let has_all = |member: &MemberState| member.in_sync && !member.lags;
        if self.served
            || self.is_coded()
            || self.awaited() <= BEHIND_OBJECTS_MAX
            || !self.members.iter().any(has_all)
        {
            return false;
        }
        let (pg, epoch, slice, objects) = (self.id, self.epoch, self.slice, self.awaited());
        tracing::warn!(%pg, %slice, objects, "this copy has gone back in time: another one leads");
        cx.shared.metrics.gone_back.add(1);
        cx.tell(ToControl::Behind { pg, epoch, slice });
        true
    }

    /// Members that are called in sync and lack as much have gone back in time, too: the record must not count on them.
    pub(super) fn part_with_the_old(&mut self, cx: &mut Context) {
        // Someone else may be the only one with a winner that is not here yet.
        if self.phase != Phase::Active || self.awaited() > 0 {
            return;
        }
        let is_old = |m: &MemberState| m.behind && m.in_sync && m.missing.len() > BEHIND_OBJECTS_MAX;
        for index in 0..self.members.len() {
            if self.members.get(index).is_some_and(is_old) {
                cx.shared.metrics.gone_back.add(1);
                self.desync(cx, index, false);
            }
        }
    }

    /// Puts a PG in the round of divergences if it awaits a winner.
    pub(super) fn want_divergences(&mut self, cx: &mut Context) {
        let waits = || {
            !self.rewrites.is_empty()
                || self.divergences.values().any(|divergence| divergence.winner.is_some())
        };
        if self.phase == Phase::Active && !self.in_divergences && waits() {
            self.in_divergences = true;
            cx.shared.rounds.divergent.push_back(self.key);
        }
    }

    fn next_divergent(&self, cx: &Context, now: Mono) -> Option<ObjectId> {
        let is_free = |object: &ObjectId| {
            self.find(cx, *object).is_none_or(|(_, obj)| obj.exclusive == Exclusive::Free)
        };
        let mut divergences = self.divergences.iter();
        let due = divergences.find(|(object, divergence)| {
            divergence.winner.is_some() && divergence.retry_at <= now && is_free(object)
        });
        let bad = || self.rewrites.keys().find(|object| !self.awaits(**object) && is_free(object));
        due.map(|(object, _)| object).or_else(bad).copied()
    }

    /// Lets the winner of an object's divergence take the place of all other states. False when that cannot begin now.
    pub(super) fn decide(&mut self, cx: &mut Context, obj_key: Key) -> bool {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return false };
        let (object, own) = (obj.id, obj.presence);
        if obj.exclusive != Exclusive::Free || !obj.inflight.is_empty() {
            return false;
        }
        let Some(divergence) = self.divergences.get(&object) else { return false };
        if cx.now() < divergence.retry_at {
            self.turn_away(cx, obj_key, self.excuse(object));
            return false;
        }
        let state = divergence.winner.as_ref().map_or(own, |winner| winner.presence);
        match (&divergence.winner, state) {
            (Some(_), _) if self.is_coded() => self.ask_states(cx, obj_key, object),
            (Some(winner), Presence::Live(version)) => {
                let in_sync = self.members.iter().filter(|member| member.in_sync).map(|member| member.slice);
                let others = in_sync.filter(|slice| !winner.holders.contains(slice)).map(Some);
                let holders = winner.holders.iter().copied().map(Some);
                let sources: Vec<Option<SliceId>> = holders.chain([None]).chain(others).collect();
                let fetch = Fetch::whole(self.key, obj_key, object, version, sources, winner.holders.len());
                let key = self.fetches.insert(&mut cx.work.fetches, fetch);
                self.set_exclusive(cx, obj_key, Exclusive::Fetch(key));
                self.ask_holder(cx, key);
                cx.work.fetches.get(key).is_some()
            }
            // It stays as it is, and gets a new version.
            (None, Presence::Live(_)) => {
                let stamp = Header { flags: FLAG_RECOVERY | FLAG_PART, ..Header::new(FrameKind::SubPush, 0) };
                self.carry_out(cx, obj_key, stamp, State::default())
            }
            _ => {
                let delete = Header { flags: FLAG_RECOVERY, ..Header::new(FrameKind::SubDelete, 0) };
                self.carry_out(cx, obj_key, delete, State { sound: u32::MAX, ..State::default() })
            }
        }
    }

    /// A holder has another state than when it was compared: its disk went back since.
    pub(super) fn has_lost_it(&mut self, cx: &mut Context, key: Key, slice: SliceId) {
        let Some(object) = cx.work.fetches.get(key).or_bug().map(|fetch| fetch.object) else { return };
        if let Some(divergence) = self.divergences.get_mut(&object)
            && let Some(winner) = &mut divergence.winner
        {
            winner.holders.retain(|holder| *holder != slice);
            if winner.holders.is_empty() {
                divergence.winner = None;
            }
        }
        self.end_fetch(cx, key, 0);
    }

    pub(super) fn pause_divergences(&mut self, cx: &mut Context, ms: u64) {
        let until = cx.now().plus_ms(ms);
        self.divergences_at = until;
        self.want_divergences(cx);
        cx.wake_at(until);
    }

    /// Begins to resolve the next divergence, unless that is paused.
    pub(super) fn divergence_turn(&mut self, cx: &mut Context) {
        if cx.now() < self.divergences_at {
            cx.outcome.again = true;
            return;
        }
        self.in_divergences = false;
        let Some(object) = self.next_divergent(cx, cx.now()) else { return };
        let Some(obj) = self.make(cx, object) else { return };
        if if self.awaits(object) { self.decide(cx, obj) } else { self.repair(cx, obj) } {
            self.want_divergences(cx);
        }
        self.drop_idle(cx, obj);
    }
}
