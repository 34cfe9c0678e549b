//! Counts the leases that each running process has lost. Every node counts, so a change of leader forgets nothing.

use crate::periods::{COMMON_OUTAGE_SETTLE_MS, FLAPPING_WINDOW_MS, OVERLOAD_MS};
use crate::view::View;
use reactor::{Mono, was_paused};
use std::collections::{BTreeMap, VecDeque};
use wire::{NodeId, SessionId};

/// A process is flapping when it has come back this often within `FLAPPING_WINDOW_MS`.
pub(super) const FLAPS: usize = 3;

#[derive(Default)]
struct LeaseHistory {
    process: SessionId,
    session: SessionId,
    /// When it has registered again: the last `FLAPS` times within the window.
    returns: VecDeque<Mono>,
    /// The last of them, also if it does not count against the node.
    returned_at: Option<Mono>,
}

#[derive(Default)]
pub(super) struct LostLeases {
    nodes: BTreeMap<NodeId, LeaseHistory>,
    overloaded_until: Mono,
}

impl LostLeases {
    /// Returns the nodes whose process has registered again since the last call.
    pub(super) fn follow(&mut self, view: &View, now: Mono) -> Vec<NodeId> {
        let mut returned = Vec::new();
        for (node, live) in view.live() {
            let history = self.nodes.entry(*node).or_default();
            if history.process != live.process() {
                history.process = live.process();
                history.returns.clear();
            } else if history.session != live.session {
                history.returned_at = Some(now);
                history.returns.push_front(now);
                history.returns.truncate(FLAPS);
                returned.push(*node);
            }
            history.session = live.session;
        }

        self.nodes.retain(|node, _| view.nodes().contains_key(node));
        for history in self.nodes.values_mut() {
            history.returns.retain(|at| *at >= self.overloaded_until && now < at.plus_ms(FLAPPING_WINDOW_MS));
        }
        returned
    }

    /// Where all hosts are overloaded, chance decides who loses the most leases. So a node that was paused itself blames nobody.
    pub(super) fn on_tick(&mut self, due: Mono, now: Mono) {
        if was_paused(due, now) {
            self.overloaded_until = now.plus_ms(OVERLOAD_MS);
        }
    }

    /// Whether most nodes have just come back together, as they do after an outage of their switch.
    pub(super) fn have_most_returned(&self, now: Mono) -> bool {
        let is_recent = |at: Mono| now < at.plus_ms(COMMON_OUTAGE_SETTLE_MS);
        let returned = self.nodes.values().filter(|history| history.returned_at.is_some_and(is_recent));
        2 * returned.count() > self.nodes.len()
    }

    pub(super) fn count(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, |history| history.returns.len())
    }

    /// The process that was last seen on a node.
    pub(super) fn process(&self, node: NodeId) -> SessionId {
        self.nodes.get(&node).map(|history| history.process).unwrap_or_default()
    }

    /// Where half of the nodes keep losing their leases, the cause is none of theirs.
    pub(super) fn is_flapping(&self, node: NodeId) -> bool {
        let unsteady = self.nodes.values().filter(|history| history.returns.len() >= FLAPS - 1);
        self.count(node) >= FLAPS && 2 * unsteady.count() < self.nodes.len()
    }
}
