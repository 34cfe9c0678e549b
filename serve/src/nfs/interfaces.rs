//! This host's own addresses, by which exports know its mounts while it holds the service address.

use placement::files::Network;
use std::io;
use std::net::IpAddr;
use support_os::netlink::{Reader, Socket};

/// The length of the kernel's `ifaddrmsg`. Filled with zeroes, it asks for the addresses of all families.
const HEADER_BYTES: usize = 8;

/// Each with the length of its prefix, in the kernel's order.
pub(super) fn addresses() -> io::Result<Vec<Network>> {
    let messages =
        Socket::routing()?.exchange(libc::RTM_GETADDR, libc::NLM_F_DUMP as u16, &[0; HEADER_BYTES])?;
    Ok(messages.iter().filter_map(|message| parse(message)).collect())
}

/// Leaves out secondary addresses, and the temporary ones of IPv6, which have the same flag.
fn parse(message: &[u8]) -> Option<Network> {
    let (&[family, bits, flags, ..], attributes) = message.split_first_chunk::<HEADER_BYTES>()?;
    let bytes = Reader(attributes).get(libc::IFA_LOCAL).or(Reader(attributes).get(libc::IFA_ADDRESS))?;
    let address = match family.into() {
        libc::AF_INET => IpAddr::from(*bytes.first_chunk::<4>()?),
        libc::AF_INET6 => IpAddr::from(*bytes.first_chunk::<16>()?),
        _ => return None,
    };
    if u32::from(flags) & libc::IFA_F_SECONDARY != 0 {
        return None;
    }
    format!("{address}/{bits}").parse().ok()
}

/// The address from which this host would reach the service address at another host. That one is held with a prefix of full length.
pub(super) fn beside(all: &[Network], service: IpAddr) -> Option<IpAddr> {
    let bits = if service.is_ipv4() { u32::BITS } else { u128::BITS };
    if !all.iter().any(|own| own.address == service && u32::from(own.bits) == bits) {
        return None;
    }
    let around = all.iter().filter(|own| own.address != service && own.contains(service));
    around.rev().max_by_key(|own| own.bits).map(|own| own.address)
}
