//! Connections that this core opens: one to every core that owns a member of a PG whose primary is here.
//!
//! A lost connection is opened again after a short, growing pause for as long as a PG needs it. What was
//! in flight is sent again once the member has confirmed the epoch (`activate`).
//!
//! # Invariants
//!
//! - There is one `Peer` for each address, and its index never changes.
//! - Only the connection that its link names speaks for a peer. Each has a higher incarnation than the one before.

use crate::config::{PING_TICKS, REACH_TICK_MS, SILENT_TICKS};
use crate::msg::Member;
use crate::session::Conn;
use crate::shared::Shared;
use crate::stable::StableQueue;
use reactor::invariant::OrBug;
use reactor::probe::LossMeter;
use reactor::session::{Link, LinkStage};
use reactor::{ConnId, Env, Frame, Mono};
use std::net::SocketAddr;
use wire::{FrameKind, Header, NodeId, SessionId, Status};

/// Classes of request numbers (top byte).
pub(crate) mod request {
    /// A change of an object (`Op`).
    pub(crate) const OP: u8 = 1;
    /// `Activate` of a PG.
    pub(crate) const ACTIVATE: u8 = 2;
    /// `SubDigests`, `SubLookup` and `List` of a PG.
    pub(crate) const LIST: u8 = 3;
    /// A recovery's push, delete or purge (`Repair`).
    pub(crate) const PUSH: u8 = 4;
    /// What a member is to know of a PG's changes (`dedup`).
    pub(crate) const ORIGINS: u8 = 5;
    /// A scrub's `List` of a PG.
    pub(crate) const SCRUB_LIST: u8 = 6;
    /// A scrub asks for a copy (`scrub::Check`).
    pub(crate) const VERIFY: u8 = 7;
    /// A good state of an object is fetched (`fetch::Fetch`).
    pub(crate) const FETCH: u8 = 8;
    /// Blocks of a shard (`coded::RowRead`).
    pub(crate) const ROWS: u8 = 9;
    /// The hashes of blocks that a `CompactionJob` is about to move.
    pub(crate) const COMPACT: u8 = 10;
    /// The same frames as `LIST`, for a member that catches up in the background.
    pub(crate) const BACKFILL: u8 = 11;
}

/// A core of another node, or of this one.
pub(crate) struct Peer {
    pub(crate) addr: SocketAddr,
    pub(crate) node: NodeId,
    /// Its process, as far as the control core knows.
    pub(crate) process: Option<SessionId>,
    pub(crate) link: Link,
    /// Some PG needs it, or it is silent. Otherwise the link is down and stays so.
    pub(crate) needed: bool,
    /// Counts the connections, so that the peer can refuse what an older one still delivers.
    incarnation: u64,
    /// Reach ticks since something came from it (`reach`).
    pub(crate) quiet_ticks: u32,
    /// Reach ticks since the last attempt to connect.
    pub(crate) state_ticks: u32,
    /// The loss on this connection.
    pub(crate) loss: LossMeter,
    pub(crate) stable_queue: StableQueue,
}

impl Peer {
    fn new(member: &Member) -> Self {
        Self {
            addr: member.addr,
            node: member.node,
            process: member.session,
            link: Link::default(),
            needed: true,
            incarnation: 0,
            quiet_ticks: 0,
            state_ticks: 0,
            loss: LossMeter::default(),
            stable_queue: StableQueue::default(),
        }
    }

    /// Counts a reach tick.
    pub(crate) fn tick(&mut self) {
        self.quiet_ticks = self.quiet_ticks.saturating_add(1);
        self.state_ticks = self.state_ticks.saturating_add(1);
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.quiet_ticks >= SILENT_TICKS
    }

    /// Restarts the peer's timeout. It stays quiet enough for its next connection to be tested at full size.
    pub(crate) fn forget_silence(&mut self) {
        self.quiet_ticks = self.quiet_ticks.min(PING_TICKS);
    }
}

impl Shared {
    /// Returns the index of a member's peer, and connects to it if no PG has needed it so far.
    pub(crate) fn peer_at(&mut self, env: &mut dyn Env, member: &Member) -> usize {
        if let Some(&at) = self.peer_index.get(&member.addr) {
            self.update_peer(env, at, member);
            return at;
        }

        let at = self.peers.len();
        self.peers.push(Peer::new(member));
        self.peer_index.insert(member.addr, at);
        self.connect_peer(env, at);
        at
    }

    fn update_peer(&mut self, env: &mut dyn Env, at: usize, member: &Member) {
        let Some(peer) = self.peers.get_mut(at).or_bug() else { return };
        let has_restarted = peer.process.zip(member.session).is_some_and(|(before, now)| before != now);
        peer.node = member.node;
        peer.process = member.session.or(peer.process);
        if has_restarted || !peer.needed {
            peer.forget_silence();
        }

        if !peer.needed {
            self.connect_peer(env, at);
        } else if has_restarted && let Some(conn) = peer.link.ready() {
            // A host that vanishes does not close its connections.
            env.close(conn, false);
        }
    }

    fn connect_peer(&mut self, env: &mut dyn Env, at: usize) {
        let Some(peer) = self.peers.get_mut(at).or_bug() else { return };
        peer.incarnation += 1;
        let conn = peer.link.connect(env, peer.addr);
        peer.needed = true;
        peer.state_ticks = 0;

        self.conns.insert(conn, Conn::Peer(at));
        self.wake_in(env, REACH_TICK_MS);
    }

    pub(crate) fn on_connected(&mut self, env: &mut dyn Env, conn: ConnId) {
        let me = self.identity();
        if let Some(Conn::Peer(at)) = self.conns.get(&conn)
            && let Some(peer) = self.peers.get_mut(*at)
            // One that was released meanwhile must not pass for the newest.
            && peer.link.conn() == Some(conn)
        {
            peer.link.connected(env, &me, peer.incarnation);
        }
    }

    /// Connects what is due; returns when the next attempt is.
    pub(crate) fn retry_peers(&mut self, env: &mut dyn Env) -> Mono {
        let now = env.now();
        let mut next = Mono(u64::MAX);
        for at in 0..self.peers.len() {
            let needed = self.peers.get(at).filter(|peer| peer.needed);
            if let Some(LinkStage::Down { retry_at: due }) = needed.map(|peer| peer.link.stage()) {
                if due <= now {
                    self.connect_peer(env, at);
                } else {
                    next = next.min(due);
                }
            }
        }
        next
    }

    /// Sends a frame to a member's core if it is connected.
    pub(crate) fn send_peer(&mut self, env: &mut dyn Env, peer: usize, frame: Frame) {
        if let Some(peer) = self.peers.get_mut(peer)
            && let Some(conn) = peer.link.ready()
        {
            peer.stable_queue.can_piggyback = true;
            self.send(env, conn, frame);
        }
    }

    /// Handles a peer's frame that is not a reply. Only a ping is allowed.
    pub(crate) fn on_unsolicited(&mut self, env: &mut dyn Env, at: usize, header: &Header) {
        let Some(Peer { link, node, addr, .. }) = self.peers.get(at).or_bug() else { return };
        let Some(conn) = link.ready() else { return };
        if header.kind == FrameKind::Ping {
            return self.answer_status(env, conn, header, Status::Ok);
        }

        tracing::error!(%node, %addr, kind = ?header.kind, "a peer answers what was not asked: cut off");
        env.close(conn, false);
    }
}
