//! The core takes frames of connections that others have opened. `crate::session` has the rules.

use super::DataCore;
use crate::session::{Conn, reply_kind};
use reactor::{CloseReason, ConnId, Env, Frame};
use wire::control::Role;
use wire::frame::FLAG_UNVERIFIED;
use wire::{FrameKind, Header, Status};

impl DataCore {
    pub(crate) fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, mut frame: Frame) {
        match self.shared.conns.get(&conn) {
            // The connection was fenced or closed, and what it still delivers must not be carried out.
            None => {}
            Some(Conn::Peer(peer)) => self.on_peer_frame(env, *peer, conn, frame),
            Some(Conn::Inbound(inbound)) => match inbound.accepted.role() {
                Some(Role::Client) => {
                    let Some(scope) = &inbound.scope else { return self.on_client_frame(env, conn, frame) };

                    // After a lost or misdirected write, a bad block has the data of an image that this key may not read.
                    frame.header.flags &= !FLAG_UNVERIFIED;
                    if scope.covers(&frame.header) || self.authorize(env, conn, &frame.header) {
                        self.on_client_frame(env, conn, frame);
                    }
                }
                Some(Role::Node(_)) => self.sub_frame(env, conn, frame),
                None => self.shared.on_hello(env, conn, frame),
            },
        }
    }

    /// Whether a restricted key may send this. If not, it has its answer, or loses its connection.
    #[cold]
    fn authorize(&mut self, env: &mut dyn Env, conn: ConnId, header: &Header) -> bool {
        let update = self.pg_key(header.pg).and_then(|key| self.pgs.get(key)?.update.as_ref());
        let checked = match (header.kind, update) {
            (FrameKind::Ping, _) => Ok(()),
            (_, Some(update)) => self.shared.check_right(conn, header, &update.pool.name),
            (_, None) => Err(Status::NotPrimary),
        };
        let Err(status) = checked else { return true };
        if !header.kind.is_reply() && reply_kind(header.kind).is_some() {
            self.shared.answer_status(env, conn, header, status);
        } else {
            self.shared.drop_inbound(env, conn);
        }
        false
    }

    pub(crate) fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        match self.shared.conns.get(&conn) {
            Some(Conn::Peer(peer)) => {
                let peer = *peer;
                self.shared.conns.remove(&conn);
                self.on_peer_closed(env, peer, conn, reason);
            }
            Some(Conn::Inbound(_)) => self.shared.forget_inbound(conn, reason),
            // This core has closed it, and forgot it then.
            None => {}
        }
    }
}
