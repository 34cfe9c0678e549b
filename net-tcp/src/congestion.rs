//! The choice of a congestion control. BBR paces every burst by a timer, which on a short path costs more than the burst.

use crate::info::TcpInfo;
use crate::socket;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

/// What replaces BBR: the first that the kernel grants.
const UNPACED: [&[u8]; 2] = [b"cubic", b"reno"];
/// Longest name of a congestion control.
const NAME_BYTES: usize = 16;
/// A peer whose round trip takes this long is outside of the data centre.
const DISTANT_ROUND_TRIP_US: u64 = 2_000;

fn congestion_of(fd: &impl AsRawFd) -> Option<[u8; NAME_BYTES]> {
    socket::get(fd, libc::IPPROTO_TCP, libc::TCP_CONGESTION).ok()
}

pub(crate) fn has_congestion(fd: &impl AsRawFd, name: &[u8]) -> bool {
    congestion_of(fd).is_some_and(|has| has.starts_with(name))
}

pub(crate) fn set_congestion(fd: &impl AsRawFd, name: &[u8]) -> bool {
    socket::set_bytes(fd, libc::IPPROTO_TCP, libc::TCP_CONGESTION, name).is_ok()
}

/// Replaces BBR and leaves any other default, such as DCTCP, which all flows of a network have to share. To be called
/// before there is a connection: a socket that has begun with pacing continues with it whatever is chosen later.
pub fn avoid_pacing(socket: &impl AsRawFd) {
    if has_congestion(socket, b"bbr") {
        // A kernel that grants none of ours keeps its own.
        for name in UNPACED {
            if set_congestion(socket, name) {
                break;
            }
        }
    }
}

/// Undoes the listener's `avoid_pacing` for an accepted connection whose peer is far away, since BBR is made for such paths.
pub fn pace_if_distant(connection: &impl AsRawFd) {
    if let Some(round_trip_us) = TcpInfo::of(connection).and_then(|info| info.round_trip_us()) {
        choose_by_round_trip(connection, round_trip_us);
    }
}

fn choose_by_round_trip(connection: &impl AsRawFd, round_trip_us: u64) {
    // A new socket has the host's default. If there is none to be had, the connection works as it is.
    if round_trip_us >= DISTANT_ROUND_TRIP_US
        && let Ok(fresh) = socket::stream((Ipv4Addr::UNSPECIFIED, 0).into())
        && let Some(default) = congestion_of(&fresh)
    {
        set_congestion(connection, &default);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_peer_gets_the_default_of_the_host_back() {
        let fd = socket::stream((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let default = congestion_of(&fd);
        let other = UNPACED.into_iter().find(|name| !has_congestion(&fd, name) && set_congestion(&fd, name));
        let other = other.expect("the kernel grants a second congestion control");

        choose_by_round_trip(&fd, DISTANT_ROUND_TRIP_US - 1);
        assert!(has_congestion(&fd, other));
        choose_by_round_trip(&fd, DISTANT_ROUND_TRIP_US);
        assert_eq!(congestion_of(&fd), default);
    }
}
