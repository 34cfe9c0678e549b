//! What a new record does to a primary: it goes on under the same epoch or the next, or steps down. `config_change`
//! decides which.

use super::newest::Divergence;
use super::own_list::OwnList;
use super::{Context, Link, Listing, MemberState, Phase, Primary};
use crate::config::SUPERSEDED_TICKS_MAX;
use crate::op::{HOLD, LOCAL, Stage};
use crate::slab::Key;
use reactor::invariant::OrBug;
use wire::{Epoch, Status};

impl Primary {
    /// Same epoch: in-sync marks and addresses may have changed.
    pub(super) fn refresh(&mut self, cx: &mut Context) {
        let mut moved = Vec::new();
        for member in &cx.update.members {
            let Some(index) = self.member_index(member.slice) else { continue };
            let Some(state) = self.members.get_mut(index).or_bug() else { continue };
            let peer = cx.shared.peer_at(cx.env, member);
            state.in_sync = cx.update.record.in_sync.contains(&member.slice);
            state.node = member.node;
            if state.peer != peer {
                state.peer = peer;
                state.link = Link::Down;
                moved.push(index);
            }
        }
        for index in moved {
            self.send_activate(cx, index);
        }
        self.advance(cx);
        self.want_recovery(cx);
        self.want_purge(cx);
        self.report_later(cx);
    }

    /// The very next epoch: members that stay keep what is known of them.
    pub(super) fn contiguous(&mut self, cx: &mut Context, mut members: Vec<MemberState>) {
        self.abandon_repairs(cx);
        self.abandon_scrubs(cx);
        self.divergences.values_mut().for_each(Divergence::hurry);
        let mut old = std::mem::take(&mut self.members);
        // Bit of the old numbering for each new member; 0 = it has to be listed.
        let mut kept = Vec::with_capacity(members.len());
        for member in &mut members {
            let was = old.iter().position(|o| (o.slice, o.position) == (member.slice, member.position));
            let mut bit = 0;
            if let Some(was) = was
                && let Some(known) = old.get_mut(was)
                && known.listing == Listing::Done
                && known.desynced.is_none()
            {
                member.listing = Listing::Done;
                member.missing = std::mem::take(&mut known.missing);
                member.process = known.process;
                member.behind = known.behind;
                bit = 1u32 << was;
            }
            kept.push(bit);
        }
        self.members = members;
        let before = self.epoch;
        self.epoch = cx.update.record.epoch;
        self.superseded = false;
        self.cut_off_ticks = 0;
        self.whole_ticks = 0;
        self.phase = Phase::Activating;
        self.own = OwnList::default();
        old.into_iter().for_each(|member| cx.work.discarded.add(member.missing));
        self.carry_over(cx, before, cx.update.record.epoch, &kept);
        self.advance(cx);
        self.report_later(cx);
    }

    /// Operations in flight follow their PG into the next epoch, or through another comparison.
    pub(super) fn carry_over(&mut self, cx: &mut Context, before: Epoch, after: Epoch, kept: &[u32]) {
        for key in self.ops.keys(&cx.shared.ops) {
            let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { continue };
            // Nobody else was primary in between: what was admitted stays admitted.
            if op.header.epoch == before {
                op.header.epoch = after;
            }
            if op.is_in_flight() {
                let mut pending = (op.pending & LOCAL) | HOLD;
                for (index, bit) in kept.iter().enumerate() {
                    // A member that is yet to be listed counts as lacking everything in flight.
                    if *bit == 0 || op.pending & bit != 0 {
                        pending |= 1 << index;
                    }
                }
                op.pending = pending;
            }
        }
    }

    /// A member has shown a newer epoch: start nothing more until its record arrives. That record may
    /// well name this process again; then what is in flight goes on. What was shown is no promise of ours:
    /// it may be wrong, and only records are believed for good.
    pub(crate) fn supersede(&mut self, epoch: Epoch) {
        if self.epoch < epoch && !self.superseded {
            self.superseded = true;
            self.superseded_ticks = 0;
        }
    }

    /// While the lease holds nobody else can have become primary without asking this process; so a record that has not
    /// come after several ticks does not exist, or is of no consequence yet. Members are asked for the promise once more:
    /// they hold the present record, or a newer one.
    pub(super) fn outwait_epoch(&mut self, cx: &mut Context) {
        if !self.superseded {
            return;
        }
        self.superseded_ticks += 1;
        if self.superseded_ticks < SUPERSEDED_TICKS_MAX {
            return;
        }
        tracing::error!(pg = %self.id, epoch = %self.epoch, "no record of the newer epoch that a member has shown");
        self.superseded = false;
        self.members.iter_mut().for_each(|member| member.link = Link::Down);
        self.activate_members(cx);
        // Nothing was started meanwhile, whatever ended.
        for obj in self.objs.keys(&cx.shared.objs) {
            self.progress(cx, obj);
        }
    }

    /// Gives back all that it has of the core. Changes that the own store still works on are left to the core.
    pub(super) fn resign(&mut self, cx: &mut Context, waiting: Status) {
        self.abandon_repairs(cx);
        self.abandon_scrubs(cx);
        for key in self.ops.keys(&cx.shared.ops) {
            let Some(op) = cx.shared.ops.get(key).or_bug() else { continue };
            let (kind, in_flight) = (op.kind, op.is_in_flight() || op.stage == Stage::Joined);
            cx.answer(key, if in_flight { Status::Unknown } else { waiting }, None);
            self.end_own(cx, kind);
            if let Some(op) = cx.shared.ops.get_mut(key).filter(|op| op.pending & LOCAL != 0) {
                (op.stage, op.payload, op.obj) = (Stage::Orphan, None, Key::NONE);
            } else {
                self.ops.discard(&mut cx.shared.ops, key);
            }
        }
        self.drop_objects(cx);
        self.rows.keys(&cx.work.rows).into_iter().for_each(|key| self.deliver_rows(cx, key));
        self.damage.clear(&mut cx.work.damaged);
        self.members.drain(..).for_each(|member| cx.work.discarded.add(member.missing));
        cx.shared.rounds.reports_due = true;
    }
}
