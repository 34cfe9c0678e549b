//! The control addresses that a client tries in turn: first those that it was given, then those of the live nodes in its map.
//! Avoided ones come last.

use collections::SortedSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

/// See `ClientCore::set_address_source`.
pub(crate) type AddressSource = Box<dyn Fn() -> Vec<SocketAddr>>;

#[derive(Default)]
pub(super) struct AddressRing {
    given: Vec<SocketAddr>,
    source: Option<AddressSource>,
    learned: Vec<SocketAddr>,
    avoided: SortedSet<SocketAddr>,
    /// The addresses that were left in this round. Each of the others gets its turn before them.
    tried: SortedSet<SocketAddr>,
    current: Option<SocketAddr>,
    preferred: Option<SocketAddr>,
    /// Decides the order of the learned addresses.
    seed: u64,
}

impl AddressRing {
    pub(super) fn new(given: Vec<SocketAddr>) -> Self {
        Self { given, ..Self::default() }
    }

    pub(super) fn set_source(&mut self, source: AddressSource) {
        self.source = Some(source);
    }

    pub(super) fn set_learned(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.learned.clear();
        self.learned.extend(addrs);

        // Neighbours in the map often share a room, and are out of reach together.
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        self.learned.sort_by_cached_key(|addr| hasher.hash_one((self.seed, addr)));
    }

    /// Replaces the given addresses by what their source has now.
    pub(super) fn reload(&mut self) {
        if let Some(source) = &self.source {
            self.given = source();
            self.current = self.current.filter(|addr| self.distinct().contains(addr));
        }
    }

    pub(super) fn given(&self) -> &[SocketAddr] {
        &self.given
    }

    pub(super) fn distinct(&self) -> SortedSet<SocketAddr> {
        self.given.iter().chain(&self.learned).copied().collect()
    }

    /// How many tries make one round; at least one.
    pub(super) fn round_len(&self) -> u32 {
        self.distinct().len().max(1) as u32
    }

    /// Begins anywhere, so that clients of one configuration spread over the nodes.
    pub(super) fn start_at(&mut self, random: u64) {
        self.seed = random;
        self.current = self.given.get(random as usize % self.given.len().max(1)).copied();
    }

    pub(super) fn current(&self) -> Option<SocketAddr> {
        self.current.or(self.given.first().copied())
    }

    pub(super) fn set_avoided(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        self.avoided = addrs.collect();
    }

    pub(super) fn is_avoided(&self, addr: SocketAddr) -> bool {
        self.avoided.contains(&addr)
    }

    /// All addresses but the current one, in the order in which they are tried.
    pub(super) fn others(&self) -> Vec<SocketAddr> {
        let mut seen = SortedSet::new();
        let mut all =
            Vec::from_iter(self.given.iter().chain(&self.learned).copied().filter(|addr| seen.insert(*addr)));
        if let Some(position) = all.iter().position(|addr| Some(*addr) == self.current()) {
            all.rotate_left(position);
            all.remove(0);
        }

        all.sort_by_key(|addr| (self.tried.contains(addr), self.is_avoided(*addr)));
        all
    }

    /// Makes this address the next.
    pub(super) fn prefer(&mut self, addr: SocketAddr) {
        self.preferred = Some(addr);
    }

    /// The store has answered, so the next search begins afresh.
    pub(super) fn on_answer(&mut self) {
        self.tried.clear();
    }

    pub(super) fn advance(&mut self) {
        let known = self.distinct();
        self.tried.extend(self.current());
        self.tried.retain(|addr| known.contains(addr));
        if self.tried == known {
            self.tried.clear();
        }

        self.current = self.preferred.take().or(self.others().first().copied()).or(self.current);
    }
}
