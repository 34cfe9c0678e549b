//! The sockets on which a service answers S3. A port that another program has is left to it, also while that program restarts.

use crate::s3_routes::{PortTarget, Shutdown};
use admin_cluster::files::ReservedPorts;
use placement::files::ListenFailure;
use reactor::Mono;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use tokio::sync::watch;

/// For this long, a port in use may be that of this service's predecessor, which is still closing it.
const PREDECESSOR_MS: u64 = 3_000;
/// How long the port of another program has to stay free before it is taken.
const RESTART_MS: u64 = 10 * 60 * 1000;

/// Dropping it frees the port at once, ends its accept loop, and asks its connections to close.
struct OpenPort {
    number: u16,
    listener: TcpListener,
    _shutdown: watch::Sender<()>,
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        // The accept loop closes its copy of the socket a moment later. If this fails, the port is free only then.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Read);
    }
}

/// When a port has been found in use.
#[derive(Clone, Copy)]
struct Occupancy {
    first: Mono,
    last: Mono,
}

impl Occupancy {
    fn is_of_another_program(self, now: Mono) -> bool {
        self.last >= self.first.plus_ms(PREDECESSOR_MS) && now < self.last.plus_ms(RESTART_MS)
    }
}

/// Why a port is not open.
pub(crate) struct PortFailure {
    pub code: ListenFailure,
    pub text: String,
    occupancy: Option<Occupancy>,
}

/// A socket for an accept loop.
pub(crate) struct NewListener {
    pub target: PortTarget,
    pub listener: TcpListener,
    pub shutdown: Shutdown,
}

/// What decides whether a port may be opened.
pub(crate) struct PortRules {
    pub reserved: ReservedPorts,
    /// Another service answers S3 at the same address, and this one takes its ports over as soon as it ends.
    pub has_sibling: bool,
    pub now: Mono,
}

pub(crate) struct Ports {
    ip: IpAddr,
    backlog: i32,
    open: BTreeMap<PortTarget, OpenPort>,
    pub failures: BTreeMap<PortTarget, PortFailure>,
}

/// Fails if a program listens at an address. Unlike listening, this does not keep a server from starting there.
fn check_free(address: SocketAddr) -> io::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok(rustix::net::bind(&socket, &address)?)
}

impl Ports {
    pub(crate) fn new(ip: IpAddr, backlog: i32) -> Self {
        Self { ip, backlog, open: BTreeMap::new(), failures: BTreeMap::new() }
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = (PortTarget, u16)> {
        self.open.iter().map(|(target, port)| (*target, port.number))
    }

    pub(crate) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Opens and closes ports, so that exactly these are open as far as they can be. Returns the new ones.
    pub(crate) fn reconcile(
        &mut self,
        wanted: &BTreeMap<PortTarget, u16>,
        rules: &PortRules,
    ) -> Vec<NewListener> {
        self.open.retain(|target, port| {
            wanted.get(target) == Some(&port.number) && rules.reserved.conflict(port.number).is_none()
        });

        let mut earlier_failures = std::mem::take(&mut self.failures);
        let mut opened = Vec::new();
        for (&target, &number) in wanted {
            if self.open.contains_key(&target) {
                continue;
            }

            let earlier = earlier_failures.remove(&target).filter(|failure| failure.code.port == number);
            let mut occupancy = earlier.as_ref().and_then(|failure| failure.occupancy);
            match self.try_open(target, number, &mut occupancy, rules) {
                Ok(listener) => opened.push(listener),
                Err(why) => {
                    let text = format!("cannot listen at {}: {why}", SocketAddr::new(self.ip, number));
                    if earlier.is_none_or(|failure| failure.text != text) {
                        tracing::warn!("S3: {text}");
                    }

                    let code =
                        ListenFailure { port: number, is_in_use: why.kind() == io::ErrorKind::AddrInUse };
                    self.failures.insert(target, PortFailure { code, text, occupancy });
                }
            }
        }
        opened
    }

    fn try_open(
        &mut self,
        target: PortTarget,
        number: u16,
        occupancy: &mut Option<Occupancy>,
        rules: &PortRules,
    ) -> io::Result<NewListener> {
        if let Some(why) = rules.reserved.conflict(number) {
            return Err(io::Error::other(why));
        }

        let now = rules.now;
        let result = if occupancy.is_some_and(|seen| seen.is_of_another_program(now)) {
            match check_free(SocketAddr::new(self.ip, number)) {
                Ok(()) => {
                    let minutes = RESTART_MS / 60_000;
                    let why = format!("another program has had that port within the last {minutes} minutes");
                    return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
                }
                Err(error) => Err(error),
            }
        } else {
            self.listen(target, number)
        };

        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            let first = occupancy.filter(|_| !rules.has_sibling).map_or(now, |seen| seen.first);
            *occupancy = Some(Occupancy { first, last: now });
        }
        result
    }

    #[allow(clippy::disallowed_methods, reason = "these connections are Tokio's")]
    fn listen(&mut self, target: PortTarget, number: u16) -> io::Result<NewListener> {
        let listener = TcpListener::bind((self.ip, number))?;
        net_tcp::prepare_for_failover(&listener);
        net_tcp::avoid_pacing(&listener);
        rustix::net::listen(&listener, self.backlog)?;
        listener.set_nonblocking(true)?;

        let (sender, shutdown) = Shutdown::new();
        self.open.insert(target, OpenPort { number, listener: listener.try_clone()?, _shutdown: sender });
        Ok(NewListener { target, listener, shutdown })
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the sockets of another program")]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    /// An address of this test alone, so that no other takes its ports.
    const IP: Ipv4Addr = Ipv4Addr::new(127, 83, 51, 1);

    /// Reconciles at this time, and returns how many ports are open.
    fn open_at(ports: &mut Ports, number: u16, ms: u64, has_sibling: bool) -> usize {
        let rules = PortRules { reserved: ReservedPorts::new([], []), has_sibling, now: Mono(0).plus_ms(ms) };
        ports.reconcile(&[(PortTarget::Shared, number)].into(), &rules);
        ports.open().count()
    }

    #[test]
    fn the_port_of_another_program_is_left_to_it_while_it_restarts() {
        let program = TcpListener::bind((IP, 0)).unwrap();
        let number = program.local_addr().unwrap().port();
        let mut ports = Ports::new(IP.into(), 1);
        assert_eq!([0, PREDECESSOR_MS].map(|ms| open_at(&mut ports, number, ms, false)), [0, 0]);

        drop(program);
        assert_eq!(open_at(&mut ports, number, RESTART_MS, false), 0);
        let program = TcpListener::bind((IP, number)).unwrap();
        assert_eq!(open_at(&mut ports, number, RESTART_MS, false), 0);

        drop(program);
        assert_eq!(
            [2 * RESTART_MS - 1, 2 * RESTART_MS].map(|ms| open_at(&mut ports, number, ms, false)),
            [0, 1]
        );
    }

    #[test]
    fn the_port_of_a_predecessor_or_a_sibling_is_taken_as_soon_as_it_is_closed() {
        for (in_use_ms, has_sibling) in [(PREDECESSOR_MS - 1, false), (RESTART_MS, true)] {
            let number = TcpListener::bind((IP, 0)).unwrap().local_addr().unwrap().port();
            let mut other = Ports::new(IP.into(), 1);
            let _accepting = other.listen(PortTarget::Shared, number).unwrap();

            let mut ports = Ports::new(IP.into(), 1);
            assert_eq!([0, in_use_ms].map(|ms| open_at(&mut ports, number, ms, has_sibling)), [0, 0]);
            other.close_all();
            assert_eq!(open_at(&mut ports, number, in_use_ms, false), 1);
        }
    }
}
