//! Whether a node that exists may get other addresses.

use super::refused;
use crate::config::NodeConfig;
use crate::{Error, check};
use std::net::SocketAddr;

/// The node's own data cores may hold this many ports, so those cannot be tried while it runs.
const OWN_DATA_PORTS_MAX: usize = 256;

/// Refuses addresses at which the node could not listen, or at which the others would not find it. Returns a warning.
pub(super) fn check_change(old: &NodeConfig, new: &NodeConfig) -> Result<Option<String>, Error> {
    let own_data = old.data_addresses(old.data.port()).take(OWN_DATA_PORTS_MAX);
    let own: Vec<SocketAddr> = own_data.chain([old.control, old.data, old.http]).collect();
    for address in [new.control, new.data, new.http].into_iter().filter(|address| !own.contains(address)) {
        check::port(address).map_err(|source| Error::io(format!("listen on {address}"), source))?;
    }

    if new.control == old.control || old.voters.iter().all(|voter| voter.node != old.id) {
        return Ok(None);
    }

    // A host that has lost its former address is out of the others' reach already, and a refusal would only keep it from starting.
    if check::lacking_address(old).is_some() {
        return Ok(Some(
            "a voter's address changes: correct cluster.voters on every other host, and restart them".into(),
        ));
    }
    Err(refused(format!(
        "it is a voter, which the other nodes and all clients look for at {}. To move it to {}, stop every node, replace that address \
         in node.toml on each host, and start them: see docs/operate/move.md",
        old.control, new.control
    )))
}
