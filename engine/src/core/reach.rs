//! The core pings its peers. `crate::reach` has the rules.

use super::DataCore;
use crate::config::{OPENING_TICKS, PING_TICKS, UNREACHABLE_TICKS};
use crate::msg::ToControl;
use crate::primary::PgEvent;
use crate::slab::Key;
use reactor::invariant::OrBug;
use reactor::session::LinkStage;
use reactor::{Env, Frame, IoBuf};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, Status, block_crc};

/// Payload of a large ping: more than a jumbo frame, so that a path which drops those is found before a write needs it.
static PADDING: [u8; 3 * BLOCK_BYTES] = [0; 3 * BLOCK_BYTES];
/// The first ping of a connection is large, and then one in this many: once a minute, which doubles its idle traffic.
const LARGE_PING_EVERY: u32 = 120;

/// A connection's ping after this many others.
fn ping(before: u32) -> Frame {
    let payload = before.is_multiple_of(LARGE_PING_EVERY).then(|| IoBuf::copy_of(&PADDING).ok()).flatten();
    let mut header = Header::new(FrameKind::Ping, 0);
    let mut crcs = BlockCrcs::default();
    for block in payload.iter().flat_map(|bytes| bytes.as_slice().chunks(BLOCK_BYTES)) {
        header.payload_len += block.len() as u32;
        crcs.push(block_crc(block));
    }
    Frame { header, crcs, payload }
}

impl DataCore {
    /// Pings quiet peers, and gives up silent ones. Called once per `REACH_TICK_MS`.
    pub(crate) fn poll_peers(&mut self, env: &mut dyn Env) {
        for peer in self.shared.peers.iter_mut().filter(|peer| peer.needed) {
            peer.tick();
        }

        let pings_all = self.shared.misses_a_peer();
        for at in 0..self.shared.peers.len() {
            let Some(peer) = self.shared.peers.get_mut(at).filter(|peer| peer.needed) else { continue };
            match peer.link.stage() {
                // `Closed` follows and does the rest.
                LinkStage::Up(conn) if peer.quiet_ticks >= UNREACHABLE_TICKS => {
                    tracing::warn!(node = %peer.node, addr = %peer.addr, "connection given up: the peer is silent");
                    env.close(conn, false);
                }
                LinkStage::Up(_) if pings_all || peer.quiet_ticks.is_multiple_of(PING_TICKS) => {
                    self.ping_peer(env, at)
                }
                LinkStage::Connecting(_) | LinkStage::Greeting(_) if peer.state_ticks >= OPENING_TICKS => {
                    peer.link.close(env)
                }
                // Nothing is overdue, or `retry_peers` will connect.
                _ => {}
            }
        }

        if self.may_blame_a_peer(env) {
            self.step_all(env, |_| true, || PgEvent::PeerSilent);
        }
    }

    pub(super) fn ping_peer(&mut self, env: &mut dyn Env, at: usize) {
        let Some(peer) = self.shared.peers.get_mut(at).or_bug() else { return };
        let frame = ping(peer.pings);
        peer.pings = peer.pings.wrapping_add(1);
        self.shared.send_peer(env, at, frame);
    }

    /// Takes a frame as a sign of life.
    pub(super) fn note_peer_alive(&mut self, env: &mut dyn Env, at: usize, kind: FrameKind) {
        let Some(peer) = self.shared.peers.get_mut(at).or_bug() else { return };
        let is_first_since_tick = std::mem::take(&mut peer.quiet_ticks) > 0;

        if peer.out_of_reach && kind == FrameKind::Pong {
            peer.out_of_reach = false;
            self.step_all(env, |primary| primary.uses_peer(at), || PgEvent::PeerBack);
        } else if is_first_since_tick && self.may_blame_a_peer(env) {
            self.step_all(env, |primary| primary.uses_peer(at), || PgEvent::PeerHeard);
        }
    }

    /// Without a lease somebody else decides, and what is said now must not be believed later.
    fn may_blame_a_peer(&self, env: &dyn Env) -> bool {
        self.shared.is_running() && self.shared.lease_holds(env) && self.shared.misses_a_peer()
    }

    /// Steps down as primary for the rest of the epoch, and reports it, so that others may take over at once.
    pub(crate) fn give_away(&mut self, env: &mut dyn Env, key: Key, why: &str) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        // A failed change is reported after its slice has failed, and by then the primary has gone.
        let Some(primary) = pg.primary.as_deref() else { return };
        let epoch = primary.epoch;
        let slice = primary.slice;
        pg.gave_away = epoch;
        let id = pg.id;

        tracing::warn!(pg = %id, %slice, why, "the primary gives its placement group away");
        self.step(env, key, PgEvent::GiveAway);
        self.step_down(env, key, Status::NotActive);
        self.shared.send_control(ToControl::GivesAway { pg: id, epoch, slice });
    }
}
