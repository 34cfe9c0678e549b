//! The list of problems for Prometheus. Every node shows all of it.

use crate::metrics::registered;
use crate::problems::{ClusterProblem, ClusterProblemKind, ImageProblem, ImageProblemKind};
use prometheus::{IntGaugeVec, Opts, Registry};

/// Images, pools or disks that are named for each kind. The count has all.
const NAMED_MAX: usize = 100;

pub(crate) struct ProblemMetrics {
    counts: IntGaugeVec,
    named: IntGaugeVec,
    cluster_counts: IntGaugeVec,
    cluster_named: IntGaugeVec,
}

impl ProblemMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            registered(registry, IntGaugeVec::new(Opts::new(name, help), labels)?)
        };
        Ok(Self {
            counts: gauge(
                "drystone_image_problems",
                "Images that have a problem of this kind. The same on all nodes.",
                &["kind"],
            )?,
            named: gauge(
                "drystone_image_problem",
                "An image that has a problem; always 1. `health` is what it makes of the cluster: error or warning.",
                &["kind", "health", "image"],
            )?,
            cluster_counts: gauge(
                "drystone_cluster_problems",
                "Problems of this kind that pools, disks or the metadata have. The same on all nodes.",
                &["kind"],
            )?,
            cluster_named: gauge(
                "drystone_cluster_problem",
                "A problem of a pool, a disk or the metadata; always 1. `health` is warning, or ok for a note.",
                &["kind", "health", "subject"],
            )?,
        })
    }

    pub(crate) fn set_cluster(&self, problems: &[ClusterProblem]) {
        self.cluster_named.reset();
        for kind in ClusterProblemKind::ALL {
            let own = problems.iter().filter(|problem| problem.kind == *kind);
            self.cluster_counts.with_label_values(&[kind.name()]).set(own.clone().count() as i64);

            let health = if kind.is_note() { "ok" } else { "warning" };
            for problem in own.take(NAMED_MAX) {
                self.cluster_named.with_label_values(&[kind.name(), health, &problem.subject]).set(1);
            }
        }
    }

    pub(crate) fn set(&self, problems: &[ImageProblem]) {
        self.named.reset();
        for kind in ImageProblemKind::ALL {
            let own = problems.iter().filter(|problem| problem.kind == *kind);
            self.counts.with_label_values(&[kind.name()]).set(own.clone().count() as i64);
            let health = if kind.is_damage() { "error" } else { "warning" };
            for problem in own.take(NAMED_MAX) {
                self.named.with_label_values(&[kind.name(), health, &problem.image]).set(1);
            }
        }
    }
}
