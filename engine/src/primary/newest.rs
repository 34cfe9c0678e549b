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
//! for a person (`drystone disk accept`). For a good copy that starts later than that, see `late`.

use super::decision::Decision;
use super::late::predates_absence;
use super::state::divergences::{Winner, is_newer};
use super::state::members::Desync;
use super::{MemberLink, MemberState, PgContext, Primary};
use crate::config::{BEHIND_OBJECTS_MAX, EPOCHS_SKIPPED};
use crate::member_set::MemberSet;
use crate::msg::ToControl;
use crate::planted::Bug;
use crate::slab::Key;
use engine_store::Presence;
use placement::PgRecord;
use reactor::invariant::OrBug;
use wire::{Epoch, ObjectId};

/// Whether a member's state of an object may win over that of a primary that has not served.
fn competes(record: &PgRecord, member: &MemberState, own: Presence, theirs: Presence) -> bool {
    let epoch = theirs.version().unwrap_or_default().epoch;
    let was_purged = own == Presence::Absent && record.whole_at.is_some_and(|whole_at| epoch < whole_at);
    member.in_sync || (record.merging.contains(&member.slice) && !was_purged)
}

/// Whether a copy in sync once had everything. Restored metadata counts every holder as in sync, also one that was still being filled.
fn was_known_complete(cx: &PgContext) -> bool {
    cx.shared.cluster_settings.images.are_confirmed()
}

impl Primary {
    /// Compares a member's state of an object with the primary's.
    pub(super) fn compare_object(
        &mut self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        theirs: Presence,
    ) {
        let own = cx.shared.comparable(self.at, self.shard, object);
        self.collect_suspect(cx, index, object, own, theirs);
        self.count_distance(cx, index, object, own, theirs);
        self.record_difference(cx, index, object, own, theirs);
    }

    /// Leaves an object to recovery if a member's state of it differs, or cannot be trusted.
    pub(super) fn record_difference(
        &mut self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
    ) {
        let tolerated_lag = self.tolerated_lag(cx, object);
        self.peering.observe_epoch(theirs.version().unwrap_or_default().epoch);

        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        member.compare_object(object, own, theirs, tolerated_lag);
        member.lags |= is_newer(own, theirs);
        if matches!(theirs, Presence::Live(_)) && member.is_untrusted(&cx.update.record) {
            member.mark_wholly_missing(object);
        }

        if own != theirs {
            self.record_divergence(cx, index, object, own, theirs);
        }
    }

    /// How many changes of an object a member may lack without having lost one that it had confirmed.
    fn tolerated_lag(&self, cx: &PgContext, object: ObjectId) -> u64 {
        let in_flight =
            self.entry(cx, object).map_or(0, |entry| entry.inflight.iter(&cx.shared.ops).count() as u64);

        // Whether the member has the base of a coded change, or of a winner, shows when that is sent.
        if self.is_coded() && (in_flight > 0 || self.divergences.awaits(object)) {
            u64::MAX
        } else {
            in_flight
        }
    }

    /// Records a difference, unless pushing the primary's state is all that it takes.
    fn record_divergence(
        &mut self,
        cx: &PgContext,
        index: usize,
        object: ObjectId,
        own: Presence,
        theirs: Presence,
    ) {
        let Some(member) = self.members.get(index).or_bug() else { return };
        let record = &cx.update.record;
        let is_fresh = !self.peering.has_served();
        let is_coded = self.is_coded();

        // Even where the primary has the newest version of a coded object, too few others may have it.
        let mut may_lack_shards =
            is_coded && is_fresh && (member.in_sync || record.merging.contains(&member.slice));
        if cx.planted.has(Bug::NoDivergenceWhenNewest) {
            may_lack_shards = false;
        }
        if !is_newer(theirs, own) && !may_lack_shards {
            return;
        }

        let is_late = self.is_late_state(index, theirs) || predates_absence(cx, member.slice, theirs);
        let mut may_win = is_fresh && competes(record, member, own, theirs) && !is_late;
        if cx.planted.has(Bug::OutOfSyncCompetes) {
            may_win = is_fresh;
        }

        let divergence = self.divergences.record(object, own, theirs);
        if may_win && is_coded {
            divergence.nominate_shard(theirs);
        } else if may_win {
            divergence.nominate(theirs, member.slice);
        }
    }

    /// Whether the metadata has gone back to an epoch that was used before. Versions would then fall, or name two contents.
    pub(super) fn needs_unused_epoch(&self, cx: &PgContext) -> bool {
        if cx.planted.has(Bug::ReuseEpochs) {
            return false;
        }

        self.peering.is_epoch_used(self.epoch)
    }

    pub(super) fn request_unused_epoch(&self, cx: &mut PgContext) {
        let stamped = self.peering.highest_epoch();
        tracing::warn!(pg = %self.id, epoch = %self.epoch, %stamped, "disks know later epochs than the metadata: continuing behind them");

        let above = Epoch(stamped.0 + EPOCHS_SKIPPED);
        cx.send_control(ToControl::Renew { pg: self.id, epoch: self.epoch, slice: self.slice, above });
    }

    /// The holders of winners that have yet to be asked for their dedup logs.
    pub(super) fn unasked_origin_suppliers(&self) -> MemberSet {
        let suppliers = self.divergences.origin_suppliers();
        self.members.select(|member| suppliers.contains(&member.slice) && !member.supplies_origins)
    }

    /// Has these members promise again, since a dedup log comes only with a promise.
    pub(super) fn request_origins(&mut self, cx: &mut PgContext, suppliers: MemberSet) {
        for index in suppliers.iter() {
            let Some(member) = self.members.get_mut(index).or_bug() else { continue };
            member.supplies_origins = true;
            member.link = MemberLink::Down;
        }

        self.peering.activate_again();
        self.activate_members(cx);
    }

    /// Whether the local copy has gone back in time, and a member in sync has all that it has. That member should lead: if the others
    /// failed while this primary still fetches their objects, nobody would know that it lacks some.
    pub(super) fn should_step_aside(&self) -> bool {
        !self.peering.has_served()
            && !self.is_coded()
            && !self.members.iter().any(|member| member.late.has_winners())
            && self.divergences.awaited_count() > BEHIND_OBJECTS_MAX
            && self.members.iter().any(|member| member.in_sync && !member.lags)
    }

    pub(super) fn step_aside(&self, cx: &mut PgContext) {
        let objects = self.divergences.awaited_count();
        if was_known_complete(cx) {
            tracing::warn!(pg = %self.id, slice = %self.slice, objects, "this copy has gone back in time: another one leads");
            cx.shared.metrics.gone_back.add(1);
        } else {
            tracing::info!(pg = %self.id, slice = %self.slice, objects, "this copy is incomplete: another one leads");
        }
        cx.send_control(ToControl::Behind { pg: self.id, epoch: self.epoch, slice: self.slice });
    }

    /// Takes the members that have gone back in time out of the in-sync set, so that the record does not count on them.
    pub(super) fn desync_gone_back(&mut self, cx: &mut PgContext) {
        // Such a member may still be the only holder of some winner.
        if !self.peering.is_active() || self.divergences.awaits_any() {
            return;
        }

        let gone_back = self.members.select(|member| {
            member.lagged_at_start && member.in_sync && member.missing.len() > BEHIND_OBJECTS_MAX
        });
        for index in gone_back.iter() {
            cx.shared.metrics.gone_back.add(u64::from(was_known_complete(cx)));
            self.desync(cx, index, Desync::Behind);
        }
    }

    /// Joins the round of divergences if the PG awaits a winner or a rewrite.
    pub(super) fn schedule_divergences(&mut self, cx: &mut PgContext) {
        if !self.peering.is_active() || self.divergences.is_scheduled() {
            return;
        }

        if self.rebuilds.has_rewrites() || self.divergences.awaits_any() {
            self.divergences.mark_scheduled();
            cx.shared.rounds.divergent.push_back(self.key);
        }
    }

    pub(super) fn pause_divergences(&mut self, cx: &mut PgContext, ms: u64) {
        let until = cx.now().plus_ms(ms);
        self.divergences.pause(until);
        self.schedule_divergences(cx);
        cx.wake_at(until);
    }

    /// Begins to resolve the next divergence, or else the next rewrite.
    pub(super) fn on_divergence_turn(&mut self, cx: &mut PgContext) {
        if self.divergences.is_paused(cx.now()) {
            cx.outcome.again = true;
            return;
        }
        self.divergences.begin_turn();

        // If nothing can start now, the next tick schedules the PG again.
        let Some(object) = self.next_divergent(cx) else { return };
        let Some(entry_key) = self.ensure_entry(cx, object) else { return };

        let has_started = if self.divergences.awaits(object) {
            self.resolve_divergence(cx, entry_key)
        } else {
            self.start_repair(cx, entry_key)
        };
        if has_started {
            self.schedule_divergences(cx);
        }
        self.drop_if_idle(cx, entry_key);
    }

    fn next_divergent(&self, cx: &PgContext) -> Option<ObjectId> {
        let rewrites = self.rebuilds.rewrites().filter(|object| !self.divergences.awaits(*object));
        let mut candidates = self.divergences.due(cx.now()).chain(rewrites);
        candidates.find(|object| self.entry(cx, *object).is_none_or(|entry| !entry.is_locked()))
    }

    /// Lets the winner of an object's divergence replace all other states. Returns false if that cannot begin now.
    pub(super) fn resolve_divergence(&mut self, cx: &mut PgContext, entry_key: Key) -> bool {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        let object = entry.id;
        let Some(divergence) = self.divergences.get(object).or_bug() else { return false };
        if !entry.is_quiescent() {
            return false;
        }
        if !divergence.is_due(cx.now()) {
            self.fail_waiters(cx, entry_key, self.divergences.failure_status(object));
            return false;
        }

        match divergence.winner().map(Winner::presence) {
            Some(_) if self.is_coded() => self.query_states(cx, entry_key, object),
            Some(Presence::Live(version)) => self.fetch_winner(cx, entry_key, object, version),
            None if matches!(entry.presence, Presence::Live(_)) => {
                self.start_decision(cx, entry_key, Decision::stamp())
            }
            Some(Presence::Tombstone(_) | Presence::Absent) | None => {
                self.start_decision(cx, entry_key, Decision::delete())
            }
        }
    }
}
