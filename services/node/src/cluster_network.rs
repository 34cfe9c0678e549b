//! Finds this host's address in the network that `node.cluster_network` names.

use crate::config::{ConfigError, NodeConfig, bad};
use placement::files::Network;
use support_os::addresses;

const KEY: &str = "node.cluster_network";

/// The configured network with this host's own address in it, or `None` if none is configured.
pub(crate) fn find(config: &NodeConfig) -> Result<Option<Network>, ConfigError> {
    let Some(network) = config.cluster_network else { return Ok(None) };
    let own = addresses::list().map_err(|error| {
        bad(KEY, format!("is {network}, and this host's addresses cannot be listed: {error}"))
    })?;

    // The service address moves to another host at any time.
    let candidates = own.iter().filter(|own| network.contains(own.ip) && !own.is_from_a_service());

    // A network that is written with one of the host's addresses names that one.
    let best = candidates.min_by_key(|own| (own.ip != network.address, own.is_secondary()));
    match best {
        Some(own) => Ok(Some(Network { address: own.ip, bits: network.bits })),
        None => Err(bad(KEY, format!("is {network}, in which this host has no address (see `ip address`)"))),
    }
}
