//! What the control core does as time passes.

use super::{ControlCore, TICK};
use crate::decide::recovery_rate::rate_per_core;
use crate::periods::{SLOW_TICKS, TICK_MS};
use crate::problems::METADATA_WARNING_PERCENT;
use consensus::DiskPace;
use engine::ToData;
use reactor::{Env, LoopStep, Mono};

impl ControlCore {
    pub(super) fn on_tick(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let due = self.timers.clock.due();
        let step = self.timers.clock.tick(now);
        self.timers.ticks += 1;
        env.set_timer(now.plus_ms(TICK_MS), TICK);

        self.tick_route(env, step);
        if self.incoming.is_empty() {
            self.parts.opening.defer_slow_disks(&mut self.node, now);
        }
        self.node.publish_awaited(&self.route, now);
        self.parts.direction.director.on_tick(&self.node.view, now);
        self.parts.direction.arbiter.on_tick(due, now);

        self.node.server.on_tick(env);
        self.parts.secrets.poll_file(env, &mut self.node, &mut self.route);
        self.pages.on_tick(env, &mut self.node, now.since(due));
        self.tick_probes(env);

        self.parts.sums.on_tick(env, &mut self.node, &mut self.route);
        self.node.stats.set_shortage(env.shortage());
        self.route.update_may_found(env, self.node.facts());

        if self.timers.ticks.is_multiple_of(SLOW_TICKS) {
            self.on_slow_tick(now);
        }
    }

    fn on_slow_tick(&mut self, now: Mono) {
        self.node.stats.sample_recovery(&self.node.view, now);
        self.node.feed.set_recovery_rate(rate_per_core(&self.node.view));
        self.parts.pg_requests.retry();

        self.route.refresh_voters();
        self.route.log_missing_metadata(self.node.facts(), now);
        self.route.follow_member_regions(self.node.facts());
        self.announce_metadata_use();

        let gaps = self.node.config.status.lock().copy_gaps;
        self.node.stats.set_copy_gaps(gaps);
    }

    fn tick_route(&mut self, env: &mut dyn Env, step: LoopStep) {
        self.route.on_tick(env, self.node.facts(), step, |peer| self.node.server.is_followed_by(peer));
        if self.route.is_stale() {
            self.node.server.evict_subscribers(env);
        }

        self.route.tick_leadership(env, self.node.facts());
        self.suspend_laggards(step);
        self.node.registrar.live.diverged_metadata = self.route.poll_diverged(env, &self.node.config);
        self.announce_voting_fault();
    }

    fn suspend_laggards(&mut self, step: LoopStep) {
        let Some(own) = self.route.member_mut() else { return };

        // While the leader waits for its own disk, it cannot see who has caught up.
        if own.disk_pace() == DiskPace::Lagging {
            own.suspend_renewals(Default::default());
        } else if self.node.is_leading && self.node.mirror.is_ready() {
            own.suspend_renewals(self.laggards.on_tick(&self.node.view, step.ran_ms()));
        }
    }

    fn tick_probes(&mut self, env: &mut dyn Env) {
        let node = &mut self.node;
        if node.config.judges_slowness {
            node.probes.judge_hosts(&node.view, env.now());
        }
        if let Some(traffic) = node.probes.on_tick(env, &node.view, node.config.node) {
            node.feed.replace(|| ToData::Traffic(traffic));
        }
    }

    /// Announces whether this node can vote.
    fn announce_voting_fault(&mut self) {
        let why = self.route.voting_fault(self.node.facts());
        if why == self.node.registrar.live.cannot_vote {
            return;
        }

        let node = self.node.config.node;
        match &why {
            Some(why) => {
                tracing::error!(%node, why, "this node cannot vote: look at the file system of its data_dir")
            }
            None => tracing::warn!(%node, "this node's metadata region works again"),
        }
        self.node.registrar.live.cannot_vote = why;
    }

    /// Announces how full this voter's store is, once it is nearly full.
    fn announce_metadata_use(&mut self) {
        let keys = self.route.voter().map(|voter| voter.status().key_bytes).unwrap_or_default();
        let percent = (keys.used * 100 / keys.capacity.max(1)).min(100) as u8;

        // Every client hears of a change, so the figure does not follow a store that wavers by a percent.
        let published = &mut self.node.registrar.live.metadata_percent;
        if *published != Some(percent + 1) {
            *published = (percent >= METADATA_WARNING_PERCENT).then_some(percent);
        }
    }
}
