//! What a primary does when connections to its members come, go or fall silent. `crate::reach` explains the rules.

use super::{Context, Link, Primary};
use crate::config::{JOINER_TICKS, RECONNECT_TICKS};
use crate::msg::{Member, ToControl};

/// What a primary does about members out of reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Remedy {
    /// Go on without them.
    LeaveOut,
    /// Let others go on without this primary, unless a member comes back or joins within so many looks.
    GiveAway { after_ticks: u32 },
    /// Nobody could serve: wait for the link.
    Wait,
}

impl Primary {
    pub(super) fn peer_up(&mut self, cx: &mut Context, peer: usize) {
        for index in 0..self.members.len() {
            if self.members.get(index).is_some_and(|member| member.peer == peer) {
                self.send_activate(cx, index);
            }
        }
    }

    pub(super) fn peer_down(&mut self, cx: &mut Context, peer: usize) {
        for index in 0..self.members.len() {
            if let Some(member) = self.members.get_mut(index).filter(|member| member.peer == peer) {
                member.link = Link::Down;
                self.redirect_row_reads(cx, index);
            }
        }
    }

    pub(super) fn go_on_without(&mut self, cx: &mut Context) {
        match self.remedy(cx) {
            Some(Remedy::LeaveOut) => self.leave_out(cx),
            Some(Remedy::GiveAway { after_ticks }) => {
                self.cut_off_ticks += 1;
                cx.outcome.cut_off = self.cut_off_ticks > after_ticks;
            }
            Some(Remedy::Wait) | None => {}
        }
    }

    /// The bits of the members whose peers pass a test.
    fn members_at(&self, passes: impl Fn(usize) -> bool) -> u32 {
        let members = self.members.iter().enumerate().filter(|(_, member)| passes(member.peer));
        members.fold(0, |bits, (index, _)| bits | 1 << index)
    }

    fn could_serve_with(&self, cx: &Context, members: u32) -> bool {
        let pool = &cx.update.pool;
        let acting = self.count(cx, members) as usize;
        let in_sync = self.count(cx, self.in_sync_of(members)) as usize;
        acting >= usize::from(pool.min_copies.max(1)) && in_sync >= pool.scheme().needed()
    }

    fn remedy(&self, cx: &Context) -> Option<Remedy> {
        let reached = self.members_at(|peer| cx.shared.reaches(peer));
        if reached == self.all_members() {
            return None;
        }
        if self.could_serve_with(cx, reached) {
            return Some(Remedy::LeaveOut);
        }

        let scheme = cx.update.pool.scheme();
        let minimum = usize::from(cx.update.pool.min_copies.max(1));
        let record = &cx.update.record;
        let wanted = |member: &&Member| {
            let slice = member.slice;
            slice != self.slice && (record.acting.contains(&slice) || record.target.contains(&slice))
        };
        let up = cx.update.members.iter().filter(|member| member.session.is_some());
        let others: Vec<&Member> = up.filter(wanted).collect();
        let acts = |member: &&&Member| record.acting.contains(&member.slice);
        let in_sync =
            others.iter().filter(acts).map(|m| m.slice).filter(|slice| record.in_sync.contains(slice));
        if scheme.count(record, others.iter().map(|m| m.slice)) < minimum
            || scheme.count(record, in_sync) < scheme.needed()
        {
            return Some(Remedy::Wait);
        }
        let may_join = |m: &&Member| {
            !acts(&m) && cx.shared.peer_index.get(&m.addr).is_none_or(|at| cx.shared.reaches(*at))
        };
        let after_ticks = if others.iter().any(may_join) { JOINER_TICKS } else { RECONNECT_TICKS };
        Some(Remedy::GiveAway { after_ticks })
    }

    /// The control core is asked for an epoch without the members out of reach, if enough others have just shown that they live.
    pub(super) fn leave_out(&mut self, cx: &mut Context) {
        let heard = self.members_at(|peer| cx.shared.has_just_heard(peer));
        if !self.could_serve_with(cx, heard) {
            return;
        }

        for member in &mut self.members {
            if member.left_out || cx.shared.reaches(member.peer) {
                continue;
            }
            member.left_out = true;
            tracing::warn!(pg = %self.id, slice = %member.slice, node = %member.node, "member is out of reach");
            cx.shared.metrics.out_of_sync.add(1);
            cx.tell(ToControl::Unreachable { pg: self.id, epoch: self.epoch, slice: member.slice });
        }
    }
}
