//! The core takes frames of connections that others have opened. `crate::session` has the rules.

use super::DataCore;
use crate::session::Conn;
use placement::Feature;
use reactor::{CloseReason, ConnId, Env, Frame};
use wire::control::Role;
use wire::{FrameKind, Header, Status};

impl DataCore {
    pub(crate) fn frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        match self.shared.conns.get(&conn) {
            None => {} // fenced or closed: whatever still arrives is refused by silence
            Some(Conn::Peer(peer)) => self.peer_frame(env, *peer, conn, frame),
            Some(Conn::Inbound(inbound)) => match inbound.accepted.role() {
                // Ledgers came in the same release as names pools, so one flag stands for both.
                Some(Role::Client)
                    if !inbound.accepted.knows(Feature::NamesPools.hello_bit())
                        && self.shared.misleads_older_clients(frame.header.object.image) =>
                {
                    self.shared.answer_status(env, conn, &frame.header, Status::Invalid);
                }
                Some(Role::Client) => {
                    if inbound.scope.as_ref().is_none_or(|scope| scope.repeats(&frame.header))
                        || self.may_send(env, conn, &frame.header)
                    {
                        self.client_frame(env, conn, frame);
                    }
                }
                Some(Role::Node(_)) => self.sub_frame(env, conn, frame),
                None => self.shared.hello(env, conn, frame),
            },
        }
    }

    /// Whether a restricted key may send this. If not, it has its answer, or loses its connection.
    #[cold]
    fn may_send(&mut self, env: &mut dyn Env, conn: ConnId, header: &Header) -> bool {
        let update = self.pg_key(header.pg).and_then(|key| self.pgs.get(key)?.update.as_ref());
        let checked = match (header.kind, update) {
            (FrameKind::Ping, _) => Ok(()),
            (_, Some(update)) => self.shared.check_right(conn, header, &update.pool.name),
            (_, None) => Err(Status::NotPrimary),
        };
        match (checked, FrameKind::from_u8(header.kind as u8 + 1)) {
            (Ok(()), _) => {}
            (Err(status), Some(_)) if (header.kind as u8).is_multiple_of(2) => {
                self.shared.answer_status(env, conn, header, status)
            }
            (Err(_), _) => self.shared.drop_inbound(env, conn, false),
        }
        checked.is_ok()
    }

    pub(crate) fn closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        match self.shared.conns.get(&conn) {
            Some(Conn::Peer(peer)) => {
                let peer = *peer;
                self.shared.conns.remove(&conn);
                self.peer_closed(env, peer, conn, reason);
            }
            Some(Conn::Inbound(_)) => self.shared.forget_inbound(conn, reason),
            None => {}
        }
    }
}
