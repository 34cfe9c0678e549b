//! The addresses of a cluster's nodes as people give them: a list in which some names may not resolve.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

/// The port of a node's control core, unless its configuration names another.
pub const DEFAULT_CONTROL_PORT: u16 = 7700;
/// The pause before a service looks its missing names up again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why a list of nodes, or one of its items, gives no address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The list has no items.
    #[error("no address given")]
    Empty,
    /// An item is not `HOST:PORT`.
    #[error("address {item}: {why} (want HOST:PORT)")]
    #[non_exhaustive]
    Malformed {
        /// The item.
        item: String,
        /// What is wrong with it.
        why: String,
    },
    /// A name does not resolve.
    #[error("cannot resolve {item}: {why}")]
    #[non_exhaustive]
    Unresolved {
        /// The item with that name.
        item: String,
        /// The resolver's message.
        why: String,
    },
}

/// The control addresses of some of a cluster's nodes. Clones share them.
#[derive(Clone, Debug)]
pub struct NodeAddresses(Arc<Mutex<Lookups>>);

#[derive(Debug, Default)]
struct Lookups {
    found: Vec<SocketAddr>,
    /// Each is `AddressError::Unresolved`.
    skipped: Vec<AddressError>,
}

impl NodeAddresses {
    /// Resolves `HOST:PORT[,HOST:PORT…]`. Several nodes are given so that some may be gone, so a name that does not resolve is
    /// [skipped](Self::skipped), unless none resolves. A malformed item is always an error.
    pub fn resolve(list: &str) -> Result<Self, AddressError> {
        let mut lookups = Lookups::default();
        for item in items(list) {
            match look_up(item) {
                Ok(addresses) => lookups.found.extend(addresses),
                Err(error @ AddressError::Unresolved { .. }) => lookups.skipped.push(error),
                Err(error) => return Err(error),
            }
        }

        if lookups.found.is_empty() {
            return Err(lookups.skipped.into_iter().next().unwrap_or(AddressError::Empty));
        }
        Ok(Self(Arc::new(Mutex::new(lookups))))
    }

    /// Resolves `HOST[:PORT][,…]` as the command's `--cluster` does: an item without a port has [`DEFAULT_CONTROL_PORT`].
    pub fn resolve_with_default_port(list: &str) -> Result<Self, AddressError> {
        Self::resolve(&Vec::from_iter(items(list).map(with_port)).join(","))
    }

    /// The addresses that are known now. It never waits for the resolver.
    pub fn current(&self) -> Vec<SocketAddr> {
        self.lookups().found.clone()
    }

    /// The names that have not resolved, for a warning.
    pub fn skipped(&self) -> Vec<AddressError> {
        self.lookups().skipped.clone()
    }

    /// Starts a thread that looks the skipped names up every five seconds, until all have resolved or the last clone is dropped.
    /// See [`Client::follow`](crate::Client::follow).
    #[allow(
        clippy::disallowed_methods,
        reason = "the resolver blocks, so it cannot run on a client's thread"
    )]
    pub fn retry_skipped(&self) -> io::Result<()> {
        if self.lookups().skipped.is_empty() {
            return Ok(());
        }

        let shared = Arc::downgrade(&self.0);
        let retry = move || {
            loop {
                thread::sleep(RETRY_INTERVAL);
                let Some(addresses) = Weak::upgrade(&shared).map(Self) else { return };

                addresses.look_up_skipped();
                if addresses.lookups().skipped.is_empty() {
                    return;
                }
            }
        };
        thread::Builder::new().name("resolver".to_owned()).spawn(retry).map(drop)
    }

    fn look_up_skipped(&self) {
        for error in self.skipped() {
            // The lock is not held during the lookup, since clients take it between their operations.
            if let AddressError::Unresolved { item, .. } = &error
                && let Ok(addresses) = look_up(item)
            {
                let mut lookups = self.lookups();
                lookups.found.extend(addresses);
                lookups.skipped.retain(|other| *other != error);
            }
        }
    }

    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Vec<SocketAddr>> for NodeAddresses {
    fn from(found: Vec<SocketAddr>) -> Self {
        Self(Arc::new(Mutex::new(Lookups { found, skipped: Vec::new() })))
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn with_port(item: &str) -> String {
    match item.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_CONTROL_PORT).to_string(),
        Err(_) if item.contains(':') => item.to_owned(),
        Err(_) => format!("{item}:{DEFAULT_CONTROL_PORT}"),
    }
}

fn look_up(item: &str) -> Result<impl Iterator<Item = SocketAddr>, AddressError> {
    item.to_socket_addrs().map_err(|error| {
        let item = item.to_owned();
        let why = error.to_string();
        match error.kind() {
            ErrorKind::InvalidInput => AddressError::Malformed { item, why },
            _ => AddressError::Unresolved { item, why },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_does_not_resolve_is_skipped() {
        let addresses = NodeAddresses::resolve("gone.invalid:7700, 127.0.0.1:7701,").unwrap();

        assert_eq!(addresses.current(), [SocketAddr::from(([127, 0, 0, 1], 7701))]);
        let skipped = addresses.skipped();
        assert!(
            matches!(&skipped[..], [AddressError::Unresolved { item, .. }] if item == "gone.invalid:7700")
        );
    }

    #[test]
    fn a_list_without_an_address_or_with_a_malformed_item_is_refused() {
        let error = |list| NodeAddresses::resolve(list).unwrap_err();

        assert_eq!(error(" , "), AddressError::Empty);
        assert!(matches!(error("gone.invalid:7700"), AddressError::Unresolved { .. }));
        assert!(matches!(error("127.0.0.1:7700,127.0.0.2"), AddressError::Malformed { .. }));
        assert!(matches!(error("127.0.0.1:7700,127.0.0.2:x"), AddressError::Malformed { .. }));
    }
}
