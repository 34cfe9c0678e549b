//! The control addresses that a client tries in turn: first those that it was given, then those of the live nodes in its map.

use std::collections::BTreeSet;
use std::net::SocketAddr;

/// See `ClientCore::set_address_source`.
pub(crate) type AddressSource = Box<dyn Fn() -> Vec<SocketAddr>>;

pub(super) struct AddressRing {
    given: Vec<SocketAddr>,
    source: Option<AddressSource>,
    learned: Vec<SocketAddr>,
    cursor: usize,
}

impl AddressRing {
    pub(super) fn new(given: Vec<SocketAddr>) -> Self {
        Self { given, source: None, learned: Vec::new(), cursor: 0 }
    }

    pub(super) fn set_source(&mut self, source: AddressSource) {
        self.source = Some(source);
    }

    pub(super) fn set_learned(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.learned.clear();
        self.learned.extend(addrs);
    }

    /// Replaces the given addresses by what their source has now.
    pub(super) fn reload(&mut self) {
        if let Some(source) = &self.source {
            self.given = source();
        }
    }

    pub(super) fn given(&self) -> &[SocketAddr] {
        &self.given
    }

    pub(super) fn distinct(&self) -> BTreeSet<SocketAddr> {
        self.given.iter().chain(&self.learned).copied().collect()
    }

    /// How many tries make one round; at least one.
    pub(super) fn round_len(&self) -> u32 {
        (self.given.len() + self.learned.len()).max(1) as u32
    }

    /// Begins anywhere, so that clients of one configuration spread over the nodes.
    pub(super) fn start_at(&mut self, random: u64) {
        self.cursor = random as usize % self.given.len().max(1);
    }

    pub(super) fn current(&self) -> Option<SocketAddr> {
        self.given.iter().chain(&self.learned).nth(self.cursor % self.round_len() as usize).copied()
    }

    pub(super) fn advance(&mut self) {
        self.cursor = self.cursor.wrapping_add(1);
    }
}
