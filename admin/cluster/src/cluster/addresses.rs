//! The list of nodes that `--cluster` takes: `HOST[:PORT][,…]`.

use crate::Error;
use drystone::{AddressError, NodeAddresses};
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

/// Resolves the list. A name that does not resolve is skipped with a warning, unless none resolves.
pub fn addresses(list: &str) -> Result<Vec<SocketAddr>, Error> {
    Ok(resolve(list)?.current())
}

/// Resolves the list as [`addresses`] does, and continues trying the skipped names in the background.
pub fn service_addresses(list: &str) -> Result<NodeAddresses, Error> {
    let addresses = resolve(list)?;
    addresses.retry_skipped().map_err(|error| Error::refused("start a thread", error.to_string()))?;
    Ok(addresses)
}

fn resolve(list: &str) -> Result<NodeAddresses, Error> {
    let addresses = NodeAddresses::resolve_with_default_port(list).map_err(|error| match error {
        AddressError::Malformed { item, why, .. } | AddressError::Unresolved { item, why, .. } => {
            Error::Address { text: item, why }
        }
        _ => Error::NoCluster,
    })?;
    warn_of_skipped(addresses.skipped());
    Ok(addresses)
}

/// A program resolves its list for each of its clients, so the last warning is not repeated.
fn warn_of_skipped(skipped: Vec<AddressError>) {
    static LAST_WARNED: Mutex<Vec<AddressError>> = Mutex::new(Vec::new());

    let mut last_warned = LAST_WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if skipped.is_empty() || skipped == *last_warned {
        return;
    }

    for error in &skipped {
        tracing::warn!("{error}; using the other addresses");
    }
    *last_warned = skipped;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_resolved_or_named_in_the_error() {
        let two = addresses("127.0.0.1:7700, localhost:7701").unwrap();
        assert!(two.contains(&"127.0.0.1:7700".parse().unwrap()) && two.len() >= 2);
        assert_eq!(
            addresses("10.0.0.1,fd00::1").unwrap(),
            addresses("10.0.0.1:7700,[fd00::1]:7700").unwrap()
        );
        assert!(matches!(addresses(""), Err(Error::NoCluster)));
        let error = addresses("127.0.0.1:7700,nonsense:x").unwrap_err();
        assert!(error.to_string().contains("nonsense"), "{error}");
    }
}
