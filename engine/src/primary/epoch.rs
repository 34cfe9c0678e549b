//! What a new record does to a primary: it continues under the same epoch or the next, or steps down. `config_change`
//! decides which.

use super::state::members::Members;
use super::{MemberLink, MemberState, PgContext, Primary};
use crate::member_set::MemberSet;
use crate::op::OpStage;
use crate::slab::Key;
use placement::PgRecord;
use reactor::invariant::OrBug;
use wire::{Epoch, Header, SliceId, Status};

/// Lets a member keep its comparison from the previous epoch. Returns its index there, or `None` if it has to be compared.
fn inherit_comparison(member: &mut MemberState, previous: &mut Members, record: &PgRecord) -> Option<usize> {
    let index =
        previous.iter().position(|old| old.slice == member.slice && old.position == member.position)?;
    member.inherit(&mut previous[index], record.merging.contains(&member.slice)).then_some(index)
}

fn discard_members(cx: &mut PgContext, mut members: Members) {
    for member in members.iter_mut() {
        cx.work.discarded.add(std::mem::take(&mut member.missing));
    }
}

impl Primary {
    pub(super) fn on_first_epoch(&mut self, cx: &mut PgContext) {
        self.late.adopt(self.id.pool, &cx.update.late, &cx.update.record);
        self.damage.adopt(self.id.pool, &cx.update.lost);
        self.advance_peering(cx);
        self.schedule_report(cx);
    }

    /// Within an epoch, only the in-sync set and the members' addresses change.
    pub(super) fn on_same_epoch(&mut self, cx: &mut PgContext) {
        let mut moved = Vec::new();
        for named in &cx.update.members {
            // The record also names the primary, and slices that do not act.
            let Some(index) = self.members.index_of(named.slice) else { continue };
            let member = &mut self.members[index];
            member.in_sync = cx.update.record.in_sync.contains(&named.slice);
            member.node = named.node;

            let peer = cx.shared.peer_at(cx.env, named);
            if member.peer != peer {
                member.peer = peer;
                member.link = MemberLink::Down;
                moved.push(index);
            }
        }

        for index in moved {
            self.send_activate(cx, index);
        }
        self.advance_peering(cx);

        self.schedule_recovery(cx);
        self.schedule_purge(cx);
        self.schedule_report(cx);
    }

    /// Whether a record with another epoch lets this primary continue. If a late copy takes awaited winners away, a fresh primary
    /// decides on those objects again, so that their clients do not wait for it.
    pub(crate) fn can_continue_under(&self, record: &PgRecord) -> bool {
        let is_leaving =
            |slice: &SliceId| self.members.index_of(*slice).is_some() && !record.acting.contains(slice);
        let loses_winners = self.late.copies().keys().any(is_leaving) && self.divergences.awaits_any();

        self.peering.has_served() && Epoch(self.epoch.0 + 1) == record.epoch && !loses_winners
    }

    /// Nobody else was primary in between, so operations continue, and members that stay need no comparison.
    pub(super) fn on_next_epoch(&mut self, cx: &mut PgContext, members: Vec<MemberState>) {
        self.abandon_jobs(cx);
        self.divergences.retry_damaged();
        self.purging.restart_retention();
        self.peering.enter_next_epoch();

        let mut previous = std::mem::replace(&mut self.members, Members::new(members));
        let mut previous_indexes = Vec::with_capacity(self.members.len());
        for member in self.members.iter_mut() {
            previous_indexes.push(inherit_comparison(member, &mut previous, &cx.update.record));
        }
        discard_members(cx, previous);
        self.divergences.remove_departed(|object| !self.members.known_to_lack(object).is_empty());

        let next_epoch = cx.update.record.epoch;
        for key in self.ops.select(&cx.shared.ops, |op| op.header.epoch == self.epoch) {
            if let Some(op) = cx.shared.ops.get_mut(key).or_bug() {
                op.header.epoch = next_epoch;
            }
        }
        self.epoch = next_epoch;

        self.suspend_changes(cx, &previous_indexes);
        self.advance_peering(cx);
        self.schedule_report(cx);
    }

    /// Holds the changes in flight back until the PG is active again. `previous_indexes` has each member's index so far, or `None`
    /// if it has to be compared: it then counts as lacking all of them.
    pub(super) fn suspend_changes(&mut self, cx: &mut PgContext, previous_indexes: &[Option<usize>]) {
        self.update_promotable_distance();

        for key in self.ops.select(&cx.shared.ops, |op| op.is_in_flight()) {
            let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { continue };

            let mut pending = MemberSet::PEERING | (op.pending & MemberSet::LOCAL);
            for (index, previous) in previous_indexes.iter().enumerate() {
                if previous.is_none_or(|previous| op.pending.contains(previous)) {
                    pending.insert(index);
                }
            }
            op.pending = pending;
        }
    }

    /// Ends all jobs that rely on the members' indexes or comparisons. Those that are still needed start again later.
    pub(super) fn abandon_jobs(&mut self, cx: &mut PgContext) {
        self.abandon_fetches(cx);
        self.abandon_row_reads(cx);
        self.abandon_recoveries(cx);
        self.abandon_scrubs(cx);
    }

    pub(super) fn shows_newer_epoch(&self, reply: &Header) -> bool {
        reply.status == Status::StaleEpoch && reply.epoch > self.epoch
    }

    /// If a member's epoch is newer, starts nothing more until its record arrives. That record may name this process again, and then
    /// what is in flight continues. The member may be wrong, so its epoch does not become a promise.
    pub(crate) fn supersede(&mut self, shown: Epoch) {
        if shown > self.epoch {
            self.peering.supersede();
        }
    }

    /// While the lease holds, nobody else can become primary without this process's consent. So a record that has not come after
    /// several ticks does not exist, or does not matter yet, and the members are asked for their promises again.
    pub(super) fn expire_supersession(&mut self, cx: &mut PgContext) {
        if !self.peering.expire_supersession() {
            return;
        }
        tracing::error!(pg = %self.id, epoch = %self.epoch, "no record of the newer epoch that a member has shown");

        for member in self.members.iter_mut() {
            member.link = MemberLink::Down;
        }
        self.activate_members(cx);

        for entry_key in self.entries.keys(&cx.shared.entries) {
            self.start_waiters(cx, entry_key);
        }
    }

    /// Gives back all that the primary has in the core's tables. Operations that have changed nothing get `unstarted`.
    pub(super) fn step_down(&mut self, cx: &mut PgContext, unstarted: Status) {
        self.lower_in_flight_bound(cx);
        self.abandon_jobs(cx);
        for key in self.ops.keys(&cx.shared.ops) {
            self.abandon_op(cx, key, unstarted);
        }
        self.drop_all_entries(cx);

        // Gathers and jobs of compaction outlive the primary, and must not wait for these reads for good.
        for key in self.row_reads.keys(&cx.work.rows) {
            self.deliver_rows(cx, key);
        }

        self.damage.clear(&mut cx.work.damaged);
        discard_members(cx, std::mem::take(&mut self.members));
        cx.shared.rounds.reports_due = true;
    }

    /// Answers an operation. If the local store still works on it, it is left to the core.
    fn abandon_op(&mut self, cx: &mut PgContext, key: Key, unstarted: Status) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let status =
            if op.is_in_flight() || op.stage == OpStage::Joined { Status::Unknown } else { unstarted };
        cx.release_background_slot(op.kind);
        cx.answer(key, status, None);

        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        if op.pending.intersects(MemberSet::LOCAL) {
            op.stage = OpStage::Orphan;
            op.payload = None;
            op.entry = Key::NONE;
        } else {
            self.ops.discard(&mut cx.shared.ops, key);
        }
    }
}
