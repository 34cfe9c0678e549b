//! The state that all parts share.

use super::feed::Feed;
use super::lease::Registrar;
use crate::config::{ControlConfig, ControlError, Phase};
use crate::decide::NodeFacts;
use crate::decide::floor::OlderNodes;
use crate::observe::mirror::Mirror;
use crate::observe::probes::Probes;
use crate::observe::slices::OwnSlices;
use crate::observe::stats::Stats;
use crate::server::Server;
use crate::view::View;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::{CoreId, PgId};

/// How far a stop is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StopStage {
    /// No stop has been requested.
    Running,
    /// Others are taking over the node's PGs.
    HandingOver {
        /// The deadline.
        until: Mono,
    },
    /// Data cores are finishing.
    Cores {
        /// The cores that have not finished.
        left: BTreeSet<CoreId>,
        /// The deadline.
        until: Mono,
    },
    /// The lease is being revoked.
    Revoking {
        /// The deadline.
        until: Mono,
    },
    /// A leader sees to it that the others take over, and passes leadership on.
    Leaving {
        /// The deadline.
        until: Mono,
        /// Leadership was offered to another voter.
        resigned: bool,
    },
    /// The core may end.
    Done,
}

/// Where others reach this node, as far as it listens yet.
#[derive(Default)]
pub(crate) struct Addresses {
    pub control: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    pub cores: BTreeMap<CoreId, SocketAddr>,
    /// Those of the data cores in the cluster network.
    pub cluster_cores: BTreeMap<CoreId, SocketAddr>,
}

/// What the node knows, and its ways to the data cores and to its peers.
pub(crate) struct NodeState {
    pub config: ControlConfig,
    pub addresses: Addresses,
    pub stop: StopStage,
    /// Its voter leads, and the mirror is ready.
    pub is_leading: bool,
    /// It registers whether or not all its disks are open (`opening`).
    pub defers_slow_disks: bool,
    pub registrar: Registrar,
    /// Until when the data cores may serve.
    pub authority_until: Mono,

    pub mirror: Mirror,
    pub view: View,
    pub slices: OwnSlices,
    pub stats: Stats,
    pub probes: Probes,
    pub older_nodes: OlderNodes,

    pub feed: Feed,
    pub server: Server,
}

impl NodeState {
    pub(crate) fn new(config: ControlConfig) -> Self {
        Self {
            addresses: Addresses::default(),
            stop: StopStage::Running,
            is_leading: false,
            defers_slow_disks: false,
            registrar: Registrar::new(&config, config.session.unwrap_or_default()),
            authority_until: Mono(0),
            mirror: Mirror::default(),
            view: View::default(),
            slices: OwnSlices::default(),
            stats: Stats::new(config.thresholds, config.lacks_io_uring),
            probes: Probes::default(),
            older_nodes: OlderNodes::default(),
            feed: Feed::new(config.node, config.data_cores),
            server: Server::default(),
            config,
        }
    }

    pub(crate) fn facts(&self) -> NodeFacts<'_> {
        NodeFacts {
            config: &self.config,
            mirror: &self.mirror,
            view: &self.view,
            slices: &self.slices,
            session: self.registrar.session(),
            process: self.registrar.process(),
        }
    }

    pub(crate) fn has_lease(&self, now: Mono) -> bool {
        now < self.authority_until
    }

    /// Whether the node is registered, and not stopping.
    pub(crate) fn is_in_service(&self) -> bool {
        self.registrar.is_registered() && self.stop == StopStage::Running
    }

    pub(crate) fn hosts_primary_of(&self, pg: PgId) -> bool {
        let primary = self.view.pgs().get(&pg).and_then(|entry| entry.record.primary);
        let home = primary.and_then(|slice| self.view.home(slice));
        home.is_some_and(|home| home.node == self.config.node)
    }

    /// An address as others reach it.
    pub(crate) fn reachable(&self, bound: SocketAddr) -> SocketAddr {
        if bound.ip().is_unspecified() { SocketAddr::new(self.config.advertise, bound.port()) } else { bound }
    }

    pub(crate) fn fail(&mut self, error: ControlError) {
        tracing::error!(node = %self.config.node, %error, "the node cannot continue");
        self.config.status.set(|status| status.phase = Phase::Failed(error));
        self.feed.stop();
        self.stop = StopStage::Done;
    }
}
