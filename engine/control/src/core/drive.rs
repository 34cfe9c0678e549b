//! One step of the control core, after the events of a turn of its loop: observe, then decide and write.
//!
//! # Invariant
//!
//! The parts plan only when all received changes have been applied, so they never see half a revision.

use super::ControlCore;
use super::requests::Requester;
use crate::server::Server;
use crate::write::{PartId, SCHEDULE, StopStage, Turn};
use consensus::MetaNode;
use reactor::invariant::holds;
use reactor::{Env, Mono};
use std::sync::Arc;
use wire::Release;
use wire::release::NODE_UPGRADE_STEP;

/// Changes parsed in one step: some five microseconds each with what follows from them.
const CHANGES_PER_STEP: usize = 256;
/// Rounds of polling and planning in one step: a single voter replies at once, and replies lead to new requests.
const ROUNDS: usize = 4;

impl ControlCore {
    /// Does what is due. Returns whether work is left for the next step.
    pub(super) fn drive(&mut self, env: &mut dyn Env) -> bool {
        if self.node.stop == StopStage::Done {
            self.node.feed.pump(env, &self.node.view);
            return self.node.feed.has_work();
        }

        self.run_rounds(env);
        self.flush_member(env);
        self.drive_stop(env);

        let node = &mut self.node;
        node.feed.pump(env, &node.view);
        if self.incoming.is_empty() && node.registrar.is_registered() {
            node.feed.query_records(&node.view, node.registrar.session(), node.authority_until);
        }
        node.server.pump(env);
        self.incoming.free_garbage();

        self.incoming.has_work()
            || node.feed.has_work()
            || node.server.has_work()
            || self.parts.direction.director.has_work(env.now())
            || self.parts.pg_requests.has_work()
    }

    fn run_rounds(&mut self, env: &mut dyn Env) {
        let mut budget = CHANGES_PER_STEP;
        for round in 0..ROUNDS {
            self.flush_member(env);
            let has_output = self.poll_route(env);

            self.apply_incoming(env, &mut budget);
            if self.incoming.is_empty() {
                self.follow_group(env);
                self.bar_older_nodes(env);
                self.follow_leadership(env.now());
                self.follow_pg_reports();
                self.plan(env, round == 0);
                self.serve(env, Server::resume);
            }

            if !has_output {
                return;
            }
        }
    }

    fn flush_member(&mut self, env: &mut dyn Env) {
        if let Some(member) = self.route.member_mut() {
            member.flush(env);
        }
    }

    fn follow_group(&mut self, env: &mut dyn Env) {
        if let Some(group) = self.route.follow_group(env, self.node.facts(), self.node.addresses.control) {
            self.node.server.evict_other_groups(env, group);
        }
    }

    /// Cuts off the nodes below the floor: see `decide::floor`. Drop in 0.16.0.
    fn bar_older_nodes(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let mut has_changed = self.node.older_nodes.expire_bars(now);

        // Without a lease the view may be stale, or this node may be the newcomer.
        while self.node.has_lease(now)
            && let Some(older) = self.node.older_nodes.bar_next(now)
        {
            tracing::error!(
                "refused node {older}, which runs a release older than {}: {NODE_UPGRADE_STEP}",
                Release::FLOOR
            );
            self.node.server.evict_node(env, older);
            self.route.drop_links_to(env, older);
            has_changed = true;
        }

        if has_changed {
            self.route.barred = self.node.older_nodes.barred().collect();
        }
    }

    fn follow_leadership(&mut self, now: Mono) {
        let is_registered = self.node.registrar.is_registered();
        let is_leading = self.route.voter().is_some_and(MetaNode::is_serving)
            && self.node.mirror.is_ready()
            && !self.node.older_nodes.suspends_direction(&self.node.config, is_registered, now);
        if is_leading == self.node.is_leading {
            return;
        }
        self.node.is_leading = is_leading;

        for (id, _) in SCHEDULE {
            self.parts.get(*id).on_leadership(&self.node, now);
        }
        self.laggards.on_leadership_change();
        self.node.config.status.set(|status| status.leading = is_leading);
    }

    /// Serves the subscribers that have waited for the reports on PGs.
    fn follow_pg_reports(&mut self) {
        let node = &mut self.node;
        let lacks_reports = self.route.uplink().is_some_and(|uplink| uplink.lacks_pg_reports());
        // An uplink also subscribes between two ticks, when it has connected.
        node.server.lacks_pg_reports |= lacks_reports;

        if node.server.lacks_pg_reports && !lacks_reports && node.mirror.is_ready() {
            node.server.lacks_pg_reports = false;
            node.server.queue_awaited_snapshots(&node.mirror, &node.view);
        }
    }

    /// Submits all requests that are due.
    fn plan(&mut self, env: &mut dyn Env, is_first_round: bool) {
        holds(self.incoming.is_empty());
        let now = env.now();

        self.plan_registration(env, now);
        if is_first_round {
            self.copy_metadata(now);
        }

        for (id, prerequisite) in SCHEDULE {
            if prerequisite.is_met(&self.node) {
                self.plan_part(env, *id, now, is_first_round);
            }
        }

        if self.node.is_in_service() {
            self.judge_disks(now);
        }
    }

    fn plan_part(&mut self, env: &mut dyn Env, id: PartId, now: Mono, is_first_round: bool) {
        let mut turn = Turn::new(env, &mut self.route, now, is_first_round);
        self.parts.get(id).plan(&mut self.node, &mut turn);

        for (tag, request) in turn.into_requests() {
            self.submit(env, Requester::Part(id, tag), request);
        }
    }

    /// Hands the next piece of the metadata to whoever keeps it on the node's disks.
    fn copy_metadata(&mut self, now: Mono) {
        let status = &self.node.config.status;
        if self.parts.restoring.may_copy(&self.node, self.route.group())
            && self.copies.has_work(now)
            && status.takes_copy_parts()
            && let Some(part) = self.copies.pump(&self.node.mirror, now)
        {
            status.set(|status| status.copy_parts.push_back(Arc::new(part)));
        }
    }

    /// Tells the data cores which disks are hard disks, and announces those that are suspect.
    fn judge_disks(&mut self, now: Mono) {
        let node = &mut self.node;
        for (core, msg) in self.spindles.update(&node.view, &node.config.disks) {
            node.feed.send(core, msg);
        }

        if self.suspects.is_due(now) {
            self.suspects.poll(&node.mirror, &node.view, &node.config.disks, &mut node.stats, now);
            node.update_failing_slices();
        }
    }
}
