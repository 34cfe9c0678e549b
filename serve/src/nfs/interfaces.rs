//! This host's own addresses, by which exports know its mounts while it holds the service address.

use placement::files::Network;
use std::cmp::Reverse;
use std::io;
use std::net::IpAddr;
use support_os::netlink::{AttributeReader, Socket};

/// The length of the kernel's `ifaddrmsg`. Filled with zeroes, it asks for the addresses of all families.
const IFADDRMSG_BYTES: usize = 8;

/// Lists the host's addresses, each with the length of its prefix, in the kernel's order.
pub(super) fn addresses() -> io::Result<Vec<Network>> {
    let messages =
        Socket::routing()?.exchange(libc::RTM_GETADDR, libc::NLM_F_DUMP as u16, &[0; IFADDRMSG_BYTES])?;
    Ok(messages.iter().filter_map(|message| parse(message)).collect())
}

/// Leaves out secondary addresses, and the temporary ones of IPv6, which have the same flag.
fn parse(message: &[u8]) -> Option<Network> {
    let (&[family, bits, flags, ..], attributes) = message.split_first_chunk::<IFADDRMSG_BYTES>()?;

    let bytes = AttributeReader(attributes)
        .get(libc::IFA_LOCAL)
        .or(AttributeReader(attributes).get(libc::IFA_ADDRESS))?;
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

/// The address from which this host would reach the service address if another host held it. Returns `None` unless this host has
/// `service` with a prefix of full length, which is how the service address is held.
pub(super) fn source_address_for(addresses: &[Network], service: IpAddr) -> Option<IpAddr> {
    let full_length = if service.is_ipv4() { u32::BITS } else { u128::BITS };
    let is_held = addresses.iter().any(|own| own.address == service && u32::from(own.bits) == full_length);
    if !is_held {
        return None;
    }

    // The longest prefix wins, and among equals the first.
    let same_network = addresses.iter().filter(|own| own.address != service && own.contains(service));
    let best = same_network.min_by_key(|own| Reverse(own.bits))?;
    Some(best.address)
}
