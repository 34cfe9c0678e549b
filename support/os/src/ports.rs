//! Free ports on the loopback address, for child processes.

use crate::Error;
use crate::error::doing;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixDatagram;
use std::sync::{Mutex, PoisonError};

/// Where ports for nodes are looked for: below those that the kernel gives to outgoing connections (32768 and up by
/// default), so that none of these takes a port between its choice and the node's start, or while a node is down.
const NODE_PORTS: std::ops::Range<u16> = 16_000..32_000;

/// Ports that a process keeps others from choosing: the last ones that it has chosen.
const CLAIMS_MAX: usize = 128;

/// Keeps other processes from choosing a port while its node does not listen. The claim is a name that ends with this process.
fn claim(port: u16) -> bool {
    static CLAIMS: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());
    let name = std::os::unix::net::SocketAddr::from_abstract_name(format!("drystone-port-{port}"));
    let Ok(socket) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else { return false };
    let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    claims.truncate(CLAIMS_MAX - 1);
    claims.push_front(socket);
    true
}

/// Ports that nothing uses now, and that no process beside this one has chosen. None is given twice.
#[allow(clippy::disallowed_methods, reason = "reserves ports for child processes, outside the seam")]
pub fn free_ports(count: usize) -> Result<Vec<SocketAddr>, Error> {
    static NEXT: Mutex<Option<u16>> = Mutex::new(None);
    let mut next = NEXT.lock().unwrap_or_else(PoisonError::into_inner);
    let width = NODE_PORTS.end - NODE_PORTS.start;
    let mut at = match *next {
        Some(at) => at,
        None => (crate::random_u128()? % u128::from(width)) as u16,
    };
    let mut free = Vec::new();
    for _ in 0..width {
        if free.len() == count {
            break;
        }
        let addr = SocketAddr::from(([127, 0, 0, 1], NODE_PORTS.start + at));
        at = (at + 1) % width;
        if claim(addr.port()) && std::net::TcpListener::bind(addr).is_ok() {
            free.push(addr);
        }
    }
    *next = Some(at);
    if free.len() < count {
        return Err(doing("reserve a port")(std::io::ErrorKind::AddrInUse.into()));
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_port_that_was_chosen_cannot_be_claimed_again_before_its_node_listens() {
        let chosen = super::free_ports(3).unwrap_or_default();
        assert_eq!(chosen.len(), 3);
        assert!(chosen.iter().all(|addr| !super::claim(addr.port())));
    }
}
