//! Applies the changes of the metadata to the mirror and the view, and tells those whom they concern.
//!
//! # Invariant
//!
//! Revisions are applied in order. A large one takes several steps.

use super::ControlCore;
use crate::config::ControlError;
use crate::decide::leaps;
use crate::decide::recovery_rate::rate_per_core;
use crate::observe::incoming::UpdatePart;
use crate::view::ViewChange;
use crate::write::StopStage;
use engine::msg::ImageEnd;
use reactor::Env;
use reactor::invariant::OrBug;
use std::ops::Range;
use wire::control::Change;
use wire::{PgId, PoolId, Revision};

impl ControlCore {
    /// Applies queued changes, and deducts them from the budget.
    pub(super) fn apply_incoming(&mut self, env: &mut dyn Env, budget: &mut usize) {
        while let Some(UpdatePart { revision, changes, range }) =
            self.incoming.next_part(&self.node.mirror, budget)
        {
            let Range { start: from, end: to } = range;
            if from == 0 && leaps::is_rolled_back(&self.node.mirror, &changes) {
                self.node.fail(ControlError::MetadataRolledBack);
            }
            if self.node.stop == StopStage::Done {
                return;
            }

            let part = changes.get(from..to).or_bug().unwrap_or_default();
            self.outages.before_changes(&self.node.mirror, &self.node.view, part, env.now());
            self.node.mirror.apply_sharing(part, self.route.member().map(|member| member.kv()));
            if from == 0 && to < changes.len() {
                self.apply_pg_counts_first(env, &changes);
            }

            for change in part {
                self.apply_change(env, change);
            }

            if to == changes.len() {
                self.incoming.pop(&mut self.node.mirror);
                self.finish_revision(env, revision, &changes);
                self.incoming.discard(changes);
            }
        }
    }

    fn apply_change(&mut self, env: &mut dyn Env, change: &Change) {
        let view_change = self.node.view.apply(change);
        self.parts.secrets.on_change(change);
        let (key, _) = wire::subscription::key_and_item(change);
        self.parts.upkeep.reconciler.schedules.on_change(key);

        if let Some((image, end)) = self.node.view.changed_image() {
            let names_pool = self.node.view.names_pools().get(&image).copied();
            let end = end.map(|(size_bytes, revision)| ImageEnd { size_bytes, revision, names_pool });
            self.node.feed.stage_image(image, end);
        }

        self.copies.on_change(&self.node.view, key, view_change, env.now());
        self.on_view_change(env, view_change);
    }

    /// Passes a complete revision on to the data cores and the subscribers.
    fn finish_revision(&mut self, env: &mut dyn Env, revision: Revision, changes: &[Change]) {
        self.node.mirror.finish(revision);
        self.node.mirror.accounts.assign(&self.node.view);
        self.parts.quotas.invalidate();
        self.outages.on_revision(&self.node.view, self.node.registrar.is_registered());

        self.parts.secrets.forward(env, &mut self.node, &mut self.route);
        self.parts.barrier.forward(&mut self.node.view, &mut self.node.feed, revision);
        for pg in self.node.feed.fence.lift(&self.node.view) {
            self.node.feed.mark_dirty(pg);
        }

        self.node.server.send_changes(env, &self.node.view, revision, changes);
        if self.incoming.is_empty() {
            self.node.server.queue_awaited_snapshots(&self.node.mirror, &self.node.view);
        }
    }

    /// A node that catches up parses many revisions as one, in several steps. No core may hear of a record from after a split with
    /// the count from before it.
    fn apply_pg_counts_first(&mut self, env: &mut dyn Env, changes: &[Change]) {
        for change in changes {
            if let Change::Put(item) = change
                && item.key.starts_with(placement::key::POOLS)
                && let Some(new) = crate::view::parse::<placement::Pool>(item)
                && self.node.view.pools().get(&new.id).is_some_and(|old| old.pg_count != new.pg_count)
            {
                let view_change = self.node.view.apply(change);
                self.on_view_change(env, view_change);
            }
        }
    }

    fn on_view_change(&mut self, env: &mut dyn Env, change: ViewChange) {
        self.parts.direction.director.on_view_change(&self.node.view, change, env.now());
        self.outages.on_view_change(&self.node.view, change, env.now());

        match change {
            ViewChange::Pg(pg) => self.on_pg_change(pg),
            ViewChange::Pool(pool) => self.on_pool_change(pool),
            ViewChange::Live { node, .. } => {
                if node != self.node.config.node {
                    self.node.older_nodes.on_live_change(&self.node.view, node, env.now());
                }
                self.node.feed.set_full(&self.node.view);
                self.node.feed.mark_all_dirty(self.node.view.pgs_of_node(node));
            }
            ViewChange::Drain(_) => self.node.feed.set_full(&self.node.view),
            ViewChange::Node(node) => {
                self.node.feed.mark_own_dirty(&self.node.view);
                if node == self.node.config.node {
                    self.node.forget_retired();
                }
            }
            ViewChange::Scrub(pg) if self.node.hosts_primary_of(pg) => self.parts.scrubs.reschedule(),
            ViewChange::Lost(pg) => self.node.feed.mark_dirty(pg),
            ViewChange::Settings => {
                self.parts.scrubs.reschedule();
                self.node.feed.set_recovery_rate(rate_per_core(&self.node.view));
                self.node.feed.set_settings(*self.node.view.settings());
                self.node.update_full_slices();
            }
            ViewChange::Disk(disk) => {
                self.node.feed.set_full(&self.node.view);
                self.node.on_disk_change(disk);
            }
            ViewChange::Hold(image) => self.node.feed.set_hold(image, self.node.view.hold(image)),
            ViewChange::Generation { image, generation } => self.node.feed.set_generation(image, generation),
            ViewChange::Access => self.parts.secrets.invalidate(),
            ViewChange::Restored
            | ViewChange::Scrub(_)
            | ViewChange::Layers
            | ViewChange::Layout
            | ViewChange::Cluster
            | ViewChange::Image(_)
            | ViewChange::Other => {}
        }
    }

    fn on_pg_change(&mut self, pg: PgId) {
        self.node.feed.fence.on_pg_change(&self.node.view, self.node.config.node, pg);
        self.node.feed.mark_dirty(pg);
        self.parts.pg_requests.on_pg_change(pg);
        self.parts.scrubs.on_pg_change(pg);
        self.laggards.on_pg_change(&self.node.view, pg);

        if !self.node.hosts_primary_of(pg) {
            self.node.stats.forget_pg(pg);
            self.node.mirror.accounts.count_pg(pg, None);
        }
    }

    fn on_pool_change(&mut self, pool: PoolId) {
        self.parts.scrubs.reschedule();
        if self.node.view.splits.of(pool).is_some() {
            self.parts.splits.expedite();
            self.parts.pg_requests.retry();
        }

        self.node.feed.mark_all_dirty(self.node.view.pgs_of_pool(pool).map(|(pg, _)| *pg));
        if !self.node.view.pools().contains_key(&pool) {
            self.node.stats.forget_pool(pool);
        }
    }
}
