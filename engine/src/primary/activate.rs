//! How a primary gets from a record to serving: settled, activated, compared, active.
//!
//! A member whose process is replaced so quickly that its record stays is compared as well: what it had confirmed is on its
//! disk only if the disk told the truth. One that lacks more than what is in flight leaves the in-sync set until it is
//! recovered. For the same reason a primary that restarts is followed by a member that lived on, and leads again when all is
//! clean.

use super::own_list::OwnList;
use super::{Context, Link, Listing, Phase, Primary};
use crate::op::HOLD;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::{FrameKind, Header, Status};

/// Pause before a member that would not activate is asked again, in milliseconds.
const ACTIVATE_RETRY_MS: u64 = 20;

impl Primary {
    /// Moves a primary forward as far as it can go now.
    pub(super) fn advance(&mut self, cx: &mut Context) {
        loop {
            match self.phase {
                Phase::Settling => {
                    // What the own slice holds of the PG has to be known, for comparing.
                    let Some(group) = self.held(cx).filter(|_| cx.local.inflight == 0) else { return };
                    self.phase = Phase::Activating;
                    self.stamped = self.stamped.max(group.stamped);
                    cx.local.dedup.prune(self.id.pool, cx.shared.store_ref(self.at));
                }
                Phase::Activating => {
                    if self.members.iter().any(|member| member.link != Link::Up) {
                        return self.activate_members(cx);
                    }
                    self.phase = Phase::Comparing;
                    self.hints = None;
                }
                Phase::Scanning { .. } | Phase::Sorting => return,
                Phase::Comparing => {
                    if self.members.iter().any(|member| member.listing != Listing::Done) {
                        return self.compare_members(cx);
                    }
                    let is_fenced = !cx.update.awaits_dropped || cx.bug(Bug::NearReadUnfenced);
                    if is_fenced && !self.has_to_wait(cx) {
                        self.become_active(cx);
                    }
                    return;
                }
                Phase::Active => return,
            }
        }
    }

    pub(super) fn activate_members(&mut self, cx: &mut Context) {
        for index in 0..self.members.len() {
            self.send_activate(cx, index);
        }
    }

    /// Asks a member to promise the epoch, unless that is in progress or done.
    pub(super) fn send_activate(&mut self, cx: &mut Context, index: usize) {
        if self.phase == Phase::Settling {
            return;
        }
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        let up = cx.shared.peers.get(member.peer).is_some_and(|peer| peer.link.ready().is_some());
        if member.link != Link::Down || !up {
            return;
        }
        member.link = Link::Activating;
        let wants_origins = !cx.local.dedup.is_complete() || member.recalled;
        if let Some((peer, header)) =
            self.question(index, FrameKind::Activate, self.key.tagged(request::ACTIVATE))
        {
            cx.send_peer_header(peer, header.with_wants_origins(wants_origins));
        }
    }

    pub(super) fn activate_reply(&mut self, cx: &mut Context, frame: &Frame) {
        let header = &frame.header;
        let believed = cx.bug(Bug::BelieveRestarted);
        let slice = header.slice;
        let Some(index) = self.member_index(slice) else { return };
        let Some(member) = self.members.get_mut(index).or_bug() else { return };
        if header.status == Status::StaleEpoch {
            return self.supersede(header.epoch);
        }
        if header.epoch != self.epoch || member.link != Link::Activating {
            return;
        }
        if header.status != Status::Ok {
            // It cannot follow now (its store is not open, or it stops): a new record is due, or it
            // will be asked again.
            tracing::debug!(pg = %header.pg, %slice, status = %header.status, "member does not activate");
            member.link = Link::Down;
            return cx.wake_in(ACTIVATE_RETRY_MS);
        }
        (member.link, member.sealed) = (Link::Up, wire::Revision(0));
        (member.sealed_at, member.quiet_at, member.knows_fence) = (self.seq, None, header.knows_fence());
        member.takes_lost_blocks = header.takes_lost_blocks();
        let process = header.member_process();
        let restarted = member.process.replace(process).is_some_and(|before| before != process) && !believed;
        let compared = member.listing == Listing::Done;
        if compared && restarted {
            self.compare_restarted(cx, index);
        }
        self.hear_origins(cx, index, frame);
        if compared && !restarted {
            self.resend(cx, index);
        }
        self.ask_again(cx, index);
        self.advance(cx);
        self.teach_members(cx);
    }

    /// A member's process is another one and its record the same: it came back before anybody missed it. What it has
    /// confirmed is on its disk, if the disk tells the truth; comparing costs little and does not rely on that.
    fn compare_restarted(&mut self, cx: &mut Context, index: usize) {
        self.abandon_repairs(cx);
        self.abandon_scrubs(cx);
        if self.phase == Phase::Active {
            self.phase = Phase::Comparing;
        }
        self.whole_ticks = 0;
        // Before the primary serves, the newest state of an object may have been this member's.
        let all = !self.served;
        if all {
            self.divergences.clear();
        }
        let is_compared = |at: usize| all || at == index;
        let kept: Vec<u32> =
            (0..self.members.len()).map(|at| if is_compared(at) { 0 } else { 1 << at }).collect();
        for (_, member) in self.members.iter_mut().enumerate().filter(|(at, _)| is_compared(*at)) {
            member.listing = Listing::Needed;
        }
        self.carry_over(cx, self.epoch, self.epoch, &kept);
        self.report_later(cx);
    }

    /// Sends a member again everything that it has not confirmed, in the order of the first time. What it
    /// has already it confirms again.
    fn resend(&mut self, cx: &mut Context, index: usize) {
        let bit = 1u32 << index;
        let mut due = self.ops.select(&cx.shared.ops, |op| op.pending & bit != 0);
        due.sort_unstable_by_key(|at| cx.shared.ops.get(*at).map(|op| op.seq));
        let mut lacked = Vec::new();
        for at in due {
            if cx.bug(Bug::ForgetResend) {
                self.bits_done(cx, at, bit);
                continue;
            }
            let Some(op) = cx.shared.ops.get(at).or_bug() else { continue };
            // What it lacks as a whole, recovery brings.
            if self.recovery_brings(op.object()) & bit != 0 && !op.replaces() {
                lacked.push(op.obj);
            } else {
                cx.shared.metrics.resent.add(1);
                self.send_change(cx, at, index);
            }
        }
        for obj in lacked {
            self.repair_for_inflight(cx, obj);
        }
        self.resend_repairs(cx, index);
        self.redirect_row_reads(cx, index);
        self.resend_fetches(cx, index);
        self.resend_checks(cx, index);
    }

    /// A change that left out whoever lacked its object may have lost other copies since: then it waits for recovery to
    /// bring it there, as it would have if it had begun now.
    fn want_copies(&mut self, cx: &mut Context, key: Key) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        if op.kind.is_own() || op.is_refused() {
            // Recovery brings nothing before it ends, and nobody relies on its copies.
            return;
        }
        let lacking = self.recovery_brings(op.object());
        if !self.is_enough_without(cx, op.object(), lacking)
            && let Some(op) = cx.shared.ops.get_mut(key)
        {
            op.pending |= lacking;
        }
    }

    fn become_active(&mut self, cx: &mut Context) {
        self.settle_origins(cx);
        if !self.served {
            self.settle_agreed(cx);
        }
        self.phase = Phase::Active;
        self.served = true;
        (self.own, self.hints) = (OwnList::default(), None);
        for at in self.ops.select(&cx.shared.ops, |op| op.pending & HOLD != 0) {
            self.want_copies(cx, at);
            self.bits_done(cx, at, HOLD);
        }
        // Objects in flight that an in-sync member lacks hold up their clients: first.
        for at in self.objs.keys(&cx.shared.objs) {
            self.repair_for_inflight(cx, at);
            self.progress(cx, at);
        }
        self.teach_members(cx);
        cx.outcome.activated = true;
        self.search_former(cx);
        self.want_divergences(cx);
        self.want_recovery(cx);
        self.want_purge(cx);
        self.check_in_sync(cx);
        self.report_later(cx);
    }

    /// A member has restarted, or its core has not heard of this primary: activate, then send again.
    pub(super) fn reactivate(&mut self, cx: &mut Context, index: usize) {
        if let Some(member) = self.members.get_mut(index).filter(|member| member.link == Link::Up) {
            member.link = Link::Down;
            self.send_activate(cx, index);
        }
    }
}
