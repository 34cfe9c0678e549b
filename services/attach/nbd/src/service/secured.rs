//! What the service does for connections that must use TLS.

use super::{Attach, Phase};
use crate::limits::TLS_WARNING_MS;
use crate::tls::{TlsError, TlsServer, Tunnel};
use reactor::{Env, Framing, IoBuf, NetError, Token};
use std::net::SocketAddr;

/// The token of listeners whose clients must use TLS.
pub(super) const TLS_LISTENER: Token = Token(0xa7 << 56 | 2);

impl Attach {
    /// Takes clients at an address that have to start TLS, and prove a key, before anything else.
    pub fn listen_with_tls(
        &mut self,
        env: &mut dyn Env,
        at: SocketAddr,
        server: impl TlsServer + 'static,
    ) -> Result<SocketAddr, NetError> {
        self.tls = Some(Box::new(server));
        env.listen(at, Framing::Raw, TLS_LISTENER)
    }

    /// Closes the connections whose keys are no longer valid.
    pub fn close_revoked(&mut self, env: &mut dyn Env) {
        for place in 0..self.peers.len() as u16 {
            let tunnel = self.peer(place).filter(|peer| peer.connected).and_then(|peer| peer.tunnel.as_ref());
            if tunnel.is_some_and(|tunnel| tunnel.session.is_revoked()) {
                self.tls_failed(env, place, &TlsError::Revoked);
            }
        }
        self.work(env);
    }

    /// All further bytes of a connection are TLS. Its last answer in the clear has been sent.
    pub(super) fn start_tls(&mut self, env: &mut dyn Env, place: u16) {
        let none = || Err(TlsError::Failed("this service has no TLS".to_owned()));
        match (self.tls.as_ref().map_or_else(none, |server| server.accept()), self.peer(place)) {
            (Ok(session), Some(peer)) => peer.tunnel = Some(Tunnel::new(session)),
            (Ok(_), None) => {}
            (Err(error), _) => self.tls_failed(env, place, &error),
        }
    }

    /// Bytes have come from a client.
    pub(super) fn received(&mut self, env: &mut dyn Env, place: u16, bytes: IoBuf) {
        self.dirty.push_back(place);
        let Some(peer) = self.peer(place) else { return };
        let Some(tunnel) = &mut peer.tunnel else { return peer.inbox.push(bytes) };
        let buffer = |len| env.alloc(len).or_else(|_| IoBuf::heap(len)).ok();
        if let Err(error) = tunnel.receive(bytes, &mut peer.inbox, buffer) {
            self.tls_failed(env, place, &error);
        }
    }

    /// Takes no further request of a connection, and closes it.
    fn tls_failed(&mut self, env: &mut dyn Env, place: u16, why: &TlsError) {
        let Some(Some(peer)) = self.peers.get_mut(usize::from(place)) else { return };
        let (from, now) = (peer.from, env.now());
        if *why == TlsError::Revoked || self.tls_warned.is_none_or(|at| now >= at.plus_ms(TLS_WARNING_MS)) {
            self.tls_warned = Some(now);
            tracing::warn!(%from, "a client with TLS is refused: {why}");
        } else {
            tracing::info!(%from, "a client with TLS is refused: {why}");
        }
        peer.inbox.clear();
        peer.out.clear();
        let mut has_alert = false;
        if let Some(tunnel) = &mut peer.tunnel {
            tunnel.stop();
            // The alert tells a client why its handshake has failed.
            has_alert =
                !tunnel.session.is_established() && tunnel.send(env, peer.conn, &mut peer.out, false).is_ok();
        }
        env.close(peer.conn, has_alert);
        match &mut peer.phase {
            Phase::Using { transmission, .. } => transmission.end(),
            phase => *phase = Phase::Closing,
        }
        self.dirty.push_back(place);
    }

    /// Frees the place of the oldest connection that has to prove a key and has not: those must keep nobody out.
    pub(super) fn displace_stranger(&mut self, env: &mut dyn Env) -> Option<usize> {
        let strangers = self.peers.iter().flatten().filter(|peer| {
            peer.needs_tls && !peer.tunnel.as_ref().is_some_and(|tunnel| tunnel.session.is_established())
        });
        let conn = strangers.filter(|peer| peer.connected).min_by_key(|peer| peer.since)?.conn;
        let place = self.places.remove(&conn)?;
        env.close(conn, false);
        self.free(place);
        Some(usize::from(place))
    }
}
