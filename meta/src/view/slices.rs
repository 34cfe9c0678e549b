//! What follows from the `View` for slices and nodes: which serve, and which may take copies.

use super::{Drawback, View};
use placement::layout::Weight;
use placement::{DiskFailure, DrainScope, FailureDomain, Pool, Topology};
use std::collections::BTreeSet;
use wire::{NodeId, SessionId, SliceId};

impl View {
    /// The process that serves a slice now: its node is up and stays, has opened the slice, and has not given it up.
    /// After a restore, see also `Holdings::holds_back`.
    pub fn up(&self, slice: SliceId) -> Option<SessionId> {
        let node = self.home(slice)?.node;
        if self.holdings.holds_back(slice) {
            return None;
        }

        let live = self.live.get(&node)?;
        if live.leaving || live.failed.contains(&slice) || live.opening.contains(&slice) {
            return None;
        }
        Some(live.session)
    }

    /// Whether a node is up, and not excluded for its network.
    pub fn takes_part(&self, node: NodeId) -> bool {
        self.live.contains_key(&node) && !self.connectivity.is_excluded(node)
    }

    /// Whether a slice's node is up, and is still opening its disk.
    pub fn is_opening(&self, slice: SliceId) -> bool {
        let live = self.home(slice).and_then(|home| self.live.get(&home.node));
        live.is_some_and(|live| live.opening.contains(&slice))
    }

    /// The slices on which clients are to put nothing more.
    pub fn full(&self) -> BTreeSet<SliceId> {
        self.live.values().flat_map(|live| &live.full).copied().collect()
    }

    /// The slices that have failed or are retired, and those of nodes that are out.
    pub fn written_off(&self) -> BTreeSet<SliceId> {
        let failed = self.live.values().flat_map(|live| &live.failed).copied();
        let out = self.out.iter().filter_map(|node| self.nodes.get(node)).flat_map(|node| node.slices());
        failed.chain(out).chain(self.gone.iter()).collect()
    }

    /// Whether some node is out, or some slice has failed or is failing.
    pub fn lacks_hardware(&self) -> bool {
        !self.out.is_empty()
            || self.live.values().any(|live| !live.failed.is_empty() || !live.failing.is_empty())
    }

    /// Whether copies are to leave a slice before it fails.
    pub fn is_failing(&self, slice: SliceId) -> bool {
        let live = self.home(slice).and_then(|home| self.live.get(&home.node));
        live.is_some_and(|live| live.failing.contains(&slice))
    }

    /// Why a slice is failing, if that is because its disk is suspect.
    pub fn suspicion(&self, slice: SliceId) -> Option<DiskFailure> {
        let live = self.live.get(&self.home(slice)?.node)?;
        if live.slow.contains(&slice) {
            return Some(DiskFailure::Slow);
        }
        live.worn.contains(&slice).then_some(DiskFailure::Worn)
    }

    /// The most members of a PG that one host has. A pool that promises nothing for hosts counts disks, and so has one.
    pub fn members_per_host(&self, pool: &Pool) -> u8 {
        let spread = self.layout.pools.get(&pool.id).filter(|_| pool.failure_domain == FailureDomain::Disk);
        spread.and_then(|spread| spread.most(pool.failure_domain)).unwrap_or(1)
    }

    /// What speaks against a slice as a primary.
    pub fn drawback(&self, slice: SliceId) -> Drawback {
        if self.is_failing(slice) {
            Drawback::Failing
        } else if self.home(slice).is_some_and(|home| self.drains.contains_key(&home.node)) {
            Drawback::Drained
        } else {
            Drawback::None
        }
    }

    /// What placement places on: all registered nodes, drained ones leading nothing.
    pub fn topology(&self) -> Topology {
        Topology::new(self.nodes.values()).following(&self.drained()).with(&self.layout)
    }

    /// Whether a slice is to keep no copies: its node is emptied, or its disk has no weight. It may be taken away at any time.
    pub fn is_emptied(&self, slice: SliceId) -> bool {
        let Some(node) = self.home(slice).and_then(|home| self.nodes.get(&home.node)) else { return false };
        if self.drains.get(&node.id).is_some_and(|drain| drain.scope == DrainScope::Everything) {
            return true;
        }

        let has_no_weight = |disk: &&placement::Disk| {
            self.layout.disks.get(&disk.uuid).is_some_and(|traits| traits.weight == Weight::NONE)
        };
        let mut drained_slices = node.disks.iter().filter(has_no_weight).flat_map(|disk| &disk.slices);
        drained_slices.any(|drained| drained.id == slice)
    }

    /// Where new copies can go: not to nodes that are emptied or out, nor to slices that fail, are retired or have no weight.
    pub fn room(&self) -> Topology {
        let has_failed = |node, slice| {
            self.live
                .get(&node)
                .is_some_and(|live| live.failed.contains(&slice) || live.failing.contains(&slice))
        };

        let nodes = self.topology().without(&self.emptied()).without(&self.out);
        nodes.only(|spot| {
            spot.weight > Weight::NONE && !has_failed(spot.node, spot.slice) && !self.gone.has(spot.slice)
        })
    }

    /// Whether a slice is up and not retired.
    pub fn serves(&self, slice: SliceId) -> bool {
        self.up(slice).is_some() && !self.gone.has(slice)
    }

    /// Seconds for which a node may be down before others take its copies and its vote; `None` under `noout`.
    pub fn grace_s(&self, node: NodeId) -> Option<u64> {
        if self.settings.noout {
            return None;
        }

        let planned_s = self.drains.get(&node).and_then(|drain| drain.downtime_s);
        Some(self.settings.out_after_s.max(planned_s.unwrap_or(0)))
    }

    /// The nodes that are to lead nothing.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        self.drains.keys().copied().collect()
    }

    /// The nodes that are to keep no copies.
    pub fn emptied(&self) -> BTreeSet<NodeId> {
        let emptied = self.drains.iter().filter(|(_, drain)| drain.scope == DrainScope::Everything);
        emptied.map(|(node, _)| *node).collect()
    }

    /// The node whose running process this is.
    pub fn node_of_session(&self, session: SessionId) -> Option<NodeId> {
        self.live.iter().find(|(_, live)| live.session == session).map(|(node, _)| *node)
    }
}
