//! The core takes frames of peers, and notices their end. `crate::peer` has the rules.

use super::DataCore;
use crate::config::{RECONNECT_MAX_MS, RECONNECT_MIN_MS};
use crate::msg::ToControl;
use crate::primary::PgEvent;
use reactor::invariant::OrBug;
use reactor::session::{LinkStage, Refusal};
use reactor::{Backoff, CloseReason, ConnId, Env, Frame};

const RECONNECT: Backoff = Backoff { min_ms: RECONNECT_MIN_MS, max_ms: RECONNECT_MAX_MS };

impl DataCore {
    pub(crate) fn on_peer_frame(&mut self, env: &mut dyn Env, at: usize, from: ConnId, frame: Frame) {
        let Some(peer) = self.shared.peers.get_mut(at).or_bug() else { return };
        match peer.link.stage() {
            LinkStage::Up(conn) if conn == from => {
                peer.quiet_ticks = 0;
                self.route_reply(env, at, frame);
            }
            LinkStage::Greeting(conn) if conn == from => self.on_peer_hello(env, at, &frame),
            // A connection that we gave up: what it still says no longer counts.
            _ => {}
        }
    }

    fn on_peer_hello(&mut self, env: &mut dyn Env, at: usize, frame: &Frame) {
        let me = self.shared.identity();
        let Some(peer) = self.shared.peers.get_mut(at).or_bug() else { return };
        match peer.link.answered(env, &me, Some(peer.node), frame) {
            // The control core says when secrets differ.
            None | Some(Err(Refusal::Malformed | Refusal::Denied(..))) => return,
            Some(Err(why)) => {
                return tracing::warn!(addr = %peer.addr, node = %peer.node, %why, "peer does not welcome us");
            }
            Some(Ok(_)) => peer.link.failures = 0,
        }
        self.shared.test_new_connection(env, at);

        self.shared.metrics.peers_up.add(1);
        self.step_all(env, |primary| primary.uses_peer(at), || PgEvent::PeerUp(at));
    }

    pub(crate) fn on_peer_closed(&mut self, env: &mut dyn Env, at: usize, conn: ConnId, reason: CloseReason) {
        let jitter = env.random() % RECONNECT_MIN_MS;
        let Some(peer) = self.shared.peers.get_mut(at).or_bug() else { return };
        // The connection was released, and its end is reported only now.
        if peer.link.conn() != Some(conn) {
            return;
        }
        if peer.link.ready().is_some() {
            self.shared.metrics.peers_up.sub(1);
        }

        let node = peer.node;
        let retry = env.now().plus_ms(RECONNECT.pause_ms(peer.link.failures) + jitter);
        peer.link.closed(retry);
        self.shared.wake_at(env, retry);

        self.step_all(env, |primary| primary.uses_peer(at), || PgEvent::PeerDown(at));
        if reason == CloseReason::Refused {
            self.shared.send_control(ToControl::PeerRefused { node });
        }
    }

    /// Lets go of peers that no PG needs, unless they are silent.
    pub(crate) fn forget_peers(&mut self, env: &mut dyn Env) {
        let mut needed = vec![false; self.shared.peers.len()];
        for (_, pg) in self.pgs.iter() {
            for member in pg.primary.iter().flat_map(|primary| primary.members.iter()) {
                if let Some(slot) = needed.get_mut(member.peer).or_bug() {
                    *slot = true;
                }
            }
        }

        for (peer, needed) in self.shared.peers.iter_mut().zip(needed) {
            if needed || peer.is_silent() {
                continue;
            }
            if peer.link.ready().is_some() {
                self.shared.metrics.peers_up.sub(1);
            }
            peer.link.release(env);
            peer.needed = false;
        }
    }
}
