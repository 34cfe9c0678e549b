//! Keeps this build and running nodes below `Release::FLOOR` apart.
//!
//! Hellos refuse nodes before 0.12.0. Those of 0.12.0 and 0.13.0 greet as 0.14.0 does, and only their key in `/live` gives them away.
//! Whoever has registered first stays:
//!
//! - A new process does not register beside such a key, and fails if the key outlasts its lease (`FloorCheck`). The keys that a
//!   stopped cluster has left behind expire before that.
//! - Once any node has registered with a release above the floor, the older node is the latecomer, and keeps nobody out. Otherwise a
//!   forgotten node would register through each voter that restarts, and make it fail.
//! - A registered node cuts the older one off, so that its lease runs out (`OlderNodes`). Meanwhile the leader gives it no PG.
//!
//! The versions in `/nodes` never count against a node, since they outlive the processes that wrote them.
//!
//! Drop in 0.16.0, where the hello alone decides.

use crate::config::{ControlConfig, ControlError};
use crate::periods::RETRY_MS;
use crate::view::View;
use reactor::Mono;
use std::collections::BTreeMap;
use wire::{NodeId, Release, SessionId};

/// After this many lease periods, a key in `/live` belongs to a running process. A new leader starts all leases afresh.
const RUNNING_LEASES: u64 = 6;

/// How long an older node is refused, in milliseconds. It cannot be refused for good: upgraded to 0.14.0, it greets as before.
const BAR_MS: u64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
struct OlderProcess {
    node: NodeId,
    session: SessionId,
}

/// Whether a node has registered with a release above the floor, which the first can do only while no older node runs.
fn has_passed_floor(view: &View) -> bool {
    view.nodes().values().any(|node| Release::parse(&node.version) > Some(Release::FLOOR))
}

/// Decides whether a process may register for the first time.
#[derive(Default)]
pub(crate) struct FloorCheck {
    older: Option<OlderProcess>,
    /// The attempts that have met this process. Each follows a read of the store, so time without a quorum does not count.
    attempts: u64,
}

impl FloorCheck {
    pub(crate) fn follow_view(&mut self, view: &View, own: NodeId) {
        let found = view.live().iter().find(|(node, live)| **node != own && live.is_below_floor());
        let found = found.filter(|_| !has_passed_floor(view));
        let older = found.map(|(node, live)| OlderProcess { node: *node, session: live.session });

        if older != self.older {
            *self = Self { older, attempts: 0 };
        }
    }

    /// Counts an attempt to register, and returns whether it may continue.
    pub(crate) fn attempt(&mut self, config: &ControlConfig) -> Result<bool, ControlError> {
        let Some(OlderProcess { node, .. }) = self.older else { return Ok(true) };
        if self.attempts == 0 {
            tracing::info!(
                "node {node} is still registered with an older release; waiting for its lease to end"
            );
        }

        self.attempts += 1;
        if self.attempts * RETRY_MS > config.lease_ttl_ms * RUNNING_LEASES {
            return Err(ControlError::OlderNode(node));
        }
        Ok(false)
    }
}

/// The other nodes below the floor that are live, and those that are refused for it.
#[derive(Default)]
pub(crate) struct OlderNodes {
    live_since: BTreeMap<NodeId, Mono>,
    barred_until: BTreeMap<NodeId, Mono>,
}

impl OlderNodes {
    pub(crate) fn on_live_change(&mut self, view: &View, node: NodeId, now: Mono) {
        if view.live().get(&node).is_some_and(|live| live.is_below_floor()) {
            self.live_since.entry(node).or_insert(now);
        } else {
            self.live_since.remove(&node);
        }
    }

    /// Whether a leader has to leave the cluster undirected. A registered one waits only for as long as a lease can take to run
    /// out: the older node may keep it through a voter of 0.14.0.
    pub(crate) fn suspends_direction(&self, config: &ControlConfig, is_registered: bool, now: Mono) -> bool {
        let wait_ms = config.lease_ttl_ms * RUNNING_LEASES;
        self.live_since.values().any(|since| !is_registered || now < since.plus_ms(wait_ms))
    }

    /// Ends the bars that are over. Returns whether there were any.
    pub(crate) fn expire_bars(&mut self, now: Mono) -> bool {
        let before = self.barred_until.len();
        self.barred_until.retain(|_, until| now < *until);
        self.barred_until.len() != before
    }

    /// Bars a live older node that is not barred yet, and returns it.
    pub(crate) fn bar_next(&mut self, now: Mono) -> Option<NodeId> {
        let node = *self.live_since.keys().find(|node| !self.barred_until.contains_key(*node))?;
        self.barred_until.insert(node, now.plus_ms(BAR_MS));
        Some(node)
    }

    pub(crate) fn barred(&self) -> impl Iterator<Item = NodeId> {
        self.barred_until.keys().copied()
    }
}
