//! Connections to the cores that serve PGs: one per address.
//!
//! # Invariants
//!
//! - Each part that was sent and not answered is in the list of exactly one peer, and went over that peer's present connection.
//! - A peer's index is given to another address only when no PG refers to it, no part waits for it, and its connection has ended.

use crate::index::{NIL, PartIndex, PeerIndex};
use crate::list::List;
use crate::map::{ClusterMap, Endpoint};
use crate::part::Part;
use crate::slab::Slab;
use crate::stall_timer::NS_PER_MS;
use reactor::invariant::{OrBug, holds};
use reactor::session::{Keepalive, Link, LinkStage};
use reactor::{Backoff, ConnId, Env, Mono};
use std::net::SocketAddr;
use wire::{NodeId, SessionId};

/// The longest pause bounds what a dead node costs, and how long its return goes unnoticed.
const RECONNECT: Backoff = Backoff { min_ms: 2, max_ms: 100 };
/// For a peer that owes an answer. It lasts beyond a node's liveness lease, so that it only decides when the network
/// between us and a live node is gone.
const KEEPALIVE: Keepalive = Keepalive { ping_after_ms: 500, answer_ms: 3000 };
/// How long a connection to a data core stays without a request, in milliseconds. The next request makes a new one.
pub const IDLE_CONNECTION_MS: u64 = 120_000;

/// An operation that is seen to be this old may be on a late or lossy path.
pub(crate) const SLOW_MS: u64 = 10;
/// A peer that owes an answer and is silent for this long may be cut off.
pub(crate) const OVERDUE_MS: u64 = 200;

/// A peer for which parts wait.
pub(crate) struct PeerWait {
    pub endpoint: Endpoint,
    pub silent_ms: u64,
    /// The age of its oldest operation, or its longest pause before an answer if that is more.
    pub waited_ms: u64,
}

/// A data core that serves or has served some PG.
pub(crate) struct Peer {
    addr: SocketAddr,
    node: NodeId,
    /// The node's process when the connection was made: another one knows nothing of what we sent.
    session: Option<SessionId>,
    /// The node is on the client's own host.
    is_local: bool,
    /// Until then it is asked to verify all reads (`io::verification`).
    pub verifies_until: Mono,
    /// Its failures count from the last answer to an operation.
    pub link: Link,
    /// Parts that wait for the connection, or for room in it.
    waiting: Vec<PartIndex>,
    /// Parts sent and not answered, oldest first.
    sent: List,
    sent_count: u32,
    /// When the connection was last seen to be needed.
    last_used: Mono,
    /// Its index can be given to another address.
    is_vacant: bool,
    /// For how long samples have found it owing an answer, since its last one. New connections do not reset this.
    silent_ms: Option<u64>,
    /// Since when it has owed its next answer.
    owing_since: Mono,
    /// The longest such time that has ended since the last sample. The requests of a quiet client all fall between two samples.
    longest_pause_ns: u64,
    /// Its node is excluded or missed, so it is asked only as a primary.
    pub is_avoided: bool,
}

impl Peer {
    fn new(addr: SocketAddr, node: NodeId) -> Self {
        Self {
            addr,
            node,
            session: None,
            is_local: false,
            verifies_until: Mono(0),
            link: Link::default(),
            waiting: Vec::new(),
            sent: List::EMPTY,
            sent_count: 0,
            last_used: Mono(0),
            is_vacant: false,
            silent_ms: None,
            owing_since: Mono(0),
            longest_pause_ns: 0,
            is_avoided: false,
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn endpoint(&self) -> Endpoint {
        Endpoint { addr: self.addr, node: self.node }
    }

    #[inline]
    pub(crate) fn is_local(&self) -> bool {
        self.is_local
    }

    /// Starts a connection to the node's process that the map shows.
    pub(crate) fn connect(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        holds(self.link.conn().is_none());
        self.session = map.session_of(self.node);
        self.is_local = map.is_local(self.node);
        self.last_used = env.now();
        self.link.connect(env, self.addr);
    }

    #[inline]
    pub(crate) fn waiting(&self) -> &[PartIndex] {
        &self.waiting
    }

    pub(crate) fn push_waiting(&mut self, part: PartIndex) {
        self.waiting.push(part);
    }

    /// Undoes the last `push_waiting`.
    pub(crate) fn pop_waiting(&mut self) -> Option<PartIndex> {
        self.waiting.pop()
    }

    pub(crate) fn drain_waiting(&mut self) -> impl Iterator<Item = PartIndex> {
        self.waiting.drain(..)
    }

    #[inline]
    pub(crate) fn push_sent(&mut self, env: &dyn Env, parts: &mut Slab<Part>, index: PartIndex) {
        if self.sent_count == 0 {
            // The peer's silence counts from here: it owed nothing before.
            self.last_used = env.now();
            self.link.record_activity(self.last_used);
            self.owing_since = self.last_used;
        }
        self.sent.push_back(parts, index, |part| &mut part.in_sent);
        self.sent_count += 1;
    }

    #[inline]
    pub(crate) fn remove_sent(&mut self, parts: &mut Slab<Part>, index: PartIndex) {
        let Some(part) = parts.get(index).or_bug() else { return };
        let links = part.in_sent;
        self.sent.unlink(parts, links, |part| &mut part.in_sent);
        self.sent_count -= 1;
    }

    /// Takes out the oldest part that was sent and not answered.
    pub(crate) fn pop_sent(&mut self, parts: &mut Slab<Part>) -> Option<PartIndex> {
        let oldest = self.sent.head();
        if oldest == NIL {
            return None;
        }
        self.remove_sent(parts, oldest);
        Some(oldest)
    }

    #[inline]
    pub(crate) fn on_answer(&mut self, now: Mono) {
        self.link.record_activity(now);
        self.silent_ms = None;
        self.longest_pause_ns = self.longest_pause_ns.max(now.since(self.owing_since));
        self.owing_since = now;
    }

    pub(crate) fn oldest_part(&self) -> Option<PartIndex> {
        if self.sent_count > 0 { Some(self.sent.head()) } else { self.waiting.first().copied() }
    }

    pub(crate) fn silent_ms(&self) -> u64 {
        self.silent_ms.unwrap_or(0)
    }

    pub(crate) fn sample_wait(&mut self, step_ms: u64, oldest_ns: u64) -> PeerWait {
        let waited_ms = oldest_ns.max(std::mem::take(&mut self.longest_pause_ns)) / NS_PER_MS;
        let silent_ms = self.silent_ms.map_or(0, |before_ms| before_ms + step_ms);
        self.silent_ms = self.oldest_part().and(Some(silent_ms));
        PeerWait { endpoint: self.endpoint(), silent_ms, waited_ms }
    }

    pub(crate) fn on_closed(&mut self, env: &mut dyn Env) {
        self.link.back_off(env, RECONNECT.pause_ms(self.link.failures));
    }

    /// Runs the keepalive while an answer is due, and ends an idle connection. `is_late`: this client did not run for a while.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, is_late: bool) {
        if self.sent_count > 0 || self.link.ready().is_none() {
            self.last_used = env.now();
            self.link.poll_keepalive(env, KEEPALIVE, is_late);
        } else if self.waiting.is_empty() && env.now() >= self.last_used.plus_ms(IDLE_CONNECTION_MS) {
            self.link.release(env);
        }
    }
}

/// The table of peers. It never shrinks.
#[derive(Default)]
pub(crate) struct Peers {
    list: Vec<Peer>,
}

impl Peers {
    pub(crate) fn get(&self, index: PeerIndex) -> Option<&Peer> {
        self.list.get(index as usize)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, index: PeerIndex) -> Option<&mut Peer> {
        self.list.get_mut(index as usize)
    }

    pub(crate) fn indices(&self) -> std::ops::Range<PeerIndex> {
        0..self.list.len() as PeerIndex
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (PeerIndex, &mut Peer)> {
        self.indices().zip(&mut self.list)
    }

    /// The peer at an address, which is added if it is new.
    pub(crate) fn intern(&mut self, addr: SocketAddr, node: NodeId) -> PeerIndex {
        if let Some((index, peer)) = self.iter_mut().find(|(_, peer)| !peer.is_vacant && peer.addr == addr) {
            peer.node = node;
            return index;
        }
        if let Some((index, peer)) = self.iter_mut().find(|(_, peer)| peer.is_vacant) {
            *peer = Peer::new(addr, node);
            return index;
        }

        self.list.push(Peer::new(addr, node));
        self.indices().end - 1
    }

    pub(crate) fn by_conn(&mut self, conn: ConnId) -> Option<(PeerIndex, &mut Peer)> {
        self.iter_mut().find(|(_, peer)| peer.link.conn() == Some(conn))
    }

    /// How many parts were sent and not answered.
    pub(crate) fn sent_count(&self) -> usize {
        self.list.iter().map(|peer| peer.sent_count as usize).sum()
    }

    pub(crate) fn is_any_connected(&self) -> bool {
        self.list.iter().any(|peer| peer.link.ready().is_some())
    }

    pub(crate) fn retain_waiting(&mut self, stays: impl Fn(&PartIndex) -> bool) {
        for peer in &mut self.list {
            peer.waiting.retain(&stays);
        }
    }

    /// Closes the connections that were made with another key.
    pub(crate) fn close_outdated(&mut self, env: &mut dyn Env, key: Option<wire::access::Key>) {
        for peer in &mut self.list {
            if peer.link.outdated(key).is_some() {
                peer.link.close(env);
            }
        }
    }

    /// Closes the connections to processes that have died or were restarted.
    pub(crate) fn close_dead(&mut self, env: &mut dyn Env, session_of: impl Fn(NodeId) -> Option<SessionId>) {
        for peer in &mut self.list {
            if peer.link.conn().is_some() && peer.session != session_of(peer.node) {
                peer.link.close(env);
            }
        }
    }

    /// Closes the connections to peers that are not in use and owe nothing. The next sweep frees their indices.
    pub(crate) fn sweep(&mut self, env: &mut dyn Env, is_in_use: impl Fn(PeerIndex) -> bool) {
        for (index, peer) in self.iter_mut() {
            if peer.is_vacant || peer.sent_count > 0 || !peer.waiting.is_empty() || is_in_use(index) {
                continue;
            }
            match peer.link.stage() {
                LinkStage::Down { .. } => peer.is_vacant = true,
                _ => peer.link.close(env),
            }
        }
    }
}
