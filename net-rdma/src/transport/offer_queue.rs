//! The connections on which this side may offer RDMA, and whose turn it is. Only the side that connected makes offers.

use reactor::{ConnId, Mono};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// The interval at which connections that are still on TCP get another turn.
const RETRY_MS: u64 = 1_000;

#[derive(Default)]
pub(super) struct OfferQueue {
    connecting: BTreeMap<ConnId, SocketAddr>,
    /// Established connections that may use RDMA sooner or later.
    candidates: BTreeMap<ConnId, SocketAddr>,
    /// Those that wait for their turn. Some may have closed since.
    queue: VecDeque<ConnId>,
    /// Connections of either direction that must stay on TCP: the peer has not proved its secret yet.
    barred: BTreeSet<ConnId>,
    /// Connections of either direction whose offers come with keys.
    encrypted: BTreeSet<ConnId>,
    retry_at: Option<Mono>,
}

impl OfferQueue {
    pub(super) fn on_connecting(&mut self, conn: ConnId, to: SocketAddr) {
        self.connecting.insert(conn, to);
    }

    pub(super) fn on_connected(&mut self, conn: ConnId) {
        if let Some(to) = self.connecting.remove(&conn) {
            self.candidates.insert(conn, to);
            self.queue.push_back(conn);
        }
    }

    /// Makes no further offer on a connection. What is known of its protection stays, since its peer may make one.
    pub(super) fn withdraw(&mut self, conn: ConnId) {
        self.candidates.remove(&conn);
    }

    pub(super) fn on_closed(&mut self, conn: ConnId) {
        self.connecting.remove(&conn);
        self.candidates.remove(&conn);
        self.barred.remove(&conn);
        self.encrypted.remove(&conn);
    }

    /// The address that a candidate is connected to.
    pub(super) fn target(&self, conn: ConnId) -> Option<SocketAddr> {
        self.candidates.get(&conn).copied()
    }

    /// Keeps a connection on TCP.
    pub(super) fn bar(&mut self, conn: ConnId) {
        self.barred.insert(conn);
    }

    pub(super) fn allow(&mut self, conn: ConnId) {
        if self.barred.remove(&conn) && self.candidates.contains_key(&conn) {
            self.queue.push_back(conn);
        }
    }

    pub(super) fn allow_encrypted(&mut self, conn: ConnId) {
        self.encrypted.insert(conn);
        self.allow(conn);
    }

    pub(super) fn is_encrypted(&self, conn: ConnId) -> bool {
        self.encrypted.contains(&conn)
    }

    pub(super) fn is_barred(&self, conn: ConnId) -> bool {
        self.barred.contains(&conn)
    }

    pub(super) fn front(&self) -> Option<ConnId> {
        self.queue.front().copied()
    }

    /// Ends the turn of the connection at the front.
    pub(super) fn advance(&mut self, now: Mono) {
        self.queue.pop_front();
        self.schedule_retry(now);
    }

    /// When `requeue` is due.
    pub(super) fn retry_at(&self) -> Option<Mono> {
        self.retry_at
    }

    pub(super) fn retry_now(&mut self, now: Mono) {
        self.retry_at = Some(now);
    }

    /// Gives the candidates without a queue pair another turn, once all have had theirs.
    pub(super) fn requeue(&mut self, now: Mono, has_pair: impl Fn(ConnId) -> bool) {
        if self.queue.is_empty() {
            self.queue.extend(self.candidates.keys().filter(|conn| !has_pair(**conn)));
        } else {
            self.queue.retain(|conn| self.candidates.contains_key(conn));
        }

        self.retry_at = None;
        self.schedule_retry(now);
    }

    fn schedule_retry(&mut self, now: Mono) {
        if self.retry_at.is_none() && !self.candidates.is_empty() {
            self.retry_at = Some(now.plus_ms(RETRY_MS));
        }
    }
}
