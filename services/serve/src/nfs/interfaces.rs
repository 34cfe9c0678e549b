//! This host's own addresses, by which exports know its mounts while it holds the service address.

use placement::files::Network;
use std::cmp::Reverse;
use std::io;
use std::net::IpAddr;
use support_os::addresses::{self, host_bits};

/// Lists the host's primary addresses, each with the length of its prefix, in the kernel's order.
pub(super) fn addresses() -> io::Result<Vec<Network>> {
    let primary = addresses::list()?.into_iter().filter(|own| !own.is_secondary());
    Ok(primary.map(|own| Network { address: own.ip, bits: own.bits }).collect())
}

/// The address from which this host would reach the service address if another host held it. Returns `None` unless this host has
/// `service` with a prefix of full length, which is how the service address is held.
pub(super) fn source_address_for(addresses: &[Network], service: IpAddr) -> Option<IpAddr> {
    let is_held = addresses.iter().any(|own| own.address == service && own.bits == host_bits(service));
    if !is_held {
        return None;
    }

    // The longest prefix wins, and among equals the first.
    let same_network = addresses.iter().filter(|own| own.address != service && own.contains(service));
    let best = same_network.min_by_key(|own| Reverse(own.bits))?;
    Some(best.address)
}
