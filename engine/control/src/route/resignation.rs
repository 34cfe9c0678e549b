//! A metadata leader hands over when its disk lags, when its port seems to lose packets, or when its node is excluded for its network.
//!
//! Leadership never moves back by itself. An attempt stops all changes for a moment, so the pause between two doubles.

use crate::periods::{EXCLUDED_STAY_MS, LOSS_GRACE_MS, LOSS_HOLD_DOWN_MS, RESIGNATION_PAUSE};
use crate::view::View;
use consensus::{DiskPace, MetaNode};
use reactor::{Mono, Retry};
use wire::NodeId;

#[derive(Default)]
pub(crate) struct Resignation {
    excluded_since: Option<Mono>,
    lossy_until: Mono,
    ignores_loss_until: Mono,
    retry: Retry,
}

/// The voters that are not excluded, and have no known fault on their links to a majority.
fn sound_successors(view: &View, voters: &[NodeId]) -> Vec<NodeId> {
    let has_majority = |voter: NodeId| {
        let is_reached = |other: &&NodeId| {
            view.live().contains_key(*other) && view.connectivity.fault_between(voter, **other).is_none()
        };
        2 * voters.iter().filter(is_reached).count() > voters.len()
    };
    voters.iter().copied().filter(|voter| view.takes_part(*voter) && has_majority(*voter)).collect()
}

impl Resignation {
    /// The leader's port seems to lose packets.
    pub(crate) fn on_loss(&mut self, now: Mono) {
        self.lossy_until = now.plus_ms(LOSS_GRACE_MS);
    }

    pub(crate) fn on_tick(&mut self, view: &View, node: NodeId, own: &mut MetaNode, now: Mono) {
        let is_leader = own.leader() == Some(node);
        let has_loss = now < self.lossy_until;
        own.set_lease_grace(if has_loss { LOSS_GRACE_MS } else { 0 });
        if has_loss && !is_leader {
            self.ignores_loss_until = now.plus_ms(LOSS_HOLD_DOWN_MS);
        }

        let is_lossy = has_loss && now >= self.ignores_loss_until;
        let is_excluded = view.connectivity.is_excluded(node);
        let is_disk_lagging = own.disk_pace() == DiskPace::Lagging;
        self.excluded_since = is_excluded.then(|| self.excluded_since.unwrap_or(now));
        if !is_excluded && !is_disk_lagging && !is_lossy {
            self.retry = Retry::default();
        }

        let has_stayed = self.excluded_since.is_some_and(|since| now >= since.plus_ms(EXCLUDED_STAY_MS));
        if !is_leader || !(has_stayed || is_lossy || is_disk_lagging) || !self.retry.is_due(now) {
            return;
        }

        // Any voter is better than one that cannot apply what is committed.
        let voters = own.voters();
        let mut candidates = sound_successors(view, &voters);
        candidates.retain(|voter| *voter != node);
        if is_disk_lagging && (candidates.is_empty() || self.retry.failures() > 0) {
            candidates = voters;
        }

        if let Some(successor) = own.hand_over(&candidates) {
            tracing::warn!(%node, %successor, is_excluded, is_lossy, is_disk_lagging, "the metadata leader hands over");
            self.retry.failed(now, RESIGNATION_PAUSE);
        }
    }
}
