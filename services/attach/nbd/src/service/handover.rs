//! A connection moves to its image's thread as soon as its client has named the image. The host program moves the socket.

use super::{Attach, Peer, Phase};
use crate::handshake::{Handshake, Next};
use crate::routes::{Route, Routes};
use crate::tls::{TlsSession, Tunnel};
use reactor::{ConnId, Env, IoBuf};
use std::net::SocketAddr;

/// A connection between two threads.
pub struct Handover {
    route: Route,
    from: SocketAddr,
    handshake: Handshake,
    /// What the handshake waits for.
    next: Next,
    tls: Option<Box<dyn TlsSession>>,
    /// What the client has sent ahead.
    unread: Vec<u8>,
}

impl Handover {
    /// The thread that it goes to.
    pub fn thread(&self) -> usize {
        self.route.thread()
    }
}

impl Peer {
    /// The handshake's next step, unless that is another thread's. Then the step is deferred, and nothing more is read.
    pub(super) fn step_handshake(&mut self, routes: &Routes, thread: usize) -> Next {
        let Phase::Choosing(handshake) = &mut self.phase else { return Next::Bytes };
        if self.deferred.is_none() {
            let newest = self.inbox.newest();
            let next = handshake.step(&mut self.inbox, &mut self.out.small);
            let route = match &next {
                Next::Open(name) if handshake.chosen().is_some_and(|(_, uses)| uses) => routes.find(name),
                Next::Reconnect(name) | Next::Release(name) | Next::Unused(name) => routes.find(name),
                _ => return next,
            };

            if route.thread() != thread {
                self.inbox.stop_reading(newest);
            }
            self.route = Some(route);
            self.deferred = Some(next);
        }

        let is_here = self.route.as_ref().is_some_and(|route| route.thread() == thread);
        self.deferred.take_if(|_| is_here).unwrap_or(Next::Bytes)
    }
}

impl Attach {
    /// Makes this one of several threads. To be called before the start.
    pub fn set_routes(&mut self, routes: Routes, thread: usize) {
        self.routes = routes;
        self.thread = thread;
    }

    /// A connection that leaves. Its socket has to be detached before the loop turns again.
    pub fn next_handover(&mut self) -> Option<(ConnId, Handover)> {
        self.leaving.pop()
    }

    /// Gives a connection up, once its answers so far have been sent.
    pub(super) fn hand_over(&mut self, env: &dyn Env, place: u16) {
        let Some(slot) = self.peers.get_mut(usize::from(place)) else { return };
        let Some(peer) = slot.take_if(|peer| env.unsent(peer.conn) == 0) else {
            if !self.stalled.contains(&place) {
                self.stalled.push(place);
            }
            return;
        };
        self.places.remove(&peer.conn);

        let Peer { conn, from, tunnel, mut inbox, phase, route, deferred, .. } = *peer;
        if let (Phase::Choosing(handshake), Some(route), Some(next)) = (phase, route, deferred) {
            let mut unread = Vec::new();
            inbox.gather(&mut unread, usize::MAX);
            let tls = tunnel.map(|tunnel| tunnel.session);
            self.leaving.push((conn, Handover { route, from, handshake, next, tls, unread }));
        }
    }

    /// Continues with a connection from another thread, whose socket has been adopted as `conn`.
    pub fn take_over(&mut self, env: &mut dyn Env, conn: ConnId, handover: Handover) {
        let Handover { route, from, handshake, next, tls, unread } = handover;
        // Its key may have been revoked while no thread had it.
        let is_revoked = tls.as_ref().is_some_and(|session| session.is_revoked());
        let Some(unread) = IoBuf::from_vec(unread).ok().filter(|_| !is_revoked) else {
            return env.close(conn, false);
        };

        let mut peer = Peer::new(env, conn, from, handshake);
        peer.inbox.push(unread);
        peer.tunnel = tls.map(Tunnel::new);
        peer.route = Some(route);
        peer.deferred = Some(next);
        self.admit(env, peer);
        self.work(env);
    }
}
