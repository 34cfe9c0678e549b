//! What a primary does when connections to its members come, go or fall silent. `crate::reach` explains the rules.

use super::{Context, Link, Primary};
use crate::config::JOINER_TICKS;
use crate::msg::{CoreMsg, Member};

/// What a primary does about members out of reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Remedy {
    /// Go on without them.
    LeaveOut,
    /// Let others go on without this primary.
    GiveAway,
    /// The same, unless one that is up joins this primary first.
    GiveAwaySoon,
    /// Nobody could serve: wait for the link.
    Wait,
}

impl Primary {
    pub(super) fn peer_up(&mut self, cx: &mut Context, peer: usize) {
        self.joiner_ticks = 0;
        for index in 0..self.members.len() {
            if self.members.get(index).is_some_and(|member| member.peer == peer) {
                self.send_activate(cx, index);
            }
        }
    }

    pub(super) fn peer_down(&mut self, peer: usize) {
        for member in self.members.iter_mut().filter(|member| member.peer == peer) {
            member.link = Link::Down;
        }
    }

    pub(super) fn go_on_without(&mut self, cx: &mut Context) {
        match self.remedy(cx) {
            Some(Remedy::LeaveOut) => self.leave_out(cx),
            Some(Remedy::GiveAway) => cx.outcome.cut_off = true,
            Some(Remedy::GiveAwaySoon) => {
                self.joiner_ticks += 1;
                cx.outcome.cut_off = self.joiner_ticks > JOINER_TICKS;
            }
            Some(Remedy::Wait) | None => {}
        }
    }

    fn remedy(&self, cx: &Context) -> Option<Remedy> {
        let lost = self.members.iter().filter(|member| !cx.shared.reaches(member.peer)).count();
        if lost == 0 {
            return None;
        }
        let minimum = usize::from(cx.update.pool.min_copies.max(1));
        if self.members.len() + 1 - lost >= minimum {
            return Some(Remedy::LeaveOut);
        }
        let record = &cx.update.record;
        let wanted = |member: &&Member| {
            let slice = member.slice;
            slice != self.slice && (record.acting.contains(&slice) || record.target.contains(&slice))
        };
        let up = cx.update.members.iter().filter(|member| member.session.is_some());
        let others: Vec<&Member> = up.filter(wanted).collect();
        let acts = |member: &&&Member| record.acting.contains(&member.slice);
        if others.len() < minimum || !others.iter().filter(acts).any(|m| record.in_sync.contains(&m.slice)) {
            return Some(Remedy::Wait);
        }
        let may_join = |m: &&Member| {
            !acts(&m) && cx.shared.peer_index.get(&m.addr).is_none_or(|at| cx.shared.reaches(*at))
        };
        Some(if others.iter().any(may_join) { Remedy::GiveAwaySoon } else { Remedy::GiveAway })
    }

    /// The control core is asked for an epoch without the members out of reach.
    fn leave_out(&mut self, cx: &mut Context) {
        for member in &mut self.members {
            if member.left_out || cx.shared.reaches(member.peer) {
                continue;
            }
            member.left_out = true;
            tracing::warn!(pg = %self.id, slice = %member.slice, node = %member.node, "member is out of reach");
            cx.shared.metrics.out_of_sync.add(1);
            cx.tell(CoreMsg::Unreachable { pg: self.id, epoch: self.epoch, slice: member.slice });
        }
    }
}
