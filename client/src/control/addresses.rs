//! The control addresses among which a client chooses: first those that it was given, then those of the live nodes in its map.

use reactor::session::{Rank, VoterChooser};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

/// See `ClientCore::set_address_source`.
pub(crate) type AddressSource = Box<dyn Fn() -> Vec<SocketAddr>>;

#[derive(Default)]
pub(super) struct ControlAddresses {
    /// Its candidates follow from the lists below.
    pub chooser: VoterChooser<SocketAddr>,
    given: Vec<SocketAddr>,
    source: Option<AddressSource>,
    learned: Vec<SocketAddr>,
    avoided: BTreeSet<SocketAddr>,
    /// Decides the order of the learned addresses.
    seed: u64,
}

impl ControlAddresses {
    pub(super) fn new(given: Vec<SocketAddr>) -> Self {
        let mut addrs = Self { given, ..Self::default() };
        addrs.update_candidates();
        addrs
    }

    fn update_candidates(&mut self) {
        let rank = |addr| if self.avoided.contains(addr) { Rank::Avoided } else { Rank::Usual };
        self.chooser.set_candidates(self.given.iter().chain(&self.learned).map(|addr| (*addr, rank(addr))));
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
        self.update_candidates();
    }

    pub(super) fn set_avoided(&mut self, addrs: impl Iterator<Item = SocketAddr>) {
        let avoided = addrs.collect();
        if avoided != self.avoided {
            self.avoided = avoided;
            self.update_candidates();
        }
    }

    /// Replaces the given addresses by what their source has now.
    pub(super) fn reload(&mut self) {
        let Some(source) = &self.source else { return };
        self.given = source();
        self.update_candidates();

        let current = self.chooser.current().filter(|addr| self.chooser.rank(*addr).is_some());
        self.chooser.set_current(current);
    }

    pub(super) fn given(&self) -> &[SocketAddr] {
        &self.given
    }

    pub(super) fn distinct(&self) -> BTreeSet<SocketAddr> {
        self.chooser.candidates().iter().map(|(addr, _)| *addr).collect()
    }

    /// How many tries make one round; at least one.
    pub(super) fn round_len(&self) -> u32 {
        self.chooser.candidates().len().max(1) as u32
    }

    /// Begins anywhere, so that clients of one configuration spread over the nodes.
    pub(super) fn start_at(&mut self, random: u64) {
        self.seed = random;
        self.chooser.set_current(self.given.get(random as usize % self.given.len().max(1)).copied());
    }

    pub(super) fn is_avoided(&self, addr: SocketAddr) -> bool {
        self.avoided.contains(&addr)
    }
}
