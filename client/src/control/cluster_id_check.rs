//! Whether all addresses that this client was given lead to one cluster.
//!
//! Two clusters can have been founded apart with one `cluster.id`. A client that was given addresses of both would show one
//! or the other, by chance. So before its first request it greets the nodes at all other addresses, too, and goes on only
//! when none of them belongs to another metadata group. Those that do not answer soon are left out: they may be down.

use super::Control;
use crate::error::AdminError;
use crate::me::ClientIdentity;
use reactor::session::{Link, Refusal};
use reactor::{Env, Event, Mono};
use std::net::SocketAddr;
use wire::{FrameKind, GroupId};

/// How long the others may take, in milliseconds. One round trip, where they are up.
const ANSWER_MS: u64 = 250;

/// How many are greeted at most: a person names a few.
const ASKED_MAX: usize = 16;

#[derive(Default)]
pub(super) struct ClusterIdCheck {
    /// Whom this client belongs to, and where it was told so.
    own: Option<(GroupId, SocketAddr)>,
    asked: Vec<(Link, SocketAddr)>,
    until: Mono,
    pub(super) found: Option<AdminError>,
}

impl ClusterIdCheck {
    /// Whether somebody is still to answer.
    fn is_asking(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Whether nothing may be asked of the cluster, now or ever.
    pub(super) fn blocks(&self) -> bool {
        self.is_asking() || self.found.is_some()
    }
}

impl Control {
    /// The first node has answered: greets the others. Nothing else is asked of anybody meanwhile.
    pub(super) fn start_id_check(&mut self, env: &mut dyn Env, group: GroupId) {
        let Some(at) = self.at.filter(|_| self.id_check.own.is_none()) else { return };
        self.id_check.own = Some((group, at));
        self.id_check.until = env.now().plus_ms(ANSWER_MS);
        for addr in self.addrs.iter().filter(|addr| **addr != at).take(ASKED_MAX) {
            let mut link = Link::default();
            link.connect(env, *addr);
            self.id_check.asked.push((link, *addr));
        }
        if self.id_check.is_asking() {
            self.wake_by(self.id_check.until);
        }
    }

    /// Takes an event of such a connection; whether it was one.
    pub(crate) fn id_check_event(
        &mut self,
        env: &mut dyn Env,
        event: &Event,
        me: &mut ClientIdentity,
    ) -> bool {
        let conn = match event {
            Event::Connected { conn } | Event::Closed { conn, .. } | Event::Frame { conn, .. } => *conn,
            _ => return false,
        };
        let mut asked = self.id_check.asked.iter_mut().enumerate();
        let Some((place, (link, _))) = asked.find(|(_, (link, _))| link.conn() == Some(conn)) else {
            return false;
        };
        match event {
            Event::Connected { .. } => me.greet(env, link, true),
            Event::Frame { frame, .. }
                if matches!(frame.header.kind, FrameKind::Hello | FrameKind::ProofReply) =>
            {
                let Some(answer) = link.answered(env, &me.for_control(), None, frame) else { return true };
                link.close(env);
                let (_, addr) = self.id_check.asked.swap_remove(place);
                if let (Err(Refusal::OtherGroup(Some(theirs))), Some((own, at))) = (answer, self.id_check.own)
                    && theirs != own
                {
                    self.id_check.found =
                        Some(AdminError::TwoClusters { one: at.to_string(), other: addr.to_string() });
                    self.link.close(env);
                    self.wake_by(env.now());
                }
            }
            Event::Closed { .. } => drop(self.id_check.asked.swap_remove(place)),
            _ => return true,
        }
        self.go_on(env);
        true
    }

    /// Whoever has not answered by now is left out.
    pub(super) fn expire_id_check(&mut self, env: &mut dyn Env) {
        if self.id_check.is_asking() && env.now() >= self.id_check.until {
            for (mut link, _) in std::mem::take(&mut self.id_check.asked) {
                link.close(env);
            }
            self.go_on(env);
        }
    }

    fn go_on(&mut self, env: &mut dyn Env) {
        self.subscribe(env);
        self.send_calls(env);
    }
}
