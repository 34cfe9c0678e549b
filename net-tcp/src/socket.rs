//! Sockets and their options.

use crate::congestion::avoid_pacing;
use crate::send::SLOW_READER_MS;
use reactor::NetError;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Connections the kernel may hold before they are accepted: a restart of all clients at once.
const BACKLOG: i32 = 1024;
/// The silence before the first keepalive probe, the time between probes, and their number.
const KEEPALIVE_IDLE_S: i32 = 3;
const KEEPALIVE_INTERVAL_S: i32 = 1;
const KEEPALIVE_PROBES: i32 = 3;
/// The same for a connection that is not tuned, whose client may be far away.
const LISTENER_KEEPALIVE_S: i32 = 10;
const LISTENER_KEEPALIVE_PROBES: i32 = 12;
/// How long sent bytes may stay unacknowledged before the connection is broken, in milliseconds.
const USER_TIMEOUT_MS: i32 = 5_000;
/// The send buffer that a unix socket asks for. The kernel doubles it, which makes room for QEMU's 16 requests at 256 KiB each.
const UNIX_SEND_BUFFER_BYTES: i32 = 2 << 20;

/// The error of a system call.
pub(crate) type Errno = i32;

/// A unix socket knows none of TCP's options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SocketKind {
    Tcp,
    Unix,
}

/// What `TCP_USER_TIMEOUT` is set for. The kernel has this one timeout for unacknowledged bytes and for a closed window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UserTimeout {
    DeadHost,
    SlowReader,
}

/// A socket address as the kernel wants it.
pub(crate) struct RawAddr {
    pub(crate) storage: libc::sockaddr_storage,
    pub(crate) len: libc::socklen_t,
}

impl RawAddr {
    pub(crate) fn empty() -> Self {
        Self {
            // SAFETY: sockaddr_storage is plain data, for which zero bytes are a valid value.
            storage: unsafe { std::mem::zeroed() },
            len: size_of::<libc::sockaddr_storage>() as libc::socklen_t,
        }
    }

    pub(crate) fn of(addr: SocketAddr) -> Self {
        let mut raw = Self::empty();
        match addr {
            SocketAddr::V4(v4) => {
                let sin = libc::sockaddr_in {
                    sin_family: libc::AF_INET as libc::sa_family_t,
                    sin_port: v4.port().to_be(),
                    sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(v4.ip().octets()) },
                    sin_zero: [0; 8],
                };
                // SAFETY: sockaddr_storage is large enough and aligned for every address type.
                unsafe { (&raw mut raw.storage).cast::<libc::sockaddr_in>().write(sin) };
                raw.len = size_of::<libc::sockaddr_in>() as libc::socklen_t;
            }
            SocketAddr::V6(v6) => {
                let sin6 = libc::sockaddr_in6 {
                    sin6_family: libc::AF_INET6 as libc::sa_family_t,
                    sin6_port: v6.port().to_be(),
                    sin6_flowinfo: v6.flowinfo(),
                    sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                    sin6_scope_id: v6.scope_id(),
                };
                // SAFETY: as above.
                unsafe { (&raw mut raw.storage).cast::<libc::sockaddr_in6>().write(sin6) };
                raw.len = size_of::<libc::sockaddr_in6>() as libc::socklen_t;
            }
        }
        raw
    }

    /// The address; `0.0.0.0:0` for one of another family.
    pub(crate) fn get(&self) -> SocketAddr {
        let family = i32::from(self.storage.ss_family);
        if family == libc::AF_INET6 {
            // SAFETY: the family says that this is a sockaddr_in6, which the storage has room for.
            let sin6 = unsafe { (&raw const self.storage).cast::<libc::sockaddr_in6>().read() };
            SocketAddr::V6(SocketAddrV6::new(
                Ipv6Addr::from(sin6.sin6_addr.s6_addr),
                u16::from_be(sin6.sin6_port),
                sin6.sin6_flowinfo,
                sin6.sin6_scope_id,
            ))
        } else if family != libc::AF_INET {
            SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0))
        } else {
            // SAFETY: the family says that this is a sockaddr_in, which the storage has room for.
            let sin = unsafe { (&raw const self.storage).cast::<libc::sockaddr_in>().read() };
            SocketAddr::V4(SocketAddrV4::new(
                Ipv4Addr::from(sin.sin_addr.s_addr.to_ne_bytes()),
                u16::from_be(sin.sin_port),
            ))
        }
    }

    pub(crate) fn as_ptr(&self) -> *const libc::sockaddr {
        (&raw const self.storage).cast()
    }
}

fn last_errno() -> Errno {
    io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// A stream socket of the address's family. Not marked non-blocking: io_uring would then give EAGAIN
/// back instead of waiting.
pub(crate) fn stream(addr: SocketAddr) -> Result<OwnedFd, Errno> {
    let family = if addr.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: plain system call; the result is checked before it becomes an owned descriptor.
    let fd = unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) };
    // SAFETY: `fd` is a fresh descriptor that nobody else owns.
    if fd < 0 { Err(last_errno()) } else { Ok(unsafe { OwnedFd::from_raw_fd(fd) }) }
}

pub(crate) fn set_bytes(fd: &impl AsRawFd, level: i32, option: i32, value: &[u8]) -> Result<(), Errno> {
    let len = value.len() as libc::socklen_t;
    // SAFETY: passes live bytes and their length.
    let done = unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, value.as_ptr().cast(), len) };
    if done == 0 { Ok(()) } else { Err(last_errno()) }
}

fn set(fd: &impl AsRawFd, level: i32, option: i32, value: i32) -> Result<(), Errno> {
    set_bytes(fd, level, option, &value.to_ne_bytes())
}

/// An option's value, padded with zeroes.
pub(crate) fn get<const N: usize>(fd: &impl AsRawFd, level: i32, option: i32) -> Result<[u8; N], Errno> {
    let mut value = [0u8; N];
    let mut len = N as libc::socklen_t;
    // SAFETY: value and length are valid to write to, and the length says how much room there is.
    let got =
        unsafe { libc::getsockopt(fd.as_raw_fd(), level, option, value.as_mut_ptr().cast(), &raw mut len) };
    if got == 0 { Ok(value) } else { Err(last_errno()) }
}

/// Options of every connection: no delay, and an end within seconds when the peer is gone.
pub(crate) fn tune(fd: &OwnedFd) -> Result<(), Errno> {
    set(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1)?;
    avoid_pacing(fd);
    set(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, KEEPALIVE_IDLE_S)?;
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)?;
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, KEEPALIVE_PROBES)?;
    set(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
}

/// Lets a unix socket take a batch of large messages at once, as far as `net.core.wmem_max` allows. Unlike TCP's, its buffer does not
/// grow by itself, and sender and receiver would wake each other for every 208 KiB.
pub(crate) fn enlarge_send_buffer(socket: &impl AsRawFd) {
    // The kernel lowers a size that is too large, and refuses none.
    let _ = set(socket, libc::SOL_SOCKET, libc::SO_SNDBUF, UNIX_SEND_BUFFER_BYTES);
}

/// Sets how long the kernel waits for the peer.
pub(crate) fn set_user_timeout(fd: &OwnedFd, timeout: UserTimeout) {
    let ms = match timeout {
        UserTimeout::DeadHost => USER_TIMEOUT_MS,
        UserTimeout::SlowReader => SLOW_READER_MS as i32,
    };
    // Only a unix socket refuses, which has no timeout.
    let _ = set(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, ms);
}

/// Makes closing the socket reset the connection, and discard all that has not been delivered.
pub(crate) fn reset_on_close(fd: &OwnedFd) {
    // The fields of `linger`: it is on, with no time. Every socket takes that.
    let linger = [1, 0].map(i32::to_ne_bytes);
    let _ = set_bytes(fd, libc::SOL_SOCKET, libc::SO_LINGER, linger.as_flattened());
}

/// Lets a socket listen on an address that the host does not have yet: it serves as soon as that is there. At boot an
/// address may come minutes later, with a switch or a DHCP server.
fn enable_freebind(fd: &OwnedFd, at: SocketAddr) {
    // A kernel that refuses says the same when the address is bound.
    let _ = match at {
        SocketAddr::V4(_) => set(fd, libc::IPPROTO_IP, libc::IP_FREEBIND, 1),
        SocketAddr::V6(_) => set(fd, libc::IPPROTO_IPV6, libc::IPV6_FREEBIND, 1),
    };
}

/// Makes the kernel probe a listener's connections even after their address has left this host, and even if the process hangs before
/// it accepts them. A client's answer then reaches the address's new holder, which resets the connection.
pub fn prepare_for_failover(listener: &impl AsRawFd) {
    let options = [
        // This also applies to a socket of IPv6.
        (libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, LISTENER_KEEPALIVE_S),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, LISTENER_KEEPALIVE_S),
        (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, LISTENER_KEEPALIVE_PROBES),
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
    ];

    // The first option is refused without CAP_NET_ADMIN, but such a process cannot hold an address that moves either.
    let _ = options.into_iter().try_for_each(|(level, option, value)| set(listener, level, option, value));
}

/// A listening socket and the address it got.
pub(crate) fn listen(at: SocketAddr) -> Result<(OwnedFd, SocketAddr), NetError> {
    let error = |errno| if errno == libc::EADDRINUSE { NetError::InUse } else { NetError::Os(errno) };
    let fd = stream(at).map_err(error)?;
    set(&fd, libc::SOL_SOCKET, libc::SO_REUSEADDR, 1).map_err(error)?;
    enable_freebind(&fd, at);
    // Accepted sockets inherit this. For their own `tune` it is too late, as they are connected.
    avoid_pacing(&fd);

    let addr = RawAddr::of(at);
    // SAFETY: the address is live and its length is its own.
    if unsafe { libc::bind(fd.as_raw_fd(), addr.as_ptr(), addr.len) } != 0 {
        return Err(error(last_errno()));
    }
    // SAFETY: plain system call on an owned descriptor.
    if unsafe { libc::listen(fd.as_raw_fd(), BACKLOG) } != 0 {
        return Err(error(last_errno()));
    }

    let bound = local_address(&fd).map_err(error)?;
    Ok((fd, bound))
}

/// The kind of a socket that was made elsewhere.
pub(crate) fn kind(fd: &OwnedFd) -> Result<SocketKind, Errno> {
    let protocol = i32::from_ne_bytes(get(fd, libc::SOL_SOCKET, libc::SO_PROTOCOL)?);
    Ok(if protocol == libc::IPPROTO_TCP { SocketKind::Tcp } else { SocketKind::Unix })
}

pub(crate) fn has_hung_up(fd: &OwnedFd) -> bool {
    let mut entry = libc::pollfd { fd: fd.as_raw_fd(), events: 0, revents: 0 };
    // SAFETY: one live entry, and no wait.
    let ready = unsafe { libc::poll(&mut entry, 1, 0) };
    ready > 0 && entry.revents & libc::POLLHUP != 0
}

/// The process that has connected to a unix socket; `None` for TCP, and for a process outside our PID namespace.
pub fn peer_process(socket: &impl AsRawFd) -> Option<u32> {
    // The first field of `ucred`.
    get(socket, libc::SOL_SOCKET, libc::SO_PEERCRED).ok().map(u32::from_ne_bytes).filter(|pid| *pid != 0)
}

/// The address of this end.
pub(crate) fn local_address(fd: &OwnedFd) -> Result<SocketAddr, Errno> {
    let mut bound = RawAddr::empty();
    // SAFETY: storage and length are valid to write to, and the length says how much room there is.
    let got =
        unsafe { libc::getsockname(fd.as_raw_fd(), (&raw mut bound.storage).cast(), &raw mut bound.len) };
    if got == 0 { Ok(bound.get()) } else { Err(last_errno()) }
}

/// A connection's socket, which others may ask about the connection while its core uses it.
pub(crate) struct SharedSocket(pub(crate) OwnedFd);

/// Shuts down one direction or both. Outstanding operations in those directions complete.
pub(crate) fn shutdown(fd: &OwnedFd, how: i32) {
    // SAFETY: plain system call on an owned descriptor. It fails when the peer is gone already: fine.
    unsafe { libc::shutdown(fd.as_raw_fd(), how) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::congestion::{has_congestion, set_congestion};
    use reactor::backend::LinkSocket;

    #[test]
    fn addresses_survive_the_kernel_form() {
        for text in ["127.0.0.1:80", "10.1.2.3:65535", "[::1]:1", "[fe80::1234]:4096"] {
            let addr: SocketAddr = text.parse().unwrap();
            assert_eq!(RawAddr::of(addr).get(), addr);
        }
    }

    /// A connection: the side that made it, and the one that accepted it.
    #[allow(clippy::disallowed_methods, reason = "the peer of an accepted socket, outside any loop")]
    fn connection() -> (std::net::TcpStream, OwnedFd) {
        let (listener, at) = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let there = std::net::TcpStream::connect(at).unwrap();
        // SAFETY: plain system call; the result is checked before it becomes an owned descriptor.
        let fd = unsafe { libc::accept(listener.as_raw_fd(), std::ptr::null_mut(), std::ptr::null_mut()) };
        assert!(fd >= 0);
        // SAFETY: `fd` is a fresh descriptor that nobody else owns.
        (there, unsafe { OwnedFd::from_raw_fd(fd) })
    }

    #[test]
    fn accepted_connections_never_had_bbr() {
        assert!(!has_congestion(&connection().1, b"bbr"));
    }

    #[test]
    fn any_other_congestion_control_is_left_alone() {
        let fd = stream("127.0.0.1:0".parse().unwrap()).unwrap();
        // The one that every kernel grants.
        assert!(set_congestion(&fd, b"reno"));
        tune(&fd).unwrap();
        assert!(has_congestion(&fd, b"reno"));
    }

    #[test]
    fn both_sides_know_the_round_trip_from_the_handshake_on() {
        let (there, here) = connection();
        let peer = there.local_addr().unwrap();
        let there = SharedSocket(there.into());
        let here = SharedSocket(here);
        assert!(there.round_trip_us().is_some() && here.round_trip_us().is_some());
        assert_eq!(there.local(), Some(peer));
        let (unconnected, at) = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let unconnected = SharedSocket(unconnected);
        assert_eq!((unconnected.round_trip_us(), unconnected.local()), (None, Some(at)));
    }

    #[test]
    fn an_address_that_the_host_does_not_have_yet_can_be_listened_on() {
        // Set aside for documentation: no host has them.
        for text in ["192.0.2.1:0", "[2001:db8::1]:0"] {
            let (_fd, at) = listen(text.parse().unwrap()).unwrap();
            assert_ne!(at.port(), 0);
        }
    }

    #[test]
    fn a_taken_address_is_told_apart() {
        let (_fd, at) = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_ne!(at.port(), 0);
        assert_eq!(listen(at).unwrap_err(), NetError::InUse);
    }
}
