//! What a primary does when connections to its members come and go.

use super::{MemberLink, PgContext, Primary};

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
}
