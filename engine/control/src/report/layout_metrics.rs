//! Names and classes of slices, racks and numbers of PGs, for Prometheus.

use crate::observe::stats::Stats;
use crate::report::metrics::registered;
use crate::view::View;
use meta::problems::Assessment;
use placement::layout::Level;
use prometheus::{IntGaugeVec, Opts, Registry};

pub(crate) struct LayoutMetrics {
    names: IntGaugeVec,
    classes: IntGaugeVec,
    down: IntGaugeVec,
    lacking: IntGaugeVec,
}

impl LayoutMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            registered(registry, IntGaugeVec::new(Opts::new(name, help), labels)?)
        };
        Ok(Self {
            names: gauge(
                "drystone_slice_info",
                "The name by which commands call a slice; always 1.",
                &["slice", "name"],
            )?,
            classes: gauge(
                "drystone_slice_class",
                "The class of a slice's disk, and whether an SSD is in front of it; always 1.",
                &["slice", "class", "paired"],
            )?,
            down: gauge(
                "drystone_domains_down",
                "Racks, rooms or sites none of whose nodes is up.",
                &["level"],
            )?,
            lacking: gauge(
                "drystone_pool_lacking_pgs",
                "PGs that a pool should have besides, as their number limits its capacity or balance.",
                &["pool"],
            )?,
        })
    }

    pub(crate) fn set(&self, view: &View, own: &Stats, assessment: Option<&Assessment>) {
        self.names.reset();
        self.classes.reset();
        for (slice, _) in own.slices() {
            self.names.with_label_values(&[slice.to_string(), meta::names::slice_name(view, slice)]).set(1);

            let node = view.home(slice).and_then(|home| view.nodes().get(&home.node));
            let disk = node.and_then(|node| {
                node.disks.iter().find(|disk| disk.slices.iter().any(|one| one.id == slice))
            });
            let (class, paired) = disk
                .map(|disk| crate::observe::slowness::peers::kind_of(view, disk.uuid))
                .unwrap_or_default();
            self.classes
                .with_label_values::<&str>(&[
                    &slice.to_string(),
                    class.unwrap_or_default(),
                    &paired.to_string(),
                ])
                .set(1);
        }

        let down = meta::domains::down_domains(view);
        for level in Level::ALL {
            let count = down.iter().filter(|down| down.level == level).count();
            self.down.with_label_values(&[level.word()]).set(count as i64);
        }

        self.lacking.reset();
        for pool in view.pools().values() {
            let count = assessment.and_then(|found| found.lacking_pgs.get(&pool.id)).copied().unwrap_or(0);
            self.lacking.with_label_values(&[&pool.name]).set(count.into());
        }
    }
}
