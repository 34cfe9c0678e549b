//! A clean stop: the others take the PGs over while the data cores still work, the data cores finish, the lease is
//! revoked, leadership is handed on; then the core ends.
//!
//! `/live/N` says first that the node leaves. The director then replaces its slices in every record, primaries with
//! their consent, as in a hand-over: a PG pauses for two metadata transactions, not for as long as stores need
//! to close.
//!
//! # Invariants
//!
//! - The stages follow each other in the order of `StopStage`, and each has a deadline.
//! - The data cores get no further authority once they have been told to stop, which is before the lease is revoked.

use super::ControlCore;
use super::requests::Requester;
use crate::config::Phase;
use crate::decide::director::pg_record::finish_hand_over;
use crate::periods::{STOP_CORES_MS, STOP_HAND_OVER_MS, STOP_LEAVE_MS};
use crate::write::{PartId, StopStage, Tag};
use reactor::invariant::impossible;
use reactor::{Env, Mono};
use wire::CoreId;

impl ControlCore {
    pub(super) fn begin_stop(&mut self, env: &mut dyn Env) {
        if self.node.stop != StopStage::Running {
            return;
        }

        tracing::info!(node = %self.node.config.node, "stopping");
        self.node.config.status.set(|status| status.phase = Phase::Stopping);
        self.node.registrar.live.leaving = true;
        self.node.stop = StopStage::HandingOver { until: env.now().plus_ms(STOP_HAND_OVER_MS) };
    }

    fn stop_cores(&mut self, env: &mut dyn Env) {
        self.node.feed.stop();
        let left = (0..self.node.config.data_cores).map(CoreId).collect();
        self.node.stop = StopStage::Cores { left, until: env.now().plus_ms(STOP_CORES_MS) };
    }

    /// Whether somebody else is there who could take over, and has not yet taken over everything that can be.
    fn has_pgs_to_hand_over(&self) -> bool {
        let node = self.node.config.node;
        let view = &self.node.view;
        let has_successor = view.live().iter().any(|(id, live)| *id != node && !live.leaving);
        if !has_successor || !self.node.registrar.is_registered() {
            return false;
        }

        let own = |slice: &wire::SliceId| view.home(*slice).is_some_and(|home| home.node == node);
        view.pgs_of_node(node).iter().any(|pg| {
            let Some((entry, pool)) = view.pgs().get(pg).zip(view.pools().get(&pg.pool)) else {
                return false;
            };
            let can_be_given = || {
                let session = self.node.registrar.session();
                entry.record.primary.is_some() || finish_hand_over(view, entry, pool, session).is_some()
            };
            entry.record.acting.iter().any(own) && can_be_given()
        })
    }

    pub(super) fn on_core_stopped(&mut self, env: &mut dyn Env, core: CoreId) {
        self.node.feed.fence.on_core_stopped(core);
        if let StopStage::Cores { left, .. } = &mut self.node.stop {
            left.remove(&core);
        }
        self.drive_stop(env);
    }

    /// Records the generations of the closed slices, so that any older copy of them is recognised. The write needs the lease,
    /// so it is submitted ahead of the revocation.
    fn record_final_generations(&mut self, env: &mut dyn Env) {
        if self.node.registrar.is_registered()
            && let Some(request) = self.parts.marks.write_all(self.node.facts())
        {
            self.submit(env, Requester::Part(PartId::Marks, Tag::default()), request);
        }
    }

    /// The reply to the revocation may come after its deadline.
    pub(super) fn on_revoked(&mut self, env: &mut dyn Env) {
        if matches!(self.node.stop, StopStage::Revoking { .. }) {
            self.node.stop = StopStage::Leaving { until: env.now().plus_ms(STOP_LEAVE_MS), resigned: false };
        }
    }

    /// Does the next step of a stop when it is due.
    pub(super) fn drive_stop(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if let StopStage::HandingOver { until } = self.node.stop {
            let is_done = self.incoming.is_empty() && !self.has_pgs_to_hand_over();
            if is_done || now >= until {
                self.stop_cores(env);
            }
        }

        match &self.node.stop {
            StopStage::Cores { left, until } if left.is_empty() || now >= *until => {
                self.node.stop = StopStage::Revoking { until: now.plus_ms(STOP_LEAVE_MS) };
                self.record_final_generations(env);
                let action = self.node.registrar.leave();
                self.apply_registrar_action(env, action);
            }
            StopStage::Revoking { until } if now >= *until => self.on_revoked(env),
            StopStage::Leaving { .. } => self.drive_leaving(env, now),
            StopStage::Running
            | StopStage::HandingOver { .. }
            | StopStage::Cores { .. }
            | StopStage::Revoking { .. }
            | StopStage::Done => {}
        }
    }

    /// A leader stays until its director is idle, and until another voter leads if there is one.
    fn drive_leaving(&mut self, env: &mut dyn Env, now: Mono) {
        let StopStage::Leaving { until, resigned } = &mut self.node.stop else { return impossible() };

        if let Some(node) = self.route.voter_mut()
            && node.is_serving()
            && now < *until
        {
            let has_successor = node.members().len() > 1;
            let is_idle = self.incoming.is_empty() && self.parts.direction.director.is_idle();
            if has_successor && is_idle && !*resigned {
                node.resign(env);
                *resigned = true;
            }

            if has_successor || !is_idle {
                return;
            }
        }

        self.node.config.status.set(|status| status.phase = Phase::Stopped);
        self.node.stop = StopStage::Done;
    }
}
