//! Which connections of frames a core has, and over what each goes: for people, who ask seldom.
//!
//! The transports change a row when a connection opens, changes over or ends, never for an operation: so a lock does
//! no harm, and the table is as bounded as the transports' connections are.

use super::clock;
use super::stats::Counter;
use crate::env::{CloseReason, ConnId, Delivery, Mono};
use crate::probe::black_holes::BlackHoles;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// How a connection was lost, as far as programs tell the ways apart. A node publishes only text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkLoss {
    /// Nothing came back, as when a firewall drops packets.
    Silence,
    /// `ENETUNREACH` or `EHOSTUNREACH`, as when a firewall rejects them.
    Unreachable,
    /// Any other way.
    Other,
}

impl LinkLoss {
    /// The text that is published.
    fn text(reason: CloseReason, was_open: bool) -> String {
        // Services do not wait for ever: what they give up they close themselves.
        match (reason, was_open) {
            (CloseReason::Local, true) => "given up by this side".to_owned(),
            (CloseReason::Local, false) => "no answer".to_owned(),
            _ => reason.to_string(),
        }
    }

    /// Reads that text, or a transport's own account of a break.
    pub fn parse(text: &str) -> Self {
        let has = |signs: [&str; 2]| signs.iter().any(|sign| text.contains(sign));
        if has(["no answer", "timed out"]) {
            Self::Silence
        } else if has(["errno 101", "errno 113"]) {
            Self::Unreachable
        } else {
            Self::Other
        }
    }
}

/// What a connection goes over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkState {
    /// TCP.
    Tcp,
    /// TCP still; the two sides find out whether RDMA works between them.
    Negotiating,
    /// RDMA.
    Rdma,
    /// Nothing: it is no more, or could not be made, and is tried again.
    Down,
}

impl LinkState {
    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Negotiating => "negotiating",
            Self::Rdma => "rdma",
            Self::Down => "down",
        }
    }

    /// Reads what `name` writes.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Negotiating, Self::Rdma, Self::Down].into_iter().find(|state| state.name() == name)
    }

    /// What carries the frames that we send now.
    pub fn transport(self) -> &'static str {
        match self {
            Self::Tcp | Self::Negotiating => "tcp",
            Self::Rdma => "rdma",
            Self::Down => "none",
        }
    }
}

/// What the kernel knows of a connection. Asked by whoever wants to know, from any thread, while the connection's own
/// core continues.
pub trait LinkSocket: Send + Sync {
    /// The kernel's smoothed round trip, in microseconds.
    fn round_trip_us(&self) -> Option<u64>;
    /// This side's address.
    fn local(&self) -> Option<SocketAddr>;
    /// What has become of the bytes sent.
    fn delivery(&self) -> Option<Delivery>;
}

/// A connection's socket for as long as it is open: looking at it does not keep it so.
#[derive(Clone, Default)]
pub struct SocketRef(Option<Weak<dyn LinkSocket>>);

impl SocketRef {
    /// A reference to this socket.
    pub fn new(socket: Weak<dyn LinkSocket>) -> Self {
        Self(Some(socket))
    }

    fn get(&self) -> Option<Arc<dyn LinkSocket>> {
        self.0.as_ref()?.upgrade()
    }
}

impl fmt::Debug for SocketRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "socket" } else { "no socket" })
    }
}

/// A connection that is established, or one to a peer that is unreachable.
#[derive(Clone, Debug)]
pub struct Link {
    /// The other side: where we connected to, or where it connected from.
    pub peer: SocketAddr,
    /// Made by us, not by the peer.
    pub outgoing: bool,
    /// What it goes over.
    pub state: LinkState,
    /// How long RDMA's probe took, there and back, in microseconds; known to the side that sent it. As the loop's clock
    /// shows it, which is read once for a batch of events: no more than a hint on a busy core.
    pub probe_us: Option<u64>,
    /// How often RDMA failed to connect or broke: on this connection, and where we made it, on those to the same address
    /// before.
    pub failures: u32,
    /// The reason for the last of these failures.
    pub last_failure: Option<Arc<str>>,
    /// How many connections to the same address have ended before, where we make them. Nodes keep theirs for as long as
    /// they need the peer, so hardly one ends without a reason to know.
    pub lost: u32,
    /// Why the last connection ended, or why the peer is unreachable.
    pub last_loss: Option<Arc<str>>,
    /// Its TCP connection.
    pub socket: SocketRef,
    /// This side's MTU, if the path to the peer's host drops large packets.
    pub black_hole_mtu: Option<u32>,
    since: Mono,
}

impl Link {
    fn new(
        peer: SocketAddr,
        outgoing: bool,
        state: LinkState,
        history: LinkHistory,
        socket: SocketRef,
    ) -> Self {
        let LinkHistory { failures, last_failure, lost, last_loss, .. } = history;
        Self {
            peer,
            outgoing,
            state,
            probe_us: None,
            failures,
            last_failure,
            lost,
            last_loss,
            socket,
            black_hole_mtu: None,
            since: clock::mono(),
        }
    }

    fn delivery(&self) -> Option<Delivery> {
        self.socket.get()?.delivery()
    }

    /// Time there and back over what carries its frames, in microseconds: the kernel's figure for TCP, which counts what
    /// the peer's kernel waits before it acknowledges, and that of the probe for RDMA.
    pub fn round_trip_us(&self) -> Option<u64> {
        match self.state {
            LinkState::Rdma => self.probe_us,
            LinkState::Down => None,
            LinkState::Tcp | LinkState::Negotiating => self.socket.get()?.round_trip_us(),
        }
    }

    /// This side's address: what the peer shows as its peer's.
    pub fn local(&self) -> Option<SocketAddr> {
        self.socket.get()?.local()
    }
}

/// Addresses that are remembered: more than a cluster has cores. Beyond, all are forgotten.
const REMEMBERED_MAX: usize = 65_536;
/// How long a peer that is unreachable is shown after the last attempt, in milliseconds. Who needs a peer tries again
/// after at most a second and a quarter, or later on a busy host; where nobody does, nothing is missing.
const DOWN_SHOWN_MS: u64 = 5_000;

/// What has become of connections to an address: the next one's row would otherwise not say why it is on TCP, or new.
#[derive(Clone, Default, Debug)]
struct LinkHistory {
    failures: u32,
    last_failure: Option<Arc<str>>,
    lost: u32,
    last_loss: Option<Arc<str>>,
    down: Option<Outage>,
}

/// When a peer was last found to be without a connection, and why.
#[derive(Clone, Debug)]
struct Outage {
    at: Mono,
    reason: Arc<str>,
}

#[derive(Default, Debug)]
struct LinkRows {
    links: BTreeMap<ConnId, Link>,
    /// Why RDMA broke on connections that end for it.
    broken: BTreeMap<ConnId, Arc<str>>,
    /// Of addresses that we connect to.
    history: BTreeMap<SocketAddr, LinkHistory>,
    holes: BlackHoles,
}

impl LinkRows {
    fn history_mut(&mut self, peer: SocketAddr) -> &mut LinkHistory {
        if self.history.len() >= REMEMBERED_MAX && !self.history.contains_key(&peer) {
            self.history.clear();
        }
        self.history.entry(peer).or_default()
    }

    fn record_failure(&mut self, conn: ConnId, why: &Arc<str>) {
        // The TCP connection may have ended first.
        let Some(link) = self.links.get_mut(&conn) else { return };
        link.state = LinkState::Tcp;
        link.failures = link.failures.saturating_add(1);
        link.last_failure = Some(why.clone());

        if link.outgoing {
            let Link { peer, failures, .. } = *link;
            let history = self.history_mut(peer);
            history.failures = failures;
            history.last_failure = Some(why.clone());
        }
    }

    fn list(&mut self, now: Mono) -> Vec<Link> {
        for link in self.links.values() {
            self.holes.observe(link.peer.ip(), link.since, || link.delivery());
        }

        let down = self.history.iter().filter_map(|(peer, history)| {
            let outage = history.down.as_ref().filter(|outage| now < outage.at.plus_ms(DOWN_SHOWN_MS))?;
            let history = LinkHistory { last_loss: Some(outage.reason.clone()), ..history.clone() };
            Some(Link::new(*peer, true, LinkState::Down, history, SocketRef::default()))
        });
        let mut links: Vec<Link> = self.links.values().cloned().chain(down).collect();

        for stall in self.holes.confirmed(now) {
            let black_hole_mtu = Some(stall.mtu);
            if let Some(link) = links.iter_mut().find(|link| link.peer == stall.peer) {
                link.black_hole_mtu = black_hole_mtu;
            } else {
                let history = self.history.get(&stall.peer).cloned().unwrap_or_default();
                let gone =
                    Link::new(stall.peer, stall.outgoing, LinkState::Down, history, SocketRef::default());
                links.push(Link { black_hole_mtu, ..gone });
            }
        }
        links
    }
}

/// A core's connections. Written by the core alone, readable from anywhere.
#[derive(Default, Debug)]
pub struct LinkTable {
    rows: Mutex<LinkRows>,
    /// Connections made by this core that have ended.
    pub lost: Counter,
}

impl LinkTable {
    fn rows(&self) -> MutexGuard<'_, LinkRows> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, conn: ConnId, change: impl FnOnce(&mut Link)) {
        if let Some(link) = self.rows().links.get_mut(&conn) {
            change(link);
        }
    }

    /// A connection is established, over TCP as every one is at first.
    pub fn opened(&self, conn: ConnId, peer: SocketAddr, outgoing: bool, socket: SocketRef) {
        let mut rows = self.rows();
        let mut before = LinkHistory::default();
        if outgoing && let Some(history) = rows.history.get_mut(&peer) {
            history.down = None;
            before = history.clone();
        }

        let link = Link::new(peer, outgoing, LinkState::Tcp, before, socket);
        rows.links.insert(conn, link);
    }

    /// One side has offered RDMA.
    pub fn negotiating(&self, conn: ConnId) {
        self.change(conn, |link| link.state = LinkState::Negotiating);
    }

    /// From now on we send over RDMA.
    pub fn switched(&self, conn: ConnId, probe_us: Option<u64>) {
        self.change(conn, |link| {
            link.state = LinkState::Rdma;
            link.probe_us = probe_us;
        });
    }

    /// The peer does not want RDMA: no error.
    pub fn declined(&self, conn: ConnId) {
        self.change(conn, |link| link.state = LinkState::Tcp);
    }

    /// RDMA does not work there: the connection stays on TCP.
    pub fn gave_up(&self, conn: ConnId, why: &str) {
        self.rows().record_failure(conn, &why.into());
    }

    /// RDMA broke: the connection ends, and the next one to the same address begins on TCP.
    pub fn broke(&self, conn: ConnId, why: &str) {
        let why = Arc::<str>::from(why);
        let mut rows = self.rows();
        rows.record_failure(conn, &why);
        if rows.links.contains_key(&conn) {
            rows.broken.insert(conn, why);
        }
    }

    /// The connection has ended, or was never established; `to` is where we connected to, if we did.
    pub fn closed(&self, conn: ConnId, to: Option<SocketAddr>, reason: CloseReason) {
        let mut rows = self.rows();
        let link = rows.links.remove(&conn);
        let broken = rows.broken.remove(&conn);
        let was_open = link.is_some();
        if let Some(link) = link
            && let Some(sent) = link.delivery()
        {
            rows.holes.ended(link.peer, link.outgoing, link.since, clock::mono(), sent);
        }

        // Only outgoing connections have a history.
        let Some(to) = to else { return };
        if !was_open && reason != CloseReason::Refused {
            rows.holes.clear(to.ip());
        }

        let why = broken.unwrap_or_else(|| LinkLoss::text(reason, was_open).into());
        let history = rows.history_mut(to);
        if was_open {
            history.lost = history.lost.saturating_add(1);
            history.last_loss = Some(why.clone());
            self.lost.add(1);
        }
        history.down = Some(Outage { at: clock::mono(), reason: why });
    }

    /// The other side of a connection.
    pub fn peer(&self, conn: ConnId) -> Option<SocketAddr> {
        self.rows().links.get(&conn).map(|link| link.peer)
    }

    /// The connections as they are now, oldest slot first, then the peers that cannot be reached.
    pub fn list(&self) -> Vec<Link> {
        self.rows().list(clock::mono())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_recognised_by_its_text() {
        for (reason, was_open, loss) in [
            (CloseReason::Local, false, LinkLoss::Silence),
            (CloseReason::TimedOut, true, LinkLoss::Silence),
            (CloseReason::Broken(libc::ENETUNREACH), false, LinkLoss::Unreachable),
            (CloseReason::Broken(libc::EHOSTUNREACH), false, LinkLoss::Unreachable),
            (CloseReason::Broken(libc::ECONNRESET), true, LinkLoss::Other),
            (CloseReason::Local, true, LinkLoss::Other),
            (CloseReason::Refused, false, LinkLoss::Other),
        ] {
            assert_eq!(LinkLoss::parse(&LinkLoss::text(reason, was_open)), loss, "{reason}");
        }
    }

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7700))
    }

    /// State, failures, last failure, losses, last loss.
    type Shown = (LinkState, u32, Option<String>, u32, Option<String>);

    fn shown(links: Vec<Link>) -> Vec<Shown> {
        let text = |why: Option<Arc<str>>| why.as_deref().map(str::to_owned);
        let show = |l: Link| (l.state, l.failures, text(l.last_failure), l.lost, text(l.last_loss));
        links.into_iter().map(show).collect()
    }

    fn open(table: &LinkTable, conn: u64, peer: SocketAddr, outgoing: bool) {
        table.opened(ConnId(conn), peer, outgoing, SocketRef::default());
    }

    struct Kernel;

    impl LinkSocket for Kernel {
        fn round_trip_us(&self) -> Option<u64> {
            Some(70)
        }
        fn local(&self) -> Option<SocketAddr> {
            Some(at(9))
        }
        fn delivery(&self) -> Option<Delivery> {
            Some(Delivery { acked: 0, in_flight: 8948, timeouts: 3, mtu: 9000, ..Delivery::default() })
        }
    }

    #[test]
    fn a_connection_goes_from_tcp_to_rdma_and_away() {
        let (table, conn) = (LinkTable::default(), ConnId(5));
        let kernel = Arc::new(Kernel);
        let socket = Arc::downgrade(&kernel);
        table.opened(conn, at(1), true, SocketRef::new(socket));
        let now = || {
            let link = table.list().remove(0);
            (link.state, link.round_trip_us(), link.local())
        };
        assert_eq!(now(), (LinkState::Tcp, Some(70), Some(at(9))));
        table.negotiating(conn);
        assert_eq!(now(), (LinkState::Negotiating, Some(70), Some(at(9))));
        table.switched(conn, Some(12));
        assert_eq!(now(), (LinkState::Rdma, Some(12), Some(at(9))), "TCP carries nothing any more");
        let names = [LinkState::Rdma, LinkState::Negotiating, LinkState::Down].map(LinkState::transport);
        assert_eq!(names, ["rdma", "tcp", "none"]);
        drop(kernel);
        table.declined(conn);
        assert_eq!(now(), (LinkState::Tcp, None, None), "a socket that is closed meanwhile says nothing");
    }

    #[test]
    fn failures_are_counted_and_refusals_are_not() {
        let (table, conn) = (LinkTable::default(), ConnId(5));
        open(&table, 5, at(1), false);
        let after = |change: fn(&LinkTable, ConnId)| {
            table.negotiating(conn);
            change(&table, conn);
            table.list().first().map(|link| (link.state, link.failures))
        };
        assert_eq!(after(|table, conn| table.gave_up(conn, "one")), Some((LinkState::Tcp, 1)));
        assert_eq!(after(LinkTable::declined), Some((LinkState::Tcp, 1)));
        assert_eq!(after(|table, conn| table.gave_up(conn, "two")), Some((LinkState::Tcp, 2)));
    }

    #[test]
    fn the_next_connection_to_an_address_says_why_the_last_one_broke() {
        let table = LinkTable::default();
        open(&table, 1, at(1), true);
        table.switched(ConnId(1), None);
        table.broke(ConnId(1), "the port is down");
        table.closed(ConnId(1), Some(at(1)), CloseReason::Local);
        for (conn, to, outgoing) in [(2, at(1), true), (3, at(1), false), (4, at(2), true)] {
            open(&table, conn, to, outgoing);
        }
        let why = Some("the port is down".to_owned());
        let clean = (LinkState::Tcp, 0, None, 0, None);
        let after = (LinkState::Tcp, 1, why.clone(), 1, why);
        assert_eq!(shown(table.list()), [after, clean.clone(), clean]);
        table.switched(ConnId(2), Some(3));
        assert_eq!(table.list().first().map(|link| (link.state, link.failures)), Some((LinkState::Rdma, 1)));
    }

    #[test]
    fn a_peer_that_is_lost_is_down_until_it_is_back_or_nobody_tries_any_more() {
        let table = LinkTable::default();
        let why = |text: &str| Some(text.to_owned());
        open(&table, 1, at(1), true);
        open(&table, 2, at(1), false);
        table.closed(ConnId(1), Some(at(1)), CloseReason::TimedOut);
        table.closed(ConnId(2), None, CloseReason::Peer);
        assert_eq!(shown(table.list()), [(LinkState::Down, 0, None, 1, why("connection timed out"))]);
        table.closed(ConnId(3), Some(at(1)), CloseReason::Refused);
        let refused = (LinkState::Down, 0, None, 1, why("connection refused"));
        assert_eq!(shown(table.list()), [refused], "an attempt is not a loss");
        table.closed(ConnId(4), Some(at(1)), CloseReason::Local);
        assert_eq!(shown(table.list()), [(LinkState::Down, 0, None, 1, why("no answer"))]);
        let later = clock::mono().plus_ms(DOWN_SHOWN_MS);
        assert_eq!(shown(table.rows().list(later)), []);
        open(&table, 5, at(1), true);
        assert_eq!(shown(table.list()), [(LinkState::Tcp, 0, None, 1, why("connection timed out"))]);
        assert_eq!(table.lost.get(), 1);
    }

    #[test]
    fn what_is_said_of_a_connection_that_is_gone_is_ignored() {
        let table = LinkTable::default();
        table.switched(ConnId(1), None);
        table.gave_up(ConnId(1), "no");
        table.broke(ConnId(1), "no");
        table.closed(ConnId(1), None, CloseReason::Local);
        assert_eq!(shown(table.list()), []);
        assert!(table.rows().broken.is_empty());
    }

    #[test]
    fn a_black_hole_is_shown_without_a_connection_until_small_packets_are_lost_too() {
        let (table, kernel) = (LinkTable::default(), Arc::new(Kernel));
        for conn in [ConnId(0), ConnId(1), ConnId(2)] {
            table.opened(conn, at(1), false, SocketRef::new(Arc::<Kernel>::downgrade(&kernel)));
            table.closed(conn, None, CloseReason::TimedOut);
        }
        let mtus = || table.list().iter().map(|link| link.black_hole_mtu).collect::<Vec<_>>();
        assert_eq!(mtus(), [Some(9000)]);
        table.closed(ConnId(3), Some(at(1)), CloseReason::TimedOut);
        assert_eq!(mtus(), [None]);
    }
}
