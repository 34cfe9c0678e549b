//! What a primary does when connections to its members come, go or fall silent. `crate::reach` explains the rules.

use super::{MemberLink, PgContext, Primary};
use crate::config::{JOINER_TICKS, RECONNECT_TICKS};
use crate::member_set::MemberSet;
use crate::msg::{Member, PgUpdate, ToControl};

/// Whether a PG can serve with this many copies, or distinct shards.
fn suffice(update: &PgUpdate, acting: usize, in_sync: usize) -> bool {
    acting >= usize::from(update.pool.min_copies.max(1)) && in_sync >= update.pool.scheme().needed()
}

impl Primary {
    pub(super) fn on_peer_up(&mut self, cx: &mut PgContext, peer: usize) {
        for index in self.members.select(|member| member.peer == peer).iter() {
            self.send_activate(cx, index);
        }
    }

    pub(super) fn on_peer_down(&mut self, cx: &mut PgContext, peer: usize) {
        for index in self.members.select(|member| member.peer == peer).iter() {
            self.members[index].link = MemberLink::Down;
            self.redirect_row_reads(cx, index);
        }
    }

    /// Goes on without the members out of reach, or lets them go on without this primary. If neither could serve, it waits.
    pub(super) fn on_peer_silent(&mut self, cx: &mut PgContext) {
        let reachable = self.members.select(|member| cx.shared.reaches(member.peer));
        if reachable == self.members.all() {
            return;
        }

        if self.could_serve_with(cx, reachable) {
            self.publish_unreachable(cx);
        } else if self.could_others_serve(cx.update) {
            let timeout_ticks = if self.expects_joiner(cx) { JOINER_TICKS } else { RECONNECT_TICKS };
            cx.outcome.cut_off = self.peering.count_cut_off_tick() > timeout_ticks;
        }
    }

    fn could_serve_with(&self, cx: &PgContext, members: MemberSet) -> bool {
        let in_sync = self.copies_with(cx, members & self.members.promotable());
        suffice(cx.update, self.copies_with(cx, members), in_sync)
    }

    /// The other slices that are up, and act or are to act.
    fn other_candidates<'a>(&self, update: &'a PgUpdate) -> impl Iterator<Item = &'a Member> {
        update.members.iter().filter(move |member| {
            let is_wanted =
                update.record.acting.contains(&member.slice) || update.record.target.contains(&member.slice);
            is_wanted && member.session.is_some() && member.slice != self.slice
        })
    }

    fn could_others_serve(&self, update: &PgUpdate) -> bool {
        let record = &update.record;
        let scheme = update.pool.scheme();
        let others = || self.other_candidates(update).map(|member| member.slice);
        let in_sync =
            others().filter(|slice| record.acting.contains(slice) && record.in_sync.contains(slice));

        suffice(update, scheme.count(record, others()), scheme.count(record, in_sync))
    }

    /// Whether a slice is about to act that is not known to be out of reach.
    fn expects_joiner(&self, cx: &PgContext) -> bool {
        self.other_candidates(cx.update).any(|member| {
            let may_be_reached =
                cx.shared.peer_index.get(&member.addr).is_none_or(|peer| cx.shared.reaches(*peer));
            may_be_reached && !cx.update.record.acting.contains(&member.slice)
        })
    }

    /// Asks for an epoch without the members out of reach, if enough others have just shown that they are alive.
    pub(super) fn publish_unreachable(&mut self, cx: &mut PgContext) {
        let alive = self.members.select(|member| cx.shared.has_just_heard(member.peer));
        if !self.could_serve_with(cx, alive) {
            return;
        }

        for member in self.members.iter_mut() {
            if member.is_reported_unreachable || cx.shared.reaches(member.peer) {
                continue;
            }

            member.is_reported_unreachable = true;
            tracing::warn!(pg = %self.id, slice = %member.slice, node = %member.node, "member is out of reach");
            cx.shared.metrics.out_of_sync.add(1);
            cx.send_control(ToControl::Unreachable { pg: self.id, epoch: self.epoch, slice: member.slice });
        }
    }
}
