//! Metrics of the control core, in the node's registry.

use meta::txn::votes::Roster;
use meta::view::View;
use placement::Settings;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};

/// Shows a total that the core has counted itself.
pub(crate) fn set_total(counter: &IntCounter, total: u64) {
    counter.reset();
    counter.inc_by(total);
}

/// The metrics. They are set from the core's state when `/metrics` is asked for.
pub struct ControlMetrics {
    pub(crate) term: IntGauge,
    pub(crate) leader: IntGauge,
    pub(crate) commit_index: IntGauge,
    pub(crate) applied_index: IntGauge,
    pub(crate) log_blocks_used: IntGauge,
    pub(crate) meta_used: Gauge,
    pub(crate) revision: IntGauge,
    pub(crate) meta_requests: IntGauge,
    pub(crate) lease: Gauge,
    pub(crate) wall_clock: Gauge,
    pub(crate) registered: IntGauge,
    pub(crate) connections: IntGauge,
    pub(crate) subscribers: IntGauge,
    pub(crate) closed: IntCounterVec,
    pub(crate) denied: IntCounterVec,
    pub(crate) loop_lag: Gauge,
    pub(crate) nodes: IntGaugeVec,
    pub(crate) director_records: IntCounter,
    pub(crate) director_conflicts: IntCounter,
    pub(crate) unplaced_pools: IntGauge,
    pub(crate) drained: IntGauge,
    pub(crate) out: IntGauge,
    pub(crate) voter_up: IntGaugeVec,
    pub(crate) cannot_vote: IntGauge,
    pub(crate) full_slices: IntGauge,
    pub(crate) flags: IntGaugeVec,
    pub(crate) thresholds: GaugeVec,
    pub(crate) failed_slices: IntGaugeVec,
    pub(crate) layout: crate::report::layout_metrics::LayoutMetrics,
    pub(crate) links: crate::report::link_metrics::LinkMetrics,
    pub(crate) space: crate::report::space_metrics::SpaceMetrics,
    registry: Registry,
}

impl ControlMetrics {
    /// Creates and registers them.
    pub fn new(registry: &Registry, version: &str) -> Result<Self, prometheus::Error> {
        let int = |name: &str, help: &str| registered(registry, IntGauge::with_opts(Opts::new(name, help))?);
        let float = |name: &str, help: &str| registered(registry, Gauge::with_opts(Opts::new(name, help))?);
        let total = |name: &str, help: &str| registered(registry, IntCounter::new(name, help)?);
        let labelled = |name: &str, help: &str, label: &str| {
            registered(registry, IntGaugeVec::new(Opts::new(name, help), &[label])?)
        };
        let this = Self {
            term: int("drystone_raft_term", "Raft term of this node's metadata voter, 0 when it is none.")?,
            leader: int("drystone_raft_leader", "Whether this node leads the metadata group.")?,
            commit_index: int("drystone_raft_commit_index", "Last committed entry of the metadata log.")?,
            applied_index: int("drystone_raft_applied_index", "Last applied entry of the metadata log.")?,
            log_blocks_used: int("drystone_raft_log_blocks", "Blocks of the metadata log in use.")?,
            meta_used: float(
                "drystone_meta_used_ratio",
                "How full the metadata store is of durable keys, from 0 to 1; from 0.875 on it takes no new ones. 0 when \
                 this node is not a voter.",
            )?,
            revision: int("drystone_meta_revision", "Metadata revision that this node has seen.")?,
            meta_requests: int("drystone_meta_requests", "Metadata requests of this node in flight.")?,
            lease: float(
                "drystone_lease_remaining_seconds",
                "How long this node's primaries may still serve without another renewal.",
            )?,
            wall_clock: float(
                "drystone_wall_clock_seconds",
                "This node's wall clock, in seconds since 1970: to be compared with the other nodes'.",
            )?,
            registered: int("drystone_registered", "Whether this node takes part in the cluster.")?,
            connections: int("drystone_control_connections", "Accepted control connections.")?,
            subscribers: int("drystone_control_subscribers", "Connections that watch the metadata.")?,
            closed: {
                let help = "Control connections closed by this node since start, by reason.";
                let opts = Opts::new("drystone_control_closed_connections_total", help);
                registered(registry, IntCounterVec::new(opts, &["reason"])?)?
            },
            denied: {
                let help = "Connections and requests that were refused for their key, by reason.";
                let all = IntCounterVec::new(Opts::new("drystone_denied_total", help), &["why"])?;
                for why in &wire::access::Denial::ALL {
                    all.with_label_values(&[why.label()]).reset();
                }
                registered(registry, all)?
            },
            loop_lag: float(
                "drystone_control_loop_lag_seconds",
                "Greatest lateness of the control core's tick since the last scrape.",
            )?,
            nodes: labelled("drystone_nodes", "Nodes known to this node, by state.", "state")?,
            director_records: total(
                "drystone_director_records_total",
                "Placement group records written by this node's director since start.",
            )?,
            director_conflicts: total(
                "drystone_director_conflicts_total",
                "Transactions of this node's director refused because of a concurrent change.",
            )?,
            unplaced_pools: int(
                "drystone_director_unplaced_pools",
                "Pools that cannot be placed on the present nodes; known on the leader only.",
            )?,
            drained: int("drystone_drained_nodes", "Nodes that are drained, of primaries or of everything.")?,
            out: int(
                "drystone_out_nodes",
                "Nodes that have been down for so long that placement does without them.",
            )?,
            voter_up: labelled("drystone_voter_up", "Whether this metadata voter is up.", "voter")?,
            cannot_vote: int(
                "drystone_cannot_vote",
                "Whether this node's metadata region cannot be written.",
            )?,
            full_slices: int(
                "drystone_full_slices",
                "Slices of the cluster that are so full that writes which need more space fail.",
            )?,
            flags: labelled("drystone_flag", "Whether this flag is set for the cluster.", "flag")?,
            thresholds: {
                let help = "How full a slice may be until this threshold is reached, from 0 to 1.";
                registered(
                    registry,
                    GaugeVec::new(Opts::new("drystone_threshold_ratio", help), &["threshold"])?,
                )?
            },
            failed_slices: {
                let opts =
                    Opts::new("drystone_slice_failed", "Slices of this node that do not serve; always 1.");
                registered(registry, IntGaugeVec::new(opts, &["slice", "disk", "path", "reason"])?)?
            },
            layout: crate::report::layout_metrics::LayoutMetrics::new(registry)?,
            links: crate::report::link_metrics::LinkMetrics::new(registry)?,
            space: crate::report::space_metrics::SpaceMetrics::new(registry)?,
            registry: registry.clone(),
        };

        labelled("drystone_build_info", "Software version; always 1.", "version")?
            .with_label_values(&[version])
            .set(1);
        Ok(this)
    }

    /// Sets the gauges that repeat a part of the map.
    pub(crate) fn set_map(&self, view: &View, roster: &Roster) {
        self.drained.set(view.drains().len() as i64);
        self.out.set(view.out().len() as i64);
        self.voter_up.reset();
        for voter in &roster.voters {
            let up = view.live().contains_key(voter);
            self.voter_up.with_label_values(&[voter.to_string()]).set(i64::from(up));
        }
        self.full_slices.set(view.full().len() as i64);
        self.settings(view.settings());
    }

    /// What is set for the cluster.
    fn settings(&self, settings: &Settings) {
        for (flag, on) in settings.flags() {
            self.flags.with_label_values(&[flag]).set(i64::from(on));
        }

        for (threshold, percent) in [
            ("nearfull", settings.nearfull_percent),
            ("backfillfull", settings.backfillfull_percent),
            ("full", settings.full_percent),
        ] {
            self.thresholds.with_label_values(&[threshold]).set(f64::from(percent) / 100.0);
        }
    }

    /// Everything in the registry, and `others`, as Prometheus text. Fails when a collector's families cannot be written.
    pub fn text(&self, others: Vec<MetricFamily>, is_summed: bool) -> Result<String, prometheus::Error> {
        let mut families = self.registry.gather();
        for mut other in others {
            match families.iter_mut().find(|family| family.name() == other.name()) {
                Some(family) => family.mut_metric().extend(other.take_metric()),
                None => families.push(other),
            }
        }

        if is_summed {
            families.iter_mut().for_each(support_metrics::summed::sum_cores);
        }
        TextEncoder::new().encode_to_string(&families)
    }
}

/// Registers a metric, and returns it.
pub(crate) fn registered<C: Collector + Clone + 'static>(
    registry: &Registry,
    metric: C,
) -> Result<C, prometheus::Error> {
    registry.register(Box::new(metric.clone())).map(|()| metric)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::core::{Collector, Desc};

    struct Nameless(Gauge);

    impl Collector for Nameless {
        fn desc(&self) -> Vec<&Desc> {
            self.0.desc()
        }
        fn collect(&self) -> Vec<MetricFamily> {
            let mut families = self.0.collect();
            families.iter_mut().for_each(|family| family.set_name(String::new()));
            families
        }
    }

    #[test]
    fn a_family_that_cannot_be_written_is_an_error_and_not_an_empty_page() {
        let registry = Registry::new();
        let metrics = ControlMetrics::new(&registry, "test").unwrap();
        assert!(metrics.text(Vec::new(), false).unwrap().contains("drystone_raft_term 0"));
        registry.register(Box::new(Nameless(Gauge::new("x", "y").unwrap()))).unwrap();
        assert!(metrics.text(Vec::new(), false).is_err());
    }

    #[test]
    fn totals_are_counters_with_the_value_that_was_set_last() {
        let metrics = ControlMetrics::new(&Registry::new(), "test").unwrap();
        set_total(&metrics.closed.with_label_values(&["slow"]), 3);
        set_total(&metrics.director_records, 5);
        set_total(&metrics.director_records, 7);

        let text = metrics.text(Vec::new(), false).unwrap();
        for (name, sample) in [
            ("drystone_control_closed_connections_total", "{reason=\"slow\"} 3"),
            ("drystone_director_records_total", " 7"),
            ("drystone_director_conflicts_total", " 0"),
        ] {
            assert!(text.contains(&format!("# TYPE {name} counter\n{name}{sample}\n")), "{text}");
        }
    }
}
