//! Connections to the cores that serve PGs: one per address.

use crate::part::{Part, PartState};
use crate::slab::{NIL, Slab};
use reactor::session::{Backoff, Keepalive, Link, Stage};
use reactor::{ConnId, Env, Mono};
use std::net::SocketAddr;
use wire::{NodeId, SessionId};

/// The longest pause bounds what a dead node costs, and how long its return goes unnoticed.
const RECONNECT: Backoff = Backoff { min_ms: 2, max_ms: 100 };
/// With a peer that owes an answer. It lasts beyond a node's liveness lease, so that it only decides when the network
/// between us and a live node is gone.
const KEEPALIVE: Keepalive = Keepalive { ping_after_ms: 500, answer_ms: 3000 };
/// How long a connection to a data core stays without a request, in milliseconds. The next request makes a new one.
pub const IDLE_CONNECTION_MS: u64 = 120_000;

/// A core that is or was primary of some PG.
pub(crate) struct Peer {
    pub addr: SocketAddr,
    pub node: NodeId,
    /// The node's process when the connection was made: another one knows nothing of what we sent.
    pub session: Option<SessionId>,
    /// Its failures count from the last answer to an operation.
    pub link: Link,
    /// Parts that wait for the connection, or for room in it.
    pub waiting: Vec<u32>,
    /// Parts sent and not answered, oldest first.
    sent_head: u32,
    sent_tail: u32,
    pub sent: u32,
    /// When the connection was last seen to be needed.
    pub used: Mono,
    /// Not in use: its place can be given to another address.
    vacant: bool,
}

impl Peer {
    fn new(addr: SocketAddr, node: NodeId) -> Self {
        Self {
            addr,
            node,
            session: None,
            link: Link::default(),
            waiting: Vec::new(),
            sent_head: NIL,
            sent_tail: NIL,
            sent: 0,
            used: Mono(0),
            vacant: false,
        }
    }

    /// Appends a part to those sent.
    pub(crate) fn link_sent(&mut self, parts: &mut Slab<Part>, index: u32) {
        let tail = self.sent_tail;
        match parts.get_mut(tail) {
            Some(last) => last.sent_next = index,
            None => self.sent_head = index,
        }
        if let Some(part) = parts.get_mut(index) {
            (part.sent_prev, part.sent_next) = (tail, NIL);
        }
        self.sent_tail = index;
        self.sent += 1;
    }

    /// Takes a part out of those sent.
    pub(crate) fn unlink_sent(&mut self, parts: &mut Slab<Part>, index: u32) {
        let Some(part) = parts.get(index) else { return };
        let (before, behind) = (part.sent_prev, part.sent_next);
        match parts.get_mut(before) {
            Some(part) => part.sent_next = behind,
            None => self.sent_head = behind,
        }
        match parts.get_mut(behind) {
            Some(part) => part.sent_prev = before,
            None => self.sent_tail = before,
        }
        self.sent = self.sent.saturating_sub(1);
    }

    /// The oldest part sent and not answered.
    pub(crate) fn oldest_sent(&self) -> Option<u32> {
        (self.sent_head != NIL).then_some(self.sent_head)
    }

    /// The connection has ended.
    pub(crate) fn closed(&mut self, env: &mut dyn Env) {
        self.link.back_off(env, RECONNECT.pause_ms(self.link.failures));
    }

    /// Looks after silence while an answer is due, and ends an idle connection. `late` says that this client itself was not running
    /// for a while.
    pub(crate) fn watch(&mut self, env: &mut dyn Env, late: bool) {
        if self.sent > 0 || self.link.ready().is_none() {
            self.used = env.now();
            self.link.watch(env, KEEPALIVE, late);
        } else if self.waiting.is_empty() && env.now() >= self.used.plus_ms(IDLE_CONNECTION_MS) {
            self.link.release(env);
        }
    }
}

/// All peers. Their numbers stay valid while a PG refers to them.
#[derive(Default)]
pub(crate) struct Peers {
    list: Vec<Peer>,
}

impl Peers {
    pub(crate) fn get(&self, index: u32) -> Option<&Peer> {
        self.list.get(index as usize)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, index: u32) -> Option<&mut Peer> {
        self.list.get_mut(index as usize)
    }

    pub(crate) fn len(&self) -> u32 {
        self.list.len() as u32
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (u32, &mut Peer)> {
        self.list.iter_mut().enumerate().map(|(i, peer)| (i as u32, peer))
    }

    /// The peer at an address.
    pub(crate) fn index_of(&mut self, addr: SocketAddr, node: NodeId) -> u32 {
        if let Some((index, peer)) = self.iter_mut().find(|(_, peer)| !peer.vacant && peer.addr == addr) {
            peer.node = node;
            return index;
        }
        if let Some((index, peer)) = self.iter_mut().find(|(_, peer)| peer.vacant) {
            *peer = Peer::new(addr, node);
            return index;
        }
        self.list.push(Peer::new(addr, node));
        self.len() - 1
    }

    pub(crate) fn by_conn(&mut self, conn: ConnId) -> Option<(u32, &mut Peer)> {
        self.iter_mut().find(|(_, peer)| peer.link.conn() == Some(conn))
    }

    /// Starts connecting a peer that is down.
    pub(crate) fn connect(&mut self, env: &mut dyn Env, index: u32, session: Option<SessionId>) {
        let Some(peer) = self.get_mut(index) else { return };
        if peer.link.conn().is_none() {
            peer.session = session;
            peer.used = env.now();
            peer.link.connect(env, peer.addr);
        }
    }

    /// Closes connections to peers that no PG refers to and that owe us nothing; frees their places.
    pub(crate) fn sweep(&mut self, env: &mut dyn Env, in_use: impl Fn(u32) -> bool) {
        for (index, peer) in self.iter_mut() {
            if peer.vacant || peer.sent > 0 || !peer.waiting.is_empty() || in_use(index) {
                continue;
            }
            match peer.link.stage() {
                Stage::Down { .. } => peer.vacant = true,
                _ => peer.link.close(env),
            }
        }
    }
}

/// Whether a part is on its way under this request.
pub(crate) fn is_sent_as(part: &Part, request: u64) -> bool {
    part.state == PartState::InFlight { request }
}
