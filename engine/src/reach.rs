//! Peers that this core cannot reach although the metadata counts them as alive.
//!
//! The control core probes the path to each node. A data core adds what only it can see: that one of its own connections is dead,
//! as behind a bond or ECMP, or that one core of a peer hangs. It decides nothing; the leader does, from all nodes' reports.
//!
//! An idle connection is pinged, so that silence means something. One that sticks or is lossy is replaced, since the next may take
//! another link, and does not wait for TCP's back-off. A peer is *silent* when new connections have not helped either. A member that
//! answers pings and not its requests has a disk that hangs, which it finds out itself (`disk_health`).
//!
//! # Invariants
//!
//! - Whatever a primary awaits from another core, it awaits from an acting member, whose peer is watched. So each wait ends with an
//!   answer, or is reported and ends with the next epoch.
//! - A silent peer stays watched, even if no PG needs it, until it answers a ping of full size or either node's session ends.
//! - Time is counted in ticks of this loop, and a pause of the loop is one tick: whoever was paused blames nobody.

use crate::config::{
    CONNECT_TICKS, LOSS_SAMPLE_TICKS, OPENING_TICKS, PATIENT_ATTEMPT_EVERY, PING_TICKS, STUCK_TICKS,
    UNANSWERED_TICKS,
};
use crate::metrics::OpClass;
use crate::msg::{CoreLinks, HostTraffic, ToControl};
use crate::peer::Peer;
use crate::shared::Shared;
use reactor::invariant::OrBug;
use reactor::probe::LossMeter;
use reactor::session::LinkStage;
use reactor::{ConnId, Env, frames};
use wire::{FrameKind, Header, NodeId, SessionId, Status};

/// The operations whose bytes travel.
const TRAFFIC_CLASSES: [OpClass; 5] =
    [OpClass::Read, OpClass::Write, OpClass::SubWrite, OpClass::SubPush, OpClass::SubRead];

/// What this core and the control core have told each other of the network.
#[derive(Default)]
pub(crate) struct NetworkState {
    pub(crate) traffic: HostTraffic,
    published: CoreLinks,
    /// All traffic up to the last tick.
    total_bytes: u64,
}

impl Peer {
    /// Why the connection should be replaced, if so.
    fn check_connection(&mut self, env: &dyn Env, conn: ConnId, is_loaded: bool) -> Option<&'static str> {
        if self.quiet_ticks.min(self.state_ticks) >= UNANSWERED_TICKS {
            return Some("the peer is silent");
        }
        if self.quiet_ticks >= STUCK_TICKS && self.state_ticks >= PING_TICKS {
            return (env.delivery(conn)?.timeouts > 0).then_some("nothing is acknowledged");
        }

        if self.state_ticks.is_multiple_of(LOSS_SAMPLE_TICKS) || self.loss.is_suspicious() {
            self.loss.sample(env.delivery(conn)?, is_loaded);
        }
        self.loss.per_mille().map(|_| "it loses packets")
    }

    fn is_connecting_overdue(&self) -> bool {
        let is_patient = self.is_silent() || self.link.failures.is_multiple_of(PATIENT_ATTEMPT_EVERY);
        self.state_ticks >= if is_patient { OPENING_TICKS } else { CONNECT_TICKS }
    }
}

impl Shared {
    /// Whether some peer is needed.
    pub(crate) fn watches_peers(&self) -> bool {
        self.peers.iter().any(|peer| peer.needed)
    }

    /// Pings quiet peers, replaces connections, and reports changes. Called once per `REACH_TICK_MS`.
    pub(crate) fn poll_peers(&mut self, env: &mut dyn Env) {
        for at in 0..self.peers.len() {
            let Some(peer) = self.peers.get_mut(at).filter(|peer| peer.needed) else { continue };
            peer.tick();

            match peer.link.stage() {
                LinkStage::Up(conn) => {
                    if let Some(why) = peer.check_connection(env, conn, self.network.traffic.is_loaded) {
                        if !peer.is_silent() {
                            tracing::warn!(node = %peer.node, addr = %peer.addr, "connection given up: {why}");
                        }
                        // `Closed` follows and does the rest.
                        env.close(conn, false);
                    } else if peer.quiet_ticks.is_multiple_of(PING_TICKS) {
                        self.send_peer(env, at, frames::bare(Header::new(FrameKind::Ping, 0)));
                    }
                }
                LinkStage::Connecting(_) if peer.is_connecting_overdue() => peer.link.close(env),
                LinkStage::Greeting(_) if peer.state_ticks >= UNANSWERED_TICKS => peer.link.close(env),
                // Nothing is overdue, or `retry_peers` will connect.
                _ => {}
            }
        }

        let links = self.links(self.network.published.traffic_bytes);
        if links != self.network.published {
            self.publish_links(links);
        }
    }

    /// A new connection to a quiet peer begins with a ping of full size, so nothing is heard over a path that drops large packets.
    pub(crate) fn test_new_connection(&mut self, env: &mut dyn Env, at: usize) {
        let Some(peer) = self.peers.get_mut(at).or_bug() else { return };
        peer.loss = LossMeter::default();
        if peer.quiet_ticks >= PING_TICKS {
            self.send_peer(env, at, frames::padded(Header::new(FrameKind::Ping, 0)));
        }
    }

    /// Answers a ping. Its status tells the prober whether this node's traffic may explain a queue.
    #[cold]
    pub(crate) fn answer_ping(&mut self, env: &mut dyn Env, conn: ConnId, ping: &Header) {
        self.send(env, conn, frames::bare(self.pong(ping)));
    }

    /// No node probes the path to a client, so its ping of full size gets such an answer, unless it has stopped reading them.
    #[cold]
    pub(crate) fn answer_client_ping(&mut self, env: &mut dyn Env, conn: ConnId, ping: &Header) {
        if ping.payload_len == 0 || env.unsent(conn) > 0 {
            return self.answer_ping(env, conn, ping);
        }
        let sent = env.delivery(conn).unwrap_or_default();
        let pong = self.pong(ping).with_segments(sent.segments, sent.retransmitted);
        self.send(env, conn, frames::padded(pong));
    }

    fn pong(&self, ping: &Header) -> Header {
        let HostTraffic { is_loaded, mib_per_second } = self.network.traffic;
        ping.reply(FrameKind::Pong, if is_loaded { Status::Busy } else { Status::Ok })
            .with_traffic_mib(mib_per_second)
    }

    /// Silence during a session that has ended says nothing of the next.
    pub(crate) fn on_peer_session(&mut self, node: NodeId, session: Option<SessionId>) {
        for peer in &mut self.peers {
            if peer.node == node && peer.is_silent() {
                peer.process = session.or(peer.process);
                peer.forget_silence();
            }
        }
    }

    /// Reports the last tick's traffic, and repeats the silent peers. An idle core with sound links sends nothing.
    pub(crate) fn publish_traffic(&mut self) {
        let served: u64 = TRAFFIC_CLASSES.iter().map(|class| self.metrics.op(*class).bytes.get()).sum();
        let total_bytes = served + self.metrics.recovered_bytes.get();
        let links = self.links(total_bytes.saturating_sub(self.network.total_bytes));
        self.network.total_bytes = total_bytes;

        if links != self.network.published || !links.silent.is_empty() {
            self.publish_links(links);
        }
    }

    fn links(&self, traffic_bytes: u64) -> CoreLinks {
        let silent = self.peers.iter().filter(|peer| peer.is_silent());
        CoreLinks { silent: silent.map(|peer| (peer.node, peer.process)).collect(), traffic_bytes }
    }

    fn publish_links(&mut self, links: CoreLinks) {
        if !self.is_outbox_full() {
            self.network.published = links.clone();
            self.send_control(ToControl::Links(links));
        }
    }
}
