//! What the node's pages say.

use crate::config::LinksPage;
use crate::core::ControlCore;
use crate::drive::MetaRoute;
use crate::metrics::ControlMetrics;
use crate::units::{MS_PER_S, NS_PER_S};
use crate::{nvme_metrics, problem_metrics};
use collections::SortedMap;
use reactor::{ConnId, Env, Mono, WallMs};
use support_metrics::http::Page;
use wire::pages::{HEALTHY, UNREGISTERED};

const TEXT: &str = "text/plain; charset=utf-8";
/// How long a scrape waits for a new list of problems before it gets the last one, in milliseconds.
const SCRAPE_WAIT_MS: u64 = 2_000;

/// A request that waits for the metrics.
pub(crate) struct Scrape {
    deadline: Mono,
    is_summed: bool,
}

impl ControlCore {
    pub(crate) fn on_bytes(&mut self, env: &mut dyn Env, conn: ConnId, bytes: &[u8]) {
        match self.http.bytes(env, conn, bytes) {
            Some(page @ (Page::Metrics | Page::SummedMetrics)) => {
                let deadline = env.now().plus_ms(SCRAPE_WAIT_MS);
                self.scrapes
                    .entry(conn)
                    .or_insert(Scrape { deadline, is_summed: page == Page::SummedMetrics });
            }
            Some(Page::Links) => match self.config.links.as_ref().map(LinksPage::text) {
                Some(page) => self.http.answer(env, conn, 200, "application/json", &page),
                None => self.http.answer(env, conn, 404, TEXT, "nobody counts the connections here\n"),
            },
            Some(Page::Images) => {
                self.http.answer(env, conn, 404, TEXT, "`drystone attach` has this page, nodes have not\n");
            }
            Some(Page::Health) => {
                let (code, text) = if self.is_ready() { HEALTHY } else { UNREGISTERED };
                let awaited = self.awaited(env.now()).filter(|_| self.http.trusts(conn));
                let awaited = awaited.map(|awaited| format!("{awaited}\n")).unwrap_or_default();
                self.http.answer(env, conn, code, TEXT, &format!("{text}{awaited}"));
            }
            None => {}
        }
    }

    /// Answers the scrapes that need not wait for an assessment.
    pub(crate) fn drive_scrapes(&mut self, env: &mut dyn Env) {
        let now = env.now();
        self.scrapes.retain(|conn, _| self.http.has(*conn));
        if self.scrapes.values().all(|scrape| self.awaits_assessment(now) && now < scrape.deadline) {
            return;
        }

        let wall = env.wall();
        let mut pages = SortedMap::new();
        for (conn, Scrape { is_summed, .. }) in std::mem::take(&mut self.scrapes) {
            let (code, text) =
                pages.entry(is_summed).or_insert_with(|| self.metrics_page(now, wall, is_summed));
            self.http.answer(env, conn, *code, "text/plain; version=0.0.4; charset=utf-8", text);
        }
        self.lag_ns = 0;
    }

    /// The status code and the text.
    fn metrics_page(&self, now: Mono, wall: WallMs, is_summed: bool) -> (u16, String) {
        match self.metrics_text(now, wall, is_summed) {
            Ok(text) => (200, text),
            Err(error) => {
                tracing::error!(%error, "metrics cannot be written as text");
                (500, format!("metrics cannot be written: {error}\n"))
            }
        }
    }

    fn metrics_text(&self, now: Mono, wall: WallMs, is_summed: bool) -> Result<String, prometheus::Error> {
        let Some(metrics) = &self.metrics else {
            return Err(prometheus::Error::Msg("the control core's metrics were not registered".into()));
        };
        self.set_consensus_gauges(metrics);
        self.set_node_gauges(metrics, now, wall);
        self.set_cluster_gauges(metrics);

        let mut families = nvme_metrics::families(&self.config.disks, &self.stats);
        if let Some(assessment) = self.health.latest() {
            families.extend(problem_metrics::families(assessment, self.director.is_leading()));
        }
        metrics.text(families, is_summed)
    }

    fn set_consensus_gauges(&self, metrics: &ControlMetrics) {
        if let MetaRoute::Voter(node) = &self.meta {
            let status = node.status();
            metrics.term.set(int(status.term));
            metrics.leader.set(i64::from(node.is_serving()));
            metrics.commit_index.set(int(status.commit_index));
            metrics.applied_index.set(int(status.applied_index));
            metrics.log_blocks_used.set(int(status.log_blocks.used));
            let keys = status.key_bytes;
            metrics.meta_used.set(keys.used as f64 / keys.capacity.max(1) as f64);
        } else {
            metrics.leader.set(0);
        }
        metrics.cannot_vote.set(i64::from(self.registrar.live.cannot_vote.is_some()));
        metrics.revision.set(int(self.mirror.revision().0));
        metrics.meta_requests.set(int(self.tickets.len() as u64));
    }

    fn set_node_gauges(&self, metrics: &ControlMetrics, now: Mono, wall: WallMs) {
        metrics.lease.set(self.authority_until.since(now) as f64 / NS_PER_S as f64);
        metrics.wall_clock.set(wall.0 as f64 / MS_PER_S as f64);
        metrics.registered.set(i64::from(self.registrar.is_registered()));

        metrics.connections.set(int(self.server.connection_count() as u64));
        metrics.subscribers.set(int(self.server.subscriber_count() as u64));
        let counters = self.server.counters();
        for (reason, count) in
            [("garbage", counters.garbage), ("slow", counters.slow), ("refused", counters.refused)]
        {
            metrics.closed.with_label_values(&[reason]).set(int(count));
        }
        metrics.links.set(&self.probes);
        metrics.loop_lag.set(self.lag_ns as f64 / NS_PER_S as f64);
    }

    fn set_cluster_gauges(&self, metrics: &ControlMetrics) {
        let live = self.view.live().len() as u64;
        metrics.nodes.with_label_values(&["up"]).set(int(live));
        let down = (self.view.nodes().len() as u64).saturating_sub(live);
        metrics.nodes.with_label_values(&["down"]).set(int(down));
        metrics.director_records.set(int(self.director.counters().records));
        metrics.director_conflicts.set(int(self.director.counters().conflicts));
        metrics.set_map(&self.view, &self.roster());

        let assessment = self.health.latest();
        metrics.layout.set(&self.view, &self.stats, assessment);
        metrics.space.set(&self.view, &self.stats, &self.mirror, assessment);

        metrics.failed_slices.reset();
        for labels in self.failed_slices() {
            metrics.failed_slices.with_label_values(&labels).set(1);
        }
        metrics.unplaced_pools.set(int(self.director.problems().count() as u64));
    }
}

/// A count as the value of a gauge.
fn int(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
