//! The list of problems for Prometheus. Every node shows all of it.

use crate::metrics::registered;
use crate::problems::{ImageProblem, Kind};
use prometheus::{IntGaugeVec, Opts, Registry};

/// Images that are named for each kind. The count has all.
const NAMED_MAX: usize = 100;

/// See the module.
pub(crate) struct ProblemMetrics {
    counts: IntGaugeVec,
    named: IntGaugeVec,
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
        })
    }

    pub(crate) fn set(&self, problems: &[ImageProblem]) {
        self.named.reset();
        for kind in Kind::ALL {
            let own = problems.iter().filter(|problem| problem.kind == *kind);
            self.counts.with_label_values(&[kind.name()]).set(own.clone().count() as i64);
            let health = if kind.is_damage() { "error" } else { "warning" };
            for problem in own.take(NAMED_MAX) {
                self.named.with_label_values(&[kind.name(), health, &problem.image]).set(1);
            }
        }
    }
}
