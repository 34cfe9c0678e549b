//! What the node's pages say.

use super::denials::DenialLog;
use super::{nvme_metrics, problem_metrics};
use crate::config::{ControlConfig, LinksPage};
use crate::periods::SCRAPE_WAIT_MS;
use crate::report::metrics::{ControlMetrics, set_total};
use crate::route::MetaRoute;
use crate::units::{MS_PER_S, NS_PER_S};
use crate::write::{NodeState, Parts};
use reactor::{ConnId, Env, Mono, WallMs};
use std::collections::BTreeMap;
use support_metrics::http::{Http, Page};
use wire::pages::{HEALTHY, UNREGISTERED};

const TEXT: &str = "text/plain; charset=utf-8";

/// A request that waits for the metrics.
struct Scrape {
    deadline: Mono,
    is_summed: bool,
}

/// What the pages are made from.
#[derive(Clone, Copy)]
pub(crate) struct PageSources<'a> {
    pub node: &'a NodeState,
    pub route: &'a MetaRoute,
    pub parts: &'a Parts,
    /// The node's requests to the metadata store that are in flight.
    pub request_count: usize,
}

pub(crate) struct Pages {
    pub http: Http,
    /// The connections that wait for the metrics.
    scrapes: BTreeMap<ConnId, Scrape>,
    metrics: Option<ControlMetrics>,
    denials: DenialLog,
    /// The greatest lateness of a tick since the last scrape.
    lag_ns: u64,
}

impl Pages {
    pub(crate) fn new(config: &ControlConfig) -> Self {
        Self {
            http: Http::new(config.metrics_token.clone()),
            scrapes: BTreeMap::new(),
            metrics: None,
            denials: DenialLog::default(),
            lag_ns: 0,
        }
    }

    pub(crate) fn register_metrics(&mut self, config: &ControlConfig) {
        match ControlMetrics::new(&config.registry, &config.version) {
            Ok(metrics) => self.metrics = Some(metrics),
            Err(error) => tracing::error!(%error, "no metrics of the control core"),
        }
    }

    /// `lag_ns` is by how much the tick is late.
    pub(crate) fn on_tick(&mut self, env: &mut dyn Env, node: &mut NodeState, lag_ns: u64) {
        self.lag_ns = self.lag_ns.max(lag_ns);
        self.denials.take(node.server.denials_mut(), self.metrics.as_ref(), env.now());
        self.http.on_tick(env);
    }

    pub(crate) fn is_scraped(&self) -> bool {
        !self.scrapes.is_empty()
    }

    pub(crate) fn on_bytes(
        &mut self,
        env: &mut dyn Env,
        node: &NodeState,
        route: &MetaRoute,
        conn: ConnId,
        bytes: &[u8],
    ) {
        match self.http.bytes(env, conn, bytes) {
            Some(page @ (Page::Metrics | Page::SummedMetrics)) => {
                let deadline = env.now().plus_ms(SCRAPE_WAIT_MS);
                self.scrapes
                    .entry(conn)
                    .or_insert(Scrape { deadline, is_summed: page == Page::SummedMetrics });
            }
            Some(Page::Links) => match node.config.links.as_ref().map(LinksPage::text) {
                Some(page) => self.http.answer(env, conn, 200, "application/json", &page),
                None => self.http.answer(env, conn, 404, TEXT, "nobody counts the connections here\n"),
            },
            Some(Page::Images) => {
                self.http.answer(env, conn, 404, TEXT, "`drystone attach` has this page, nodes have not\n");
            }
            Some(Page::Health) => {
                let (code, text) = if node.is_ready() { HEALTHY } else { UNREGISTERED };
                let awaited = node.awaited(route, env.now()).filter(|_| self.http.trusts(conn));
                let awaited = awaited.map(|awaited| format!("{awaited}\n")).unwrap_or_default();
                self.http.answer(env, conn, code, TEXT, &format!("{text}{awaited}"));
            }
            None => {}
        }
    }

    /// Answers the scrapes that need not wait for an assessment.
    pub(crate) fn answer_scrapes(&mut self, env: &mut dyn Env, sources: PageSources<'_>) {
        let now = env.now();
        self.scrapes.retain(|conn, _| self.http.has(*conn));
        if self
            .scrapes
            .values()
            .all(|scrape| sources.parts.sums.is_pending(sources.node, now) && now < scrape.deadline)
        {
            return;
        }

        let wall = env.wall();
        let mut pages = BTreeMap::new();
        for (conn, Scrape { is_summed, .. }) in std::mem::take(&mut self.scrapes) {
            let (code, text) =
                pages.entry(is_summed).or_insert_with(|| self.metrics_page(sources, now, wall, is_summed));
            self.http.answer(env, conn, *code, "text/plain; version=0.0.4; charset=utf-8", text);
        }
        self.lag_ns = 0;
    }

    /// The status code and the text.
    fn metrics_page(
        &self,
        sources: PageSources<'_>,
        now: Mono,
        wall: WallMs,
        is_summed: bool,
    ) -> (u16, String) {
        match self.metrics_text(sources, now, wall, is_summed) {
            Ok(text) => (200, text),
            Err(error) => {
                tracing::error!(%error, "metrics cannot be written as text");
                (500, format!("metrics cannot be written: {error}\n"))
            }
        }
    }

    fn metrics_text(
        &self,
        sources: PageSources<'_>,
        now: Mono,
        wall: WallMs,
        is_summed: bool,
    ) -> Result<String, prometheus::Error> {
        let Some(metrics) = &self.metrics else {
            return Err(prometheus::Error::Msg("the control core's metrics were not registered".into()));
        };
        let PageSources { node, parts, .. } = sources;
        set_consensus_gauges(metrics, sources);
        set_node_gauges(metrics, node, now, wall);
        set_cluster_gauges(metrics, sources);
        metrics.loop_lag.set(self.lag_ns as f64 / NS_PER_S as f64);

        let mut families = nvme_metrics::families(&node.config.disks, &node.stats);
        if let Some(assessment) = parts.sums.health.latest() {
            families.extend(problem_metrics::families(assessment, node.is_leading));
        }
        metrics.text(families, is_summed)
    }
}

fn set_consensus_gauges(metrics: &ControlMetrics, sources: PageSources<'_>) {
    let PageSources { node, route, request_count, .. } = sources;
    if let Some(voter) = route.voter() {
        let status = voter.status();
        metrics.term.set(int(status.term));
        metrics.leader.set(i64::from(voter.is_serving()));
        metrics.commit_index.set(int(status.commit_index));
        metrics.applied_index.set(int(status.applied_index));
        metrics.log_blocks_used.set(int(status.log_blocks.used));
        let keys = status.key_bytes;
        metrics.meta_used.set(keys.used as f64 / keys.capacity.max(1) as f64);
    } else {
        metrics.leader.set(0);
    }
    metrics.cannot_vote.set(i64::from(node.registrar.live.cannot_vote.is_some()));
    metrics.revision.set(int(node.mirror.revision().0));
    metrics.meta_requests.set(int(request_count as u64));
}

fn set_node_gauges(metrics: &ControlMetrics, node: &NodeState, now: Mono, wall: WallMs) {
    metrics.lease.set(node.authority_until.since(now) as f64 / NS_PER_S as f64);
    metrics.wall_clock.set(wall.0 as f64 / MS_PER_S as f64);
    metrics.registered.set(i64::from(node.registrar.is_registered()));

    metrics.connections.set(int(node.server.connection_count() as u64));
    metrics.subscribers.set(int(node.server.subscriber_count() as u64));
    let counters = node.server.counters();
    for (reason, count) in
        [("garbage", counters.garbage), ("slow", counters.slow), ("refused", counters.refused)]
    {
        set_total(&metrics.closed.with_label_values(&[reason]), count);
    }
    metrics.links.set(&node.probes);
}

fn set_cluster_gauges(metrics: &ControlMetrics, sources: PageSources<'_>) {
    let PageSources { node, route, parts, .. } = sources;
    let director = &parts.direction.director;

    let live = node.view.live().len() as u64;
    metrics.nodes.with_label_values(&["up"]).set(int(live));
    let down = (node.view.nodes().len() as u64).saturating_sub(live);
    metrics.nodes.with_label_values(&["down"]).set(int(down));
    set_total(&metrics.director_records, director.counters().records);
    set_total(&metrics.director_conflicts, director.counters().conflicts);
    metrics.set_map(&node.view, &route.roster(&node.mirror));

    let assessment = parts.sums.health.latest();
    metrics.layout.set(&node.view, &node.stats, assessment);
    metrics.space.set(&node.view, &node.stats, &node.mirror, assessment);

    metrics.failed_slices.reset();
    for labels in node.failed_slices() {
        metrics.failed_slices.with_label_values(&labels).set(1);
    }
    metrics.unplaced_pools.set(int(director.problems().count() as u64));
}

/// A count as the value of a gauge.
fn int(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
